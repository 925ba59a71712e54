//! Whether a restored segment would replace valid WAL.
//!
//! PostgreSQL prefers the archive to `pg_wal`, and overwrites the file there. But the archived
//! segment may be damaged, or filled up with zeros by `pg_receivewal`, while the standby has
//! confirmed the commits in its own file. The layouts are those of access/xlog_internal.h and
//! access/xlogrecord.h.

use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use byteorder::{ByteOrder, NativeEndian};

use crate::cluster::Switch;
use crate::wal_files::{self, first_lsn, segment_of, segment_start};

/// The header of a page, and that of the first page of a segment.
const SHORT_HEADER_BYTES: u64 = 24;
const LONG_HEADER_BYTES: u64 = 40;
const XLP_FIRST_IS_CONTRECORD: u16 = 0x1;
const XLP_LONG_HEADER: u16 = 0x2;
const XLP_ALL_FLAGS: u16 = 0xf;
/// `XLogRecord`, whose last field is the checksum.
const RECORD_HEADER_BYTES: usize = 24;
const CHECKSUM_AT: usize = 20;
const ALIGNMENT: u64 = 8;

/// The values that the page headers of a server have in common.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WalFormat {
    /// `XLOG_PAGE_MAGIC`
    pub magic: u64,
    /// `wal_block_size`
    pub page_bytes: u64,
    /// `wal_segment_size`
    pub segment_bytes: u64,
    /// As in `pg_control`.
    pub system_identifier: u64,
}

impl WalFormat {
    pub(super) fn parse(text: &str) -> Option<WalFormat> {
        let numbers: Option<Vec<u64>> = text.split(',').map(|it| it.parse().ok()).collect();
        let [magic, page_bytes, segment_bytes, system_identifier] = numbers?.try_into().ok()?;
        let is_valid = [page_bytes, segment_bytes].iter().all(|it| it.is_power_of_two())
            && (2 * LONG_HEADER_BYTES..=segment_bytes).contains(&page_bytes)
            && segment_bytes <= 1 << 30;
        is_valid.then_some(WalFormat { magic, page_bytes, segment_bytes, system_identifier })
    }
}

impl fmt::Display for WalFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WalFormat { magic, page_bytes, segment_bytes, system_identifier } = self;
        write!(f, "{magic},{page_bytes},{segment_bytes},{system_identifier}")
    }
}

/// Whether the segment `name` in the directory `wal` has valid WAL that the file `restored` lacks.
pub(super) fn lacks_wal(restored: &Path, wal: &Path, name: &str, format: WalFormat) -> bool {
    let compare = || {
        let (timeline, bytes) = (wal_files::timeline_of(name)?, format.segment_bytes);
        let begin = segment_start(&name[8..], bytes)?;
        let (restored, own) = (File::open(restored).ok()?, File::open(wal.join(name)).ok()?);
        let differs_from = |lsn: u64| first_difference(&restored, Some(&own), lsn - begin, format);
        let mut reader = Reader { wal, timeline, own: begin, format, page: None };
        reader.load(begin)?;
        let offset = differs_from(begin)?;
        if first_difference(&restored, None, offset, format).is_none() {
            // The own file has all that the restored one has.
            return Some(true);
        }
        let first = reader.first_record(begin);
        if first.is_none_or(|first| begin + offset < first) {
            // The segment begins with the rest of an earlier record, or the headers differ.
            let earlier = reader.earlier_record(begin);
            if earlier.is_some_and(|earlier| reader.is_valid(earlier, begin + offset)) {
                return Some(true);
            } else if offset >= LONG_HEADER_BYTES {
                return Some(reader.is_valid(first?, begin + differs_from(first?)?));
            }
        }
        Some(reader.is_valid(first?, begin + offset))
    };
    compare().unwrap_or(false)
}

/// Whether the directory `wal` has a valid record of a timeline after the point where it ends.
pub(super) fn has_wal_after(wal: &Path, end: Switch, format: WalFormat) -> bool {
    let (timeline, bytes) = (end.timeline, format.segment_bytes);
    let (begin, next) = (end.ends - end.ends % bytes, end.ends - end.ends % bytes + bytes);
    let mut reader = Reader { wal, timeline, own: begin, format, page: None };
    first_lsn(&wal.join(format!("{timeline:08X}{}", segment_of(next, bytes)))) == Some(next)
        || reader.first_record(begin).is_some_and(|first| reader.is_valid(first, end.ends))
}

/// The first offset from `from` on at which the files differ. `None` stands for a file of zeros.
fn first_difference(a: &File, b: Option<&File>, from: u64, format: WalFormat) -> Option<u64> {
    const CHUNK_BYTES: usize = 1 << 16;
    let (mut of_a, mut of_b) = (vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]);
    for offset in (from..format.segment_bytes).step_by(CHUNK_BYTES) {
        let bytes = CHUNK_BYTES.min((format.segment_bytes - offset) as usize);
        let (of_a, of_b) = (&mut of_a[..bytes], &mut of_b[..bytes]);
        a.read_exact_at(of_a, offset).ok()?;
        b.map_or(Ok(()), |b| b.read_exact_at(of_b, offset)).ok()?;
        if of_a != of_b {
            return Some(offset + of_a.iter().zip(of_b).position(|(a, b)| a != b)? as u64);
        }
    }
    None
}

/// A page with a valid header.
struct Page {
    lsn: u64,
    bytes: Vec<u8>,
    header_bytes: u64,
    /// The length of the rest of the record that the page continues; otherwise 0.
    rest_bytes: u64,
}

/// Reads the records of one segment, and those that it shares with its neighbors.
struct Reader<'a> {
    wal: &'a Path,
    timeline: u32,
    /// The position at which the segment begins.
    own: u64,
    format: WalFormat,
    page: Option<Page>,
}

impl Reader<'_> {
    /// Whether all records from the one at `lsn` to the one with the byte at `target` are valid.
    fn is_valid(&mut self, mut lsn: u64, target: u64) -> bool {
        let mut previous = None;
        while let Some((begin, end)) = self.record(lsn, previous) {
            if end > target {
                return true;
            }
            (previous, lsn) = (Some(begin), end.next_multiple_of(ALIGNMENT));
        }
        false
    }

    /// The first record that begins in this segment.
    fn first_record(&mut self, segment: u64) -> Option<u64> {
        let page = self.load(segment)?;
        let (lsn, rest_bytes) = (segment + page.header_bytes, page.rest_bytes);
        let end = self.read(lsn, rest_bytes, |_| ())?.next_multiple_of(ALIGNMENT);
        (end < segment + self.format.segment_bytes).then_some(end)
    }

    /// The first record of the last earlier segment in which one begins.
    fn earlier_record(&mut self, mut segment: u64) -> Option<u64> {
        while self.load(segment)?.rest_bytes != 0 {
            segment = segment.checked_sub(self.format.segment_bytes)?;
            if let Some(first) = self.first_record(segment) {
                return Some(first);
            }
        }
        None
    }

    /// The beginning and the end of the record at `lsn`, if it is valid.
    fn record(&mut self, lsn: u64, previous: Option<u64>) -> Option<(u64, u64)> {
        let page = self.load(lsn)?;
        let begin = lsn.max(page.lsn + page.header_bytes);
        let length = NativeEndian::read_u32(&page.bytes[(begin - page.lsn) as usize..]);
        if (length as usize) < RECORD_HEADER_BYTES || (lsn == page.lsn && page.rest_bytes != 0) {
            return None;
        }
        let (mut header, mut checksum) = (Vec::with_capacity(RECORD_HEADER_BYTES), 0);
        let end = self.read(begin, length.into(), |part| {
            let (of_header, data) =
                part.split_at(part.len().min(RECORD_HEADER_BYTES - header.len()));
            header.extend_from_slice(of_header);
            checksum = crc32c::crc32c_append(checksum, data);
        })?;
        // A file that is used again has older records after the end of its WAL.
        let link = NativeEndian::read_u64(&header[8..]);
        let is_valid = previous.map_or(link < begin, |it| it == link)
            && crc32c::crc32c_append(checksum, &header[..CHECKSUM_AT])
                == NativeEndian::read_u32(&header[CHECKSUM_AT..]);
        is_valid.then_some((begin, end))
    }

    /// Passes the last `bytes` of a record to `take`, from `lsn` on. Returns the end of the record.
    fn read(&mut self, mut lsn: u64, mut bytes: u64, mut take: impl FnMut(&[u8])) -> Option<u64> {
        while bytes > 0 {
            let page = self.load(lsn)?;
            if lsn == page.lsn {
                lsn += (page.rest_bytes == bytes).then_some(page.header_bytes)?;
            }
            let rest = &page.bytes[(lsn - page.lsn) as usize..];
            let length = bytes.min(rest.len() as u64);
            take(&rest[..length as usize]);
            (lsn, bytes) = (lsn + length, bytes - length);
        }
        Some(lsn)
    }

    /// The page with this position.
    fn load(&mut self, lsn: u64) -> Option<&Page> {
        let lsn = lsn - lsn % self.format.page_bytes;
        if self.page.as_ref().is_none_or(|page| page.lsn != lsn) {
            self.page = self.read_page(lsn);
        }
        self.page.as_ref()
    }

    fn read_page(&self, lsn: u64) -> Option<Page> {
        let WalFormat { magic, page_bytes, segment_bytes, system_identifier } = self.format;
        let offset = lsn % segment_bytes;
        let path = |it: u32| self.wal.join(format!("{it:08X}{}", segment_of(lsn, segment_bytes)));
        let has_segment = |it: &u32| first_lsn(&path(*it)) == Some(lsn - offset);
        // A neighbor may belong to the timeline before or after this one.
        let timeline = match lsn - offset == self.own || has_segment(&self.timeline) {
            true => self.timeline,
            false => (wal_files::timelines(self.wal).into_iter().filter(has_segment))
                .min_by_key(|it| it.abs_diff(self.timeline))?,
        };
        let mut bytes = vec![0; page_bytes as usize];
        File::open(path(timeline)).ok()?.read_exact_at(&mut bytes, offset).ok()?;
        let number = |at: usize, length| NativeEndian::read_uint(&bytes[at..], length);
        let (flags, rest_bytes) = (number(2, 2) as u16, number(16, 4));
        let is_valid = (number(0, 2), number(8, 8)) == (magic, lsn)
            && (1..=timeline.into()).contains(&number(4, 4))
            && flags & !XLP_ALL_FLAGS == 0
            && (flags & XLP_FIRST_IS_CONTRECORD != 0) == (rest_bytes != 0)
            && (flags & XLP_LONG_HEADER != 0) == (offset == 0)
            && (offset != 0
                || [number(24, 8), number(32, 4), number(36, 4)]
                    == [system_identifier, segment_bytes, page_bytes]);
        let header_bytes = if offset == 0 { LONG_HEADER_BYTES } else { SHORT_HEADER_BYTES };
        is_valid.then_some(Page { lsn, bytes, header_bytes, rest_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: usize = 128;
    const SEGMENT: usize = 512;
    const FORMAT: WalFormat = WalFormat {
        magic: 7,
        page_bytes: PAGE as _,
        segment_bytes: SEGMENT as _,
        system_identifier: 9,
    };

    /// WAL from position 0 on, with records of these lengths.
    fn wal(lengths: &[usize]) -> Vec<u8> {
        let (mut wal, mut previous) = (Vec::new(), 0);
        let begin_page = |wal: &mut Vec<u8>, rest: usize| {
            let (lsn, is_long) = (wal.len() as u64, wal.len().is_multiple_of(SEGMENT));
            if wal.len().is_multiple_of(PAGE) {
                let flags = u16::from(rest != 0) | u16::from(is_long) << 1;
                wal.extend([7, flags].map(u16::to_ne_bytes).concat());
                wal.extend([&1_u32.to_ne_bytes()[..], &lsn.to_ne_bytes()].concat());
                wal.extend([rest as u32, 0].map(u32::to_ne_bytes).concat());
                let sizes = [SEGMENT as u32, PAGE as u32].map(u32::to_ne_bytes).concat();
                wal.extend([&9_u64.to_ne_bytes()[..], &sizes].concat().iter().filter(|_| is_long));
            }
        };
        for &length in lengths {
            begin_page(&mut wal, 0);
            let mut record = vec![0x33; length];
            NativeEndian::write_u32(&mut record, length as u32);
            NativeEndian::write_u64(&mut record[8..], previous);
            let checksum = crc32c::crc32c(&[&record[24..], &record[..20]].concat());
            NativeEndian::write_u32(&mut record[20..], checksum);
            previous = wal.len() as u64;
            for (done, byte) in record.into_iter().enumerate() {
                begin_page(&mut wal, length - done);
                wal.push(byte);
            }
            wal.resize(wal.len().next_multiple_of(8), 0);
        }
        wal
    }

    /// Compares the second segments. `pg_wal` has the segments of `own` from `first` on.
    fn keeps(own: &[u8], first: usize, restored: &[u8]) -> bool {
        let dir = tempfile::tempdir().unwrap();
        let name = |n: usize| format!("0000000100000000{n:08X}");
        let write = |name: &str, wal: &[u8], n: usize| {
            let bytes = wal.iter().copied().chain(std::iter::repeat(0));
            let segment = Vec::from_iter(bytes.skip(n * SEGMENT).take(SEGMENT));
            std::fs::write(dir.path().join(name), segment).unwrap();
        };
        (first..4).for_each(|n| write(&name(n), own, n));
        write("restored", restored, 1);
        lacks_wal(&dir.path().join("restored"), dir.path(), &name(1), FORMAT)
    }

    fn damaged(wal: &[u8], at: usize) -> Vec<u8> {
        let mut wal = wal.to_vec();
        wal[at] ^= 0x50;
        wal
    }

    #[test]
    fn each_byte_comes_from_the_intact_copy() {
        // Records span both ends of the segment. In the second case, one spans all of it.
        for lengths in [&[200, 240, 40, 104, 32, 400, 40][..], &[200, 1000, 40]] {
            let wal = wal(lengths);
            assert!(!keeps(&wal, 0, &wal));
            // PostgreSQL does not read the padding of a page header.
            for at in (SEGMENT..2 * SEGMENT).filter(|at| !(20..24).contains(&(at % PAGE))) {
                assert!(keeps(&wal, 0, &damaged(&wal, at)), "archive damaged at {at}");
                assert!(!keeps(&damaged(&wal, at), 0, &wal), "pg_wal damaged at {at}");
            }
        }
    }

    #[test]
    fn wal_after_a_fork_is_noticed_unless_it_is_incomplete() {
        let has_more = |own: &[u8], ends: usize| {
            let dir = tempfile::tempdir().unwrap();
            for (n, segment) in own.chunks(SEGMENT).enumerate() {
                let segment = [segment, &vec![0; SEGMENT - segment.len()]].concat();
                std::fs::write(dir.path().join(format!("0000000100000000{n:08X}")), segment)
                    .unwrap();
            }
            has_wal_after(dir.path(), Switch { timeline: 1, ends: ends as u64 }, FORMAT)
        };
        let lengths = [200, 240, 40, 104, 32, 400, 40];
        for count in 1..lengths.len() {
            let (shared, more) = (wal(&lengths[..count]), wal(&lengths[..=count]));
            assert!(!has_more(&shared, shared.len()), "{count} records");
            assert!(has_more(&more, shared.len()), "one more than {count} records");
        }
        assert!(!has_more(&wal(&[200, 104])[..300], wal(&[200]).len()));
    }

    #[test]
    fn the_copy_with_more_wal_is_used() {
        let wal = wal(&[200, 240, 40, 104, 32, 400, 40]);
        for end in (SEGMENT..2 * SEGMENT).step_by(8) {
            assert!(keeps(&wal, 0, &wal[..end]), "the archive ends at {end}");
            assert!(!keeps(&wal[..end], 0, &wal), "pg_wal ends at {end}");
        }
    }

    #[test]
    fn records_are_kept_although_the_segment_before_them_is_gone() {
        let wal = wal(&[200, 240, 40, 104]);
        let (in_rest, in_last) = (SEGMENT + 44, wal.len() - 1);
        assert!(!keeps(&wal, 1, &damaged(&wal, in_rest)), "that record is replayed");
        assert!(keeps(&wal, 1, &damaged(&damaged(&wal, in_rest), in_last)));
        assert!(keeps(&wal, 1, &damaged(&wal, SEGMENT)), "the header");
    }
}
