//! The durable log: records with the hard state and entries. A snapshot replaces its beginning.
//!
//! The consensus thread owns it. Each batch needs one write and one fdatasync. An error of either
//! is final: the kernel may have dropped the pages, and a later fsync would succeed without them.
//!
//! These rules hold after a crash at any point:
//!
//! 1. Log and snapshot have no gap between them. So the snapshot is durable before segments are
//!    removed, and each removal is durable before the next.
//! 2. If a snapshot from the leader replaces the log, a new segment marks the new beginning, and
//!    then the old segments are removed. After a crash in between, the log lacks the last entry of
//!    the snapshot, and is dropped at the next start (Raft §7).

use crate::bugs::{self, Bug};
use std::collections::VecDeque;
use std::fmt;
use std::path::PathBuf;

use super::disk::{Disk, FileDisk, LOG};
use super::error::StorageError;
use super::log_state::{LogState, in_order, succeeds};
use super::segment::{self, Header};
use super::snapshot::Snapshots;
use crate::raft::{Durable, Entry, EntryId, HardState, LogIndex, SnapshotMeta};

/// The log continues with a new segment when the last one is longer than this.
pub(super) const SEGMENT_BYTES: u64 = 8 << 20;
/// The last segment grows by this size at a time, with zeros after its records. A write that does
/// not change the length of the file is durable sooner, because the file system's journal is not
/// needed.
pub(super) const GROWTH_BYTES: u64 = 64 << 10;

/// The log and the snapshot, open for writing.
#[derive(Debug)]
pub struct Storage<D: Disk> {
    pub(super) disk: D,
    pub(super) snapshots: Snapshots<D>,
    /// The size at which a new segment starts.
    pub(super) segment_bytes: u64,
    /// The ids of the entries, and the hard state.
    pub(super) state: LogState,
    /// The segments before the last one, sorted.
    pub(super) closed: VecDeque<Closed>,
    /// The number of the last segment, and the end of its records.
    pub(super) number: u64,
    pub(super) len: u64,
    /// The length of its file. After the records there are zeros.
    pub(super) file_len: u64,
    /// A hard state that is written with the next batch, because it need not be durable yet.
    waiting: Option<HardState>,
    failed: Option<String>,
}

/// A segment that is complete.
#[derive(Debug)]
pub(super) struct Closed {
    pub(super) number: u64,
    pub(super) bytes: u64,
    /// The last entry in this segment and the earlier ones that was not replaced.
    pub(super) end: LogIndex,
}

/// The stored state when the storage was opened.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The last hard state.
    pub hard_state: HardState,
    /// The snapshot: description and data.
    pub snapshot: Option<(SnapshotMeta, Vec<u8>)>,
    /// The entry before `entries`. It is not after the end of the snapshot.
    pub base: EntryId,
    /// The log after `base`. It reaches at least the end of the snapshot.
    pub entries: Vec<Entry>,
    /// An incomplete write that was removed from the end of the log.
    pub torn: Option<TornTail>,
}

/// An incomplete write at the end of the log, which was never acknowledged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TornTail {
    /// The file.
    pub path: PathBuf,
    /// The offset of the write.
    pub offset: u64,
    /// The removed bytes.
    pub bytes: u64,
}

impl fmt::Display for TornTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TornTail { path, offset, bytes } = self;
        write!(f, "removed {bytes} bytes of an incomplete write from \"{}\" ", path.display())?;
        write!(f, "at offset {offset}")
    }
}

impl<D: Disk> Storage<D> {
    /// A storage before it has read the log.
    pub(super) fn new(disk: D, snapshots: Snapshots<D>, segment_bytes: u64) -> Storage<D> {
        Storage {
            disk,
            snapshots,
            segment_bytes: segment_bytes.min(SEGMENT_BYTES),
            state: LogState::default(),
            closed: VecDeque::new(),
            number: 0,
            len: 0,
            file_len: 0,
            waiting: None,
            failed: None,
        }
    }

    /// Stores the hard state and `entries`, which replace stored entries from the first one on.
    ///
    /// With `must_sync`, everything is durable on return. Without it, a hard state alone may be
    /// written with the next batch. After an error, all further calls fail.
    pub fn save(
        &mut self,
        hard_state: Option<&HardState>,
        entries: &[Entry],
        must_sync: bool,
    ) -> Result<Durable, StorageError> {
        self.attempt(|storage| {
            // The new commit index may refer to the new entries.
            let committed = storage.committed();
            storage.wait(hard_state)?;
            if must_sync || !entries.is_empty() {
                storage.write(entries, committed)?;
            }
            Ok(Durable::attest())
        })
    }

    /// Stores a snapshot from the leader and the hard state, durably. If the log contains the last
    /// entry of the snapshot, later entries remain. Otherwise the log is dropped, and the next
    /// entry follows the snapshot (Raft §7). A snapshot that is not newer than the stored one is
    /// ignored. After an error, all further calls fail.
    pub fn install(
        &mut self,
        meta: &SnapshotMeta,
        data: &[u8],
        hard_state: Option<&HardState>,
    ) -> Result<Durable, StorageError> {
        self.attempt(|storage| {
            let committed = storage.committed();
            storage.wait(hard_state)?;
            let kept = storage.state.contains(meta.last)
                || storage.snapshots.durable().is_some_and(|last| last.index >= meta.last.index);
            if !kept && meta.last.index <= committed {
                let what =
                    format!("the snapshot contradicts committed entry {}", meta.last.index.0);
                return Err(StorageError::Inconsistent(what));
            }
            storage.snapshots.receive(meta, data)?;
            if !kept {
                storage.begin_at(meta.last)?;
            } else if hard_state.is_some() {
                storage.write(&[], committed)?;
            }
            Ok(Durable::attest())
        })
    }

    /// Drops the log up to `base`, which a durable snapshot contains, by deleting old segments.
    /// After an error, all further calls fail.
    pub fn compact(&mut self, base: EntryId) -> Result<(), StorageError> {
        self.attempt(|storage| {
            let covered = storage.snapshots.durable().unwrap_or_default().index;
            if base.index > storage.state.base().index {
                if base.index > covered || !storage.state.contains(base) {
                    return Err(StorageError::Inconsistent(format!(
                        "a log from after entry {}, with a snapshot that ends with entry {}",
                        base.index.0, covered.0
                    )));
                }
                storage.state.compact(base);
            }
            if covered > LogIndex(0) { storage.drop_segments() } else { Ok(()) }
        })
    }

    /// A handle on the stored snapshot, for the thread that writes snapshots and for sending them
    /// to followers.
    pub fn snapshots(&self) -> Snapshots<D> {
        self.snapshots.clone()
    }

    /// The size of the log on disk.
    pub fn bytes(&self) -> u64 {
        self.closed.iter().map(|segment| segment.bytes).sum::<u64>() + self.len
    }

    fn attempt<T>(
        &mut self,
        act: impl FnOnce(&mut Self) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        if let Some(earlier) = &self.failed {
            return Err(StorageError::Failed(earlier.clone()));
        }
        let result = act(self);
        if let Err(error) = &result {
            self.failed = Some(error.to_string());
        }
        result
    }

    /// Checks a hard state and keeps it for the next write.
    fn wait(&mut self, hard_state: Option<&HardState>) -> Result<(), StorageError> {
        if let Some(next) = hard_state {
            let known = self.waiting.unwrap_or(self.state.hard_state());
            succeeds(&known, next).map_err(StorageError::Inconsistent)?;
            self.waiting = Some(*next);
        }
        Ok(())
    }

    /// The last entry that is known to be committed, even if the commit index is not stored yet.
    fn committed(&self) -> LogIndex {
        let waiting = self.waiting.map_or(LogIndex(0), |hard_state| hard_state.commit);
        waiting.min(self.state.last().index).max(self.state.committed())
    }

    fn write(&mut self, entries: &[Entry], committed: LogIndex) -> Result<(), StorageError> {
        let mut prev = self.check(entries, committed).map_err(StorageError::Inconsistent)?;
        let mut rest = entries;
        loop {
            if self.len >= self.segment_bytes {
                self.new_segment(false)?;
            }
            let hard_state = self.waiting.take();
            let (record, taken) = segment::encode(prev, hard_state.as_ref(), rest);
            if record.len() > segment::RECORD_BYTES_MAX as usize {
                return Err(StorageError::TooLarge { bytes: record.len() });
            }
            let (batch, later) = rest.split_at(taken);
            let fit = self.state.follow(prev, batch, hard_state.as_ref());
            fit.map_err(StorageError::Inconsistent)?;
            self.append(record)?;
            self.forget_replaced(prev.index);
            let Some(last) = batch.last().filter(|_| !later.is_empty()) else {
                return Ok(());
            };
            (prev, rest) = (last.id, later);
        }
    }

    /// Checks all `entries` before the first of several records is written. Returns the entry
    /// before them.
    fn check(&self, entries: &[Entry], committed: LogIndex) -> Result<EntryId, String> {
        let Some(first) = entries.first() else { return Ok(self.state.last()) };
        let index = first.id.index;
        let Some(prev) = self.state.id_at(index.prev()) else {
            let last = self.state.last().index.0;
            return Err(format!("entry {} follows entry {last}", index.0));
        };
        if index <= committed {
            return Err(format!("committed entry {} is replaced", index.0));
        }
        in_order(prev, entries)?;
        Ok(prev)
    }

    /// Records that the entries after `keep` in earlier segments were replaced.
    pub(super) fn forget_replaced(&mut self, keep: LogIndex) {
        for segment in self.closed.iter_mut().rev().take_while(|segment| segment.end > keep) {
            segment.end = keep;
        }
    }

    /// Drops the log. The next entry follows `base`, the last entry of a durable snapshot.
    pub(super) fn begin_at(&mut self, base: EntryId) -> Result<(), StorageError> {
        let mut hard_state = self.waiting.take().unwrap_or(self.state.hard_state());
        if hard_state.term < base.term {
            // A crash came before the hard state of the snapshot's term was stored. So this node
            // has not voted in that term.
            hard_state = HardState { term: base.term, vote: None, ..hard_state };
        }
        self.state = LogState::new(base, hard_state);
        self.forget_replaced(LogIndex(0));
        self.new_segment(true)?;
        self.drop_segments()
    }

    /// Removes the segments without entries after the log's base. Each removal is durable before
    /// the next, so that a power failure cannot leave a gap.
    fn drop_segments(&mut self) -> Result<(), StorageError> {
        let base = self.state.base().index;
        while let Some(oldest) = self.closed.front().filter(|oldest| oldest.end <= base) {
            let name = file(oldest.number);
            self.disk.remove(&name).map_err(StorageError::io("remove", &self.disk.path(&name)))?;
            self.sync_names()?;
            self.closed.pop_front();
        }
        Ok(())
    }

    pub(super) fn sync_names(&mut self) -> Result<(), StorageError> {
        self.disk.sync_names(LOG).map_err(StorageError::io("sync", &self.disk.path(LOG)))
    }

    /// Starts a new segment. With `begins`, it is the beginning of the log.
    pub(super) fn new_segment(&mut self, begins: bool) -> Result<(), StorageError> {
        if self.file_len > self.len {
            self.cut_file()?;
        }
        let name = file(self.number + 1);
        let path = self.disk.path(&name);
        self.disk.create(&name).map_err(StorageError::io("create", &path))?;
        let bytes_before = self.len;
        if self.number > 0 {
            let end = if begins { LogIndex(0) } else { self.state.last().index };
            self.closed.push_back(Closed { number: self.number, bytes: self.len, end });
        }
        self.number += 1;
        (self.len, self.file_len) = (0, 0);
        self.write_header(begins, bytes_before)
    }

    /// Removes what follows the records of the last segment.
    pub(super) fn cut_file(&mut self) -> Result<(), StorageError> {
        let name = file(self.number);
        let path = self.disk.path(&name);
        self.disk.truncate(&name, self.len).map_err(StorageError::io("truncate", &path))?;
        self.file_len = self.len;
        Ok(())
    }

    pub(super) fn write_header(
        &mut self,
        begins: bool,
        bytes_before: u64,
    ) -> Result<(), StorageError> {
        let header = Header {
            number: self.number,
            bytes_before,
            begins,
            start: self.state.last(),
            hard_state: self.state.hard_state(),
        };
        self.append(segment::header(&header))
    }

    fn append(&mut self, mut record: Vec<u8>) -> Result<(), StorageError> {
        let name = file(self.number);
        let path = self.disk.path(&name);
        let end = self.len + record.len() as u64;
        if end > self.file_len {
            self.file_len = end.next_multiple_of(GROWTH_BYTES.min(self.segment_bytes));
            record.resize((self.file_len - self.len) as usize, 0);
        }
        self.disk.write_at(&name, self.len, &record).map_err(StorageError::io("write", &path))?;
        if !bugs::on(Bug::AckBeforeSync) {
            self.disk.sync(&name).map_err(StorageError::io("sync", &path))?;
        }
        self.len = end;
        Ok(())
    }
}

impl Storage<FileDisk> {
    /// Writes the segments again that another program has deleted, and returns their paths.
    pub fn restore_deleted(&mut self) -> Result<Vec<PathBuf>, StorageError> {
        self.disk.restore_deleted()
    }
}

impl<D: Disk> Drop for Storage<D> {
    fn drop(&mut self) {
        self.snapshots.close();
    }
}

/// The file of segment `number`.
pub(super) fn file(number: u64) -> String {
    format!("{LOG}/{}", segment::name(number))
}
