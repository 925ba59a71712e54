//! The members of a cluster: which of them vote, have a server, may become the primary, and may
//! confirm commits.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use super::{Address, Roles, Source, Uuid};
use crate::numbered::numbered;
use crate::raft::NodeId;

numbered! {
    /// The program that runs consensus for a node (docs/decisions/vote-without-server.md).
    pub enum Runner {
        /// The background worker of its PostgreSQL server.
        Worker = 1 "worker",
        /// ramd, while its server has no worker.
        StandIn = 2 "stand-in",
        /// `pgraft-witness`. The node never has a server.
        Witness = 3 "witness",
    }
}

impl Runner {
    /// The program that introduces its server in this way. Only a worker has a port.
    pub fn of(pg_port: u16, system_identifier: Option<u64>) -> Runner {
        match (pg_port, system_identifier) {
            (0, None) => Runner::Witness,
            (0, Some(_)) => Runner::StandIn,
            _ => Runner::Worker,
        }
    }
}

/// A member of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Its node id.
    pub id: NodeId,
    /// Its name; may be empty until the node first connects.
    pub name: String,
    /// The address of its Raft port.
    pub raft_address: Address,
    /// The address of its PostgreSQL server, if known.
    pub pg_address: Option<Address>,
    /// The data directory that joined; `None` until the node first connects. A node with another
    /// directory is refused, because it has forgotten its votes.
    pub directory: Option<Uuid>,
    /// The system identifier of its server, if known.
    pub system_identifier: Option<u64>,
    /// Whether it votes in Raft.
    pub voter: bool,
    /// What its server may do.
    pub roles: Roles,
}

impl Member {
    /// Whether the node has joined without a server.
    pub fn is_witness(&self) -> bool {
        self.directory.is_some() && self.pg_address.is_none() && self.system_identifier.is_none()
    }

    /// The record of a new member, which has the default roles.
    pub(super) fn joining(self, voter: bool) -> Member {
        Member { voter, roles: Roles::default(), ..self }
    }
}

/// All members by their ids.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Members(pub BTreeMap<NodeId, Member>);

impl Members {
    /// The name of a node for people, also if it has none or is no member.
    pub fn name(&self, node: NodeId) -> String {
        let name = self.get(&node).map(|it| it.name.clone()).filter(|name| !name.is_empty());
        name.unwrap_or_else(|| format!("node{node}"))
    }

    /// The members that vote in Raft.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.those(|member| member.voter)
    }

    /// The members that have a PostgreSQL server.
    pub fn data_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.those(|member| !member.is_witness())
    }

    /// The data nodes that vote.
    pub fn voting_servers(&self) -> impl Iterator<Item = NodeId> {
        self.those(|member| member.voter && !member.is_witness())
    }

    /// The data nodes that may be promoted without a request. A primary has to lead, so it votes.
    pub fn candidates(&self) -> impl Iterator<Item = NodeId> {
        self.voting_servers().filter(|node| self.roles(*node).is_candidate())
    }

    /// The data nodes for which commits on `primary` may wait.
    pub fn confirmers(&self, primary: NodeId) -> impl Iterator<Item = NodeId> {
        self.voting_servers()
            .filter(move |node| *node != primary && self.roles(*node).confirms(primary))
    }

    /// The roles of a node; the default ones if it is no member.
    pub fn roles(&self, node: NodeId) -> &Roles {
        self.get(&node).map_or(Roles::DEFAULT, |member| &member.roles)
    }

    /// Whether `node` may stream from `source`: a member that does not get its WAL through `node`.
    pub fn may_follow(&self, node: NodeId, source: NodeId) -> bool {
        self.contains_key(&source) && self.upstream_of(source).all(|link| link != node)
    }

    /// `node`, and the nodes through which its roles let it get WAL.
    pub fn upstream_of(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        let chain = std::iter::successors(Some(node), |link| match self.roles(*link).source {
            Source::Node(next) => Some(next),
            Source::Primary | Source::Archive => None,
        });
        chain.take(self.len())
    }

    fn those(&self, holds: impl Fn(&Member) -> bool) -> impl Iterator<Item = NodeId> {
        self.values().filter(move |member| holds(member)).map(|member| member.id)
    }
}

impl Deref for Members {
    type Target = BTreeMap<NodeId, Member>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Members {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl FromIterator<(NodeId, Member)> for Members {
    fn from_iter<I: IntoIterator<Item = (NodeId, Member)>>(members: I) -> Members {
        Members(members.into_iter().collect())
    }
}
