//! Recognizes a server whose data directory was replaced by an older copy, such as a snapshot. A
//! primary would write other WAL at positions that its standbys and the archive already have, on
//! the same timeline. No rewind can undo that. A standby would lack commits that it has confirmed.

use std::fs;
use std::path::Path;

use crate::wal_files::{is_segment_name, page_lsn, segment_of};

/// The directory `pg_wal` of a server that does not run.
#[derive(Clone, Copy, Debug)]
pub struct WalFiles<'a> {
    /// Its path.
    pub directory: &'a Path,
    /// The size of a segment.
    pub segment_bytes: u64,
    /// The size of a page.
    pub page_bytes: u64,
    /// The LSN of the last checkpoint.
    pub checkpoint_lsn: u64,
}

impl WalFiles<'_> {
    /// Whether the files end before a position that the server has flushed earlier. Only whole
    /// pages count, because a crash may cut the last record.
    pub fn end_before(&self, timeline: u32, lsn: u64) -> bool {
        // After a switch, the rest of a segment has no pages.
        let back = if lsn.is_multiple_of(self.segment_bytes) { self.segment_bytes } else { 1 };
        // Without its checkpoint, the server does not start anyway.
        self.lack_page(timeline, lsn.saturating_sub(back))
            && self.has_page(&self.names(), self.checkpoint_lsn)
    }

    /// Whether the files lack the page with this position after the checkpoint.
    pub fn lack_page(&self, timeline: u32, lsn: u64) -> bool {
        let names = self.names();
        // A restore or a rewind leads to a later timeline, which may have less WAL on purpose.
        let is_restored = names.iter().any(|name| name[..8] > *format!("{timeline:08X}"));
        lsn > self.checkpoint_lsn && !is_restored && !self.has_page(&names, lsn)
    }

    fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.directory).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| is_segment_name(name)).collect()
    }

    /// The pages of a recycled segment have earlier LSNs.
    fn has_page(&self, names: &[String], lsn: u64) -> bool {
        let page = lsn - lsn % self.page_bytes;
        let (number, offset) = (segment_of(page, self.segment_bytes), page % self.segment_bytes);
        let mut segments = names.iter().filter(|name| name.ends_with(&number));
        segments.any(|name| page_lsn(&self.directory.join(name), offset) == Some(page))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_page_after_the_checkpoint_counts() {
        let dir = tempfile::tempdir().unwrap();
        // Segment 1 on timeline 2 has two new pages, and two from its former use.
        let pages = [64_u64, 80, 32, 48].map(|lsn| [[0; 8], lsn.to_ne_bytes()].concat());
        fs::write(dir.path().join("000000020000000000000001"), pages.concat()).unwrap();
        let directory = dir.path();
        let files = WalFiles { directory, segment_bytes: 64, page_bytes: 16, checkpoint_lsn: 70 };
        for (what, timeline, lsn, is_older) in [
            ("nothing is known", 0, 0, false),
            ("before the checkpoint", 2, 10, false),
            ("the end of the last page", 2, 96, false),
            ("a switch of the segment", 2, 128, false),
            ("before a restore", 1, 999, false),
            ("a recycled page", 2, 97, true),
            ("a missing segment", 3, 130, true),
        ] {
            assert_eq!(files.end_before(timeline, lsn), is_older, "{what}");
        }
        let backup = WalFiles { checkpoint_lsn: 10, ..files };
        assert!(backup.lack_page(2, 96) && !backup.end_before(2, 97), "a backup without its WAL");
    }
}
