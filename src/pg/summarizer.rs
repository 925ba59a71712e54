//! Lets the WAL summarizer (`summarize_wal`) pass the end of a timeline.
//!
//! After a rewind, or with WAL from the archive, a server may have that end only in the first
//! segment of the next timeline. The summarizer reads the file of the former one, and fails for
//! ever. The server then keeps all WAL, and its promotion waits for the summaries. So pgraft wraps
//! `open()`, and gives the summarizer the file that recovery has read.

use std::ffi::{CStr, CString, c_char, c_int};
use std::os::unix::ffi::OsStringExt;

use pgrx::pg_sys;

use super::{facts, timelines, wait_events, wal_segment};
use crate::cluster::PgRole;
use crate::sys::imports;

/// Must run in the postmaster, whose children inherit the wrapper.
pub(super) fn install() {
    // SAFETY: on Linux, the optional argument is passed like any other. PostgreSQL unloads no
    // library.
    if let Err(error) = unsafe { imports::replace(c"open", open as *const ()) } {
        pgrx::log!("pgraft: WAL summarization may stop at the end of a timeline: {error}");
    }
}

/// With an archive, a promotion waits for the summarizer, which may sleep for 30 s.
pub(super) fn wake() {
    let sleeps = pg_sys::WaitEventActivity::WAIT_EVENT_WAL_SUMMARIZER_WAL;
    for (process, _) in wait_events::of_auxiliary_processes().filter(|it| it.1 == sleeps) {
        // SAFETY: the latch stays in shared memory.
        unsafe { pg_sys::SetLatch(&raw mut (*process).procLatch) };
    }
}

unsafe extern "C-unwind" fn open(path: *const c_char, flags: c_int, mode: libc::mode_t) -> c_int {
    // SAFETY: a variable of this process. Both paths are strings.
    unsafe {
        if pg_sys::MyBackendType == pg_sys::BackendType::B_WAL_SUMMARIZER
            && let Some(later) = continuation(CStr::from_ptr(path))
        {
            return libc::open(later.as_ptr(), flags, mode);
        }
        libc::open(path, flags, mode)
    }
}

/// If a timeline of this server ends in this segment, the file of the last one that begins there.
fn continuation(path: &CStr) -> Option<CString> {
    let name = path.to_str().ok()?.strip_prefix("pg_wal/").filter(|name| name.len() == 24)?;
    let is_primary = facts::role() == Some(PgRole::Primary);
    let (_, current) = if is_primary { facts::flushed() } else { facts::replayed() };
    let history = timelines::history(current)?;
    let end = history.iter().find(|it| wal_segment::path(it.timeline, it.ends).ends_with(name))?;
    let later =
        history.iter().map(|it| it.timeline).chain([current]).filter(|it| *it > end.timeline);
    let file =
        later.map(|timeline| wal_segment::path(timeline, end.ends)).rfind(|it| it.exists())?;
    CString::new(file.into_os_string().into_vec()).ok()
}
