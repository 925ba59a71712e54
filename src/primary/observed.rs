//! What a node knows when it decides. Plain data, so that every decision can be tested.

use std::collections::{BTreeMap, BTreeSet};

use crate::bugs::{self, Bug};
use crate::cluster::ranking::{self, Contender, Occasion};
use crate::cluster::{ClusterState, Demand, Impairment, PgRole, Primary, Rule, ServerReport};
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
    /// Whether `cluster` contains the whole log of this node, and so all that it knew before its
    /// start.
    pub has_applied_own_log: bool,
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
    /// The voters of Raft. Unlike those of `cluster`, they change before the entry is committed.
    pub voters: &'a BTreeSet<NodeId>,
    /// This node and its peers, except those that vote without a server.
    pub nodes: BTreeMap<NodeId, NodeStatus>,
    /// The peers for which a stand-in votes.
    pub stand_ins: BTreeSet<NodeId>,
    /// Whether the primary is another server, whose `postgresql_integration_enabled` is off.
    pub primary_is_unfenced: bool,
    /// The former leader's lease may last until then.
    pub lease_starts_ns: u64,
    /// The end of this leader's own lease; 0 if it has none.
    pub lease_ends_ns: u64,
    /// Whether the fence of this server lets commits pass.
    pub fence_is_open: bool,
    /// Commits on this server that have passed the fence and are not complete.
    pub commits_in_progress: u32,
    /// Those of this server's clients, during a switchover or a drain.
    pub transactions: super::Transactions,
    /// Whether something keeps this node's server from its role.
    pub role_is_blocked: bool,
    /// Whether this node's server is known to have all commits that it has confirmed. Only then may
    /// it be promoted, if commits wait for standbys.
    pub has_confirmed_wal: bool,
    /// The standbys for which commits on this server should wait; `None` if for none.
    pub goal: Option<Rule>,
    /// Whether they do, and these standbys have all earlier commits, too.
    pub goal_is_confirmed: bool,
}

/// The settings on which decisions depend.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Whether pgraft manages the servers' roles at all.
    pub enabled: bool,
    /// `auto_failover_enabled`.
    pub auto_failover: bool,
    /// Whether the log is to promise on which standbys commits are.
    pub synchronous: bool,
    /// What that mode demands.
    pub demand: Demand,
    /// `failover_max_lag` in bytes; `None` for no limit.
    pub failover_max_lag: Option<u64>,
    /// `failover_grace_ms`.
    pub failover_grace_ms: u32,
    /// `crash_recovery_timeout_ms`.
    pub crash_recovery_timeout_ms: u32,
    /// `stall_timeout_ms`.
    pub stall_timeout_ms: u32,
    /// `drain_timeout_ms`.
    pub drain_ms: u32,
    /// `max_replay_lag`; 0: off.
    pub max_replay_lag_ms: u32,
}

impl Settings {
    /// Whether `synchronous_mode = auto` applies.
    pub fn is_auto(&self) -> bool {
        self.synchronous && self.demand.is_auto
    }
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
        self.is_named_leader() && !self.cluster.site.follows()
    }

    /// Whether this node leads a standby site, and its server passes the WAL on to the others.
    pub fn is_site_leader(&self) -> bool {
        self.is_named_leader() && self.cluster.site.follows()
    }

    fn is_named_leader(&self) -> bool {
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

    /// Whether the server of `node` is the named primary and has asked to be replaced.
    pub fn has_resigned(&self, node: NodeId) -> bool {
        self.report_of(node).resigns_in == Some(self.cluster.epoch())
    }

    /// Whether the server of `node` may be promoted without a request.
    pub fn is_candidate(&self, node: NodeId) -> bool {
        let by_roles = self.cluster.members.candidates().any(|candidate| candidate == node);
        let report = self.report_of(node);
        (by_roles && !report.is_delayed && !report.lacks_integration() && !self.lacks_zone(node))
            || bugs::on(Bug::RolesIgnored)
    }

    /// Whether no commit on the server of `node` could end, unlike on one that has a zone.
    fn lacks_zone(&self, node: NodeId) -> bool {
        let (demand, members) = (self.settings.demand, &self.cluster.members);
        let has_zone = |node| !members.roles(node).zone.is_empty();
        (demand.spans_zones && demand.is_strict)
            && (!has_zone(node) && members.candidates().any(has_zone))
    }

    /// Why the server of `node` is promoted neither by itself nor in a switchover, if it is not.
    pub fn excuse(&self, node: NodeId) -> Option<&'static str> {
        match self.cluster.members.roles(node) {
            _ if self.is_candidate(node) => None,
            roles if roles.priority == 0 => Some("its failover priority is 0"),
            roles if roles.delay_ms > 0 || self.report_of(node).is_delayed => Some("it is delayed"),
            roles if roles.is_held_back() => Some("it follows only the WAL archive"),
            _ if self.lacks_zone(node) => Some("it has no zone, which synchronous_zones needs"),
            _ if self.report_of(node).lacks_integration() => Some(Impairment::NoIntegration.name()),
            _ => Some("it has no vote yet"),
        }
    }

    /// Whether each commit that the log promises to keep is on one of these servers.
    pub fn have_all_commits(&self, servers: impl Fn(NodeId) -> bool) -> bool {
        match (&self.cluster.rule, self.primary()) {
            (Some(rule), Some(primary)) => rule.is_covered(primary.node, servers),
            _ => self.voters.iter().filter(|node| servers(**node)).count() > self.voters.len() / 2,
        }
    }

    /// Whether the server of `node` works and, if this one is the primary, streams from it. One
    /// that only some clients could use is better than a primary that none can.
    pub fn stands_by(&self, node: NodeId) -> bool {
        let report = self.report_of(node);
        node != self.node
            && (self.is_alive(node) || !self.leads)
            && report.pg_role.is_some()
            && matches!(report.impairment, None | Some(Impairment::Unusable))
            && (self.streams(node) || self.own_report().pg_role != Some(PgRole::Primary))
    }

    /// The best candidate among those, by their last reports.
    pub fn successor(&self) -> Option<NodeId> {
        let able = |node: &NodeId| self.stands_by(*node) && self.is_candidate(*node);
        let is_impaired = |node: &NodeId| self.report_of(*node).impairment.is_some();
        let all_are_impaired = self.voters.iter().copied().filter(able).all(|it| is_impaired(&it));
        let able = |node: &NodeId| able(node) && (all_are_impaired || !is_impaired(node));
        let contenders = self.voters.iter().copied().filter(able).map(|node| Contender {
            node: node.get(),
            priority: self.cluster.members.roles(node).priority,
            epoch: if self.cluster.site.follows() {
                self.report_of(node).timeline.into()
            } else {
                0
            },
            lsn: self.report_of(node).wal_lsn,
            ready_slots: self.report_of(node).slots.kept(&self.own_report().slots),
            replay_ms: self.report_of(node).backlog.ms,
            ..Contender::default()
        });
        NodeId::new(ranking::best(Occasion::Switchover, contenders)?.into())
    }

    /// The successor, if the cluster can do without this node's server.
    pub fn substitute(&self) -> Option<NodeId> {
        // A former primary cannot be repaired from a server whose disk has failed.
        let awaits_repair = |node: NodeId| {
            let report = self.report_of(node);
            self.own_report().impairment == Some(Impairment::DiskFailed)
                && self.is_alive(node)
                && (report.pg_role, report.impairment) == (Some(PgRole::Primary), None)
        };
        let is_needed = self.own_report().pg_role == Some(PgRole::Primary)
            && self.cluster.synchronous
            && !self.have_all_commits(|node| self.stands_by(node) || awaits_repair(node));
        self.successor().filter(|_| !is_needed)
    }

    /// Whether the server of `node` is about to get failover slots of this primary that it lacks.
    pub fn awaits_slots(&self, node: NodeId) -> bool {
        let slots = self.report_of(node).slots;
        slots.can_synchronize && slots.lacks(&self.own_report().slots) && self.streams(node)
    }

    /// Whether the server of `node` streams from this node's server, by its last report.
    pub fn streams(&self, node: NodeId) -> bool {
        let ServerReport { pg_role, receiving, timeline, .. } = self.report_of(node);
        pg_role == Some(PgRole::Standby) && receiving && timeline == self.own_report().timeline
    }
}
