//! `pgraft.read` (docs/reads.md).

use std::io::{Read, Write};
use std::thread::{scope, sleep};
use std::time::Duration;

use pgraft_cluster::check::{SOON, await_fenced, await_process, await_value, equal, expect};
use pgraft_cluster::check::{is_error, metric, others};
use pgraft_cluster::readers::Readers;
use pgraft_cluster::{Cluster, Failure, Node, Options, Pgbouncer, Result, Session};
use pgraft_cluster::{repetitions, wait_for, with};

use crate::wire::{Wire, encode};

const COUNT: &str = "SELECT count(*) FROM t";
const INSERT: &str = "INSERT INTO t VALUES (1)";

fn formed(name: &str, postgresql: &str, network: bool) -> Result<Cluster> {
    let (pgraft, postgresql) = ("drain_timeout_ms = 0".into(), postgresql.into());
    let options = Options { failover: true, network, pgraft, postgresql, ..Options::default() };
    let cluster = Cluster::form_with_table(name, options)?;
    cluster.settled_primary(SOON).map(|_| cluster)
}

fn reader(node: &Node, read: &str, timeout: &str) -> Result<Session> {
    let mut session = node.application()?;
    session.run(&format!("SET pgraft.read_timeout = '{timeout}'"))?;
    Ok(session.run(&format!("SET pgraft.read = '{read}'")).map(|()| session)?)
}

fn is_stale(session: &mut Session, sql: &str, why: &str) -> Result<()> {
    let error = session.error(sql)?;
    is_error(&error, "57R01", &["pgraft.read"])?;
    expect(error.detail.as_ref().is_some_and(|it| it.contains(why)), || format!("{error:?}"))
}

/// The messages for a query in this portal, with a limit of one row.
fn query(portal: &str, sql: &str) -> Vec<u8> {
    let (bind, execute) = (format!("B{portal}\0\0\0\0\0\0\0\0"), format!("E{portal}\0\0\0\0\x01"));
    encode(&[&format!("P\0{sql}\0\0\0"), &bind, &execute])
}

fn has(answers: String, text: &str) -> Result<()> {
    expect(answers.contains(text), || format!("{answers:?} lacks {text:?}"))
}

/// Sends these queries at once in a new session. Returns all answers.
fn pipeline(node: &Node, queries: &[&str]) -> String {
    Wire::connect(node).synchronize(&Vec::from_iter(queries.iter().flat_map(|sql| query("", sql))))
}

#[test]
fn a_client_that_stalls_within_a_message_loses_its_idle_transaction() {
    with(formed("fresh-stalls", "", false), |cluster| {
        let mut wire = Wire::connect(cluster.node(2));
        let begin =
            "SET pgraft.read = latest; SET idle_in_transaction_session_timeout = '2s'; BEGIN";
        has(wire.ask(&encode(&[&format!("Q{begin}\0")])), "BEGIN")?;
        let message = encode(&[&format!("Q{COUNT}\0")]);
        has(wire.ask(&message[..message.len() - 3]), "idle-in-transaction timeout")
    });
}

#[test]
fn a_client_does_not_become_ramd_by_taking_its_name() {
    with(formed("fresh-name", "", false), |cluster| {
        let (primary, standby) = (cluster.node(1), cluster.node(2));
        primary.session()?.run("CREATE USER app")?;
        await_value(standby, "SELECT count(*) FROM pg_roles WHERE rolname = 'app'", "1")?;
        standby.session()?.run("SELECT pg_wal_replay_pause()")?;
        await_value(standby, "SELECT pg_get_wal_replay_pause_state()", "paused")?;
        primary.session()?.run(INSERT)?;
        let read = |user: &str| {
            let (host, port) = (&standby.place.host, standby.place.pg_port);
            let server = format!(
                "host={host} port={port} dbname=postgres user={user} application_name=ramd \
                 options='-cpgraft.read=latest -cpgraft.read_timeout=100'"
            );
            standby.run_program("psql", &[&server, "-c", "SELECT"])
        };
        read("postgres")?;
        let is_refused = read("app").is_err_and(|it| it.to_string().contains("pgraft.read"));
        expect(is_refused, || "an ordinary role has read old data".to_owned())
    });
}

#[test]
fn no_read_is_stale_through_switchovers_crashes_cuts_and_pauses() {
    with(formed("fresh-faults", "", true), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let await_reads = |readers: &Readers, count| {
            wait_for("reads", 4 * SOON, || Ok((readers.reads() >= count).then_some(())))
        };
        let readers = Readers::start(cluster, cluster.node(1), "any")?;
        await_reads(&readers, 1000)?;
        expect(readers.stop(cluster.node(1))? > 0, || "the test finds no stale read".into())?;
        let readers = Readers::start(cluster, cluster.node(1), "latest")?;
        let (rounds, reads) = (repetitions(5, 20) as u64, repetitions(1000, 5000) as u64);
        for round in 1..=rounds {
            let primary = cluster.await_primary(SOON)?;
            let standby = others(primary)[0];
            match round % 5 {
                0 => cluster.node(primary).change(&["switchover", "--yes"]).map(drop)?,
                1 => cluster.node_mut(primary).kill_all(),
                2 => cluster.isolate(primary)?,
                3 => cluster.node(primary).pause(),
                _ => {
                    await_process(cluster.node(standby), "startup")?.pause();
                    cluster.cut_both(primary, others(primary)[1])?;
                }
            }
            sleep(Duration::from_secs(2));
            cluster.nodes().iter().for_each(Node::resume);
            cluster.heal()?;
            cluster.node(standby).await_healthy_cluster()?;
            await_reads(&readers, round * reads)?;
        }
        println!("{} reads", readers.reads());
        equal(readers.stop(cluster.node(cluster.await_primary(SOON)?))?, 0, "stale reads")
    });
}

#[test]
fn each_kind_of_statement_sees_the_last_commit() {
    with(formed("fresh-kinds", "recovery_min_apply_delay = 100ms", false), |cluster| {
        let mut writer = cluster.node(1).session()?;
        writer.run(&format!(
            "SET synchronous_commit = off; CREATE FUNCTION f() RETURNS int8 LANGUAGE plpgsql \
             AS 'BEGIN RETURN ({COUNT}); END'"
        ))?;
        let mut rows = 0;
        let mut write = |sql: &str| {
            rows += 1;
            writer.run(&format!("{INSERT}; {sql}")).map(|()| rows)
        };
        // What the session does before the commit, and after it.
        for (before, after) in [
            ("", "COUNT"),
            ("", "SELECT f()"),
            ("PREPARE p AS COUNT", "EXECUTE p"),
            ("BEGIN; COUNT", "COUNT"),
            ("BEGIN", "DECLARE c CURSOR FOR COUNT; FETCH c"),
            ("SET debug_parallel_query = on", "COUNT"),
            ("BEGIN ISOLATION LEVEL REPEATABLE READ", "COUNT"),
            ("BEGIN ISOLATION LEVEL REPEATABLE READ; COUNT", "COMMIT; COUNT"),
            ("SET default_transaction_isolation = 'repeatable read'", "COUNT"),
            ("RESET pgraft.read", "BEGIN; SET LOCAL pgraft.read = latest; COUNT"),
        ] {
            let mut session = reader(cluster.node(2), "latest", "20s")?;
            session.run(&before.replace("COUNT", COUNT))?;
            let rows = Some(write("")?.to_string());
            equal(
                session.value(&after.replace("COUNT", COUNT))?,
                rows,
                &format!("{before}: {after}"),
            )?;
        }
        let mut session = reader(cluster.node(2), "latest", "20s")?;
        // CLOSE, DEALLOCATE and DISCARD take the snapshot of the transaction.
        for first in ["CLOSE ALL", "DEALLOCATE ALL", "DISCARD PLANS", "SHOW port", "UNLISTEN *"] {
            let rows = Some(write("")?.to_string());
            session.run("BEGIN ISOLATION LEVEL REPEATABLE READ").and(session.run(first))?;
            equal(session.value(COUNT)?, rows, first)?;
            session.run("COMMIT")?;
        }
        let expected = format!("{} rows", write("")?);
        let queries = [
            "SELECT set_config('pgraft.read', 'latest', true)",
            "SELECT count(*) || ' rows' FROM t",
        ];
        has(pipeline(cluster.node(2), &queries), &expected)?;
        // This query locks no table, and the session has cached the function.
        for value in ["1", "2", "3"] {
            write(&format!("CREATE OR REPLACE FUNCTION g() RETURNS int RETURN {value}"))?;
            session.run("BEGIN")?;
            equal(session.value("SELECT g()")?.as_deref(), Some(value), "a replaced function")?;
            session.run("COMMIT")?;
        }
        let client = session.client();
        let rows = write("CREATE SCHEMA s; CREATE VIEW s.v AS TABLE t")?;
        let count = client.prepare("SELECT count(*) FROM s.v").expect("a new schema");
        equal(client.query_one(&count, &[]).expect("a row").get::<_, i64>(0), rows, "parsed")?;
        let rows = write("")?;
        equal(client.query_one(&count, &[]).expect("a row").get::<_, i64>(0), rows, "prepared")?;
        let (rows, mut text) = (write("")?, String::new());
        client
            .copy_out("COPY t TO STDOUT")
            .expect("a copy")
            .read_to_string(&mut text)
            .expect("rows");
        equal(text.lines().count() as i64, rows, "copied")
    });
}

#[test]
fn a_server_that_may_be_behind_says_so() {
    with(formed("fresh-errors", "max_standby_streaming_delay = -1", true), |cluster| {
        let (mut writer, standby) = (cluster.node(1).session()?, cluster.node(2));
        let [mut patient, mut lax] =
            ["latest", "1h"].map(|read| reader(standby, read, "1min").expect("a session"));
        is_error(&lax.error("SET pgraft.read = soon")?, "22023", &["invalid value"])?;
        lax.run(COUNT)?;
        // A query of the extended protocol has left its snapshot, whose rows VACUUM removes.
        writer.run("CREATE TABLE other AS SELECT 1")?;
        patient.run("BEGIN")?;
        patient.client().query_one(COUNT, &[]).expect("a row");
        writer.run("DELETE FROM other").and(writer.run("VACUUM other")).and(writer.run(INSERT))?;
        equal(patient.value(COUNT)?.as_deref(), Some("1"), "after VACUUM")?;
        patient.run("COMMIT")?;
        // The replay needs a lock that the reader has.
        patient.run(&format!("BEGIN; {COUNT}"))?;
        writer.run("TRUNCATE t")?;
        patient.run(&format!("COMMIT; BEGIN; DECLARE c CURSOR FOR {COUNT}"))?;
        patient.run("DECLARE d CURSOR FOR SELECT query_to_xml('SELECT', true, true, '')")?;
        patient.run("SAVEPOINT s")?;
        writer.run("TRUNCATE t")?;
        let waits = metric(standby, "pgraft_read_waits_total")?;
        patient.run("FETCH c; UNLISTEN *")?;
        patient.client().query("FETCH c", &[]).expect("no further row");
        equal(metric(standby, "pgraft_read_waits_total")?, waits, "waits after FETCH")?;
        is_stale(&mut patient, COUNT, "Replay waits")?;
        patient.run("ROLLBACK TO s; FETCH d")?;
        patient.run(&format!("ROLLBACK; {COUNT}; SELECT pg_wal_replay_pause()"))?;
        await_value(standby, "SELECT pg_get_wal_replay_pause_state()", "paused")?;
        writer.run(&format!("{INSERT}; CREATE TABLE young ()"))?;
        equal(lax.value(COUNT)?.as_deref(), Some("0"), "within its age")?;
        for (read, sql) in
            [("latest", "TABLE young"), ("latest", "COPY t TO STDOUT"), ("50ms", COUNT)]
        {
            let mut session = reader(standby, read, "200ms")?;
            is_stale(&mut session, sql, "has not replayed")?;
            session.run(&format!("RESET pgraft.read; {COUNT}"))?;
        }
        equal(metric(standby, "pgraft_read_failures_total")?, 4.0, "failures")?;
        // The table may have two columns by now, but a wrong grammar is wrong everywhere.
        let mut session = reader(standby, "latest", "50ms")?;
        is_stale(&mut session, "TABLE other UNION SELECT 1, 2", "has not replayed")?;
        is_error(&session.error("SET pgraft.read = any")?, "42601", &["syntax"])?;
        is_error(&session.error("SET unknown = 1")?, "42704", &["unknown"])?;
        // A failure does not outlast its transaction.
        is_stale(&mut session, COUNT, "has not replayed")?;
        session.run("RESET pgraft.read")?;
        session.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT")?;
        session.run("SET LOCAL pgraft.read = latest; SELECT; COMMIT")?;
        let prepared = reader(standby, "latest", "200ms")?.client().prepare(COUNT).map(drop);
        equal(
            prepared.map_err(|it| it.code().map(|it| it.code() == "57R01")),
            Err(Some(true)),
            "Parse",
        )?;
        // The rest of a pipeline that has failed arrives in several parts.
        let waits = metric(standby, "pgraft_read_waits_total")?;
        let (read, timeout) = ("SET pgraft.read = latest", "SET pgraft.read_timeout = 300");
        pipeline(standby, &[timeout, read, "COMMIT", COUNT, &" ".repeat(8 << 20)]);
        let waits = metric(standby, "pgraft_read_waits_total")? - waits;
        expect(waits <= 2.0, || format!("{waits} waits for one pipeline"))?;
        scope(|threads| {
            // Drivers send such a message of their own before the statement.
            let waiting = threads.spawn(|| {
                patient.run("SET application_name = driver")?;
                patient.error(COUNT)
            });
            let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity \
                          WHERE wait_event = 'PgraftRead'";
            await_value(standby, cancel, "t")?;
            is_error(&waiting.join().expect("a thread")?, "57014", &["user request"])
        })?;
        standby.session()?.run("SELECT pg_wal_replay_resume()")?;
        let mut former = reader(cluster.node(1), "latest", "200ms")?;
        cluster.isolate(1)?;
        equal(patient.value(COUNT)?.as_deref(), Some("1"), "during a failover")?;
        await_fenced(cluster.node(1))?;
        is_stale(&mut former, COUNT, "lease")
    });
}

#[test]
fn neither_a_split_message_nor_a_late_close_conflicts_with_the_replay() {
    with(formed("fresh-wire", "", false), |cluster| {
        let (mut writer, standby) = (cluster.node(1).session()?, cluster.node(2));
        let count = query("", "SELECT count(*) || ' rows' FROM t");
        let mut wire = Wire::connect(standby);
        wire.synchronize(&query("", "SET pgraft.read = latest"));
        writer.run(INSERT)?;
        // The first part ends within Bind.
        let (first, rest) = count.split_at(count.len() - 12);
        wire.stream.write_all(first).expect("an open connection");
        let locks = "SELECT count(*) FROM pg_locks WHERE relation = 't'::regclass";
        await_value(standby, locks, "1")?;
        writer.run("ALTER TABLE t ADD young int")?;
        await_value(standby, locks, "2")?;
        has(wire.synchronize(rest), "1 rows")?;

        wire.synchronize(&[query("", "BEGIN"), query("p", COUNT)].concat());
        writer.run("DELETE FROM t").and(writer.run("VACUUM (TRUNCATE off) t"))?;
        writer.run(INSERT).and(writer.run(INSERT))?;
        has(wire.synchronize(&[encode(&["CSs\0", "CPp\0"]), count].concat()), "2 rows")?;

        // Like asyncpg, this client leaves a portal suspended, and sends Parse and Bind separately.
        wire.stream
            .write_all(&encode(&["P\0SELECT 'next'\0\0\0", "H"]))
            .expect("an open connection");
        wire.stream.read_exact(&mut [0; 5]).expect("ParseComplete");
        writer.run("DELETE FROM t").and(writer.run("VACUUM (TRUNCATE off) t"))?;
        writer.run(INSERT)?;
        has(wire.synchronize(&encode(&["B\0\0\0\0\0\0\0\0", "E\0\0\0\0\0"])), "next")
    });
}

#[test]
fn the_earlier_statements_of_a_pipeline_do_not_conflict_with_the_replay() {
    with(formed("fresh-pipeline", "", false), |cluster| {
        let (mut writer, mut wire) = (cluster.node(1).session()?, Wire::connect(cluster.node(2)));
        let mut remove_row = || {
            let commands = [INSERT, "DELETE FROM t", "VACUUM (TRUNCATE off) t", INSERT];
            commands.into_iter().try_for_each(|sql| writer.run(sql))
        };
        let set = "P\0SELECT set_config('pgraft.read', 'latest', false)\0\0\0";
        let bind = encode(&[set, "B\0\0\0\0\0\0\0\0", "H"]);
        let rest =
            [encode(&["E\0\0\0\0\0"]), query("", "SELECT count(*) || ' rows' FROM t")].concat();
        // The first pipeline turns pgraft.read on; for the second one, it is already on.
        (0..2).try_for_each(|_| {
            wire.stream.write_all(&bind).expect("an open connection");
            wire.stream.read_exact(&mut [0; 10]).expect("ParseComplete and BindComplete");
            remove_row()?;
            has(wire.synchronize(&rest), "1 rows")
        })
    });
}

#[test]
fn a_wait_leaves_the_portals_of_other_statements_usable() {
    with(formed("fresh-portals", "", false), |cluster| {
        let (standby, mut wire) = (cluster.node(2), Wire::connect(cluster.node(2)));
        wire.ask(&encode(&["QSET pgraft.read = latest; BEGIN\0"]));
        let rows =
            "SELECT query_to_xml('SELECT ' || i, true, true, '') FROM generate_series(1, 2) i";
        has(wire.synchronize(&query("p", rows)), ">1<")?;
        // Execute arrives with the next statement, which waits.
        let savepoint = query("", "SAVEPOINT s");
        let (bind, execute) = savepoint.split_at(savepoint.len() - 10);
        wire.synchronize(bind);
        has(wire.synchronize(&[execute, &query("", "SELECT 'next'")].concat()), "next")?;

        standby.session()?.run("SELECT pg_wal_replay_pause()")?;
        await_value(standby, "SELECT pg_get_wal_replay_pause_state()", "paused")?;
        cluster.node(1).session()?.run(INSERT)?;
        wire.synchronize(&query("", "SET pgraft.read_timeout = 50"));
        has(wire.synchronize(&query("", COUNT)), "57R01")?;
        wire.synchronize(&query("", "ROLLBACK TO s"));
        has(wire.synchronize(&encode(&["Ep\0\0\0\0\x01"])), ">2<")
    });
}

#[test]
fn the_end_of_waiting_sessions_does_not_crash_the_server() {
    with(formed("fresh-ended", "", false), |cluster| {
        let (standby, mut survivor) = (cluster.node(2), cluster.node(2).session()?);
        survivor.run("SELECT pg_wal_replay_pause()")?;
        await_value(standby, "SELECT pg_get_wal_replay_pause_state()", "paused")?;
        cluster.node(1).session()?.run(INSERT)?;
        // So many processes take longer to exit than the interval of their timers.
        let mut wires = Vec::from_iter((0..60).map(|_| Wire::connect(standby)));
        let input =
            encode(&["QSET pgraft.read_timeout = '1min'; SET pgraft.read = latest; TABLE t\0"]);
        wires
            .iter_mut()
            .for_each(|wire| wire.stream.write_all(&input).expect("an open connection"));
        let waiting = "FROM pg_stat_activity WHERE wait_event = 'PgraftRead'";
        await_value(standby, &format!("SELECT count(*) {waiting}"), "60")?;
        survivor.run(&format!("SELECT pg_terminate_backend(pid) {waiting}"))?;
        wires.iter_mut().for_each(|wire| drop(wire.ask(&[])));
        Ok(survivor.run("SELECT pg_sleep(0.5)")?)
    });
}

#[test]
fn a_session_with_a_cursor_reads_the_catalogs_again_unless_one_is_locked() {
    with(formed("fresh-catalog", "", false), |cluster| {
        let [mut writer, mut locker] = [cluster.node(1).session()?, cluster.node(1).session()?];
        let mut session = reader(cluster.node(2), "latest", "20s")?;
        session.run("SELECT 1; BEGIN; DECLARE c CURSOR FOR TABLE t")?;
        let may_insert = "SELECT has_table_privilege('pg_monitor', 't', 'INSERT')";
        equal(session.is_true(may_insert)?, false, "before GRANT")?;
        writer.run("GRANT INSERT ON t TO PUBLIC")?;
        equal(session.is_true(may_insert)?, true, "after GRANT")?;
        writer.run("GRANT SELECT ON t TO PUBLIC").and(writer.run(INSERT))?;
        locker.run("BEGIN; LOCK pg_attribute")?;
        writer.run(INSERT)?;
        session.run("SET pgraft.read_timeout = '1s'")?;
        // This query would wait for the lock in its analysis.
        is_stale(&mut session, "TABLE pg_attribute", "has locked a system catalog")
    });
}

#[test]
fn a_session_with_a_cursor_reads_the_catalogs_again_after_a_promotion() {
    with(formed("fresh-promoted", "", false), |cluster| {
        let mut session = reader(cluster.node(2), "latest", "20s")?;
        let may_insert = "SELECT has_table_privilege('pg_monitor', 't', 'INSERT')";
        session.run(&format!("BEGIN; DECLARE c CURSOR FOR TABLE t; {may_insert}"))?;
        cluster.node(1).session()?.run("GRANT INSERT ON t TO PUBLIC")?;
        cluster.node(3).session()?.run("SELECT pgraft_transfer_leadership(2)")?;
        await_value(cluster.node(2), "SELECT pg_is_in_recovery()", "f")?;
        equal(session.is_true(may_insert)?, true, "after GRANT")?;
        session.run("SET pgraft.read_timeout = '1s'")?;
        let mut locker = cluster.node(2).session()?;
        locker.run("GRANT SELECT ON t TO PUBLIC").and(locker.run("BEGIN; LOCK pg_attribute"))?;
        is_stale(&mut session, "SELECT 1", "has locked a system catalog")
    });
}

#[test]
fn a_waiting_session_does_not_hold_up_the_replay_of_drop_database() {
    with(formed("fresh-drop", "", false), |cluster| {
        let (mut writer, standby) = (cluster.node(1).session()?, cluster.node(2));
        writer.run("CREATE DATABASE doomed")?;
        let mut other = reader(standby, "latest", "20s")?;
        other.run("SELECT pg_wal_replay_pause()")?;
        await_value(standby, "SELECT pg_get_wal_replay_pause_state()", "paused")?;
        let mut doomed = Session::connect_to(standby.place.pg_port, "postgres", "doomed")?;
        doomed.run("SET pgraft.read_timeout = '1min'; SET pgraft.read = latest")?;
        writer.run("DROP DATABASE doomed")?;
        scope(|threads| {
            let waiting = threads.spawn(|| doomed.error("SELECT 1"));
            let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgraftRead'";
            await_value(standby, waits, "1")?;
            standby.session()?.run("SELECT pg_wal_replay_resume()")?;
            other.run(COUNT)?;
            waiting.join().expect("a thread").map(drop)
        })
    });
}

#[test]
fn a_waiting_session_does_not_hold_up_the_replay_by_a_lock_that_another_one_needs() {
    with(formed("fresh-cycle", "", false), |cluster| {
        let standby = cluster.node(2);
        let (mut holder, mut other) = (reader(standby, "latest", "20s")?, standby.session()?);
        holder.run("SELECT pg_advisory_lock(1)")?;
        scope(|threads| {
            let waiting =
                threads.spawn(|| other.run("SELECT count(*), pg_advisory_lock(1) FROM t"));
            await_value(standby, "SELECT count(*) FROM pg_locks WHERE NOT granted", "1")?;
            cluster.node(1).session()?.run("TRUNCATE t")?;
            let outcome = is_stale(&mut holder, "SELECT 1", "Replay waits");
            drop(holder);
            outcome.and(waiting.join().expect("a thread").map_err(Failure::from))
        })
    });
}

#[test]
fn the_example_with_pgbouncer_works_with_tls_and_only_queries_wait() {
    with(formed("fresh-pool", "", false), |cluster| {
        let (_ramds, primary) = (cluster.start_healthy("")?, cluster.node(1));
        let settings = Pgbouncer::secure(cluster)?;
        primary.session()?.run("GRANT ALL ON t TO app; ALTER ROLE app SET pgraft.read = latest")?;
        let standbys = &cluster.nodes()[1..];
        standbys
            .iter()
            .try_for_each(|it| Ok::<_, Failure>(reader(it, "latest", "20s")?.run(COUNT)?))?;
        let pool = Pgbouncer::start_following(cluster, 0, &settings)?;
        let psql = |database: &str, commands: &[&str]| {
            let url = format!("postgresql://app:secret@127.0.0.1:{}/{database}", pool.port);
            let commands = commands.iter().flat_map(|sql| ["-c", sql]);
            primary.run_program("psql", &Vec::from_iter(commands.chain(["-XAqt", &url])))
        };
        let waits = || -> Result<f64> {
            standbys.iter().map(|it| metric(it, "pgraft_read_waits_total")).sum()
        };
        psql("postgres", &[INSERT])?;
        let (before, declare) = (waits()?, format!("DECLARE c CURSOR FOR {COUNT}"));
        let rows = psql("postgres_ro", &["BEGIN", &declare, "FETCH c", "COMMIT"])?;
        equal(rows.trim(), "1", "the rows")?;
        // PgBouncer also sets the application_name.
        equal(waits()? - before, 2.0, "waits")
    });
}
