//! Creates WAL segments before they are needed. PostgreSQL fills a new segment with zeros while
//! commits wait, unless it has an old one to recycle. All servers reach the end of a segment
//! together, so no quorum hides that time.
//!
//! A thread fills a file, and the worker's main thread gives it its name.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use pgrx::pg_sys;

use super::{receiver, wal_segment};
use crate::cluster::PgRole;
use crate::node::host::spawn;
use crate::pg::internals::numbers::CONTROL_FILE_LOCK;
use crate::pg::{facts, guc};
use crate::sys;

/// The interval of the checks while WAL is written.
const INTERVAL_NS: u64 = 20_000_000;
/// The segments for so much time at the present speed are created, but at most `AHEAD_MAX`.
const FORESIGHT_NS: u64 = 1_000_000_000;
const AHEAD_MAX: u64 = 4;
/// A disk with room for fewer segments is left to PostgreSQL.
const FREE_SEGMENTS_MIN: u64 = 16;
/// Each part is flushed, so that the flush of a commit does not wait for a whole segment.
const PART_BYTES: usize = 1 << 20;

/// The state of the worker's main thread.
#[derive(Default)]
pub(in crate::pg) struct Ahead {
    /// The time and the end of the WAL at the start of the present measurement.
    measured: (u64, u64),
    /// The WAL of the last `FORESIGHT_NS`.
    recent_bytes: u64,
    due_ns: u64,
    filling: Option<JoinHandle<io::Result<()>>>,
    is_filled: bool,
}

impl Ahead {
    pub(in crate::pg) fn due_ns(&self) -> Option<u64> {
        let is_busy = self.filling.is_some() || self.recent_bytes >= wal_segment::bytes() / 16;
        is_busy.then_some(self.due_ns)
    }

    pub(in crate::pg) fn run(&mut self) {
        let now_ns = sys::now_boottime_ns();
        if now_ns < self.due_ns {
            return;
        }
        self.due_ns = now_ns + INTERVAL_NS;
        if let Err(error) = self.step(now_ns) {
            log::debug!("could not create a WAL segment: {error}");
            // PostgreSQL reports a disk that fails.
            let _ = fs::remove_file(draft());
            (self.is_filled, self.due_ns) = (false, now_ns + 10 * FORESIGHT_NS);
        }
    }

    fn step(&mut self, now_ns: u64) -> io::Result<()> {
        if let Some(thread) = self.filling.take_if(|thread| thread.is_finished()) {
            thread.join().map_err(|_| io::Error::other("its thread has panicked"))??;
            self.is_filled = true;
        }
        match self.missing(now_ns).filter(|_| self.filling.is_none()) {
            None => {}
            Some(path) if self.is_filled => self.is_filled = !install(&path)?,
            Some(_) => {
                let (path, bytes) = (draft(), wal_segment::bytes());
                let name = "pgraft segment".to_owned();
                self.filling = Some(spawn::single(name, move || fill(&path, bytes))?);
            }
        }
        Ok(())
    }

    /// The first segment that the WAL is about to reach, and that does not exist.
    fn missing(&mut self, now_ns: u64) -> Option<PathBuf> {
        let (role, bytes) = (facts::role(), wal_segment::bytes());
        let is_growing = role == Some(PgRole::Primary) || role.is_some() && receiver::is_running();
        // SAFETY: settings, read by the main thread.
        if !is_growing || !unsafe { pg_sys::enableFsync && pg_sys::wal_init_zero } {
            (self.measured, self.recent_bytes) = ((0, 0), 0);
            return None;
        }
        let (lsn, timeline) = facts::end_of_wal(role);
        let (since_ns, from) = self.measured;
        let written = if from == 0 { 0 } else { lsn.saturating_sub(from) };
        self.recent_bytes = self.recent_bytes.max(written);
        if now_ns >= since_ns + FORESIGHT_NS {
            (self.measured, self.recent_bytes) = ((now_ns, lsn), written);
        }
        let reach = lsn + (bytes / 2 + self.recent_bytes).min(AHEAD_MAX * bytes);
        let mut paths =
            (lsn / bytes + 1..=reach / bytes).map(|it| wal_segment::path(timeline, it * bytes));
        paths.find(|path| !path.exists()).filter(|_| timeline != 0)
    }
}

/// PostgreSQL removes files with this prefix when it starts after a crash.
fn draft() -> PathBuf {
    guc::data_directory().join("pg_wal/xlogtemp.ahead")
}

fn fill(path: &Path, bytes: u64) -> io::Result<()> {
    // After a crash of the worker, the file may be a second name of a segment.
    let _ = fs::remove_file(path);
    let mut file = File::create_new(path)?;
    if sys::free_bytes(&file).is_some_and(|free| free < FREE_SEGMENTS_MIN * bytes) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let zeros = vec![0; PART_BYTES];
    for _ in 0..bytes / PART_BYTES as u64 {
        file.write_all(&zeros)?;
        file.sync_data()?;
    }
    Ok(())
}

/// Gives the draft the name of a segment, as `InstallXLogFileSegment` does (xlog.c). Without the
/// lock, the checkpointer could replace that file by a recycled one after WAL was written to it.
/// Returns false if the lock or the name is taken.
fn install(path: &Path) -> io::Result<bool> {
    // SAFETY: the main thread of a process with a PGPROC. Nothing raises an error before the
    // release.
    let linked = unsafe {
        let lock = &raw mut (*pg_sys::MainLWLockArray.add(CONTROL_FILE_LOCK as usize)).lock;
        if !pg_sys::LWLockConditionalAcquire(lock, pg_sys::LWLockMode::LW_EXCLUSIVE) {
            return Ok(false);
        }
        // Unlike a renamed file, a link never replaces another one.
        let linked = fs::hard_link(draft(), path);
        pg_sys::LWLockRelease(lock);
        linked
    };
    if linked.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AlreadyExists) {
        return Ok(false);
    }
    linked.and_then(|()| fs::remove_file(draft()))?;
    // PostgreSQL expects that the names of existing segments are durable.
    File::open(guc::data_directory().join("pg_wal"))?.sync_all().map(|()| true)
}
