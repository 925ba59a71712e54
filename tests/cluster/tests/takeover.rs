//! The primary is lost while something is wrong with a standby or with the WAL archive. Another
//! server accepts commits all the same.

use std::fs;
use std::time::{Duration, Instant};

use pgraft_cluster::check::{
    ASYNCHRONOUS, REPAIRED, SOON, await_log, await_process, await_trouble, await_value, equal,
    expect, pause_sender,
};
use pgraft_cluster::{Cluster, Failure, Options, Result, Stop, wait_for, with};
use rustix::process::Signal;

const AT_MOST: Duration = Duration::from_secs(10);
const QUORUM: &str = "synchronous_mode = quorum\n";

fn formed(name: &str, pgraft: &str, postgresql: &str) -> Result<Cluster> {
    let (pgraft, postgresql) = (pgraft.to_owned(), postgresql.to_owned());
    Cluster::form_with_table(
        name,
        Options { failover: true, pgraft, postgresql, ..Options::default() },
    )
}

/// Kills node 1. Returns the next primary, once it has acknowledged a commit.
fn fail_over(cluster: &mut Cluster) -> Result<u32> {
    let began = Instant::now();
    cluster.node_mut(1).kill_all();
    let next = cluster.primary_after_within(1, AT_MOST)?;
    cluster.node(next).session()?.run("INSERT INTO t VALUES (2)")?;
    expect(began.elapsed() < AT_MOST, || format!("it took {:?}", began.elapsed()))?;
    Ok(next)
}

/// Gives node 3 a little more WAL than node 2, so that it is the first choice.
fn put_node_3_ahead(cluster: &Cluster) -> Result<()> {
    let mut session = cluster.node(1).session()?;
    pause_sender(cluster.node(1), 2)?;
    session.run("INSERT INTO t VALUES (1)")?;
    let sql = "SELECT max(flush_lsn) = pg_current_wal_flush_lsn() FROM pg_stat_replication";
    wait_for("node 3 has the row", SOON, || Ok(session.is_true(sql)?.then_some(())))
}

#[test]
fn a_standby_whose_replay_hangs_gives_way_to_the_next() {
    with(formed("takeover-replay", "stall_timeout_ms = 2000\n", ""), |cluster| {
        await_process(cluster.node(3), "startup")?.pause();
        put_node_3_ahead(cluster)?;
        equal(fail_over(cluster)?, 2, "the primary")?;
        await_log(cluster.node(3), "resigns as the primary: its promotion makes no").map(drop)
    });
}

#[test]
fn a_standby_that_ends_in_its_promotion_gives_way_to_the_next() {
    with(formed("takeover-ends", "", ""), |cluster| {
        // PostgreSQL cannot put the first segment of the next timeline there.
        let mut session = cluster.node(1).session()?;
        let name = session.value("SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 9)")?;
        let segment = format!("pg_wal/00000002{}", name.unwrap_or_default());
        fs::create_dir(cluster.node(3).data().join(segment))
            .map_err(Failure::while_doing("create a directory"))?;
        put_node_3_ahead(cluster)?;
        cluster.node_mut(1).kill_all();
        cluster.node_mut(3).await_stop()?;
        cluster.node_mut(3).start()?;
        equal(cluster.primary_after_within(1, AT_MOST)?, 2, "the primary")?;
        equal(cluster.node(3).log().matches("promoting this server").count(), 1, "attempts")
    });
}

#[test]
fn a_standby_with_a_full_disk_is_not_chosen() {
    with(formed("takeover-full", ASYNCHRONOUS, ""), |cluster| {
        cluster.node_mut(3).stop(Stop::Fast)?;
        let disk = cluster.small_disk_at(3, &cluster.node(3).data().join("pg_wal"), 100)?;
        cluster.node_mut(3).start()?;
        cluster.await_streaming(1, REPAIRED)?;
        disk.fill_but(5)?;
        await_trouble(cluster.node(3), "the file system of its WAL is full")?;
        put_node_3_ahead(cluster)?;
        equal(fail_over(cluster)?, 2, "the primary")
    });
}

#[test]
fn a_hanging_archive_delays_neither_the_promotion_nor_the_other_standby() {
    let hangs = "restore_command = 'test -e ../../gone && sleep 100'\n";
    for (name, mode) in [("takeover-archive", ""), ("takeover-archive-quorum", QUORUM)] {
        with(formed(name, mode, hangs), |cluster| {
            cluster.make_folder("gone")?;
            let next = fail_over(cluster)?;
            let mut other = cluster.node(5 - next).session()?;
            wait_for("the other standby follows", SOON, || Ok(other.value("TABLE t")?))?;
            let left = cluster.node(next).processes().into_iter().map(|process| process.title());
            equal(left.filter(|title| title.contains("sleep")).count(), 0, "commands that are left")
        });
    }
}

#[test]
fn a_standby_streams_again_although_a_call_of_restore_command_hangs() {
    let hangs = "restore_command = 'rmdir ../../once && sleep 100'\n";
    with(formed("takeover-restore", "", hangs), |cluster| {
        let once = cluster.make_folder("once")?;
        await_process(cluster.node(3), "walreceiver")?.signal(Signal::TERM);
        wait_for("the command hangs", SOON, || Ok((!once.exists()).then_some(())))?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
        wait_for("the row", 2 * SOON, || Ok(cluster.node(3).session()?.value("TABLE t")?)).map(drop)
    });
}

#[test]
fn paused_standbys_replay_all_commits_and_take_over() {
    with(formed("takeover-paused", QUORUM, ""), |cluster| {
        for id in [2, 3] {
            cluster.node(id).session()?.run("SELECT pg_wal_replay_pause()")?;
        }
        cluster.node(1).session()?.run("INSERT INTO t SELECT generate_series(1, 999)")?;
        let next = fail_over(cluster)?;
        let rows = cluster.node(next).session()?.value("SELECT count(*) FROM t")?;
        equal(rows.as_deref(), Some("1000"), "rows")
    });
}

#[test]
fn standbys_follow_the_log_whatever_their_recovery_target_timeline() {
    with(formed("takeover-fixed", QUORUM, "recovery_target_timeline = 'current'\n"), |cluster| {
        fail_over(cluster).map(drop)
    });
}

#[test]
fn a_standby_that_has_passed_its_recovery_target_timeline_recovers_from_a_crash() {
    with(formed("takeover-passed", QUORUM, "recovery_target_timeline = '1'\n"), |cluster| {
        let next = fail_over(cluster)?;
        let (primary, standby) = (cluster.node(next), cluster.node(5 - next));
        primary.session()?.run("CHECKPOINT; INSERT INTO t VALUES (3)")?;
        await_value(standby, "SELECT max(a) FROM t", "3")?;
        standby.session()?.run("CHECKPOINT")?;
        await_process(standby, "walreceiver")?.signal(Signal::KILL);
        await_log(standby, "reinitializing")?;
        await_value(standby, "SELECT received_tli FROM pg_stat_wal_receiver", "2")
    });
}

#[test]
fn a_standby_reports_settings_that_would_keep_it_from_a_failover() {
    with(formed("takeover-settings", "auto_failover_enabled = off\n", ""), |cluster| {
        cluster.node(2).configure(true, "work_men = 1MB")?;
        await_trouble(cluster.node(2), "unrecognized configuration parameter")?;
        await_trouble(cluster.node(2), "node.conf\" line")?;
        cluster.node_mut(1).stop(Stop::Fast)?;
        cluster.node(1).alter("max_locks_per_transaction = 300")?;
        cluster.node_mut(1).start()?;
        await_trouble(cluster.node(3), "restart this server with max_locks_per_transaction = 300")
            .map(drop)
    });
}
