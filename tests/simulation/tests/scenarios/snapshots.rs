//! Snapshots: compaction, followers behind the start of the log, new nodes, and crashes and leader
//! changes during a transfer.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use pgraft::cluster::{Change, Version};
use pgraft::raft::{Body, Membership, Message};
use pgraft::shmem::{Counter, NodeState, View};
use pgraft::wire::{self, Packet};
use pgraft_simulation::{Mix, World, id};

use crate::failover::servers;
use crate::forming::assert_refused;
use crate::{add, force_remove, roles, three_with, transfer_to};

/// A snapshot after every ten entries, no entries kept before it, and many chunks per snapshot.
fn frequent() -> Mix {
    Mix {
        snapshot_entries: 10,
        keep_entries: 0,
        segment_bytes: 256,
        piece_bytes: 100,
        lasts_ns: 100_000_000,
        ..Mix::calm()
    }
}

/// Adds and removes a node that does not exist: two entries each time.
fn churn(world: &mut World, times: usize) {
    for _ in 0..times {
        let leader = world.leader().unwrap();
        assert!(world.ask(leader, add(99), 2000).unwrap().value);
        assert!(world.ask(leader, force_remove(99), 2000).unwrap().value);
        // A snapshot may be written meanwhile.
        world.run_ms(50);
    }
}

fn put(world: &mut World) {
    let change = Change::Put { key: "filler".to_owned(), value: String::new() };
    let leader = world.leader().unwrap();
    assert!(world.ask(leader, change, 2000).unwrap().value);
    world.run_ms(50);
}

/// Adds entries of the store until the last snapshot includes all entries.
fn put_until_snapshot(world: &mut World) {
    (0..20).for_each(|_| put(world));
    while !world.view(world.leader().unwrap()).applied.is_multiple_of(10) {
        put(world);
    }
}

/// Three nodes. One follower is down, and the others have dropped entries that it needs.
fn with_follower_behind(seed: u64) -> (World, u32) {
    let mut world = three_with(seed, frequent());
    let (.., node) = roles(&world);
    world.kill(node);
    let last = world.last_on_disk(node);
    churn(&mut world, 15);
    let (_, base) = world.on_disk(world.leader().unwrap());
    assert!(base.index > last, "{base:?}, {last:?}");
    (world, node)
}

#[track_caller]
fn assert_up_to_date(world: &World, node: u32) {
    let (leader, own) = (world.view(world.leader().unwrap()), world.view(node));
    assert_eq!((own.applied, own.state), (leader.applied, NodeState::Member), "{own:?}");
    let members =
        |view: &View| view.members.iter().map(|node| (node.id, node.voter)).collect::<Vec<_>>();
    assert_eq!(members(&own), members(&leader));
}

/// The snapshot chunks that were sent: from which node to which, and their offsets.
type Chunks = Rc<RefCell<Vec<(u32, u32, u64)>>>;

/// Records the chunks and loses all after the first `limit`.
fn watch_chunks(world: &mut World, limit: usize) -> (Chunks, Rc<Cell<usize>>) {
    let (chunks, limit) = (Chunks::default(), Rc::new(Cell::new(limit)));
    let (seen, most) = (chunks.clone(), limit.clone());
    world.filter = Some(Box::new(move |from, to, packet| {
        let Packet::Raft(Message { body: Body::InstallSnapshot { offset, .. }, .. }) = packet
        else {
            return true;
        };
        let passes = seen.borrow().len() < most.get();
        if passes {
            seen.borrow_mut().push((from, to, *offset));
        }
        passes
    }));
    (chunks, limit)
}

#[test]
fn all_nodes_take_the_same_snapshots_and_drop_the_entries_before_them() {
    let mut world = three_with(1, frequent());
    churn(&mut world, 12);
    world.run_ms(1000);
    let (snapshot, base) = world.on_disk(1);
    let (meta, data) = snapshot.unwrap();
    assert_eq!(meta.last.index.0 % 10, 0);
    assert!(base.index.0 + 10 > meta.last.index.0, "{base:?}, {meta:?}");
    let state = wire::decode_state(&data, Version::LATEST).unwrap();
    assert_eq!(state.applied, meta.last.index);
    let listed = |voter| {
        let members = state.members.values().filter(move |member| member.voter == voter);
        members.map(|member| member.id).collect()
    };
    assert_eq!(meta.membership, Membership { voters: listed(true), learners: listed(false) });
    for node in 2..=3 {
        let (other, _) = world.on_disk(node);
        assert!(other.as_ref() == Some(&(meta.clone(), data.clone())), "node {node}: {other:?}");
    }
    for node in 1..=3 {
        assert!(world.counted(node, Counter::SnapshotsTaken) >= 2);
        world.restart(node);
    }
    world.wait_for_leader();
    world.run_ms(1000);
    for node in 1..=3 {
        assert_up_to_date(&world, node);
        assert_eq!(world.counted(node, Counter::SnapshotsInstalled), 0);
    }
}

#[test]
fn the_directory_stays_small_however_much_is_written() {
    let mut world = three_with(2, frequent());
    let mut largest_after = |times| {
        churn(&mut world, times);
        (1..=3).map(|node| world.disk_bytes(node)).max().unwrap()
    };
    let (some, more) = (largest_after(30), largest_after(150));
    assert!(more < 2 * some, "{some} bytes, then {more}");
}

#[test]
fn a_follower_behind_the_start_of_the_log_gets_a_snapshot() {
    let (mut world, node) = with_follower_behind(3);
    let (chunks, _) = watch_chunks(&mut world, usize::MAX);
    world.boot(node, &[]);
    world.run_ms(2000);
    assert_up_to_date(&world, node);
    assert_eq!(world.counted(node, Counter::SnapshotsInstalled), 1);
    let leader = world.leader().unwrap();
    assert_eq!(world.counted(leader, Counter::SnapshotsSent), 1);
    assert!(chunks.borrow().len() >= 3, "{chunks:?}");
    // The follower can lead with this state.
    assert!(world.ask(leader, transfer_to(node), 2000).unwrap().value);
    churn(&mut world, 1);
    // The follower can restart from the snapshot.
    world.restart(node);
    world.wait_for_leader();
    world.run_ms(2000);
    assert_up_to_date(&world, node);
}

#[test]
fn a_new_node_joins_by_snapshot_and_becomes_a_voter() {
    let mut world = three_with(4, frequent());
    churn(&mut world, 15);
    let (leader, other, _) = roles(&world);
    assert!(world.ask(leader, add(4), 1000).unwrap().value);
    world.boot(4, &[1]);
    world.run_ms(5000);
    assert_up_to_date(&world, 4);
    assert_eq!(world.counted(4, Counter::SnapshotsInstalled), 1);
    let view = world.view(leader);
    assert!(view.members.iter().any(|member| member.id == 4 && member.voter), "{view:?}");
    // The record of its directory came with the snapshot or after it, so its vote counts.
    world.kill(other);
    world.kill(leader);
    world.run_ms(3000);
    assert_eq!(world.leader(), None, "two of four are no majority");
    world.boot(leader, &[]);
    world.wait_for_leader();
}

/// A founder that was cut off before it got the genesis entry, which the others have dropped.
fn with_empty_founder() -> (World, u32, [u32; 2]) {
    let (mut world, node) = with_follower_behind(5);
    world.forget_log(node);
    let others: Vec<u32> = (1..=3).filter(|other| *other != node).collect();
    others.iter().for_each(|other| world.restart(*other));
    world.wait_for_leader();
    put_until_snapshot(&mut world);
    assert_eq!(world.cluster_of(node), None);
    (world, node, [others[0], others[1]])
}

/// Checks that `node` and `other` elect a leader without the third node.
fn assert_votes(world: &mut World, [down, other]: [u32; 2]) {
    world.kill(down);
    world.restart(other);
    world.wait_for_leader();
}

#[test]
fn a_member_whose_record_comes_by_snapshot_alone_may_vote() {
    let (mut world, node, others) = with_empty_founder();
    world.boot(node, &[]);
    world.run_ms(3000);
    assert_up_to_date(&world, node);
    assert_eq!(world.counted(node, Counter::SnapshotsInstalled), 1);
    assert_eq!(world.cluster_of(node), world.cluster_of(others[0]));
    assert_votes(&mut world, others);
}

#[test]
fn a_crash_at_any_effect_while_installing_loses_nothing() {
    for effects in 0..60 {
        let (mut world, node) = with_follower_behind(6);
        world.boot(node, &[]);
        world.crash_after_effects(node, effects);
        world.run_ms(1500);
        world.boot(node, &[]);
        world.run_ms(3000);
        assert_up_to_date(&world, node);
    }
}

#[test]
fn a_crash_at_any_effect_while_joining_by_snapshot_leaves_a_voter() {
    for effects in 0..80 {
        let (mut world, node, others) = with_empty_founder();
        world.boot(node, &[]);
        world.crash_after_effects(node, effects);
        world.run_ms(1500);
        world.boot(node, &[]);
        world.run_ms(3000);
        assert_up_to_date(&world, node);
        assert_votes(&mut world, others);
    }
}

#[test]
fn the_next_leader_continues_a_transfer() {
    let (mut world, node) = with_follower_behind(7);
    let (chunks, limit) = watch_chunks(&mut world, 2);
    world.boot(node, &[]);
    world.run_ms(1000);
    let old = world.leader().unwrap();
    assert_eq!(*chunks.borrow(), [(old, node, 0), (old, node, 100)]);
    assert_eq!(world.counted(node, Counter::SnapshotsInstalled), 0);
    // The follower has no log to win an election with, so the third node leads.
    world.kill(old);
    world.wait_for_leader();
    let new = world.leader().unwrap();
    limit.set(usize::MAX);
    world.run_ms(2000);
    let offsets: Vec<u64> =
        chunks.borrow().iter().filter(|chunk| chunk.0 == new).map(|chunk| chunk.2).collect();
    assert_eq!(offsets[..2], [0, 200], "the answer to the first chunk says where to continue");
    assert_up_to_date(&world, node);
}

#[test]
fn a_transfer_continues_after_the_connection_broke() {
    let (mut world, node) = with_follower_behind(8);
    let (chunks, limit) = watch_chunks(&mut world, 2);
    world.boot(node, &[]);
    world.run_ms(1000);
    let leader = world.leader().unwrap();
    world.break_connections(leader, node);
    limit.set(usize::MAX);
    world.run_ms(2000);
    let offsets: Vec<u64> = chunks.borrow().iter().map(|chunk| chunk.2).collect();
    assert_eq!(offsets[..3], [0, 100, 200]);
    assert_up_to_date(&world, node);
    assert_eq!(world.counted(node, Counter::SnapshotsInstalled), 1);
}

#[test]
fn no_snapshot_is_taken_while_a_live_follower_gets_the_last() {
    let (mut world, node) = with_follower_behind(9);
    let (chunks, _) = watch_chunks(&mut world, 1);
    world.boot(node, &[]);
    world.run_ms(500);
    let leader = world.leader().unwrap();
    let before = world.on_disk(leader).0.unwrap().0;
    assert_eq!(chunks.borrow().len(), 1);
    churn(&mut world, 12);
    assert_eq!(world.on_disk(leader).0.unwrap().0, before, "the transfer would start again");
    world.kill(node);
    world.run_ms(2000);
    churn(&mut world, 1);
    assert_ne!(world.on_disk(leader).0.unwrap().0, before, "a dead follower does not count");
}

#[test]
fn a_failed_snapshot_is_reported_and_tried_again_later() {
    let mut world = three_with(10, frequent());
    let leader = world.leader().unwrap();
    let before = world.counted(leader, Counter::SnapshotsTaken);
    world.snapshot_error = Some("the disk is full");
    churn(&mut world, 8);
    let error = world.view(leader).last_error;
    assert_eq!(error, "could not take a snapshot: the disk is full");
    world.snapshot_error = None;
    churn(&mut world, 8);
    assert_eq!(world.counted(leader, Counter::SnapshotsTaken), before, "not at once");
    world.run_ms(10_000);
    churn(&mut world, 1);
    world.run_ms(1000);
    assert_eq!(world.view(leader).last_error, "");
    assert_eq!(world.counted(leader, Counter::SnapshotsTaken), before + 1);
}

#[test]
fn a_damaged_snapshot_is_replaced_even_if_nothing_is_written() {
    let (mut world, node) = with_follower_behind(18);
    let leader = world.leader().unwrap();
    world.damage_snapshot(leader);
    world.boot(node, &[]);
    world.run_ms(5000);
    assert_up_to_date(&world, node);
    assert_eq!(world.counted(node, Counter::SnapshotsInstalled), 1);
}

#[test]
fn a_node_that_restarts_from_a_snapshot_refuses_a_wiped_node() {
    let mut world = three_with(11, frequent());
    churn(&mut world, 10);
    let (_, wiped, other) = roles(&world);
    for node in 1..=3 {
        world.kill(node);
    }
    world.wipe(wiped);
    world.boot(wiped, &[]);
    world.boot(other, &[]);
    world.run_ms(5000);
    assert_refused(&world, wiped);
}

#[test]
fn a_removed_node_that_restarts_from_a_snapshot_knows_its_removal() {
    // The removal is the last entry of the removed node's own snapshot. In some seeds, its
    // connections close before it receives the commit of the removal.
    let remove_one = |seed| {
        let mut world = three_with(seed, frequent());
        let (leader, node, _) = roles(&world);
        while world.view(leader).applied % 10 != 9 {
            put(&mut world);
        }
        assert!(world.ask(leader, force_remove(node), 1000).unwrap().value);
        world.run_ms(4000);
        (world, node)
    };
    let knows_removal = |(world, node): &(World, u32)| {
        let (_, data) = world.on_disk(*node).0.unwrap();
        wire::decode_state(&data, Version::LATEST).unwrap().removed.contains(&id(*node))
    };
    let (mut world, node) = (0..20).map(remove_one).find(knows_removal).unwrap();
    world.isolate(node);
    world.restart(node);
    assert_eq!(world.view(node).state, NodeState::Removed, "before another node says so");
    world.unblock_all();
    churn(&mut world, 10);
    for node in 1..=3 {
        world.restart(node);
    }
    world.wait_for_leader();
    world.run_ms(3000);
    assert_eq!(world.view(node).state, NodeState::Removed);
    let leader = world.leader().unwrap();
    assert!(world.ask(leader, add(node), 1000).unwrap().value);
    world.run_ms(5000);
    assert_up_to_date(&world, node);
}

/// Lets a node send packets and receive none.
fn deafen(world: &mut World, node: u32) {
    for other in (1..=4).filter(|other| *other != node) {
        world.block(other, node, true);
    }
}

#[test]
fn a_change_that_was_applied_by_snapshot_is_answered() {
    let mut world = three_with(13, frequent());
    let (_, asked, _) = roles(&world);
    deafen(&mut world, asked);
    let change = Change::Put { key: "k".to_owned(), value: "v".to_owned() };
    let token = world.request(asked, change, 60_000);
    world.run_ms(1500);
    churn(&mut world, 15);
    world.run_ms(6000);
    assert!(world.answer(token).is_none());
    world.unblock_all();
    let answer = world.wait(token, 20_000);
    assert!(answer.as_ref().is_ok_and(|done| done.value), "{answer:?}");
    assert_eq!(world.counted(asked, Counter::SnapshotsInstalled), 1);
    let state = wire::decode_state(&world.on_disk(asked).0.unwrap().1, Version::LATEST).unwrap();
    assert_eq!(state.store.get("k").unwrap().value, "v");
    // Its further changes are accepted.
    let change = Change::Delete { key: "k".to_owned() };
    assert!(world.ask(asked, change, 5000).unwrap().value);
}

#[test]
fn a_membership_change_that_was_applied_by_snapshot_is_answered() {
    let mut world = three_with(17, frequent());
    let (old, ..) = roles(&world);
    deafen(&mut world, old);
    let token = world.request(old, add(98), 60_000);
    world.run_ms(6000);
    let new = world.leader().unwrap();
    assert_ne!(new, old);
    put_until_snapshot(&mut world);
    assert!(world.view(new).members.iter().any(|member| member.id == 98));
    assert!(world.answer(token).is_none());
    world.unblock_all();
    let answer = world.wait(token, 20_000);
    assert!(answer.as_ref().is_ok_and(|done| done.value), "{answer:?}");
    assert_eq!(world.counted(old, Counter::SnapshotsInstalled), 1);
}

#[test]
fn a_node_connects_to_members_that_it_knows_by_snapshot_alone() {
    let (mut world, node) = with_follower_behind(14);
    let leader = world.leader().unwrap();
    assert!(world.ask(leader, add(4), 1000).unwrap().value);
    world.boot(4, &[1, 2, 3]);
    world.run_ms(3000);
    put_until_snapshot(&mut world);
    world.boot(node, &[]);
    world.run_ms(3000);
    assert_up_to_date(&world, node);
    // The other three are a majority of four only if node 4 and the follower are connected.
    world.kill(leader);
    world.wait_for_leader();
    let now = world.leader().unwrap();
    assert!(now == 4 || world.ask(now, transfer_to(4), 3000).unwrap().value);
    world.run_ms(3000);
    assert_up_to_date(&world, node);
}

#[test]
fn a_snapshot_ends_the_distrust_of_a_node_that_was_added_again() {
    let all = [1, 2, 3, 4, 5];
    let mut world = World::with_cluster(15, frequent(), &all);
    world.run_ms(1000);
    let old = world.leader().unwrap();
    let restored = all.into_iter().find(|node| *node != old).unwrap();
    let backup = world.back_up(restored);
    churn(&mut world, 1);
    world.kill(restored);
    world.restore(restored, &backup);
    world.boot(restored, &[]);
    world.run_ms(2000);
    let error = format!("node {restored} lost log entries: remove it and add it again");
    assert_eq!(world.view(old).last_error, error);
    world.isolate(old);
    world.run_ms(5000);
    // The other nodes do not distrust the restored node, which may lead them now.
    let other = all.into_iter().find(|node| ![old, restored].contains(node)).unwrap();
    assert!(world.ask(other, force_remove(restored), 3000).is_ok());
    world.run_ms(3000);
    assert!(world.ask(other, add(restored), 3000).unwrap().value);
    world.run_ms(3000);
    churn(&mut world, 10);
    world.run_ms(3000);
    world.unblock_all();
    world.run_ms(10_000);
    assert_eq!(world.counted(old, Counter::SnapshotsInstalled), 1);
    assert_up_to_date(&world, old);
    assert_eq!(world.view(old).last_error, "");
}

/// The server of a removed node drops its permanent slots, whose WAL no new slot brings back.
#[test]
fn a_node_does_not_take_the_removal_of_its_predecessor_for_its_own() {
    for seed in 0..10 {
        let mix = Mix { snapshot_entries: 10, keep_entries: 0, segment_bytes: 256, ..servers() };
        let mut world = three_with(seed, mix);
        world.run_ms(3000);
        let (leader, node, _) = roles(&world);
        assert!(world.ask(leader, force_remove(node), 3000).unwrap().value);
        world.run_ms(3000);
        assert!(world.has_left(node), "seed {seed}");
        world.kill(node);
        world.wipe(node);
        put_until_snapshot(&mut world);
        assert!(world.ask(leader, add(node), 3000).unwrap().value);
        world.boot(node, &[leader]);
        let added = world.last_on_disk(leader);
        let has_entry = (0..5000).any(|_| {
            world.run_ms(1);
            world.last_on_disk(node) >= added
        });
        assert!(has_entry && !world.has_left(node), "seed {seed}");
        // The node has the entry that adds it, but may not have stored that it is committed.
        world.kill(node);
        world.boot(node, &[leader]);
        world.run_ms(5000);
        assert_up_to_date(&world, node);
        assert!(!world.has_left(node), "seed {seed}, after the restart");
    }
}

#[test]
fn a_node_disconnects_members_whose_removal_came_by_snapshot() {
    let mut world = three_with(16, frequent());
    let (leader, node, _) = roles(&world);
    assert!(world.ask(leader, add(4), 1000).unwrap().value);
    world.boot(4, &[1, 2, 3]);
    world.run_ms(3000);
    for other in (1..=3).filter(|other| *other != node) {
        world.block(other, node, true);
    }
    world.run_ms(1500);
    assert!(world.ask(leader, force_remove(4), 3000).unwrap().value);
    churn(&mut world, 10);
    world.run_ms(3000);
    assert!(world.is_connected(4, node));
    world.unblock_all();
    world.run_ms(10_000);
    assert!(world.counted(node, Counter::SnapshotsInstalled) > 0);
    assert!(!world.is_connected(4, node));
}
