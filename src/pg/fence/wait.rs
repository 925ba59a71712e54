//! The wait of a commit that the fence does not let pass yet. Users can interrupt it, and a
//! switchover does not wait for it.

use std::sync::OnceLock;

use pgrx::pg_sys;

use crate::pg::{guc, latch};
use crate::shmem::{Shared, Verdict};
use crate::sys;

use super::{commit, refusal, stranded, subscription};

/// The pause between two checks if the time of the next lease is unknown. A lease takes much longer
/// to come back, and a hundred waiting backends use a few percent of a core.
const PAUSE_NS: u64 = 10_000_000;

/// Returns when the fence lets the commit pass, or raises an error.
#[cold]
pub(super) fn wait_to_pass(shared: &'static Shared, mut verdict: Verdict) {
    if !guc::fence() {
        refusal::warn_that_fence_is_off(shared, verdict);
        return commit::pass_without_fence();
    }
    // An error would disable a subscription that has the option `disable_on_error`.
    let deadline_ns = match subscription::is_worker() {
        true => u64::MAX,
        false => sys::now_boottime_ns() + guc::fence_wait().as_nanos() as u64,
    };
    loop {
        let from_ns = match verdict {
            Verdict::Pass { from_ns, until_ns } => return commit::pass(from_ns, until_ns),
            Verdict::Refuse => {
                commit::end();
                refusal::raise_not_primary(shared);
            }
            Verdict::Wait { from_ns } => from_ns,
        };
        commit::end();
        stranded::end_worker();
        let now_ns = sys::now_boottime_ns();
        if now_ns >= deadline_ns {
            refusal::raise_no_lease(shared);
        }
        let until_ns = if from_ns > now_ns { from_ns } else { now_ns + PAUSE_NS };
        // PostgreSQL does not hold off interrupts yet in the callback before a commit.
        latch::wait(until_ns.min(deadline_ns) - now_ns, wait_event());
        verdict = commit::check(shared.page());
    }
}

/// One pause of a commit that is written, but cannot be confirmed yet. Returns whether it may go on
/// waiting. Must not raise, so it has no wait event of its own, which might have to be created.
#[cold]
pub(super) fn pause_after_commit() -> bool {
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_POSTMASTER_DEATH;
    let ms = (PAUSE_NS / 1_000_000) as _;
    // SAFETY: the main thread of a backend, with interrupts held, and its own variables.
    unsafe {
        let woken =
            pg_sys::WaitLatch(pg_sys::MyLatch, events as i32, ms, pg_sys::PG_WAIT_EXTENSION);
        pg_sys::ResetLatch(pg_sys::MyLatch);
        woken as u32 & pg_sys::WL_POSTMASTER_DEATH == 0
            && pg_sys::ProcDiePending == 0
            && pg_sys::QueryCancelPending == 0
    }
}

/// The wait event Extension / PgraftFence in pg_stat_activity.
fn wait_event() -> u32 {
    static EVENT: OnceLock<u32> = OnceLock::new();
    // SAFETY: this is the main thread of a backend. PostgreSQL copies the name.
    *EVENT.get_or_init(|| unsafe { pg_sys::WaitEventExtensionNew(c"PgraftFence".as_ptr()) })
}
