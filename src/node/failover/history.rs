//! Observes the primary for the [history](crate::cluster::History). Each node does that, because it
//! may become the leader that records the cause, or the primary that ends the outage.

use crate::cluster::{
    Amendment, Cause, Command, CommitWait, Impairment, Loss, Move, PgRole, ServerReport, Version,
};
use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::node::host::ticker::TICK_MS;
use crate::primary::{Controller, Replacement};
use crate::raft::{NodeId, Term};

const MS: u64 = 1_000_000;
/// If a commit has waived the standbys within this time, others may have followed it unreported.
const WAIVERS_NS: u64 = 60_000 * MS;

#[derive(Debug, Default)]
pub(super) struct Recorder {
    /// The last primary that this node has seen at work, with its name.
    primary: Option<(NodeId, String)>,
    /// When that was; all times are CLOCK_BOOTTIME.
    served_ns: u64,
    /// Why it has ceased to serve.
    cause: Option<Cause>,
    /// Whether it has told how far its successor must have the WAL.
    has_stopped: bool,
    /// Its [`ServerReport::unawaited_lsn`], and when that has last changed.
    waived: (u64, u64),
    /// The duration of the outage that this node's server has ended.
    outage_ms: Option<u64>,
    /// The term and the change for which this node has proposed that.
    proposed: Option<(Term, u64)>,
}

impl Recorder {
    /// Returns a command if this node's server has ended an outage.
    pub(super) fn observe<E: Effects>(
        &mut self,
        cx: &Context<E>,
        may_commit: bool,
        is_silent: bool,
    ) -> Option<Command> {
        let (node, now_ns) = (cx.cluster.primary?.node, cx.fx.now_ns());
        let is_own = node == cx.identity.node;
        let report = cx.report_of(node).unwrap_or_default();
        let is_heard = !is_silent && cx.raft.leader() == Some(node);
        let is_watched = self.primary.as_ref().is_some_and(|(watched, _)| *watched == node);
        let lacks_standbys = !is_watched && report.commit_wait == Some(CommitWait::Standbys);
        if !(if is_own { may_commit } else { is_heard }) || !serves(&report) || lacks_standbys {
            if is_watched {
                self.diagnose(cx, &report, is_silent && cx.is_connected(node));
            }
            return None;
        }
        if !is_watched {
            let former = self.primary.replace((node, cx.cluster.members.name(node)));
            self.outage_ms = former.map(|_| (now_ns - self.served_ns) / MS);
        }
        let unheard_ns = u64::from(cx.raft.heard_from_leader_ticks()) * u64::from(TICK_MS) * MS;
        (self.served_ns, self.cause) = (now_ns.saturating_sub(unheard_ns), None);
        self.has_stopped = false;
        if self.waived.0 != report.unawaited_lsn {
            self.waived = (report.unawaited_lsn, now_ns);
        }
        let last = cx.cluster.history.moves.last().filter(|it| is_own && !it.has_ended)?;
        let attempt = Some((cx.raft.term(), last.epoch));
        (std::mem::replace(&mut self.proposed, attempt) != attempt).then_some(Command::Amend {
            epoch: last.epoch,
            amendment: Amendment::End(self.outage_ms),
        })
    }

    /// The first symptom counts, unless the primary itself reports a better one.
    fn diagnose<E: Effects>(&mut self, cx: &Context<E>, report: &ServerReport, is_silent: bool) {
        self.has_stopped |= report.stop_lsn != 0;
        let reported = match report.impairment {
            Some(Impairment::WalStalled | Impairment::DiskFailed) => Some(Cause::Disk),
            Some(Impairment::RefusesClients) => Some(Cause::Shutdown),
            Some(Impairment::NoLogins) => Some(Cause::NoLogins),
            _ => self.has_stopped.then_some(Cause::Shutdown),
        };
        let seen = match report.pg_role {
            // The worker has lost its postmaster.
            _ if report.stopping => Some(Cause::Crash),
            _ if is_silent => Some(Cause::Silence),
            None => Some(Cause::Crash),
            Some(_) => None,
        };
        if self.cause.is_none() && reported == Some(Cause::Disk) {
            let stalled_ns = u64::from(cx.config.stall_timeout_ms) * MS;
            self.served_ns = self.served_ns.saturating_sub(stalled_ns);
        }
        self.cause = reported.or(self.cause).or(seen);
    }

    /// Adds an entry for the history to a command that replaces the primary.
    pub(super) fn complete<E: Effects>(
        &self,
        cx: &Context<E>,
        command: Command,
        controller: &Controller,
    ) -> Command {
        let (Command::SetPrimary { primary }, Some(former)) = (&command, cx.cluster.primary) else {
            return command;
        };
        if former.node == primary.node
            || cx.cluster.version < Version::V1_4
            || cx.cluster.site.follows()
            || !cx.config.integration_enabled
        {
            return command;
        }
        let members = &cx.cluster.members;
        let watched = self.primary.as_ref().filter(|(node, _)| *node == former.node);
        let replacement = controller.replacement().filter(|it| it.epoch == primary.epoch);
        let cause = match self.cause.filter(|_| watched.is_some()) {
            _ if !members.contains_key(&former.node) => Cause::Removal,
            Some(cause @ (Cause::Shutdown | Cause::NoLogins)) => cause,
            _ if replacement.is_none() => Cause::Switchover,
            Some(cause) => cause,
            None if watched.is_some() => Cause::Silence,
            None => Cause::Unknown,
        };
        let ago_ns = watched.map_or(0, |_| cx.fx.now_ns() - self.served_ns);
        let entry = Move {
            epoch: primary.epoch,
            unix_ms: (cx.fx.unix_us().unsigned_abs() / 1000).saturating_sub(ago_ns / MS),
            from: former.node,
            from_name: match watched {
                Some((_, name)) if cause == Cause::Removal => name.clone(),
                _ => members.name(former.node),
            },
            to: primary.node,
            to_name: members.name(primary.node),
            cause,
            is_manual: replacement.is_some_and(|it| it.manual),
            has_ended: false,
            outage_ms: None,
            loss: replacement.map_or(Loss::Nothing, |it| self.loss(cx, &it)),
            is_acknowledged: false,
        };
        Command::MovePrimary { primary: *primary, entry: entry.into() }
    }

    fn loss<E: Effects>(&self, cx: &Context<E>, replacement: &Replacement) -> Loss {
        let has_waivers = self.waived.0 != 0 && self.served_ns < self.waived.1 + WAIVERS_NS;
        let is_promised = cx.cluster.synchronous && cx.cluster.loss_ms() == 0 && !has_waivers;
        match replacement.missing_bytes {
            0 if is_promised && replacement.is_covered => Loss::Nothing,
            0 if self.has_stopped && !replacement.manual => Loss::Nothing,
            0 => Loss::Unknown,
            bytes => Loss::Bytes(bytes),
        }
    }
}

fn serves(report: &ServerReport) -> bool {
    (report.pg_role == Some(PgRole::Primary) && report.leaving == 0 && !report.stopping)
        && report.impairment != Some(Impairment::WalStalled)
}
