//! The fence lets transactions that have written commit only while this node is the primary. Each
//! backend reads the status page in shared memory, so the fence works without the worker, too.
//! Transactions that only read are not checked.
//!
//! 1. Before the commit (`XACT_EVENT_PRE_COMMIT` and `_PRE_PREPARE`, if the transaction has an id)
//!    the backend checks the fence. The commit passes, waits, or fails with SQLSTATE 25006.
//! 2. After the commit, the backend waits until enough standbys have the WAL. PostgreSQL's own wait
//!    also counts base backups and archives, and ends at a timeout.
//! 3. Before the client gets its answer, the backend checks the fence again. If the lease ended
//!    during the commit and is not renewed, the next primary may lack the transaction. The backend
//!    then closes the connection, which leaves the outcome of the commit open for the client.
//!
//! `COMMIT PREPARED` and `ROLLBACK PREPARED` have no transaction id of their own, so a hook checks
//! the fence before they run.
//!
//! Writes without a transaction id pass unchecked: a `NOTIFY` on its own, sequence values that were
//! logged before, and the work of `VACUUM`. So do writes of an extension that was preloaded before
//! pgraft, in its own callback.
//!
//! - `admission` — transactions that begin during a switchover, and sessions after it
//! - `brake` — slower commits while standbys are behind
//! - `commit` — the commit that this process executes
//! - `lost_lease` — the end of a wait for standbys on a primary that is cut off
//! - `closed` — the wait of a commit that may not pass yet
//! - `refusal` — errors, details and hints
//! - `utility` — the hook for utility statements
//! - `session` — read-only sessions on a former primary
//! - `stranded` — clients of a primary that is cut off
//! - `standbys` — the wait for standbys
//! - `names` — the setting that names them, which only the running server of a member has
//! - `login`, `blockers` — the logins of ramd and of standbys during that wait
//! - `subscription` — the same wait before a subscription reports to its publisher
//! - `foreign` — the check before commits on other servers
//! - `marker` — the file that closes the fence at the start of the server
//! - `label` — the file that keeps the server from starting without pgraft
//! - `recovery` — the files that keep a standby from writing WAL of its own

mod admission;
mod blockers;
mod brake;
mod closed;
mod commit;
mod foreign;
mod label;
mod login;
mod lost_lease;
mod marker;
pub(super) mod names;
mod recovery;
mod refusal;
mod session;
mod standbys;
mod stranded;
mod subscription;
mod template_copy;
mod utility;

pub(super) use admission::{
    exempt_session, idle_sessions, session_bytes, set_session_area, transactions,
};
pub(super) use blockers::Blockers;
pub(super) use label::{Label, allow_start, before_backup};
pub(super) use login::trusted_name;
pub(super) use marker::{Marker, has_left, mode_at_start};
pub(super) use recovery::{
    forget_standby, keep_standby, mark_standby, note_older_standby, require_wal,
};
pub(super) use stranded::Stranding;

use std::ffi::c_void;
use std::ptr;

use pgrx::pg_sys;

use standbys::Record;

use crate::pg::internals::symbols::GetTopTransactionIdIfAny;

/// Installs the callback and the hooks, which all processes of the server inherit. Must run while
/// PostgreSQL preloads libraries.
pub(super) fn install() {
    // SAFETY: this is the postmaster's only thread. The callback stays loaded and has no argument.
    unsafe { pg_sys::RegisterXactCallback(Some(on_event), ptr::null_mut()) };
    admission::install();
    utility::install();
    foreign::install();
    session::install();
}

/// The transaction callback. It has no guard of its own, because the fence ignores most events; the
/// functions that may raise have one.
unsafe extern "C-unwind" fn on_event(event: pg_sys::XactEvent::Type, _arg: *mut c_void) {
    use pg_sys::XactEvent::*;
    match event {
        _ if is_before_commit(event) => begin(),
        XACT_EVENT_PRE_COMMIT => admission::before_empty_commit(),
        XACT_EVENT_COMMIT if commit::is_under_way() => end_committed(Record::Commit),
        XACT_EVENT_PREPARE if commit::is_under_way() => end_committed(Record::Prepare),
        XACT_EVENT_ABORT if commit::is_under_way() => commit::end(),
        // Parallel workers do not commit: their leader does.
        _ => {}
    }
    if matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT) {
        subscription::after_transaction();
        label::after_transaction();
    }
    if matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_ABORT | XACT_EVENT_PREPARE) {
        admission::after_transaction(event == XACT_EVENT_ABORT);
    }
    if event == XACT_EVENT_ABORT {
        brake::end_wait();
        session::after_abort();
    }
}

/// Whether a transaction that has written is about to be committed or prepared.
fn is_before_commit(event: pg_sys::XactEvent::Type) -> bool {
    use pg_sys::XactEvent::*;
    // SAFETY: reads a variable of this process on its main thread.
    matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE)
        && unsafe { GetTopTransactionIdIfAny() != 0 }
}

#[pgrx::pg_guard]
extern "C-unwind" fn begin() {
    commit::begin();
}

#[pgrx::pg_guard]
extern "C-unwind" fn end_committed(record: Record) {
    commit::end_committed(record);
}
