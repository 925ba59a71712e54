//! Changes that were requested through the API, with their progress. One is executed at a time.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::base::clock::unix_ms;
use crate::base::threads;
use crate::model::answer::{ApiError, OUTCOME_UNKNOWN};
use crate::model::change::Command;
use crate::model::operation::{Operation, State, Step};

/// How many operations are kept.
const OPERATIONS_MAX: usize = 32;
const STEPS_MAX: usize = 64;

/// The latest operations. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Operations(Arc<Mutex<VecDeque<Operation>>>);

pub type Outcome = Result<String, ApiError>;

impl Operations {
    /// Starts an operation. Fails while another one is running.
    pub fn start(&self, name: &'static str, requester: String) -> Result<Running, ApiError> {
        let mut all = self.lock();
        if let Some(other) = all.iter().find(|other| other.state == State::Running) {
            let message = format!("operation {} ({}) is running", other.id, other.name);
            let hint = match other.name == Command::Reinit.name() {
                true => "Wait for the copy, or end it with `pgraftctl reinit NODE --cancel`.",
                false => "It ends by itself. GET /api/v1/operations shows its progress.",
            };
            let error = ApiError::new(409, "busy", message).hint(hint);
            return Err(ApiError { operation: Some(other.name.clone()), ..error });
        }
        Ok(self.add(&mut all, name, requester))
    }

    /// Starts an operation whose purpose is to end the running one.
    pub fn start_beside(&self, name: &'static str, requester: String) -> Running {
        self.add(&mut self.lock(), name, requester)
    }

    fn add(&self, all: &mut VecDeque<Operation>, name: &str, requester: String) -> Running {
        let id = all.back().map_or(1, |last| last.id + 1);
        all.push_back(Operation {
            id,
            name: name.to_owned(),
            requester,
            started_unix_ms: unix_ms(),
            state: State::Running,
            steps: Vec::new(),
            progress: String::new(),
            message: String::new(),
            hint: String::new(),
            code: 0,
        });
        if all.len() > OPERATIONS_MAX {
            all.pop_front();
        }
        Running { all: self.clone(), id }
    }

    pub fn get(&self, id: u64) -> Option<Operation> {
        self.lock().iter().find(|operation| operation.id == id).cloned()
    }

    /// Oldest first.
    pub fn list(&self) -> Vec<Operation> {
        self.lock().iter().cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Operation>> {
        threads::lock(&self.0)
    }
}

/// A running operation. If it is dropped without [`Running::finish`], its outcome is unknown.
#[derive(Debug)]
pub struct Running {
    all: Operations,
    id: u64,
}

impl Running {
    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn add_step(&self, text: impl Into<String>) {
        self.update(|operation| {
            if operation.steps.len() < STEPS_MAX {
                let after_ms = unix_ms().saturating_sub(operation.started_unix_ms);
                operation.steps.push(Step { after_ms, text: text.into() });
            }
        });
    }

    pub fn set_progress(&self, progress: String) {
        self.update(|operation| operation.progress = progress);
    }

    pub fn finish(self, outcome: &Outcome) {
        self.set_progress(String::new());
        self.update(|operation| match outcome {
            Ok(message) => {
                (operation.state, operation.code) = (State::Done, 200);
                operation.message.clone_from(message);
            }
            Err(error) => {
                let is_unknown = error.reason == OUTCOME_UNKNOWN;
                operation.state = if is_unknown { State::Unknown } else { State::Refused };
                operation.code = error.status;
                operation.message.clone_from(&error.message);
                operation.hint.clone_from(&error.hint);
            }
        });
    }

    fn update(&self, change: impl FnOnce(&mut Operation)) {
        if let Some(own) = self.all.lock().iter_mut().find(|other| other.id == self.id) {
            change(own);
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.update(|operation| {
            if operation.state == State::Running {
                (operation.state, operation.code) = (State::Unknown, 500);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_operation_runs_at_a_time_and_the_latest_are_kept() {
        let all = Operations::default();
        let first = all.start("pause", "test".into()).unwrap();
        assert_eq!(all.start("resume", "test".into()).unwrap_err().status, 409);
        first.add_step("called");
        first.finish(&Ok("paused".into()));
        assert_eq!((all.get(1).unwrap().state, all.get(1).unwrap().code), (State::Done, 200));
        let error = ApiError::new(412, "no_such_member", "there is no node 9").hint("A hint.");
        all.start("switchover", "test".into()).unwrap().finish(&Err(error));
        let second = all.get(2).unwrap();
        assert_eq!((second.state, second.code), (State::Refused, 412));
        drop(all.start("failover", "test".into()).unwrap());
        assert_eq!(all.get(3).unwrap().state, State::Unknown);
        for _ in 0..2 * OPERATIONS_MAX {
            all.start("pause", "test".into()).unwrap().finish(&Ok(String::new()));
        }
        assert_eq!(all.list().len(), OPERATIONS_MAX);
        assert!(all.get(1).is_none());
    }
}
