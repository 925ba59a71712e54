//! Received WAL that ends with a segment, within a record.
//!
//! A primary that writes much and commits little flushes its WAL at the end of a segment. If it
//! crashes then, its standbys lack the rest of the last record, and the next timeline begins before
//! that record. The startup process of such a standby still requests only the next segment of the
//! new primary, which does not exist yet. Once that segment exists, the standby ends with a PANIC
//! (xlogrecovery.c: "there is no contrecord flag", then it opens a segment that it never received).
//!
//! If the standby already has a next segment that does not continue the record, the startup process
//! discards the record and requests WAL from the segment in which the record begins. So pgraft
//! creates such a segment.
//!
//! A standby can also get that part of the record later, from the next primary during its promotion
//! or from the archive. It then looks for the next segment only on the new timeline, so pgraft
//! creates it there.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use pgrx::pg_sys;

use super::{receiver, timelines, wal_segment};
use crate::cluster::Switch;
use crate::pg::facts;

/// Each segment begins with this header.
const HEADER_BYTES: usize = size_of::<pg_sys::XLogLongPageHeaderData>();

/// The end of the received WAL, where a next segment must end the last record.
#[derive(Clone, Copy, Debug)]
pub(in crate::pg) struct SegmentEnd {
    timeline: u32,
    lsn: u64,
    /// The timeline of the record, which is an earlier one if `timeline` was only requested.
    record_timeline: u32,
}

impl SegmentEnd {
    /// `None` if the received WAL ends elsewhere or is completely replayed, or if the next segment
    /// exists.
    pub(in crate::pg) fn find() -> Option<SegmentEnd> {
        SegmentEnd::at(facts::received()).filter(|end| !end.has_next())
    }

    /// The end at this received or requested position, even if the next segment exists.
    pub(in crate::pg) fn at((lsn, timeline): (u64, u32)) -> Option<SegmentEnd> {
        let (replayed, earlier) = facts::replayed();
        if lsn <= replayed || !lsn.is_multiple_of(wal_segment::bytes()) {
            return None;
        }
        let fork = Switch { timeline: earlier, ends: replayed };
        let is_at_fork = timelines::history(timeline).is_some_and(|it| it.contains(&fork));
        // If a primary refused to send WAL from there on, nothing was received.
        let mut possible = [timeline].into_iter().chain(is_at_fork.then_some(earlier));
        let record_timeline = possible.find(|it| wal_segment::path(*it, lsn - 1).exists())?;
        Some(SegmentEnd { timeline, lsn, record_timeline })
    }

    /// Whether the standby has nothing of the timeline that PostgreSQL reports as received.
    pub(in crate::pg) fn is_only_requested(self) -> bool {
        self.record_timeline != self.timeline
    }

    /// Whether the next segment exists. The header of a file that is kept for reuse has an older
    /// address.
    fn has_next(self) -> bool {
        wal_segment::address(&self.path(self.lsn)).is_ok_and(|address| address == self.lsn)
    }

    /// Creates a next segment that holds no WAL. The server must not receive WAL meanwhile: a WAL
    /// receiver writes to the same file.
    pub(in crate::pg) fn end_record(self) -> Result<(), String> {
        let path = self.path(self.lsn);
        let make = || -> io::Result<()> {
            let last = wal_segment::path(self.record_timeline, self.lsn - 1);
            let mut header = read_header(&File::open(last)?)?;
            header[2..4].copy_from_slice(&(pg_sys::XLP_LONG_HEADER as u16).to_ne_bytes());
            header[4..8].copy_from_slice(&self.timeline.to_ne_bytes());
            header[8..16].copy_from_slice(&self.lsn.to_ne_bytes());
            // xlp_rem_len: no record continues in this segment.
            header[16..20].fill(0);
            let mut options = OpenOptions::new();
            let file = options.write(true).create(true).truncate(false).open(&path)?;
            file.set_len(wal_segment::bytes())?;
            let mut page = vec![0; pg_sys::XLOG_BLCKSZ as usize];
            page[..HEADER_BYTES].copy_from_slice(&header);
            file.write_all_at(&page, 0)
        };
        let replayed = facts::replayed();
        make().map_err(|error| format!("could not write \"{}\": {error}", path.display()))?;
        if self.is_only_requested() {
            receiver::take_back_to(replayed);
        }
        Ok(())
    }

    fn path(self, lsn: u64) -> PathBuf {
        wal_segment::path(self.timeline, lsn)
    }
}

fn read_header(segment: &File) -> io::Result<[u8; HEADER_BYTES]> {
    let mut header = [0; HEADER_BYTES];
    segment.read_exact_at(&mut header, 0)?;
    Ok(header)
}
