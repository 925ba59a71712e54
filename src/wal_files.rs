//! The files in `pg_wal`: names and pages of segments, and timeline histories.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::cluster::{Switch, WalPosition};
use crate::timeline_history::{self, HISTORY_BYTES_MAX};

/// The suffix in `archive_status` of a segment that a former primary has completed after the fork.
pub const WITHHELD: &str = ".withheld";

/// A WAL page begins with magic number, flags, timeline, and its LSN.
const PAGE_HEADER_BYTES: usize = 16;

/// Whether this is the name of a segment: 8 hexadecimal digits for the timeline, then 16.
pub fn is_segment_name(name: &str) -> bool {
    let is_hex = |b: u8| b.is_ascii_digit() || (b'A'..=b'F').contains(&b);
    name.len() == 24 && name.bytes().all(is_hex)
}

/// The timeline in the name of a segment.
pub fn timeline_of(name: &str) -> Option<u32> {
    u32::from_str_radix(is_segment_name(name).then(|| &name[..8])?, 16).ok()
}

/// The timelines of which this directory has segments.
pub fn timelines(wal: &Path) -> BTreeSet<u32> {
    let files = fs::read_dir(wal).into_iter().flatten().flatten();
    files.filter_map(|file| timeline_of(file.file_name().to_str()?)).collect()
}

/// The last 16 digits of the name of the segment that contains an LSN.
pub fn segment_of(lsn: u64, segment_bytes: u64) -> String {
    let number = (lsn & 0xffff_ffff) / segment_bytes.max(1);
    format!("{:08X}{number:08X}", lsn >> 32)
}

/// The LSN at which a segment begins, from the last 16 digits of its name.
pub fn segment_start(segment: &str, segment_bytes: u64) -> Option<u64> {
    let (high, low) = segment.split_at_checked(8)?;
    let number = u64::from_str_radix(low, 16).ok()?;
    Some(u64::from_str_radix(high, 16).ok()? << 32 | (number * segment_bytes))
}

/// The LSN in the first page of a segment file. It differs from the file's name if PostgreSQL has
/// renamed an old segment for later use.
pub fn first_lsn(path: &Path) -> Option<u64> {
    page_lsn(path, 0)
}

/// The LSN in the page at this offset of a segment file.
pub fn page_lsn(path: &Path, offset: u64) -> Option<u64> {
    let mut header = [0; PAGE_HEADER_BYTES];
    File::open(path).ok()?.read_exact_at(&mut header, offset).ok()?;
    header_lsn(&header)
}

/// The LSN in the header of a page.
pub fn header_lsn(page: &[u8]) -> Option<u64> {
    page.get(..PAGE_HEADER_BYTES)?.last_chunk().map(|lsn| u64::from_ne_bytes(*lsn))
}

/// The name and the first LSN of the last segment in this directory that is in use.
pub fn last_segment(wal: &Path) -> Option<(String, u64)> {
    used_segments(wal).max()
}

/// The name and the first LSN of each segment in this directory that is in use.
pub fn used_segments(wal: &Path) -> impl Iterator<Item = (String, u64)> {
    fs::read_dir(wal).into_iter().flatten().flatten().filter_map(|file| {
        let name = file.file_name().into_string().ok().filter(|name| is_segment_name(name))?;
        let start = segment_start(&name[8..], file.metadata().ok()?.len().max(1))?;
        (first_lsn(&file.path()) == Some(start)).then_some((name, start))
    })
}

/// The history of a timeline in a data directory; empty if it has none that can be read.
pub fn history_of(data: &Path, timeline: u32) -> Vec<Switch> {
    let text = read_history(&data.join("pg_wal").join(timeline_history::file_name(timeline)));
    text.ok().and_then(|text| timeline_history::parse(&text)).unwrap_or_default()
}

/// The text of a history file.
pub fn read_history(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(HISTORY_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > HISTORY_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    // The reasons in the file may have any encoding; the numbers are ASCII.
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The segments in this directory that are marked as [`WITHHELD`].
pub fn withheld(wal: &Path) -> Vec<String> {
    let marks = fs::read_dir(wal.join("archive_status")).into_iter().flatten().flatten();
    let name = |mark: fs::DirEntry| Some(mark.file_name().to_str()?.strip_suffix(WITHHELD)?.into());
    marks.filter_map(name).filter(|name: &String| is_segment_name(name)).collect()
}

/// The LSN of the last byte of a segment. `None` if `name` is not a segment name.
pub fn last_lsn(name: &str, segment_bytes: u64) -> Option<u64> {
    let number = is_segment_name(name).then(|| &name[8..])?;
    Some(segment_start(number, segment_bytes)? + (segment_bytes - 1))
}

/// Whether a recovery to the timeline of `target` reads this segment.
pub fn is_in_history(name: &str, segment_bytes: u64, target: &WalPosition) -> bool {
    let timeline = last_lsn(name, segment_bytes).map(|last| target.timeline_at(last));
    timeline.is_some_and(|timeline| name.starts_with(&format!("{timeline:08X}")))
}

/// Whether a segment was restored or received to its end, which gives it an archive status.
pub fn is_complete(path: &Path) -> bool {
    ["ready", "done"].iter().any(|status| status_file(path, status).exists())
}

/// The file in `archive_status` that gives a segment this status.
pub fn status_file(segment: &Path, status: &str) -> PathBuf {
    let name = segment.file_name().unwrap_or_default();
    segment.with_file_name("archive_status").join(name).with_extension(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    #[test]
    fn the_segment_in_which_a_timeline_ends_is_read_from_the_next_one() {
        for (ends, is_read) in [(3 * MB + 8, false), (4 * MB - 8, false), (4 * MB, true)] {
            let history = vec![Switch { timeline: 1, ends }];
            let target = WalPosition { timeline: 2, lsn: 0, history };
            assert_eq!(is_in_history("000000010000000000000003", MB, &target), is_read, "{ends}");
        }
    }

    #[test]
    fn segment_names_follow_the_segment_size() {
        assert_eq!(segment_of(0, 16 * MB), "0000000000000000");
        assert_eq!(segment_of(0x1_0200_0000, 16 * MB), "0000000100000002");
        assert_eq!(segment_of(0xffff_ffff, 16 * MB), "00000000000000FF");
        assert_eq!(segment_of(MB, MB), "0000000000000001");
        assert_eq!(segment_start("0000000100000002", 16 * MB), Some(0x1_0200_0000));
        assert_eq!(segment_start("short", 16 * MB), None);
    }
}
