//! Keeps the WAL that a former primary writes after the fork out of the archive.
//!
//! Its shutdown, or `archive_timeout`, completes the segment in which the next timeline begins.
//! PostgreSQL looks for a later timeline only when it runs out of WAL, so a standby that restores
//! this segment replays past the fork, and cannot follow any more. So pgraft wraps `fopen()`, and
//! marks such a segment as `.withheld` instead of `.ready`. It is archived after all if a later
//! primary descends from it: by this server, or by ramd before a repair.

use std::ffi::{CStr, CString, c_char};
use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;

use super::patch;
use crate::cluster::WalPosition;
use crate::lsn::Lsn;
use crate::pg::wal::{timelines, wal_segment};
use crate::pg::{facts, shared};
use crate::wal_files::{WITHHELD, is_in_history, last_lsn, withheld};

/// The value for [`set_fork`] that withholds all WAL of this server from the archive.
pub(in crate::pg) const ALL_WAL: u64 = 1;

const STATUS: &str = "pg_wal/archive_status/";

/// Must run in the postmaster, whose children inherit the wrapper.
pub(in crate::pg) fn install() {
    let risk = "a former primary may archive WAL of an abandoned timeline";
    // SAFETY: the function has the signature of the original.
    unsafe { patch::wrap(&[c"fopen", c"fopen64"], fopen as *const (), risk) };
}

/// Sets where the history of the primary leaves the timeline of this server.
pub(in crate::pg) fn set_fork(fork: Option<u64>) {
    let former = shared::worker_area().superseded_lsn.swap(fork.unwrap_or(0), SeqCst);
    match fork.filter(|lsn| *lsn != former).map(Lsn) {
        Some(Lsn(ALL_WAL)) => {
            log::info!("this server archives no WAL: the primary writes its timeline")
        }
        Some(lsn) => log::info!(
            "this server no longer archives WAL after {lsn}, where its timeline has ended"
        ),
        None => {}
    }
}

/// Whether the segment is marked as `.withheld`.
pub(in crate::pg) fn is_withheld(name: &str) -> bool {
    Path::new(&mark(name)).exists()
}

/// Calls `archive` for each withheld segment that is in the history of this primary. The server
/// may have been promoted to a new timeline since.
pub(in crate::pg) fn release(archive: fn(&str)) {
    let (lsn, timeline) = facts::flushed();
    let own = timelines::history(timeline).map(|history| WalPosition { timeline, lsn, history });
    for name in withheld(Path::new("pg_wal")) {
        if own.as_ref().is_none_or(|own| is_in_history(&name, wal_segment::bytes(), own)) {
            archive(&name);
        }
        // A mark that remains does no harm.
        let _ = fs::remove_file(mark(&name));
    }
}

fn mark(name: &str) -> String {
    format!("{STATUS}{name}{WITHHELD}")
}

/// PostgreSQL also calls this wrapper in critical sections, so it must not raise an error.
unsafe extern "C-unwind" fn fopen(path: *const c_char, mode: *const c_char) -> *mut libc::FILE {
    // SAFETY: all strings are null-terminated.
    unsafe {
        let other = if path.is_null() { None } else { substitute(CStr::from_ptr(path)) };
        libc::fopen(other.as_deref().map_or(path, CStr::as_ptr), mode)
    }
}

/// The mark to create instead of `path`.
fn substitute(path: &CStr) -> Option<CString> {
    let name = path.to_str().ok()?.strip_prefix(STATUS)?.strip_suffix(".ready")?;
    let fork = shared::get().map(|_| shared::worker_area().superseded_lsn.load(SeqCst))?;
    let is_superseded = fork != 0 && fork <= last_lsn(name, wal_segment::bytes())?;
    is_superseded.then(|| CString::new(mark(name)).ok())?
}
