//! What administrators ask for: a switchover from a primary that serves, or a manual failover from
//! one that is lost. The controller starts the operation and tells how it went.

use super::controller::{Controller, Phase};
use super::observed::Observed;
use super::outage::ManualFailover;
use super::switchover::Switchover;
use crate::cluster::PgRole;
use crate::raft::{NodeId, Term};

/// A manual failover fails if no server can be promoted within this time.
const MANUAL_NS_MAX: u64 = 5_000_000_000;
/// A standby that does not answer or receive WAL may do so in a moment: reports come every second.
const REPORT_NS_MAX: u64 = 1_500_000_000;

/// An operation that an administrator started. [`Controller::outcome`] tells how it went.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    /// The role moves from the serving primary to another server.
    Switchover {
        /// The node of the next primary.
        to: NodeId,
        /// The term in which it started.
        term: Term,
    },
    /// A lost primary is replaced.
    Failover {
        /// The epoch of the lost primary.
        epoch: u64,
        /// The time at which the attempt ends.
        until_ns: u64,
    },
}

/// The answer to a request to move the primary's role.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Started {
    /// The operation runs.
    Operation(Operation),
    /// Something else is in progress. Ask again later.
    Later,
    /// The server does not stream from the primary, so it cannot take over.
    NotStreaming,
    /// The server must not take over from one that serves, and why.
    Refused(&'static str),
}

/// The outcome of an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The operation is in progress.
    InProgress,
    /// The new primary leads.
    Done,
    /// The role did not move to this node.
    Failed {
        /// The node.
        to: NodeId,
        /// Why the switchover was cancelled; empty if that is unknown.
        reason: String,
    },
    /// No server could be promoted, and why.
    NobodyPromoted(String),
    /// The lost primary, this node, serves again.
    PrimaryIsBack(NodeId),
    /// Another node leads and has to continue.
    LeaderChanged,
}

impl Controller {
    /// Starts to move the primary's role to the server of `to`: by a switchover if the primary
    /// serves, otherwise by a manual failover.
    pub fn start_transfer(&mut self, now: &Observed<'_>, to: NodeId) -> Started {
        let Some(primary) = now.primary() else { return Started::Later };
        let report = now.report_of(to);
        // The server that the log names runs as a standby after a crash in its promotion.
        let is_standby = report.pg_role == Some(PgRole::Standby) && !report.restoring;
        if self.is_switching_over() || now.transferring || (primary.node == to && !is_standby) {
            return Started::Later;
        }
        if self.is_primary_missing(now) {
            return self.start_failover(now, Some(to));
        }
        if !now.is_leading_primary() || now.own_report().pg_role != Some(PgRole::Primary) {
            return Started::Later;
        }
        if let Some(why) = now.excuse(to) {
            return Started::Refused(why);
        }
        if !now.streams(to) {
            return self.await_standby(now, to);
        }
        self.cancellation.clear();
        self.phase = Phase::SwitchingOver(Switchover::start(now, to));
        Started::Operation(Operation::Switchover { to, term: now.term })
    }

    /// Starts to replace the missing primary, even if automatic failover is off.
    pub fn start_failover(&mut self, now: &Observed<'_>, candidate: Option<NodeId>) -> Started {
        // Nothing is certain before the former lease has ended.
        let until_ns = now.now_ns.max(now.lease_starts_ns) + MANUAL_NS_MAX;
        let Phase::PrimaryMissing(outage) = &mut self.phase else { return Started::Later };
        outage.manual = Some(ManualFailover { candidate, until_ns });
        Started::Operation(Operation::Failover { epoch: now.cluster.epoch(), until_ns })
    }

    /// Waits for a standby: it or its WAL receiver may have started since its last report.
    pub fn await_standby(&mut self, now: &Observed<'_>, standby: NodeId) -> Started {
        let known = self.awaited_standby.filter(|(node, since_ns)| {
            *node == standby && now.now_ns < since_ns + 2 * REPORT_NS_MAX
        });
        let (_, since_ns) = *self.awaited_standby.insert(known.unwrap_or((standby, now.now_ns)));
        match now.now_ns < since_ns + REPORT_NS_MAX {
            true => Started::Later,
            false => Started::NotStreaming,
        }
    }

    /// How far an operation has come.
    pub fn outcome(&self, now: &Observed<'_>, operation: Operation) -> Outcome {
        match operation {
            Operation::Switchover { to, term } => {
                let still_leads = now.leader == Some(now.node) && now.term == term;
                match now.leader {
                    _ if still_leads && (now.transferring || self.is_switching_over()) => {
                        Outcome::InProgress
                    }
                    None => Outcome::InProgress,
                    Some(leader) if leader == to => Outcome::Done,
                    Some(_) => Outcome::Failed { to, reason: self.cancellation.clone() },
                }
            }
            Operation::Failover { epoch, until_ns } => {
                let Some(primary) = now.primary() else { return Outcome::InProgress };
                let leads = now.leader == Some(now.node);
                if primary.epoch > epoch {
                    match now.leader == Some(primary.node) {
                        true => Outcome::Done,
                        false => Outcome::InProgress,
                    }
                } else if leads && (now.proposing || self.is_primary_missing(now)) {
                    match now.proposing || now.now_ns < until_ns {
                        true => Outcome::InProgress,
                        false => Outcome::NobodyPromoted(self.no_primary()),
                    }
                } else if leads {
                    Outcome::PrimaryIsBack(primary.node)
                } else {
                    Outcome::LeaderChanged
                }
            }
        }
    }
}
