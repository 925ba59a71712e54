//! Finds out from the WAL whether a rewind may leave wrong hint bits (docs/decisions/repair.md).
//!
//! At risk are the pages that were still dirty after the last checkpoint that both servers have.
//! Only the server that has written that checkpoint had none.

use std::collections::BTreeSet;
use std::fs;

use pgraft::cluster::WalPosition;
use pgraft::lsn::Lsn;
use pgraft::repair::Control;

use super::lost_wal::segments_around;
use super::server::Server;
use super::waldump::{Record, fold};
use crate::base::daemon::Daemon;
use crate::base::error::Result;

/// Where the history of this server leaves that of its source.
pub struct Fork {
    lsn: u64,
    /// A promotion has aborted all transactions here, while they went on in the other history.
    pub has_aborted: bool,
}

impl Fork {
    pub fn new(lsn: u64, theirs: &WalPosition) -> Fork {
        Fork { lsn, has_aborted: theirs.history.iter().all(|switch| switch.ends != lsn) }
    }

    pub fn may_leave_hints(&self, daemon: &Daemon, server: &Server, own: &Control) -> Result<bool> {
        let (fork, wal, position) = (self.lsn, server.data().join("pg_wal"), own.position());
        let has_written = |timeline| own.was_primary() && timeline == position.timeline;
        let is_common = own.checkpoint_lsn.0 < fork;
        if is_common && has_written(own.timeline) {
            return Ok(false);
        }
        let wal_from = |lsn| segments_around(&wal, &position, lsn..fork, own.segment_bytes);
        let (segments, start) = wal_from(if is_common { own.redo_lsn.0 } else { 0 });
        let keep_last = move |last: &mut Option<Checkpoint>, record: Record| {
            Checkpoint::of(&record).filter(|_| record.lsn < fork).map(|it| *last = Some(it))
        };
        let checkpoint = match fold(daemon, server, (&segments, start), &["XLOG"], keep_last)? {
            Some(checkpoint) if has_written(checkpoint.timeline) => return Ok(false),
            Some(checkpoint) => checkpoint,
            None => return Ok(!has_written(position.timeline_at(fork.saturating_sub(1)))),
        };

        let (segments, start) = wal_from(checkpoint.redo_lsn);
        let mut kinds = vec!["XLOG", "Standby", "Transaction"];
        // Heap records are numerous, and matter only after a promotion.
        kinds.extend((checkpoint.timeline != position.timeline).then_some("Heap"));
        let add = move |hints: &mut Hints, record: Record| {
            hints.add(&record, record.lsn >= fork, checkpoint.next_id);
            Some(())
        };
        let hints = fold(daemon, server, (&segments, start), &kinds, add)?;
        let is_aborted = |id: &u32| self.has_aborted && !is_prepared(server, *id);
        Ok(hints.may_be_wrong || hints.running.iter().any(is_aborted))
    }
}

#[derive(Clone, Copy)]
struct Checkpoint {
    redo_lsn: u64,
    timeline: u32,
    /// The first transaction ID that was not yet assigned when the checkpoint began.
    next_id: u32,
}

impl Checkpoint {
    fn of(record: &Record) -> Option<Checkpoint> {
        Some(Checkpoint {
            redo_lsn: Lsn::parse(field(record, "redo ")?)?.0,
            timeline: field(record, "; tli ")?.parse().ok()?,
            next_id: field(record, "; xid ")?.split_once(':')?.1.parse().ok()?,
        })
        .filter(|_| record.operation.starts_with("CHECKPOINT"))
    }
}

fn field<'a>(record: &Record<'a>, name: &str) -> Option<&'a str> {
    record.text.split_once(name)?.1.split(';').next()
}

/// The events since the last common checkpoint that can lead to wrong hint bits.
#[derive(Default)]
struct Hints {
    may_be_wrong: bool,
    /// The transactions from before the checkpoint that have not ended before the fork.
    running: BTreeSet<u32>,
    /// Old transactions that have ended. WAL lists one as running while it waits for a standby.
    ended: BTreeSet<u32>,
    /// A promoted server has not completed its first checkpoint.
    is_just_promoted: bool,
    /// The transactions that have deleted rows before the fork, and have not ended there.
    deleting: BTreeSet<u32>,
    has_lost_deletion: bool,
    has_lost_commit: bool,
}

impl Hints {
    fn add(&mut self, record: &Record, is_lost: bool, next_id: u32) {
        // Transaction IDs wrap around.
        let is_old = |id: &u32| id.wrapping_sub(next_id).cast_signed() < 0;
        match record.operation {
            "RUNNING_XACTS" if !is_lost => {
                let ids = field(record, " xacts:").unwrap_or_default().split(' ');
                let ids = ids.filter_map(|id| id.parse().ok()).filter(is_old);
                self.running = ids.filter(|id| !self.ended.contains(id)).collect();
            }
            "COMMIT" | "ABORT" | "COMMIT_PREPARED" | "ABORT_PREPARED" if !is_lost => {
                let children = field(record, "subxacts:").unwrap_or_default().split(' ');
                for id in children.filter_map(|id| id.parse().ok()).chain([record.transaction]) {
                    self.deleting.remove(&id);
                }
                self.running.remove(&record.transaction);
                self.ended.extend(Some(record.transaction).filter(is_old));
            }
            "COMMIT" | "COMMIT_PREPARED" | "ABORT_PREPARED" => {
                self.may_be_wrong |= is_old(&record.transaction);
                self.has_lost_commit = true;
            }
            "DELETE" | "UPDATE" | "UPDATE+INIT" => match is_lost {
                true => self.has_lost_deletion = true,
                false => _ = self.deleting.insert(record.transaction),
            },
            "END_OF_RECOVERY" => self.is_just_promoted = true,
            "CHECKPOINT_ONLINE" | "CHECKPOINT_SHUTDOWN" => self.is_just_promoted = false,
            _ => {}
        }
        let has_deleted = self.has_lost_deletion || !self.deleting.is_empty();
        // Only a primary marks the index entries of deleted rows as dead.
        self.may_be_wrong |= self.is_just_promoted && has_deleted && self.has_lost_commit;
    }
}

fn is_prepared(server: &Server, id: u32) -> bool {
    let mut files = fs::read_dir(server.data().join("pg_twophase")).into_iter().flatten().flatten();
    files.any(|file| file.file_name().to_string_lossy().ends_with(&format!("{id:08X}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each record is a transaction, an operation and a text. Transactions before 10 are old.
    fn hints(common: &str, lost: &str) -> Hints {
        let mut hints = Hints::default();
        for (records, is_lost) in [(common, false), (lost, true)] {
            for text in records.split_terminator(", ") {
                let mut words = text.split(' ');
                let transaction = words.next().unwrap().parse().unwrap();
                let record = Record { lsn: 0, transaction, operation: words.next().unwrap(), text };
                hints.add(&record, is_lost, 10);
            }
        }
        hints
    }

    #[test]
    fn only_some_lost_transactions_leave_hint_bits() {
        for (common, lost, may_be_wrong) in [
            ("9 COMMIT", "8 ABORT, 10 DELETE, 10 COMMIT", false),
            ("", "9 COMMIT", true),
            ("", "4294967295 ABORT_PREPARED", true),
            ("0 END_OF_RECOVERY, 10 DELETE", "10 COMMIT", true),
            ("11 DELETE, 10 COMMIT subxacts: 11", "0 END_OF_RECOVERY, 12 COMMIT", false),
            ("0 END_OF_RECOVERY", "10 DELETE", false),
            ("", "0 END_OF_RECOVERY, 10 HOT_UPDATE, 10 COMMIT", false),
            ("", "0 END_OF_RECOVERY, 0 CHECKPOINT_ONLINE, 10 DELETE, 10 COMMIT", false),
            ("", "10 UPDATE, 10 COMMIT, 0 END_OF_RECOVERY", true),
        ] {
            assert_eq!(hints(common, lost).may_be_wrong, may_be_wrong, "{common} | {lost}");
        }
    }

    #[test]
    fn a_commit_that_waits_for_a_standby_is_not_running() {
        let common = "6 COMMIT, 0 RUNNING_XACTS 4 xacts: 6 7 8 10; 1 subxacts: 9, 8 ABORT";
        assert_eq!(hints(common, "0 RUNNING_XACTS").running, [7].into());
    }
}
