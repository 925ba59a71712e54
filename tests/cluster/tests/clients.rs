//! Clients that connect by libpq with the connection string in docs/clients.md.

use std::io::Write;
use std::process::{Child, Stdio};
use std::time::Duration;

use pgraft_cluster::check::{REPAIRED, SOON, await_fenced, await_log, equal, expect};
use pgraft_cluster::{Cluster, Failure, Options, Result, wait_for, with};

const PAGE: &str = include_str!("../../../docs/clients.md");
const OPTIONS: [&str; 3] = ["-XAtq", "-v", "ON_ERROR_STOP=1"];
/// The settings end a connection after 3 s without an answer. Linux would wait for minutes.
const SILENT_AT_MOST: Duration = Duration::from_secs(10);

/// The documented connection string with these servers.
fn url(cluster: &Cluster, order: &[u32]) -> String {
    let hosts: Vec<String> = order.iter().map(|id| cluster.node(*id).pg_address()).collect();
    let place = format!("postgresql://postgres@{}/postgres?", hosts.join(","));
    let mut settings = PAGE.lines().filter_map(|line| line.trim().split_once("db3/app?"));
    place + settings.next().expect("a connection string for libpq").1
}

/// Runs a statement by `psql` with this list of servers.
fn psql(cluster: &Cluster, order: &[u32], sql: &str) -> Result<String> {
    let url = url(cluster, order);
    let arguments = [OPTIONS.as_slice(), &["-c", sql, &url]].concat();
    Ok(cluster.node(order[0]).run_program("psql", &arguments)?.trim().to_owned())
}

/// Starts `psql`, which runs the statement, and then those from its standard input.
fn start_psql(cluster: &Cluster, sql: &str) -> Result<Child> {
    let mut command = cluster.node(1).account.command(cluster.install().program("psql"));
    command.args(OPTIONS).arg(url(cluster, &[1, 2, 3]));
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn().map_err(Failure::while_doing("start psql"))?;
    send(&mut child, sql)?;
    Ok(child)
}

fn send(psql: &mut Child, sql: &str) -> Result<()> {
    let input = psql.stdin.as_mut().expect("a pipe");
    writeln!(input, "{sql};").map_err(Failure::while_doing("write to psql"))
}

const WHERE: &str = "SELECT current_setting('cluster_name')";

#[test]
fn libpq_finds_the_primary_among_all_servers() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("clients", options), |cluster| {
        let old = cluster.settled_primary(SOON)?;
        equal(psql(cluster, &[3, 2, 1], WHERE)?, format!("node{old}"), "the primary")?;
        psql(cluster, &[3, 2, 1], "CREATE TABLE t (a int)")?;
        cluster.await_streaming(old, REPAIRED)?;

        cluster.node_mut(old).kill();
        // Clients retry.
        let others = (1..=3).filter(|id| *id != old);
        let order: Vec<u32> = [old].into_iter().chain(others).collect();
        wait_for("a client finds the new primary", SOON, || {
            Ok(psql(cluster, &order, "INSERT INTO t VALUES (1)").ok().map(drop))
        })?;
        let new = cluster.primary_after(old)?;
        equal(psql(cluster, &order, WHERE)?, format!("node{new}"), "the new primary")?;

        // The former primary runs again and is not in recovery, but its sessions are read-only, so
        // that libpq skips it.
        cluster.node_mut(old).start()?;
        wait_for("the former primary is fenced", SOON, || {
            let sql = format!("SELECT primary_id = {new} AND fenced FROM pgraft_status()");
            Ok(cluster.node(old).session()?.is_true(&sql)?.then_some(()))
        })?;
        equal(psql(cluster, &order, WHERE)?, format!("node{new}"), "former primary first")?;
        // PgBouncer would give the value to its clients at the next primary.
        let greeting = crate::wire::Wire::connect(cluster.node(old)).greeting;
        let reports = |name| greeting.contains(name);
        expect(reports("TimeZone") && !reports("transaction_read_only"), || greeting.clone())?;
        // Errors in such sessions name the primary.
        let mut session = cluster.node(old).session()?;
        let refused = session.error("INSERT INTO t VALUES (2)")?;
        equal(refused.sqlstate.as_deref(), Some("25006"), &refused.message)?;
        let place = format!("listens at {}", cluster.node(new).pg_address());
        let says = |said: &String| {
            said.contains(&format!("node {new} is the primary")) && said.contains(&place)
        };
        expect(refused.detail.as_ref().is_some_and(says), || format!("{refused}"))?;
        // Errors of read-only transactions do not change.
        let warning = "DO $$ BEGIN RAISE WARNING 'to you' USING ERRCODE = '25006'; END $$";
        for _ in 0..3 {
            session.run(warning)?;
        }
        session.run("SET default_transaction_read_only = off")?;
        let refused = session.error("INSERT INTO t VALUES (2)")?;
        equal(refused.sqlstate.as_deref(), Some("25006"), &refused.message)?;
        expect(refused.message.contains("cannot commit"), || format!("{refused}"))?;
        // The override in docs/failover.md.
        session.run("SET pgraft.fence = off")?;
        session.run("INSERT INTO t VALUES (0)")?;
        // libpq tries the next host only for a new connection.
        psql(cluster, &order, "INSERT INTO t VALUES (3)")?;
        let rows = cluster.node(new).session()?.value("SELECT count(*) FROM t WHERE a > 1")?;
        equal(rows.as_deref(), Some("1"), "rows on the former primary")?;
        // After the rewind it is a standby, which libpq skips, too.
        cluster.rejoin(old, new)?;
        cluster.await_streaming(new, REPAIRED)?;
        equal(psql(cluster, &order, WHERE)?, format!("node{new}"), "rewound server first")
    });
}

/// The session started while the server was not the primary.
#[test]
fn errors_in_read_only_sessions_tell_clients_to_reconnect() {
    let postgresql = "recovery_end_command = 'sleep 60'".to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form("clients-again", options), |cluster| {
        let primary = cluster.settled_primary(SOON)?;
        cluster.node(primary).session()?.run("CREATE TABLE t (a int)")?;
        cluster.await_streaming(primary, REPAIRED)?;
        // The next primary is named, but cannot be promoted.
        let next = (1..=3).find(|id| *id != primary).expect("three nodes");
        // The third server would be as good as the first one.
        let never = format!("SELECT pgraft_alter_node({}, 0)", 6 - primary - next);
        cluster.node(primary).session()?.run(&never)?;
        let mut asking = cluster.node(primary).session()?;
        asking.run("SET pgraft.command_timeout = '30s'")?;
        let sql = format!("SELECT pgraft_transfer_leadership({next})");
        let asked = std::thread::spawn(move || asking.value(&sql).map(drop));
        wait_for("the next primary is named", SOON, || {
            let sql = format!("SELECT primary_id = {next} FROM pgraft_status()");
            Ok(cluster.node(primary).session()?.is_true(&sql)?.then_some(()))
        })?;
        let mut session = cluster.node(primary).session()?;
        cluster.node_mut(next).kill();
        wait_for("the first primary accepts writes again", SOON, || {
            Ok(cluster.node(primary).session()?.run("INSERT INTO t VALUES (1)").ok())
        })?;
        // The error aborts only the savepoint, so it arrives before the session ends.
        session.run("BEGIN; SAVEPOINT s")?;
        let refused = session.error("INSERT INTO t VALUES (2)")?;
        equal(refused.sqlstate.as_deref(), Some("25006"), &refused.message)?;
        equal(refused.hint.as_deref(), Some("Reconnect."), &format!("{refused}"))?;
        // A pool would keep the session for ever. Its end may arrive before the answer.
        let _ = session.run("ROLLBACK");
        expect(session.run("SELECT 1").is_err(), || "the read-only session goes on".to_owned())?;
        // The result of the switchover does not matter.
        let _ = asked.join().expect("the requesting thread panicked");
        Ok(())
    });
}

#[test]
fn connections_to_a_silent_primary_end() {
    let options = Options { failover: true, network: true, ..Options::default() };
    with(Cluster::form_with_table("clients-silent", options), |cluster| {
        // Slow queries on a healthy server go on.
        equal(psql(cluster, &[1, 2, 3], "SELECT 5 FROM pg_sleep(5)")?, "5".to_owned(), "a row")?;

        let mut waiting = start_psql(cluster, "SELECT pg_sleep(600)")?;
        let mut idle = start_psql(cluster, "SELECT 1")?;
        wait_for("one session runs a query, and the other one is idle", SOON, || {
            let sql = "SELECT string_agg(state || ' ' || query, ', ' ORDER BY state) \
                       FROM pg_stat_activity WHERE application_name = 'psql'";
            let states = cluster.node(1).session()?.value(sql)?;
            let wanted = "active SELECT pg_sleep(600);, idle SELECT 1;";
            Ok((states.as_deref() == Some(wanted)).then_some(()))
        })?;
        cluster.silence(1)?;
        send(&mut idle, "INSERT INTO t VALUES (1)")?;
        for (what, client) in [("the query", &mut waiting), ("the new statement", &mut idle)] {
            let status = wait_for(&format!("{what} fails"), SILENT_AT_MOST, || {
                client.try_wait().map_err(Failure::while_doing("wait for psql"))
            })?;
            equal(status.code(), Some(2), "psql's status after a lost connection")?;
        }
        wait_for("a client writes on the next primary", SOON, || {
            Ok(psql(cluster, &[1, 2, 3], "INSERT INTO t VALUES (2)").ok())
        })?;
        Ok(())
    });
}

#[test]
fn clients_skip_a_former_primary_that_has_no_raft_directory_or_no_worker() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("clients-no-log", options), |cluster| {
        let old = cluster.settled_primary(SOON)?;
        // Crash recovery must last longer than the start of the worker.
        cluster.node(old).session()?.run("CREATE TABLE t AS SELECT generate_series(1, 300000)")?;
        cluster.await_streaming(old, REPAIRED)?;
        cluster.node_mut(old).kill();
        let new = cluster.primary_after(old)?;
        std::fs::remove_dir_all(cluster.node(old).raft()).unwrap();
        for setting in ["", "max_worker_processes = 0"] {
            cluster.node(old).configure(true, setting)?;
            cluster.node_mut(old).start()?;
            wait_for("a client finds the new primary", SOON, || {
                Ok((psql(cluster, &[old, new], WHERE)? == format!("node{new}")).then_some(()))
            })?;
            cluster.node_mut(old).kill();
        }
        Ok(())
    });
}

#[test]
fn sessions_on_a_primary_that_is_cut_off_end_unless_they_began_there() {
    const READ: &str = "SELECT count(*) FROM t";
    let options = Options { failover: true, network: true, ..Options::default() };
    with(Cluster::form_with_table("clients-replaced", options), |cluster| {
        let (mut idle, mut open) = (cluster.node(1).application()?, cluster.node(1).application()?);
        open.run("BEGIN")?;
        cluster.isolate(1)?;
        let old = cluster.node(1);
        await_fenced(old)?;
        // A moment without the lease ends no session.
        idle.run(READ).and(open.run(READ))?;
        await_log(old, "idle sessions, because another server may have become the primary")?;
        let mut repair = old.application()?;
        // The driver may notice the end of the connection before it has read the error.
        let error = open.error(READ)?;
        expect(matches!(error.sqlstate.as_deref(), None | Some("57P01")), || error.to_string())?;
        await_log(old, "terminating connection because another server may have become")?;
        expect(idle.run(READ).is_err(), || "the idle session goes on".to_owned())?;
        Ok(repair.run(READ)?)
    });
}
