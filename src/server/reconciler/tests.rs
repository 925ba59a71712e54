//! Plans of the reconciler for given desired states and servers.

use std::collections::BTreeSet;

use super::*;
use crate::cluster::{Address, PgRole, Switch, WalPosition};
use crate::raft::NodeId;
use crate::server::{SynchronousStandbys, standby_name};

const MS: u64 = 1_000_000;
const OLD: &str = "host=db1 port=5432 application_name=pgraft_2 user=replicator \
                   require_auth='!password' sslmode=require";
const NEW: &str = "host=db3 port=5432 application_name=pgraft_2 user=replicator \
                   require_auth='!password' sslmode=require";

pub(super) fn node(id: i64) -> NodeId {
    NodeId::new(id).unwrap()
}

/// Node 2's standby of node 1, whose settings are as pgraft leaves them.
pub(super) fn standby() -> Server {
    Server {
        now_ns: 1_000_000 * MS,
        node: node(2),
        system_identifier: 7,
        role: Some(PgRole::Standby),
        receiver: WalReceiver {
            connecting_pid: None,
            is_running: true,
            connected_pid: Some(50),
            streaming_pid: Some(50),
            mark: 0,
        },
        lsn: 900,
        timeline: 3,
        history: Some(Vec::new()),
        record_lsn: 900,
        recovery: Recovery {
            is_standby: true,
            has_reached_end_of_wal: true,
            is_consistent: true,
            replayed_timeline: 3,
            ..Recovery::default()
        },
        synchronous: SynchronousReplication { may_change: true, ..Default::default() },
        settings: Settings {
            primary_conninfo: OLD.to_owned(),
            primary_slot_name: "pgraft_2".to_owned(),
            ..Settings::default()
        },
        saved: SavedSettings::default(),
        is_being_replaced: false,
        other_generation: 0,
        shared: Default::default(),
        slots: Vec::new(),
        wal_space: WalSpace::default(),
        archives_wal: true,
        logical: Logical::default(),
        is_fenced: false,
        refuses_clients: false,
        configuration_error: String::new(),
        admin_worker: AdminWorker::Idle,
    }
}

pub(super) fn primary() -> Server {
    let settings = Settings::default();
    let (receiver, recovery) = (WalReceiver::default(), Recovery::default());
    Server { role: Some(PgRole::Primary), receiver, recovery, settings, ..standby() }
}

fn desired(role: DesiredRole) -> DesiredState {
    DesiredState { epoch: 5, role, delay_ms: Some(0), ..DesiredState::default() }
}

pub(super) fn follow(host: &str, timeline: u32) -> DesiredState {
    let address = Address::new(host, 5432).unwrap();
    desired(DesiredRole::Standby { primary: node(1), address, timeline, is_synchronous: false })
}

fn reconciler(desired: DesiredState) -> Reconciler {
    let mut reconciler = Reconciler::default();
    reconciler.set_desired_state(desired);
    reconciler
}

fn commands(plan: &Plan) -> Vec<AdminCommand> {
    let commands = plan.actions.iter().filter_map(|action| match action {
        Action::RunCommands(commands) => Some(commands.clone()),
        _ => None,
    });
    commands.flatten().collect()
}

fn blocker(plan: &Plan) -> Option<&Blocker> {
    plan.actions.iter().find_map(|action| match action {
        Action::ReportBlocker(blocker) => Some(blocker),
        _ => None,
    })
}

fn wal_status(plan: &Plan) -> Option<&WalStatus> {
    plan.actions.iter().find_map(|action| match action {
        Action::SendWalStatus(_, status) => Some(&**status),
        _ => None,
    })
}

fn set(name: &str, value: &str) -> AdminCommand {
    AdminCommand::Set { name: name.to_owned(), value: value.to_owned() }
}

#[test]
fn a_standby_that_follows_the_primary_needs_no_commands() {
    let mut reconciler = reconciler(follow("db1", 3));
    let plan = reconciler.plan(&standby());
    assert!(commands(&plan).is_empty() && blocker(&plan).is_none(), "{plan:?}");
}

#[test]
fn a_standby_that_is_being_replaced_pauses_replication_only_if_it_is_synchronous() {
    let (server, mut state) = (Server { is_being_replaced: true, ..standby() }, follow("db1", 3));
    assert_eq!(commands(&reconciler(state.clone()).plan(&server)), []);
    if let DesiredRole::Standby { is_synchronous, .. } = &mut state.role {
        *is_synchronous = true;
    }
    assert!(commands(&reconciler(state).plan(&server)).contains(&set("primary_conninfo", "")));
}

#[test]
fn a_site_leader_cancels_conflicting_queries_only_while_it_does_not_stream() {
    let servers = vec![Address::new("east1", 5432).unwrap()];
    let state = desired(DesiredRole::SiteLeader { servers, needs_primary: true });
    for streaming_pid in [None, Some(50)] {
        let mut server = standby();
        server.receiver.streaming_pid = streaming_pid;
        let actions = reconciler(state.clone()).plan(&server).actions;
        assert_eq!(actions.contains(&Action::CancelConflictingQueries), streaming_pid.is_none());
    }
}

const CLOSE_ARCHIVE: Action = Action::SaveSetting(SavedSetting::ClosedArchive, String::new());

#[test]
fn a_new_primary_changes_the_connection_and_disables_the_archive() {
    let mut server = standby();
    server.settings.restore_command = "cp a b".to_owned();
    let mut reconciler = reconciler(follow("db3", 4));
    let plan = reconciler.plan(&server);
    assert_eq!(commands(&plan), [set("primary_conninfo", NEW), AdminCommand::Reload]);
    assert!(plan.actions.contains(&CLOSE_ARCHIVE));

    // It is enabled again once the standby replays the timeline of the new primary.
    let open = Action::ForgetSetting(SavedSetting::ClosedArchive);
    server.settings.primary_conninfo = NEW.to_owned();
    server.saved.closed_archive = Some(String::new());
    server.admin_worker = AdminWorker::Finished(Ok(()));
    assert!(!reconciler.plan(&server).actions.contains(&open));
    server.admin_worker = AdminWorker::Idle;
    server.recovery.replayed_timeline = 4;
    assert!(reconciler.plan(&server).actions.contains(&open));
}

/// The startup process does not end it while it waits for conflicting queries.
#[test]
fn the_wal_receiver_of_the_former_primary_is_ended() {
    let mut server = standby();
    let mut reconciler = reconciler(follow("db3", 4));
    let end = Action::EndWalReceiver(50);
    assert!(!reconciler.plan(&server).actions.contains(&end), "it would start again");
    server.settings.primary_conninfo = NEW.to_owned();
    server.admin_worker = AdminWorker::Finished(Ok(()));
    assert!(reconciler.plan(&server).actions.contains(&end));
    server.admin_worker = AdminWorker::Idle;
    assert!(!reconciler.plan(&server).actions.contains(&end));
}

/// PostgreSQL does not end an idle WAL receiver when `primary_conninfo` changes.
#[test]
fn an_idle_wal_receiver_is_ended_for_a_pause() {
    let mut server = standby();
    server.receiver.streaming_pid = None;
    let mut reconciler = reconciler(desired(DesiredRole::PausedStandby));
    reconciler.plan(&server);
    server.settings.primary_conninfo.clear();
    server.admin_worker = AdminWorker::Finished(Ok(()));
    assert!(reconciler.plan(&server).actions.contains(&Action::EndWalReceiver(50)));
}

#[test]
fn a_pause_is_confirmed_only_when_no_wal_can_arrive() {
    let mut server = standby();
    let mut reconciler = reconciler(desired(DesiredRole::PausedStandby));
    let request = WalStatusRequest { pause_replication: true, ..WalStatusRequest::default() };
    reconciler.request_wal_status(request);

    let plan = reconciler.plan(&server);
    let pause = [set("primary_conninfo", ""), AdminCommand::Reload, AdminCommand::AwaitReload];
    assert_eq!(commands(&plan), pause);
    let parameters = OLD[OLD.find("user=").unwrap()..].to_owned();
    let saved = Action::SaveSetting(SavedSetting::PrimaryConninfo, parameters);
    assert!(plan.actions.contains(&saved) && wal_status(&plan).is_none());

    // The setting is in force, but the startup process may still use the former one.
    server.settings.primary_conninfo.clear();
    server.admin_worker = AdminWorker::Running;
    server.receiver = WalReceiver::default();
    assert_eq!(wal_status(&reconciler.plan(&server)), None);
    // The startup process has applied it, but the receiver still runs.
    server.admin_worker = AdminWorker::Finished(Ok(()));
    server.receiver.is_running = true;
    assert_eq!(wal_status(&reconciler.plan(&server)), None);
    server.admin_worker = AdminWorker::Idle;
    server.receiver.is_running = false;
    let plan = reconciler.plan(&server);
    assert!(wal_status(&plan).is_some_and(|status| status.replication_paused));
    assert_eq!(wal_status(&reconciler.plan(&server)), None, "one answer is enough");
}

#[test]
fn a_second_without_a_receiver_proves_a_pause_that_is_not_confirmed() {
    let mut server = standby();
    server.settings.primary_conninfo.clear();
    server.receiver = WalReceiver::default();
    let mut reconciler = reconciler(desired(DesiredRole::PausedStandby));
    reconciler.request_wal_status(WalStatusRequest {
        pause_replication: true,
        ..WalStatusRequest::default()
    });
    assert_eq!(commands(&reconciler.plan(&server)), [AdminCommand::AwaitReload]);
    server.admin_worker = AdminWorker::Finished(Err("no answer".to_owned()));
    server.now_ns += 400 * MS;
    let plan = reconciler.plan(&server);
    let status = wal_status(&plan).expect("the leader learns the reason");
    assert!(!status.replication_paused && status.blocker.ends_with("no answer"), "{status:?}");
    server.admin_worker = AdminWorker::Running;
    // Time in which all processes were stopped proves nothing.
    server.now_ns += 60_000 * MS;
    for _ in 0..6 {
        assert_eq!(wal_status(&reconciler.plan(&server)), None);
        server.now_ns += 100 * MS;
    }
    assert!(wal_status(&reconciler.plan(&server)).is_some_and(|status| status.replication_paused));
}

#[test]
fn a_standby_is_promoted_once_it_can_be() {
    let mut server = standby();
    server.recovery.has_target = true;
    let mut reconciler = reconciler(desired(DesiredRole::Primary { timeline: 6 }));
    let promote = Action::Promote { timeline: 6 };
    let plan = reconciler.plan(&server);
    assert!(blocker(&plan).is_some_and(|blocker| blocker.is_final), "{plan:?}");
    assert!(!plan.actions.contains(&promote));
    server.recovery.has_target = false;
    assert!(reconciler.plan(&server).actions.contains(&promote));
    let plan = reconciler.plan(&server);
    assert!(!plan.actions.contains(&promote), "one request at a time");
    assert!(plan.actions.contains(&Action::WakeStartupProcess), "the request may be missed");
    server.now_ns += 250 * MS;
    assert!(reconciler.plan(&server).actions.contains(&promote), "a lost request is repeated");
    reconciler.plan_ended(Err("disk full".to_owned()));
    let plan = reconciler.plan(&server);
    assert_eq!(blocker(&plan).map(|blocker| blocker.text.as_str()), Some("disk full"));
    assert!(plan.actions.contains(&promote), "a failed request is repeated at once");

    // The first segment of the new timeline is archived after all else.
    let server = primary();
    let plan = reconciler.plan(&server);
    assert!(plan.actions.contains(&Action::CompleteHistory { archive: true }), "{plan:?}");
    assert_eq!(commands(&plan), [AdminCommand::SwitchWal]);
}

#[test]
fn only_the_successor_in_a_switchover_is_known_to_have_all_wal() {
    let has_all_wal = |requests: &[(u64, bool)], between: Option<DesiredRole>| {
        let mut reconciler = Reconciler::default();
        for &(epoch, hurries) in requests {
            let (term, pause_replication) = (crate::raft::Term(1), false);
            let request = WalStatusRequest {
                term,
                round: 1,
                epoch,
                pause_replication,
                source: None,
                hurries,
            };
            reconciler.request_wal_status(request);
        }
        between.into_iter().for_each(|role| reconciler.set_desired_state(desired(role)));
        assert_eq!(reconciler.awaited_promotion(), None);
        reconciler.set_desired_state(desired(DesiredRole::Primary { timeline: 6 }));
        reconciler.awaited_promotion().expect("a promotion").has_all_wal
    };
    assert!(has_all_wal(&[(4, true)], None));
    assert!(!has_all_wal(&[(4, true), (4, false)], None), "a failover has followed");
    assert!(!has_all_wal(&[(3, true)], None), "an earlier switchover");
    let leads_site = DesiredRole::SiteLeader { servers: Vec::new(), needs_primary: true };
    assert!(!has_all_wal(&[(4, true)], Some(leads_site)), "the promotion of a site");
}

#[test]
fn a_standby_cannot_begin_a_timeline_below_its_own() {
    let mut reconciler = reconciler(desired(DesiredRole::Primary { timeline: 3 }));
    let plan = reconciler.plan(&standby());
    assert!(blocker(&plan).is_some_and(|blocker| blocker.text.contains("timeline 3")));
}

#[test]
fn a_deposed_primary_only_keeps_the_wal_for_its_rewind() {
    let mut desired = follow("db1", 4);
    let standbys = BTreeSet::from([node(1), node(3)]);
    desired.slots = standbys.clone();
    desired.synchronous_standbys =
        Some(SynchronousStandbys { loss_ms: 0, needed: 1, standbys, version: 1 });
    let plan = reconciler(desired).plan(&primary());
    assert_eq!(commands(&plan), [AdminCommand::KeepWal { name: standby_name(primary().node) }]);
    assert!(blocker(&plan).is_some_and(|blocker| blocker.text.contains("pg_rewind")));
}

#[test]
fn a_former_primary_ends_its_consumers_even_before_it_has_another_role() {
    for (branch_lsn, expected) in [(Some(7), true), (None, false)] {
        let branch_lsns = branch_lsn.iter().map(|lsn| (primary().timeline, *lsn)).collect();
        let desired = DesiredState { branch_lsns, ..desired(DesiredRole::Unchanged) };
        let plan = reconciler(desired).plan(&primary());
        assert_eq!(plan.actions.contains(&Action::EndConsumers { branch_lsn }), expected);
    }
}

/// A primary whose commits wait for one of two standbys.
fn waiting_for_one() -> DesiredState {
    let standbys = BTreeSet::from([node(1), node(3)]);
    let synchronous_standbys =
        Some(SynchronousStandbys { loss_ms: 0, needed: 1, standbys, version: 8 });
    DesiredState { synchronous_standbys, ..desired(DesiredRole::Unchanged) }
}

#[test]
fn synchronous_names_are_confirmed_once_standbys_have_all_earlier_commits() {
    let mut reconciler = reconciler(waiting_for_one());
    let mut server = primary();
    let names = "ANY 1 (pgraft_1, pgraft_3)";
    let plan = reconciler.plan(&server);
    assert_eq!(commands(&plan), [set(SYNCHRONOUS_STANDBY_NAMES, names), AdminCommand::Reload]);
    server.settings.synchronous_standby_names = names.to_owned();
    server.admin_worker = AdminWorker::Finished(Ok(()));
    reconciler.plan(&server);
    assert_eq!(reconciler.report(&server).names_in_force, 0, "backends have not applied it");
    server.admin_worker = AdminWorker::Idle;
    server.synchronous.is_active = true;
    server.synchronous.flushed = vec![server.lsn - 1];
    reconciler.plan(&server);
    server.now_ns += 100 * MS;
    reconciler.plan(&server);
    let report = reconciler.report(&server);
    assert_eq!((report.names_in_force, report.names_confirmed), (8, 0));
    server.synchronous.flushed = vec![server.lsn];
    reconciler.plan(&server);
    assert_eq!(reconciler.report(&server).names_confirmed, 8);
}

#[test]
fn names_that_replace_others_are_in_force_when_all_wal_senders_have_them() {
    let mut reconciler = reconciler(waiting_for_one());
    let mut server = primary();
    server.synchronous.is_active = true;
    for (names, ms, version) in [("4", 0, 0), ("3", 1000, 0), ("3", 100, 8)] {
        server.settings.synchronous_standby_names = format!("ANY 1 (pgraft_1, pgraft_{names})");
        server.now_ns += ms * MS;
        reconciler.plan(&server);
        assert_eq!(reconciler.report(&server).names_in_force, version);
    }
}

#[test]
fn names_of_the_operator_stay_while_commits_wait_for_no_members() {
    let mut state = desired(DesiredRole::Unchanged);
    state.synchronous_standbys =
        Some(SynchronousStandbys { loss_ms: 0, needed: 0, standbys: BTreeSet::new(), version: 1 });
    let mut server = primary();
    server.synchronous.is_active = true;
    for (names, source) in [
        ("ANY 1 (pgraft_2, pgraft_3)", Source::ConfigurationFile),
        ("reporting", Source::AlterSystem),
        ("FIRST 1 (pgraft_2, pgraft_3)", Source::AlterSystem),
        ("ANY 1 (pgraft_2, barman)", Source::AlterSystem),
    ] {
        server.settings.synchronous_standby_names = names.to_owned();
        server.settings.synchronous_standby_names_source = source;
        let mut staying = reconciler(state.clone());
        assert!(commands(&staying.plan(&server)).is_empty(), "{names}");
        assert_eq!(staying.report(&server).names_in_force, 1, "the fence may open");
    }
    server.settings.synchronous_standby_names = "ANY 1 (pgraft_2)".to_owned();
    let expected =
        [AdminCommand::HideStandbyNames, set(SYNCHRONOUS_STANDBY_NAMES, ""), AdminCommand::Reload];
    assert_eq!(commands(&reconciler(state.clone()).plan(&server)), expected);
    server.settings.synchronous_standby_names_source = Source::Other;
    assert_eq!(commands(&reconciler(state).plan(&server)), expected[1..]);
}

#[test]
fn commands_without_effect_are_repeated_after_a_pause() {
    let mut state = desired(DesiredRole::Unchanged);
    state.slots = BTreeSet::from([node(1)]);
    let mut reconciler = reconciler(state);
    let mut server = primary();
    let create = AdminCommand::CreateSlot { name: "pgraft_1".to_owned(), reserve: true };
    assert_eq!(commands(&reconciler.plan(&server)), std::slice::from_ref(&create));
    server.admin_worker = AdminWorker::Finished(Ok(()));
    let plan = reconciler.plan(&server);
    assert!(commands(&plan).is_empty());
    assert!(blocker(&plan).is_some_and(|blocker| !blocker.is_final), "{plan:?}");
    server.admin_worker = AdminWorker::Idle;
    server.now_ns = plan.check_at_ns;
    assert_eq!(commands(&reconciler.plan(&server)), [create]);
}

/// How soon the server is observed again.
fn pause_ms(server: &Server, plan: &Plan) -> u64 {
    (plan.check_at_ns - server.now_ns) / MS
}

#[test]
fn a_server_is_observed_often_only_while_a_leader_waits_for_it() {
    let mut server = standby();
    let mut reconciler = reconciler(follow("db1", 3));
    assert_eq!(pause_ms(&server, &reconciler.plan(&server)), 1000);
    server.receiver.is_running = true;
    reconciler.request_wal_status(WalStatusRequest { epoch: 5, ..Default::default() });
    let plan = reconciler.plan(&server);
    assert!(wal_status(&plan).is_some(), "the first answer comes at once");
    assert_eq!(pause_ms(&server, &plan), 3);
    server.now_ns += 2999 * MS;
    assert_eq!(pause_ms(&server, &reconciler.plan(&server)), 3);
    server.now_ns += MS;
    let plan = reconciler.plan(&server);
    assert!(wal_status(&plan).is_some(), "the last answer, although the receiver still runs");
    assert_eq!(pause_ms(&server, &plan), 1000);
    // A pause of replication is not over before it is confirmed.
    reconciler.request_wal_status(WalStatusRequest {
        epoch: 5,
        pause_replication: true,
        ..Default::default()
    });
    assert_eq!(pause_ms(&server, &reconciler.plan(&server)), 3);
    server.now_ns += 3000 * MS;
    assert_eq!(pause_ms(&server, &reconciler.plan(&server)), 100);
}

#[test]
fn a_new_desired_state_ends_a_pause_of_replication() {
    let mut reconciler = reconciler(follow("db1", 3));
    let pause = WalStatusRequest { epoch: 5, pause_replication: true, ..Default::default() };
    reconciler.request_wal_status(pause);
    assert!(commands(&reconciler.plan(&standby())).contains(&set("primary_conninfo", "")));
    reconciler.set_desired_state(follow("db1", 3));
    let plan = reconciler.plan(&standby());
    assert!(commands(&plan).is_empty() && wal_status(&plan).is_none(), "{plan:?}");
    // A request of the leader that chooses a later primary remains.
    let status = WalStatusRequest { pause_replication: false, ..pause };
    reconciler.request_wal_status(status);
    reconciler.set_desired_state(follow("db1", 3));
    assert!(wal_status(&reconciler.plan(&standby())).is_some());
    reconciler.request_wal_status(WalStatusRequest { epoch: 4, ..status });
    reconciler.set_desired_state(follow("db1", 3));
    assert!(wal_status(&reconciler.plan(&standby())).is_none());
}

fn is_reported(plan: &Plan) -> bool {
    plan.actions.iter().any(|action| matches!(action, Action::Report(_)))
}

#[test]
fn changes_are_reported_except_for_the_wal_position() {
    let mut reconciler = Reconciler::default();
    assert!(!reconciler.is_active());
    reconciler.request_report();
    assert!(reconciler.is_active());
    let mut server = standby();
    assert!(is_reported(&reconciler.plan(&server)));
    assert!(!is_reported(&reconciler.plan(&server)) && !reconciler.is_active());
    (server.lsn, server.record_lsn) = (1000, 1000);
    assert!(!is_reported(&reconciler.plan(&server)));
    server.timeline = 4;
    assert!(is_reported(&reconciler.plan(&server)));
}

/// A primary that lacks a replication slot, and its reconciler.
fn without_slot() -> (Reconciler, Server) {
    let slots = BTreeSet::from([node(1)]);
    (reconciler(DesiredState { slots, ..desired(DesiredRole::Unchanged) }), primary())
}

fn blocker_text(plan: &Plan) -> Option<&str> {
    blocker(plan).map(|blocker| blocker.text.as_str())
}

#[test]
fn commands_that_cannot_start_are_repeated_after_a_pause() {
    let (mut reconciler, mut server) = without_slot();
    assert_eq!(commands(&reconciler.plan(&server)).len(), 1);
    reconciler.commands_not_started("no free worker".to_owned(), server.now_ns);
    let plan = reconciler.plan(&server);
    assert_eq!((blocker_text(&plan), commands(&plan).len()), (Some("no free worker"), 0));
    server.now_ns = plan.check_at_ns;
    assert_eq!(commands(&reconciler.plan(&server)).len(), 1);
}

#[test]
fn an_admin_worker_that_hangs_is_reported_after_ten_seconds() {
    let (mut reconciler, mut server) = without_slot();
    reconciler.plan(&server);
    server.admin_worker = AdminWorker::Running;
    server.now_ns += 9999 * MS;
    assert_eq!(blocker_text(&reconciler.plan(&server)), None);
    server.now_ns += MS;
    let plan = reconciler.plan(&server);
    assert!(blocker_text(&plan).is_some_and(|text| text.contains("does not start")), "{plan:?}");
}

#[test]
fn another_desired_state_ends_the_pause_after_a_failure() {
    let (mut reconciler, mut server) = without_slot();
    reconciler.plan(&server);
    server.admin_worker = AdminWorker::Finished(Err("no space".to_owned()));
    assert!(commands(&reconciler.plan(&server)).is_empty());
    server.admin_worker = AdminWorker::Idle;
    let slots = |nodes: &[i64]| DesiredState {
        slots: nodes.iter().copied().map(node).collect(),
        ..desired(DesiredRole::Unchanged)
    };
    reconciler.set_desired_state(slots(&[1]));
    assert!(commands(&reconciler.plan(&server)).is_empty(), "nothing has changed");
    reconciler.set_desired_state(slots(&[1, 3]));
    assert_eq!(commands(&reconciler.plan(&server)).len(), 2);
    assert_eq!(reconciler.desired_state(), Some(&slots(&[1, 3])));
}

#[test]
fn a_promoted_server_completes_its_history_files_once() {
    let mut reconciler = reconciler(desired(DesiredRole::Primary { timeline: 6 }));
    reconciler.plan(&standby());
    let mut server = primary();
    let complete = Action::CompleteHistory { archive: true };
    let plan = reconciler.plan(&server);
    assert!(plan.actions.contains(&complete));
    assert_eq!(commands(&plan), [AdminCommand::SwitchWal]);
    server.admin_worker = AdminWorker::Finished(Ok(()));
    let plan = reconciler.plan(&server);
    assert!(!plan.actions.contains(&complete) && commands(&plan).is_empty(), "{plan:?}");
}

#[test]
fn a_server_is_observed_soon_after_a_plan_has_failed() {
    let mut reconciler = reconciler(follow("db1", 3));
    reconciler.plan_ended(Err("disk full".to_owned()));
    let plan = reconciler.plan(&standby());
    assert_eq!((blocker_text(&plan), pause_ms(&standby(), &plan)), (Some("disk full"), 100));
    reconciler.plan_ended(Ok(()));
    assert_eq!(blocker_text(&reconciler.plan(&standby())), Some(""));
}

#[test]
fn the_leader_learns_the_state_of_the_server() {
    let fork = Switch { timeline: 2, ends: 700 };
    let history = vec![Switch { timeline: 1, ends: 300 }, fork];
    let position = WalPosition { timeline: 3, lsn: 900, history: history.clone() };
    let server = Server { record_lsn: 850, history: Some(history.clone()), ..primary() };
    let report = ServerReport {
        pg_role: Some(PgRole::Primary),
        wal_lsn: 900,
        record_lsn: 850,
        timeline: 3,
        fork: Some(fork),
        ..ServerReport::default()
    };
    assert_eq!(server.report(), report);
    let status = WalStatus {
        pg_role: Some(PgRole::Primary),
        system_identifier: 7,
        position: position.clone(),
        ..WalStatus::default()
    };
    assert_eq!(server.wal_status(WalStatusRequest::default(), false), status);

    let mut server = Server { history: Some(history), ..standby() };
    server.recovery.unreplayed_bytes = 20;
    let pg_role = Some(PgRole::Standby);
    let receives = ServerReport {
        pg_role,
        record_lsn: 900,
        fork: None,
        receiving: true,
        at_end_of_wal: true,
        ..report
    };
    assert_eq!(server.report(), receives);
    let answers = WalStatus { pg_role, receiving: true, unreplayed_bytes: 20, ..status };
    assert_eq!(server.wal_status(WalStatusRequest::default(), false), answers);
    server.role = None;
    assert_eq!(server.wal_status(WalStatusRequest::default(), false).position.timeline, 0);
}

#[test]
fn a_standby_that_cannot_be_promoted_gives_the_reason() {
    type Change = fn(&mut Server);
    let changes: [(Change, &str); 6] = [
        (|s| s.recovery.is_standby = false, "no standby.signal"),
        (|s| s.recovery.has_reached_end_of_wal = false, "still replays"),
        (|s| s.recovery.has_target = true, "recovery target"),
        (|s| s.recovery.is_consistent = false, "consistent state"),
        (|s| s.history = None, "history file of its timeline"),
        (|s| s.recovery.has_diverged = true, "does not have"),
    ];
    for (change, reason) in changes {
        let mut server = standby();
        change(&mut server);
        let status = server.wal_status(WalStatusRequest::default(), false);
        assert!(status.blocker.contains(reason), "{reason}: {}", status.blocker);
    }
}

/// The startup process sleeps for 5 s after a failed connection.
#[test]
fn a_standby_without_a_wal_receiver_tries_again_twice_a_second() {
    let mut server = standby();
    server.receiver = WalReceiver::default();
    let mut reconciler = reconciler(follow("db1", 3));
    let mut wakes = |server: &Server| {
        let plan = reconciler.plan(server);
        (plan.actions.contains(&Action::WakeStartupProcess), pause_ms(server, &plan))
    };
    assert!(wakes(&server).0);
    server.now_ns += 499 * MS;
    assert_eq!(wakes(&server), (false, 100));
    server.now_ns += MS;
    assert_eq!(wakes(&server), (true, 100));
    server.now_ns += 500 * MS;
    server.receiver.is_running = true;
    assert!(!wakes(&server).0, "a receiver is starting");
    server.receiver.connected_pid = Some(50);
    assert!(wakes(&server).0, "it has connected during the promotion, and found no WAL");
}

#[test]
fn a_standby_names_a_restore_command_that_keeps_it_from_streaming() {
    let (mut server, mut reconciler) = (standby(), reconciler(follow("db1", 3)));
    (server.receiver, server.recovery.is_restoring_file) = (WalReceiver::default(), true);
    reconciler.plan(&server);
    server.now_ns += 5000 * MS;
    let plan = reconciler.plan(&server);
    assert!(blocker_text(&plan).is_some_and(|text| text.contains("restore_command")), "{plan:?}");
}

/// The primary ends the connection after the receiver has begun to stream.
#[test]
fn a_standby_that_the_primary_refuses_reports_it_after_5_seconds() {
    let mut server = standby();
    let mut reconciler = reconciler(follow("db1", 3));
    for pid in 0..16 {
        server.receiver.streaming_pid = Some(pid);
        assert!(blocker(&reconciler.plan(&server)).is_none(), "receiver {pid}");
        server.now_ns += 300 * MS;
        assert!(blocker(&reconciler.plan(&server)).is_none(), "receiver {pid}");
    }
    server.now_ns += 200 * MS;
    server.receiver.streaming_pid = Some(16);
    let plan = reconciler.plan(&server);
    assert!(blocker_text(&plan).is_some_and(|text| text.contains("from node 1")), "{plan:?}");
    server.now_ns += 400 * MS;
    assert_eq!(blocker_text(&reconciler.plan(&server)), Some(""));
}

#[test]
fn a_standby_ends_an_incomplete_record_before_it_follows_a_new_primary() {
    let mut server = standby();
    server.recovery.ends_within_record = true;
    let mut reconciler = reconciler(follow("db3", 4));
    let plan = reconciler.plan(&server);
    let pause = [set("primary_conninfo", ""), AdminCommand::Reload, AdminCommand::AwaitReload];
    assert_eq!(commands(&plan), pause);
    assert!(!plan.actions.contains(&Action::EndRecord));
    server.settings.primary_conninfo.clear();
    server.saved.primary_conninfo = Some("user=replicator".to_owned());
    server.receiver = WalReceiver::default();
    server.admin_worker = AdminWorker::Finished(Ok(()));
    let plan = reconciler.plan(&server);
    assert!(plan.actions.contains(&Action::EndRecord));
    assert_eq!(commands(&plan), [set("primary_conninfo", NEW), AdminCommand::Reload]);
    // The record may be complete later, with WAL of the new primary.
    server.settings.primary_conninfo = NEW.to_owned();
    assert!(!reconciler.plan(&server).actions.contains(&Action::EndRecord));
}

#[test]
fn a_server_that_restores_a_backup_keeps_its_restore_command() {
    let mut server = standby();
    server.settings.restore_command = "cp a b".to_owned();
    for state in [desired(DesiredRole::PausedStandby), follow("db3", 4)] {
        for is_standby in [true, false] {
            server.recovery.is_standby = is_standby;
            let plan = reconciler(state.clone()).plan(&server);
            assert_eq!(plan.actions.contains(&CLOSE_ARCHIVE), is_standby);
        }
    }
}

#[test]
fn a_delay_is_not_set_again_and_again_if_the_command_line_overrides_it() {
    for (source, is_set) in [(Source::Other, true), (Source::CommandLine, false)] {
        let (mut server, mut state) = (standby(), follow("db1", 3));
        (server.settings.apply_delay_source, state.delay_ms) = (source, Some(9));
        let plan = reconciler(state).plan(&server);
        assert_eq!(commands(&plan).contains(&set("recovery_min_apply_delay", "9")), is_set);
    }
}

/// An admin worker that was started earlier may still set the former names.
#[test]
fn synchronous_names_are_not_in_force_while_a_command_changes_them() {
    let mut reconciler = reconciler(waiting_for_one());
    let mut server = primary();
    reconciler.plan(&server);
    server.settings.synchronous_standby_names = "ANY 1 (pgraft_1, pgraft_3)".to_owned();
    (server.synchronous.is_active, server.synchronous.flushed) = (true, vec![server.lsn]);
    server.admin_worker = AdminWorker::Running;
    let require = |plan: &Plan, standbys| plan.actions.contains(&Action::RequireStandbys(standbys));
    assert!(!require(&reconciler.plan(&server), 1));
    server.admin_worker = AdminWorker::Finished(Ok(()));
    let plan = reconciler.plan(&server);
    assert!(require(&plan, 1) && !require(&plan, 0));
    assert_eq!(pause_ms(&server, &plan), 3);
    // WAL senders apply the setting within 100 ms.
    server.admin_worker = AdminWorker::Idle;
    for (ms, version) in [(99, 0), (1, 8)] {
        server.now_ns += ms * MS;
        reconciler.plan(&server);
        assert_eq!(reconciler.report(&server).names_confirmed, version);
    }
    assert_eq!(pause_ms(&server, &reconciler.plan(&server)), 1000);
}

#[test]
fn without_synchronous_standbys_commits_wait_for_none_at_once() {
    let mut state = desired(DesiredRole::Unchanged);
    let standbys = BTreeSet::new();
    state.synchronous_standbys =
        Some(SynchronousStandbys { loss_ms: 0, needed: 0, standbys, version: 9 });
    let mut reconciler = reconciler(state);
    assert!(reconciler.plan(&primary()).actions.contains(&Action::RequireStandbys(0)));
    assert_eq!(reconciler.report(&primary()).names_confirmed, 9);
}

#[test]
fn a_setting_on_the_command_line_is_reported() {
    let mut reconciler = reconciler(waiting_for_one());
    let mut server = primary();
    reconciler.plan(&server);
    server.admin_worker = AdminWorker::Finished(Ok(()));
    let plan = reconciler.plan(&server);
    let text = blocker_text(&plan).unwrap_or_default();
    assert!(text.contains(SYNCHRONOUS_STANDBY_NAMES) && text.contains("command line"), "{text}");
}

#[test]
fn a_standby_is_impaired_if_its_command_line_overrides_a_replication_setting() {
    let mut server = standby();
    server.settings.synchronous_standby_names_source = Source::CommandLine;
    for is_synchronous in [false, true] {
        let address = Address::new("db1", 5432).unwrap();
        let role = DesiredRole::Standby { primary: node(1), address, timeline: 3, is_synchronous };
        let impairment = reconciler(desired(role)).report(&server).impairment;
        assert_eq!(impairment, is_synchronous.then_some(Impairment::Overridden));
    }
    server.settings.apply_delay_source = Source::CommandLine;
    for (delay_ms, expected) in [(0, None), (9, Some(Impairment::Overridden))] {
        let desired = DesiredState { delay_ms: Some(delay_ms), ..follow("db1", 3) };
        assert_eq!(reconciler(desired).report(&server).impairment, expected);
    }
    server.settings.has_fixed_upstream = true;
    let impairment = reconciler(follow("db1", 3)).report(&server).impairment;
    assert_eq!(impairment, Some(Impairment::Overridden));
}
