//! Sends SIGKILL to workers, backends and postmasters, many times in random order, while the
//! membership changes. No confirmed change is lost, and no term has two leaders.

use crate::logs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use pgraft_cluster::check::{SOON, await_voters, equal, expect, members};
use pgraft_cluster::random::{Random, seed};
use pgraft_cluster::{Cluster, Failure, Node, Options, Process, Result, Session, Stop};
use pgraft_cluster::{repetitions, wait_for, with};

/// The load adds nodes that do not exist. Their ids and ports start here, above the range from
/// which Linux takes ports for outgoing connections.
const FIRST_GUEST: u32 = 61_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Victim {
    Postmaster,
    Worker,
    Backend,
}

/// The changes that were confirmed to the load.
#[derive(Default)]
struct Confirmed {
    added: BTreeSet<u32>,
    removed: BTreeSet<u32>,
    updates: u64,
    failures: u64,
}

#[test]
fn crashes_lose_no_change_and_no_term_has_two_leaders() {
    static DONE: AtomicBool = AtomicBool::new(false);
    with(Cluster::form("kills", Options::default()), |cluster| {
        let mut random = Random::new(seed());
        cluster
            .node(1)
            .session()?
            .run("CREATE TABLE load (n bigint); INSERT INTO load VALUES (0)")?;
        let ports: Vec<u16> = cluster.nodes().iter().map(|node| node.place.pg_port).collect();
        let load = {
            let ports = ports.clone();
            std::thread::spawn(move || load(&ports, &DONE))
        };
        let watch = std::thread::spawn(move || watch(&ports, &DONE));

        let killed = kill_all(cluster, &mut random);
        DONE.store(true, Ordering::Relaxed);
        let confirmed = join(load)?;
        let mut leaders = join(watch)?;
        let killed = killed?;
        println!(
            "confirmed: {} nodes added, {} removed, {} updates; {} attempts failed",
            confirmed.added.len(),
            confirmed.removed.len(),
            confirmed.updates,
            confirmed.failures,
        );
        let is_enough = confirmed.removed.len() >= repetitions(3, 10);
        expect(is_enough, || "too few changes were confirmed".to_owned())?;

        let commit = wait_until_idle(cluster)?;
        let sql = "SELECT n FROM load";
        let updates: u64 =
            cluster.node(1).session()?.value(sql)?.and_then(|n| n.parse().ok()).unwrap_or(0);
        expect(updates >= confirmed.updates, || format!("{updates} updates are left"))?;
        cluster.stop_all(Stop::Fast)?;
        compare_logs(cluster, commit, &confirmed)?;
        for node in cluster.nodes() {
            for term in terms_led(&node.log()) {
                leaders.entry(term).or_default().insert(node.id());
            }
            no_other_restart(node, &killed)?;
        }
        println!("{} terms had a leader", leaders.len());
        let twice: Vec<_> = leaders.iter().filter(|(_, nodes)| nodes.len() > 1).collect();
        expect(twice.is_empty(), || format!("terms with two leaders: {twice:?}"))
    });
}

fn join<T>(thread: JoinHandle<T>) -> Result<T> {
    thread.join().map_err(|_| Failure::new("a thread of the test panicked"))
}

/// Executes all kills. Returns the kind of each process with its node.
fn kill_all(cluster: &mut Cluster, random: &mut Random) -> Result<Vec<(u32, Victim)>> {
    let kinds = [Victim::Postmaster, Victim::Worker, Victim::Backend];
    let mut order: Vec<Victim> = kinds.repeat(repetitions(7, 20));
    random.shuffle(&mut order);
    let mut killed = Vec::new();
    for victim in order {
        let id = 1 + random.below(3) as u32;
        match victim {
            Victim::Postmaster => {
                cluster.node_mut(id).kill();
                std::thread::sleep(Duration::from_millis(random.below(600)));
                cluster.node_mut(id).start()?;
            }
            Victim::Worker => {
                let node = cluster.node(id);
                let what = format!("node {id} has a worker");
                wait_for(&what, SOON, || Ok(node.worker()))?.kill();
                await_back(node)?;
            }
            Victim::Backend => kill_backend(cluster.node(id))?,
        }
        killed.push((id, victim));
        // The next kill may take place before the cluster has a leader again.
        std::thread::sleep(Duration::from_millis(random.below(400)));
        if random.below(4) == 0 {
            cluster.leader_within(SOON)?;
        }
    }
    Ok(killed)
}

/// Kills a client backend: one of the load, or that of the connection which this function opens.
fn kill_backend(node: &Node) -> Result<()> {
    let own = wait_for("a connection", SOON, || node.session().map(Some))?;
    let backends: Vec<Process> =
        node.processes().into_iter().filter(|p| p.title().contains(" 127.0.0.1(")).collect();
    let first = backends.first().ok_or_else(|| Failure::new("no backend was found"))?;
    first.kill();
    drop(own);
    await_back(node)
}

/// Waits until PostgreSQL has restarted all processes, which it does after a child was killed.
fn await_back(node: &Node) -> Result<()> {
    std::thread::sleep(Duration::from_millis(30)); // the postmaster needs time to notice the kill
    wait_for(&format!("node {} accepts connections again", node.id()), SOON, || {
        Ok(node.session()?.is_true("SELECT true")?.then_some(()))
    })
}

/// Adds and removes nonexistent nodes, each once, by requests to one server after another.
fn load(ports: &[u16], done: &AtomicBool) -> Confirmed {
    let mut confirmed = Confirmed::default();
    let mut asked = 0;
    for guest in FIRST_GUEST.. {
        // A request with an unknown outcome is repeated until the outcome is known. Adding a node
        // twice has the same effect as adding it once.
        let add = format!("SELECT pgraft_add_node('127.0.0.1:{guest}', {guest})");
        let remove = format!("SELECT pgraft_remove_node({guest})");
        for (sql, added) in [(&add, true), (&remove, false)] {
            loop {
                if done.load(Ordering::Relaxed) {
                    return confirmed;
                }
                asked += 1;
                let port = ports[asked % ports.len()];
                match change(port, sql) {
                    Ok(_) if added => confirmed.added.insert(guest),
                    // False: an earlier attempt has removed the node.
                    Ok(_) => confirmed.removed.insert(guest),
                    Err(_) => {
                        confirmed.failures += 1;
                        std::thread::sleep(Duration::from_millis(50));
                        continue;
                    }
                };
                break;
            }
        }
        let update =
            || Session::connect(ports[0])?.run("UPDATE load SET n = n + 1").map_err(Failure::from);
        match update() {
            Ok(()) => confirmed.updates += 1,
            Err(_) => confirmed.failures += 1,
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    confirmed
}

fn change(port: u16, sql: &str) -> Result<bool> {
    let mut session = Session::connect(port)?;
    session.run("SET pgraft.command_timeout = '3s'")?;
    Ok(session.is_true(sql)?)
}

/// Records the nodes that report to be the leader, by term.
fn watch(ports: &[u16], done: &AtomicBool) -> BTreeMap<u64, BTreeSet<u32>> {
    let mut leaders: BTreeMap<u64, BTreeSet<u32>> = BTreeMap::new();
    let mut sessions: Vec<Option<Session>> = ports.iter().map(|_| None).collect();
    while !done.load(Ordering::Relaxed) {
        for (session, port) in sessions.iter_mut().zip(ports) {
            if session.is_none() {
                *session = Session::connect(*port).ok();
            }
            let Some(open) = session else { continue };
            let sql =
                "SELECT node_id, current_term FROM pgraft_status() WHERE raft_role = 'leader'";
            match open.rows(sql) {
                Ok(rows) => {
                    for row in rows {
                        let number = |i: usize| row[i].as_deref().and_then(|n| n.parse().ok());
                        if let (Some(node), Some(term)) = (number(0), number(1)) {
                            leaders.entry(term).or_default().insert(node as u32);
                        }
                    }
                }
                Err(_) => *session = None, // killed: connect again
            }
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    leaders
}

/// Removes the remaining nodes of the load, and waits until all members are healthy and have
/// applied the same entries. Returns the last index.
fn wait_until_idle(cluster: &Cluster) -> Result<u64> {
    cluster.leader_within(SOON)?;
    for guest in members(cluster.leader_node()?, false)?.into_iter().filter(|id| *id > 3) {
        cluster.node(1).session()?.run(&format!("SELECT pgraft_remove_node({guest})"))?;
    }
    await_voters(cluster, &[1, 2, 3], &[1, 2, 3])?;
    logs::await_rest(cluster, SOON)
}

/// Checks that the nodes have the same committed entries, which contain every confirmed change.
fn compare_logs(cluster: &Cluster, commit: u64, confirmed: &Confirmed) -> Result<()> {
    let changes = logs::agreed_changes(cluster, commit)?;
    let lost: Vec<_> = confirmed.added.difference(&changes.added).collect();
    expect(lost.is_empty(), || format!("confirmed and lost: the addition of {lost:?}"))?;
    let lost: Vec<_> = confirmed.removed.difference(&changes.removed).collect();
    expect(lost.is_empty(), || format!("confirmed and lost: the removal of {lost:?}"))
}

/// The terms in which a node was the leader, according to its log.
fn terms_led(log: &str) -> Vec<u64> {
    let says = "this node is the leader in term ";
    log.lines().filter_map(|line| line.split_once(says)?.1.trim().parse().ok()).collect()
}

/// Checks that PostgreSQL restarted only because of the kills.
fn no_other_restart(node: &Node, killed: &[(u32, Victim)]) -> Result<()> {
    let log = node.log();
    let own = |victim: Victim| killed.iter().filter(|kill| **kill == (node.id(), victim)).count();
    let children = own(Victim::Worker) + own(Victim::Backend);
    let restarts = log.matches("terminating any other active server processes").count();
    println!(
        "node {}: {children} children and {} postmasters killed, {restarts} crash restarts",
        node.id(),
        own(Victim::Postmaster),
    );
    expect(restarts <= children, || {
        format!("node {} restarted {restarts} times after {children} kills", node.id())
    })?;
    let mut ends = log.lines().filter(|line| line.contains("was terminated by signal"));
    let other = ends.find(|line| !line.contains("signal 9"));
    expect(other.is_none(), || format!("node {}: {other:?}", node.id()))?;
    let bad = log.lines().find(|line| line.contains("panicked") || line.contains("PANIC"));
    expect(bad.is_none(), || format!("node {}: {bad:?}", node.id()))?;
    let bad = log.lines().find(|line| line.contains("lost data") || line.contains("damaged"));
    expect(bad.is_none(), || format!("node {}: {bad:?}", node.id()))?;
    // A node is elected at most once in a term, because a restarted node needs a new term.
    let led = terms_led(&log);
    let once: BTreeSet<u64> = led.iter().copied().collect();
    equal(once.len(), led.len(), "the terms that a node led, each once")
}
