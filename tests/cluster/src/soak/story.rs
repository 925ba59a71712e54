//! What a seed chooses: a cluster, its habits, and rounds of steps. A story does not depend on what
//! the servers do, so any of its parts can be left out.

use std::time::Duration;

use super::chaos;
use super::commands::{COMMANDS, Command};
use super::habits::{self, Habit};
use super::layout::{Layout, Wishes};
use super::steps::{BEHIND_ITS_BACK, DAMAGES, FAULTS};
use crate::chaos::{Condition, Fault};
use crate::random::Random;

/// A node, by its role at the time of the step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Who {
    /// The server that has accepted the last commit.
    Primary,
    /// Another server of its site.
    Standby(usize),
    /// A server of the other site, if there is one.
    Elsewhere(usize),
}

/// How the administrator types a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Manner {
    /// After its dry run.
    Careful,
    /// The next steps do not wait for it.
    InBackground,
    /// At the same time on two nodes.
    Twice,
    /// With Ctrl-C.
    Interrupted,
    /// With a missing letter.
    Mistyped,
}

/// What happens in a step.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// `pgraftctl`, typed on this node.
    Command(&'static Command, Manner, Who),
    /// A shell command in the data directory, and whether it may lose commits.
    Shell(&'static str, bool),
    /// A standby is delayed or follows only the archive, and another one may replicate from it.
    HoldBack,
    /// `ALTER SYSTEM` on one server.
    AlterSystem,
    /// The machine is shut down, and starts when the faults end.
    Shutdown,
    /// A fault.
    Fault(Fault),
    /// A condition begins, which lasts until the faults end.
    Begin(Condition),
    /// All ramds end. Those of failed servers start only when there is a primary.
    StopRamds,
    /// A server stops for a moment.
    Stall,
    /// The machine loses its power.
    KillMachine,
    /// The machine of the primary fails while a transaction has locked a catalog.
    KillWithLock,
    /// All machines do.
    PowerCut,
    /// SIGKILL of ramd, which also ends its programs.
    KillRamd,
    /// The faults end, and a ramd is killed in its repair.
    InterruptRepair,
    /// A failover or a switchover begins, and a fault hits its promotion.
    InterruptPromotion,
    /// A standby gets an earlier snapshot of its data directory.
    RestoreSnapshot,
    /// The primary is restored from a backup to an earlier time.
    RestoreBackup,
    /// A backup is restored on a test server, which archives its new timeline.
    TestRestore,
    /// One or all machines boot, and one of their file systems is mounted some seconds late.
    MountLate,
    /// The password of the database role `pgraft` is changed.
    ChangePassword,
    /// A node gets another `raft_port`, or its `raft_data_dir` is moved.
    MoveNode,
    /// A standby loses its `raft_data_dir`, and is removed and added again.
    LoseRaftDirectory,
    /// A shell command damages the data directory of a standby.
    Damage(&'static str),
    /// The witness is killed, or the link between the sites is cut.
    LoseLink,
    /// The WAL archive refuses all files.
    ArchiveRefuses,
    /// If `doctor` finds no problem, the machine of the primary is lost.
    TrustDoctor,
    /// The primary site or the majority is lost, and the administrator goes on without it.
    Disaster,
    /// The standby site is detached, promoted, and made to follow again.
    Drill,
    /// The cluster begins with the last release, and gets this build.
    Upgrade,
}

/// An action on a node.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    /// The pause before it.
    pub pause: Duration,
    /// The action.
    pub action: Action,
    /// The node that it concerns.
    pub on: Who,
    /// The seed of its details.
    pub details: u64,
}

/// The steps between two healthy states.
#[derive(Clone, Debug)]
pub struct Round {
    /// Each with its number as a part of the story.
    pub steps: Vec<(usize, Step)>,
    /// The time from the last step to the end of the faults.
    pub hold: Duration,
}

/// All that a seed chooses.
#[derive(Clone, Debug)]
pub struct Story {
    /// The seed.
    pub seed: u64,
    /// The machines.
    pub layout: Layout,
    /// Each with its number as a part of the story.
    pub habits: Vec<(usize, Habit)>,
    /// The rounds.
    pub rounds: Vec<Round>,
}

impl Story {
    /// The story of a seed.
    pub fn draw(seed: u64, wishes: &Wishes) -> Story {
        let random = &mut Random::new(seed);
        let mut layout = Layout::draw(random, wishes);
        if layout.has_only_faults() {
            return chaos::draw(seed, random, layout, &wishes.fault);
        }
        let mut numbers = 1..;
        let habits = habits::draw(random).into_iter().zip(numbers.by_ref());
        let mut habits = Vec::from_iter(habits.map(|(habit, number)| (number, habit)));
        let is_upgraded = random.one_in(8) && wishes.release.is_some() && layout.major == 18;
        if is_upgraded && layout.roles.contains("--replicate-from") {
            // The release reports that such a standby lacks failover slots, but advises nothing.
            layout.roles = "node node4 --replicate-from node3 --failover-priority 0";
        }
        habits.retain(|(_, habit)| !is_upgraded || habit.lines("since").next().is_none());
        let has_archive = habits.iter().any(|(_, habit)| habit.name() == "archive");
        let mut round = |random: &mut Random, actions: Vec<Action>| Round {
            steps: numbers.by_ref().zip(actions).map(|(n, it)| (n, step(random, it))).collect(),
            hold: Duration::from_millis(random.scaled(200, 7000)),
        };
        let mut rounds = Vec::from_iter(is_upgraded.then(|| round(random, vec![Action::Upgrade])));
        for _ in 0..random.between(4, 7) {
            let mut actions = actions(random, &layout, has_archive);
            let needs_all = matches!(
                actions[0],
                Action::RestoreBackup | Action::ChangePassword | Action::MoveNode
            );
            if random.one_in(4) && !needs_all {
                actions.insert(0, Action::HoldBack);
            }
            rounds.push(round(random, actions));
        }
        Story { seed, layout, habits, rounds }
    }

    /// The numbers of its habits and steps.
    pub fn parts(&self) -> Vec<usize> {
        let steps = self.rounds.iter().flat_map(|round| &round.steps).map(|(number, _)| *number);
        self.habits.iter().map(|(number, _)| *number).chain(steps).collect()
    }

    /// The story with only these parts.
    pub fn only(&self, parts: &[usize]) -> Story {
        let mut story = self.clone();
        story.habits.retain(|(number, _)| parts.contains(number));
        for round in &mut story.rounds {
            round.steps.retain(|(number, _)| parts.contains(number));
        }
        story.rounds.retain(|round| !round.steps.is_empty());
        story
    }

    /// Leaves out ever smaller groups of parts, as long as the rest `fails`.
    pub fn reduce(&self, mut fails: impl FnMut(&Story) -> bool) -> Story {
        let mut parts = self.parts();
        let mut size = parts.len();
        while size > 1 {
            size = size.div_ceil(2);
            let mut at = 0;
            while at < parts.len() {
                let rest = [&parts[..at], &parts[parts.len().min(at + size)..]].concat();
                if fails(&self.only(&rest)) {
                    parts = rest;
                } else {
                    at += size;
                }
            }
        }
        self.only(&parts)
    }

    /// Whether it ends with a restore from the WAL archive.
    pub fn is_restored(&self) -> bool {
        self.has("archive") && self.layout.shares_archive
    }

    pub(super) fn is_upgraded(&self) -> bool {
        self.actions().any(|action| matches!(action, Action::Upgrade))
    }

    pub(super) fn has_test_restore(&self) -> bool {
        self.actions().any(|action| matches!(action, Action::TestRestore))
    }

    fn actions(&self) -> impl Iterator<Item = Action> {
        self.rounds.iter().flat_map(|round| &round.steps).map(|(_, step)| step.action)
    }
}

/// The procedures of the manual begin with a healthy cluster.
fn actions(random: &mut Random, layout: &Layout, has_archive: bool) -> Vec<Action> {
    let first = match random.below(12) {
        0 | 1 => Some(Action::TrustDoctor),
        2 => return vec![Action::Disaster],
        3 | 4 if layout.sites.len() > 1 && !layout.shares_archive => Some(Action::Drill),
        5 => Some(Action::RestoreSnapshot),
        6 => Some(Action::Damage(random.pick(&DAMAGES))),
        7 => Some(Action::InterruptPromotion),
        8 => Some(Action::KillWithLock),
        9 if has_archive => Some(Action::RestoreBackup),
        9 => Some(Action::LoseRaftDirectory),
        10 if has_archive => Some(Action::TestRestore),
        10 => Some(Action::MoveNode),
        11 => Some(random.pick(&[Action::MountLate, Action::MountLate, Action::ChangePassword])),
        _ => None,
    };
    let count = random.between(1, 4) - u64::from(first.is_some());
    first.into_iter().chain((0..count).map(|_| action(random, layout))).collect()
}

fn action(random: &mut Random, layout: &Layout) -> Action {
    match random.below(20) {
        0..=9 => {
            let weights = COMMANDS.iter().map(|it| it.weight(layout.sites.len() > 1));
            let command = &COMMANDS[random.weighted(&Vec::from_iter(weights)).expect("a weight")];
            let manner = random.pick(&[
                Manner::Careful,
                Manner::Careful,
                Manner::Careful,
                Manner::Careful,
                Manner::InBackground,
                Manner::InBackground,
                Manner::Twice,
                Manner::Interrupted,
                Manner::Mistyped,
            ]);
            let is_move = command.text.starts_with("site promote") && !random.one_in(4);
            let at = if is_move { Who::Elsewhere(random.index(6)) } else { who(random) };
            Action::Command(command, manner, at)
        }
        10 | 11 => {
            let (command, may_lose) = random.pick(&BEHIND_ITS_BACK);
            Action::Shell(command, may_lose)
        }
        12..=15 => Action::Fault(random.pick(&FAULTS)),
        _ => random.pick(&[
            Action::AlterSystem,
            Action::Shutdown,
            Action::KillMachine,
            Action::KillWithLock,
            Action::PowerCut,
            Action::KillRamd,
            Action::InterruptRepair,
            Action::InterruptRepair,
            Action::InterruptPromotion,
            Action::LoseLink,
            Action::ArchiveRefuses,
        ]),
    }
}

fn who(random: &mut Random) -> Who {
    let number = random.index(12);
    let standby = Who::Standby(number);
    random.pick(&[Who::Primary, Who::Primary, standby, standby, Who::Elsewhere(number)])
}

fn step(random: &mut Random, action: Action) -> Step {
    let pause = Duration::from_millis(random.scaled(1, 2000));
    Step { pause, action, on: who(random), details: random.number() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_story_is_reduced_to_the_parts_that_make_it_fail() {
        for seed in 0..20 {
            let story = Story::draw(seed, &Wishes::default());
            let needed = [2, *story.parts().last().unwrap()];
            let reduced = story.reduce(|it| needed.iter().all(|part| it.parts().contains(part)));
            assert_eq!(reduced.parts(), needed);
        }
    }
}
