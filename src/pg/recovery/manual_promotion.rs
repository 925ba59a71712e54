//! Keeps a standby of the cluster from being promoted by hand. The promoted server would be fenced,
//! but would archive a timeline whose number the next primary may choose, too.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use pgrx::pg_sys;

use crate::pg::{report, shared};

/// What the worker knows about a promotion.
#[repr(C)]
pub(in crate::pg) struct Permission {
    is_forbidden: AtomicBool,
    /// A promotion that the worker has requested goes on, even if the cluster has chosen again.
    was_requested: AtomicBool,
}

impl Permission {
    pub(in crate::pg) fn forbid(&self, is_forbidden: bool) {
        self.is_forbidden.store(is_forbidden, SeqCst);
    }

    pub(in crate::pg) fn note_request(&self) {
        self.was_requested.store(true, SeqCst);
    }
}

/// Refuses a call of `pg_promote()`.
#[pgrx::pg_guard]
pub(in crate::pg) extern "C-unwind" fn before_function() {
    // SAFETY: reads a flag in shared memory.
    if is_forbidden() && unsafe { pg_sys::RecoveryInProgress() } {
        report::refuse_promotion(pgrx::PgLogLevel::ERROR);
    }
}

/// Ends the server after `pg_ctl promote`, before it begins a timeline. It remains a standby.
pub(super) fn after_replay() {
    // SAFETY: reads a flag in shared memory under its spinlock.
    if is_forbidden() && unsafe { pg_sys::PromoteIsTriggered() } {
        report::refuse_promotion(pgrx::PgLogLevel::FATAL);
    }
}

fn is_forbidden() -> bool {
    let permission = &shared::worker_area().promotion;
    permission.is_forbidden.load(SeqCst) && !permission.was_requested.load(SeqCst)
}
