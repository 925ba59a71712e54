//! Clusters whose nodes have different versions of pgraft.

use std::cell::Cell;
use std::rc::Rc;

use pgraft::cluster::{AdminRequest, Change, Command, RoleChange, Runner, Version};
use pgraft::raft::{AppendResult, Body, Entry, Message};
use pgraft::shmem::NodeState;
use pgraft::wire::Packet;
use pgraft_simulation::{Mix, World, command_of, id};

use crate::failover::{servers, wait_for_any_primary, wait_for_primary};
use crate::{add, remove, roles, three_with};

/// Three nodes with the last release that take a snapshot after every ten entries.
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
    for old in 1..=3 {
        let mut world = World::calm(old.into(), Mix::calm());
        for node in 1..=3 {
            let build = if node == old { Version::LAST_RELEASE } else { Version::LATEST };
            world.boot_as(node, &[1, 2, 3], build);
        }
        world.wait_for_leader();
        world.run_ms(1500);
        assert_eq!(versions(&world), [Version::LAST_RELEASE; 3]);
    }
}

#[test]
fn the_cluster_version_is_raised_once_all_members_support_it() {
    let mut world = three_old(1);
    let (leader, one, other) = roles(&world);
    for node in [one, leader] {
        restart_as(&mut world, node, Version::LATEST);
        put(&mut world, 25);
        assert_eq!(versions(&world), [Version::LAST_RELEASE; 3]);
    }
    // A learner counts, too, even if it has never connected.
    assert!(world.ask(one, add(4), 2000).unwrap().value);
    restart_as(&mut world, other, Version::LATEST);
    assert_eq!(versions(&world), [Version::LAST_RELEASE; 3]);
    world.boot(4, &[1, 2, 3]);
    world.run_ms(3000);
    assert_eq!(versions(&world), [Version::LAST_RELEASE; 3]);
    restart_as(&mut world, 4, Version::LATEST);
    assert_eq!(versions(&world), [Version::LATEST; 3]);
    assert_eq!(world.cluster(4).version, Version::LATEST);
}

/// Node 1 has written the log with an earlier release. Node 4 is down, so the version cannot rise.
#[test]
fn a_log_of_each_release_works_until_its_version_can_rise() {
    for stored in [Version::V1_0, Version::V1_1, Version::V1_2] {
        for other in [Version::LAST_RELEASE, Version::LATEST] {
            let mix = Mix { stand_ins: true, snapshot_entries: 10, keep_entries: 0, ..servers() };
            let mut world = World::calm(1, mix);
            world.boot_as(1, &[1], stored);
            wait_for_primary(&mut world, 1);
            world.wait_for("its version", 3000, |world| world.cluster(1).version == stored);
            put(&mut world, 25);
            for node in 2..=4 {
                assert!(world.ask(1, add(node), 2000).unwrap().value);
            }
            restart_as(&mut world, 1, Version::LATEST);
            world.boot_as(2, &[1], other);
            world.boot_as(3, &[1], Version::LATEST);
            world.run_ms(8000);
            assert_eq!(versions(&world), [stored; 3]);

            let changes = vec![RoleChange::Priority(2)];
            let answer = world.ask(1, AdminRequest::SetRoles { node: id(3), changes }, 3000);
            let is_refused = answer.is_err_and(|it| it.message.contains("to run pgraft 1.1"));
            assert_eq!(is_refused, stored == Version::V1_0);

            world.kill(1);
            let primary = wait_for_any_primary(&mut world);
            world.run_ms(1000);
            assert_eq!(world.runner(1), Some(Runner::StandIn));
            world.restart(1);
            assert!(world.ask(primary, remove(4), 2000).unwrap().value);
            world.run_ms(8000);
            assert_eq!(versions(&world), [other; 3]);
        }
    }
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
        restart_as(&mut world, node, Version::LAST_RELEASE);
    }
    put(&mut world, 5);
    assert_eq!(versions(&world), [Version::LAST_RELEASE; 3]);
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
    world.set_build(node, Version::LAST_RELEASE);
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
    assert!(view.last_error.contains("or stop all nodes"), "{}", view.last_error);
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
    restart_as(&mut world, node, Version::LAST_RELEASE);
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
