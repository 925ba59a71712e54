//! ramd repairs real servers after kills at any time, and never loses a data directory.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{
    self, REPAIRED, SOON, await_did, await_streams, await_value, equal, expect, ready,
};
use pgraft_cluster::{Cluster, Failure, Node, Options, Process, Ramd, Result, Stop};
use pgraft_cluster::{holds_for, wait_for, with};

fn formed(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, options())
}

/// The election timeout is long enough for a busy machine.
fn options() -> Options {
    Options { failover: true, ..Options::calm() }
}

fn write(node: &Node, rows: u32) -> Result<()> {
    let sql = format!("INSERT INTO t SELECT generate_series(1, {rows})");
    wait_for("rows are written", SOON, || Ok(node.session()?.run(&sql).ok()))
}

/// Waits until all other nodes stream from one primary and have the same rows. Returns the primary,
/// which may change on a busy machine.
fn await_complete(cluster: &Cluster) -> Result<u32> {
    let others = cluster.nodes().len() - 1;
    let sql = format!(
        "SELECT count(*) = {others} FROM pg_stat_replication \
         WHERE state = 'streaming' AND replay_lsn >= pg_current_wal_flush_lsn()"
    );
    let count =
        |node: &Node| node.session()?.value("SELECT count(*) FROM t").map_err(Failure::from);
    wait_for("all others stream from one primary and have its rows", REPAIRED, || {
        let primary = cluster.running().find(|node| node.is_open_primary());
        let primary = primary.ok_or_else(|| Failure::new("there is no primary"))?;
        if !primary.session()?.is_true(&sql)? {
            return Ok(None);
        }
        let rows = count(primary)?;
        for node in cluster.nodes() {
            if count(node)? != rows {
                return Ok(None);
            }
        }
        Ok(Some(primary.id()))
    })
    .map_err(|failure| Failure::new(format!("{failure}\n{}", cluster.table())))
}

/// Makes the primary remove all WAL from before now, with the slot of a node that is down. pgraft
/// creates the slot again.
fn remove_wal(primary: &Node, away: u32) -> Result<()> {
    remove_old_wal(primary, Some(away))
}

/// Makes the primary remove old WAL, with or without a node that is down.
fn remove_old_wal(primary: &Node, away: Option<u32>) -> Result<()> {
    let mut session = primary.session()?;
    session.run("ALTER SYSTEM SET wal_keep_size = 0")?;
    session.run("ALTER SYSTEM SET max_wal_size = '32MB'")?;
    session.run("SELECT pg_reload_conf()")?;
    let oldest = "SELECT min(substr(name, 9)) FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'";
    let now = session.value("SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 9)")?;
    let drop_slot = format!(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
         WHERE slot_name = 'pgraft_{}'",
        away.unwrap_or(0)
    );
    wait_for("the primary has removed its old WAL", SOON, || {
        session.run(&drop_slot)?;
        session.run("INSERT INTO t VALUES (0)")?;
        session.run("SELECT pg_switch_wal()")?;
        session.run("CHECKPOINT")?;
        Ok((session.value(oldest)? > now).then_some(()))
    })
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

#[test]
fn a_killed_primary_becomes_a_standby_by_rewind() {
    with(formed("ramd-rewind"), |cluster| {
        let mut ramds = cluster.start_ramds("")?;
        write(cluster.node(1), 1000)?;
        cluster.kill_node(&mut ramds[0]);
        let new = cluster.primary_after(1)?;
        write(cluster.node(new), 500)?;
        ramds[0] = cluster.node(1).start_ramd()?;
        let now = await_complete(cluster)?;
        let node = cluster.node(1);
        await_did(node, "rewind", "\"ok")?;
        equal(node.ramd_did("clone", ""), 0, "copies")?;
        // Its own settings are restored, and it can become the primary again.
        let name = node.session()?.value("SHOW cluster_name")?;
        equal(name.as_deref(), Some("node1"), "cluster_name")?;
        wait_for("the primary reaches node 1", SOON, || {
            let sql = "SELECT reachable FROM pgraft_get_nodes() WHERE node_id = 1";
            Ok(cluster.node(now).session()?.is_true(sql)?.then_some(()))
        })?;
        let sql = "SELECT pgraft_transfer_leadership(1)";
        expect(cluster.node(now).session()?.is_true(sql)?, || "not moved back".to_owned())?;
        cluster.primary_after(now)?;
        // The former primary becomes a standby without having been killed.
        write(cluster.node(1), 10)?;
        await_complete(cluster)?;
        equal(cluster.node(now).ramd_did("clone", ""), 0, "copies")
    });
}

#[test]
fn a_standby_that_needs_removed_wal_is_copied() {
    with(formed("ramd-standby"), |cluster| {
        cluster.node_mut(3).stop(Stop::Fast)?;
        remove_wal(cluster.node(1), 3)?;
        let ramds = cluster.start_ramds("")?;
        await_did(cluster.node(3), "clone", "\"ok")?;
        await_complete(cluster)?;
        equal(cluster.node(3).ramd_did("clone", "\"ok"), 1, "copies")?;
        let old = cluster.node(3).old_data();
        let is_kept = old.len() == 1 && old[0].join("PG_VERSION").exists();
        expect(is_kept, || format!("the old data directories are {old:?}"))?;
        for id in [1, 2] {
            equal(cluster.node(id).ramd_did("clone", ""), 0, "copies elsewhere")?;
        }
        drop(ramds);
        Ok(())
    });
}

#[test]
fn a_standby_that_cannot_start_without_removed_wal_is_copied() {
    with(formed("ramd-rejecting"), |cluster| {
        cluster.node_mut(3).kill_all();
        let wal = cluster.node(3).data().join("pg_wal");
        let entries = fs::read_dir(&wal).map_err(Failure::while_doing("read pg_wal"))?.flatten();
        for entry in entries.filter(|entry| entry.path().is_file()) {
            fs::remove_file(entry.path()).map_err(Failure::while_doing("remove WAL"))?;
        }
        remove_wal(cluster.node(1), 3)?;
        cluster.node(3).configure_ramd("postgresql_start_timeout_seconds = 1")?;
        let ramd = cluster.node(3).start_ramd()?;
        await_did(cluster.node(3), "clone", "\"ok")?;
        await_complete(cluster)?;
        let node = cluster.node(3);
        equal(node.ramd_did("clone", "does not accept connections"), 1, "copies")?;
        equal(node.ramd_did("clone", "\"ok"), 1, "copies that succeeded")?;
        drop(ramd);
        Ok(())
    });
}

/// Waits until ramd gives this reason for not repairing a standby that receives no WAL, and checks
/// that ramd does not repair it.
fn expect_no_repair(node: &Node, reason: &str) -> Result<()> {
    let api = Api::of(node);
    wait_for(&format!("ramd reports \"{reason}\""), REPAIRED, || {
        let activity = api.get("/api/v1/view")?.body["reported_by"]["activity"].clone();
        let found = activity["reason"].as_str().is_some_and(|found| found.ends_with(reason));
        if found { Ok(Some(())) } else { Err(Failure::new(activity.to_string())) }
    })?;
    // ramd checks the standby again every half second.
    holds_for("ramd does not repair the standby", Duration::from_secs(2), || {
        Ok(node.ramd_did("clone", "") + node.ramd_did("rewind", "") == 0)
    })
}

#[test]
fn a_standby_with_delayed_replay_is_not_repaired() {
    with(formed("ramd-delayed"), |cluster| {
        let delay = |node: &Node, value: &str| {
            let mut session = node.session()?;
            session.run(&format!("ALTER SYSTEM SET recovery_min_apply_delay = '{value}'"))?;
            session.run("SELECT pg_reload_conf()").map_err(Failure::from)
        };
        delay(cluster.node(3), "1h")?;
        wait_for("the replay is delayed", SOON, || {
            write(cluster.node(1), 1)?;
            let sql = "SELECT EXISTS (SELECT FROM pg_stat_activity \
                       WHERE wait_event = 'RecoveryApplyDelay')";
            Ok(cluster.node(3).session()?.is_true(sql)?.then_some(()))
        })?;
        // Only the standby has the WAL that it has not replayed. The slot keeps what it has not
        // received.
        remove_old_wal(cluster.node(1), None)?;
        cluster.node_mut(3).stop(Stop::Fast)?;
        cluster.node_mut(3).start()?;
        let before = cluster.node(3).postmaster();
        cluster.node(3).configure_ramd("")?;
        let ramd = cluster.node(3).start_ramd()?;
        await_did(cluster.node(3), "primary", "-> node 1")?;
        let node = cluster.node(3);
        expect_no_repair(node, "its replay is delayed")?;
        expect(node.postmaster() == before, || "it is another server".to_owned())?;
        let receives = "SELECT EXISTS (SELECT FROM pg_stat_wal_receiver)";
        expect(!node.session()?.is_true(receives)?, || "it receives WAL".into())?;
        delay(node, "0")?;
        await_complete(cluster)?;
        equal(cluster.node(3).ramd_did("clone", ""), 0, "copies in the end")?;
        drop(ramd);
        Ok(())
    });
}

#[test]
fn a_standby_that_the_primary_rejects_is_not_repaired() {
    with(formed("ramd-not-served"), |cluster| {
        let sql = "SELECT pgraft_transfer_leadership(2)";
        expect(cluster.node(1).session()?.is_true(sql)?, || "not moved".to_owned())?;
        cluster.primary_after(1)?;
        write(cluster.node(2), 10)?;
        wait_for("node 3 has the rows", SOON, || {
            Ok(cluster.node(3).session()?.is_true("SELECT count(*) = 10 FROM t")?.then_some(()))
        })?;
        // It replays the second timeline, but its control file has the first until a restartpoint.
        let stale = "SELECT timeline_id = 1 FROM pg_control_checkpoint()";
        expect(cluster.node(3).session()?.is_true(stale)?, || {
            "the control file is up to date".to_owned()
        })?;
        cluster.node(2).reject_replication()?;
        let node = cluster.node(3);
        let receives = "SELECT EXISTS (SELECT FROM pg_stat_wal_receiver)";
        wait_for("node 3 receives nothing", SOON, || {
            Ok((!node.session()?.is_true(receives)?).then_some(()))
        })?;
        let before = node.postmaster();
        node.configure_ramd("")?;
        let ramd = node.start_ramd()?;
        await_did(node, "primary", "-> node 2")?;
        expect_no_repair(node, "the primary has the WAL that it needs")?;
        expect(node.postmaster() == before, || "it is another server".to_owned())?;
        expect(!node.session()?.is_true(receives)?, || "it receives WAL".into())?;
        drop(ramd);
        Ok(())
    });
}

#[test]
fn a_copy_that_cannot_start_is_replaced_and_the_original_directory_stays() {
    with(formed("ramd-unstartable"), |cluster| {
        let holds = Holds::make(cluster.node(1))?;
        cluster.node(1).configure_ramd(&holds.setting())?;
        let mut ramd = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "postgres", "-> running")?;
        write(cluster.node(1), 1000)?;
        cluster.kill_node(&mut ramd);
        let original = cluster.node(1).data().join("original");
        fs::write(&original, "").map_err(Failure::while_doing("mark a data directory"))?;
        let new = cluster.primary_after(1)?;
        remove_wal(cluster.node(new), 1)?;
        holds.hold("spoil")?;
        ramd = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "clone", "\"ok")?;
        // A restarted ramd must know that the copy never worked.
        ramd.kill();
        ramd = cluster.node(1).start_ramd()?;
        await_complete(cluster)?;
        await_did(cluster.node(1), "start", "could not locate required checkpoint record")?;
        let node = cluster.node(1);
        equal(node.ramd_did("clone", "\"ok"), 2, "copies")?;
        let old = node.old_data();
        equal(old.len(), 1, "former data directories")?;
        expect(old[0].join("original").exists(), || "the original is gone".to_owned())?;
        let failed = node.place.folder.join("data.ramd-failed");
        expect(!failed.exists(), || "the failed copy was not removed".to_owned())?;
        drop(ramd);
        Ok(())
    });
}

#[test]
fn a_standby_with_wal_that_the_primary_lacks_is_repaired() {
    with(formed("ramd-diverged"), |cluster| {
        // Node 3 writes WAL of its own and becomes a standby again, without the mark of one.
        let signal = cluster.node(3).data().join("standby.signal");
        let peers = cluster.raft_addresses();
        cluster.node_mut(3).stop(Stop::Fast)?;
        cluster.node(3).configure_pgraft(&peers, false, "")?;
        let _ = fs::remove_file(signal.with_file_name("pgraft.standby")); // it may not exist yet
        fs::remove_file(&signal).map_err(Failure::while_doing("remove standby.signal"))?;
        cluster.node_mut(3).start()?;
        // The fence closes when the node has reached a member with the integration.
        wait_for("rows are written", SOON, || {
            let mut session = cluster.node(3).session()?;
            session.run("SET pgraft.fence = off; SET default_transaction_read_only = off")?;
            Ok(session.run("INSERT INTO t SELECT generate_series(1, 10000)").ok())
        })?;
        cluster.node_mut(3).stop(Stop::Fast)?;
        cluster.node(3).configure_pgraft(&peers, true, &options().pgraft)?;
        fs::write(&signal, "").map_err(Failure::while_doing("write standby.signal"))?;
        // The cluster continues on another timeline.
        let mut ramds: Vec<Ramd> = Vec::new();
        for id in [1, 2] {
            cluster.node(id).configure_ramd("")?;
            ramds.push(cluster.node(id).start_ramd()?);
        }
        let sql = "SELECT pgraft_transfer_leadership(2)";
        expect(cluster.node(1).session()?.is_true(sql)?, || "not moved".to_owned())?;
        cluster.primary_after(1)?;
        write(cluster.node(2), 10)?;
        pgraft_cluster::check::await_streams(cluster.node(1), cluster.node(2))?;
        cluster.node(3).configure_ramd("")?;
        ramds.push(cluster.node(3).start_ramd()?);
        await_complete(cluster)?;
        let node = cluster.node(3);
        await_did(node, "rewind", "it has WAL that node")?;
        // Both have written on the same timeline. If pg_rewind does not find the fork, ramd makes a
        // copy.
        let back = node.ramd_did("rewind", "\"ok") + node.ramd_did("clone", "\"ok");
        equal(back, 1, "rewinds and copies that succeeded")
    });
}

#[test]
fn the_cluster_recovers_after_a_reboot_of_all_nodes() {
    with(formed("ramd-reboot"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        write(cluster.node(1), 1000)?;
        for ramd in &mut ramds {
            cluster.kill_node(ramd);
        }
        let ids = [1, 2, 3];
        ramds = ids.map(|id| cluster.node(id).start_ramd()).into_iter().collect::<Result<_>>()?;
        let primary = cluster.await_primary(REPAIRED)?;
        write(cluster.node(primary), 10)?;
        await_complete(cluster)?;
        cluster.node(primary).await_output(&["history"], "no writes for up to ")?;
        // The servers keep running when ramd exits.
        for ramd in &mut ramds {
            expect(ramd.terminate()?, || "ramd did not end with status 0".to_owned())?;
        }
        equal(cluster.running().count(), 3, "servers that run")?;
        write(cluster.node(primary), 10)
    });
}

#[test]
fn a_hung_server_is_reported_and_restarted_after_the_timeout() {
    with(formed("ramd-hung"), |cluster| {
        let more = "probe_timeout_ms = 1000\nhung_timeout_seconds = 8";
        let ramds = cluster.start_ramds(more)?;
        let node = cluster.node(3);
        await_did(node, "postgres", "-> running")?;
        let stopped_ms = unix_ms();
        node.pause();
        await_did(node, "postgres", "-> hung")?;
        let line = node.ramd_history().into_iter().find(|line| line.contains("-> hung"));
        let at = line.as_deref().and_then(|line| line.split(['{', ',', ':']).nth(2)?.parse().ok());
        let took_ms = at.map(|at: u64| at.saturating_sub(stopped_ms));
        // One probe times out after a second. The rest is for a busy machine.
        expect(took_ms.is_some_and(|ms| ms < 4000), || format!("after {took_ms:?} ms: {line:?}"))?;
        // A server that responds again is not restarted.
        node.resume();
        await_did(node, "postgres", "hung -> running")?;
        equal(node.ramd_did("restart", ""), 0, "restarts of a server that came back")?;
        let before = node.postmaster();
        node.pause();
        await_did(node, "restart", "\"ok")?;
        await_complete(cluster)?;
        expect(cluster.node(3).postmaster() != before, || "it is the same server".to_owned())?;
        drop(ramds);
        Ok(())
    });
}

#[test]
fn a_hung_primary_is_replaced_and_repaired() {
    with(formed("ramd-hung-primary"), |cluster| {
        let more = "probe_timeout_ms = 1000\nhung_timeout_seconds = 8";
        let ramds = cluster.start_ramds(more)?;
        await_did(cluster.node(1), "postgres", "-> running")?;
        write(cluster.node(1), 100)?;
        cluster.node(1).pause();
        let new = cluster.primary_after(1)?;
        write(cluster.node(new), 100)?;
        await_complete(cluster)?;
        await_did(cluster.node(1), "restart", "has not responded")?;
        drop(ramds);
        Ok(())
    });
}

#[test]
fn a_repair_succeeds_although_ramd_is_killed_repeatedly() {
    with(formed("ramd-killed"), |cluster| {
        let holds = Holds::make(cluster.node(1))?;
        cluster.node(1).configure_ramd(&holds.setting())?;
        write(cluster.node(1), 1000)?;
        cluster.node_mut(1).kill_all();
        let new = cluster.primary_after(1)?;
        write(cluster.node(new), 100)?;
        // The kills begin with the repair, and go on until it has ended.
        let node = cluster.node(1);
        holds.hold("hold-before")?;
        let mut ramd = node.start_ramd()?;
        holds.await_held()?;
        holds.release();
        let (mut hits, mut pause) = (0, Duration::from_millis(10));
        loop {
            ramd.kill();
            let is_repairing = !node.ramd_state_file().contains("\"repair\": \"none\"");
            ramd = node.start_ramd()?;
            if !is_repairing {
                break;
            }
            hits += 1;
            expect(pause < REPAIRED, || format!("the repair has not ended after {hits} kills"))?;
            std::thread::sleep(pause);
            // Later each time, so that the repair makes progress.
            pause *= 2;
        }
        expect(hits >= 3, || format!("only {hits} kills have interrupted the repair"))?;
        await_complete(cluster).map(drop)
    });
}

#[test]
fn a_second_ramd_and_an_invalid_configuration_are_refused() {
    with(Cluster::prepare("ramd-refused", Options::default()), |cluster| {
        let node = cluster.node(1);
        node.configure_ramd("auto_start_enabled = off")?;
        let valid = node.run_ramd(&["--validate"])?;
        let said = String::from_utf8_lossy(&valid.stdout).into_owned();
        expect(valid.status.success() && said.contains("node 1 of cluster"), || said.clone())?;

        let mut first = node.start_ramd()?;
        await_did(node, "postgres", "-> stopped")?;
        let second = node.run_ramd(&[])?;
        let said = String::from_utf8_lossy(&second.stderr).into_owned();
        equal(second.status.code(), Some(1), "the second ramd's status")?;
        let names =
            said.contains("another ramd is running") && said.contains(&first.pid().to_string());
        expect(names, || said.clone())?;
        // Another state directory does not help.
        let elsewhere = node.place.folder.join("elsewhere.conf");
        let text = fs::read_to_string(node.ramd_conf()).map_err(Failure::while_doing("read"))?;
        let other = node.place.folder.join("elsewhere");
        let state = node.ramd_state().display().to_string();
        let text = text.replace(&state, &other.display().to_string());
        fs::write(&elsewhere, text).map_err(Failure::while_doing("write a file"))?;
        let third = node.run_ramd_with(&elsewhere, &[])?;
        let said = String::from_utf8_lossy(&third.stderr).into_owned();
        expect(said.contains("another ramd is running"), || said.clone())?;
        expect(first.is_running(), || "the first has ended".to_owned())?;
        expect(!node.is_running(), || "the server was started against the settings".to_owned())?;

        for (line, says) in [
            ("probe_timeout_ms = 5", "from 100 to 60000"),
            ("auto_start_enable = on", "auto_start_enabled"),
            ("join = nowhere", "host:port"),
            ("postgresql_shmem_key = 1", "is 1 in file"),
            ("postgresql_passfile = relative", "an absolute path"),
        ] {
            node.configure_ramd(line)?;
            let refused = node.run_ramd(&["--validate"])?;
            let said = String::from_utf8_lossy(&refused.stderr).into_owned();
            equal(refused.status.code(), Some(1), line)?;
            expect(said.contains(says) && said.contains("ramd.conf"), || said.clone())?;
        }
        let version = node.run_ramd(&["--version"])?;
        expect(String::from_utf8_lossy(&version.stdout).starts_with("ramd 1."), || {
            "no version".to_owned()
        })
    });
}

#[test]
fn in_the_background_ramd_has_a_pid_file_until_it_exits() {
    with(Cluster::prepare("ramd-daemon", Options::default()), |cluster| {
        let node = cluster.node(1);
        node.configure_ramd("auto_start_enabled = off")?;
        let pid_file = node.place.folder.join("ramd.pid");
        let pid_option = format!("--pid-file={}", pid_file.display());
        let began = node.run_ramd(&["--daemonize", &pid_option])?;
        expect(began.status.success(), || String::from_utf8_lossy(&began.stderr).into_owned())?;
        await_did(node, "postgres", "-> stopped")?;
        let pid = fs::read_to_string(&pid_file).map_err(Failure::while_doing("read a pid"))?;
        let process = Process { pid: pid.trim().parse().map_err(Failure::while_doing("read"))? };
        let second = node.run_ramd(&["--daemonize"])?;
        let said = String::from_utf8_lossy(&second.stderr).into_owned();
        expect(said.contains(&format!("process {}", process.pid)), || said.clone())?;
        expect(process.title().contains("ramd"), || process.title())?;
        process.signal(rustix::process::Signal::TERM);
        wait_for("ramd has ended", SOON, || Ok((!pid_file.exists()).then_some(())))?;
        let log = fs::read_to_string(node.ramd_state().join("ramd.log")).unwrap_or_default();
        expect(log.contains("ramd exits"), || log.clone())
    });
}

/// The role that docs/ramd.md describes.
const ROLE: &str = "\
    CREATE ROLE ramd LOGIN REPLICATION PASSWORD 'se:cret';
    GRANT pg_monitor, pg_checkpoint TO ramd;
    GRANT EXECUTE ON FUNCTION pg_read_file(text) TO ramd;
    GRANT EXECUTE ON FUNCTION pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean),
        pg_read_binary_file(text), pg_read_binary_file(text, bigint, bigint, boolean) TO ramd";

#[test]
fn ramd_works_with_the_documented_role_and_a_passfile() {
    with(formed("ramd-role"), |cluster| {
        cluster.node(1).session()?.run(ROLE)?;
        cluster.await_streaming(1, REPAIRED)?;
        let mut ramds = Vec::new();
        for node in cluster.nodes() {
            let hba = node.data().join("pg_hba.conf");
            let doing = "change pg_hba.conf";
            let text = fs::read_to_string(&hba).map_err(Failure::while_doing(doing))?;
            // ramd connects to its own server through the Unix socket.
            let lines = "local all ramd scram-sha-256\n\
                         host all,replication ramd 127.0.0.1/32 scram-sha-256\n";
            fs::write(&hba, format!("{lines}{text}")).map_err(Failure::while_doing(doing))?;
            node.session()?.run("SELECT pg_reload_conf()")?;
            let passfile = node.write_private("passfile", "*:*:*:ramd:se\\:cret\n")?;
            let more =
                format!("postgresql_user = ramd\npostgresql_passfile = {}", passfile.display());
            node.configure_ramd(&more)?;
            ramds.push(node.start_ramd()?);
        }
        for node in cluster.nodes() {
            await_did(node, "postgres", "-> running")?;
        }
        cluster.kill_node(&mut ramds[0]);
        let new = cluster.primary_after(1)?;
        write(cluster.node(new), 100)?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_complete(cluster)?;
        await_did(cluster.node(1), "rewind", "\"ok")?;
        // A wrong password is reported.
        ramds[0].kill();
        let node = cluster.node(1);
        node.write_private("passfile", "*:*:*:ramd:wrong\n")?;
        ramds[0] = node.start_ramd()?;
        await_did(node, "postgres", "password authentication failed")
    });
}

#[test]
fn ramd_reports_starts_and_stops_of_the_server() {
    with(formed("ramd-down"), |cluster| {
        cluster.node_mut(3).stop(Stop::Fast)?;
        let node = cluster.node(3);
        node.configure_ramd("auto_start_enabled = off")?;
        let mut ramd = node.start_ramd()?;
        await_did(node, "postgres", "-> stopped")?;
        cluster.node_mut(3).start()?;
        let node = cluster.node(3);
        await_did(node, "postgres", "-> running")?;
        await_did(node, "primary", "-> node 1")?;
        await_did(node, "role", "-> standby")?;
        cluster.node_mut(3).kill_all();
        await_did(cluster.node(3), "postgres", "running -> stopped")?;
        expect(ramd.is_running(), || "ramd has ended".to_owned())?;
        // While the cluster is paused, ramd does not start the server.
        ramd.kill();
        cluster.node_mut(3).start()?;
        cluster.node(1).session()?.run("SELECT pgraft_pause()")?;
        let node = cluster.node(3);
        node.configure_ramd("")?;
        let ramd = node.start_ramd()?;
        wait_for("the pause is saved", SOON, || {
            Ok(node.ramd_state_file().contains("\"paused\": true").then_some(()))
        })?;
        cluster.node_mut(3).stop(Stop::Fast)?;
        // ramd looks at its server every second.
        holds_for("the server is down during the pause", Duration::from_secs(3), || {
            Ok(!cluster.node(3).is_running())
        })?;
        cluster.node(1).session()?.run("SELECT pgraft_resume()")?;
        cluster.node_mut(3).start()?;
        let node = cluster.node(3);
        wait_for("the pause is over", SOON, || {
            Ok(node.ramd_state_file().contains("\"paused\": false").then_some(()))
        })?;
        cluster.node_mut(3).stop(Stop::Fast)?;
        await_did(cluster.node(3), "start", "\"ok")?;
        drop(ramd);
        Ok(())
    });
}

/// PostgreSQL's programs. `pg_rewind` and `pg_basebackup` stop before they start or after they are
/// done if a file `hold-before` or `hold-after` is beside them. With a file `spoil`, no server can
/// start on the next copy.
struct Holds {
    folder: PathBuf,
}

impl Holds {
    fn make(node: &Node) -> Result<Holds> {
        // `exec`, so that the process ends with ramd.
        let folder = node.wrap_programs(|_, real, here| {
            format!(
                "case \" $* \" in *' --dry-run '*) exec {real} \"$@\";; esac\n\
                 if [ -e {here}/hold-before ]; then : >{here}/held; exec sleep 600; fi\n\
                 if [ -e {here}/hold-after ]; then\n\
                 {real} \"$@\" || exit $?; : >{here}/held; exec sleep 600; fi\n\
                 if [ -e {here}/spoil ]; then {real} \"$@\" || exit $?; rm {here}/spoil\n\
                 while [ \"$1\" != -D ]; do shift; done\n\
                 sed -i '/^CHECKPOINT/s,: .*,: 0/1,' $2/backup_label; exit; fi\n\
                 exec {real} \"$@\"\n",
                real = real.display(),
                here = here.display(),
            )
        })?;
        Ok(Holds { folder })
    }

    fn setting(&self) -> String {
        format!("postgresql_bin_directory = {}", self.folder.display())
    }

    /// Makes the programs stop at this point from now on.
    fn hold(&self, when: &str) -> Result<()> {
        self.release();
        fs::write(self.folder.join(when), "").map_err(Failure::while_doing("write a file"))
    }

    fn release(&self) {
        for name in ["hold-before", "hold-after", "held", "spoil"] {
            let _ = fs::remove_file(self.folder.join(name)); // it may not be there
        }
    }

    fn await_held(&self) -> Result<()> {
        wait_for("a program has stopped", REPAIRED, || {
            Ok(self.folder.join("held").exists().then_some(()))
        })
    }
}

/// A restarted ramd never starts a server on a data directory that is being rewound. `wal_removed`:
/// the data directory is copied instead.
fn killed_at(name: &str, when: &str, repair: &str, wal_removed: bool) {
    with(formed(name), |cluster| {
        let holds = Holds::make(cluster.node(1))?;
        cluster.node(1).configure_ramd(&holds.setting())?;
        let mut ramd = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "postgres", "-> running")?;
        write(cluster.node(1), 1000)?;
        cluster.kill_node(&mut ramd);
        let new = cluster.primary_after(1)?;
        write(cluster.node(new), 100)?;
        if wal_removed {
            remove_wal(cluster.node(new), 1)?;
        }
        holds.hold(when)?;
        ramd = cluster.node(1).start_ramd()?;
        // A complete rewind is not repeated.
        let is_complete = when == "hold-after" && !wal_removed;
        for round in 0..if is_complete { 0 } else { 2 } {
            holds.await_held()?;
            ramd.kill();
            let node = cluster.node(1);
            let state = node.ramd_state_file();
            let wanted = format!("\"repair\": \"{repair}\"");
            expect(state.contains(&wanted), || format!("{round}: {state}"))?;
            // The server runs while a copy is made, but not during a rewind.
            equal(node.is_running(), wal_removed, "whether the server runs")?;
            expect(node.data().join("PG_VERSION").exists(), || "no data directory".into())?;
            holds.hold(when)?;
            ramd = node.start_ramd()?;
        }
        holds.await_held()?;
        ramd.kill();
        holds.release();
        ramd = cluster.node(1).start_ramd()?;
        await_complete(cluster)?;
        let name = cluster.node(1).session()?.value("SHOW cluster_name")?;
        equal(name.as_deref(), Some("node1"), "cluster_name")?;
        drop(ramd);
        equal(cluster.node(1).old_data().len(), wal_removed.into(), "copies")
    });
}

#[test]
fn a_rewound_server_follows_the_next_primary_if_its_source_is_lost() {
    with(formed("ramd-source-lost"), |cluster| {
        let holds = Holds::make(cluster.node(1))?;
        cluster
            .node(1)
            .configure_ramd(&(holds.setting() + "\npostgresql_start_timeout_seconds = 2"))?;
        cluster.node_mut(1).kill_all();
        let source = cluster.primary_after(1)?;
        write(cluster.node(source), 100)?;
        holds.hold("hold-after")?;
        let mut ramd = cluster.node(1).start_ramd()?;
        holds.await_held()?;
        ramd.kill();
        holds.release();
        // As if the source had written this WAL after pg_rewind listed its files.
        let sql = "SELECT pg_walfile_name(pg_current_wal_lsn())";
        let segment = cluster.node(source).session()?.value(sql)?.unwrap();
        fs::remove_file(cluster.node(1).data().join("pg_wal").join(segment)).unwrap();
        write(cluster.node(source), 1)?;
        let lsn = cluster.node(source).session()?.value("SELECT pg_current_wal_lsn()")?.unwrap();
        let has_wal = format!("SELECT pg_last_wal_receive_lsn() >= '{lsn}'");
        await_value(cluster.node(5 - source), &has_wal, "t")?;
        cluster.node(source).reject_replication()?;
        let _ramd = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "rewind", "\"ok")?;
        cluster.node_mut(source).kill_all();
        let node = cluster.node(1);
        wait_for("a restart", REPAIRED, || {
            Ok((node.ramd_did("demote", "waits for another server") > 0).then_some(()))
        })?;
        await_streams(node, cluster.node(5 - source))?;
        equal(node.old_data().len(), 0, "copies")
    });
}

#[test]
fn a_rewind_succeeds_if_ramd_is_killed_at_its_start() {
    killed_at("ramd-killed-before", "hold-before", "rewinding", false);
}

#[test]
fn a_rewind_succeeds_if_ramd_is_killed_at_its_end() {
    killed_at("ramd-killed-after", "hold-after", "rewinding", false);
}

#[test]
fn a_copy_succeeds_if_ramd_is_killed_meanwhile() {
    killed_at("ramd-killed-copy", "hold-after", "none", true);
}

#[test]
fn the_old_data_directory_stays_if_a_copy_fills_the_disk() {
    let cluster = Cluster::prepare("ramd-full", options());
    with(cluster, |cluster| {
        let disk = cluster.small_disk(1, 700)?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        ready(cluster)?;
        cluster.node(1).configure_ramd("")?;
        let mut ramd = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "postgres", "-> running")?;
        write(cluster.node(1), 1000)?;
        cluster.kill_node(&mut ramd);
        let new = cluster.primary_after(1)?;
        remove_wal(cluster.node(new), 1)?;
        // Enough space for a start, but not for a copy.
        disk.fill_but(20)?;
        ramd = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "clone", "No space left on device")?;
        let node = cluster.node(1);
        expect(node.data().join("global/pg_control").exists(), || "no data directory".into())?;
        equal(node.old_data().len(), 0, "replaced data directories")?;
        // The old server runs until there is enough space for a copy.
        wait_for("the old server answers", SOON, || Ok(node.session().ok().map(drop)))?;
        disk.empty()?;
        await_complete(cluster)?;
        await_did(cluster.node(1), "clone", "\"ok")?;
        ramd.kill();
        cluster.node_mut(1).end();
        disk.remove()
    });
}

#[test]
fn a_new_node_without_peers_does_not_form_a_cluster_of_its_own() {
    with(formed("ramd-join-alone"), |cluster| {
        // pgraft 1.2 does not write this file.
        let state = cluster.node(1).data().join("pgraft.state");
        wait_for("the state is copied", SOON, || Ok(state.exists().then_some(())))?;
        fs::write(&state, "").map_err(Failure::while_doing("empty pgraft.state"))?;
        let id = cluster.add_place()?;
        let node = cluster.node(id);
        let good = node.pgraft_conf_with(&[])?;
        node.write_pgraft_conf(&node.pgraft_conf_with(&[("raft_peer_addresses", "")])?)?;
        node.configure_ramd(&node.configure_outside()?)?;
        let _ramd = node.start_ramd_with(&[&format!("--join={}", cluster.node(1).pg_address())])?;
        await_did(node, "join", "would form a cluster of its own")?;
        node.write_pgraft_conf(&good)?;
        node.reload();
        check::await_voters(cluster, &[1, 2, 3, id], &[1, id])
    });
}

#[test]
fn a_new_node_joins_through_any_member() {
    with(formed("ramd-join"), |cluster| {
        let id = cluster.add_place()?;
        let node = cluster.node(id);
        // All nodes are on one host, so each needs its own port.
        let conf = node.place.folder.join("postgresql.conf");
        let text = node.settings(true, "fsync = off\n");
        fs::write(&conf, text).map_err(Failure::while_doing("write postgresql.conf"))?;
        let more = format!("postgresql_config_file = {}", conf.display());
        node.configure_ramd(&more)?;
        // Node 2 is a standby, so ramd must find the primary.
        let join = format!("--join={}", cluster.node(2).pg_address());
        let mut ramd = node.start_ramd_with(&[&join])?;
        wait_for("a copy is under way", SOON, || {
            Ok(node.place.folder.join("data.ramd-clone").exists().then_some(()))
        })?;
        // The interrupted join continues, also without --join, and without that member.
        ramd.kill();
        cluster.node_mut(2).stop(Stop::Fast)?;
        let ramd = cluster.node(id).start_ramd()?;
        check::await_voters(cluster, &[1, 2, 3, id], &[1])?;
        cluster.node_mut(2).start()?;
        check::await_voters(cluster, &[1, 2, 3, id], &[1, 2, 3, id])?;
        await_complete(cluster)?;
        let node = cluster.node(id);
        equal(node.session()?.value("SHOW cluster_name")?, Some(format!("node{id}")), "name")?;
        await_did(node, "join", "\"ok")?;
        let secret = |id| {
            fs::read_to_string(cluster.node(id).data().join("pgraft.token"))
                .map_err(Failure::while_doing("read the cluster's secret"))
        };
        equal(secret(id)?, secret(1)?, "the cluster's secret")?;
        drop(ramd);
        // A node that has joined ignores --join.
        let mut again = node.start_ramd_with(&[&join])?;
        await_did(node, "primary", "-> node 1")?;
        equal(node.ramd_did("clone", "\"ok"), 1, "copies")?;
        expect(again.is_running(), || "it has ended".to_owned())?;
        Ok(())
    });
}
