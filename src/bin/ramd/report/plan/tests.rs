//! The plans for sample nodes, before their review.

use super::*;
use crate::observe::page::PageError;
use crate::report::samples::*;
use crate::report::successor::RETURN_LOSS;
use pgraft::cluster::PgRole;
use pgraft::shmem::NodeState;
use pgraft::shmem::{Presence, Standing};

type Situation = fn(&mut Page);
const TO_3: &str = "SELECT pgraft_transfer_leadership(3)";

fn switchover(leader: Option<&str>, candidate: Option<&str>) -> Change {
    let owned = |text: Option<&str>| text.map(|text| NodeName(text.to_owned()));
    Change::Switchover { leader: owned(leader), candidate: owned(candidate), at_unix_ms: None }
}

fn refused(change: &Change, status: &Status) -> (u16, &'static str) {
    let error = change.plan(status).unwrap_err();
    (error.status, error.reason)
}

#[test]
fn a_switchover_goes_to_the_given_or_the_most_advanced_standby() {
    for mut status in [primary(), standby()] {
        let plan = switchover(Some("node1"), Some("3")).plan(&status).unwrap();
        assert_eq!(plan.executor, Executor::LocalServer(TO_3.into()));
        page_of(&mut status).view.members[2].wal_lsn += 1;
        assert_eq!(switchover(None, None).plan(&status).unwrap().candidate, Some(3));
        page_of(&mut status).view.members[2].reachable = Some(false);
        assert_eq!(switchover(None, None).plan(&status).unwrap().candidate, Some(2));
    }
}

#[test]
fn a_delayed_standby_does_not_become_the_leader_of_a_standby_site() {
    let mut status = site_leader();
    let view = &mut page_of(&mut status).view;
    view.members[0].pg_role = Some(PgRole::Standby);
    view.standings = vec![Standing { id: 2, is_delayed: true, ..Standing::default() }];
    assert_eq!(refused(&switchover(None, Some("2")), &status), (412, "not_a_standby"));
    assert!(switchover(None, Some("3")).plan(&status).is_ok());
}

#[test]
fn a_switchover_without_a_candidate_is_refused_with_the_reasons() {
    let mut status = primary();
    page_of(&mut status).view.members[1..].iter_mut().for_each(|it| it.reachable = Some(false));
    let message = switchover(None, None).plan(&status).unwrap_err().message;
    assert!(message.ends_with("; node2 does not respond; node3 does not respond"), "{message}");
}

#[test]
fn failover_is_not_resumed_while_the_primary_is_in_recovery() {
    let mut status = primary();
    assert!(Change::Resume {}.plan(&status).is_ok());
    page_of(&mut status).view.members[0].pg_role = Some(PgRole::Standby);
    assert_eq!(refused(&Change::Resume {}, &status), (409, "in_recovery"));
    page_of(&mut status).view.members[0].reachable = Some(false);
    assert!(Change::Resume {}.plan(&status).is_ok());
}

#[test]
fn the_end_of_a_pause_destroys_the_wal_that_a_restored_primary_lacks() {
    let mut status = standby();
    let view = &mut page_of(&mut status).view;
    let presence = |(id, timeline)| Presence { id, timeline, ..Presence::default() };
    view.presences = [(1, 2), (2, 1), (3, 2)].map(presence).into();
    let reinit = Change::Server { command: Command::Reinit, node: "2".into() };
    let changes = [Change::Resume {}, Change::Pause { duration_ms: Some(Whole(1)) }, reinit];
    for (paused, expected) in
        [(false, None), (true, Some("the WAL of node2 that the primary lacks"))]
    {
        page_of(&mut status).view.paused = paused;
        for change in &changes {
            let plan = change.plan(&status).unwrap();
            assert_eq!(plan.destroys, Vec::from_iter(expected), "{change:?}");
        }
    }
}

#[test]
fn a_plan_that_destroys_something_is_another_plan() {
    let plan = switchover(None, None).plan(&primary()).unwrap();
    assert_eq!(plan.clone().destroying(Vec::new()), plan);
    let lossy = plan.clone().destroying(vec!["logical slot cdc".into()]);
    assert!(lossy.would().ends_with("to node2; WARNING: this destroys logical slot cdc"));
    assert_ne!(lossy.id(), plan.id());
}

#[test]
fn requests_with_wrong_assumptions_are_refused() {
    let status = primary();
    assert_eq!(refused(&switchover(Some("2"), None), &status), (412, "not_the_primary"));
    assert_eq!(refused(&switchover(None, Some("9")), &status), (412, "no_such_member"));
    assert_eq!(refused(&switchover(None, Some("node1")), &status), (412, "already_primary"));
    let failover = Change::Failover { candidate: Some(NodeName("node1".into())) };
    assert_eq!(refused(&failover, &status), (412, "already_done"));
    let to_2 = switchover(None, Some("2"));
    let (any, pause) = (switchover(None, None), Change::Pause { duration_ms: None });
    let hear_leader_only: Situation = |page| {
        let leader = &mut page.view.members[0];
        (leader.reachable, leader.proof) = (Some(false), Some(pgraft::security::Proof::Token));
    };
    let table: [(_, Situation, _); 9] = [
        (&to_2, |p| p.view.members[1].voter = false, (412, "not_a_voter")),
        (&to_2, |p| p.view.members[1].reachable = Some(false), (412, "not_a_standby")),
        (&to_2, |p| p.view.members[1].pg_role = Some(PgRole::Primary), (412, "not_a_standby")),
        (&to_2, |p| p.primary_id = 0, (409, "no_primary")),
        (&to_2, |p| p.view.has_quorum = false, (409, "no_quorum")),
        (&pause, |p| (p.view.has_quorum, p.view.reachable) = (false, 1), (409, "no_quorum")),
        (&pause, hear_leader_only, (503, "no_quorum")),
        (&pause, |p| set_state(p, NodeState::Joining), (409, "not_a_member")),
        (&any, |p| p.view.members.truncate(1), (409, "no_candidate")),
    ];
    for (change, situation, expected) in table {
        let mut status = primary();
        situation(page_of(&mut status));
        assert_eq!(refused(change, &status), expected, "{change:?}");
    }
    let mut follower = standby();
    page_of(&mut follower).view.members[2].reachable = Some(false);
    page_of(&mut follower).view.members[2].pg_role = None;
    assert!(switchover(None, Some("3")).plan(&follower).is_ok());
    assert_eq!(any.plan(&follower).unwrap().candidate, Some(2));
    let mut status = primary();
    status.page = Err(PageError::WorkerEnded);
    assert_eq!(refused(&to_2, &status), (503, "unknown"));
    for (state, able) in
        [(ServerState::Hung, false), (ServerState::Stopped, false), (ServerState::Unknown, true)]
    {
        let mut status = primary();
        change_snapshot(&mut status, |snapshot| {
            (snapshot.server.state, snapshot.server.info) = (state, None);
        });
        assert_eq!(to_2.plan(&status).is_ok(), able, "{state:?}");
    }
}

#[test]
fn a_lost_primary_can_be_replaced_while_failover_is_paused() {
    let mut status = standby();
    page_of(&mut status).view.members[0].reachable = Some(false);
    let change = Change::Failover { candidate: None };
    assert!(matches!(change.plan(&status).unwrap().executor, Executor::LeaderServer(_)));
    page_of(&mut status).view.paused = true;
    assert_eq!(change.plan(&status).unwrap().replaces, Some(1));
    let to_3 = Change::Failover { candidate: Some(NodeName("3".into())) };
    assert_eq!(to_3.plan(&status).unwrap().executor, Executor::LocalServer(TO_3.into()));
}

#[test]
fn only_the_local_server_is_controlled() {
    let server = |command, node: &str| Change::Server { command, node: node.into() };
    let restart = |node: &str| server(Command::Restart, node);
    assert!(restart("1").plan(&primary()).is_ok());
    assert!(restart("node1").plan(&primary()).is_ok());
    assert_eq!(refused(&restart("2"), &primary()), (409, "another_node"));
    assert_eq!(refused(&restart("7"), &primary()), (412, "no_such_member"));
    assert_eq!(refused(&server(Command::Start, "1"), &primary()), (409, "already_running"));
    let mut status = primary();
    change_snapshot(&mut status, |snapshot| snapshot.server.state = ServerState::Stopped);
    assert!(server(Command::Stop, "1").plan(&status).is_ok(), "ramd would start it again");
    change_snapshot(&mut status, |snapshot| snapshot.orders.stopped = true);
    assert_eq!(refused(&server(Command::Stop, "1"), &status), (409, "already_stopped"));
    assert!(server(Command::Start, "1").plan(&status).is_ok());
}

#[test]
fn a_failover_names_the_expected_loss() {
    let mut status = standby();
    page_of(&mut status).view.members[0].reachable = Some(false);
    let text = |status: &Status| {
        Change::Failover { candidate: Some(NodeName("3".into())) }.plan(status).unwrap().would()
    };
    assert!(text(&status).ends_with("the loss is unknown"));
    change_snapshot(&mut status, |snapshot| snapshot.primary_wal = (1, 0x500_0064));
    assert!(text(&status).ends_with("100 bytes of WAL are lost"), "{}", text(&status));
    page_of(&mut status).view.members[1].wal_lsn = 0x500_0060;
    assert!(text(&status).ends_with("fetch 96 of them from node2"), "{}", text(&status));
    change_snapshot(&mut status, |snapshot| snapshot.synchronous = true);
    assert!(text(&status).contains("refused if it cannot fetch"), "{}", text(&status));
    let delayed = Standing { id: 3, is_delayed: true, ..Standing::default() };
    page_of(&mut status).view.standings = vec![delayed];
    assert!(text(&status).contains("refused if node2 can be"), "{}", text(&status));
    // Node 3 has more WAL than the primary, but on a timeline that was given up.
    let view = &mut page_of(&mut status).view;
    view.standings = (1..=3).map(|id| Standing { id, ..Standing::default() }).collect();
    (view.members[2].wal_lsn, view.branch_lsns) = (0x600_0000, vec![0, 0, 0x500_0060]);
    let loss = "at least 4 bytes of WAL are lost; commits that an earlier failover";
    assert!(text(&status).contains(loss), "{}", text(&status));
    assert!(text(&status).contains("refused if node2 can be"), "{}", text(&status));
    page_of(&mut status).view.members[0].reachable = Some(true);
    let refusal = switchover(None, Some("3")).plan(&status).unwrap_err().message;
    assert!(refusal.ends_with("not in the primary's history"), "{refusal}");
}

#[test]
fn a_failover_to_a_former_primary_names_its_loss_and_the_stopped_standby() {
    let mut status = standby();
    let members = &mut page_of(&mut status).view.members;
    members[0].reachable = Some(false);
    (members[1].pg_role, members[1].wal_lsn) = (None, 0);
    members[2].pg_role = Some(PgRole::Primary);
    change_snapshot(&mut status, |snapshot| snapshot.server.state = ServerState::Stopped);
    for candidate in [None, Some(NodeName("3".into()))] {
        let text = Change::Failover { candidate }.plan(&status).unwrap().would();
        let end = format!("by node3; {RETURN_LOSS}; WARNING: node2 may have");
        assert!(text.contains(&end), "{text}");
    }
}

#[test]
fn a_switchover_can_be_planned_for_later() {
    let change = Change::Switchover {
        leader: None,
        candidate: Some(NodeName("3".into())),
        at_unix_ms: Some(Whole(0)),
    };
    let plan = change.plan(&primary()).unwrap();
    assert!(plan.would().ends_with("without data loss at 1970-01-01T00:00:00.000Z"));
    let Executor::Schedule(planned) = plan.executor else { panic!("{:?}", plan.executor) };
    assert_eq!(planned.leader, Some(1), "another primary at that time is not replaced");
}

#[test]
fn the_primary_is_removed_only_by_force() {
    let remove = |force| Change::RemoveNode { node: NodeName("1".into()), force };
    assert_eq!(remove(false).plan(&primary()).unwrap_err().message, "node1 is the primary");
    assert!(remove(true).plan(&primary()).unwrap().would().ends_with("it is the primary"));
}

#[test]
fn a_standby_of_a_lost_primary_is_removed_only_by_force() {
    let remove = |force| Change::RemoveNode { node: NodeName("3".into()), force };
    let mut status = standby();
    assert!(remove(false).plan(&status).is_ok());
    page_of(&mut status).view.members[0].reachable = Some(false);
    assert!(remove(false).plan(&status).unwrap_err().message.contains("the last commits"));
    assert!(remove(true).plan(&status).unwrap().would().contains("WARNING: it may be the only"));
    // Commits wait for another standby.
    change_snapshot(&mut status, |snapshot| snapshot.synchronous = true);
    page_of(&mut status).view.standings = vec![Standing { id: 3, ..Standing::default() }];
    assert!(remove(false).plan(&status).is_ok());
}

#[test]
fn a_confirmed_plan_is_refused_once_it_would_do_something_else() {
    let stop = Change::Server { command: Command::Stop, node: "2".into() };
    let remove = Change::RemoveNode { node: NodeName("2".into()), force: true };
    let table: [(_, Situation); 4] = [
        (switchover(None, None), |page| page.view.members[2].wal_lsn += 1),
        (Change::Failover { candidate: None }, |page| page.view.members[0].pg_role = None),
        (stop, |page| page.primary_id = 2),
        (remove, |page| page.primary_id = 2),
    ];
    for (change, meanwhile) in table {
        let mut status = standby();
        let confirmed = change.plan(&status).unwrap().id();
        let check =
            |status: &Status| change.plan(status).unwrap().check_confirmed(Some(&confirmed));
        page_of(&mut status).view.members.iter_mut().for_each(|member| member.wal_lsn += 8);
        assert_eq!(check(&status), Ok(()), "{change:?}");
        meanwhile(page_of(&mut status));
        assert_eq!(check(&status).unwrap_err().reason, "plan_changed", "{change:?}");
    }
}

#[test]
fn a_confirmed_promotion_stays_valid_while_the_site_replays() {
    let plan = Change::PromoteSite { force: true }.plan(&standby()).unwrap();
    let id = |text: &str| Plan { text: text.to_owned(), ..plan.clone() }.id();
    let confirmed = id("its WAL after 0/958B30 is lost");
    assert_eq!(confirmed, id("its WAL after 0/1A00000 is lost"));
    assert_ne!(confirmed, id("its WAL after 0/958B30 is lost; WARNING: node 2 has more"));
}
