//! What a node knows when it decides. Plain data, so that every decision can be tested.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::{ClusterState, PgRole, Primary, ServerReport, Version};
use crate::raft::{NodeId, Term};

/// The knowledge of one node at one moment. Times are CLOCK_BOOTTIME nanoseconds.
#[derive(Clone, Debug)]
pub struct Observed<'a> {
    /// The time.
    pub now_ns: u64,
    /// This node.
    pub node: NodeId,
    /// Whether this node is a member of the cluster.
    pub is_member: bool,
    /// The settings.
    pub settings: Settings,
    /// The replicated state, up to the last applied entry.
    pub cluster: &'a ClusterState,
    /// Whether all entries that this node knows as committed are applied.
    pub is_up_to_date: bool,
    /// The current term.
    pub term: Term,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// Whether the leader was heard within an election timeout. If this node leads, whether a
    /// majority was.
    pub leader_is_heard: bool,
    /// Whether the last message from a leader came more than half an election timeout ago.
    pub leader_is_silent: bool,
    /// Whether this node leads and has applied an entry of its own term. Before that, it does not
    /// know all decisions of former leaders (Raft §8).
    pub leads: bool,
    /// Whether this leader is handing over leadership.
    pub transferring: bool,
    /// Whether the controller's last proposal is not applied yet.
    pub proposing: bool,
    /// The voters.
    pub voters: &'a BTreeSet<NodeId>,
    /// This node and its peers.
    pub nodes: BTreeMap<NodeId, NodeStatus>,
    /// The latest version that all of them support, as far as they are connected.
    pub common_version: Version,
    /// The former leader's lease may last until then.
    pub lease_starts_ns: u64,
    /// The end of this leader's own lease; 0 if it has none.
    pub lease_ends_ns: u64,
    /// Whether the fence of this server lets commits pass.
    pub fence_is_open: bool,
    /// Commits on this server that have passed the fence and are not complete.
    pub commits_in_progress: u32,
    /// Whether something keeps this node's server from its role.
    pub role_is_blocked: bool,
    /// Whether this node's server is known to have all commits that it has confirmed. Only then may
    /// it be promoted, if commits wait for a majority.
    pub has_confirmed_wal: bool,
    /// Whether commits on this server wait for a majority of the current voters, and such a
    /// majority has all earlier commits.
    pub commits_are_on_majority: bool,
}

/// The settings on which decisions depend.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Whether pgraft manages the servers' roles at all.
    pub enabled: bool,
    /// `auto_failover_enabled`.
    pub auto_failover: bool,
    /// Whether `synchronous_mode` is `quorum`.
    pub synchronous: bool,
    /// `failover_max_lag` in bytes; `None` for no limit.
    pub failover_max_lag: Option<u64>,
    /// `failover_grace_ms`.
    pub failover_grace_ms: u32,
    /// `crash_recovery_timeout_ms`.
    pub crash_recovery_timeout_ms: u32,
    /// `stall_timeout_ms`.
    pub stall_timeout_ms: u32,
}

/// What this node knows about a node.
#[derive(Clone, Copy, Default, Debug)]
pub struct NodeStatus {
    /// On a leader, whether the node answered within an election timeout.
    pub alive: bool,
    /// Whether messages can be sent to it.
    pub connected: bool,
    /// When it connected; `None` if it is not connected.
    pub connected_since_ns: Option<u64>,
    /// The last report on its server.
    pub report: Option<ServerReport>,
}

impl Observed<'_> {
    /// The primary that the log names.
    pub fn primary(&self) -> Option<Primary> {
        self.cluster.primary
    }

    /// Whether this node leads and the log names it as the primary.
    pub fn is_leading_primary(&self) -> bool {
        let own = |primary: Primary| primary.node == self.node;
        self.settings.enabled && self.leads && self.primary().is_some_and(own)
    }

    /// The last report on the server of `node`.
    pub fn report_of(&self, node: NodeId) -> ServerReport {
        self.nodes.get(&node).and_then(|status| status.report).unwrap_or_default()
    }

    /// The last report on this node's server.
    pub fn own_report(&self) -> ServerReport {
        self.report_of(self.node)
    }

    /// Whether `node` answered this leader within an election timeout.
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|status| status.alive)
    }

    /// Whether messages can be sent to `node`.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|status| status.connected)
    }

    /// Whether the primary may be replaced without a request.
    pub fn fails_over(&self) -> bool {
        self.settings.auto_failover && !self.cluster.paused
    }

    /// Whether the log names the server of `node`, and it asks to be replaced.
    pub fn has_resigned(&self, node: NodeId) -> bool {
        self.report_of(node).resigns_in == Some(self.cluster.epoch())
    }

    /// The healthy server with the most WAL, if it can do the work of this node's server.
    pub fn substitute(&self) -> Option<NodeId> {
        let is_primary = self.own_report().pg_role == Some(PgRole::Primary);
        let is_healthy = |node: &NodeId| {
            let report = self.report_of(*node);
            *node != self.node
                && (self.is_alive(*node) || !self.leads)
                && (report.pg_role.is_some() && report.impairment.is_none())
                && (self.streams(*node) || !is_primary)
        };
        let healthy = || self.voters.iter().copied().filter(is_healthy);
        // A former primary confirms no commits until it has been rewound.
        let lacks_standbys =
            is_primary && self.cluster.synchronous && healthy().count() <= self.voters.len() / 2;
        healthy().max_by_key(|node| self.report_of(*node).wal_lsn).filter(|_| !lacks_standbys)
    }

    /// Whether the server of `node` streams from this node's server, by its last report.
    pub fn streams(&self, node: NodeId) -> bool {
        let ServerReport { pg_role, receiving, timeline, .. } = self.report_of(node);
        pg_role == Some(PgRole::Standby) && receiving && timeline == self.own_report().timeline
    }
}
