//! Finds changes of pages that no WAL record names, and that a rewind or an incremental copy would
//! therefore miss (docs/decisions/repair.md).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft::lsn::Lsn;
use pgraft::repair::Primary;

use super::hint_bits::Fork;
use super::lost_wal::{self, all_segments};
use super::rollback::{differs_before_fork, ends_before_fork};
use super::server::Server;
use super::sql::{Target, query};
use super::waldump::{Record, fold};
use super::{control_data, primary};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};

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

/// Fails if the stopped server must be copied in order to follow `source`. Otherwise returns the
/// files to remove before the rewind: those of unlogged tables that were created after the fork.
/// The source may use their names for other tables.
pub fn check_rewind(daemon: &Daemon, server: &Server, source: &Primary) -> Result<Vec<PathBuf>> {
    let (own, theirs) = (control_data::read(server)?, primary::timeline(daemon, source)?);
    let (data, position) = (server.data(), own.position());
    let Some(fork_lsn) = lost_wal::fork(&position, &theirs) else { return Ok(Vec::new()) };
    if own.was_primary()
        && (ends_before_fork(data, &own, fork_lsn)
            || differs_before_fork(daemon, source, [&position, &theirs], fork_lsn)?)
    {
        return Err(Error::UnloggedChanges(
            "an older snapshot of this server has run as a primary",
        ));
    }
    let removable = fork_lsn..own.redo_lsn.0;
    let segments = all_segments(&data.join("pg_wal"), &position, removable, own.segment_bytes)
        .ok_or(Error::UnloggedChanges("a part of the lost WAL is no longer in pg_wal"))?;
    if segments.is_empty() {
        return Ok(Vec::new());
    }
    let kinds = ["Database", "Storage", "Transaction"];
    let undone = fold(daemon, server, (&segments, fork_lsn), &kinds, Undone::add)?;
    if undone.copies_database {
        return Err(Error::CopiedDatabase);
    }
    for (name, pages) in &undone.truncated {
        if has_empty_page(&data.join(name), *pages)? {
            return Err(Error::UnloggedChanges(EXTENDED_AGAIN));
        }
    }
    let fork = Fork::new(fork_lsn, &theirs);
    if (undone.has_outcome || fork.has_aborted) && fork.may_leave_hints(daemon, server, &own)? {
        return Err(Error::UnloggedChanges("pages may have the hint bits of a lost transaction"));
    }
    Ok(undone.unlogged.iter().flat_map(|name| files_of(&data.join(name))).collect())
}

/// What the WAL after the fork has done. A table is given by its first file.
#[derive(Default)]
struct Undone {
    copies_database: bool,
    /// A transaction was committed, or a prepared one was rolled back.
    has_outcome: bool,
    /// The truncated tables, with the number of pages that were left.
    truncated: BTreeMap<String, u64>,
    /// The new unlogged tables.
    unlogged: Vec<String>,
}

impl Undone {
    fn add(&mut self, record: Record) -> Option<()> {
        match record.operation {
            "CREATE_FILE_COPY" => self.copies_database = true,
            "COMMIT" | "COMMIT_PREPARED" | "ABORT_PREPARED" => self.has_outcome = true,
            // base/5/16384_init
            "CREATE" => self.unlogged.push(record.text.strip_suffix("_init")?.to_owned()),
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

/// The files of the table that begins with this one.
fn files_of(first: &Path) -> Vec<PathBuf> {
    let later = (1..).map(|number: u32| first.with_extension(number.to_string()));
    [first.to_owned()].into_iter().chain(later).take_while(|path| path.exists()).collect()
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
    for path in files_of(first) {
        if search(&path).map_err(Error::file("read", &path))? {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_pages_count_only_after_the_truncation() {
        let directory = tempfile::tempdir().unwrap();
        for (name, pages) in [("9", [1, 1]), ("9.1", [0, 1])] {
            std::fs::write(directory.path().join(name), pages.map(|it| [it; PAGE_BYTES]).concat())
                .unwrap();
        }
        let found = [0, 2, 3, 9].map(|at| has_empty_page(&directory.path().join("9"), at).unwrap());
        assert_eq!(found, [true, true, false, false]);
    }
}
