//! A node without a server leads only if nobody else can, and only until another node has its log.
//! It decides nothing about the primary. The same applies to a member that lacks the integration.

use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::raft::NodeId;

/// The attempts of this node to hand leadership off.
#[derive(Debug, Default)]
pub struct Abdication {
    attempts: usize,
}

impl Abdication {
    /// Offers leadership to the primary first, and then to the other servers in turn: one that
    /// reaches this node may not reach a majority.
    pub(crate) fn run<E: Effects>(&mut self, cx: &mut Context<E>) {
        if cx.raft.leader().is_some_and(|leader| leader != cx.identity.node) {
            self.attempts = 0;
        }
        if !cx.leads_knowingly() || cx.raft.transferring().is_some() {
            return;
        }
        let stays = |node: &NodeId| cx.report_of(*node).is_some_and(|report| !report.stopping);
        let mut nodes: Vec<NodeId> =
            cx.possible_leaders().map(|(node, _)| node).filter(stays).collect();
        nodes.sort_by_key(|node| cx.cluster.primary.is_none_or(|primary| primary.node != *node));
        if !nodes.is_empty()
            && cx.raft.transfer_leadership(nodes[self.attempts % nodes.len()]).is_ok()
        {
            self.attempts += 1;
        }
    }
}

/// Lets the nodes with a server campaign first.
pub(crate) fn rank_voters<E: Effects>(cx: &mut Context<E>) {
    let nodes = cx.peers.iter().map(|(node, _)| node).chain([cx.identity.node]);
    cx.raft.set_reluctant(nodes.filter(|node| cx.is_serverless(*node)).collect());
}
