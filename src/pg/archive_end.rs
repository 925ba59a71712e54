//! Notices that a recovery has come to the end of the WAL archive. The wait events do not show this
//! if `restore_command` is slow, because PostgreSQL then repeats it without a pause. The worker
//! learns of the end from shared memory, and ramd from the startup process's `application_name`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::CString;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys;

use super::{facts, shared};
use crate::server::END_OF_ARCHIVE;

/// Takes the outcome of a `restore_command` for a segment. PostgreSQL repeats a failed one only if
/// it has replayed everything, and neither `pg_wal` nor the primary has provided more WAL.
pub(super) fn observe(command: &str, is_found: bool) {
    // A replay position, and the commands that have failed in a row at it.
    thread_local!(static FAILED: Cell<(u64, BTreeSet<String>)> = Cell::default());
    let (replayed, (lsn, mut failed)) = (facts::replayed().0, FAILED.take());
    if is_found || lsn != replayed {
        failed.clear();
    }
    let is_at_end = !is_found && !failed.insert(command.to_owned()) && replayed != 0;
    FAILED.set((replayed, failed));
    shared::worker_area().has_exhausted_archive.fetch_or(is_at_end, Relaxed);
    let name = if is_at_end { format!("{END_OF_ARCHIVE} {replayed}") } else { String::new() };
    let name = CString::new(name).expect("plain text");
    // SAFETY: PostgreSQL copies the string to the entry of this process.
    unsafe { pg_sys::pgstat_report_appname(name.as_ptr()) };
}
