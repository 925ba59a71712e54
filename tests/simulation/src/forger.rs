//! Packets that no correct node sends.

use std::collections::BTreeMap;

use pgraft::cluster::{AdminRequest, LeaderRequest, Uuid};
use pgraft::net::{ConnId, NetEvent, Proven};
use pgraft::node::Event;
use pgraft::raft::{Body, EntryId, LogIndex, Message, Term};
use pgraft::wire::{Directories, Hello, Packet};

use crate::host::Host;
use crate::world::{World, address, id};

/// A node that passes the handshake and is never added.
const STRANGER: u32 = 30;
/// The node that it tries to add.
const ACCOMPLICE: u32 = 31;
/// The maximum number of times that a member sends the last term. Each time, the terms may diverge
/// by another step, and each step back costs an election.
const LEAPS_MAX: u32 = 3;

impl World {
    /// Delivers a packet to a member that no correct node sends.
    pub(crate) fn forge(&mut self) {
        let takes_part = |host: &&Host| {
            let Some(up) = host.up.as_ref().filter(|up| !up.paused) else { return false };
            let (raft, own) = (up.consensus.raft(), host.identity.node);
            host.memory.named
                && raft.membership().contains(own)
                && raft.committed_membership().contains(own)
        };
        let members: Vec<u32> =
            self.hosts.values().filter(takes_part).map(|host| host.node).collect();
        if members.is_empty() {
            return;
        }
        let (to, from) = (self.random.pick(&members), self.random.pick(&members));
        if self.random.coin() {
            self.connect_stranger(to);
        } else if from != to && self.leaps < LEAPS_MAX {
            self.leaps += 1;
            let conn = ConnId(self.last_conn);
            self.say(to, from, conn, leap());
        }
    }

    /// Connects a node that is not a member, which then sends a harmful packet.
    fn connect_stranger(&mut self, to: u32) {
        let Some(up) = self.up(to) else { return };
        let (raft, gate) = (up.consensus.raft(), up.gate.clone());
        let term = Term(raft.term().0 + 1);
        let last = EntryId { term, index: LogIndex(1 << 40) };
        let member =
            self.random.pick(&raft.membership().voters.iter().copied().collect::<Vec<_>>());
        let hello = Hello {
            node: id(STRANGER),
            directory: Uuid::from_bytes([STRANGER as u8; 16]),
            raft_address: Some(address(STRANGER)),
            ..gate.hello(None)
        };
        self.last_conn += 1;
        let conn = ConnId(self.last_conn);
        let (from, node) = (hello.raft_address.clone(), hello.node);
        let proven = Proven::default();
        let connected = NetEvent::Connected { hello, address: from, conn, outbound: false, proven };
        self.tell(to, Event::Net(connected));
        let vote = Body::RequestVote { last, pre_vote: false, transfer: true };
        let at = LogIndex(i64::MAX as u64);
        let directories = BTreeMap::from([(node, None)]);
        let add = AdminRequest::AddNode { node: id(ACCOMPLICE), address: address(ACCOMPLICE) };
        let remove = AdminRequest::RemoveNode { node: member, force: true };
        let forward = |request_id, request| Packet::Forward {
            request_id,
            request: LeaderRequest::Admin(request),
        };
        // Only one packet is sent: a leader that steps down because of one would not handle
        // another.
        let harmful = match self.random.below(4) {
            0 => forward(1, add),
            1 => forward(2, remove),
            2 => Packet::Raft(Message { term, body: vote }),
            _ => leap(),
        };
        for packet in [Packet::Members(Directories { at, directories }), harmful] {
            self.say(to, STRANGER, conn, packet);
        }
        self.tell(to, Event::Net(NetEvent::Closed { node, conn, outbound: false }));
    }

    fn say(&mut self, to: u32, from: u32, conn: ConnId, packet: Packet) {
        self.deliver(to, NetEvent::Packet { from: id(from), conn, packet, bytes: 0 });
    }

    /// Panics if a request of the stranger was carried out.
    pub(crate) fn check_stranger(&self) {
        for host in self.hosts.values() {
            let Some(up) = &host.up else { continue };
            let cluster = up.consensus.cluster();
            let known = cluster.members.contains_key(&id(ACCOMPLICE))
                || cluster.removed.contains(&id(ACCOMPLICE));
            assert!(!known, "only members change the cluster: n{} knows another", host.node);
        }
    }
}

/// A heartbeat of the last term that can be encoded.
fn leap() -> Packet {
    let body = Body::Heartbeat { commit: LogIndex(0), round: 1 };
    Packet::Raft(Message { term: Term(i64::MAX as u64), body })
}
