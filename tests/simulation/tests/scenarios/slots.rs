//! Logical failover slots.

use pgraft::random::Random;
use pgraft_simulation::{Mix, World};

use crate::failover::{servers, synchronous, three, wait_for_any_primary, wait_for_primary};
use crate::transfer_to;

fn with_slot(seed: u64, mix: Mix) -> World {
    let mut world = three(seed, mix);
    world.set_failover_slot(1, true);
    world.run_ms(5000);
    world.write_wal(1, 1);
    world.run_ms(2000);
    assert!((1..=3).all(|node| world.has_failover_slot(node)));
    world
}

#[test]
fn no_failover_undoes_what_a_consumer_has_received() {
    for seed in 0..40 {
        let (mut world, mut random) = (with_slot(seed, synchronous()), Random::new(seed));
        for _ in 0..8 {
            world.stall(random.pick(&[2, 3]), random.coin());
            world.write_wal(1, 3);
            world.run_ms(random.below(7000));
        }
        if random.coin() {
            world.isolate(1)
        } else {
            world.power_cut(1)
        }
        world.stall(2, false);
        world.stall(3, false);
        world.run_ms(5000);
        let new = wait_for_any_primary(&mut world);
        let end = world.write_wal(new, 1) as usize;
        world.wait_for("the consumer goes on", 15_000, |world| world.decodable(new) == end);
    }
}

#[test]
fn a_consumer_does_without_lost_standbys_only_where_commits_do() {
    for (mix, goes_on) in [(servers(), true), (synchronous(), false)] {
        let mut world = with_slot(1, mix);
        for (node, is_lost, goes_on) in
            [(2, true, true), (3, true, goes_on), (2, false, true), (2, true, goes_on)]
        {
            world.stall(node, is_lost);
            let end = world.write_wal(1, 1) as usize;
            world.run_ms(1000);
            assert!(!is_lost || world.decodable(1) < end);
            world.run_ms(10_000);
            assert_eq!(world.decodable(1) == end, goes_on);
        }
    }
}

#[test]
fn a_primary_that_is_cut_off_gives_a_consumer_nothing_more() {
    let mut world = with_slot(2, servers());
    world.isolate(1);
    world.break_connections(1, 2);
    world.break_connections(1, 3);
    let end = world.write_wal(1, 1) as usize;
    world.run_ms(20_000);
    assert!(world.decodable(1) < end);
}

#[test]
fn a_failover_prefers_ready_slots_among_equals() {
    for (seed, lacks) in (0..10).zip([2, 3].into_iter().cycle()) {
        let mut world = with_slot(seed, servers());
        world.set_failover_slot(lacks, false);
        world.kill(1);
        assert_eq!(wait_for_any_primary(&mut world), 5 - lacks);
    }
}

#[test]
fn a_switchover_waits_for_the_slots_and_is_cancelled_while_they_may_still_come() {
    // The time for which node 2 has lacked the slot, whether it gets the slot, and the primary.
    for (lacks_ms, records, primary) in [(2000, 1, 2), (2000, 0, 1), (20_000, 0, 2)] {
        let mut world = with_slot(3, servers());
        world.set_failover_slot(2, false);
        world.run_ms(lacks_ms);
        let request = world.request(1, transfer_to(2), 10_000);
        world.run_ms(3000);
        assert_eq!(world.committing(), Some(1));
        world.write_wal(1, records);
        assert_eq!(world.wait(request, 7000).is_ok(), primary == 2);
        wait_for_primary(&mut world, primary);
        assert_eq!(world.has_failover_slot(2), records == 1);
    }
}
