//! A second wait for synchronous standbys, after PostgreSQL's own. That one also ends if a timeout
//! or a user cancels it, or if `synchronous_standby_names` is reset. And it counts every WAL
//! receiver whose application_name matches, also `pg_basebackup` or a copy of a standby's machine.
//! This wait ends when enough members have the commit. If it is canceled, the client gets no
//! answer.
//!
//! PostgreSQL has no hook in its own wait, so this one begins after the commit: other sessions
//! already see the transaction, as after a canceled wait. Its locks are still held, and its client
//! has no answer yet.
//!
//! With `max_loss`, this is the only wait, and it also ends while the standbys are recent enough.

use std::sync::atomic::{AtomicI32, Ordering};

use pgrx::pg_sys;
use pgrx::pg_sys::BackendType::B_AUTOVAC_WORKER;
use pgrx::pg_sys::panic::ErrorReport;
use pgrx::{PgLogLevel, PgSqlErrorCode};

use crate::pg::internals::numbers::STATEMENT_TIMEOUT;
use crate::pg::internals::symbols::get_timeout_indicator;
use crate::pg::synchronous::{self, Reached};
use crate::pg::wait::{self, Check, Interrupt};
use crate::pg::{facts, shared};
use crate::shmem::{FenceMode, StatusPage};

use super::{commit, login, names, subscription};

/// The pause between two checks of the standbys.
const PAUSE_NS: u64 = 5_000_000;

/// The kind of the WAL record that this backend has just written.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(super) enum Record {
    /// The commit of a transaction, or the end of a prepared one.
    Commit,
    Prepare,
}

/// `synchronous_commit` while `adjust_own_wait` has replaced it; otherwise negative.
static REPLACED: AtomicI32 = AtomicI32::new(-1);

/// Whether this commit waits for no standby. An exiting process drops its temporary tables; no
/// client awaits that, and no signal could end the wait. Without the fence, nothing would remove
/// the standbys that pgraft has named and that are gone.
#[inline]
fn is_exempt() -> bool {
    // SAFETY: a variable of this process.
    let is_exiting = unsafe { pg_sys::proc_exit_inprogress };
    is_exiting
        || login::is_of_ramd()
        || (commit::lacks_fence() && synchronous::lacks_standbys() && names::are_in_force())
}

/// Keeps PostgreSQL from waiting for the commit that begins, with `max_loss` or if it is exempt.
/// Until the writes of standbys count, it has PostgreSQL wait for their flushes.
#[inline]
pub(super) fn adjust_own_wait() {
    use pg_sys::SyncCommitLevel::{
        SYNCHRONOUS_COMMIT_LOCAL_FLUSH, SYNCHRONOUS_COMMIT_REMOTE_FLUSH,
    };
    let (area, reached) = (shared::worker_area(), requested(Record::Commit));
    let may_be_lost =
        area.allows_loss() && matches!(reached, Some(Reached::Written | Reached::Flushed));
    let level = if may_be_lost || is_exempt() {
        SYNCHRONOUS_COMMIT_LOCAL_FLUSH
    } else if reached == Some(Reached::Written)
        && !area.counts_writes.load(Ordering::Relaxed)
        && area.needs_standbys()
    {
        area.wants_writes.store(true, Ordering::Relaxed);
        SYNCHRONOUS_COMMIT_REMOTE_FLUSH
    } else {
        return;
    };
    // SAFETY: a variable of this process. Nothing changes a setting before the commit ends.
    unsafe {
        REPLACED.store(pg_sys::synchronous_commit, Ordering::Relaxed);
        pg_sys::synchronous_commit = level as i32;
    }
}

/// Undoes that, and returns whether PostgreSQL was kept from waiting.
#[inline]
pub(super) fn restore_own_wait() -> bool {
    let level = REPLACED.load(Ordering::Relaxed);
    level >= 0 && {
        REPLACED.store(-1, Ordering::Relaxed);
        let has_skipped = synchronous::is_waived();
        // SAFETY: as above.
        unsafe { pg_sys::synchronous_commit = level };
        has_skipped
    }
}

/// Waits until enough standbys have the record. Also returns if another node may lead, or if the
/// session ends. Must not raise.
pub(super) fn wait(page: &StatusPage, record: Record, may_be_lost: bool) {
    let end = match record {
        // SAFETY: a variable of this process, whose main thread this is.
        Record::Commit => unsafe { pg_sys::XactLastCommitEnd },
        // PostgreSQL does not publish the end of this record.
        Record::Prepare => facts::flushed().0,
    };
    let area = shared::worker_area();
    let Some(reached) = requested(record) else {
        // SAFETY: set when the process started.
        let is_autovacuum = unsafe { pg_sys::MyBackendType } == B_AUTOVAC_WORKER;
        // No client waits for the commits of autovacuum or of a subscription.
        if !is_autovacuum && !subscription::is_worker() {
            area.unawaited_lsn.fetch_max(end, Ordering::Relaxed);
        }
        return;
    };
    // A commit that PostgreSQL did not flush has only changed temporary or unlogged tables.
    let is_flushed = || facts::flushed().0 >= end;
    let is_done = || (may_be_lost && area.is_within_loss()) || area.has_standbys(end, reached);
    if !is_done() && is_flushed() && !is_exempt() {
        go_on_waiting(page, is_done);
    }
}

/// What `synchronous_commit` requires of a standby for this record; `None`: nothing.
fn requested(record: Record) -> Option<Reached> {
    use pg_sys::SyncCommitLevel::*;
    // SAFETY: a setting, read by this process's main thread.
    match unsafe { pg_sys::synchronous_commit } as u32 {
        SYNCHRONOUS_COMMIT_OFF | SYNCHRONOUS_COMMIT_LOCAL_FLUSH => None,
        SYNCHRONOUS_COMMIT_REMOTE_WRITE => Some(Reached::Written),
        SYNCHRONOUS_COMMIT_REMOTE_APPLY if record == Record::Commit => Some(Reached::Applied),
        _ => Some(Reached::Flushed),
    }
}

/// Waits as SyncRepWaitForLSN does (src/backend/replication/syncrep.c). A canceled wait can neither
/// acknowledge the commit nor raise an error, so it ends the session without an answer.
#[cold]
fn go_on_waiting(page: &StatusPage, is_done: impl Fn() -> bool) {
    // If another node may lead, the caller closes the client's connection without an answer.
    let gone = || matches!(page.fence().mode, FenceMode::Closed | FenceMode::Yielded);
    let outcome = wait::after_commit(pg_sys::WaitEventIPC::WAIT_EVENT_SYNC_REP, || match () {
        () if is_done() || gone() => Check::Done(Ok(())),
        () if is_timed_out() => Check::Done(Err(Interrupt::Cancellation)),
        () => Check::AgainAfterNs(PAUSE_NS),
    });
    let Err(interrupt) = outcome.flatten() else { return };
    // SAFETY: the main thread of a backend, with interrupts held, and its own variables.
    unsafe {
        (pg_sys::QueryCancelPending, pg_sys::ProcDiePending, pg_sys::InterruptPending) = (0, 1, 1);
        match interrupt {
            Interrupt::Termination => warn("administrator command"),
            Interrupt::Cancellation => warn("user request or statement timeout"),
            Interrupt::DeathOfPostmaster => {}
        }
        pg_sys::whereToSendOutput = pg_sys::CommandDest::DestNone;
    }
}

/// Whether statement_timeout has canceled PostgreSQL's own wait.
fn is_timed_out() -> bool {
    // SAFETY: reads and resets a flag of this process on its main thread.
    unsafe { get_timeout_indicator(STATEMENT_TIMEOUT, true) }
}

/// Warns the client that its session ends without an answer.
fn warn(cause: &str) {
    // SAFETY: a variable of this process. PostgreSQL may have canceled its own wait already.
    if unsafe { pg_sys::whereToSendOutput } == pg_sys::CommandDest::DestNone {
        return;
    }
    let message = format!(
        "canceling the wait for synchronous replication and terminating connection due to {cause}"
    );
    let detail = "The transaction has already committed locally, but might not have been \
                  replicated to the standby.";
    ErrorReport::new(PgSqlErrorCode::ERRCODE_ADMIN_SHUTDOWN, message, "pgraft")
        .set_detail(detail)
        .report(PgLogLevel::WARNING);
}
