//! Lets pgraft see WAL records during their replay, for which PostgreSQL has no hook.

use std::sync::OnceLock;

use pgrx::pg_sys::RmgrIds::{self, RM_HEAP_ID};
use pgrx::pg_sys::{self, DecodedXLogRecord, XLogReaderState};

type Redo = unsafe extern "C-unwind" fn(*mut XLogReaderState);
/// PostgreSQL's functions, by the id of their resource manager.
static ORIGINALS: [OnceLock<Redo>; RM_HEAP_ID as usize + 1] = [const { OnceLock::new() }; _];

/// Passes the records of a resource manager to `redo`. Only the first call for an id has an effect.
pub(in crate::pg) fn wrap(id: RmgrIds::Type, redo: Redo) {
    // SAFETY: the table has this entry with a function, and only this thread uses it.
    ORIGINALS[id as usize].get_or_init(|| unsafe {
        let table = (&raw mut pg_sys::RmgrTable).cast::<pg_sys::RmgrData>();
        (*table.add(id as usize)).rm_redo.replace(redo).unwrap_unchecked()
    });
}

/// Lets PostgreSQL replay the record.
///
/// # Safety
/// `reader` must be the argument of a function given to [`wrap`]. An error jumps over the callers,
/// so they must have no values to drop.
pub(in crate::pg) unsafe fn replay(reader: *mut XLogReaderState) {
    // SAFETY: as the caller's promise.
    unsafe { ORIGINALS[usize::from((*(*reader).record).header.xl_rmid)].wait()(reader) }
}

/// The resource manager of a record, and its type there.
pub(in crate::pg) fn kind(record: &DecodedXLogRecord) -> (RmgrIds::Type, u32) {
    (record.header.xl_rmid.into(), u32::from(record.header.xl_info) & pg_sys::XLR_RMGR_INFO_MASK)
}
