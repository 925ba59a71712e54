//! Packets that no correct member sends, and packets of nodes that are not members.

use std::collections::{BTreeMap, BTreeSet};

use pgraft::cluster::LeaderRequest;
use pgraft::raft::{Body, EntryId, LogIndex, Membership, Message, SnapshotMeta, Term};
use pgraft::shmem::NodeState;
use pgraft::wire::{Directories, Packet};
use pgraft_simulation::id;

use crate::{add, force_remove, remove, roles, three};

fn raft(term: u64, body: Body) -> Packet {
    Packet::Raft(Message { term: Term(term), body })
}

/// The last term and index that can be encoded.
const LAST: u64 = i64::MAX as u64;

#[test]
fn a_heartbeat_of_the_last_term_does_not_stop_the_cluster() {
    let mut world = three(1);
    for node in [1, 2] {
        let heartbeat = Body::Heartbeat { commit: LogIndex(0), round: 1 };
        world.inject(3, node, raft(LAST, heartbeat));
    }
    world.run_ms(5000);
    world.wait_for_leader();
    assert!(world.ask(1, add(4), 5000).unwrap().value);
}

#[test]
fn nodes_that_are_not_members_change_nothing() {
    let mut world = three(2);
    // Every node that waits to be added is connected.
    world.boot(9, &[1, 2, 3]);
    world.run_ms(1000);
    let (leader, ..) = roles(&world);
    let term = world.view(leader).term;
    let own = Membership { voters: BTreeSet::from([id(9)]), learners: BTreeSet::new() };
    let last = EntryId { term: Term(term + 1), index: LogIndex(1000) };
    let snapshot = SnapshotMeta { last, membership: own, bytes: 1, checksum: crc32c::crc32c(&[0]) };
    for node in 1..=3 {
        // The claim of a node about itself proves nothing.
        let directories = BTreeMap::from([(id(9), None)]);
        world.inject(9, node, Packet::Members(Directories { at: LogIndex(LAST), directories }));
        let snapshot = snapshot.clone();
        for body in [
            Body::Heartbeat { commit: LogIndex(0), round: 1 },
            Body::RequestVote { last, pre_vote: false, transfer: true },
            Body::InstallSnapshot { snapshot, offset: 0, data: vec![0], round: 1 },
        ] {
            world.inject(9, node, raft(term + 1, body));
        }
        for (request_id, request) in [(1, force_remove(1)), (2, add(9))] {
            let request = LeaderRequest::Admin(request);
            world.inject(9, node, Packet::Forward { request_id, request });
        }
    }
    world.run_ms(3000);
    for node in 1..=3 {
        let view = world.view(node);
        assert_eq!((view.term, view.leader), (term, leader), "{view:?}");
        assert_eq!(view.members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 2, 3]);
    }
    // Once node 9 is added, the others accept its packets.
    assert!(world.ask(1, add(9), 5000).unwrap().value);
    world.run_ms(3000);
    assert_eq!(world.view(9).state, NodeState::Member);
    assert!(world.ask(9, remove(9), 5000).unwrap().value);
}

/// No remaining node can report the present members to node 3. The documentation describes the
/// repair.
#[test]
fn a_node_that_knows_no_present_member_has_to_join_again() {
    let mut world = three(3);
    world.kill(3);
    for node in [4, 5] {
        assert!(world.ask(1, add(node), 5000).unwrap().value);
        world.boot(node, &[1, 2]);
        world.run_ms(3000);
    }
    for node in [1, 2] {
        // A leader that removes itself may not answer; then the answer to the retry is "no".
        assert!(world.ask(4, remove(node), 5000).is_ok());
        world.run_ms(3000);
        world.kill(node);
    }
    world.boot(3, &[]);
    world.run_ms(5000);
    assert!(world.view(3).applied < world.view(4).applied, "{:?}", world.view(3));
    assert!(world.ask(4, remove(3), 5000).unwrap().value);
    world.kill(3);
    world.wipe(3);
    world.set_peers(3, &[4, 5]);
    world.boot(3, &[]);
    assert!(world.ask(4, add(3), 5000).unwrap().value);
    world.run_ms(3000);
    assert_eq!(world.view(3).state, NodeState::Member);
}
