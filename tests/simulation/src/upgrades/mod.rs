//! A third world, for `pgraft::repair::upgrade`. Its log is a real `ClusterState` that a majority
//! changes at once, and a server is a few numbers. Each seed ends one ramd or one machine before,
//! within or after one of its steps, and other ramds at random.
//!
//! `steps` executes the steps of a node, and `servers` has what PostgreSQL and pgraft do meanwhile.

mod servers;
mod steps;

use std::collections::BTreeSet;

use pgraft::cluster::store::UPGRADE_KEY;
use pgraft::cluster::{Address, ClusterState, Command, Member, Primary, Roles, Uuid, Version};
use pgraft::raft::{EntryId, Term};
use pgraft::random::Random;
use pgraft::repair::rolling::{Server, View};
use pgraft::repair::upgrade::oversight::Oversight;
use pgraft::repair::upgrade::{self, Event, Failure, Part, Phase, Stage, Upgrade};

use crate::run::{Outcome, Stats};
use crate::trace::Trace;
use crate::world::id;
use servers::Directory;
use steps::Ramd;

const TICK_MS: u64 = 100;
/// The versions are also the system identifiers.
const OLD: u32 = 17;
const NEW: u32 = 18;
/// The time in which the others must go on without a lost machine.
const WITHOUT_MS: u64 = 120_000;

#[derive(Clone, Debug, Default)]
struct Machine {
    is_off: bool,
    is_witness: bool,
    runs: bool,
    /// It receives WAL, but replays it only after this time.
    delay_ms: u64,
    data: Directory,
    staged: Option<Directory>,
    has_old_files: bool,
    has_bundle: bool,
    /// The stage and the record in its journal.
    journal: Option<(Stage, Upgrade)>,
    ramd: Option<Box<Ramd>>,
    /// When systemd starts ramd again.
    restart_ms: u64,
    /// The steps that its ramds have begun.
    steps: u64,
}

/// When a ramd ends, relative to its step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Moment {
    Before,
    Within,
    After,
}

/// The fault of a seed.
#[derive(Clone, Copy, Debug)]
struct Aim {
    machine: usize,
    step: u64,
    moment: Moment,
    is_power_cut: bool,
}

struct World {
    now_ms: u64,
    random: Random,
    trace: Trace,
    stats: Stats,
    machines: Vec<Machine>,
    log: ClusterState,
    record: Upgrade,
    /// The standbys of which one has each acknowledged commit.
    confirmers: BTreeSet<usize>,
    acknowledged: u64,
    /// Since when the primary has run, or been down.
    primary_since: (bool, u64),
    aim: Option<Aim>,
    /// Whether a machine or a ramd was lost for long, or a standby has missed WAL.
    had_loss: bool,
    reached: BTreeSet<String>,
}

/// Plays a seed. Panics if a rule is violated.
pub fn run(seed: u64, aloud: bool) -> Outcome {
    let world = play(seed, aloud);
    let (steps, world_ns) = (world.trace.steps, world.now_ms * 1_000_000);
    Outcome { stats: Stats { seeds: 1, steps, world_ns, ..world.stats }, hash: world.trace.hash() }
}

/// The steps at which a seed ends a ramd, such as `Within Convert`.
pub fn reached(seed: u64) -> BTreeSet<String> {
    play(seed, false).reached
}

fn play(seed: u64, aloud: bool) -> World {
    let mut world = World::new(Random::new(seed), aloud);
    world.pass(3000);
    world.begin();
    // The user may abort at any time, and later finishes or goes back.
    let abort_ms = world.random.one_in(5).then(|| world.now_ms + world.random.below(8000));
    let (end_ms, goes_back) =
        (world.now_ms + world.random.between(9000, 30_000), world.random.coin());
    while world.now_ms < end_ms + 20_000 {
        if abort_ms.is_some_and(|ms| world.now_ms >= ms) {
            world.report(&Event::Fail(Failure::default()));
        }
        if world.now_ms >= end_ms && world.record.failure.is_none() {
            world.report(&if goes_back { Event::GoBack } else { Event::Finish });
        }
        if world.random.one_in(300) {
            let machine = world.random.index(world.machines.len());
            world.kill_ramd(machine);
        }
        world.tick();
    }
    world.aim = None;
    world.until("the others go on without a lost machine", World::serves);
    world.machines.iter_mut().for_each(|it| it.is_off = false);
    world.until("every upgrade ends", |world| {
        world.report(&Event::Finish);
        let version = if world.record.phase == Phase::Aborted { OLD } else { NEW };
        let is_tidy =
            |it: &Machine| it.journal.is_none() && it.staged.is_none() && !it.has_old_files;
        let works = |it: &Machine| it.is_witness || it.runs && it.data.version == Some(version);
        world.record.has_ended()
            && (world.serves() && !world.record.needs_upkeep)
            && world.machines.iter().all(|it| is_tidy(it) && works(it))
    });
    world
}

impl World {
    fn new(mut random: Random, aloud: bool) -> World {
        let count = random.pick(&[1, 3, 3, 3, 3, 4, 5]);
        let mut machines =
            vec![Machine { runs: true, data: Directory::old(), ..Machine::default() }; count];
        match random.below(4) {
            0 if count == 3 => machines[2] = Machine { is_witness: true, ..Machine::default() },
            1 if count > 3 => machines[count - 1].delay_ms = random.between(1000, 20_000),
            _ => {}
        }
        let member = |at: usize| Member {
            id: id(at as u32 + 1),
            name: String::new(),
            raft_address: Address::new("localhost", 7400 + at as u16).expect("an address"),
            pg_address: None,
            directory: None,
            system_identifier: Some(OLD.into()),
            voter: true,
            roles: Roles::default(),
        };
        let aim = Aim {
            machine: random.index(count.min(3)),
            step: random.below(32),
            moment: random.pick(&[Moment::Before, Moment::Within, Moment::After]),
            is_power_cut: count > 1 && random.coin(),
        };
        let mut world = World {
            now_ms: 0,
            trace: Trace::new(aloud),
            stats: Stats::default(),
            machines,
            log: ClusterState::default(),
            record: Upgrade { phase: Phase::Aborted, ..Upgrade::default() },
            confirmers: BTreeSet::new(),
            acknowledged: 0,
            primary_since: (true, 0),
            aim: Some(aim),
            had_loss: false,
            reached: BTreeSet::new(),
            random,
        };
        let (cluster, members) = (Uuid::from_bytes([1; 16]), (0..count).map(member).collect());
        world.append(Command::Genesis { cluster, members, version: Version::LATEST });
        world.append(Command::SetPrimary {
            primary: Primary { node: id(1), epoch: 1, timeline: 1 },
        });
        world
    }

    fn append(&mut self, command: Command) {
        let entry = EntryId { term: Term(1), index: self.log.applied.next() };
        self.log.apply(entry, Some(command));
    }

    fn has_majority(&self) -> bool {
        let votes = |it: &&Machine| !it.is_off && (it.is_witness || it.runs || it.ramd.is_some());
        self.machines.iter().filter(votes).count() > self.machines.len() / 2
    }

    fn begin(&mut self) {
        let servers = || self.machines.iter().zip(1..).filter(|(it, _)| !it.is_witness);
        let standbys = servers().filter(|(it, _)| it.delay_ms == 0).count() - 1;
        let member = |(machine, node): (&Machine, u32)| {
            let part = match node {
                1 => Part::Primary,
                _ if machine.delay_ms > 0 => Part::Delayed,
                3 => Part::Kept,
                _ => Part::Standby,
            };
            (node, upgrade::Member { part, stage: Stage::None })
        };
        let (members, needed) = (servers().map(member).collect(), standbys.min(1));
        let next = Upgrade {
            id: 1,
            serial: 1,
            from: OLD,
            to: NEW,
            members,
            needed,
            is_confirmed: true,
            ..Upgrade::default()
        };
        assert!(self.write(next));
    }

    /// Returns whether the record has the event now.
    fn report(&mut self, event: &Event) -> bool {
        self.has_majority() && self.record.after(event).is_none_or(|next| self.write(next))
    }

    fn write(&mut self, next: Upgrade) -> bool {
        let stored = |log: &ClusterState| log.store.get(UPGRADE_KEY).map(|it| it.value.clone());
        let text = next.serial.to_string();
        let change = self.record.entry(&next, (stored(&self.log), text.clone())).into();
        self.append(Command::Upgrade { change });
        if stored(&self.log) != Some(text) {
            return false;
        }
        self.trace.line(self.now_ms * 1_000_000, || format!("{:?} {:?}", next.phase, next.members));
        match (std::mem::replace(&mut self.record, next).phase, self.record.phase) {
            (Phase::Converting, Phase::Opening) => {
                let is_ready = |it: &&Machine| it.staged.as_ref().is_some_and(|it| it.is_durable);
                let ready = self.machines.iter().filter(is_ready).count();
                assert!(
                    ready > self.record.needed,
                    "enough standbys have the new version: {ready}"
                );
                self.stats.openings += 1;
            }
            // The user has given the later commits up.
            (Phase::GoingBack, Phase::Aborted) => {
                self.acknowledged = self.acknowledged.min(self.machines[self.primary()].data.rows);
                self.confirmers.clear();
            }
            _ => {}
        }
        true
    }

    fn view(&self, own: usize) -> View {
        let server = |(at, it): (usize, &Machine)| Server {
            id: at as u32 + 1,
            has_ramd: it.ramd.is_some() || at == own,
            is_up: it.runs,
            writes: self.writes(at),
            ..Server::default()
        };
        View {
            primary: Some(self.primary() as u32 + 1),
            pause: self.log.paused.then_some(u64::MAX),
            servers: self.machines.iter().enumerate().map(server).collect(),
            ..View::default()
        }
    }

    fn oversee(&mut self, at: usize, oversight: &mut Oversight) {
        if !self.has_majority() {
            *oversight = Oversight::default();
        } else if Oversight::is_needed(&self.record)
            && let Some(event) = oversight.event(&self.record, &self.view(at), self.now_ms)
        {
            self.report(&event);
        }
    }

    fn tick(&mut self) {
        self.now_ms += TICK_MS;
        (0..self.machines.len()).for_each(|at| self.run_ramd(at));
        self.run_servers();
    }

    fn pass(&mut self, ms: u64) {
        (0..ms / TICK_MS).for_each(|_| self.tick());
    }

    fn until(&mut self, rule: &str, holds: impl Fn(&mut World) -> bool) {
        let deadline_ms = self.now_ms + WITHOUT_MS;
        while !holds(self) {
            assert!(self.now_ms < deadline_ms, "{rule}: {:?}\n{:#?}", self.record, self.machines);
            self.tick();
        }
    }
}
