//! What is wrong, as values for programs. This file has their sentences and their remedies, so that
//! all tools say the same.

use std::collections::BTreeMap;
use std::fmt;

use crate::raft::NodeId;

/// Why no server is the primary, as the leader sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the sentence of each variant describes it")]
pub enum NoPrimary {
    NoneRuns,
    Several {
        nodes: Vec<NodeId>,
    },
    FailoverIsOff {
        primary: NodeId,
        is_paused: bool,
    },
    Recovers {
        primary: NodeId,
        limit_ms: u32,
    },
    Restores {
        primary: NodeId,
    },
    ShutsDown {
        primary: NodeId,
    },
    LacksWorker {
        primary: NodeId,
    },
    StandbyRecovers {
        node: NodeId,
        limit_ms: u32,
    },
    TooFarBehind {
        node: NodeId,
        primary: NodeId,
        bytes: u64,
        limit: u64,
    },
    BehindStopped {
        node: NodeId,
        stopped: NodeId,
        bytes: u64,
    },
    BestIsUnfit {
        node: NodeId,
        why: String,
    },
    Fetches {
        node: NodeId,
        source: NodeId,
    },
    RequestedIsUnfit {
        node: NodeId,
        why: String,
    },
    RequestedIsBehind {
        node: NodeId,
        best: NodeId,
        bytes: u64,
    },
    NoCandidate {
        why: String,
        servers: BTreeMap<NodeId, String>,
    },
    /// Any other sentence.
    Other {
        text: String,
    },
}

/// What an administrator can do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Remedy {
    /// Nothing: the cluster goes on by itself.
    Wait,
    /// Promote a standby.
    Promote,
    /// Bring the lost primary back, or else promote a standby that lacks commits.
    StartOrAcceptLoss,
    /// Read the reason and decide.
    Decide,
}

impl NoPrimary {
    /// What helps.
    pub fn remedy(&self) -> Remedy {
        use NoPrimary::*;
        match self {
            Recovers { .. }
            | Restores { .. }
            | ShutsDown { .. }
            | LacksWorker { .. }
            | StandbyRecovers { .. }
            | Fetches { .. } => Remedy::Wait,
            FailoverIsOff { .. } | RequestedIsUnfit { .. } | RequestedIsBehind { .. } => {
                Remedy::Promote
            }
            TooFarBehind { .. }
            | BehindStopped { .. }
            | BestIsUnfit { .. }
            | NoCandidate { .. }
            | Other { .. } => Remedy::StartOrAcceptLoss,
            NoneRuns | Several { .. } => Remedy::Decide,
        }
    }

    /// The sentence for users of SQL.
    pub fn with_advice(&self) -> String {
        const PROMOTE: &str = "SELECT pgraft_transfer_leadership";
        match self {
            NoPrimary::FailoverIsOff { .. } => {
                format!("{self}: to promote a standby, run {PROMOTE}(node)")
            }
            NoPrimary::Restores { .. } => {
                format!("{self}; to promote a standby instead, run {PROMOTE}(node)")
            }
            NoPrimary::TooFarBehind { node, primary: down, .. }
            | NoPrimary::BehindStopped { node, stopped: down, .. } => {
                format!("{self}: start node {down}, or accept the loss with {PROMOTE}({node})")
            }
            _ => self.to_string(),
        }
    }

    /// The sentence, with these names for the nodes.
    pub fn describe(&self, name: impl Fn(NodeId) -> String) -> String {
        use NoPrimary::*;
        let wait = |ms| format!("waiting for it, at most {ms} ms (crash_recovery_timeout_ms)");
        match self {
            NoneRuns => "no member's server is a primary".to_owned(),
            Several { nodes } => format!(
                "{} are all primaries: only one of them can be the cluster's \
                 primary, stop the others",
                nodes.iter().map(|node| name(*node)).collect::<Vec<_>>().join(", ")
            ),
            FailoverIsOff { primary, is_paused: true } => {
                let primary = name(*primary);
                format!(
                    "the primary, {primary}, is lost and automatic failover is paused (see \
                 pgraft_resume())"
                )
            }
            FailoverIsOff { primary, is_paused: false } => {
                let primary = name(*primary);
                format!("the primary, {primary}, is lost and auto_failover_enabled is off")
            }
            Recovers { primary, limit_ms } => {
                let primary = name(*primary);
                format!("the primary, {primary}, recovers from a crash: {}", wait(limit_ms))
            }
            Restores { primary } => {
                let primary = name(*primary);
                format!(
                    "the primary, {primary}, restores a backup: waiting until its recovery is \
                 complete"
                )
            }
            ShutsDown { primary } => {
                let primary = name(*primary);
                format!("the primary, {primary}, is being shut down: waiting for its last WAL")
            }
            LacksWorker { primary } => {
                let primary = name(*primary);
                format!(
                    "the primary, {primary}, runs, but its pgraft worker does not answer: \
                 waiting for the worker to restart"
                )
            }
            StandbyRecovers { node, limit_ms } => {
                let node = name(*node);
                format!(
                    "no primary: {node} recovers and may have more WAL than the others: {}",
                    wait(limit_ms)
                )
            }
            TooFarBehind { node, primary, bytes, limit } => {
                let [node, primary] = [node, primary].map(|it| name(*it));
                format!(
                    "no primary: {node}, the most advanced standby, lacks {bytes} bytes that \
                 {primary} had, more than failover_max_lag ({limit})"
                )
            }
            BehindStopped { node, stopped, bytes } => {
                let [node, stopped] = [node, stopped].map(|it| name(*it));
                format!(
                    "no primary: {node} lacks {bytes} bytes of WAL that {stopped} had when \
                 it was shut down"
                )
            }
            BestIsUnfit { node, why } => {
                let node = name(*node);
                format!(
                    "no primary: {node} has the most WAL, but {why}, and no other server can \
                 take over"
                )
            }
            Fetches { node, source } => {
                let [node, source] = [node, source].map(|it| name(*it));
                format!("no primary: {node} first fetches the WAL of {source}")
            }
            RequestedIsUnfit { node, why } => {
                let node = name(*node);
                format!("{node} cannot be promoted: {why}")
            }
            RequestedIsBehind { node, best, bytes } => {
                let [node, best] = [node, best].map(|it| name(*it));
                format!("{node} lacks {bytes} bytes of WAL that {best} has: promote {best}")
            }
            NoCandidate { why, servers } => {
                let each = servers.iter().map(|(node, why)| format!("{}: {why}", name(*node)));
                format!("no primary: {why} ({})", each.collect::<Vec<_>>().join(", "))
            }
            Other { text } => text.clone(),
        }
    }
}

impl fmt::Display for NoPrimary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(|node| format!("node {node}")))
    }
}

/// Everything that a node knows to be wrong.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Problems {
    /// Why the cluster has no primary.
    pub no_primary: Option<NoPrimary>,
    /// A sentence for each problem of consensus on this node.
    pub of_node: Vec<String>,
    /// The same for its server.
    pub of_server: Vec<String>,
}

impl Problems {
    /// `last_error` in SQL.
    pub fn text(&self) -> String {
        let no_primary = self.no_primary.iter().map(NoPrimary::with_advice).collect();
        [self.of_node.clone(), no_primary, self.of_server.clone()].concat().join("; ")
    }
}
