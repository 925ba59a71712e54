//! The background worker: its end, restarts and faults do not affect the server, and its status in
//! shared memory expires.

use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Command;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pgraft_cluster::check::{
    SOON, await_value, await_voters, await_worker, equal, expect, next_leader_among, others,
};
use pgraft_cluster::{Cluster, Failure, Node, Options, Process, Result, Session, SqlError};
use pgraft_cluster::{Status, Stop, holds_for, wait_for, with};
use rustix::process::Signal;

/// An idle machine needs one second.
const GONE_AT_MOST: Duration = SOON;

fn is_gone(process: Process, node: &Node) -> bool {
    Process::in_folder(process.pid, &node.data()).is_none()
}

fn await_gone(process: Process, node: &Node) -> Result<()> {
    let what = format!("the worker of node {} is gone", node.id());
    // Its threads end, and its port is free, a moment after the process has no working directory.
    wait_for(&what, GONE_AT_MOST, || {
        let port = TcpListener::bind(("127.0.0.1", node.place.raft_port));
        let free = port.map_err(Failure::while_doing("take the port that the worker had"));
        Ok((is_gone(process, node) && free.map(|_| true)?).then_some(()))
    })
}

#[test]
fn the_worker_ends_with_the_postmaster() {
    with(Cluster::form("worker-gone", Options::default()), |cluster| {
        let (leader, _) = cluster.leader()?;
        // A leader and a follower.
        for id in [leader, others(leader)[0]] {
            let process = await_worker(cluster.node(id))?;
            cluster.node(id).begin_stop(Stop::Fast);
            await_gone(process, cluster.node(id))?;
            cluster.node_mut(id).await_stop()?;
            cluster.node_mut(id).start()?;
            cluster.leader()?;

            let process = await_worker(cluster.node(id))?;
            cluster.node_mut(id).kill();
            await_gone(process, cluster.node(id))?;
            cluster.node_mut(id).start()?;
            cluster.leader()?;
        }
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])
    });
}

#[test]
fn a_terminated_worker_restarts_without_a_restart_of_the_server() {
    with(Cluster::form("worker-term", Options::default()), |cluster| {
        let (leader, _) = cluster.leader()?;
        for id in [leader, others(leader)[0]] {
            let node = cluster.node(id);
            let mut session = node.session()?;
            let started = session.value("SELECT pg_postmaster_start_time()")?;
            let postmaster = node.postmaster();
            let own = session.value("SELECT pg_backend_pid()")?;
            session.run("SELECT pgraft_set_debug(true)")?;
            session.run("BEGIN READ ONLY; DECLARE c CURSOR FOR SELECT 1")?;

            let old = await_worker(node)?;
            old.signal(Signal::TERM);
            wait_for("the worker is gone", GONE_AT_MOST, || Ok(is_gone(old, node).then_some(())))?;
            wait_for("another worker", SOON, || {
                Ok(node.worker().filter(|new| *new != old).map(|_| ()))
            })?;
            cluster.leader()?;

            equal(session.value("FETCH c")?.as_deref(), Some("1"), "the open transaction")?;
            session.run("COMMIT")?;
            equal(session.value("SELECT pg_postmaster_start_time()")?, started, "start time")?;
            equal(session.value("SELECT pg_backend_pid()")?, own, "the connection")?;
            equal(node.postmaster(), postmaster, "the postmaster")?;
            equal(Status::of(node)?.get("debug"), "t", "debug over a restart of the worker")?;
            expect(!node.log().contains("terminating any other active"), || "crash".to_owned())?;
            // The log lines from before are still available.
            let before = "SELECT count(*) FROM pgraft_get_logs(10000) \
                          WHERE message LIKE 'initialized node%'";
            equal(session.value(before)?.as_deref(), Some("1"), "the ring's lines of before")?;
        }
        Ok(())
    });
}

/// Limits the memory of a process of `node` to what it has now.
fn allow_no_more_memory(process: Process, node: &Node) -> Result<()> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid))
        .map_err(Failure::while_doing("read the memory of a process"))?;
    let data = status.lines().find_map(|line| line.strip_prefix("VmData:"));
    let kib = data.and_then(|data| data.split_whitespace().next()?.parse::<u64>().ok());
    let limit = format!("--data={}", kib.expect("VmData in kB") * 1024);
    // This runs as the server's user, because root in a container may lack this right.
    let mut prlimit = node.command("/usr/bin/prlimit");
    let limited = prlimit.args(["--pid", &process.pid.to_string(), &limit]).status();
    let limited = limited.map_err(Failure::while_doing("limit memory"))?;
    expect(limited.success(), || format!("prlimit: {limited}"))
}

#[test]
fn after_a_failed_allocation_only_the_worker_restarts() {
    with(Cluster::form("worker-memory", Options::default()), |cluster| {
        let (leader, _) = cluster.leader()?;
        let node = cluster.node(leader);
        let mut session = node.session()?;
        session.run("BEGIN READ ONLY; DECLARE c CURSOR FOR SELECT 1")?;
        let (old, postmaster) = (await_worker(node)?, node.postmaster());
        allow_no_more_memory(old, node)?;
        let (mut client, mut key) = (node.session()?, 0);
        wait_for("the worker has used up its memory", SOON, || {
            key += 1;
            // The last call gets no answer.
            let _ = client.run(&format!("SELECT pgraft_kv_put('{key}', repeat('x', 8000))"));
            Ok(is_gone(old, node).then_some(()))
        })?;
        wait_for("another worker", SOON, || Ok(node.worker().map(|_| ())))?;
        cluster.leader()?;
        equal(session.value("FETCH c")?.as_deref(), Some("1"), "the open transaction")?;
        equal(node.postmaster(), postmaster, "the postmaster")?;
        let log = node.log();
        expect(!log.contains("terminating any other active"), || "a crash".to_owned())?;
        expect(log.contains("FATAL:  out of memory"), || "no reason in the log".to_owned())
    });
}

/// Threads that read the clock, and actions that make them read it in an idle cluster. The thread
/// that writes to a peer does not read the clock as long as the socket accepts all data.
const THREADS: [(&str, &str); 4] = [
    ("pgraft ticker", "SELECT 1"),
    ("pgraft raft", "SELECT pgraft_kv_put('key', 'value')"),
    ("pgraft in", "SELECT 1"),
    ("pgraft dial", "SELECT 1"),
];

#[test]
fn after_a_panic_in_a_thread_only_the_worker_restarts() {
    let prepared = || {
        let mut cluster = Cluster::prepare("worker-panic", Options::calm())?;
        cluster.prepare_panics()?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        Ok(cluster)
    };
    with(prepared(), |cluster| {
        for (thread, poke) in THREADS {
            let (leader, _) = cluster.leader()?;
            let node = cluster.node(leader);
            let mut session = node.session()?;
            session.run("BEGIN READ ONLY; DECLARE c CURSOR FOR SELECT 1")?;
            let (old, postmaster) = (await_worker(node)?, node.postmaster());
            node.set_panic(thread)?;
            // Calls during the worker's end may have an unknown outcome.
            let _ = node.session()?.rows(poke);
            if matches!(thread, "pgraft in" | "pgraft dial") {
                // The restarted worker connects to this one, and this one to it.
                await_worker(cluster.node(others(leader)[0]))?.signal(Signal::TERM);
            }
            wait_for(&format!("thread \"{thread}\" panics"), SOON, || {
                Ok(node.has_panicked().then_some(()))
            })?;
            wait_for("the worker is gone", GONE_AT_MOST, || Ok(is_gone(old, node).then_some(())))?;
            wait_for("another worker", SOON, || {
                Ok(node.worker().filter(|new| *new != old).map(|_| ()))
            })?;
            cluster.leader()?;

            equal(session.value("FETCH c")?.as_deref(), Some("1"), "the open transaction")?;
            session.run("COMMIT")?;
            equal(node.postmaster(), postmaster, "the postmaster")?;
            let log = node.log();
            let said = format!("thread \"{thread}");
            let line = log.lines().find(|line| line.contains(&said) && line.contains("panicked"));
            expect(line.is_some(), || format!("the log does not say that {thread} panicked"))?;
            expect(!log.contains("terminating any other active"), || "crash".to_owned())?;
        }
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])
    });
}

/// The number of requests that the worker has taken; 0 without a worker, or for a new one.
fn requests_taken(node: &Node) -> Result<u64> {
    let sql = "SELECT value::bigint FROM pgraft_get_metrics() \
               WHERE metric = 'pgraft_requests_total'";
    let value = node.session()?.value(sql)?.unwrap_or_default();
    value.parse().map_err(Failure::while_doing("read the number of requests"))
}

/// Adds node 5 in a thread.
fn begin_adding_node(node: &Node) -> JoinHandle<Result<std::result::Result<(), SqlError>>> {
    let port = node.place.pg_port;
    std::thread::spawn(move || {
        Ok(Session::connect(port)?.run("SELECT pgraft_add_node('127.0.0.1:1', 5)"))
    })
}

fn answer<T>(asking: JoinHandle<Result<T>>) -> Result<T> {
    asking.join().map_err(|_| Failure::new("the thread panicked"))?
}

#[test]
fn requests_in_progress_get_an_answer_when_the_worker_ends() {
    with(Cluster::form("worker-request", Options::default()), |cluster| {
        let (leader, _) = cluster.leader()?;
        let rest = others(leader);
        // Without its followers, the leader cannot commit the request.
        rest.iter().for_each(|id| cluster.node(*id).pause());
        let node = cluster.node(leader);
        let process = await_worker(node)?;
        let before = requests_taken(node)?;
        let asking = begin_adding_node(node);
        // The next worker carries out a request that this one has not taken yet.
        wait_for("the worker has taken the request", SOON, || {
            Ok((requests_taken(node)? > before).then_some(()))
        })?;
        process.signal(Signal::TERM);
        let error = answer(asking)?.err().ok_or_else(|| Failure::new("it was carried out"))?;
        equal(error.sqlstate.as_deref(), Some("40003"), &error.to_string())?;
        cluster.nodes().iter().for_each(Node::resume);
        cluster.leader()?;

        // Terminated backends and canceled statements free their slots. The test uses many more of
        // them than there are slots.
        rest.iter().for_each(|id| cluster.node(*id).pause());
        let mut session = node.session()?;
        session.run("SET statement_timeout = '20ms'")?;
        for _ in 0..100 {
            // Not node 5, which may be a member, because the outcome of its request is unknown.
            let error = session.error("SELECT pgraft_add_node('127.0.0.1:2', 6)")?;
            equal(error.sqlstate.as_deref(), Some("57014"), &error.to_string())?;
        }
        cluster.nodes().iter().for_each(Node::resume);
        cluster.leader().map(|_| ())
    });
}

#[test]
fn the_next_worker_executes_requests_that_were_not_started() {
    with(Cluster::form("worker-untaken", Options::default()), |cluster| {
        let node = cluster.node(cluster.leader()?.0);
        let process = await_worker(node)?;
        process.pause();
        let asking = begin_adding_node(node);
        wait_for("the request waits", SOON, || {
            let sql = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgraftCommand'";
            Ok((node.session()?.value(sql)?.as_deref() == Some("1")).then_some(()))
        })?;
        process.signal(Signal::TERM);
        process.resume();
        answer(asking)?.map_err(|error| Failure::new(error.to_string()))?;
        expect(is_gone(process, node), || "the same worker".to_owned())
    });
}

#[test]
fn repeated_reloads_have_no_effect() {
    with(Cluster::form("worker-hup", Options::calm()), |cluster| {
        let before = cluster.leader()?;
        let workers: Vec<Process> =
            cluster.nodes().iter().map(await_worker).collect::<Result<_>>()?;
        let until = Instant::now() + Duration::from_secs(2);
        let mut sent = 0;
        while Instant::now() < until {
            for (node, worker) in cluster.nodes().iter().zip(&workers) {
                worker.signal(Signal::HUP);
                if sent % 10 == 0 {
                    node.postmaster().into_iter().for_each(|p| p.signal(Signal::HUP));
                }
            }
            sent += 1;
            std::thread::sleep(Duration::from_millis(2));
        }
        println!("{sent} SIGHUPs to each worker");
        equal(cluster.leader()?, before, "leader and term")?;
        let still: Vec<Process> =
            cluster.nodes().iter().map(await_worker).collect::<Result<_>>()?;
        equal(still, workers, "the workers")
    });
}

/// The time since `node` received a message from `other`, in milliseconds.
fn silence_ms(session: &mut Session, other: u32) -> Result<f64> {
    let sql = format!(
        "SELECT extract(epoch FROM clock_timestamp() - last_contact) * 1000 \
         FROM pgraft_get_nodes() WHERE node_id = {other}"
    );
    let value = session.value(&sql)?;
    value
        .and_then(|ms| ms.parse().ok())
        .ok_or_else(|| Failure::new(format!("no last_contact of node {other}")))
}

#[test]
fn an_unresponsive_follower_delays_no_other_node() {
    with(Cluster::form("worker-still-follower", Options::calm()), |cluster| {
        let (leader, term) = cluster.leader()?;
        let rest = others(leader);
        let (still, other) = (rest[0], rest[1]);
        cluster.node(still).pause();
        let mut on_leader = cluster.node(leader).session()?;
        let mut on_other = cluster.node(other).session()?;
        // A change needs only two nodes.
        on_other.run("SELECT pgraft_add_node('127.0.0.1:1', 9)")?;
        on_other.run("SELECT pgraft_remove_node(9)")?;
        let mut longest = 0.0_f64;
        holds_for("the leader has its lease", Duration::from_secs(6), || {
            longest = longest.max(silence_ms(&mut on_leader, other)?);
            longest = longest.max(silence_ms(&mut on_other, leader)?);
            for session in [&mut on_leader, &mut on_other] {
                let sql = "SELECT pgraft_get_leader() || '/' || pgraft_get_term()";
                let seen = session.value(sql)?;
                equal(seen, Some(format!("{leader}/{term}")), "leader and term")?;
            }
            Ok(on_leader.is_true("SELECT pgraft_is_leader()")?)
        })?;
        // The lease needs a response every three seconds. The last contact is updated once a
        // second.
        println!("the longest silence between the other two was {longest:.0} ms");
        expect(longest < 5000.0, || format!("{longest} ms of silence between the other two"))?;
        wait_for("the leader reports the unresponsive node", SOON, || {
            let sql = format!("SELECT reachable FROM pgraft_get_nodes() WHERE node_id = {still}");
            Ok((on_leader.value(&sql)?.as_deref() == Some("f")).then_some(()))
        })?;
        cluster.node(still).resume();
        // The follower continues without an election.
        equal(cluster.leader()?, (leader, term), "leader and term after SIGCONT")?;
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])
    });
}

#[test]
fn an_unresponsive_leader_loses_its_lease() {
    with(Cluster::form("worker-still-leader", Options::default()), |cluster| {
        // Only the worker is stopped: SQL functions still read shared memory.
        let (leader, term) = cluster.leader()?;
        let node = cluster.node(leader);
        let process = await_worker(node)?;
        let mut session = node.session()?;
        expect(session.is_true("SELECT pgraft_is_leader()")?, || "it does not lead".to_owned())?;
        process.pause();
        // No lease lasts longer than the election timeout.
        std::thread::sleep(Duration::from_secs(1));
        expect(!session.is_true("SELECT pgraft_is_leader()")?, || "it still leads".to_owned())?;
        let (_, later) = next_leader_among(cluster, &others(leader), (leader, term))?;
        // The other nodes may elect a leader before the status page expires.
        let status = wait_for("the page is stale", SOON, || {
            let status = Status::of(node)?;
            Ok(status.get("last_error").contains("has not responded").then_some(status))
        })?;
        expect(status.get("has_quorum") == "f", || format!("{status:?}"))?;
        equal(session.value("SELECT pgraft_get_leader()")?.as_deref(), Some("0"), "leader")?;
        expect(!session.is_true("SELECT pgraft_is_healthy()")?, || "healthy".to_owned())?;
        process.resume();
        follows(cluster, leader, &mut session, later)?;

        // The whole server is stopped: afterwards it must not report to be the leader.
        let (leader, term) = cluster.leader()?;
        let mut session = cluster.node(leader).session()?;
        cluster.node(leader).pause();
        let (_, later) = next_leader_among(cluster, &others(leader), (leader, term))?;
        cluster.node(leader).resume();
        follows(cluster, leader, &mut session, later)
    });
}

/// Checks that the node does not report to be the leader after SIGCONT, and follows the new leader.
fn follows(cluster: &Cluster, id: u32, session: &mut Session, term: u64) -> Result<()> {
    let began = Instant::now();
    let mut followed = false;
    while began.elapsed() < Duration::from_secs(2) || !followed && began.elapsed() < SOON {
        let row = session.rows("SELECT pgraft_is_leader(), pgraft_get_term()")?.remove(0);
        let now: u64 = row[1].as_deref().and_then(|t| t.parse().ok()).unwrap_or(0);
        // Only an election of its own could make it lead again.
        let leads = row[0].as_deref() == Some("t") && now <= term;
        expect(!leads, || format!("node {id} reports to be the leader in term {now}"))?;
        followed |= Status::of(cluster.node(id))?.get("raft_role") == "follower";
        std::thread::sleep(Duration::from_millis(5));
    }
    expect(followed, || format!("node {id} does not follow:\n{}", cluster.table()))?;
    cluster.leader().map(|_| ())
}

/// Compiles the C reader.
fn compile_reader(cluster: &Cluster) -> Result<PathBuf> {
    let checkout = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..");
    let program = cluster.folder().join("read_page");
    let output = Command::new("cc")
        .args(["-std=c11", "-D_GNU_SOURCE", "-Wall", "-Wextra", "-Werror", "-O2", "-o"])
        .arg(&program)
        .arg("-I")
        .arg(checkout.join("include"))
        .arg(checkout.join("tests/c/read_page.c"))
        .output()
        .map_err(Failure::while_doing("run cc"))?;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    expect(output.status.success(), || format!("cc failed:\n{said}"))?;
    Ok(program)
}

/// Runs the C reader for a node. Returns the printed values with their names.
fn read_page(program: &PathBuf, node: &Node) -> Result<Vec<(String, String)>> {
    let output = Command::new(program)
        .arg(node.place.shmem_key.to_string())
        .output()
        .map_err(Failure::while_doing("run the C reader"))?;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    expect(output.status.success(), || format!("node {}: {said}", node.id()))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    Ok(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

#[test]
fn a_c_program_reads_the_same_state_as_sql() {
    with(Cluster::form("worker-c-reader", Options::default()), |cluster| {
        let program = compile_reader(cluster)?;
        let compare = |cluster: &Cluster| -> Result<()> {
            let (leader, term) = cluster.leader()?;
            for node in cluster.nodes() {
                let page = read_page(&program, node)?;
                let value = |name: &str| {
                    page.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value.as_str())
                };
                let leads = if node.id() == leader { "1" } else { "0" };
                equal(value("node_id"), node.id().to_string().as_str(), "node_id")?;
                equal(value("fresh"), "1", "fresh")?;
                equal(value("leader"), leader.to_string().as_str(), "leader")?;
                equal(value("term"), term.to_string().as_str(), "term")?;
                equal(value("is_leader"), leads, "is_leader")?;
                equal(value("members"), "3", "members")?;
            }
            Ok(())
        };
        // A new leader's lease begins after its first round of heartbeats.
        let same = |cluster: &Cluster| {
            wait_for("the pages show what SQL shows", SOON, || compare(cluster).map(Some))
        };
        same(cluster)?;
        let (leader, _) = cluster.leader()?;
        let next = others(leader)[0];
        cluster
            .node(leader)
            .session()?
            .run(&format!("SELECT pgraft_transfer_leadership({next})"))?;
        same(cluster)?;

        // The page of a stopped worker expires by the reader's clock.
        let process = await_worker(cluster.node(next))?;
        process.pause();
        wait_for("the page is stale and shows no leadership", SOON, || {
            let page = read_page(&program, cluster.node(next))?;
            let is = |name: &str| page.contains(&(name.to_owned(), "0".to_owned()));
            Ok((is("fresh") && is("is_leader")).then_some(()))
        })?;
        process.resume();
        cluster.leader()?;

        // After a proper shutdown, the segment does not exist or shows no leadership.
        cluster.node_mut(next).stop(Stop::Fast)?;
        match read_page(&program, cluster.node(next)) {
            Err(failure) => expect(failure.to_string().contains("find"), || failure.to_string())?,
            Ok(page) => expect(page.contains(&("is_leader".to_owned(), "0".to_owned())), || {
                format!("{page:?}")
            })?,
        }
        cluster.node_mut(next).start()?;
        same(cluster)
    });
}

#[test]
fn consensus_starts_when_its_directory_is_mounted_late() {
    let options = Options { nodes: 1, failover: true, ..Options::default() };
    with(Cluster::form("worker-mounted", options), |cluster| {
        cluster.await_primary(SOON)?;
        let node = cluster.node_mut(1);
        let disk = node.raft().with_extension("disk");
        node.stop(Stop::Fast)?;
        std::fs::rename(node.raft(), &disk).unwrap();
        node.start()?;
        await_value(node, "SELECT last_error ~ 'not mounted' FROM pgraft_status()", "t")?;
        expect(node.session()?.run("SELECT pgraft_start()").is_err(), || "it runs".into())?;
        std::fs::remove_dir_all(node.raft()).unwrap();
        std::fs::rename(disk, node.raft()).unwrap();
        cluster.await_primary(SOON).map(drop)
    });
}
