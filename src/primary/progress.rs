//! Which standbys keep up with the primary. Commits and logical decoding wait only for these.

use std::collections::BTreeMap;

use super::observed::Observed;
use crate::cluster::PgRole;
use crate::raft::NodeId;

#[derive(Debug, Default)]
pub(super) struct Standbys(BTreeMap<NodeId, Progress>);

/// A standby keeps up while it receives what the primary has written within `stall_timeout_ms`, or
/// within `max_loss`.
#[derive(Debug)]
struct Progress {
    awaited_lsn: u64,
    since_ns: u64,
    keeps_up: bool,
    /// The end of its WAL, and since when it has streamed without getting further.
    stuck: (u64, u64),
}

impl Standbys {
    pub(super) fn retain(&mut self, is_watched: impl Fn(&NodeId) -> bool) {
        self.0.retain(|node, _| is_watched(node));
    }

    pub(super) fn keeps_up(&mut self, now: &Observed<'_>, node: NodeId) -> bool {
        let (own, report) = (now.own_report(), now.report_of(node));
        // A standby may have WAL that it has not replayed, and cannot pass on.
        let awaited_lsn = if now.is_site_leader() { own.record_lsn } else { own.wal_lsn };
        let from_now = |keeps_up| Progress {
            awaited_lsn,
            since_ns: now.now_ns,
            keeps_up,
            stuck: (report.wal_lsn, now.now_ns),
        };
        // A voter counts as current at first, unless commits waited for no standby before.
        let was_alone = now.cluster.rule.as_ref().is_some_and(|rule| rule.needed == 0);
        let is_current = !was_alone && now.voters.contains(&node);
        let progress = self.0.entry(node).or_insert_with(|| from_now(is_current));
        // A promotion drops an incomplete record, which may be long.
        if awaited_lsn != 0 {
            progress.awaited_lsn = progress.awaited_lsn.min(awaited_lsn);
        }
        let limit_ms = now.settings.stall_timeout_ms.max(now.settings.demand.loss_ms);
        let limit_ns = u64::from(limit_ms) * 1_000_000;
        let is_late = now.now_ns >= progress.since_ns + limit_ns;
        if now.streams(node) && report.wal_lsn >= progress.awaited_lsn {
            *progress = from_now(!is_late);
        } else if is_late || !now.is_connected(node) || report.pg_role != Some(PgRole::Standby) {
            progress.keeps_up = false;
        }
        if progress.stuck.0 != report.wal_lsn || !now.streams(node) {
            progress.stuck = (report.wal_lsn, now.now_ns);
        }
        progress.keeps_up
    }

    /// Whether a standby that does not keep up seems to stream, but receives nothing.
    pub(super) fn hangs(&self, now: &Observed<'_>, node: NodeId) -> bool {
        let limit_ns = u64::from(now.settings.stall_timeout_ms) * 1_000_000;
        self.0.get(&node).is_some_and(|it| !it.keeps_up && now.now_ns >= it.stuck.1 + limit_ns)
    }
}
