//! `/api/v1`. All answers have the same envelope.

use std::sync::Arc;
use std::time::Duration;

use pgraft::http::{Method, Request, Response};
use serde_json::{Value, json};

use super::{Api, body, changes, doctor, envelope, events, node, settings};
use crate::base::clock::unix_ms;
use crate::base::error::Error;
use crate::model::answer::ApiError;
use crate::model::change::{Change, Command};
use crate::model::cluster::Cluster;
use crate::model::member::Role;
use crate::observe::sql::{Row, Target};
use crate::report::status::{Reason, Status};

const LINES_DEFAULT: u32 = 100;
const LINES_MAX: u32 = 1000;
const LOGS_TIMEOUT: Duration = Duration::from_secs(5);

enum Endpoint<'a> {
    Read(fn(&Api, &Request) -> Response),
    ReadOne(fn(&Api, &str) -> Response, &'a str),
    /// Needs the token.
    ReadSecret(fn(&Api, &Request) -> Response),
    /// Needs the token. The function parses the body.
    Change(fn(&[u8]) -> Result<Change, ApiError>),
    /// A command for the server of a node. Needs the token.
    ServerCommand(Command, &'a str),
}

/// Returns the path for the statistics and the answer.
pub fn answer(api: &Arc<Api>, request: &Request) -> (&'static str, Response) {
    let Some((path, endpoint)) = endpoint(&request.path) else {
        let error = ApiError::new(404, "not_found", "this path does not exist")
            .hint("GET /openapi.yaml lists all paths.");
        return ("other", error.response());
    };
    let is_change = matches!(endpoint, Endpoint::Change(_) | Endpoint::ServerCommand(..));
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
    if needs_token(request)
        && let Err(refusal) = api.token.check(request)
    {
        return (path, refusal);
    }
    let change = |change: Result<Change, ApiError>| match change {
        Ok(change) => changes::answer(api, request, change),
        Err(error) => error.response(),
    };
    let response = match endpoint {
        Endpoint::Read(read) | Endpoint::ReadSecret(read) => read(api, request),
        Endpoint::ReadOne(read, id) => read(api, id),
        Endpoint::Change(parse) => change(parse(&request.body)),
        Endpoint::ServerCommand(command, node) => {
            let node = node.to_owned();
            change(body::nothing(&request.body).map(|()| Change::Server { command, node }))
        }
    };
    (path, response)
}

pub fn needs_token(request: &Request) -> bool {
    let endpoint = endpoint(&request.path).map(|(_, endpoint)| endpoint);
    endpoint.is_some_and(|endpoint| !matches!(endpoint, Endpoint::Read(_) | Endpoint::ReadOne(..)))
}

fn endpoint(path: &str) -> Option<(&'static str, Endpoint<'_>)> {
    use Endpoint::{Change as Post, Read, ReadOne, ReadSecret, ServerCommand};
    let rest = path.strip_prefix("/api/v1/")?;
    Some(match rest {
        "health" => ("/api/v1/health", Read(health)),
        "cluster/health" => ("/api/v1/cluster/health", Read(cluster_health)),
        "cluster/status" => ("/api/v1/cluster/status", Read(cluster_status)),
        "nodes" => ("/api/v1/nodes", Read(nodes)),
        "config" => ("/api/v1/config", Read(config)),
        "history" => ("/api/v1/history", Read(history)),
        "operations" => ("/api/v1/operations", Read(operations)),
        "logs" => ("/api/v1/logs", ReadSecret(logs)),
        "settings" => ("/api/v1/settings", ReadSecret(read_settings)),
        "cluster/settings" => ("/api/v1/cluster/settings", Post(body::settings)),
        "view" => ("/api/v1/view", Read(view)),
        "doctor" => ("/api/v1/doctor", ReadSecret(examine)),
        "cluster/history" => ("/api/v1/cluster/history", Read(timeline)),
        "cluster/switchover" => ("/api/v1/cluster/switchover", Post(body::switchover)),
        "cluster/failover" => ("/api/v1/cluster/failover", Post(body::failover)),
        "cluster/pause" => ("/api/v1/cluster/pause", Post(body::pause)),
        "cluster/resume" => {
            ("/api/v1/cluster/resume", Post(|text| body::nothing(text).map(|()| Change::Resume)))
        }
        "cluster/cancel" => {
            ("/api/v1/cluster/cancel", Post(|text| body::nothing(text).map(|()| Change::Cancel)))
        }
        "site/promote" => ("/api/v1/site/promote", Post(body::promote)),
        "site/demote" => ("/api/v1/site/demote", Post(body::demote)),
        "site/detach" => ("/api/v1/site/detach", Post(body::detach)),
        "cluster/add" => ("/api/v1/cluster/add", Post(body::add)),
        "cluster/roles" => ("/api/v1/cluster/roles", Post(body::roles)),
        "cluster/remove" => ("/api/v1/cluster/remove", Post(body::remove)),
        "config/reload" => {
            ("/api/v1/config/reload", Post(|text| body::nothing(text).map(|()| Change::Reload)))
        }
        _ => match rest.split('/').collect::<Vec<_>>()[..] {
            ["nodes", id] if !id.is_empty() => ("/api/v1/nodes/{id}", ReadOne(one_node, id)),
            ["nodes", id, command] if !id.is_empty() => {
                let (path, command) = match command {
                    "start" => ("/api/v1/nodes/{id}/start", Command::Start),
                    "stop" => ("/api/v1/nodes/{id}/stop", Command::Stop),
                    "restart" => ("/api/v1/nodes/{id}/restart", Command::Restart),
                    "reload" => ("/api/v1/nodes/{id}/reload", Command::Reload),
                    "reinit" => ("/api/v1/nodes/{id}/reinit", Command::Reinit),
                    _ => return None,
                };
                (path, ServerCommand(command, id))
            }
            ["operations", id] if !id.is_empty() => {
                ("/api/v1/operations/{id}", ReadOne(operation, id))
            }
            _ => return None,
        },
    })
}

/// The health of this node.
fn health(api: &Api, _: &Request) -> Response {
    let status = Status::now(api);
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
        true => envelope::success(200, healthy, data),
        false => envelope::error(503, &problems.join("; "), data),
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
    envelope::success(200, "the state of the cluster", json!(api.cluster()))
}

/// What this node knows by itself. The ramds of other nodes ask for it.
fn view(api: &Api, _: &Request) -> Response {
    envelope::json(200, &json!(Cluster::seen_by(&Status::now(api))))
}

fn nodes(api: &Api, _: &Request) -> Response {
    envelope::success(200, "all members", json!({ "nodes": api.cluster().members }))
}

fn one_node(api: &Api, id: &str) -> Response {
    let cluster = api.cluster();
    match cluster.members.iter().find(|member| id.parse() == Ok(member.id) || member.name == id) {
        Some(member) => envelope::success(200, "one member", json!(member)),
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

fn timeline(api: &Api, _: &Request) -> Response {
    let data = json!({ "history": api.timeline() });
    envelope::success(200, "the history of the cluster, oldest first", data)
}

fn examine(api: &Api, _: &Request) -> Response {
    let (findings, versions) = (doctor::examine(api), doctor::versions(api));
    let data = json!({
        "findings": findings,
        "versions": versions,
        "limits": doctor::limits(api),
        "rules": doctor::rules(api),
        "pgraft": api.daemon.pgraft_in_force().values(),
        "unix_ms": unix_ms(),
    });
    envelope::success(200, "what would make a failover fail", data)
}

fn history(api: &Api, request: &Request) -> Response {
    match events(api, request) {
        Ok(events) => envelope::success(200, "events, oldest first", json!({ "events": events })),
        Err(message) => ApiError::new(400, "bad_request", message).response(),
    }
}

fn operations(api: &Api, _: &Request) -> Response {
    let data = json!({ "operations": api.operations.list() });
    envelope::success(200, "operations, oldest first", data)
}

fn operation(api: &Api, id: &str) -> Response {
    match id.parse().ok().and_then(|id| api.operations.get(id)) {
        Some(operation) => {
            envelope::success(200, operation.name, json!({ "operation": operation }))
        }
        None => ApiError::new(404, "not_found", "this operation is unknown").response(),
    }
}

fn read_settings(api: &Api, _: &Request) -> Response {
    match settings::read(api) {
        Ok(settings) => envelope::success(200, "the settings of this node", json!(settings)),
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
            "synchronous_mode": if pgraft.synchronous { "quorum" } else { "off" },
        },
    });
    envelope::success(200, "the current settings", data)
}

/// pgraft's log, which is in the shared memory of the server.
fn logs(api: &Api, request: &Request) -> Response {
    let lines = match request.param("lines").map(str::parse) {
        None => LINES_DEFAULT,
        Some(Ok(lines)) if (1..=LINES_MAX).contains(&lines) => lines,
        Some(_) => {
            let message = format!("lines must be a number from 1 to {LINES_MAX}");
            return ApiError::new(400, "bad_request", message).response();
        }
    };
    let Ok(target) = Target::local(&api.daemon) else {
        return ApiError::from(Error::ServerDown).response();
    };
    let sql = format!(
        "SELECT (extract(epoch FROM logged_at) * 1000)::bigint, level, message \
         FROM pgraft_get_logs({lines})"
    );
    let rows = match api.logs.query(&target, &sql, LOGS_TIMEOUT) {
        Ok(rows) => rows,
        Err(error) => return ApiError::new(503, "no_server", error.to_string()).response(),
    };
    let line = |row: &Row| {
        let text = |n: usize| row.get(n).cloned().flatten().unwrap_or_default();
        json!({
            "unix_ms": text(0).parse::<u64>().unwrap_or(0),
            "level": text(1),
            "message": text(2),
        })
    };
    let lines: Vec<Value> = rows.iter().map(line).collect();
    envelope::success(200, "log lines, oldest first", json!({ "lines": lines }))
}
