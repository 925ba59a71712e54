//! `synchronous_mode = auto`, the default.

use pgraft::cluster::RoleChange::Delay;
use pgraft::cluster::{AdminRequest, NodeRequest, Version};
use pgraft_simulation::{Mix, World};

use crate::failover::{last_error, servers, three, wait_for_primary, with_primary};
use crate::roles::{set, wait_for_rule};

const STALL_TIMEOUT_MS: u64 = 5000;
/// A commit that waits for no lost standby.
const PROMPT_MS: u64 = 200;

/// The number of standbys that the log requires for each commit.
fn needed(world: &World) -> Option<u64> {
    world.view(world.leader().unwrap()).standbys_needed
}

fn with_witness(seed: u64) -> World {
    let mut world = World::with_cluster(seed, Mix { witness: Some(3), ..servers() }, &[1, 2, 3]);
    wait_for_primary(&mut world, 1);
    wait_for_rule(&mut world, 1, &[2]);
    world
}

#[test]
fn commits_wait_for_a_majority_of_the_servers_that_can_confirm() {
    for (count, delayed, expected) in
        [(1, 0, 0), (2, 0, 1), (2, 1, 0), (3, 0, 1), (3, 1, 1), (4, 0, 2), (4, 1, 1), (5, 0, 2)]
    {
        let mut world = with_primary(1, servers(), &Vec::from_iter(1..=count));
        (0..delayed).for_each(|n| set(&mut world, count - n, Delay(60_000)));
        assert_eq!(needed(&world), Some(expected), "{count} servers, {delayed} delayed");
        assert!(world.commit_ms(1) < PROMPT_MS);
        assert_eq!(last_error(&world).is_empty(), expected > 0 || count == 1);
    }
}

#[test]
fn no_commit_waits_longer_than_the_stall_timeout_for_standbys_that_stand_still() {
    for seed in 0..20 {
        let mut world = three(seed, servers());
        world.run_ms(seed * 53);
        [2, 3].into_iter().for_each(|node| world.stall(node, true));
        let ms = world.commit_ms(1);
        assert!((3000..STALL_TIMEOUT_MS).contains(&ms), "seed {seed}: {ms} ms");
        assert!(world.commit_ms(1) < PROMPT_MS);
        assert_eq!(needed(&world), Some(0));
        world.stall(3, false);
        wait_for_rule(&mut world, 1, &[3]);
    }
}

#[test]
fn a_primary_that_has_committed_alone_is_not_replaced() {
    let mut world = three(1, servers());
    [2, 3].into_iter().for_each(|node| world.stall(node, true));
    world.commit_ms(1);
    world.kill(1);
    [2, 3].into_iter().for_each(|node| world.stall(node, false));
    world.run_ms(20_000);
    assert_eq!(world.committing(), None);
    assert!(last_error(&world).contains("had no synchronous standby"), "{}", last_error(&world));
    world.boot(1, &[]);
    wait_for_primary(&mut world, 1);
}

#[test]
fn a_failover_does_not_need_a_standby_that_was_given_up_before() {
    let mut world = three(1, Mix { stand_ins: true, ..servers() });
    world.kill(3);
    wait_for_rule(&mut world, 1, &[2]);
    world.run_ms(2000);
    world.commit_ms(1);
    world.kill(1);
    wait_for_primary(&mut world, 2);
    assert!(world.commit_ms(2) < PROMPT_MS);
}

#[test]
fn the_first_commit_after_a_failover_is_on_the_other_standby() {
    for seed in 0..10 {
        let mut world = three(seed, servers());
        world.kill(1);
        let new = crate::failover::wait_for_any_primary(&mut world);
        assert_eq!(needed(&world), Some(1), "seed {seed}");
        assert!(world.commit_ms(new) < 1000);
    }
}

#[test]
fn a_standby_that_announces_its_stop_costs_no_wait() {
    let mut world = with_witness(1);
    while !world.ask(2, NodeRequest::Drain, 1000).unwrap().value {
        world.run_ms(5);
    }
    assert_eq!(needed(&world), Some(0));
    world.stall(2, true);
    assert!(world.commit_ms(1) < PROMPT_MS);
}

#[test]
fn a_cluster_that_has_chosen_no_mode_gets_auto_with_its_upgrade() {
    let mut world = three(1, Mix { upgrades: true, ..servers() });
    let restart_as = |world: &mut World, node, build| {
        world.set_build(node, build);
        world.restart(node);
        world.run_ms(8000);
    };
    let auto = || AdminRequest::SetSettings {
        node: None,
        changes: [("synchronous_mode".to_owned(), Some("auto".to_owned()))].into(),
        dry_run: true,
    };
    for node in [3, 2, 1] {
        assert_eq!(needed(&world), None);
        assert!(world.ask(1, auto(), 3000).is_err());
        restart_as(&mut world, node, Version::LATEST);
    }
    assert_eq!(needed(&world), Some(1));
    world.ask(1, auto(), 3000).unwrap();
}

#[test]
fn the_explicit_demand_of_one_node_takes_precedence() {
    let mut world = three(1, servers());
    world.configure(1, "max_loss = 1s");
    world.restart(1);
    world.run_ms(8000);
    assert_eq!(world.cluster(1).loss_ms(), 1000);
}
