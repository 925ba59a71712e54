//! Recognizes a stopped primary whose machine was rolled back to a snapshot, by comparing its WAL
//! with that of the archive and of its successor. [`pgraft::older_copy`] says why that matters.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;

use pgraft::cluster::WalPosition;
use pgraft::older_copy::WalFiles;
use pgraft::repair::{Control, Primary};
use pgraft::text::hex;
use pgraft::wal_files::{first_lsn, header_lsn, last_segment, segment_of};
use ring::digest::{SHA256, digest};

use super::server::Server;
use super::{archive, primary};
use crate::base::daemon::Daemon;
use crate::base::error::Result;

const PAGE_BYTES: usize = 8192;
/// The record of a checkpoint, with the header of a segment.
const CHECKPOINT_BYTES_MAX: u64 = 200;
const COMPARED_BYTES_MAX: u64 = 16 << 20;

/// Whether the archived WAL continues past the end of this server's WAL, on the same timeline.
pub fn is_behind_archive(daemon: &Daemon, server: &Server, own: &Control) -> bool {
    let wal = server.data().join("pg_wal");
    let Some((name, start)) = last_segment(&wal) else { return false };
    let read = |it: &Path| compare(File::open(wal.join(&name)).ok()?, File::open(it).ok()?, start);
    match archive::examine(daemon, server, &name, read) {
        Some(Archived::Longer) => true,
        Some(Archived::Equal) => {
            let next = start + own.segment_bytes;
            let name = format!("{}{}", &name[..8], segment_of(next, own.segment_bytes));
            archive::examine(daemon, server, &name, first_lsn) == Some(next)
        }
        None => false,
    }
}

#[derive(PartialEq, Eq, Debug)]
enum Archived {
    Equal,
    Longer,
}

/// Compares two files of the segment that begins at `lsn`. `None` if `archived` has less or other
/// WAL.
fn compare(mut own: impl Read, mut archived: impl Read, mut lsn: u64) -> Option<Archived> {
    loop {
        let (own, archived) = (next_page(&mut own, lsn)?, next_page(&mut archived, lsn)?);
        if own != archived {
            return archived.starts_with(&own).then_some(Archived::Longer);
        } else if own.is_empty() {
            return Some(Archived::Equal);
        }
        lsn += PAGE_BYTES as u64;
    }
}

/// The used part of the page at `lsn`; empty at the end of the file, and if the page is recycled.
fn next_page(file: impl Read, lsn: u64) -> Option<Vec<u8>> {
    let mut page = Vec::with_capacity(PAGE_BYTES);
    file.take(PAGE_BYTES as u64).read_to_end(&mut page).ok()?;
    Some(if header_lsn(&page) == Some(lsn) { without_padding(page) } else { Vec::new() })
}

fn without_padding(mut wal: Vec<u8>) -> Vec<u8> {
    wal.truncate(wal.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
    wal
}

/// Whether a former primary has less WAL than it has sent to its successor.
pub fn ends_before_fork(data: &Path, own: &Control, fork_lsn: u64) -> bool {
    let files = WalFiles {
        directory: &data.join("pg_wal"),
        segment_bytes: own.segment_bytes,
        page_bytes: PAGE_BYTES as u64,
        checkpoint_lsn: own.checkpoint_lsn.0,
    };
    match own.needs_crash_recovery() {
        true => own.segment_bytes != 0 && files.end_before(own.timeline, fork_lsn),
        false => files.checkpoint_lsn + CHECKPOINT_BYTES_MAX < fork_lsn,
    }
}

/// Whether it has other WAL than `source` just before the fork, if both still have that segment.
/// `pg_rewind` compares only the numbers of the timelines and where they end.
pub fn differs_before_fork(
    daemon: &Daemon,
    source: &Primary,
    [own, theirs]: [&WalPosition; 2],
    fork_lsn: u64,
) -> Result<bool> {
    let (last, bytes) = (fork_lsn.saturating_sub(1), source.segment_bytes.max(1));
    // The first segment of a timeline has a copy of what precedes it in that segment.
    let path = |of: &WalPosition| {
        format!("pg_wal/{:08X}{}", of.timeline_at(last | (bytes - 1)), segment_of(last, bytes))
    };
    let end = last % bytes + 1;
    let offset = end.saturating_sub(COMPARED_BYTES_MAX);
    let (file, mut wal) = (daemon.settings.data.join(path(own)), vec![0; (end - offset) as usize]);
    // A standby may still be receiving its file.
    if source.is_standby
        || File::open(file).and_then(|it| it.read_exact_at(&mut wal, offset)).is_err()
    {
        return Ok(false);
    }
    // The source may have been promoted before it had received the padding after a switch.
    let wal = without_padding(wal);
    let hash = hex(digest(&SHA256, &wal).as_ref());
    let sql = format!(
        "SELECT encode(sha256(pg_read_binary_file('{}', {offset}, {}, true)), 'hex') <> '{hash}'",
        path(theirs),
        wal.len()
    );
    Ok(primary::value(daemon, source, &sql)? == "t")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_archived_segment_that_continues_the_own_one_is_longer() {
        // Each word is a page. One with `~` is recycled.
        let segment = |pages: &str| {
            Vec::from_iter(pages.split(' ').zip(1..).flat_map(|(text, number): (_, u64)| {
                let lsn = if text.starts_with('~') { 0 } else { number * PAGE_BYTES as u64 };
                let mut page = [&[1; 8], &lsn.to_ne_bytes(), text.as_bytes()].concat();
                page.resize(PAGE_BYTES, 0);
                page
            }))
        };
        for (own, archived, expected) in [
            ("ab cd", "ab cd", Some(Archived::Equal)),
            ("ab ~x", "ab ~y", Some(Archived::Equal)),
            ("ab c", "ab cd", Some(Archived::Longer)),
            ("ab ~x", "ab cd", Some(Archived::Longer)),
            ("ab cd", "ab c", None),
            ("ab cd", "ab", None),
            ("ab c", "xy cd", None),
        ] {
            let found = compare(&segment(own)[..], &segment(archived)[..], PAGE_BYTES as u64);
            assert_eq!(found, expected, "{own}, {archived}");
        }
    }
}
