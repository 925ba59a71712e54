//! Finds the file with the last WAL of a timeline when PostgreSQL reads replayed WAL again.
//!
//! After a rewind, or with WAL from the archive, a server may have that end only in the first
//! segment of the next timeline. Recovery knows that, but other readers do not:
//!
//! - The WAL summarizer (`summarize_wal`) fails for ever. The server then keeps all WAL, and its
//!   promotion waits for the summaries.
//! - The record of a prepared transaction is not found, which stops the server in each attempt to
//!   end its recovery there.
//! - A WAL sender reads the file of the very next timeline. If that ends in the same segment, a
//!   promotion has renamed the file for the archive, and the standby never catches up.
//!
//! So pgraft wraps `open()`, and gives these readers the file that recovery has read. The wrapper
//! also calls [`receiver::before_writing`] and [`target_timeline::keep_received_wal`].

use std::ffi::{CStr, CString, c_char, c_int};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use pgrx::pg_sys::{self, BackendType};

use super::{patch, target_timeline};
use crate::cluster::PgRole;
use crate::pg::recovery::restore;
use crate::pg::wal::{receiver, timelines, wal_segment};
use crate::pg::{facts, wait_events};
use crate::wal_files::{is_complete, is_segment_name};

/// Must run in the postmaster, whose children inherit the wrapper.
pub(in crate::pg) fn install() {
    let risk = "a standby may skip confirmed commits, or confirm WAL that it cannot replay";
    // SAFETY: on Linux, the optional argument is passed like any other.
    unsafe { patch::wrap(&[c"open", c"open64"], open as *const (), risk) };
}

/// With an archive, a promotion waits for the summarizer, which may sleep for 30 s.
pub(in crate::pg) fn wake_summarizer() {
    let sleeps = pg_sys::WaitEventActivity::WAIT_EVENT_WAL_SUMMARIZER_WAL;
    for (process, _) in wait_events::of_auxiliary_processes().filter(|it| it.1 == sleeps) {
        // SAFETY: the latch stays in shared memory.
        unsafe { pg_sys::SetLatch(&raw mut (*process).procLatch) };
    }
}

unsafe extern "C-unwind" fn open(path: *const c_char, flags: c_int, mode: libc::mode_t) -> c_int {
    // SAFETY: both paths are null-terminated.
    unsafe {
        let is_read = flags & libc::O_ACCMODE == libc::O_RDONLY;
        if flags & libc::O_ACCMODE == libc::O_RDWR
            && pg_sys::MyBackendType == BackendType::B_WAL_RECEIVER
            && let Some(name) = segment_name(CStr::from_ptr(path))
        {
            receiver::before_writing(name);
        }
        // xlogrecovery.c opens this file once, to sync it.
        if pg_sys::MyBackendType == BackendType::B_STARTUP
            && CStr::from_ptr(path) == c"standby.signal"
        {
            target_timeline::keep_received_wal();
        }
        let later = if is_read { substitute(CStr::from_ptr(path)) } else { None };
        libc::open(later.as_deref().map_or(path, CStr::as_ptr), flags, mode)
    }
}

fn segment_name(path: &CStr) -> Option<&str> {
    path.to_str().ok()?.strip_prefix("pg_wal/").filter(|name| is_segment_name(name))
}

/// The segment that this process must read instead of `path`.
fn substitute(path: &CStr) -> Option<CString> {
    let name = segment_name(path)?;
    // SAFETY: variables of this process.
    let (process, context) = unsafe { (pg_sys::MyBackendType, pg_sys::error_context_stack) };
    let file = match process {
        BackendType::B_WAL_SUMMARIZER => of_passed_timeline(name),
        BackendType::B_WAL_SENDER if !Path::new("pg_wal").join(name).exists() => {
            of_passed_timeline(name)
        }
        BackendType::B_CHECKPOINTER => of_replayed_timeline(name),
        // The startup process has an error context while it applies a record. Between records, it
        // looks for new WAL, and must get the file that it names.
        BackendType::B_STARTUP if !context.is_null() || restore::has_replay_ended() => {
            of_replayed_timeline(name)
        }
        _ => None,
    };
    CString::new(file?.into_os_string().into_vec()).ok()
}

/// If replay is in this segment, the file of a later timeline that has all its replayed WAL.
fn of_replayed_timeline(name: &str) -> Option<PathBuf> {
    let (lsn, replayed) = facts::replayed();
    let own = Some(wal_segment::path(replayed, lsn)).filter(|own| own.ends_with(name))?;
    let descends = |later: &u32| {
        let history = timelines::history(*later).unwrap_or_default();
        history.iter().any(|it| it.timeline == replayed && it.ends >= lsn)
    };
    let later = wal_segment::timelines().into_iter().filter(descends);
    // A file that is being streamed may still have less WAL than the file of the former timeline.
    later
        .map(|timeline| wal_segment::path(timeline, lsn))
        .find(|file| file.exists() && (is_complete(file) || !own.exists()))
}

/// If a timeline of this server ends in this segment, the file of the last one that begins there.
fn of_passed_timeline(name: &str) -> Option<PathBuf> {
    let is_primary = facts::role() == Some(PgRole::Primary);
    let (_, current) = if is_primary { facts::flushed() } else { facts::replayed() };
    let history = timelines::history(current)?;
    let end = history.iter().find(|it| wal_segment::path(it.timeline, it.ends).ends_with(name))?;
    let later =
        history.iter().map(|it| it.timeline).chain([current]).filter(|it| *it > end.timeline);
    later.map(|timeline| wal_segment::path(timeline, end.ends)).rfind(|it| it.exists())
}
