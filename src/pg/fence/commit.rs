//! The commit that this process executes. The status page counts it from before its check of the
//! fence until its end, so that a switchover can wait for it. A backend executes one transaction at
//! a time, and only its main thread runs this code, so the state is in statics.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use pgrx::pg_sys;
use pgrx::pg_sys::panic::ErrorReport;
use pgrx::{PgLogLevel, PgSqlErrorCode};

use crate::pg::wait::{self, Check};
use crate::pg::{facts, guc, shared};
use crate::shmem::{StatusPage, Verdict};

use super::standbys::{self, Record};
use super::{brake, closed, lost_lease};

/// Whether the status page counts a commit of this process.
static COUNTED_IN: AtomicBool = AtomicBool::new(false);
/// The period of the fence in which the counted commit started, on CLOCK_BOOTTIME.
static FROM_NS: AtomicU64 = AtomicU64::new(0);
static UNTIL_NS: AtomicU64 = AtomicU64::new(u64::MAX);
/// Value of `FROM_NS` for a commit that passed because a superuser turned the fence off.
const FENCE_OFF: u64 = u64::MAX;

/// Whether this process executes a commit that passed the fence.
#[inline]
pub(super) fn is_under_way() -> bool {
    COUNTED_IN.load(Ordering::Relaxed)
}

/// Starts a commit: returns when the fence lets it pass, or raises an error.
pub(super) fn begin() {
    // The commit may have passed before other callbacks, or before COMMIT PREPARED.
    let Some(shared) = shared::get().filter(|_| !is_under_way()) else { return };
    brake::before_commit(shared.page());
    match check(shared.page()) {
        Verdict::Pass { from_ns, until_ns } => pass(from_ns, until_ns),
        verdict => closed::wait_to_pass(shared, verdict),
    }
}

/// Counts this commit, then checks the fence. The other order would let a switchover miss it.
pub(super) fn check(page: &StatusPage) -> Verdict {
    end_at_exit();
    page.count_in();
    COUNTED_IN.store(true, Ordering::Relaxed);
    page.may_commit(shared::lease_time_ns())
}

/// Records the period in which the fence lets the commit pass.
pub(super) fn pass(from_ns: u64, until_ns: u64) {
    FROM_NS.store(from_ns, Ordering::Relaxed);
    UNTIL_NS.store(until_ns, Ordering::Relaxed);
    lost_lease::watch();
    standbys::adjust_own_wait();
}

/// Records that the commit passes because `pgraft.fence` is off.
pub(super) fn pass_without_fence() {
    FROM_NS.store(FENCE_OFF, Ordering::Relaxed);
    standbys::adjust_own_wait();
}

/// Whether this process executes such a commit, or one on a server that has no fence.
#[inline]
pub(super) fn lacks_fence() -> bool {
    let (from_ns, until_ns) = (FROM_NS.load(Ordering::Relaxed), UNTIL_NS.load(Ordering::Relaxed));
    is_under_way() && (from_ns == FENCE_OFF || until_ns == u64::MAX)
}

/// Ends the commit, whether it succeeded or not.
pub(super) fn end() {
    if COUNTED_IN.swap(false, Ordering::Relaxed)
        && let Some(shared) = shared::get()
    {
        standbys::restore_own_wait();
        lost_lease::unwatch();
        shared.page().count_out();
    }
}

/// Runs after the commit and before the client gets its answer. Must not raise.
pub(super) fn end_committed(record: Record) {
    if record == Record::Commit {
        // SAFETY: a variable of this process.
        let end = unsafe { pg_sys::XactLastCommitEnd };
        shared::worker_area().freshness.committed(end, facts::flushed().0 >= end);
    }
    if !shared::get().is_some_and(|shared| await_confirmation(shared.page(), record)) {
        disconnect_client();
    }
    end();
}

/// Waits for the standbys, and returns whether the commit has ended within its lease. A lease that
/// has only run out, as in a short failure of the network, may be renewed for `pgraft.fence_wait`.
fn await_confirmation(page: &StatusPage, record: Record) -> bool {
    let from_ns = FROM_NS.load(Ordering::Relaxed);
    let passed = Verdict::Pass { from_ns, until_ns: UNTIL_NS.load(Ordering::Relaxed) };
    let may_be_lost = standbys::restore_own_wait();
    // This uses the general wait event, because creating a named one could raise an error.
    let outcome = wait::after_commit(pg_sys::PG_WAIT_EXTENSION, || {
        standbys::wait(page, record, may_be_lost);
        // The clock must be read before the page: a lease that the page shows later was valid at
        // that time, too.
        let now_ns = shared::lease_time_ns();
        let fence = page.fence();
        if from_ns == FENCE_OFF || fence.still_passes(now_ns, passed) {
            return Check::Done(true);
        }
        let since_ns = now_ns.saturating_sub(guc::fence_wait().as_nanos() as u64);
        match fence.may_be_renewed(since_ns, passed) {
            true => Check::AgainAfterNs(closed::PAUSE_NS),
            false => Check::Done(false),
        }
    });
    outcome == Ok(true)
}

/// Closes the connection instead of confirming the commit, so that the client treats the outcome as
/// unknown. An ERROR is impossible after the commit: PostgreSQL turns it into a PANIC.
#[cold]
fn disconnect_client() {
    let socket = facts::client_socket();
    if let Some(socket) = socket {
        // SAFETY: the descriptor stays open until the process ends. The call fails only if the
        // connection is closed already.
        unsafe { libc::shutdown(socket, libc::SHUT_RDWR) };
    }
    let code = PgSqlErrorCode::ERRCODE_T_R_STATEMENT_COMPLETION_UNKNOWN;
    let message = match socket {
        Some(_) => "pgraft: closed a client connection instead of confirming a commit",
        None => "pgraft: a commit ended after the primary's lease",
    };
    let detail = "The lease of this node as primary ended during the commit. The transaction is \
                  committed on this server, but a new primary might not have it.";
    ErrorReport::new(code, message, "pgraft").set_detail(detail).report(PgLogLevel::LOG);
}

/// Ends the commit of a process that exits during the commit or while it waits at the fence.
fn end_at_exit() {
    static REGISTERED: AtomicBool = AtomicBool::new(false);
    if !REGISTERED.swap(true, Ordering::Relaxed) {
        // SAFETY: a guarded function that stays loaded. PostgreSQL has room for a few callbacks,
        // and each process registers this one once.
        unsafe { pg_sys::before_shmem_exit(Some(at_exit), pg_sys::Datum::from(0)) };
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn at_exit(_code: i32, _arg: pg_sys::Datum) {
    end();
}
