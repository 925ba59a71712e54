//! The clients of node 1, which is about to leave.

use super::*;
use crate::primary::Admission::{self, End, Hold, HoldSlow, Open};

/// A switchover to node 2 that has paused node 3. Followers watch these nodes.
fn switching(watched: &[u32]) -> Cluster {
    let mut cluster = Cluster::with_primary(1);
    cluster.settings.drain_ms = 1000;
    watched.iter().for_each(|node| set_followers(&mut cluster, *node, 0));
    cluster.after(0);
    cluster.switch_over(2);
    let pause = cluster.after(0);
    cluster.answer(&pause, 3, 100);
    cluster
}

fn set_followers(cluster: &mut Cluster, node: u32, paused_for: u32) {
    cluster.nodes.get_mut(&id(node)).unwrap().report.as_mut().unwrap().followers = Some(paused_for);
}

/// The admission, whether the switchover is announced, and whether commits wait.
fn after(cluster: &mut Cluster, ms: u64) -> (Admission, bool, bool) {
    cluster.after(ms);
    let (admission, announcement) = cluster.controller.clients();
    (admission, announcement != 0, cluster.controller.holds_commits())
}

#[test]
fn followers_pause_first_and_the_fence_closes_last() {
    let mut cluster = switching(&[1, 3]);
    assert_eq!(after(&mut cluster, 1), (Open, true, false));
    let (_, announcement) = cluster.controller.clients();
    set_followers(&mut cluster, 1, announcement);
    set_followers(&mut cluster, 3, announcement - 2);
    assert_eq!(after(&mut cluster, 100), (Open, true, false), "an earlier pause does not count");
    set_followers(&mut cluster, 3, announcement);
    assert_eq!(after(&mut cluster, 1), (Hold, true, false));
    assert_eq!(after(&mut cluster, 500), (Hold, true, false));
    cluster.step_with(Event::Observed, |now| now.transactions.are_held = true);
    assert!(cluster.controller.holds_commits());
}

#[test]
fn neither_a_follower_nor_a_transaction_holds_a_switchover_for_long() {
    let mut cluster = switching(&[2]);
    cluster.after(0);
    assert_eq!(after(&mut cluster, 999), (Open, true, false));
    assert_eq!(after(&mut cluster, 1), (Hold, true, false));
    assert_eq!(after(&mut cluster, 1000), (Hold, true, true));
}

#[test]
fn only_slow_sessions_wait_for_a_long_transaction_and_it_gets_its_time_once() {
    for ends in [true, false] {
        let mut cluster = Cluster::with_primary(1);
        cluster.settings.drain_ms = 1000;
        cluster.after(0);
        cluster.transactions.ages_ms = Some((0, 20));
        cluster.start_transfer(2);
        assert_eq!(after(&mut cluster, 0), (Open, false, false));
        cluster.transactions.ages_ms = Some((0, 920));
        assert_eq!(after(&mut cluster, 900), (HoldSlow, false, false));
        cluster.transactions.ages_ms = Some((5, if ends { 5 } else { 1020 }));
        let flush = cluster.after(if ends { 0 } else { 100 });
        cluster.flush(&flush, 100);
        let requests = cluster.after(0);
        cluster.answer(&requests, 2, 100);
        let pause = cluster.after(0);
        cluster.answer(&pause, 3, 100);
        cluster.transactions.are_held = true;
        cluster.after(0);
        assert_eq!(after(&mut cluster, 1), (Hold, true, false), "a short transaction runs");
        cluster.transactions.ages_ms = (!ends).then_some((1021, 1021));
        assert_eq!(after(&mut cluster, 0), (Hold, true, true));
    }
}

#[test]
fn slow_sessions_go_on_while_the_next_primary_takes_long() {
    let mut cluster = Cluster::with_primary(1);
    cluster.settings.drain_ms = 1000;
    cluster.transactions.ages_ms = Some((500, 500));
    cluster.start_transfer(2);
    cluster.after(0);
    cluster.transactions.ages_ms = None;
    assert_eq!(after(&mut cluster, 1999), (HoldSlow, false, false));
    assert_eq!(after(&mut cluster, 1), (Open, false, false));
}

#[test]
fn clients_go_on_at_once_if_the_switchover_is_cancelled() {
    let mut cluster = switching(&[]);
    assert_eq!(after(&mut cluster, 0), (Hold, true, false));
    cluster.lose(2);
    assert_eq!(after(&mut cluster, 0), (Open, false, false));
}

#[test]
fn sessions_end_when_the_next_primary_is_ready_or_takes_too_long() {
    for is_promoted in [true, false] {
        let mut cluster = switching(&[]);
        cluster.after(0);
        let primary = Primary { node: id(2), epoch: 2, timeline: 2 };
        cluster.apply(Command::SetPrimary { primary });
        cluster.leads = false;
        assert_eq!(after(&mut cluster, 10), (Hold, true, false));
        if is_promoted {
            cluster.set_role(2, Some(PgRole::Primary));
        }
        assert_eq!(after(&mut cluster, if is_promoted { 0 } else { 1000 }), (End, false, false));
        cluster.set_role(1, Some(PgRole::Standby));
        assert_eq!(after(&mut cluster, 0), (Open, false, false));
    }
}

#[test]
fn an_old_part_of_the_log_ends_no_session() {
    let mut cluster = Cluster::with_primary(2);
    (cluster.settings.drain_ms, cluster.leads) = (1000, false);
    cluster.set_role(1, Some(PgRole::Primary));
    cluster.step_with(Event::Observed, |now| now.has_applied_own_log = false);
    assert_eq!(cluster.controller.clients(), (Open, 0));
    assert_eq!(after(&mut cluster, 0), (End, false, false));
}

#[test]
fn clients_go_on_if_a_shutdown_does_not_follow() {
    let mut cluster = Cluster::with_primary(1);
    cluster.settings.drain_ms = 1000;
    let mut controller = std::mem::take(&mut cluster.controller);
    assert!(!controller.drain(&cluster.observed()));
    cluster.controller = controller;
    assert_eq!(after(&mut cluster, 999), (Hold, true, false));
    assert_eq!(after(&mut cluster, 1), (Open, false, false));
}
