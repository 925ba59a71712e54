//! Executes requested changes: by SQL functions of pgraft, or by commands for the reconciler.
//! Meanwhile it records the progress that the status page shows.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use pgraft::cluster::{Address, AdminRequest, FailureKind, PgRole};
use pgraft::http::{Request, Response};
use pgraft::node::host::local;
use pgraft::primary::{DOES_NOT_CATCH_UP, IS_CATCHING_UP};
use pgraft::repair::site::SiteChange;
use pgraft::shmem::FenceMode;
use pgraft::sys::now_boottime_ns;

use super::operations::{Outcome, Running};
use super::{Api, after_restart, doctor, envelope, forecast, recovery, settings};
use crate::act::control::{self, LAST_CHECKPOINT, check_pgraft_files, check_restart, check_space};
use crate::act::{config_copy, old_server, rejoin, site};
use crate::base::clock::{iso8601, unix_ms};
use crate::base::error::{Error, SqlError};
use crate::base::threads;
use crate::model::answer::{ApiError, DryRun, OUTCOME_UNKNOWN, OneOperation};
use crate::model::change::{Change, Command, NodeName, Whole};
use crate::model::member::State;
use crate::model::state::{self, Scheduled};
use crate::observe::page::Page;
use crate::observe::server::Server;
use crate::observe::sql::{Row, Target, first_value, query};
use crate::observe::{configuration, hidden_edits, next_start};
use crate::report::plan::{Executor, OwnServers, Plan, runs_as_standby};

/// Longer than `pgraft.command_timeout` (10 s), because pgraft's own error says more.
pub const SQL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a change waits for a server that is starting. pgraftctl waits 5 s for the answer.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the next status report of a node, which is sent once a second.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1500);
/// For a check that a server which hangs must not delay.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// The SQLSTATE of a server that is starting or stopping.
const CANNOT_CONNECT_NOW: &str = "57P03";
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
/// For a stop and a start of the server.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// For a new copy of the primary.
const COPY_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SCHEDULE_INTERVAL: Duration = Duration::from_secs(1);
const MISSED_AFTER_MS: u64 = 60_000;

const FORBIDDEN_HINT: &str =
    "Run conf/role.sql on the primary. If there is none, call the function as a superuser.";

/// Answers an authorized request for a change. `waits` is the default of the parameter `wait`.
pub fn answer(
    api: &Arc<Api>,
    request: &Request,
    change: Change,
    waits: bool,
) -> Result<Response, ApiError> {
    let dry_run = flag(request, "dry_run", false)?;
    let wait = flag(request, "wait", waits)?;
    let force = flag(request, "force", false)?;
    let refusal = wait_for_start(api);
    let mut plan = plan_after_recovery(api, &change)?;
    if let (Executor::LocalServer(_), Some(why)) = (&plan.executor, refusal) {
        return Err(api_error(&SqlError::NoConnection(why)));
    }
    if plan.executor == Executor::Reconciler(Command::Reload) {
        if let Err(error) = check_pgraft_files(&api.daemon) {
            plan.remark += &format!("; WARNING: pgraft keeps its former settings: {error}");
        }
        // To show any setting, PostgreSQL reads all its files.
        let server = Server::new(&api.daemon);
        if let Err(error) = configuration::value(&api.daemon.settings, &server, "port") {
            plan.remark += &format!("; WARNING: the files of PostgreSQL have an error: {error}");
        } else if let Err(error) = next_start::check(&api.daemon.settings, &server) {
            plan.remark += &format!("; WARNING: {error}");
        }
        for edit in hidden_edits::find(&api.daemon.settings) {
            plan.remark += &format!("; WARNING: {}", edit.problem);
        }
    }
    let stopped = match plan.executor {
        Executor::Reconciler(Command::Stop | Command::Restart | Command::Reinit) => {
            Some(api.daemon.pgraft.node_id.get())
        }
        _ => plan.replaces,
    };
    if let Some((id, cost)) = stopped.and_then(|id| Some((id, api.cluster().cost_of_stopping(id)?)))
    {
        plan.text += &format!("; WARNING: the server of node {id} stops: {cost}");
    } else if matches!(plan.executor, Executor::Reconciler(Command::Stop | Command::Reinit))
        && stopped.is_some_and(|id| api.cluster().is_last_confirmer(id))
    {
        plan.remark += "; WARNING: until this standby is back, commits will wait for no standby, \
                        and no automatic failover is possible";
    }
    plan.check_confirmed(request.param("plan"))?;
    let refused =
        |error: Error| ApiError::new(409, "refused", error.to_string()).hint(&error.hint());
    let is_restart = plan.executor == Executor::Reconciler(Command::Restart);
    if is_restart && let Some(found) = after_restart::obstacle(api) {
        return Err(ApiError::new(409, "refused", found.problem).hint(&found.advice));
    }
    if plan.executor == Executor::Reconciler(Command::Reinit) {
        let settings = &api.daemon.settings;
        check_space(&settings.data).and_then(|()| check_space(&settings.state)).map_err(refused)?;
    }
    if dry_run {
        match (&plan.check, &plan.executor) {
            (Some(sql), Executor::Removal(..)) => {
                settings::on_any_server(api, sql).unwrap_or(Ok(()))?
            }
            (Some(sql), _) => {
                let check = |target| query(&target, sql, SQL_TIMEOUT).map_err(|it| api_error(&it));
                on_own_or_leader(api, check)?;
            }
            (None, Executor::LocalServer(sql) | Executor::LeaderServer(sql)) => {
                check_extension(api).and_then(|()| check_statement(api, sql))?
            }
            (None, Executor::Reconciler(Command::Reinit)) => check_copy(api)?,
            // Only here, because the history and the operations must not have these values.
            (None, Executor::CopyConfig(from)) => {
                plan.remark += &config_copy::member::plan(&api.daemon, from)?
            }
            (None, _) => {}
        }
        // The restart waits for a running repair, and the files are checked after that.
        if is_restart && api.daemon.activity().repair().is_none() {
            check_restart(&api.daemon, &Server::new(&api.daemon)).map_err(refused)?;
        }
        let limits = is_restart.then(|| doctor::limits(api)).flatten();
        let (would, candidate) = (plan.text.clone() + &plan.remark, plan.candidate);
        let message = format!("this would {would}");
        let (id, destroys) = (plan.id(), plan.destroys);
        let data = DryRun { dry_run, would, plan: id, destroys, candidate, limits };
        return Ok(envelope::answer(200, &message, data));
    }
    change.check_losses(&plan.destroys, force)?;
    let client = request.from.map_or("unknown".to_owned(), |from| from.ip().to_string());
    let requester = format!("POST {} from {client}", request.path);
    let operation = match plan.executor {
        Executor::CancelCopy => api.operations.start_beside(change.name(), requester.clone()),
        _ => api.operations.start(change.name(), requester.clone())?,
    };
    let id = operation.id();
    let data = || OneOperation { operation: api.operations.get(id) };
    if wait {
        let outcome = execute(api, &change, &plan, &requester, &operation);
        operation.finish(&outcome);
        return outcome.map(|message| envelope::answer(200, &message, data()));
    }
    let (background, text) = (api.clone(), plan.text.clone());
    threads::spawn("ramd operation", move || {
        let outcome = execute(&background, &change, &plan, &requester, &operation);
        operation.finish(&outcome);
    })?;
    let location = format!("/api/v1/operations/{id}");
    Ok(envelope::answer(202, &text, data()).with("Location", &location))
}

/// Holds the new transactions of a primary until a second after the last of these requests, and
/// waits for those that run.
pub fn drain(api: &Api, _: &Request) -> Response {
    control::drain(&api.daemon.current_pgraft_conf());
    envelope::answer(200, "new transactions are held for a second", serde_json::json!({}))
}

/// Plans a change. The nodes learn of the end of a restore, and of where a new timeline begins, a
/// moment later than the clients do.
fn plan_after_recovery(api: &Api, change: &Change) -> Result<Plan, ApiError> {
    let deadline = Instant::now() + REPORT_TIMEOUT;
    loop {
        let plan = forecast::plan(api, change);
        let may_change = match &plan {
            Ok(plan) => matches!(change, Change::Resume {}) && !plan.destroys.is_empty(),
            Err(error) => error.reason == "in_recovery",
        };
        if !may_change || Instant::now() >= deadline {
            return plan;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Fails if the local server says that ramd cannot call the functions of pgraft.
pub fn check_extension(api: &Api) -> Result<(), ApiError> {
    check_statement(api, "SELECT FROM pgraft_status()")
}

/// Fails if a function in `sql` is missing or forbidden. `sql` must be a single statement, and is
/// only explained, not executed.
fn check_statement(api: &Api, sql: &str) -> Result<(), ApiError> {
    let Ok(target) = Target::local(&api.daemon) else { return Ok(()) };
    match query(&target, &format!("EXPLAIN {sql}"), CHECK_TIMEOUT) {
        Err(error @ SqlError::Server { .. }) if api_error(&error).reason == "not_set_up" => {
            Err(api_error(&error))
        }
        _ => Ok(()),
    }
}

/// Fails if a copy would be refused. Servers that hang do not delay the answer.
fn check_copy(api: &Api) -> Result<(), ApiError> {
    let (daemon, snapshot) = (api.daemon.clone(), api.monitor.latest());
    let answer = threads::ask("ramd query", move || rejoin::check_copy(&daemon, &snapshot))?;
    Ok(answer.recv_timeout(2 * CHECK_TIMEOUT).unwrap_or(Ok(()))?)
}

/// Waits until the local server accepts connections and has found the leader, if it is starting:
/// after a switchover, the former primary starts again as a standby. Returns why the server
/// refuses the login, if it does.
fn wait_for_start(api: &Api) -> Option<String> {
    let deadline = Instant::now() + START_TIMEOUT;
    let target = Target::local(&api.daemon).ok()?;
    while let Err(SqlError::Server { sqlstate, message, .. }) =
        query(&target, "SELECT 1", START_TIMEOUT)
    {
        if sqlstate != CANNOT_CONNECT_NOW || Instant::now() >= deadline {
            return Some(message);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let settled_ms = api.monitor.latest().server.since_unix_ms + START_TIMEOUT.as_millis() as u64;
    while !api.monitor.read_page().is_ok_and(|page| page.has_quorum)
        && unix_ms() < settled_ms
        && Instant::now() < deadline
    {
        std::thread::sleep(POLL_INTERVAL);
    }
    None
}

/// A boolean parameter of the query.
pub fn flag(request: &Request, name: &str, default: bool) -> Result<bool, ApiError> {
    match request.param(name) {
        None => Ok(default),
        Some("true" | "1" | "") => Ok(true),
        Some("false" | "0") => Ok(false),
        Some(_) => Err(ApiError::malformed(format!("\"{name}\" must be true or false"))),
    }
}

fn execute(
    api: &Api,
    change: &Change,
    plan: &Plan,
    requester: &str,
    operation: &Running,
) -> Outcome {
    let started = Instant::now();
    operation.add_step(plan.text.clone() + &plan.remark);
    let outcome = match &plan.executor {
        Executor::LocalServer(sql) => call_local(api, plan, sql, operation),
        Executor::LeaderServer(sql) => call_leader(api, plan, sql, operation),
        Executor::Node(request) => call_node(api, plan, request, operation),
        Executor::Removal(node, changes) => settings::remove(api, *node, changes),
        // The reconciler records its actions itself.
        Executor::Reconciler(command) => return send_command(api, *command, requester, operation),
        Executor::Schedule(change) => update_schedule(api, |state| {
            (state.scheduled, state.scheduled_losses) =
                (vec![change.clone()], plan.destroys.clone())
        }),
        Executor::Site(change, servers) => change_site(api, change, servers, operation),
        Executor::Recover(part) => recovery::execute(api, part, requester, operation),
        Executor::CopyConfig(from) => {
            config_copy::member::execute(&api.daemon, from).map_err(ApiError::from)
        }
        Executor::Cancel => update_schedule(api, |state| state.scheduled.clear()),
        Executor::CancelCopy => {
            old_server::cancel_copy(&api.daemon, COMMAND_TIMEOUT).map_err(ApiError::from)
        }
    };
    let outcome = match (change, outcome) {
        (Change::AddNode { id: Whole(id), .. }, Ok(done)) => {
            Ok(done + &unless_connected(api, *id as u32))
        }
        (_, outcome) => outcome,
    };
    // The machine may fail before the monitor has seen the pause.
    if matches!((change, &outcome), (Change::Pause { .. }, Ok(_)))
        && let Err(error) = api.daemon.state.update(|state| state.paused = true)
    {
        log::warn!("{error}");
    }
    let result = outcome.as_ref().map(|_| ("", false)).map_err(|error| error.message.clone());
    let reason = format!("{} ({requester})", plan.text);
    api.daemon.history.finished(change.name(), &reason, result, started.elapsed());
    outcome
}

/// A warning if the node that was added does not connect soon. That is no error, because a node
/// may be added before it is started.
fn unless_connected(api: &Api, id: u32) -> String {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let is_connected = |page: Page| page.member(id).is_some_and(|it| it.reachable == Some(true));
    while !api.monitor.read_page().is_ok_and(is_connected) {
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
    api: &Api,
    change: &SiteChange,
    servers: &OwnServers,
    operation: &Running,
) -> Outcome {
    let done = site::change(&api.daemon, servers, change, &|step| operation.add_step(step))?;
    if matches!(change, SiteChange::Promote { .. }) {
        Progress { api, operation, page: None, replaced: None }.wait_for_primary(0, None)?;
    }
    Ok(done)
}

fn update_schedule(api: &Api, update: impl FnOnce(&mut state::State)) -> Outcome {
    api.daemon.state.update(update)?;
    Ok("done".to_owned())
}

/// Executes switchovers that were planned for now.
pub fn run_schedule(api: &Arc<Api>) {
    let due = |change: &Scheduled| change.unix_ms <= unix_ms();
    let mut attempted = None;
    while !api.daemon.is_exiting() {
        std::thread::sleep(SCHEDULE_INTERVAL);
        let planned = api.daemon.state.get().scheduled.into_iter().find(due);
        match planned {
            // It has failed, because the state file could not be written.
            Some(planned) if attempted.as_ref() == Some(&planned) => _ = unschedule(api, &planned),
            planned => attempted = planned.filter(|planned| run_planned(api, planned)),
        }
    }
}

fn unschedule(api: &Api, planned: &Scheduled) -> Outcome {
    update_schedule(api, |state| state.scheduled.retain(|other| other != planned))
}

/// A switchover that was missed is dropped, because it would surprise its users later. Returns
/// false if it has to wait for another operation.
fn run_planned(api: &Api, planned: &Scheduled) -> bool {
    let change = Change::Switchover {
        leader: planned.leader.map(|id| NodeName(id.to_string())),
        candidate: planned.candidate.clone().map(NodeName),
        at_unix_ms: None,
    };
    let requester = format!("planned for {}", iso8601(planned.unix_ms));
    let Ok(operation) = api.operations.start(change.name(), requester.clone()) else {
        return false;
    };
    let prepare = || {
        // Before it takes place: a switchover must not be repeated.
        unschedule(api, planned)?;
        if unix_ms() >= planned.unix_ms + MISSED_AFTER_MS {
            return Err(ApiError::new(409, "missed", "ramd could not do it at that time"));
        }
        let (plan, allowed) =
            (forecast::plan(api, &change)?, api.daemon.state.get().scheduled_losses);
        change.check_losses(&plan.destroys, plan.destroys.iter().all(|it| allowed.contains(it)))?;
        Ok(plan)
    };
    let outcome = match prepare() {
        Ok(plan) => execute(api, &change, &plan, &requester, &operation),
        Err(error) => {
            let history = &api.daemon.history;
            history.finished(change.name(), &requester, Err(error.message.clone()), Duration::ZERO);
            Err(error)
        }
    };
    operation.finish(&outcome);
    true
}

pub fn send_command(api: &Api, command: Command, requester: &str, operation: &Running) -> Outcome {
    let timeout = if command == Command::Reinit { COPY_TIMEOUT } else { COMMAND_TIMEOUT };
    let meanwhile = || {
        let progress = api.daemon.activity().progress;
        let is_working = progress == LAST_CHECKPOINT;
        operation.set_progress(progress);
        is_working
    };
    let result = api.commands.execute(command, requester, timeout, meanwhile);
    // The next request must see the effect.
    api.monitor.wait_for_snapshot_after(now_boottime_ns());
    Ok(result?)
}

/// `None` if the address of the leader's server is unknown.
fn leader_server(api: &Api) -> Option<Target> {
    let page = api.monitor.read_page().ok()?;
    let address = Address::parse(&page.member(page.leader)?.pg_address).ok()?;
    Some(Target::member(&api.daemon, &address))
}

/// Executes a statement that any member accepts. Uses the leader's server if the local one is down,
/// or is a former primary, which ramd might stop during the statement.
fn on_own_or_leader<T>(
    api: &Api,
    execute: impl Fn(Target) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let is_former_primary = api.monitor.read_page().is_ok_and(|page| {
        page.pg_role != Some(PgRole::Standby) && ![0, page.node_id].contains(&page.primary_id)
    });
    let own = Target::local(&api.daemon);
    let on_leader = leader_server(api).filter(|_| is_former_primary || own.is_err()).map(&execute);
    let was_sent =
        |it: &Result<T, ApiError>| !it.as_ref().is_err_and(|it| it.reason == "no_server");
    on_leader.filter(was_sent).unwrap_or_else(|| execute(own?))
}

/// Calls pgraft on this node's server. A switchover is repeated while its next primary catches up.
fn call_local(api: &Api, plan: &Plan, sql: &str, operation: &Running) -> Outcome {
    let (deadline, mut setbacks) = (Instant::now() + CATCH_UP_TIMEOUT, 0);
    loop {
        let call = |target| call_pgraft(api, plan, sql, target, operation);
        let error = match on_own_or_leader(api, call) {
            Err(error) if Instant::now() < deadline => error,
            outcome => return outcome,
        };
        setbacks = match &error.message {
            text if text.contains(IS_CATCHING_UP) => 0,
            text if text.contains(DOES_NOT_CATCH_UP) && setbacks < SETBACKS_MAX => setbacks + 1,
            _ => return Err(error),
        };
        operation.add_step(error.message.rsplit(": ").next().unwrap_or_default());
    }
}

/// Calls pgraft on the Raft leader, or on its successor if it was replaced a moment ago. `sql`
/// returns no row on another node.
fn call_leader(api: &Api, plan: &Plan, sql: &str, operation: &Running) -> Outcome {
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    loop {
        let target = leader_server(api).map_or_else(|| Target::local(&api.daemon), Ok)?;
        match call_pgraft(api, plan, sql, target, operation) {
            Err(error) if error.reason == "no_server" && Instant::now() < deadline => {
                std::thread::sleep(POLL_INTERVAL);
            }
            outcome => return outcome,
        }
    }
}

/// Begins to record the steps of a plan. Also returns the node that must give up the primary role,
/// if that moves: 0 if a failover may promote the same server again.
fn begin<'a>(api: &'a Api, plan: &Plan, operation: &'a Running) -> (Progress<'a>, Option<u32>) {
    let page = api.monitor.read_page().ok();
    let may_stay = |old: u32| {
        let is_standby = |page: &Page| page.member(old).is_some_and(|it| runs_as_standby(page, it));
        plan.candidate.is_none_or(|it| it == old) && page.as_ref().is_some_and(is_standby)
    };
    let old = plan.replaces.map(|old| if may_stay(old) { 0 } else { old });
    (Progress { api, operation, page, replaced: None }, old)
}

fn call_node(api: &Api, plan: &Plan, request: &AdminRequest, operation: &Running) -> Outcome {
    let (mut progress, old) = begin(api, plan, operation);
    let unknown = |message| ApiError::new(504, OUTCOME_UNKNOWN, message).hint(UNKNOWN_HINT);
    match local::ask(
        &api.daemon.current_pgraft_conf().data_dir,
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

fn call_pgraft(api: &Api, plan: &Plan, sql: &str, target: Target, operation: &Running) -> Outcome {
    let (mut progress, old) = begin(api, plan, operation);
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

const UNKNOWN_HINT: &str =
    "The change may or may not take effect. Check which node is the primary.";

/// Converts an error of a call of pgraft. If the call was interrupted, the outcome is unknown,
/// because the leader may have committed the change.
pub fn api_error(error: &SqlError) -> ApiError {
    match error {
        SqlError::Server { sqlstate, message, hint } => {
            let (status, reason) = match sqlstate.as_str() {
                // statement_completion_unknown, which pgraft itself reports.
                "40003" => (504, OUTCOME_UNKNOWN),
                // The statement was cancelled, or its backend ended: query_canceled,
                // admin_shutdown, crash_shutdown, transaction_timeout, database_dropped, or a
                // conflict with recovery.
                "57014" | "57P01" | "57P02" | "25P04" | "57P04" | "40001" => {
                    let hint = if hint.is_empty() { UNKNOWN_HINT } else { hint };
                    return ApiError::new(504, OUTCOME_UNKNOWN, message.clone()).hint(hint);
                }
                // invalid_parameter_value, null_value_not_allowed, undefined_object
                "22023" | "22004" | "42704" => (412, "refused"),
                CANNOT_CONNECT_NOW => (409, "unavailable"),
                // insufficient_privilege, undefined_function
                "42501" if hint.is_empty() && message.contains(" pgraft_") => {
                    return ApiError::new(500, "not_set_up", message.clone()).hint(FORBIDDEN_HINT);
                }
                "42501" | "42883" => (500, "not_set_up"),
                _ => (409, "refused"),
            };
            ApiError::new(status, reason, message.clone()).hint(hint)
        }
        SqlError::Timeout | SqlError::ConnectionLost(_) => {
            ApiError::new(504, OUTCOME_UNKNOWN, error.to_string()).hint(UNKNOWN_HINT)
        }
        SqlError::NoConnection(reason) => {
            ApiError::new(503, "no_server", format!("could not connect to the server: {reason}"))
                .hint("Send the request to the ramd of another node.")
        }
        SqlError::Local(reason) => ApiError::new(500, "not_set_up", reason.clone()),
    }
}

/// Records changes of the status page as steps of an operation.
struct Progress<'a> {
    api: &'a Api,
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
        while Instant::now() < deadline && !self.api.daemon.is_exiting() {
            self.update();
            let cluster = self.api.cluster();
            // A switchover in a standby site moves only its leader.
            let site_leader = cluster.primary_id.filter(|_| old != 0 && cluster.is_standby_site());
            if let Some(primary) = cluster.verdict.node_id.or(site_leader)
                && primary != old
                && candidate.is_none_or(|candidate| candidate == primary)
            {
                let role = if site_leader.is_some() { "leader of this site" } else { "primary" };
                return Ok(format!("node {primary} is the {role}"));
            }
            let named = self.page.as_ref().map(|page| page.primary_id);
            if let Some(failed) = self.replaced.filter(|it| old != 0 && *it != old)
                && let Some(primary) = cluster.verdict.node_id.filter(|it| Some(*it) == named)
            {
                let message =
                    format!("the promotion of node {failed} failed; node {primary} is the primary");
                return Err(ApiError::new(409, "refused", message).hint("Run `pgraftctl doctor`."));
            }
            // During a pause, no other server takes over.
            let next = named.filter(|it| *it != old && cluster.pause);
            if let Some(next) = next.and_then(|it| cluster.member(it))
                && next.state == State::Stopped
            {
                let message = format!("the server of node {} has ended in its promotion", next.id);
                return Err(ApiError::new(409, "refused", message).hint("Run `pgraftctl status`."));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let hint = self.page.as_ref().map_or("", |page| page.last_error.as_str());
        Err(ApiError::new(504, OUTCOME_UNKNOWN, "there is no new primary yet").hint(hint))
    }

    fn update(&mut self) {
        let Ok(page) = self.api.monitor.read_page() else { return };
        let own = self.api.daemon.pgraft.node_id.get();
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
    let mut steps = Vec::new();
    if now.fence.mode != before.fence.mode {
        match now.fence.mode {
            FenceMode::Paused => steps.push("commits are paused".to_owned()),
            FenceMode::Open => steps.push(format!("node {own} may accept writes")),
            FenceMode::Closed => steps.push(format!("node {own} no longer accepts writes")),
            FenceMode::Yielded | FenceMode::Off => {}
        }
    }
    if now.primary_id != before.primary_id && now.primary_id != 0 {
        steps.push(format!("node {} is named the primary", now.primary_id));
    }
    if now.leader != before.leader && now.leader != 0 {
        steps.push(format!("node {} is the Raft leader in term {}", now.leader, now.term));
    }
    if now.paused != before.paused {
        let state = if now.paused { "paused" } else { "resumed" };
        steps.push(format!("automatic failover is {state}"));
    }
    let role = |page: &Page| page.member(now.primary_id).and_then(|it| it.pg_role);
    if (role(before), role(now)) == (Some(PgRole::Standby), Some(PgRole::Primary)) {
        steps.push(format!("the server of node {} is promoted", now.primary_id));
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_statements_have_an_unknown_outcome() {
        let server = |sqlstate: &str| SqlError::Server {
            sqlstate: sqlstate.to_owned(),
            message: "a message".to_owned(),
            hint: String::new(),
        };
        let lost = SqlError::ConnectionLost("connection closed".to_owned());
        let unknown = ["40001", "40003", "57014", "57P01", "57P02", "57P04", "25P04"].map(server);
        for error in unknown.into_iter().chain([lost, SqlError::Timeout]) {
            let converted = api_error(&error);
            assert_eq!((converted.status, converted.reason), (504, OUTCOME_UNKNOWN), "{error:?}");
        }
        for (error, status, reason) in [
            (server("22023"), 412, "refused"),
            (server("55000"), 409, "refused"),
            (server("57P03"), 409, "unavailable"),
            (server("42501"), 500, "not_set_up"),
            (SqlError::NoConnection("refused".to_owned()), 503, "no_server"),
            (SqlError::Local("no passfile".to_owned()), 500, "not_set_up"),
        ] {
            let converted = api_error(&error);
            assert_eq!((converted.status, converted.reason), (status, reason), "{error:?}");
        }
    }
}
