//! The switchover that a user has planned for later.

use std::time::Duration;

use super::Operator;
use super::execute::execute;
use super::operations::Outcome;
use crate::base::clock::{iso8601, unix_ms};
use crate::model::answer::ApiError;
use crate::model::change::{Change, NodeName};
use crate::model::state::Scheduled;

const MISSED_AFTER_MS: u64 = 60_000;

/// Executes a switchover that was planned for now. `attempted` is kept between the calls.
pub fn turn(operator: &Operator, attempted: &mut Option<Scheduled>) {
    let due = |change: &Scheduled| change.unix_ms <= unix_ms();
    match operator.daemon.state.get().scheduled.into_iter().find(due) {
        // It has failed, because the state file could not be written.
        Some(planned) if attempted.as_ref() == Some(&planned) => _ = unschedule(operator, &planned),
        planned => *attempted = planned.filter(|planned| run_planned(operator, planned)),
    }
}

fn unschedule(operator: &Operator, planned: &Scheduled) -> Outcome {
    operator.update_schedule(|state| state.scheduled.retain(|other| other != planned))
}

/// A switchover that was missed is dropped, because it would surprise its users later. Returns
/// false if it has to wait for another operation.
fn run_planned(operator: &Operator, planned: &Scheduled) -> bool {
    let change = Change::Switchover {
        leader: planned.leader.map(|id| NodeName(id.to_string())),
        candidate: planned.candidate.clone().map(NodeName),
        at_unix_ms: None,
    };
    let requester = format!("planned for {}", iso8601(planned.unix_ms));
    let Ok(operation) = operator.operations.start(change.name(), requester.clone()) else {
        return false;
    };
    let prepare = || {
        // Before it takes place: a switchover must not be repeated.
        unschedule(operator, planned)?;
        if unix_ms() >= planned.unix_ms + MISSED_AFTER_MS {
            return Err(ApiError::new(409, "missed", "ramd could not do it at that time"));
        }
        let (plan, allowed) =
            (operator.plan(&change)?, operator.daemon.state.get().scheduled_losses);
        change.check_losses(&plan.destroys, plan.destroys.iter().all(|it| allowed.contains(it)))?;
        Ok(plan)
    };
    let outcome = match prepare() {
        Ok(plan) => execute(operator, &change, &plan, &requester, &operation),
        Err(error) => {
            let history = &operator.daemon.history;
            history.finished(change.name(), &requester, Err(error.message.clone()), Duration::ZERO);
            Err(error)
        }
    };
    operation.finish(&outcome);
    true
}
