//! The members' records in the log: addresses, names, directories, and the version that all of them
//! support. The leader keeps them up to date and promotes learners.

use crate::cluster::{Address, Command, Member, Roles, Runner, Version};
use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::node::failover::Failover;
use crate::raft::{LogIndex, MembershipChange, NodeId, RoleKind};
use crate::wire::Hello;

/// The leader's updates of member records.
#[derive(Debug, Default)]
pub struct MemberRecords {
    /// The last update. The next one waits until it is applied.
    proposed: LogIndex,
}

impl MemberRecords {
    /// On the leader: updates the record of one member whose data changed.
    pub(crate) fn update<E: Effects>(&mut self, cx: &mut Context<E>) {
        let is_idle = cx.cluster.applied >= self.proposed;
        if cx.raft.role() != RoleKind::Leader || !is_idle || cx.raft.transferring().is_some() {
            return;
        }
        let changed = cx.cluster.members.values().find_map(|known| {
            let fresh = match known.id == cx.identity.node {
                true => own_record(cx)?,
                false => record_of(cx, known.id)?,
            };
            Some(merged(cx, known, fresh)).filter(|record| record != known)
        });
        let Some(member) = changed else { return };
        if let Ok(entry) = cx.propose(&Command::Update { member }) {
            self.proposed = entry.index;
        }
    }
}

/// On the leader: makes a learner a voter once it has all committed entries and the log contains
/// its directory, unless that would stop commits. Votes must come from a directory that cannot be
/// exchanged unnoticed.
pub(crate) fn promote_learner<E: Effects>(cx: &mut Context<E>, failover: &mut Failover) {
    if cx.raft.role() != RoleKind::Leader
        || !cx.has_server()
        || cx.raft.pending_change()
        || !failover.may_change_voters(cx)
    {
        return;
    }
    let has_caught_up = |node: NodeId| {
        cx.raft.progress().any(|(peer, progress)| {
            peer == node && progress.recent_active && progress.matched >= cx.raft.commit()
        })
    };
    let is_on_record = |member: &Member| {
        let peer = cx.peers.get(member.id);
        peer.is_some_and(|peer| member.directory == Some(peer.hello.directory))
    };
    let learners = cx.cluster.members.values().filter(|it| !it.voter && is_on_record(it));
    let mut ready = learners.map(|member| member.id).filter(|node| has_caught_up(*node));
    let Some(node) = ready.find(|node| !failover.holds_back(cx, *node)) else { return };
    let command = cx.encode(&Command::Promote { node });
    // The Raft core may refuse, for example during a leadership transfer.
    // The next call tries again.
    let _ = cx.raft.propose_membership(MembershipChange::Promote(node), command);
    // An only voter has no fence. If its worker ended now, a stand-in could not close it.
    failover.show_fence(cx);
}

/// On the leader: raises the cluster version once all members support a later one.
pub(crate) fn raise_version<E: Effects>(cx: &mut Context<E>) {
    // A node that is being added may not support the version either.
    if !cx.leads_knowingly() || cx.raft.pending_change() {
        return;
    }
    if let Some(version) = supported_version(cx).filter(|version| *version > cx.cluster.version) {
        // The Raft core may refuse. The next call tries again.
        let _ = cx.propose(&Command::SetVersion { version });
    }
}

/// The latest version that all members support. `None`: one is not connected, and may be of any.
pub(crate) fn supported_version<E: Effects>(cx: &Context<E>) -> Option<Version> {
    version_of(cx, cx.cluster.members.keys().copied())
}

/// The latest version that all of these nodes support, if they are connected.
pub(crate) fn version_of<E: Effects>(
    cx: &Context<E>,
    nodes: impl Iterator<Item = NodeId>,
) -> Option<Version> {
    let supported = |node| match node == cx.identity.node {
        // The library of its server may be older than ramd.
        _ if cx.runner_of(node) == Some(Runner::StandIn) => None,
        true => Some(cx.latest),
        false => cx.peers.get(node).map(|peer| peer.hello.versions.newest),
    };
    nodes.map(supported).min().flatten()
}

/// `known` with the data that a node may change about itself. A working address is kept, unless the
/// node now advertises one, or has the loopback address of a cluster of one node.
fn merged<E: Effects>(cx: &Context<E>, known: &Member, fresh: Member) -> Member {
    let is_own = known.id == cx.identity.node;
    let is_advertised = match is_own {
        true => cx.config.advertise_address.is_some(),
        false => cx.peers.get(known.id).is_some_and(|peer| peer.hello.raft_address.is_some()),
    };
    let was_alone = is_own && known.raft_address.host() == "localhost";
    let raft_address = match is_advertised || was_alone {
        true => fresh.raft_address,
        false => known.raft_address.clone(),
    };
    let pg_port = fresh.pg_address.as_ref().map(Address::port);
    let pg_address = pg_port.and_then(|port| pg_address(&raft_address, port));
    // A stand-in remembers the identifier from before an upgrade.
    let of_server = fresh.system_identifier.filter(|_| pg_port.is_some());
    Member {
        id: known.id,
        name: fresh.name,
        raft_address,
        pg_address: pg_address.or(known.pg_address.clone()),
        directory: known.directory.or(fresh.directory),
        system_identifier: of_server.or(known.system_identifier).or(fresh.system_identifier),
        voter: known.voter,
        roles: known.roles.clone(),
    }
}

/// The record of this node.
pub(crate) fn own_record<E: Effects>(cx: &Context<E>) -> Option<Member> {
    let raft_address = own_address(cx)?;
    Some(Member {
        id: cx.identity.node,
        name: cx.config.node_name.clone(),
        pg_address: pg_address(&raft_address, cx.pg_port),
        raft_address,
        directory: Some(cx.identity.directory),
        system_identifier: cx.identity.system_identifier,
        voter: true,
        roles: Roles::default(),
    })
}

/// The record of a connected node, with the data of its handshake.
pub(crate) fn record_of<E: Effects>(cx: &Context<E>, node: NodeId) -> Option<Member> {
    let peer = cx.peers.get(node)?;
    let Hello { name, directory, system_identifier, pg_port, .. } = peer.hello.clone();
    let dialled = peer.outbound.as_ref().map(|(_, address)| address.clone());
    let raft_address = peer.hello.raft_address.clone().or(dialled).or(peer.address.clone())?;
    Some(Member {
        id: node,
        name,
        pg_address: pg_address(&raft_address, pg_port),
        raft_address,
        directory: Some(directory),
        system_identifier,
        voter: true,
        roles: Roles::default(),
    })
}

fn pg_address(raft_address: &Address, pg_port: u16) -> Option<Address> {
    Address::new(raft_address.host(), pg_port).ok()
}

/// The address at which other nodes dial this one: the configured one, else one at which a peer
/// reached this node, else the bound one. A node that listens on all interfaces and has no peers
/// uses the loopback address.
fn own_address<E: Effects>(cx: &Context<E>) -> Option<Address> {
    let config = &cx.config;
    let reached = || cx.peers.iter().find_map(|(_, peer)| peer.hello.dialled.clone());
    let bound = || {
        let is_any = matches!(config.bind_address.as_str(), "0.0.0.0" | "::");
        let host = if is_any { "localhost" } else { &config.bind_address };
        Address::new(host, config.port).ok()
    };
    config.advertise_address.clone().or_else(reached).or_else(bound)
}
