//! Whether a cascading standby follows the source in its roles, or the primary in its place.

use crate::cluster::{PgRole, ServerReport, Source};
use crate::primary::Observed;
use crate::raft::NodeId;

/// How long a cascading standby follows the primary before it tries its source again. No step of a
/// switchover takes longer.
const BYPASS_NS: u64 = 30_000_000_000;

#[derive(Debug, Default)]
pub(super) struct Cascade {
    /// The epoch and the source to which the other fields belong.
    link: Option<(u64, Source)>,
    /// The end of this server's WAL, and since when the server has waited there for more.
    waiting: Option<(u64, u64)>,
    /// The server follows the primary at least until this time.
    bypass_until_ns: u64,
    /// The server does not return to a source that has less WAL.
    needed_lsn: u64,
}

impl Cascade {
    /// Has the server follow the primary for a while.
    pub(super) fn bypass_source(&mut self, now: &Observed<'_>) {
        self.forget_former_link(now);
        self.bypass_until_ns = now.now_ns + BYPASS_NS;
    }

    /// Whether to follow `source`: a standby that passes on new WAL of the primary's `timeline`.
    pub(super) fn follows(&mut self, now: &Observed<'_>, source: NodeId, timeline: u32) -> bool {
        self.forget_former_link(now);
        let (report, members) = (now.report_of(source), &now.cluster.members);
        let restores = |node| members.roles(node).source == Source::Archive;
        let is_able = report.pg_role == Some(PgRole::Standby)
            && (receives(&report, timeline) || restores(source))
            && (now.now_ns >= self.bypass_until_ns && report.wal_lsn >= self.needed_lsn);
        // An archive gets WAL only in whole segments, so its readers are behind the primary.
        let primary = now.primary().filter(|_| !members.upstream_of(source).any(restores));
        let (own, ahead) = (now.own_report(), primary.map_or(report, |it| now.report_of(it.node)));
        // PostgreSQL starts a WAL receiver only after the replay of all local WAL.
        let holds_replay = own.is_delayed || own.impairment.is_some();
        let waits = (receives(&own, timeline) || !holds_replay || own.record_lsn >= own.wal_lsn)
            && own.pg_role == Some(PgRole::Standby)
            && own.wal_lsn < ahead.wal_lsn.min(ahead.record_lsn);
        let since_ns = self.waiting.filter(|it| it.0 == own.wal_lsn).map_or(now.now_ns, |it| it.1);
        self.waiting = (is_able && waits).then_some((own.wal_lsn, since_ns));
        let limit_ns = u64::from(now.settings.stall_timeout_ms) * 1_000_000;
        if self.waiting.take_if(|_| now.now_ns >= since_ns + limit_ns).is_some() {
            log::warn!("no WAL arrives from node {source}: following the primary instead");
            self.bypass_source(now);
            self.needed_lsn = own.wal_lsn + 1;
            return false;
        }
        is_able
    }

    fn forget_former_link(&mut self, now: &Observed<'_>) {
        let link = Some((now.cluster.epoch(), now.cluster.members.roles(now.node).source));
        if self.link != link {
            *self = Cascade { link, ..Cascade::default() };
        }
    }
}

/// Whether the WAL receiver runs, and is not on a timeline before `timeline`. At the end of an
/// earlier timeline, the receiver is idle until the replay has caught up.
fn receives(report: &ServerReport, timeline: u32) -> bool {
    report.receiving && !(1..timeline).contains(&report.timeline)
}
