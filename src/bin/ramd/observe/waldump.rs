//! Reads WAL by `pg_waldump`: its records, or its committed transactions with their tables.

use std::collections::{BTreeSet, HashMap};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use pgraft::lsn::Lsn;
use pgraft::wal_files::last_segment;

use super::server::Server;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::program::{Ended, Program};

/// The repair of the server waits for `pg_waldump`.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How many relations are kept for each open transaction, and in total.
const RELATIONS_MAX: usize = 100;
/// How many transactions and subtransactions may be open at a time. The relations of further ones
/// are unknown.
const OPEN_MAX: usize = 100_000;
/// Records that change rows.
const CHANGES: [&str; 5] = ["INSERT", "UPDATE", "HOT_UPDATE", "DELETE", "MULTI_INSERT"];
/// The messages of `pg_waldump` at the end of WAL that a killed server has written, or in WAL
/// without a record.
const END_OF_WAL: [&str; 2] = ["error in WAL record at", "could not find a valid record after"];

/// Identifies the files of a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Relation {
    /// OID
    pub tablespace: u32,
    /// OID
    pub database: u32,
    /// `pg_relation_filenode`
    pub filenode: u32,
}

#[derive(Debug, Default)]
pub struct Committed {
    pub transactions: u64,
    /// The LSN of the last commit record; empty if there is none.
    pub last_lsn: String,
    /// The time of that commit; `None` if there is none.
    pub last_time: Option<Timestamp>,
    /// The first `RELATIONS_MAX` relations whose rows the transactions changed.
    pub relations: BTreeSet<Relation>,
    open: HashMap<u32, BTreeSet<Relation>>,
}

/// Reads the WAL in these segments from `start` on. In case of an error, the result is what was
/// read before it.
pub fn committed(
    daemon: &Daemon,
    server: &Server,
    wal: &Path,
    segments: &[String],
    start: u64,
) -> (Committed, Result<()>) {
    let mut all = Committed::default();
    let programs = waldumps(server, wal, segments, start, &["Transaction", "Heap", "Heap2"]);
    let result = programs.into_iter().try_for_each(|program| {
        let mut ended = program.run_with(daemon, TIMEOUT, Committed::read)?;
        all.append(std::mem::take(&mut ended.stdout));
        match ended.timed_out {
            true => {
                Err(Error::ProgramTimeout { program: "pg_waldump", seconds: TIMEOUT.as_secs() })
            }
            false => complete_output(ended).map(drop),
        }
    });
    (all, result)
}

/// Fails unless `pg_waldump` has reached the end of the WAL.
fn complete_output<T>(ended: Ended<T>) -> Result<T> {
    match ended.status.success() || END_OF_WAL.iter().any(|text| ended.stderr.contains(text)) {
        true => Ok(ended.stdout),
        false => Err(ended.error()),
    }
}

/// A line of `pg_waldump`.
pub struct Record<'a> {
    pub lsn: u64,
    /// The transaction that has written the record, or the prepared one that the record ends.
    pub transaction: u32,
    pub operation: &'a str,
    pub text: &'a str,
}

impl Record<'_> {
    fn parse(line: &str) -> Option<Record<'_>> {
        let (head, text) = line.split_once(", desc: ")?;
        let after = |name: &str| Some(head.split_once(name)?.1.split(',').next()?.trim());
        let (operation, text) = text.split_once(' ')?;
        // The id of a prepared transaction is in the text: "738: 2026-11-27 ...".
        let (id, text) = match operation.ends_with("_PREPARED") {
            true => text.split_once(": ")?,
            false => (after("tx:")?, text),
        };
        let (Lsn(lsn), transaction) = (Lsn::parse(after("lsn:")?)?, id.parse().ok()?);
        Some(Record { lsn, transaction, operation, text })
    }
}

/// Passes each line that is a record to `add`, which returns `None` for a record that it ignores.
fn read<T>(output: impl Read, mut state: T, add: impl Fn(&mut T, Record) -> Option<()>) -> T {
    for line in BufReader::new(output).split(b'\n').map_while(std::result::Result::ok) {
        Record::parse(&String::from_utf8_lossy(&line)).and_then(|record| add(&mut state, record));
    }
    state
}

/// Adds up the records of these resource managers in segments of `pg_wal`, from `start` on.
pub fn fold<T: Default + Send + 'static>(
    daemon: &Daemon,
    server: &Server,
    (segments, start): (&[String], u64),
    kinds: &[&str],
    add: impl Fn(&mut T, Record) -> Option<()> + Copy + Send + 'static,
) -> Result<T> {
    let programs = waldumps(server, &server.data().join("pg_wal"), segments, start, kinds);
    programs.into_iter().try_fold(T::default(), |state, program| {
        let ended = program.run_with(daemon, Duration::MAX, move |output| read(output, state, add));
        complete_output(ended?)
    })
}

/// Returns one call of `pg_waldump` for each timeline, because it cannot read several.
fn waldumps(
    server: &Server,
    wal: &Path,
    segments: &[String],
    start: u64,
    kinds: &[&str],
) -> Vec<Program> {
    let mut start = Some(format!("--start={}", Lsn(start)));
    let of_timeline = |segments: &[String]| {
        let program = Program::new(&server.program("pg_waldump")).untranslated().env("TZ", "UTC");
        let program = program.arg("-p").arg(wal).args(start.take());
        let program = program.args(kinds.iter().flat_map(|kind| ["-r", kind]));
        // Without names, it takes the segment size from any file, and fails if that is unused yet.
        program.args(segments.first()).args(segments.last())
    };
    segments.chunk_by(|one, next| one[..8] == next[..8]).map(of_timeline).collect()
}

/// A position in `pg_wal` after which no commit begins, if the last segment is on this timeline.
pub fn last_commit(daemon: &Daemon, server: &Server, timeline: u32) -> Option<u64> {
    let wal = server.data().join("pg_wal");
    let last = last_segment(&wal).filter(|(name, _)| name.starts_with(&format!("{timeline:08X}")));
    let (name, start) = last?;
    let (found, result) = committed(daemon, server, &wal, &[name], start);
    result.ok().map(|()| Lsn::parse(&found.last_lsn).map_or(start, |Lsn(lsn)| lsn))
}

impl Committed {
    fn append(&mut self, later: Committed) {
        self.transactions += later.transactions;
        let room = RELATIONS_MAX.saturating_sub(self.relations.len());
        self.relations.extend(later.relations.into_iter().take(room));
        if later.transactions > 0 {
            (self.last_lsn, self.last_time) = (later.last_lsn, later.last_time);
        }
    }

    fn read(output: impl Read) -> Committed {
        read(output, Committed::default(), Committed::add)
    }

    fn add(&mut self, Record { lsn, transaction, operation, text }: Record) -> Option<()> {
        match operation {
            "COMMIT" | "ABORT" | "COMMIT_PREPARED" | "ABORT_PREPARED" => {
                let mut parts = text.split(';');
                let time = parts.next()?;
                let children = parts.find_map(|part| part.trim().strip_prefix("subxacts:"));
                let children = children.unwrap_or_default().split_whitespace();
                let ids = children.filter_map(|id| id.parse().ok());
                let ids = ids.chain([transaction]);
                let changed: Vec<_> = ids.filter_map(|id| self.open.remove(&id)).collect();
                if operation.starts_with("COMMIT") {
                    self.transactions += 1;
                    self.last_time = time.trim().replace(" UTC", "Z").parse().ok();
                    self.last_lsn = format!("{:X}/{:08X}", lsn >> 32, lsn as u32);
                    for relation in changed.into_iter().flatten() {
                        insert(&mut self.relations, relation);
                    }
                }
            }
            _ if self.open.len() < OPEN_MAX
                && CHANGES.contains(&operation.trim_end_matches("+INIT")) =>
            {
                insert(self.open.entry(transaction).or_default(), relation(text)?);
            }
            _ => {}
        }
        Some(())
    }
}

fn insert(relations: &mut BTreeSet<Relation>, relation: Relation) {
    if relations.len() < RELATIONS_MAX {
        relations.insert(relation);
    }
}

/// Parses `..., blkref #0: rel 1663/5/16384 blk 0`.
fn relation(text: &str) -> Option<Relation> {
    let numbers = text.split_once("blkref #0: rel ")?.1.split(' ').next()?;
    let mut numbers = numbers.split('/').map(|number| number.parse().ok());
    let (tablespace, database, filenode) = (numbers.next()??, numbers.next()??, numbers.next()??);
    Some(Relation { tablespace, database, filenode })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tables_of_committed_transactions_are_listed() {
        let line = |kind: &str, tx: u32, text: &str| {
            format!("rmgr: {kind} len (rec/tot): 59/ 59, tx: {tx:10}, lsn: 0/{tx:08X}, {text}\n")
        };
        let change = |tx, what: &str, table: u32| {
            let text =
                format!("prev 0/1, desc: {what} off: 2, blkref #0: rel 1663/5/{table} blk 0");
            line("Heap       ", tx, &text)
        };
        let end = |tx, text: &str| line("Transaction", tx, &format!("prev 0/1, desc: {text}"));
        let text = [
            change(16, "INSERT", 100),
            change(17, "INSERT+INIT", 101),
            change(18, "LOCK", 102),
            change(19, "MULTI_INSERT", 103),
            change(20, "DELETE", 104),
            change(21, "HOT_UPDATE", 105),
            end(16, "COMMIT 2026-11-27 11:51:21.9 UTC; subxacts: 17; inval msgs: catcache 5"),
            end(20, "ABORT 2026-11-27 11:51:21.9 UTC"),
            end(0, "COMMIT_PREPARED 21: 2026-11-27 11:51:21.9 UTC"),
            end(18, "COMMIT 2026-11-27 11:51:21.9 UTC"),
            "not a record\n".to_owned(),
        ];
        let committed = Committed::read(text.concat().as_bytes());
        assert_eq!((committed.transactions, committed.last_lsn.as_str()), (3, "0/00000012"));
        assert_eq!(committed.last_time.unwrap().to_string(), "2026-11-27T11:51:21.9Z");
        let tables: Vec<u32> =
            committed.relations.iter().map(|relation| relation.filenode).collect();
        assert_eq!(tables, [100, 101, 105]);
    }
}
