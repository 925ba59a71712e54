//! An administrator controls a cluster by `pgraftctl`. Meanwhile, no answer of any node contradicts
//! what clients of PostgreSQL see, or what the servers report about themselves.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{SOON, expect};
use pgraft_cluster::clock::now_ns;
use pgraft_cluster::ledger::Ack;
use pgraft_cluster::writer::{Kind, Pace, Writers};
use pgraft_cluster::{Cluster, Failure, Options, Ramd, Result, Session, wait_for, with};
use serde_json::Value;

const MS: u64 = 1_000_000;
/// The view of a node is at most this old: the interval of its probes, and that of Raft's reports.
const OLD_NS: u64 = 1500 * MS;
/// An answer is compared with commits until this time after it.
const LATER_NS: u64 = 300 * MS;
/// Clients that write without a pause commit more often. A switchover takes longer.
const PAUSE_NS: u64 = 20 * MS;

/// What a server reports about itself.
const STATE: &str = "SELECT CASE WHEN NOT pg_is_in_recovery() THEN 'primary' \
    WHEN EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming') THEN 'streaming' \
    ELSE 'standby' END";

/// The state of a server at a time.
struct Fact {
    node: u64,
    at_ns: u64,
    state: String,
}

/// An answer to the question which node accepts writes, and in which state the servers are.
struct Seen {
    by: String,
    asked_ns: u64,
    answered_ns: u64,
    writes_on: Option<u64>,
    states: Vec<(u64, &'static str)>,
    text: String,
}

/// The state that a member has according to ramd, in the words of [`Fact`]; `None` if ramd does not
/// know it, or if it changes.
fn state_of(member: &Value) -> Option<(u64, &'static str)> {
    let state = match (member["state"].as_str()?, member["role"].as_str()?) {
        ("stopped", _) => "down",
        ("streaming", _) => "streaming",
        ("running", "leader") => "primary",
        _ => return None,
    };
    Some((member["id"].as_u64()?, state))
}

impl Seen {
    fn new(by: &str, asked_ns: u64, cluster: &Value) -> Seen {
        let verdict = &cluster["verdict"];
        Seen {
            by: by.to_owned(),
            asked_ns,
            answered_ns: now_ns(),
            writes_on: verdict["node_id"].as_u64(),
            states: cluster["members"]
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(state_of)
                .collect(),
            text: verdict["text"].as_str().unwrap_or_default().to_owned(),
        }
    }

    /// The period in which the answer must have been true at some time.
    fn time(&self) -> (u64, u64) {
        (self.asked_ns.saturating_sub(OLD_NS), self.answered_ns + LATER_NS)
    }

    /// The states that a server did not have at any time.
    fn wrong_states(&self, facts: &[Fact]) -> Vec<(u64, &'static str)> {
        let (from, to) = self.time();
        let is_wrong = |(node, state): &(u64, &str)| {
            let mut near = facts
                .iter()
                .filter(|fact| fact.node == *node && (from..to).contains(&fact.at_ns))
                .peekable();
            near.peek().is_some() && near.all(|fact| fact.state != *state)
        };
        self.states.iter().copied().filter(is_wrong).collect()
    }

    /// Whether commits of clients prove that the answer was wrong all the time.
    fn is_wrong(&self, acks: &[Ack]) -> bool {
        let (from, to) = self.time();
        let near = acks.iter().filter(|ack| (from..to).contains(&ack.acked_ns));
        match self.writes_on {
            Some(node) => !near.into_iter().any(|ack| u64::from(ack.node) == node),
            None => {
                let mut times = vec![from];
                times.extend(near.map(|ack| ack.acked_ns));
                times.push(to);
                times.windows(2).all(|pair| pair[1] - pair[0] < PAUSE_NS)
            }
        }
    }
}

/// Asks ten times a second.
fn repeat<T>(over: &AtomicBool, mut ask: impl FnMut() -> Option<T>) -> Vec<T> {
    let mut seen = Vec::new();
    while !over.load(Ordering::Relaxed) {
        seen.extend(ask());
        std::thread::sleep(Duration::from_millis(100));
    }
    seen
}

fn says(cluster: &Cluster, node: u32, part: &str) -> Result<()> {
    cluster.node(node).await_output(&["status"], part)
}

fn begins(what: &str) {
    println!("-- {what}, at {} ms", now_ns() / MS);
}

/// Everything that an administrator does in a year.
fn trial(cluster: &mut Cluster, ramd: &mut Ramd) -> Result<()> {
    cluster.node(2).await_healthy_cluster()?;
    begins("the primary's node is killed");
    cluster.kill_node(ramd);
    let second = cluster.primary_after(1)?;
    *ramd = cluster.node(1).start_ramd()?;
    let third = if second == 2 { 3 } else { 2 };
    cluster.node(1).await_healthy_cluster()?;

    begins("a standby is stopped: its own node shows the cluster, too");
    cluster.node(second).change(&["stop", "node1", "--yes"])?;
    says(cluster, 1, &format!("Writes OK on node{second}"))?;
    says(cluster, 1, "node1 is stopped")?;
    cluster.node(1).change(&["start", "node1"])?;
    cluster.node(1).await_healthy_cluster()?;

    begins("a server that went down during a pause is started after it");
    cluster.node(1).change(&["pause"])?;
    cluster.node_mut(third).kill_all();
    says(cluster, third, &format!("node{third} is stopped"))?;
    cluster.node(third).change(&["resume"])?;
    cluster.node(third).await_healthy_cluster()?;

    begins("the primary moves");
    cluster.node(third).change(&["switchover", "--to", "node1", "--yes"])?;
    cluster.node(1).await_healthy_cluster()?;

    begins("a standby gets a new copy, and all servers are restarted");
    cluster.node(1).change(&["reinit", "node3", "--yes"])?;
    cluster.node(3).await_healthy_cluster()?;
    cluster.node(2).change(&["restart", "--all", "--yes"])?;
    cluster.node(2).await_healthy_cluster()?;

    begins("a node leaves and returns");
    let primary = cluster.await_primary(SOON)?;
    let leaving = if primary == 3 { 2 } else { 3 };
    let name = format!("node{leaving}");
    cluster.node(primary).change(&["remove", &name, "--yes"])?;
    says(cluster, leaving, "was removed from the cluster")?;
    let address = format!("127.0.0.1:{}", cluster.node(leaving).place.raft_port);
    cluster.node(primary).change(&["join", &leaving.to_string(), &address])?;
    cluster.node(leaving).await_healthy_cluster()?;
    says(cluster, primary, &name)?;

    let history = cluster.node(1).change(&["history", "-n", "200"])?;
    for part in ["replaced node1, whose server had crashed", "as requested"] {
        expect(history.contains(part), || format!("\"{part}\" is not in the history"))?;
    }
    Ok(())
}

#[test]
fn no_answer_of_any_node_contradicts_what_clients_see() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table("operator", options), |cluster| {
        let mut ramds = cluster.start_ramds("")?;
        let writers = Writers::start(cluster, cluster.node(1), &[Kind::Insert], Pace::default())?;
        writers.ledger().await_commit(1, SOON)?;
        let over = AtomicBool::new(false);
        let urls: Vec<String> = cluster.nodes().iter().map(|node| node.api_url()).collect();
        let program = cluster.install().program("pgraftctl");
        let ports: Vec<u16> = cluster.nodes().iter().map(|node| node.place.pg_port).collect();
        let mut took = Duration::ZERO;
        let (seen, facts): (Vec<Seen>, Vec<Fact>) = std::thread::scope(|scope| {
            let mut asking = Vec::new();
            let mut observing = Vec::new();
            for (port, node) in ports.into_iter().zip(1..) {
                let (over, mut session) = (&over, None);
                observing.push(scope.spawn(move || {
                    repeat(over, || {
                        let open = session.take().or_else(|| Session::connect(port).ok());
                        let state = open.and_then(|mut open: Session| {
                            let state = open.value(STATE).ok()??;
                            session = Some(open);
                            Some(state)
                        });
                        let state = state.unwrap_or_else(|| "down".to_owned());
                        Some(Fact { node, at_ns: now_ns(), state })
                    })
                }));
            }
            for url in &urls {
                let over = &over;
                asking.push(scope.spawn(move || {
                    let api = Api::at(url, Duration::from_secs(5));
                    repeat(over, || {
                        let asked_ns = now_ns();
                        Some(Seen::new(url, asked_ns, &api.get("/cluster").ok()?.body))
                    })
                }));
            }
            asking.push(scope.spawn(|| {
                repeat(&over, || {
                    let asked_ns = now_ns();
                    let mut command = Command::new(&program);
                    command.args(["status", "--json"]).env("PGRAFT_URL", urls.join(","));
                    let output = command.output().ok()?;
                    let cluster = serde_json::from_slice(&output.stdout).ok()?;
                    Some(Seen::new("pgraftctl", asked_ns, &cluster))
                })
            }));
            let began = Instant::now();
            let done = trial(cluster, &mut ramds[0]);
            took = began.elapsed();
            over.store(true, Ordering::Relaxed);
            let seen = asking.into_iter().flat_map(|thread| thread.join().unwrap_or_default());
            let facts = observing.into_iter().flat_map(|thread| thread.join().unwrap_or_default());
            done.map(|()| (seen.collect(), facts.collect()))
        })?;
        let end_ns = now_ns() + LATER_NS;
        wait_for("clients commit after the last answers", SOON, || {
            Ok(writers.ledger().acks().last().filter(|ack| ack.acked_ns > end_ns).map(drop))
        })?;
        let acks = writers.stop()?.acks();
        let wrong: Vec<&Seen> = seen.iter().filter(|seen| seen.is_wrong(&acks)).collect();
        println!("{} answers, {} commits", seen.len(), acks.len());
        // Three nodes and pgraftctl are asked ten times a second, and some nodes are down.
        let least = took.as_secs_f64() * 40.0 / 3.0;
        expect(seen.len() as f64 > least, || format!("{} answers in {took:?}", seen.len()))?;
        let line = |seen: &Seen| {
            let wrong = seen.wrong_states(&facts);
            let at_ms = seen.asked_ns / MS;
            (!wrong.is_empty()).then(|| format!("{} said at {at_ms} ms: {wrong:?}\n", seen.by))
        };
        let wrong_states: Vec<String> = seen.iter().filter_map(line).collect();
        expect(wrong_states.is_empty(), || {
            format!("{} wrong states:\n{}", wrong_states.len(), wrong_states.concat())
        })?;
        expect(wrong.is_empty(), || {
            let line = |seen: &&Seen| {
                format!("{} said at {} ms: {}\n", seen.by, seen.asked_ns / MS, seen.text)
            };
            format!(
                "{} wrong answers:\n{}",
                wrong.len(),
                wrong.iter().map(line).collect::<String>()
            )
        })
    });
}

#[test]
fn a_second_server_with_the_same_shared_memory_key_is_found() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("operator-key", options), |cluster| {
        cluster.await_primary(SOON)?;
        let (first, second) = (cluster.node(1), cluster.node(2));
        second.configure_ramd("")?;
        let validate = || second.run_ramd(&["--validate"]);
        expect(validate()?.status.success(), || "the keys are different".to_owned())?;
        let conf =
            std::fs::read_to_string(second.conf_file()).map_err(Failure::while_doing("read"))?;
        let key = |node: &pgraft_cluster::Node| node.place.shmem_key.to_string();
        second.write_pgraft_conf(&conf.replace(&key(second), &key(first)))?;
        let output = validate()?;
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        expect(!output.status.success() && text.contains("postgresql_shmem_key"), || text.clone())
    });
}
