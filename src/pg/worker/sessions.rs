//! Ends the idle sessions of a former primary as `pg_terminate_backend()` does. The others end by
//! themselves (`fence::admission`).
//!
//! The exit of a backend takes milliseconds of CPU time. Hundreds at once would delay the next
//! primary if it shares the machine. So each step ends only a few.

use crate::pg::fence;
use crate::sys;

const PAUSE_NS: u64 = 20_000_000;
const STEPS_MAX: usize = 100;
const PER_STEP_MIN: usize = 8;

#[derive(Default)]
pub(super) struct IdleSessions {
    /// The processes of the sessions that are left.
    pids: Vec<i32>,
    per_step: usize,
    due_ns: u64,
}

impl IdleSessions {
    pub(super) fn find() -> IdleSessions {
        let pids: Vec<i32> = fence::idle_sessions().collect();
        let per_step = pids.len().div_ceil(STEPS_MAX).max(PER_STEP_MIN);
        IdleSessions { pids, per_step, due_ns: 0 }
    }

    pub(super) fn due_ns(&self) -> Option<u64> {
        (!self.pids.is_empty()).then_some(self.due_ns)
    }

    /// Takes a step if it is due.
    pub(super) fn end_some(&mut self) {
        let now_ns = sys::now_boottime_ns();
        if self.due_ns().is_some_and(|ns| ns <= now_ns) {
            let step = self.pids.split_off(self.pids.len().saturating_sub(self.per_step));
            for pid in fence::idle_sessions().filter(|pid| step.contains(pid)) {
                // SAFETY: a signal to a process of this server.
                unsafe { libc::kill(pid, libc::SIGTERM) };
            }
            self.due_ns = now_ns + PAUSE_NS;
        }
    }
}
