//! The WAL of this server that is not in the history of a primary. It spans several timelines if
//! the server was restored or promoted after the two had parted.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::Path;

use pgraft::cluster::{Switch, WalPosition};
use pgraft::repair::has_diverged;
use pgraft::wal_files::{first_lsn, history_of, is_segment_name, segment_start};

#[derive(Debug)]
pub struct LostWal {
    /// The LSN at which the WAL of this server and that of the primary diverge.
    pub fork_lsn: u64,
    /// The names of the segments from `fork_lsn` on that the server still has.
    pub segments: Vec<String>,
    /// The first LSN that can be read: `fork_lsn`, unless its segment was removed.
    pub start_lsn: u64,
    /// Whether no segment is missing.
    pub is_whole: bool,
}

impl LostWal {
    /// `None` if the histories are the same, or if no segment is left in `wal`.
    pub fn find(
        wal: &Path,
        own: &WalPosition,
        theirs: &WalPosition,
        segment_bytes: u64,
    ) -> Option<LostWal> {
        let fork_lsn = fork(own, theirs)?;
        let files = segments(wal, own, fork_lsn, segment_bytes);
        let start_lsn = fork_lsn.max(files.first()?.0);
        let has_gap = files.windows(2).any(|pair| pair[0].0 + segment_bytes != pair[1].0);
        let segments = files.into_iter().map(|(_, name)| name).collect();
        Some(LostWal { fork_lsn, segments, start_lsn, is_whole: start_lsn == fork_lsn && !has_gap })
    }
}

/// The beginning of the last timeline that a standby has followed after the position in its
/// `control` file, if that is not `theirs`. That file advances only when the standby writes pages.
pub fn later_timeline(data: &Path, control: &WalPosition, theirs: u32) -> Option<WalPosition> {
    let timelines = super::histories::received(data);
    let later = BTreeSet::from_iter(timelines.filter(|it| *it > control.timeline && *it != theirs));
    later.into_iter().rev().find_map(|timeline| {
        let history = history_of(data, timeline);
        let begin = WalPosition { timeline, lsn: history.last()?.ends, history };
        (!has_diverged(control, &begin)).then_some(begin)
    })
}

/// The segments from within `range` on that have no gap before its end, and the first LSN to read.
pub fn segments_around(
    wal: &Path,
    own: &WalPosition,
    range: Range<u64>,
    segment_bytes: u64,
) -> (Vec<String>, u64) {
    let files = segments(wal, own, range.start, segment_bytes);
    let mut runs = files.chunk_by(|one, next| one.0 + segment_bytes == next.0);
    let run =
        runs.find(|run| run[run.len() - 1].0 + segment_bytes >= range.end).unwrap_or_default();
    let first = run.first().map_or(0, |(start, _)| *start);
    (run.iter().map(|(_, name)| name.clone()).collect(), first.max(range.start))
}

/// The segments from the start of `removable` on, or `None` if one in that range is missing.
/// A server removes only WAL before its last checkpoint.
pub fn all_segments(
    wal: &Path,
    own: &WalPosition,
    removable: Range<u64>,
    segment_bytes: u64,
) -> Option<Vec<String>> {
    match segments_around(wal, own, removable.clone(), segment_bytes) {
        (segments, start) if start == removable.start && !segments.is_empty() => Some(segments),
        _ => removable.is_empty().then(Vec::new),
    }
}

/// The start LSN and name of each segment in the history `own` that ends after `from`, sorted.
fn segments(wal: &Path, own: &WalPosition, from: u64, segment_bytes: u64) -> Vec<(u64, String)> {
    // The first segment of a timeline has a copy of what precedes it in that segment.
    let timeline_of = |start: u64| {
        let earlier = own.history.iter().find(|switch| start + segment_bytes <= switch.ends);
        earlier.map_or(own.timeline, |switch| switch.timeline)
    };
    let files = fs::read_dir(wal).into_iter().flatten().flatten().filter_map(|file| {
        let name = file.file_name().into_string().ok().filter(|name| is_segment_name(name))?;
        let start = segment_start(&name[8..], segment_bytes)?;
        let is_wanted = start + segment_bytes > from
            && name.starts_with(&format!("{:08X}", timeline_of(start)));
        (is_wanted && first_lsn(&file.path()) == Some(start)).then_some((start, name))
    });
    let mut files = Vec::from_iter(files);
    files.sort();
    files
}

/// The LSN at which two timeline histories diverge; `None` if they do not, or if it is unknown.
pub fn fork(own: &WalPosition, theirs: &WalPosition) -> Option<u64> {
    // The history file of a timeline may be missing.
    if own.history.is_empty() {
        return theirs.history.iter().find(|it| it.timeline == own.timeline).map(|it| it.ends);
    }
    let timelines = |of: &WalPosition| {
        let last = Switch { timeline: of.timeline, ends: u64::MAX };
        Vec::from_iter(of.history.iter().copied().chain([last]))
    };
    let mut begins = 0;
    for (own, theirs) in timelines(own).into_iter().zip(timelines(theirs)) {
        if own.timeline != theirs.timeline {
            return Some(begins);
        } else if own.ends != theirs.ends {
            return Some(own.ends.min(theirs.ends));
        }
        begins = own.ends;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A timeline, and the ends of its ancestors.
    type History = (u32, &'static [(u32, u64)]);

    fn pg_wal() -> tempfile::TempDir {
        let wal = tempfile::tempdir().unwrap();
        // Segments have 100 bytes. The seventh one of timeline 1 is kept for reuse.
        let files = [(1, 3, 3), (1, 4, 4), (1, 5, 5), (1, 6, 6), (1, 7, 2), (3, 6, 6), (4, 8, 8)];
        for (timeline, number, begins) in files {
            let page = [[0; 8], (begins * 100_u64).to_ne_bytes()].concat();
            fs::write(wal.path().join(format!("{timeline:08X}{number:016X}")), page).unwrap();
        }
        wal
    }

    #[test]
    fn a_standby_may_be_on_a_later_timeline_than_its_control_file() {
        let data = tempfile::tempdir().unwrap();
        let wal = data.path().join("pg_wal");
        fs::rename(pg_wal(), &wal).unwrap();
        // It has no segment of timeline 5.
        for (timeline, fork) in [(3, 610), (4, 600), (5, 610)] {
            let line = format!("1\t0/{fork:X}\treason\n");
            fs::write(wal.join(format!("{timeline:08X}.history")), line).unwrap();
        }
        for (lsn, theirs, expected) in
            [(500, 9, Some(4)), (500, 4, Some(3)), (605, 9, Some(3)), (620, 9, None)]
        {
            let control = WalPosition { timeline: 1, lsn, history: Vec::new() };
            let found = later_timeline(data.path(), &control, theirs);
            assert_eq!(found.map(|it| it.timeline), expected, "{lsn} and {theirs}");
        }
    }

    #[test]
    fn removed_wal_differs_from_wal_that_was_never_written() {
        let history = vec![Switch { timeline: 1, ends: 800 }];
        let (wal, own) = (pg_wal(), WalPosition { timeline: 4, lsn: 0, history });
        for (fork, checkpoint, segments) in [
            (505, 300, Some(2)),
            (505, 650, Some(2)),
            (205, 650, None),
            (505, 850, None),
            (900, 850, Some(0)),
            (900, 950, None),
        ] {
            let found = all_segments(wal.path(), &own, fork..checkpoint, 100);
            assert_eq!(found.map(|it| it.len()), segments, "{fork} and {checkpoint}");
        }
    }

    #[test]
    fn the_segments_of_all_timelines_from_the_fork_on_are_lost() {
        let wal = pg_wal();
        // The own history and that of the primary; the timeline of each segment, the first LSN, and
        // whether that is all.
        let cases: [(History, History, _); 9] = [
            ((1, &[]), (2, &[(1, 505)]), Some(("11", 505, true))),
            ((1, &[]), (2, &[(1, 205)]), Some(("1111", 300, false))),
            ((1, &[]), (2, &[(1, 700)]), None),
            ((3, &[]), (2, &[(1, 505)]), None),
            ((3, &[(1, 610)]), (3, &[(1, 610)]), None),
            ((3, &[(1, 610)]), (2, &[(1, 610)]), Some(("3", 610, true))),
            ((3, &[(1, 610)]), (2, &[(1, 650)]), Some(("3", 610, true))),
            ((3, &[(1, 610)]), (2, &[(1, 405)]), Some(("113", 405, true))),
            ((4, &[(1, 800)]), (2, &[(1, 605)]), Some(("14", 605, false))),
        ];
        let position = |(timeline, history): History| {
            let history = history.iter().map(|&(timeline, ends)| Switch { timeline, ends });
            WalPosition { timeline, lsn: 0, history: history.collect() }
        };
        for (own, theirs, expected) in cases {
            let lost = LostWal::find(wal.path(), &position(own), &position(theirs), 100);
            let found = lost.map(|it| {
                let timelines = String::from_iter(it.segments.iter().map(|name| &name[7..8]));
                (timelines, it.start_lsn, it.is_whole)
            });
            let expected = expected.map(|(names, lsn, is_whole)| (names.to_owned(), lsn, is_whole));
            assert_eq!(found, expected, "{own:?} and {theirs:?}");
        }
    }
}
