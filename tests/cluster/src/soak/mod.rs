//! `make soak`: a random administrator at a random cluster, and a judge that knows only the manual.
//!
//! A [`Story`] has rounds of commands and faults. After each round, the cluster has to heal, and
//! the judge compares it with what was promised.

mod archive;
mod chaos;
mod commands;
mod crowd;
mod follower;
mod habits;
mod healing;
mod judge;
mod layout;
mod outside;
mod restore;
mod steps;
mod story;
mod typing;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::thread::sleep;
use std::time::{Duration, Instant};

pub use commands::{COMMANDS, Command};
pub use habits::Habit;
pub use layout::{Layout, Shape, Wishes};
pub use story::{Action, Manner, Round, Step, Story, Who};

use crate::chaos::condition::Running;
use crate::chaos::{Mode, strike};
use crate::clock::now_ns;
use crate::writer::{Kind, Pace, Writers};
use crate::{Cluster, Failure, Ledger, Node, Pgbouncer, Ramd, Result};
use crowd::Crowd;
use outside::Outside;
use typing::Typed;

const PACE: Pace =
    Pace { pause: Duration::from_millis(30), pause_after_failure: Duration::from_millis(100) };

/// A broken promise. Its kind is the text before the first colon.
fn fault<T>(kind: &str, details: impl Display) -> Result<T> {
    Err(Failure::new(format!("{kind}: {details}")))
}

/// The commits that a round may lose.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Loss {
    None,
    /// Those that the replication mode allows.
    OfCrash,
    /// A command has said that commits are lost.
    Any,
}

/// What has happened since the cluster was healthy.
struct Happened {
    /// The steps that have ended.
    steps: usize,
    /// No fault and no other command can disturb a command.
    is_calm: bool,
    loss: Loss,
    mode: Mode,
    changes_mode: bool,
    /// `max_loss` in seconds at the beginning; 0 if it is off.
    max_loss: f64,
    /// The nodes may know only the position of the primary that they have stored.
    has_restarts: bool,
    condition: Running,
    /// A server may need a copy.
    replaces_data: bool,
    /// A node of the site that was promoted for a drill.
    drill: Option<u32>,
    running: Vec<Typed>,
    /// Where a command was typed, the node that it concerns, and the command that takes it back.
    undo: Vec<(u32, u32, &'static str)>,
}

impl Happened {
    fn nothing(mode: Mode) -> Happened {
        Happened {
            steps: 0,
            is_calm: true,
            loss: Loss::None,
            mode,
            changes_mode: false,
            max_loss: 0.0,
            has_restarts: false,
            condition: Running::default(),
            replaces_data: false,
            drill: None,
            running: Vec::new(),
            undo: Vec::new(),
        }
    }
}

/// What the clients have noticed of a round.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    /// The primary before it.
    pub before: u32,
    /// The primary after it.
    pub after: u32,
    /// The longest time without an acknowledged commit.
    pub pause_ms: f64,
}

/// A further check after each round, which gets its index.
type Check<'a> = &'a dyn Fn(usize, &Outcome, &Cluster) -> bool;

/// A story on real servers.
struct Soak<'a> {
    story: &'a Story,
    cluster: &'a mut Cluster,
    /// Those of the machines that run.
    ramds: BTreeMap<u32, Ramd>,
    writers: Option<Writers>,
    outside: Option<Outside>,
    pgbouncer: Option<Pgbouncer>,
    /// The nodes that have left for good.
    gone: Vec<u32>,
    round: Happened,
    /// The expected value of a setting on a node.
    settings: BTreeMap<(u32, String), String>,
    /// The expected list of a node's own files.
    files: BTreeMap<u32, String>,
    /// The copies that ramd has begun.
    copies: usize,
    /// The beginning of the transcript; `None`: it is not printed.
    began: Option<Instant>,
}

impl Story {
    /// Plays the story, prints it, and keeps the logs after a fault.
    pub fn play(&self) -> Result<()> {
        self.play_checking(&|_, _, _| true)
    }

    /// The same, and fails unless each round has the expected outcome.
    pub fn play_checking(&self, check: Check<'_>) -> Result<()> {
        self.prepare()?.run(|cluster| Soak::new(self, cluster, Some(Instant::now())).play(check))
    }

    /// Plays it without any output.
    pub fn play_quietly(&self) -> Result<()> {
        Soak::new(self, &mut self.prepare()?, None).play(&|_, _, _| true)
    }
}

impl<'a> Soak<'a> {
    fn new(story: &'a Story, cluster: &'a mut Cluster, began: Option<Instant>) -> Soak<'a> {
        Soak {
            story,
            cluster,
            ramds: BTreeMap::new(),
            writers: None,
            outside: None,
            pgbouncer: None,
            gone: Vec::new(),
            round: Happened::nothing(Mode::Async),
            settings: BTreeMap::new(),
            files: BTreeMap::new(),
            copies: 0,
            began,
        }
    }

    fn play(mut self, check: Check<'_>) -> Result<()> {
        let story = self.story;
        self.note(&format!("{}, {}", self.cluster.install().version, story.layout));
        let habits = story.habits.iter().map(|(number, it)| format!("{number} {}", it.name()));
        self.note(&format!("habits: {}", Vec::from_iter(habits).join(", ")));
        self.set_up().or_else(|failure| fault("the cluster cannot be set up", failure))?;
        self.heal()?;
        self.remember()?;
        self.check_follower()?;
        if story.is_restored() {
            archive::back_up(self.cluster, self.primary())?;
        }
        for (index, round) in story.rounds.iter().enumerate() {
            let (before, began_ns) = (self.primary(), now_ns());
            self.play_round(round)
                .inspect_err(|_| self.note(&self.ledger().failures_in_words()))?;
            let pause_ms = self.ledger().longest_pause_ms(began_ns, now_ns());
            let outcome = Outcome { before, after: self.primary(), pause_ms };
            self.note(&format!("no commit for {pause_ms:.0} ms"));
            if !check(index, &outcome, self.cluster) {
                return fault("the round has another outcome", format!("{outcome:?}"));
            }
        }
        let primary = self.primary();
        self.writers.take().map(Writers::stop).transpose()?;
        if story.is_restored() {
            archive::check_restore(self.cluster, primary, &story.postgresql_conf())
                .or_else(|failure| fault("the archive does not restore all rows", failure))?;
        }
        Ok(())
    }

    fn play_round(&mut self, round: &Round) -> Result<()> {
        self.round = Happened::nothing(self.mode()?);
        let has_only_faults = self.story.layout.has_only_faults();
        self.round.has_restarts = !has_only_faults;
        let max_loss = crate::check::metric(self.node(self.primary()), "pgraft_max_loss_seconds");
        self.round.max_loss = max_loss?;
        for sql in self.story.lines("busy") {
            self.servers().into_iter().for_each(|id| strike::begin(self.node(id), &[sql]));
        }
        let mut crowds = Vec::new();
        for sql in self.story.lines("crowd") {
            crowds.extend(self.servers().into_iter().map(|id| Crowd::start(self.node(id), sql)));
        }
        for (number, step) in &round.steps {
            sleep(step.pause);
            self.outside.iter().try_for_each(Outside::write)?;
            self.note(&format!("step {number}"));
            self.disturb_follower(step);
            self.take(step)?;
            self.round.steps += 1;
        }
        if round.steps.iter().any(|(_, step)| !matches!(step.action, Action::Command(..))) {
            sleep(round.hold);
        }
        // These checks prolong the faults.
        if let Some((_, step)) = round.steps.first().filter(|_| !has_only_faults) {
            let servers = self.servers();
            self.check_verdict(servers[step.details as usize % servers.len()])?;
            self.check_reads()?;
        }
        if round.steps.iter().any(|(_, step)| matches!(step.action, Action::StopRamds)) {
            self.await_failover(round)?;
        }
        self.end_faults()?;
        self.heal()?;
        for sql in self.story.lines("crowd") {
            Crowd::check(self.node(self.primary()), sql)
                .or_else(|failure| fault("new clients cannot commit", failure))?;
        }
        drop(crowds);
        let has_lost = self.judge()?;
        self.check_follower()?;
        self.writers.iter().for_each(|writers| writers.avoid(&self.gone));
        let Happened { steps, loss, mode, changes_mode, .. } = self.round;
        let may_lose_rows = has_lost
            || loss == Loss::Any
            || (loss == Loss::OfCrash && (mode == Mode::Async || changes_mode));
        let may_lose_slot = steps > 1 || loss == Loss::Any || self.story.is_upgraded();
        let primary = self.node(self.primary());
        let Some(outside) = &self.outside else { return Ok(()) };
        self.ledger().end_prepared(primary)?;
        outside.check(primary, may_lose_slot, may_lose_rows)?;
        // A new slot is not ready at once.
        self.heal()
    }

    fn start_writers(&mut self) -> Result<()> {
        let (kinds, pace) = match self.story.layout.shape {
            Shape::Chaos => (&Kind::ALL[..], Pace::default()),
            _ => (&[Kind::Insert, Kind::Prepared][..], PACE),
        };
        self.writers = Some(Writers::start(self.cluster, self.node(1), kinds, pace)?);
        Ok(())
    }

    fn ledger(&self) -> &Ledger {
        self.writers.as_ref().expect("the clients write").ledger()
    }

    fn node(&self, id: u32) -> &Node {
        self.cluster.node(id)
    }

    /// The server that has acknowledged the last commit.
    fn primary(&self) -> u32 {
        self.writers.as_ref().and_then(|it| it.ledger().last()).map_or(1, |ack| ack.node)
    }

    fn servers(&self) -> Vec<u32> {
        self.story.layout.sites.concat().into_iter().filter(|id| !self.gone.contains(id)).collect()
    }

    /// The servers of this node's site.
    fn site(&self, id: u32) -> Vec<u32> {
        let site_of = |id: u32| self.story.layout.site_of(id);
        self.servers().into_iter().filter(|it| site_of(*it) == site_of(id)).collect()
    }

    fn other_site(&self, id: u32) -> Vec<u32> {
        self.servers().into_iter().filter(|it| !self.site(id).contains(it)).collect()
    }

    fn resolve(&self, who: Who) -> u32 {
        let primary = self.primary();
        let standbys = Vec::from_iter(self.site(primary).into_iter().filter(|id| *id != primary));
        let (ids, number) = match (who, self.other_site(primary)) {
            (Who::Primary, _) => return primary,
            (Who::Elsewhere(number), other) if !other.is_empty() => (other, number),
            (Who::Elsewhere(number) | Who::Standby(number), _) => (standbys, number),
        };
        ids.get(number % ids.len().max(1)).copied().unwrap_or(primary)
    }

    /// The node has left.
    fn forget(&mut self, id: u32) {
        self.gone.push(id);
        self.ramds.remove(&id);
        self.writers.iter().for_each(|writers| writers.avoid(&self.gone));
    }

    /// Prints a command that is typed on a node.
    fn say(&self, id: u32, command: &str) {
        self.print(&format!("node{id}$ {command}"));
    }

    fn note(&self, text: &str) {
        self.print(&format!("# {text}"));
    }

    fn print(&self, text: &str) {
        self.began.inspect(|began| println!("{:6.1} {text}", began.elapsed().as_secs_f64()));
    }
}
