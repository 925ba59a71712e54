//! The restore of a cluster from a backup (docs/operations/backup.md).

use std::fs;
use std::time::Duration;

use pgraft_cluster::chaos::ARCHIVE;
use pgraft_cluster::check::{SOON, await_log, await_value, expect};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, Status, holds_for, wait_for, with};

const ROWS: &str = "SELECT string_agg(a::text, ',' ORDER BY a) FROM t";

/// Replaces the database of node 1 by a backup, and configures its recovery as pgBackRest does.
fn restore(cluster: &Cluster, backup: u32, time: &str, timeline: &str) -> Result<()> {
    let (data, backup) = (cluster.node(1).data(), cluster.node(backup).data());
    fs::remove_dir_all(&data).map_err(Failure::while_doing("remove the database"))?;
    fs::rename(&backup, &data).map_err(Failure::while_doing("restore the backup"))?;
    fs::rename(data.join("standby.signal"), data.join("recovery.signal"))
        .map_err(Failure::while_doing("rename a file"))?;
    let target =
        format!("recovery_target_time = '{time}'\nrecovery_target_timeline = {timeline}\n");
    fs::write(data.join("standby.conf"), "").map_err(Failure::while_doing("write a file"))?;
    fs::write(data.join("postgresql.auto.conf"), target)
        .map_err(Failure::while_doing("write a file"))
}

/// Selects the timelines in a history file.
fn parents_of(timeline: u32) -> String {
    format!(
        "SELECT string_agg(line[1], ',') \
         FROM regexp_matches(pg_read_file('pg_wal/{timeline:08X}.history'), '^[0-9]+', 'gn') line"
    )
}

fn await_rows(cluster: &Cluster, rows: &str) -> Result<()> {
    for node in &cluster.nodes()[..3] {
        wait_for(&format!("node {} has the rows {rows}", node.id()), SOON, || {
            Ok((node.session()?.value(ROWS)?.as_deref() == Some(rows)).then_some(()))
        })?;
    }
    Ok(())
}

#[test]
fn a_cluster_can_be_restored_to_an_earlier_time() {
    let options = Options { failover: true, postgresql: ARCHIVE.to_owned(), ..Options::default() };
    with(Cluster::prepare("restore", options), |cluster| {
        cluster.make_folder("archive")?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        cluster.settled_primary(SOON)?;
        let _ramds = cluster.start_ramds("")?;
        let node = cluster.node(1);
        node.await_healthy_cluster()?;
        let backup = cluster.add_place()?;
        let node = cluster.node(1);
        node.session()?.run("CREATE TABLE t AS SELECT 1 AS a")?;
        cluster.node(backup).base_backup(node)?;
        let mut session = node.session()?;
        session.run("INSERT INTO t VALUES (2)")?;
        let noon = session.value("SELECT clock_timestamp()")?.unwrap_or_default();
        session.run("DROP TABLE t")?;
        drop(session);

        node.change(&["pause"])?;
        node.change(&["stop", "node1", "--yes"])?;
        restore(cluster, backup, &noon, "current")?;
        node.change(&["start", "node1"])?;
        let (code, text) = node.pgraftctl(&["resume"])?;
        expect(code != 0 && text.contains("is in recovery"), || text)?;
        node.await_output(&["status"], "read=any -c 'SELECT pg_wal_replay_resume()'")?;
        // If failover is resumed by SQL, the leader waits for the end of the recovery.
        let other = cluster.node(2);
        other.session()?.run("SELECT pgraft_resume()")?;
        let waits = || Ok(Status::of(other)?.get("last_error").contains("restores a backup"));
        wait_for("the leader waits", SOON, || Ok(waits()?.then_some(())))?;
        holds_for("the leader waits", Duration::from_secs(2), waits)?;
        node.session()?.run("SELECT pg_wal_replay_resume()")?;
        node.await_healthy_cluster()?;
        await_rows(cluster, "1,2")?;
        // As a standby, the restored server must not end its recovery at that time again.
        node.change(&["switchover", "--yes"])?;
        node.await_healthy_cluster()?;
        cluster.node(cluster.await_primary(SOON)?).session()?.run("INSERT INTO t VALUES (3)")?;
        await_rows(cluster, "1,2,3")?;
        node.await_healthy_cluster()
    });
}

/// Their replay begins before the point at which the restored timeline branches off. Node 3 gets
/// the rest of its timeline only from the archive.
#[test]
fn standbys_that_start_during_a_restore_keep_the_present_data() {
    let options = Options { failover: true, postgresql: ARCHIVE.to_owned(), ..Options::default() };
    with(Cluster::prepare("restore-crash", options), |cluster| {
        cluster.make_folder("archive")?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        cluster.settled_primary(SOON)?;
        let _ramds = cluster.start_healthy("")?;
        let backup = cluster.add_place()?;
        let node = cluster.node(1);
        let mut session = node.session()?;
        session.run("CREATE TABLE t AS SELECT 1 AS a")?;
        cluster.node(backup).base_backup(node)?;
        node.change(&["stop", "node3", "--yes"])?;
        let noon = session.value("SELECT clock_timestamp()")?.unwrap_or_default();
        session.run("INSERT INTO t VALUES (2)")?;
        await_value(cluster.node(2), ROWS, "1,2")?;
        node.change(&["pause"])?;
        let knows = |id| cluster.node(id).ramd_state_file().contains("\"paused\": true");
        wait_for("all know of the pause", SOON, || Ok((knows(2) && knows(3)).then_some(())))?;
        cluster.node_mut(2).kill_all();

        let node = cluster.node(1);
        node.change(&["stop", "node1", "--yes"])?;
        restore(cluster, backup, &noon, "current")?;
        node.change(&["start", "node1"])?;
        node.await_output(&["status"], "pg_wal_replay_resume()")?;
        node.session()?.run("SELECT pg_wal_replay_resume()")?;
        node.await_output(&["status"], "Writes OK on node1")?;
        for id in [2, 3] {
            node.change(&["start", &id.to_string()])?;
            await_log(cluster.node(id), "forked off current database system timeline 1")?;
        }

        node.change(&["stop", "node1", "--yes"])?;
        node.change(&["failover", "--to", "node3", "--yes"])?;
        cluster.node(3).session()?.run("INSERT INTO t VALUES (3)")?;
        await_value(cluster.node(2), ROWS, "1,2,3")
    });
}

/// The former primary still runs, and would send WAL from beyond the switchover.
#[test]
fn a_standby_that_has_missed_a_switchover_in_a_pause_follows_the_new_primary() {
    let options = Options { failover: true, postgresql: ARCHIVE.to_owned(), ..Options::default() };
    with(Cluster::prepare("restore-switchover", options), |cluster| {
        cluster.make_folder("archive")?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        cluster.settled_primary(SOON)?;
        let _ramds = cluster.start_healthy("")?;
        let (old, new) = (cluster.node(1), cluster.node(2));
        old.change(&["pause"])?;
        old.change(&["stop", "node3", "--yes"])?;
        old.change(&["switchover", "--to", "node2", "--yes"])?;
        new.session()?.run("CREATE TABLE t AS SELECT 1 AS a")?;
        await_value(new, "SELECT last_archived_wal >= '00000002' FROM pg_stat_archiver", "t")?;
        new.change(&["start", "node3"])?;
        await_value(cluster.node(3), ROWS, "1")
    });
}

/// Writes some pages of WAL and a row. Returns a position in these pages.
fn write_pages(node: &Node, row: u32) -> Result<u64> {
    let mut session = node.session()?;
    session.run("SELECT pg_logical_emit_message(true, '', repeat('x', 50000))")?;
    session.run(&format!("INSERT INTO t VALUES ({row})"))?;
    Ok(session.value("SELECT pg_current_wal_lsn() - '0/0' - 10000")?.unwrap().parse().unwrap())
}

fn await_stored(node: &Node, position: &str, needed: u64) -> Result<u64> {
    wait_for(&format!("node {} has stored {position}", node.id()), SOON, || {
        let text = fs::read_to_string(node.raft().join("wal")).unwrap_or_default();
        let value = text.lines().find_map(|line| line.strip_prefix(position));
        let lsn = value.and_then(|it| it.trim_matches([' ', '=']).parse::<u64>().ok());
        Ok(lsn.filter(|lsn| *lsn > needed))
    })
}

#[test]
fn a_snapshot_of_the_primary_undoes_commits_only_with_recovery_signal() {
    let postgresql = "restore_command = 'false'".to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("restore-snapshot", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        for (row, is_wanted) in [(1, false), (2, true)] {
            let node = cluster.node(cluster.await_primary(SOON)?);
            let while_stopped = |script: &str| {
                let id = node.id().to_string();
                node.change(&["pause"])?;
                node.change(&["stop", &id, "--yes"])?;
                let mut shell = node.account.command("sh");
                let status = shell.args(["-ec", script]).arg(node.data()).status();
                expect(status.is_ok_and(|it| it.success()), || script.to_owned())?;
                node.change(&["start", &id])?;
                if node.data().join("standby.signal").exists() {
                    wait_for("a failover", SOON, || node.change(&["failover", "--yes"]).map(Some))?;
                }
                let is_restored = script.contains("recovery.signal");
                let resume =
                    if is_restored { &["resume", "--force", "--yes"][..] } else { &["resume"] };
                wait_for("the end of the pause", SOON, || node.change(resume).map(Some))?;
                node.await_healthy_cluster()
            };
            while_stopped("cp -a $0 $0.snapshot")?;
            await_stored(node, "own_lsn", write_pages(node, row)?)?;
            let signal = if is_wanted { "touch $0/recovery.signal" } else { "" };
            while_stopped(&format!("rm -r $0; mv $0.snapshot $0; {signal}"))?;
            await_rows(cluster, "1")?;
        }
        Ok(())
    });
}

const SNAPSHOT: &str = "cp -a $d $d.snapshot";
const REVERT: &str = "rm -r $d; mv $d.snapshot $d";

/// Runs a script for the data directory and for `raft_data_dir`.
fn for_disks(node: &Node, script: &str) -> Result<()> {
    let mut shell = node.account.command("sh");
    shell.args(["-ec", &format!("for d; do {script}; done"), "sh"]);
    let status = shell.arg(node.data()).arg(node.raft()).status();
    expect(status.is_ok_and(|it| it.success()), || script.to_owned())
}

#[test]
fn snapshots_of_all_machines_go_on_with_the_archived_wal() {
    let options = Options { failover: true, postgresql: ARCHIVE.to_owned(), ..Options::default() };
    with(Cluster::form_with_table("restore-machines", options), |cluster| {
        cluster.make_folder("archive")?;
        let mut ramds = cluster.start_healthy("")?;
        for (row, script) in [(1, SNAPSHOT), (2, REVERT)] {
            ramds.iter_mut().rev().for_each(|ramd| cluster.kill_node(ramd));
            for node in cluster.nodes() {
                // Unlike a snapshot, a copy of this file has another identity.
                for_disks(node, &format!("rm -f $d/backup_label; {script}"))?;
            }
            ramds = cluster.nodes().iter().map(Node::start_ramd).collect::<Result<_>>()?;
            let node = cluster.node(cluster.await_primary(SOON)?);
            write_pages(node, row)?;
            let last = node.session()?.value("SELECT pg_walfile_name(pg_switch_wal())")?.unwrap();
            await_value(node, "SELECT last_archived_wal FROM pg_stat_archiver", &last)?;
        }
        await_rows(cluster, "1,2")
    });
}

/// With an archive, each shutdown begins a segment, so the WAL of both histories ends at the fork.
#[test]
fn a_snapshot_of_the_whole_machine_of_the_primary_undoes_no_commits() {
    let postgresql = "archive_mode = on\narchive_command = 'true'".to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("restore-machine", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        for (row, rows, is_replaced) in [(1, "1", false), (2, "1,2", true)] {
            let id = cluster.await_primary(SOON)?;
            let (ramd, other) = (&mut ramds[id as usize - 1], id % 3 + 1);
            let node = cluster.node(id);
            node.change(&["pause"])?;
            node.change(&["stop", &id.to_string(), "--yes"])?;
            for_disks(node, SNAPSHOT)?;
            node.change(&["start", &id.to_string()])?;
            cluster.await_primary(SOON)?;
            let needed = write_pages(node, row)?;
            await_stored(cluster.node(other), "own_lsn", needed)?;
            await_stored(cluster.node(other), "primary_lsn", needed)?;
            node.change(&["stop", &id.to_string(), "--yes"])?;
            cluster.kill_node(ramd);
            let (node, other) = (cluster.node(id), cluster.node(other));
            // The log stays. Otherwise the leader would sometimes notice, and exclude the node.
            for_disks(node, &format!("cp $d.snapshot/wal $d 2>&- || {{ {REVERT}; }}"))?;
            if !is_replaced {
                *ramd = node.start_ramd()?;
                wait_for("status advises a failover", SOON, || {
                    node.pgraftctl(&["start", &id.to_string()])?;
                    let (_, text) = node.pgraftctl(&["status"])?;
                    let has_failed = text.contains("has written WAL of its own");
                    Ok((has_failed && text.contains("-> pgraftctl failover")).then_some(()))
                })?;
            }
            wait_for("a failover", SOON, || other.change(&["failover", "--yes"]).map(Some))?;
            wait_for("the end of the pause", SOON, || other.change(&["resume"]).map(Some))?;
            if is_replaced {
                *ramd = node.start_ramd()?;
                wait_for("a start", SOON, || node.change(&["start", &id.to_string()]).map(Some))?;
            }
            other.await_healthy_cluster()?;
            await_rows(cluster, rows)?;
            let is_refused = !is_replaced || node.ramd_did("rewind", "older snapshot") > 0;
            expect(is_refused, || "the rewind was not refused".to_owned())?;
        }
        Ok(())
    });
}

#[test]
fn status_says_that_the_target_of_a_restore_is_beyond_the_archive() {
    // The recovery waits at the end of the archive until the directory `hold` is removed.
    let postgresql = format!(
        "{ARCHIVE}\nrestore_command = 'cp ../../archive/%f %p || \
         {{ while test -e ../../hold -a %p = pg_wal/RECOVERYXLOG; do sleep 0.1; done; exit 1; }}'"
    );
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("restore-beyond", options), |cluster| {
        cluster.make_folder("archive")?;
        let (_ramds, backup) = (cluster.start_healthy("")?, cluster.add_place()?);
        let node = cluster.node(1);
        cluster.node(backup).base_backup(node)?;
        node.session()?.run("INSERT INTO t SELECT generate_series(1, 50000)")?;
        node.change(&["pause"])?;
        node.change(&["stop", "node1", "--yes"])?;
        restore(cluster, backup, "2999-01-01", "current")?;
        let hold = cluster.make_folder("hold")?;
        node.change(&["start", "node1"])?;
        fs::remove_dir(hold).unwrap();
        node.await_output(&["status"], "recovery ended before configured recovery").map(drop)
    });
}

#[test]
fn a_restore_skips_the_timelines_that_the_archive_lacks() {
    let postgresql = ARCHIVE.replacen("while test", "test -e ../../full && exit 1; while test", 1);
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("restore-full", options), |cluster| {
        let (archive, mut ramds) = (cluster.make_folder("archive")?, cluster.start_healthy("")?);
        let backup = cluster.add_place()?;
        let (node, mut session) = (cluster.node(1), cluster.node(1).session()?);
        cluster.node(backup).base_backup(node)?;
        session.run("INSERT INTO t VALUES (1)")?;
        let noon = session.value("SELECT clock_timestamp()")?.unwrap_or_default();
        session.run("DROP TABLE t")?;
        let last =
            session.value("SELECT pg_walfile_name(pg_switch_wal() - 1)")?.unwrap_or_default();
        let await_archived =
            |name: &str| wait_for(name, SOON, || Ok(archive.join(name).exists().then_some(())));
        await_archived(&last)?;

        // The archive gets timeline 2, but not 3.
        node.change(&["switchover", "--to", "2", "--yes"])?;
        node.await_healthy_cluster()?;
        await_archived("00000002.history")?;
        let full = cluster.make_folder("full")?;
        node.change(&["switchover", "--to", "1", "--yes"])?;
        node.await_output(&["status"], "node1 cannot archive 00000003.history")?;
        node.await_output(&["status"], "on the primary and on 1 of node2, node3")?;
        node.change(&["pause"])?;
        let stopped = node.change(&["stop", "node1", "--yes"])?;
        restore(cluster, backup, &noon, "latest")?;
        // Without a majority, the node knows the timelines only from its own log.
        ramds[1..].iter_mut().for_each(|ramd| cluster.kill_node(ramd));
        let node = cluster.node(1);
        node.change(&["start", "node1"])?;
        await_value(node, "SELECT pg_get_wal_replay_pause_state()", "paused")?;
        node.session()?.run("SELECT pg_wal_replay_resume()")?;
        await_value(node, "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)", "00000004")?;
        expect(stopped.contains("is not archived"), || stopped)?;
        let waiting = "SELECT string_agg(left(name, 8), ',' ORDER BY name) \
                       FROM pg_ls_archive_statusdir() WHERE name ~ 'history.ready'";
        await_value(node, waiting, "00000003,00000004")?;
        // The restore has not reached timeline 2, which was its target.
        await_value(node, &parents_of(4), "1")?;
        for id in [2, 3] {
            ramds.push(cluster.node(id).start_ramd()?);
            let start = || cluster.node(id).change(&["start", &id.to_string()]).map(Some);
            wait_for("the standby starts", SOON, start)?;
        }
        node.await_output(&["status"], "# then node2 loses")?;
        let (_, advice) = node.pgraftctl(&["doctor"])?;
        expect(!advice.contains("with pg_rewind"), || advice)?;
        fs::remove_dir(full).map_err(Failure::while_doing("repair the archive"))?;
        node.await_output(&["status"], "Writes OK on node1")?;
        let (code, text) = node.pgraftctl(&["resume", "--yes"])?;
        expect(code == 1 && text.contains("destroy the WAL of node2 that"), || text)?;
        node.change(&["resume", "--force", "--yes"])?;
        await_rows(cluster, "1")?;
        node.await_healthy_cluster()?;
        cluster.kill_node(&mut ramds[0]);
        cluster.primary_after(1).map(drop)
    });
}

/// The archive has the end of timeline 1 only in the first segment of timeline 2. PostgreSQL reads
/// both transactions again at the end of the recovery.
#[test]
fn a_restore_finds_a_prepared_transaction_at_the_end_of_a_timeline() {
    let postgresql = format!("max_prepared_transactions = 2\n{ARCHIVE}");
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("restore-prepared", options), |cluster| {
        let (archive, _ramds) = (cluster.make_folder("archive")?, cluster.start_healthy("")?);
        let backup = cluster.add_place()?;
        let (node, mut session) = (cluster.node(1), cluster.node(1).session()?);
        cluster.node(backup).base_backup(node)?;
        session.run("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'p'")?;
        session.run("CHECKPOINT")?;
        session.run("BEGIN; INSERT INTO t VALUES (3); PREPARE TRANSACTION 'q'")?;
        let noon = session.value("SELECT clock_timestamp()")?.unwrap_or_default();
        session.run("INSERT INTO t VALUES (2)")?;
        let last = session.value("SELECT pg_walfile_name(pg_current_wal_lsn())")?;
        let first = archive.join(format!("00000002{}", &last.unwrap_or_default()[8..]));
        for to in ["2", "1"] {
            node.change(&["switchover", "--to", to, "--yes"])?;
            node.await_healthy_cluster()?;
            cluster.node(cluster.await_primary(SOON)?).session()?.run("SELECT pg_switch_wal()")?;
            wait_for("timeline 2 is archived", SOON, || Ok(first.exists().then_some(())))?;
        }

        node.change(&["pause"])?;
        node.change(&["stop", "node1", "--yes"])?;
        restore(cluster, backup, &noon, "latest")?;
        node.change(&["start", "node1"])?;
        await_value(node, "SELECT pg_get_wal_replay_pause_state()", "paused")?;
        node.session()?.run("SELECT pg_wal_replay_resume()")?;
        // Resume before the node has reported the end of its recovery.
        await_value(node, "SELECT pg_is_in_recovery()", "f")?;
        let (code, text) = node.pgraftctl(&["resume"])?;
        expect(code == 1 && text.contains("would destroy the WAL of"), || text)?;
        node.change(&["resume", "--force", "--yes"])?;
        node.await_output(&["status"], "Writes OK on node1")?;
        node.session()?.run("COMMIT PREPARED 'p'")?;
        node.session()?.run("COMMIT PREPARED 'q'")?;
        await_rows(cluster, "1,3")
    });
}

/// The standbys have the history file of a primary that was lost before they got its WAL.
#[test]
fn standbys_leave_a_target_timeline_that_they_have_not_reached() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table("restore-parent", options), |cluster| {
        cluster.node(1).session()?.run("SELECT pgraft_pause()")?;
        cluster.await_streaming(1, SOON)?;
        cluster.node_mut(1).kill_all();
        for node in cluster.running() {
            node.account.write_file(&node.data().join("pg_wal/00000002.history"), "1\t1/0\n")?;
            await_log(node, "new target timeline is 2")?;
        }
        await_value(cluster.node(2), "SELECT pgraft_resume()", "t")?;
        let new = cluster.primary_after(1)?;
        await_value(cluster.node(new), &parents_of(3), "1")?;
        cluster.node(new).session()?.run("INSERT INTO t VALUES (1)")?;
        cluster.running().try_for_each(|node| await_value(node, ROWS, "1"))
    });
}
