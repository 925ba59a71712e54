//! The health checks for load balancers, as questions to a [`Status`]. A load balancer ends all
//! sessions after a no, so either a query or pgraft's page is enough for a yes.
//!
//! The paths and parameters are those of Patroni. docs/ramd-api.md lists the differences.

use std::borrow::Cow;
use std::collections::BTreeMap;

use pgraft::cluster::Impairment;
use pgraft::http::Request;
use pgraft::shmem::{NodeState, Standing};
use pgraft::size;
use serde_json::{Value, json};

use super::status::{Reason, Status};
use crate::model::member::{Member, Role};
use crate::model::problem::Problem;
use crate::observe::page::Page;
use crate::observe::snapshot::ServerInfo;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// The server accepts writes.
    Primary,
    /// The server accepts writes, or follows the other site.
    Leader,
    /// The server is a standby that accepts queries, and not the leader of a standby site.
    Replica,
    /// The server accepts queries.
    ReadOnly,
    /// The server is a standby for which commits may wait.
    Sync,
    /// The server is the leader, or a standby for which commits may wait.
    ReadOnlySync,
    /// The server is a standby for which no commit waits.
    Async,
    /// The server responds.
    Health,
    /// The server is the leader, or streams from it without too much lag.
    Readiness,
    /// ramd observes its server.
    Liveness,
    /// The server follows the other site.
    SiteLeader,
}

/// The parameters of a request for a check.
#[derive(Default)]
pub struct Query<'a> {
    /// Names and values. As in Patroni, only the first value that is not empty counts.
    parameters: BTreeMap<&'a str, &'a str>,
    /// The limit of [`Check::Readiness`] for the lag, unless the request has one. In bytes.
    failover_max_lag: Option<u64>,
}

impl Query<'_> {
    pub fn new(request: &Request, failover_max_lag: Option<u64>) -> Query<'_> {
        let mut parameters = BTreeMap::new();
        for (name, value) in request.query.iter().filter(|(_, value)| !value.is_empty()) {
            parameters.entry(name.as_str()).or_insert(value.as_str());
        }
        Query { parameters, failover_max_lag }
    }

    /// The maximum lag of a standby in bytes. As in Patroni, an invalid value is ignored.
    fn lag_max(&self) -> Option<u64> {
        size::parse(self.parameters.get("lag")?)
    }

    /// Applies `tag_NAME` and `replication_state`. As in Patroni, unknown parameters are ignored.
    fn filter(&self, status: &Status) -> Result<(), Reason> {
        let server = status.serving()?;
        let state = if server.streaming { "streaming" } else { "in archive recovery" };
        for (&name, &value) in &self.parameters {
            let matches = match name.strip_prefix("tag_") {
                Some(tag) => has_tag(status, tag, value),
                None => name != "replication_state" || !server.in_recovery || value == state,
            };
            if !matches {
                return Err(Reason::Filter(format!("{name}={value}")));
            }
        }
        Ok(())
    }
}

impl Check {
    /// The check at this path, and its path in the statistics.
    pub fn at(path: &str) -> Option<(&'static str, Check)> {
        Some(match route(path) {
            "/" => ("/", Check::Primary),
            "/primary" | "/master" => ("/primary", Check::Primary),
            "/read-write" => ("/read-write", Check::Primary),
            "/leader" => ("/leader", Check::Leader),
            "/standby-leader" | "/standby_leader" => ("/standby-leader", Check::SiteLeader),
            "/replica" => ("/replica", Check::Replica),
            "/read-only" => ("/read-only", Check::ReadOnly),
            // Every synchronous standby counts for the quorum.
            "/sync" | "/synchronous" | "/quorum" => ("/sync", Check::Sync),
            "/read-only-sync" | "/read-only-synchronous" | "/read-only-quorum" => {
                ("/read-only-sync", Check::ReadOnlySync)
            }
            "/async" | "/asynchronous" => ("/async", Check::Async),
            "/health" => ("/health", Check::Health),
            "/readiness" => ("/readiness", Check::Readiness),
            "/liveness" => ("/liveness", Check::Liveness),
            _ => return None,
        })
    }

    /// Executes the check. No parameter hides a leader from the clients that ask for it.
    pub fn run(self, status: &Status, query: &Query<'_>) -> Result<(), Reason> {
        let is_leader = status.leads_site() || status.check_writable().is_ok();
        let filter = || query.filter(status);
        let is_removed = status.page().is_ok_and(|page| page.state == NodeState::Removed);
        match self {
            _ if is_removed && self != Check::Liveness => Err(Reason::IsRemoved),
            _ if locks_clients_out(status) && !matches!(self, Check::Liveness | Check::Health) => {
                Err(Reason::NoLogins)
            }
            Check::Leader | Check::Readiness if is_leader => Ok(()),
            Check::Primary | Check::Leader => status.check_writable(),
            Check::SiteLeader => status.leads_site().then_some(()).ok_or(Reason::NotSiteLeader),
            Check::Readiness => readiness(status, query),
            // A failed check makes Kubernetes restart the container, which a pause must prevent.
            Check::Liveness if status.snapshot.orders.paused => Ok(()),
            Check::Liveness => status.check_fresh(),
            Check::Health => filter(),
            Check::ReadOnly | Check::ReadOnlySync if is_leader => filter(),
            Check::Replica | Check::ReadOnly => replica(status, query).and_then(|_| filter()),
            Check::Sync | Check::ReadOnlySync => {
                is_synchronous(status, &*replica(status, query)?).and_then(|()| filter())
            }
            Check::Async => match is_synchronous(status, &*replica(status, query)?) {
                Ok(()) => Err(Reason::Synchronous),
                Err(_) => filter(),
            },
        }
    }
}

/// Whether new sessions fail. That counts on a primary only if it has no sessions to lose.
fn locks_clients_out(status: &Status) -> bool {
    let fail = |page: &Page| {
        page.impairment == Some(Impairment::NoLogins) && page.primary_id != page.node_id
    };
    status.checks.findings.iter().any(|it| it.kind == Problem::MissingAddress)
        || status.page().is_ok_and(fail)
}

/// The server, if it is a standby that follows another server of this cluster.
fn local_standby(status: &Status) -> Result<Cow<'_, ServerInfo>, Reason> {
    let server = status.serving()?;
    match status.role() {
        Role::Replica if status.leads_site() => Err(Reason::IsSiteLeader),
        Role::Replica => Ok(server),
        Role::Deposed => Err(Reason::IsDeposed),
        _ => Err(Reason::IsPrimary),
    }
}

/// The server, if it is a standby to which load balancers may send queries.
fn replica<'a>(status: &'a Status, query: &Query<'_>) -> Result<Cow<'a, ServerInfo>, Reason> {
    let server = local_standby(status)?;
    if status.snapshot.no_load_balance {
        return Err(Reason::NoLoadBalance);
    }
    if let Some(lag_max) = query.lag_max() {
        check_lag(lag_behind_primary(status)?, lag_max)?;
    }
    Ok(server)
}

/// Whether a standby streams without too much lag. A standby that is delayed, or only reads the
/// archive, lags on purpose, so only a limit in the request applies to it.
fn readiness(status: &Status, query: &Query<'_>) -> Result<(), Reason> {
    let server = local_standby(status)?;
    let is_held_back = status.standing(status.snapshot.node_id).is_some_and(Standing::is_held_back);
    if !server.streaming && !is_held_back {
        return Err(Reason::NotStreaming);
    }
    let (lag, lag_max) = match (query.lag_max(), server.lag_bytes.zip(query.failover_max_lag)) {
        (Some(lag_max), _) => (lag_behind_primary(status)?, lag_max),
        (None, Some(by_default)) if !is_held_back => by_default,
        (None, _) => return Ok(()),
    };
    // With mode=write, only the WAL that the standby has not received counts.
    let ignored = match query.parameters.get("mode") {
        Some(&"write") => server.received_lsn.saturating_sub(server.lsn),
        _ => 0,
    };
    check_lag(lag.saturating_sub(ignored), lag_max)
}

/// The difference of two positions says nothing if this server has WAL that the primary has given
/// up, or is itself the primary, which restores a backup.
fn lag_behind_primary(status: &Status) -> Result<u64, Reason> {
    let (lag, page) = (status.lag_bytes()?, status.page()?);
    let id = status.snapshot.node_id;
    let own = page.member(id).map(|own| Member::new(status, page, own));
    match page.primary_id == id || own.is_some_and(|own| own.has_diverged()) {
        true => Err(Reason::LagUnknown),
        false => Ok(lag),
    }
}

fn check_lag(bytes: u64, bytes_max: u64) -> Result<(), Reason> {
    if bytes > bytes_max { Err(Reason::Behind { bytes }) } else { Ok(()) }
}

/// Whether the standby is in the rule for commits.
pub fn is_synchronous(status: &Status, server: &ServerInfo) -> Result<(), Reason> {
    let in_rule = status.standing(status.snapshot.node_id).map(|own| own.is_synchronous);
    let may_lose = status.page().is_ok_and(|page| page.max_loss_ms > 0);
    if may_lose || (!status.snapshot.synchronous && in_rule != Some(true)) {
        return Err(Reason::NotSynchronous);
    }
    let member = status.page()?.member(status.snapshot.node_id);
    match member.is_some_and(|member| member.voter) {
        true if in_rule == Some(false) => Err(Reason::NotInRule),
        true if server.streaming => Ok(()),
        true => Err(Reason::NotStreaming),
        false => Err(Reason::NotVoter),
    }
}

/// A path without slashes at its end, and with only one at its start. Clients that append
/// `/leader` to a URL with a final slash ask for `//leader`.
pub fn route(path: &str) -> &str {
    let start = path.len() - path.trim_start_matches('/').len();
    match path[start.saturating_sub(1)..].trim_end_matches('/') {
        "" => "/",
        route => route,
    }
}

/// The roles of this node as tags.
pub fn tags(status: &Status) -> Value {
    let Some(own) = status.standing(status.snapshot.node_id) else { return json!({}) };
    json!({
        "zone": own.roles.zone,
        "failover_priority": own.roles.priority,
        "nofailover": own.roles.priority == 0,
        "noloadbalance": !own.roles.load_balance,
        "nosync": !own.roles.synchronous,
    })
}

pub fn has_tag(status: &Status, tag: &str, value: &str) -> bool {
    match tags(status).get(tag) {
        Some(Value::String(text)) => text == value,
        other => other.is_some_and(|other| other.to_string().eq_ignore_ascii_case(value)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::page::PageError;
    use crate::report::samples::*;
    use pgraft::cluster::Roles;
    use pgraft::http::{Limits, read_head};
    use pgraft::shmem::{Fence, FenceMode};

    const SECOND: u64 = 1_000_000_000;

    /// Asserts which of all checks succeed.
    fn assert_successful(status: &Status, paths: &[&str]) {
        const ALL: [&str; 8] = [
            "/primary",
            "/replica",
            "/read-only",
            "/sync",
            "/async",
            "/health",
            "/readiness",
            "/liveness",
        ];
        for path in ALL {
            let result = ask(status, path).unwrap();
            assert_eq!(result.is_ok(), paths.contains(&path), "{path}: {result:?}");
        }
    }

    fn run(check: Check, status: &Status, lag_max: Option<u64>) -> Result<(), Reason> {
        let lag = lag_max.map(|bytes| bytes.to_string());
        let parameters = lag.iter().map(|lag| ("lag", lag.as_str())).collect();
        check.run(status, &Query { parameters, failover_max_lag: None })
    }

    fn reason(check: Check, status: &Status, lag_max: Option<u64>) -> Reason {
        run(check, status, lag_max).unwrap_err()
    }

    /// The result of a request to a node whose `failover_max_lag` is 1MB. `None`: not found.
    fn ask(status: &Status, target: &str) -> Option<Result<(), Reason>> {
        let text = format!("GET {target} HTTP/1.0\r\n\r\n");
        let request = read_head(text.as_bytes(), &Limits::default()).unwrap().unwrap().request;
        let (_, check) = Check::at(&request.path)?;
        Some(check.run(status, &Query::new(&request, Some(1 << 20))))
    }

    fn change_standing(status: &mut Status, change: impl FnOnce(&mut Standing)) {
        let id = status.snapshot.node_id;
        let roles = Roles { zone: "west".to_owned(), ..Roles::default() };
        let mut standing = Standing { id, roles, ..Standing::default() };
        change(&mut standing);
        page_of(status).view.standings = vec![standing];
    }

    /// A node of each kind, all in the zone "west".
    fn nodes() -> Vec<(&'static str, Status)> {
        let node = |name, mut status: Status, change: fn(&mut Standing)| {
            change_standing(&mut status, change);
            (name, status)
        };
        let mut fenced = primary();
        page_of(&mut fenced).fence.mode = FenceMode::Closed;
        // It has received all WAL, but has not replayed the last 2MB.
        let mut behind = standby();
        change_server(&mut behind, |server| {
            server.lsn -= 2 << 20;
            server.lag_bytes = Some(2 << 20);
        });
        let mut hidden = standby();
        change_snapshot(&mut hidden, |snapshot| snapshot.no_load_balance = true);
        let mut detached = standby();
        change_server(&mut detached, |server| server.streaming = false);
        vec![
            node("primary", primary(), |_| {}),
            node("fenced", fenced, |_| {}),
            node("site", site_leader(), |_| {}),
            node("async", standby(), |_| {}),
            node("sync", standby(), |own| own.is_synchronous = true),
            node("hidden", hidden, |own| own.roles.load_balance = false),
            node("behind", behind.clone(), |_| {}),
            node("delayed", behind, |own| own.is_delayed = true),
            node("detached", detached, |_| {}),
        ]
    }

    #[test]
    fn paths_and_parameters_mean_what_they_mean_in_patroni() {
        const ALL: &str = "primary fenced site async sync hidden behind delayed detached";
        const REPLICAS: &str = "async sync behind delayed detached";
        const READERS: &str = "primary site async sync behind delayed detached";
        const READY: &str = "primary site async sync hidden delayed";
        // Requests, and the nodes that answer them with 200.
        let table = [
            ("/ /primary /read-write /master /primary/ //primary /read-write/ /?x=1", "primary"),
            ("/primary?lag=0 /primary?lag=much /primary?tag_zone=east", "primary"),
            ("/leader /leader/ //leader /leader?tag_zone=east /leader?lag=0", "primary site"),
            ("/standby-leader /standby_leader /standby-leader/", "site"),
            ("/standby_leader?tag_zone=east /standby-leader?lag=0&x=1", "site"),
            ("/replica /replica/ /replica?x=1 /replica?lag= /replica?lag=much", REPLICAS),
            ("/replica?lag=2MB /replica?lag=2.5MB /replica?lag=2097152", REPLICAS),
            ("/replica?lag=1MB /replica?lag=4kB /replica?lag=&lag=1MB", "async sync detached"),
            ("/replica?lag=1MB&lag=1GB /replica?lag=1MB&mode=write", "async sync detached"),
            ("/replica?lag=4095 /replica?lag=-1", ""),
            ("/replica?tag_zone=west /replica?tag_zone=west&tag_zone=east", REPLICAS),
            ("/replica?tag_zone= /replica?tag_nofailover=false", REPLICAS),
            ("/replica?tag_zone=east /replica?tag_zone=west&tag_rack=1", ""),
            ("/replica?replication_state=streaming", "async sync behind delayed"),
            ("/read-only /read-only/ /read-only?x=1 /read-only?tag_zone=west", READERS),
            ("/read-only?lag=0 /read-only-sync?lag=0", "primary site"),
            ("/read-only?tag_zone=east /read-only-sync?tag_zone=east", ""),
            ("/sync /synchronous /quorum /sync?x=1 /sync?tag_zone=west", "sync"),
            ("/sync?lag=0 /quorum?tag_zone=east /async?tag_zone=east", ""),
            ("/read-only-sync /read-only-synchronous /read-only-quorum", "primary site sync"),
            ("/async /asynchronous /async?x=1", "async behind delayed detached"),
            ("/async?lag=1MB", "async detached"),
            ("/health /health/ /health?x=1 /health?lag=0 /health?tag_zone=west", ALL),
            ("/health?tag_zone=east", ""),
            ("/liveness /liveness/ /liveness?lag=much /liveness?tag_zone=east", ALL),
            ("/readiness /readiness/ /readiness?mode=apply /readiness?mode=other", READY),
            ("/readiness?x=1 /readiness?lag=much /readiness?tag_zone=east", READY),
            ("/readiness?lag=1MB", "primary site async sync hidden"),
            ("/readiness?lag=0", "primary site"),
            ("/readiness?lag=2MB", "primary site async sync hidden behind delayed"),
            ("/readiness?mode=write", "primary site async sync hidden behind delayed"),
            ("/readiness?mode=write&lag=0", "primary site behind delayed"),
        ];
        let nodes = nodes();
        let mut wrong = Vec::new();
        for (targets, expected) in table {
            for target in targets.split(' ') {
                let passing = nodes.iter().filter(|(_, node)| ask(node, target) == Some(Ok(())));
                let passing = Vec::from_iter(passing.map(|(name, _)| *name)).join(" ");
                if passing != expected {
                    wrong.push(format!("{target}: [{passing}] instead of [{expected}]"));
                }
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
    }

    /// Patroni looks for these words anywhere in the path.
    #[test]
    fn a_path_that_only_contains_the_name_of_a_check_does_not_exist() {
        for target in ["/not-primary", "/primary/x", "/x/leader", "/replicas", "/healthz"] {
            assert_eq!(ask(&primary(), target), None, "{target}");
        }
    }

    #[test]
    fn ramd_counts_as_alive_while_automatic_failover_is_paused() {
        let mut status = standby();
        change_snapshot(&mut status, |snapshot| snapshot.taken_ns -= 3 * SECOND);
        assert!(ask(&status, "/liveness").unwrap().is_err());
        change_snapshot(&mut status, |snapshot| snapshot.orders.paused = true);
        assert_eq!(ask(&status, "/liveness"), Some(Ok(())));
    }

    #[test]
    fn a_removed_node_fails_all_checks_of_its_server() {
        for mut status in [primary(), standby()] {
            set_state(page_of(&mut status), NodeState::Removed);
            assert_successful(&status, &["/liveness"]);
        }
    }

    #[test]
    fn writes_are_accepted_only_within_the_time_window() {
        let mut status = primary();
        let Fence { from_ns, until_ns, .. } = status.page.as_ref().unwrap().fence;
        status.now_ns = until_ns - 1;
        assert_eq!(run(Check::Primary, &status, None), Ok(()));
        status.now_ns = until_ns;
        let ended = Reason::NotAccepted(FenceMode::Open);
        assert_eq!(reason(Check::Primary, &status, None), ended);
        status.now_ns = from_ns - 1;
        assert_eq!(reason(Check::Primary, &status, None), ended);
    }

    #[test]
    fn checks_fail_if_the_state_is_unknown_or_outdated() {
        let mut outdated = standby();
        change_snapshot(&mut outdated, |snapshot| snapshot.taken_ns -= 3 * SECOND);
        assert_successful(&outdated, &[]);
        let mut never_observed = standby();
        change_snapshot(&mut never_observed, |snapshot| snapshot.taken_ns = 0);
        assert_successful(&never_observed, &[]);
        let mut no_page = primary();
        no_page.page = Err(PageError::WorkerEnded);
        assert_successful(&no_page, &["/health", "/liveness"]);
        let unknown = Reason::Page(PageError::WorkerEnded);
        assert_eq!(reason(Check::Primary, &no_page, None), unknown);
        let mut no_page = standby();
        no_page.page = Err(PageError::WorkerEnded);
        let paths = ["/replica", "/read-only", "/async", "/health", "/readiness", "/liveness"];
        assert_successful(&no_page, &paths);
        assert_eq!(reason(Check::Replica, &no_page, Some(u64::MAX)), unknown);
    }

    #[test]
    fn a_server_that_does_not_respond_fails_the_checks() {
        use pgraft::repair::policy::ServerState::{Hung, Rejecting, Stopped, Unknown};
        for state in [Stopped, Hung, Rejecting, Unknown] {
            let mut status = primary();
            status.page = Err(PageError::WorkerEnded);
            change_snapshot(&mut status, |snapshot| {
                (snapshot.server.state, snapshot.server.info) = (state, None);
                snapshot.server.reason = "a reason".to_owned();
            });
            assert_successful(&status, &["/liveness"]);
            let expected = Reason::Server { state, reason: "a reason".to_owned() };
            assert_eq!(reason(Check::Primary, &status, None), expected);
        }
    }

    #[test]
    fn an_open_fence_counts_although_the_snapshot_is_outdated() {
        let mut status = primary();
        change_snapshot(&mut status, |snapshot| snapshot.taken_ns -= 3 * SECOND);
        assert_successful(&status, &["/primary", "/read-only", "/health", "/readiness"]);
    }

    #[test]
    fn a_former_primary_is_neither_primary_nor_replica() {
        let mut status = primary();
        let page = page_of(&mut status);
        (page.primary_id, page.fence) =
            (2, Fence { mode: FenceMode::Closed, from_ns: 0, until_ns: 0 });
        set_leader(page, 2);
        assert_successful(&status, &["/health", "/liveness"]);
        assert_eq!(reason(Check::Primary, &status, None), Reason::OtherPrimary(2));
        assert_eq!(reason(Check::Replica, &status, None), Reason::IsDeposed);
        assert_eq!(status.role(), Role::Deposed);
    }

    #[test]
    fn a_promoted_server_accepts_writes_only_if_its_fence_is_open() {
        for mode in [FenceMode::Closed, FenceMode::Paused, FenceMode::Yielded] {
            let mut status = primary();
            page_of(&mut status).fence.mode = mode;
            assert_eq!(reason(Check::Primary, &status, None), Reason::NotAccepted(mode));
        }
        // The latest probe was before the promotion.
        let mut promoted = primary();
        change_server(&mut promoted, |server| server.in_recovery = true);
        assert_eq!(run(Check::Primary, &promoted, None), Ok(()));
        page_of(&mut promoted).fence.mode = FenceMode::Paused;
        assert_eq!(reason(Check::Primary, &promoted, None), Reason::IsStandby);
    }

    #[test]
    fn without_a_fence_the_lease_of_the_leader_decides() {
        let mut status = primary();
        page_of(&mut status).fence = Fence::default();
        assert_eq!(run(Check::Primary, &status, None), Ok(()));
        let with = |change: fn(&mut Page)| {
            let mut status = status.clone();
            change(page_of(&mut status));
            run(Check::Primary, &status, None)
        };
        assert!(with(|page| set_leader(page, 2)).is_err());
        assert!(with(|page| set_state(page, NodeState::Stopped)).is_err());
        assert!(with(|page| page.primary_id = 2).is_err());
    }

    #[test]
    fn a_standby_with_too_much_or_unknown_lag_is_not_a_replica() {
        let status = standby();
        assert_eq!(run(Check::Replica, &status, Some(4096)), Ok(()));
        let behind = Reason::Behind { bytes: 4096 };
        assert_eq!(reason(Check::Replica, &status, Some(4095)), behind);
        assert_eq!(reason(Check::ReadOnly, &status, Some(0)), behind);
        let assert_unknown = |change: fn(&mut Status)| {
            let mut status = standby();
            change(&mut status);
            assert_eq!(reason(Check::Replica, &status, Some(u64::MAX)), Reason::LagUnknown);
        };
        assert_unknown(|status| change_server(status, |server| server.lag_bytes = None));
        assert_unknown(|status| page_of(status).view.has_quorum = false);
        assert_unknown(|status| page_of(status).primary_id = 0);
        assert_unknown(|status| page_of(status).primary_id = 2);
        assert_unknown(|status| status.unix_ms += 60_000);
        assert_unknown(|status| page_of(status).view.members[0].last_contact_unix_us = None);
    }

    #[test]
    fn only_a_streaming_voter_in_synchronous_mode_is_synchronous() {
        let mut status = standby();
        change_snapshot(&mut status, |snapshot| snapshot.synchronous = true);
        assert_eq!(run(Check::Sync, &status, None), Ok(()));
        assert_eq!(run(Check::ReadOnlySync, &status, None), Ok(()));
        assert_eq!(run(Check::ReadOnlySync, &primary(), None), Ok(()));
        assert_eq!(reason(Check::Async, &status, None), Reason::Synchronous);
        change_server(&mut status, |server| server.streaming = false);
        assert_eq!(reason(Check::Sync, &status, None), Reason::NotStreaming);
        assert_eq!(reason(Check::Readiness, &status, None), Reason::NotStreaming);
        change_server(&mut status, |server| server.streaming = true);
        page_of(&mut status).view.members[1].voter = false;
        assert_eq!(reason(Check::Sync, &status, None), Reason::NotVoter);
    }
}
