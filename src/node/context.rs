//! The state that several components of the event loop need, and the few helpers on it.
//!
//! Components take `&mut Context<E>` as an argument. A context never names a component.

use super::effects::Effects;
use super::failover::lease::Lease;
use super::failures;
use super::members::connection_policy::RefusedNode;
use super::members::peers::Peers;
use crate::bugs::{self, Bug};
use crate::cluster::recovery::RECOVERED_WITHOUT;
use crate::cluster::{
    Address, Answer, ClusterState, Command, Failure, Member, Members, Primary, Runner,
    ServerReport, StateCopy, UPGRADE_ADVICE, Uuid, Version,
};
use crate::config::Config;
use crate::raft::{Entry, EntryId, LogIndex, Node, NodeId, Payload, ProposeError, RoleKind, Term};
use crate::shmem::NodeState;
use crate::storage::{Identity, StorageError};
use crate::wire::{self, Packet, Refusal};

/// A part of the error of a node that is refused because it has forgotten its votes.
pub const WRONG_DIRECTORY: &str = "\
    raft_data_dir is not the directory that joined (wiped, restored or of another node); remove \
    the node from the cluster and add it again";

/// A part of the error of a node whose connection another one has refused.
pub const REFUSED: &str = "refused this node";
/// A part of the error of a node that does not know the present members.
pub const JOINED_LATER: &str =
    "has joined while this node was away, and is ignored until a known member confirms that";

/// A connected member reports a new member within this time.
const INTRODUCTION_NS_MAX: u64 = 3_000_000_000;
/// A peer that sent nothing for this long counts as unreachable: each sends a report every second.
const SILENT_US_MAX: i64 = 2_500_000;
/// A peer counts as unreachable if one of the two connections is missing for longer than it takes
/// to make it again.
const ONE_WAY_NS_MAX: u64 = 2_500_000_000;

/// State that several components of this node share.
pub struct Context<E: Effects> {
    /// Disk, network, clocks, shared memory.
    pub(super) fx: E,
    /// `pgraft.conf`.
    pub(super) file: Config,
    /// The same with the settings in the log.
    pub(super) config: Config,
    /// The identity file of `raft_data_dir`.
    pub(super) identity: Identity,
    /// The port of this node's PostgreSQL server; 0 if it votes without one.
    pub(super) pg_port: u16,
    /// The latest cluster version that this node supports.
    pub(super) latest: Version,
    /// The Raft core.
    pub(super) raft: Node,
    /// The replicated state, up to the last applied entry.
    pub(super) cluster: ClusterState,
    /// The term of the last applied entry.
    pub(super) applied_term: Term,
    /// The members that the whole log named when this node started, including entries that were
    /// not applied yet. It tells which peers to dial until more is known.
    pub(super) recorded: ClusterState,
    /// What the data directory of the server said about its cluster when this node started.
    pub(super) copy: StateCopy,
    /// When this node has last reached a majority, or else has started.
    pub(super) quorum_ns: u64,
    /// The connected nodes.
    pub(super) peers: Peers,
    /// The last report on this node's PostgreSQL server.
    pub(super) report: ServerReport,
    /// This node was removed from the cluster, according to the applied log or to a member that
    /// refused its connection. It dials no peers then. It still votes, because a leader that adds
    /// it again may need its vote.
    pub(super) removed: bool,
    /// Until this time, a removed node dials peers nevertheless, because a node of another cluster
    /// has dialled it. Only the answer to its own call can tell it of a recovery.
    pub(super) calls_back_until_ns: u64,
    /// The last node that was refused although it reported later members or a later recovery.
    pub(super) refused: Option<RefusedNode>,
    /// The log or the snapshot on disk records that this directory takes part in the cluster.
    pub(super) confirmed: bool,
    /// The time up to which `raft` knows that time has passed.
    pub(super) raft_time_ns: u64,
    /// The lease of this node as leader.
    pub(super) lease: Lease,
    /// The error that stopped consensus on this node: the log could not be written. The node sends
    /// nothing and promises nothing any more.
    pub(super) failed: Option<String>,
    /// The last number of a forwarded request.
    pub(super) last_request_id: u64,
    /// Answers for this server's backends. They are sent after shared memory shows the changes.
    pub(super) answers: Vec<(u64, Answer)>,
    /// The status in shared memory is out of date.
    pub(super) status_changed: bool,
}

impl<E: Effects> Context<E> {
    /// Tells the Raft core how much time has passed, in whole milliseconds.
    pub(super) fn tell_time(&mut self) {
        let ms = self.fx.now_ns().saturating_sub(self.raft_time_ns) / 1_000_000;
        self.raft_time_ns += ms * 1_000_000;
        self.raft.elapse(ms);
    }

    /// Proposes a command.
    pub(super) fn propose(&mut self, command: &Command) -> Result<EntryId, ProposeError> {
        self.raft.propose(self.encode(command))
    }

    /// Encodes a command so that all members can read it.
    pub(super) fn encode(&self, command: &Command) -> Vec<u8> {
        wire::encode_command(command, self.cluster.version)
    }

    /// Queues a packet for `node` if it is connected.
    pub(super) fn send(&mut self, node: NodeId, packet: Packet) {
        if let Some(address) = self.peers.route(node).cloned() {
            // Raft repeats lost messages, and `net` counts dropped packets.
            let _ = self.fx.send(&address, packet);
        }
    }

    /// Queues a packet for all connected nodes.
    pub(super) fn broadcast(&mut self, packet: &Packet) {
        let nodes: Vec<NodeId> = self.peers.iter().map(|(node, _)| node).collect();
        for node in nodes {
            self.send(node, packet.clone());
        }
    }

    /// A number for a forwarded request that this node has not used before.
    pub(super) fn next_request_id(&mut self) -> u64 {
        self.last_request_id += 1;
        self.last_request_id
    }

    /// Whether this node's log is still empty.
    pub(super) fn is_unformed(&self) -> bool {
        self.raft.last().index == LogIndex(0)
    }

    /// The cluster that this node belongs to.
    pub(super) fn cluster_uuid(&self) -> Option<Uuid> {
        self.cluster.uuid.or(self.identity.cluster).or(self.recorded.uuid)
    }

    /// Whether a recovered cluster has replaced that of this node, which takes no further part in
    /// it.
    pub(super) fn is_superseded(&self) -> bool {
        self.identity.superseded.is_some() && self.identity.superseded == self.cluster_uuid()
    }

    /// Whether this node has lost or discarded the log of a cluster. It must not form another one,
    /// which would have a second primary, or no settings.
    pub(super) fn has_had_cluster(&self) -> bool {
        self.copy.state.uuid.is_some() || self.identity.superseded.is_some()
    }

    /// Whether this node is a member with its current directory, according to the applied log.
    pub(super) fn is_member(&self) -> bool {
        let own = |member: &Member| member.directory.is_none_or(|d| d == self.identity.directory);
        !self.removed
            && !self.is_superseded()
            && self.cluster.members.get(&self.identity.node).is_some_and(own)
    }

    /// Whether the applied log has removed an earlier node with this id, or a later entry adds this
    /// node again. A node that joins reads that removal before the entry that adds it.
    pub(super) fn is_removal_outdated(&self) -> bool {
        let node = self.identity.node;
        self.cluster.removed.contains(&node)
            && (!self.confirmed || self.raft.membership().contains(node))
    }

    /// Whether this node leads and has applied an entry of its own term. Before that, the leader
    /// does not know all entries that former leaders committed (Raft §8).
    pub(super) fn leads_knowingly(&self) -> bool {
        self.raft.role() == RoleKind::Leader && self.applied_term == self.raft.term()
    }

    /// Whether this node leads and the log names it as the primary.
    pub(super) fn is_leading_primary(&self) -> bool {
        let own = |primary: Primary| primary.node == self.identity.node;
        self.config.integration_enabled
            && self.leads_knowingly()
            && self.cluster.primary.is_some_and(own)
            && !self.cluster.site.follows()
    }

    /// On the leader: whether `node` answered within an election timeout.
    pub(super) fn is_alive(&self, node: NodeId) -> bool {
        node == self.identity.node
            || self.raft.progress().any(|(peer, progress)| peer == node && progress.recent_active)
    }

    /// The program that runs `node`, if it is this node or connected.
    pub(super) fn runner_of(&self, node: NodeId) -> Option<Runner> {
        match node == self.identity.node {
            true => Some(Runner::of(self.pg_port, self.identity.system_identifier)),
            false => self.peers.get(node).map(|peer| peer.hello.runner()),
        }
    }

    /// Whether `node` votes without a server.
    pub(super) fn is_serverless(&self, node: NodeId) -> bool {
        self.runner_of(node).is_some_and(|runner| runner != Runner::Worker)
    }

    /// Whether `node` has no server, or one that pgraft does not manage, unlike the others.
    pub(super) fn only_votes(&self, node: NodeId) -> bool {
        self.is_serverless(node) || self.report_of(node).is_some_and(|it| it.lacks_integration())
    }

    /// Whether this node runs in a PostgreSQL server.
    pub(super) fn has_server(&self) -> bool {
        !self.is_serverless(self.identity.node)
    }

    /// On the leader: the other voters that answer and have a server, with the ends of their logs.
    pub(super) fn possible_leaders(&self) -> impl Iterator<Item = (NodeId, LogIndex)> {
        let voters = &self.raft.membership().voters;
        let able = self.raft.progress().filter(|(node, progress)| {
            *node != self.identity.node
                && voters.contains(node)
                && progress.recent_active
                && !self.only_votes(*node)
        });
        able.map(|(node, progress)| (node, progress.matched))
    }

    /// The member with this Raft address in the log.
    pub(super) fn member_at(&self, address: &Address) -> Option<NodeId> {
        let mut members = self.cluster.members.values().chain(self.recorded.members.values());
        members.find(|member| member.raft_address == *address).map(|member| member.id)
    }

    /// Whether a member has this Raft address in the latest state that this node knows.
    pub(super) fn has_latest_member_at(&self, address: &Address) -> bool {
        let is_behind = self.cluster.applied < self.recorded.applied;
        let members = if is_behind { &self.recorded.members } else { self.known_members() };
        members.values().any(|member| member.raft_address == *address)
    }

    /// The last report on the server of `node`, if it is connected.
    pub(super) fn report_of(&self, node: NodeId) -> Option<ServerReport> {
        match node == self.identity.node {
            true => Some(self.report),
            false => self.peers.get(node).map(|peer| peer.report),
        }
    }

    /// The applied members. Before the first entry is applied, the members that the log on disk
    /// names: a wiped node must not connect meanwhile.
    pub(super) fn known_members(&self) -> &Members {
        match self.cluster.members.is_empty() {
            true => &self.recorded.members,
            false => &self.cluster.members,
        }
    }

    /// The Raft address of `node` in the log.
    pub(super) fn address_of(&self, node: NodeId) -> Option<Address> {
        let members = &self.cluster.members;
        let member = members.get(&node).or_else(|| self.recorded.members.get(&node))?;
        Some(member.raft_address.clone())
    }

    /// The unreachable members as "node 2 (localhost:7401), node 3 (…)"; empty if there are none.
    pub(super) fn unreached(&self) -> String {
        let unreached: Vec<String> = self
            .known_members()
            .values()
            .filter(|member| member.id != self.identity.node)
            .filter(|member| !(self.is_heard(member.id) && self.is_connected(member.id)))
            .map(|member| format!("node {} ({})", member.id, member.raft_address))
            .collect();
        unreached.join(", ")
    }

    /// [`Context::unreached`] as a clause for error details.
    pub(super) fn unreached_text(&self) -> String {
        match self.unreached() {
            unreached if unreached.is_empty() => "all members were reached".to_owned(),
            unreached => format!("not reached: {unreached}"),
        }
    }

    /// Whether `node` sent something recently. A frozen server keeps its connections open.
    pub(super) fn is_heard(&self, node: NodeId) -> bool {
        let now_us = self.fx.unix_us();
        let silence_us = |contact_us| now_us.saturating_sub(contact_us);
        self.peers
            .get(node)
            .is_some_and(|peer| silence_us(peer.last_contact_unix_us) < SILENT_US_MAX)
    }

    /// Whether `node` is connected in both directions. Each connection carries only the packets
    /// of the node that has dialled it.
    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        let is_recent = |since_ns| self.fx.now_ns() < since_ns + ONE_WAY_NS_MAX;
        self.peers.get(node).is_some_and(|peer| peer.one_way_since_ns.is_none_or(is_recent))
    }

    /// The nodes that have joined after the end of this node's log, and have been connecting to it
    /// for at least `patience_ns`. Each comes with a log index that it has applied.
    pub(super) fn newcomers(&self, patience_ns: u64) -> impl Iterator<Item = (NodeId, LogIndex)> {
        let now_ns = self.fx.now_ns();
        let is_known = |node: NodeId| {
            self.raft.membership().contains(node) || self.known_members().contains_key(&node)
        };
        let connected = self.peers.iter().filter(move |(node, peer)| {
            (peer.hello.cluster == self.cluster_uuid() && now_ns >= peer.since_ns + patience_ns)
                && (!is_known(*node) && self.is_heard(*node))
        });
        let refused = self
            .refused
            .iter()
            .filter(move |it| (it.since_ns + patience_ns..it.until_ns).contains(&now_ns));
        (connected.map(|(node, peer)| (node, peer.applied)))
            .chain(refused.map(|it| (it.node, it.applied)))
            .filter(|(_, applied)| !self.is_unformed() && *applied > self.cluster.applied)
    }

    /// The nodes of `raft_peer_addresses` that are not connected.
    pub(super) fn missing_peers(&self) -> impl Iterator<Item = &Address> {
        let is_known =
            |peer: &&Address| self.peers.is_own_address(peer) || self.peers.node_at(peer).is_some();
        self.config.peer_addresses.iter().filter(move |peer| !is_known(peer))
    }

    /// The state that `pgraft_status()` shows.
    pub(super) fn state(&self) -> NodeState {
        if self.failed.is_some() {
            NodeState::Error
        } else if self.removed || self.is_superseded() {
            NodeState::Removed
        } else if self.is_member() || self.confirmed {
            NodeState::Member
        } else if self.is_unformed() && self.peers.refusals().any(|(_, why)| why.is_final()) {
            NodeState::Error
        } else if self.is_unformed() && self.peers.formed_cluster().is_none() {
            NodeState::Forming
        } else {
            NodeState::Joining
        }
    }

    /// The reason why this node is not a member with a quorum; empty if it is.
    pub(super) fn problem(&self) -> String {
        if let Some(failed) = &self.failed {
            return failed.clone();
        }
        if self.is_superseded() {
            let node = self.identity.node;
            let address = self.config.advertise_address.clone().or(self.address_of(node));
            let address = address.map_or("HOST:PORT".to_owned(), |address| address.to_string());
            return format!(
                "{RECOVERED_WITHOUT}; to add it again, which undoes the \
                 commits that only its server has, run \"pgraftctl join {node} {address}\" or \
                 pgraft_add_node() on a member"
            );
        }
        if let Some((address, refusal)) = self.peers.refusals().next() {
            let text = format!("{address} {REFUSED}: {}", refusal_text(refusal));
            return match refusal {
                Refusal::Version => format!("{text}: {UPGRADE_ADVICE}"),
                _ => text,
            };
        }
        match self.state() {
            NodeState::Forming if self.has_had_cluster() => {
                "this node has lost its log: add it again on a member, or run \
                 \"pgraftctl recover\" or pgraft_recover() if no majority is left"
                    .to_owned()
            }
            NodeState::Forming => {
                let missing: Vec<String> = self.missing_peers().map(Address::to_string).collect();
                match missing.is_empty() {
                    true => "waiting for all peers to see the same set of nodes".to_owned(),
                    false => format!("waiting for {}", missing.join(", ")),
                }
            }
            NodeState::Joining => "waiting for pgraft_add_node() on a member".to_owned(),
            NodeState::Removed => "this node was removed from the cluster".to_owned(),
            _ if !self.raft.has_quorum() => {
                match (self.unreached(), self.newcomers(INTRODUCTION_NS_MAX).next()) {
                    (unreached, _) if unreached.is_empty() => "no leader is known".to_owned(),
                    (unreached, None) => format!("no quorum: not reached: {unreached}"),
                    (unreached, Some((node, _))) => {
                        format!("no quorum: not reached: {unreached}; node {node} {JOINED_LATER}")
                    }
                }
            }
            _ => String::new(),
        }
    }

    /// The error of a request that found no leader before its time was over.
    pub(super) fn no_leader(&self) -> Failure {
        if self.is_unformed() {
            failures::unformed(&self.problem())
        } else if !self.is_member() && !self.cluster.members.is_empty() {
            failures::not_a_member(&self.problem())
        } else {
            failures::no_leader(&self.config.cluster_id, &self.unreached_text())
        }
    }
}

/// The command in an entry, for a node that supports the versions up to `latest`; `None` if the
/// entry is empty. After an error, the node must not apply any more entries.
pub(super) fn command_of(entry: &Entry, latest: Version) -> Result<Option<Command>, StorageError> {
    let bytes = match &entry.payload {
        Payload::Empty => return Ok(None),
        Payload::Command(bytes) => bytes,
        Payload::Membership { command, .. } => command,
    };
    match wire::decode_command(bytes, latest) {
        Ok(command) => Ok(Some(command)),
        Err(_) if bugs::on(Bug::UnknownCommandSkipped) => Ok(None),
        // The log has correct checksums.
        Err(error) => {
            Err(StorageError::later_version(format!("log entry {}", entry.id.index.0), &error))
        }
    }
}

/// The reason for a refused handshake.
fn refusal_text(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::Version => "one of the two nodes needs a later version of pgraft",
        Refusal::ClusterId => "it has another raft_cluster_id",
        Refusal::ClusterUuid => {
            "it belongs to another cluster with the same raft_cluster_id, formed separately"
        }
        Refusal::DuplicateNode => "another live node has this raft_node_id",
        Refusal::WrongDirectory => WRONG_DIRECTORY,
        Refusal::Removed => "the node was removed from the cluster",
        Refusal::Superseded | Refusal::Rejoin => "the cluster was recovered",
        Refusal::Full => "it has too many connections",
        Refusal::Oneself => "it is this node itself",
        Refusal::Secret => "the two nodes have no secret in common: see authentication_token",
        Refusal::Certificate => "a certificate is missing or not accepted: see ssl_cert_file",
        Refusal::NotLocal => {
            "a node without a secret connects only to its own machine and user: copy pgraft.token \
             from the primary, or set authentication_token_file"
        }
    }
}
