//! Switchovers from node 1, which serves.

use super::*;

#[test]
fn a_switchover_names_the_next_primary_once_it_has_all_wal() {
    let mut cluster = Cluster::with_primary(1);
    cluster.after(0);
    let started = cluster.switch_over(2);
    assert!(matches!(started, Started::Operation(Operation::Switchover { .. })), "{started:?}");
    // Commits go on while the other standby pauses replication.
    let pause = cluster.after(0);
    assert_eq!((asked(&pause), cluster.controller.holds_commits()), (vec![(3, true)], false));
    cluster.answer(&pause, 3, 120);
    assert_eq!((cluster.after(0), cluster.controller.holds_commits()), (vec![], true));
    end_commits(&mut cluster, 110);
    let requests = cluster.after(10);
    cluster.answer(&requests, 2, 119);
    let requests = cluster.after(10);
    assert_eq!(asked(&requests), [(2, false)], "node 3 has more WAL than node 2");
    cluster.answer(&requests, 2, 120);
    assert_eq!(cluster.after(10), names(2, 2, 2));
    assert_eq!(cluster.controller.successor(), Some(id(2)));
    cluster.apply(Command::SetPrimary { primary: Primary { node: id(2), epoch: 2, timeline: 2 } });
    assert_eq!(cluster.after(0), [Action::TransferLeadership(id(2))]);
}

/// Commits in progress may still write WAL.
fn end_commits(cluster: &mut Cluster, lsn: u64) {
    let in_progress = |now: &mut Observed<'_>| now.commits_in_progress = 1;
    assert_eq!(cluster.step_with(Event::Observed, in_progress), []);
    let open = |now: &mut Observed<'_>| now.fence_is_open = true;
    assert_eq!(cluster.step_with(Event::Observed, open), []);
    let flush = cluster.after(0);
    cluster.flush(&flush, lsn);
}

#[test]
fn standbys_for_which_commits_wait_pause_after_the_last_commit() {
    let mut cluster = Cluster::with_primary(1);
    cluster.apply(Command::SetSynchronous { synchronous: true });
    cluster.settings.synchronous = true;
    cluster.voters = (1..=5).map(id).collect();
    cluster.after(0);
    cluster.switch_over(2);
    assert_eq!((cluster.after(0), cluster.controller.holds_commits()), (vec![], true));
    end_commits(&mut cluster, 110);
    let requests = cluster.after(50);
    assert_eq!(asked(&requests), [(2, false), (3, true)]);
    cluster.answer(&requests, 2, 110);
    assert!(!cluster.after(0).contains(&names(2, 2, 2)[0]), "node 3 may have more WAL");
    cluster.answer(&requests, 3, 110);
    assert!(cluster.after(0).contains(&names(2, 2, 2)[0]));
}

#[test]
fn a_switchover_to_a_lost_node_is_cancelled() {
    let mut cluster = Cluster::with_primary(1);
    cluster.after(0);
    cluster.switch_over(2);
    cluster.lose(2);
    cluster.after(0);
    assert!(!cluster.controller.is_switching_over());
}

/// It may receive WAL before it has answered this leader.
#[test]
fn a_switchover_pauses_a_standby_that_has_just_started() {
    let mut cluster = Cluster::with_primary(1);
    cluster.after(0);
    cluster.nodes.get_mut(&id(3)).unwrap().alive = false;
    cluster.switch_over(2);
    assert_eq!(asked(&cluster.after(0)), [(3, true)]);
}

/// The node was restarted. Its last answer is too old, and the next heartbeat is due later.
#[test]
fn a_switchover_to_a_node_that_has_just_connected_continues() {
    let mut cluster = Cluster::with_primary(1);
    cluster.now_ns = 5000 * MS;
    cluster.switch_over(2);
    let target = cluster.nodes.get_mut(&id(2)).unwrap();
    (target.alive, target.connected_since_ns) = (false, Some(4900 * MS));
    cluster.after(0);
    assert!(cluster.controller.is_switching_over());
    cluster.after(1000);
    assert!(!cluster.controller.is_switching_over());
}

#[test]
fn a_cancelled_switchover_lets_the_paused_standbys_resume() {
    let mut cluster = Cluster::with_primary(1);
    cluster.after(0);
    cluster.switch_over(2);
    assert_eq!(asked(&cluster.after(0)), [(3, true)]);
    cluster.after(10_000);
    assert!(!cluster.controller.is_switching_over());
    // A new epoch of the same primary ends the pause.
    assert_eq!(cluster.after(0), names(1, 2, 1));
}

/// A switchover to node 2 whose commits have ended at `lsn`.
fn after_last_commit(lsn: u64) -> Cluster {
    let mut cluster = Cluster::with_primary(1);
    cluster.after(0);
    cluster.switch_over(2);
    let pause = cluster.after(0);
    cluster.answer(&pause, 3, 100);
    cluster.after(0);
    end_commits(&mut cluster, lsn);
    cluster
}

#[test]
fn the_next_primary_is_asked_every_five_milliseconds() {
    let mut cluster = after_last_commit(110);
    assert_eq!(asked(&cluster.after(0)), [(2, false)]);
    assert_eq!(cluster.after(4), []);
    assert_eq!(asked(&cluster.after(1)), [(2, false)]);
}

#[test]
fn only_answers_of_a_standby_that_follows_the_primary_count() {
    let elsewhere = WalPosition { timeline: 2, lsn: 200, history: Vec::new() };
    for status in [
        WalStatus { pg_role: None, ..standby_at(200) },
        WalStatus { position: elsewhere, ..standby_at(200) },
        WalStatus { blocker: "recovery is paused".to_owned(), ..standby_at(200) },
        standby_at(109),
    ] {
        let mut cluster = after_last_commit(110);
        let requests = cluster.after(0);
        cluster.answer_with(&requests, 2, status.clone());
        assert_eq!(asked(&cluster.after(5)), [(2, false)], "{status:?}");
        cluster.answer(&requests, 2, 110);
        assert_eq!(cluster.after(0), names(2, 2, 2));
    }
}

#[test]
fn a_refused_proposal_of_the_next_primary_is_repeated() {
    let mut cluster = after_last_commit(110);
    let requests = cluster.after(0);
    cluster.answer(&requests, 2, 110);
    assert_eq!(cluster.after(0), names(2, 2, 2));
    cluster.step_with(Event::ProposalRefused, |_| {});
    assert_eq!(cluster.after(0), names(2, 2, 2));
    // It was applied and has changed nothing: node 2 was removed before.
    cluster.after(0);
    assert!(!cluster.controller.is_switching_over());
}

#[test]
fn a_standby_that_does_not_pause_delays_a_switchover_by_a_second() {
    let mut cluster = Cluster::with_primary(1);
    cluster.after(0);
    cluster.switch_over(2);
    assert_eq!(asked(&cluster.after(0)), [(3, true)]);
    assert_eq!(cluster.after(39), []);
    assert_eq!(asked(&cluster.after(1)), [(3, true)]);
    assert_eq!(asked(&cluster.after(959)), [(3, true)]);
    assert!(!cluster.controller.holds_commits());
    cluster.after(1);
    assert!(cluster.controller.holds_commits());
}

#[test]
fn no_client_waits_for_a_next_primary_that_receives_no_wal() {
    let mut cluster = Cluster::with_primary(1);
    cluster.settings.drain_ms = 1000;
    let Started::Operation(operation) = cluster.start_transfer(2) else { panic!("not started") };
    let flush = cluster.after(0);
    cluster.flush(&flush, 110);
    for _ in 0..39 {
        let requests = cluster.after(100);
        assert_eq!(asked(&requests), [(2, false)]);
        assert_eq!(cluster.controller.clients(), (Admission::Open, 0));
        assert!(!cluster.controller.holds_commits());
        cluster.answer(&requests, 2, 100);
    }
    cluster.after(100);
    let reason = "node 2 did not receive all WAL in time".to_owned();
    let outcome = cluster.controller.outcome(&cluster.observed(), operation);
    assert_eq!(outcome, Outcome::Failed { to: id(2), reason });
}

#[test]
fn a_flush_from_before_the_last_commit_does_not_count() {
    let mut cluster = Cluster::with_primary(1);
    cluster.start_transfer(2);
    let early = cluster.after(0);
    cluster.after(4000);
    cluster.switch_over(2);
    let pause = cluster.after(0);
    cluster.answer(&pause, 3, 100);
    cluster.after(0);
    let last = cluster.after(0);
    cluster.flush(&early, 100);
    assert_eq!(cluster.after(10), []);
    cluster.flush(&last, 110);
    assert_eq!(asked(&cluster.after(0)), [(2, false)]);
}

#[test]
fn commits_go_on_more_slowly_until_the_next_primary_has_replayed() {
    use crate::cluster::Backlog;
    const SPEED: u64 = 10_000_000;
    // How the backlog of 10 s changes in each 100 ms, and the reason for the cancellation.
    for (change_ms, reason) in [(-500, ""), (-50, "2 is catching up"), (10, "2 does not catch up")]
    {
        let mut cluster = Cluster::with_primary(1);
        cluster.start_transfer(2);
        let mut backlog = Backlog { ms: 10_000, speed: SPEED };
        loop {
            let actions = cluster.after(100);
            if !matches!(actions[..], [Action::FlushWal(_)]) {
                assert_eq!(asked(&actions) == [(3, true)], reason.is_empty(), "{actions:?}");
                break;
            }
            cluster.flush(&actions, 100);
            let requests = cluster.after(0);
            backlog.ms = backlog.ms.saturating_add_signed(change_ms);
            cluster.answer_with(&requests, 2, WalStatus { backlog, ..standby_at(100) });
            assert!(!cluster.controller.holds_commits());
            let brake = cluster.controller.pace(&cluster.observed()).brake;
            assert!(brake == SPEED / 2 || backlog.ms.abs_diff(10_000) <= 500);
        }
        assert!(cluster.controller.cancellation.contains(reason));
        assert_eq!(backlog.ms == 0, reason.is_empty());
    }
}

#[test]
fn no_client_is_held_for_a_standby_whose_replay_hangs() {
    use crate::cluster::Backlog;
    for backlog in [Backlog::default(), Backlog { ms: 5000, speed: 1 << 20 }] {
        let mut cluster = Cluster::with_primary(1);
        cluster.start_transfer(2);
        while let actions @ [Action::FlushWal(_)] = &cluster.after(100)[..] {
            cluster.flush(actions, 100);
            let requests = cluster.after(0);
            let status = WalStatus { unreplayed_bytes: 50, backlog, ..standby_at(100) };
            cluster.answer_with(&requests, 2, status);
            assert!(!cluster.controller.holds_commits());
        }
        assert!(cluster.controller.cancellation.contains("node 2 replays no WAL"));
    }
}

#[test]
fn there_is_no_estimate_of_a_failover_after_which_commits_would_lack_standbys() {
    let mut cluster = Cluster::with_primary(1);
    for is_delayed in [false, true] {
        cluster.nodes.get_mut(&id(3)).unwrap().report.as_mut().unwrap().is_delayed = is_delayed;
        let goal = Some(crate::cluster::Rule::majority(&cluster.state.members, id(1)));
        let pace = cluster.controller.pace(&Observed { goal, ..cluster.observed() });
        assert_eq!(pace.failover_ms == 0, is_delayed);
    }
}

#[test]
fn a_switchover_waits_until_the_copies_of_slots_have_the_positions_of_its_beginning() {
    use crate::cluster::SlotReport;
    let set = |cluster: &mut Cluster, node: u32, progress: u64| {
        let report = cluster.nodes.get_mut(&id(node)).unwrap().report.as_mut().unwrap();
        report.slots = SlotReport { ready: 1, can_synchronize: true, progress, ..report.slots };
        report.receiving = node != 1;
    };
    for (copied, waits) in [(199, true), (200, false)] {
        let mut cluster = Cluster::with_primary(1);
        cluster.after(0);
        set(&mut cluster, 1, 100);
        set(&mut cluster, 2, 100);
        cluster.start_transfer(2);
        assert_eq!(cluster.after(0), [Action::RefreshReport]);
        set(&mut cluster, 1, 200);
        assert_eq!(cluster.after(100), []);
        set(&mut cluster, 1, 300);
        set(&mut cluster, 2, copied);
        assert_eq!(cluster.after(4000).is_empty(), waits);
        assert!(!cluster.controller.holds_commits());
        assert!(!waits || matches!(cluster.after(1000)[..], [.., Action::FlushWal(_)]));
    }
}

#[test]
fn a_switchover_waits_for_the_copy_of_a_slot_that_is_reported_after_its_beginning() {
    let set = |cluster: &mut Cluster, node: u32, physical: u32| {
        let slots = &mut cluster.nodes.get_mut(&id(node)).unwrap().report.as_mut().unwrap().slots;
        (slots.physical, slots.is_copying) = (physical, node != 1);
    };
    for (copied, continues) in [(0, false), (7, true)] {
        let mut cluster = Cluster::with_primary(1);
        cluster.after(0);
        cluster.start_transfer(2);
        assert!(matches!(cluster.after(0)[..], [.., Action::FlushWal(_)]));
        set(&mut cluster, 1, 7);
        set(&mut cluster, 2, 0);
        assert_eq!(cluster.after(4000), []);
        assert!(cluster.controller.is_switching_over() && !cluster.controller.holds_commits());
        set(&mut cluster, 2, copied);
        cluster.after(1000);
        assert_eq!(cluster.controller.is_switching_over(), continues);
    }
}
