//! What this node remembers of WAL after a restart: how much the primary had, for
//! `failover_max_lag`, and how much its own server had.
//!
//! A standby tells the primary that it has WAL, and commits may rely on that. If its data directory
//! is replaced by an older copy, for example from a backup, it does not have that WAL any more. The
//! standby counts again when it has everything that the primary had after the replacement.

use crate::bugs::{self, Bug};
use crate::cluster::{ClusterState, PgRole, ServerReport, WalPositions};

/// Why a standby with an older copy of its data does not count.
pub const LACKS_CONFIRMED_WAL: &str =
    "its data directory was rewound or is an older copy, and lacks WAL that it has confirmed";
/// Why a standby does not count before its WAL has been compared with what it has confirmed.
const NOT_COMPARED: &str = "its node does not know the latest timelines yet";

/// The positions, and whether the own server has everything that it ever had.
#[derive(Debug, Default)]
pub struct KnownWal {
    known: WalPositions,
    stored: WalPositions,
    own: OwnWal,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum OwnWal {
    /// Not known yet: the server replays the WAL that it has on disk.
    #[default]
    Unknown,
    /// The server has all WAL that it ever had.
    Complete,
    /// It lacks some. `known` has the end of what it needs, and `is_final` says that this is a
    /// position of the primary from after the replacement.
    Incomplete { is_final: bool },
}

impl KnownWal {
    /// What was stored before the restart.
    pub fn new(stored: WalPositions) -> KnownWal {
        let own = match stored.is_incomplete {
            true => OwnWal::Incomplete { is_final: false },
            false => OwnWal::Unknown,
        };
        // The caller may have set the flag, so it is stored again.
        KnownWal { known: stored, stored: WalPositions { is_incomplete: false, ..stored }, own }
    }

    /// Whether the own server lacks WAL that it has confirmed.
    pub fn lacks_confirmed(&self) -> bool {
        matches!(self.own, OwnWal::Incomplete { .. }) && !bugs::on(Bug::OlderCopyCounts)
    }

    /// Whether it is known to have all of that.
    pub fn has_confirmed(&self) -> bool {
        self.own == OwnWal::Complete || bugs::on(Bug::OlderCopyCounts)
    }

    /// Whether `cluster` may lack a timeline that the first comparison needs, for a standby on
    /// `timeline`. After a crash, the last entries of the log are not known to be committed.
    pub fn needs_later_entries(&self, cluster: &ClusterState, timeline: u32) -> bool {
        self.own == OwnWal::Unknown
            && timeline.max(self.known.own_timeline) > cluster.last_timeline()
    }

    /// Why a failover with synchronous commits cannot count on the own server.
    pub fn objection(&self, cluster: &ClusterState, timeline: u32) -> Option<&'static str> {
        match self.lacks_confirmed() {
            true => Some(LACKS_CONFIRMED_WAL),
            false => self.needs_later_entries(cluster, timeline).then_some(NOT_COMPARED),
        }
    }

    /// Records the position of this node's server. A standby must have found the end of the WAL
    /// that it had on disk when it started. `primary_lsn`: what the primary, another node, has
    /// reported since this node started; 0 nothing.
    pub fn observe(&mut self, cluster: &ClusterState, report: &ServerReport, primary_lsn: u64) {
        let &ServerReport { timeline, record_lsn, .. } = report;
        // A delay may stop the replay before the position that it had reached before the start.
        let end = if report.receiving { record_lsn } else { record_lsn.max(report.wal_lsn) };
        let has_all = |known: &WalPositions| {
            // The primary of each epoch was chosen because it had all WAL that counts.
            let epoch = |timeline| cluster.timelines.get(&timeline).map_or(0, |known| known.epoch);
            (epoch(timeline), end) >= (epoch(known.own_timeline), known.own_lsn)
        };
        let is_primary = report.pg_role == Some(PgRole::Primary);
        self.own = match self.own {
            _ if is_primary => OwnWal::Complete,
            OwnWal::Unknown if has_all(&self.known) => OwnWal::Complete,
            OwnWal::Unknown => {
                log::warn!(
                    "this server does not count as one that has all commits: {LACKS_CONFIRMED_WAL}"
                );
                OwnWal::Incomplete { is_final: false }
            }
            OwnWal::Incomplete { is_final: false } if primary_lsn != 0 => {
                (self.known.own_timeline, self.known.own_lsn) = (timeline, primary_lsn);
                OwnWal::Incomplete { is_final: true }
            }
            OwnWal::Incomplete { is_final: true } if has_all(&self.known) => {
                log::info!("this server has all commits again");
                OwnWal::Complete
            }
            own => own,
        };
        self.known.is_incomplete = matches!(self.own, OwnWal::Incomplete { .. });
        if self.own == OwnWal::Complete {
            // A primary reports no record at first, and later one that may not be flushed yet.
            let is_on_disk = !is_primary || (1..=report.wal_lsn).contains(&record_lsn);
            let lsn = if is_on_disk { record_lsn } else { report.wal_lsn };
            (self.known.own_timeline, self.known.own_lsn) = (timeline, lsn);
        }
    }

    /// No commit relies on the servers of a standby site. After a drill, they are rewound to less
    /// WAL than they have confirmed.
    pub fn forget_confirmed(&mut self) {
        self.own = OwnWal::Complete;
        (self.known.own_timeline, self.known.own_lsn, self.known.is_incomplete) = (0, 0, false);
    }

    /// The primary of `epoch` had WAL up to there.
    pub fn set_primary(&mut self, epoch: u64, lsn: u64) {
        if let Some(known) = self.of_epoch(epoch) {
            known.primary_lsn = lsn;
        }
    }

    /// Takes a report of the primary of `epoch`.
    pub fn hear_primary(&mut self, epoch: u64, report: &ServerReport) {
        if let Some(known) = self.of_epoch(epoch) {
            known.primary_unawaited_lsn = known.primary_unawaited_lsn.max(report.unawaited_lsn);
            known.primary_stop_lsn = known.primary_stop_lsn.max(report.stop_lsn);
        }
    }

    /// Takes a report of this node's server. Its position at the shutdown is kept until it has more
    /// WAL.
    pub fn hear_own(&mut self, report: &ServerReport) {
        let has_more = report.receiving && (report.timeline, report.wal_lsn) > self.known.own_stop;
        if report.stop_lsn != 0 {
            self.known.own_stop = (report.timeline, report.stop_lsn);
        } else if has_more || report.pg_role == Some(PgRole::Primary) {
            self.known.own_stop = (0, 0);
        }
    }

    /// The positions, unless they are about a later primary than that of `epoch`.
    fn of_epoch(&mut self, epoch: u64) -> Option<&mut WalPositions> {
        let known = &mut self.known;
        if epoch > known.epoch {
            (known.epoch, known.primary_lsn) = (epoch, 0);
            (known.primary_unawaited_lsn, known.primary_stop_lsn) = (0, 0);
        }
        (epoch == known.epoch).then_some(known)
    }

    /// The positions.
    pub fn positions(&self) -> WalPositions {
        self.known
    }

    /// The positions, if they have changed since they were stored.
    pub fn unstored(&self) -> Option<WalPositions> {
        (self.known != self.stored).then_some(self.known)
    }

    /// The positions are being stored.
    pub fn storing(&mut self) {
        self.stored = self.known;
    }
}
