//! Measures the time without commits during switchovers and failovers.

use std::process::Command;
use std::time::Duration;

use pgraft_cluster::clock::{ms_between, now_ns};
use pgraft_cluster::writer::{Kind, Pace, Writers};
use pgraft_cluster::{Cluster, Failure, Options, Result, wait_for};

use crate::setup;

const READY_AT_MOST: Duration = Duration::from_secs(60);
/// A restarted node does not vote for an election timeout. After this time it votes again.
pub const SETTLE: Duration = Duration::from_millis(1500);
/// Spreads the moves over the time between two heartbeats.
const HEARTBEAT_MS: u32 = 100;
/// The pauses of the writers on each node. A measured time is too long by at most one pause and the
/// response time.
pub const PACE: Pace =
    Pace { pause: Duration::from_millis(2), pause_after_failure: Duration::from_millis(2) };

/// An action that moves the primary away from this node.
pub type Cause = fn(&mut Cluster, u32) -> Result<()>;

/// The results of several moves.
#[derive(Default)]
pub struct Moves {
    /// Milliseconds from the cause to the first acknowledged commit elsewhere.
    pub elsewhere_ms: Vec<f64>,
    /// Milliseconds from the last acknowledged commit of the old primary to the first one
    /// elsewhere.
    pub gap_ms: Vec<f64>,
    /// The number of acknowledged commits that were lost.
    pub lost: usize,
    /// The number of acknowledged commits.
    pub acked: usize,
}

/// Forms a cluster with default settings and these lines in pgraft.conf, for moves of the primary.
pub fn form(name: &str, pgraft: &str, network: bool) -> Result<Cluster> {
    let options = Options {
        failover: true,
        network,
        postgresql: setup::postgresql("wal_keep_size = 512MB"),
        pgraft: pgraft.to_owned(),
        ..Options::default()
    };
    Cluster::form(&format!("bench-{name}"), options)
}

/// Applies `cause` to the primary `count` times. Each time, the old primary becomes a standby
/// again.
pub fn measure(cluster: &mut Cluster, what: &str, count: u32, cause: Cause) -> Result<Moves> {
    let mut moves = Moves::default();
    let mut old = cluster.await_primary(READY_AT_MOST)?;
    let writers = Writers::start(cluster, cluster.node(old), &[Kind::Insert], PACE)?;
    for number in 0..count {
        cluster.await_streaming(old, READY_AT_MOST)?;
        // The kernel writes the files of a new or repaired server half a minute later, which would
        // delay a later move.
        Command::new("sync").status().map_err(Failure::while_doing("write all files to disk"))?;
        std::thread::sleep(SETTLE + Duration::from_millis(u64::from(number * 37 % HEARTBEAT_MS)));
        let began_ns = now_ns();
        cause(cluster, old)?;
        let first = wait_for("a commit on another server", READY_AT_MOST, || {
            Ok(writers.ledger().first_elsewhere(began_ns, old))
        })?;
        // The old primary has stopped acknowledging commits. Otherwise, the verdict reports it.
        let last_ns = writers.ledger().last_of(old).map_or(began_ns, |ack| ack.acked_ns);
        let elsewhere_ms = ms_between(began_ns, first.acked_ns);
        let gap_ms = ms_between(last_ns, first.acked_ns);
        cluster.heal()?;
        let new = cluster.primary_after_within(old, READY_AT_MOST)?;
        cluster.rejoin(old, new)?;
        cluster.await_streaming(new, READY_AT_MOST)?;
        let verdict = writers.ledger().compare(cluster.node(new))?;
        eprintln!(
            "  {what} {}: node {old} to {new}, {elsewhere_ms:.0} ms, no commit for {gap_ms:.0} ms; \
             {verdict}",
            number + 1,
        );
        if !verdict.is_one_history() {
            return Err(Failure::new(format!("two primaries: {verdict}")));
        }
        moves.elsewhere_ms.push(elsewhere_ms);
        moves.gap_ms.push(gap_ms);
        moves.lost += verdict.lost.len();
        moves.acked = verdict.acked;
        old = new;
    }
    writers.stop()?;
    Ok(moves)
}
