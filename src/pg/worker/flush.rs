//! Flushes all commits of this primary to disk.

use std::ffi::CStr;

use pgrx::pg_sys;

use crate::cluster::PgRole;
use crate::pg::internals::symbols::LogLogicalMessage;
use crate::pg::{facts, shared};

const PREFIX: &CStr = c"pgraft";

/// Flushes the WAL and returns its end; `None` on a standby. Asynchronous commits may still be in
/// memory, so this writes a record of its own, which belongs to no transaction, and flushes it.
pub(super) fn flush() -> Option<u64> {
    if facts::role() != Some(PgRole::Primary) {
        return None;
    }
    // SAFETY: both functions exist with these arguments in 17 to 19. Recovery has ended, so this
    // process may write WAL, and a message that is not transactional needs no transaction. If WAL
    // cannot be written, PostgreSQL raises a PANIC as in any process. The boundary turns an ERROR
    // into a Rust panic, as in the bindings of pgrx.
    let end = unsafe {
        let end = pg_sys::submodules::ffi::pg_guard_ffi_boundary(|| {
            LogLogicalMessage(PREFIX.as_ptr(), PREFIX.as_ptr(), 0, false, true)
        });
        pg_sys::XLogFlush(end);
        end
    };
    Some(end)
}

/// Flushes the WAL up to the last commit. A new record stands for the commits before the start or
/// the promotion of this server.
pub(super) fn flush_last_commit() {
    let freshness = &shared::worker_area().freshness;
    match freshness.last_commit() {
        0 => flush().into_iter().for_each(|lsn| freshness.committed(lsn, true)),
        // SAFETY: the end of a record that this server has written as a primary.
        lsn => unsafe { pg_sys::XLogFlush(lsn) },
    }
}
