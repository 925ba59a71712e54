//! Ends the wait of a commit on a primary that has lost its lease. PostgreSQL's own wait for
//! standbys has no limit, and on a server that is cut off from them, clients would never get an
//! answer. So a timer of the backend checks the fence during the wait, also if the worker does not
//! run.

use std::sync::atomic::{AtomicU64, Ordering};

use pgrx::pg_sys;

use crate::pg::backend::timer::Timer;
use crate::pg::{guc, shared, synchronous};
use crate::shmem::{StatusPage, Verdict};

static TIMER: Timer = Timer::every_ms(250, check);
/// Since when the fence has let no commit pass, as seen by this commit; 0 if it does.
static LOST_SINCE_NS: AtomicU64 = AtomicU64::new(0);

/// Starts the checks, if PostgreSQL may wait for standbys.
pub(super) fn watch() {
    LOST_SINCE_NS.store(0, Ordering::Relaxed);
    if synchronous::is_active() {
        TIMER.start();
    }
}

/// Ends the checks.
pub(super) fn unwatch() {
    TIMER.stop();
}

/// The handler of the timer, which PostgreSQL calls in a signal handler. It ends the session as
/// `pg_terminate_backend()` does: the wait ends, and the client gets no answer.
unsafe extern "C-unwind" fn check() {
    if shared::get().is_some_and(|shared| is_lost(shared.page())) {
        // SIGTERM would not do: the workers of extensions such as pg_cron handle it themselves.
        // SAFETY: PostgreSQL's own handler of that signal sets the same flags of this process.
        unsafe {
            if !pg_sys::proc_exit_inprogress {
                (&raw mut pg_sys::ProcDiePending).write_volatile(1);
                (&raw mut pg_sys::InterruptPending).write_volatile(1);
            }
        }
    }
}

/// Whether another node is the primary, or the fence has let no commit pass for
/// `pgraft.fence_wait`.
fn is_lost(page: &StatusPage) -> bool {
    let now_ns = shared::lease_time_ns();
    match page.may_commit(now_ns) {
        Verdict::Pass { .. } => {
            LOST_SINCE_NS.store(0, Ordering::Relaxed);
            false
        }
        Verdict::Refuse => true,
        Verdict::Wait { .. } => {
            let lost =
                LOST_SINCE_NS.compare_exchange(0, now_ns, Ordering::Relaxed, Ordering::Relaxed);
            // This clock goes back when the worker has accepted a step of the machine's clock.
            let limit_ns = guc::fence_wait().as_nanos() as u64;
            lost.is_err_and(|since_ns| now_ns.saturating_sub(since_ns) >= limit_ns)
        }
    }
}
