//! The members of a cluster: which of them vote, have a server, may become the primary, and may
//! confirm commits.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use super::{Address, Roles, Source, Uuid};
use crate::raft::NodeId;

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
    /// The record of a new member, which has the default roles.
    pub(super) fn joining(self, voter: bool) -> Member {
        Member { voter, roles: Roles::default(), ..self }
    }
}

/// All members by their ids.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Members(pub BTreeMap<NodeId, Member>);

impl Members {
    /// The members that vote in Raft.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.those(|member| member.voter)
    }

    /// The members that have a PostgreSQL server.
    pub fn data_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.keys().copied()
    }

    /// The data nodes that may be promoted without a request. A primary has to lead, so it votes.
    pub fn candidates(&self) -> impl Iterator<Item = NodeId> {
        self.those(|member| member.voter && member.roles.is_candidate())
    }

    /// The data nodes for which commits on `primary` may wait.
    pub fn confirmers(&self, primary: NodeId) -> impl Iterator<Item = NodeId> {
        self.those(move |member| {
            member.voter && member.id != primary && member.roles.confirms(primary)
        })
    }

    /// The roles of a node; the default ones if it is no member.
    pub fn roles(&self, node: NodeId) -> &Roles {
        self.get(&node).map_or(Roles::DEFAULT, |member| &member.roles)
    }

    /// Whether `node` may stream from `source`: a member that does not get its WAL through `node`.
    pub fn may_follow(&self, node: NodeId, source: NodeId) -> bool {
        let chain = std::iter::successors(Some(source), |link| match self.roles(*link).source {
            Source::Node(next) => Some(next),
            Source::Primary | Source::Archive => None,
        });
        self.contains_key(&source) && chain.take(self.len()).all(|link| link != node)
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
