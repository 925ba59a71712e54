//! Finds changes of pages that no WAL record names, and that a rewind or an incremental copy would
//! therefore miss (docs/decisions/repair.md).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

use pgraft::lsn::Lsn;
use pgraft::repair::Primary;

use super::lost_wal::LostWal;
use super::server::Server;
use super::sql::{Target, query};
use super::waldump::{Record, fold};
use super::{control_data, primary};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::if_exists;

const PAGE_BYTES: usize = 8192;
const EXTENDED_AGAIN: &str = "a table was truncated and extended again";
/// The summaries have a row for each changed page.
const SUMMARIES_TIMEOUT: Duration = Duration::from_secs(600);

/// Fails if an incremental backup of `source` may lack pages that have changed `since` its base.
pub fn check_incremental(daemon: &Daemon, source: &Primary, since: Lsn) -> Result<()> {
    // A table that was truncated to nothing is sent whole.
    let sql = format!(
        "SELECT relfilenode FROM pg_control_init(), pg_control_system(), \
             pg_available_wal_summaries(), pg_wal_summary_contents(tli, start_lsn, end_lsn) \
         WHERE end_lsn > '{since}' AND is_limit_block AND relforknumber = 0 AND relblocknumber > 0 \
         AND relblocknumber % blocks_per_segment * database_block_size < (pg_stat_file(concat( \
             CASE reltablespace WHEN 1663 THEN 'base/' || reldatabase WHEN 1664 THEN 'global' \
             ELSE format('pg_tblspc/%s/PG_%s_%s/%s', reltablespace, \
                 current_setting('server_version_num')::int / 10000, catalog_version_no, \
                 reldatabase) END, \
             '/', relfilenode, '.' || nullif(relblocknumber / blocks_per_segment, 0)), true)).size \
         LIMIT 1"
    );
    let tables = query(&Target::member(daemon, &source.address), &sql, SUMMARIES_TIMEOUT);
    match tables.map_err(Error::query(source))?.is_empty() {
        true => Ok(()),
        false => Err(Error::UnusableCopy(EXTENDED_AGAIN)),
    }
}

/// Fails if the stopped server must be copied in order to follow `source`.
pub fn check_rewind(daemon: &Daemon, server: &Server, source: &Primary) -> Result<()> {
    let (own, theirs) = (control_data::read(server)?, primary::timeline(daemon, source)?);
    let (wal, position) = (server.data().join("pg_wal"), own.position());
    let Some(lost) = LostWal::find(&wal, &position, &theirs, own.segment_bytes) else {
        return Ok(());
    };
    let kinds = ["Database", "Storage", "Transaction"];
    let undone = fold(daemon, server, (&lost.segments, lost.start_lsn), &kinds, Undone::add)?;
    if undone.copies_database {
        return Err(Error::CopiedDatabase);
    }
    for (name, pages) in &undone.truncated {
        if has_empty_page(&server.data().join(name), *pages)? {
            return Err(Error::UnloggedChanges(EXTENDED_AGAIN));
        }
    }

    let (fork, before) = (lost.fork_lsn, lost.fork_lsn.saturating_sub(1));
    // The timeline that this server has written up to the fork.
    let written = Some(position.timeline)
        .filter(|timeline| own.was_primary() && position.timeline_at(before) == *timeline);
    // Only a prepared transaction can be older than that timeline.
    let ended = [undone.oldest_prepared, undone.oldest_commit.filter(|_| written.is_none())];
    // A promotion has aborted all transactions here, while they went on in the other history.
    let has_aborted = theirs.timeline_at(fork) == theirs.timeline_at(before);
    if ended == [None; 2] && !has_aborted {
        return Ok(());
    }
    let from = if own.checkpoint_lsn.0 < fork { own.redo_lsn.0 } else { 0 };
    let (segments, start) = lost.preceding(&wal, &position, from, own.segment_bytes);
    let add = move |common: &mut Common, record: Record| {
        Some(record).filter(|it| it.lsn < fork).and_then(|it| common.add(it))
    };
    let common =
        fold(daemon, server, (&segments, start), &["XLOG", "Standby", "Transaction"], add)?;
    let aborted = common.running.into_iter().filter(|id| has_aborted && !is_prepared(server, *id));
    let mut doubtful = ended.into_iter().flatten().chain(aborted);
    let is_wrong = match common.checkpoint {
        Some((timeline, _)) if Some(timeline) == written => false,
        Some((_, next_id)) => doubtful.any(|id| precedes(id, next_id)),
        None => written.is_none(),
    };
    match is_wrong {
        true => Err(Error::UnloggedChanges("rows may have the hint bits of a lost outcome")),
        false => Ok(()),
    }
}

/// What the WAL after the fork has done.
#[derive(Default)]
struct Undone {
    copies_database: bool,
    /// The files of truncated tables, with the number of pages that were left.
    truncated: BTreeMap<String, u64>,
    /// The oldest transaction that was committed without being prepared.
    oldest_commit: Option<u32>,
    /// The oldest prepared transaction that was committed or rolled back.
    oldest_prepared: Option<u32>,
}

impl Undone {
    fn add(&mut self, record: Record) -> Option<()> {
        let older = |known: Option<u32>| {
            known.filter(|id| precedes(*id, record.transaction)).or(Some(record.transaction))
        };
        match record.operation {
            "CREATE_FILE_COPY" => self.copies_database = true,
            "COMMIT" => self.oldest_commit = older(self.oldest_commit),
            "COMMIT_PREPARED" | "ABORT_PREPARED" => {
                self.oldest_prepared = older(self.oldest_prepared)
            }
            // base/5/16384 to 1 blocks flags 7
            "TRUNCATE" => {
                let (name, rest) = record.text.split_once(" to ")?;
                let pages = rest.split(' ').next()?.parse().ok()?;
                let least = self.truncated.entry(name.to_owned()).or_insert(pages);
                *least = pages.min(*least);
            }
            _ => {}
        }
        Some(())
    }
}

/// The state at the end of the WAL that both servers have.
#[derive(Default)]
struct Common {
    /// The timeline and the next transaction ID of the last checkpoint.
    checkpoint: Option<(u32, u32)>,
    /// The transactions in the last list of running ones that have not ended.
    running: BTreeSet<u32>,
    /// A transaction is still listed while its commit waits for a standby.
    ended: BTreeSet<u32>,
}

impl Common {
    fn add(&mut self, record: Record) -> Option<()> {
        let field = |name| record.text.split_once(name)?.1.split(';').next();
        match record.operation {
            "RUNNING_XACTS" => {
                let ids = field(" xacts:").unwrap_or_default().split(' ');
                let ids = ids.filter_map(|id| id.parse().ok());
                (self.ended, self.running) = ids.partition(|id| self.ended.contains(id));
            }
            "COMMIT" | "ABORT" | "COMMIT_PREPARED" | "ABORT_PREPARED" => {
                self.running.remove(&record.transaction);
                self.ended.insert(record.transaction);
            }
            "CHECKPOINT_ONLINE" | "CHECKPOINT_SHUTDOWN" => {
                let next_id = field("; xid ")?.split_once(':')?.1;
                self.checkpoint = field("; tli ")?.parse().ok().zip(next_id.parse().ok());
            }
            _ => {}
        }
        Some(())
    }
}

/// Compares transaction IDs, which wrap around.
fn precedes(id: u32, other: u32) -> bool {
    id.wrapping_sub(other).cast_signed() < 0
}

fn is_prepared(server: &Server, id: u32) -> bool {
    let mut files = fs::read_dir(server.data().join("pg_twophase")).into_iter().flatten().flatten();
    files.any(|file| file.file_name().to_string_lossy().ends_with(&format!("{id:08X}")))
}

/// Whether the table that begins with this file has a page of zeros after its first `pages`.
fn has_empty_page(first: &Path, pages: u64) -> Result<bool> {
    let (mut skipped, mut page) = (pages * PAGE_BYTES as u64, [0; PAGE_BYTES]);
    let mut search = |path: &Path| -> io::Result<bool> {
        let mut file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let start = file.seek(SeekFrom::Start(skipped.min(bytes)))?;
        skipped -= start;
        for _ in 0..(bytes - start) / PAGE_BYTES as u64 {
            file.read_exact(&mut page)?;
            if page == [0; PAGE_BYTES] {
                return Ok(true);
            }
        }
        Ok(false)
    };
    let later = (1..).map(|number: u32| first.with_extension(number.to_string()));
    for path in [first.to_owned()].into_iter().chain(later) {
        match if_exists("read", &path, search(&path))? {
            Some(true) => return Ok(true),
            Some(false) => {}
            None => break,
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_that_waits_for_a_standby_is_not_running() {
        let mut common = Common::default();
        for (transaction, operation, text) in [
            (7, "COMMIT", ""),
            (0, "RUNNING_XACTS", "nextXid 11; 3 xacts: 7 8 9; 1 subxacts: 10"),
            (0, "CHECKPOINT_ONLINE", "redo 0/1; tli 3; prev tli 2; xid 1:11; oldest xid 4 in DB 1"),
            (9, "ABORT", ""),
        ] {
            common.add(Record { lsn: 0, transaction, operation, text });
        }
        assert_eq!((common.checkpoint, common.running), (Some((3, 11)), [8].into()));
    }

    #[test]
    fn empty_pages_count_only_after_the_truncation() {
        let directory = tempfile::tempdir().unwrap();
        for (name, pages) in [("9", [1, 1]), ("9.1", [0, 1])] {
            fs::write(directory.path().join(name), pages.map(|it| [it; PAGE_BYTES]).concat())
                .unwrap();
        }
        let found = [0, 2, 3, 9].map(|at| has_empty_page(&directory.path().join("9"), at).unwrap());
        assert_eq!(found, [true, true, false, false]);
    }
}
