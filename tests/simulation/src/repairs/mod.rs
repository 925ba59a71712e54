//! A second world, for `pgraft::repair`: one or two sites whose machines run ramd. Each step of a
//! repair or of a command is an event, and ramd may end between any two, or within one.
//!
//! [`crate::World`] shows that Raft and the failover work. Here, a site has one log that a majority
//! changes at once, and a failover is one step (`site`). `server` has what PostgreSQL does,
//! `operator` the commands of people, and `rules` the checks. ramd's decisions are the real ones:
//! `ramd` runs them, and `turn`, `steps`, `search`, `upkeep` and `rolling` execute their steps.

mod faults;
mod operator;
mod ramd;
mod rolling;
mod rules;
mod search;
mod server;
mod site;
mod steps;
mod turn;
mod upkeep;

use std::collections::BTreeSet;

use pgraft::cluster::Address;
use pgraft::random::Random;
use pgraft::repair::{Fault, Known, Progress};

use crate::run::{Outcome, Stats};
use crate::trace::Trace;
use faults::Faults;
use operator::Operator;
use ramd::Ramd;
use rules::Rules;
use server::{Ailment, Directory, Segment};
use site::Log;

/// In a tick, each process may do one step.
const TICK_MS: u64 = 200;
/// The time at which a run begins, in milliseconds since 1970.
const BEGIN_MS: u64 = 1_000_000_000;
/// Each server may wait for a timeout of 90 s, and be rewound and copied.
const HEALTHY_MS: u64 = 1_200_000;

/// A server with its ramd.
#[derive(Clone, Debug, Default)]
struct Machine {
    site: usize,
    /// It has power.
    is_on: bool,
    /// No packet gets to it or from it.
    is_cut: bool,
    /// Its server runs.
    runs: bool,
    /// The number of its starts.
    postmaster: i32,
    ailment: Option<Ailment>,
    /// Its server has received WAL in this tick, or has all.
    is_receiving: bool,
    /// A copy replaces its data, so its server receives no WAL.
    is_paused: bool,
    /// The log of its site, as far as it knows.
    log: Log,
    /// Its data directory. It is away between the two renames of a swap.
    data: Directory,
    is_renamed: bool,
    /// A complete copy beside the data directory.
    copy: Option<Directory>,
    // ramd's state directory.
    progress: Progress,
    is_joining: bool,
    is_stopped_by_user: bool,
    knows_pause: bool,
    has_saved_files: bool,
    unarchived: BTreeSet<Segment>,
    ramd: Option<Box<Ramd>>,
}

struct World {
    now_ms: u64,
    random: Random,
    trace: Trace,
    stats: Stats,
    machines: Vec<Machine>,
    logs: Vec<Log>,
    /// `synchronous_mode = quorum`
    is_synchronous: bool,
    archive: BTreeSet<Segment>,
    faults: Faults,
    operator: Operator,
    rules: Rules,
    /// `None`: nobody asks for it.
    reached: Option<BTreeSet<String>>,
}

/// Plays a seed. Panics if a rule is violated.
pub fn run(seed: u64, aloud: bool) -> Outcome {
    let world = play(World::new(Random::new(seed), aloud));
    let (steps, world_ns) = (world.trace.steps, (world.now_ms - BEGIN_MS) * 1_000_000);
    Outcome { stats: Stats { seeds: 1, steps, world_ns, ..world.stats }, hash: world.trace.hash() }
}

/// The kinds of actions and steps that a seed reaches, such as `action Start`.
pub fn reached(seed: u64) -> BTreeSet<String> {
    let world = World { reached: Some(BTreeSet::new()), ..World::new(Random::new(seed), false) };
    play(world).reached.unwrap_or_default()
}

fn play(mut world: World) -> World {
    let until = BEGIN_MS + 1000 * world.random.between(30, 300);
    while world.now_ms < until {
        world.strike();
        world.command_at_random();
        world.tick();
    }
    world.heal();
    while let Some(problem) = world.problem() {
        assert!(
            world.now_ms < until + HEALTHY_MS,
            "every repair ends: {problem}\n{}",
            world.table()
        );
        world.follow_the_manual();
        world.tick();
    }
    world.check_end();
    world
}

impl World {
    fn new(mut random: Random, aloud: bool) -> World {
        let sites = if random.one_in(4) { 1 } else { 2 };
        let (mut machines, mut logs) = (Vec::new(), Vec::new());
        for site in 0..sites {
            let first = machines.len();
            let count = random.pick(&[1, 2, 2, 3, 3, 3, 3, 5][2 - sites..]);
            machines.extend((0..count).map(|_| Machine { site, ..Machine::default() }));
            logs.push(Log::new(first, site));
        }
        let mut world = World {
            now_ms: BEGIN_MS,
            trace: Trace::new(aloud),
            stats: Stats::default(),
            machines,
            logs,
            is_synchronous: random.coin(),
            archive: BTreeSet::new(),
            faults: Faults::of_seed(&mut random),
            operator: Operator::default(),
            rules: Rules::default(),
            reached: None,
            random,
        };
        world.pair();
        for (at, machine) in world.machines.iter_mut().enumerate() {
            (machine.data, machine.log) =
                (Directory::new(at != 0), world.logs[machine.site].clone());
            (machine.is_on, machine.runs, machine.ramd) = (true, true, Some(Box::default()));
        }
        let sites = Vec::from_iter((0..sites).map(|site| world.members(site)));
        world.note(|| format!("sites {sites:?}, synchronous: {}", world.is_synchronous));
        world
    }

    fn tick(&mut self) {
        self.now_ms += TICK_MS;
        (0..self.logs.len()).for_each(|site| self.lead(site));
        let mut order = Vec::from_iter(0..self.machines.len());
        self.random.shuffle(&mut order);
        for at in order {
            self.serve(at);
            self.watch_return(at);
            // Most steps are short.
            for _ in 0..self.random.below(4) {
                self.supervise(at);
            }
        }
        self.continue_commands();
        self.check_fences();
        self.trace.steps += 1;
        self.trace.mix(&[self.random.clone().number()]);
    }

    fn members(&self, site: usize) -> Vec<usize> {
        Vec::from_iter((0..self.machines.len()).filter(|at| self.machines[*at].site == site))
    }

    /// Whether one machine can connect to the server of another, and that takes clients.
    fn reaches(&self, from: usize, to: usize) -> bool {
        let [one, other] = [from, to].map(|at| &self.machines[at]);
        let is_apart = one.is_cut || other.is_cut || (one.site != other.site && self.faults.parts);
        other.takes_clients() && (from == to || !is_apart)
    }

    /// A line for each machine.
    fn table(&self) -> String {
        let line = |(at, machine): (usize, &Machine)| {
            let Machine { data, log, runs, is_receiving, .. } = machine;
            format!(
                "m{at}: {:?} under m{}; runs: {runs}, receives: {is_receiving}; {} records; {:?}\n",
                log.site.role,
                log.named,
                data.wal.len(),
                data.control(*runs).position()
            )
        };
        self.machines.iter().enumerate().map(line).collect()
    }

    fn reach(&mut self, group: &str, what: &impl std::fmt::Debug) {
        if let Some(reached) = &mut self.reached {
            let text = format!("{what:?}");
            reached
                .insert(format!("{group} {}", text.split(['(', ' ']).next().unwrap_or_default()));
        }
    }

    fn note(&self, line: impl FnOnce() -> String) {
        self.trace.line((self.now_ms - BEGIN_MS) * 1_000_000, line);
    }
}

fn address(at: usize) -> Address {
    Address::new("m", at as u16 + 1).expect("a short name")
}

fn machine_at(address: &Address) -> usize {
    usize::from(address.port()) - 1
}

fn fails<T>(message: &str) -> Known<T> {
    Err(Fault::from((message, "")))
}

fn require(holds: bool, message: &str) -> Known<()> {
    if holds { Ok(()) } else { fails(message) }
}
