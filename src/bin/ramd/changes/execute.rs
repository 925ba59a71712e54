//! Executes requested changes: by SQL functions of pgraft, or by commands for the reconciler.
//! Meanwhile it records the progress that the status page shows.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use pgraft::cluster::{Address, AdminRequest, FailureKind, PgRole};
use pgraft::node::host::local;
use pgraft::repair::site::SiteChange;
use pgraft::shmem::FenceMode;

use super::operations::{Outcome, Running};
use super::{COMMAND_TIMEOUT, Operator, POLL_INTERVAL, SQL_TIMEOUT, recovery, settings, upgrade};
use crate::act::{config_copy, old_server, site};
use crate::base::api_error::{UNKNOWN_HINT, api_error};
use crate::base::error::SqlError;
use crate::base::threads;
use crate::inventory::rolling;
use crate::model::answer::{ApiError, OUTCOME_UNKNOWN};
use crate::model::change::{Change, Whole};
use crate::model::member::State;
use crate::observe::page::{Page, name_or_id};
use crate::observe::sql::{Row, Target, first_value, query};
use crate::report::plan::{Executor, OwnServers, Plan, runs_as_standby};

/// For the promotion after a successful call of pgraft.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(60);
/// For the replay before a switchover.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);
/// A checkpoint or a large transaction may undo the gain of so many attempts in a row.
const SETBACKS_MAX: u32 = 3;
/// For the first connection of a node that was added.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// For the election of another Raft leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// A standby with less to replay is not the reason for a canceled switchover.
const BEHIND_MS: u32 = 200;

pub fn execute(
    operator: &Operator,
    change: &Change,
    plan: &Plan,
    requester: &str,
    operation: &Running,
) -> Outcome {
    let started = Instant::now();
    operation.add_step(plan.would());
    let outcome = match &plan.executor {
        Executor::LocalServer(sql) => call_local(operator, plan, sql, operation),
        Executor::LeaderServer(sql) => call_leader(operator, plan, sql, operation),
        Executor::Node(request) => call_node(operator, plan, request, operation),
        Executor::Removal(node, changes) => settings::remove(operator, *node, changes),
        // The reconciler records its actions itself.
        Executor::Reconciler(command) => {
            return operator.command(*command, requester, operation);
        }
        Executor::Schedule(change) => operator.update_schedule(|state| {
            (state.scheduled, state.scheduled_losses) =
                (vec![change.clone()], plan.destroys.clone())
        }),
        Executor::Site(change, servers) => change_site(operator, change, servers, operation),
        Executor::Recover(part) => recovery::execute(operator, part, requester, operation),
        Executor::CopyConfig(from) => {
            let (daemon, from) = (operator.daemon.clone(), from.clone());
            let copied = operator.edit(move || config_copy::member::execute(&daemon, &from));
            copied.map(|()| "done".to_owned())
        }
        Executor::Cancel => operator.update_schedule(|state| state.scheduled.clear()),
        Executor::RestartAll(record) => rolling::begin(operator, record),
        Executor::CancelRestart => rolling::cancel(operator),
        Executor::BeginUpgrade(record) => upgrade::begin(operator, record),
        Executor::Upgrade(id, event) => upgrade::report(operator, *id, event),
        Executor::CancelCopy => {
            old_server::cancel_copy(&operator.daemon, COMMAND_TIMEOUT).map_err(ApiError::from)
        }
    };
    let outcome = match (change, outcome) {
        (Change::AddNode { id: Whole(id), .. }, Ok(done)) => {
            Ok(done + &unless_connected(operator, *id as u32))
        }
        (_, outcome) => outcome,
    };
    // The machine may fail before the monitor has seen the pause.
    if matches!((change, &outcome), (Change::Pause { .. }, Ok(_)))
        && let Err(error) = operator.daemon.state.update(|state| state.paused = true)
    {
        log::warn!("{error}");
    }
    let result = outcome.as_ref().map(|_| ("", false)).map_err(|error| error.message.clone());
    let reason = format!("{} ({requester})", plan.summary());
    operator.daemon.history.finished(change.name(), &reason, result, started.elapsed());
    outcome
}

/// A warning if the node that was added does not connect soon. That is no error, because a node
/// may be added before it is started.
fn unless_connected(operator: &Operator, id: u32) -> String {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let is_connected = |page: Page| page.member(id).is_some_and(|it| it.reachable == Some(true));
    while !operator.monitor.read_page().is_ok_and(is_connected) {
        if Instant::now() >= deadline {
            return format!(
                "; WARNING: node {id} has not connected. Start it, or look for the cause in its \
                 log"
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    String::new()
}

fn change_site(
    operator: &Operator,
    change: &SiteChange,
    servers: &OwnServers,
    operation: &Running,
) -> Outcome {
    let done = site::change(&operator.daemon, servers, change, &|step| operation.add_step(step))?;
    if matches!(change, SiteChange::Promote { .. } | SiteChange::Drill) {
        Progress { operator, operation, page: None, replaced: None }.wait_for_primary(0, None)?;
    }
    Ok(done)
}

/// `None` if the address of the leader's server is unknown.
fn leader_server(operator: &Operator) -> Option<Target> {
    let page = operator.monitor.read_page().ok()?;
    let address = Address::parse(&page.member(page.leader)?.pg_address).ok()?;
    Some(Target::member(&operator.daemon, &address))
}

/// Executes a statement that any member accepts. Uses the leader's server if the local one is down,
/// or is a former primary, which ramd might stop during the statement.
pub fn on_own_or_leader<T>(
    operator: &Operator,
    execute: impl Fn(Target) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let is_former_primary = operator.monitor.read_page().is_ok_and(|page| {
        page.pg_role != Some(PgRole::Standby) && ![0, page.node_id].contains(&page.primary_id)
    });
    let own = Target::local(&operator.daemon);
    let on_leader =
        leader_server(operator).filter(|_| is_former_primary || own.is_err()).map(&execute);
    let was_sent =
        |it: &Result<T, ApiError>| !it.as_ref().is_err_and(|it| it.reason == "no_server");
    on_leader.filter(was_sent).unwrap_or_else(|| execute(own?))
}

/// Calls pgraft on this node's server. A switchover is repeated while its next primary catches up.
fn call_local(operator: &Operator, plan: &Plan, sql: &str, operation: &Running) -> Outcome {
    let (deadline, mut setbacks) = (Instant::now() + CATCH_UP_TIMEOUT, 0);
    let backlog_ms = || {
        let cluster = operator.cluster();
        let next = cluster.member(plan.candidate?).filter(|it| it.state == State::Streaming);
        Some(next.filter(|it| !it.is_impaired && cluster.primary_id == plan.replaces)?.replay_ms)
    };
    let mut before = None;
    loop {
        let call = |target| call_pgraft(operator, plan, sql, target, operation);
        let error = match on_own_or_leader(operator, call) {
            Err(error) if error.reason == "unavailable" && Instant::now() < deadline => error,
            outcome => return outcome,
        };
        let now = backlog_ms();
        setbacks = match (before, now) {
            (_, None) => return Err(error),
            // It may have caught up since.
            (None, Some(..BEHIND_MS)) => SETBACKS_MAX,
            (Some(before), Some(now)) if now < before && before >= BEHIND_MS => 0,
            (_, Some(BEHIND_MS..)) if setbacks < SETBACKS_MAX => setbacks + 1,
            _ => return Err(error),
        };
        before = now;
        operation.add_step(error.message);
    }
}

/// Calls pgraft on the Raft leader, or on its successor if it was replaced a moment ago. `sql`
/// returns no row on another node.
fn call_leader(operator: &Operator, plan: &Plan, sql: &str, operation: &Running) -> Outcome {
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    loop {
        let target = leader_server(operator).map_or_else(|| Target::local(&operator.daemon), Ok)?;
        match call_pgraft(operator, plan, sql, target, operation) {
            Err(error) if error.reason == "no_server" && Instant::now() < deadline => {
                std::thread::sleep(POLL_INTERVAL);
            }
            outcome => return outcome,
        }
    }
}

/// Begins to record the steps of a plan. Also returns the node that must give up the primary role,
/// if that moves: 0 if a failover may promote the same server again.
fn begin<'a>(
    operator: &'a Operator,
    plan: &Plan,
    operation: &'a Running,
) -> (Progress<'a>, Option<u32>) {
    let page = operator.monitor.read_page().ok();
    let may_stay = |old: u32| {
        let is_standby = |page: &Page| page.member(old).is_some_and(|it| runs_as_standby(page, it));
        plan.candidate.is_none_or(|it| it == old) && page.as_ref().is_some_and(is_standby)
    };
    let old = plan.replaces.map(|old| if may_stay(old) { 0 } else { old });
    (Progress { operator, operation, page, replaced: None }, old)
}

fn call_node(
    operator: &Operator,
    plan: &Plan,
    request: &AdminRequest,
    operation: &Running,
) -> Outcome {
    let (mut progress, old) = begin(operator, plan, operation);
    let unknown = |message| ApiError::new(504, OUTCOME_UNKNOWN, message).hint(UNKNOWN_HINT);
    match local::ask(
        &operator.daemon.current_pgraft_conf().data_dir,
        &request.clone().into(),
        SQL_TIMEOUT,
    ) {
        Ok(Ok(_)) if let Some(old) = old => progress.wait_for_primary(old, plan.candidate),
        Ok(Ok(_)) => Ok("done".to_owned()),
        Ok(Err(why)) if why.kind == FailureKind::OutcomeUnknown => Err(unknown(why.message)),
        Ok(Err(why)) => Err(ApiError::new(409, "refused", why.message).hint(&why.hint)),
        Err(error) => Err(unknown(error.to_string())),
    }
}

fn call_pgraft(
    operator: &Operator,
    plan: &Plan,
    sql: &str,
    target: Target,
    operation: &Running,
) -> Outcome {
    let (mut progress, old) = begin(operator, plan, operation);
    let sql = sql.to_owned();
    let receiver = threads::ask("ramd query", move || query(&target, &sql, SQL_TIMEOUT))?;
    let rows = progress.wait_for_result(&receiver).map_err(|error| api_error(&error))?;
    if rows.is_empty() {
        return Err(ApiError::new(503, "no_server", "could not reach the Raft leader"));
    }
    if first_value(rows).as_deref() != Some("t") {
        return Err(ApiError::new(409, "refused", "pgraft refused the change")
            .hint("pgraft_get_logs() on the Raft leader shows the reason."));
    }
    match old {
        Some(old) => progress.wait_for_primary(old, plan.candidate),
        None => Ok("done".to_owned()),
    }
}

/// Records changes of the status page as steps of an operation.
struct Progress<'a> {
    operator: &'a Operator,
    operation: &'a Running,
    page: Option<Page>,
    /// The last node that was named the primary and has then been replaced.
    replaced: Option<u32>,
}

impl Progress<'_> {
    fn wait_for_result(
        &mut self,
        receiver: &Receiver<Result<Vec<Row>, SqlError>>,
    ) -> Result<Vec<Row>, SqlError> {
        loop {
            self.update();
            match receiver.recv_timeout(POLL_INTERVAL) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) => {}
                // The thread has panicked, which ends ramd.
                Err(RecvTimeoutError::Disconnected) => return Err(SqlError::Timeout),
            }
        }
    }

    /// Waits until another node than `old` accepts writes. If `candidate` is given, only this node
    /// counts.
    fn wait_for_primary(&mut self, old: u32, candidate: Option<u32>) -> Outcome {
        let deadline = Instant::now() + PROMOTION_TIMEOUT;
        while Instant::now() < deadline && !self.operator.daemon.is_exiting() {
            self.update();
            let cluster = self.operator.cluster();
            let name = |id| name_or_id(cluster.member(id).map_or("", |it| &it.name), id);
            // A switchover in a standby site moves only its leader.
            let site_leader = cluster.primary_id.filter(|_| old != 0 && cluster.is_standby_site());
            if let Some(primary) = cluster.verdict.node_id.or(site_leader)
                && primary != old
                && candidate.is_none_or(|candidate| candidate == primary)
            {
                let role = if site_leader.is_some() { "leader of this site" } else { "primary" };
                return Ok(format!("{} is the {role}", name(primary)));
            }
            let named = self.page.as_ref().map(|page| page.primary_id);
            if let Some(failed) = self.replaced.filter(|it| old != 0 && *it != old)
                && let Some(primary) = cluster.verdict.node_id.filter(|it| Some(*it) == named)
            {
                let message = format!(
                    "the promotion of {} failed; {} is the primary",
                    name(failed),
                    name(primary)
                );
                return Err(ApiError::new(409, "refused", message).hint("Run `pgraftctl doctor`."));
            }
            // During a pause, no other server takes over.
            let next = named.filter(|it| *it != old && cluster.pause);
            if let Some(next) = next.and_then(|it| cluster.member(it))
                && next.state == State::Stopped
            {
                let message = format!("the server of {} has ended in its promotion", next.name);
                return Err(ApiError::new(409, "refused", message).hint("Run `pgraftctl status`."));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let hint = self.page.as_ref().map_or("", |page| page.last_error.as_str());
        Err(ApiError::new(504, OUTCOME_UNKNOWN, "there is no new primary yet").hint(hint))
    }

    fn update(&mut self) {
        let Ok(page) = self.operator.monitor.read_page() else { return };
        let own = self.operator.daemon.pgraft.node_id.get();
        if let Some(before) = &self.page {
            describe(before, &page, own).into_iter().for_each(|text| self.operation.add_step(text));
            if before.primary_id != page.primary_id && before.primary_id != 0 {
                self.replaced = Some(before.primary_id);
            }
        }
        self.page = Some(page);
    }
}

/// Describes the changes between two pages.
fn describe(before: &Page, now: &Page, own: u32) -> Vec<String> {
    let (mut steps, own, primary) = (Vec::new(), now.name_of(own), now.name_of(now.primary_id));
    if now.fence.mode != before.fence.mode {
        match now.fence.mode {
            FenceMode::Paused => steps.push("commits are paused".to_owned()),
            FenceMode::Open => steps.push(format!("{own} may accept writes")),
            FenceMode::Closed => steps.push(format!("{own} no longer accepts writes")),
            FenceMode::Yielded | FenceMode::Off => {}
        }
    }
    if now.primary_id != before.primary_id && now.primary_id != 0 {
        steps.push(format!("{primary} is named the primary"));
    }
    if now.leader != before.leader && now.leader != 0 {
        steps.push(format!("{} is the Raft leader in term {}", now.name_of(now.leader), now.term));
    }
    if now.paused != before.paused {
        let state = if now.paused { "paused" } else { "resumed" };
        steps.push(format!("automatic failover is {state}"));
    }
    let role = |page: &Page| page.member(now.primary_id).and_then(|it| it.pg_role);
    if (role(before), role(now)) == (Some(PgRole::Standby), Some(PgRole::Primary)) {
        steps.push(format!("the server of {primary} is promoted"));
    }
    steps
}
