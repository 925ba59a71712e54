//! `pgraft.read`: statements see the commits that were acknowledged before they began
//! (docs/decisions/fresh-reads.md).
//!
//! A backend waits when a message of its client arrives, before PostgreSQL takes a snapshot or a
//! lock for it. It cannot raise an error there. So it remembers a failure, and raises it for each
//! statement of that message that would read data.
//!
//! - `setting` — the values of the setting
//! - `input` — notices the messages of the client
//! - `wait` — the wait
//! - `failure` — the errors
//! - `analysis` — reports a failed wait before the statement is planned

mod analysis;
mod failure;
mod input;
mod setting;
mod wait;

pub(super) use setting::define;

use std::cell::Cell;

use pgrx::pg_sys;

use super::backend::snapshots;
use crate::pg::internals::symbols::{
    IsAbortedTransactionBlockState, IsTransactionBlock, IsTransactionState,
};
use failure::Failure;

thread_local! {
    /// Whether the backend has waited for its present input, under the present setting.
    static IS_CHECKED: Cell<bool> = const { Cell::new(false) };
    /// Whether the client has got an error after a failed wait, so that its input is skipped.
    static AWAITS_SYNC: Cell<bool> = const { Cell::new(false) };
    /// Why the last wait has failed.
    static FAILURE: Cell<Option<Failure>> = const { Cell::new(None) };
}

/// Waits unless that was done, or the transaction keeps the snapshot that it has.
#[pgrx::pg_guard]
extern "C-unwind" fn check() {
    let Some(age_ns) = setting::age_ns().filter(|_| !IS_CHECKED.get()) else { return };
    // SAFETY: variables and settings of this process.
    let is_needless = unsafe {
        pg_sys::MyBackendType != pg_sys::BackendType::B_BACKEND
            || pg_sys::Mode != pg_sys::ProcessingMode::NormalProcessing
            || (pg_sys::FirstSnapshotSet
                && pg_sys::XactIsoLevel >= pg_sys::XACT_REPEATABLE_READ as i32)
            || IsAbortedTransactionBlockState()
            || AWAITS_SYNC.get()
            // pgraft's own sessions look at this server as it is.
            || ["ramd", "pgraft"].contains(&&*super::fence::trusted_name())
    };
    if !is_needless {
        let outcome = wait::wait(age_ns);
        IS_CHECKED.set(true);
        FAILURE.set(outcome.err());
        match outcome {
            Ok(()) => refresh_catalogs(),
            Err(_) => expect_failure(),
        }
    }
}

/// Installs the error callback and the timer that report a failed wait. PostgreSQL removes both
/// after each error.
#[pgrx::pg_guard]
extern "C-unwind" fn expect_failure() {
    failure::replace_other_errors();
    analysis::watch();
}

/// The session becomes idle. It keeps a failure only for a transaction, which may have an old
/// snapshot, or for the next statement if the client has not got the error.
fn end_failure() {
    analysis::stop_timer();
    // SAFETY: reads a variable of this process.
    if FAILURE.get().is_some() && !wait::has_just_failed() && !unsafe { IsTransactionBlock() } {
        FAILURE.set(None);
        IS_CHECKED.set(false);
    }
}

/// Invalidates the cached catalog entries that the replay has changed. An open transaction would
/// otherwise keep them until it locks another table. A transaction that began on a primary and has
/// a snapshot is left alone, because rereading the definition of an open table can wait for a lock.
fn refresh_catalogs() {
    // SAFETY: PostgreSQL does the same between two commands (`ProcessCatchupInterrupt`).
    unsafe {
        if IsTransactionState()
            && (!snapshots::has_any() || pg_sys::TransactionStartedDuringRecovery())
        {
            pg_sys::AcceptInvalidationMessages();
        }
    }
}

/// A message of this type is about to be sent. A command that ends may have changed the setting or
/// ended a transaction, and the client may have sent the next one with it.
pub(super) fn before_output(kind: u8) {
    const COMMAND_COMPLETE: u8 = b'C';
    const ERROR_RESPONSE: u8 = b'E';
    const PORTAL_SUSPENDED: u8 = b's';
    const READY_FOR_QUERY: u8 = b'Z';
    if matches!(kind, PORTAL_SUSPENDED | READY_FOR_QUERY) {
        snapshots::IS_SYNCHRONIZED.set(kind == READY_FOR_QUERY);
    }
    if kind == ERROR_RESPONSE {
        AWAITS_SYNC.set(failure().is_some());
    } else if kind == READY_FOR_QUERY {
        AWAITS_SYNC.set(false);
        input::note_boundary();
        match failure().is_some() && input::has_more() {
            true => expect_failure(),
            false => end_failure(),
        }
    }
    let ends_command = matches!(kind, COMMAND_COMPLETE | PORTAL_SUSPENDED | READY_FOR_QUERY);
    // The command may have ended the transaction, and with it the conflict.
    if ends_command && matches!(failure(), Some(Failure::Conflict)) {
        IS_CHECKED.set(false);
    }
    if ends_command && setting::age_ns().is_some() && !IS_CHECKED.get() && input::has_more() {
        check();
    }
}

fn failure() -> Option<Failure> {
    setting::age_ns().and_then(|_| FAILURE.get())
}

/// Raises an error if the data may be too old. The functions that a cursor calls belong to the
/// statement that has opened it, not to the statement that has failed.
#[inline]
pub(super) fn before_reading() {
    if let Some(failure) = failure()
        && !input::is_fetching()
    {
        failure::raise(failure);
    }
}

/// The same for a utility statement, unless it reads no data.
#[inline]
pub(super) fn before_utility(statement: pg_sys::NodeTag) {
    use pg_sys::NodeTag::*;
    const WITHOUT_DATA: [pg_sys::NodeTag; 9] = [
        T_TransactionStmt,
        T_VariableSetStmt,
        T_VariableShowStmt,
        T_DiscardStmt,
        T_DeallocateStmt,
        T_UnlistenStmt,
        T_FetchStmt,
        T_ClosePortalStmt,
        T_AlterSystemStmt,
    ];
    if let Some(failure) = failure().filter(|_| !WITHOUT_DATA.contains(&statement)) {
        failure::raise(failure);
    }
}
