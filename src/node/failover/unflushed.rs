//! Commits that a standby has only written, with `synchronous_commit = remote_write`
//! (docs/decisions/remote-write.md). They are lost if its machine fails.
//!
//! 1. The primary reports that its sessions want that. Their commits still wait for a flush.
//! 2. Each standby stores the timeline and the boot of its machine, and then reports the timeline.
//! 3. When all synchronous standbys have done so, the commits wait only for their writes.
//!
//! A standby that finds another boot in its record does not vouch for any commit in a failover,
//! until it has caught up with the primary.

use crate::bugs::{self, Bug};
use crate::cluster::{PgRole, ServerReport, Unflushed};

/// A report of the primary may be a second old, and so from before the reboot.
const SETTLE_NS: u64 = 2_000_000_000;

/// The record of this node.
#[derive(Debug)]
pub struct Record {
    stored: Unflushed,
    /// The present boot of the machine.
    boot: u64,
    started_ns: u64,
    /// The timeline and the position of the primary that this standby has to reach.
    goal: Option<(u32, u64)>,
}

impl Record {
    /// What was stored before this node has started.
    pub fn new(stored: Unflushed, boot: u64, now_ns: u64) -> Record {
        Record { stored, boot, started_ns: now_ns, goal: None }
    }

    /// The timeline on which commits may rely on the writes of this standby; 0: none.
    pub fn timeline(&self) -> u32 {
        self.stored.timeline
    }

    /// Whether the server may have lost WAL on which such commits rely.
    pub fn has_rebooted(&self) -> bool {
        self.stored.timeline != 0
            && self.stored.boot != self.boot
            && !bugs::on(Bug::RebootedStandbyCounts)
    }

    /// Changes the record if `store` makes it durable. `primary` is the report of the server that
    /// the log names, which may be the `own` one.
    pub fn update(
        &mut self,
        now_ns: u64,
        (own, primary): (&ServerReport, &ServerReport),
        store: impl FnOnce(&Unflushed) -> bool,
    ) {
        if primary.pg_role != Some(PgRole::Primary) || primary.wal_lsn == 0 {
            return;
        }
        let (timeline, has_rebooted) = (self.stored.timeline, self.has_rebooted());
        let wanted = match own.pg_role {
            None => return,
            // Its promotion has flushed everything.
            Some(PgRole::Primary) if own == primary => 0,
            Some(PgRole::Primary) => return,
            _ if !has_rebooted && primary.unflushed_timeline != 0 => primary.unflushed_timeline,
            _ if timeline == 0 || !self.has_caught_up(now_ns, own, primary) => return,
            // The primary may count on the last report of this node.
            _ if timeline == primary.timeline => timeline,
            _ => 0,
        };
        let next = Unflushed { timeline: wanted, boot: self.boot };
        if (wanted != timeline || has_rebooted) && store(&next) {
            self.stored = next;
        }
    }

    fn has_caught_up(&mut self, now_ns: u64, own: &ServerReport, primary: &ServerReport) -> bool {
        self.goal.take_if(|(timeline, _)| *timeline != primary.timeline);
        now_ns >= self.started_ns + SETTLE_NS && {
            let (timeline, lsn) = *self.goal.get_or_insert((primary.timeline, primary.wal_lsn));
            own.at_end_of_wal && own.timeline == timeline && own.wal_lsn >= lsn
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The timeline in the record, and whether the standby may lack commits.
    fn after(record: &mut Record, s: u64, own: (u32, u64), of: (u32, u64, u32)) -> (u32, bool) {
        let report = |role, timeline, wal_lsn, unflushed_timeline| ServerReport {
            pg_role: Some(role),
            timeline,
            wal_lsn,
            unflushed_timeline,
            at_end_of_wal: true,
            ..ServerReport::default()
        };
        let own = report(PgRole::Standby, own.0, own.1, 0);
        let primary = report(PgRole::Primary, of.0, of.1, of.2);
        record.update(s * 1_000_000_000, (&own, &primary), |_| true);
        (record.timeline(), record.has_rebooted())
    }

    #[test]
    fn a_reboot_counts_only_from_the_wish_of_the_primary_until_the_standby_has_caught_up() {
        let mut record = Record::new(Unflushed::default(), 1, 0);
        assert_eq!(after(&mut record, 5, (1, 10), (1, 10, 0)), (0, false));
        assert_eq!(after(&mut record, 6, (1, 10), (1, 20, 1)), (1, false));
        assert!(!Record::new(record.stored, 1, 0).has_rebooted(), "a restart of the server");
        let mut record = Record::new(record.stored, 2, 0);
        assert_eq!(after(&mut record, 1, (1, 20), (1, 20, 1)), (1, true), "an old report");
        assert_eq!(after(&mut record, 2, (1, 20), (1, 30, 1)), (1, true));
        assert_eq!(after(&mut record, 3, (1, 30), (1, 40, 0)), (1, false));
        assert_eq!(after(&mut record, 4, (1, 40), (2, 50, 0)), (1, false));
        assert_eq!(after(&mut record, 5, (2, 50), (2, 60, 0)), (0, false));
    }
}
