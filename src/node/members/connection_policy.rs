//! Which nodes this node dials, which it lets in, and from which it accepts consensus messages and
//! requests.
//!
//! A node that was away does not know which members joined meanwhile, and may know them as removed.
//! It does not trust what such a node claims about itself: another member has to report the present
//! members ([`Packet::Members`]). That happens within a second, because every node tells the others
//! once a second how much of the log it has applied.

use std::collections::{BTreeMap, BTreeSet};

use crate::bugs::{self, Bug};
use crate::cluster::{Address, Uuid};
use crate::config::Config;
use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::raft::{LogIndex, NodeId};
use crate::storage::Identity;
use crate::wire::{Directories, Hello, Packet, Versions};

/// After this time without a majority, a member also dials its `raft_peer_addresses`.
const SEEK_AFTER_NS: u64 = 3_000_000_000;
/// How long a node remembers that it has refused a connection.
const CALL_BACK_NS: u64 = 10_000_000_000;

/// A node that was refused because this one has missed its replacement, or a recovery.
#[derive(Debug)]
pub struct RefusedNode {
    pub node: NodeId,
    /// A log index that it has applied.
    pub applied: LogIndex,
    /// Its address, if it belongs to a recovered cluster.
    recovered_at: Option<Address>,
    /// The time of the first in a series of such refusals.
    pub since_ns: u64,
    /// The node is forgotten at this time, unless it connects again.
    pub until_ns: u64,
}

/// The facts beside the applied members that decide about connections.
#[derive(Debug, Default)]
pub struct ConnectionPolicy {
    /// The last change of the members is at or before this index.
    changed_at: LogIndex,
    /// The members as of an index that this node has not applied yet, as another member reports.
    reported: Directories,
    /// Members whose disk lost acknowledged entries. They are refused until they are removed.
    distrusted: BTreeSet<NodeId>,
}

impl ConnectionPolicy {
    /// The members may have changed at or before `changed_at`.
    pub(crate) fn new(changed_at: LogIndex) -> ConnectionPolicy {
        ConnectionPolicy { changed_at, ..ConnectionPolicy::default() }
    }

    /// Whether this node acts on consensus messages and requests of `node`. A node that is not a
    /// member accepts them from all nodes that passed the handshake: it has no vote, and it does
    /// not know the leader that adds it.
    pub(crate) fn accepts<E: Effects>(&self, cx: &Context<E>, node: NodeId) -> bool {
        let (latest, committed) = (cx.raft.membership(), cx.raft.committed_membership());
        let applied = &cx.cluster.members;
        let lists =
            |node| latest.contains(node) || committed.contains(node) || applied.contains_key(&node);
        let is_member = cx.confirmed && lists(cx.identity.node);
        !is_member
            || lists(node)
            || self.reported.directories.contains_key(&node)
            || bugs::on(Bug::StrangersHeard)
    }

    /// `node` has applied the log up to `applied`. Reports the members if it may lack a change.
    pub(crate) fn report_members<E: Effects>(
        &self,
        cx: &mut Context<E>,
        node: NodeId,
        applied: LogIndex,
    ) {
        if applied < self.changed_at {
            let members = cx.cluster.members.values();
            let directories = members.map(|member| (member.id, member.directory)).collect();
            let at = cx.cluster.applied;
            cx.send(node, Packet::Members(Directories { at, directories }));
        }
    }

    /// A member reports the members.
    pub(crate) fn on_members<E: Effects>(&mut self, cx: &mut Context<E>, members: Directories) {
        let is_new = members.at > cx.cluster.applied && members.at > self.reported.at;
        if is_new && !bugs::on(Bug::StaleGate) {
            self.reported = members;
            self.apply(cx);
            self.disconnect_replaced(cx);
        }
    }

    /// Closes the connections of removed nodes whose ids belong to new members. Otherwise, those
    /// members could not connect.
    fn disconnect_replaced<E: Effects>(&self, cx: &mut Context<E>) {
        let is_replaced = |Hello { node, directory, cluster, members_at, .. }: &Hello| {
            let bound = self.reported.directories.get(node).copied().flatten();
            bound.is_some_and(|it| it != *directory)
                && (cluster.is_some() && *members_at < self.reported.at)
        };
        let replaced = cx.peers.iter().filter(|(_, peer)| is_replaced(&peer.hello));
        for node in Vec::from_iter(replaced.map(|(node, _)| node)) {
            reconnect(cx, node);
        }
    }

    /// This node has refused one that reports later members or a later recovery.
    pub(crate) fn on_outdated<E: Effects>(
        &self,
        cx: &mut Context<E>,
        hello: &Hello,
        address: Option<Address>,
    ) {
        let now_ns = cx.fx.now_ns();
        let former = cx.refused.take().filter(|it| now_ns < it.until_ns);
        cx.refused = Some(RefusedNode {
            node: hello.node,
            applied: hello.members_at,
            recovered_at: address.filter(|_| hello.cluster != cx.cluster_uuid()),
            since_ns: former.map_or(now_ns, |it| it.since_ns),
            until_ns: now_ns + CALL_BACK_NS,
        });
        self.dial(cx);
    }

    /// The applied members changed. They replace older reports.
    pub(crate) fn on_members_applied<E: Effects>(&mut self, cx: &mut Context<E>) {
        self.changed_at = cx.cluster.applied;
        if self.reported.at <= cx.cluster.applied {
            self.reported = Directories::default();
        }
        self.apply(cx);
    }

    /// Refuses a member whose directory was restored: it has forgotten votes as well as entries.
    pub(crate) fn distrust<E: Effects>(&mut self, cx: &mut Context<E>, node: NodeId) {
        self.distrusted.insert(node);
        cx.status_changed = true;
        self.update_gate(cx);
        cx.fx.disconnect(node);
        if let Some(address) = cx.peers.route(node).cloned() {
            cx.fx.retry_now(&address);
        }
    }

    /// `node` was removed. If it is added again, it has a new directory.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.distrusted.remove(&node);
    }

    /// A snapshot replaced the state. It may hide that members were removed and added again. If one
    /// of them still lacks entries, the leader notices.
    pub(crate) fn forget_all(&mut self) {
        self.distrusted.clear();
    }

    /// The problem with a distrusted member; empty if there is none.
    pub(crate) fn problem(&self) -> String {
        let text = |node| format!("node {node} lost log entries: remove it and add it again");
        self.distrusted.first().map_or(String::new(), text)
    }

    /// Updates the gate and the connections.
    pub(crate) fn apply<E: Effects>(&self, cx: &mut Context<E>) {
        self.update_gate(cx);
        self.refuse_outdated(cx);
        self.dial(cx);
    }

    /// Closes the connections of nodes that do not support the cluster version. The gate refuses
    /// them when they connect again.
    fn refuse_outdated<E: Effects>(&self, cx: &mut Context<E>) {
        let is_outdated = |hello: &Hello| hello.versions.newest < cx.cluster.version;
        let outdated = cx.peers.iter().filter(|(_, peer)| is_outdated(&peer.hello));
        let outdated: Vec<NodeId> = outdated.map(|(node, _)| node).collect();
        for node in outdated {
            reconnect(cx, node);
        }
    }

    /// Updates which nodes pass a handshake, and how this node introduces itself.
    fn update_gate<E: Effects>(&self, cx: &mut Context<E>) {
        let known = cx.known_members().values().map(|member| (member.id, member.directory));
        let reported = self.reported.directories.iter().map(|(node, known)| (*node, *known));
        let mut directories: BTreeMap<NodeId, Option<Uuid>> = known.chain(reported).collect();
        // A distrusted member always has a wrong directory.
        for (node, directory) in &mut directories {
            if self.distrusted.contains(node) {
                *directory = Some(Uuid::NIL);
            }
        }
        let mut removed = cx.cluster.removed.clone();
        removed.retain(|node| !directories.contains_key(node));
        let own = hello(&cx.config, &cx.identity, cx.cluster_uuid(), cx.pg_port);
        let oldest = cx.cluster.version.max(Versions::SUPPORTED.oldest);
        let versions = Versions { oldest, newest: cx.latest };
        let hello = Hello { versions, members_at: cx.cluster.applied, ..own };
        cx.fx.update_gate(hello, directories, removed);
    }

    /// A node of another cluster has dialled this removed node. That may be its own cluster, which
    /// was recovered meanwhile and adds it again.
    pub(crate) fn call_back<E: Effects>(&self, cx: &mut Context<E>) {
        cx.calls_back_until_ns = cx.fx.now_ns() + CALL_BACK_NS;
        self.dial(cx);
    }

    /// Dials the nodes that this node needs a connection to, and closes the others.
    pub(crate) fn dial<E: Effects>(&self, cx: &mut Context<E>) {
        let own = cx.identity.node;
        let is_member = cx.is_member();
        let members = match is_member || cx.is_superseded() {
            true => cx.known_members(),
            false => &cx.recorded.members,
        };
        let others = members.values().filter(|member| member.id != own);
        let is_silent = cx.removed && cx.fx.now_ns() >= cx.calls_back_until_ns;
        let mut wanted: BTreeSet<Address> = match is_silent {
            true => BTreeSet::new(),
            false => others.map(|member| member.raft_address.clone()).collect(),
        };
        // Without a leader, the log cannot learn that the members have other addresses now.
        let seeks = cx.fx.now_ns() >= cx.quorum_ns + SEEK_AFTER_NS;
        if (!is_member || seeks) && !is_silent {
            wanted.extend(cx.config.peer_addresses.iter().cloned());
        }
        // To join a recovered cluster, a survivor must dial its founder, which it may not know.
        let refused = cx.refused.as_ref().filter(|it| seeks && cx.fx.now_ns() < it.until_ns);
        wanted.extend(refused.and_then(|it| it.recovered_at.clone()));
        // After a start, only a leader can say that the last change of an address is committed.
        if seeks && !cx.removed && cx.cluster.applied < cx.recorded.applied {
            let recorded = cx.recorded.members.values();
            let known = recorded.filter(|it| it.id != own && members.contains_key(&it.id));
            wanted.extend(known.map(|member| member.raft_address.clone()));
        }
        let has_moved = |node: NodeId| {
            let advertised = cx.peers.get(node).and_then(|peer| peer.hello.raft_address.as_ref());
            let recorded = members.get(&node).map(|member| &member.raft_address);
            !cx.removed && advertised.zip(recorded).is_some_and(|(now, before)| now != before)
        };
        let moved = cx.peers.iter().filter(|(node, _)| has_moved(*node));
        wanted.extend(moved.filter_map(|(_, peer)| peer.hello.raft_address.clone()));
        // Nodes that dialled this one expect answers: a leader that adds it, or a node that became
        // a member while this one was away. Such a node may have dialled before it was a member.
        let answers_all =
            !is_member && (cx.removed || cx.peers.formed_cluster().is_some() || !cx.is_unformed());
        let is_answered = |node: NodeId| {
            answers_all
                || cx.raft.leader() == Some(node)
                || self.reported.directories.contains_key(&node)
        };
        let answered: Vec<Address> = cx
            .peers
            .iter()
            .filter(|(node, peer)| peer.inbound.is_some() && is_answered(*node))
            .filter(|(_, peer)| peer.outbound.as_ref().is_none_or(|(_, own)| !wanted.contains(own)))
            .filter_map(|(_, peer)| peer.address.clone())
            .collect();
        wanted.extend(answered);
        let (dial, hang_up) = cx.peers.want(wanted);
        for address in hang_up {
            cx.fx.hang_up(&address);
        }
        for address in dial {
            cx.fx.dial(&address);
        }
    }
}

/// Closes both connections with `node`, so that the gate judges it again.
fn reconnect<E: Effects>(cx: &mut Context<E>, node: NodeId) {
    cx.fx.disconnect(node);
    if let Some(address) = cx.peers.route(node).cloned() {
        cx.fx.hang_up(&address);
        cx.fx.dial(&address);
    }
}

/// Logs once per connection that the messages of `node` are ignored. The last messages of a removed
/// node are expected and not logged.
pub(crate) fn log_ignored<E: Effects>(cx: &mut Context<E>, node: NodeId) {
    let is_removed = cx.cluster.removed.contains(&node);
    if let Some(peer) = cx.peers.get_mut(node).filter(|peer| !peer.ignored && !is_removed) {
        peer.ignored = true;
        log::warn!("ignoring messages of node {node}: it is not a member of the cluster");
    }
}

/// How a node introduces itself in a handshake.
pub fn hello(config: &Config, identity: &Identity, cluster: Option<Uuid>, pg_port: u16) -> Hello {
    Hello {
        versions: Versions::SUPPORTED,
        cluster_id: config.cluster_id.clone(),
        cluster,
        members_at: LogIndex(0),
        node: identity.node,
        directory: identity.directory,
        name: config.node_name.clone(),
        raft_address: config.advertise_address.clone(),
        raft_port: config.port,
        pg_port,
        system_identifier: identity.system_identifier,
        dialled: None,
    }
}
