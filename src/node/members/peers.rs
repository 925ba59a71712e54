//! The connected nodes, and the addresses to dial. `net` owns the connections themselves.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::{Address, Demand, NoPrimary, ServerReport, Uuid};
use crate::net::{ConnId, Proven};
use crate::raft::{LogIndex, NodeId};
use crate::wire::{Hello, Refusal};

/// Another node, while at least one connection to or from it exists.
#[derive(Debug)]
pub struct Peer {
    /// The data of its last handshake.
    pub hello: Hello,
    /// The connection that it dialled.
    pub inbound: Option<ConnId>,
    /// The connection that this node dialled, and its address. Packets leave on this one.
    pub outbound: Option<(ConnId, Address)>,
    /// How it authenticated in its last handshake.
    pub proven: Proven,
    /// The address at which it can be dialled, according to its handshake.
    pub address: Option<Address>,
    /// The time of its first present connection, on CLOCK_BOOTTIME.
    pub since_ns: u64,
    /// Since when only one of the two connections exists, on CLOCK_BOOTTIME.
    pub one_way_since_ns: Option<u64>,
    /// The time of its last packet, in microseconds since 1970.
    pub last_contact_unix_us: i64,
    /// The last report on its PostgreSQL server.
    pub report: ServerReport,
    /// The last log entry that it has applied, by that report.
    pub applied: LogIndex,
    /// If it leads: the reason why there is no primary.
    pub no_primary: Option<NoPrimary>,
    /// Whether its configuration lets commits wait for standbys; `None` if it has not said so.
    pub synchronous: Option<bool>,
    /// What that mode demands there.
    pub demand: Demand,
    /// The round-trip time of its last answered heartbeat, in microseconds; 0 before the first.
    pub round_trip_us: u64,
    /// The log contains a line saying that its messages are ignored.
    pub ignored: bool,
}

impl Peer {
    fn on_connections_changed(&mut self, now_ns: u64) {
        let is_one_way = self.inbound.is_none() || self.outbound.is_none();
        self.one_way_since_ns = is_one_way.then(|| self.one_way_since_ns.unwrap_or(now_ns));
    }
}

/// All connected nodes.
#[derive(Debug, Default)]
pub struct Peers {
    nodes: BTreeMap<NodeId, Peer>,
    /// The addresses that `net` keeps connected.
    dialled: BTreeSet<Address>,
    /// Addresses of this node itself.
    own: BTreeSet<Address>,
    /// Further addresses of nodes that are connected at another one.
    aliases: BTreeMap<Address, NodeId>,
    /// The last refusal at each dialled address, until a handshake succeeds there.
    refusals: BTreeMap<Address, Refusal>,
}

impl Peers {
    /// The node, if it is connected.
    pub fn get(&self, node: NodeId) -> Option<&Peer> {
        self.nodes.get(&node)
    }

    /// The node, if it is connected.
    pub fn get_mut(&mut self, node: NodeId) -> Option<&mut Peer> {
        self.nodes.get_mut(&node)
    }

    /// All connected nodes.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Peer)> {
        self.nodes.iter().map(|(&node, peer)| (node, peer))
    }

    /// The address of the connection on which packets for `node` leave.
    pub fn route(&self, node: NodeId) -> Option<&Address> {
        self.nodes.get(&node)?.outbound.as_ref().map(|(_, address)| address)
    }

    /// Whether a connection that `node` dialled exists.
    pub fn has_inbound(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|peer| peer.inbound.is_some())
    }

    /// The node that answers at `address`, if it is connected.
    pub fn node_at(&self, address: &Address) -> Option<NodeId> {
        let is_there = |peer: &Peer| peer.outbound.as_ref().is_some_and(|(_, own)| own == address);
        let direct = || self.iter().find(|(_, peer)| is_there(peer)).map(|(node, _)| node);
        self.aliases.get(address).copied().or_else(direct)
    }

    /// Whether `address` leads to this node itself.
    pub fn is_own_address(&self, address: &Address) -> bool {
        self.own.contains(address)
    }

    /// The formed cluster that a connected node belongs to.
    pub fn formed_cluster(&self) -> Option<Uuid> {
        self.nodes.values().find_map(|peer| peer.hello.cluster)
    }

    /// The addresses at which this node was refused.
    pub fn refusals(&self) -> impl Iterator<Item = (&Address, Refusal)> {
        self.refusals.iter().map(|(address, &refusal)| (address, refusal))
    }

    /// Records a successful handshake. Returns an address to hang up if it leads to a node that is
    /// already connected at another one.
    pub fn connected(
        &mut self,
        hello: Hello,
        address: Option<Address>,
        conn: ConnId,
        outbound: bool,
        proven: Proven,
        (now_ns, now_unix_us): (u64, i64),
    ) -> Option<Address> {
        let node = hello.node;
        let peer = self.nodes.entry(node).or_insert_with(|| Peer {
            hello: hello.clone(),
            inbound: None,
            outbound: None,
            proven,
            address: None,
            since_ns: now_ns,
            one_way_since_ns: Some(now_ns),
            last_contact_unix_us: now_unix_us,
            report: ServerReport::default(),
            applied: LogIndex(0),
            no_primary: None,
            synchronous: None,
            demand: Demand::default(),
            round_trip_us: 0,
            ignored: false,
        });
        // Only the dialling node says at which address it reached this one. Its answer to a dial
        // does not withdraw that.
        let dialled = hello.dialled.clone().or(peer.hello.dialled.take());
        // The handshake of a program that has ended may be reported after that of its successor.
        let is_newest = peer.inbound.is_none_or(|known| !outbound && known < conn);
        let pg_port = if is_newest { hello.pg_port } else { peer.hello.pg_port };
        if pg_port != peer.hello.pg_port {
            peer.report = ServerReport::default();
        }
        let versions = if is_newest || outbound { hello.versions } else { peer.hello.versions };
        peer.hello = Hello { dialled, pg_port, versions, ..hello };
        peer.proven = proven;
        peer.last_contact_unix_us = now_unix_us;
        if !outbound {
            if is_newest {
                peer.inbound = Some(conn);
                peer.address = address;
                peer.on_connections_changed(now_ns);
            }
            return None;
        }
        let address = address?;
        self.refusals.remove(&address);
        match &peer.outbound {
            Some((_, first)) if *first != address && self.dialled.contains(first) => {
                self.aliases.insert(address.clone(), node);
                Some(address)
            }
            _ => {
                peer.outbound = Some((conn, address));
                peer.on_connections_changed(now_ns);
                None
            }
        }
    }

    /// Records the end of a connection.
    pub fn closed(&mut self, node: NodeId, conn: ConnId, now_ns: u64) {
        let Some(peer) = self.nodes.get_mut(&node) else { return };
        if peer.inbound == Some(conn) {
            peer.inbound = None;
        }
        if peer.outbound.as_ref().is_some_and(|(own, _)| *own == conn) {
            peer.outbound = None;
            self.aliases.retain(|_, leads_to| *leads_to != node);
        }
        peer.on_connections_changed(now_ns);
        if peer.inbound.is_none() && peer.outbound.is_none() {
            self.nodes.remove(&node);
        }
    }

    /// Records that the node at `address` refused the handshake.
    pub fn refused(&mut self, address: Address, refusal: Refusal) {
        if refusal == Refusal::Oneself {
            self.own.insert(address);
        } else {
            self.refusals.insert(address, refusal);
        }
    }

    /// Sets the addresses to keep connected. Returns those to dial and those to hang up.
    pub fn want(&mut self, mut wanted: BTreeSet<Address>) -> (Vec<Address>, Vec<Address>) {
        wanted.retain(|address| !self.own.contains(address) && !self.aliases.contains_key(address));
        let dial = wanted.difference(&self.dialled).cloned().collect();
        let hang_up: Vec<Address> = self.dialled.difference(&wanted).cloned().collect();
        for address in &hang_up {
            self.refusals.remove(address);
        }
        self.dialled = wanted;
        (dial, hang_up)
    }
}
