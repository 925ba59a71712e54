//! `/api/v1`. All answers have the same envelope.

use pgraft::http::{Method, Request, Response};
use serde_json::{Value, json};

use super::{Api, changes, envelope, node, watch, withheld};
use crate::act::upgrade::{bundle, record};
use crate::base::api_client::Access;
use crate::base::clock::iso8601;
use crate::changes::recovery;
use crate::inventory::{VIEW_PATH, doctor, rolling, rounds, settings};
use crate::model::answer::{
    ApiError, Events, LastRestart, LastUpgrade, Log, Moments, OneOperation, TimedEvent,
};
use crate::model::change::{
    Change, Command, DRAIN_PATH, Empty, RESTART_PATH, ROUTES, UPGRADE_PATH, parse_body,
};
use crate::model::checks;
use crate::model::event::Event;
use crate::model::member::Role;
use crate::model::moves::MOVES_PATH;
use crate::report::status::Reason;

/// The number of events or lines in an answer.
const COUNT_DEFAULT: usize = 100;
const COUNT_MAX: usize = 1000;

#[derive(Clone, Copy)]
enum Endpoint<'a> {
    Read(fn(&Api, &Request) -> Response),
    ReadOne(fn(&Api, &str) -> Response, &'a str),
    /// Has more details with the token.
    ReadDetails(fn(&Api, &Request) -> Response),
    /// Needs the token.
    ReadSecret(fn(&Api, &Request) -> Response),
    /// The name of a change. Needs the token.
    Change(&'static str),
    /// A POST without a plan or a lasting effect. Needs the token.
    Act(fn(&Api, &Request) -> Response),
    /// A command for the server of a node. Needs the token.
    ServerCommand(Command, &'a str),
}

/// Returns the path for the statistics and the answer.
pub fn answer(api: &Api, request: &Request) -> (&'static str, Response) {
    let Some((path, endpoint)) = endpoint(&request.path) else {
        let error = ApiError::new(404, "not_found", "this path does not exist")
            .hint("GET /openapi.yaml lists all paths.");
        return ("other", error.response());
    };
    let is_change =
        matches!(endpoint, Endpoint::Change(_) | Endpoint::Act(_) | Endpoint::ServerCommand(..));
    let allow = if is_change { "OPTIONS, POST" } else { "GET, HEAD, OPTIONS" };
    if request.method == Method::Options {
        let response = Response { status: 204, headers: Vec::new(), body: Vec::new() };
        return (path, response.with("Allow", allow));
    }
    if is_change != (request.method == Method::Post) {
        let error = ApiError::new(405, "method_not_allowed", format!("this path supports {allow}"));
        return (path, error.response().with("Allow", allow));
    }
    // The token is checked before the body, so that errors reveal nothing to others.
    if access(&request.path) == Access::Token
        && let Err(refusal) = api.token.check(request)
    {
        return (path, refusal);
    }
    let change = |change: Result<Change, ApiError>| {
        let response = change.and_then(|change| changes::answer(api, request, change, true));
        response.unwrap_or_else(|error| error.response())
    };
    let response = match endpoint {
        Endpoint::Read(read) | Endpoint::ReadDetails(read) | Endpoint::ReadSecret(read) => {
            read(api, request)
        }
        Endpoint::Act(act) => act(api, request),
        Endpoint::ReadOne(read, id) => read(api, id),
        Endpoint::Change(name) => change(Change::parse(name, &request.body)),
        Endpoint::ServerCommand(command, node) => {
            let node = node.to_owned();
            change(parse_body(&request.body).map(|Empty {}| Change::Server { command, node }))
        }
    };
    (path, response)
}

/// Who may use a path, which may have a query.
pub fn access(path: &str) -> Access {
    match endpoint(path.split('?').next().unwrap_or_default()) {
        None | Some((_, Endpoint::Read(_) | Endpoint::ReadOne(..))) => Access::Open,
        Some((_, Endpoint::ReadDetails(_))) => Access::Details,
        Some(_) => Access::Token,
    }
}

/// The function that returns what this client may know of a value.
fn shown<T>(api: &Api, request: &Request, withhold: fn(T) -> T) -> fn(T) -> T {
    let has_token = request.header("authorization").is_some() && api.token.check(request).is_ok();
    if has_token { std::convert::identity } else { withhold }
}

fn endpoint(path: &str) -> Option<(&'static str, Endpoint<'_>)> {
    use Command::{Reinit, Reload, Restart, Start, Stop};
    use Endpoint::{Read, ReadDetails, ReadOne, ReadSecret, ServerCommand};
    let reads = [
        ("/api/v1/health", Read(health)),
        ("/api/v1/cluster/health", Read(cluster_health)),
        ("/api/v1/cluster/status", Read(cluster_status)),
        ("/api/v1/cluster/history", ReadDetails(timeline)),
        ("/api/v1/cluster/lag", Read(lag)),
        ("/api/v1/nodes", Read(nodes)),
        ("/api/v1/config", ReadSecret(config)),
        ("/api/v1/history", ReadDetails(history)),
        ("/api/v1/operations", ReadDetails(operations)),
        (VIEW_PATH, Read(view)),
        (
            MOVES_PATH,
            Read(|api, _| envelope::answer(200, "the changes of the primary", api.moves())),
        ),
        (checks::PATH, Read(|api, _| envelope::json(200, rounds::readiness(api)))),
        ("/api/v1/watch", Read(watch::answer)),
        (RESTART_PATH, ReadSecret(restart)),
        (UPGRADE_PATH, ReadSecret(upgrade)),
        (bundle::PATH, ReadSecret(new_catalogs)),
        ("/api/v1/logs", ReadSecret(logs)),
        ("/api/v1/settings", ReadSecret(read_settings)),
        ("/api/v1/doctor", ReadSecret(examine)),
        ("/api/v1/survivor", ReadSecret(survey)),
    ];
    let changes = ROUTES.map(|(name, path)| (path, Endpoint::Change(name)));
    Some(match path.strip_prefix("/api/v1/")?.split('/').collect::<Vec<_>>()[..] {
        [_, "", ..] => return None,
        ["nodes", id] => ("/api/v1/nodes/{id}", ReadOne(one_node, id)),
        ["nodes", id, "start"] => ("/api/v1/nodes/{id}/start", ServerCommand(Start, id)),
        ["nodes", id, "stop"] => ("/api/v1/nodes/{id}/stop", ServerCommand(Stop, id)),
        ["nodes", id, "restart"] => ("/api/v1/nodes/{id}/restart", ServerCommand(Restart, id)),
        ["nodes", id, "reload"] => ("/api/v1/nodes/{id}/reload", ServerCommand(Reload, id)),
        ["nodes", id, "reinit"] => ("/api/v1/nodes/{id}/reinit", ServerCommand(Reinit, id)),
        ["drain"] => (DRAIN_PATH, Endpoint::Act(changes::drain)),
        ["operations", _] => ("/api/v1/operations/{id}", ReadDetails(operation)),
        _ => reads.into_iter().chain(changes).find(|(known, _)| *known == path)?,
    })
}

fn restart(api: &Api, _: &Request) -> Response {
    match rolling::read(api, false) {
        Ok(stored) => envelope::answer(
            200,
            "the last rolling restart",
            LastRestart { restart: stored.record },
        ),
        Err(error) => error.response(),
    }
}

fn upgrade(api: &Api, _: &Request) -> Response {
    let answer = |_| {
        let mut upgrade = record::refresh(&api.daemon, &api.monitor).as_deref().cloned();
        upgrade.iter_mut().flat_map(|it| &mut it.outlook).for_each(|it| it.key.clear());
        envelope::answer(200, "the last major upgrade", LastUpgrade { upgrade })
    };
    rolling::page(api).map_or_else(|error| error.response(), answer)
}

fn new_catalogs(api: &Api, request: &Request) -> Response {
    let number = |name| request.param(name).and_then(|it| it.parse::<u64>().ok());
    let part = number("id").zip(number("offset"));
    match part.and_then(|(id, offset)| bundle::part(&api.daemon.settings, id, offset).ok()) {
        Some(bytes) => Response::new(200, "application/octet-stream", bytes),
        None => ApiError::new(404, "not_found", "this node lacks these catalogs").response(),
    }
}

/// The health of this node.
fn health(api: &Api, _: &Request) -> Response {
    let status = api.status();
    let mut problems: Vec<String> = Vec::new();
    problems.extend(status.server().err().map(|reason| reason.to_string()));
    let problem = match status.page() {
        Err(reason) => Some(reason.to_string()),
        Ok(page) if !page.is_member() => {
            Some(format!("this node is not a member of a cluster ({})", page.state.name()))
        }
        Ok(page) if !page.has_quorum => Some("this node cannot reach a majority".to_owned()),
        Ok(_) if status.role() == Role::Deposed => Some(Reason::IsDeposed.to_string()),
        Ok(page) => Some(page.last_error.clone()).filter(|error| !error.is_empty()),
    };
    problems.extend(problem);
    let data = json!({
        "healthy": problems.is_empty(),
        "problems": problems,
        "node": node::json(&status, None),
    });
    health_response(&problems, "this node is healthy", data)
}

fn health_response(problems: &[String], healthy: &str, data: Value) -> Response {
    match problems.is_empty() {
        true => envelope::answer(200, healthy, data),
        false => envelope::answer(503, &problems.join("; "), data),
    }
}

fn cluster_health(api: &Api, _: &Request) -> Response {
    let cluster = api.cluster();
    let data = json!({
        "healthy": cluster.problems.is_empty(),
        "verdict": cluster.verdict,
        "problems": cluster.problems,
        "nodes": cluster.members.len(),
        "healthy_nodes": cluster.healthy_members(),
        "has_quorum": cluster.has_quorum,
        "primary_id": cluster.primary_id,
        "paused": cluster.pause,
    });
    health_response(&cluster.problems, "the cluster is healthy", data)
}

fn cluster_status(api: &Api, _: &Request) -> Response {
    envelope::answer(200, "the state of the cluster", api.cluster())
}

/// What this node knows by itself. The ramds of other nodes ask for it.
fn view(api: &Api, _: &Request) -> Response {
    envelope::json(200, api.view(&api.status()))
}

fn nodes(api: &Api, _: &Request) -> Response {
    envelope::answer(200, "all members", json!({ "nodes": api.cluster().members }))
}

fn one_node(api: &Api, id: &str) -> Response {
    let cluster = api.cluster();
    match cluster.members.iter().find(|member| id.parse() == Ok(member.id) || member.name == id) {
        Some(member) => envelope::answer(200, "one member", member),
        None if cluster.term.is_none() => {
            ApiError::new(503, "unknown", "no node that answers knows the members").response()
        }
        None => {
            let names: Vec<&str> = cluster.members.iter().map(|m| m.name.as_str()).collect();
            ApiError::new(404, "no_such_member", "there is no such member")
                .hint(&format!("Members: {}.", names.join(", ")))
                .response()
        }
    }
}

fn timeline(api: &Api, request: &Request) -> Response {
    let Ok(since) = request.param("since_unix_ms").map(str::parse).transpose() else {
        return ApiError::malformed("since_unix_ms must be a whole number").response();
    };
    let count = if since.is_some() { COUNT_MAX } else { COUNT_DEFAULT };
    let mut history = api.timeline(count, shown(api, request, withheld::event));
    history.retain(|moment| Some(moment.unix_ms) >= since);
    envelope::answer(200, "the history of the cluster, oldest first", Moments { history })
}

fn examine(api: &Api, _: &Request) -> Response {
    envelope::answer(200, "what would make a failover fail", doctor::examine(api))
}

fn survey(api: &Api, _: &Request) -> Response {
    let answer = |survivor| envelope::answer(200, "what a recovery needs to know", survivor);
    recovery::survey(&api.operator).map_or_else(|error| error.response(), answer)
}

fn lag(api: &Api, _: &Request) -> Response {
    envelope::answer(200, "the last hour, oldest first", json!({ "samples": api.chart.samples() }))
}

fn history(api: &Api, request: &Request) -> Response {
    let timed = |event: Event| TimedEvent { time: iso8601(event.unix_ms), event };
    with_count(request, "limit", |limit| {
        let events = api.daemon.history.latest(limit).into_iter();
        let events = events.map(shown(api, request, withheld::event)).map(timed).collect();
        Ok(envelope::answer(200, "events, oldest first", Events { events }))
    })
}

/// Answers with as many items as the parameter with this name says.
fn with_count(
    request: &Request,
    name: &str,
    answer: impl Fn(usize) -> Result<Response, ApiError>,
) -> Response {
    let count = request.param(name).map_or(Some(COUNT_DEFAULT), |text| text.parse().ok());
    let invalid = || ApiError::malformed(format!("{name} must be a number from 1 to {COUNT_MAX}"));
    let count = count.filter(|count| (1..=COUNT_MAX).contains(count)).ok_or_else(invalid);
    count.and_then(answer).unwrap_or_else(|error| error.response())
}

fn operations(api: &Api, request: &Request) -> Response {
    let all =
        api.operator.operations.list().into_iter().map(shown(api, request, withheld::operation));
    let data = json!({ "operations": Vec::from_iter(all) });
    envelope::answer(200, "operations, oldest first", data)
}

fn operation(api: &Api, request: &Request) -> Response {
    let id = request.path.rsplit('/').next().and_then(|id| id.parse().ok());
    let found = id.and_then(|id| api.operator.operations.get(id));
    match found.map(shown(api, request, withheld::operation)) {
        Some(it) => envelope::answer(200, &it.name.clone(), OneOperation { operation: Some(it) }),
        None => ApiError::new(404, "not_found", "this operation is unknown")
            .hint("A restart of ramd may have interrupted it. See `pgraftctl status`.")
            .response(),
    }
}

fn read_settings(api: &Api, _: &Request) -> Response {
    match settings::read(api) {
        Ok(settings) => envelope::answer(200, "the settings of this node", settings),
        Err(error) => error.response(),
    }
}

fn config(api: &Api, _: &Request) -> Response {
    let pgraft = api.daemon.pgraft_in_force();
    let data = json!({
        "file": api.daemon.settings.path,
        "ramd": api.daemon.settings.values(),
        "pgraft": {
            "file": api.daemon.settings.pgraft_config,
            "raft_node_id": api.daemon.pgraft.node_id.get(),
            "raft_cluster_id": api.daemon.pgraft.cluster_id,
            "node_name": api.daemon.pgraft.node_name,
            "synchronous_mode": pgraft.synchronous_mode.name(),
        },
    });
    envelope::answer(200, "the current settings", data)
}

fn logs(api: &Api, request: &Request) -> Response {
    with_count(request, "lines", |lines| {
        Ok(envelope::answer(200, "log lines, oldest first", Log { lines: api.log(lines)? }))
    })
}
