//! A missing primary: how long the leader waits for it.
//!
//! A node that does not answer may have lost only its worker, and the server may still run. So the
//! leader probes the server's port. If nothing answers there, it does not wait at all. The probe
//! begins when the primary falls silent, before there is a new leader.

use super::controller::Action;
use super::observed::Observed;
use super::search::Search;
use crate::cluster::{Address, NoPrimary, PgRole, Ping};
use crate::raft::NodeId;

/// The interval of probes of a lost primary's server.
const PROBE_EVERY_NS: u64 = 250_000_000;
/// The same while the server recovers: each probe adds a line to its log.
const PROBE_RECOVERING_EVERY_NS: u64 = 1_000_000_000;
/// A probe without an answer after this time has failed.
const PROBE_NS_MAX: u64 = 1_000_000_000;
/// A leader gives its own server at least this much time before it chooses another one.
const OWN_SERVER_NS_MIN: u64 = 1_000_000_000;
/// The time for a shutdown, as long as no standby has the last commits.
const SHUTDOWN_NS_MAX: u64 = 60_000_000_000;
/// Once one has them, a shutdown that sends no more WAL for so long waits for something else: a
/// checkpoint, an archive, or a client. Standbys report their positions once a second.
const SHUTDOWN_QUIET_NS: u64 = 2_000_000_000;
/// A manual failover waits this long for a primary that recovers from a crash or has lost its
/// worker. The postmaster starts a lost worker again within a second.
const MANUAL_PATIENCE_NS: u64 = 2_000_000_000;
/// A primary that crashes again within this time has not recovered.
const STABLE_AFTER_NS: u64 = 5_000_000_000;

/// A missing primary.
#[derive(Debug)]
pub(super) struct Outage {
    pub(super) since_ns: u64,
    /// The part of `crash_recovery_timeout_ms` that earlier [`Crashes`] have used.
    pub(super) waited_ns: u64,
    pub(super) probe: ServerProbe,
    /// The search for the next primary, once the leader no longer waits.
    pub(super) search: Option<Search>,
    /// The search has found no server that can be promoted.
    pub(super) is_blocked: bool,
    /// Whether the last cause was [`Cause::PromotionBlocked`].
    pub(super) is_promotion_blocked: bool,
    pub(super) manual: Option<ManualFailover>,
    /// During a shutdown: the position of the standby that has the last commits, and since when.
    received: Option<(u64, u64)>,
}

/// A series of crashes of the primary. Each node follows it, because the leader changes with each.
#[derive(Debug, Default)]
pub(super) struct Crashes {
    up_since_ns: Option<u64>,
    /// The times of the first and the last crash.
    series: Option<(u64, u64)>,
}

impl Crashes {
    pub(super) fn observe(&mut self, now: &Observed<'_>) {
        let role = now.primary().and_then(|primary| now.report_of(primary.node).pg_role);
        if role == Some(PgRole::Primary) {
            if now.now_ns >= *self.up_since_ns.get_or_insert(now.now_ns) + STABLE_AFTER_NS {
                self.series = None;
            }
        } else if self.up_since_ns.take().is_some() {
            self.series.get_or_insert((now.now_ns, 0)).1 = now.now_ns;
        }
    }

    pub(super) fn duration_ns(&self) -> u64 {
        self.series.map_or(0, |(first_ns, last_ns)| last_ns - first_ns)
    }
}

/// Finds out whether the primary's server accepts connections.
#[derive(Debug, Default)]
pub(super) struct ServerProbe {
    last: Option<Probe>,
    /// The server was down at some time during the outage.
    was_down: bool,
    /// The node was still connected at a probe, so it hangs rather than has lost its worker.
    was_connected: bool,
    /// When the server began to accept connections.
    accepts_since_ns: u64,
}

#[derive(Debug)]
struct Probe {
    address: Address,
    sent_ns: u64,
    answer: Option<Ping>,
}

/// A failover on request. It ignores the settings and limits of automatic failover.
#[derive(Clone, Copy, Debug)]
pub(super) struct ManualFailover {
    /// The server to promote; `None` for the best one.
    pub(super) candidate: Option<NodeId>,
    pub(super) until_ns: u64,
}

/// Why the primary does not serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    /// The node does not answer: its worker has ended, or the whole server.
    NodeLost,
    /// The server is being shut down.
    ShuttingDown,
    /// The server recovers from a crash.
    Recovering,
    /// The server restores a backup.
    Restoring,
    /// The server was started as a standby.
    IsStandby,
    /// The promotion of the server is blocked.
    PromotionBlocked,
    /// The server asks to be replaced (`health`).
    Resigned,
}

/// What to do about a missing primary.
pub(super) enum Next {
    /// Wait; for a reason that users should know, or for a moment.
    Wait(Option<NoPrimary>),
    /// Search for another server.
    Search,
}

impl Outage {
    /// `probe`: the probes that this node has made before it led.
    pub(super) fn start(now_ns: u64, manual: Option<ManualFailover>, probe: ServerProbe) -> Outage {
        Outage {
            since_ns: now_ns,
            waited_ns: 0,
            probe,
            search: None,
            is_blocked: false,
            is_promotion_blocked: false,
            manual,
            received: None,
        }
    }

    /// Whether a search that began because of a blocked promotion may still succeed.
    pub(super) fn replaces_blocked_server(&self) -> bool {
        self.is_promotion_blocked && self.search.is_some() && !self.is_blocked
    }

    /// Follows the standbys of a primary that had WAL up to `last_lsn` when its shutdown began.
    pub(super) fn watch_standbys(&mut self, now: &Observed<'_>, last_lsn: u64) {
        let timeline = now.primary().map(|primary| primary.timeline);
        let standbys = now.voters.iter().map(|node| now.report_of(*node)).filter(|report| {
            report.pg_role == Some(PgRole::Standby) && Some(report.timeline) == timeline
        });
        let lsn = standbys.map(|report| report.wal_lsn).max().filter(|lsn| *lsn >= last_lsn);
        if lsn != self.received.map(|(lsn, _)| lsn) {
            self.received = lsn.map(|lsn| (lsn, now.now_ns));
        }
    }

    /// Whether to wait for the server of `node` or to search for another one.
    pub(super) fn next(
        &mut self,
        now: &Observed<'_>,
        node: NodeId,
        cause: Cause,
        actions: &mut Vec<Action>,
    ) -> Next {
        if now.cluster.awaits_primary && self.manual_failover(now).is_none() {
            let text =
                format!("no primary: waiting for node {node}, which the recovery has chosen");
            return Next::Wait(Some(NoPrimary::Other { text }));
        }
        let waits = self.waits(now, node, cause);
        match cause {
            Cause::Recovering if waits => return Next::Wait(Some(recovering(now, node))),
            Cause::Restoring if waits => {
                return Next::Wait(Some(NoPrimary::Restores { primary: node }));
            }
            Cause::PromotionBlocked if waits => return Next::Wait(None),
            _ => {}
        }
        if self.manual_failover(now).is_none() && !now.fails_over() {
            self.search = None;
            return Next::Wait(Some(NoPrimary::FailoverIsOff {
                primary: node,
                is_paused: now.cluster.paused,
            }));
        }
        if self.manual_failover(now).is_none() && now.primary_is_unfenced {
            self.search = None;
            let text = format!(
                "the primary, node {node}, is lost, but may still commit, because its \
                 postgresql_integration_enabled is off: stop it before a manual failover"
            );
            return Next::Wait(Some(NoPrimary::Other { text }));
        }
        if self.search.is_some() && self.was_started_again(now, node, cause, actions) {
            // The leader waits for its worker, as for that of a server that never stopped.
            (self.search, self.since_ns) = (None, now.now_ns);
        }
        if self.search.is_some() || !matches!(cause, Cause::NodeLost | Cause::ShuttingDown) {
            return Next::Search;
        }
        // The node is silent, but its server may still run and have a postmaster that restarts
        // what is missing.
        let cause = match self.probe.check(now, node, actions) {
            None if waits || now.now_ns < self.since_ns + PROBE_NS_MAX => return Next::Wait(None),
            None | Some(Ping::NoResponse) => return Next::Search,
            // ramd or systemd has started the server again, and a standby can be promoted sooner.
            Some(Ping::Reject | Ping::Silent) if self.probe.was_down => return Next::Search,
            Some(Ping::Silent) if cause == Cause::ShuttingDown => return Next::Search,
            // After a crash, the postmaster starts the worker only when recovery is complete.
            Some(Ping::Reject) if cause == Cause::NodeLost => Cause::Recovering,
            Some(_) => cause,
        };
        if !self.waits(now, node, cause) {
            return Next::Search;
        }
        Next::Wait(Some(match cause {
            Cause::Recovering => recovering(now, node),
            Cause::ShuttingDown => NoPrimary::ShutsDown { primary: node },
            _ => NoPrimary::LacksWorker { primary: node },
        }))
    }

    /// Whether the server of a lost primary answers again, and no other server can be promoted. The
    /// standbys may then receive what they lack, before the worker of the primary answers.
    fn was_started_again(
        &mut self,
        now: &Observed<'_>,
        node: NodeId,
        cause: Cause,
        actions: &mut Vec<Action>,
    ) -> bool {
        if !self.is_blocked || cause != Cause::NodeLost || self.manual_failover(now).is_some() {
            return false;
        }
        self.probe.check(now, node, actions);
        self.probe.is_answering() && std::mem::take(&mut self.probe.was_down)
    }

    /// Whether the leader still waits for the primary.
    fn waits(&self, now: &Observed<'_>, node: NodeId, cause: Cause) -> bool {
        let ms = |ms: u32| u64::from(ms) * 1_000_000;
        let is_quiet = |(_, since_ns)| now.now_ns >= since_ns + SHUTDOWN_QUIET_NS;
        let mut patience_ns = match cause {
            Cause::NodeLost | Cause::PromotionBlocked => ms(now.settings.failover_grace_ms),
            Cause::ShuttingDown if self.received.is_some_and(is_quiet) => 0,
            Cause::ShuttingDown => SHUTDOWN_NS_MAX,
            Cause::Recovering => {
                ms(now.settings.crash_recovery_timeout_ms).saturating_sub(self.waited_ns)
            }
            // An administrator wants its data, not those of the standbys.
            Cause::Restoring => u64::MAX,
            Cause::IsStandby | Cause::Resigned => 0,
        };
        if self.manual_failover(now).is_some() && cause != Cause::ShuttingDown {
            patience_ns = patience_ns.min(MANUAL_PATIENCE_NS);
        }
        if node == now.node {
            patience_ns = patience_ns.max(OWN_SERVER_NS_MIN);
        }
        let since_ns = match cause {
            // PostgreSQL starts the worker when recovery is complete.
            Cause::NodeLost => self.since_ns.max(self.probe.accepts_since_ns),
            _ => self.since_ns,
        };
        self.search.is_none() && now.now_ns < since_ns.saturating_add(patience_ns)
    }

    /// The manual failover in progress, if its time is not over.
    pub(super) fn manual_failover(&self, now: &Observed<'_>) -> Option<ManualFailover> {
        self.manual.filter(|manual| now.now_ns < manual.until_ns)
    }
}

impl ServerProbe {
    /// The server at `address` answered a probe.
    pub(super) fn answered(&mut self, address: &Address, answer: Ping) {
        if let Some(probe) = self.last.as_mut().filter(|probe| probe.address == *address) {
            if answer == Ping::Accept && probe.answer != Some(answer) {
                self.accepts_since_ns = probe.sent_ns;
            }
            probe.answer = Some(answer);
            // After the crash of a process, the postmaster ends the worker, and is silent while it
            // replaces its shared memory. With large `shared_buffers`, that takes seconds.
            let hangs = answer == Ping::Silent && self.was_connected;
            self.was_down |= answer == Ping::NoResponse || hangs;
        }
    }

    /// Probes the server of `node` at intervals. Returns its last answer; `None` before the first.
    pub(super) fn check(
        &mut self,
        now: &Observed<'_>,
        node: NodeId,
        actions: &mut Vec<Action>,
    ) -> Option<Ping> {
        let member = now.cluster.members.get(&node);
        let Some(address) = member.and_then(|member| member.pg_address.clone()) else {
            return Some(Ping::NoResponse);
        };
        let last = self.last.as_ref().filter(|probe| probe.address == address);
        let answer = last.and_then(|probe| probe.answer);
        let pause_ns = match answer {
            Some(Ping::Reject) => PROBE_RECOVERING_EVERY_NS,
            Some(_) => PROBE_EVERY_NS,
            None => PROBE_NS_MAX,
        };
        if last.is_none_or(|probe| now.now_ns >= probe.sent_ns + pause_ns) {
            actions.push(Action::Probe(address.clone()));
            self.was_connected |= now.is_connected(node);
            self.last = Some(Probe { address, sent_ns: now.now_ns, answer });
        }
        answer
    }

    /// Whether the server answered the last probe.
    pub(super) fn is_answering(&self) -> bool {
        let answer = self.last.as_ref().and_then(|probe| probe.answer);
        matches!(answer, Some(Ping::Accept | Ping::Reject))
    }
}

fn recovering(now: &Observed<'_>, primary: NodeId) -> NoPrimary {
    NoPrimary::Recovers { primary, limit_ms: now.settings.crash_recovery_timeout_ms }
}
