//! Whether a cascading standby follows the source in its roles, or the primary in its place.

use crate::cluster::{PgRole, Source};
use crate::primary::Observed;
use crate::raft::NodeId;

/// The next primary of a switchover follows the primary for this time after each request. That is
/// longer than any step of a switchover.
const BYPASS_NS: u64 = 15_000_000_000;

#[derive(Debug, Default)]
pub(super) struct Cascade {
    /// The source, the end of its WAL, and since when the primary has had more.
    behind: Option<((NodeId, u64), u64)>,
    /// The epoch of the last switchover that needed this server, and the end of its `BYPASS_NS`.
    bypass: (u64, u64),
}

impl Cascade {
    /// A switchover needs the latest WAL on this server, which a source may get late or never.
    pub(super) fn bypass_source(&mut self, now: &Observed<'_>) {
        self.bypass = (now.cluster.epoch(), now.now_ns + BYPASS_NS);
    }

    /// Whether to follow `source`: a standby that gets new WAL of the primary's `timeline`.
    pub(super) fn follows(&mut self, now: &Observed<'_>, source: NodeId, timeline: u32) -> bool {
        let (report, members) = (now.report_of(source), &now.cluster.members);
        let restores = |node| members.roles(node).source == Source::Archive;
        // An archive gets WAL only in whole segments.
        let hangs = self.is_stalled(now, source) && !members.upstream_of(source).any(restores);
        // At the end of a timeline, the WAL receiver is idle until the replay has reached that end.
        let receives = report.receiving && !(1..timeline).contains(&report.timeline) && !hangs;
        let is_bypassed = self.bypass.0 == now.cluster.epoch() && now.now_ns < self.bypass.1;
        report.pg_role == Some(PgRole::Standby) && (receives || restores(source)) && !is_bypassed
    }

    /// Whether `source` has received nothing for `stall_timeout_ms`, although there was more WAL.
    fn is_stalled(&mut self, now: &Observed<'_>, source: NodeId) -> bool {
        let primary = now.primary().map(|it| now.report_of(it.node)).unwrap_or_default();
        let end = (source, now.report_of(source).wal_lsn);
        let since_ns = self.behind.filter(|(last, _)| *last == end).map_or(now.now_ns, |it| it.1);
        self.behind = (end.1 < primary.wal_lsn.min(primary.record_lsn)).then_some((end, since_ns));
        let limit_ns = u64::from(now.settings.stall_timeout_ms) * 1_000_000;
        self.behind.is_some() && now.now_ns >= since_ns + limit_ns
    }
}
