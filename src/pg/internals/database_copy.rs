//! Keeps the replay from destroying a database (docs/decisions/lost-tables.md).
//!
//! `ALTER DATABASE SET TABLESPACE` and `CREATE DATABASE STRATEGY file_copy` log only the names of
//! two directories. The replay removes the target, and copies the source (`dbase_redo()`). But
//! after a crash, a rewind or a backup, a standby replays WAL that is older than its files. The
//! source may then have been changed or dropped already.

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use pgrx::pg_sys::RmgrIds::{RM_DBASE_ID, RM_HEAP_ID, RM_HEAP2_ID};
use pgrx::pg_sys::{self, DecodedXLogRecord, Oid, XLogReaderState};

use super::redo;
use super::symbols::{StandbyMode, reachedConsistency};
use crate::pg::{facts, report};

// The records of commands/dbcommands_xlog.h, the same in 17 to 19. Each begins with a database.
const XLOG_DBASE_CREATE_FILE_COPY: u32 = 0x00;
const XLOG_DBASE_DROP: u32 = 0x20;

#[repr(C)]
struct FileCopy {
    target: Place,
    source: Place,
}

#[repr(C)]
#[derive(Clone, Copy)]
struct Place {
    database: Oid,
    tablespace: Oid,
}

thread_local! {
    /// The databases that were cloned during the backup from which this standby recovers.
    static TEMPLATES: RefCell<Vec<Oid>> = const { RefCell::new(Vec::new()) };
    /// Whether this recovery has begun with a `backup_label`.
    static HAD_LABEL: Cell<bool> = const { Cell::new(false) };
}

/// Runs in the postmaster before each recovery. The startup process inherits its memory.
pub(in crate::pg) fn prepare() {
    HAD_LABEL.set(Path::new("backup_label").exists());
    redo::wrap(RM_DBASE_ID, on_record);
}

/// It has no guard, so that errors of the original pass unchanged.
unsafe extern "C-unwind" fn on_record(reader: *mut XLogReaderState) {
    // SAFETY: the reader has a decoded record.
    unsafe {
        let (id, _) = redo::kind(&*(*reader).record);
        if (id != RM_DBASE_ID && reachedConsistency) || is_needed(reader) {
            redo::replay(reader);
        }
    }
}

/// Whether to replay the record. Ends the recovery if a database would be damaged in any case.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn is_needed(reader: *mut XLogReaderState) -> bool {
    // SAFETY: as in `on_record`. The type of a record tells its contents.
    unsafe {
        let record = &*(*reader).record;
        let is_template = |database| TEMPLATES.with_borrow(|all| all.contains(&database));
        if !reachedConsistency && changed_database(record).is_some_and(is_template) {
            report::fail_with_copied_database();
        }
        redo::kind(record) != (RM_DBASE_ID, XLOG_DBASE_CREATE_FILE_COPY)
            || must_copy(record.main_data.cast::<FileCopy>().read_unaligned(), (*reader).EndRecPtr)
    }
}

/// The database that the record drops, or in which it changes rows.
unsafe fn changed_database(record: &DecodedXLogRecord) -> Option<Oid> {
    // SAFETY: a decoded record has its data, and the blocks up to that id.
    unsafe {
        if redo::kind(record) == (RM_DBASE_ID, XLOG_DBASE_DROP) {
            return Some(record.main_data.cast::<Oid>().read_unaligned());
        }
        let blocks = record.blocks.as_slice((record.max_block_id + 1) as usize);
        blocks.iter().find(|block| block.in_use).map(|block| block.rlocator.dbOid)
    }
}

fn must_copy(FileCopy { target, source }: FileCopy, lsn: u64) -> bool {
    let Some(control) = facts::control_file() else { return true };
    // SAFETY: variables of this process.
    let (is_standby, is_consistent) = unsafe { (StandbyMode, reachedConsistency) };
    // A rewind may begin at the checkpoint of an earlier backup, whose end clears the start point.
    let is_from_backup = control.backupStartPoint != 0 || (HAD_LABEL.get() && !is_consistent);
    if is_from_backup && is_standby {
        // Each file may be from any time of the backup. Only a template that has not changed until
        // its end is certain to be whole.
        if source.database == target.database || !exists(source) {
            report::fail_with_copied_database();
        }
        TEMPLATES.with_borrow_mut(|all| all.push(source.database));
        [RM_HEAP_ID, RM_HEAP2_ID].into_iter().for_each(|id| redo::wrap(id, on_record));
        return true;
    }
    // A source is dropped only after its copy is complete.
    let was_replayed = !is_from_backup && control.minRecoveryPoint > lsn;
    let is_done = exists(target) && (was_replayed || !exists(source));
    if is_done {
        pgrx::log!("pgraft: database {} has been copied already", u32::from(target.database));
    }
    !is_done
}

/// Older WAL may have created the directory of a dropped database again, but not this file.
fn exists(place: Place) -> bool {
    // SAFETY: the function returns a string in the present memory context.
    let path = unsafe { CStr::from_ptr(pg_sys::GetDatabasePath(place.database, place.tablespace)) };
    Path::new(OsStr::from_bytes(path.to_bytes())).join("PG_VERSION").exists()
}
