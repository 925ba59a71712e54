//! Measures pgraft and Patroni in the same way: the same servers, clients and kills, and the time
//! from a kill to the next commit on any server. docs/performance.md describes the method.

use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use pgraft_cluster::check::await_version;
use pgraft_cluster::clock::{ms_between, now_ns};
use pgraft_cluster::writer::{Kind, Writers};
use pgraft_cluster::{Cluster, Failure, Node, Options, Process, Ramd, Result, wait_for};

use crate::moves::{self, PACE, SETTLE};
use crate::patroni::{self, Patroni};
use crate::primary::COUNT_ASKED;
use crate::report::Row;
use crate::samples::Samples;
use crate::setup;

/// The number of repetitions, unless `moves=N` is given. Patroni needs half a minute for each.
const COUNT: u32 = 5;
const READY_AT_MOST: Duration = Duration::from_secs(90);
/// The interval at which ramd checks its server.
const RAMD_PERIOD: Duration = Duration::from_secs(1);
/// The settings of ramd.conf for which the tests do not use the defaults.
const TEST_SETTINGS: [&str; 3] = ["monitor_interval", "retry_interval", "ramd_log_level"];

/// The programs that run beside the servers of a cluster.
pub trait Daemons {
    /// Sends SIGKILL to those of one node.
    fn kill(&mut self, node: &Node);
    /// Starts them again. They start the server.
    fn start(&mut self, node: &Node) -> Result<()>;
    /// Moves the primary, and waits for the end of that.
    fn switch_over(&self, from: &Node, to: u32) -> Result<()>;
}

impl Daemons for Vec<Ramd> {
    fn switch_over(&self, from: &Node, to: u32) -> Result<()> {
        from.change(&["switchover", "--to", &to.to_string(), "--yes"]).map(drop)
    }

    fn kill(&mut self, node: &Node) {
        self[node.id() as usize - 1].kill();
    }

    fn start(&mut self, node: &Node) -> Result<()> {
        self[node.id() as usize - 1] = node.start_ramd()?;
        Ok(())
    }
}

/// What is killed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Victim {
    Postmaster,
    /// All processes of the server, and its daemons.
    Node,
}

pub fn measure() -> Result<Vec<Row>> {
    let programs = patroni::fetch()?;
    let mut rows = moves::form("outages", "", false)?.run(|cluster| {
        let mut ramds = start_ramds(cluster)?;
        measure_on(cluster, &mut ramds, "pgraft, default settings", RAMD_PERIOD)
    })?;
    for settings in [patroni::FASTEST, patroni::DEFAULT] {
        let postgresql = setup::postgresql("");
        let options = Options { preload: false, postgresql, ..Options::default() };
        rows.extend(Cluster::prepare("bench-patroni", options)?.run(|cluster| {
            let mut patroni = Patroni::start_all(cluster, &programs, settings)?;
            let name = format!("{}, {} settings", patroni.versions, settings.name);
            measure_on(cluster, &mut patroni, &name, Duration::from_secs(settings.loop_wait))
        })?);
    }
    Ok(rows)
}

/// Starts a ramd with default settings on each node.
pub fn start_ramds(cluster: &Cluster) -> Result<Vec<Ramd>> {
    let urls = Vec::from_iter(cluster.nodes().iter().map(Node::api_url)).join(", ");
    let start = |node: &Node| {
        node.configure_ramd(&format!("http_cluster_urls = \"{urls}\""))?;
        let text = fs::read_to_string(node.ramd_conf());
        let text = text.map_err(Failure::while_doing("read ramd.conf"))?;
        let is_kept = |line: &&str| !TEST_SETTINGS.iter().any(|key| line.starts_with(key));
        let kept: String = text.split_inclusive('\n').filter(is_kept).collect();
        node.account.write_file(&node.ramd_conf(), &kept)?;
        node.start_ramd()
    };
    let ramds = cluster.nodes().iter().map(start).collect::<Result<_>>()?;
    cluster.nodes().iter().try_for_each(await_version)?;
    cluster.node(1).await_healthy_cluster().map(|()| ramds)
}

/// `period` is the interval at which the daemons do their work.
fn measure_on(
    cluster: &mut Cluster,
    daemons: &mut impl Daemons,
    name: &str,
    period: Duration,
) -> Result<Vec<Row>> {
    let count = COUNT_ASKED.get().copied().unwrap_or(COUNT);
    let mut primary = await_healthy(cluster)?;
    let writers = Writers::start(cluster, cluster.node(primary), &[Kind::Insert], PACE)?;
    let mut rows = Vec::new();
    for (victim, what) in [(Victim::Postmaster, "postmaster"), (Victim::Node, "whole node")] {
        let (mut seconds, mut failovers) = (Vec::new(), 0);
        for number in 0..count {
            writers.ledger().await_commit(primary, READY_AT_MOST)?;
            // Otherwise, the kernel writes the files of a repaired server during a later failover.
            Command::new("sync").status().map_err(Failure::while_doing("write files to disk"))?;
            // The kills are spread evenly over the period.
            sleep(SETTLE + period * (2 * number + 1) / (2 * count));
            let (took, new) = kill(cluster.node_mut(primary), daemons, victim, &writers)?;
            eprintln!("  {name}: {what} {}: node {primary} to {new}, {took:.2} s", number + 1);
            seconds.push(took);
            failovers += u32::from(new != primary);
            if victim == Victim::Node {
                daemons.start(cluster.node(primary))?;
            }
            primary = await_healthy(cluster)?;
        }
        let times = Samples::new(seconds);
        rows.push(Row::plain(
            format!("{name}: SIGKILL of the primary's {what}, {count} times: to the next commit"),
            format!(
                "median {:.2} s, from {:.2} to {:.2} s; failovers: {failovers}",
                times.median(),
                times.least(),
                times.most(),
            ),
        ));
    }
    writers.stop()?;
    Ok(rows)
}

/// Kills the primary. Returns the seconds until the next commit, and the node of that commit.
fn kill(
    primary: &mut Node,
    daemons: &mut impl Daemons,
    victim: Victim,
    writers: &Writers,
) -> Result<(f64, u32)> {
    let (processes, data) = (primary.processes(), primary.data());
    let began_ns = now_ns();
    match victim {
        Victim::Postmaster => primary.kill(),
        Victim::Node => {
            daemons.kill(primary);
            primary.kill_all();
        }
    }
    // A backend may outlive its postmaster for a moment. Its commits do not count.
    let ended_ns = wait_for("the processes of the server have ended", READY_AT_MOST, || {
        let has_ended = |process: &Process| Process::in_folder(process.pid, &data).is_none();
        Ok(processes.iter().all(has_ended).then(now_ns))
    })?;
    let first = wait_for("a commit after the kill", READY_AT_MOST, || {
        Ok(writers.ledger().acks().into_iter().find(|ack| match ack.node == primary.id() {
            true => ack.sent_ns > ended_ns,
            false => ack.acked_ns > began_ns,
        }))
    })?;
    Ok((ms_between(began_ns, first.acked_ns) / 1000.0, first.node))
}

/// Waits for a primary from which both standbys stream, and returns its id.
pub fn await_healthy(cluster: &Cluster) -> Result<u32> {
    let sql = "SELECT NOT pg_is_in_recovery() AND count(*) = 2 FROM pg_stat_replication \
               WHERE state = 'streaming' AND replay_lsn IS NOT NULL";
    let is_followed = |node: &&Node| {
        node.session().is_ok_and(|mut session| session.is_true(sql).unwrap_or(false))
    };
    wait_for("both standbys stream from a primary", READY_AT_MOST, || {
        Ok(cluster.running().find(is_followed).map(Node::id))
    })
}
