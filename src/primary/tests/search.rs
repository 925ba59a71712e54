//! The search for the next primary after the loss of node 2.

use super::*;

fn failover_to(cluster: &mut Cluster, node: u32) {
    let started = cluster.start_transfer(node);
    assert!(matches!(started, Started::Operation(Operation::Failover { .. })), "{started:?}");
}

#[test]
fn servers_that_do_not_answer_are_asked_again_and_then_left_out() {
    let mut cluster = Cluster::with_primary(2);
    let requests = cluster.lose_primary();
    cluster.answer(&requests, 1, 100);
    assert_eq!(asked(&cluster.after(99)), []);
    assert_eq!(asked(&cluster.after(1)), [(3, false)]);
    assert_eq!(asked(&cluster.after(399)), [(3, false)]);
    assert_eq!(cluster.after(1), names(1, 2, 2));
    assert!(!cluster.controller.replacement().unwrap().is_covered);
}

/// WAL that the lost primary has sent before may still arrive.
#[test]
fn a_standby_that_receives_wal_answers_again_after_the_former_lease() {
    let mut cluster = Cluster::with_primary(2);
    cluster.lease_starts_ns = cluster.now_ns + 50 * MS;
    let requests = cluster.lose_primary();
    let receiving = |lsn| WalStatus { receiving: true, ..standby_at(lsn) };
    cluster.answer_with(&requests, 1, receiving(100));
    cluster.answer_with(&requests, 3, receiving(101));
    assert_eq!(cluster.after(49), []);
    let requests = cluster.after(1);
    assert_eq!(asked(&requests), [(1, false), (3, false)]);
    cluster.answer_with(&requests, 1, receiving(102));
    cluster.answer_with(&requests, 3, receiving(101));
    assert_eq!(cluster.after(0), names(1, 2, 2));
}

#[test]
fn a_primary_that_has_just_connected_again_may_still_answer() {
    let mut cluster = Cluster::with_primary(2);
    let requests = cluster.lose_primary();
    cluster.answer(&requests, 1, 100);
    cluster.answer(&requests, 3, 100);
    cluster.now_ns += 10 * MS;
    let connected_since_ns = Some(cluster.now_ns);
    cluster.nodes.insert(id(2), NodeStatus { connected_since_ns, ..NodeStatus::default() });
    assert_eq!(cluster.after(99), []);
    cluster.after(400);
    assert!(cluster.controller.replacement().is_none());
    assert_eq!(cluster.after(1), names(1, 2, 2));
}

/// After a power failure, no node knows how much WAL the lost primary had.
#[test]
fn a_standby_that_still_recovers_may_have_the_most_wal() {
    let recovering = WalStatus { position: WalPosition::default(), ..standby_at(0) };
    let lost = |is_reported: bool| {
        let mut cluster = Cluster::with_primary(2);
        if is_reported {
            let report = ServerReport { record_lsn: 200, ..cluster.nodes[&id(2)].report.unwrap() };
            cluster.step_with(Event::Reported { node: id(2), report }, |_| {});
        }
        let requests = cluster.lose_primary();
        cluster.answer(&requests, 1, 100);
        cluster.answer_with(&requests, 3, recovering.clone());
        cluster
    };
    assert_eq!(lost(true).after(0), names(1, 2, 2));

    let mut cluster = lost(false);
    let requests = cluster.after(100);
    assert_eq!(asked(&requests), [(1, false), (3, false)]);
    assert!(cluster.controller.no_primary().contains("node 3 recovers"));
    cluster.answer(&requests, 3, 300);
    assert!(cluster.after(0).contains(&names(3, 2, 2)[0]));

    let mut cluster = lost(false);
    assert!(!cluster.after(59_000).contains(&names(1, 2, 2)[0]));
    assert!(cluster.after(1000).contains(&names(1, 2, 2)[0]));
}

/// A primary that has lost only its worker still sends WAL.
#[test]
fn standbys_of_a_server_that_still_answers_pause_replication() {
    let lost = |limit| {
        let mut cluster = Cluster::with_primary(2);
        cluster.settings.failover_max_lag = limit;
        let report = ServerReport { record_lsn: 1101, ..cluster.nodes[&id(2)].report.unwrap() };
        cluster.step_with(Event::Reported { node: id(2), report }, |_| {});
        cluster.lose(2);
        cluster.after(0);
        cluster.probed(2, Ping::Accept);
        asked(&cluster.after(5000))
    };
    assert_eq!(lost(Some(1001)), [(1, true), (3, true)]);
    assert_eq!(lost(None), [(1, true), (3, true)]);
    // They need the WAL that is still sent.
    assert_eq!(lost(Some(1000)), [(1, false), (3, false)]);
}

/// Nodes 1 and 3 answer with these positions until node 3 has given up fetching the WAL of node 1.
/// Returns the last actions.
fn fetch_in_vain(cluster: &mut Cluster, mut actions: Vec<Action>, lsns: [u64; 2]) -> Vec<Action> {
    for _ in 0..25 {
        cluster.answer(&actions, 1, lsns[0]);
        cluster.answer(&actions, 3, lsns[1]);
        actions = cluster.after(100);
        if actions.iter().any(|action| matches!(action, Action::Propose(_))) {
            break;
        }
    }
    actions
}

#[test]
fn a_manual_failover_promotes_the_requested_server_if_it_lacks_little() {
    for (lsn, is_promoted) in [(1000, true), (999, false)] {
        let mut cluster = Cluster::with_primary(2);
        let requests = cluster.lose_primary();
        failover_to(&mut cluster, 3);
        let actions = fetch_in_vain(&mut cluster, requests, [2000, lsn]);
        assert_eq!(actions.contains(&names(3, 2, 2)[0]), is_promoted, "{actions:?}");
        let reason = cluster.controller.no_primary();
        assert_eq!(reason.contains("lacks 1001 bytes"), !is_promoted, "{reason}");
    }
}

/// Every acknowledged commit is on a majority, so the server with the most WAL has all of them.
#[test]
fn a_manual_failover_loses_no_synchronous_commit() {
    let mut cluster = Cluster::with_primary(2);
    cluster.apply(Command::SetSynchronous { synchronous: true });
    let requests = cluster.lose_primary();
    failover_to(&mut cluster, 3);
    assert!(!fetch_in_vain(&mut cluster, requests, [101, 100]).contains(&names(3, 2, 2)[0]));
    assert!(cluster.controller.no_primary().contains("promote node 1"));
}

#[test]
fn the_limit_of_lost_wal_does_not_count_for_a_removed_primary() {
    let mut cluster = Cluster::with_primary(2);
    let report = ServerReport { record_lsn: 9000, ..cluster.nodes[&id(2)].report.unwrap() };
    cluster.step_with(Event::Reported { node: id(2), report }, |_| {});
    cluster.apply(Command::Remove { node: id(2) });
    cluster.voters.remove(&id(2));
    cluster.lose(2);
    let requests = cluster.after(0);
    cluster.answer(&requests, 1, 100);
    cluster.answer(&requests, 3, 100);
    assert_eq!(cluster.after(0), names(1, 2, 2));
}

#[test]
fn the_reason_without_a_candidate_lists_each_member() {
    let mut cluster = Cluster::with_primary(2);
    let requests = cluster.lose_primary();
    cluster.answer_with(&requests, 1, WalStatus { system_identifier: 8, ..standby_at(100) });
    cluster.after(600);
    let reason = cluster.controller.no_primary();
    assert!(reason.contains("node 1: ") && reason.contains("node 2: not reached"), "{reason}");
    assert!(reason.contains("node 3: its server did not answer"), "{reason}");
}

/// An administrator starts the lost primary again, because the standbys lack too much.
#[test]
fn the_leader_waits_for_the_worker_of_a_primary_that_was_started_again() {
    let mut cluster = Cluster::with_primary(2);
    let report = ServerReport { record_lsn: 5000, ..cluster.nodes[&id(2)].report.unwrap() };
    cluster.step_with(Event::Reported { node: id(2), report }, |_| {});
    let requests = cluster.lose_primary();
    cluster.answer(&requests, 1, 100);
    cluster.answer(&requests, 3, 100);
    cluster.after(0);
    assert!(cluster.controller.no_primary().contains("lacks 4900 bytes"));
    assert!(cluster.after(250).contains(&Action::Probe(address(2))));
    cluster.probed(2, Ping::Accept);
    cluster.after(0);
    // The standbys receive the missing WAL before the worker of node 2 answers.
    let requests = cluster.after(100);
    assert_eq!(asked(&requests), []);
    assert!(cluster.controller.no_primary().contains("waiting for the worker"));
    assert_eq!(asked(&cluster.after(4899)), []);
    let requests = cluster.after(1);
    cluster.answer(&requests, 1, 5000);
    cluster.answer(&requests, 3, 5000);
    assert_eq!(cluster.after(0)[0], names(1, 2, 2)[0]);
}

/// Two of five servers may lack a commit that the other three have.
#[test]
fn the_answers_of_a_majority_are_needed_if_commits_wait_for_one() {
    for synchronous in [true, false] {
        let mut cluster = Cluster::with_primary(2);
        cluster.apply(Command::SetSynchronous { synchronous });
        for node in [4, 5] {
            cluster.voters.insert(id(node));
            cluster.nodes.insert(id(node), cluster.nodes[&id(3)]);
        }
        let requests = cluster.lose_primary();
        cluster.answer(&requests, 1, 100);
        cluster.answer(&requests, 3, 100);
        let requests = cluster.after(500);
        if synchronous {
            assert_eq!(asked(&requests), [(4, true), (5, true)]);
            assert!(cluster.controller.no_primary().contains("fewer than a majority"));
            cluster.answer(&requests, 4, 100);
            assert!(cluster.after(0).contains(&names(1, 2, 2)[0]));
        } else {
            assert_eq!(requests, names(1, 2, 2));
        }
        assert_eq!(cluster.controller.replacement().unwrap().is_covered, synchronous);
    }
}

#[test]
fn a_failover_logs_what_it_may_lose() {
    for synchronous in [true, false] {
        let mut cluster = Cluster::with_primary(2);
        cluster.apply(Command::SetSynchronous { synchronous });
        let report = ServerReport { record_lsn: 150, ..cluster.nodes[&id(2)].report.unwrap() };
        cluster.step_with(Event::Reported { node: id(2), report }, |_| {});
        let requests = cluster.lose_primary();
        cluster.answer(&requests, 1, 100);
        cluster.answer(&requests, 3, 100);
        let mut controller = std::mem::take(&mut cluster.controller);
        let logged = format!("{:?}", controller.step(&cluster.observed(), Event::Observed));
        assert!(logged.contains("node 1 has the most WAL"), "{logged}");
        assert_eq!(logged.contains("50 bytes of WAL that node 1 lacks"), !synchronous, "{logged}");
        assert!(!logged.contains("may be lost"), "{logged}");
    }
}

/// It may have confirmed commits that it can never replay.
#[test]
fn a_standby_that_has_replayed_beyond_the_end_of_its_timeline_does_not_count() {
    for (lsn, counts) in [(100, true), (101, false)] {
        let mut cluster = Cluster::with_primary(2);
        cluster.apply(Command::SetSynchronous { synchronous: true });
        let primary = Primary { node: id(2), epoch: 2, timeline: 2 };
        let fork = Switch { timeline: 1, ends: 100 };
        cluster.apply(Command::SetPrimary { primary });
        cluster.apply(Command::SetFork { timeline: 2, fork });
        let requests = cluster.lose_primary();
        let position = WalPosition { timeline: 2, lsn: 200, history: vec![fork] };
        cluster.answer_with(&requests, 1, WalStatus { position, ..standby_at(0) });
        cluster.answer(&requests, 3, lsn);
        let is_named = cluster.after(500).contains(&names(1, 3, 3)[0]);
        assert_eq!(is_named, counts, "{}", cluster.controller.no_primary());
    }
}
