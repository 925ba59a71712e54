//! WAL positions and their order: by the history of the timelines first, then by LSN (PostgreSQL
//! documentation, "Timelines"; src/backend/access/transam/timeline.c).

use std::cmp::Ordering;

/// Why a standby cannot be promoted, although its position shows all that it has confirmed.
pub const DAMAGED_WAL: &str = "its WAL is damaged: start a server that has this WAL, or give it up \
                               by removing pgsql_tmp.pgraft_damage from the data directory";
/// The suffix of the message that refuses to promote a standby whose history contradicts the log.
pub const FOREIGN_TIMELINE: &str = "comes from a manual promotion";

/// The end of a timeline in the history of another one: a line of a `.history` file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize))]
pub struct Switch {
    /// The timeline that ended.
    pub timeline: u32,
    /// Where it ended: both timelines share the WAL before this LSN.
    pub ends: u64,
}

/// The largest number of switches in a position. No database cluster has so many failovers.
pub const SWITCHES_MAX: usize = 1024;

/// The end of a server's WAL.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize))]
pub struct WalPosition {
    /// The timeline; 0 unknown.
    pub timeline: u32,
    /// The LSN: on a primary the flush position, on a standby the larger of the received and
    /// replayed positions.
    pub lsn: u64,
    /// The ancestors of the timeline, oldest first.
    pub history: Vec<Switch>,
}

/// Positions in the WAL, which a node remembers after a restart and tells the other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WalPositions {
    /// The epoch of the last primary.
    pub epoch: u64,
    /// The farthest position that this primary reported; 0 unknown.
    pub primary_lsn: u64,
    /// Its [`super::ServerReport::unawaited_lsn`].
    pub primary_unawaited_lsn: u64,
    /// Its [`super::ServerReport::stop_lsn`] at its last shutdown.
    pub primary_stop_lsn: u64,
    /// The timeline of `own_lsn`.
    pub own_timeline: u32,
    /// How far this node's server had replayed or written WAL; 0 unknown.
    pub own_lsn: u64,
    /// The timeline and the end of its WAL while it is shut down; otherwise zeros.
    pub own_stop: (u32, u64),
    /// The server lacked WAL that it had before.
    pub is_incomplete: bool,
}

/// A standby's record that commits may rely on WAL which it has written, but not flushed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Unflushed {
    /// The timeline of these commits; 0: there are none.
    pub timeline: u32,
    /// Identifies the boot of the machine in whose memory they may be.
    pub boot: u64,
}

impl WalPosition {
    /// Whether this history has a timeline with the number of `other` that begins elsewhere.
    pub fn contradicts(&self, other: &WalPosition) -> bool {
        let own = self.forks().find(|(timeline, _)| *timeline == other.timeline);
        own.zip(other.history.last()).is_some_and(|((_, own), theirs)| own != theirs)
    }

    /// Where the timeline branches from its parent; `None` if it is the first.
    pub fn fork(&self) -> Option<Switch> {
        self.history.last().copied()
    }

    /// The timeline that has the WAL after `lsn` in this history.
    pub fn timeline_at(&self, lsn: u64) -> u32 {
        self.history.iter().find(|switch| lsn < switch.ends).map_or(self.timeline, |it| it.timeline)
    }

    /// Whether the timeline of `other` is in this history, and not only its number. The number
    /// decides if the history of `other` is unknown.
    pub fn passes_through(&self, other: &WalPosition) -> bool {
        let at = self.history.iter().position(|switch| switch.timeline == other.timeline);
        at.is_some_and(|at| other.history.is_empty() || self.history[..at] == other.history)
    }

    /// The timeline and its ancestors except the first, each with the switch from its parent.
    pub(super) fn forks(&self) -> impl Iterator<Item = (u32, &Switch)> {
        let later = self.history.iter().skip(1).map(|switch| switch.timeline);
        later.chain([self.timeline]).zip(&self.history)
    }

    /// Compares the WAL of two servers. `None` if neither can follow the other, because both have
    /// WAL that the other's history lacks, or because a position is unknown.
    pub fn compare(&self, other: &WalPosition) -> Option<Ordering> {
        if self.timeline == 0 || other.timeline == 0 {
            return None;
        }
        if self.timeline == other.timeline {
            return Some(self.lsn.cmp(&other.lsn));
        }
        if other.descends_from(self) {
            return Some(Ordering::Less);
        }
        self.descends_from(other).then_some(Ordering::Greater)
    }

    /// Whether this history contains all WAL of `ancestor`, which is on another timeline.
    fn descends_from(&self, ancestor: &WalPosition) -> bool {
        let end = self.history.iter().find(|switch| switch.timeline == ancestor.timeline);
        end.is_some_and(|switch| ancestor.lsn <= switch.ends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(timeline: u32, lsn: u64, history: &[(u32, u64)]) -> WalPosition {
        let history = history.iter().map(|&(timeline, ends)| Switch { timeline, ends }).collect();
        WalPosition { timeline, lsn, history }
    }

    #[test]
    fn positions_on_the_same_timeline_are_ordered_by_lsn() {
        assert_eq!(at(1, 5, &[]).compare(&at(1, 7, &[])), Some(Ordering::Less));
        assert_eq!(at(1, 7, &[]).compare(&at(1, 7, &[])), Some(Ordering::Equal));
    }

    #[test]
    fn timelines_are_ahead_of_their_ancestors() {
        let new = at(2, 6, &[(1, 5)]);
        assert_eq!(at(1, 5, &[]).compare(&new), Some(Ordering::Less));
        assert_eq!(new.compare(&at(1, 3, &[])), Some(Ordering::Greater));
        // The LSN can be lower, if nothing was written since the promotion.
        assert_eq!(at(2, 4, &[(1, 5)]).compare(&at(1, 5, &[])), Some(Ordering::Greater));
    }

    #[test]
    fn wal_beyond_the_end_of_the_timeline_has_diverged() {
        let new = at(2, 100, &[(1, 5)]);
        assert_eq!(at(1, 6, &[]).compare(&new), None);
        assert_eq!(new.compare(&at(1, 1_000_000, &[])), None);
    }

    #[test]
    fn siblings_and_unknown_positions_have_no_order() {
        let (two, three) = (at(2, 9, &[(1, 5)]), at(3, 9, &[(1, 7)]));
        assert_eq!(two.compare(&three), None);
        assert_eq!(WalPosition::default().compare(&two), None);
        assert_eq!(WalPosition::default().compare(&WalPosition::default()), None);
    }
}
