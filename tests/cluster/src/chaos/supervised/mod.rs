//! Rounds of faults and commands on machines with ramd. The test only starts the machines again,
//! and repeats an interrupted move of the site, as the manual says. All repairs are those of ramd.

mod archive;
mod plan;
mod shape;

use std::ops::RangeInclusive;
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

pub use plan::{Event, Plan};
pub use shape::Shape;

use super::{Mode, Outcome, PRIMARY_AT_MOST, SETTLE, strike, verdict};
use crate::clock::now_ns;
use crate::random::Random;
use crate::writer::{Kind, Pace, Writers};
use crate::{Cluster, Failure, Node, Ramd, Result, Verdict, wait_for};

/// A site may wait 90 s for its last primary, and then repairs one server after another.
const HEALTHY_AT_MOST: Duration = Duration::from_secs(240);
/// How long an interruption waits for a repair.
const REPAIR_AT_MOST: Duration = Duration::from_secs(3);
const PACE: Pace =
    Pace { pause: Duration::from_millis(20), pause_after_failure: Duration::from_millis(100) };
const PROMOTE: [&str; 3] = ["site", "promote", "--yes"];

/// Machines with ramd and random faults.
pub struct Supervised {
    /// By id from 1 on. Declared before the cluster, because they would start its servers again.
    ramds: Vec<Ramd>,
    cluster: Cluster,
    writers: Writers,
    shape: Shape,
    mode: Mode,
    random: Random,
    primary: u32,
}

impl Supervised {
    /// Forms the cluster, takes a backup, and starts writers on all nodes.
    pub fn begin(name: &str, shape: Shape, mode: Mode, seed: u64) -> Result<Supervised> {
        let mut cluster = shape.prepare(name, mode)?;
        let ramds = cluster.noting_while(|cluster| shape.form(cluster))?;
        archive::back_up(&cluster, 1)?;
        let writers = Writers::start(&cluster, cluster.node(1), &Kind::ALL, PACE)?;
        let random = Random::new(seed);
        Ok(Supervised { ramds, cluster, writers, shape, mode, random, primary: 1 })
    }

    /// Plans the next round.
    pub fn draw(&mut self) -> Plan {
        Plan::draw(&mut self.random, self.shape)
    }

    /// Executes a round. Fails like [`super::Chaos::play`].
    pub fn play(&mut self, plan: &Plan) -> Result<Outcome> {
        let played = self.play_round(plan);
        self.cluster.noting_while(|_| played)
    }

    fn play_round(&mut self, plan: &Plan) -> Result<Outcome> {
        archive::set_refusing(&self.cluster, plan.archive_refuses)?;
        self.cluster.node(self.primary).session()?.run("SELECT pg_switch_wal()")?;
        sleep(SETTLE);
        // Separate random numbers, so that the next round does not depend on this one.
        let (before, began_ns, mut details) = (self.primary, now_ns(), self.random.clone());
        let mut ids = Vec::from_iter(1..=self.shape.servers());
        ids.sort_by_key(|id| *id != before);
        let mut commands = Vec::new();
        for &(pause, event, node) in &plan.events {
            sleep(pause);
            commands.extend(self.begin_event(event, ids[node], &mut details)?);
        }
        sleep(plan.hold);
        self.end_faults()?;
        for _ in 0..plan.interruptions {
            self.interrupt(&mut details)?;
        }
        archive::set_refusing(&self.cluster, false)?;
        commands.into_iter().for_each(|command| drop(command.join()));
        self.primary = self.await_health(plan)?;
        let ledger = self.writers.ledger();
        ledger.await_commit(self.primary, PRIMARY_AT_MOST)?;
        let found = ledger.compare(self.cluster.node(self.primary))?;
        verdict::check_one_history(&found)?;
        // A forced promotion loses what the standby site had not received.
        let is_forced = plan.has(|event| event == Event::LoseSite)
            && found.lost.iter().all(|ack| ack.acked_ns > began_ns);
        if !is_forced {
            verdict::check_loss(&found, self.mode, plan.may_lose(), true)?;
        }
        verdict::check_logs(&self.cluster)?;
        let gap_ms = verdict::longest_gap_ms(ledger, began_ns);
        Ok(Outcome { before, after: self.primary, gap_ms, rejoined: Vec::new(), verdict: found })
    }

    /// The servers of the site that had the primary before this round, and those of the other.
    fn sites(&self) -> [RangeInclusive<u32>; 2] {
        let sites = self.shape.sites();
        let own = usize::from(!sites[0].contains(&self.primary));
        [own, (own + 1) % sites.len()].map(|at| sites[at].clone())
    }

    /// Returns the thread of a command, which goes on during the next events, and may fail.
    fn begin_event(
        &mut self,
        event: Event,
        id: u32,
        random: &mut Random,
    ) -> Result<Option<JoinHandle<()>>> {
        let [own, other] = self.sites();
        let command = |at: u32, arguments: &[&str]| {
            let mut command = self.cluster.node(at).pgraftctl_command(arguments);
            Ok(Some(spawn(move || drop(command.output()))))
        };
        match event {
            Event::Switchover => return command(id, &["switchover", "--yes"]),
            Event::Reinit => return command(id, &["reinit", &id.to_string(), "--yes"]),
            Event::MoveSite => return command(other.start() + (id - 1) % 3, &PROMOTE),
            Event::Server(fault) => {
                strike::strike(&mut self.cluster, fault, id, self.primary, random)?;
            }
            Event::KillMachine => self.cluster.kill_node(&mut self.ramds[id as usize - 1]),
            Event::KillRamd => self.ramds[id as usize - 1].kill(),
            Event::KillWitness => self.cluster.node_mut(self.shape.servers() + 1).kill_all(),
            Event::CutSites => {
                for (a, b) in own.flat_map(|a| other.clone().map(move |b| (a, b))) {
                    self.cluster.cut_both(a, b)?;
                }
            }
            Event::LoseSite => {
                own.clone().for_each(|id| self.ramds[id as usize - 1].kill());
                self.cluster.kill_together(&Vec::from_iter(own));
                self.cluster.node(*other.start()).change(&[&PROMOTE[..], &["--force"]].concat())?;
            }
        }
        Ok(None)
    }

    fn end_faults(&mut self) -> Result<()> {
        self.cluster.heal()?;
        if self.shape == Shape::Witness {
            self.cluster.node(self.shape.servers() + 1).start_witness()?;
        }
        for ramd in &mut self.ramds {
            let node = self.cluster.node(ramd.id);
            node.resume();
            if !ramd.is_running() {
                *ramd = node.start_ramd()?;
            }
        }
        Ok(())
    }

    /// Kills a ramd, if possible in the middle of a repair, and starts it again.
    fn interrupt(&mut self, random: &mut Random) -> Result<()> {
        let is_repaired = |node: &&Node| {
            let text = node.ramd_state_file();
            ["rewinding", "configuring", "replacing", "basebackup"].iter().any(|s| text.contains(s))
        };
        let any = random.between(1, self.shape.servers().into()) as u32;
        let found = wait_for("a repair", REPAIR_AT_MOST, || {
            Ok(self.cluster.nodes().iter().find(is_repaired).map(Node::id))
        });
        sleep(Duration::from_millis(random.scaled(0, 500)));
        self.ramds[found.unwrap_or(any) as usize - 1].kill();
        self.end_faults()
    }

    /// Waits until `status` finds no problem at any site, and returns the primary.
    fn await_health(&mut self, plan: &Plan) -> Result<u32> {
        let ([own, other], mut repeat_at) = (self.sites(), Instant::now());
        wait_for("all servers follow one primary", HEALTHY_AT_MOST, || {
            self.cluster.nodes_mut().iter_mut().for_each(Node::reap);
            let primary = self.cluster.running().find(|node| node.is_open_primary());
            let (code, text) = self.cluster.node(*own.start()).pgraftctl(&["status"])?;
            let (other_code, other_text) =
                self.cluster.node(*other.end()).pgraftctl(&["status"])?;
            let is_moving = plan.has(|event| event == Event::MoveSite);
            if primary.is_none() && is_moving && Instant::now() >= repeat_at {
                println!("      {}", self.cluster.node(*other.start()).pgraftctl(&PROMOTE)?.1);
                repeat_at = Instant::now() + REPAIR_AT_MOST;
            }
            match primary.filter(|_| (code, other_code) == (0, 0)) {
                Some(primary) => self.all_follow(primary).map(|()| Some(primary.id())),
                None => Err(Failure::new(format!("\n{text}\n{other_text}"))),
            }
        })
    }

    /// Fails unless a new commit reaches all servers, whatever `status` says.
    fn all_follow(&self, primary: &Node) -> Result<()> {
        let mut session = primary.session()?;
        session.run("SET statement_timeout = '5 s'")?;
        let mark = now_ns();
        session.run(&format!("INSERT INTO written VALUES (0, {mark}, 0, 0)"))?;
        let sql = format!("SELECT EXISTS (SELECT FROM written WHERE (client, seq) = (0, {mark}))");
        self.cluster.nodes().iter().try_for_each(|node| {
            wait_for(&format!("node {} has a new commit", node.id()), REPAIR_AT_MOST, || {
                Ok(node.session()?.is_true(&sql)?.then_some(()))
            })
        })
    }

    /// Stops the writers, compares the commits a last time, and restores the backup.
    pub fn end(self) -> Result<Verdict> {
        let Supervised { ramds, cluster, writers, primary, .. } = self;
        let ledger = writers.stop()?;
        cluster.run(|cluster| {
            let _ramds = ramds;
            let verdict = ledger.compare(cluster.node(primary))?;
            archive::check_restore(cluster, primary).map(|()| verdict)
        })
    }
}
