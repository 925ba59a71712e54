//! The disasters of docs/operations/lost.md.

mod places;

use std::fs;

use pgraft_cluster::api::Api;
use pgraft_cluster::chaos::ARCHIVE;
use pgraft_cluster::check::{
    REPAIRED, SOON, await_did, await_fenced, await_log, await_streams, await_trouble, await_value,
    await_voters, equal, expect, is_error, pause_sender,
};
use pgraft_cluster::{Cluster, Failure, Node, Options, Ramd, Result, Stop, wait_for, with};

const PAGE: &str = include_str!("../../../docs/operations/lost.md");
const INSERT: &str = "INSERT INTO t VALUES (1)";
const ROWS: &str = "SELECT count(*) FROM t";
const QUORUM: &str = "synchronous_mode = quorum\n";

fn run(node: &Node, sql: &str) -> Result<()> {
    Ok(node.session()?.run(sql)?)
}

fn options(nodes: u32, pgraft: &str) -> Options {
    Options { nodes, failover: true, pgraft: pgraft.to_owned(), ..Options::default() }
}

fn archiving(name: &str) -> Result<Cluster> {
    let options = Options { postgresql: ARCHIVE.to_owned(), ..options(3, "") };
    let mut cluster = Cluster::prepare(name, options)?;
    cluster.make_folder("archive")?;
    cluster.start_all()?;
    cluster.init_and_start()?;
    cluster.settled_primary(SOON)?;
    run(cluster.node(1), "CREATE TABLE t (a int)").map(|()| cluster)
}

fn await_archived(cluster: &Cluster, primary: &Node) -> Result<()> {
    let segment = primary.session()?.value("SELECT pg_walfile_name(pg_switch_wal())")?;
    let segment = cluster.folder().join("archive").join(segment.unwrap_or_default());
    wait_for("the last commit is archived", SOON, || Ok(segment.exists().then_some(())))
}

/// Starts ramd, and gives the cluster what a recovery has to keep.
fn furnish(cluster: &Cluster) -> Result<Vec<Ramd>> {
    let (ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
    node.change(&["config", "set", "work_mem=33MB", "permanent_slots=barman"])?;
    run(
        node,
        "SELECT pgraft_kv_put('key', 'value'), pgraft_alter_node(id, zone => 'east') \
         FROM (VALUES (1), (2), (3)) v (id)",
    )?;
    // "east", which is in the last change.
    let has_copy = |it: &Node| {
        let text = fs::read_to_string(it.data().join("pgraft.state")).unwrap_or_default();
        text.matches("65617374").count() == 3
    };
    let servers = || cluster.running().filter(|it| it.data().exists());
    wait_for("all have copied the state", SOON, || Ok(servers().all(has_copy).then_some(())))?;
    Ok(ramds)
}

fn check_kept(node: &Node, store: &str) -> Result<()> {
    let sql = "SELECT concat_ws(' ', current_setting('work_mem'), \
               (SELECT value FROM pgraft_get_config() WHERE name = 'work_mem'), \
               (SELECT min(zone) FROM pgraft_get_roles()), \
               (SELECT slot_name FROM pg_replication_slots WHERE slot_name = 'barman'), \
               pgraft_kv_get('key'))";
    await_value(node, sql, format!("33MB 33MB east barman {store}").trim())
}

fn refuses(node: &Node, arguments: &[&str], why: &str) -> Result<()> {
    wait_for(why, SOON, || {
        let (code, text) = node.pgraftctl(arguments)?;
        expect(code == 1 && text.contains(why), || text.clone()).map(Some)
    })
}

fn leave(node: &Node) -> Result<(i32, String)> {
    let context = format!("ramd_config_file = {}", node.ramd_conf().display());
    let context = node.write_private("ctl.conf", &context)?.display().to_string();
    node.pgraftctl_with(&[("PGRAFT_CONTEXT", &context)], &["leave", "--yes"])
}

fn remove(path: &std::path::Path) -> Result<()> {
    fs::remove_dir_all(path).map_err(Failure::while_doing("remove a directory"))
}

#[test]
fn a_standby_goes_on_alone_and_a_majority_that_returns_cannot_commit() {
    with(Cluster::form_with_table("lost-majority", options(3, QUORUM)), |cluster| {
        let mut ramds = furnish(cluster)?;
        run(cluster.node(1), INSERT)?;
        await_value(cluster.node(3), ROWS, "1")?;
        let give_up = ["recover", "--give-up", "node1,node2", "--yes"];
        refuses(cluster.node(3), &give_up, "a majority of the nodes answers")?;
        cluster.kill_node(&mut ramds[1]);
        cluster.kill_node(&mut ramds[0]);
        let left = cluster.node(3);
        left.await_output(&["status"], "\"pgraftctl recover\"")?;
        refuses(left, &["recover", "--give-up", "1,2,3", "--yes"], "node3 answers")?;
        let page = PAGE.replace("Commits that only other servers have are lost.\n", "...\n");
        left.follow_page(&page, "A majority is lost")?;
        run(left, INSERT)?;
        check_kept(left, "value")?;
        expect(left.change(&give_up)?.contains("recovered already"), String::new)?;

        for id in [1, 2] {
            ramds[id as usize - 1] = cluster.node(id).start_ramd()?;
        }
        for id in [1, 2] {
            await_trouble(cluster.node(id), "pgraftctl join")?;
        }
        await_fenced(cluster.node(1))?;
        cluster.node(1).await_output(&["status"], "was recovered without this node")?;
        let page = PAGE.replace("db1:7400", &cluster.node(1).raft_address());
        left.follow_page(&page, "A lost node returns")?;
        left.change(&["join", "2", &cluster.node(2).raft_address()])?;
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])?;
        cluster.await_streaming(3, REPAIRED)?;
        cluster.await_mode(3, SOON)?;
        await_value(cluster.node(1), ROWS, "2")
    });
}

#[test]
fn a_primary_is_not_given_up_while_only_its_server_answers() {
    let options = Options { failover: true, ..Options::calm() };
    with(Cluster::form_with_table("lost-only-raft", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        ramds[..2].iter_mut().for_each(Ramd::kill);
        cluster.kill_node(&mut ramds[2]);
        let secret = "authentication_token = a-secret-that-the-other-nodes-do-not-know\n";
        cluster.node(3).configure_pgraft(&cluster.raft_addresses(), true, secret)?;
        let _ramd = cluster.node(3).start_ramd()?;
        run(cluster.node(1), INSERT)?;
        await_value(cluster.node(3), ROWS, "1")?;
        let give_up = ["recover", "--give-up", "node1,node2", "--yes"];
        refuses(cluster.node(3), &give_up, "answers, but its ramd was not asked")?;

        // Only the WAL shows that the primary runs.
        let set_rules = |node: &Node, rules: &str| {
            node.account.write_file(&node.data().join("pg_hba.conf"), rules).map(|()| node.reload())
        };
        let mut writer = cluster.node(1).session()?;
        let rules =
            fs::read_to_string(cluster.node(2).data().join("pg_hba.conf")).expect("it exists");
        for node in &cluster.nodes()[..2] {
            set_rules(node, "local all all reject")?;
            wait_for("logins fail", SOON, || Ok(node.session().err()))?;
        }
        std::thread::scope(|scope| {
            let refusal = scope.spawn(|| refuses(cluster.node(3), &give_up, "node1 answers"));
            while !refusal.is_finished() {
                writer.run("INSERT INTO t SELECT 1 FROM pg_sleep(0.1)")?;
            }
            refusal.join().expect("the thread does not panic")
        })?;

        // Only the refusals show it.
        writer.run("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_replication")?;
        refuses(cluster.node(3), &give_up, "answers, but its ramd was not asked")?;

        // Only a standby shows it.
        set_rules(cluster.node(2), &rules)?;
        wait_for("logins work", SOON, || Ok(cluster.node(2).session().ok()))?;
        refuses(cluster.node(3), &give_up, "node2 answers")
    });
}

#[test]
fn the_wal_and_the_settings_may_come_from_different_survivors() {
    let options = Options { witness: true, ..options(6, "") };
    with(Cluster::form_with_table("lost-two", options), |cluster| {
        let mut ramds = furnish(cluster)?;
        // Node 2 gets the last row, and node 3 the last key.
        run(cluster.node(2), "SELECT pgraft_stop()")?;
        pause_sender(cluster.node(1), 3)?;
        run(cluster.node(1), &format!("{INSERT}; SELECT pgraft_kv_put('key', 'last')"))?;
        await_value(cluster.node(2), ROWS, "1")?;
        await_value(cluster.node(3), "SELECT pgraft_kv_get('key')", "last")?;
        for id in [6, 5, 4, 1] {
            cluster.kill_node(&mut ramds[id - 1]);
        }
        let (two, three) = (cluster.node(2), cluster.node(3));
        three.await_output(&["status"], "no majority")?;
        run(two, "SELECT pgraft_start()")?;
        three.await_output(&["recover"], "add --give-up node1,node4,node5,node6")?;
        let text = three.change(&["recover", "--give-up", "1,4,5,6", "--yes"])?;
        expect(text.contains("Writes OK on node2"), || text.clone())?;
        check_kept(two, "last")?;
        await_voters(cluster, &[2, 3, 7], &[2, 3])?;
        await_value(three, ROWS, "1")?;
        equal(three.ramd_did("clone", ""), 0, "copies")
    });
}

#[test]
fn a_primary_that_survives_takes_a_timeline_above_those_of_the_lost_nodes() {
    with(archiving("lost-primary"), |cluster| {
        let mut ramds = furnish(cluster)?;
        cluster.kill_node(&mut ramds[0]);
        let next = cluster.node(cluster.primary_after(1)?);
        run(next, &format!("{INSERT}; SELECT pg_switch_wal()"))?;
        let archive = cluster.folder().join("archive");
        let await_file =
            |name: &str| wait_for(name, SOON, || Ok(archive.join(name).exists().then_some(())));
        await_file("00000002.history")?;
        cluster.kill_node(&mut ramds[1]);
        cluster.kill_node(&mut ramds[2]);

        ramds[0] = cluster.node(1).start_ramd()?;
        let node = cluster.node(1);
        node.await_output(&["recover"], "add --give-up node2,node3")?;
        node.change(&["recover", "--give-up", "2,3", "--yes"])?;
        // Each new segment wakes the archiver.
        let sql = "SELECT last_archived_wal ~ '^0000000F0' FROM pg_stat_archiver";
        wait_for("the archive gets the new timeline", REPAIRED, || {
            run(node, &format!("{INSERT}; SELECT pg_switch_wal()"))?;
            std::thread::sleep(std::time::Duration::from_secs(1));
            Ok(node.session()?.is_true(sql)?.then_some(()))
        })?;
        await_file("0000000F.history")?;
        await_did(node, "archive", "00000002.history")
    });
}

/// pgraft keeps the archive closed for a delayed standby until it has replayed the switchover.
#[test]
fn a_delayed_survivor_replays_the_archive_on_request() {
    with(archiving("lost-archive-delayed"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["node", "3", "--apply-delay", "1h", "--yes"])?;
        await_value(cluster.node(3), "SHOW recovery_min_apply_delay", "1h")?;
        run(cluster.node(1), INSERT)?;
        cluster.node(1).change(&["switchover", "--to", "2", "--yes"])?;
        let closed = cluster.node(3).data().join("pgsql_tmp.pgraft_closed");
        wait_for("the gate is closed", SOON, || Ok(closed.exists().then_some(())))?;
        run(cluster.node(2), INSERT)?;
        await_archived(cluster, cluster.node(2))?;
        ramds[..2].iter_mut().for_each(|ramd| cluster.kill_node(ramd));
        let node = cluster.node(3);
        refuses(node, &["recover"], "the WAL archive has timeline 2")?;
        let command = ["recover", "--give-up", "1,2", "--from-archive", "--yes"];
        let archive = cluster.make_folder("archive")?;
        let unmounted = archive.with_extension("away");
        std::fs::rename(&archive, &unmounted).unwrap();
        refuses(node, &command, "finds no later timeline")?;
        std::fs::rename(&unmounted, &archive).unwrap();
        node.change(&command)?;
        await_value(node, ROWS, "2")
    });
}

/// Makes node 1 a former primary, and returns the name of its present segment.
fn depose(node: &Node) -> Result<String> {
    node.change(&["pause", "--yes"])?;
    node.change(&["switchover", "--to", "2", "--yes"])?;
    pgraft_cluster::check::await_log(node, "no longer archives WAL")?;
    Ok(node.session()?.value("SELECT pg_walfile_name(pg_current_wal_lsn())")?.unwrap_or_default())
}

#[test]
fn a_former_primary_that_is_recovered_leaves_no_gap_in_the_archive() {
    with(archiving("lost-withheld"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let segment = cluster.folder().join("archive").join(depose(cluster.node(1))?);
        ramds[1..].iter_mut().for_each(|ramd| cluster.kill_node(ramd));
        refuses(cluster.node(1), &["recover"], "--give-up node2,node3")?;
        let text = cluster.node(1).change(&["recover", "--give-up", "2,3", "--yes"])?;
        expect(!text.contains("default_transaction_read_only"), || text.clone())?;
        wait_for("the segment is archived", SOON, || Ok(segment.exists().then_some(())))
    });
}

#[test]
fn a_former_primary_that_leaves_its_cluster_neither_archives_nor_keeps_its_wal() {
    with(archiving("lost-withheld-leave"), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        let segment = depose(node)?;
        run(node, "SELECT pg_switch_wal()")?;
        equal(leave(node)?.0, 0, "the exit status")?;
        let done = node.data().join(format!("pg_wal/archive_status/{segment}.done"));
        wait_for("the segment may be removed", SOON, || Ok(done.exists().then_some(())))?;
        let is_archived = cluster.folder().join("archive").join(&segment).exists();
        expect(!is_archived, || format!("{segment} is in the archive"))
    });
}

#[test]
fn a_server_leaves_only_after_the_repair_that_follows_a_switchover() {
    with(Cluster::form_with_table("lost-leave-early", options(3, "")), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        // With a slot of its own, the former primary needs a rewind.
        run(node, "SELECT pg_create_physical_replication_slot('tape')")?;
        node.change(&["switchover", "--yes"])?;
        wait_for("the server leaves", SOON, || Ok((leave(node)?.0 == 0).then_some(())))?;
        equal(node.ramd_did("rewind", "\"ok"), 1, "rewinds")?;
        await_value(node, "SELECT pg_is_in_recovery()", "t")
    });
}

#[test]
fn servers_that_leave_while_they_are_down_work_without_pgraft() {
    with(Cluster::form_with_table("lost-leave-down", options(3, QUORUM)), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let traces = "SELECT current_setting('synchronous_standby_names') || \
            current_setting('primary_conninfo') || count(*) FROM pg_replication_slots";
        // First the primary, and then a standby.
        cluster.node(1).change(&["node", "3", "--failover-priority", "0", "--yes"])?;
        for id in [1, 3] {
            cluster.node(2).change(&["stop", &id.to_string(), "--yes"])?;
            let node = cluster.node_mut(id);
            wait_for("the server leaves", SOON, || Ok((leave(node)?.0 == 0).then_some(())))?;
            node.configure(false, "max_worker_processes = 16")?;
            node.start()?;
            run(node, "SELECT pg_promote() WHERE pg_is_in_recovery()")?;
            await_value(node, traces, "0")?;
            run(node, INSERT)?;
        }
        Ok(())
    });
}

#[test]
fn a_survivor_replays_archived_wal_that_needs_higher_settings() {
    with(archiving("lost-archive-limits"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.kill_node(&mut ramds[2]);
        run(cluster.node(2), "ALTER SYSTEM SET max_connections = 150")?;
        cluster.node(2).change(&["restart", "2", "--yes"])?;
        cluster.node(1).await_output(&["switchover", "--to", "2", "--dry-run"], "without data")?;
        cluster.node(1).change(&["switchover", "--to", "2", "--yes"])?;
        run(cluster.node(2), INSERT)?;
        await_archived(cluster, cluster.node(2))?;
        ramds[..2].iter_mut().for_each(|ramd| cluster.kill_node(ramd));
        let (node, _ramd) = (cluster.node(3), cluster.node(3).start_ramd()?);
        refuses(node, &["recover"], "the WAL archive has timeline 2")?;
        node.change(&["recover", "--give-up", "1,2", "--from-archive", "--yes"])?;
        run(node, INSERT)?;
        await_value(node, ROWS, "2")
    });
}

#[test]
fn a_timeline_that_only_the_archive_has_is_replayed_on_request() {
    with(archiving("lost-archive"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.kill_node(&mut ramds[2]);
        cluster.node(1).change(&["switchover", "--to", "2", "--yes"])?;
        run(cluster.node(2), &format!("SELECT pg_switch_wal(); {INSERT}"))?;
        let last =
            cluster.node(2).session()?.value("SELECT pg_walfile_name(pg_current_wal_lsn())")?;
        await_archived(cluster, cluster.node(2))?;
        ramds[..2].iter_mut().for_each(|ramd| cluster.kill_node(ramd));
        let (node, _ramd) = (cluster.node(3), cluster.node(3).start_ramd()?);
        refuses(node, &["recover"], "the WAL archive has timeline 2")?;
        for (command, warning) in [
            ("cp ../../archive/%f %p && sleep 4", "the WAL archive has timeline 2"),
            ("exit 255", "restore_command does not answer"),
            ("cp ../../unmounted/%f %p", "restore_command finds no recent WAL"),
        ] {
            run(node, &format!("ALTER SYSTEM SET restore_command = '{command}'"))?;
            refuses(node, &["recover"], warning)?;
        }
        // The last segment cannot be restored until this file is removed.
        let broken = cluster.folder().join(last.unwrap_or_default());
        fs::write(&broken, "").unwrap();
        // Each attempt exceeds the retry interval, so the startup process never sleeps.
        run(node, "ALTER SYSTEM SET wal_retrieve_retry_interval = 100")?;
        let command = "sleep 0.2; test -e ../../%f && exit 255; cp ../../archive/%f %p";
        run(node, &format!("ALTER SYSTEM SET restore_command = '{command}'"))?;
        std::thread::scope(|scope| {
            let arguments = ["recover", "--give-up", "1,2", "--from-archive", "--yes"];
            let recovery = scope.spawn(move || node.change(&arguments));
            pgraft_cluster::check::await_log(node, "a command for the WAL archive has failed")?;
            std::thread::sleep(std::time::Duration::from_secs(3));
            // Then the whole archive is gone for a while, which looks like missing files.
            let [archive, away] = ["archive", "away"].map(|name| cluster.folder().join(name));
            fs::rename(&archive, &away).unwrap();
            fs::remove_file(broken).unwrap();
            std::thread::sleep(std::time::Duration::from_secs(4));
            fs::rename(&away, &archive).unwrap();
            let text = recovery.join().expect("the command ends")?;
            expect(text.contains("waiting for the WAL after 0/"), || text)
        })?;
        run(node, INSERT)?;
        await_value(node, ROWS, "2")
    });
}

#[test]
fn a_delayed_standby_counts_with_the_wal_on_its_disk() {
    with(Cluster::form_with_table("lost-delayed", options(4, "")), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["node", "4", "--apply-delay", "1h"])?;
        await_value(cluster.node(4), "SHOW recovery_min_apply_delay", "1h")?;
        run(cluster.node(1), INSERT)?;
        await_value(cluster.node(3), ROWS, "1")?;
        cluster.kill_node(&mut ramds[2]);
        run(cluster.node(1), INSERT)?;
        let end = cluster.node(1).session()?.value("SELECT pg_current_wal_flush_lsn()")?;
        let has_all = format!("SELECT pg_last_wal_receive_lsn() >= '{}'", end.unwrap_or_default());
        await_value(cluster.node(4), &has_all, "t")?;
        [3, 1, 0].into_iter().for_each(|at| cluster.kill_node(&mut ramds[at]));
        let _ramds = [cluster.node(3).start_ramd()?, cluster.node(4).start_ramd()?];
        refuses(cluster.node(3), &["recover"], "WARNING: node4 replays its delayed WAL")?;
        cluster.node(3).change(&["recover", "--give-up", "1,2", "--yes"])?;
        await_value(cluster.node(3), ROWS, "2")
    });
}

#[test]
fn a_cluster_without_any_log_keeps_its_settings() {
    with(Cluster::form_with_table("lost-logs", options(3, QUORUM)), |cluster| {
        let mut ramds = furnish(cluster)?;
        run(cluster.node(1), INSERT)?;
        ramds.iter_mut().for_each(Ramd::kill);
        cluster.kill_together(&[1, 2, 3]);
        cluster.nodes().iter().try_for_each(|node| remove(&node.raft()))?;
        let _ramds = cluster.start_ramds("")?;
        await_value(cluster.node(3), "SELECT pgraft_init() AND pgraft_start()", "t")?;
        await_trouble(cluster.node(3), "this node has lost its log")?;
        for id in [1, 2] {
            await_value(cluster.node(id), ROWS, "1")?;
        }
        cluster.node(2).follow_page(PAGE, "The Raft directories")?;
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])?;
        cluster.await_mode(1, SOON)?;
        run(cluster.node(1), INSERT)?;
        cluster.nodes().iter().try_for_each(|node| check_kept(node, ""))
    });
}

#[test]
fn a_restored_backup_becomes_a_cluster_with_the_former_settings() {
    with(archiving("lost-all"), |cluster| {
        let mut ramds = furnish(cluster)?;
        let backup = cluster.add_place()?;
        cluster.node(backup).base_backup(cluster.node(1))?;
        // PostgreSQL pauses a recovery at WAL that was written with a higher limit.
        cluster.node(1).change(&["config", "set", "max_connections=150"])?;
        cluster.node(1).change(&["restart", "--pending", "--in-place", "--yes"])?;
        run(cluster.node(1), INSERT)?;
        await_archived(cluster, cluster.node(1))?;
        ramds.iter_mut().rev().for_each(|ramd| cluster.kill_node(ramd));

        let (node, data) = (cluster.node(1), cluster.node(1).data());
        [node.raft(), node.ramd_state(), node.data()].iter().try_for_each(|path| remove(path))?;
        fs::rename(cluster.node(backup).data(), &data)
            .and_then(|()| fs::rename(data.join("standby.signal"), data.join("recovery.signal")))
            .and_then(|()| fs::write(data.join("standby.conf"), "recovery_min_apply_delay = 1h"))
            .map_err(Failure::while_doing("restore the backup"))?;
        let _ramd = node.start_ramd()?;
        node.follow_page(PAGE, "Everything is lost")?;
        run(node, INSERT)?;
        await_value(node, ROWS, "2")?;
        check_kept(node, "")
    });
}

#[test]
fn a_recovery_on_a_removed_machine_does_not_stop_the_cluster() {
    with(Cluster::form_with_table("lost-rehearsal", options(3, "")), |cluster| {
        cluster.node_mut(3).kill();
        run(cluster.node(1), "SELECT pgraft_remove_node(3)")?;
        await_value(cluster.node(2), "SELECT count(*) FROM pgraft_get_nodes()", "2")?;
        cluster.kill_together(&[1, 2]);
        cluster.node_mut(3).start()?;
        wait_for("the recovery", SOON, || {
            run(cluster.node(3), "SELECT pgraft_recover('{1,2}')").map(Some)
        })?;
        // Without a majority, it dials all of its `raft_peer_addresses`.
        cluster.node_mut(1).start()?;
        pgraft_cluster::check::await_log(cluster.node(1), "the cluster was recovered")?;
        cluster.node_mut(3).kill();
        cluster.node_mut(2).start()?;
        run(cluster.node(cluster.await_primary(SOON)?), INSERT)
    });
}

#[test]
fn a_cluster_without_ramd_is_recovered_by_sql() {
    with(Cluster::form_with_table("lost-sql", options(5, "")), |cluster| {
        let recover = "SELECT pgraft_recover('{1,2,3}')";
        is_error(&cluster.node(4).session()?.error(recover)?, "55000", &["a majority"])?;
        pause_sender(cluster.node(1), 4)?;
        run(cluster.node(1), INSERT)?;
        await_value(cluster.node(5), ROWS, "1")?;
        let known = "SELECT (SELECT wal_lsn FROM pgraft_get_nodes() WHERE node_id = 5) \
            > pg_last_wal_receive_lsn()";
        await_value(cluster.node(4), known, "t")?;
        cluster.kill_together(&[1, 2, 3]);
        wait_for("all lost servers must be named", SOON, || {
            let error = cluster.node(4).session()?.error("SELECT pgraft_recover('{}')")?;
            is_error(&error, "55000", &["node 1 does not answer"]).map(Some)
        })?;
        await_value(cluster.node(4), recover, "t")?;
        equal(cluster.await_primary(SOON)?, 5, "the primary")?;
        await_value(cluster.node(4), ROWS, "1")
    });
}

#[test]
fn a_local_copy_replaces_a_member_only_if_ramd_conf_names_it() {
    with(Cluster::form_with_table("lost-beside", options(3, "")), |cluster| {
        let (mut ramds, copy) = (cluster.start_healthy("")?, cluster.add_place()?);
        cluster.node(copy).base_backup(cluster.node(1))?;
        let shared = format!("pgraft.config_file = '{}'", cluster.node(2).conf_file().display());
        cluster.node(2).change(&["stop", "2", "--yes"])?;
        let port = cluster.node(2).place.pg_port;
        cluster.node(copy).configure(true, &format!("{shared}\nport = {port}"))?;
        let _ = cluster.node_mut(copy).start();
        await_log(cluster.node(copy), "needs another port")?;
        cluster.node(copy).configure(true, &shared)?;
        cluster.node_mut(copy).start()?;
        await_trouble(cluster.node(copy), "belongs to the server in")?;
        let error = cluster.node(copy).session()?.error("SELECT pgraft_stop()")?;
        expect(error.message.contains("belongs to"), || error.to_string())?;
        cluster.node(2).change(&["start", "2", "--yes"])?;
        cluster.node(2).await_healthy_cluster()?;

        cluster.node_mut(copy).stop(Stop::Fast)?;
        cluster.kill_node(&mut ramds[1]);
        let (node, new) = (cluster.node(2), cluster.node(copy).data());
        let text = fs::read_to_string(node.ramd_conf()).unwrap_or_default();
        let text = text.replace(&*node.data().to_string_lossy(), &new.to_string_lossy());
        node.account.write_file(&node.ramd_conf(), &text)?;
        ramds[1] = node.start_ramd()?;
        await_value(cluster.node(copy), "SELECT state FROM pgraft_status()", "member")
    });
}

#[test]
fn a_member_and_a_backup_become_plain_servers() {
    with(Cluster::form_with_table("lost-leave", options(4, QUORUM)), |cluster| {
        let mut ramds = furnish(cluster)?;
        let (code, text) = leave(cluster.node(1))?;
        expect(code == 1 && text.contains("is the primary"), || text.clone())?;
        cluster.node(1).change(&["node", "4", "--apply-delay", "1h", "--yes"])?;
        await_value(cluster.node(4), "SHOW recovery_min_apply_delay", "1h")?;
        let (code, text) = leave(cluster.node(4))?;
        expect(code == 0 && text.contains("pg_promote") && !ramds[3].is_running(), || {
            text.clone()
        })?;
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])?;

        // A member whose ramd is down cannot leave by --pgdata.
        ramds[2].kill();
        let data = cluster.node(3).data().display().to_string();
        refuses(cluster.node(1), &["leave", "--pgdata", &data, "--yes"], "may still be a member")?;
        await_streams(cluster.node(3), cluster.node(1))?;

        await_value(cluster.node(4), "SHOW primary_conninfo", "")?;
        await_value(cluster.node(4), "SHOW recovery_min_apply_delay", "1h")?;
        // From now on, its source is the administrator's choice.
        run(cluster.node(4), "ALTER SYSTEM SET primary_conninfo = 'host=/nowhere'")?;
        run(cluster.node(4), "SELECT pg_reload_conf()")?;

        let copy = cluster.add_place()?;
        cluster.node(copy).base_backup(cluster.node(1))?;
        let data = cluster.node(copy).data().display().to_string();
        let page = PAGE.replace("/srv/staging", &data).replace("$ sudo pgraftctl leave\n", "");
        cluster.node(1).follow_page(&page, "Use a server alone")?;
        cluster.node(copy).configure(true, "")?;
        cluster.node_mut(copy).start()?;
        for node in [cluster.node(4), cluster.node(copy)] {
            run(node, "SELECT pg_promote()")?;
            let traces = "SELECT current_setting('synchronous_standby_names') || count(*) \
                FROM pg_replication_slots";
            await_value(node, traces, "0")?;
            run(node, INSERT)?;
            await_value(node, "SHOW work_mem", "33MB")?;
            expect(!node.data().join("pgraft.member").exists(), || {
                "the marker is left".to_owned()
            })?;
        }
        await_value(cluster.node(4), "SHOW primary_conninfo", "host=/nowhere")
    });
}

#[test]
fn the_smaller_of_two_sites_goes_on_with_all_commits() {
    with(Cluster::form_with_table("lost-site", options(5, QUORUM)), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let zones = "SELECT pgraft_alter_node(id, zone => CASE WHEN id < 4 THEN 'east' \
                     ELSE 'west' END) FROM generate_series(1, 5) id";
        run(cluster.node(1), zones)?;
        run(cluster.node(1), INSERT)?;
        await_value(cluster.node(5), ROWS, "1")?;
        ramds[..3].iter_mut().rev().for_each(|ramd| cluster.kill_node(ramd));
        refuses(cluster.node(4), &["recover"], "add --give-up node1,node2,node3")?;
        cluster.node(4).change(&["recover", "--give-up", "1,2,3", "--yes"])?;
        run(cluster.node(cluster.await_primary(SOON)?), INSERT)?;
        [4, 5].into_iter().try_for_each(|id| await_value(cluster.node(id), ROWS, "2"))
    });
}

#[test]
fn a_survivor_with_a_locked_catalog_is_recovered() {
    with(Cluster::form_with_table("lost-locked", options(2, "")), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let _lock = pgraft_cluster::check::lock_catalog(cluster.node(1), &cluster.nodes()[1..])?;
        cluster.kill_node(&mut ramds[0]);
        let node = cluster.node(2);
        node.await_output(&["recover"], "add --give-up node1")?;
        node.change(&["recover", "--give-up", "1", "--yes"])?;
        run(node, INSERT)
    });
}

#[test]
fn the_last_server_beside_a_witness_commits_in_strict_mode() {
    let strict = format!("{QUORUM}\nsynchronous_mode_strict = on\n");
    let options = Options { witness: true, ..options(2, &strict) };
    with(Cluster::form_with_table("lost-strict", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.kill_node(&mut ramds[0]);
        let last = cluster.node(2);
        last.await_output(&["status"], "commits on node2 wait")?;
        last.change(&["remove", "node1", "--yes"])?;
        await_value(last, "SHOW synchronous_standby_names", "")?;
        run(last, INSERT)
    });
}

#[test]
fn a_lone_primary_without_its_log_keeps_its_commits() {
    let options = Options { witness: true, ..options(2, QUORUM) };
    with(Cluster::form_with_table("lost-lone", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.kill_node(&mut ramds[0]);
        wait_for("node 2 commits alone", SOON, || run(cluster.node(2), INSERT).map(Some))?;
        cluster.kill_node(&mut ramds[1]);
        remove(&cluster.node(2).raft())?;
        let _ramds = [cluster.node(1).start_ramd()?, cluster.node(2).start_ramd()?];
        cluster.node(1).await_output(&["status"], "a failover loses the commits of node2")?;
        let join = ["join", "2", &cluster.node(2).raft_address(), "--dry-run"];
        cluster.node(1).await_output(&join, "it is a member already")?;
        cluster.node_mut(3).kill_all();
        let (one, two) = (cluster.node(1), cluster.node(2));
        one.await_output(&["recover"], "node2 becomes the primary")?;
        one.await_output(&["recover"], "add --give-up")?;
        one.change(&["recover", "--give-up", "3", "--yes"])?;
        await_value(two, "SELECT count(*) > 0 FROM t", "t")?;
        cluster.node(3).start_witness()?;
        two.change(&["join", "3", &cluster.node(3).raft_address()])?;
        await_voters(cluster, &[1, 2, 3], &[1, 2])?;
        two.await_healthy_cluster().map(drop)
    });
}

#[test]
fn the_plan_warns_until_the_rest_of_the_current_segment_is_restored() {
    with(archiving("lost-archive-rest"), |cluster| {
        const WARNING: &str = "has not restored all WAL";
        run(cluster.node(3), "ALTER SYSTEM SET restore_command = 'false'")?;
        await_value(cluster.node(3), ROWS, "0")?;
        cluster.node_mut(3).kill_all();
        run(cluster.node(1), INSERT)?;
        await_archived(cluster, cluster.node(1))?;
        cluster.kill_together(&[1, 2]);
        let node = cluster.node(3);
        node.configure_ramd("")?;
        let _ramd = node.start_ramd()?;
        await_value(node, ROWS, "0")?;
        // Until the reload, only ramd can read the archive.
        run(node, "ALTER SYSTEM RESET restore_command")?;
        refuses(node, &["recover"], WARNING)?;
        node.reload();
        await_value(node, ROWS, "1")?;
        let text = node.change(&["recover", "--give-up", "1,2", "--dry-run"])?;
        expect(!text.contains(WARNING), || text.clone())
    });
}

#[test]
fn a_survivor_without_its_log_starts_when_a_hung_restore_command_is_cleared() {
    with(archiving("lost-archive-hangs"), |cluster| {
        await_value(cluster.node(3), ROWS, "0")?;
        cluster.kill_together(&[1, 2, 3]);
        remove(&cluster.node(3).raft())?;
        fs::write(cluster.folder().join("hangs"), "").unwrap();
        cluster.node_mut(3).spawn()?;
        let node = cluster.node(3);
        let is_starting = || node.processes().iter().any(|it| it.title().contains("hangs"));
        wait_for("restore_command hangs", SOON, || Ok(is_starting().then_some(())))?;
        node.configure(true, "")?;
        node.reload();
        await_value(node, ROWS, "0")
    });
}
