//! Saves the WAL of transactions that the cluster has lost, before this server is rewound or
//! replaced. `saved_wal/<time>-node<id>-<timeline>-<LSN>/` in the state directory has the segments
//! from the fork of the timelines on, and a summary. The directory gets this name when it is
//! complete.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft::lsn::Lsn;
use pgraft::repair::{Primary, has_diverged};
use pgraft::timeline_history;
use serde::Serialize;

use crate::base::clock::{iso8601, unix_ms};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result, SqlError};
use crate::base::files::{remove_tree, rename, replace};
use crate::observe::lost_wal::{LostWal, later_timeline};
use crate::observe::server::Server;
use crate::observe::sql::{Row, Target, first_value, query};
use crate::observe::waldump::{Committed, Relation, committed};
use crate::observe::{control_data, primary};

const DIRECTORY: &str = "saved_wal";
const SUMMARY: &str = "summary.json";
/// The name of a directory that is not complete yet.
const NEW: &str = "new";
/// The size of a commit record, unless it has thousands of subtransactions or dropped tables.
const COMMIT_BYTES_MAX: u64 = 64 << 10;
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The content of `summary.json`.
#[derive(Serialize)]
struct Summary<'a> {
    node_id: u32,
    /// That of the first segment.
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

/// What has become of the lost transactions.
pub enum Saved {
    NothingLost,
    /// An earlier attempt of the repair has saved them.
    NothingNew,
    /// With a description.
    Now(String, u64),
    /// Why some of them are not saved.
    Incomplete(Error),
    /// Why there may be some, whose WAL is not saved.
    Unknown(Error),
}

/// Saves the transactions that are lost when this server, which is stopped, follows `primary`.
/// Fails if it cannot compare the two.
pub fn save(daemon: &Daemon, server: &Server, primary: &Primary) -> Result<Saved> {
    let wal = server.data().join("pg_wal");
    let lost = match find(daemon, server, primary)? {
        Found::Segments(lost) => lost,
        Found::None { has_diverged: true } => return Ok(Saved::Unknown(Error::RemovedWal)),
        Found::None { has_diverged: false } => return Ok(Saved::NothingLost),
    };
    let (found, result) = committed(daemon, server, &wal, &lost.segments, lost.start_lsn);
    if result.is_ok() && found.transactions == 0 {
        if !lost.is_whole {
            return Ok(Saved::Unknown(Error::RemovedWal));
        }
        log::info!("node {} has all transactions of this server", primary.id);
        return Ok(Saved::NothingLost);
    }
    let error = result.err().map(|error| error.to_string());
    match write(daemon, primary, &lost, &found, error) {
        Err(Error::Exiting) => Err(Error::Exiting),
        Err(error) if found.transactions == 0 => Ok(Saved::Unknown(error)),
        saved => Ok(saved.unwrap_or_else(Saved::Incomplete)),
    }
}

/// Writes the directory. `unread` says why the transactions that were `found` may not be all.
fn write(
    daemon: &Daemon,
    primary: &Primary,
    lost: &LostWal,
    found: &Committed,
    unread: Option<String>,
) -> Result<Saved> {
    let (settings, is_read) = (&daemon.settings, unread.is_none());
    let error = unread.or((!lost.is_whole).then(|| Error::RemovedWal.to_string()));
    let (error, tables) = (error.unwrap_or_default(), table_names(daemon, primary, found));
    let without_tables = match error.is_empty() {
        true => format!("{} transactions", found.transactions),
        false => format!("at least {} transactions ({error})", found.transactions),
    };
    let transactions = match error.is_empty() && !tables.is_empty() {
        true => format!("{without_tables} in {}", tables.join(", ")),
        false => without_tables.clone(),
    };
    // `status` shows this error to everybody, so it names no tables.
    let no_space = || Error::NoSpaceForWal { transactions: without_tables.clone() };
    let stat = nix::sys::statvfs::statvfs(&settings.state);
    let stat = stat.map_err(|error| Error::file("access", &settings.state)(error.into()))?;
    let free = stat.blocks_available() * stat.fragment_size();
    // At most half of the free space is used.
    let count = (settings.saved_wal_bytes.min(free / 2) / primary.segment_bytes) as usize;
    let count = count.min(lost.segments.len());
    if count == 0 {
        return Err(no_space());
    }
    let summary = Summary {
        node_id: daemon.pgraft.node_id.get(),
        timeline: timeline_of(&lost.segments[0]),
        fork_lsn: Lsn(lost.fork_lsn).to_string(),
        last_commit_lsn: &found.last_lsn,
        transactions: found.transactions,
        tables: &tables,
        segments: &lost.segments[..count],
        segments_omitted: lost.segments.len() - count,
        error: &error,
    };
    let directory = copy(daemon, &settings.data.join("pg_wal"), &summary)?;
    let limits = (settings.saved_wal_bytes, settings.saved_wal_count);
    remove_oldest(&settings.state.join(DIRECTORY), limits).unwrap_or_else(|it| log::warn!("{it}"));
    // The omitted segments may hold only a long transaction that has never committed.
    let end = (lost.start_lsn / primary.segment_bytes + count as u64) * primary.segment_bytes;
    let omits_commit =
        Lsn::parse(&found.last_lsn).is_some_and(|Lsn(last)| last + COMMIT_BYTES_MAX > end);
    let omitted = match summary.segments_omitted {
        0 => String::new(),
        _ if omits_commit => return Err(no_space()),
        _ if !is_read => return Ok(Saved::Unknown(no_space())),
        count => format!(" (without the last {count} segments, which have no commit)"),
    };
    Ok(match directory {
        // Saved commits are of no use without the WAL before them.
        _ if !lost.is_whole && found.transactions > 0 => Saved::Incomplete(Error::RemovedWal),
        _ if !lost.is_whole => Saved::Unknown(Error::RemovedWal),
        None => Saved::NothingNew,
        Some(it) => Saved::Now(
            format!("{transactions}; WAL saved in \"{}\"{omitted}", it.display()),
            found.transactions,
        ),
    })
}

/// Answers [`pgraft::repair::Question::HasLaterCommits`]. Fails if that is unknown.
pub fn has_later_commits(daemon: &Daemon, server: &Server, primary: &Primary) -> Result<bool> {
    let lost = match find(daemon, server, primary)? {
        Found::Segments(lost) => lost,
        Found::None { has_diverged: true } => return Err(Error::RemovedWal),
        Found::None { has_diverged: false } => return Ok(false),
    };
    let wal = server.data().join("pg_wal");
    let (found, result) = committed(daemon, server, &wal, &lost.segments, lost.start_lsn);
    // The generation of a forced promotion is its time.
    let promoted_at = daemon.state.get().site.generation.cast_signed();
    match found.last_time {
        Some(time) if time.as_millisecond() > promoted_at => Ok(true),
        Some(_) => result.map(|()| false),
        None if !lost.is_whole => Err(Error::RemovedWal),
        None => result.map(|()| found.transactions > 0),
    }
}

enum Found {
    Segments(LostWal),
    /// If the server has diverged nevertheless, it has removed the segments.
    None {
        has_diverged: bool,
    },
}

fn find(daemon: &Daemon, server: &Server, primary: &Primary) -> Result<Found> {
    let (control, wal) = (control_data::read(server)?, server.data().join("pg_wal"));
    let (own, theirs) = (control.position(), primary::timeline(daemon, primary)?);
    let later = later_timeline(server.data(), &own, theirs.timeline);
    let own = later.filter(|_| !control.was_primary()).unwrap_or(own);
    Ok(match LostWal::find(&wal, &own, &theirs, primary.segment_bytes) {
        Some(lost) => Found::Segments(lost),
        None => Found::None { has_diverged: has_diverged(&own, &theirs) },
    })
}

fn timeline_of(segment: &str) -> u32 {
    u32::from_str_radix(&segment[..8], 16).unwrap_or(0)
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
    // Recovery needs this file to get from the timeline of a backup to that of the WAL.
    let last = summary.segments.last().map(|name| timeline_of(name));
    let history = last.map(timeline_history::file_name).filter(|name| wal.join(name).exists());
    let copied = summary.segments.iter().chain(&history).try_for_each(|name| {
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
