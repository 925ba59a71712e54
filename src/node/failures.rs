//! The errors that the event loop returns to SQL functions, in PostgreSQL's message style.

use crate::cluster::{Address, Failure, FailureKind, LimitError};
use crate::raft::{NodeId, ProposeError};

/// Creates an error. Empty texts are left out when it is raised.
pub fn failure(
    kind: FailureKind,
    message: impl Into<String>,
    detail: impl Into<String>,
    hint: impl Into<String>,
) -> Failure {
    Failure { kind, message: message.into(), detail: detail.into(), hint: hint.into() }
}

pub(super) fn not_leader() -> Failure {
    failure(FailureKind::OutcomeUnknown, "this node is no longer the leader", "", "")
}

pub(super) fn busy(most: usize) -> Failure {
    failure(
        FailureKind::Busy,
        "too many pgraft requests at the same time",
        format!("The limit is {most}."),
        "Try again later.",
    )
}

/// The error of a key or value beyond the limits. Backends use it as well.
pub fn beyond_limit(error: &LimitError) -> Failure {
    let hint = match error {
        LimitError::KeyEmpty => "A key has at least one character.",
        LimitError::KeyReserved => "Choose another key.",
        LimitError::KeyTooLong { .. } => "See kv_max_key_bytes in pgraft.conf of the leader.",
        LimitError::ValueTooLong { .. } => {
            "See kv_max_value_bytes in pgraft.conf of the leader; store larger values in tables."
        }
    };
    failure(FailureKind::InvalidValue, error.to_string(), "", hint)
}

pub(super) fn store_full(bytes: u64, max: u64) -> Failure {
    failure(
        FailureKind::StoreFull,
        "the key/value store is full",
        format!("It has {bytes} bytes, not counting changes in progress; the limit is {max}."),
        "Delete keys, or raise kv_max_store_bytes in pgraft.conf of all nodes.",
    )
}

pub(super) fn write_outcome_unknown(why: &str) -> Failure {
    failure(
        FailureKind::OutcomeUnknown,
        "the change of the key/value store was not confirmed in time and may still take effect",
        sentence(why),
        "Read the key before trying again.",
    )
}

pub(super) fn read_unconfirmed(unreached: &str) -> Failure {
    failure(
        FailureKind::Unavailable,
        "could not confirm with a majority that the read is up to date",
        sentence(unreached),
        "Pass consistent => false to read what this node has.",
    )
}

pub(super) fn removed(cluster_id: &str) -> Failure {
    failure(
        FailureKind::WrongState,
        format!("this node was removed from cluster \"{cluster_id}\""),
        "",
        "Run pgraft_add_node() on a member to add it again.",
    )
}

pub(super) fn not_a_member(trouble: &str) -> Failure {
    failure(
        FailureKind::WrongState,
        "this node is not a member of the cluster",
        sentence(trouble),
        "See last_error in pgraft_status().",
    )
}

pub(super) fn unformed(trouble: &str) -> Failure {
    failure(
        FailureKind::Unavailable,
        "the cluster is not formed yet",
        sentence(trouble),
        "Start pgraft on all servers of raft_peer_addresses.",
    )
}

pub(super) fn no_leader(cluster_id: &str, unreached: &str) -> Failure {
    failure(
        FailureKind::Unavailable,
        format!("could not reach a leader of cluster \"{cluster_id}\""),
        format!("Nothing was changed; {unreached}."),
        "Check that a majority of the members runs and that their Raft ports can be reached.",
    )
}

pub(super) fn leader_is_not_ready() -> Failure {
    failure(
        FailureKind::Unavailable,
        "the leader could not begin the change in time",
        "Nothing was changed. It waits for an earlier change, or for standbys to catch up.",
        "See pgraft_status() and pg_stat_replication on the primary, and try again.",
    )
}

pub(super) fn outcome_unknown(unreached: &str) -> Failure {
    failure(
        FailureKind::OutcomeUnknown,
        "the request was not confirmed in time and may still take effect",
        sentence(unreached),
        "Check pgraft_get_nodes() before trying again. Repeating the request is safe.",
    )
}

pub(super) fn not_taken_over(to: NodeId, reason: &str) -> Failure {
    let colon = if reason.is_empty() { "" } else { ": " };
    failure(
        FailureKind::Unavailable,
        format!("node {to} did not take over{colon}{reason}"),
        "",
        "If that server is behind, repeat the command, or wait for the statements that write much \
         WAL. Otherwise, see pgraft_status() for the present leader, and the log of that node.",
    )
}

pub(super) fn id_taken(node: NodeId, address: &Address) -> Failure {
    failure(
        FailureKind::Duplicate,
        format!("node {node} is already a member of the cluster, at {address}"),
        "",
        format!("Choose another node id, or remove it first: SELECT pgraft_remove_node({node});"),
    )
}

pub(super) fn address_taken(address: &Address, by: NodeId) -> Failure {
    failure(
        FailureKind::Duplicate,
        format!("address {address} already belongs to node {by}"),
        "",
        "Each node needs its own Raft address.",
    )
}

pub(super) fn too_many_members(most: usize) -> Failure {
    failure(
        FailureKind::WrongState,
        format!("a cluster has at most {most} members"),
        "",
        "Remove one first, with pgraft_remove_node().",
    )
}

pub(super) fn would_lose_quorum(node: NodeId, alive: usize, left: usize) -> Failure {
    failure(
        FailureKind::WrongState,
        format!("removing node {node} would leave the cluster without a quorum"),
        format!("Of the remaining {left} voters, {alive} can be reached."),
        format!(
            "Start the other nodes first, or remove it anyway: \
             SELECT pgraft_remove_node({node}, true);"
        ),
    )
}

pub(super) fn unknown_node(node: NodeId) -> Failure {
    failure(
        FailureKind::InvalidValue,
        format!("node {node} is not a member of the cluster"),
        "",
        "SELECT node_id FROM pgraft_get_nodes() lists the members.",
    )
}

pub(super) fn not_a_voter(node: NodeId) -> Failure {
    failure(
        FailureKind::WrongState,
        format!("node {node} is a learner and cannot lead"),
        "",
        "It becomes a voter by itself once it has caught up.",
    )
}

pub(super) fn lacks_integration(node: NodeId) -> Failure {
    failure(
        FailureKind::WrongState,
        format!("node {node} cannot be promoted, because postgresql_integration_enabled is off"),
        "",
        "Turn it on in the pgraft.conf of that node, and restart its server.",
    )
}

pub(super) fn is_the_primary(node: NodeId) -> Failure {
    failure(
        FailureKind::WrongState,
        format!("node {node} is the primary"),
        "Commits that no standby has received yet would be lost.",
        "Move the primary's role first, with pgraft_transfer_leadership(), or remove it anyway: \
         pgraft_remove_node(node, true).",
    )
}

pub(super) fn may_have_last_commits(node: NodeId) -> Failure {
    failure(
        FailureKind::WrongState,
        format!("node {node} may be the only standby with the last commits"),
        "The primary is lost.",
        "First start the primary or replace it, or remove the node anyway: \
         pgraft_remove_node(node, true), or pgraftctl remove --force.",
    )
}

pub(super) fn nobody_promoted(reason: &str) -> Failure {
    failure(
        FailureKind::WrongState,
        "the primary is lost, and no other server could be promoted",
        sentence(reason),
        "",
    )
}

pub(super) fn primary_is_back(primary: NodeId) -> Failure {
    failure(
        FailureKind::WrongState,
        format!("no server was promoted: the primary, node {primary}, is back"),
        "",
        "Run the command again to move its role without a loss.",
    )
}

pub(super) fn does_not_stream(node: NodeId) -> Failure {
    failure(
        FailureKind::WrongState,
        format!("the server of node {node} does not receive WAL from this one"),
        "",
        "Choose a standby that streams, or see last_error in pgraft_status() on that node.",
    )
}

pub(super) fn not_alive(node: NodeId) -> Failure {
    failure(
        FailureKind::WrongState,
        format!("node {node} cannot be reached"),
        "",
        "Choose a member that pgraft_get_nodes() shows as reachable.",
    )
}

pub(super) fn forced_too_soon(timeout_ms: u32) -> Failure {
    failure(
        FailureKind::WrongState,
        "an election was forced a moment ago",
        "",
        format!("Wait {timeout_ms} ms (raft_election_timeout_ms) before you force another one."),
    )
}

pub(super) fn refused(error: &ProposeError) -> Failure {
    failure(FailureKind::WrongState, error.to_string(), "", "")
}

fn sentence(text: &str) -> String {
    let mut chars = text.chars();
    match chars.next() {
        Some(first) => format!("{}{}.", first.to_uppercase(), chars.as_str()),
        None => String::new(),
    }
}
