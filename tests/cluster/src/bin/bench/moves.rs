//! The measurement of the time without commits: an event hits the primary while clients write, and
//! the cluster is repaired for the next one.

use std::sync::OnceLock;
use std::thread::sleep;
use std::time::Duration;

use pgraft_cluster::check::{expect, metric};
use pgraft_cluster::clock::{ms_between, now_ns};
use pgraft_cluster::writer::{Kind, Pace, Writers};
use pgraft_cluster::{Cluster, Node, Options, Process, Result, wait_for};

use crate::daemons::{ByHand, Daemons};
use crate::samples::Samples;
use crate::setup;

/// The number of repetitions that `moves=N` has set.
pub static COUNT_ASKED: OnceLock<u32> = OnceLock::new();

/// A standby may first have to replay gigabytes.
pub const AT_MOST: Duration = Duration::from_secs(600);
/// A restarted node does not vote for an election timeout. After this time it votes again.
pub const SETTLE: Duration = Duration::from_millis(1500);
/// The default time between two heartbeats.
pub const HEARTBEAT: Duration = Duration::from_millis(100);
/// The pauses of the writers on each node. A measured time is too long by at most one pause and the
/// response time.
pub const PACE: Pace =
    Pace { pause: Duration::from_millis(2), pause_after_failure: Duration::from_millis(2) };

/// What happens to the primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// A switchover by the command of the daemons.
    Switchover,
    /// A switchover by `pgraft_transfer_leadership()`.
    Transfer,
    /// SIGKILL of the postmaster.
    KillPostmaster,
    /// SIGKILL of all processes of the server, and of its daemons.
    KillNode,
    /// The other nodes cannot reach it.
    Isolate,
    /// Its clients cannot either.
    Silence,
}

/// The repetitions of an event.
pub struct Series<'a> {
    pub cluster: &'a mut Cluster,
    pub daemons: &'a mut dyn Daemons,
    pub event: Event,
    /// The number of repetitions, unless `moves=N` is given.
    pub count: u32,
    /// The events are spread evenly over this interval of the cluster's regular work.
    pub period: Duration,
}

/// What the writers have noticed of an event.
pub struct Outage {
    /// The time from the event to the next commit.
    pub after_ms: f64,
    /// The longest time without a commit until then.
    pub pause_ms: f64,
    /// Whether another server has made that commit.
    pub has_moved: bool,
    /// The time of a failover that pgraft has estimated before, in seconds.
    pub estimate: Option<f64>,
    /// The acknowledged commits.
    pub acked: usize,
    /// Those of them that are lost.
    pub lost: usize,
}

/// One figure of all repetitions.
pub fn samples<T>(all: &[T], figure: fn(&T) -> f64) -> Samples {
    Samples::new(all.iter().map(figure).collect())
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

impl Series<'_> {
    /// Calls `run` on a healthy cluster with the id of the primary and the pause before the event.
    /// `run` causes the event by [`Series::strike`].
    pub fn repeat<T>(
        &mut self,
        mut run: impl FnMut(&mut Self, u32, Duration) -> Result<T>,
    ) -> Result<Vec<T>> {
        let count = COUNT_ASKED.get().copied().unwrap_or(self.count);
        let once = |number| {
            let old = await_healthy(self.cluster)?;
            // The kernel writes the files of a new or repaired server half a minute later, which
            // would delay a later event.
            rustix::fs::sync();
            let pause = SETTLE + self.period * (2 * number + 1) / (2 * count);
            run(self, old, pause)
        };
        (0..count).map(once).collect()
    }

    /// Causes the event on the primary `old`.
    pub fn strike(&mut self, old: u32) -> Result<()> {
        let (node, next) = (self.cluster.node_mut(old), old % 3 + 1);
        match self.event {
            Event::Switchover => self.daemons.switch_over(node, next)?,
            Event::Transfer => ByHand.switch_over(node, next)?,
            Event::KillPostmaster => node.kill(),
            Event::KillNode => {
                self.daemons.kill(node);
                node.kill_all();
            }
            Event::Isolate => self.cluster.isolate(old)?,
            Event::Silence => self.cluster.silence(old)?,
        }
        Ok(())
    }

    /// Undoes the event, and returns the primary of the healthy cluster.
    pub fn repair(&mut self, old: u32) -> Result<u32> {
        self.cluster.heal()?;
        if self.event == Event::KillNode {
            self.daemons.start(self.cluster.node(old))?;
        }
        self.daemons.repair(self.cluster, old)?;
        await_healthy(self.cluster)
    }

    /// Measures each event with a writer on each node. `prepare` gets the id of the primary first.
    pub fn measure(
        &mut self,
        kind: Kind,
        prepare: impl Fn(&Cluster, u32) -> Result<()>,
    ) -> Result<Vec<Outage>> {
        self.repeat(|series, old, pause| {
            prepare(series.cluster, old)?;
            let writers = Writers::start(series.cluster, series.cluster.node(old), &[kind], PACE)?;
            writers.ledger().await_commit(old, AT_MOST)?;
            sleep(pause);
            let outage = series.observe(old, &writers)?;
            let ledger = writers.stop()?;
            let primary = series.repair(old)?;
            let verdict = ledger.compare(series.cluster.node(primary))?;
            eprintln!(
                "  {:?}: node {old} to {primary}, {:.0} ms, no commit for {:.0} ms; {verdict}",
                series.event, outage.after_ms, outage.pause_ms,
            );
            expect(verdict.is_one_history(), || format!("two primaries: {verdict}"))?;
            Ok(Outage { acked: verdict.acked, lost: verdict.lost.len(), ..outage })
        })
    }

    fn observe(&mut self, old: u32, writers: &Writers) -> Result<Outage> {
        let node = self.cluster.node(old);
        let estimate = metric(node, "pgraft_failover_estimate_seconds").ok();
        let (processes, data, began_ns) = (node.processes(), node.data(), now_ns());
        self.strike(old)?;
        // The daemons may start a killed server again. A backend may outlive its postmaster for a
        // moment, and its commits do not count.
        let ended_ns = match self.event {
            Event::KillPostmaster => wait_for("the processes have ended", AT_MOST, || {
                let has_ended = |it: &Process| Process::in_folder(it.pid, &data).is_none();
                Ok(processes.iter().all(has_ended).then(now_ns))
            })?,
            _ => u64::MAX,
        };
        let ledger = writers.ledger();
        let first = wait_for("a commit after the event", AT_MOST, || {
            let has_restarted = ledger.last_of(old).is_some_and(|ack| ack.sent_ns > ended_ns);
            let acks = has_restarted.then(|| ledger.acks()).into_iter().flatten();
            let again = acks.filter(|ack| ack.sent_ns > ended_ns).take(1);
            Ok(again.chain(ledger.first_elsewhere(began_ns, old)).min_by_key(|ack| ack.acked_ns))
        })?;
        Ok(Outage {
            after_ms: ms_between(began_ns, first.acked_ns),
            pause_ms: ledger.longest_pause_ms(began_ns, first.acked_ns),
            has_moved: first.node != old,
            estimate,
            acked: 0,
            lost: 0,
        })
    }
}

/// Waits for a primary from which both standbys stream, and returns its id.
pub fn await_healthy(cluster: &Cluster) -> Result<u32> {
    let sql = "SELECT NOT pg_is_in_recovery() AND count(*) = 2 FROM pg_stat_replication \
               WHERE state = 'streaming' AND replay_lsn IS NOT NULL";
    let is_followed = |node: &&Node| {
        node.session().is_ok_and(|mut session| session.is_true(sql).unwrap_or(false))
    };
    wait_for("both standbys stream from a primary", AT_MOST, || {
        Ok(cluster.running().find(is_followed).map(Node::id))
    })
}
