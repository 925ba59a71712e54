//! Nothing tells another system more than the cluster has: publishers, subscribers, foreign servers
//! and transaction managers.

use std::thread::sleep;
use std::time::Duration;

use pgraft_cluster::check::{
    ASYNCHRONOUS, REPAIRED, SOON, await_fenced, await_log, await_process, await_value,
    await_worker, equal, is_error,
};
use pgraft_cluster::{
    Cluster, Node, Options, Process, Result, Session, Stop, holds_for, wait_for, with,
};
use rustix::process::Signal;

const FENCED: &str = "25006";
const SETTINGS: &str = "wal_level = logical\nhot_standby_feedback = on\n\
                        max_prepared_transactions = 8\n\
                        wal_retrieve_retry_interval = 500ms\nlogical_decoding_work_mem = 64kB\n\
                        max_worker_processes = 24\nmax_logical_replication_workers = 16\n";
const READY: &str = "SELECT count(*) FROM pg_replication_slots WHERE synced AND NOT temporary";

fn formed(name: &str, pgraft: &str) -> Result<Cluster> {
    let (postgresql, pgraft) = (SETTINGS.to_owned(), pgraft.to_owned());
    let options = Options { failover: true, postgresql, pgraft, ..Options::default() };
    Cluster::form_with_table(name, options)
}

/// A server without pgraft, and a connection string for it.
fn other_server(name: &str) -> Result<(Cluster, String)> {
    let postgresql = SETTINGS.to_owned();
    let options = Options { nodes: 1, preload: false, postgresql, ..Options::default() };
    let other = Cluster::start(&format!("{name}-other"), options)?;
    let conninfo = format!("{} dbname=postgres", other.conninfo());
    Ok((other, conninfo))
}

fn pause_receivers(cluster: &Cluster) -> Result<Vec<Process>> {
    let pause = |id| await_process(cluster.node(id), "walreceiver").inspect(|found| found.pause());
    [2, 3].into_iter().map(pause).collect()
}

#[test]
fn the_slot_from_which_a_table_catches_up_outlasts_a_loss_of_the_primary() {
    const STATE: &str = "SELECT srsubstate FROM pg_subscription_rel";
    with(formed("others-first-copy", "synchronous_mode = quorum"), |cluster| {
        let (other, conninfo) = other_server("others-first-copy")?;
        let (mut source, mut target) = (other.node(1).session()?, cluster.node(1).session()?);
        source.run("CREATE TABLE c AS SELECT 1 AS i; CREATE PUBLICATION p FOR TABLE c")?;
        // Row 1 is copied and row 2 is streamed, each when its lock is free.
        target.run(
            "CREATE TABLE c (i int); CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS \
             'BEGIN PERFORM pg_advisory_xact_lock(new.i); RETURN new; END'; \
             CREATE TRIGGER f BEFORE INSERT ON c FOR EACH ROW EXECUTE FUNCTION f(); \
             ALTER TABLE c ENABLE ALWAYS TRIGGER f; \
             SELECT pg_advisory_lock(1), pg_advisory_lock(2)",
        )?;
        let await_lock = |row| {
            let waiting = "SELECT objid FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
            await_value(cluster.node(1), waiting, row)
        };
        target.run(&format!("CREATE SUBSCRIPTION s CONNECTION '{conninfo}' PUBLICATION p"))?;
        await_lock("1")?;
        source.run("INSERT INTO c VALUES (2)")?;
        let end = source.value("SELECT pg_current_wal_lsn()")?.unwrap_or_default();
        let has_row = format!("SELECT bool_or(received_lsn >= '{end}') FROM pg_stat_subscription");
        await_value(cluster.node(1), &has_row, "t")?;
        target.run("SELECT pg_advisory_unlock(1)")?;
        await_lock("2")?;
        [2, 3].into_iter().try_for_each(|id| await_value(cluster.node(id), STATE, "f"))?;
        let receivers = pause_receivers(cluster)?;
        target.run("SELECT pg_advisory_unlock(2)")?;
        holds_for("the slot remains", Duration::from_secs(1), || {
            Ok(source.value("SELECT count(*) FROM pg_replication_slots")?.as_deref() == Some("2"))
        })?;
        cluster.node_mut(1).kill_all();
        for receiver in receivers {
            receiver.signal(Signal::TERM);
            receiver.resume();
        }
        let next = cluster.node(cluster.primary_after(1)?);
        source.run("INSERT INTO c VALUES (3)")?;
        await_value(next, "SELECT sum(i) FROM c", "6")
    });
}

/// Each subscription has its own table and ends a transaction in another way, while the standbys
/// receive nothing. Then its processes are replaced, and the primary is lost.
#[test]
fn a_publisher_sends_again_whatever_a_failover_has_lost() {
    const LARGE: &str = "INSERT INTO {} SELECT generate_series(1, 3000)";
    const PREPARED: &str = "BEGIN; INSERT INTO {} VALUES (1); PREPARE TRANSACTION '{}'";
    // The table, the options, a transaction before the standbys stop, one after it, and the rows.
    const WAYS: [(&str, &str, &str, &str, &str); 6] = [
        ("plain", "streaming = off", "", "INSERT INTO {} VALUES (1)", "1"),
        ("parallel", "streaming = parallel", "", LARGE, "3000"),
        ("spooled", "streaming = on, synchronous_commit = local", "", LARGE, "3000"),
        ("prepared", "two_phase", "", PREPARED, "1"),
        ("committed", "two_phase", PREPARED, "COMMIT PREPARED '{}'", "1"),
        ("aborted", "two_phase", PREPARED, "ROLLBACK PREPARED '{}'", "0"),
    ];
    const IN_DOUBT: &str = "SELECT count(*) FROM pg_prepared_xacts";
    with(formed("others-publisher", "synchronous_mode = quorum"), |cluster| {
        let (other, conninfo) = other_server("others-publisher")?;
        let (mut source, mut target) = (other.node(1).session()?, cluster.node(1).session()?);
        for (name, options, ..) in WAYS {
            source.run(&format!("CREATE TABLE {name} (i int PRIMARY KEY)"))?;
            source.run(&format!("CREATE PUBLICATION {name} FOR TABLE {name}"))?;
            target.run(&format!("CREATE TABLE {name} (i int PRIMARY KEY)"))?;
            target.run(&format!(
                "CREATE SUBSCRIPTION {name} CONNECTION '{conninfo}' PUBLICATION {name} \
                 WITH (copy_data = false, {options})"
            ))?;
        }
        for (name, _, before, ..) in WAYS {
            source.run(&before.replace("{}", name))?;
        }
        // Each of three subscriptions prepares both transactions, also if they are empty.
        await_value(cluster.node(1), IN_DOUBT, "6")?;
        cluster.await_streaming(1, REPAIRED)?;

        let receivers = pause_receivers(cluster)?;
        for (name, _, _, after, _) in WAYS {
            source.run(&after.replace("{}", name))?;
        }
        for _ in 0..2 {
            sleep(Duration::from_millis(1500));
            target.run("SELECT pg_terminate_backend(pid) FROM pg_stat_subscription")?;
        }
        cluster.node_mut(1).kill_all();
        for receiver in receivers {
            receiver.signal(Signal::TERM);
            receiver.resume();
        }
        let next = cluster.node(cluster.primary_after(1)?);
        source.run("COMMIT PREPARED 'prepared'")?;
        for (name, .., rows) in WAYS {
            await_value(next, &format!("SELECT count(*) FROM {name}"), rows)?;
        }
        await_value(next, IN_DOUBT, "0")
    });
}

#[test]
fn in_asynchronous_mode_a_report_waits_for_a_standby_as_long_as_one_works() {
    with(formed("others-async", "synchronous_mode = off"), |cluster| {
        let (other, conninfo) = other_server("others-async")?;
        let (primary, mut source) = (cluster.node(1), other.node(1).session()?);
        source.run("CREATE TABLE t (a int); CREATE PUBLICATION p FOR TABLE t")?;
        primary.session()?.run(&format!(
            "CREATE SUBSCRIPTION s CONNECTION '{conninfo}' PUBLICATION p \
             WITH (copy_data = false, synchronous_commit = local)"
        ))?;
        // Sends a row, and returns a query for whether the subscription has reported it.
        let mut insert = || -> Result<String> {
            let end =
                source.value("INSERT INTO t VALUES (1) RETURNING pg_current_wal_insert_lsn()");
            let end = end?.unwrap_or_default();
            Ok(format!("SELECT confirmed_flush_lsn > '{end}' FROM pg_replication_slots"))
        };
        await_value(other.node(1), &insert()?, "t")?;
        let (_receivers, is_reported) = (pause_receivers(cluster)?, insert()?);
        holds_for("the report waits", Duration::from_secs(1), || {
            Ok(!other.node(1).session()?.is_true(&is_reported)?)
        })?;
        await_value(other.node(1), &is_reported, "t")?;
        await_value(primary, "SELECT count(*) FROM t", "2")
    });
}

#[test]
fn a_lost_lease_does_not_disable_a_subscription() {
    with(formed("others-disable", "auto_failover_enabled = false"), |cluster| {
        let (other, conninfo) = other_server("others-disable")?;
        let (primary, mut source) = (cluster.node(1), other.node(1).session()?);
        source.run("CREATE TABLE t (a int); CREATE PUBLICATION p FOR TABLE t")?;
        primary.session()?.run(&format!(
            "CREATE SUBSCRIPTION s CONNECTION '{conninfo}' PUBLICATION p \
             WITH (copy_data = false, disable_on_error)"
        ))?;
        let worker = await_worker(primary)?;
        worker.pause();
        await_fenced(primary)?;
        source.run("INSERT INTO t VALUES (1)")?;
        // Longer than pgraft.fence_wait.
        sleep(Duration::from_millis(2500));
        // Another primary would need the slot.
        await_value(other.node(1), "SELECT active FROM pg_replication_slots", "f")?;
        worker.resume();
        await_value(primary, "SELECT count(*) FROM t", "1")
    });
}

#[test]
fn a_backup_that_is_used_alone_holds_its_subscriptions() {
    with(formed("others-alone", ""), |cluster| {
        let ((other, conninfo), id) = (other_server("others-alone")?, cluster.add_place()?);
        let (mut own, mut source) = (cluster.node(1).session()?, other.node(1).session()?);
        source.run("CREATE TABLE t (a int); CREATE PUBLICATION p FOR TABLE t")?;
        own.run(&format!(
            "CREATE SUBSCRIPTION s CONNECTION '{conninfo}' PUBLICATION p WITH (copy_data = false)"
        ))?;
        cluster.node(id).base_backup(cluster.node(1))?;
        let data = cluster.node(id).data().display().to_string();
        cluster.node(1).change(&["leave", "--pgdata", &data, "--yes"])?;
        cluster.node(id).configure(true, SETTINGS)?;
        cluster.node_mut(id).start()?;
        let copy = cluster.node(id);
        copy.session()?.run("SELECT pg_promote()")?;
        await_log(copy, "pgraft.hold_subscriptions is on")?;
        own.run("ALTER SUBSCRIPTION s DISABLE")?;
        await_value(other.node(1), "SELECT active FROM pg_replication_slots", "f")?;
        source.run("INSERT INTO t VALUES (1)")?;
        copy.session()?.run("ALTER SYSTEM RESET pgraft.hold_subscriptions")?;
        copy.session()?.run("SELECT pg_reload_conf()")?;
        await_value(copy, "SELECT count(*) FROM t", "1")
    });
}

#[test]
fn a_former_primary_changes_nothing_on_other_servers_and_decides_no_prepared_transaction() {
    with(formed("others-former", "drain_timeout_ms = 0"), |cluster| {
        let (other, conninfo) = other_server("others-former")?;
        let (old, port) = (cluster.node(1), other.node(1).place.pg_port);
        let mut there = other.node(1).session()?;
        there.run("CREATE TABLE there (i int); CREATE PUBLICATION p")?;
        let mut session = old.session()?;
        session.run(&format!(
            "CREATE EXTENSION postgres_fdw;
             CREATE SERVER o FOREIGN DATA WRAPPER postgres_fdw
                 OPTIONS (host '127.0.0.1', port '{port}', dbname 'postgres');
             CREATE USER MAPPING FOR postgres SERVER o;
             CREATE TABLE whole (i int) PARTITION BY LIST (i);
             CREATE FOREIGN TABLE there PARTITION OF whole DEFAULT SERVER o;
             INSERT INTO there VALUES (0)"
        ))?;
        session.run(&format!("CREATE SUBSCRIPTION s CONNECTION '{conninfo}' PUBLICATION p"))?;
        session.run("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'p'")?;
        let begin = |sql: &str| {
            let mut session = old.session()?;
            session.run(&format!("BEGIN; INSERT INTO t VALUES (1); {sql}"))?;
            Result::Ok(session)
        };
        let mut open = [
            begin("INSERT INTO there VALUES (1)")?,
            begin("INSERT INTO whole VALUES (2)")?,
            begin("COPY whole FROM PROGRAM 'echo 3'")?,
            begin("UPDATE there SET i = 4")?,
        ];
        cluster.node(2).session()?.run("SELECT pgraft_transfer_leadership(2)")?;
        cluster.primary_after(1)?;

        for session in &mut open {
            is_error(&session.error("COMMIT")?, FENCED, &[])?;
        }
        for sql in ["COMMIT PREPARED 'p'", "ROLLBACK PREPARED 'p'", "DROP SUBSCRIPTION s"] {
            is_error(&session.error(sql)?, FENCED, &[])?;
        }
        equal(there.value("SELECT sum(i) FROM there")?.as_deref(), Some("0"), "the other table")?;
        await_value(other.node(1), "SELECT count(*) FROM pg_replication_slots", "1")?;
        Ok(cluster.node(2).session()?.run("ROLLBACK PREPARED 'p'")?)
    });
}

/// Subscribes to the table `t`, and waits until these standbys have the failover slot.
fn subscribe(cluster: &Cluster, subscriber: &mut Session, standbys: &[u32]) -> Result<()> {
    let (mut source, conninfo) = (cluster.node(1).session()?, cluster.conninfo());
    source.run("CREATE PUBLICATION p FOR TABLE t")?;
    subscriber.run("CREATE TABLE t (a int)")?;
    subscriber.run(&format!(
        "CREATE SUBSCRIPTION s CONNECTION '{conninfo} dbname=postgres' PUBLICATION p \
         WITH (failover, copy_data = false)"
    ))?;
    wait_for("the slot is copied", 3 * SOON, || {
        sleep(Duration::from_millis(200));
        source.run("INSERT INTO t VALUES (0)")?;
        let ready = standbys.iter().map(|id| Ok(cluster.node(*id).session()?.value(READY)?));
        let ready: Vec<Option<String>> = ready.collect::<Result<_>>()?;
        Ok(ready.iter().all(|count| count.as_deref() == Some("1")).then_some(()))
    })
}

/// Lets a refused subscription start at the position that the error in its log advises.
fn set_back(subscriber: &Node) -> Result<()> {
    let (log, mut session) = (subscriber.log(), subscriber.session()?);
    let hint = log.split("let it start at ").nth(1).and_then(|rest| rest.split('.').next());
    session.run("ALTER SUBSCRIPTION s DISABLE")?;
    let advance = format!(
        "SELECT pg_replication_origin_advance('pg_' || oid, '{}') FROM pg_subscription",
        hint.expect("a position")
    );
    wait_for("the origin is free", SOON, || Ok(Some(session.run(&advance)?)))?;
    Ok(session.run("ALTER SUBSCRIPTION s ENABLE")?)
}

/// Node 3 is down when the subscriber starts on node 2, so it learns of that only from the WAL.
#[test]
fn a_subscriber_goes_on_at_a_standby_that_has_missed_its_start_on_the_last_primary() {
    const ROWS: &str = "SELECT count(*) FROM t WHERE a > 0";
    with(formed("others-missed", ""), |cluster| {
        let (mut ramds, (other, _)) = (cluster.start_healthy("")?, other_server("others-missed")?);
        let mut target = other.node(1).session()?;
        subscribe(cluster, &mut target, &[2, 3])?;
        target.run("ALTER SUBSCRIPTION s DISABLE")?;
        cluster.node(1).change(&["switchover", "--candidate", "2", "--yes"])?;
        cluster.await_streaming(2, REPAIRED)?;
        cluster.node(2).change(&["node", "1", "--failover-priority", "0"])?;
        cluster.node(2).change(&["stop", "3", "--yes"])?;
        cluster.node(2).session()?.run("INSERT INTO t VALUES (1)")?;
        target.run("ALTER SUBSCRIPTION s ENABLE")?;
        await_value(other.node(1), ROWS, "1")?;
        cluster.node(2).session()?.run("INSERT INTO t VALUES (2)")?;
        await_value(other.node(1), ROWS, "2")?;
        // The primary would adopt the position of a copy there.
        cluster.node(1).change(&["config", "set", "--node", "1", "hot_standby_feedback=off"])?;
        await_value(cluster.node(1), READY, "0")?;
        cluster.kill_node(&mut ramds[1]);
        cluster.node(3).change(&["start", "3"])?;
        equal(cluster.primary_after_within(2, REPAIRED)?, 3, "the primary")?;
        cluster.node(3).session()?.run("INSERT INTO t VALUES (3)")?;
        await_value(other.node(1), "SELECT array_agg(a ORDER BY a) FROM t WHERE a > 0", "{1,2,3}")
    });
}

#[test]
fn a_subscriber_that_is_ahead_of_the_new_primary_fails_until_it_is_set_back() {
    const ROWS: &str = "SELECT count(*) FROM t WHERE a > 1000";
    with(formed("others-ahead", ASYNCHRONOUS), |cluster| {
        let conninfo = format!("{} dbname=postgres", cluster.conninfo());
        let (other, _) = other_server("others-ahead")?;
        let (mut source, mut target) = (cluster.node(1).session()?, other.node(1).session()?);
        subscribe(cluster, &mut target, &[2, 3])?;
        cluster.await_streaming(1, REPAIRED)?;
        // The standbys go on voting.
        cluster.node(1).reject_replication()?;
        source.run(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_replication \
             WHERE application_name <> 's'",
        )?;
        source.run("INSERT INTO t SELECT generate_series(1, 1000)")?;
        await_value(other.node(1), "SELECT count(*) FROM t WHERE a > 0", "1000")?;
        cluster.node_mut(1).kill_all();
        let next = cluster.node(cluster.primary_after(1)?);
        next.session()?.run("INSERT INTO t VALUES (1001)")?;
        next.session()?.run("INSERT INTO t SELECT generate_series(1002, 3000)")?;

        await_log(other.node(1), "a failover has undone changes that the consumer")?;
        holds_for("it gets nothing", Duration::from_secs(1), || {
            Ok(target.value(ROWS)?.as_deref() == Some("0"))
        })?;
        // Somebody looks at the slot, which must not make it acceptable.
        target.run("ALTER SUBSCRIPTION s DISABLE")?;
        let database = format!("--dbname={conninfo}");
        let look = ["--start", "-n", "-Ss", "-E0/1", "-f-", "-oproto_version=1", &database];
        let look = [&look[..], &["-opublication_names=p"]].concat();
        wait_for("it is shown", SOON, || Ok(Some(next.run_program("pg_recvlogical", &look)?)))?;
        let refusals = || other.node(1).log().matches("has undone changes").count();
        let before = refusals();
        target.run("ALTER SUBSCRIPTION s ENABLE")?;
        wait_for("it is refused again", SOON, || Ok((refusals() > before).then_some(())))?;

        set_back(other.node(1))?;
        await_value(other.node(1), ROWS, "2000")
    });
}

#[test]
fn a_former_primary_that_takes_over_again_refuses_a_subscriber_of_its_successor() {
    let postgresql = SETTINGS.to_owned();
    let options = Options { nodes: 2, witness: true, failover: true, ..Options::default() };
    let options = Options { postgresql, pgraft: ASYNCHRONOUS.into(), ..options };
    with(Cluster::form_with_table("others-back", options), |cluster| {
        let (other, _) = other_server("others-back")?;
        let (mut source, mut target) = (cluster.node(1).session()?, other.node(1).session()?);
        subscribe(cluster, &mut target, &[2])?;
        // Only node 1 has these rows. They take more WAL than node 2 will write.
        target.run("ALTER SUBSCRIPTION s DISABLE")?;
        cluster.node(1).reject_replication()?;
        source.run("INSERT INTO t SELECT -generate_series(1, 5000)")?;
        cluster.node_mut(1).kill_all();
        let next = cluster.node(cluster.primary_after(1)?);
        next.session()?.run("INSERT INTO t VALUES (1)")?;
        target.run("ALTER SUBSCRIPTION s ENABLE")?;
        await_value(other.node(1), "SELECT count(*) FROM t WHERE a > 0", "1")?;
        cluster.node_mut(2).kill_all();
        cluster.node_mut(1).start()?;
        wait_for("node 1 takes over", SOON, || {
            let mut session = cluster.node(1).session()?;
            // It may have taken over by itself.
            let _ = session.run("SELECT pgraft_transfer_leadership(1)");
            Ok(Some(session.run("INSERT INTO t VALUES (-1)")?))
        })?;
        await_log(other.node(1), "a failover has undone changes that the consumer")?;
        set_back(other.node(1))?;
        await_value(other.node(1), "SELECT count(*) > 5000 FROM t WHERE a < 0", "t")
    });
}

#[test]
fn copies_of_slots_go_on_moving_if_the_new_primary_had_the_oldest_ones() {
    with(formed("others-copies", ""), |cluster| {
        let position = |slot: &str| {
            format!(
                "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = '{slot}'"
            )
        };
        let consume = |cluster: &Cluster, id: u32, slot: &str| {
            let mut session = cluster.node(id).session()?;
            session.run("INSERT INTO t VALUES (1); SELECT pg_log_standby_snapshot()")?;
            session.run(&format!("SELECT pg_logical_slot_get_changes('{slot}', NULL, NULL)"))?;
            Result::Ok(session.value(&position(slot))?.expect("a position"))
        };
        cluster.node(1).session()?.run(
            "SELECT pg_create_logical_replication_slot(name, 'test_decoding', failover => true) \
             FROM unnest('{idle,busy}'::text[]) AS name",
        )?;
        wait_for("the slots are copied", 3 * SOON, || {
            sleep(Duration::from_millis(200));
            consume(cluster, 1, "idle").and(consume(cluster, 1, "busy"))?;
            let is_ready =
                |id| Result::Ok(cluster.node(id).session()?.value(READY)? == Some("2".into()));
            Ok((is_ready(2)? && is_ready(3)?).then_some(()))
        })?;
        cluster.node(1).session()?.run("SELECT pgraft_alter_node(3, failover_priority => 0)")?;
        let copier = await_process(cluster.node(2), "slotsync")?;
        copier.pause();
        let ahead = consume(cluster, 1, "idle")?;
        await_value(cluster.node(3), &position("idle"), &ahead)?;
        cluster.node_mut(1).stop(Stop::Immediate)?;
        copier.resume();
        equal(cluster.primary_after(1)?, 2, "the primary")?;

        await_value(cluster.node(2), &position("idle"), &ahead)?;
        let moved = consume(cluster, 2, "busy")?;
        wait_for("the other copy moves", 3 * SOON, || {
            equal(cluster.node(3).session()?.value(&position("busy"))?, Some(moved.clone()), "")
                .map(Some)
        })
    });
}
