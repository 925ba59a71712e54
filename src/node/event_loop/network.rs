//! Passes the events of the network to the components.

use super::EventLoop;
use crate::cluster::{Address, LeaderRequest, NoPrimary, PgRole, Runner};
use crate::net::{ConnId, NetEvent, Proven};
use crate::node::effects::Effects;
use crate::node::failover::abdication::rank_voters;
use crate::node::failover::server_messages;
use crate::node::fresh_reads;
use crate::node::members::connection_policy::log_ignored;
use crate::node::members::formation::{self, Sighting};
use crate::node::members::recovery;
use crate::raft::{Body, LogIndex, Message, NodeId};
use crate::wire::{Hello, Packet, Refusal};

impl<E: Effects> EventLoop<E> {
    pub(super) fn on_net(&mut self, event: NetEvent) {
        match event {
            NetEvent::Connected { hello, address, conn, outbound, proven } => {
                self.on_connected(hello, address, conn, outbound, proven);
            }
            NetEvent::Closed { node, conn, outbound } => self.on_closed(node, conn, outbound),
            NetEvent::PortRefused { address, node } => self.on_port_refused(&address, node),
            NetEvent::HandshakeRefused { address, refusal, by_us, .. } => {
                if let (Some(address), false) = (address, by_us) {
                    self.on_refused(address, refusal);
                } else if by_us && refusal == Refusal::ClusterUuid && self.cx.removed {
                    self.connections.call_back(&mut self.cx);
                }
            }
            NetEvent::Outdated { hello, address } => {
                self.connections.on_outdated(&mut self.cx, &hello, address);
            }
            NetEvent::Packet { from, packet, .. } => self.on_packet(from, packet),
        }
    }

    fn on_connected(
        &mut self,
        hello: Hello,
        address: Option<Address>,
        conn: ConnId,
        outbound: bool,
        proven: Proven,
    ) {
        let cx = &mut self.cx;
        cx.status_changed = true;
        let node = hello.node;
        let now = (cx.fx.now_ns(), cx.fx.unix_us());
        let silent_us = cx.peers.get(node).map_or(0, |peer| now.1 - peer.last_contact_unix_us);
        if let Some(route) = cx.peers.route(node).filter(|_| !outbound).cloned()
            && cx.report.pg_role == Some(PgRole::Primary)
            && silent_us > 500 * i64::from(cx.config.election_timeout_ms)
        {
            // The network works again, but TCP repeats the lost heartbeats late.
            cx.fx.retry_now(&route);
        }
        if let Some(extra) = cx.peers.connected(hello, address, conn, outbound, proven, now) {
            cx.fx.hang_up(&extra);
        }
        rank_voters(cx);
        if cx.runner_of(node) == Some(Runner::StandIn) {
            // It has taken the port of the worker before this node could find that closed.
            cx.raft.leader_refused(node);
        }
        if let (None, Some(address)) = (cx.peers.route(node), cx.address_of(node)) {
            // The node has just started, and the lease of this one may need its answers.
            cx.fx.retry_now(&address);
        }
        cx.send(node, self.failover.report_packet(cx));
        self.connections.dial(cx);
        self.formation.announce_again();
    }

    fn on_closed(&mut self, node: NodeId, conn: ConnId, outbound: bool) {
        let cx = &mut self.cx;
        let route = cx.peers.route(node).cloned().or_else(|| cx.address_of(node));
        cx.peers.closed(node, conn, cx.fx.now_ns());
        cx.raft.peer_unreachable(node);
        cx.status_changed = true;
        if let Some(address) = route
            && !outbound
            && !cx.peers.has_inbound(node)
        {
            // If the port refuses a new connection, the node has stopped: see `on_port_refused`.
            cx.fx.retry_now(&address);
        }
        self.connections.dial(cx);
    }

    /// No process listens at the port of a node. If it was the leader, an election can begin now.
    fn on_port_refused(&mut self, address: &Address, node: Option<NodeId>) {
        let cx = &mut self.cx;
        let node = cx.peers.node_at(address).or(node).or_else(|| cx.member_at(address));
        if let Some(node) = node.filter(|node| !cx.peers.has_inbound(*node)) {
            cx.raft.leader_refused(node);
        }
    }

    /// The node at `address` refused this one.
    fn on_refused(&mut self, address: Address, refusal: Refusal) {
        let cx = &mut self.cx;
        if refusal == Refusal::Removed && !cx.removed && !cx.is_unformed() {
            log::warn!("this node was removed from cluster \"{}\"", cx.config.cluster_id);
            (cx.removed, self.removed_ns) = (true, cx.fx.now_ns());
        }
        // `raft_peer_addresses` may name a removed machine, on which a recovery is being rehearsed.
        let is_given_up = refusal == Refusal::Superseded && cx.has_latest_member_at(&address);
        if (is_given_up || refusal == Refusal::Rejoin) && !cx.is_unformed() {
            return match recovery::supersede(cx, refusal == Refusal::Rejoin) {
                Ok(()) if refusal == Refusal::Rejoin => self.restart(),
                Ok(()) => {}
                Err(error) => self.fail(&error),
            };
        }
        cx.peers.refused(address, refusal);
        cx.status_changed = true;
        self.connections.dial(cx);
    }

    fn on_packet(&mut self, from: NodeId, packet: Packet) {
        let cx = &mut self.cx;
        let now_unix_us = cx.fx.unix_us();
        let is_accepted = self.connections.accepts(cx, from);
        if cx.is_superseded() && !matches!(packet, Packet::Report { .. }) {
            return;
        }
        // The connection may have closed after the packet arrived.
        let Some(peer) = cx.peers.get_mut(from) else { return };
        peer.last_contact_unix_us = now_unix_us;
        // Nodes that wait for pgraft_add_node() send these two as well.
        let is_open = matches!(packet, Packet::Report { .. } | Packet::Forming { .. });
        if !is_accepted && !is_open {
            return log_ignored(cx, from);
        }
        match packet {
            Packet::Raft(message) => self.on_raft_message(from, message),
            Packet::Report {
                report,
                no_primary,
                applied,
                synchronous,
                demand,
                primary_wal,
                reason,
                positions,
                integration,
            } => {
                let sentence =
                    (!no_primary.is_empty()).then_some(NoPrimary::Other { text: no_primary });
                let no_primary = reason.or(sentence);
                let former = std::mem::replace(&mut peer.report, report);
                cx.status_changed |= (former.pg_role, former.receiving, former.leaving)
                    != (report.pg_role, report.receiving, report.leaving);
                cx.status_changed |= peer.no_primary != no_primary;
                (peer.synchronous, peer.demand) = (synchronous, demand);
                (peer.no_primary, peer.applied) = (no_primary, applied);
                if is_accepted {
                    self.failover.learn_positions(from, positions);
                    self.failover.integration.hear(&cx.cluster, from, integration);
                }
                match cx.is_serverless(from) {
                    _ if !is_accepted => {}
                    true => self.failover.learn_primary_wal(primary_wal),
                    false => self.failover.on_report(cx, from, report),
                }
                self.connections.report_members(cx, from, applied);
            }
            Packet::Members(members) => self.connections.on_members(cx, members),
            Packet::Forward { request_id, request } => match request {
                LeaderRequest::Admin(request) => {
                    self.admin.on_forwarded(cx, from, request_id, request);
                }
                LeaderRequest::Change { id, change } => {
                    self.writes.on_forwarded(cx, from, request_id, id, change);
                }
            },
            Packet::Answer { request_id, index, answer } => {
                if !self.admin.on_answer(cx, from, request_id, LogIndex(index), &answer) {
                    self.writes.on_answer(cx, from, request_id, answer);
                }
            }
            Packet::Forming { nodes, complete, cluster } => {
                let sighting = Sighting { nodes, complete };
                self.formation.on_report(cx, from, sighting, cluster);
            }
            Packet::Server(message) => server_messages::receive(cx, from, message),
            Packet::LastCommitRequest { id } => {
                let may_commit = self.failover.may_commit(cx.fx.now_ns());
                fresh_reads::answer(cx, from, id, may_commit);
            }
            Packet::LastCommit { id, timeline, lsn } => {
                self.fresh_reads.on_answer(id, timeline, lsn)
            }
            Packet::Genesis(genesis) => formation::on_genesis(cx, from, genesis),
            Packet::WalStatusRequest(request) => {
                self.failover.on_wal_status_request(cx, from, request);
            }
            Packet::WalStatus { request, status } => {
                self.failover.on_wal_status(cx, from, request, status);
            }
        }
    }

    fn on_raft_message(&mut self, from: NodeId, message: Message) {
        let cx = &mut self.cx;
        if let Body::HeartbeatAnswer { round, .. } | Body::AppendAnswer { round, .. } = message.body
            && let Some(sent_ns) = cx.lease.sent_at(round)
            && let Some(peer) = cx.peers.get_mut(from)
        {
            peer.round_trip_us = cx.fx.now_ns().saturating_sub(sent_ns) / 1_000;
        }
        cx.raft.step(from, message);
        if cx.raft.leader() == Some(from) && cx.peers.route(from).is_none() {
            self.connections.dial(cx);
        }
    }
}
