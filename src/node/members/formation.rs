//! How new nodes form a cluster.
//!
//! Every node tells its peers which nodes it sees. When all nodes are new and see the same set, the
//! one with the lowest id writes the genesis entry to its own disk and then sends it to the others.
//! So only one node can write it, and no node learns of it before it is durable.

use std::collections::{BTreeMap, BTreeSet};

use super::records::{own_record, record_of, version_of};
use crate::cluster::{Command, Member, Uuid, Version};
use crate::node::context::{Context, command_of};
use crate::node::effects::Effects;
use crate::raft::{Entry, EntryId, LogIndex, Membership, NodeId, Payload, Term};
use crate::wire::{Packet, encode_command};

/// The nodes that a new node sees, according to itself.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sighting {
    /// Their ids, including its own.
    pub nodes: BTreeSet<NodeId>,
    /// Whether these are all nodes of its `raft_peer_addresses`.
    pub complete: bool,
}

/// What a new node knows of its peers.
#[derive(Debug, Default)]
pub struct Formation {
    /// The last report of each peer.
    sightings: BTreeMap<NodeId, Sighting>,
    /// The last report of this node; `None`: it has to be sent again.
    announced: Option<Sighting>,
}

impl Formation {
    /// Sends this node's report again: a peer connected, or packets may have been lost.
    pub(crate) fn announce_again(&mut self) {
        self.announced = None;
    }

    /// Forms a cluster if this node is new and all conditions are met.
    pub(crate) fn advance<E: Effects>(&mut self, cx: &mut Context<E>) {
        if !cx.is_unformed() || cx.removed {
            return;
        }
        let is_alone = cx.config.peer_addresses.iter().all(|peer| cx.peers.is_own_address(peer));
        if is_alone && !cx.has_had_cluster() {
            return write_genesis(cx, BTreeSet::from([cx.identity.node]));
        }
        let sighting = sighting(cx);
        if self.announced.as_ref() != Some(&sighting) {
            self.announced = Some(sighting.clone());
            let Sighting { nodes, complete } = sighting.clone();
            cx.broadcast(&Packet::Forming { nodes, complete, cluster: None });
        }
        let own = cx.identity.node;
        let all_agree = sighting
            .nodes
            .iter()
            .all(|node| *node == own || self.sightings.get(node) == Some(&sighting));
        let is_lowest = sighting.nodes.first() == Some(&own);
        if cx.peers.formed_cluster().is_none() && sighting.complete && all_agree && is_lowest {
            write_genesis(cx, sighting.nodes);
        }
    }

    /// Peer `from` has an empty log and reports which nodes it sees. If it names a `cluster`, it
    /// belongs to that one and answers a report of this node.
    pub(crate) fn on_report<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        from: NodeId,
        sighting: Sighting,
        cluster: Option<Uuid>,
    ) {
        if cx.is_unformed() {
            if let (Some(cluster), Some(peer)) = (cluster, cx.peers.get_mut(from)) {
                peer.hello.cluster = Some(cluster);
            }
            self.sightings.insert(from, sighting);
        } else if cluster.is_none() {
            let answer = match genesis_for(cx, from) {
                // The entry is not durable yet. `send_genesis` follows when it is.
                Some(_) if !cx.confirmed => return,
                Some(genesis) => Packet::Genesis(genesis),
                None => {
                    let cluster = cx.cluster_uuid();
                    Packet::Forming { nodes: BTreeSet::new(), complete: false, cluster }
                }
            };
            cx.send(from, answer);
        }
    }
}

/// The nodes of `raft_peer_addresses` that are connected, and this one.
fn sighting<E: Effects>(cx: &Context<E>) -> Sighting {
    let peers = cx.config.peer_addresses.iter().filter_map(|peer| cx.peers.node_at(peer));
    let nodes = peers.chain([cx.identity.node]).collect();
    Sighting { nodes, complete: cx.missing_peers().next().is_none() && !cx.has_had_cluster() }
}

/// Sends the genesis entry, now durable here, to the connected nodes that it names.
pub(crate) fn send_genesis<E: Effects>(cx: &mut Context<E>) {
    let nodes: Vec<NodeId> = cx.peers.iter().map(|(node, _)| node).collect();
    for node in nodes {
        if let Some(genesis) = genesis_for(cx, node) {
            cx.send(node, Packet::Genesis(genesis));
        }
    }
}

/// The first log entry, if it names `node` with its present directory.
fn genesis_for<E: Effects>(cx: &Context<E>, node: NodeId) -> Option<Entry> {
    let directory = cx.peers.get(node)?.hello.directory;
    let genesis = cx.raft.entry(LogIndex(1))?;
    names_directory(genesis, cx.latest, node, directory).then(|| genesis.clone())
}

/// Node `from` sends the genesis entry.
pub(crate) fn on_genesis<E: Effects>(cx: &mut Context<E>, from: NodeId, genesis: Entry) {
    if !cx.is_unformed() {
        return;
    }
    if !names_directory(&genesis, cx.latest, cx.identity.node, cx.identity.directory) {
        log::warn!("ignoring a genesis entry from node {from} that does not name this node");
        return;
    }
    log::debug!("received the genesis entry from node {from}");
    bootstrap(cx, genesis);
}

fn write_genesis<E: Effects>(cx: &mut Context<E>, nodes: BTreeSet<NodeId>) {
    let own = cx.identity.node;
    let record = |&node| if node == own { own_record(cx) } else { record_of(cx, node) };
    // Without a record, a connection has just closed. The next call tries again.
    let Some(members) = nodes.iter().map(record).collect::<Option<Vec<Member>>>() else { return };
    let Some(version) = version_of(cx, nodes.iter().copied()) else { return };
    let cluster = Uuid::from_random(cx.fx.random_bytes());
    let names: Vec<String> = nodes.iter().map(|node| format!("node {node}")).collect();
    let (name, names) = (&cx.config.cluster_id, names.join(", "));
    log::info!("forming cluster \"{name}\" ({cluster}) of {names}");
    let command = encode_command(&Command::Genesis { cluster, members, version }, version);
    let membership = Membership { voters: nodes, learners: BTreeSet::new() };
    let id = EntryId { term: Term(1), index: LogIndex(1) };
    bootstrap(cx, Entry { id, payload: Payload::Membership { membership, command } });
}

fn bootstrap<E: Effects>(cx: &mut Context<E>, genesis: Entry) {
    // No input leads to an error: the log is empty, and the entry was checked or made here.
    if let Err(error) = cx.raft.bootstrap(genesis) {
        log::error!("could not form the cluster: {error}");
    }
}

/// Whether `entry` records that `node` takes part in the cluster with `directory`.
pub(crate) fn names_directory(
    entry: &Entry,
    latest: Version,
    node: NodeId,
    directory: Uuid,
) -> bool {
    let names = |member: &Member| member.id == node && member.directory == Some(directory);
    match command_of(entry, latest) {
        Ok(Some(Command::Genesis { members, .. })) => members.iter().any(names),
        Ok(Some(Command::AddLearner { member } | Command::Update { member })) => names(&member),
        _ => false,
    }
}
