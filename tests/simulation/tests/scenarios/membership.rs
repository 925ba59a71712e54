//! Members that were away while the membership changed.

use pgraft::cluster::{AdminRequest, FailureKind};
use pgraft::shmem::{NodeState, RaftRole};
use pgraft_simulation::{World, address, id};

use crate::{add, force_remove, remove, roles, three, transfer_to};

/// Makes the commit of the first entries durable everywhere.
fn commit_more(world: &mut World) {
    for _ in 0..2 {
        assert!(world.ask(1, add(9), 1000).unwrap().value);
        assert!(world.ask(1, force_remove(9), 1000).is_ok());
        world.run_ms(500);
    }
}

#[test]
fn a_member_that_was_away_follows_a_leader_that_it_does_not_know() {
    for node in 1..=3 {
        let mut world = three(11);
        commit_more(&mut world);
        world.kill(node);
        let other = if node == 1 { 2 } else { 1 };
        assert!(world.ask(other, add(4), 5000).unwrap().value);
        world.boot(4, &[other]);
        world.run_ms(3000);
        assert!(world.ask(other, transfer_to(4), 5000).unwrap().value);
        world.boot(node, &[]);
        world.run_ms(3000);
        assert_eq!(world.leader(), Some(4));
        assert_eq!(world.view(node).applied, world.view(4).applied, "node {node}");
        assert_eq!(world.view(node).state, NodeState::Member);
    }
}

#[test]
fn a_member_that_was_away_accepts_a_leader_that_was_wiped_and_added_again() {
    let mut world = three(12);
    for node in 4..=5 {
        assert!(world.ask(1, add(node), 1000).unwrap().value);
        world.boot(node, &[1]);
        world.run_ms(2000);
        assert_eq!(world.view(node).role, Some(RaftRole::Follower), "the node is a voter");
    }
    commit_more(&mut world);
    world.kill(3);
    world.kill(2);
    world.wipe(2);
    world.boot(2, &[]);
    world.wait_for_leader();
    assert!(world.ask(1, remove(2), 5000).unwrap().value);
    assert!(world.ask(1, add(2), 5000).unwrap().value);
    world.run_ms(3000);
    assert!(world.ask(1, transfer_to(2), 5000).unwrap().value);
    world.boot(3, &[]);
    world.run_ms(5000);
    assert_eq!(world.leader(), Some(2));
    assert_eq!(world.view(3).applied, world.view(2).applied);
}

/// Whoever gets the error chooses another number.
#[test]
fn two_nodes_that_are_added_at_once_under_one_number_get_an_answer_each() {
    let mut world = three(13);
    let (leader, other, _) = roles(&world);
    let another = AdminRequest::AddNode { node: id(4), address: address(5) };
    let requests = [world.request(leader, add(4), 5000), world.request(other, another, 5000)];
    world.run_ms(1000);
    let [first, second] = requests.map(|token| world.answer(token).expect("an answer"));
    assert!(first.is_ok());
    assert_eq!(second.unwrap_err().kind, FailureKind::Duplicate);
}

/// A leader that removes itself may close its connections before it answers. The next leader does
/// not know the member any more.
#[test]
fn the_removal_of_a_leader_is_no_failure() {
    for seed in 0..20 {
        for removal in [force_remove, remove] {
            let mut world = three(seed);
            let (leader, other, _) = roles(&world);
            let answer = world.ask(other, removal(leader), 20_000);
            assert!(answer.unwrap().value, "seed {seed}");
        }
    }
}

/// After a power failure, a new leader has not applied the last entries of its predecessor yet.
#[test]
fn a_new_leader_answers_requests_with_all_earlier_changes_in_mind() {
    for seed in 0..10 {
        for (first, second, is_member) in
            [(force_remove(9), add(9), true), (add(8), remove(8), false)]
        {
            let mut world = three(seed);
            assert!(world.ask(1, add(9), 1000).unwrap().value);
            assert!(world.ask(1, first, 1000).unwrap().value);
            (1..=3).for_each(|node| world.power_cut(node));
            (1..=3).for_each(|node| world.boot(node, &[]));
            world.run_ms(10);
            let requests = [1, 2, 3].map(|node| world.request(node, second.clone(), 20_000));
            requests.into_iter().for_each(|token| drop(world.wait(token, 20_000).unwrap()));
            world.run_ms(1000);
            let node = id(if is_member { 9 } else { 8 });
            assert_eq!(world.cluster(1).members.contains_key(&node), is_member, "seed {seed}");
        }
    }
}
