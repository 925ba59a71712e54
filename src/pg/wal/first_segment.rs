//! The first WAL segment of a timeline, which repeats the WAL of its parent up to the branch.
//!
//! A standby receives this segment from its beginning, into a file of zeros. PostgreSQL prefers
//! that file to the one of the parent. So if the transfer is interrupted, the next recovery or
//! promotion does not find WAL that the standby has already confirmed.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;

use super::{timelines, wal_segment};
use crate::cluster::Switch;
use crate::pg::facts;
use crate::sys;

const PAGE_BYTES: usize = pgrx::pg_sys::XLOG_BLCKSZ as usize;
/// The interval of the checks. A WAL receiver needs the segment soon after the history file.
const CHECK_NS: u64 = 1_000_000;
/// The checks end after this time. Beside a longer promotion, the saved time does not matter.
const AWAITED_NS_MAX: u64 = 2_000_000_000;

/// Allocates the segment before the WAL receiver creates it. The receiver would fill it with zeros
/// while the first commits of the new primary wait.
#[derive(Default)]
pub(in crate::pg) struct Awaited {
    timeline: u32,
    until_ns: u64,
}

impl Awaited {
    pub(in crate::pg) fn due_ns(&self) -> Option<u64> {
        let now_ns = sys::now_boottime_ns();
        (now_ns < self.until_ns).then_some(now_ns + CHECK_NS)
    }

    /// This standby is to follow `timeline`.
    pub(in crate::pg) fn run(&mut self, timeline: u32) {
        let now_ns = sys::now_boottime_ns();
        if std::mem::replace(&mut self.timeline, timeline) != timeline {
            self.until_ns = now_ns + AWAITED_NS_MAX;
        }
        if now_ns >= self.until_ns {
            return;
        }
        let (ends, replayed) = facts::replayed();
        let is_at_branch = || {
            let branch = Switch { timeline: replayed, ends };
            timelines::history(timeline).is_some_and(|it| it.last() == Some(&branch))
                && facts::end_of_wal(facts::role()) == (ends, replayed)
        };
        if replayed >= timeline {
            self.until_ns = 0;
        } else if is_at_branch() {
            self.until_ns = 0;
            // After a failure, the WAL receiver creates the file.
            let _ = wal_segment::allocate(&wal_segment::path(timeline, ends));
        }
    }
}

/// Completes the first segment of the latest timeline above `replayed` from that of its parent.
pub(in crate::pg) fn complete(replayed: u32) {
    let with_branch = |timeline: &u32| Some((*timeline, *timelines::history(*timeline)?.last()?));
    let latest = wal_segment::timelines().range(replayed + 1..).rev().find_map(with_branch);
    let Some((timeline, branch)) = latest else { return };
    let what = format!("the first WAL segment of timeline {timeline}");
    match fill_zeros(timeline, branch) {
        Ok(true) => pgrx::log!("pgraft: completed {what} from timeline {}", branch.timeline),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            pgrx::log!("pgraft: could not complete {what}: {error}");
        }
        _ => {}
    }
}

/// Returns whether anything was missing. A WAL receiver may write the same bytes meanwhile.
fn fill_zeros(timeline: u32, branch: Switch) -> io::Result<bool> {
    let parent = File::open(wal_segment::path(branch.timeline, branch.ends))?;
    let path = wal_segment::path(timeline, branch.ends);
    let first = File::options().read(true).write(true).open(path)?;
    let (end, mut is_changed) = (branch.ends % wal_segment::bytes(), false);
    for offset in (0..end).step_by(PAGE_BYTES) {
        let read = |file: &File| {
            let mut page = vec![0; PAGE_BYTES.min((end - offset) as usize)];
            file.read_exact_at(&mut page, offset).map(|()| page)
        };
        let (has, wanted) = (read(&first)?, read(&parent)?);
        if has == wanted {
            continue;
        }
        // The file of the parent is the incomplete one if the other came from an archive.
        if has.iter().zip(&wanted).any(|(has, wanted)| has != wanted && *has != 0) {
            break;
        }
        first.write_all_at(&wanted, offset)?;
        is_changed = true;
    }
    if is_changed {
        first.sync_data()?;
    }
    Ok(is_changed)
}
