//! Changes that the workers make to their PostgreSQL servers during a failover: the promotion,
//! `primary_conninfo`, paused replication, slots, and `synchronous_standby_names`.

use std::fs::File;
use std::time::{Duration, Instant};

use pgraft_cluster::check::{ASYNCHRONOUS, SOON, await_log, await_process, equal, expect};
use pgraft_cluster::{Cluster, Failure, Node, Options, Process, Result, Stop, wait_for, with};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

fn value(node: &Node, sql: &str) -> Result<String> {
    Ok(node.session()?.value(sql)?.unwrap_or_default())
}

/// Waits until a query on a node returns this value.
fn await_value(node: &Node, sql: &str, wanted: &str) -> Result<()> {
    let mut last = String::new();
    let outcome = wait_for(&format!("node {}: {sql} is {wanted}", node.id()), SOON, || {
        // The server may be starting.
        last = value(node, sql).unwrap_or_else(|failure| failure.to_string());
        Ok((last == wanted).then_some(()))
    });
    outcome.map_err(|failure| Failure::new(format!("{failure}, it is {last}")))
}

const SLOTS: &str = "SELECT coalesce(string_agg(slot_name || CASE WHEN active THEN '+' ELSE '' END \
     || CASE WHEN restart_lsn IS NULL THEN '' ELSE '!' END, ' ' ORDER BY slot_name), '') \
     FROM pg_replication_slots";
const UPSTREAM: &str = "SELECT status || ' ' || sender_port || ' ' || coalesce(slot_name, '-') \
     FROM pg_stat_wal_receiver";

/// Waits until each of `standbys` streams from `primary` by its slot.
fn await_streaming(cluster: &Cluster, primary: u32, standbys: &[u32]) -> Result<()> {
    let port = cluster.node(primary).place.pg_port;
    for id in standbys {
        let wanted = format!("streaming {port} pgraft_{id}");
        await_value(cluster.node(*id), UPSTREAM, &wanted)?;
    }
    cluster.await_mode(primary, SOON)
}

/// Commits a row on one of these nodes. Returns the node and the time that it took.
fn write_somewhere(cluster: &Cluster, ids: &[u32]) -> Result<(u32, Duration)> {
    let began = Instant::now();
    let id = wait_for("a commit on one of the others", SOON, || {
        for id in ids {
            let Ok(mut session) = cluster.node(*id).session() else { continue };
            if session.run("INSERT INTO written VALUES (2)").is_ok() {
                return Ok(Some(*id));
            }
        }
        Ok(None)
    })?;
    Ok((id, began.elapsed()))
}

/// Kills all processes of a server.
fn kill_all(cluster: &mut Cluster, id: u32) {
    let node = cluster.node_mut(id);
    node.processes().into_iter().for_each(Process::kill);
    node.kill();
}

fn fail_over(name: &str, options: Options, settled: impl Fn(&Node) -> Result<()>) {
    with(Cluster::form(name, options), |cluster| {
        await_streaming(cluster, 1, &[2, 3])?;
        await_value(cluster.node(1), SLOTS, "pgraft_2+! pgraft_3+!")?;
        await_value(cluster.node(2), SLOTS, "pgraft_1 pgraft_3")?;
        let mut session = cluster.node(1).session()?;
        session.run("SELECT pg_create_physical_replication_slot('mine')")?;
        settled(cluster.node(1))?;
        wait_for("a commit on node 1", SOON, || {
            Ok(session.run("CREATE TABLE IF NOT EXISTS written (n int)").is_ok().then_some(()))
        })?;
        for id in [2, 3] {
            await_value(cluster.node(id), "SELECT count(*) FROM written", "0")?;
            await_value(cluster.node(id), SLOTS, &format!("mine pgraft_1 pgraft_{}", 5 - id))?;
        }

        kill_all(cluster, 1);
        let (second, took) = write_somewhere(cluster, &[2, 3])?;
        println!("{name}: node {second} takes commits {took:?} after the kill");
        let third = 5 - second;
        await_streaming(cluster, second, &[third])?;
        await_value(cluster.node(third), "SELECT count(*) FROM written", "1")?;
        let timeline = "SELECT timeline_id::text FROM pg_control_checkpoint()";
        cluster.node(second).session()?.run("CHECKPOINT")?;
        equal(value(cluster.node(second), timeline)?, "2".into(), "its timeline")?;
        await_value(cluster.node(second), SLOTS, &format!("mine pgraft_1! pgraft_{third}+!"))?;

        // The former primary starts as a primary and commits nothing.
        cluster.node_mut(1).start()?;
        wait_for("node 1 reports its role", SOON, || {
            let trouble = value(cluster.node(1), "SELECT last_error FROM pgraft_status()")?;
            Ok(trouble.contains("rewind").then_some(()))
        })?;
        let error = cluster.node(1).session()?.error("INSERT INTO written VALUES (3)")?;
        equal(error.sqlstate.as_deref(), Some("25006"), "SQLSTATE")?;
        expect(value(cluster.node(1), SLOTS)?.contains("mine"), || "a slot was dropped".into())
    });
}

#[test]
fn the_best_standby_is_promoted_and_the_other_follows_it() {
    let options = Options { failover: true, ..Options::default() };
    fail_over("duty", options, |_| Ok(()));
}

#[test]
fn a_synchronous_failover_pauses_replication_before_the_promotion() {
    let pgraft = "synchronous_mode = quorum\n".to_owned();
    let options = Options { failover: true, pgraft, ..Options::default() };
    fail_over("duty-sync", options, |primary| {
        let sql = "SELECT setting FROM pg_settings WHERE name = 'synchronous_standby_names'";
        await_value(primary, sql, "ANY 1 (pgraft_2, pgraft_3)")
    });
}

/// PostgreSQL removes `standby.signal` before it records the new timeline. After a crash in
/// between, it would start as a primary on the timeline of the former one.
#[test]
fn a_server_that_crashes_in_its_promotion_does_not_continue_the_old_timeline() {
    // PostgreSQL asks the archive for the history of timeline 1 at that point.
    let postgresql = "restore_command = 'test %f = 00000001.history && test ! -e standby.signal \
                      && mkdir ../crashed && kill -KILL $(head -1 postmaster.pid) $PPID; exit 1'"
        .to_owned();
    let options = Options { nodes: 2, witness: true, failover: true, ..Options::default() };
    with(Cluster::form("duty-crash", Options { postgresql, ..options }), |cluster| {
        await_streaming(cluster, 1, &[2])?;
        let mut session = cluster.node(1).session()?;
        wait_for("a commit on node 1", SOON, || {
            Ok(session.run("CREATE TABLE IF NOT EXISTS written (n int)").is_ok().then_some(()))
        })?;
        await_value(cluster.node(2), "SELECT count(*) FROM written", "0")?;
        let data = cluster.node(2).data();
        let mark = data.join("pgraft.standby");
        wait_for("the mark", SOON, || Ok(mark.exists().then_some(())))?;
        kill_all(cluster, 1);
        wait_for("node 2 crashes", SOON, || Ok(data.join("../crashed").exists().then_some(())))?;
        kill_all(cluster, 2);
        expect(!data.join("standby.signal").exists(), || "the crash was too early".into())?;
        cluster.node_mut(2).start()?;
        write_somewhere(cluster, &[2])?;
        let timeline = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)::int > 1";
        equal(value(cluster.node(2), timeline)?, "t".into(), "it has a new timeline")?;
        wait_for("no mark", SOON, || Ok((!mark.exists()).then_some(())))?;

        // As after a crash at the very end of the promotion.
        std::fs::write(&mark, "").expect("a file");
        wait_for("no mark again", SOON, || Ok((!mark.exists()).then_some(())))
    });
}

/// The server is on a timeline that its node knows only after the next election.
#[test]
fn a_power_cut_at_the_end_of_a_synchronous_promotion_needs_no_third_server() {
    let postgresql = "recovery_end_command = \
                      'test -e ../released || { touch ../promoted; sleep 60; }'"
        .to_owned();
    let pgraft = "synchronous_mode = quorum\n".to_owned();
    let options = Options { failover: true, pgraft, postgresql, ..Options::default() };
    with(Cluster::form("duty-power", options), |cluster| {
        await_log(cluster.node(1), "commits wait for a majority")?;
        cluster.node(1).session()?.run("CREATE TABLE written AS SELECT 1 AS n")?;
        // Each node stores its position once a second.
        let store_positions = || std::thread::sleep(Duration::from_millis(2500));
        store_positions();
        kill_all(cluster, 1);
        let first = wait_for("a promotion", SOON, || {
            Ok([2, 3].into_iter().find(|id| cluster.node(*id).data().join("../promoted").exists()))
        })?;
        for id in [first, 5 - first] {
            kill_all(cluster, id);
            std::fs::write(cluster.node(id).data().join("../released"), "").expect("a file");
        }
        cluster.node_mut(first).start()?;
        store_positions();
        cluster.node_mut(5 - first).start()?;
        let (primary, _) = write_somewhere(cluster, &[2, 3])?;
        await_value(cluster.node(primary), "SELECT min(n) FROM written", "1")
    });
}

/// Node 2 becomes the primary, and is lost when node 3 has one page of its first segment.
fn interrupt_first_segment(name: &str, then: impl Fn(&mut Cluster) -> Result<()>) {
    let options = Options { failover: true, pgraft: ASYNCHRONOUS.into(), ..Options::default() };
    with(Cluster::form(name, options), |cluster| {
        await_streaming(cluster, 1, &[2, 3])?;
        cluster.node(2).reject_replication()?;
        await_value(cluster.node(1), "SELECT NOT fenced FROM pgraft_status()", "t")?;
        // The branch must be in the same segment as the rows.
        value(cluster.node(1), "SELECT pg_switch_wal()")?;
        cluster.node(1).session()?.run("CREATE TABLE written AS SELECT generate_series(1, 999)")?;
        await_value(cluster.node(3), "SELECT count(*) FROM written", "999")?;
        value(cluster.node(1), "SELECT pgraft_pause()")?;
        cluster.node_mut(1).stop(Stop::Fast)?;
        take_over(cluster, 2)?;
        let segment = value(cluster.node(2), "SELECT pg_walfile_name(pg_current_wal_lsn())")?;
        kill_all(cluster, 2);
        let wal = |id, name: &str| cluster.node(id).data().join("pg_wal").join(name);
        let mut bytes = std::fs::read(wal(2, &segment)).expect("a segment");
        bytes[8192..].fill(0);
        std::fs::write(wal(2, &segment), bytes).expect("a file");
        for name in [&segment, "00000002.history"] {
            std::fs::rename(wal(2, name), wal(3, name)).expect("a file");
        }
        then(cluster)?;
        await_value(cluster.node(3), "SELECT count(*) >= 999 FROM written", "t")
    });
}

fn take_over(cluster: &Cluster, id: u32) -> Result<()> {
    let sql = format!("SELECT pgraft_transfer_leadership({id})");
    wait_for("a manual failover", SOON, || Ok(value(cluster.node(id), &sql).ok()))?;
    write_somewhere(cluster, &[id]).map(drop)
}

#[test]
fn a_standby_with_a_part_of_the_first_segment_of_a_timeline_starts_with_all_its_wal() {
    interrupt_first_segment("duty-part-start", |cluster| {
        kill_all(cluster, 3);
        cluster.node_mut(3).start()
    });
}

#[test]
fn a_standby_with_a_part_of_the_first_segment_of_a_timeline_is_promoted() {
    interrupt_first_segment("duty-part-promote", |cluster| {
        cluster.node_mut(1).start()?;
        await_log(cluster.node(3), "new target timeline is 2")?;
        take_over(cluster, 3)
    });
}

/// Nobody can log in to the standbys until a promotion has released the lock.
#[test]
fn a_lock_of_the_lost_primary_on_pg_authid_prevents_no_failover() {
    let pgraft = "synchronous_mode = quorum\n".to_owned();
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::form("duty-authid", options), |cluster| {
        cluster.await_mode(1, SOON)?;
        let mut session = cluster.node(1).session()?;
        session.run("CREATE TABLE written (n int)")?;
        let mut watchers = [cluster.node(2).session()?, cluster.node(3).session()?];
        let is_locked = "SELECT count(*) = 1 FROM pg_locks WHERE relation = 1260";
        // This fills the caches of the sessions, which cannot read the catalog later.
        watchers.iter_mut().try_for_each(|watcher| watcher.is_true(is_locked).map(drop))?;
        session.run("BEGIN; LOCK pg_authid; SELECT pg_switch_wal()")?;
        for watcher in &mut watchers {
            wait_for("the lock is replayed", SOON, || {
                Ok(watcher.is_true(is_locked)?.then_some(()))
            })?;
        }
        kill_all(cluster, 1);
        write_somewhere(cluster, &[2, 3]).map(drop)
    });
}

/// The primary that was named last according to the logs.
fn named(cluster: &Cluster, timeline: u32) -> Result<u32> {
    let end = format!(", timeline {timeline}");
    wait_for(&format!("a primary for timeline {timeline}"), SOON, || {
        let found = cluster.running().find_map(|node| {
            let log = node.log();
            let line =
                log.lines().find(|l| l.contains("is to be the primary") && l.ends_with(&end));
            line.and_then(|line| {
                line.split("node ").nth(1)?.split_whitespace().next()?.parse().ok()
            })
        });
        Ok(found)
    })
}

#[test]
fn a_promotion_uses_the_timeline_from_the_raft_log() {
    let options = Options { nodes: 5, failover: true, ..Options::default() };
    with(Cluster::form("duty-timeline", options), |cluster| {
        await_streaming(cluster, 1, &[2, 3, 4, 5])?;
        let mut session = cluster.node(1).session()?;
        wait_for("a commit on node 1", SOON, || {
            Ok(session.run("CREATE TABLE IF NOT EXISTS written (n int)").is_ok().then_some(()))
        })?;
        // No standby can be promoted, because the startup processes are stopped.
        let startup = |node: &Node| {
            let mut all = node.processes().into_iter();
            all.find(|p| p.title().contains("startup")).expect("a startup process")
        };
        for id in 2..=5 {
            await_value(cluster.node(id), "SELECT count(*) FROM written", "0")?;
            startup(cluster.node(id)).pause();
        }
        kill_all(cluster, 1);
        let unlucky = named(cluster, 2)?;
        kill_all(cluster, unlucky);
        let left: Vec<u32> = (2..=5).filter(|id| *id != unlucky).collect();
        for id in &left {
            startup(cluster.node(*id)).resume();
        }
        let (lucky, _) = write_somewhere(cluster, &left)?;
        equal(named(cluster, 3)?, lucky, "the primary on timeline 3")?;
        let sql = "SELECT string_agg(name, ' ' ORDER BY name) FROM pg_ls_dir('pg_wal') name \
                   WHERE name LIKE '%.history'";
        equal(value(cluster.node(lucky), sql)?, "00000002.history 00000003.history".into(), "")?;

        // A server that was down skips the unused timeline number. The placeholder of a promotion
        // that did not take place does not prevent a start.
        let stray = cluster.node(unlucky).data().join("pg_wal/00000004.history");
        std::fs::write(&stray, "# pgraft: placeholder, of a test\n").expect("a file");
        cluster.node_mut(unlucky).start()?;
        let standbys: Vec<u32> = (2..=5).filter(|id| *id != lucky).collect();
        await_streaming(cluster, lucky, &standbys)?;
        for id in standbys {
            await_value(cluster.node(id), "SELECT count(*) FROM written", "1")?;
        }
        expect(!stray.exists(), || "the stray placeholder is still there".into())
    });
}

/// A WAL archive that all servers share, beside their data directories.
const SHARED_ARCHIVE: &str = "archive_mode = on\n\
     archive_command = 'test ! -f ../../archive/%f && cp %p ../../archive/%f'\n\
     restore_command = 'cp ../../archive/%f %p'\n";

/// Three servers that share an archive. It has a history file of timeline 2, as a backup that was
/// restored to an earlier time leaves it.
fn with_foreign_history(name: &str, pgraft: &str, test: impl FnOnce(&mut Cluster) -> Result<()>) {
    let (pgraft, postgresql) = (pgraft.to_owned(), SHARED_ARCHIVE.to_owned());
    let options = Options { failover: true, pgraft, postgresql, ..Options::default() };
    let cluster = Cluster::prepare(name, options).and_then(|mut cluster| {
        let archive = cluster.folder().join("archive");
        let made = cluster.node(1).command("/bin/mkdir").arg(&archive).status();
        made.map_err(Failure::while_doing("make the archive"))?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        Ok(cluster)
    });
    with(cluster, |cluster| {
        await_streaming(cluster, 1, &[2, 3])?;
        wait_for("a commit on node 1", SOON, || {
            let mut session = cluster.node(1).session()?;
            Ok(session.run("CREATE TABLE IF NOT EXISTS written (n int)").is_ok().then_some(()))
        })?;
        for id in [2, 3] {
            await_value(cluster.node(id), "SELECT count(*) FROM written", "0")?;
        }
        let leftover = cluster.folder().join("archive/00000002.history");
        std::fs::write(&leftover, "1\t0/1000000\tbefore 2000-01-01 00:00:00+00\n")
            .map_err(Failure::while_doing("write a history file"))?;
        test(cluster)
    });
}

/// The chosen standby was paused, and pgraft had turned its `restore_command` off.
#[test]
fn a_promotion_keeps_the_segments_that_wait_for_reuse() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table("reused-segments", options), |cluster| {
        let write = |node: &Node, segments: u32| -> Result<()> {
            let sql = "INSERT INTO t VALUES (1); SELECT pg_switch_wal()";
            (0..segments).try_for_each(|_| Ok(node.session()?.run(sql)?))
        };
        let (old, next) = (cluster.node(1), cluster.node(2));
        next.session()?.run("ALTER SYSTEM SET min_wal_size = '1GB'")?;
        next.session()?.run("ALTER SYSTEM SET wal_keep_size = 0")?;
        next.session()?.run("SELECT pg_reload_conf()")?;
        write(old, 16)?;
        old.session()?.run("CHECKPOINT; INSERT INTO t VALUES (1)")?;
        await_value(next, "SELECT count(*) FROM t", "17")?;
        next.session()?.run("CHECKPOINT")?;
        old.session()?.run("SELECT pgraft_transfer_leadership(2)")?;
        equal(cluster.primary_after(1)?, 2, "the next primary")?;
        // PostgreSQL itself keeps at most eleven.
        let later = "SELECT count(*) > 12 FROM pg_ls_waldir() \
            WHERE length(name) = 24 AND name > pg_walfile_name(pg_current_wal_lsn())";
        equal(value(next, later)?.as_str(), "t", "segments for reuse")?;
        write(next, 5)?;
        await_value(cluster.node(3), "SELECT count(*) FROM t", "22")
    });
}

#[test]
fn promoting_a_paused_standby_skips_timelines_in_the_archive() {
    with_foreign_history("duty-archive-quorum", "synchronous_mode = quorum\n", |cluster| {
        kill_all(cluster, 1);
        let (second, _) = write_somewhere(cluster, &[2, 3])?;
        equal(named(cluster, 3)?, second, "the primary on timeline 3, by the log")
    });
}

/// PostgreSQL looks for used timeline numbers in the archive, too, and skips those.
#[test]
fn a_promotion_ignores_an_unrelated_history_file_in_the_archive() {
    with_foreign_history("duty-archive", "", |cluster| {
        // A standby that loses its connection looks for a new timeline, and keeps the file.
        for id in [2, 3] {
            let node = cluster.node(id);
            await_process(node, "walreceiver")?.signal(rustix::process::Signal::TERM);
            let kept = node.data().join("pg_wal/00000002.history");
            wait_for("the file in pg_wal", SOON, || Ok(kept.exists().then_some(())))?;
        }
        await_streaming(cluster, 1, &[2, 3])?;

        kill_all(cluster, 1);
        let (second, _) = write_somewhere(cluster, &[2, 3])?;
        let third = 5 - second;
        equal(named(cluster, 3)?, second, "the primary on timeline 3, by the log")?;
        await_streaming(cluster, second, &[third])?;
        await_value(cluster.node(third), "SELECT count(*) FROM written", "1")?;
        let timeline = "SELECT timeline_id::text FROM pg_control_checkpoint()";
        cluster.node(second).session()?.run("CHECKPOINT")?;
        equal(value(cluster.node(second), timeline)?, "3".into(), "its timeline")?;

        // Node 1 votes again.
        cluster.node_mut(1).start()?;
        cluster.leader()?;
        kill_all(cluster, second);
        equal(write_somewhere(cluster, &[third])?.0, third, "the next primary")?;
        await_value(cluster.node(third), "SELECT count(*) FROM written", "2")?;
        let failed = "SELECT coalesce(last_failed_wal, '') FROM pg_stat_archiver";
        equal(value(cluster.node(third), failed)?, String::new(), "files not archived")
    });
}

/// If a timeline begins in the last quarter of a WAL segment, PostgreSQL creates the next segment
/// before it accepts writes. pgraft allocates that file, so that it need not write 16 MB.
#[test]
fn a_promotion_does_not_write_the_second_segment_of_its_timeline() {
    let options = Options { nodes: 4, failover: true, ..Options::default() };
    with(Cluster::form("segment", options), |cluster| {
        // On a busy machine, PostgreSQL may create the file first.
        for (from, to) in [(1, 2), (2, 3), (3, 4)] {
            await_streaming(cluster, from, &[to])?;
            let mut session = cluster.node(from).session()?;
            session.run("SELECT pg_logical_emit_message(true, '', ''); SELECT pg_switch_wal()")?;
            session.run("SELECT pg_logical_emit_message(false, '', repeat('x', 15 << 20))")?;
            session.run(&format!("SELECT pgraft_transfer_leadership({to})"))?;
            await_value(cluster.node(to), "SELECT pg_is_in_recovery()::text", "false")?;
            let name = "SELECT pg_walfile_name(pg_current_wal_insert_lsn() + 16777216)";
            let path = cluster.node(to).data().join("pg_wal").join(value(cluster.node(to), name)?);
            let file =
                File::open(&path).map_err(Failure::while_doing("open the second segment"))?;
            if seek(&file, SeekFrom::Data(0)) == Err(Errno::NXIO) {
                return Ok(());
            }
        }
        Err(Failure::new("each promotion has written its second segment"))
    });
}

/// The first commit of a new primary waits until a standby has the first segment of its timeline.
#[test]
fn a_standby_has_the_first_segment_of_a_timeline_before_its_wal_receiver_needs_it() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("first-segment", options), |cluster| {
        let (standby, wal) = (cluster.node(3), cluster.node(3).data().join("pg_wal"));
        await_streaming(cluster, 1, &[2, 3])?;
        // The test does the part of the WAL receiver up to the history.
        let receiver = await_process(standby, "walreceiver")?;
        receiver.pause();
        await_value(standby, "SELECT pg_last_wal_replay_lsn() = pg_last_wal_receive_lsn()", "t")?;
        let startup = await_process(standby, "startup")?;
        startup.pause();
        let (history, lsn) = (wal.join("00000002.history"), "SELECT pg_last_wal_replay_lsn()");
        let branch = value(standby, lsn)?;
        standby.account.write_file(&history, &format!("1\t{branch}\ttest\n"))?;
        let name = value(cluster.node(1), &format!("SELECT pg_walfile_name('{branch}')"))?;
        value(cluster.node(1), "SELECT pgraft_transfer_leadership(2)")?;
        let segment = wal.join(format!("00000002{}", &name[8..]));
        let size = wait_for("the segment exists", SOON, || Ok(segment.metadata().ok()))?.len();
        equal(size, 16 << 20, "the size of the segment")?;
        std::fs::remove_file(history).expect("the history");
        [receiver, startup].into_iter().for_each(Process::resume);
        await_streaming(cluster, 2, &[3])?;
        cluster.node(2).session()?.run("CREATE TABLE t ()")?;
        let end = value(cluster.node(2), "SELECT pg_current_wal_lsn()")?;
        await_value(standby, &format!("{lsn} >= '{end}'"), "t")
    });
}

#[test]
fn a_login_waits_for_a_promotion() {
    let postgresql = "recovery_end_command = 'sleep 0.4'".into();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form("login-waits", options), |cluster| {
        let next = cluster.node(2);
        let mut admin = cluster.node(cluster.settled_primary(SOON)?).session()?;
        std::thread::spawn(move || admin.run("SELECT pgraft_transfer_leadership(2)"));
        await_log(next, "archive recovery complete")?;
        let began = Instant::now();
        let is_standby = next.application()?.is_true("SELECT pg_is_in_recovery()")?;
        let has_waited = !is_standby || began.elapsed() >= Duration::from_millis(500);
        expect(has_waited, || "the client has found a standby".into())
    });
}

/// Node 3 gets the end of timeline 1 only in the first segment of timeline 2, from the archive.
#[test]
fn wal_is_summarized_across_a_promotion_that_a_standby_has_missed() {
    let postgresql = format!("{}summarize_wal = on", pgraft_cluster::chaos::ARCHIVE);
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("summaries", options), |cluster| {
        cluster.make_folder("archive")?;
        cluster.node_mut(3).stop(Stop::Fast)?;
        let mut old = cluster.node(1).session()?;
        old.run("INSERT INTO t VALUES (1)")?;
        old.run("SELECT pgraft_transfer_leadership(2)")?;
        let is_archived = "SELECT last_archived_wal ~ '^00000002.{16}$' FROM pg_stat_archiver";
        await_value(cluster.node(2), is_archived, "t")?;
        cluster.node_mut(3).start()?;
        await_value(
            cluster.node(3),
            "SELECT summarized_tli FROM pg_get_wal_summarizer_state()",
            "2",
        )
    });
}

#[test]
fn a_segment_is_archived_although_its_server_has_crashed_before_it_was_marked() {
    // The archive does not exist yet. PostgreSQL itself marks only a segment that is not kept.
    let postgresql = format!("{}wal_keep_size = 1GB", pgraft_cluster::chaos::ARCHIVE);
    let options = Options { nodes: 1, failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("unmarked", options), |cluster| {
        let name = value(cluster.node(1), "SELECT pg_walfile_name(pg_switch_wal())")?;
        cluster.node_mut(1).kill_all();
        let mark = cluster.node(1).data().join(format!("pg_wal/archive_status/{name}.ready"));
        std::fs::remove_file(mark).expect("a file");
        let archived = cluster.make_folder("archive")?.join(name);
        cluster.node_mut(1).start()?;
        wait_for("the segment is archived", SOON, || Ok(archived.exists().then_some(())))
    });
}

#[test]
fn a_smart_shutdown_during_a_promotion_ends() {
    let postgresql = "recovery_end_command = 'kill $(head -n 1 postmaster.pid); sleep 0.2'".into();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form("promoted-smart", options), |cluster| {
        let (mut admin, _idle) = (cluster.node(1).session()?, cluster.node(2).session()?);
        std::thread::spawn(move || admin.run("SELECT pgraft_transfer_leadership(2)"));
        cluster.node_mut(2).await_stop()?;
        await_log(cluster.node(2), "checkpoint starting: shutdown").map(drop)
    });
}
