//! WAL that a lost primary has not archived. PostgreSQL marks all that a standby receives as
//! archived, so the archive would have a gap after the failover.
//!
//! 1. On a standby, ramd asks the primary for the first file that it has not archived, and records
//!    the name. Once such a file is too old for `wal_keep_size`, ramd keeps a copy.
//! 2. When a new timeline begins, each ramd copies the remaining files of the earlier ones.
//! 3. The ramd of the new primary archives its copies by [`super::deliver`]. The server's archiver
//!    never sees them, so a command that refuses to replace a file does not stop it.
//! 4. It publishes its [`Progress`]. The standbys keep their copies until then, because this
//!    primary may be lost, too. A former primary that returns learns which files it can drop.
//!
//! The segment in which a timeline ends is not among these files: a recovery reads the first
//! segment of the next timeline instead.

use std::collections::BTreeSet;

use super::Next;
use super::step::{Facts, Place, Step};
use crate::cluster::WalPosition;
use crate::repair::{Known, caught};
use crate::timeline_history::of_file_name;
use crate::wal_files::{is_in_history, last_lsn, segment_of};

/// Enough for 64 GB of WAL.
const ARCHIVED_MAX: usize = 4096;

/// What a primary has done with the files of earlier timelines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize), serde(default))]
pub struct Progress {
    /// The timeline of that primary.
    pub timeline: u32,
    /// The files that it has yet to archive.
    pub waiting: Vec<String>,
    /// The last files that it and its predecessors have archived, or found in the archive.
    pub archived: BTreeSet<String>,
}

/// The answer of a primary.
#[derive(Clone, Debug)]
pub struct Archiving {
    /// The timeline that it writes.
    pub timeline: u32,
    /// The first file that its archiver has not archived, or the segment that it writes.
    pub first: String,
    /// What it has published.
    pub progress: Progress,
}

impl Archiving {
    /// Whether a standby must keep its copy of this file.
    fn needs(&self, name: &String) -> bool {
        let is_inherited = *name < format!("{:08X}", self.timeline);
        let may_wait =
            self.progress.timeline != self.timeline || self.progress.waiting.contains(name);
        *name >= self.first || (is_inherited && may_wait)
    }
}

/// This server at the beginning of a pass.
#[derive(Clone, Debug)]
pub struct Wal {
    /// The end of what it has replayed or written.
    pub own: WalPosition,
    /// `wal_segment_size`
    pub segment_bytes: u64,
    /// The first file that its last primary may not have archived. Only a server that has followed
    /// a primary of its own cluster has it: after a restore or the promotion of a site, the server
    /// that has written the WAL may still be archiving it.
    pub first: Option<String>,
    /// The copies that ramd has.
    pub copies: Vec<String>,
    /// The progress that it has stored.
    pub progress: Progress,
}

/// What a primary remembers from pass to pass.
#[derive(Clone, Copy, Debug, Default)]
pub struct Memory {
    /// Until this time, the former primary may archive its files itself, as after a switchover.
    due_ns: u64,
    /// The successes and failures of the server's archiver after ramd's last failure.
    counts: Option<(u64, u64)>,
}

impl Wal {
    /// The history files and the complete segments in `pg_wal` that a recovery reads, oldest first.
    fn files(&self, facts: &mut Facts) -> Next<Vec<String>> {
        let mut names = facts.names.to(Step::List)??;
        names.retain(|name| is_read(name, self.segment_bytes, &self.own));
        Ok(names)
    }

    fn is_inherited(&self, name: &str) -> bool {
        *name < *format!("{:08X}", self.own.timeline)
            && is_read(name, self.segment_bytes, &self.own)
    }
}

/// The work on a standby.
pub fn follow(wal: &Wal, facts: &Facts) -> Next<()> {
    let (facts, Wal { own, segment_bytes, first, copies, .. }) = (&mut facts.clone(), wal);
    let replayed = format!("{:08X}{}", own.timeline, segment_of(own.lsn, *segment_bytes));
    if *first == Some(replayed) && copies.is_empty() {
        return Ok(());
    }
    let primary = facts.primaries.to(Step::AskPrimary)?.ok();
    let Some(primary) = primary.filter(|it| it.timeline == own.timeline) else { return Ok(()) };
    let mut names = wal.files(facts)?;
    let is_owed = |name: &String| first.as_ref().is_some_and(|first| name >= first);
    names.retain(|name| primary.needs(name) && (is_owed(name) || *name >= primary.first));
    if !names.is_empty() {
        // The other half is a margin for the time until the next pass.
        let safe_lsn = own.lsn.saturating_sub(facts.numbers.to(Step::KeepSize)?.unwrap_or(0) / 2);
        let is_old = |name: &str| last_lsn(name, *segment_bytes).is_some_and(|end| end < safe_lsn);
        names.retain(|name| wal.is_inherited(name) || is_old(name));
        facts.run(Step::Keep(Place::Inherited, names))?;
    }
    let needless = copies.iter().filter(|name| !primary.needs(name)).cloned();
    facts.run(Step::Forget(Place::Inherited, needless.collect()))?;
    if primary.progress != wal.progress {
        facts.run(Step::Store(primary.progress))?;
    }
    match first.as_ref() == Some(&primary.first) {
        true => Ok(()),
        false => facts.run(Step::SetFirst(Some(primary.first))),
    }
}

/// The work on the primary. A former primary gets `grace_ns` to archive its own files. Also returns
/// the memory for the next pass.
pub fn lead(
    wal: &Wal,
    mut memory: Memory,
    [now_ns, grace_ns]: [u64; 2],
    facts: &Facts,
) -> Next<(Memory, Known<()>)> {
    let facts = &mut facts.clone();
    if wal.first.is_none() && wal.copies.is_empty() {
        return Ok((memory, Ok(())));
    }
    if let Some(first) = &wal.first {
        let mut names = wal.files(facts)?;
        names.retain(|name| name >= first && wal.is_inherited(name));
        facts.run(Step::Keep(Place::Inherited, names))?;
        memory = Memory { due_ns: now_ns + grace_ns, counts: None };
    }
    let others = wal.copies.iter().filter(|name| !wal.is_inherited(name)).cloned();
    facts.run(Step::Forget(Place::Inherited, others.collect()))?;
    let mut progress = Progress { timeline: wal.own.timeline, ..wal.progress.clone() };
    let result = match now_ns >= memory.due_ns {
        true => caught(deliver(&mut memory, &mut progress.archived, facts))?,
        false => Ok(()),
    };
    while progress.archived.len() > ARCHIVED_MAX {
        progress.archived.pop_first();
    }
    progress.waiting = facts.names.to(Step::Waiting)??;
    let missing = |first| first_missing(first, &progress.waiting, wal.segment_bytes, &wal.own);
    let missing = wal.first.as_deref().and_then(missing);
    if progress != wal.progress {
        facts.run(Step::Store(progress))?;
    }
    facts.run(Step::SetFirst(None))?;
    if let Some(name) = missing {
        log::warn!("the archive may lack WAL from {name} on, which this server no longer has");
    }
    Ok((memory, result))
}

fn deliver(memory: &mut Memory, archived: &mut BTreeSet<String>, facts: &mut Facts) -> Next<()> {
    let counts = |facts: &mut Facts| -> Next<_> {
        Ok(facts.numbers.to(Step::Successes)?.ok().zip(facts.numbers.to(Step::Failures)?.ok()))
    };
    let takes_others = match memory.counts {
        Some((successes, failures)) => {
            counts(facts)?.is_some_and(|now| now.0 > successes && now.1 == failures)
        }
        None => false,
    };
    archived.extend(facts.names.to(Step::DeliverAll(takes_others))??);
    let result = facts.outcomes.to(Step::LastDelivery)?;
    memory.counts = if result.is_err() { counts(facts)? } else { None };
    Ok(result?)
}

/// Whether a recovery to `end` reads all of this file of an earlier or the same timeline.
fn is_read(name: &str, segment_bytes: u64, end: &WalPosition) -> bool {
    match of_file_name(name) {
        Some(timeline) => end.history.iter().any(|it| it.timeline == timeline),
        None => {
            is_in_history(name, segment_bytes, end)
                && last_lsn(name, segment_bytes).is_some_and(|last| last < end.lsn)
        }
    }
}

/// The first segment from `first` on that an earlier timeline has completed, and that has no copy.
fn first_missing(first: &str, copies: &[String], bytes: u64, own: &WalPosition) -> Option<String> {
    let ends = (last_lsn(first, bytes)?..own.fork()?.ends).step_by(bytes as usize);
    let name = |lsn| format!("{:08X}{}", own.timeline_at(lsn), segment_of(lsn, bytes));
    ends.map(name).find(|name| !copies.contains(name))
}

#[cfg(test)]
mod tests {
    use crate::cluster::Switch;

    use super::*;

    const MB: u64 = 1 << 20;

    fn segment(timeline: u32, number: u64) -> String {
        format!("{timeline:08X}{}", segment_of(number * MB, MB))
    }

    #[test]
    fn only_complete_files_of_the_history_are_passed_on() {
        let history =
            vec![Switch { timeline: 1, ends: 3 * MB + 8 }, Switch { timeline: 2, ends: 5 * MB }];
        let end = WalPosition { timeline: 4, lsn: 6 * MB + 8, history };
        for (name, expected) in [
            (segment(1, 2), true),
            (segment(1, 3), false),
            (segment(2, 3), true),
            (segment(2, 4), true),
            (segment(2, 5), false),
            (segment(4, 5), true),
            (segment(4, 6), false),
            ("00000002.history".to_owned(), true),
            ("00000003.history".to_owned(), false),
            (segment(1, 2) + ".partial", false),
        ] {
            assert_eq!(is_read(&name, MB, &end), expected, "{name}");
        }
    }

    #[test]
    fn a_gap_in_the_copies_is_found() {
        let history = vec![Switch { timeline: 1, ends: 4 * MB + 8 }];
        let own = WalPosition { timeline: 2, lsn: 5 * MB, history };
        for (first, missing) in [(2, Some(segment(1, 2))), (3, None), (4, None)] {
            assert_eq!(first_missing(&segment(1, first), &[segment(1, 3)], MB, &own), missing);
        }
    }

    #[test]
    fn a_standby_keeps_a_file_until_the_primary_has_archived_it() {
        // The timeline in the progress of the primary, the file, and whether it is kept.
        for (timeline, name, expected) in [
            (2, segment(2, 6), false),
            (2, segment(2, 7), true),
            (2, segment(1, 2), false),
            (2, segment(1, 3), true),
            (1, segment(1, 2), true),
            (1, segment(2, 6), false),
        ] {
            let progress =
                Progress { timeline, waiting: vec![segment(1, 3)], ..Progress::default() };
            let primary = Archiving { timeline: 2, first: segment(2, 7), progress };
            assert_eq!(primary.needs(&name), expected, "{timeline}, {name}");
        }
    }
}
