//! Standbys that were not promoted follow the new primary, regardless of their WAL.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;

use pgraft_cluster::check::{
    REPAIRED, SOON, await_did, await_log, await_streams, await_trouble, await_value, await_version,
    equal, expect, others, pause_sender,
};
use pgraft_cluster::{
    Cluster, Failure, Node, Options, Process, Result, Stop, chaos, wait_for, with,
};

const FOLLOWERS: &str =
    "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn = pg_current_wal_flush_lsn()";

fn options(pgraft: &str, postgresql: &str) -> Options {
    let (pgraft, postgresql) = (pgraft.to_owned(), postgresql.to_owned());
    Options { failover: true, pgraft, postgresql, ..Options::default() }
}

/// A cluster with a table `t`, and its primary.
fn with_table(cluster: &Cluster) -> Result<u32> {
    let primary = cluster.settled_primary(SOON)?;
    cluster.node(primary).session()?.run("CREATE TABLE t (a int)")?;
    Ok(primary)
}

/// Waits until `standby` has this many rows in `t`.
fn await_rows(standby: &Node, rows: u32) -> Result<()> {
    let sql = format!("SELECT count(*) = {rows} FROM t");
    wait_for(&format!("node {} has {rows} rows", standby.id()), SOON, || {
        Ok(standby.session()?.is_true(&sql)?.then_some(()))
    })
}

/// Kills the primary of three servers. Expects that the next primary commits in time, and that the
/// third server still follows.
fn expect_quick_failover(cluster: &mut Cluster, old: u32) -> Result<()> {
    cluster.node_mut(old).kill_all();
    let new = cluster.primary_after(old)?;
    expect_follows_on(cluster, old, new)
}

/// Expects that the standby that was not promoted still follows.
fn expect_follows_on(cluster: &Cluster, old: u32, new: u32) -> Result<()> {
    let (new, other) = (cluster.node(new), cluster.node(6 - old - new));
    new.session()?.run("INSERT INTO t VALUES (1)")?;
    // WAL after the segment in which the timeline begins.
    new.session()?.run("SELECT pg_switch_wal()")?;
    new.session()?.run("INSERT INTO t VALUES (2)")?;
    await_rows(other, 2)?;
    let ended = cluster.nodes().iter().find(|node| node.log().contains("PANIC:"));
    expect(ended.is_none(), || "a server ended with PANIC".into())
}

/// Writes one record that ends shortly after the beginning of the next segment, and returns the
/// position of this beginning. By itself the primary flushes only whole pages, up to this position.
fn write_across_segments(primary: &Node) -> Result<String> {
    let mut session = primary.session()?;
    session.run("SELECT pg_switch_wal()")?;
    // A segment has 2048 pages with headers of 24 bytes; the rest leaves room for small records.
    let length = (16 << 20) - 2048 * 24 + 4000;
    let sql = format!("SELECT pg_logical_emit_message(false, 'test', repeat('x', {length}))");
    // After a commit, the WAL writer would flush the rest in its next round.
    session.run(&format!("BEGIN; {sql}; ROLLBACK"))?;
    let start = "pg_current_wal_insert_lsn() - mod(pg_current_wal_insert_lsn() - '0/0', 16777216)";
    Ok(session.value(&format!("SELECT {start}"))?.unwrap_or_default())
}

/// Replaces the primary of three servers when the standbys have WAL up to the end of a segment.
fn at_the_end_of_a_segment(
    name: &str,
    mode: &str,
    replace: impl FnOnce(&mut Cluster, u32) -> Result<()>,
) {
    let pgraft = format!("synchronous_mode = {mode}\n");
    with(Cluster::form(name, options(&pgraft, "")), |cluster| {
        let old = with_table(cluster)?;
        let mut end = "0/0".to_owned();
        wait_for("the standbys have WAL up to the end of a segment", SOON, || {
            for node in cluster.nodes().iter().filter(|node| node.id() != old) {
                let mut session = node.session()?;
                // The primary may have flushed other WAL after it.
                if session.is_true(&format!("SELECT pg_last_wal_receive_lsn() > '{end}'"))? {
                    end = write_across_segments(cluster.node(old))?;
                }
                if !session.is_true(&format!("SELECT pg_last_wal_receive_lsn() = '{end}'"))? {
                    return Ok(None);
                }
            }
            Ok(Some(()))
        })?;
        replace(cluster, old)
    });
}

#[test]
fn a_crash_at_the_end_of_a_segment_stops_no_standby() {
    at_the_end_of_a_segment("segment-end", "off", expect_quick_failover);
}

#[test]
fn a_crash_at_the_end_of_a_segment_does_not_delay_synchronous_commits() {
    at_the_end_of_a_segment("segment-end-quorum", "quorum", expect_quick_failover);
}

#[test]
fn a_switchover_at_the_end_of_a_segment_stops_no_standby() {
    at_the_end_of_a_segment("segment-end-move", "quorum", |cluster, old| {
        let new = old % 3 + 1;
        let sql = format!("SELECT pgraft_transfer_leadership({new})");
        cluster.node(old).session()?.run(&sql)?;
        equal(cluster.primary_after(old)?, new, "the primary")?;
        expect_follows_on(cluster, old, new)
    });
}

#[test]
fn a_standby_follows_after_receiving_an_incomplete_record_from_the_next_primary() {
    let options = options("synchronous_mode = quorum\n", "recovery_end_command = 'sleep 1.5'");
    with(Cluster::form("segment-end-late", options), |cluster| {
        let old = with_table(cluster)?;
        let [new, behind] = others(old);
        await_rows(cluster.node(behind), 0)?;
        pause_sender(cluster.node(old), behind)?;
        let end = write_across_segments(cluster.node(old))?;
        let has_segment = format!("SELECT pg_last_wal_receive_lsn() >= '{end}'");
        await_value(cluster.node(new), &has_segment, "t")?;
        cluster.node_mut(old).kill_all();
        await_value(cluster.node(new), "SELECT pg_is_in_recovery()", "f")?;
        await_value(cluster.node(new), FOLLOWERS, "1")?;
        expect_follows_on(cluster, old, new)
    });
}

#[test]
fn a_part_of_a_record_from_the_archive_stops_no_standby() {
    let options = options("synchronous_mode = quorum\n", ARCHIVE);
    with(Cluster::form("segment-end-archive", options), |cluster| {
        let old = with_table(cluster)?;
        others(old).into_iter().try_for_each(|id| await_rows(cluster.node(id), 0))?;
        cluster.node(old).reject_replication()?;
        let mut session = cluster.node(old).session()?;
        let end = write_across_segments(cluster.node(old))?;
        let segment = session.value(&format!("SELECT pg_walfile_name('{end}'::pg_lsn - 1)"))?;
        let restored = format!("restored log file \"{}\"", segment.unwrap_or_default());
        for id in others(old) {
            await_log(cluster.node(id), &restored)?;
            cluster.node(id).reject_replication()?;
            let mut standby = cluster.node(id).session()?;
            standby.run("ALTER SYSTEM SET archive_command = 'false'")?;
            standby.run("SELECT pg_reload_conf()")?;
        }
        cluster.node_mut(old).kill_all();
        let is_promoted = |id: &u32| {
            let session = cluster.node(*id).session();
            session
                .is_ok_and(|mut it| it.is_true("SELECT NOT pg_is_in_recovery()").is_ok_and(|is| is))
        };
        let new = wait_for("a promotion", SOON, || Ok(others(old).into_iter().find(is_promoted)))?;
        // The new timeline reaches the segment that the standby requests.
        await_value(cluster.node(new), "SELECT pg_switch_wal() IS NULL", "f")?;
        cluster.node(new).session()?.run("CHECKPOINT")?;
        cluster.node(new).accept_replication()?;
        cluster.node(new).session()?.run("SELECT pg_reload_conf()")?;
        await_value(cluster.node(new), FOLLOWERS, "1")?;
        expect_follows_on(cluster, old, new)
    });
}

#[test]
fn a_standby_that_has_restored_wal_past_the_fork_confirms_no_commit() {
    let options = options("synchronous_mode = quorum\n", ARCHIVE);
    with(Cluster::form("restored-past-fork", options), |cluster| {
        cluster.make_folder("archive")?;
        with_table(cluster)?;
        cluster.node_mut(3).stop(Stop::Fast)?;
        let (mut old, mut new) = (cluster.node(1).session()?, cluster.node(2).session()?);
        new.run("ALTER SYSTEM SET archive_command = 'cp pg_wal/*.history ../../archive'")?;
        new.run("SELECT pg_reload_conf()")?;
        old.run("SELECT pgraft_transfer_leadership(2)")?;
        await_value(
            cluster.node(2),
            "SELECT last_archived_wal IS NULL FROM pg_stat_archiver",
            "f",
        )?;
        let mut old = cluster.node(1).session()?;
        old.run("SELECT pg_log_standby_snapshot()")?;
        let segment = old.value("SELECT pg_walfile_name(pg_switch_wal())")?.unwrap_or_default();
        let archived = cluster.folder().join("archive").join(&segment);
        fs::copy(cluster.node(1).data().join("pg_wal").join(segment), &archived).unwrap();
        fs::set_permissions(archived, PermissionsExt::from_mode(0o644)).unwrap();
        let mut new = cluster.node(2).session()?;
        new.run("SELECT pg_switch_wal()")?;
        new.run("CHECKPOINT")?;
        cluster.node_mut(3).start()?;
        await_trouble(cluster.node(3), "rewind it")?;
        await_value(cluster.node(3), "SELECT count(*) FROM pg_stat_wal_receiver", "0")?;
        let received = "SELECT pg_last_wal_receive_lsn() > pg_last_wal_replay_lsn()";
        expect(!cluster.node(3).session()?.is_true(received)?, || "it has confirmed WAL".into())
    });
}

#[test]
fn a_failover_works_after_the_history_files_were_removed() {
    with(Cluster::form("removed-history", options("", "")), |cluster| {
        with_table(cluster)?;
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["switchover", "--to", "2", "--yes"])?;
        await_value(cluster.node(2), FOLLOWERS, "2")?;
        // The workers observe their servers once a second.
        std::thread::sleep(std::time::Duration::from_secs(3));
        for node in cluster.nodes() {
            fs::remove_file(node.data().join("pg_wal/00000002.history")).unwrap();
        }
        cluster.kill_node(&mut ramds[1]);
        expect_follows_on(cluster, 2, cluster.primary_after(2)?)
    });
}

#[test]
fn a_crash_during_a_bulk_load_does_not_delay_the_failover() {
    with(Cluster::form("bulk-load", options("synchronous_mode = quorum\n", "")), |cluster| {
        let old = with_table(cluster)?;
        let mut loading = cluster.node(old).session()?;
        let sql = "CREATE TABLE big AS SELECT repeat('x', 100) FROM generate_series(1, 4000000)";
        let load = std::thread::spawn(move || loading.run(sql));
        let mut session = cluster.node(old).session()?;
        wait_for("some segments of WAL", SOON, || {
            let sql = "SELECT pg_current_wal_flush_lsn() > '0/5000000'";
            Ok(session.is_true(sql)?.then_some(()))
        })?;
        expect_quick_failover(cluster, old)?;
        expect(load.join().is_ok_and(|done| done.is_err()), || "the load was too short".into())
    });
}

/// An archive that all servers of a cluster write to and restore from.
const ARCHIVE: &str = "archive_mode = on\n\
    archive_command = 'mkdir -p ../../archive && cp %p ../../archive/%f'\n\
    restore_command = 'cp ../../archive/%f %p'\n";

/// Switches over while a standby is down. Then the old primary becomes a standby, by ramd or
/// manually. In the second case, the archive gets the last segment of its timeline, as from a
/// primary that is cut off. Returns the new primary and the node that is down.
fn switch_over_without_a_standby(cluster: &mut Cluster, ramd: bool) -> Result<(u32, u32)> {
    let old = with_table(cluster)?;
    await_version(cluster.node(old))?;
    let (new, away) = (old % 3 + 1, (old + 1) % 3 + 1);
    cluster.node_mut(away).stop(Stop::Fast)?;
    cluster.node(old).configure_ramd("")?;
    let ramd = ramd.then(|| cluster.node(old).start_ramd()).transpose()?;
    let sql = format!("SELECT pgraft_transfer_leadership({new})");
    cluster.node(old).session()?.run(&sql)?;
    cluster.primary_after(old)?;
    if ramd.is_none() {
        await_log(cluster.node(old), "no longer archives WAL")?;
        let switch = "SELECT pg_walfile_name(pg_switch_wal() - 1)";
        let last = cluster.node(old).session()?.value(switch)?.unwrap_or_default();
        let archived = cluster.make_folder("archive")?.join(&last);
        let segment = cluster.node(old).data().join("pg_wal").join(last);
        fs::copy(segment, &archived).expect("a segment");
        fs::set_permissions(archived, fs::Permissions::from_mode(0o644)).expect("a file");
        cluster.rejoin(old, new)?;
    }
    await_streams(cluster.node(old), cluster.node(new))?;
    // Two of three nodes were down during the rewind, so the primary may need a new election.
    cluster.await_primary(SOON)?;
    cluster.node(new).session()?.run("INSERT INTO t SELECT generate_series(1, 1000)")?;
    Ok((new, away))
}

/// A standby is paused while the leader looks for the next primary. The former primary, which is
/// cut off from the others, archives WAL that the next timeline does not have.
#[test]
fn a_paused_standby_restores_nothing_that_the_former_primary_archives() {
    let options = Options { network: true, ..options("synchronous_mode = quorum\n", ARCHIVE) };
    with(Cluster::form("paused-archive", options), |cluster| {
        let old = with_table(cluster)?;
        cluster.await_streaming(old, REPAIRED)?;
        let (behind, next) = (old % 3 + 1, (old + 1) % 3 + 1);
        // The next primary cannot restore WAL from the archive.
        cluster.node(next).session()?.run("ALTER SYSTEM SET restore_command = ''")?;
        cluster.node(next).session()?.run("SELECT pg_reload_conf()")?;
        cluster.cut_both(old, behind)?;
        cluster.node(old).session()?.run("INSERT INTO t SELECT generate_series(1, 1000)")?;
        // Without its postmaster it cannot pause replication, so no majority answers.
        let postmaster = cluster.node(next).postmaster().expect("a postmaster");
        postmaster.pause();
        cluster.isolate(old)?;
        let paused = cluster.node(behind);
        wait_for("the standby is paused", SOON, || {
            let sql = "SELECT current_setting('primary_conninfo') = ''";
            Ok(paused.session()?.is_true(sql)?.then_some(()))
        })?;

        let mut session = cluster.node(old).session()?;
        session.run("SELECT pg_logical_emit_message(false, 'test', repeat('x', 1000000))")?;
        let segment = session.value("SELECT pg_walfile_name(pg_switch_wal())")?.unwrap_or_default();
        let archived = cluster.folder().join("archive").join(segment);
        wait_for("the segment is archived", SOON, || Ok(archived.exists().then_some(())))?;
        // The first call wakes the startup process, which then looks for WAL.
        let mut session = paused.session()?;
        for _ in 0..5 {
            session.run("SELECT pg_wal_replay_pause()")?;
            session.run("SELECT pg_wal_replay_resume()")?;
            std::thread::sleep(std::time::Duration::from_millis(100));
        }

        postmaster.resume();
        equal(cluster.await_primary(SOON)?, next, "the primary")?;
        await_streams(cluster.node(behind), cluster.node(next))?;
        cluster.node(next).session()?.run("INSERT INTO t VALUES (1)")?;
        await_rows(cluster.node(behind), 1001)?;
        let closed = cluster.node(behind).data().join("pgsql_tmp.pgraft_closed");
        wait_for("the gate is open again", SOON, || Ok((!closed.exists()).then_some(())))
    });
}

#[test]
fn a_standby_that_was_down_during_a_switchover_follows_with_a_shared_archive() {
    with(Cluster::form("shared-archive", options("", ARCHIVE)), |cluster| {
        let (new, away) = switch_over_without_a_standby(cluster, true)?;
        cluster.node_mut(away).start()?;
        await_rows(cluster.node(away), 1000)?;
        cluster.await_streaming(new, REPAIRED)
    });
}

#[test]
fn a_standby_that_restored_wal_of_a_former_primary_is_rewound() {
    with(Cluster::form("wrong-archive", options("", ARCHIVE)), |cluster| {
        let (new, away) = switch_over_without_a_standby(cluster, false)?;
        let archive = cluster.folder().join("archive");
        wait_for("the new timeline's first segment is archived", SOON, || {
            let entries =
                fs::read_dir(&archive).map_err(Failure::while_doing("list the archive"))?;
            let names = entries.flatten().map(|entry| entry.file_name());
            let first =
                |name: &OsString| name.len() == 24 && name.as_bytes().starts_with(b"00000002");
            let Some(name) = names.into_iter().find(first) else { return Ok(None) };
            fs::remove_file(archive.join(name))
                .map_err(Failure::while_doing("remove a segment"))?;
            Ok(Some(()))
        })?;
        let node = cluster.node_mut(away);
        node.start()?;
        await_trouble(node, "WAL that is not in the primary's history")?;
        node.configure_ramd("")?;
        let _ramd = node.start_ramd()?;
        await_did(node, "rewind", "ok")?;
        await_rows(node, 1000)?;
        cluster.await_streaming(new, REPAIRED)
    });
}

/// The record of a snapshot is as long as that of a promotion, so the replay misses the latter.
#[test]
fn a_former_primary_that_replays_past_the_fork_into_the_next_timeline_is_repaired() {
    with(Cluster::form("missed-fork", options("", ARCHIVE)), |cluster| {
        cluster.make_folder("archive")?;
        with_table(cluster)?;
        cluster.node(1).session()?.run("SELECT pgraft_transfer_leadership(2)")?;
        let mut new = cluster.node(cluster.primary_after(1)?).session()?;
        cluster.node(1).session()?.run("SELECT pg_log_standby_snapshot()")?;
        let is_flushed = "SELECT pg_current_wal_flush_lsn() = pg_current_wal_insert_lsn()";
        await_value(cluster.node(1), is_flushed, "t")?;
        cluster.node_mut(1).stop(Stop::Immediate)?;
        for _ in 0..2 {
            new.run("INSERT INTO t VALUES (1)")?;
            let segment = new.value("SELECT pg_walfile_name(pg_switch_wal())")?;
            let segment = cluster.folder().join("archive").join(segment.unwrap_or_default());
            wait_for("the segment is archived", SOON, || Ok(segment.exists().then_some(())))?;
        }
        let old = cluster.node(1);
        fs::write(old.data().join("standby.signal"), "").map_err(Failure::while_doing("write"))?;
        old.configure_ramd("")?;
        let _ramd = old.start_ramd()?;
        await_did(old, "rewind", "")?;
        cluster.await_streaming(2, REPAIRED)?;
        new.run("INSERT INTO t VALUES (1)")?;
        await_rows(old, 3)
    });
}

/// The startup process waits for a query, so it does not end the WAL receiver by itself.
fn leave_the_former_primary(pgraft: &str) {
    let pgraft = format!("failover_grace_ms = 500\n{pgraft}");
    with(Cluster::form("following-conflict", options(&pgraft, "")), |cluster| {
        let old = with_table(cluster)?;
        let primary = cluster.node(old);
        primary.session()?.run("INSERT INTO t VALUES (0)")?;
        let mut queries = Vec::new();
        for id in others(old) {
            await_rows(cluster.node(id), 1)?;
            let mut session = cluster.node(id).session()?;
            session.run("BEGIN ISOLATION LEVEL REPEATABLE READ")?;
            session.run("SELECT FROM t")?;
            queries.push(session);
        }
        primary.session()?.run("DELETE FROM t")?;
        primary.session()?.run("VACUUM t")?;
        for id in others(old) {
            let sql = "SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'startup' \
                       AND (wait_event ~ 'RecoveryConflict' OR wait_event_type = 'Lock')";
            wait_for("the startup process waits for a query", SOON, || {
                Ok(cluster.node(id).session()?.is_true(sql)?.then_some(()))
            })?;
        }
        let worker = primary.worker().ok_or_else(|| Failure::new("no worker"))?;
        worker.pause();
        let new = cluster.primary_after(old)?;
        let other = 6 - old - new;
        let sql = format!(
            "SELECT count(*) = 0 FROM pg_stat_replication WHERE application_name = 'pgraft_{other}'"
        );
        wait_for("the standby receives nothing from the former primary", SOON, || {
            Ok(primary.session()?.is_true(&sql)?.then_some(()))
        })?;
        drop(queries);
        expect_follows_on(cluster, old, new)?;
        worker.resume();
        Ok(())
    });
}

#[test]
fn a_standby_with_a_conflicting_query_leaves_the_former_primary() {
    leave_the_former_primary("");
}

#[test]
fn a_conflicting_query_does_not_delay_synchronous_commits() {
    leave_the_former_primary("synchronous_mode = quorum\n");
}

#[test]
fn a_crash_ends_a_recovery_that_waits_for_the_archive() {
    with(Cluster::form("crash-in-command", options("", chaos::ARCHIVE)), |cluster| {
        const EVENT: &str =
            "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'";
        let node = cluster.node(others(with_table(cluster)?)[0]);
        fs::write(cluster.folder().join("hangs"), "").unwrap();
        let primary = cluster.node(cluster.await_primary(SOON)?);
        primary.session()?.run("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")?;
        await_value(node, EVENT, "RestoreCommand")?;
        node.worker().expect("the worker runs").kill();
        await_log(node, "reinitializing")?;
        expect(!node.log().contains("recovery goes on"), || node.log_tail(20))
    });
}

/// Waits until the startup process of `node` waits for the archive, and returns that process.
fn await_hung_startup(node: &Node) -> Result<Process> {
    wait_for("restore_command hangs", SOON, || {
        let is_hung = |it: &Process| it.title().starts_with("sleep");
        let all = Process::all_in_folder(&node.data());
        let startup = all.iter().find(|it| it.title().contains("startup")).copied();
        Ok(startup.filter(|_| all.iter().any(is_hung)))
    })
}

#[test]
fn a_restore_command_that_hangs_before_the_replay_is_ended() {
    let settings = [chaos::ARCHIVE, chaos::RESTORE_THAT_STAYS_HUNG].concat();
    with(Cluster::form("hangs-at-start", options("", &settings)), |cluster| {
        let primary = with_table(cluster)?;
        let ([crashed, started], hangs) = (others(primary), cluster.folder().join("hangs"));
        cluster.node_mut(started).stop(Stop::Fast)?;
        fs::write(&hangs, "").unwrap();
        cluster.node_mut(started).spawn()?;
        cluster.node(crashed).worker().expect("the worker runs").kill();
        let standbys = [crashed, started].map(|id| cluster.node(id));
        standbys.iter().try_for_each(|node| await_hung_startup(node).map(drop))?;
        fs::remove_file(hangs).unwrap();
        await_value(cluster.node(primary), FOLLOWERS, "2")
    });
}

#[test]
fn a_standby_returns_if_its_startup_process_is_killed_after_a_crash() {
    let settings = [chaos::ARCHIVE, chaos::RESTORE_THAT_STAYS_HUNG].concat();
    with(Cluster::form("crash-in-start", options("", &settings)), |cluster| {
        let primary = with_table(cluster)?;
        let (node, hangs) = (cluster.node(others(primary)[0]), cluster.folder().join("hangs"));
        fs::write(&hangs, "").unwrap();
        node.worker().expect("the worker runs").kill();
        await_log(node, "reinitializing")?;
        await_hung_startup(node)?.kill();
        fs::remove_file(hangs).unwrap();
        node.configure_ramd("")?;
        let _ramd = node.start_ramd()?;
        await_value(cluster.node(primary), FOLLOWERS, "2")
    });
}

#[test]
fn an_archive_cleanup_command_that_hangs_is_ended() {
    let settings = "archive_cleanup_command = 'sleep 900'";
    with(Cluster::form("cleanup-hangs", options("", settings)), |cluster| {
        let primary = cluster.node(with_table(cluster)?);
        primary.session()?.run("CHECKPOINT")?;
        await_value(primary, FOLLOWERS, "2")?;
        let standby = cluster.node(others(primary.id())[0]);
        standby.session()?.run("SET statement_timeout = '1s'; CHECKPOINT").expect_err("it waits");
        await_log(standby, "ending archive_cleanup_command")?;
        Ok(standby.session()?.run("CHECKPOINT")?)
    });
}

#[test]
fn a_failover_completes_although_recovery_end_command_hangs_on_all_standbys() {
    let settings = "recovery_end_command = 'sleep 900'";
    with(Cluster::form("end-hangs", options("", settings)), |cluster| {
        let primary = with_table(cluster)?;
        cluster.node_mut(primary).kill_all();
        let next = cluster.node(cluster.primary_after_within(primary, SOON)?);
        next.session()?.run("INSERT INTO t VALUES (1)")?;
        // No promotion was given up for another one that would be as slow.
        let other = cluster.node(6 - primary - next.id());
        await_value(other, "SELECT received_tli FROM pg_stat_wal_receiver", "2")?;
        await_log(next, "ending recovery_end_command").map(drop)
    });
}

/// `pgraftctl recover` would take a request to stream for the end of the archive.
#[test]
fn a_standby_without_a_majority_repeats_a_restore_command_that_was_ended() {
    let settings = "restore_command = 'test -e ../../hangs && echo %f >>../asked && sleep 900'";
    with(Cluster::form("hangs-alone", options("", settings)), |cluster| {
        let primary = with_table(cluster)?;
        let [lost, survivor] = others(primary);
        await_value(cluster.node(primary), FOLLOWERS, "2")?;
        cluster.node_mut(lost).kill_all();
        fs::write(cluster.folder().join("hangs"), "").unwrap();
        cluster.node_mut(primary).kill_all();
        let node = cluster.node(survivor);
        let count =
            || fs::read_to_string(node.data().join("../asked")).map(|it| it.lines().count());
        wait_for("a second command", SOON, || Ok(count().ok().filter(|count| *count > 1)))?;
        let log = node.log();
        let (_, since) = log.split_once("ending restore_command").expect("it was ended");
        expect(!since.contains("could not connect to the primary"), || node.log_tail(10))?;
        node.session()?.run("ALTER SYSTEM SET restore_command = 'touch ../changed; false'")?;
        node.reload();
        let has_run = || Ok(node.data().join("../changed").exists().then_some(()));
        wait_for("the new command runs", SOON, has_run)
    });
}

#[test]
fn a_standby_follows_two_timelines_that_begin_in_one_segment() {
    with(Cluster::form("two-in-one", options("", "")), |cluster| {
        let (first, mut ramds) = (with_table(cluster)?, cluster.start_healthy("")?);
        cluster.kill_node(&mut ramds[2]);
        for to in [3 - first, first] {
            let switchover = ["switchover", "--to", &to.to_string(), "--yes"];
            await_streams(cluster.node(to), cluster.node(3 - to))?;
            wait_for("the switchover", SOON, || cluster.node(to).change(&switchover).map(Some))?;
        }
        let mut session = cluster.node(first).session()?;
        let name = session.value("SELECT pg_walfile_name(pg_current_wal_lsn())")?.unwrap();
        // With an archive, the promotion has done this.
        let last = cluster.node(first).data().join(format!("pg_wal/00000002{}", &name[8..]));
        fs::rename(&last, last.with_extension("partial")).expect("the segment of timeline 2");
        session.run("INSERT INTO t VALUES (1)")?;
        cluster.node_mut(3).start()?;
        await_value(cluster.node(3), "TABLE t", "1")
    });
}
