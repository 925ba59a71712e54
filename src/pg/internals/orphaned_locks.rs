//! Releases the exclusive locks that a standby holds for the transactions of a crashed primary.
//!
//! These transactions have no abort record. PostgreSQL releases their locks only when all older
//! transactions have ended, and a prepared one can last for days.
//!
//! A primary logs all its exclusive locks right before each list of its running transactions. The
//! first time after its start or promotion, the standby releases the locks of all earlier
//! transactions. The replay of that record then takes those of prepared transactions again.

use std::cell::Cell;

use pgrx::pg_sys::RmgrIds::{RM_STANDBY_ID, RM_XLOG_ID};
use pgrx::pg_sys::{self, DecodedXLogRecord, XLogReaderState};

use super::redo;
use super::symbols::StandbyReleaseOldLocks;

thread_local! {
    /// The first transaction id of the present primary, until the older locks are released.
    static FIRST_XID: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Runs in the postmaster. The startup process inherits its memory.
pub(in crate::pg) fn install() {
    redo::wrap(RM_XLOG_ID, on_record);
    redo::wrap(RM_STANDBY_ID, on_record);
}

unsafe extern "C-unwind" fn on_record(reader: *mut XLogReaderState) {
    // SAFETY: the reader has a decoded record. Only the startup process changes these variables
    // during recovery, and it has a table of locks unless hot standby is disabled.
    unsafe {
        let record = &*(*reader).record;
        if let Some(first) = FIRST_XID.get().filter(|first| begins_snapshot(record, *first)) {
            FIRST_XID.set(None);
            StandbyReleaseOldLocks(first);
        }
        redo::replay(reader);
        if let (RM_XLOG_ID, pg_sys::XLOG_END_OF_RECOVERY | pg_sys::XLOG_CHECKPOINT_SHUTDOWN) =
            redo::kind(record)
            && pg_sys::standbyState != pg_sys::HotStandbyState::STANDBY_DISABLED
        {
            FIRST_XID.set(Some((*pg_sys::TransamVariables).nextXid.value as u32));
        }
    }
}

/// Whether the record is from `LogStandbySnapshot()`: the list of running transactions, or a list
/// with a lock of a transaction before `first`, which no statement can have logged.
unsafe fn begins_snapshot(record: &DecodedXLogRecord, first: u32) -> bool {
    match redo::kind(record) {
        // SAFETY: the data of a decoded record is aligned, and contains `nlocks` locks.
        (RM_STANDBY_ID, pg_sys::XLOG_STANDBY_LOCK) => unsafe {
            let list = &*record.main_data.cast::<pg_sys::xl_standby_locks>();
            let locks = list.locks.as_slice(list.nlocks as usize);
            locks.iter().any(|lock| (lock.xid.into_inner().wrapping_sub(first) as i32) < 0)
        },
        kind => kind == (RM_STANDBY_ID, pg_sys::XLOG_RUNNING_XACTS),
    }
}
