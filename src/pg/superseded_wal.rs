//! Keeps the WAL that a former primary writes after the fork out of the archive.
//!
//! Its shutdown, or `archive_timeout`, completes the segment in which the next timeline begins.
//! PostgreSQL looks for a later timeline only when it runs out of WAL, so a standby that restores
//! this segment replays past the fork, and cannot follow any more. So pgraft wraps `fopen()`, and
//! prevents the file that marks such a segment as ready. PostgreSQL keeps a segment without a mark.

use std::ffi::{CStr, c_char};
use std::sync::atomic::Ordering::SeqCst;

use super::{shared, wal_segment};
use crate::lsn::Lsn;
use crate::sys::imports;
use crate::wal_files::{is_segment_name, segment_start};

/// Must run in the postmaster, whose children inherit the wrapper.
pub(super) fn install() {
    // SAFETY: the function has the signature of the original. PostgreSQL unloads no library.
    if let Err(error) = unsafe { imports::replace(c"fopen", fopen as *const ()) } {
        pgrx::log!("pgraft: a former primary may archive WAL of an abandoned timeline: {error}");
    }
}

/// Sets where the history of the primary leaves the timeline of this server. Returns whether
/// segments may lack a mark that they need now, because this server has taken over again.
pub(super) fn set_fork(fork: Option<u64>) -> bool {
    let former = shared::worker_area().superseded_lsn.swap(fork.unwrap_or(0), SeqCst);
    if let Some(lsn) = fork.filter(|lsn| *lsn != former).map(Lsn) {
        log::info!("this server no longer archives WAL after {lsn}, where its timeline has ended");
    }
    former != 0 && fork.is_none()
}

/// Also runs in critical sections, so it must not raise an error.
unsafe extern "C-unwind" fn fopen(path: *const c_char, mode: *const c_char) -> *mut libc::FILE {
    // SAFETY: all strings are null-terminated.
    unsafe {
        let is_withheld = !path.is_null() && marks_superseded(CStr::from_ptr(path)) == Some(true);
        libc::fopen(if is_withheld { c"/dev/null".as_ptr() } else { path }, mode)
    }
}

fn marks_superseded(path: &CStr) -> Option<bool> {
    let name = path.to_str().ok()?.strip_prefix("pg_wal/archive_status/")?.strip_suffix(".ready");
    let name = name.filter(|name| is_segment_name(name) && shared::get().is_some())?;
    let (fork, bytes) = (shared::worker_area().superseded_lsn.load(SeqCst), wal_segment::bytes());
    Some(fork != 0 && fork < segment_start(&name[8..], bytes)? + bytes)
}
