//! Ends a statement whose wait has failed before it reaches the executor. It must not wait for a
//! lock that only the replay can release, and must not remain prepared with old catalogs.

use std::ffi::c_void;
use std::sync::OnceLock;

use pgrx::pg_sys;

use crate::pg::backend::timer::Timer;
use crate::pg::internals::symbols::{AnalyzeHook, post_parse_analyze_hook};

static PREVIOUS_HOOK: OnceLock<Option<AnalyzeHook>> = OnceLock::new();
static TIMER: Timer = Timer::every_ms(20, cancel_lock_wait);

/// Called after a failed wait. Other sessions need neither the hook nor the timer.
pub(super) fn watch() {
    // SAFETY: the main thread of a backend, which owns its hooks.
    let install = || unsafe { (&raw mut post_parse_analyze_hook).replace(Some(on_query)) };
    PREVIOUS_HOOK.get_or_init(install);
    TIMER.start();
}

/// Called when the session becomes idle.
pub(super) fn stop_timer() {
    TIMER.stop();
}

/// The hook after parse analysis. It needs no `pg_guard`, because it has no values to drop.
unsafe extern "C-unwind" fn on_query(
    state: *mut c_void,
    query: *mut pg_sys::Query,
    more: *mut c_void,
) {
    // SAFETY: PostgreSQL passes a query, and the arguments are unchanged.
    unsafe {
        if let Some(previous) = PREVIOUS_HOOK.wait() {
            previous(state, query, more);
        }
        if (*query).commandType != pg_sys::CmdType::CMD_UTILITY {
            super::before_reading();
        }
    }
}

/// Runs in a signal handler, which also sets the latch. The `failure` module replaces the error.
extern "C-unwind" fn cancel_lock_wait() {
    // SAFETY: PostgreSQL's handler of SIGINT sets the same flags.
    unsafe {
        // It is null while the process exits.
        let own = pg_sys::MyProc;
        let waits = !own.is_null() && !(&raw const (*own).waitLock).read_volatile().is_null();
        if waits && super::failure().is_some() {
            (&raw mut pg_sys::QueryCancelPending).write_volatile(1);
            (&raw mut pg_sys::InterruptPending).write_volatile(1);
        }
    }
}
