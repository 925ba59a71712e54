//! Shows how far a recovery is in the WAL archive, as the `application_name` of the startup
//! process. With a slow `restore_command`, PostgreSQL's own signs are not enough: it fetches many
//! small segments before it replays the first one, and at the end it repeats the command without
//! ever waiting for WAL.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::CString;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys;

use super::{facts, shared};
use crate::server::END_OF_ARCHIVE;

thread_local! {
    /// A replay position, and the commands that have failed since it was reached.
    static MISSING: Cell<(u64, BTreeSet<String>)> = Cell::default();
}

/// Records that `command` has not found its segment. PostgreSQL repeats it only if it has replayed
/// everything, and `pg_wal` and the primary have not helped either.
pub(super) fn missing(command: &str) {
    let (replayed, (lsn, mut commands)) = (facts::replayed().0, MISSING.take());
    if lsn != replayed {
        commands.clear();
        show("");
    }
    if !commands.insert(command.to_owned()) && replayed != 0 {
        shared::worker_area().has_exhausted_archive.store(true, Relaxed);
        show(END_OF_ARCHIVE);
    }
    MISSING.set((replayed, commands));
}

pub(super) fn restored(segment: &str) {
    MISSING.take();
    show(&format!("restored {segment}"));
}

fn show(text: &str) {
    let text = CString::new(text).unwrap_or_default();
    // SAFETY: PostgreSQL copies the string to the entry of this process.
    unsafe { pg_sys::pgstat_report_appname(text.as_ptr()) };
}
