//! Nodes that vote without a server: witnesses and stand-ins.

use pgraft::cluster::{AdminRequest, Runner};
use pgraft_simulation::{Mix, World};

use crate::failover::{
    asynchronous, last_error, servers, synchronous, three, wait_for_any_primary, wait_for_primary,
};
use crate::{force_remove, transfer_to};

/// Node 1 is the primary, node 2 the witness, and node 3 the standby.
fn pair(seed: u64, mix: Mix) -> World {
    let mut world = World::with_cluster(seed, Mix { witness: Some(2), ..mix }, &[1, 2, 3]);
    wait_for_primary(&mut world, 1);
    world.run_ms(6000);
    world
}

#[test]
fn two_servers_and_a_witness_survive_the_loss_of_any_one() {
    let mixes = || [servers(), synchronous(), asynchronous()];
    for (lost, mix) in (1..=3).flat_map(|lost| mixes().map(|mix| (lost, mix))) {
        let waits_for = (mix.synchronous || mix.is_auto).then_some(u64::from(lost == 2));
        let mut world = pair(lost.into(), mix);
        world.power_cut(lost);
        world.run_ms(8000);
        let primary = if lost == 1 { 3 } else { 1 };
        assert_eq!(
            (world.committing(), world.view(primary).standbys_needed),
            (Some(primary), waits_for)
        );
    }
}

#[test]
fn a_witness_leads_only_until_a_server_has_its_log() {
    let mut world = pair(1, servers());
    assert!(world.ask(1, transfer_to(2), 3000).unwrap_err().message.contains("is a witness"));
    world.cut(1, 3);
    world.ask(1, AdminRequest::SetPaused { paused: false }, 3000).unwrap();
    let term = world.raft(2).term().0;
    world.kill(1);
    wait_for_primary(&mut world, 3);
    assert_eq!(world.raft(3).term().0, term + 2);
}

#[test]
fn a_witness_is_never_the_last_member() {
    let mut world = pair(4, servers());
    world.ask(1, force_remove(3), 3000).unwrap();
    assert!(world.ask(1, force_remove(1), 3000).unwrap_err().message.contains("last server"));
}

#[test]
fn a_witness_remembers_how_much_wal_a_standby_has_missed() {
    let mut world = pair(2, Mix { max_lag: 10, ..asynchronous() });
    world.kill(3);
    world.write_wal(1, 50);
    world.run_ms(3000);
    world.kill(1);
    world.restart(2);
    world.boot(3, &[]);
    world.run_ms(10_000);
    assert!(last_error(&world).contains("failover_max_lag"), "{}", last_error(&world));
}

#[test]
fn the_fence_stays_open_while_the_deciding_vote_changes_hands() {
    for seed in 0..10 {
        let mut world = three(seed, Mix { stand_ins: true, ..servers() });
        world.power_cut(3);
        for runner in [Runner::StandIn, Runner::Worker] {
            if runner == Runner::Worker {
                world.boot(2, &[])
            } else {
                world.kill(2)
            }
            for _ in 0..3000 {
                world.run_ms(1);
                assert_eq!(world.committing(), Some(1), "seed {seed}");
            }
            assert_eq!(world.runner(2), Some(runner));
        }
    }
}

#[test]
fn neither_a_stand_in_nor_a_witness_delays_a_failover() {
    for seed in 0..10 {
        // The simulated pause of replication alone may take longer than a missing answer.
        let mix = || Mix { stand_ins: true, ..asynchronous() };
        for mut world in [three(seed, mix()), pair(seed, mix())] {
            let killed_ns = world.now_ns;
            world.kill(1);
            wait_for_any_primary(&mut world);
            assert!(world.now_ns - killed_ns < 500_000_000, "seed {seed}");
        }
    }
}
