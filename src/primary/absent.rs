//! Servers that cannot say how much WAL they have, because they are down or still recover.
//!
//! Their nodes may vote all the same, so a leader may have a majority and only one server. What the
//! nodes remember of the other servers then decides whether that one may be promoted.

use std::collections::BTreeMap;

use super::observed::Observed;
use super::successor::LostPrimary;
use crate::bugs::{self, Bug};
use crate::cluster::{NoPrimary, WalPosition, WalPositions, WalStatus};
use crate::raft::NodeId;

/// The time from the end of a stand-in to the first answer of the worker that replaces it.
const GAP_NS: u64 = 3_000_000_000;

/// The nodes whose machines run, so that their servers are expected back.
#[derive(Clone, Debug)]
pub(super) struct Returning {
    /// Since when the leader waits.
    since_ns: u64,
    /// When each last had a stand-in or an answer.
    seen_ns: BTreeMap<NodeId, u64>,
}

impl Returning {
    pub(super) fn new(since_ns: u64) -> Returning {
        Returning { since_ns, seen_ns: BTreeMap::new() }
    }

    pub(super) fn update(&mut self, now: &Observed<'_>, answers: &BTreeMap<NodeId, WalStatus>) {
        let seen = now.stand_ins.iter().chain(answers.keys());
        self.seen_ns.extend(seen.map(|node| (*node, now.now_ns)));
    }
}

impl LostPrimary<'_> {
    /// The highest value of a position that any node has recorded for the lost primary.
    pub(super) fn remembered(&self, number: impl Fn(&WalPositions) -> u64) -> u64 {
        let epoch = self.now.cluster.epoch();
        self.memories.values().filter(|known| known.epoch == epoch).map(number).max().unwrap_or(0)
    }

    /// Why `node` must not be promoted before a server that was shut down has started again. A
    /// shutdown is no failure, so it loses nothing.
    pub(super) fn lacks_wal_of_stopped(
        &self,
        answers: &BTreeMap<NodeId, WalStatus>,
        node: NodeId,
    ) -> Option<NoPrimary> {
        let has = &answers[&node].position;
        let stop_lsn = self.remembered(|known| known.primary_stop_lsn);
        // A primary that has run again since its shutdown may have much more.
        if (1..self.reported_lsn(answers)).contains(&stop_lsn)
            && let Some(objection) = self.is_too_far_behind(answers, node)
        {
            return Some(objection);
        }
        let lacks = |stopped: NodeId| {
            let own = self.memories.get(&stopped).map(|known| known.own_stop).unwrap_or_default();
            let of_primary = if stopped == self.node { self.bytes_after(has, stop_lsn) } else { 0 };
            (self.lacks(has, own).max(of_primary), stopped)
        };
        let (bytes, stopped) = self.absent(answers).map(lacks).max()?;
        let is_binding = bytes > 0 && self.manual.is_none() && !bugs::on(Bug::StoppedWalIgnored);
        is_binding.then_some(NoPrimary::BehindStopped { node, stopped, bytes })
    }

    /// A server that is expected back after a crash, and may have more WAL than `best`. The leader
    /// waits for it for a limited time.
    pub(super) fn recovering(
        &self,
        answers: &BTreeMap<NodeId, WalStatus>,
        best: NodeId,
        returning: &Returning,
    ) -> Option<NoPrimary> {
        let limit_ms = self.now.settings.crash_recovery_timeout_ms;
        let waits = !self.now.cluster.synchronous
            && self.manual.is_none()
            && self.now.now_ns < returning.since_ns + u64::from(limit_ms) * 1_000_000;
        // After a power failure, no node has heard the primary, and any server may have its WAL.
        let is_unknown = !self.is_heard
            && (self.reported_lsn(answers) == 0 || self.missing_bytes(answers, best) > 0);
        let may_have_more = |node: &NodeId| {
            let known = self.memories.get(node).copied().unwrap_or_default();
            let own = (known.own_timeline, known.own_lsn);
            // `failover_max_lag` limits the loss of a crashed primary's own WAL.
            (*node != self.node && self.lacks(&answers[&best].position, own) > 0)
                || (is_unknown && self.may_choose(*node) && known.own_stop == (0, 0))
        };
        let is_expected = |node: &NodeId| {
            returning.seen_ns.get(node).is_some_and(|seen_ns| self.now.now_ns < seen_ns + GAP_NS)
        };
        let node = self.absent(answers).filter(is_expected).find(may_have_more)?;
        waits.then_some(NoPrimary::StandbyRecovers { node, limit_ms })
    }

    /// The members whose servers have not told their position.
    fn absent(&self, answers: &BTreeMap<NodeId, WalStatus>) -> impl Iterator<Item = NodeId> {
        let has_told = |node: &NodeId| answers.get(node).is_some_and(|s| s.position.timeline != 0);
        self.now.cluster.members.data_nodes().filter(move |node| !has_told(node))
    }

    /// How much of another server's WAL, as far as the lost primary had it too, is not in `has`.
    fn lacks(&self, has: &WalPosition, (timeline, lsn): (u32, u64)) -> u64 {
        let cluster = self.now.cluster;
        let is_current = cluster.primary.is_some_and(|primary| primary.timeline == timeline);
        match cluster.end_of(timeline) {
            Some(end) => self.bytes_after(has, lsn.min(end)),
            None if is_current || timeline == has.timeline => self.bytes_after(has, lsn),
            None => 0,
        }
    }
}
