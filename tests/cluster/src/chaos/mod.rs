//! Rounds of random faults on a cluster with writing clients. After each round the cluster is
//! repaired, and the acknowledged commits are compared with the rows on the primary.

mod condition;
pub(crate) mod data;
mod fault;
mod plan;
pub(crate) mod settings;
pub(crate) mod strike;
pub(crate) mod verdict;

use std::collections::BTreeMap;
use std::fmt;
use std::thread::sleep;
use std::time::Duration;

pub use condition::{Activity, Condition};
pub use fault::Fault;
pub use plan::{Round, Strike, Target};

use condition::Running;

use crate::clock::now_ns;
use crate::random::Random;
use crate::writer::{Kind, Pace, Writers};
use crate::{Cluster, Node, Options, Rejoined, Result, SmallDisk, Stop, Verdict};

/// The deadline for a primary after the faults. An idle machine needs two seconds.
const PRIMARY_AT_MOST: Duration = Duration::from_secs(60);
/// The pause before the first fault of a round. Restarted nodes do not vote for an election
/// timeout, and writers need time to reconnect.
const SETTLE: Duration = Duration::from_millis(1500);

/// How long the test waits for a promotion before the old primary is started: longer than any
/// failover takes.
const PROMOTED_AT_MOST: Duration = Duration::from_secs(10);

/// A WAL archive that all servers share. Several of them may archive the same segment.
pub const ARCHIVE: &str = "archive_mode = on\n\
     archive_command = 'while test -e ../../hangs; do sleep 0.1; done; \
         cmp -s %p ../../archive/%f || { test ! -e ../../archive/%f && \
         cp %p ../../archive/%f.$$ && mv ../../archive/%f.$$ ../../archive/%f; }'\n\
     restore_command = 'while test -e ../../hangs; do sleep 0.1; done; cp ../../archive/%f %p'\n";

/// Follows [`ARCHIVE`]. A command that has begun to hang does not end when the archive is back.
pub const RESTORE_THAT_STAYS_HUNG: &str =
    "restore_command = 'test -e ../../hangs && sleep 900; cp ../../archive/%f %p'\n";

/// The replication mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The default: no commit is lost, and commits go on without standbys.
    Auto,
    /// Asynchronous: a crash may lose recent commits.
    Async,
    /// `synchronous_mode = quorum`: no commit is lost.
    Quorum,
}

pub(crate) fn options(nodes: u32, mode: Mode, archive: bool) -> Options {
    let pgraft = match mode {
        Mode::Auto => String::new(),
        Mode::Async => "synchronous_mode = off\n".to_owned(),
        Mode::Quorum => "synchronous_mode = quorum\n".to_owned(),
    };
    let postgresql =
        format!("max_prepared_transactions = 50\n{}", if archive { ARCHIVE } else { "" });
    Options { nodes, failover: true, network: true, postgresql, pgraft, ..Options::default() }
}

/// A cluster with random faults.
pub struct Chaos {
    cluster: Cluster,
    writers: Writers,
    mode: Mode,
    random: Random,
    primary: u32,
    disks: Vec<SmallDisk>,
}

/// The result of a round.
#[derive(Debug)]
pub struct Outcome {
    /// The primary before it.
    pub before: u32,
    /// The primary after it.
    pub after: u32,
    /// The longest time without an acknowledged commit.
    pub gap_ms: f64,
    /// The servers that were made standbys again.
    pub rejoined: Vec<(u32, Rejoined)>,
    /// The comparison of acknowledged commits and rows.
    pub verdict: Verdict,
}

impl Chaos {
    /// Forms a cluster with automatic failover and with writers on all nodes. `archive`: whether
    /// the servers share a WAL archive.
    pub fn begin(name: &str, nodes: u32, mode: Mode, archive: bool, seed: u64) -> Result<Chaos> {
        let mut cluster = Cluster::prepare(name, options(nodes, mode, archive))?;
        let primary = cluster.noting_while(|cluster| {
            cluster.prepare_disk_faults()?;
            cluster.prepare_machine_pauses()?;
            cluster.make_folder("archive")?;
            cluster.start_all()?;
            cluster.init_and_start()?;
            let primary = cluster.settled_primary(PRIMARY_AT_MOST)?;
            cluster.node(primary).session()?.run(condition::TABLES)?;
            Ok(primary)
        })?;
        let writers = Writers::start(&cluster, cluster.node(primary), &Kind::ALL, Pace::default())?;
        Ok(Chaos { cluster, writers, mode, random: Random::new(seed), primary, disks: Vec::new() })
    }

    /// Moves each node to a file system of its own, which can be frozen, if the machine has loop
    /// devices.
    pub fn use_own_disks(&mut self) -> Result<()> {
        if !crate::small_disk::has_loop_devices() {
            return Ok(());
        }
        for id in (1..=self.cluster.nodes().len() as u32).rev() {
            self.cluster.node_mut(id).stop(Stop::Fast)?;
            self.disks.push(self.cluster.loop_disk(id)?);
            self.primary = self.cluster.recover()?.0;
        }
        Ok(())
    }

    /// Plans the next round.
    pub fn draw(&mut self) -> Round {
        Round::draw(&mut self.random, self.cluster.nodes().len())
    }

    /// Executes a round. Fails if there were two primaries, if a commit was lost that must not be
    /// lost, or if the cluster does not recover. The servers keep their state then.
    pub fn play(&mut self, round: &Round) -> Result<Outcome> {
        let played = self.play_round(round);
        if played.is_err() {
            eprintln!("---- {}", self.writers.ledger().failures_in_words());
        }
        self.cluster.noting_while(|_| played)
    }

    fn play_round(&mut self, round: &Round) -> Result<Outcome> {
        sleep(SETTLE);
        let before = self.primary;
        // Separate random numbers, so that the next round does not depend on this one.
        let mut details = self.random.clone();
        let began_ns = now_ns();
        let running = match round.condition {
            Some(condition) => Running::begin(&mut self.cluster, condition, before)?,
            None => Running::default(),
        };
        for strike in &round.strikes {
            sleep(strike.after);
            let id = self.resolve(strike.target, before);
            strike::strike(&mut self.cluster, strike.fault, id, before, &mut details)?;
        }
        sleep(round.hold);
        strike::undo(&mut self.cluster)?;
        running.end(&self.cluster)?;
        if round.strikes.iter().any(|strike| strike.fault == Fault::WalFull) {
            self.stop_servers_without_startup_process()?;
        }
        self.cluster.await_stopping()?;
        let majority = self.cluster.nodes().len() / 2 + 1;
        if round.restart_at_once
            || self.cluster.running().count() < majority
            || self.needs_old_primary(round)
        {
            self.cluster.start_all()?;
        }
        let (primary, rejoined) = self.cluster.recover()?;
        self.primary = primary;
        self.writers.ledger().await_commit(primary, PRIMARY_AT_MOST)?;
        let gap_ms = verdict::longest_gap_ms(self.writers.ledger(), began_ns);
        let verdict = self.writers.ledger().compare(self.cluster.node(self.primary))?;
        verdict::check_one_history(&verdict)?;
        verdict::check_loss(&verdict, self.mode, round.may_lose(), round.has(Fault::PowerCut))?;
        verdict::check_logs(&self.cluster)?;
        Ok(Outcome { before, after: self.primary, gap_ms, rejoined, verdict })
    }

    /// A postmaster of PostgreSQL 18.6 may wait forever for a startup process that has ended. This
    /// happens if the startup process fails at the beginning of crash recovery, because there is no
    /// space for WAL.
    fn stop_servers_without_startup_process(&mut self) -> Result<()> {
        for node in self.cluster.nodes_mut().iter_mut().filter(|node| node.is_running()) {
            let recovers = || node.processes().iter().any(|p| p.title().contains(" startup"));
            if node.session().is_err() && !recovers() {
                node.stop(Stop::Immediate)?;
            }
        }
        Ok(())
    }

    /// Whether no standby is promoted until the old primary runs again: with asynchronous
    /// replication, if all exceed `failover_max_lag`, and otherwise, if the only one with the last
    /// commits has lost them. By default, the primary may also have given its standbys up.
    fn needs_old_primary(&self, round: &Round) -> bool {
        let may_need = match self.mode {
            Mode::Auto => {
                round.replaces_data() || round.delays_replication() || round.strikes.len() > 1
            }
            Mode::Async => round.delays_replication(),
            Mode::Quorum => round.replaces_data(),
        };
        may_need && self.cluster.await_primary(PROMOTED_AT_MOST).is_err()
    }

    fn resolve(&self, target: Target, primary: u32) -> u32 {
        match target {
            Target::Primary => primary,
            Target::Standby(number) => {
                let mut others = self.cluster.nodes().iter().map(Node::id);
                others.by_ref().filter(|id| *id != primary).nth(number).unwrap_or(primary)
            }
        }
    }

    /// The cluster.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Runs a check. If it fails, the servers' logs are kept.
    pub fn expect(&mut self, holds: bool, what: &str) -> Result<()> {
        self.cluster.noting_while(|_| crate::check::expect(holds, || what.to_owned()))
    }

    /// Stops the writers and compares the commits a last time.
    pub fn end(self) -> Result<Verdict> {
        let Chaos { cluster, writers, primary, disks, .. } = self;
        let ledger = writers.stop()?;
        cluster.run(|cluster| {
            let verdict = ledger.compare(cluster.node(primary))?;
            cluster.nodes_mut().iter_mut().for_each(Node::end);
            drop(disks);
            Ok(verdict)
        })
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.before == self.after {
            true => write!(f, "node {} stayed primary", self.after)?,
            false => write!(f, "primary {} -> {}", self.before, self.after)?,
        }
        write!(f, ", no commit for {:.0} ms; {}", self.gap_ms, self.verdict)?;
        let mut counts: BTreeMap<String, Vec<u32>> = BTreeMap::new();
        for (id, how) in &self.rejoined {
            counts.entry(format!("{how:?}").to_lowercase()).or_default().push(*id);
        }
        for (how, ids) in counts {
            write!(f, "; {how}: {ids:?}")?;
        }
        Ok(())
    }
}
