//! The changes that users request.
//!
//! - `planning`: collects the facts for a plan, and makes a dry run
//! - `execute`, `operations`: the execution of a change, and its progress
//! - `schedule`, `settings`, `recovery`, `witness`: the changes that need more than one call

mod execute;
mod operations;
mod planning;
pub mod recovery;
pub mod schedule;
mod settings;
pub mod witness;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use crate::act::commands::Commands;
use crate::act::control;
use crate::base::threads;
use crate::inventory::Collector;
use crate::model::answer::ApiError;
use crate::model::change::Change;
use crate::report::plan::{Executor, Plan};
use operations::Operations;

/// Longer than `pgraft.command_timeout` (10 s), because pgraft's own error says more.
const SQL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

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

    /// Returns the id of the operation, and its result if the caller `waits` for that.
    pub fn run(
        self: &Arc<Self>,
        (change, plan): (Change, Plan),
        requester: String,
        waits: bool,
    ) -> Result<(u64, Option<String>), ApiError> {
        let operation = match plan.executor {
            Executor::CancelCopy => self.operations.start_beside(change.name(), requester.clone()),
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

    /// Holds the new transactions of a primary for a second, and waits for those that run.
    pub fn drain(&self) {
        control::drain(&self.daemon.current_pgraft_conf());
    }
}
