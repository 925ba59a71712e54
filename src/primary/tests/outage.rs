//! How long the leader waits for a missing primary.

use super::*;

fn probes(actions: &[Action]) -> usize {
    actions.iter().filter(|action| matches!(action, Action::Probe(_))).count()
}

#[test]
fn a_server_that_does_not_answer_a_probe_is_replaced_after_a_second() {
    let mut cluster = Cluster::with_primary(2);
    cluster.lose(2);
    assert_eq!(probes(&cluster.after(0)), 1);
    cluster.settings.failover_grace_ms = 0;
    assert_eq!(cluster.after(999), []);
    assert_eq!(asked(&cluster.after(1)), [(1, false), (3, false)]);
}

#[test]
fn a_recovering_server_is_probed_once_a_second_and_others_more_often() {
    for (answer, pause_ms) in [(Ping::Reject, 1000), (Ping::Accept, 250)] {
        let mut cluster = Cluster::with_primary(2);
        cluster.lose(2);
        cluster.after(0);
        cluster.probed(2, answer);
        for _ in 0..3 {
            assert_eq!(probes(&cluster.after(pause_ms - 1)), 0, "{answer:?}");
            assert_eq!(probes(&cluster.after(1)), 1, "{answer:?}");
        }
    }
}

/// PostgreSQL starts the worker when recovery is complete.
#[test]
fn a_server_that_has_recovered_gets_time_for_its_worker() {
    let mut cluster = Cluster::with_primary(2);
    cluster.lose(2);
    cluster.after(0);
    cluster.probed(2, Ping::Reject);
    assert_eq!(probes(&cluster.after(10_000)), 1);
    cluster.probed(2, Ping::Accept);
    assert_eq!(asked(&cluster.after(4999)), []);
    assert_eq!(asked(&cluster.after(1)).len(), 2);
}

#[test]
fn a_silent_postmaster_gets_time_only_if_its_worker_has_ended() {
    let mut cluster = Cluster::with_primary(2);
    cluster.lose(2);
    cluster.after(0);
    cluster.probed(2, Ping::Silent);
    assert_eq!(asked(&cluster.after(4999)), []);
    assert_eq!(asked(&cluster.after(1)).len(), 2);

    let mut cluster = Cluster::with_primary(2);
    cluster.nodes.get_mut(&id(2)).unwrap().alive = false;
    cluster.after(0);
    cluster.lose(2);
    cluster.probed(2, Ping::Silent);
    assert_eq!(asked(&cluster.after(0)).len(), 2);
}

#[test]
fn crashes_in_quick_succession_share_the_time_for_recovery() {
    for (up_ms, left_ms) in [(4000, 16_000), (5000, 60_000)] {
        let mut cluster = Cluster::with_primary(2);
        cluster.leads = false;
        for (role, ms) in
            [(Some(PgRole::Primary), 0), (None, 40_000), (Some(PgRole::Primary), up_ms)]
        {
            cluster.set_role(2, role);
            cluster.after(0);
            cluster.after(ms);
        }
        cluster.leads = true;
        cluster.lose(2);
        cluster.after(0);
        cluster.probed(2, Ping::Reject);
        assert_eq!(asked(&cluster.after(left_ms - 1)), []);
        assert_eq!(asked(&cluster.after(1)).len(), 2);
    }
}

/// Recovery may take a minute, and a standby is ready at once.
#[test]
fn a_primary_that_was_down_is_replaced_although_it_recovers() {
    let mut cluster = Cluster::with_primary(2);
    cluster.lose(2);
    cluster.leads = false;
    cluster.leader_is_silent = true;
    assert_eq!(probes(&cluster.after(0)), 1);
    cluster.probed(2, Ping::NoResponse);
    assert_eq!(probes(&cluster.after(250)), 1);
    cluster.probed(2, Ping::Reject);
    (cluster.leads, cluster.leader_is_silent) = (true, false);
    assert_eq!(asked(&cluster.after(0)).len(), 2);
}

#[test]
fn the_leader_waits_for_a_shutdown_whose_wal_no_standby_has() {
    let mut cluster = Cluster::with_primary(2);
    let report =
        ServerReport { stopping: true, wal_lsn: 200, ..cluster.nodes[&id(2)].report.unwrap() };
    cluster.step_with(Event::Reported { node: id(2), report }, |_| {});
    cluster.lose(2);
    cluster.after(0);
    cluster.probed(2, Ping::Accept);
    assert_eq!(asked(&cluster.after(59_000)), []);
    assert!(cluster.controller.no_primary().contains("is being shut down"));
    // No postmaster listens any more.
    cluster.probed(2, Ping::NoResponse);
    assert_eq!(asked(&cluster.after(0)).len(), 2);
}

#[test]
fn a_leader_waits_for_its_own_server_at_least_a_second() {
    let mut cluster = Cluster::with_primary(1);
    cluster.settings.crash_recovery_timeout_ms = 0;
    cluster.set_role(1, None);
    assert_eq!(asked(&cluster.after(0)), []);
    assert!(cluster.controller.no_primary().contains("node 1, recovers from a crash"));
    assert_eq!(asked(&cluster.after(999)), []);
    assert_eq!(asked(&cluster.after(1)).len(), 3);
}

#[test]
fn a_manual_failover_waits_two_seconds_for_a_recovering_primary() {
    let mut cluster = Cluster::with_primary(2);
    cluster.set_role(2, None);
    cluster.after(0);
    assert!(matches!(cluster.start_transfer(3), Started::Operation(_)));
    assert_eq!(asked(&cluster.after(1999)), []);
    assert_eq!(asked(&cluster.after(1)).len(), 3);
}

/// An administrator restored it, and resumed failover before its recovery was complete.
#[test]
fn a_primary_that_restores_a_backup_is_replaced_only_on_request() {
    for node in [1, 2] {
        let mut cluster = Cluster::with_primary(node);
        cluster.set_role(node, Some(PgRole::Standby));
        cluster.nodes.get_mut(&id(node)).unwrap().report.as_mut().unwrap().restoring = true;
        assert_eq!(asked(&cluster.after(0)), []);
        assert_eq!(asked(&cluster.after(86_400_000)), []);
        assert!(cluster.controller.no_primary().contains("restores a backup"));
        assert!(matches!(cluster.start_transfer(3), Started::Operation(_)));
        assert_eq!(asked(&cluster.after(2000)).len(), 3);
    }
}

/// An administrator has restarted it with `standby.signal`.
#[test]
fn a_primary_that_was_started_as_a_standby_is_replaced_at_once() {
    let mut cluster = Cluster::with_primary(2);
    cluster.set_role(2, Some(PgRole::Standby));
    assert_eq!(asked(&cluster.after(0)).len(), 3);
    // Its report is older than its promotion.
    let mut cluster = Cluster::with_primary(2);
    cluster.set_role(2, Some(PgRole::Standby));
    cluster.apply(Command::SetPrimary { primary: Primary { node: id(2), epoch: 2, timeline: 2 } });
    assert_eq!(cluster.after(0), [Action::TransferLeadership(id(2))]);
}
