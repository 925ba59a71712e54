//! Makes `CREATE DATABASE` write the new database to the WAL. With `STRATEGY file_copy`, the WAL
//! names only the template. A standby that replays it again after a crash would copy a template
//! that has changed since (docs/decisions/lost-tables.md).

use std::ffi::CStr;

use pgrx::pg_sys::{self, CreatedbStmt, DefElem, PlannedStmt};

use super::marker;

/// The statement with the strategy `wal_log`. The original may belong to a cached plan.
///
/// # Safety
/// `planned` must be a `CREATE DATABASE`.
#[pgrx::pg_guard]
pub(super) unsafe extern "C-unwind" fn logged(planned: *mut PlannedStmt) -> *mut PlannedStmt {
    // SAFETY: as the caller's promise. The options are a list of `DefElem`, which is null if it is
    // empty. PostgreSQL allocates in the context of the statement.
    unsafe {
        if pg_sys::IsBinaryUpgrade || !marker::belongs_to_cluster() {
            return planned;
        }
        let copy = pg_sys::copyObjectImpl(planned.cast()).cast::<PlannedStmt>();
        let Some(options) = (*(*copy).utilityStmt.cast::<CreatedbStmt>()).options.as_ref() else {
            return copy;
        };
        for cell in std::slice::from_raw_parts(options.elements, options.length as usize) {
            let option = cell.ptr_value.cast::<DefElem>();
            if CStr::from_ptr((*option).defname) == c"strategy"
                && CStr::from_ptr(pg_sys::defGetString(option))
                    .to_bytes()
                    .eq_ignore_ascii_case(b"file_copy")
            {
                (*option).arg = pg_sys::makeString(pg_sys::pstrdup(c"wal_log".as_ptr())).cast();
                pgrx::notice!(
                    "pgraft: using strategy \"wal_log\", which standbys can always replay"
                );
            }
        }
        copy
    }
}
