//! Commits that a standby has written, but not flushed.

use pgraft_simulation::{Mix, World};

use crate::failover::{last_error, servers, three, wait_for_primary};

/// Only node 2 has confirmed the last commit. It loses its power together with the primary.
fn after_a_power_cut(seed: u64) -> World {
    let mut world = three(seed, Mix { remote_write: true, ..servers() });
    world.run_ms(4000);
    world.stall(3, true);
    world.commit_ms(1);
    [1, 2].into_iter().for_each(|node| world.power_cut(node));
    world.boot(2, &[]);
    world.run_ms(20_000);
    world
}

#[test]
fn a_standby_whose_machine_has_rebooted_counts_again_when_it_has_caught_up() {
    for seed in 0..8 {
        let mut world = after_a_power_cut(seed);
        assert_eq!(world.committing(), None);
        assert!(last_error(&world).contains("has rebooted"), "{}", last_error(&world));
        world.stall(3, false);
        world.boot(1, &[]);
        wait_for_primary(&mut world, 1);
        world.run_ms(6000);
        world.commit_ms(1);
        // A crash of the server alone loses nothing.
        [1, 2].into_iter().for_each(|node| world.kill(node));
        world.boot(2, &[]);
        world.wait_for("a standby takes over", 30_000, |world| world.committing().is_some());
    }
}

#[cfg(feature = "deliberate-bugs")]
#[test]
fn the_checks_find_the_loss_if_such_a_standby_counts() {
    pgraft::bugs::choose(Some(pgraft::bugs::Bug::RebootedStandbyCounts));
    let is_found = |seed| std::panic::catch_unwind(|| drop(after_a_power_cut(seed))).is_err();
    let found = (0..8).any(is_found);
    pgraft::bugs::choose(None);
    assert!(found);
}
