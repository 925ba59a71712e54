//! The first step of a switchover, in which commits go on: the next primary receives a new WAL
//! record and replays it, which shows that it does not hang. Meanwhile it cancels queries that hold
//! up its replay, and commits write at most half as fast as it proceeds.

use super::observed::Observed;
use super::pace;
use crate::cluster::{Backlog, Impairment, WalStatus};
use crate::raft::NodeId;

/// The backlog at which the switchover goes on at once.
const READY_MS: u32 = 50;
/// The backlog at which it goes on when its time is over.
const TOLERABLE_MS: u32 = 400;
/// A standby receives so much WAL in a moment.
const NEAR_BYTES: u64 = 4 << 20;
/// The minimum interval between the WAL records that test whether the standby receives WAL.
const PROBE_EVERY_NS: u64 = 20_000_000;
/// The time after which a standby that receives nothing is taken to hang.
const SILENCE_NS_MAX: u64 = 4_000_000_000;

/// What to do next.
pub(super) enum Next {
    /// Write and flush a new record.
    Probe,
    /// Ask the next primary for its status.
    Ask,
    /// Wait for the flush.
    Wait,
    /// The switchover goes on.
    Done,
    /// The pause would be long, for this reason.
    Behind(String),
    /// The switchover cannot succeed, for this reason.
    Failed(String),
}

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    until_ns: u64,
    probed_ns: u64,
    /// The end of the last new record, once it is flushed.
    lsn: Option<u64>,
    /// The end of the first new record, and whether the next primary has replayed that far.
    first_lsn: Option<u64>,
    has_replayed: bool,
    /// The replay position in the first answer of the next primary, and whether it has advanced.
    first_replayed: Option<u64>,
    has_advanced: bool,
    /// Whether the next primary lacked much when the last record was written.
    was_far: bool,
    /// The time and the end of its WAL in its first answer, and when that last advanced.
    first: Option<(u64, u64)>,
    received: (u64, u64),
    replay: Backlog,
    /// The most bytes by which a standby was behind.
    peak: u64,
    /// [`pace::Pace::brake`]
    pub(super) brake: Option<u64>,
}

impl CatchUp {
    /// The caller writes the first record.
    pub(super) fn start(now_ns: u64, until_ns: u64) -> CatchUp {
        let until_ns = until_ns.max(now_ns + SILENCE_NS_MAX);
        CatchUp { until_ns, probed_ns: now_ns, received: (now_ns, 0), ..CatchUp::default() }
    }

    pub(super) fn flushed(&mut self, lsn: u64) {
        self.lsn = Some(lsn);
        self.first_lsn.get_or_insert(lsn);
    }

    pub(super) fn answered(&mut self, now_ns: u64, status: &WalStatus) {
        let end = status.position.lsn;
        if self.first.is_some() && end > self.received.1 {
            self.received.0 = now_ns;
        }
        self.first.get_or_insert((now_ns, end));
        (self.received.1, self.replay) = (end, status.backlog);
        let replayed = end.saturating_sub(status.unreplayed_bytes);
        self.has_advanced |= replayed > *self.first_replayed.get_or_insert(replayed);
        self.has_replayed |= self.first_lsn.is_some_and(|lsn| lsn <= replayed);
        self.was_far |= self.lsn.is_some_and(|lsn| lsn.saturating_sub(end) > NEAR_BYTES);
    }

    /// The WAL that the next primary has not received.
    fn transit(&self, now: &Observed<'_>) -> Backlog {
        let Some((ns, lsn)) = self.first.filter(|_| self.was_far) else {
            return Backlog::default();
        };
        let speed = match (now.now_ns - ns) / 1_000_000 {
            0..200 => Backlog::USUAL_SPEED,
            ms => (self.received.1.saturating_sub(lsn) / ms).saturating_mul(1000).max(1 << 18),
        };
        let end = now.own_report().wal_lsn.max(self.lsn.unwrap_or(0));
        Backlog::of(end.saturating_sub(self.received.1), speed)
    }

    pub(super) fn next(&mut self, now: &Observed<'_>, to: NodeId) -> Next {
        let others =
            pace::confirmers(now, to).into_iter().map(|it| (now.report_of(it).backlog, it));
        let (backlog, node) = others.fold((self.replay.max(self.transit(now)), to), Ord::max);
        self.peak = self.peak.max(backlog.bytes());
        if backlog.ms > READY_MS {
            self.brake = Some(backlog.speed / 2);
        }
        let is_received = self.first.is_some() && self.lsn.is_some_and(|it| it <= self.received.1);
        let is_late = now.now_ns >= self.until_ns;
        let gains = backlog.bytes().saturating_add(NEAR_BYTES) < self.peak;
        // A delayed standby goes on only in its promotion.
        let replays = self.has_replayed || gains || now.report_of(to).is_delayed;
        if is_received && replays && !self.was_far && backlog.ms <= READY_MS {
            Next::Done
        } else if now.now_ns >= self.received.0 + SILENCE_NS_MAX && !is_received {
            Next::Failed(match self.lsn {
                None => "WAL was not flushed in time".to_owned(),
                Some(_) => format!("node {to} did not receive all WAL in time"),
            })
        } else if is_late && !replays && (backlog.ms <= TOLERABLE_MS || !self.has_advanced) {
            Next::Failed(format!("node {to} replays no WAL"))
        } else if is_late && now.report_of(node).impairment == Some(Impairment::ReplayStalled) {
            Next::Failed(format!("node {node} replays no WAL"))
        } else if is_late && backlog.ms <= TOLERABLE_MS {
            Next::Done
        } else if is_late {
            let trend = if gains { "is catching up" } else { "does not catch up" };
            let seconds = f64::from(backlog.ms) / 1000.0;
            Next::Behind(format!("node {node} {trend}, and commits would wait for {seconds:.1} s"))
        } else if is_received && now.now_ns >= self.probed_ns + PROBE_EVERY_NS {
            (self.lsn, self.was_far, self.probed_ns) = (None, false, now.now_ns);
            Next::Probe
        } else if self.lsn.is_some() {
            Next::Ask
        } else {
            Next::Wait
        }
    }
}
