//! Servers that run, but do not do their work.

use super::*;
use crate::cluster::{Impairment, Version};

fn report(cluster: &mut Cluster, node: u32) -> &mut ServerReport {
    cluster.nodes.get_mut(&id(node)).unwrap().report.as_mut().unwrap()
}

/// Whether the primary resigns within ten seconds. `second` returns whether it waits for its WAL.
fn resigns(second: impl Fn(&mut Cluster) -> bool) -> bool {
    let (mut cluster, mut health) = (Cluster::with_primary(1), Health::default());
    cluster.state.version = Version::LATEST;
    (0..10).any(|_| {
        let waits = second(&mut cluster);
        health.tick(1000, |_| waits);
        health.update(&cluster.observed()).1.is_some()
    })
}

#[test]
fn a_standby_keeps_up_although_the_promotion_has_dropped_an_incomplete_record() {
    let (mut cluster, mut standbys) = (Cluster::with_primary(1), progress::Standbys::default());
    let mut keeps_up = |seconds: u64, own_lsn, lsn| {
        cluster.now_ns += seconds * 1000 * MS;
        (report(&mut cluster, 1).wal_lsn, report(&mut cluster, 2).wal_lsn) = (own_lsn, lsn);
        standbys.keeps_up(&cluster.observed(), id(2))
    };
    keeps_up(0, 9000, 0);
    assert!(!keeps_up(10, 100, 50));
    assert!(!keeps_up(1, 0, 50) && !keeps_up(1, 0, 50), "the end of the WAL is unknown");
    keeps_up(1, 200, 200);
    assert!(keeps_up(1, 200, 200));
}

#[test]
fn a_primary_resigns_only_if_it_is_stalled_and_can_be_replaced() {
    assert!(resigns(|_| true));
    assert!(!resigns(|_| false), "an idle primary");
    let reasons: [fn(&mut Cluster); 4] = [
        |cluster| report(cluster, 1).wal_lsn += 1,
        |cluster| cluster.state.paused = true,
        |cluster| {
            report(cluster, 2).receiving = false;
            report(cluster, 3).impairment = Some(Impairment::DiskFull);
        },
        |cluster| {
            cluster.state.synchronous = true;
            cluster.lose(3);
        },
    ];
    for (number, reason) in reasons.into_iter().enumerate() {
        let second = |cluster: &mut Cluster| {
            reason(cluster);
            true
        };
        assert!(!resigns(second), "reason {number}");
    }
}

/// A cluster in which the promotion of node 1 has begun.
fn in_promotion() -> Cluster {
    let mut cluster = Cluster::with_primary(1);
    cluster.state.version = Version::LATEST;
    cluster.set_role(1, Some(PgRole::Standby));
    report(&mut cluster, 1).timeline = 0;
    cluster
}

#[test]
fn a_promotion_is_not_stalled_while_recovery_end_command_may_run() {
    for (wait, expected) in [(Wait::WalWrite, 5), (Wait::EndCommand, 21)] {
        let (cluster, mut health) = (in_promotion(), Health::default());
        let seconds = (0..60).find(|_| {
            health.tick(1000, |it| it == wait);
            health.update(&cluster.observed()).0.is_some()
        });
        assert_eq!(seconds, Some(expected));
    }
}

#[test]
fn the_primary_of_a_recovery_has_not_ended_during_its_promotion() {
    for (is_recovered, expected) in [(false, Some(Impairment::PromotionInterrupted)), (true, None)]
    {
        let mut cluster = in_promotion();
        cluster.state.awaits_primary = is_recovered;
        let now = cluster.observed();
        assert_eq!(Health::new(now.primary()).update(&now).0, expected);
    }
}

#[test]
fn a_standby_is_impaired_while_it_cannot_write_wal() {
    // Whether it waits for its disk, the WAL that it receives in a second, and the result.
    for (waits, step, is_impaired) in [(true, 0, true), (true, 1, false), (false, 0, false)] {
        let (mut cluster, mut health) = (Cluster::with_primary(2), Health::default());
        let mut second = |waits| {
            report(&mut cluster, 1).wal_lsn += step;
            health.tick(1000, |_| waits);
            health.update(&cluster.observed())
        };
        let all = Vec::from_iter((0..10).map(|_| second(waits)));
        let impairment = is_impaired.then_some(Impairment::WalStalled);
        assert_eq!((all[2], all[9]), ((None, None), (impairment, None)));
        assert_eq!(second(false), (None, None));
    }
}

#[test]
fn a_primary_whose_disk_has_failed_does_not_wait_for_the_repair_of_a_former_one() {
    let mut cluster = Cluster::with_primary(1);
    cluster.state.synchronous = true;
    cluster.set_role(3, Some(PgRole::Primary));
    assert_eq!(cluster.observed().substitute(), None);
    report(&mut cluster, 1).impairment = Some(Impairment::DiskFailed);
    assert_eq!(cluster.observed().substitute(), Some(id(2)));
}

#[test]
fn an_impaired_standby_is_passed_over_within_failover_max_lag() {
    for (lsn, chosen) in [(100, 1), (1100, 1), (1101, 3)] {
        let mut cluster = Cluster::with_primary(2);
        report(&mut cluster, 3).impairment = Some(Impairment::DiskFull);
        let requests = cluster.lose_primary();
        cluster.answer(&requests, 1, 100);
        cluster.answer(&requests, 3, lsn);
        assert_eq!(cluster.after(1), names(chosen, 2, 2), "{lsn}");
    }
}

#[test]
fn a_shutdown_is_awaited_until_a_standby_has_its_wal_and_no_more_comes() {
    let mut cluster = Cluster::with_primary(2);
    let last = ServerReport { stopping: true, wal_lsn: 200, ..*report(&mut cluster, 2) };
    cluster.step_with(Event::Reported { node: id(2), report: last }, |_| {});
    cluster.lose(2);
    cluster.after(0);
    cluster.probed(2, Ping::Reject);
    for (lsn, ms) in [(100, 10_000), (200, 1500), (300, 1500), (300, 1500)] {
        report(&mut cluster, 3).wal_lsn = lsn;
        assert_eq!(asked(&cluster.after(ms)), [], "{lsn}");
    }
    assert_eq!(asked(&cluster.after(500)), [(1, true), (3, true)]);
}

#[test]
fn a_standby_without_a_zone_is_passed_over_if_commits_must_span_zones() {
    for (is_strict, chosen) in [(true, 3), (false, 1)] {
        let mut cluster = Cluster::with_primary(2);
        cluster.state.members.get_mut(&id(3)).unwrap().roles.zone = "b".to_owned();
        let demand = &mut cluster.settings.demand;
        (demand.spans_zones, demand.is_strict) = (true, is_strict);
        let requests = cluster.lose_primary();
        cluster.answer(&requests, 1, 100);
        cluster.answer(&requests, 3, 100);
        assert_eq!(cluster.after(1), names(chosen, 2, 2));
    }
}
