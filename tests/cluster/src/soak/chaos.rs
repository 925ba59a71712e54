//! The shapes `chaos` and `stalls`: stories that have only faults.
//!
//! Their faults last exactly as long as planned, and no command excuses a loss. Most of them happen
//! without ramd, so that a server that has failed stays down until another one is the primary.

use std::thread::sleep;
use std::time::Duration;

use super::layout::{Layout, Shape, Wishes};
use super::steps::FAULTS;
use super::story::{Action, Round, Step, Story, Who};
use super::{Habit, Soak, fault};
use crate::chaos::condition::Running;
use crate::chaos::{Activity, Condition, Fault, Mode};
use crate::random::Random;
use crate::{Failure, Result};

const ROUNDS: usize = 10;
/// Enough rounds to find the rarest fault.
const DRAWS_MAX: usize = 100_000;
/// The pause before the first fault of a round. Restarted nodes do not vote for an election
/// timeout, and writers need time to reconnect.
const SETTLE: Duration = Duration::from_millis(1500);
/// The deadline for a primary after the faults. An idle machine needs two seconds.
const PRIMARY_AT_MOST: Duration = Duration::from_secs(60);
/// The wait for a primary that the faults may prevent: longer than any failover takes.
const PROMOTED_AT_MOST: Duration = Duration::from_secs(10);
const STALLS: usize = 10;

/// The faults that are drawn beside [`FAULTS`]. Each entry makes a fault more frequent.
const MORE_FAULTS: [Fault; 12] = [
    Fault::PowerCut,
    Fault::PowerCut,
    Fault::Reinitialize,
    Fault::Reinitialize,
    Fault::Restore,
    Fault::Restore,
    Fault::KillPostmaster,
    Fault::StopBackends,
    Fault::StopAll,
    Fault::PauseMachine,
    Fault::WalHangs,
    Fault::OtherMode,
];

/// Faults that end a primary, or cut it off.
const LOSSES: [Fault; 4] = [Fault::KillPostmaster, Fault::KillAll, Fault::StopAll, Fault::Isolate];

impl Round {
    /// A round without ramd, with these faults at the same time.
    pub fn of(condition: Option<Condition>, faults: &[(Fault, Who)], hold: Duration) -> Round {
        let step = |action, on, pause| (0, Step { pause, action, on, details: 1 });
        let mut steps = vec![step(Action::StopRamds, Who::Primary, SETTLE)];
        steps.extend(condition.map(|it| step(Action::Begin(it), Who::Primary, Duration::ZERO)));
        steps.extend(faults.iter().map(|(it, on)| step(Action::Fault(*it), *on, Duration::ZERO)));
        Round { steps, hold }
    }

    fn has(&self, fault: impl Fn(Fault) -> bool) -> bool {
        self.steps.iter().any(|(_, step)| matches!(step.action, Action::Fault(it) if fault(it)))
    }
}

impl Story {
    /// A story of the shape `chaos` with these rounds, on three servers. The seed names its folder.
    pub fn of(seed: u64, mode: Mode, has_archive: bool, rounds: Vec<Round>) -> Story {
        let wishes = Wishes { shape: Some(Shape::Chaos), mode: Some(mode), ..Wishes::default() };
        let layout = Layout::draw(&mut Random::new(seed), &wishes);
        numbered(seed, layout, if has_archive { &["archive"] } else { &[] }, rounds)
    }
}

/// The story of a seed. Only rounds with a fault whose name contains `wanted` count.
pub(super) fn draw(seed: u64, random: &mut Random, layout: Layout, wanted: &str) -> Story {
    let (nodes, has_archive) = (layout.sites[0].len(), random.coin());
    if layout.shape == Shape::Stalls {
        return numbered(seed, layout, &[], Vec::from_iter((0..ROUNDS).map(|_| stalls(random))));
    }
    let is_wanted = |round: &Round| round.has(|fault| format!("{fault:?}").contains(wanted));
    let rounds = (0..DRAWS_MAX).map(|_| faults(random, nodes)).filter(is_wanted).take(ROUNDS);
    let habits = &["own-file-system", "archive"][..1 + usize::from(has_archive)];
    numbered(seed, layout, habits, rounds.collect())
}

fn numbered(seed: u64, layout: Layout, habits: &[&str], mut rounds: Vec<Round>) -> Story {
    let mut numbers = 1..;
    let habits = Habit::all().into_iter().filter(|habit| habits.contains(&habit.name()));
    let habits = habits.zip(numbers.by_ref()).map(|(habit, number)| (number, habit)).collect();
    let steps = rounds.iter_mut().flat_map(|round| &mut round.steps);
    steps.zip(numbers).for_each(|(step, number)| step.0 = number);
    Story { seed, layout, habits, rounds }
}

/// One or two faults, and perhaps a condition.
fn faults(random: &mut Random, nodes: usize) -> Round {
    let mut condition = Condition::draw(random, nodes);
    let (first, second) = (strike(random, nodes), strike(random, nodes));
    let mut faults = vec![first];
    if needs_loss(first.0) {
        faults.push((random.pick(&LOSSES), Who::Primary));
        if let (Some(condition), Who::Standby(number)) = (&mut condition, first.1) {
            condition.standby = Some((number + 1) % (nodes - 1));
        }
    } else if random.one_in(4) && !needs_loss(second.0) {
        faults.push(second);
    }
    // Short faults end within the lease; long ones last longer than all timeouts.
    let (from, to) = random.pick(&[(50, 750), (700, 2500), (2500, 9000)]);
    let mut round = Round::of(condition, &faults, Duration::from_millis(random.between(from, to)));
    // The loss follows soon, because pgraft and PostgreSQL repair the damage in some 100 ms.
    let pause_ms = if needs_loss(first.0) { 200 } else { 800 };
    for (_, step) in &mut round.steps[1..] {
        (step.pause, step.details) =
            (Duration::from_millis(random.below(pause_ms)), random.number());
    }
    if random.one_in(3) {
        round.steps.remove(0);
        round.steps[0].1.pause += SETTLE;
    }
    round
}

fn strike(random: &mut Random, nodes: usize) -> (Fault, Who) {
    let fault = random.pick(&[&FAULTS[..], &MORE_FAULTS].concat());
    // Faults of the primary are the most important ones.
    match random.one_in(4) || fault.needs_standby() {
        true => (fault, Who::Standby(random.index(nodes - 1))),
        false => (fault, Who::Primary),
    }
}

/// Whether the fault does harm only if the primary is lost soon after it.
fn needs_loss(fault: Fault) -> bool {
    fault.needs_standby()
        || matches!(fault, Fault::ResetNames | Fault::ResetAll | Fault::ArchiveHangs)
}

fn stalls(random: &mut Random) -> Round {
    let mut stall = || {
        let standby = Who::Standby(random.index(12));
        let on = random.pick(&[Who::Primary, standby, standby]);
        (0, Step { pause: Duration::ZERO, action: Action::Stall, on, details: random.number() })
    };
    Round { steps: Vec::from_iter((0..STALLS).map(|_| stall())), hold: Duration::ZERO }
}

impl Soak<'_> {
    pub(super) fn begin_condition(&mut self, condition: Condition) -> Result<()> {
        let primary = self.primary();
        self.note(&condition.to_string());
        if condition.activity == Activity::Clone {
            let standbys = condition.standbys(self.cluster, primary);
            self.ramds.retain(|id, _| !standbys.contains(id));
        }
        self.allow_loss(condition.delays_replication());
        self.round.condition = Running::begin(self.cluster, condition, primary)?;
        Ok(())
    }

    /// Stops a server for a moment, as a busy machine does. That must not move the primary.
    pub(super) fn stall(&mut self, id: u32, random: &mut Random) -> Result<()> {
        let (named, ms) = (self.cluster.last_named()?, random.between(100, 600));
        self.say(id, &format!("pkill -STOP postgres; sleep {ms}e-3; pkill -CONT postgres"));
        self.node(id).pause();
        sleep(Duration::from_millis(ms));
        self.node(id).resume();
        sleep(Duration::from_millis(random.between(500, 2500)));
        match self.cluster.last_named()? {
            now if now == named => Ok(()),
            now => fault("a stall has moved the primary", format!("{named:?} -> {now:?}")),
        }
    }

    /// Ends the faults of a round without ramd. The servers that still run must find a primary.
    pub(super) fn await_failover(&mut self, round: &Round) -> Result<()> {
        self.undo_faults()?;
        self.cluster.await_stopping()?;
        let running = Vec::from_iter(self.cluster.running().map(|node| node.id()));
        // After a full disk, only ramd can end a postmaster that has lost its startup process.
        running.iter().try_for_each(|id| self.start_machine(*id))?;
        if running.len() <= self.servers().len() / 2 {
            return Ok(());
        }
        let may_fail = self.may_need_old_primary(round);
        let at_most = if may_fail { PROMOTED_AT_MOST } else { PRIMARY_AT_MOST };
        let lacks = |failure: &Failure| fault("no standby takes over", failure);
        self.cluster.await_primary(at_most).err().filter(|_| !may_fail).iter().try_for_each(lacks)
    }

    /// Whether no standby may be promoted until the old primary runs again: with asynchronous
    /// replication, if all exceed `failover_max_lag`, and otherwise, if the only one with the last
    /// commits has lost them. By default, the primary may also have given its standbys up.
    fn may_need_old_primary(&self, round: &Round) -> bool {
        let actions = || round.steps.iter().map(|(_, step)| step.action);
        let is_late =
            actions().any(|it| matches!(it, Action::Begin(it) if it.delays_replication()));
        let faults = actions().filter(|it| matches!(it, Action::Fault(_))).count();
        match self.story.layout.mode {
            Mode::Auto => round.has(Fault::replaces_data) || is_late || faults > 1,
            Mode::Async => is_late,
            Mode::Quorum => round.has(Fault::replaces_data),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn story(seed: u64, fault: &str) -> Story {
        let fault = fault.to_owned();
        Story::draw(seed, &Wishes { shape: Some(Shape::Chaos), fault, ..Wishes::default() })
    }

    #[test]
    fn a_seed_determines_the_story() {
        let rounds = |seed| format!("{:?}", story(seed, "").rounds);
        assert_eq!(rounds(7), rounds(7));
        assert_ne!(rounds(7), rounds(8));
    }

    #[test]
    fn only_one_standby_loses_data_and_the_primary_is_lost_afterwards() {
        let stories = (0..10).flat_map(|seed| [story(seed, "Restore"), story(seed, "Reinit")]);
        let rounds = Vec::from_iter(stories.flat_map(|story| story.rounds));
        assert_eq!(rounds.len(), 20 * ROUNDS);
        for round in rounds {
            let faults = round.steps.iter().filter_map(|(_, step)| match step.action {
                Action::Fault(fault) => Some((fault, step.on)),
                _ => None,
            });
            let [first, second] = Vec::from_iter(faults)[..] else { panic!("{round:?}") };
            assert!(first.0.replaces_data() && first.1 != Who::Primary, "{round:?}");
            assert!(LOSSES.contains(&second.0) && second.1 == Who::Primary, "{round:?}");
        }
    }
}
