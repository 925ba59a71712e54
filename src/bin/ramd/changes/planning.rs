//! Collects the facts that the plan of a change needs, and checks what only this node can check.

use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::repair::site::SiteChange;

use super::execute::on_own_or_leader;
use super::{Operator, POLL_INTERVAL, SQL_TIMEOUT, settings};
use crate::act::start::{check_pgraft_files, check_space, predict};
use crate::act::{config_copy, next_start, rejoin, site, upgrade};
use crate::base::api_error::{CANNOT_CONNECT_NOW, api_error};
use crate::base::clock::unix_ms;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, SqlError};
use crate::base::threads;
use crate::inventory::servers::{TIMEOUT, target_of};
use crate::inventory::{after_restart, doctor, repairs, rolling};
use crate::model::answer::{ApiError, DryRun};
use crate::model::change::{Change, Command};
use crate::model::problem::{Finding, found};
use crate::observe::server::Server;
use crate::observe::sql::{Target, query};
use crate::observe::{configuration, hidden_edits, unloaded};
use crate::report::inventory::Inventory;
use crate::report::plan::review::cut_by_restart;
use crate::report::plan::{self, Executor, Plan};

/// How long a change waits for a server that is starting. pgraftctl waits 5 s for the answer.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for the next status report of a node, which is sent once a second.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1500);
/// For a check that a server which hangs must not delay.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// A standby needs a few seconds to copy a new slot. `pgraftctl` waits 20 s for a plan.
const SLOTS_TIMEOUT: Duration = Duration::from_secs(8);

impl Operator {
    /// The plan for a request. Fails if the user has `confirmed` another one.
    pub fn prepare(&self, change: &Change, confirmed: Option<&str>) -> Result<Plan, ApiError> {
        let refusal = wait_for_start(self);
        let plan = self.plan(change)?;
        if let (Executor::LocalServer(_), Some(why)) = (&plan.executor, refusal) {
            return Err(api_error(&SqlError::NoConnection(why)));
        }
        plan.check_confirmed(confirmed)?;
        match plan.executor {
            Executor::Reconciler(Command::Restart)
                if let Some(it) = after_restart::obstacle(self) =>
            {
                Err(ApiError::new(409, "refused", it.problem).hint(&it.advice))
            }
            Executor::RestartAll(ref record) => rolling::check_free(self, record).map(|()| plan),
            Executor::Reconciler(Command::Reinit) => {
                let settings = &self.daemon.settings;
                let space = check_space(&settings.data).and_then(|()| check_space(&settings.state));
                space.map(|()| plan).map_err(refused)
            }
            _ => Ok(plan),
        }
    }

    /// The plan of a change, with what it would mean and destroy.
    pub(super) fn plan(&self, change: &Change) -> Result<Plan, ApiError> {
        if change.is_of_upgrade() {
            rolling::page(self)?;
            let last = upgrade::record::refresh(&self.daemon, &self.monitor);
            return plan::upgrade::plan(change, &self.cluster(), last.as_deref());
        }
        let begun = Instant::now();
        let mut plan = self.settled_plan(change)?;
        if let Executor::Site(change, servers) = &plan.executor {
            plan.text = site::plan(&self.daemon, servers, change)?;
        }
        let mut inventory = self.inventory();
        self.collect(&plan, &mut inventory);
        loop {
            let reviewed = plan.clone().review(change, &inventory)?;
            if !reviewed.awaits_slots || begun.elapsed() >= SLOTS_TIMEOUT {
                return Ok(reviewed);
            }
            sleep(10 * POLL_INTERVAL);
            self.refresh_slots(&mut inventory);
        }
    }

    /// The nodes learn of the end of a restore, and of where a new timeline begins, a moment later
    /// than the clients do.
    fn settled_plan(&self, change: &Change) -> Result<Plan, ApiError> {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        loop {
            let plan = change.plan(&self.status());
            let may_change = match &plan {
                Ok(plan) => matches!(change, Change::Resume {}) && !plan.destroys.is_empty(),
                Err(error) => error.reason == "in_recovery",
            };
            if !may_change || Instant::now() >= deadline {
                return plan;
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// Adds the facts that the review of this plan needs.
    fn collect(&self, plan: &Plan, inventory: &mut Inventory) {
        let (daemon, cluster) = (&self.daemon, &inventory.cluster);
        // Without a primary, time matters.
        let has_writer = cluster.verdict.node_id.is_some();
        let (mut nodes, mut servers) = (plan.moves_primary(inventory), None);
        match plan.executor {
            Executor::Reconciler(Command::Reload) => inventory.own = after_reload(daemon),
            Executor::Reconciler(Command::Restart) if !cut_by_restart(inventory).is_empty() => {
                let is_primary = cluster.primary_id == Some(daemon.pgraft.node_id.get());
                let is_untried = is_primary && unloaded::has_rules(daemon, TIMEOUT / 3);
                inventory.own.extend(is_untried.then(found::UntriedRules));
                nodes = true;
            }
            Executor::Reconciler(Command::Reinit) => {
                let source = cluster.primary().and_then(|it| target_of(daemon, it));
                let all = source.iter().flat_map(|it| repairs::obstacles_to_copy(it, TIMEOUT / 2));
                inventory.own.extend(all.map(|it| found::CopyFails(it.problem)));
                nodes = true;
            }
            Executor::Site(SiteChange::Promote { .. }, _) => {
                self.ask_other_site(inventory);
                (nodes, servers) = (true, Some(false));
            }
            Executor::Site(SiteChange::Demote { .. }, _) if has_writer => servers = Some(true),
            _ => {}
        }
        if nodes {
            self.ask_nodes(inventory);
        }
        if let Some(with_losses) =
            servers.or((has_writer && plan.moves_primary(inventory)).then_some(true))
        {
            self.ask_servers(inventory, with_losses);
        }
    }

    /// Adds the checks that the execution makes by itself.
    pub fn dry_run(&self, plan: Plan) -> Result<DryRun, ApiError> {
        let (daemon, mut would, mut limits) = (&self.daemon, plan.would(), None);
        match (&plan.check, &plan.executor) {
            (Some(sql), Executor::Removal(..)) => {
                settings::on_any_server(self, sql).unwrap_or(Ok(()))?
            }
            (Some(sql), _) => {
                let check = |target| query(&target, sql, SQL_TIMEOUT).map_err(|it| api_error(&it));
                on_own_or_leader(self, check)?;
            }
            (None, Executor::LocalServer(sql) | Executor::LeaderServer(sql)) => {
                doctor::check_extension(self).and_then(|()| doctor::check_statement(self, sql))?
            }
            (None, Executor::Reconciler(Command::Reinit)) => check_copy(self)?,
            (None, Executor::Reconciler(Command::Restart)) => {
                // The restart waits for a running repair, and the files are checked after that.
                if daemon.activity().repair().is_none() {
                    predict(daemon, &Server::new(daemon)).map_err(refused)?;
                }
                limits = configuration::limits(&daemon.settings, &Server::new(daemon)).ok();
            }
            // Only here, because the history and the operations must not have these values.
            (None, Executor::CopyConfig(from)) => {
                would += &config_copy::member::plan(daemon, from)?
            }
            (None, _) => {}
        }
        let (id, warnings, candidate) = (plan.id(), plan.findings(), plan.candidate);
        Ok(DryRun {
            dry_run: true,
            would,
            warnings,
            plan: id,
            destroys: plan.destroys,
            candidate,
            limits,
        })
    }
}

fn refused(error: Error) -> ApiError {
    ApiError::new(409, "refused", error.to_string()).hint(&error.hint())
}

/// What a reload would not put into force.
fn after_reload(daemon: &Daemon) -> Vec<Finding> {
    let (settings, server) = (&daemon.settings, Server::new(daemon));
    // To show any setting, PostgreSQL reads all its files.
    let of_server = match configuration::value(settings, &server, "port") {
        Err(error) => Some(found::ErrorInFiles(error)),
        Ok(_) => next_start::check(daemon, &server).err().map(found::NextStartFails),
    };
    let of_pgraft = check_pgraft_files(daemon).err().map(found::KeepsFormerSettings);
    of_pgraft.into_iter().chain(of_server).chain(hidden_edits::find(settings)).collect()
}

/// Fails if a copy would be refused. Servers that hang do not delay the answer.
fn check_copy(operator: &Operator) -> Result<(), ApiError> {
    let (daemon, snapshot) = (operator.daemon.clone(), operator.monitor.latest());
    let answer = threads::ask("ramd query", move || rejoin::check_copy(&daemon, &snapshot))?;
    Ok(answer.recv_timeout(CHECK_TIMEOUT).unwrap_or(Ok(()))?)
}

/// Waits until the local server accepts connections and has found the leader, if it is starting:
/// after a switchover, the former primary starts again as a standby. Returns why the server
/// refuses the login, if it does.
fn wait_for_start(operator: &Operator) -> Option<String> {
    let deadline = Instant::now() + START_TIMEOUT;
    let target = Target::local(&operator.daemon).ok()?;
    while let Err(SqlError::Server { sqlstate, message, .. }) =
        query(&target, "SELECT 1", START_TIMEOUT)
    {
        if sqlstate != CANNOT_CONNECT_NOW || Instant::now() >= deadline {
            return Some(message);
        }
        sleep(POLL_INTERVAL);
    }
    let settled_ms =
        operator.monitor.latest().server.since_unix_ms + START_TIMEOUT.as_millis() as u64;
    while !operator.monitor.read_page().is_ok_and(|page| page.has_quorum)
        && unix_ms() < settled_ms
        && Instant::now() < deadline
    {
        sleep(POLL_INTERVAL);
    }
    None
}
