//! Trials of settings whose servers or leaders are lost.

use pgraft::cluster::AdminRequest;
use pgraft_simulation::World;

use crate::failover::{servers, three};

/// Asks node 2 for a change, and returns the token once node 3 is to try it.
fn begin_trial(world: &mut World) -> u64 {
    let changes = [("app.a".to_owned(), Some("1".to_owned()))].into();
    let request = AdminRequest::SetSettings { node: None, changes, dry_run: false };
    let token = world.request(2, request, 30_000);
    world.wait_for("a trial", 1000, |world| {
        world.cluster(2).settings.trial.as_ref().is_some_and(|(_, trial)| trial.first.get() == 3)
    });
    token
}

#[test]
fn a_change_is_taken_back_if_the_first_server_does_not_answer() {
    for seed in 0..5 {
        let mut world = three(seed, servers());
        let token = begin_trial(&mut world);
        world.power_cut(3);
        let failure = world.wait(token, 30_000).unwrap_err();
        assert!(failure.message.contains("node 3: its server has not answered"), "{failure:?}");
        assert!(world.cluster(2).settings.common.is_empty());
    }
}

#[test]
fn the_next_leader_completes_a_trial() {
    for seed in 0..5 {
        let mut world = three(seed, servers());
        let token = begin_trial(&mut world);
        world.power_cut(1);
        world.wait(token, 30_000).unwrap();
        assert_eq!(world.cluster(2).settings.common["app.a"], "1");
    }
}

#[test]
fn the_removal_of_a_setting_ends_its_trial() {
    let mut world = three(0, servers());
    let token = begin_trial(&mut world);
    let changes = [("app.a".to_owned(), None)].into();
    let removal = AdminRequest::SetSettings { node: None, changes, dry_run: false };
    world.ask(1, removal, 1000).unwrap();
    let failure = world.wait(token, 30_000).unwrap_err();
    assert!(failure.message.contains("another one has replaced it"), "{failure:?}");
    world.run_ms(10_000);
    assert!(world.cluster(2).settings.common.is_empty());
}
