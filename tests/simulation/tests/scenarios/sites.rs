//! One of two sites. The tests play the parts of ramd and of the other site.

use pgraft::cluster::{AdminRequest, NodeRequest, PgRole, Recovery, Site, SiteRole};
use pgraft::random::Random;
use pgraft_simulation::{Mix, World, id};

use crate::failover::{servers, synchronous, three, wait_for_primary};

fn site(world: &World) -> Site {
    world.leader().map(|leader| world.cluster(leader).site.clone()).unwrap_or_default()
}

fn set(world: &mut World, site: Site, node: Option<u32>) -> bool {
    world.wait_for_leader();
    let request = AdminRequest::SetSite { site, node: node.map(id), timeline: 20 };
    world.ask(world.leader().unwrap(), request, 5000).is_ok()
}

fn paired(seed: u64, mix: Mix) -> World {
    let mut world = three(seed, Mix { write_every_ns: 20_000_000, ..mix });
    world.write();
    assert!(set(&mut world, Site { serial: 1, other: "west".to_owned(), ..Site::default() }, None));
    world
}

/// Restarts primaries as standbys once the log says so, until the demotion is complete.
fn demote(world: &mut World) {
    for _ in 0..100 {
        world.run_ms(200);
        for node in 1..=3 {
            if world.role(node) == Some(PgRole::Primary) && world.cluster(node).site.follows() {
                world.kill(node);
                world.make_standby(node, node);
                world.boot(node, &[]);
            }
        }
    }
    assert!(site(world).role == SiteRole::Standby && site(world).end.is_some());
}

#[test]
fn a_superseded_site_ends_its_commits_despite_restarts_and_can_be_promoted_again() {
    for seed in 0..30 {
        let mut random = Random::new(seed);
        let mut world = paired(seed, if seed % 2 == 0 { servers() } else { synchronous() });
        world.note_generation(random.pick(&[1, 2, 3]), 2);
        world.run_ms(random.below(1500));
        world.restart(random.pick(&[1, 2, 3]));
        demote(&mut world);
        world.restart(random.pick(&[1, 2, 3]));
        world.run_ms(5000);
        assert_eq!(world.committing(), None);
        let (claim, leader) = (site(&world).with_role(SiteRole::Promoting), world.leader());
        assert_eq!(world.cluster(1).primary.map(|named| named.node.get()), leader);
        let promoted = Site { generation: 3, ..claim.with_role(SiteRole::Primary) };
        assert!(set(&mut world, claim, None) && set(&mut world, promoted, leader));
        wait_for_primary(&mut world, leader.unwrap());
    }
}

#[test]
fn a_survivor_that_has_missed_the_promotion_of_the_other_site_is_not_promoted() {
    let mut world = paired(1, servers());
    world.run_ms(1000);
    let primary = world.committing().unwrap();
    let (lost, survivor) = ([primary, primary % 3 + 1], (primary + 1) % 3 + 1);
    world.lose_majority(&lost);
    world.note_generation(survivor, 2);
    world.run_ms(5000);
    let (give_up, primary) = (lost.map(id).into(), Some(id(survivor)));
    let recovery = NodeRequest::Recover(Recovery { give_up, primary, ..Recovery::default() });
    world.ask(survivor, recovery, 10_000).unwrap();
    world.run_ms(5000);
    assert_eq!(site(&world).role, SiteRole::Standby);
    assert_eq!(world.role(survivor), Some(PgRole::Standby));
    // A forced promotion by the lost nodes would have skipped ten timelines.
    let state = world.cluster(survivor);
    assert!(state.last_timeline() > state.primary.unwrap().timeline + 11);
}

#[test]
fn a_promotion_needs_a_claim_that_was_never_withdrawn() {
    let mut world = paired(1, servers());
    world.note_generation(1, 2);
    demote(&mut world);
    let promoted = |from: &Site| Site { generation: 3, ..from.with_role(SiteRole::Primary) };
    let standby = site(&world);
    assert!(!set(&mut world, promoted(&standby), Some(1)));
    for role in [SiteRole::Promoting, SiteRole::Standby, SiteRole::Promoting] {
        let next = site(&world).with_role(role);
        assert!(set(&mut world, next, None));
    }
    assert!(!set(&mut world, promoted(&standby.with_role(SiteRole::Promoting)), Some(1)));
}

#[test]
fn in_a_standby_site_a_new_member_votes_only_when_it_has_caught_up() {
    let mut world = paired(1, synchronous());
    world.boot(4, &[1]);
    world.make_standby(4, 1);
    world.stall(4, true);
    world.run_ms(1000);
    world.note_generation(1, 2);
    demote(&mut world);
    let leader = world.leader().unwrap();
    world.ask(leader, crate::add(4), 3000).unwrap();
    world.run_ms(8000);
    let votes = |world: &World| world.cluster(leader).members[&id(4)].voter;
    assert!(!votes(&world));
    world.stall(4, false);
    world.wait_for("the new member votes", 20_000, votes);
}
