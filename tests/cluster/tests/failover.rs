//! Failovers and switchovers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pgraft_cluster::check::{
    ASYNCHRONOUS, REPAIRED, SOON, await_process, await_streams, await_trouble, equal, expect,
};
use pgraft_cluster::writer::{Kind, Pace, Writers};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, Stop, holds_for, wait_for, with};

/// Whether `node` accepts writes.
fn writes(node: &Node) -> bool {
    node.session().is_ok_and(|mut session| {
        session.run("SET pgraft.fence_wait = 0").is_ok()
            && session.run("INSERT INTO t VALUES (1)").is_ok()
    })
}

fn await_writes(cluster: &Cluster, ids: &[u32]) -> Result<u32> {
    wait_for(&format!("one of {ids:?} accepts writes"), SOON, || {
        let nodes = cluster.nodes().iter().filter(|node| ids.contains(&node.id()));
        Ok(nodes.into_iter().find(|node| writes(node)).map(Node::id))
    })
}

fn options(pgraft: &str) -> Options {
    Options { failover: true, pgraft: pgraft.to_owned(), ..Options::default() }
}

fn formed(name: &str, pgraft: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, options(pgraft))
}

#[test]
fn after_a_crash_of_the_primary_one_standby_is_promoted_and_the_other_follows() {
    with(formed("failover-kill", ""), |cluster| {
        cluster.node_mut(1).kill();
        let new = cluster.primary_after(1)?;
        await_streams(cluster.node(5 - new), cluster.node(new))?;
        // The former primary starts as a primary and commits nothing.
        cluster.node_mut(1).start()?;
        wait_for("node 1 knows that it is deposed", SOON, || {
            let mut session = cluster.node(1).session()?;
            let said = session.value("SELECT last_error FROM pgraft_status()")?;
            Ok(said.filter(|said| said.contains("deposed primary")).map(|_| ()))
        })?;
        let error = cluster.node(1).session()?.error("INSERT INTO t VALUES (2)")?;
        equal(error.sqlstate.as_deref(), Some("25006"), &error.message)?;
        expect(writes(cluster.node(new)), || "the new primary accepts no writes".into())
    });
}

/// Backends outlive a killed postmaster while they are busy, but no standby receives their WAL.
#[test]
fn backends_commit_nothing_after_the_death_of_the_postmaster() {
    // The lease lasts for three heartbeats, so it would allow commits for two more seconds.
    let long_lease = "raft_heartbeat_interval_ms = 1000\nraft_election_timeout_ms = 4000\n";
    with(formed("failover-orphan", long_lease), |cluster| {
        let mut session = cluster.node(1).session()?;
        session.run("CREATE TABLE commits (at timestamptz)")?;
        session.run(
            "CREATE PROCEDURE commit_forever() LANGUAGE plpgsql AS $$ BEGIN LOOP \
             INSERT INTO commits VALUES (clock_timestamp()); COMMIT; END LOOP; END $$",
        )?;
        let orphan = std::thread::spawn(move || session.run("CALL commit_forever()"));
        let many = "SELECT count(*) > 100 FROM commits";
        wait_for("commits", SOON, || Ok(cluster.node(1).session()?.is_true(many)?.then_some(())))?;
        cluster.node_mut(1).kill();
        let killed = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let killed = killed.map_err(Failure::while_doing("read the clock"))?.as_secs_f64();
        let ended = orphan.join().map_err(|_| Failure::new("the thread panicked"))?;
        expect(ended.is_err(), || "the procedure has ended".into())?;
        await_writes(cluster, &[2, 3])?;
        cluster.node_mut(1).start()?;
        let sql = format!("SELECT 1000 * (extract(epoch FROM max(at)) - {killed}) FROM commits");
        let last = cluster.node(1).session()?.value(&sql)?.unwrap_or_default();
        println!("the last commit was {last} ms after the death of the postmaster");
        expect(last.parse().is_ok_and(|ms: f64| ms < 1000.0), || format!("{last} ms"))
    });
}

/// Options for clients with prepared transactions.
fn options_for_load(pgraft: &str) -> Options {
    let postgresql = "max_prepared_transactions = 20\n".to_owned();
    Options { postgresql, ..options(pgraft) }
}

/// Starts writers on all nodes, and returns them and the primary.
fn load(cluster: &Cluster) -> Result<(Writers, u32)> {
    let primary = cluster.settled_primary(SOON)?;
    let writers = Writers::start(cluster, cluster.node(primary), &Kind::ALL, Pace::default())?;
    writers.ledger().await_commit(primary, SOON)?;
    Ok((writers, primary))
}

/// Checks that the primary has all acknowledged commits, and that there never were two primaries.
fn expect_all(cluster: &Cluster, writers: &Writers, primary: u32, what: &str) -> Result<()> {
    let ledger = writers.ledger();
    ledger.await_commit(primary, SOON)?;
    let verdict = ledger.compare(cluster.node(primary))?;
    println!("{what}: {verdict}");
    expect(verdict.is_one_history() && verdict.lost.is_empty(), || format!("{what}: {verdict}"))
}

/// Requests a switchover from `old` on node `asked`. The new primary `to`, if given, lacks recent
/// WAL and receives it during the switchover.
fn ask_for_move(
    cluster: &Cluster,
    writers: &Writers,
    (old, asked, to): (u32, u32, Option<u32>),
    sql: &str,
) -> Result<()> {
    let receiver = to.map(|to| await_process(cluster.node(to), "walreceiver")).transpose()?;
    if let Some(receiver) = receiver {
        receiver.pause();
        let before = writers.ledger().count();
        wait_for("the standby lacks commits", SOON, || {
            Ok((writers.ledger().count() >= before + 20).then_some(()))
        })?;
    }
    let (mut session, sql) = (cluster.node(asked).session()?, sql.to_owned());
    let moving = std::thread::spawn(move || session.is_true(&sql));
    if let (Some(receiver), Some(to)) = (receiver, to) {
        let begun = format!("switching over to node {to}");
        wait_for(&begun, SOON, || Ok(cluster.node(old).log().contains(&begun).then_some(())))?;
        let waits =
            holds_for("the standby is not promoted yet", Duration::from_millis(500), || {
                Ok(!cluster.node(to).is_primary())
            });
        receiver.resume();
        waits?;
    }
    let moved = moving.join().map_err(|_| Failure::new("the requesting thread panicked"))??;
    expect(moved, || "the switchover was refused".into())
}

/// Switches over to a given node, back, and to a node that the leader chooses.
fn planned_moves_lose_nothing(name: &str, pgraft: &str) {
    with(Cluster::form(name, options_for_load(pgraft)), |cluster| {
        let (writers, first) = load(cluster)?;
        let other = if first == 1 { 2 } else { 1 };
        let third = 6 - first - other;
        let transfer = |to: u32| format!("SELECT pgraft_transfer_leadership({to})");
        let force = "SELECT pgraft_force_election()".to_owned();
        let moves = [
            ((first, third, Some(other)), transfer(other)),
            ((other, other, Some(first)), transfer(first)),
            ((first, first, None), force),
        ];
        for (who, sql) in moves {
            let (old, asked, to) = who;
            let what = format!("{sql} on node {asked}");
            writers.ledger().await_commit(old, SOON)?;
            ask_for_move(cluster, &writers, who, &sql)
                .map_err(|failure| Failure::new(format!("{what}: {failure}")))?;
            let new = cluster.primary_after(old)?;
            equal(to.unwrap_or(new), new, "the primary")?;
            expect_all(cluster, &writers, new, &what)?;
            cluster.rejoin(old, new)?;
            cluster.await_streaming(new, REPAIRED)?;
        }
        Ok(())
    });
}

#[test]
fn switchovers_under_load_lose_nothing() {
    planned_moves_lose_nothing("failover-move", "");
}

#[test]
fn synchronous_switchovers_under_load_lose_nothing() {
    planned_moves_lose_nothing("failover-move-sync", "synchronous_mode = quorum\n");
}

/// Writes WAL on `node` without a commit, until `stop` is set or the connection ends. Writes small
/// records, because PostgreSQL ends a standby if the timeline changes within a record at the end of
/// a segment (docs/troubleshooting.md).
fn write_without_commit(node: &Node, stop: &AtomicBool) -> Result<()> {
    let mut session = node.session()?;
    let more = "SELECT pg_logical_emit_message(false, 'test', repeat('x', 100), true)";
    session.run(more)?;
    while !stop.load(Ordering::Relaxed) && session.run(more).is_ok() {}
    Ok(())
}

/// Waits until the node has written 10 kB of WAL.
fn await_wal(node: &Node) -> Result<()> {
    let mut session = node.session()?;
    let written = "SELECT pg_current_wal_insert_lsn()";
    let start = session.value(written)?.unwrap_or_default();
    wait_for(&format!("node {} writes WAL", node.id()), SOON, || {
        Ok(session.is_true(&format!("{written} > '{start}'::pg_lsn + 10000"))?.then_some(()))
    })
}

/// During a switchover, the old primary writes and sends WAL until the new one is named.
#[test]
fn a_switchover_requires_no_rewind_of_the_other_standby() {
    with(formed("failover-beside", ""), |cluster| {
        for (old, new) in [(1, 2), (2, 1), (1, 2)] {
            let stop = AtomicBool::new(false);
            std::thread::scope(|scope| {
                let writer = scope.spawn(|| write_without_commit(cluster.node(old), &stop));
                let moved = cluster.node(3).session().and_then(|mut session| {
                    await_wal(cluster.node(old))?;
                    let sql = format!("SELECT pgraft_transfer_leadership({new})");
                    Ok(session.is_true(&sql)?)
                });
                let follows = await_streams(cluster.node(3), cluster.node(new));
                stop.store(true, Ordering::Relaxed);
                writer.join().expect("the writer of WAL panicked")?;
                expect(moved?, || "not moved".into())?;
                follows
            })?;
            await_writes(cluster, &[new])?;
            cluster.rejoin(old, new)?;
            await_streams(cluster.node(old), cluster.node(new))?;
        }
        Ok(())
    });
}

#[test]
fn synchronous_commits_wait_for_a_majority_and_survive_a_failover() {
    with(formed("failover-sync", "synchronous_mode = quorum\n"), |cluster| {
        let names = "SHOW synchronous_standby_names";
        wait_for("the names", SOON, || {
            let found = cluster.node(1).session()?.value(names)?;
            Ok(found.filter(|names| names == "ANY 1 (pgraft_2, pgraft_3)"))
        })?;
        let mut session = cluster.node(1).session()?;
        for _ in 0..100 {
            session.run("INSERT INTO t VALUES (7)")?;
        }
        drop(session);
        cluster.node_mut(1).kill();
        let new = await_writes(cluster, &[2, 3])?;
        let mut session = cluster.node(new).session()?;
        let rows = session.value("SELECT count(*) FROM t WHERE a = 7")?;
        equal(rows.as_deref(), Some("100"), "acknowledged rows")
    });
}

/// A query on each standby keeps it from replaying a VACUUM; by itself PostgreSQL cancels such a
/// query after `max_standby_streaming_delay`, which is 30 s.
#[test]
fn a_long_query_on_a_standby_does_not_delay_the_failover() {
    let options = Options { postgresql: "hot_standby_feedback = off\n".into(), ..options("") };
    with(Cluster::form("failover-report", options), |cluster| {
        cluster.settled_primary(SOON)?;
        let mut session = cluster.node(1).session()?;
        session.run("CREATE TABLE t AS SELECT generate_series(1, 1000) AS a")?;
        cluster.await_streaming(1, REPAIRED)?;
        let reports = [2, 3].map(|id| {
            let mut session = cluster.node(id).session()?;
            session.run("BEGIN ISOLATION LEVEL REPEATABLE READ")?;
            session.run("SELECT count(*) FROM t")?;
            let report = std::thread::spawn(move || session.error("SELECT pg_sleep(60)"));
            Ok::<_, Failure>((id, report))
        });
        session.run("DELETE FROM t")?;
        session.run("VACUUM t")?;
        for id in [2, 3] {
            let waits = "SELECT wait_event = 'RecoveryConflictSnapshot' FROM pg_stat_activity \
                         WHERE backend_type = 'startup'";
            wait_for(&format!("node {id} cannot replay the VACUUM"), SOON, || {
                Ok(cluster.node(id).session()?.is_true(waits)?.then_some(()))
            })?;
        }
        drop(session);
        let began = Instant::now();
        cluster.node_mut(1).kill();
        let new = await_writes(cluster, &[2, 3])?;
        let took = began.elapsed();
        println!("node {new} takes writes after {} ms", took.as_millis());
        expect(took < Duration::from_secs(5), || format!("it took {took:?}"))?;
        for report in reports {
            let (id, report) = report?;
            if id == new {
                let error = report.join().map_err(|_| Failure::new("the report panicked"))??;
                equal(error.sqlstate.as_deref(), Some("40001"), &error.message)?;
            }
        }
        Ok(())
    });
}

#[test]
fn a_fast_shutdown_of_the_primary_causes_a_switchover() {
    with(formed("failover-stop", ""), |cluster| {
        let mut session = cluster.node(1).session()?;
        for _ in 0..100 {
            session.run("INSERT INTO t VALUES (7)")?;
        }
        drop(session);
        cluster.node_mut(1).stop(Stop::Fast)?;
        let new = await_writes(cluster, &[2, 3])?;
        let mut session = cluster.node(new).session()?;
        let rows = session.value("SELECT count(*) FROM t WHERE a = 7")?;
        equal(rows.as_deref(), Some("100"), "acknowledged rows")
    });
}

/// A smart shutdown takes no new clients, and waits for the others without a limit.
#[test]
fn a_smart_shutdown_causes_a_switchover_although_clients_stay() {
    with(Cluster::form("failover-smart", options_for_load("")), |cluster| {
        let (writers, old) = load(cluster)?;
        let mut idle = cluster.node(old).session()?;
        idle.run("BEGIN")?;
        cluster.node(old).postmaster().expect("a postmaster").signal(rustix::process::Signal::TERM);
        let new = cluster.primary_after_within(old, Duration::from_secs(10))?;
        idle.run("SELECT 1")?;
        expect_all(cluster, &writers, new, "a smart shutdown")?;
        cluster.node_mut(old).await_stop()
    });
}

#[test]
fn a_smart_shutdown_ends_if_commits_have_no_standbys() {
    with(formed("failover-smart-alone", "synchronous_mode = quorum\n"), |cluster| {
        let (old, mut idle) = (cluster.node(1), cluster.node(1).session()?);
        old.reject_replication()?;
        wait_for("no standby is connected", SOON, || {
            let sql = "SELECT count(pg_terminate_backend(pid)) = 0 FROM pg_stat_replication";
            Ok(idle.is_true(sql)?.then_some(()))
        })?;
        old.postmaster().expect("a postmaster").signal(rustix::process::Signal::TERM);
        cluster.node_mut(1).await_stop()
    });
}

#[test]
fn a_smart_shutdown_ends_if_a_failover_needs_the_standby() {
    with(formed("failover-smart-standby", "synchronous_mode = quorum\n"), |cluster| {
        pgraft_cluster::check::await_log(cluster.node(1), "commits wait for a majority")?;
        let _idle = cluster.node(2).session()?;
        cluster.node(2).postmaster().expect("a postmaster").signal(rustix::process::Signal::TERM);
        wait_for("the shutdown", SOON, || Ok(cluster.node(2).is_stopping().then_some(())))?;
        cluster.node_mut(1).kill_all();
        cluster.node_mut(2).await_stop()?;
        cluster.node_mut(2).start()?;
        cluster.primary_after_within(1, SOON).map(drop)
    });
}

#[test]
fn a_smart_shutdown_ends_if_an_asynchronous_failover_has_no_other_standby() {
    with(formed("failover-smart-async", ASYNCHRONOUS), |cluster| {
        cluster.node(1).session()?.run("SELECT pgraft_alter_node(3, failover_priority => 0)")?;
        let _idle = cluster.node(2).session()?;
        cluster.node(2).postmaster().expect("a postmaster").signal(rustix::process::Signal::TERM);
        wait_for("the shutdown", SOON, || Ok(cluster.node(2).is_stopping().then_some(())))?;
        cluster.node_mut(1).kill_all();
        cluster.node_mut(2).await_stop()
    });
}

/// The WAL senders end after the shutdown checkpoint, which hangs in this test.
#[test]
fn a_shutdown_that_hangs_is_awaited_only_until_a_standby_has_all_commits() {
    with(
        formed("failover-slow-stop", &format!("{ASYNCHRONOUS}failover_grace_ms = 1000\n")),
        |cluster| {
            let named = cluster.last_named()?;
            let receivers = [2, 3].map(|id| await_process(cluster.node(id), "walreceiver"));
            let receivers = receivers.into_iter().collect::<Result<Vec<_>>>()?;
            receivers.iter().for_each(|receiver| receiver.pause());
            let mut session = cluster.node(1).session()?;
            session.run("INSERT INTO t VALUES (7)")?;
            await_process(cluster.node(1), "checkpointer")?.pause();
            await_process(cluster.node(1), "walwriter")?.pause();
            session.run("SET synchronous_commit = off; INSERT INTO t VALUES (7)")?;
            cluster.node(1).begin_stop(Stop::Fast);
            await_trouble(cluster.node(2), "the primary, node 1, is being shut down")?;
            holds_for("the leader waits", Duration::from_secs(3), || {
                Ok(cluster.last_named()? == named)
            })?;
            receivers[0].resume();
            equal(cluster.primary_after_within(1, Duration::from_secs(10))?, 2, "the primary")?;
            expect(cluster.node(1).is_stopping(), || "the shutdown has ended".to_owned())?;
            let rows = cluster.node(2).session()?.value("SELECT count(*) FROM t WHERE a = 7")?;
            equal(rows.as_deref(), Some("2"), "acknowledged rows")
        },
    );
}

#[test]
fn neither_a_restart_of_the_worker_nor_a_paused_cluster_causes_a_failover() {
    with(formed("failover-not", ""), |cluster| {
        let named = cluster.last_named()?;
        // A standby is the leader for a moment, and returns leadership to the primary.
        for _ in 0..4 {
            let worker = cluster.node(1).worker().expect("a worker");
            worker.signal(rustix::process::Signal::TERM);
            holds_for("no other primary is named", Duration::from_secs(3), || {
                Ok(cluster.last_named()? == named)
            })?;
            equal(await_writes(cluster, &[1, 2, 3])?, 1, "the primary")?;
        }
        let mut session = cluster.node(2).session()?;
        expect(session.is_true("SELECT pgraft_pause()")?, || "not paused".into())?;
        cluster.node_mut(1).kill();
        holds_for("no standby is promoted", Duration::from_secs(5), || {
            Ok(!writes(cluster.node(2)) && !writes(cluster.node(3)))
        })?;
        expect(session.is_true("SELECT pgraft_resume()")?, || "not resumed".into())?;
        await_writes(cluster, &[2, 3]).map(|_| ())
    });
}
