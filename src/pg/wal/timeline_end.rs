//! Supplies the segment in which a timeline ends.
//!
//! After a rewind, with WAL from the archive, or after a promotion that has renamed the file for
//! the archive, a server may have that WAL only in the first segment of a later timeline. The
//! replay knows that, but other readers do not (tests/upstream):
//!
//! - A WAL sender reads the file of the very next timeline, so its standby never catches up.
//! - The record of a prepared transaction is not found, so the recovery can never end.
//! - The WAL summarizer fails for ever if the earlier file exists, but is incomplete. The server
//!   then keeps all WAL, and its promotion waits for the summaries.
//!
//! So pgraft creates the file that a standby would have received, before these readers need it.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use pgrx::pg_sys;

use super::{timelines, wal_segment};
use crate::cluster::Switch;
use crate::pg::facts;
use crate::wal_files::{is_complete, status_file};

/// Runs when a WAL sender starts. It needs the timelines that begin and end in the same segment.
pub(in crate::pg) fn for_sender() {
    let timeline = facts::timeline();
    let history = timelines::history(timeline).unwrap_or_default();
    for pair in history.windows(2) {
        let is_short = pair[0].ends / wal_segment::bytes() == pair[1].ends / wal_segment::bytes();
        if is_short && !wal_segment::path(pair[1].timeline, pair[1].ends).exists() {
            supply(pair[1], &history, timeline);
        }
    }
}

/// Runs in the worker, and acts once on each timeline.
pub(in crate::pg) fn for_summarizer() {
    thread_local!(static LAST: Cell<u32> = const { Cell::new(0) });
    let timeline = facts::timeline();
    if facts::setting_named(c"summarize_wal") == "on" && LAST.replace(timeline) != timeline {
        let history = timelines::history(timeline).unwrap_or_default();
        let ends = history.iter().filter(|it| wal_segment::path(it.timeline, it.ends).exists());
        ends.for_each(|end| supply(*end, &history, timeline));
    }
}

/// Runs in the postmaster before each recovery, and in the startup process after its replay.
/// Supplies the ends of the ancestors of `timeline`, from `first` on.
pub(in crate::pg) fn for_prepared_transactions(first: u32, timeline: u32) {
    // SAFETY: a setting that only a restart changes.
    if unsafe { pg_sys::max_prepared_xacts } > 0 {
        let history = timelines::history(timeline).unwrap_or_default();
        let ends = history.iter().filter(|it| it.timeline >= first);
        ends.for_each(|end| supply(*end, &history, timeline));
    }
}

/// Copies the WAL up to `end` from the last timeline in the history that has this segment.
fn supply(end: Switch, history: &[Switch], timeline: u32) {
    let later = history.iter().map(|it| it.timeline).chain([timeline]);
    let mut later = later.filter(|it| *it > end.timeline).map(|it| wal_segment::path(it, end.ends));
    let (own, bytes) = (wal_segment::path(end.timeline, end.ends), end.ends % wal_segment::bytes());
    let Some(source) = later.rfind(|it| it.exists()).filter(|_| bytes != 0) else { return };
    let result = match own.exists() {
        false => create(&own, &source, bytes),
        // A file that is being received may have less WAL than that of the former timeline.
        true if is_complete(&source) && !is_complete(&own) => fill(&own, &source, bytes),
        true => Ok(()),
    };
    if let Err(error) = result {
        pgrx::log!("pgraft: could not supply the end of timeline {}: {error}", end.timeline);
    }
}

fn fill(path: &Path, source: &Path, bytes: u64) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    io::copy(&mut File::open(source)?.take(bytes), &mut file)?;
    file.sync_data()
}

fn create(path: &Path, source: &Path, bytes: u64) -> io::Result<()> {
    // PostgreSQL removes files with this prefix after a crash.
    let new = path.with_file_name(format!("xlogtemp.pgraft.{}", std::process::id()));
    // PostgreSQL may use the file again for new WAL, and expects that it has its disk space.
    let result = File::create(&new)
        .and_then(|file| crate::sys::allocate(&file, wal_segment::bytes()))
        .and_then(|()| fill(&new, source, bytes))
        // The archive must not get an incomplete segment.
        .and_then(|()| File::create(status_file(path, "done")))
        .and_then(|_| fs::hard_link(&new, path));
    fs::remove_file(&new)?;
    // Another WAL sender may have been faster.
    result.or_else(|error| if path.exists() { Ok(()) } else { Err(error) })
}
