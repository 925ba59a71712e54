//! Notices that a statement is about to call certain functions of PostgreSQL.

use std::ffi::{c_int, c_void};

use pgrx::pg_sys;

use crate::pg::recovery::manual_promotion;
use crate::pg::{fence, read, sender};

static mut PREVIOUS: pg_sys::object_access_hook_type = None;

/// Installs the hook. Must run while PostgreSQL preloads libraries.
pub(in crate::pg) fn install() {
    // SAFETY: this is the postmaster's only thread, and nothing calls the hook yet.
    unsafe {
        PREVIOUS = pg_sys::object_access_hook;
        pg_sys::object_access_hook = Some(on_access);
    }
}

/// The hook. It has no guard, so an ERROR jumps over it: nothing in it may need to be dropped.
unsafe extern "C-unwind" fn on_access(
    access: pg_sys::ObjectAccessType::Type,
    class: pg_sys::Oid,
    object: pg_sys::Oid,
    part: c_int,
    argument: *mut c_void,
) {
    // SAFETY: `PREVIOUS` was written before any process was forked, and gets the arguments
    // unchanged.
    unsafe {
        if let Some(previous) = PREVIOUS {
            previous(access, class, object, part, argument);
        }
    }
    if access != pg_sys::ObjectAccessType::OAT_FUNCTION_EXECUTE {
        return;
    }
    // SAFETY: a variable of this process. Without a statement, the client calls the function by
    // the fast-path interface, as for large objects.
    if unsafe { pg_sys::debug_query_string.is_null() } {
        read::before_reading();
    }
    match object.to_u32() {
        pg_sys::F_PG_PROMOTE => manual_promotion::before_function(),
        pg_sys::F_PG_BACKUP_START => fence::before_backup(),
        pg_sys::F_PG_LOGICAL_SLOT_GET_CHANGES
        | pg_sys::F_PG_LOGICAL_SLOT_GET_BINARY_CHANGES
        | pg_sys::F_PG_LOGICAL_SLOT_PEEK_CHANGES
        | pg_sys::F_PG_LOGICAL_SLOT_PEEK_BINARY_CHANGES => sender::before_changes_by_sql(),
        _ => {}
    }
}
