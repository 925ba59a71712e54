//! A cluster in which members have turned `postgresql_integration_enabled` off.
//!
//! pgraft does not promote a server without the integration, so its node only votes. If that server
//! is the primary, it has no fence, and must not be replaced automatically. Once it is off on all
//! members, the administrator moves the primary, and the log only records that.

use std::collections::BTreeMap;

use crate::cluster::{ClusterState, Command, PgRole, Primary};
use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::raft::NodeId;

/// The value that each other node has reported last. It outlasts the connection, because it
/// matters most when that node is lost.
#[derive(Debug, Default)]
pub struct Integration(BTreeMap<NodeId, bool>);

impl Integration {
    pub(crate) fn hear(&mut self, cluster: &ClusterState, node: NodeId, is_enabled: Option<bool>) {
        self.0.retain(|other, _| *other != node && cluster.members.contains_key(other));
        self.0.extend(is_enabled.map(|value| (node, value)));
    }

    /// Another member with the integration, if this member lacks it.
    fn enabled_elsewhere<E: Effects>(&self, cx: &Context<E>) -> Option<NodeId> {
        if cx.config.integration_enabled || !cx.is_member() {
            return None;
        }
        cx.cluster.members.data_nodes().find(|node| self.0.get(node) == Some(&true))
    }

    /// Whether this node leaves leadership and the role of the primary to the other members.
    pub(crate) fn only_votes<E: Effects>(&self, cx: &Context<E>) -> bool {
        self.enabled_elsewhere(cx).is_some()
            && cx.cluster.primary.is_some_and(|primary| primary.node != cx.identity.node)
    }

    /// Whether the primary is another server, which would go on committing after a failover.
    pub(super) fn is_primary_unfenced(&self, cluster: &ClusterState) -> bool {
        cluster.primary.is_some_and(|primary| self.0.get(&primary.node) == Some(&false))
    }

    /// On a leader without the integration: the command that brings the log up to date if all other
    /// members lack it, too. Otherwise a former primary would count when it is turned on again.
    pub(super) fn update<E: Effects>(&self, cx: &Context<E>) -> Option<Command> {
        let cluster = &cx.cluster;
        let is_off = |node| node == cx.identity.node || self.0.get(&node) == Some(&false);
        let is_due = cx.leads_knowingly() && !cluster.site.follows();
        let named =
            cluster.primary.filter(|_| is_due && cluster.members.data_nodes().all(is_off))?;
        if cluster.synchronous {
            return Some(Command::SetSynchronous { synchronous: false });
        }
        let mut promoted = cluster.members.data_nodes().filter_map(|node| {
            let report = cx.report_of(node).filter(|it| it.pg_role == Some(PgRole::Primary))?;
            let primary = Primary { node, epoch: named.epoch + 1, timeline: report.timeline };
            (primary.timeline > cluster.last_timeline()).then_some(Command::SetPrimary { primary })
        });
        promoted.next().filter(|_| promoted.next().is_none())
    }

    /// The problem of a primary without the integration. Other servers report an impairment.
    pub(super) fn problem<E: Effects>(&self, cx: &Context<E>) -> Option<String> {
        let node = self.enabled_elsewhere(cx).filter(|_| !self.only_votes(cx))?;
        Some(format!(
            "postgresql_integration_enabled is off on this node, but not on node {node}: there is \
             no fence, and no automatic failover"
        ))
    }
}
