//! WAL that a lost primary has not archived. PostgreSQL marks all that a standby receives as
//! archived, so the archive would have a gap after the failover.
//!
//! 1. On a standby, ramd asks the primary for the first file that it has not archived, and records
//!    the name. Once such a file is too old for `wal_keep_size`, ramd keeps a copy.
//! 2. When a new timeline begins, each ramd copies the remaining files of the earlier ones.
//! 3. The ramd of the new primary archives its copies as [`unarchived`] does. The server's archiver
//!    never sees them, so a command that refuses to replace a file does not stop it.
//! 4. It publishes its [`Progress`]. The standbys keep their copies until then, because this
//!    primary may be lost, too. A former primary that returns learns which files it can drop.
//!
//! The segment in which a timeline ends is not among these files: a recovery reads the first
//! segment of the next timeline instead.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Instant;

use pgraft::cluster::{Address, WalPosition};
use pgraft::timeline_history::of_file_name;
use pgraft::wal_files::{history_of, is_in_history, last_lsn, segment_of, used_segments};
use serde::{Deserialize, Serialize};

use super::unarchived::{self, forget, keep_file, statistics};
use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::base::files::{entries, read_json, read_text, remove, replace};
use crate::model::reporter::Disk;
use crate::observe::monitor::Monitor;
use crate::observe::snapshot::ServerInfo;
use crate::observe::sql::{Client, Target};
use crate::observe::unarchived::waiting;

/// The [`Progress`], in the data directory, where other nodes can read it by SQL.
const PROGRESS_FILE: &str = "pgraft.inherited_wal";
/// In the state directory of a standby, the name of the first file that may not be archived. Only
/// a server that has followed a primary of its own cluster has it. After a drill or a restore, the
/// server that has written the WAL may still be archiving it.
const FIRST_FILE: &str = "first_unarchived";
/// Enough for 64 GB of WAL.
const ARCHIVED_MAX: usize = 4096;
/// After a switchover, the former primary gets this many retry intervals to archive its own files.
const GRACE_INTERVALS: u32 = 5;

/// What a primary has done with the files of earlier timelines.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Progress {
    /// The timeline of that primary.
    timeline: u32,
    /// The files that it has yet to archive.
    waiting: Vec<String>,
    /// The last files that it and its predecessors have archived, or found in the archive.
    archived: BTreeSet<String>,
}

/// The answer of a primary.
#[derive(Debug)]
struct Archiving {
    timeline: u32,
    /// The first file that its archiver has not archived, or the segment that it writes.
    first: String,
    progress: Progress,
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

/// The state of the archiver thread for these files.
#[derive(Default)]
pub(super) struct Inherited {
    primary: Client,
    /// When the server has started, and whether it has `archive_mode = on`.
    archives: Option<(u64, bool)>,
    /// When this server became responsible for archiving the files.
    promoted: Option<Instant>,
    /// The successes and failures of the server's archiver after ramd's last failure.
    counts: Option<(u64, u64)>,
    is_short_of_space: bool,
}

impl Inherited {
    pub(super) fn run(&mut self, daemon: &Daemon, monitor: &Monitor) -> Result<()> {
        let snapshot = monitor.latest();
        let (Ok(page), Some(info)) = (&snapshot.page, &snapshot.server.info) else { return Ok(()) };
        if page.site.follows() {
            return remove(&daemon.settings.state.join(FIRST_FILE));
        }
        if daemon.activity().repair().is_some() || !self.archives(daemon, info) {
            return Ok(());
        }
        let history = history_of(&daemon.settings.data, info.timeline);
        // A standby may receive a timeline before it has replayed the earlier ones.
        if info.timeline > 1 && history.last().is_none_or(|fork| info.lsn < fork.ends) {
            return Ok(());
        }
        let own = WalPosition { timeline: info.timeline, lsn: info.lsn, history };
        let wal = Wal { daemon, own, segment_bytes: info.segment_bytes };
        match (info.in_recovery, page.primary_id == page.node_id) {
            (true, false) => self.keep(&wal, monitor),
            (false, true) if page.is_current() => self.archive(&wal),
            _ => Ok(()),
        }
    }

    /// With `always`, a standby archives all WAL itself. ramd cannot run an `archive_library`.
    fn archives(&mut self, daemon: &Daemon, info: &ServerInfo) -> bool {
        if self.archives.is_none_or(|(started, _)| started != info.started_unix_ms) {
            let sql = "current_setting('archive_mode') || current_setting('archive_library')";
            let mode = statistics(daemon, sql);
            self.archives = mode.map(|mode| (info.started_unix_ms, mode == "on"));
        }
        self.archives.is_some_and(|(_, archives)| archives)
    }

    /// The work on a standby.
    fn keep(&mut self, wal: &Wal, monitor: &Monitor) -> Result<()> {
        let Wal { daemon, own, segment_bytes } = wal;
        let (copies, path) = (directory(daemon), daemon.settings.state.join(FIRST_FILE));
        let known = read_text(&path)?;
        let replayed = format!("{:08X}{}", own.timeline, segment_of(own.lsn, *segment_bytes));
        if known.as_ref().is_some_and(|first| *first == replayed) && waiting(&copies)?.is_empty() {
            return Ok(());
        }
        let primary = ask(daemon, monitor, &self.primary);
        let Some(primary) = primary.filter(|it| it.timeline == own.timeline) else { return Ok(()) };
        let mut names = wal.files()?;
        let is_owed = |name: &String| known.as_ref().is_some_and(|first| name >= first);
        names.retain(|name| primary.needs(name) && (is_owed(name) || *name >= primary.first));
        if !names.is_empty() {
            let sql = "pg_size_bytes(current_setting('wal_keep_size'))";
            let kept = statistics(daemon, sql).and_then(|bytes| bytes.parse::<u64>().ok());
            // The other half is a margin for the time until the next check.
            let safe_lsn = own.lsn.saturating_sub(kept.unwrap_or(0) / 2);
            let is_old = |name| last_lsn(name, *segment_bytes).is_some_and(|end| end < safe_lsn);
            let old = names.iter().filter(|name| wal.is_inherited(name) || is_old(name));
            self.copy(wal, old)?;
        }
        let mut needless = waiting(&copies)?.into_iter().filter(|name| !primary.needs(name));
        needless.try_for_each(|name| forget(&copies, &name))?;
        store(daemon, &primary.progress)?;
        match known.as_ref() == Some(&primary.first) || daemon.is_exiting() {
            true => Ok(()),
            false => replace(&path, primary.first),
        }
    }

    /// Makes copies, as long as they take less space than they leave free.
    fn copy<'a>(&mut self, wal: &Wal, names: impl Iterator<Item = &'a String>) -> Result<()> {
        let (settings, copies) = (&wal.daemon.settings, directory(wal.daemon));
        let mut present = BTreeSet::from_iter(waiting(&copies)?);
        for name in names.take_while(|_| !wal.daemon.is_exiting()) {
            if !present.insert(name.clone()) {
                continue;
            }
            let bytes = present.len() as u64 * wal.segment_bytes;
            if Disk::of(&settings.state).is_some_and(|disk| disk.free_bytes < 2 * bytes) {
                if !std::mem::replace(&mut self.is_short_of_space, true) {
                    log::warn!("no space to keep unarchived WAL from {name} on in {copies:?}");
                }
                return Ok(());
            }
            keep_file(&settings.data.join("pg_wal"), &copies, name)?;
            self.is_short_of_space = false;
        }
        Ok(())
    }

    /// The work on the primary.
    fn archive(&mut self, wal: &Wal) -> Result<()> {
        let daemon = wal.daemon;
        let (copies, path) = (directory(daemon), daemon.settings.state.join(FIRST_FILE));
        let first = read_text(&path)?;
        if first.is_none() && waiting(&copies)?.is_empty() {
            return Ok(());
        }
        let mut progress = load(daemon);
        if let Some(first) = &first {
            let names = wal.files()?;
            self.copy(wal, names.iter().filter(|name| *name >= first && wal.is_inherited(name)))?;
            if let Some(name) =
                first_missing(first, &waiting(&copies)?, wal.segment_bytes, &wal.own)
            {
                log::warn!(
                    "the archive may lack WAL from {name} on, which this server no longer has"
                );
            }
            (self.promoted, self.counts) = (Some(Instant::now()), None);
        }
        let mut others = waiting(&copies)?.into_iter().filter(|name| !wal.is_inherited(name));
        others.try_for_each(|name| forget(&copies, &name))?;
        let grace = daemon.settings.retry_interval * GRACE_INTERVALS;
        let result = match self.promoted.is_none_or(|at| at.elapsed() >= grace) {
            true => self.deliver(daemon, &copies, &mut progress.archived),
            false => Ok(()),
        };
        while progress.archived.len() > ARCHIVED_MAX {
            progress.archived.pop_first();
        }
        (progress.timeline, progress.waiting) = (wal.own.timeline, waiting(&copies)?);
        store(daemon, &progress)?;
        // A copy that the exit of ramd has interrupted is repeated.
        result.and(if daemon.is_exiting() { Ok(()) } else { remove(&path) })
    }

    fn deliver(
        &mut self,
        daemon: &Daemon,
        copies: &Path,
        done: &mut BTreeSet<String>,
    ) -> Result<()> {
        let counts = || {
            let text = statistics(daemon, "archived_count || ' ' || failed_count")?;
            let (archived, failed) = text.split_once(' ')?;
            archived.parse().ok().zip(failed.parse().ok())
        };
        // If the archive has taken other files between two refusals, it has one of this name.
        // Without `restore_command`, nothing else shows that.
        let works = self.counts.is_some_and(|(archived, failed)| {
            counts().is_some_and(|now: (u64, u64)| now.0 > archived && now.1 == failed)
        });
        let mut refused = Vec::new();
        let before = waiting(copies)?;
        let result = unarchived::archive(daemon, copies, |name| {
            let is_taken = works && !unarchived::is_missing(daemon, name);
            refused.extend(is_taken.then(|| name.to_owned()));
            is_taken
        });
        let after = waiting(copies)?;
        done.extend(before.into_iter().filter(|it| !after.contains(it) && !refused.contains(it)));
        self.counts = result.is_err().then(counts).flatten();
        result
    }
}

/// The WAL of the local server.
struct Wal<'a> {
    daemon: &'a Daemon,
    /// The end of what it has replayed or written.
    own: WalPosition,
    segment_bytes: u64,
}

impl Wal<'_> {
    /// The history files and the complete segments in `pg_wal` that a recovery reads, oldest first.
    fn files(&self) -> Result<BTreeSet<String>> {
        let wal = self.daemon.settings.data.join("pg_wal");
        let names = entries(&wal)?.into_iter().filter_map(|it| it.file_name().into_string().ok());
        let histories = names.filter(|name| of_file_name(name).is_some());
        let all = used_segments(&wal).map(|(name, _)| name).chain(histories);
        Ok(all.filter(|name| is_read(name, self.segment_bytes, &self.own)).collect())
    }

    fn is_inherited(&self, name: &str) -> bool {
        *name < *format!("{:08X}", self.own.timeline)
            && is_read(name, self.segment_bytes, &self.own)
    }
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

/// The directory with the copies. It has the layout of `pg_wal`.
fn directory(daemon: &Daemon) -> PathBuf {
    daemon.settings.state.join("inherited")
}

/// A damaged file is replaced: it only spares other nodes some work.
fn load(daemon: &Daemon) -> Progress {
    read_json(&daemon.settings.data.join(PROGRESS_FILE)).unwrap_or_default()
}

fn store(daemon: &Daemon, progress: &Progress) -> Result<()> {
    if load(daemon) == *progress {
        return Ok(());
    }
    let json = serde_json::to_vec(progress).unwrap_or_default();
    replace(&daemon.settings.data.join(PROGRESS_FILE), json)
}

/// The files that later primaries have archived for this server.
pub(super) fn archived_by_successors(daemon: &Daemon, monitor: &Monitor) -> BTreeSet<String> {
    let progress = ask(daemon, monitor, &Client::default()).map(|primary| primary.progress);
    progress.unwrap_or_else(|| load(daemon)).archived
}

/// Asks the primary, if that is another server. The query fails on a standby.
fn ask(daemon: &Daemon, monitor: &Monitor, client: &Client) -> Option<Archiving> {
    // A segment that is completed between the first two statements has a mark by the second one.
    let sql = format!(
        "SELECT pg_walfile_name(pg_current_wal_flush_lsn()); \
         SELECT min(left(name, -6) COLLATE \"C\") FROM pg_ls_archive_statusdir() \
           WHERE name ~ '^([0-9A-F]{{24}}|[0-9A-F]{{8}}[.]history)[.]ready$'; \
         SELECT encode(pg_read_binary_file('{PROGRESS_FILE}', 0, 1000000, true), 'escape')"
    );
    let snapshot = monitor.latest();
    let page = snapshot.page.as_ref().ok().filter(|page| page.primary_id != page.node_id)?;
    let address = Address::parse(&page.member(page.primary_id)?.pg_address).ok()?;
    let rows = client.query(&Target::member(daemon, &address), &sql, daemon.settings.probe_timeout);
    let [current, ready, progress] = <[_; 3]>::try_from(rows.ok()?.concat()).ok()?;
    let current = current?;
    Some(Archiving {
        timeline: u32::from_str_radix(current.get(..8)?, 16).ok()?,
        first: ready.filter(|ready| *ready < current).unwrap_or(current),
        progress: progress.and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use pgraft::cluster::Switch;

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
