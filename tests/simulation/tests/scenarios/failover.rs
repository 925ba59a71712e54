//! Failover and switchover with simulated servers. The rules of the decisions have tests of their
//! own in `src/primary`.

use pgraft::cluster::{AdminRequest, NodeRequest, PgRole, Primary, Switch};
use pgraft::shmem::Counter;
use pgraft_simulation::{Mix, World, id};

use crate::{force_remove, remove, transfer_to};

/// Servers that recover and are promoted at once.
pub fn servers() -> Mix {
    Mix { integration: true, recovery_ms: (1, 10), slow_names_ppm: 0, ..Mix::calm() }
}

pub fn synchronous() -> Mix {
    Mix { synchronous: true, ..servers() }
}

pub fn asynchronous() -> Mix {
    Mix { is_auto: false, ..servers() }
}

/// Only an administrator may replace a lost primary.
fn manual() -> Mix {
    Mix { auto_failover: false, ..servers() }
}

/// Starts `nodes`. Node 1 has the primary, and the others stream from it.
pub fn with_primary(seed: u64, mix: Mix, nodes: &[u32]) -> World {
    let mut world = World::with_cluster(seed, mix, nodes);
    wait_for_primary(&mut world, 1);
    world.wait_for("all standbys stream from node 1", 10_000, |world| {
        nodes.iter().all(|node| *node == 1 || world.upstream(*node) == Some(1))
    });
    world.run_ms(2500);
    world
}

pub fn three(seed: u64, mix: Mix) -> World {
    with_primary(seed, mix, &[1, 2, 3])
}

#[track_caller]
pub fn wait_for_primary(world: &mut World, node: u32) {
    world.wait_for("the server accepts commits", 20_000, |world| world.committing() == Some(node));
}

/// Waits until any server accepts commits, and returns its node.
#[track_caller]
pub fn wait_for_any_primary(world: &mut World) -> u32 {
    world.wait_for("a server accepts commits", 20_000, |world| world.committing().is_some());
    world.committing().unwrap()
}

/// The epoch of the primary that the leader knows.
fn epoch(world: &World) -> u64 {
    world.cluster(world.leader().unwrap()).epoch()
}

pub fn last_error(world: &World) -> String {
    world.view(world.leader().unwrap()).last_error
}

#[test]
fn the_primary_leads_and_a_standby_replaces_it() {
    for seed in 0..10 {
        let mut world = three(seed, servers());
        assert_eq!(world.leader(), Some(1));
        let named = Primary { node: id(1), epoch: 1, timeline: 1 };
        assert!((1..=3).all(|node| world.cluster(node).primary == Some(named)));
        world.stall(2, true);
        let end = world.write_wal(1, 50);
        world.run_ms(100);
        world.kill(1);
        world.run_ms(10);
        world.stall(2, false);
        wait_for_primary(&mut world, 3);
        world.run_ms(2000);
        for node in [2, 3] {
            let state = world.cluster(node);
            assert_eq!(state.primary, Some(Primary { node: id(3), epoch: 2, timeline: 2 }));
            assert_eq!(state.timelines[&1].fork, None);
            assert_eq!(state.timelines[&2].fork, Some(Switch { timeline: 1, ends: end }));
        }
        assert_eq!(world.upstream(2), Some(3));
        world.boot(1, &[]);
        world.run_ms(5000);
        assert_eq!((world.leader(), world.committing()), (Some(3), Some(3)));
    }
}

#[test]
fn a_primary_that_lost_only_its_worker_keeps_its_role() {
    let mut world = three(2, servers());
    world.end_worker(1);
    world.run_ms(3000);
    assert_eq!(epoch(&world), 1);
    world.boot(1, &[]);
    wait_for_primary(&mut world, 1);
    assert_eq!(epoch(&world), 1);
    // The leader does not wait for ever.
    world.end_worker(1);
    world.wait_for("another server is named", 15_000, |world| {
        world.leader().is_some_and(|leader| world.cluster(leader).epoch() == 2)
    });
}

#[test]
fn the_leader_waits_for_a_primary_that_recovers_from_a_crash() {
    let mut world = three(13, Mix { grace_ms: 0, ..servers() });
    world.mix.recovery_ms = (30_000, 30_000);
    world.kill(1);
    world.boot(1, &[]);
    world.run_ms(20_000);
    let error = last_error(&world);
    assert!(error.contains("recovers from a crash"), "{error}");
    wait_for_primary(&mut world, 1);
    assert_eq!(epoch(&world), 1);
}

#[test]
fn the_server_of_a_lone_node_is_promoted_after_it_started_as_a_standby() {
    let mut world = with_primary(4, servers(), &[1]);
    world.kill(1);
    world.make_standby(1, 2);
    world.boot(1, &[]);
    wait_for_primary(&mut world, 1);
    assert_eq!(epoch(&world), 2);
}

/// The primary is lost with 100 records of WAL that no standby has.
fn with_lost_wal(seed: u64, mix: Mix, nodes: &[u32]) -> World {
    let mut world = with_primary(seed, mix, nodes);
    nodes.iter().skip(1).for_each(|node| world.stall(*node, true));
    world.write_wal(1, 100);
    world.run_ms(2500);
    world.kill(1);
    world
}

#[test]
fn a_standby_that_lacks_more_than_failover_max_lag_is_not_promoted() {
    let mut world = with_lost_wal(12, Mix { max_lag: 99, ..asynchronous() }, &[1, 2, 3]);
    world.run_ms(5000);
    // The next leader knows the last position of the primary, too.
    let leader = world.leader().unwrap();
    world.kill(leader);
    world.run_ms(100);
    world.boot(leader, &[]);
    world.run_ms(5000);
    assert_eq!(epoch(&world), 1);
    let error = last_error(&world);
    assert!(error.contains("lacks 100 bytes that node 1 had"), "{error}");
    assert!(error.contains("SELECT pgraft_transfer_leadership("), "{error}");
    world.boot(1, &[]);
    wait_for_primary(&mut world, 1);
    assert_eq!(epoch(&world), 1);
    for max_lag in [100, -1] {
        let mut world = with_lost_wal(12, Mix { max_lag, ..asynchronous() }, &[1, 2, 3]);
        assert_ne!(wait_for_any_primary(&mut world), 1);
    }
}

#[test]
fn a_primary_that_returns_keeps_its_role_even_if_a_standby_catches_up_first() {
    for seed in 0..10 {
        let mut world = with_lost_wal(seed, Mix { max_lag: 99, ..asynchronous() }, &[1, 2, 3]);
        world.run_ms(5000 + 10 * seed);
        world.stall(2, false);
        world.stall(3, false);
        world.boot(1, &[]);
        wait_for_primary(&mut world, 1);
        assert_eq!(epoch(&world), 1);
    }
}

#[test]
fn a_snapshot_with_a_new_primary_ends_the_comparison_with_the_former_one() {
    let mix = Mix {
        max_lag: 99,
        snapshot_entries: 10,
        keep_entries: 0,
        segment_bytes: 256,
        ..asynchronous()
    };
    let mut world = with_lost_wal(22, mix, &[1, 2, 3, 4, 5]);
    world.isolate(5);
    world.run_ms(3000);
    (2..=5).for_each(|node| world.stall(node, false));
    // Node 5 knows of WAL that the new primary lacks.
    assert!(world.ask(3, transfer_to(2), 10_000).unwrap().value);
    wait_for_primary(&mut world, 2);
    for _ in 0..30 {
        assert!(world.ask(2, AdminRequest::SetPaused { paused: false }, 5000).unwrap().value);
    }
    world.unblock_all();
    world.run_ms(10_000);
    assert!(world.counted(5, Counter::SnapshotsInstalled) > 0);
    world.kill(2);
    assert!([3, 4, 5].contains(&wait_for_any_primary(&mut world)));
}

#[test]
fn a_manual_failover_works_while_automatic_failover_is_not_allowed() {
    for (mix, paused) in
        [(manual(), false), (servers(), true), (Mix { max_lag: 0, ..asynchronous() }, false)]
    {
        for request in [transfer_to(2).into(), transfer_to(3).into(), NodeRequest::ForceElection] {
            let mut world = three(14, mix.clone());
            if paused {
                assert!(world.ask(2, AdminRequest::SetPaused { paused }, 1000).unwrap().value);
            }
            world.stall(2, true);
            world.stall(3, true);
            world.write_wal(1, 100);
            world.run_ms(2500);
            world.kill(1);
            world.run_ms(5000);
            assert_eq!(epoch(&world), 1);
            let leader = world.leader().unwrap();
            let asked = if request == NodeRequest::ForceElection { leader } else { 3 };
            assert!(world.ask(asked, request.clone(), 10_000).unwrap().value);
            let primary = wait_for_any_primary(&mut world);
            if let NodeRequest::Admin(AdminRequest::TransferLeadership { node }) = request {
                assert_eq!(node, id(primary));
            }
        }
    }
}

#[test]
fn a_leader_that_has_just_been_elected_begins_a_manual_failover() {
    let mut world = three(14, manual());
    world.kill(1);
    world.wait_for("another node leads", 5000, |world| world.leader().is_some());
    assert!(world.ask(world.leader().unwrap(), NodeRequest::ForceElection, 10_000).unwrap().value);
    wait_for_any_primary(&mut world);
}

#[test]
fn a_pause_with_a_time_limit_ends_by_itself_unless_another_pause_follows() {
    let mut world = three(15, servers());
    let pause_for = |world: &mut World, seconds: u64| {
        let unix_ms = world.now_ns / 1_000_000 + seconds * 1000;
        assert!(world.ask(2, AdminRequest::PauseUntil { unix_ms }, 1000).unwrap().value);
    };
    pause_for(&mut world, 5);
    assert!(world.ask(3, AdminRequest::SetPaused { paused: true }, 1000).unwrap().value);
    world.run_ms(10_000);
    world.kill(1);
    world.run_ms(10_000);
    assert_eq!(epoch(&world), 1);
    pause_for(&mut world, 5);
    world.run_ms(4000);
    assert_eq!(epoch(&world), 1);
    wait_for_any_primary(&mut world);
}

#[test]
fn a_switchover_whose_primary_is_lost_does_not_become_a_manual_failover() {
    let mut world = three(17, manual());
    world.hold_commit(1, true);
    let token = world.request(3, transfer_to(2), 8000);
    world.run_ms(500);
    world.kill(1);
    assert!(world.wait(token, 8000).is_err());
    assert_eq!(epoch(&world), 1);
}

#[test]
fn a_manual_failover_without_a_candidate_fails_with_the_reasons() {
    let mut world = three(15, manual());
    world.set_recovery_target(2, true);
    world.set_recovery_target(3, true);
    world.kill(1);
    world.run_ms(3000);
    let leader = world.leader().unwrap();
    for request in [transfer_to(2).into(), NodeRequest::ForceElection] {
        let error = world.ask(leader, request, 10_000).unwrap_err();
        assert!(error.detail.contains("node 3: it has a recovery target"), "{error:?}");
    }
    world.set_recovery_target(3, false);
    let error = world.ask(leader, transfer_to(2), 10_000).unwrap_err();
    assert!(error.detail.contains("ode 2"), "{error:?}");
    assert!(error.detail.contains("it has a recovery target"), "{error:?}");
    world.run_ms(3000);
    assert_eq!(epoch(&world), 1, "the attempt has ended");
}

#[test]
fn the_reason_without_a_primary_is_reported_once() {
    for mix in [servers(), synchronous()] {
        let mut world = three(11, mix);
        world.set_recovery_target(2, true);
        world.set_recovery_target(3, true);
        world.kill(1);
        world.run_ms(20_000);
        let error = last_error(&world);
        for node in [2, 3] {
            let reason = format!("node {node}: it has a recovery target");
            assert!(error.contains(&reason), "{error}");
        }
        let mut errors = world.errors(world.leader().unwrap());
        errors.retain(|error| error.starts_with("no primary"));
        assert!(errors.len() <= 2, "{errors:#?}");
    }
}

#[test]
fn a_synchronous_manual_failover_loses_no_wal_that_another_server_has() {
    let mut world = three(16, Mix { auto_failover: false, ..synchronous() });
    world.stall(2, true);
    world.write_wal(1, 50);
    world.run_ms(2500);
    world.kill(1);
    world.run_ms(3000);
    let error = world.ask(2, transfer_to(2), 10_000).unwrap_err();
    assert!(error.detail.contains("ode 2 lacks 50 bytes of WAL that node 3 has"), "{error:?}");
    // If the other server does not answer, the administrator accepts the loss.
    world.hang(3, true);
    world.run_ms(1000);
    assert!(world.ask(2, transfer_to(3), 10_000).is_err());
    assert!(world.ask(2, transfer_to(2), 10_000).unwrap().value);
}

#[test]
fn a_diverged_standby_does_not_count_towards_the_majority() {
    let mut world = three(5, synchronous());
    world.stall(2, true);
    world.stall(3, true);
    world.write_wal(1, 100);
    world.kill(1);
    world.run_ms(10);
    world.stall(2, false);
    world.stall(3, false);
    let second = wait_for_any_primary(&mut world);
    // The former primary has WAL after the end of timeline 1, and returns as a standby.
    world.make_standby(1, second);
    world.boot(1, &[]);
    world.run_ms(3000);
    world.kill(second);
    world.run_ms(5000);
    assert_eq!(epoch(&world), 2);
    world.boot(second, &[]);
    wait_for_primary(&mut world, second);
}

#[test]
fn leadership_returns_to_the_primary_after_each_forced_election() {
    let mut world = three(8, servers());
    for _ in 0..6 {
        assert!(world.ask(2, NodeRequest::ForceElection, 5000).unwrap().value);
        world.wait_for("node 1 leads again", 5000, |world| world.leader() == Some(1));
        wait_for_primary(&mut world, 1);
        assert_eq!(epoch(&world), 1);
        world.run_ms(1500);
    }
}

#[test]
fn a_switchover_to_a_node_that_is_removed_is_cancelled() {
    let mut world = three(9, servers());
    world.hold_commit(1, true);
    let transfer = world.request(3, transfer_to(2), 8000);
    world.wait_for("commits wait", 900, |world| world.committing().is_none());
    let removal = world.request(3, force_remove(2), 8000);
    world.hold_commit(1, false);
    assert!(world.wait(removal, 8000).unwrap().value);
    world.wait(transfer, 10_000).unwrap_err();
    wait_for_primary(&mut world, 1);
}

#[test]
fn a_switchover_that_cannot_finish_is_cancelled_and_commits_continue() {
    let mut world = three(4, servers());
    world.hold_commit(1, true);
    let transfer = world.request(1, transfer_to(2), 20_000);
    world.wait_for("commits wait", 900, |world| world.committing().is_none());
    world.stall(2, true);
    world.write_wal(1, 100);
    world.hold_commit(1, false);
    let error = world.wait(transfer, 20_000).unwrap_err();
    assert!(error.message.contains("did not take over"), "{error:?}");
    wait_for_primary(&mut world, 1);
    world.wait_for("node 3 receives WAL again", 5000, |world| world.upstream(3) == Some(1));
    assert_eq!(epoch(&world), 2, "a new epoch ends the pause of replication");
}

#[test]
fn a_switchover_waits_for_a_next_primary_that_has_just_started() {
    for seed in 0..10 {
        let mut world = three(seed, servers());
        world.kill(2);
        world.run_ms(3000);
        world.boot(2, &[]);
        world.run_ms(5 * seed);
        assert!(world.ask(1, transfer_to(2), 10_000).unwrap().value, "seed {seed}");
        wait_for_primary(&mut world, 2);
    }
}

#[test]
fn a_switchover_requested_on_a_standby_succeeds_without_a_notice() {
    for seed in 0..30 {
        let mut world = three(seed, servers());
        let done = world.ask(3, transfer_to(2), 10_000).unwrap();
        assert!(done.value && done.notice.is_empty(), "seed {seed}: {done:?}");
    }
}

#[test]
fn a_deposed_primary_does_not_delay_a_switchover() {
    let mut world = three(10, servers());
    world.kill(3);
    world.make_primary(3);
    world.write_wal(3, 5000);
    world.boot(3, &[]);
    world.run_ms(3000);
    assert_eq!(world.role(3), Some(PgRole::Primary));
    assert!(world.ask(1, transfer_to(2), 5000).unwrap().value);
    wait_for_primary(&mut world, 2);
}

#[test]
fn a_voter_is_removed_only_after_commits_are_on_a_majority_of_the_others() {
    for seed in 0..5 {
        let mut world = with_primary(seed, synchronous(), &[1, 2, 3, 4, 5]);
        // The server's commits keep waiting for the former standbys.
        world.hang(1, true);
        let removals = [4, 5].map(|node| world.request(1, remove(node), 20_000));
        world.run_ms(3000);
        assert_eq!(world.cluster(1).members.len(), 4, "the second removal waits");
        world.hang(1, false);
        for removal in removals {
            assert!(world.wait(removal, 10_000).unwrap().value);
        }
        assert_eq!(world.cluster(1).members.len(), 3);
    }
}

#[test]
fn the_node_of_the_primary_is_removed_only_by_force() {
    let mut world = three(6, servers());
    let error = world.ask(2, remove(1), 2000).unwrap_err();
    assert!(error.message.contains("is the primary"), "{error:?}");
    assert_eq!(world.leader(), Some(1));
}

#[test]
fn a_primary_that_cannot_write_wal_is_replaced_unless_failover_is_manual() {
    for (mix, is_replaced) in [(servers(), true), (synchronous(), true), (manual(), false)] {
        let mut world = three(41, mix);
        world.hang_disk(1, true);
        world.hold_commit(1, true);
        world.run_ms(4000);
        assert_eq!(world.committing(), Some(1));
        world.run_ms(4000);
        assert_eq!(world.committing().unwrap() != 1, is_replaced);
    }
}

/// Loses node 1 while no promotion can end. Returns the chosen node, whose disk goes on hanging.
fn choose_hanging_standby(world: &mut World) -> u32 {
    [2, 3].into_iter().for_each(|node| world.hang_disk(node, true));
    world.kill(1);
    world.wait_for("a choice", 5000, |world| world.cluster(2).epoch() == 2);
    let chosen = world.cluster(2).primary.unwrap().node.get();
    world.hang_disk(5 - chosen, false);
    chosen
}

#[test]
fn a_promotion_that_hangs_or_ends_the_server_passes_to_the_next_standby() {
    for (mix, ends) in [servers(), synchronous()].iter().flat_map(|m| [(m, false), (m, true)]) {
        let mut world = three(42, mix.clone());
        let chosen = choose_hanging_standby(&mut world);
        if ends {
            world.run_ms(500);
            world.kill(chosen);
            world.restart(chosen);
        }
        let ms = if ends { 4000 } else { 8000 };
        world.wait_for("the other one commits", ms, |w| w.committing() == Some(5 - chosen));
    }
}

#[test]
fn a_hanging_promotion_is_awaited_if_no_other_server_has_the_synchronous_commits() {
    let mut world = three(43, synchronous());
    world.stall(3, true);
    world.write_wal(1, 50);
    world.run_ms(500);
    assert_eq!(choose_hanging_standby(&mut world), 2);
    world.run_ms(28_000);
    assert_eq!(epoch(&world), 2);
    world.hang_disk(2, false);
    wait_for_primary(&mut world, 2);
}

#[test]
fn a_paused_standby_is_promoted_only_if_it_has_more_wal() {
    for mix in [servers(), synchronous()] {
        for (paused, is_ahead) in [(2, false), (3, false), (2, true)] {
            let mut world = three(44, mix.clone());
            world.pause_recovery(paused, true);
            world.stall(5 - paused, is_ahead);
            world.write_wal(1, 2);
            world.run_ms(1500);
            world.kill(1);
            assert_eq!(wait_for_any_primary(&mut world) == paused, is_ahead);
        }
    }
}
