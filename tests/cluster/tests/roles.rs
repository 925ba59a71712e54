//! Roles of members and rules for commits (docs/roles.md), and both examples as they are written.

use std::time::Duration;

use pgraft_cluster::api::Api;
use pgraft_cluster::chaos::ARCHIVE;
use pgraft_cluster::check::{
    REPAIRED, SOON, await_streams, await_trouble, await_value, equal, expect, is_error, members,
    pause_sender,
};
use pgraft_cluster::{Cluster, Node, Options, Result, Stop, holds_for, wait_for, with};

const REPLICAS: &str = include_str!("../../../docs/operations/replicas.md");
const ZONES: &str = include_str!("../../../docs/operations/zones.md");
const QUORUM: &str = "synchronous_mode = quorum\n";
const INSERT: &str = "INSERT INTO t VALUES (1)";
const ROWS: &str = "SELECT count(*) FROM t";

fn formed(name: &str, nodes: u32, pgraft: &str) -> Result<Cluster> {
    let pgraft = format!("raft_election_timeout_ms = 2000\n{pgraft}");
    Cluster::form_with_table(name, Options { nodes, failover: true, pgraft, ..Options::default() })
}

fn run(node: &Node, sql: &str) -> Result<()> {
    Ok(node.session()?.run(sql)?)
}

fn alter(node: &Node, arguments: &str) -> Result<()> {
    run(node, &format!("SELECT pgraft_alter_node({arguments})"))
}

/// Waits until the log has a rule such as `1 of 2,3`.
fn await_rule(node: &Node, rule: &str) -> Result<()> {
    let sql = "SELECT concat_ws(' of ', value, (SELECT string_agg(node_id::text, ',') \
               FROM pgraft_get_roles() WHERE confirms_commits)) \
               FROM pgraft_get_metrics() WHERE metric = 'pgraft_synchronous_standbys_needed'";
    await_value(node, sql, rule)
}

fn await_check(node: &Node, path: &str, status: u16) -> Result<()> {
    wait_for(path, SOON, || {
        let answer = Api::of(node).get(path)?;
        equal(answer.status, status, &answer.text).map(Some)
    })
}

#[test]
fn a_reporting_standby_and_a_delayed_one_are_not_promoted() {
    with(formed("roles-replicas", 4, ""), |cluster| {
        let mut ramds = cluster.start_ramds("")?;
        cluster.node(3).follow_page(REPLICAS, "A reporting standby")?;
        for (id, status) in [(2, 200), (3, 503), (4, 503)] {
            await_check(cluster.node(id), "/replica", status)?;
        }
        await_value(cluster.node(4), "SHOW recovery_min_apply_delay", "1h")?;
        let (code, text) = cluster.node(1).pgraftctl(&["switchover", "--to", "node4", "--yes"])?;
        expect(code != 0 && text.contains("delayed"), || text.clone())?;
        pause_sender(cluster.node(1), 2)?;
        run(cluster.node(1), INSERT)?;
        await_value(cluster.node(3), ROWS, "1")?;
        cluster.kill_node(&mut ramds[0]);
        equal(cluster.primary_after(1)?, 2, "the primary")?;
        run(cluster.node(2), INSERT)?;
        await_value(cluster.node(3), ROWS, "2")?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_streams(cluster.node(1), cluster.node(2))?;
        cluster.node(2).await_healthy_cluster()?;
        cluster.node(2).change(&["restart", "node4", "--yes"])?;
        cluster.node(3).follow_page(REPLICAS, "After a mistake")?;
        await_value(cluster.node(4), "SHOW recovery_min_apply_delay", "1d")?;
        run(cluster.node(4), "ALTER SYSTEM RESET ALL")?;
        let in_file = "SELECT setting FROM pg_file_settings WHERE name ~ 'apply_delay'";
        let delay = cluster.node(4).session()?.value(in_file)?;
        equal(delay.as_deref(), Some("86400000"), "the delay for the next reload")?;
        cluster.node(2).change(&["stop", "node4", "--yes"])?;
        let text = cluster.node(2).change(&["restart", "--all", "--dry-run"])?;
        expect(text.contains("node4 is delayed and stays stopped"), || text.clone())?;
        expect(!text.contains("node4:"), || text)?;
        cluster.node(2).change(&["start", "node4"])?;
        await_value(cluster.node(4), ROWS, "0")?;
        cluster.node(3).follow_page(REPLICAS, "End the delay")?;
        await_value(cluster.node(4), ROWS, "2")?;
        await_check(cluster.node(4), "/replica", 200)
    });
}

#[test]
fn a_new_member_does_not_vote_while_that_would_stop_commits() {
    let zones = format!("{QUORUM}synchronous_zones = 2\nsynchronous_mode_strict = on\n");
    with(formed("roles-learner", 1, &zones), |cluster| {
        alter(cluster.node(1), "1, zone => 'east'")?;
        let id = cluster.add_node()?;
        cluster.node_mut(id).start()?;
        run(cluster.node(id), "SELECT pgraft_init(); SELECT pgraft_start()")?;
        let _ramds = cluster.start_ramds("")?;
        let (primary, address) = (cluster.node(1), cluster.node(id).raft_address());
        run(primary, &format!("SELECT pgraft_add_node('{address}', {id})"))?;
        await_streams(cluster.node(id), primary)?;
        primary.await_output(&["status"], "pgraftctl node node2 --zone ZONE")?;
        holds_for("node 2 is a learner, and commits go on", Duration::from_secs(2), || {
            Ok(run(primary, INSERT).is_ok() && members(primary, true)?.len() == 1)
        })?;
        primary.change(&["node", "node2", "--zone", "west"])?;
        await_rule(primary, "1 of 2")?;
        run(primary, INSERT)
    });
}

#[test]
fn each_commit_is_in_two_sites() {
    with(formed("roles-sites", 5, ""), |cluster| {
        let mut ramds = cluster.start_ramds("")?;
        cluster.node(3).follow_page(ZONES, "Five servers")?;
        await_check(cluster.node(2), "/async", 200)?;
        await_check(cluster.node(4), "/sync", 200)?;
        for standby in [2, 3, 4] {
            pause_sender(cluster.node(1), standby)?;
        }
        run(cluster.node(1), INSERT)?;
        cluster.kill_node(&mut ramds[0]);
        let next = cluster.primary_after(1)?;
        expect(next <= 3, || format!("node {next} is the primary"))?;
        await_value(cluster.node(next), ROWS, "1")?;
        ramds[0] = cluster.node(1).start_ramd()?;
        cluster.await_streaming(next, REPAIRED)?;
        ramds[3..].iter_mut().for_each(|ramd| cluster.kill_node(ramd));
        let mut session = cluster.node(next).session()?;
        let commit = std::thread::spawn(move || session.run(INSERT));
        holds_for("the commit waits", Duration::from_secs(1), || Ok(!commit.is_finished()))?;
        cluster.node(3).follow_page(ZONES, "Go on without the west")?;
        wait_for("the commit ends", Duration::from_secs(5), || {
            Ok(commit.is_finished().then_some(()))
        })?;
        commit.join().expect("no panic")?;
        await_trouble(cluster.node(next), "no standby in another zone")?;
        cluster.node_mut(5).start()?;
        await_rule(cluster.node(next), "1 of 5")
    });
}

#[test]
fn priority_chooses_the_successor_and_zero_forbids_it() {
    with(formed("roles-priority", 3, ""), |cluster| {
        alter(cluster.node(3), "2, 0")?;
        let error = cluster.node(1).session()?.error("SELECT pgraft_transfer_leadership(2)")?;
        is_error(&error, "55000", &["priority is 0"])?;
        alter(cluster.node(3), "2, 1")?;
        alter(cluster.node(3), "3, 2")?;
        cluster.node_mut(1).stop(Stop::Fast)?;
        equal(cluster.primary_after(1)?, 3, "the primary")
    });
}

#[test]
fn a_delay_in_the_configuration_leaves_the_promotion_to_a_person() {
    with(formed("roles-last", 3, ""), |cluster| {
        cluster.node(3).configure(true, "recovery_min_apply_delay = 1h")?;
        cluster.node(3).reload();
        await_value(cluster.node(3), "SHOW recovery_min_apply_delay", "1h")?;
        alter(cluster.node(1), "2, 0")?;
        run(cluster.node(1), INSERT)?;
        cluster.node_mut(1).stop(Stop::Fast)?;
        await_trouble(cluster.node(2), "no other server can take over")?;
        run(cluster.node(2), "SELECT pgraft_transfer_leadership(3)")?;
        await_value(cluster.node(3), ROWS, "1")
    });
}

/// The last record begins more than a segment before the end of the WAL.
#[test]
fn the_next_primary_fetches_the_wal_of_a_delayed_standby_that_was_restarted() {
    for (name, mode) in [("roles-fetch", ""), ("roles-fetch-quorum", QUORUM)] {
        with(formed(name, 3, mode), |cluster| {
            await_streams(cluster.node(3), cluster.node(1))?;
            cluster.node(3).configure(true, "recovery_min_apply_delay = 1h")?;
            cluster.node(3).reload();
            await_value(cluster.node(3), "SHOW recovery_min_apply_delay", "1h")?;
            run(cluster.node(1), INSERT)?;
            cluster.node_mut(2).stop(Stop::Fast)?;
            run(cluster.node(1), INSERT)?;
            let long = "SELECT pg_logical_emit_message(false, '', repeat('x', 40 << 20), true)";
            let end = cluster.node(1).session()?.value(long)?.unwrap_or_default();
            let has_all = format!("SELECT pg_last_wal_receive_lsn() >= '{end}'");
            await_value(cluster.node(3), &has_all, "t")?;
            cluster.kill_together(&[1, 3]);
            cluster.node_mut(3).start()?;
            cluster.node_mut(2).start()?;
            await_value(cluster.node(3), &has_all, "t")?;
            await_value(cluster.node(2), "SELECT pg_is_in_recovery()", "f")?;
            await_value(cluster.node(2), ROWS, "2")
        });
    }
}

#[test]
fn all_servers_keep_the_wal_that_a_delayed_standby_has_not_received() {
    with(formed("roles-kept", 3, ""), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let begin_segment = |node: &Node| -> Result<String> {
            ["SELECT pg_switch_wal()", INSERT, "CHECKPOINT"]
                .iter()
                .try_for_each(|it| run(node, it))?;
            let start = "SELECT l - (l - '0/0') % (16 << 20) FROM pg_current_wal_lsn() l";
            let lsn = node.session()?.value(start)?.unwrap_or_default();
            Ok(format!(
                "SELECT restart_lsn < '{lsn}' FROM pg_replication_slots WHERE slot_name ~ '3'"
            ))
        };
        cluster.node(1).change(&["node", "3", "--apply-delay", "1h", "--yes"])?;
        await_value(cluster.node(3), "SHOW recovery_min_apply_delay", "1h")?;
        await_value(cluster.node(2), &begin_segment(cluster.node(1))?, "f")?;
        cluster.kill_node(&mut ramds[0]);
        await_value(cluster.node(2), "SELECT pg_is_in_recovery()", "f")?;
        ramds[0] = cluster.node(1).start_ramd()?;
        cluster.node(2).await_healthy_cluster()?;
        let keeps_earlier_wal = begin_segment(cluster.node(2))?;
        await_value(cluster.node(1), ROWS, "2")?;
        run(cluster.node(1), "CHECKPOINT")?;
        cluster.node(2).change(&["switchover", "--yes"])?;
        let first = cluster.node(1);
        await_value(first, &keeps_earlier_wal, "t")?;
        first.change(&["config", "set", "max_slot_wal_keep_size=16MB", "wal_keep_size=0"])?;
        (0..2).try_for_each(|_| begin_segment(first).map(drop))?;
        first.await_output(&["doctor"], "node3 needs WAL that was removed")
    });
}

#[test]
fn a_delay_that_is_extended_while_the_standby_is_down_holds_from_its_start() {
    with(formed("roles-extend", 3, ""), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        for reboots in [false, true] {
            let (first, third) = (cluster.node(1), cluster.node(3));
            first.change(&["node", "3", "--apply-delay", "0", "--yes"])?;
            run(first, INSERT)?;
            await_value(third, ROWS, "1")?;
            first.change(&["node", "3", "--apply-delay", "5s", "--yes"])?;
            await_value(third, "SHOW recovery_min_apply_delay", "5s")?;
            let mistake = "WITH d AS (DELETE FROM t) SELECT now()";
            let time = first.session()?.value(mistake)?.unwrap_or_default();
            await_value(third, "SELECT pg_last_wal_receive_lsn() > pg_last_wal_replay_lsn()", "t")?;
            match reboots {
                true => cluster.kill_node(&mut ramds[2]),
                false => drop(first.change(&["stop", "3", "--yes"])?),
            }
            let first = cluster.node(1);
            first.change(&["node", "3", "--apply-delay", "24h", "--yes"])?;
            await_value(first, &format!("SELECT now() - '{time}' > interval '5 s'"), "t")?;
            match reboots {
                true => ramds[2] = cluster.node(3).start_ramd()?,
                false => drop(first.change(&["start", "3", "--yes"])?),
            }
            await_value(cluster.node(3), "SHOW recovery_min_apply_delay", "1d")?;
            let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event ~ 'ApplyDelay'";
            await_value(cluster.node(3), waits, "1")?;
            await_value(cluster.node(3), ROWS, "1")?;
        }
        Ok(())
    });
}

/// Commits one row on each of two timelines. Returns the standby that is left.
fn replay_two_timelines(cluster: &mut Cluster) -> Result<u32> {
    await_value(cluster.node(1), "SELECT count(*) FROM pg_stat_replication", "2")?;
    run(cluster.node(1), INSERT)?;
    cluster.node_mut(1).stop(Stop::Fast)?;
    let primary = cluster.primary_after(1)?;
    let standby = 5 - primary;
    run(cluster.node(primary), INSERT)?;
    await_value(cluster.node(standby), ROWS, "2")?;
    Ok(standby)
}

#[test]
fn a_new_delay_does_not_take_a_standby_back_to_an_earlier_timeline_after_a_crash() {
    with(formed("roles-kept", 3, ""), |cluster| {
        let standby = replay_two_timelines(cluster)?;
        cluster.node(standby).configure(true, "recovery_min_apply_delay = 1h")?;
        cluster.node(standby).reload();
        let timeline = "SELECT min_recovery_end_timeline FROM pg_control_recovery()";
        await_value(cluster.node(standby), timeline, "2")?;
        cluster.node_mut(standby).kill_all();
        cluster.node_mut(standby).start()?;
        await_value(cluster.node(standby), ROWS, "2")
    });
}

#[test]
fn a_delayed_standby_finds_the_end_of_its_wal_on_a_later_timeline() {
    with(formed("roles-timeline", 3, ""), |cluster| {
        let standby = replay_two_timelines(cluster)?;
        let end = cluster.node(standby).session()?.value("SELECT pg_last_wal_replay_lsn()")?;
        cluster.node_mut(standby).kill_all();
        cluster.node(standby).configure(true, "recovery_min_apply_delay = 1h")?;
        cluster.node_mut(standby).start()?;
        let has_all = format!("SELECT pg_last_wal_receive_lsn() >= '{}'", end.unwrap_or_default());
        await_value(cluster.node(standby), &has_all, "t")?;
        await_value(
            cluster.node(standby),
            "SELECT pg_last_wal_replay_lsn() < pg_last_wal_receive_lsn()",
            "t",
        )
    });
}

#[test]
fn commits_do_without_stuck_standbys_after_the_log_has_said_so() {
    let settings = format!(
        "{QUORUM}synchronous_node_count = 2\nsynchronous_mode_strict = off\n\
         stall_timeout_ms = 2000\n"
    );
    with(formed("roles-alone", 3, &settings), |cluster| {
        await_rule(cluster.node(1), "2 of 2,3")?;
        await_value(
            cluster.node(2),
            "SELECT count(*) FROM pgraft_get_roles() WHERE has_every_commit",
            "2",
        )?;
        for (standby, rule) in [(2, "1 of 3"), (3, "0")] {
            pause_sender(cluster.node(1), standby)?;
            run(cluster.node(1), INSERT)?;
            await_rule(cluster.node(1), rule)?;
        }
        cluster.node_mut(1).kill_all();
        await_trouble(cluster.node(2), "had no synchronous standby")?;
        cluster.node_mut(1).start()?;
        await_rule(cluster.node(1), "2 of 2,3")?;
        alter(cluster.node(1), "2, synchronous => false")?;
        await_rule(cluster.node(1), "1 of 3")?;
        cluster.node_mut(1).kill_all();
        let next = cluster.node(cluster.primary_after(1)?);
        run(next, INSERT)?;
        await_value(next, ROWS, "3")
    });
}

#[test]
fn standbys_get_the_lone_commits_of_a_primary_that_returns_without_its_raft_directory() {
    let settings = format!("{QUORUM}synchronous_mode_strict = off\nstall_timeout_ms = 2000\n");
    with(formed("roles-no-log", 3, &settings), |cluster| {
        await_rule(cluster.node(1), "1 of 2,3")?;
        [2, 3].into_iter().try_for_each(|id| pause_sender(cluster.node(1), id).map(drop))?;
        run(cluster.node(1), INSERT)?;
        await_rule(cluster.node(1), "0")?;
        cluster.node_mut(1).kill_all();
        await_trouble(cluster.node(2), "had no synchronous standby")?;
        std::fs::remove_dir_all(cluster.node(1).raft()).unwrap();
        cluster.node_mut(1).start()?;
        await_value(cluster.node(2), ROWS, "1")?;
        await_value(cluster.node(2), "SELECT pgraft_transfer_leadership(2)", "t")?;
        await_value(cluster.node(2), "SELECT pg_is_in_recovery()", "f")
    });
}

#[test]
fn a_standby_follows_another_one_or_only_the_archive() {
    let (pgraft, postgresql) = (Options::calm().pgraft, ARCHIVE.to_owned());
    let options = Options { failover: true, pgraft, postgresql, ..Options::default() };
    with(Cluster::form_with_table("roles-source", options), |cluster| {
        cluster.make_folder("archive")?;
        let keeps_wal =
            "SELECT count(restart_lsn) FROM pg_replication_slots WHERE slot_name = 'pgraft_3'";
        alter(cluster.node(1), "3, replicate_from => '2'")?;
        await_value(
            cluster.node(2),
            "SELECT application_name FROM pg_stat_replication",
            "pgraft_3",
        )?;
        let end = cluster.node(1).session()?.value("SELECT pg_switch_wal()")?.unwrap_or_default();
        run(cluster.node(1), "CREATE TABLE later ()")?;
        await_value(cluster.node(1), &format!("{keeps_wal} AND restart_lsn > '{end}'"), "1")?;
        cluster.node_mut(2).kill_all();
        await_streams(cluster.node(3), cluster.node(1))?;
        cluster.node_mut(2).start()?;
        await_value(
            cluster.node(2),
            "SELECT application_name FROM pg_stat_replication",
            "pgraft_3",
        )?;
        let _ramds = cluster.start_ramds("")?;
        cluster.node(1).await_healthy_cluster()?;
        alter(cluster.node(1), "3, replicate_from => 'archive'")?;
        await_value(cluster.node(2), keeps_wal, "0")?;
        cluster.node(1).change(&["switchover", "--yes"])?;
        run(cluster.node(2), INSERT)?;
        run(cluster.node(2), "SELECT pg_switch_wal()")?;
        await_value(cluster.node(3), ROWS, "1")?;
        await_value(cluster.node(3), "SHOW primary_conninfo", "")?;
        cluster.node(2).await_healthy_cluster()?;
        alter(cluster.node(2), "1, replicate_from => '3'")?;
        await_value(cluster.node(2), "SELECT count(*) FROM pg_stat_replication", "0")?;
        await_value(cluster.node(3), "SELECT count(*) FROM pg_stat_replication", "1")?;
        cluster.node(2).change(&["switchover", "--yes"])?;
        alter(cluster.node(1), "3, replicate_from => 'primary'")?;
        await_streams(cluster.node(3), cluster.node(1))
    });
}
