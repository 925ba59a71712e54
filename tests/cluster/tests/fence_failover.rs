//! The fence during failovers: commits that start before and end after one, and servers without
//! free connections.

use std::thread::JoinHandle;

use pgraft_cluster::check::{REPAIRED, SOON, equal, expect, is_error};
use pgraft_cluster::{Cluster, Failure, Node, Options, Process, Result, Session, SqlError};
use pgraft_cluster::{WalFault, wait_for, with};
use rustix::process::Signal;

type Running = JoinHandle<std::result::Result<(), SqlError>>;

/// Commits of each kind, with the statements before them in the session.
const COMMITS: [(&str, &str); 7] = [
    ("", "INSERT INTO t VALUES (11)"),
    ("BEGIN READ WRITE; INSERT INTO t VALUES (12)", "COMMIT"),
    ("BEGIN; INSERT INTO t VALUES (13)", "PREPARE TRANSACTION 'late'"),
    ("", "COMMIT PREPARED 'early'"),
    ("", "COPY t FROM PROGRAM 'echo 15'"),
    ("", "CREATE TABLE late AS SELECT 16 AS a"),
    ("", "DO 'BEGIN INSERT INTO t VALUES (17); COMMIT; END'"),
];

/// Starts all commits, and waits until each has passed the fence and waits for its WAL.
fn begin_all(node: &Node) -> Result<Vec<(&'static str, Running)>> {
    let mut sessions = Vec::new();
    for (before, commit) in COMMITS {
        let mut session = node.session()?;
        session.run(before)?;
        sessions.push((commit, session));
    }
    let mut watcher = node.session()?;
    node.set_wal_fault(Some(WalFault::Hangs))?;
    let run = |(commit, mut session): (&'static str, Session)| {
        (commit, std::thread::spawn(move || session.run(commit)))
    };
    let running = sessions.into_iter().map(run).collect();
    let under_way = "SELECT value >= 7 FROM pgraft_get_metrics() \
                     WHERE metric = 'pgraft_commits_in_progress'";
    wait_for("all commits have passed the fence", SOON, || {
        Ok(watcher.is_true(under_way)?.then_some(()))
    })?;
    Ok(running)
}

/// Servers whose WAL disks can hang.
fn prepare(name: &str, options: Options) -> Result<Cluster> {
    let postgresql = "max_prepared_transactions = 10\n".to_owned();
    let options = Options { failover: true, postgresql, ..options };
    let mut cluster = Cluster::prepare(name, options)?;
    cluster.prepare_disk_faults()?;
    Ok(cluster)
}

/// Forms the cluster, creates the objects for [`COMMITS`], and returns the primary.
fn form(cluster: &mut Cluster) -> Result<u32> {
    cluster.start_all()?;
    cluster.init_and_start()?;
    let primary = cluster.settled_primary(SOON)?;
    let mut session = cluster.node(primary).session()?;
    session.run("CREATE TABLE t (a int)")?;
    session.run("BEGIN; INSERT INTO t VALUES (14)")?;
    session.run("PREPARE TRANSACTION 'early'")?;
    cluster.await_streaming(primary, REPAIRED)?;
    Ok(primary)
}

/// Checks that each client lost its connection.
fn none_is_reported(running: Vec<(&'static str, Running)>) -> Result<()> {
    for (commit, running) in running {
        let told = running.join().map_err(|_| Failure::new("a client's thread panicked"))?;
        let Err(error) = told else {
            return Err(Failure::new(format!("{commit} was reported as done")));
        };
        equal(error.sqlstate.as_deref(), None, &format!("{commit}: {error}"))?;
    }
    Ok(())
}

#[test]
fn a_backend_stopped_during_a_commit_does_not_confirm_it_after_a_failover() {
    let pgraft = "drain_timeout_ms = 0".to_owned();
    let options = Options { network: true, pgraft, ..Options::default() };
    with(prepare("fence-stopped", options), |cluster| {
        let old = form(cluster)?;
        let mut open = cluster.node(old).session()?;
        open.run("BEGIN READ WRITE; INSERT INTO t VALUES (18); SAVEPOINT a")?;

        let running = begin_all(cluster.node(old))?;
        let stopped = cluster.node(old).backends_of(&cluster.observer());
        expect(stopped.len() >= COMMITS.len(), || format!("only {} backends", stopped.len()))?;
        stopped.iter().for_each(|backend| backend.pause());
        cluster.isolate(old)?;
        let new = cluster.primary_after(old)?;
        cluster.node(new).session()?.run("INSERT INTO t VALUES (1)")?;
        // The commits continue, and the disk writes their WAL.
        cluster.node(old).clear_disk_fault()?;
        stopped.iter().for_each(|backend| backend.resume());
        none_is_reported(running)?;
        let said = "closed a client connection instead of confirming a commit";
        // A backend disconnects its client first.
        wait_for("each backend has logged it", SOON, || {
            Ok((cluster.node(old).log().matches(said).count() == COMMITS.len()).then_some(()))
        })?;
        let rows = "SELECT string_agg(a::text, ' ' ORDER BY a) FROM t";
        let committed = cluster.node(old).session()?.value(rows)?;
        equal(committed.as_deref(), Some("11 12 14 15 17"), "rows on the old primary")?;

        // An open transaction that only reads.
        cluster.heal()?;
        let knows = format!("SELECT primary_id = {new} FROM pgraft_status()");
        wait_for("new primary known", SOON, || Ok(open.is_true(&knows)?.then_some(())))?;
        let message = format!("cannot commit because node {new} is the primary");
        is_error(&open.error("COMMIT")?, "25006", &[&message])?;
        equal(open.value(rows)?.as_deref(), Some("11 12 14 15 17"), "visible rows")?;
        cluster.rejoin(old, new)?;
        cluster.await_streaming(new, REPAIRED)?;
        for id in [old, new] {
            let mut session = cluster.node(id).session()?;
            equal(session.value(rows)?.as_deref(), Some("1"), "rows in the cluster")?;
        }
        let prepared = "SELECT string_agg(gid, ' ') FROM pg_prepared_xacts";
        let prepared = cluster.node(new).session()?.value(prepared)?;
        equal(prepared.as_deref(), Some("early"), "prepared transactions")
    });
}

/// Gives the primary a lease of at least 10 s.
fn prolong_lease(cluster: &Cluster, primary: u32) -> Result<()> {
    for node in cluster.nodes() {
        let conf = std::fs::read_to_string(node.conf_file())
            .map_err(Failure::while_doing("read pgraft.conf"))?;
        let timeouts = "raft_heartbeat_interval_ms = 6000\nraft_election_timeout_ms = 30000\n";
        node.write_pgraft_conf(&format!("{conf}{timeouts}"))?;
        node.session()?.run("SELECT pg_reload_conf()")?;
    }
    let sql = "SELECT value > 10 FROM pgraft_get_metrics() WHERE metric = 'pgraft_lease_seconds'";
    wait_for("a long lease", SOON, || {
        Ok(cluster.node(primary).session()?.is_true(sql)?.then_some(()))
    })
}

#[test]
fn a_commit_that_ends_after_a_failover_is_not_confirmed() {
    with(prepare("fence-handover", Options::default()), |cluster| {
        let old = form(cluster)?;
        prolong_lease(cluster, old)?;
        let node = cluster.node(old);
        let running = begin_all(node)?;
        let postmaster = node.postmaster().ok_or_else(|| Failure::new("no postmaster"))?;
        // A smart shutdown, which ends no backends.
        postmaster.signal(Signal::TERM);
        wait_for("a shutdown", SOON, || Ok(node.is_stopping().then_some(())))?;
        // The worker transfers leadership, and with it the lease. Another server is promoted,
        // because this one does not respond any more.
        postmaster.pause();
        await_worker(node, None)?.signal(Signal::TERM);
        let new = cluster.primary_after_within(old, SOON)?;
        cluster.node(new).session()?.run("INSERT INTO t VALUES (1)")?;
        node.clear_disk_fault()?;
        none_is_reported(running)
    });
}

/// Uses all connections of the server.
fn use_up(node: &Node) -> Result<Vec<Session>> {
    let mut taken = Vec::new();
    loop {
        match node.session() {
            Ok(session) => taken.push(session),
            Err(failure) => {
                let text = failure.to_string();
                expect(text.contains("too many clients"), || text.clone())?;
                return Ok(taken);
            }
        }
    }
}

fn await_writes(session: &mut Session, what: &str) -> Result<()> {
    wait_for(&format!("commits {what}"), SOON, || {
        Ok(session.run("INSERT INTO t VALUES (1)").ok().map(drop))
    })
}

fn await_worker(node: &Node, other: Option<Process>) -> Result<Process> {
    wait_for("a worker", SOON, || Ok(node.worker().filter(|worker| Some(*worker) != other)))
}

#[test]
fn the_fence_and_a_failover_work_without_free_connections() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("fence-connections", options), |cluster| {
        let old = cluster.settled_primary(SOON)?;
        cluster.node(old).session()?.run("CREATE TABLE t (a int)")?;
        cluster.await_streaming(old, REPAIRED)?;
        let mut taken = Vec::new();
        for node in cluster.nodes() {
            let sessions = use_up(node)?;
            expect(sessions.len() > 50, || format!("{} connections", sessions.len()))?;
            taken.push((node.id(), sessions));
        }
        let mut first = |id: u32| {
            let at = taken.iter().position(|(node, _)| *node == id).expect("a node");
            taken[at].1.pop().expect("a session")
        };
        let mut sessions: Vec<(u32, Session)> = [1, 2, 3].map(|id| (id, first(id))).into();
        let of_old = &mut sessions[old as usize - 1].1;

        // A stopped worker, and a new one.
        let worker = await_worker(cluster.node(old), None)?;
        worker.pause();
        wait_for("the lease has ended", SOON, || {
            Ok(of_old.is_true("SELECT fenced FROM pgraft_status()")?.then_some(()))
        })?;
        of_old.run("SET pgraft.fence_wait = 0")?;
        is_error(&of_old.error("INSERT INTO t VALUES (1)")?, "25006", &["cannot commit"])?;
        worker.resume();
        await_writes(of_old, "after the worker continues")?;
        worker.signal(Signal::TERM);
        await_worker(cluster.node(old), Some(worker))?;
        await_writes(of_old, "with another worker")?;
        equal(cluster.last_named()?.node, old, "the primary")?;

        cluster.node_mut(old).kill_all();
        let new = wait_for("another server accepts writes", SOON, || {
            for (id, session) in &mut sessions {
                if *id != old && session.run("INSERT INTO t VALUES (2)").is_ok() {
                    return Ok(Some(*id));
                }
            }
            Ok(None)
        })?;
        let third = 6 - old - new;
        let follows = format!(
            "SELECT EXISTS (SELECT FROM pg_stat_replication
                            WHERE application_name = 'pgraft_{third}' AND state = 'streaming')"
        );
        let of_new = &mut sessions[new as usize - 1].1;
        wait_for("the third server follows", SOON, || Ok(of_new.is_true(&follows)?.then_some(())))?;
        // There still is no free connection.
        let Err(failure) = cluster.node(new).session() else {
            return Err(Failure::new("there was a connection left"));
        };
        let text = failure.to_string();
        expect(text.contains("too many clients"), || text)
    });
}
