//! Tests of the state machine: the effect of each command, and that invalid commands have none.

mod durability;
mod store;
mod timelines;

use super::*;
use crate::raft::{EntryId, LogIndex, NodeId, Term};

fn node(id: i64) -> NodeId {
    NodeId::new(id).unwrap()
}

/// The entry at `index`, all of one term.
fn at(index: u64) -> EntryId {
    EntryId { term: Term(1), index: LogIndex(index) }
}

fn uuid(byte: u8) -> Uuid {
    Uuid::from_bytes([byte; 16])
}

fn member(id: i64) -> Member {
    Member {
        id: node(id),
        name: format!("node{id}"),
        raft_address: Address::new("localhost", 7400 + id as u16).unwrap(),
        pg_address: None,
        directory: Some(uuid(id as u8)),
        system_identifier: None,
        voter: true,
        roles: Roles::default(),
    }
}

fn add(id: i64) -> Command {
    Command::AddLearner { member: Member { directory: None, voter: false, ..member(id) } }
}

fn genesis() -> Command {
    let members = vec![member(1), member(2), member(3)];
    Command::Genesis { cluster: uuid(0xc), members, version: Version::V1_0 }
}

/// A state after these commands, each at the next index.
fn after(commands: impl IntoIterator<Item = Command>) -> ClusterState {
    let mut state = ClusterState::default();
    for (index, command) in (1..).zip(commands) {
        state.apply(at(index), Some(command));
    }
    state
}

/// Applies `command` as the next entry.
fn apply(state: &mut ClusterState, command: Command) -> Applied {
    let index = state.applied.next();
    let applied = state.apply(at(index.0), Some(command));
    assert_eq!(state.applied, index);
    applied
}

#[test]
fn only_the_latest_pause_ends_by_itself() {
    let mut state = after([genesis()]);
    assert_eq!(apply(&mut state, Command::PauseUntil { unix_ms: 7 }), Applied::PausedUntil(7));
    changes_nothing(&state, Command::EndPause { unix_ms: 6 });
    let mut paused_again = state.clone();
    apply(&mut paused_again, Command::SetPaused { paused: true });
    changes_nothing(&paused_again, Command::EndPause { unix_ms: 7 });
    assert_eq!(apply(&mut state, Command::EndPause { unix_ms: 7 }), Applied::Paused(false));
    changes_nothing(&state, Command::SetPaused { paused: false });
}

#[track_caller]
fn changes_nothing(state: &ClusterState, command: Command) {
    let mut then = state.clone();
    assert_eq!(apply(&mut then, command), Applied::Nothing);
    assert_eq!(then, ClusterState { applied: then.applied, ..state.clone() });
}

#[test]
fn a_cluster_is_formed_once() {
    let mut state = ClusterState::default();
    assert_eq!(apply(&mut state, genesis()), Applied::Formed);
    assert_eq!(state.uuid, Some(uuid(0xc)));
    assert_eq!(state.members.keys().copied().collect::<Vec<_>>(), [1, 2, 3].map(node));
    assert!(state.members.values().all(|member| member.voter));
    let (members, version) = (vec![member(9)], Version::LATEST);
    changes_nothing(&state, Command::Genesis { cluster: uuid(0xd), members, version });
}

#[test]
fn commands_before_the_cluster_is_formed_change_nothing() {
    let state = ClusterState::default();
    for command in [
        add(4),
        Command::Promote { node: node(1) },
        Command::Remove { node: node(1) },
        Command::Update { member: member(1) },
    ] {
        changes_nothing(&state, command);
    }
}

#[test]
fn new_members_are_learners() {
    let mut state = after([genesis()]);
    let voter = Command::AddLearner { member: member(4) };
    assert_eq!(apply(&mut state, voter), Applied::Added(node(4)));
    assert!(!state.members[&node(4)].voter);
}

#[test]
fn members_are_not_added_again() {
    let mut state = after([genesis(), add(4)]);
    changes_nothing(&state, add(4));
    changes_nothing(&state, add(1));
    apply(&mut state, Command::Promote { node: node(4) });
    changes_nothing(&state, add(4));
}

#[test]
fn only_learners_are_promoted() {
    let mut state = after([genesis(), add(4)]);
    let promote = |id| Command::Promote { node: node(id) };
    changes_nothing(&state, promote(1));
    changes_nothing(&state, promote(5));
    assert_eq!(apply(&mut state, promote(4)), Applied::Promoted(node(4)));
    assert!(state.members[&node(4)].voter);
    changes_nothing(&state, promote(4));
}

#[test]
fn removed_nodes_are_remembered_until_they_are_added_again() {
    let mut state = after([genesis()]);
    let remove = Command::Remove { node: node(3) };
    assert_eq!(apply(&mut state, remove.clone()), Applied::Removed(node(3)));
    assert!(!state.members.contains_key(&node(3)));
    assert!(state.removed.contains(&node(3)));
    changes_nothing(&state, remove);
    changes_nothing(&state, Command::Update { member: member(3) });
    changes_nothing(&state, Command::Promote { node: node(3) });

    assert_eq!(apply(&mut state, add(3)), Applied::Added(node(3)));
    assert!(state.removed.is_empty());
    assert_eq!(state.members[&node(3)].directory, None, "the node may join with another directory");
}

#[test]
fn updates_change_neither_the_vote_nor_a_known_directory() {
    let mut state = after([genesis(), add(4)]);
    let update = |id| Member {
        name: "renamed".to_owned(),
        raft_address: Address::new("elsewhere", 1).unwrap(),
        pg_address: Some(Address::new("elsewhere", 5432).unwrap()),
        system_identifier: Some(7),
        directory: Some(uuid(0xee)),
        ..member(id)
    };
    let command = Command::Update { member: update(4) };
    assert_eq!(apply(&mut state, command.clone()), Applied::Updated(node(4)));
    assert_eq!(state.members[&node(4)], Member { voter: false, ..update(4) });
    changes_nothing(&state, command);

    let demoted = Command::Update { member: Member { voter: false, ..update(1) } };
    assert_eq!(apply(&mut state, demoted), Applied::Updated(node(1)));
    assert_eq!(state.members[&node(1)], Member { directory: Some(uuid(1)), ..update(1) });

    changes_nothing(&state, Command::Update { member: update(5) });
}

#[test]
fn entries_are_applied_once() {
    let mut state = after([genesis(), add(4)]);
    let then = state.clone();
    for index in 0..=2 {
        let again = state.apply(at(index), Some(Command::Remove { node: node(1) }));
        assert_eq!(again, Applied::Nothing);
        assert_eq!(state, then);
    }
    assert_eq!(state.apply(at(3), None), Applied::Nothing);
    assert_eq!(state.applied, LogIndex(3));
}
