//! Commits during which the lease ends: the client gets a correct result in each case.

use std::thread::JoinHandle;
use std::time::Duration;

use pgraft_cluster::check::{SOON, await_fenced, equal, expect};
use pgraft_cluster::{Cluster, Failure, Node, Options, Process, Result, Session, SqlError};
use pgraft_cluster::{holds_for, wait_for, with};

fn formed(name: &str) -> Result<Cluster> {
    let options = Options {
        failover: true,
        postgresql: "max_prepared_transactions = 10\n".to_owned(),
        // The lease is much shorter than the election timeout, so that a test has time after the
        // end of the lease and before the first election.
        pgraft: "raft_election_timeout_ms = 4000\nsynchronous_mode = quorum\n".to_owned(),
        ..Options::default()
    };
    let cluster = Cluster::form(name, options)?;
    let primary = cluster.node(1);
    wait_for("a table", SOON, || {
        let made = primary.session()?.run("CREATE TABLE IF NOT EXISTS t (a int PRIMARY KEY)");
        Ok(made.ok())
    })?;
    wait_for("commits wait for a majority", SOON, || {
        let names = primary.session()?.value("SHOW synchronous_standby_names")?;
        Ok((names.as_deref() == Some("ANY 1 (pgraft_2, pgraft_3)")).then_some(()))
    })?;
    Ok(cluster)
}

/// The WAL receivers of the standbys.
fn wal_receivers(cluster: &Cluster) -> Result<Vec<Process>> {
    let receiver = |node: &Node| {
        node.processes().into_iter().find(|process| process.title().contains(" walreceiver"))
    };
    [2, 3]
        .iter()
        .map(|id| wait_for("a WAL receiver", SOON, || Ok(receiver(cluster.node(*id)))))
        .collect()
}

type Outcome = std::result::Result<(), SqlError>;
type Running = JoinHandle<Outcome>;

/// Commits in a thread, in a session that has run the statements `before`.
fn begin(
    node: &Node,
    before: &str,
    commit: impl FnOnce(&mut Session) -> Outcome + Send + 'static,
) -> Result<Running> {
    let mut session = node.session()?;
    session.run(before)?;
    Ok(std::thread::spawn(move || commit(&mut session)))
}

/// Commits two rows in one implicit transaction of a pipeline.
fn begin_pipeline(node: &Node) -> Result<Running> {
    let script = node.place.folder.join("pipeline.sql");
    let text =
        "\\startpipeline\nINSERT INTO t VALUES (6);\nINSERT INTO t VALUES (7);\n\\endpipeline\n";
    std::fs::write(&script, text).map_err(Failure::while_doing("write a script"))?;
    let program = node.postgres_program("pgbench").display().to_string();
    let mut command = node.command(&program);
    command.args(["-h", &node.place.host, "-p", &node.place.pg_port.to_string(), "-U", "postgres"]);
    command.args(["-n", "-M", "extended", "-t", "1", "-f"]).arg(script).arg("postgres");
    Ok(std::thread::spawn(move || {
        let output = command.output().expect("pgbench runs");
        let message = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() {
            return Ok(());
        }
        let is_lost = message.contains("perhaps the backend died");
        let sqlstate = (!is_lost).then(|| "an error".to_owned());
        Err(SqlError { sqlstate, message, detail: None, hint: None, sql: text.to_owned() })
    }))
}

fn outcome(running: Running) -> Result<Outcome> {
    running.join().map_err(|_| Failure::new("the thread panicked"))
}

fn await_waiting(node: &Node, event: &str, wanted: usize) -> Result<()> {
    let sql = format!("SELECT pid FROM pg_stat_activity WHERE wait_event = '{event}'");
    wait_for(&format!("{wanted} wait for {event}"), SOON, || {
        Ok((node.session()?.rows(&sql)?.len() == wanted).then_some(()))
    })
}

/// The rows that [`begin_all`] commits: 1, 3 (prepared early), 4, 5, 6 and 7.
const ROWS: &str = "6";

/// Commits that pass the fence and wait for a standby, of each kind.
fn begin_all(node: &Node) -> Result<Vec<(&'static str, Running)>> {
    let insert = |value: u32| format!("BEGIN; INSERT INTO t VALUES ({value})");
    let run = |sql: &'static str| move |session: &mut Session| session.run(sql);
    let running = vec![
        ("COMMIT", begin(node, &insert(1), run("COMMIT"))?),
        ("PREPARE", begin(node, &insert(2), run("PREPARE TRANSACTION 'late'"))?),
        ("COMMIT PREPARED", begin(node, "", run("COMMIT PREPARED 'early'"))?),
        (
            "an INSERT by the extended protocol",
            begin(node, "", |session| {
                session.prepared("INSERT INTO t VALUES ($1)", &[&4]).map(drop)
            })?,
        ),
        (
            "COMMIT by the extended protocol",
            begin(node, &insert(5), |session| session.prepared("COMMIT", &[]).map(drop))?,
        ),
        ("a pipeline", begin_pipeline(node)?),
    ];
    await_waiting(node, "SyncRep", running.len())?;
    Ok(running)
}

fn prepare_early(node: &Node, value: u32) -> Result<()> {
    let mut session = node.session()?;
    session.run(&format!("BEGIN; INSERT INTO t VALUES ({value})"))?;
    session.run("PREPARE TRANSACTION 'early'")?;
    Ok(())
}

#[test]
fn a_commit_that_ends_after_the_lease_is_not_confirmed() {
    with(formed("fence-late"), |cluster| {
        let node = cluster.node(1);
        prepare_early(node, 3)?;
        let receivers = wal_receivers(cluster)?;
        receivers.iter().for_each(|process| process.pause());
        let running = begin_all(node)?;
        let worker = node.worker().ok_or_else(|| Failure::new("no worker"))?;
        worker.pause();
        await_fenced(node)?;
        receivers.iter().for_each(|process| process.resume());
        let count = running.len();
        for (what, running) in running {
            let Err(error) = outcome(running)? else {
                return Err(Failure::new(format!("{what} was reported as done")));
            };
            equal(error.sqlstate.as_deref(), None, &format!("{what}: {error}"))?;
        }
        let said = "closed a client connection instead of confirming a commit";
        // A backend closes the connection before it writes this line to the log.
        wait_for("a line for each", SOON, || {
            Ok((node.log().matches(said).count() == count).then_some(()))
        })?;
        worker.resume();
        cluster.leader().map(|_| ())
    });
}

#[test]
fn a_commit_is_confirmed_if_the_lease_was_renewed_meanwhile() {
    with(formed("fence-long"), |cluster| {
        let node = cluster.node(1);
        prepare_early(node, 3)?;
        let receivers = wal_receivers(cluster)?;
        receivers.iter().for_each(|process| process.pause());
        let running = begin_all(node)?;
        // Longer than the lease with which the commits passed, 0.3 s.
        holds_for("the commits wait for a standby", Duration::from_secs(1), || {
            Ok(running.iter().all(|(_, running)| !running.is_finished()))
        })?;
        receivers.iter().for_each(|process| process.resume());
        for (what, running) in running {
            outcome(running)?.map_err(|error| Failure::new(format!("{what}: {error}")))?;
        }
        let rows = node.session()?.value("SELECT count(*) FROM t")?;
        equal(rows.as_deref(), Some(ROWS), "rows: one is prepared")
    });
}

#[test]
fn a_commit_that_ends_in_a_gap_of_the_lease_is_confirmed_after_it() {
    with(formed("fence-gap"), |cluster| {
        let node = cluster.node(1);
        prepare_early(node, 3)?;
        node.session()?.run("ALTER DATABASE postgres SET pgraft.fence_wait = '1min'")?;
        let receivers = wal_receivers(cluster)?;
        receivers.iter().for_each(|process| process.pause());
        let running = begin_all(node)?;
        let worker = node.worker().ok_or_else(|| Failure::new("no worker"))?;
        worker.pause();
        await_fenced(node)?;
        receivers.iter().for_each(|process| process.resume());
        await_waiting(node, "SyncRep", 0)?;
        let waits = running.iter().all(|(_, running)| !running.is_finished());
        worker.resume();
        for (what, running) in running {
            outcome(running)?.map_err(|error| Failure::new(format!("{what}: {error}")))?;
        }
        expect(waits, || "a commit was confirmed without a lease".to_owned())
    });
}

#[test]
fn a_commit_waits_until_the_lease_is_renewed() {
    with(formed("fence-back"), |cluster| {
        let node = cluster.node(1);
        let (leader, _) = cluster.leader()?;
        equal(leader, 1, "the leader")?;
        let worker = node.worker().ok_or_else(|| Failure::new("no worker"))?;
        worker.pause();
        await_fenced(node)?;
        let wait = "SET pgraft.fence_wait = '1min'";
        let running = begin(node, wait, |session| session.run("INSERT INTO t VALUES (1)"))?;
        await_waiting(node, "PgraftFence", 1)?;
        worker.resume();
        outcome(running)??;
        expect(cluster.leader()?.0 == 1, || "another node leads".to_owned())
    });
}
