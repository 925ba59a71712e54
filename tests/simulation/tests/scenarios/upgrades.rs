//! Clusters whose nodes have different versions of pgraft.

use std::cell::Cell;
use std::rc::Rc;

use pgraft::cluster::{Change, Command, Runner, Version};
use pgraft::raft::{AppendResult, Body, Entry, Message};
use pgraft::shmem::NodeState;
use pgraft::wire::Packet;
use pgraft_simulation::{Mix, World, command_of};

use crate::failover::servers;
use crate::{add, roles, three_with};

/// Three nodes with pgraft 1.0 that take a snapshot after every ten entries.
fn three_old(seed: u64) -> World {
    let mix = Mix { upgrades: true, snapshot_entries: 10, keep_entries: 0, ..Mix::calm() };
    three_with(seed, Mix { lasts_ns: 100_000_000, ..mix })
}

fn put(world: &mut World, times: u32) {
    for _ in 0..times {
        let leader = world.leader().unwrap();
        let change = Change::Put { key: "key".to_owned(), value: String::new() };
        assert!(world.ask(leader, change, 2000).unwrap().value);
        world.run_ms(10);
    }
}

/// Restarts a node with another build of pgraft.
fn restart_as(world: &mut World, node: u32, build: Version) {
    world.kill(node);
    world.set_build(node, build);
    world.boot(node, &[]);
    world.wait_for_leader();
    world.run_ms(1500);
}

fn versions(world: &World) -> [Version; 3] {
    [1, 2, 3].map(|node| world.cluster(node).version)
}

#[test]
fn a_cluster_is_founded_at_the_latest_version_of_its_founders() {
    let mut world = World::calm(1, Mix { stand_ins: true, ..servers() });
    for node in 1..=3 {
        world.boot(node, &[1, 2, 3]);
    }
    // Node 3 stops before any node has applied an entry.
    world.wait_for("node 3 is a member", 5000, |world| world.runs_as(3, NodeState::Member));
    assert_eq!(world.leader(), None);
    world.kill(3);
    world.wait_for_leader();
    world.run_ms(3000);
    assert_eq!([1, 2].map(|node| world.cluster(node).version), [Version::LATEST; 2]);
    world.kill(2);
    world.run_ms(1000);
    assert_eq!(world.runner(2), Some(Runner::StandIn));
}

#[test]
fn founders_of_different_versions_agree_on_the_cluster_version() {
    for older in [Version::V1_0, Version::V1_2] {
        for old in 1..=3 {
            let mut world = World::calm(old.into(), Mix::calm());
            world.boot(old, &[1, 2, 3]);
            world.kill(old);
            world.set_build(old, older);
            for node in 1..=3 {
                world.boot(node, &[1, 2, 3]);
            }
            world.wait_for_leader();
            world.run_ms(1500);
            assert_eq!(versions(&world), [older; 3]);
        }
    }
}

#[test]
fn the_cluster_version_is_raised_once_all_members_support_it() {
    let mut world = three_old(1);
    let (leader, one, other) = roles(&world);
    for node in [one, leader] {
        restart_as(&mut world, node, Version::LATEST);
        put(&mut world, 25);
        assert_eq!(versions(&world), [Version::V1_0; 3]);
    }
    // A learner counts, too, even if it has never connected.
    assert!(world.ask(one, add(4), 2000).unwrap().value);
    restart_as(&mut world, other, Version::LATEST);
    assert_eq!(versions(&world), [Version::V1_0; 3]);
    world.boot(4, &[1, 2, 3]);
    world.run_ms(3000);
    assert_eq!(versions(&world), [Version::V1_0; 3]);
    restart_as(&mut world, 4, Version::LATEST);
    assert_eq!(versions(&world), [Version::LATEST; 3]);
    assert_eq!(world.cluster(4).version, Version::LATEST);
}

#[test]
fn an_upgrade_can_be_undone_until_the_last_node_is_upgraded() {
    let mut world = three_old(2);
    for node in [1, 2] {
        restart_as(&mut world, node, Version::LATEST);
    }
    // The log of these nodes begins with a snapshot that they took.
    put(&mut world, 25);
    for node in [1, 2] {
        restart_as(&mut world, node, Version::V1_0);
    }
    put(&mut world, 5);
    assert_eq!(versions(&world), [Version::V1_0; 3]);
}

#[test]
fn a_node_below_the_cluster_version_does_not_start_or_join() {
    let mut world = three_old(3);
    for node in [1, 2, 3] {
        restart_as(&mut world, node, Version::LATEST);
    }
    assert_eq!(versions(&world), [Version::LATEST; 3]);
    let (_, node, _) = roles(&world);
    world.kill(node);
    world.set_build(node, Version::V1_0);
    assert!(!world.start(node), "it cannot read its log");
    // The simulated operator installs the latest version.
    world.run_ms(3000);
    assert_eq!(versions(&world), [Version::LATEST; 3]);

    let leader = world.leader().unwrap();
    assert!(world.ask(leader, add(4), 2000).unwrap().value);
    world.boot(4, &[1, 2, 3]);
    world.run_ms(3000);
    let view = world.view(4);
    assert_eq!(view.state, NodeState::Error);
    assert!(view.last_error.contains("needs a later version of pgraft"), "{}", view.last_error);
    restart_as(&mut world, 4, Version::LATEST);
    assert_eq!(world.view(4).state, NodeState::Member);
}

/// The operator undoes an upgrade while the leader raises the version.
#[test]
fn a_node_stops_at_an_entry_of_a_later_version_and_continues_after_its_upgrade() {
    let mut world = three_old(4);
    let (leader, one, other) = roles(&world);
    for node in [one, other] {
        restart_as(&mut world, node, Version::LATEST);
    }
    // First nobody gets the entry, and then the leader does not learn that they have it.
    let sent = Rc::new(Cell::new(None));
    let entry = sent.clone();
    world.filter = Some(Box::new(move |_, _, packet| {
        let Packet::Raft(message) = packet else { return true };
        match (&message.body, entry.get()) {
            (Body::AppendEntries { entries, .. }, None) => !entries.iter().any(sets_version),
            (
                Body::AppendAnswer { result: AppendResult::Accepted { matched }, .. },
                Some(entry),
            ) => *matched < entry,
            _ => true,
        }
    }));
    restart_as(&mut world, leader, Version::LATEST);
    let (leader, node, _) = roles(&world);
    let has_entry = |world: &World, node| {
        let raft = world.raft(node);
        raft.entry(raft.last().index).is_some_and(sets_version)
    };
    assert!(has_entry(&world, leader));
    restart_as(&mut world, node, Version::V1_0);
    sent.set(Some(world.raft(leader).last().index));
    world.wait_for("the node has the entry", 5000, |world| has_entry(world, node));
    let (term, commit) = (world.raft(node).term(), world.raft(node).last().index);
    let heartbeat = Message { term, body: Body::Heartbeat { commit, round: 0 } };
    world.inject(leader, node, Packet::Raft(heartbeat));
    world.wait_for("the node stops", 100, |world| !world.runs_as(node, NodeState::Member));
    world.filter = None;
    // The simulated operator installs the latest version.
    world.run_ms(5000);
    assert_eq!(versions(&world), [Version::LATEST; 3]);
}

fn sets_version(entry: &Entry) -> bool {
    matches!(command_of(entry), Some(Command::SetVersion { .. }))
}
