//! The WAL in `pg_wal` that a standby has not replayed.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::c_int;
use std::ops::Range;

use pgrx::pg_sys;

use super::wal_reader::Wal;
use super::{timelines, wal_segment};
use crate::cluster::PgRole;
use crate::pg::{facts, shared};

/// The timeline of each segment, by the position at which the segment begins.
type Segments = BTreeMap<u64, u32>;

/// The end of the last complete record, and its timeline. Reads only the last segments: a WAL
/// receiver syncs each one before it begins the next.
///
/// After a start, PostgreSQL reports only the WAL that it has replayed. The WAL that waits for a
/// delay may contain commits that no other standby has, so a failover must know of it.
pub(in crate::pg) fn end() -> Option<(u64, u32)> {
    let segments = unreplayed(&wal_segment::timelines());
    let wal = wal(&segments, u64::MAX);
    let lsn = segments.keys().rev().find_map(|begin| wal.end_after(*begin))?;
    let (_, timeline) = segments.range(..lsn).next_back()?;
    // A segment is missing for a moment while `restore_command` replaces it.
    let again = unreplayed(&wal_segment::timelines());
    (again.last_key_value() == segments.last_key_value()).then_some((lsn, *timeline))
}

/// A part of the WAL of a timeline and its ancestors.
pub(in crate::pg) fn of_timeline(timeline: u32, part: Range<u64>) -> Wal {
    let earlier = timelines::history(timeline).into_iter().flatten().map(|it| it.timeline);
    let all = earlier.chain([timeline]).collect();
    let segments = segments_from((part.start, 0), &all).take_while(|(begin, _)| *begin < part.end);
    wal(&segments.collect(), part.end)
}

fn has_segment(timeline: u32, begin: u64) -> bool {
    wal_segment::address(&wal_segment::path(timeline, begin)).is_ok_and(|at| at == begin)
}

/// Whether the record at the replayed position `lsn` is invalid, in WAL that goes on up to `end`.
pub(in crate::pg) fn is_damaged(lsn: u64, end: u64) -> bool {
    received(end).is_damaged_at(lsn)
}

/// The first damaged record in the unreplayed part of the segment that begins at `begin`.
pub(in crate::pg) fn damage_in_segment(begin: u64) -> Option<u64> {
    let (replayed, (end, _)) = (facts::replayed().0, facts::end_of_wal(Some(PgRole::Standby)));
    let (begin, end) = (begin.max(replayed), end.min(begin + wal_segment::bytes()));
    let wal = (begin < end).then(|| received(end))?;
    let valid = wal.end_after(begin).or((begin == replayed).then_some(begin))?;
    (valid < end && wal.is_damaged_at(valid)).then_some(valid)
}

/// Leaves out the files of other timelines, such as that of an interrupted promotion.
fn received(end: u64) -> Wal {
    let (_, last) = facts::end_of_wal(Some(PgRole::Standby));
    let earlier = timelines::history(last).into_iter().flatten().map(|switch| switch.timeline);
    wal(&unreplayed(&earlier.chain([facts::replayed().1, last]).collect()), end)
}

fn wal(segments: &Segments, end: u64) -> Wal {
    let file = |(begin, timeline): (&u64, &u32)| (*begin, wal_segment::path(*timeline, *begin));
    Wal::new(segments.iter().map(file).collect(), end)
}

/// Lets the replay after a crash go on to the present position without a delay, by advancing the
/// minimum recovery point. Otherwise a new or longer delay could stop it on an earlier timeline,
/// and a WAL sender sends nothing of a later timeline than that of the replay.
pub(in crate::pg) fn keep_replayed_timeline() {
    thread_local!(static KEPT: Cell<(u32, c_int)> = const { Cell::new((0, 0)) });
    // SAFETY: a setting that only this thread reloads.
    let ((lsn, timeline), delay_ms) =
        (facts::replayed(), unsafe { pg_sys::recovery_min_apply_delay });
    if KEPT.replace((timeline, delay_ms)) != (timeline, delay_ms) && delay_ms > 0 {
        // SAFETY: during recovery, this only updates `pg_control`, as before a page is written.
        unsafe { pg_sys::XLogFlush(lsn) };
    }
}

/// Advances the minimum recovery point to the last commits of a demoted site, once the replay has
/// stopped. Otherwise, the replay after a crash could skip them on the timeline of the other site.
pub(in crate::pg) fn keep_commits_of_site() {
    thread_local!(static LAST: Cell<u64> = const { Cell::new(0) });
    let (lsn, timeline) = facts::replayed();
    if LAST.replace(lsn) == lsn
        && let Some(site) = shared::get_or_raise().page().view().map(|view| view.site)
        && site.follows()
        && site.end.is_none_or(|end| (timeline, lsn) <= (end.timeline, end.ends))
    {
        // SAFETY: as in `keep_replayed_timeline`. It writes nothing if that point is reached.
        unsafe { pg_sys::XLogFlush(lsn) };
    }
}

fn unreplayed(timelines: &BTreeSet<u32>) -> Segments {
    segments_from(facts::replayed(), timelines).collect()
}

/// The segments from that of a position on. Like PostgreSQL, this takes each one from the latest of
/// these timelines that has it.
fn segments_from(
    (lsn, mut timeline): (u64, u32),
    timelines: &BTreeSet<u32>,
) -> impl Iterator<Item = (u64, u32)> {
    let bytes = wal_segment::bytes();
    let find = move |begin: u64| {
        timeline = *timelines.range(timeline..).rfind(|it| has_segment(**it, begin))?;
        Some((begin, timeline))
    };
    (lsn / bytes..).map(move |number| number * bytes).map_while(find)
}
