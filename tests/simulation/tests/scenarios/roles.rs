//! Roles of members, and other rules for commits than a majority.

use pgraft::cluster::RoleChange::{self, Delay, Priority, Synchronous, Zone};
use pgraft::cluster::{AdminRequest, Source};
use pgraft_simulation::{Mix, World, id};

use crate::failover::{
    asynchronous, last_error, servers, synchronous, three, wait_for_any_primary, wait_for_primary,
    with_primary,
};
use crate::{add, remove, transfer_to};

fn change(node: u32, change: RoleChange) -> AdminRequest {
    AdminRequest::SetRoles { node: id(node), changes: vec![change] }
}

#[track_caller]
pub fn set(world: &mut World, node: u32, to: RoleChange) {
    world.ask(node, change(node, to), 3000).unwrap();
    world.run_ms(3000);
}

#[track_caller]
pub fn wait_for_rule(world: &mut World, needed: u32, standbys: &[u32]) {
    world.wait_for("the rule is in the log", 20_000, |world| {
        let rule = world.leader().and_then(|leader| world.cluster(leader).rule.as_ref());
        rule.is_some_and(|rule| {
            rule.needed == needed
                && rule.standbys.iter().map(|n| n.get()).eq(standbys.iter().copied())
        })
    });
}

/// Kills the primary, node 1, when all standbys but `behind` have its last WAL. Returns its end.
fn kill_ahead_of(world: &mut World, behind: u32) -> u64 {
    world.stall(behind, true);
    let end = world.write_wal(1, 50);
    world.run_ms(100);
    world.kill(1);
    world.run_ms(10);
    world.stall(behind, false);
    end
}

#[test]
fn a_standby_that_may_have_the_last_commits_of_a_lost_primary_is_not_removed() {
    let mut world = with_primary(1, synchronous(), &[1, 2, 3, 4, 5]);
    set(&mut world, 4, Synchronous(false));
    set(&mut world, 5, Synchronous(false));
    set(&mut world, 2, Synchronous(false));
    wait_for_rule(&mut world, 1, &[3]);
    world.kill(3);
    world.kill(1);
    world.run_ms(3000);
    let refusal = world.ask(2, remove(3), 5000).unwrap_err();
    assert!(refusal.message.contains("last commits"), "{refusal:?}");
}

#[test]
fn without_named_standbys_none_is_removed_while_the_primary_is_lost() {
    for mix in [servers(), synchronous()] {
        let mut world = with_primary(1, mix, &[1, 2, 3, 4, 5]);
        world.ask(1, AdminRequest::SetPaused { paused: true }, 3000).unwrap();
        kill_ahead_of(&mut world, 3);
        world.run_ms(3000);
        let refusal = world.ask(3, remove(2), 5000).unwrap_err();
        assert!(refusal.message.contains("last commits"), "{refusal:?}");
    }
}

/// Adds node 4, whose server is behind and receives no WAL.
fn add_stalled(world: &mut World) {
    world.boot(4, &[1]);
    world.make_standby(4, 1);
    world.run_ms(1500);
    world.stall(4, true);
    world.write_wal(1, 50);
    world.run_ms(1500);
    world.ask(1, add(4), 3000).unwrap();
    world.run_ms(8000);
}

fn votes(world: &World) -> bool {
    world.cluster(1).members[&id(4)].voter
}

#[test]
fn with_synchronous_commits_a_new_member_votes_only_when_it_has_caught_up() {
    for (mix, nodes) in [(synchronous(), &[1][..]), (synchronous(), &[1, 2, 3]), (servers(), &[1])]
    {
        let is_synchronous = mix.synchronous;
        let mut world = with_primary(1, mix, nodes);
        add_stalled(&mut world);
        assert_eq!(votes(&world), !is_synchronous, "{nodes:?}");
        if nodes.len() > 1 {
            set(&mut world, 4, Synchronous(false));
            assert!(!votes(&world), "whatever its roles");
        }
        world.stall(4, false);
        world.wait_for("the new member votes", 10_000, votes);
    }
}

#[test]
fn a_new_member_does_not_vote_while_commits_would_then_wait_for_a_lost_one() {
    let mut world = three(1, synchronous());
    world.power_cut(3);
    add_stalled(&mut world);
    set(&mut world, 4, Synchronous(false));
    world.stall(4, false);
    world.run_ms(8000);
    assert!(!votes(&world));
    world.restart(3);
    world.wait_for("the new member votes", 20_000, votes);
}

#[test]
fn a_new_member_that_is_behind_does_not_begin_to_vote_in_a_failover() {
    let mut world = three(1, synchronous());
    set(&mut world, 3, Synchronous(false));
    add_stalled(&mut world);
    world.kill(1);
    let primary = wait_for_any_primary(&mut world);
    world.run_ms(3000);
    assert!(!world.cluster(primary).members[&id(4)].voter);
}

#[test]
fn priority_decides_only_among_equally_advanced_servers() {
    for (preferred, behind, next) in [(2, 1, 2), (3, 1, 3), (3, 3, 2)] {
        let mut world = three(1, servers());
        set(&mut world, preferred, Priority(5));
        kill_ahead_of(&mut world, behind);
        wait_for_primary(&mut world, next);
    }
}

#[test]
fn the_next_primary_fetches_the_wal_of_a_server_that_must_not_be_promoted() {
    for (seed, mix) in (0..10).flat_map(|seed| [(seed, servers()), (seed, synchronous())]) {
        let mut world = three(seed, mix);
        set(&mut world, 3, Priority(0));
        let refusal = world.ask(1, transfer_to(3), 3000).unwrap_err();
        assert!(refusal.message.contains("priority is 0"), "{refusal:?}");
        let end = kill_ahead_of(&mut world, 2);
        wait_for_primary(&mut world, 2);
        world.run_ms(3000);
        assert_eq!(world.cluster(2).end_of(1), Some(end), "seed {seed}");
        assert_eq!(world.upstream(3), Some(2));
    }
}

#[test]
fn the_standby_of_a_manual_failover_fetches_the_wal_that_another_one_has() {
    for mix in [servers(), synchronous()] {
        let mut world = three(3, Mix { auto_failover: false, ..mix });
        let end = kill_ahead_of(&mut world, 2);
        world.run_ms(3000);
        world.ask(3, transfer_to(2), 10_000).unwrap();
        wait_for_primary(&mut world, 2);
        world.run_ms(3000);
        assert_eq!(world.cluster(2).end_of(1), Some(end));
    }
}

#[test]
fn a_delayed_server_is_promoted_only_on_request_and_as_the_last_one() {
    let mut world = three(2, Mix { auto_failover: false, ..asynchronous() });
    set(&mut world, 3, Delay(60_000));
    world.kill(1);
    world.run_ms(3000);
    let refusal = world.ask(3, transfer_to(3), 20_000).unwrap_err();
    assert!(format!("{refusal:?}").contains("it is delayed, and node 2 is left"), "{refusal:?}");
    set(&mut world, 2, Priority(0));
    world.ask(3, transfer_to(3), 20_000).unwrap();
    wait_for_primary(&mut world, 3);
}

#[test]
fn a_delayed_server_is_promoted_on_request_if_the_others_may_lack_commits() {
    let mut world = three(2, Mix { auto_failover: false, ..synchronous() });
    set(&mut world, 3, Delay(60_000));
    kill_ahead_of(&mut world, 2);
    world.run_ms(3000);
    world.ask(3, transfer_to(3), 20_000).unwrap();
    wait_for_primary(&mut world, 3);
}

#[test]
fn a_delay_can_be_ended_while_there_is_no_primary() {
    let mut world = three(8, synchronous());
    set(&mut world, 2, Priority(0));
    set(&mut world, 3, Delay(60_000));
    world.kill(1);
    world.run_ms(10_000);
    assert_eq!(world.committing(), None);
    set(&mut world, 3, Delay(0));
    wait_for_primary(&mut world, 3);
}

#[test]
fn a_cascading_standby_follows_the_primary_while_its_source_is_down() {
    let mut world = three(3, synchronous());
    set(&mut world, 3, RoleChange::Source(Source::Node(id(2))));
    assert_eq!(world.upstream(3), Some(2));
    wait_for_rule(&mut world, 1, &[2]);
    let circle = change(2, RoleChange::Source(Source::Node(id(3))));
    assert!(world.ask(1, circle, 3000).is_err());
    world.kill(2);
    world.wait_for("it follows node 1", 5000, |world| world.upstream(3) == Some(1));
    world.boot(2, &[]);
    world.wait_for("it follows node 2", 10_000, |world| world.upstream(3) == Some(2));
}

#[test]
fn nobody_replaces_a_primary_that_went_on_alone_until_a_standby_has_caught_up() {
    let mut world = three(4, Mix { settings: "synchronous_mode_strict = off", ..synchronous() });
    set(&mut world, 3, Synchronous(false));
    wait_for_rule(&mut world, 1, &[2]);
    world.kill(2);
    wait_for_rule(&mut world, 0, &[]);
    world.kill(1);
    world.boot(2, &[]);
    world.run_ms(20_000);
    assert_eq!(world.committing(), None);
    assert!(last_error(&world).contains("had no synchronous standby"), "{}", last_error(&world));
    world.boot(1, &[]);
    wait_for_rule(&mut world, 1, &[2]);
    world.kill(1);
    wait_for_any_primary(&mut world);
}

#[test]
fn a_lost_standby_leaves_the_rule_so_that_a_failover_does_without_it() {
    let mix = Mix { settings: "synchronous_node_count = 1", ..synchronous() };
    let mut world = with_primary(5, mix, &[1, 2, 3, 4, 5]);
    wait_for_rule(&mut world, 1, &[2, 3, 4, 5]);
    world.kill(5);
    wait_for_rule(&mut world, 1, &[2, 3, 4]);
    world.kill(1);
    wait_for_any_primary(&mut world);
}

#[test]
fn the_other_zone_takes_over_when_that_of_the_primary_is_lost() {
    let mix = Mix { settings: "synchronous_zones = 2", ..synchronous() };
    let mut world = with_primary(6, mix, &[1, 2, 3, 4, 5]);
    assert!(last_error(&world).contains("the roles name none"), "{}", last_error(&world));
    for (node, zone) in (1..).zip(["a", "a", "b", "b", "b"]) {
        set(&mut world, node, Zone(zone.to_owned()));
    }
    wait_for_rule(&mut world, 1, &[3, 4, 5]);
    world.kill(2);
    kill_ahead_of(&mut world, 3);
    assert!(wait_for_any_primary(&mut world) > 3);
}
