//! Promotes a standby as `pg_ctl promote` does, by a file and a signal, and archives what belongs
//! to the new timeline.

use std::ffi::CString;
use std::fs::File;

use pgrx::pg_sys;

use crate::pg::internals::symbols::{XLogArchiveIsReadyOrDone, XLogArchiveNotify};
use crate::pg::recovery::replay;
use crate::pg::wal::{first_segment, superseded, timelines, wal_segment};
use crate::pg::{facts, fence, guc, shared, wait_events};
use crate::timeline_history;

/// Requests the promotion of this standby to `timeline`.
pub(super) fn request(timeline: u32) -> Result<(), String> {
    let (lsn, current) = facts::end_of_wal(facts::role());
    timelines::prepare_promotion(current, timeline)?;
    if !replay::has_begun() {
        // With nothing to replay, PostgreSQL does not call `restore::after_replay`.
        timelines::skip_archived(current, |_| false)?;
    }
    first_segment::complete(facts::replayed().1);
    if let Err(error) = wal_segment::hand_over(timeline) {
        log::debug!("could not rename a WAL segment, so PostgreSQL removes it: {error}");
    }
    shared::worker_area().promotion.note_request();
    let path = guc::data_directory().join("promote");
    File::create(&path)
        .map_err(|error| format!("could not create file \"{}\": {error}", path.display()))?;
    // SAFETY: the postmaster runs, or this process would have ended.
    unsafe { libc::kill(pg_sys::PostmasterPid, libc::SIGUSR1) };
    if let Err(error) = wal_segment::create_second(timeline, lsn) {
        log::debug!("could not allocate a WAL segment, so PostgreSQL creates it: {error}");
    }
    Ok(())
}

/// With an archive, a promotion waits for the WAL summarizer, which may sleep for 30 s.
pub(super) fn wake_summarizer() {
    let sleeps = pg_sys::WaitEventActivity::WAIT_EVENT_WAL_SUMMARIZER_WAL;
    for (process, _) in wait_events::of_auxiliary_processes().filter(|it| it.1 == sleeps) {
        // SAFETY: the latch stays in shared memory.
        unsafe { pg_sys::SetLatch(&raw mut (*process).procLatch) };
    }
}

/// Completes the history files of this primary's timeline. `archive`: also archives placeholders,
/// because a recovery looks for each timeline in the archive. Placeholders that an earlier primary
/// archived are left out: most archive commands refuse to replace a file, and then archive nothing
/// more.
pub(super) fn complete_history(archive: bool) {
    if facts::has_standby_signal() {
        fence::forget_standby();
    }
    let placeholders = match timelines::complete(facts::flushed().1) {
        Ok(placeholders) => placeholders,
        Err(error) => return log::warn!("could not complete the history files in pg_wal: {error}"),
    };
    if archive {
        placeholders.into_iter().for_each(|it| archive_once(&timeline_history::file_name(it)));
        archive_complete_segments();
    }
}

/// If a server crashes as it completes a segment, PostgreSQL archives that only when it is about to
/// be removed. Until then, which a slot may postpone for ever, the archive has a gap.
fn archive_complete_segments() {
    let ((lsn, timeline), bytes) = (facts::flushed(), wal_segment::bytes());
    let earlier = (0..lsn / bytes).rev().map(|number| wal_segment::path(timeline, number * bytes));
    for path in earlier.take_while(|path| path.exists()) {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if !superseded::is_withheld(&name) {
            archive_once(&name);
        }
    }
}

pub(super) fn archive_once(name: &str) {
    let name = CString::new(name).expect("digits and letters");
    // SAFETY: the name is only read; the main thread of a process with a PGPROC.
    unsafe {
        if !XLogArchiveIsReadyOrDone(name.as_ptr()) {
            XLogArchiveNotify(name.as_ptr());
        }
    }
}
