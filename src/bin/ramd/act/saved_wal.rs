//! Saves the WAL of transactions that the cluster has lost, before this server is rewound or
//! replaced. `saved_wal/<time>-node<id>-<timeline>-<LSN>/` in the state directory has the segments
//! from the fork of the timelines on, and a summary. The directory gets this name when it is
//! complete.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft::cluster::{Switch, WalPosition};
use pgraft::lsn::Lsn;
use pgraft::repair::{Primary, has_diverged};
use serde::Serialize;

use crate::base::clock::{iso8601, unix_ms};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result, SqlError};
use crate::base::files::{remove_tree, rename, replace};
use crate::observe::server::Server;
use crate::observe::sql::{Row, Target, first_value, query};
use crate::observe::wal::{first_lsn, history_of, is_segment_name, segment_of, segment_start};
use crate::observe::waldump::{Committed, Relation, committed, copies_database};
use crate::observe::{control_data, primary};

const DIRECTORY: &str = "saved_wal";
const SUMMARY: &str = "summary.json";
/// The name of a directory that is not complete yet.
const NEW: &str = "new";
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The content of `summary.json`.
#[derive(Serialize)]
struct Summary<'a> {
    node_id: u32,
    timeline: u32,
    /// Where the timeline of the cluster leaves that of this server.
    fork_lsn: String,
    /// Empty if unknown.
    last_commit_lsn: &'a str,
    transactions: u64,
    /// The tables that these transactions changed, as `database: schema.table`.
    tables: &'a [String],
    segments: &'a [String],
    /// How many further segments are not saved because of the limits.
    segments_omitted: usize,
    /// Why the summary may be incomplete; empty if it is complete.
    error: &'a str,
}

/// The WAL of this server after the fork.
struct LostWal {
    fork_lsn: u64,
    /// The names of the segments that the server still has.
    segments: Vec<String>,
    /// The fork, or the beginning of these segments if that is later.
    start_lsn: u64,
}

/// What has become of the lost transactions.
pub enum Saved {
    NothingLost,
    /// An earlier attempt of the repair has saved them, or their WAL cannot be found.
    NothingNew,
    /// With a description.
    Now(String),
}

/// Saves the transactions that are lost when this server, which is stopped, follows `primary`.
pub fn save(daemon: &Daemon, server: &Server, primary: &Primary) -> Result<Saved> {
    let settings = &daemon.settings;
    let control = control_data::read(server)?;
    let timeline = control.position().timeline;
    let wal = settings.data.join("pg_wal");
    let theirs = related_timeline(daemon, primary, &control.position())?;
    let Some(lost) = LostWal::find(&wal, timeline, primary, &theirs.history) else {
        return Ok(if has_diverged(&control.position(), &theirs) {
            Saved::NothingNew
        } else {
            Saved::NothingLost
        });
    };
    let (found, result) = committed(daemon, server, &wal, &lost.segments, lost.start_lsn);
    if result.is_ok() && found.transactions == 0 {
        // The first segments after the fork may be removed.
        if lost.start_lsn > lost.fork_lsn {
            return Ok(Saved::NothingNew);
        }
        log::info!("node {} has all transactions of this server", primary.id);
        return Ok(Saved::NothingLost);
    }
    let error = result.err().map_or(String::new(), |error| error.to_string());
    let tables = table_names(daemon, primary, &found);
    let transactions = match error.is_empty() {
        true if tables.is_empty() => format!("{} transactions", found.transactions),
        true => format!("{} transactions in {}", found.transactions, tables.join(", ")),
        false => format!("at least {} transactions ({error})", found.transactions),
    };
    let stat = nix::sys::statvfs::statvfs(&settings.state);
    let stat = stat.map_err(|error| Error::file("access", &settings.state)(error.into()))?;
    let free = stat.blocks_available() * stat.fragment_size();
    // At most half of the free space is used.
    let count = (settings.saved_wal_bytes.min(free / 2) / primary.segment_bytes) as usize;
    let count = count.min(lost.segments.len());
    if count == 0 {
        return Err(Error::NoSpaceForWal { transactions });
    }
    let summary = Summary {
        node_id: daemon.pgraft.node_id.get(),
        timeline,
        fork_lsn: Lsn(lost.fork_lsn).to_string(),
        last_commit_lsn: &found.last_lsn,
        transactions: found.transactions,
        tables: &tables,
        segments: &lost.segments[..count],
        segments_omitted: lost.segments.len() - count,
        error: &error,
    };
    let Some(directory) = copy(daemon, &wal, &summary)? else { return Ok(Saved::NothingNew) };
    let limits = (settings.saved_wal_bytes, settings.saved_wal_count);
    remove_oldest(&settings.state.join(DIRECTORY), limits)?;
    let omitted = match summary.segments_omitted {
        0 => String::new(),
        count => format!(" (without the last {count} segments, which exceed the limit)"),
    };
    Ok(Saved::Now(format!("{transactions}; WAL saved in \"{}\"{omitted}", directory.display())))
}

/// Answers [`pgraft::repair::Question::HasLaterCommits`]. Fails if that is unknown.
pub fn has_later_commits(daemon: &Daemon, server: &Server, primary: &Primary) -> Result<bool> {
    let (own, wal) = (control_data::read(server)?.position(), server.data().join("pg_wal"));
    let theirs = related_timeline(daemon, primary, &own)?;
    let Some(lost) = LostWal::find(&wal, own.timeline, primary, &theirs.history) else {
        return Ok(has_diverged(&own, &theirs));
    };
    let (found, result) = committed(daemon, server, &wal, &lost.segments, lost.start_lsn);
    // The generation of a forced promotion is its time.
    let promoted_at = daemon.state.get().site.generation.cast_signed();
    // The commits may also be in segments that are removed, or on an earlier timeline.
    let is_whole = lost.start_lsn == lost.fork_lsn
        && theirs.history.iter().any(|switch| switch.timeline == own.timeline);
    match found.last_time {
        Some(time) if time.as_millisecond() > promoted_at => Ok(true),
        Some(_) => result.map(|()| false),
        None => result.map(|()| found.transactions > 0 || !is_whole),
    }
}

/// Fails if the lost WAL has copied the files of a database. `pg_rewind` undoes only the changes of
/// pages that WAL names, and these may now be in another place.
pub fn check_rewind(daemon: &Daemon, server: &Server, primary: &Primary) -> Result<()> {
    let (own, wal) = (control_data::read(server)?.position(), server.data().join("pg_wal"));
    let theirs = related_timeline(daemon, primary, &own)?;
    match LostWal::find(&wal, own.timeline, primary, &theirs.history) {
        Some(lost) if copies_database(daemon, server, &wal, &lost.segments, lost.start_lsn)? => {
            Err(Error::CopiedDatabase)
        }
        _ => Ok(()),
    }
}

/// The timeline of the primary. It has no history if a timeline there only shares the number of
/// this server's.
fn related_timeline(daemon: &Daemon, primary: &Primary, own: &WalPosition) -> Result<WalPosition> {
    let mut theirs = primary::timeline(daemon, primary)?;
    if !theirs.passes_through(own) {
        theirs.history.clear();
    }
    Ok(theirs)
}

impl LostWal {
    fn find(wal: &Path, timeline: u32, primary: &Primary, history: &[Switch]) -> Option<LostWal> {
        if timeline == primary.timeline {
            return None;
        }
        // If the primary does not know the timeline, all of it is lost.
        let begin = || Some(history_of(wal.parent()?, timeline).last()?.ends);
        let fork_lsn = history.iter().find(|switch| switch.timeline == timeline);
        let fork_lsn = fork_lsn.map(|switch| switch.ends).or_else(begin)?;
        let bytes = primary.segment_bytes;
        let start = |name: &str| segment_start(&name[8..], bytes);
        let first = format!("{timeline:08X}{}", segment_of(fork_lsn, bytes));
        let names = fs::read_dir(wal).ok()?.flatten().map(|entry| entry.file_name().into_string());
        let mut segments: Vec<String> = names
            .flatten()
            .filter(|name| is_segment_name(name) && name[..8] == first[..8] && *name >= first)
            .filter(|name| first_lsn(&wal.join(name)) == start(name))
            .collect();
        segments.sort();
        let start_lsn = fork_lsn.max(start(segments.first()?)?);
        Some(LostWal { fork_lsn, segments, start_lsn })
    }
}

/// Copies the segments and returns their directory, or `None` if they were copied before.
fn copy(daemon: &Daemon, wal: &Path, summary: &Summary) -> Result<Option<PathBuf>> {
    let directory = daemon.settings.state.join(DIRECTORY);
    fs::create_dir_all(&directory).map_err(Error::file("create", &directory))?;
    let text = serde_json::to_string_pretty(summary).expect("strings and numbers are valid JSON");
    let text = text + "\n";
    let lsn = summary.fork_lsn.replace('/', "_");
    let fork = format!("-node{}-{}-{lsn}", summary.node_id, summary.timeline);
    let is_same_fork = |path: &PathBuf| path.to_string_lossy().ends_with(&fork);
    let previous = saved(&directory).into_iter().find(is_same_fork);
    if let Some(previous) = &previous
        && fs::read_to_string(previous.join(SUMMARY)).is_ok_and(|previous| previous == text)
    {
        return Ok(None);
    }
    // Left by an interrupted attempt.
    let new = directory.join(NEW);
    remove_tree(&new)?;
    fs::create_dir(&new).map_err(Error::file("create", &new))?;
    let copied = summary.segments.iter().try_for_each(|name| {
        if daemon.is_exiting() {
            return Err(Error::Exiting);
        }
        let target = new.join(name);
        fs::copy(wal.join(name), &target)
            .and_then(|_| File::open(&target)?.sync_all())
            .map_err(Error::file("write", &target))
    });
    if let Err(error) = copied.and_then(|()| replace(&new.join(SUMMARY), &text)) {
        remove_tree(&new)?;
        return Err(error);
    }
    let time = iso8601(unix_ms()).replace(['-', ':'], "");
    let path = directory.join(format!("{time}{fork}"));
    rename(&new, &path)?;
    previous.map_or(Ok(()), |previous| remove_tree(&previous))?;
    Ok(Some(path))
}

/// The complete directories, oldest first.
fn saved(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut all: Vec<PathBuf> = entries.filter(|path| !path.ends_with(NEW)).collect();
    all.sort();
    all
}

/// Removes the oldest directories until the rest is within the limits. The newest always stays.
fn remove_oldest(directory: &Path, (bytes_max, count_max): (u64, usize)) -> Result<()> {
    let size = |path: &PathBuf| -> u64 {
        let entries = fs::read_dir(path).into_iter().flatten().flatten();
        entries.filter_map(|entry| Some(entry.metadata().ok()?.len())).sum()
    };
    let mut bytes = 0;
    for (newer, path) in saved(directory).iter().rev().enumerate() {
        bytes += size(path);
        if newer > 0 && (newer >= count_max || bytes > bytes_max) {
            remove_tree(path)?;
        }
    }
    Ok(())
}

/// The names of the changed tables, without system catalogs. The primary knows them, because tables
/// from before the fork have the same file numbers there. Newer tables are listed by number.
fn table_names(daemon: &Daemon, primary: &Primary, found: &Committed) -> Vec<String> {
    let mut databases: BTreeMap<u32, Vec<Relation>> = BTreeMap::new();
    for relation in &found.relations {
        databases.entry(relation.database).or_default().push(*relation);
    }
    let mut names = Vec::new();
    for (database, relations) in databases {
        let known = names_in(daemon, primary, database, &relations).unwrap_or_else(|error| {
            log::warn!("could not get the names of tables from node {}: {error}", primary.id);
            relations.iter().map(unnamed).collect()
        });
        names.extend(known);
    }
    names.sort();
    names.dedup();
    names
}

fn unnamed(relation: &Relation) -> String {
    format!("database {}: relfilenode {}", relation.database, relation.filenode)
}

fn names_in(
    daemon: &Daemon,
    primary: &Primary,
    database: u32,
    relations: &[Relation],
) -> std::result::Result<Vec<String>, SqlError> {
    let target = Target::member(daemon, &primary.address);
    let sql = format!("SELECT datname FROM pg_database WHERE oid = {database}");
    let database = match first_value(query(&target, &sql, QUERY_TIMEOUT)?) {
        Some(name) => name,
        None if database == 0 => return Ok(Vec::new()), // shared catalogs
        // The database was created after the fork.
        None => return Ok(relations.iter().map(unnamed).collect()),
    };
    let values: Vec<String> =
        relations.iter().map(|r| format!("({}::oid, {}::oid)", r.tablespace, r.filenode)).collect();
    // A TOAST table is listed as its main table.
    let sql = format!(
        "SELECT coalesce(quote_ident(n.nspname) || '.' || quote_ident(c.relname), \
                         'relfilenode ' || f.number) \
         FROM (VALUES {}) AS f (tablespace, number) \
         LEFT JOIN pg_class t ON t.oid = pg_filenode_relation(f.tablespace, f.number) \
         LEFT JOIN pg_class c ON c.oid = t.oid AND t.relkind <> 't' OR c.reltoastrelid = t.oid \
         LEFT JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE n.nspname IS DISTINCT FROM 'pg_catalog'",
        values.join(", ")
    );
    let rows = query(&target.with_database(&database), &sql, QUERY_TIMEOUT)?;
    let name = |row: Row| row.into_iter().next().flatten();
    Ok(rows.into_iter().filter_map(name).map(|name| format!("{database}: {name}")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgraft::cluster::Address;

    const MB: u64 = 1 << 20;

    #[test]
    fn segments_from_the_fork_on_are_lost() {
        let dir = tempfile::tempdir().unwrap();
        let wal = &dir.path().join("pg_wal");
        fs::create_dir(wal).unwrap();
        let write = |timeline: u32, number: u64, begins: u64| {
            let mut page = [0_u8; 16];
            page[8..].copy_from_slice(&(begins * 16 * MB).to_ne_bytes());
            fs::write(wal.join(format!("{timeline:08X}00000000{number:08X}")), page).unwrap();
        };
        for number in 3..=6 {
            write(1, number, number);
        }
        // PostgreSQL keeps this segment for reuse.
        write(1, 7, 2);
        write(3, 6, 6);
        let primary = Primary {
            site: None,
            is_standby: false,
            id: 2,
            address: Address::parse("db2:5432").unwrap(),
            timeline: 2,
            checkpoint_timeline: 2,
            segment_bytes: 16 * MB,
            system_identifier: 1,
        };
        let find = |timeline, ends| {
            let history = [Switch { timeline: 1, ends }];
            let lost = LostWal::find(wal, timeline, &primary, &history)?;
            Some((lost.segments.len(), lost.start_lsn))
        };
        assert_eq!(find(1, 80 * MB + 5), Some((2, 80 * MB + 5)));
        // The server has removed the first of them.
        assert_eq!(find(1, 32 * MB + 5), Some((4, 48 * MB)));
        assert_eq!(find(1, 112 * MB), None);
        assert_eq!((find(2, 5), find(3, 5)), (None, None));
        fs::write(wal.join("00000003.history"), "1\t0/6000010\tno reason\n").unwrap();
        assert_eq!(find(3, 5), Some((1, 96 * MB + 16)));
    }

    #[test]
    fn the_oldest_directories_are_removed_first() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path();
        let left = |bytes_max, count_max| {
            for name in ["1", "2", "3", "4"] {
                fs::create_dir_all(folder.join(name)).unwrap();
                fs::write(folder.join(name).join("segment"), [0; 100]).unwrap();
            }
            remove_oldest(folder, (bytes_max, count_max)).unwrap();
            saved(folder).len()
        };
        assert_eq!((left(1000, 3), left(250, 10), left(10, 1)), (3, 2, 1));
        assert!(folder.join("4").exists());
    }
}
