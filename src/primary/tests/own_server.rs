//! What a node assigns to its own server.

use super::*;
use crate::cluster::{RoleChange, SiteRole, Source, Version};
use crate::server::{DesiredRole, OwnServer};

/// Node 1 with a follower's view. Node 2 leads, and its server is the primary.
fn follower() -> Cluster {
    Cluster { leads: false, ..Cluster::with_primary(2) }
}

fn role(server: &mut OwnServer, now: &Observed<'_>) -> DesiredRole {
    // `None`: nothing has changed, and the next change is told in full.
    server.update(now).map_or(DesiredRole::Unchanged, |desired| desired.role)
}

fn standby_of(primary: u32, timeline: u32) -> DesiredRole {
    DesiredRole::Standby {
        primary: id(primary),
        address: address(primary),
        timeline,
        is_synchronous: false,
    }
}

/// The server of a node that runs for a while.
fn running(cluster: &Cluster) -> OwnServer {
    let mut server = OwnServer::default();
    server.update(&cluster.observed()).expect("a first state");
    server
}

#[test]
fn a_server_follows_the_primary_that_leads() {
    let mut server = OwnServer::default();
    let cluster = follower();
    let desired = server.update(&cluster.observed()).unwrap();
    assert_eq!((desired.epoch, &desired.role), (1, &standby_of(2, 1)));
    assert_eq!(desired.slots, [id(2), id(3)].into());
    assert_eq!(server.update(&cluster.observed()), None, "nothing has changed");
}

/// After a drill, the Raft log still names the timeline of the site's promotion.
#[test]
fn a_server_of_a_standby_site_follows_the_timeline_of_its_leader() {
    for (reported, followed) in [(2, 2), (40, 40), (0, 34)] {
        let mut cluster = follower();
        let primary = Primary { node: id(2), epoch: 2, timeline: 34 };
        cluster.apply(Command::SetPrimary { primary });
        cluster.state.site.role = SiteRole::Standby;
        cluster.nodes.get_mut(&id(2)).unwrap().report.as_mut().unwrap().timeline = reported;
        assert_eq!(role(&mut OwnServer::default(), &cluster.observed()), standby_of(2, followed));
    }
}

/// A follower that replicates from node 3.
fn cascading() -> Cluster {
    let mut cluster = follower();
    cluster.state.version = Version::V1_3;
    let changes = vec![RoleChange::Source(Source::Node(id(3)))];
    cluster.apply(Command::SetRoles { node: id(1), changes });
    cluster
}

#[test]
fn a_cascading_standby_follows_the_primary_while_its_source_hangs() {
    let mut cluster = cascading();
    let mut server = running(&cluster);
    let (same, to) = (DesiredRole::Unchanged, |node| standby_of(node, 1));
    // The WAL of the primary, the source, and this server.
    for (seconds, ends, expected) in [
        (100, [50, 50, 50], &same),
        (200, [50, 50, 50], &same),
        (201, [80, 50, 50], &same),
        (300, [80, 60, 60], &same),
        (400, [80, 60, 60], &to(2)),
        (500, [80, 60, 80], &same),
        (501, [90, 90, 80], &to(3)),
        (600, [90, 90, 80], &to(2)),
        (601, [90, 90, 90], &same),
        (700, [90, 90, 90], &to(3)),
    ] {
        for (node, lsn) in [2, 3, 1].into_iter().zip(ends) {
            let report = cluster.nodes.get_mut(&id(node)).unwrap().report.as_mut().unwrap();
            (report.wal_lsn, report.record_lsn) = (lsn, lsn);
        }
        let now = Observed { now_ns: seconds * 1_000_000_000, ..cluster.observed() };
        assert_eq!(role(&mut server, &now), *expected, "{seconds}");
    }
}

#[test]
fn a_cascading_standby_follows_the_primary_during_a_switchover_to_it() {
    let cluster = cascading();
    let (mut server, now) = (running(&cluster), cluster.observed());
    let request = WalStatusRequest { term: now.term, hurries: true, ..Default::default() };
    assert!(server.accept(&now, id(2), &request));
    assert_eq!(role(&mut server, &now), standby_of(2, 1));
    let later = Observed { now_ns: now.now_ns + 60_000_000_000, ..now };
    assert_eq!(role(&mut server, &later), standby_of(3, 1));
}

#[test]
fn a_cascading_standby_follows_the_primary_while_its_source_is_on_an_earlier_timeline() {
    let mut cluster = cascading();
    cluster.apply(Command::SetPrimary { primary: Primary { node: id(2), epoch: 2, timeline: 2 } });
    for (timeline, source) in [(1, 2), (2, 3)] {
        cluster.nodes.get_mut(&id(3)).unwrap().report.as_mut().unwrap().timeline = timeline;
        assert_eq!(role(&mut OwnServer::default(), &cluster.observed()), standby_of(source, 2));
    }
}

#[test]
fn a_node_that_does_not_take_part_leaves_its_server_alone() {
    let cluster = follower();
    let stranger = Observed { is_member: false, ..cluster.observed() };
    assert_eq!(OwnServer::default().update(&stranger), None);
}

/// Its server may have paused replication for a leader.
#[test]
fn a_restarted_node_changes_nothing_before_the_primary_leads() {
    let cluster = follower();
    let now = || cluster.observed();
    let mut server = OwnServer::default();
    for now in [
        Observed { leader: Some(id(3)), ..now() },
        Observed { leader_is_heard: false, ..now() },
        Observed { is_up_to_date: false, ..now() },
        Observed { term: Term(0), ..now() },
    ] {
        assert_eq!(role(&mut server, &now), DesiredRole::Unchanged);
    }
    assert_eq!(role(&mut server, &now()), standby_of(2, 1));
}

#[test]
fn only_a_leader_promotes_its_server() {
    let mut cluster = Cluster::with_primary(2);
    let mut server = running(&cluster);
    cluster.apply(Command::SetPrimary { primary: Primary { node: id(1), epoch: 2, timeline: 2 } });
    cluster.leads = false;
    assert_eq!(role(&mut server, &cluster.observed()), DesiredRole::Unchanged);
    cluster.leads = true;
    let primary = DesiredRole::Primary { timeline: 2 };
    assert_eq!(role(&mut server, &cluster.observed()), primary);
    // A promotion that has begun continues under another leader.
    cluster.leads = false;
    assert_eq!(server.update(&cluster.observed()), None);
    // The server was the primary, and has been rewound.
    let fork = Switch { timeline: 1, ends: 50 };
    cluster.apply(Command::SetFork { timeline: 2, fork });
    let desired = server.update(&cluster.observed()).expect("a change");
    assert_eq!(desired.role, DesiredRole::Unchanged);
}

fn pause(term: u64, epoch: u64) -> WalStatusRequest {
    WalStatusRequest { term: Term(term), epoch, pause_replication: true, ..Default::default() }
}

#[test]
fn only_the_leader_of_this_term_learns_the_wal_status() {
    let cluster = follower();
    let mut server = running(&cluster);
    let now = cluster.observed();
    let status = |term| WalStatusRequest { pause_replication: false, ..pause(term, 1) };
    assert!(server.accept(&now, id(2), &status(1)));
    assert!(!server.accept(&now, id(3), &status(1)));
    assert!(!server.accept(&now, id(2), &status(2)));
    assert_eq!(server.update(&now), None, "replication continues");
}

#[test]
fn paused_replication_continues_with_the_next_primary() {
    let mut cluster = follower();
    let mut server = running(&cluster);
    assert!(server.accept(&cluster.observed(), id(2), &pause(1, 1)));
    assert_eq!(role(&mut server, &cluster.observed()), DesiredRole::PausedStandby);
    cluster.apply(Command::SetPrimary { primary: Primary { node: id(3), epoch: 2, timeline: 2 } });
    assert_eq!(role(&mut server, &cluster.observed()), standby_of(3, 2));
    assert!(!server.accept(&cluster.observed(), id(2), &pause(1, 1)), "a request that is late");
}

#[test]
fn paused_replication_continues_when_the_lost_primary_leads_again() {
    let cluster = follower();
    let mut server = running(&cluster);
    server.accept(&cluster.observed(), id(2), &pause(1, 1));
    assert_eq!(role(&mut server, &cluster.observed()), DesiredRole::PausedStandby);
    assert_eq!(server.update(&cluster.observed()), None, "it still leads in the same term");
    let later = Observed { term: Term(2), ..cluster.observed() };
    assert_eq!(role(&mut server, &later), standby_of(2, 1));
}

/// The standbys that commits wait for, and how many of them.
fn standbys(server: &mut OwnServer, now: &Observed<'_>) -> Option<(u32, usize, u64)> {
    let names = server.update(now)?.synchronous_standbys?;
    Some((names.needed, names.standbys.len(), names.version))
}

#[test]
fn commits_wait_for_a_majority_in_quorum_mode() {
    let mut cluster = Cluster::with_primary(1);
    let mut server = OwnServer::default();
    assert_eq!(standbys(&mut server, &cluster.observed()), Some((0, 0, 1)));
    // The primary waits before the log promises it, and until the log has withdrawn the promise.
    cluster.settings.synchronous = true;
    assert_eq!(standbys(&mut server, &cluster.observed()), Some((1, 2, 2)));
    let is_current = |server: &OwnServer, cluster: &Cluster, wanted: bool, version| {
        let goal = cluster.observed().goal.filter(|_| wanted);
        server.is_current(&cluster.state, id(1), goal.as_ref(), version)
    };
    assert!(is_current(&server, &cluster, true, 2));
    assert!(!is_current(&server, &cluster, true, 1) && !is_current(&server, &cluster, false, 2));
    cluster.apply(Command::SetSynchronous { synchronous: true });
    cluster.settings.synchronous = false;
    assert_eq!(standbys(&mut server, &cluster.observed()), None);
    cluster.apply(Command::SetSynchronous { synchronous: false });
    assert_eq!(standbys(&mut server, &cluster.observed()), Some((0, 0, 3)));
    cluster.apply(Command::Remove { node: id(3) });
    assert_eq!(standbys(&mut server, &cluster.observed()), Some((0, 0, 3)));
}

#[test]
fn a_primary_changes_its_synchronous_standbys_only_with_a_lease() {
    let cluster = Cluster::with_primary(1);
    let mut server = OwnServer::default();
    for now in [
        Observed { lease_ends_ns: 0, ..cluster.observed() },
        Observed { leads: false, ..cluster.observed() },
        Observed { proposing: true, ..cluster.observed() },
    ] {
        assert_eq!(standbys(&mut server, &now), None);
    }
    assert!(standbys(&mut server, &cluster.observed()).is_some());
}

#[test]
fn a_restarted_node_leaves_the_delay_alone_until_it_has_applied_its_log() {
    let cluster = follower();
    let mut server = OwnServer::default();
    let early = Observed { has_applied_own_log: false, ..cluster.observed() };
    assert_eq!(server.update(&early).unwrap().delay_ms, None);
    assert_eq!(server.update(&cluster.observed()).unwrap().delay_ms, Some(0));
    assert_eq!(server.update(&early), None);
}

#[test]
fn a_restarted_standby_leaves_its_synchronous_standbys_alone_until_it_has_applied_its_log() {
    let (cluster, mut server) = (follower(), OwnServer::default());
    let early = Observed { has_applied_own_log: false, ..cluster.observed() };
    assert_eq!(standbys(&mut server, &early), None);
    assert!(standbys(&mut server, &cluster.observed()).is_some());
}
