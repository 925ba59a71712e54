//! Keeps a repeated replay from destroying a database.
//!
//! `ALTER DATABASE SET TABLESPACE` and `CREATE DATABASE STRATEGY file_copy` log only the names of two
//! directories. The replay removes the target, and copies the source (`dbase_redo()`). But after a
//! crash or a rewind, a standby replays WAL that is older than its files. The source may then have
//! been changed or dropped, and PostgreSQL would replace the good copy by that.

use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;

use pgrx::pg_sys::{self, Oid, XLogReaderState};

use super::facts;

/// The type of the record, and its contents (commands/dbcommands_xlog.h), the same in 17 to 19.
const XLOG_DBASE_CREATE_FILE_COPY: u8 = 0x00;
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

type Redo = unsafe extern "C-unwind" fn(*mut XLogReaderState);
static ORIGINAL: OnceLock<Redo> = OnceLock::new();

/// Must run in the postmaster, whose children inherit the table of resource managers.
pub(super) fn install() {
    // SAFETY: the table has this entry, and nothing replays WAL yet. The function stays loaded.
    unsafe {
        let table = (&raw mut pg_sys::RmgrTable).cast::<pg_sys::RmgrData>();
        let entry = &mut *table.add(pg_sys::RmgrIds::RM_DBASE_ID as usize);
        entry.rm_redo.replace(redo).inspect(|original| _ = ORIGINAL.set(*original));
    }
}

/// It has no guard, so that errors of the original pass unchanged.
unsafe extern "C-unwind" fn redo(reader: *mut XLogReaderState) {
    // SAFETY: the argument is unchanged.
    unsafe {
        if !is_copied(reader) {
            ORIGINAL.wait()(reader);
        }
    }
}

/// Whether this record is a copy whose result exists, and must stay.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn is_copied(reader: *mut XLogReaderState) -> bool {
    // SAFETY: the reader has a decoded record of this resource manager.
    unsafe {
        let record = &*(*reader).record;
        if record.header.xl_info & 0xf0 != XLOG_DBASE_CREATE_FILE_COPY {
            return false;
        }
        let FileCopy { target, source } = record.main_data.cast::<FileCopy>().read_unaligned();
        // A source is dropped only after its copy is complete.
        let stays = exists(target) && (!exists(source) || was_replayed((*reader).EndRecPtr));
        if stays {
            pgrx::log!("pgraft: database {} has been copied already", u32::from(target.database));
        }
        stays
    }
}

/// Older WAL may have created the directory of a dropped database again, but not this file.
fn exists(place: Place) -> bool {
    // SAFETY: the function returns a string in the present memory context.
    let path = unsafe { CStr::from_ptr(pg_sys::GetDatabasePath(place.database, place.tablespace)) };
    Path::new(OsStr::from_bytes(path.to_bytes())).join("PG_VERSION").exists()
}

/// Whether this server has replayed beyond `lsn` before. A backup or a rewind may have only a part
/// of a database that was being copied.
fn was_replayed(lsn: u64) -> bool {
    facts::control_file().is_some_and(|it| it.backupStartPoint == 0 && it.minRecoveryPoint > lsn)
}
