//! The changes that users request.
//!
//! - `planning`: collects the facts for a plan, and makes a dry run
//! - `execute`, `operations`: the execution of a change, and its progress
//! - `schedule`, `rolling`, `upgrade`: what a thread continues after its request has ended
//! - `settings`, `recovery`, `witness`: the changes that need more than one call

mod execute;
mod operations;
mod planning;
pub mod recovery;
mod rolling;
mod schedule;
mod settings;
mod upgrade;
pub mod witness;

use std::ops::Deref;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::sys::now_boottime_ns;

use crate::act::commands::Commands;
use crate::act::control;
use crate::base::error::{self, Error};
use crate::base::threads;
use crate::inventory::Collector;
use crate::model::answer::ApiError;
use crate::model::change::{Change, Command};
use crate::model::state::State;
use crate::report::plan::{Executor, Plan};
use operations::{Operations, Outcome, Running};

/// Longer than `pgraft.command_timeout` (10 s), because pgraft's own error says more.
const SQL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// For a stop and a start of the server.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// For a new copy of the primary.
const COPY_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// How long an edit waits for the end of the reconciler's action.
const EDIT_TIMEOUT: Duration = Duration::from_secs(10);
const TURN_INTERVAL: Duration = Duration::from_millis(50);

pub struct Operator {
    facts: Collector,
    commands: Commands,
    pub operations: Operations,
}

impl Deref for Operator {
    type Target = Collector;

    fn deref(&self) -> &Collector {
        &self.facts
    }
}

impl Operator {
    pub fn new(facts: Collector, commands: Commands) -> Arc<Operator> {
        Arc::new(Operator { facts, commands, operations: Operations::default() })
    }

    /// Starts the thread for planned switchovers, rolling restarts and the oversight of upgrades.
    pub fn start(self: &Arc<Self>) -> error::Result<()> {
        let (operator, mut attempted) = (self.clone(), None);
        let (mut restart, mut upgrade) = (rolling::Runner::default(), upgrade::Overseer::default());
        threads::spawn("ramd operation", move || {
            while !operator.daemon.is_exiting() {
                schedule::turn(&operator, &mut attempted);
                restart.turn(&operator);
                upgrade.turn(&operator);
                sleep(TURN_INTERVAL);
            }
        })
    }

    /// Returns the id of the operation, and its result if the caller `waits` for that.
    pub fn run(
        self: &Arc<Self>,
        (change, plan): (Change, Plan),
        requester: String,
        waits: bool,
    ) -> Result<(u64, Option<String>), ApiError> {
        let operation = match plan.executor {
            Executor::CancelCopy | Executor::CancelRestart => {
                self.operations.start_beside(change.name(), requester.clone())
            }
            _ => self.operations.start(change.name(), requester.clone())?,
        };
        let (id, operator) = (operation.id(), self.clone());
        let work = move || {
            let outcome = execute::execute(&operator, &change, &plan, &requester, &operation);
            operation.finish(&outcome);
            outcome
        };
        if waits {
            return Ok((id, Some(work()?)));
        }
        threads::spawn("ramd operation", || drop(work()))?;
        Ok((id, None))
    }

    fn command(&self, command: Command, requester: &str, operation: &Running) -> Outcome {
        let timeout = if command == Command::Reinit { COPY_TIMEOUT } else { COMMAND_TIMEOUT };
        let meanwhile = || {
            let progress = self.daemon.activity().progress;
            let is_working = progress == control::LAST_CHECKPOINT;
            operation.set_progress(progress);
            is_working
        };
        let result = self.commands.execute(command, requester, timeout, meanwhile);
        // The next request must see the effect.
        self.monitor.wait_for_snapshot_after(now_boottime_ns());
        Ok(result?)
    }

    /// Has the reconciler change files of the server, between two of its actions.
    fn edit(
        &self,
        edit: impl FnOnce() -> error::Result<()> + Send + 'static,
    ) -> Result<(), ApiError> {
        let deadline = Instant::now() + EDIT_TIMEOUT;
        loop {
            match self.commands.actions.ticket(&self.daemon) {
                Some(ticket) => return Ok(self.commands.edit(ticket, edit)?),
                None if Instant::now() >= deadline => return Err(Error::Outdated.into()),
                None => sleep(POLL_INTERVAL),
            }
        }
    }

    fn update_schedule(&self, update: impl FnOnce(&mut State)) -> Outcome {
        self.daemon.state.update(update)?;
        Ok("done".to_owned())
    }

    /// Holds the new transactions of a primary for a second, and waits for those that run.
    pub fn drain(&self) {
        control::drain(&self.daemon.current_pgraft_conf());
    }
}
