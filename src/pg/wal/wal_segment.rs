//! The files of WAL segments.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use pgrx::pg_sys;

use crate::pg::{facts, guc};
use crate::sys;
use crate::wal_files::{self, segment_of};

/// The length of a segment.
pub(in crate::pg) fn bytes() -> u64 {
    // SAFETY: read from the control file before the first fork, changed by none.
    unsafe { pg_sys::wal_segment_size as u64 }
}

fn folder() -> PathBuf {
    guc::data_directory().join("pg_wal")
}

/// The segment of this timeline that holds this position.
pub(in crate::pg) fn path(timeline: u32, lsn: u64) -> PathBuf {
    folder().join(format!("{timeline:08X}{}", segment_of(lsn, bytes())))
}

/// The timelines of which there are segments.
pub(in crate::pg) fn timelines() -> BTreeSet<u32> {
    wal_files::timelines(&folder())
}

/// Whether the two segments that a promotion may create do not fit.
pub(in crate::pg) fn lacks_space() -> bool {
    let free = File::open(folder()).ok().and_then(|folder| sys::free_bytes(&folder));
    free.is_some_and(|free| free < 2 * bytes())
}

/// The beginning of the WAL that a segment contains. A file that is kept for reuse has older WAL.
pub(in crate::pg) fn address(path: &Path) -> io::Result<u64> {
    // XLogPageHeaderData.xlp_pageaddr
    let mut address = [0; 8];
    File::open(path)?.read_exact_at(&mut address, 8)?;
    Ok(u64::from_ne_bytes(address))
}

/// Renames the files that this standby keeps for reuse, so that they serve the next `timeline`.
///
/// Otherwise the startup process removes them before the server accepts writes, and syncs the
/// directory for each (xlog.c: `RemoveNonParentXlogFiles`). They may fill `max_wal_size`.
pub(in crate::pg) fn hand_over(timeline: u32) -> io::Result<()> {
    // More WAL may still arrive.
    let first = || facts::end_of_wal(facts::role()).0 / bytes() + 3;
    let (current, begin) = (facts::end_of_wal(facts::role()).1, first());
    let is_unused = |lsn: &u64| address(&path(current, *lsn)).is_ok_and(|it| it < *lsn);
    let unused = Vec::from_iter((begin..).map(|number| number * bytes()).take_while(is_unused));
    for &lsn in unused.iter().rev().take_while(|lsn| **lsn / bytes() >= first()) {
        fs::rename(path(current, lsn), path(timeline, lsn))?;
    }
    // PostgreSQL expects that the names of existing segments are durable.
    if unused.is_empty() { Ok(()) } else { File::open(folder())?.sync_all() }
}

/// Creates the segment that follows the first one of a new timeline, which begins at `lsn`.
///
/// If a timeline begins in the last quarter of a segment, the startup process creates the next one
/// before the server accepts writes (xlog.c: `PreallocXlogFiles`). It writes a whole segment of
/// zeros to disk, unless the file exists. To allocate the file takes only a moment.
pub(in crate::pg) fn create_second(timeline: u32, lsn: u64) -> io::Result<()> {
    if lsn % bytes() < bytes() / 4 * 3 {
        return Ok(());
    }
    allocate(&path(timeline, lsn + bytes()))
}

/// Creates a segment of zeros without writing them.
pub(super) fn allocate(path: &Path) -> io::Result<()> {
    // PostgreSQL removes files with this prefix when it starts.
    let new = folder().join("xlogtemp.pgraft");
    let file = File::create(&new)?;
    let allocated = sys::allocate(&file, bytes());
    // Unlike a renamed file, a link never replaces the file that PostgreSQL has created.
    let linked = allocated.and_then(|()| fs::hard_link(&new, path));
    fs::remove_file(&new)?;
    linked?;
    // PostgreSQL expects that the names of existing segments are durable.
    file.sync_all()?;
    File::open(folder())?.sync_all()
}
