//! The mode of replication that the configurations of the members demand together.
//!
//! The configuration of the primary begins a mode. It does not end one while another member demands
//! it, because that member may be the next primary.

use crate::bugs::{self, Bug};
use crate::cluster::{Demand, Member, Version};
use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::primary::goal;
use crate::raft::NodeId;

/// What the configuration of this node demands; `None` for asynchronous replication.
pub(in crate::node) fn own<E: Effects>(cx: &Context<E>) -> Option<Demand> {
    // A witness has the default, whatever the servers have.
    let is_witness = cx.cluster.members.get(&cx.identity.node).is_some_and(Member::is_witness);
    let is_auto = cx.config.is_auto() && cx.cluster.version >= Version::V1_4 && !is_witness;
    (is_auto || cx.config.needs_standbys()).then(|| cx.config.demand(&cx.cluster.members))
}

/// Whether commits on this node's server are to wait for standbys. `auto` gives way to a
/// `synchronous_standby_names` of the administrator.
pub(super) fn is_wanted<E: Effects>(cx: &Context<E>) -> bool {
    (own(cx).is_some() || keeper(cx).is_some())
        && !(cx.report.has_own_standbys && demand(cx).is_auto)
}

/// The strongest demand among this node and the connected members.
pub(super) fn demand<E: Effects>(cx: &Context<E>) -> Demand {
    let servers = cx.cluster.members.voting_servers().count();
    let peers = cx.cluster.members.keys().filter_map(|node| cx.peers.get(*node));
    let others = peers.filter(|peer| peer.synchronous == Some(true)).map(|peer| peer.demand);
    let all = others.chain(own(cx));
    all.reduce(|one, other| goal::stronger(one, other, servers)).unwrap_or_default()
}

/// On the primary, how the mode in force differs from its configuration; empty if it does not.
pub(super) fn problem<E: Effects>(cx: &Context<E>) -> String {
    let (config, cluster) = (&cx.config, &cx.cluster);
    let is_early = !cluster.synchronous || (config.is_quorum() && cluster.loss_ms() > 0);
    match keeper(cx).filter(|_| own(cx).is_none() && is_wanted(cx)) {
        _ if !cx.is_leading_primary() => String::new(),
        _ if is_early && config.is_quorum() => {
            "synchronous_mode = quorum is not in force yet".to_owned()
        }
        _ if is_early && config.needs_standbys() => "max_loss is not in force yet".to_owned(),
        Some(node) if cluster.loss_ms() > 0 => {
            format!("max_loss is off on this node, but stays in force because of node {node}")
        }
        Some(node) => format!(
            "synchronous_mode is off on this node, but not on node {node}: commits wait for a \
             majority until it is off on all nodes"
        ),
        None => String::new(),
    }
}

/// A connected member whose configuration keeps the present mode in force.
fn keeper<E: Effects>(cx: &Context<E>) -> Option<NodeId> {
    // A member that has not reported yet may demand it.
    let keeps = |node: &NodeId| cx.peers.get(*node).is_some_and(|it| it.synchronous != Some(false));
    let is_kept = cx.cluster.synchronous && !bugs::on(Bug::OneNodeEndsQuorum);
    cx.cluster.members.keys().copied().find(keeps).filter(|_| is_kept)
}
