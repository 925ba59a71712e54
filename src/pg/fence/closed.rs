//! The wait of a commit that the fence does not let pass yet. Users can interrupt it, and a
//! switchover does not wait for it.

use crate::pg::guc;
use crate::pg::wait::{self, Check, Event};
use crate::shmem::{Shared, Verdict};
use crate::sys;

use super::{commit, refusal, stranded, subscription};

static EVENT: Event = Event::named(c"PgraftFence");

/// The pause between two checks if the time of the next lease is unknown. A lease takes much longer
/// to come back, and a hundred waiting backends use a few percent of a core.
pub(super) const PAUSE_NS: u64 = 10_000_000;

/// Returns when the fence lets the commit pass, or raises an error.
#[cold]
pub(super) fn wait_to_pass(shared: &'static Shared, verdict: Verdict) {
    if !guc::fence() {
        refusal::warn_that_fence_is_off(shared, verdict);
        return commit::pass_without_fence();
    }
    // An error would disable a subscription that has the option `disable_on_error`.
    let deadline_ns = match subscription::is_worker() {
        true => u64::MAX,
        false => sys::now_boottime_ns() + guc::fence_wait().as_nanos() as u64,
    };
    commit::end();
    // PostgreSQL does not hold off interrupts yet in the callback before a commit.
    wait::until(EVENT.number(), || {
        let from_ns = match commit::check(shared.page()) {
            Verdict::Pass { from_ns, until_ns } => {
                commit::pass(from_ns, until_ns);
                return Check::Done(());
            }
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
        Check::AgainAfterNs(until_ns.min(deadline_ns) - now_ns)
    });
}
