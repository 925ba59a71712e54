//! The file by which the server, the gate and ramd inform each other. It is an array of numbers.
//!
//! The postmaster fills it with zeros before each recovery of a standby. It is then changed in
//! place, which needs no disk space. Without the file, each number is 0, and the gate asks the
//! archive for each file with its first time limit.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// In the data directory. Backups leave it out.
const FILE: &str = "pgsql_tmp.pgraft_archive";
const FILE_BYTES: usize = 4096;
/// More than the files that PostgreSQL requests in one attempt to find WAL.
const REQUESTS_MAX: u64 = 32;

/// The place of a number in the file. Never renumber. Times are those of `CLOCK_BOOTTIME`.
#[derive(Clone, Copy, Debug)]
pub enum Field {
    /// From the postmaster: [`State::checksum`] of the present `restore_command`.
    Command = 0,
    /// From the worker: the timeline to which the server is being promoted.
    Promotion = 1,
    /// From the worker: 1 if that promotion needs no WAL from the archive.
    HasAllWal = 2,
    /// From the worker: a [`Majority`].
    Majority = 3,
    /// From the worker: a position that the replay has reached.
    Replayed = 4,
    /// From ramd: the first timeline that a slow archive does not have.
    FreeTimeline = 5,
    /// From ramd: until when that answer counts.
    FreeUntilNs = 6,
    /// From the gate: the value of `Replayed` at which the recovery has found no more WAL.
    EndOfWal = 7,
    /// From the gate: 1 if the archive has answered that the last file is missing.
    WasMissing = 8,
    /// For the gate: the last timeline that it has compared with the archive's, and the result.
    OwnTimeline = 9,
    /// As `OwnTimeline`.
    ForeignTimeline = 10,
    /// For the gate: when it has last ended a `restore_command`.
    EndedNs = 11,
    /// For the gate: how long the promotion has waited since the replay has reached `WaitedAt`.
    WaitedNs = 12,
    /// See `WaitedNs`.
    WaitedAt = 13,
    /// For the gate: the number of requests without a file since the last restored segment.
    Requests = 14,
    /// For the gate, one for each setting: when its command has last reached the first limit.
    SlowNs = 16,
    /// For the gate, one for each setting: how many of its commands were ended until then.
    Endings = 20,
    /// From the postmaster, as the next two: the [`super::OwnWal`] of a standby; 0 without one.
    StartTimeline = 24,
    /// See `StartTimeline`.
    StartLsn = 25,
    /// See `StartTimeline`.
    Approved = 26,
    /// For the gate: the last of the `Requests`, with four numbers each.
    FirstRequest = 64,
}

/// Whether the node of a standby is in contact with a majority. Unknown before the replay begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Majority {
    /// It is.
    Reached = 1,
    /// It is not.
    Lost = 2,
}

/// A request that has returned no file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Unanswered {
    /// [`State::checksum`] of the file's name.
    pub name: u64,
    /// [`Field::Replayed`] before the request.
    pub replayed: u64,
    /// [`Field::Promotion`] before the request if the file is missing; 0 after an error.
    pub missing_in: u64,
    pub ended_ns: u64,
}

/// The open file.
#[derive(Debug)]
pub struct State(Option<File>);

impl State {
    /// Removes the file. A gate that has outlived a crash keeps the former one.
    pub fn remove(data: &Path) {
        // It exists only on a server that was a standby.
        let _ = fs::remove_file(data.join(FILE));
    }

    /// Creates the file.
    pub fn create(data: &Path) -> io::Result<()> {
        fs::write(data.join(FILE), [0; FILE_BYTES])
    }

    /// Opens the file in this data directory.
    pub fn open(data: &Path) -> State {
        State(File::options().read(true).write(true).open(data.join(FILE)).ok())
    }

    /// Stands for a text. It is never 0.
    pub fn checksum(text: &[u8]) -> u64 {
        1 << 32 | u64::from(crc32c::crc32c(text))
    }

    /// Reads a number.
    pub fn get(&self, field: Field) -> u64 {
        self.get_nth(field, 0)
    }

    /// Writes a number.
    pub fn set(&self, field: Field, value: u64) {
        self.set_nth(field, 0, value);
    }

    /// Whether a recovery whose replay is at `lsn` has found no more WAL in `pg_wal` and in the
    /// archive. The wait events do not show this if `restore_command` is slow, because PostgreSQL
    /// then repeats the command without a pause.
    pub fn has_no_wal_after(&self, lsn: u64) -> bool {
        lsn != 0 && self.get(Field::EndOfWal) == lsn
    }

    pub(super) fn get_nth(&self, field: Field, n: u64) -> u64 {
        let mut bytes = [0; 8];
        let read = |file: &File| file.read_exact_at(&mut bytes, (field as u64 + n) * 8).is_ok();
        if self.0.as_ref().is_some_and(read) { u64::from_ne_bytes(bytes) } else { 0 }
    }

    pub(super) fn set_nth(&self, field: Field, n: u64, value: u64) {
        if let Some(file) = &self.0 {
            // A disk that refuses this write also ends the recovery.
            let _ = file.write_all_at(&value.to_ne_bytes(), (field as u64 + n) * 8);
        }
    }

    /// The last requests since a segment was restored.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = Unanswered> {
        (0..self.get(Field::Requests).min(REQUESTS_MAX)).map(|n| {
            let [name, replayed, missing_in, ended_ns] =
                [0, 1, 2, 3].map(|part| self.get_nth(Field::FirstRequest, n * 4 + part));
            Unanswered { name, replayed, missing_in, ended_ns }
        })
    }

    pub(super) fn add(&self, Unanswered { name, replayed, missing_in, ended_ns }: Unanswered) {
        let count = self.get(Field::Requests);
        for (part, value) in (0..).zip([name, replayed, missing_in, ended_ns]) {
            self.set_nth(Field::FirstRequest, count % REQUESTS_MAX * 4 + part, value);
        }
        self.set(Field::Requests, count + 1);
    }
}
