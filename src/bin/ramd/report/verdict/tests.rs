//! The first line of `status` and its advice, for sample clusters.

use pgraft::repair::policy::ServerState;

use super::*;
use crate::model::member::Role;
use crate::model::named_standbys::NamedStandbys;
use crate::model::reporter::Reporter;

/// Three nodes; node 1 is the primary and leads.
fn cluster(states: [State; 3]) -> Cluster {
    let member = |(at, state): (usize, State)| Member {
        id: at as u32 + 1,
        name: format!("db{}", at + 1),
        role: if at == 0 { Role::Leader } else { Role::Replica },
        state,
        raft_leader: at == 0,
        is_promoted: at == 0 && state == State::Running,
        location: Some(100),
        ..Member::default()
    };
    let members = states.into_iter().enumerate().map(member).collect();
    let (term, primary_id) = (Some(3), Some(1));
    Cluster { members, term, primary_id, has_quorum: true, ..Cluster::default() }
}

fn verdict(cluster: &Cluster, reason: &str) -> (Writes, String, String) {
    let no_primary = (!reason.is_empty()).then(|| (reason.to_owned(), Help::Promote));
    let pgraft = Pgraft { no_primary, ..Pgraft::default() };
    let verdict = Verdict::of(cluster, &pgraft);
    (verdict.writes, verdict.text, verdict.command)
}

#[test]
fn the_node_that_accepts_writes_is_named() {
    let mut healthy = cluster([State::Running, State::Streaming, State::Streaming]);
    assert_eq!(
        Verdict::of(&healthy, &Pgraft::default()).node_id,
        Some(1),
        "its ramd does not answer"
    );
    healthy.members[0].accepts_writes = Some(false);
    assert_eq!(Verdict::of(&healthy, &Pgraft::default()).writes, Writes::None);
    healthy.members[1].accepts_writes = Some(true);
    assert_eq!(Verdict::of(&healthy, &Pgraft::default()).text, "Writes OK on db2");
    healthy.members[0].accepts_writes = Some(true);
    healthy.primary_id = Some(2);
    assert_eq!(Verdict::of(&healthy, &Pgraft::default()).node_id, Some(2), "node 1 said it before");
}

#[test]
fn a_primary_whose_sessions_are_read_only_by_default_says_so() {
    let mut cluster = cluster([State::Running, State::Streaming, State::Streaming]);
    cluster.members[0].is_read_only = true;
    let (writes, text, _) = verdict(&cluster, "");
    assert!(writes == Writes::Ok && text.contains("default_transaction_read_only"), "{text}");
}

#[test]
fn writes_are_unknown_if_the_ramd_of_the_primary_is_silent_and_no_standby_may_confirm() {
    let mut cluster = cluster([State::Running, State::Streaming, State::Streaming]);
    (cluster.is_strict, cluster.standbys_needed) = (true, Some(1));
    cluster.members[2].roles.apply_delay_ms = Some(1000);
    assert_eq!(verdict(&cluster, "").0, Writes::Ok);
    cluster.members[1].roles.replicate_from = Some("db3".to_owned());
    assert_eq!(verdict(&cluster, "").0, Writes::Unknown);
}

#[test]
fn a_stopped_standby_is_started_before_a_removed_primary_is_replaced_with_a_loss() {
    let mut cluster = cluster([State::Running, State::Stopped, State::Running]);
    cluster.members.remove(0);
    let pgraft = Pgraft { no_primary: Some((String::new(), Help::Start)), ..Pgraft::default() };
    assert_eq!(Verdict::of(&cluster, &pgraft).command, "pgraftctl start db2");
    cluster.members[0].state = State::Unreachable;
    assert!(Verdict::of(&cluster, &pgraft).command.ends_with("this may lose commits"));
}

#[test]
fn a_priority_is_advised_if_no_standby_may_replace_a_removed_primary() {
    let mut cluster = cluster([State::Running; 3]);
    cluster.members.remove(0);
    cluster.members.iter_mut().for_each(|it| it.roles.failover_priority = Some(0));
    let pgraft = Pgraft { no_primary: Some((String::new(), Help::Start)), ..Pgraft::default() };
    assert!(Verdict::of(&cluster, &pgraft).command.contains("--failover-priority 1"));
}

#[test]
fn a_standby_with_the_last_commits_is_brought_back_before_a_failover() {
    let mut cluster = cluster([State::Unreachable, State::Running, State::Running]);
    (cluster.pause, cluster.members[2].wal_end) = (true, Some(100));
    let full = &mut cluster.members[1];
    (full.has_full_disk, full.reachable, full.wal_end) = (true, Some(false), Some(200));
    let (.., command) = verdict(&cluster, "");
    assert!(command.starts_with("df -h") && command.contains("db2"), "{command}");
    cluster.members[1].has_full_disk = false;
    let (.., command) = verdict(&cluster, "");
    assert!(command.starts_with("pgraftctl doctor  # db2 has the last commits"), "{command}");
    cluster.members[1].wal_end = Some(100);
    assert_eq!(verdict(&cluster, "").2, "pgraftctl failover --to db3");
}

#[test]
fn a_node_without_the_log_cannot_rule_out_a_majority_of_a_silent_server_and_a_witness() {
    let mut cluster = cluster([State::Unknown, State::Running, State::Running]);
    cluster.members.pop();
    (cluster.has_quorum, cluster.primary_id) = (false, None);
    cluster.members[1].accepts_writes = Some(false);
    let writes = |cluster: &Cluster, state| {
        Verdict::of(cluster, &Pgraft { state: Some(state), ..Pgraft::default() }).writes
    };
    assert_eq!(writes(&cluster, NodeState::Member), Writes::None);
    for state in [NodeState::Forming, NodeState::Joining, NodeState::Error] {
        assert_eq!(writes(&cluster, state), Writes::Unknown, "{state:?}");
    }
    cluster.members[0].accepts_writes = Some(false);
    assert_eq!(writes(&cluster, NodeState::Error), Writes::None);
}

#[test]
fn full_disks_are_reported() {
    let mut cluster = cluster([State::Running, State::Streaming, State::Streaming]);
    (cluster.members[0].has_full_disk, cluster.members[2].has_full_state_disk) = (true, true);
    let (writes, text, _) = verdict(&cluster, "");
    assert!(writes == Writes::Ok && text.contains("its disk is full"), "{text}");
    let found = findings::of(&cluster, &[]);
    assert!(found[0].problem.contains("the data directory of db1 is full"), "{found:?}");
    assert!(found[1].problem.contains("ramd_state_directory of db3 is full"), "{found:?}");
}

#[test]
fn a_server_that_is_named_but_not_promoted_is_not_said_to_write() {
    let mut cluster = cluster([State::Running; 3]);
    cluster.members[0].is_promoted = false;
    assert_eq!(verdict(&cluster, "").0, Writes::None);
}

#[test]
fn the_start_of_a_standby_is_advised_while_another_one_is_copied() {
    let mut cluster = cluster([State::Running, State::Stopped, State::Stopped]);
    cluster.members[1].repair = Some("being copied".into());
    cluster.lacks_named_standbys = true;
    assert_eq!(verdict(&cluster, "").2, "pgraftctl start db3");
    (cluster.lacks_standbys, cluster.standbys_needed) = (true, Some(1));
    cluster.members[1..].iter_mut().for_each(|it| it.confirms_commits = Some(true));
    assert_eq!(verdict(&cluster, "").2, "pgraftctl start db3");
}

#[test]
fn servers_that_run_without_consensus_are_told_how_to_regain_a_majority() {
    for (servers, error, writes, command) in [
        (1, PageError::NotStarted, Writes::Unknown, "pgraft_start()"),
        (2, PageError::NotStarted, Writes::None, "pgraft_start()"),
        (2, PageError::NotInitialized, Writes::None, "pgraftctl recover"),
    ] {
        let mut cluster = Cluster { term: None, has_quorum: false, ..cluster([State::Running; 3]) };
        cluster.members.truncate(servers);
        cluster.members[servers - 1].reason = format!("{NO_CONSENSUS}: {error}");
        let found = verdict(&cluster, "");
        assert!(found.0 == writes && found.2.contains(command), "{found:?}");
    }
}

#[test]
fn the_advice_keeps_the_commits_of_a_primary_that_has_lost_its_log() {
    type Change = fn(&mut Member);
    let cases: [(Change, &str); 7] = [
        (|_| {}, "pgraftctl failover --to db2"),
        (|it| (it.state, it.held_back) = (State::Running, true), "pgraftctl failover --to db2"),
        (|it| it.wal_end = Some(1), "# when it has the WAL of db1"),
        (|it| it.state = State::Stopped, "pgraftctl start db2"),
        (|it| it.roles.failover_priority = Some(0), "node db2 --failover-priority 1"),
        (|it| (it.state, it.wal_end) = (State::Running, Some(1)), "has-the-last-commits"),
        (|it| it.repair = Some("being copied".into()), "has-the-last-commits"),
    ];
    for (number, (change, command)) in cases.into_iter().enumerate() {
        let mut cluster = cluster([State::Running, State::Streaming, State::Streaming]);
        cluster.members.truncate(2);
        (cluster.primary_location, cluster.members[1].wal_end) = (Some(100), Some(100));
        let primary = &mut cluster.members[0];
        (primary.is_promoted, primary.wal_end) = (false, Some(200));
        primary.reason = format!("{NO_CONSENSUS}: {}", PageError::NotInitialized);
        change(&mut cluster.members[1]);
        // The leader gives no reason while no standby runs.
        let is_down = cluster.members[1].state == State::Stopped;
        let (_, text, found) = verdict(&cluster, if is_down { "" } else { "no primary" });
        assert!(found.ends_with(command), "{number}: {found}");
        assert!(text.contains("raft_data_dir is empty"), "{number}: {text}");
        (cluster.primary_location, cluster.members[0].wal_end) = (None, None);
        let found = verdict(&cluster, "no primary").2;
        assert!(!found.ends_with("--to db2"), "{number}, with an unknown end of WAL: {found}");
    }
}

#[test]
fn a_promotion_that_was_interrupted_during_a_pause_has_a_way_out() {
    let mut cluster = cluster([State::Running, State::Stopped, State::Running]);
    (cluster.members[0].is_promoted, cluster.pause) = (false, true);
    assert_eq!(verdict(&cluster, "").2, "", "the promotion may still run");
    assert_eq!(verdict(&cluster, "paused").2, "pgraftctl start db2");
    cluster.members[1].state = State::Running;
    assert_eq!(verdict(&cluster, "paused").2, "pgraftctl failover");
}

#[test]
fn a_standby_without_logins_is_advised_if_it_has_more_wal() {
    let mut cluster = cluster([State::Unreachable, State::Running, State::Hung]);
    cluster.pause = true;
    assert_eq!(verdict(&cluster, "paused").2, "pgraftctl failover --to db2");
    cluster.members[2].wal_end = Some(u64::MAX);
    assert_eq!(verdict(&cluster, "paused").2, "pgraftctl failover --to db3");
    cluster.members[2].roles.failover_priority = Some(0);
    assert!(verdict(&cluster, "paused").2.starts_with("pgraftctl node db3 --failover-prio"));
}

#[test]
fn a_delayed_standby_is_not_advised_if_one_without_priority_has_more_wal() {
    let mut cluster = cluster([State::Unreachable, State::Running, State::Running]);
    cluster.members[1].held_back = true;
    cluster.members[2].roles.failover_priority = Some(0);
    assert_eq!(verdict(&cluster, "no candidate").2, "pgraftctl failover --to db2");
    cluster.members[2].wal_end = Some(u64::MAX);
    assert!(verdict(&cluster, "no candidate").2.starts_with("pgraftctl node db3 --failover"));
}

#[test]
fn a_server_that_is_being_shut_down_is_restarted_before_a_failover() {
    let mut cluster = cluster([State::Unreachable, State::Running, State::Rejecting]);
    cluster.members[2].is_stopping = true;
    assert!(verdict(&cluster, "too few answers").2.starts_with("pgraftctl restart db3"));
    (cluster.members[0].state, cluster.members[0].is_stopping) = (State::Rejecting, true);
    assert!(verdict(&cluster, "too few answers").2.starts_with("pgraftctl restart db1"));
}

#[test]
fn a_standby_that_cannot_connect_is_named_before_a_lost_one() {
    let mut cluster = cluster([State::Running, State::Unreachable, State::Running]);
    (cluster.members[0].accepts_writes, cluster.members[0].awaited_lsn) = (Some(true), Some(1));
    cluster.members[1..].iter_mut().for_each(|it| it.confirms_commits = Some(true));
    cluster.members[2].reason = NO_WAL.to_owned();
    assert_eq!(verdict(&cluster, "").2, "pgraftctl logs db3  # and pgraftctl doctor");
    cluster.members[2].confirms_commits = Some(false);
    cluster.members[2].roles.synchronous = Some(false);
    assert!(verdict(&cluster, "").1.contains("the roles of db3"));
}

#[test]
fn a_standby_that_is_cut_off_only_from_raft_may_confirm_commits() {
    let mut cluster = cluster([State::Running, State::Streaming, State::Streaming]);
    cluster.members[1].confirms_commits = Some(true);
    let pgraft = Pgraft { server_problems: vec![STUCK.to_owned()], ..Pgraft::default() };
    cluster.members[0].accepts_writes = Some(true);
    assert_eq!(Verdict::of(&cluster, &pgraft).command, findings::DOCTOR);
    for (reachable, awaited_lsn, writes) in
        [(true, None, Writes::None), (false, None, Writes::Ok), (false, Some(1), Writes::None)]
    {
        cluster.members[0].awaited_lsn = awaited_lsn;
        cluster.members[1].reachable = Some(reachable);
        assert_eq!(Verdict::of(&cluster, &pgraft).writes, writes);
    }
}

#[test]
fn a_primary_that_answers_no_query_is_not_said_to_write() {
    let mut cluster = cluster([State::Hung, State::Running, State::Running]);
    cluster.members[0].accepts_writes = Some(true);
    assert_eq!(verdict(&cluster, "").0, Writes::Unknown);
}

#[test]
fn the_command_fits_the_reason() {
    let mut dead = cluster([State::Stopped, State::Streaming, State::Streaming]);
    let (writes, text, command) = verdict(&dead, "");
    assert_eq!((writes, command.as_str()), (Writes::None, ""), "{text}");
    let (_, text, command) = verdict(&dead, "node 1 is lost and has more WAL");
    assert_eq!(text, "NO WRITES: node 1 is lost and has more WAL");
    assert_eq!(command, "pgraftctl failover --to db2");
    for (help, command) in [(Help::Start, "pgraftctl start db1"), (Help::None, "")] {
        let pgraft = Pgraft { no_primary: Some(("why".to_owned(), help)), ..Pgraft::default() };
        assert_eq!(Verdict::of(&dead, &pgraft).command, command);
    }
    dead.pause = true;
    assert_eq!(verdict(&dead, "").2, "pgraftctl start db1");
    dead.members[0].state = State::Unreachable;
    assert_eq!(verdict(&dead, "").2, "pgraftctl failover --to db2");
    dead.members[0].state = State::Rejecting;
    assert_eq!(verdict(&dead, "").2, "", "it may restore a backup");
}

#[test]
fn a_standby_that_has_lost_confirmed_wal_is_not_advised() {
    let lost = cluster([State::Unreachable, State::Running, State::Running]);
    let why = format!("no primary (node 2: {LACKS_CONFIRMED_WAL}, node 3: can be promoted)");
    assert_eq!(verdict(&lost, &why).2, "pgraftctl failover --to db3");
}

#[test]
fn a_former_primary_is_advised_if_no_standby_is_left() {
    let mut cluster = cluster([State::Unreachable, State::Running, State::Streaming]);
    cluster.members[1].role = Role::Deposed;
    assert_eq!(verdict(&cluster, "why").2, "pgraftctl failover --to db3");
    let quorum = Cluster { synchronous_mode: true, ..cluster.clone() };
    let pgraft = Pgraft { no_primary: Some(("why".into(), Help::Start)), ..Pgraft::default() };
    assert!(Verdict::of(&quorum, &pgraft).command.contains(QUORUM_LOSS));
    (cluster.members[2].wal_end, cluster.members[2].branch_lsn) = (Some(9), Some(5));
    assert_eq!(verdict(&cluster, "why").2, "pgraftctl failover");
    cluster.members[2].state = State::Stopped;
    for pause in [true, false] {
        cluster.pause = pause;
        assert_eq!(verdict(&cluster, "why").2, "pgraftctl start db3");
    }
    cluster.members[2].state = State::Unreachable;
    let advice = format!("pgraftctl failover --to db2  # {RETURN_LOSS}");
    assert_eq!(verdict(&cluster, "why").2, advice);
    cluster.members[1].has_foreign_timeline = true;
    assert!(verdict(&cluster, "why").2.ends_with("lost.md"), "pgraft refuses a restored backup");
}

#[test]
fn a_failover_is_offered_if_the_server_with_more_wal_does_not_start() {
    let mut cluster = cluster([State::Unreachable, State::Stopped, State::Streaming]);
    (cluster.members[1].start_is_retried, cluster.members[2].held_back) = (true, true);
    let no_primary = Some(("why".to_owned(), Help::Start));
    assert_eq!(
        Verdict::of(&cluster, &Pgraft { no_primary, ..Pgraft::default() }).command,
        "pgraftctl logs db2  # or accept the loss: pgraftctl failover --to db3"
    );
}

#[test]
fn a_restore_is_advised_if_the_primary_is_lost_while_all_standbys_are_rewound() {
    let mut cluster = cluster([State::Unreachable, State::Stopped, State::Stopped]);
    cluster.members[1..].iter_mut().for_each(|it| it.start_is_retried = true);
    assert!(verdict(&cluster, "").2.ends_with("docs/operations/lost.md"));
}

#[test]
fn a_way_out_is_advised_after_the_removal_of_the_primary() {
    let mut cluster = cluster([State::Running; 3]);
    cluster.members.remove(0);
    assert_eq!(verdict(&cluster, "").2, "", "a standby takes over");
    assert!(verdict(&cluster, "why").2.starts_with("pgraftctl failover --to db2"));
    cluster.pause = true;
    assert_eq!(verdict(&cluster, "why").2, "pgraftctl resume");
}

#[test]
fn a_switchover_is_advised_if_the_disk_of_the_primary_has_failed() {
    let mut cluster = cluster([State::Running, State::Stopped, State::Streaming]);
    cluster.members[0].impairment = Some(Impairment::DiskFailed.name().to_owned());
    assert_eq!(verdict(&cluster, "").2, "pgraftctl switchover --to db3");
}

#[test]
fn a_primary_that_cannot_write_wal_accepts_no_writes() {
    let cluster = cluster([State::Running, State::Stopped, State::Stopped]);
    assert_eq!(Verdict::of(&cluster, &Pgraft::default()).writes, Writes::Ok);
    let mut own = Reporter::default();
    (own.pgraft.known, own.pgraft.state) = (true, Some(NodeState::Member));
    own.pgraft.impairment = Some(Impairment::WalStalled.name().to_owned());
    // Waiting sessions can use up all connections, so that the server rejects ramd.
    for state in [ServerState::Running, ServerState::Rejecting, ServerState::Hung] {
        let mut cluster = cluster.clone();
        (own.postgres.state, own.postgres.accepts_writes) = (state, true);
        cluster.members[0].update(&own, Some(1), false);
        assert_eq!(verdict(&cluster, "").1, "NO WRITES: db1 cannot write WAL", "{state:?}");
        cluster.members[0].update(&Reporter::default(), Some(1), false);
        assert!(cluster.members[0].has(Impairment::WalStalled), "its ramd cannot read the page");
    }
}

#[test]
fn a_primary_may_write_in_another_directory_than_that_of_its_ramd() {
    let mut cluster = cluster([State::Stopped, State::Running, State::Running]);
    let primary = &mut cluster.members[0];
    (primary.start_is_retried, primary.is_promoted, primary.raft_leader) = (true, true, true);
    primary.accepts_writes = Some(false);
    assert_eq!(Verdict::of(&cluster, &Pgraft::default()).writes, Writes::Unknown);
}

#[test]
fn the_role_is_advised_for_which_commits_wait() {
    let advice = |zones: [&str; 3], why: &str| {
        let mut cluster = cluster([State::Running, State::Streaming, State::Streaming]);
        for (member, zone) in cluster.members.iter_mut().zip(zones) {
            member.roles.zone = Some(zone.to_owned()).filter(|zone| !zone.is_empty());
        }
        cluster.members[2].roles.synchronous = Some(false);
        let server_problems = vec![why.to_owned()];
        Verdict::of(&cluster, &Pgraft { server_problems, ..Pgraft::default() }).command
    };
    for (zones, why, command) in [
        (["", "a", "b"], NO_ROLES[1], "pgraftctl node db1 --zone ZONE"),
        (["a", "", "a"], NO_ROLES[1], "pgraftctl node db2 --zone ZONE"),
        (["a", "a", "b"], NO_ROLES[1], "pgraftctl node db3 --synchronous on"),
        (["", "", ""], NO_ROLES[0], "pgraftctl node db3 --synchronous on"),
    ] {
        assert!(advice(zones, why).starts_with(command), "{}", advice(zones, why));
    }
    let mut cluster = cluster([State::Running, State::Streaming, State::Streaming]);
    let advice = |cluster: &Cluster| missing_role(cluster, &cluster.members[0], NO_ROLES[0]);
    cluster.members[1].roles.replicate_from = Some("archive".to_owned());
    assert_eq!(advice(&cluster), "pgraftctl node db2 --replicate-from primary");
    cluster.members[2].roles.apply_delay_ms = Some(1000);
    assert!(advice(&cluster).starts_with("pgraftctl node db3 --apply-delay 0"));
}

#[test]
fn no_standby_takes_over_if_all_servers_are_stopped() {
    let (_, text, command) = verdict(&cluster([State::Stopped; 3]), "");
    assert_eq!(text, "NO WRITES: db1, the primary, is stopped, and no standby runs");
    assert_eq!(command, "pgraftctl start db1");
}

#[test]
fn commits_may_wait_for_standbys_that_the_administrator_has_named() {
    let alone = Cluster { lacks_named_standbys: true, ..cluster([State::Running; 3]) };
    let (_, text, command) = verdict(&alone, "");
    assert_eq!(text, "NO WRITES: commits on db1 wait for a standby", "pgraft has named them");
    assert_eq!(command, "pgraftctl logs db2");
    let states = [State::Running, State::Stopped, State::Stopped];
    let stopped = Cluster { lacks_named_standbys: true, ..cluster(states) };
    assert_eq!(verdict(&stopped, "").2, "pgraftctl start db2");
}

#[test]
fn commits_may_wait_for_a_connected_standby_that_is_no_member() {
    let mut cluster = cluster([State::Running, State::Stopped, State::Stopped]);
    cluster.members[0].named_standbys = Some(Default::default());
    assert_eq!(verdict(&cluster, "").0, Writes::Ok);
    cluster.members[0].awaited_lsn = Some(100);
    assert_eq!(verdict(&cluster, "").0, Writes::None);
    cluster.members[1].wal_end = Some(100);
    assert_eq!(verdict(&cluster, "").0, Writes::None, "with ANY 2, one member is not enough");
}

#[test]
fn commits_may_wait_for_more_standbys_than_the_log_names() {
    let mut cluster = cluster([State::Running, State::Streaming, State::Stopped]);
    cluster.members[1..].iter_mut().for_each(|it| it.confirms_commits = Some(true));
    cluster.standbys_needed = Some(1);
    assert_eq!(verdict(&cluster, "").0, Writes::Unknown, "only the primary can tell");
    cluster.has_asked_primary = true;
    assert_eq!(verdict(&cluster, "").0, Writes::Ok);
    cluster.lacks_named_standbys = true;
    let (_, text, command) = verdict(&cluster, "");
    assert_eq!(text, "NO WRITES: commits on db1 wait for a standby");
    assert_eq!(command, "pgraftctl start db3");
    let waived = |whom: &str| Cluster { waivers: vec![whom.to_owned()], ..cluster.clone() };
    assert_eq!(verdict(&waived("role app"), "").0, Writes::None);
    assert_eq!(verdict(&waived(ALL_ROLES), "").0, Writes::Ok);
    cluster.members[2].state = State::Unreachable;
    assert!(verdict(&cluster, "").2.ends_with("lost for good: docs/operations/lost.md"));
    cluster.members[2].state = State::Streaming;
    assert_eq!(verdict(&cluster, "").0, Writes::None, "its roles may exclude the standby");
}

#[test]
fn a_commit_that_waits_shows_that_a_standby_which_seems_to_stream_is_cut_off() {
    let mut cluster = cluster([State::Running, State::Streaming, State::Streaming]);
    cluster.members[1..].iter_mut().for_each(|it| it.confirms_commits = Some(true));
    (cluster.standbys_needed, cluster.members[0].awaited_lsn) = (Some(1), Some(100));
    assert_eq!(verdict(&cluster, "").0, Writes::None, "no standby has the commit");
    cluster.members[1].wal_end = Some(100);
    assert_eq!(verdict(&cluster, "").0, Writes::Ok, "one session may use remote_apply");
    cluster.members[2].reachable = Some(false);
    let (writes, _, command) = verdict(&cluster, "");
    assert_eq!((writes, command.as_str()), (Writes::None, findings::DOCTOR));
    cluster.members[0].awaited_lsn = None;
    assert_eq!(verdict(&cluster, "").0, Writes::Ok, "only Raft may be cut off");
}

#[test]
fn a_commit_that_the_standbys_have_received_waits_for_their_replay() {
    let mut cluster = cluster([State::Running, State::Streaming, State::Streaming]);
    for standby in &mut cluster.members[1..] {
        (standby.confirms_commits, standby.wal_end) = (Some(true), Some(100));
        standby.location = Some(99);
    }
    cluster.standbys_needed = Some(1);
    assert_eq!(verdict(&cluster, "").1, "Writes OK on db1");
    cluster.members[0].awaited_lsn = Some(100);
    let (writes, text, command) = verdict(&cluster, "");
    assert_eq!(writes, Writes::Ok, "only some sessions may use remote_apply");
    assert!(text.ends_with("remote_apply wait for the replay on db2"), "{text}");
    assert!(command.contains("pg_stat_activity'  # on db2"), "{command}");
    cluster.members[0].awaits_replay = true;
    assert_eq!(verdict(&cluster, "").0, Writes::None);
    cluster.members[2].held_back = true;
    assert!(verdict(&cluster, "").2.contains("recovery_min_apply_delay"), "a known cause is first");
}

#[test]
fn a_cascading_standby_may_confirm_commits_instead_of_its_delayed_source() {
    let mut cluster = cluster([State::Running, State::Streaming, State::Running]);
    let [primary, cascading, delayed] = &mut cluster.members[..] else { unreachable!() };
    primary.named_standbys = Some(NamedStandbys::parse("ANY 1 (*)", &[]));
    (primary.awaits_replay, delayed.held_back) = (true, true);
    cascading.roles.replicate_from = Some("db3".into());
    (cascading.wal_end, delayed.wal_end, delayed.location) = (Some(100), Some(100), Some(9));
    assert_eq!(verdict(&cluster, "").1, "Writes OK on db1");
    cluster.members[0].awaited_lsn = Some(100);
    assert!(verdict(&cluster, "").1.contains("wait for the replay on db3"));
}

#[test]
fn without_the_ramd_of_the_primary_a_lost_standby_makes_writes_uncertain() {
    let mut cluster = cluster([State::Running, State::Streaming, State::Streaming]);
    cluster.members[1..].iter_mut().for_each(|it| it.confirms_commits = Some(true));
    (cluster.standbys_needed, cluster.is_strict) = (Some(1), true);
    cluster.members[1].is_cut_off = true;
    assert_eq!(verdict(&cluster, "").0, Writes::Ok);
    cluster.members[2].is_cut_off = true;
    assert_eq!(verdict(&cluster, "").0, Writes::Unknown);
    for (state, reason) in [(State::Unreachable, ""), (State::Running, NO_WAL)] {
        let mut cluster = cluster.clone();
        let member = &mut cluster.members[2];
        (member.is_cut_off, member.state, member.reason) = (false, state, reason.to_owned());
        assert_eq!(verdict(&cluster, "").0, Writes::Unknown, "{state}");
    }
    (cluster.standbys_needed, cluster.members[2].is_cut_off) = (None, false);
    assert_eq!(verdict(&cluster, "").0, Writes::Ok);
    cluster.members[2].named_standbys = Some(Default::default());
    assert_eq!(verdict(&cluster, "").0, Writes::Unknown);
}

#[test]
fn without_a_majority_a_stopped_server_is_started() {
    let mut cluster = cluster([State::Running, State::Stopped, State::Unreachable]);
    cluster.has_quorum = false;
    cluster.members[0].accepts_writes = Some(false);
    assert_eq!(verdict(&cluster, "").0, Writes::Unknown, "the others may be a majority");
    cluster.members[1].accepts_writes = Some(false);
    let (writes, text, command) = verdict(&cluster, "");
    assert_eq!((writes, command.as_str()), (Writes::None, "pgraftctl start db2"));
    assert!(text.ends_with("db2 is stopped, db3 is unreachable"), "{text}");
}

#[test]
fn nothing_is_certain_if_no_node_knows_the_cluster() {
    let mut unknown = cluster([State::Stopped, State::Unknown, State::Unknown]);
    (unknown.term, unknown.primary_id, unknown.has_quorum) = (None, None, false);
    assert_eq!(verdict(&unknown, "").0, Writes::Unknown);
    unknown.members.iter_mut().for_each(|member| member.state = State::Stopped);
    assert_eq!(verdict(&unknown, "").0, Writes::None);
    assert_eq!(verdict(&Cluster::default(), "").0, Writes::Unknown);
    let removed = Pgraft { state: Some(NodeState::Removed), ..Pgraft::default() };
    let text = Verdict::of(&unknown, &removed).text;
    assert_eq!(text, "WRITES UNKNOWN: this node was removed from the cluster");
}

#[test]
fn a_standby_without_the_integration_is_not_passed_over_if_it_has_the_last_commits() {
    for (end, command) in [(100, "pgraftctl failover --to db2"), (101, "pgraftctl restart db3")] {
        let mut lost = cluster([State::Unreachable, State::Running, State::Running]);
        lost.members[1].wal_end = Some(100);
        (lost.members[2].wal_end, lost.members[2].lacks_integration) = (Some(end), true);
        let advice = verdict(&lost, "no primary").2;
        assert!(advice.starts_with(command), "{advice}");
    }
}

#[test]
fn the_advice_during_a_pause_counts_the_synchronous_standbys_that_are_down() {
    for (third, expected) in [
        (State::Running, "pgraftctl failover --to db2".to_owned()),
        (State::Stopped, "pgraftctl start db3".to_owned()),
        (
            State::Rejecting,
            format!("pgraftctl failover --to db2  # {QUORUM_LOSS}, so try to start db1 first"),
        ),
    ] {
        let mut lost = cluster([State::Unreachable, State::Running, third]);
        (lost.pause, lost.synchronous_mode, lost.standbys_needed) = (true, true, Some(1));
        lost.members[1..].iter_mut().for_each(|it| it.confirms_commits = Some(true));
        lost.members[1].wal_end = Some(101);
        assert_eq!(verdict(&lost, "").2, expected);
    }
}
