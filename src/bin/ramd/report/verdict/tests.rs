//! The first line of `status` and its advice, for sample clusters.

use pgraft::repair::policy::ServerState;
use pgraft::shmem::NodeState;

use super::*;
use crate::model::member::Role;
use crate::model::reporter::Help;
use crate::model::reporter::Reporter;
use crate::report::samples::{healthy, refuse};
use crate::report::successor::{QUORUM_LOSS, RETURN_LOSS};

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
fn a_server_that_is_named_but_not_promoted_is_not_said_to_write() {
    let mut cluster = cluster([State::Running; 3]);
    cluster.members[0].is_promoted = false;
    assert_eq!(verdict(&cluster, "").0, Writes::None);
}

#[test]
fn servers_that_run_without_consensus_are_told_how_to_regain_a_majority() {
    for (servers, error, writes, command) in [
        (1, Trouble::NotStarted, Writes::Unknown, "pgraft_start()"),
        (2, Trouble::NotStarted, Writes::None, "pgraft_start()"),
        (2, Trouble::NoLog, Writes::None, "pgraftctl recover"),
    ] {
        let mut cluster = Cluster { term: None, has_quorum: false, ..cluster([State::Running; 3]) };
        cluster.members.truncate(servers);
        cluster.members[servers - 1].trouble = Some(error);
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
        (primary.trouble, primary.reason) = (Some(Trouble::NoLog), "raft_data_dir is empty".into());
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
    dead.members[0].trouble = Some(Trouble::LostData);
    assert_eq!(verdict(&dead, "").2, "pgraftctl failover --to db2");
    (dead.members[0].state, dead.members[0].trouble) = (State::Unreachable, None);
    assert_eq!(verdict(&dead, "").2, "pgraftctl failover --to db2");
    dead.members[0].state = State::Rejecting;
    assert_eq!(verdict(&dead, "").2, "", "it may restore a backup");
}

#[test]
fn a_standby_that_has_lost_confirmed_wal_is_not_advised() {
    let mut lost = cluster([State::Unreachable, State::Running, State::Running]);
    lost.members[1].lacks_confirmed_wal = true;
    assert_eq!(verdict(&lost, "why").2, "pgraftctl failover --to db3");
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
    cluster.members[0].impairment = Some(Impairment::DiskFailed);
    assert_eq!(verdict(&cluster, "").2, "pgraftctl switchover --to db3");
}

#[test]
fn a_primary_that_cannot_write_wal_accepts_no_writes() {
    let cluster = cluster([State::Running, State::Stopped, State::Stopped]);
    assert_eq!(Verdict::of(&cluster, &Pgraft::default()).writes, Writes::Ok);
    let mut own = Reporter::default();
    (own.pgraft.known, own.pgraft.state) = (true, Some(NodeState::Member));
    own.pgraft.impairment = Some(Impairment::WalStalled);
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
fn no_standby_takes_over_if_all_servers_are_stopped() {
    let (_, text, command) = verdict(&cluster([State::Stopped; 3]), "");
    assert_eq!(text, "NO WRITES: db1, the primary, is stopped, and no standby runs");
    assert_eq!(command, "pgraftctl start db1");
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

/// Each row has a situation, a part of the first line, and a part of the command.
type Row = (fn(&mut Cluster), &'static str, &'static str);

fn check(table: &[Row], before: fn(&mut Cluster)) {
    for (row, (situation, text, command)) in table.iter().enumerate() {
        let mut cluster = healthy();
        before(&mut cluster);
        situation(&mut cluster);
        let found = Verdict::of(&cluster, &Pgraft::default());
        let fits = found.text.contains(text) && found.command.contains(command);
        assert!(fits && found.command.is_empty() == command.is_empty(), "row {row}: {found:?}");
    }
}

#[test]
fn writes_are_ok_only_if_a_new_client_can_log_in() {
    use LoginFailure::*;
    fn from_all(cluster: &mut Cluster, failure: LoginFailure) {
        [2, 3].into_iter().for_each(|from| refuse(cluster, from, 1, failure));
    }
    let table: [Row; 11] = [
        (|_| {}, "Writes OK on node1", ""),
        (|it| it.members[0].is_read_only = true, "default_transaction_read_only", ""),
        (|it| it.members[0].has_full_disk = true, "OK on node1, but its disk is full", ""),
        (
            |it| it.members[0].login_failure = Some(Busy),
            "OK on node1, but it has no connection",
            "",
        ),
        (
            |it| it.members[0].login_failure = Some(Broken),
            "NO WRITES: new sessions fail",
            "switchover",
        ),
        (|it| it.members[0].is_stopping = true, "NO WRITES: node1 is being shut down", "restart"),
        (|it| it.members[0].state = State::Hung, "WRITES UNKNOWN", DOCTOR),
        (|it| from_all(it, Closed), "NO WRITES: node1 accepts no connections", "--in-place"),
        (|it| from_all(it, CutOff), "WRITES UNKNOWN: no other node can connect", DOCTOR),
        (|it| from_all(it, NoRule), "Writes OK on node1", ""),
        (|it| refuse(it, 2, 1, Closed), "Writes OK on node1", ""),
    ];
    check(&table, |_| {});
}

#[test]
fn the_advice_brings_back_the_standby_that_takes_least_effort() {
    let table: [Row; 10] = [
        (|_| {}, "NO WRITES: commits on node1 wait for a standby", "pgraftctl start node2"),
        (|it| it.members[1].repair = Some("being copied".into()), "NO WRITES", "start node3"),
        (|it| it.members[1].has_full_disk = true, "NO WRITES", "df -h"),
        (
            |it| it.members[1..].iter_mut().for_each(|it| it.state = State::Unreachable),
            "NO WRITES",
            "lost.md",
        ),
        (
            |it| it.members[1..].iter_mut().for_each(|it| it.state = State::Streaming),
            "NO WRITES",
            DOCTOR,
        ),
        (
            |it| {
                (it.members[1].state, it.members[2].state) = (State::Unreachable, State::Running);
                it.members[2].trouble = Some(Trouble::NoWal);
            },
            "NO WRITES",
            "pgraftctl logs node3",
        ),
        (
            |it| {
                (it.members[2].state, it.members[2].roles.synchronous) =
                    (State::Streaming, Some(false))
            },
            "the roles of node3 do not let it confirm",
            "start node2",
        ),
        (
            |it| it.members[0].named_standbys = Some(Default::default()),
            "synchronous_standby_names",
            "start node2",
        ),
        (|it| it.waivers = vec!["role app".into()], "NO WRITES", "start node2"),
        (|it| it.waivers = vec![ALL_ROLES.into()], "Writes OK on node1, but only", "start node2"),
    ];
    check(&table, |it| {
        it.commit_wait = Some(CommitWait::Standbys);
        it.members[1..].iter_mut().for_each(|it| it.state = State::Stopped);
    });
}

#[test]
fn the_role_is_advised_for_which_commits_wait() {
    fn zones(cluster: &mut Cluster, zones: [&str; 3]) {
        cluster.needs_zones = true;
        cluster.members[1].roles.replicate_from = None;
        for (member, zone) in cluster.members.iter_mut().zip(zones) {
            member.roles.zone = Some(zone.to_owned()).filter(|zone| !zone.is_empty());
        }
    }
    let table: [Row; 5] = [
        (|_| {}, "the roles allow none", "node node3 --synchronous on"),
        (|it| zones(it, ["a", "", "a"]), "in another zone", "node node2 --zone ZONE"),
        (|it| zones(it, ["a", "a", "b"]), "in another zone", "node node3 --synchronous on"),
        (
            |it| it.members[2].roles = it.members[1].roles.clone(),
            "NO WRITES",
            "node node2 --replicate-from primary",
        ),
        (
            |it| {
                (it.members[2].roles.synchronous, it.members[2].roles.apply_delay_ms) =
                    (None, Some(1))
            },
            "NO WRITES",
            "node node3 --apply-delay 0",
        ),
    ];
    check(&table, |it| {
        it.commit_wait = Some(CommitWait::Standbys);
        it.members[1].roles.replicate_from = Some("archive".into());
        it.members[2].roles.synchronous = Some(false);
    });
}

#[test]
fn commits_may_wait_for_standbys_that_are_connected() {
    use CommitWait::*;
    let table: [Row; 4] = [
        (
            |it| it.commit_wait = Some(Receipt),
            "NO WRITES: commits on node1 wait for standbys that",
            DOCTOR,
        ),
        (
            |it| it.commit_wait = Some(Replay),
            "NO WRITES: commits on node1 wait for the replay on node2",
            "pg_stat_activity",
        ),
        (
            |it| it.commit_wait = Some(ReplayOfSome),
            "Writes OK on node1, but commits with remote_apply",
            "on node2",
        ),
        (
            |it| (it.commit_wait, it.members[2].held_back) = (Some(Replay), true),
            "the replay on node3",
            "recovery_min_apply_delay",
        ),
    ];
    check(&table, |it| {
        it.standbys_needed = Some(1);
        it.members[1..].iter_mut().for_each(|it| it.confirms_commits = Some(true));
    });
}
