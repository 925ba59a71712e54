//! The time and the loss of a failover on a busy database (docs/busy.md).

use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft_cluster::check::{
    ASYNCHRONOUS, REPAIRED, SOON, await_log, await_value, await_version, equal, expect,
};
use pgraft_cluster::check::{await_streams, await_trouble, metric, pause_sender};
use pgraft_cluster::writer::{Kind, Pace, Writers};
use pgraft_cluster::{Cluster, Node, Options, Result, Session, repetitions, wait_for, with};

/// Writes about 20 MB of WAL.
const BULK: &str = "INSERT INTO t SELECT generate_series(1, 300000)";

fn formed(name: &str, pgraft: &str, network: bool) -> Result<Cluster> {
    let (pgraft, postgresql) = (pgraft.into(), "max_standby_streaming_delay = -1".into());
    let options = Options { failover: true, network, pgraft, postgresql, ..Options::default() };
    let cluster = Cluster::form_with_table(name, options)?;
    cluster.nodes().iter().try_for_each(await_version)?;
    cluster.settled_primary(SOON).map(|_| cluster)
}

/// Lets a report on each of these standbys hold up the replay, until they are so far behind.
fn hold_back(cluster: &Cluster, standbys: &[u32], seconds: f64) -> Result<Vec<Session>> {
    let begin = |id: &u32| {
        await_value(cluster.node(*id), "SELECT count(*) FROM t", "0")?;
        let mut report = cluster.node(*id).session()?;
        Ok(report.run("BEGIN; TABLE t").map(|()| report)?)
    };
    let reports = standbys.iter().map(begin).collect::<Result<_>>()?;
    let mut writer = cluster.node(1).session()?;
    writer.run("TRUNCATE t")?;
    wait_for("a backlog", 3 * SOON, || {
        writer.run(BULK)?;
        Ok((backlog(cluster.node(standbys[0]))? >= seconds).then_some(()))
    })?;
    Ok(reports)
}

/// The server first gets the time to find the disk writable.
fn make_read_only(disk: &std::path::Path) -> Result<()> {
    std::fs::create_dir(disk.join("PG_18_1")).expect("the directory of a tablespace");
    sleep(Duration::from_secs(2));
    let mount = std::process::Command::new("mount").args(["-o", "remount,ro"]).arg(disk).status();
    expect(mount.is_ok_and(|it| it.success()), || "could not remount the disk".into())
}

fn backlog(standby: &Node) -> Result<f64> {
    metric(standby, "pgraft_replay_backlog_seconds")
}

#[test]
fn the_standbys_replay_before_a_switchover_holds_any_commit() {
    with(formed("catch-up", "synchronous_mode = quorum", false), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let mut reports = hold_back(cluster, &[2, 3], 0.6)?;
        cluster.node(3).session()?.run("SELECT pg_wal_replay_pause()")?;
        wait_for("the estimate has the backlog", SOON, || {
            Ok((metric(cluster.node(1), "pgraft_failover_estimate_seconds")? > 0.9).then_some(()))
        })?;
        cluster.node(3).await_output(&["status"], "a failover after a crash would take about")?;
        cluster.node(1).change(&["switchover", "--to", "2", "--yes"])?;
        for (node, report) in cluster.nodes()[1..].iter().zip(&mut reports) {
            report.error("SELECT 1")?;
            let order =
                [await_log(node, "conflict with recovery")?, await_log(node, "node 2 is to be")?];
            expect(order.is_sorted(), || "the report has ended only in the pause".into())?;
        }
        Ok(())
    });
}

#[test]
fn a_session_that_waits_for_a_switchover_does_not_conflict_with_the_replay() {
    with(formed("own-conflict", "drain_timeout_ms = 4000", false), |cluster| {
        let (mut writer, mut caller) = (cluster.node(1).session()?, cluster.node(2).session()?);
        // The switchover waits for this transaction, which has no snapshot.
        let mut open = cluster.node(1).application()?;
        open.run("BEGIN; SELECT 1")?;
        writer.run("SELECT pgraft_resume()")?;
        let call = std::thread::spawn(move || caller.run("SELECT pgraft_transfer_leadership(2)"));
        let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgraftCommand'";
        await_value(cluster.node(2), waits, "1")?;
        for sql in ["INSERT INTO t VALUES (1)", "DELETE FROM t", "VACUUM (TRUNCATE off) t"] {
            writer.run(sql)?;
        }
        open.run("COMMIT")?;
        Ok(call.join().expect("a thread")?)
    });
}

#[test]
fn a_standby_that_is_ready_fetches_the_wal_of_one_that_is_far_behind_with_its_replay() {
    with(formed("ready-first", "", false), |cluster| {
        let _report = hold_back(cluster, &[2], 0.8)?;
        let mut writer = cluster.node(1).session()?;
        writer.run("CREATE TABLE last (a int)")?;
        await_value(cluster.node(3), "SELECT count(*) FROM last", "0")?;
        pause_sender(cluster.node(1), 3)?;
        writer.run("INSERT INTO last VALUES (1)")?;
        let end = writer.value("SELECT pg_current_wal_flush_lsn()")?.unwrap_or_default();
        await_value(cluster.node(2), &format!("SELECT pg_last_wal_receive_lsn() >= '{end}'"), "t")?;
        cluster.node_mut(1).kill_all();
        equal(cluster.primary_after_within(1, SOON)?, 3, "the next primary")?;
        await_value(cluster.node(3), "SELECT count(*) FROM last", "1")
    });
}

#[test]
fn a_standby_whose_replay_hangs_is_reported_and_passed_over() {
    with(formed("replay-hangs", "", false), |cluster| {
        let ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["node", "2", "--failover-priority", "5", "--yes"])?;
        let mut processes = cluster.node(2).processes().into_iter();
        let startup = processes.find(|it| it.title().contains(" startup")).expect("a process");
        startup.pause();
        let mut writer = cluster.node(1).session()?;
        wait_for("status reports it", 3 * SOON, || {
            writer.run("INSERT INTO t VALUES (0)")?;
            let (_, text) = cluster.node(3).pgraftctl(&["status"])?;
            Ok(text.contains("node2 is impaired: its replay makes no progress").then_some(()))
        })?;
        pause_sender(cluster.node(1), 3)?;
        writer.run("INSERT INTO t VALUES (1)")?;
        let end = writer.value("SELECT pg_current_wal_flush_lsn()")?.unwrap_or_default();
        await_value(cluster.node(2), &format!("SELECT pg_last_wal_receive_lsn() >= '{end}'"), "t")?;
        drop(ramds);
        cluster.node_mut(1).kill_all();
        equal(cluster.primary_after_within(1, SOON)?, 3, "the next primary")?;
        startup.resume();
        expect(!cluster.node(3).log().contains("node 2 is to be"), || "node 2 was named".into())?;
        await_value(cluster.node(3), "SELECT max(a) FROM t", "1")
    });
}

#[test]
fn max_replay_lag_slows_commits_only_while_the_best_standby_is_behind() {
    with(formed("replay-lag", "max_replay_lag = 500ms", false), |cluster| {
        let primary = cluster.node(1);
        let is_slowed = || {
            let before = metric(primary, "pgraft_brake_seconds_total")?;
            primary.session()?.run("INSERT INTO t SELECT generate_series(1, 20000)")?;
            metric(primary, "pgraft_brake_seconds_total").map(|after| after > before)
        };
        let mut reports = hold_back(cluster, &[2, 3], 0.35)?;
        wait_for("commits are slowed", SOON, || Ok(is_slowed()?.then_some(())))?;
        reports.pop();
        wait_for("commits go on", SOON, || Ok((!is_slowed()?).then_some(())))?;
        expect(backlog(cluster.node(2))? > 0.3, || "node 2 has replayed, too".into())
    });
}

#[test]
fn with_max_loss_commits_do_without_standbys_only_for_that_time() {
    with(formed("max-loss", "max_loss = 2s", false), |cluster| {
        await_log(cluster.node(1), "except for those of the last 2000 ms")?;
        let pause = Duration::from_millis(20);
        let pace = Pace { pause, pause_after_failure: pause };
        let writers = Writers::start(cluster, cluster.node(1), &[Kind::Insert, Kind::Block], pace)?;
        writers.ledger().await_commit(1, SOON)?;
        let shown = "BEGIN; INSERT INTO t VALUES (1); COMMIT; SHOW synchronous_commit";
        equal(cluster.node(1).session()?.value(shown)?.as_deref(), Some("on"), "the setting")?;
        pause_sender(cluster.node(1), 2)?;
        await_trouble(cluster.node(1), "node 2 is connected, but receives no WAL")?;
        let estimate = "pgraft_failover_estimate_seconds";
        equal(metric(cluster.node(1), estimate).unwrap_or(0.0), 0.0, estimate)?;
        pause_sender(cluster.node(1), 3)?;
        await_trouble(cluster.node(1), "connected, but receive no WAL")?;
        cluster.node_mut(1).kill_all();
        let new = cluster.primary_after_within(1, SOON)?;
        let verdict = writers.stop()?.compare(cluster.node(new))?;
        let is_bounded = verdict.windows_ms.values().all(|ms| *ms <= 2250.0);
        expect(verdict.lost.len() > 2 && is_bounded, || verdict.to_string())?;
        equal(metric(cluster.node(new), "pgraft_max_loss_seconds")?, 2.0, "the promise")
    });
}

#[test]
fn a_primary_is_replaced_if_a_tablespace_is_read_only_or_its_data_is_gone() {
    with(formed("data-gone", "stall_timeout_ms = 2000", false), |cluster| {
        let old = cluster.node(1);
        let space = old.data().join("pg_tblspc/99999");
        let disk = cluster.small_disk_at(1, &space, 1)?;
        make_read_only(&space)?;
        let second = cluster.primary_after_within(1, Duration::from_secs(8))?;
        await_log(old, "resigns as the primary: its data directory or a tablespace")?;
        disk.remove()?;
        await_streams(cluster.node(5 - second), cluster.node(second))?;
        let data = cluster.node(second).data();
        std::fs::remove_dir_all(data.join("global")).expect("a directory");
        std::fs::remove_file(data.join("postmaster.pid")).expect("a file");
        equal(
            cluster.primary_after_within(second, Duration::from_secs(8))?,
            5 - second,
            "the last",
        )?;
        await_log(cluster.node(second), "received immediate shutdown request").map(drop)
    });
}

#[test]
fn a_primary_that_crashes_without_its_wal_is_replaced_at_once() {
    with(formed("wal-gone", "", false), |cluster| {
        let (_ramds, old) = (cluster.start_healthy("")?, cluster.node(1));
        let mut session = old.session()?;
        std::fs::rename(old.data().join("pg_wal"), old.data().join("gone")).expect("a directory");
        // The server crashes when it needs another segment.
        session.error("SELECT pg_switch_wal(); INSERT INTO t VALUES (1)")?;
        cluster.primary_after_within(1, Duration::from_secs(20)).map(drop)
    });
}

#[test]
fn a_delayed_standby_is_promoted_on_request_also_after_its_restart() {
    let options =
        Options { nodes: 2, failover: true, pgraft: ASYNCHRONOUS.into(), ..Options::default() };
    with(Cluster::form_with_table("delayed-restart", options), |cluster| {
        let (_ramds, old, delayed) = (cluster.start_healthy("")?, cluster.node(1), cluster.node(2));
        old.change(&["node", "2", "--apply-delay", "1h", "--yes"])?;
        await_value(delayed, "SHOW recovery_min_apply_delay", "1h")?;
        let mut writer = old.session()?;
        writer.run("INSERT INTO t VALUES (1)")?;
        let end = writer.value("SELECT pg_current_wal_flush_lsn()")?.unwrap_or_default();
        await_value(delayed, &format!("SELECT pg_last_wal_receive_lsn() >= '{end}'"), "t")?;
        old.change(&["restart", "2", "--yes"])?;
        old.change(&["stop", "1", "--yes"])?;
        delayed.await_output(&["status"], "has the most WAL, but it is delayed")?;
        delayed.change(&["failover", "--to", "2", "--yes"])?;
        await_value(delayed, "SELECT count(*) FROM t", "1")
    });
}

#[test]
fn an_abandoned_promotion_ends_the_switchover_and_is_found_in_the_archive() {
    let hangs = "recovery_end_command = 'kill -STOP $PPID; \
                 while test -e ../../slow; do sleep 0.1; done; kill -CONT $PPID'\n";
    let postgresql = format!("{}{hangs}", pgraft_cluster::chaos::ARCHIVE);
    let pgraft = "stall_timeout_ms = 2000".into();
    let options = Options { nodes: 2, failover: true, pgraft, postgresql, ..Options::default() };
    with(Cluster::form_with_table("abandoned", options), |cluster| {
        let (slow, old) = (cluster.make_folder("slow")?, cluster.node(1));
        cluster.make_folder("archive")?;
        let _ramds = cluster.start_healthy("")?;
        let (code, text) = old.pgraftctl(&["switchover", "--yes"])?;
        expect(code == 1 && text.contains("the promotion of node2 failed"), || text.clone())?;
        std::fs::remove_dir(slow).expect("a directory");
        old.await_output(&["doctor"], "it would follow timeline 2 in the archive")?;
        cluster.node(2).await_output(&["status"], "does not write: pgraftctl switchover")?;
        cluster.await_streaming(1, REPAIRED)?;
        old.change(&["switchover", "--yes"])?;
        old.await_healthy_cluster()?;
        let (_, text) = old.pgraftctl(&["doctor"])?;
        expect(!text.contains("it would follow timeline"), || text.clone())
    });
}

#[test]
fn a_promotion_that_has_crashed_during_a_pause_can_be_repeated() {
    let postgresql = "recovery_end_command = 'if mkdir ../once; then sleep 60; fi'".to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("repeated", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["pause"])?;
        let mut admin = cluster.node(1).session()?;
        std::thread::spawn(move || admin.run("SELECT pgraft_transfer_leadership(2)"));
        let once = cluster.node(2).data().join("../once");
        wait_for("the promotion", SOON, || Ok(once.exists().then_some(())))?;
        cluster.node_mut(2).kill_all();
        cluster.node_mut(2).start()?;
        let next = cluster.node(2);
        next.await_output(
            &["failover", "--to", "2", "--dry-run"],
            "again, which runs as a standby",
        )?;
        next.change(&["failover", "--to", "2", "--yes"])?;
        Ok(next.session()?.run("CREATE TABLE again ()")?)
    });
}

#[test]
fn a_server_that_has_lost_its_tables_gets_them_back() {
    let (pgraft, postgresql) =
        ("stall_timeout_ms = 2000".into(), "allow_in_place_tablespaces = on".into());
    let options = Options { failover: true, pgraft, postgresql, ..Options::default() };
    with(Cluster::form("tables-gone", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let mut admin = cluster.node(1).session()?;
        admin.run("CREATE TABLESPACE space LOCATION ''")?;
        admin.run("CREATE TABLE spaced TABLESPACE space AS SELECT 1 a; CHECKPOINT")?;
        for lost in ["pg_tblspc/*/PG_*", "base"] {
            let old = cluster.node(cluster.await_primary(SOON)?);
            let list = old.data().join("pgraft.tablespaces");
            wait_for("the tablespace is listed", SOON, || Ok(list.exists().then_some(())))?;
            old.account
                .run("/bin/sh", &["-c", &format!("rm -r '{}'/{lost}", old.data().display())])?;
            let new = cluster.primary_after_within(old.id(), SOON)?;
            cluster.node(new).await_healthy_cluster()?;
            await_value(old, "SELECT a FROM spaced", "1")?;
        }
        // The replay of a standby creates some directories again.
        let primary = cluster.await_primary(SOON)?;
        let standby = cluster.node(primary % 3 + 1);
        std::fs::remove_dir_all(standby.data().join("base")).expect("a directory");
        cluster.node(primary).session()?.run("CREATE TABLE young AS SELECT 1 a")?;
        await_value(standby, "SELECT a FROM young", "1")
    });
}

/// Two servers and a witness, with the table `spaced` in a tablespace.
fn formed_with_tablespace(name: &str) -> Result<Cluster> {
    let pgraft = "stall_timeout_ms = 2000\nsynchronous_mode = quorum".into();
    let postgresql = "allow_in_place_tablespaces = on".into();
    let options = Options { nodes: 2, witness: true, failover: true, ..Options::default() };
    let cluster = Cluster::form(name, Options { pgraft, postgresql, ..options })?;
    let mut admin = cluster.node(1).session()?;
    admin.run("CREATE TABLESPACE space LOCATION ''")?;
    admin.run("CREATE TABLE spaced TABLESPACE space AS SELECT 1 a; CHECKPOINT")?;
    let is_listed = |id| cluster.node(id).data().join("pgraft.tablespaces").exists();
    wait_for("the tablespace is listed", SOON, || Ok((1..=2).all(is_listed).then_some(())))?;
    Ok(cluster)
}

fn empty_tablespaces(node: &Node) -> Result<()> {
    let command = format!("rm -r '{}'/pg_tblspc/*/PG_*", node.data().display());
    node.account.run("/bin/sh", &["-c", &command]).map(drop)
}

#[test]
fn a_standby_that_has_just_lost_its_tables_is_not_promoted() {
    with(formed_with_tablespace("just-lost"), |cluster| {
        let (_ramds, primary) = (cluster.start_healthy("")?, cluster.node(1));
        let mut admin = primary.session()?;
        empty_tablespaces(cluster.node(2))?;
        admin.error("SELECT pgraft_transfer_leadership(2)")?;
        await_value(cluster.node(2), "SELECT a FROM spaced", "1")?;
        equal(cluster.await_primary(SOON)?, 1, "the primary")
    });
}

#[test]
fn a_former_primary_that_alone_has_all_tables_takes_over_on_request() {
    with(formed_with_tablespace("way-back"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.kill_node(&mut ramds[0]);
        cluster.primary_after_within(1, SOON)?;
        let (whole, broken) = (cluster.node(1), cluster.node(2));
        broken.session()?.run("CHECKPOINT")?;
        empty_tablespaces(broken)?;
        ramds[0] = whole.start_ramd()?;
        whole.await_output(&["status"], "not a standby yet: node 2 has lost the contents")?;
        whole.change(&["stop", "2", "--yes"])?;
        whole.await_output(&["failover", "--to", "1", "--dry-run"], "its successors are lost")?;
        whole.change(&["failover", "--to", "1", "--yes"])?;
        whole.session()?.run("INSERT INTO spaced VALUES (2)")?;
        // The start fails, and ramd makes a new copy.
        whole.pgraftctl(&["start", "2", "--yes"])?;
        await_value(broken, "SELECT sum(a) FROM spaced", "3")
    });
}

#[test]
fn a_primary_without_tables_is_replaced_once_the_former_one_has_returned() {
    let settings = "synchronous_mode = quorum\nstall_timeout_ms = 2000";
    with(formed("no-source", settings, false), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.kill_node(&mut ramds[0]);
        let new = cluster.primary_after_within(1, SOON)?;
        let (broken, last) = (cluster.node(new), cluster.node(5 - new));
        await_streams(last, broken)?;
        broken.session()?.run("INSERT INTO t VALUES (1)")?;
        std::fs::remove_dir_all(broken.data().join("base")).expect("a directory");
        broken.await_output(&["status"], &format!("NO WRITES: the disk of node{new} has"))?;
        ramds[0] = cluster.node(1).start_ramd()?;
        last.await_healthy_cluster()?;
        await_value(broken, "SELECT count(*) FROM t", "1")
    });
}

#[test]
fn a_short_network_failure_does_not_move_the_primary() {
    with(formed("blip", "", true), |cluster| {
        for _ in 0..repetitions(3, 30) {
            let (primary, began) = (cluster.await_primary(SOON)?, Instant::now());
            cluster.isolate(primary)?;
            let commands = began.elapsed();
            sleep(Duration::from_millis(850).saturating_sub(2 * commands));
            cluster.heal()?;
            let took = began.elapsed();
            sleep(Duration::from_secs(2));
            let now = cluster.await_primary(SOON)?;
            // A busy machine may have made it longer.
            let is_right = now == primary || took >= Duration::from_millis(900);
            expect(is_right, || format!("{took:?} have moved the primary"))?;
        }
        Ok(())
    });
}

#[test]
fn the_history_has_lost_disks_and_commits_without_standbys() {
    let settings = "max_loss = 1s\nsynchronous_mode_strict = false\nstall_timeout_ms = 2000";
    with(formed("history-of-loss", settings, false), |cluster| {
        let (_ramds, primary) = (cluster.start_healthy("")?, cluster.node(1));
        primary.await_output(&["status"], "at most 1s of commits are not yet on 1 of")?;
        primary.change(&["stop", "node2", "--yes"])?;
        std::fs::remove_dir_all(cluster.node(2).data()).expect("a directory");
        let space = cluster.node(3).data().join("pg_tblspc/99999");
        let disk = cluster.small_disk_at(3, &space, 1)?;
        make_read_only(&space)?;
        primary.await_output(&["history"], "node3 is impaired: its data directory or a")?;
        disk.remove()?;
        pause_sender(primary, 3)?;
        primary.session()?.run("INSERT INTO t VALUES (1)")?;
        primary.await_output(&["history"], "node1 acknowledges commits without any standby")?;
        primary.change(&["reinit", "node2", "--yes"])?;
        primary.await_output(&["history"], "standbys confirm the commits of node1")
    });
}
