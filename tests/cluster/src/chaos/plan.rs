//! Random plans of faults from a seed.
//!
//! A plan contains roles instead of nodes, so that a seed always results in the same plan. The node
//! with the role is determined when the fault starts.

use std::fmt;
use std::time::Duration;

use crate::random::Random;

use super::condition::Condition;
use super::fault::{FAULTS, Fault};

/// The role of the affected node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// The primary.
    Primary,
    /// A standby by its number in the order of the ids.
    Standby(usize),
}

/// Faults that end a primary, or cut it off.
const LOSSES: [Fault; 4] = [Fault::KillPostmaster, Fault::KillAll, Fault::StopAll, Fault::Isolate];

/// A fault as part of a round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Strike {
    /// The fault.
    pub fault: Fault,
    /// The affected role.
    pub target: Target,
    /// The time since the previous fault, or since the start of the round.
    pub after: Duration,
}

/// The faults between two healthy states of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Round {
    /// The condition during these faults.
    pub condition: Option<Condition>,
    /// One or two faults.
    pub strikes: Vec<Strike>,
    /// The time from the last fault to the repair.
    pub hold: Duration,
    /// Whether stopped servers start before there is another primary.
    pub restart_at_once: bool,
}

impl Round {
    /// Plans a round for a cluster of `nodes` nodes. Always draws as many random numbers.
    pub fn draw(random: &mut Random, nodes: usize) -> Round {
        let mut condition = Condition::draw(random, nodes);
        let (first, mut second) = (Strike::draw(random, nodes), Strike::draw(random, nodes));
        let (loss, is_double) = (random.pick(&LOSSES), random.below(4) == 0);
        let mut is_double = is_double && second.endangers().is_none();
        if let Some(target) = first.endangers() {
            // Soon after it, because pgraft and PostgreSQL repair the damage in some 100 ms.
            second = Strike { fault: loss, target, after: second.after / 4 };
            condition = condition.map(|condition| condition.beside(first.target, nodes));
            is_double = true;
        }
        let strikes = if is_double { vec![first, second] } else { vec![first] };
        // Short faults end within the lease; long ones last longer than all timeouts.
        let hold_ms = match random.below(3) {
            0 => 50 + random.below(700),
            1 => 700 + random.below(1800),
            _ => 2500 + random.below(6500),
        };
        let hold = Duration::from_millis(hold_ms);
        Round { condition, strikes, hold, restart_at_once: random.below(3) == 0 }
    }

    /// Whether a standby may lack more than the most recent WAL of the primary.
    pub fn delays_replication(&self) -> bool {
        self.condition.is_some_and(Condition::delays_replication)
    }

    /// Whether commits may be lost in asynchronous mode.
    pub fn may_lose(&self) -> bool {
        self.delays_replication() || !self.strikes.iter().all(|strike| strike.fault.is_planned())
    }

    /// Whether a standby loses WAL that it has confirmed.
    pub fn replaces_data(&self) -> bool {
        self.strikes.iter().any(|strike| strike.fault.replaces_data())
    }

    /// Whether the round has this fault.
    pub fn has(&self, fault: Fault) -> bool {
        self.strikes.iter().any(|strike| strike.fault == fault)
    }

    /// A round with one given fault.
    pub fn of(fault: Fault, target: Target, hold: Duration) -> Round {
        let strike = Strike { fault, target, after: Duration::ZERO };
        Round { condition: None, strikes: vec![strike], hold, restart_at_once: false }
    }
}

impl Strike {
    fn draw(random: &mut Random, nodes: usize) -> Strike {
        let fault = FAULTS[random.index(FAULTS.len())];
        let standby = random.index(nodes - 1);
        // Faults of the primary are the most important ones.
        let target = match random.below(4) == 0 || fault.needs_standby() {
            true => Target::Standby(standby),
            false => Target::Primary,
        };
        let after = Duration::from_millis(random.below(800));
        Strike { fault, target, after }
    }

    /// The server that has to be lost soon after the fault, because the fault does no harm before.
    fn endangers(&self) -> Option<Target> {
        match self.fault {
            // Afterwards, another server may lack commits that this one, or none, has confirmed.
            Fault::Reinitialize | Fault::Restore | Fault::ResetNames | Fault::ResetAll => {
                Some(Target::Primary)
            }
            Fault::ReplayHangs | Fault::PauseReplay | Fault::ArchiveHangs => Some(Target::Primary),
            Fault::OtherMode => Some(self.target),
            _ => None,
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Primary => f.write_str("primary"),
            Target::Standby(number) => write!(f, "standby {}", number + 1),
        }
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(condition) = self.condition {
            write!(f, "{condition}: ")?;
        }
        for (number, strike) in self.strikes.iter().enumerate() {
            if number > 0 {
                write!(f, " + {} ms: ", strike.after.as_millis())?;
            }
            write!(f, "{} {}", strike.fault, strike.target)?;
        }
        write!(f, ", {} ms", self.hold.as_millis())?;
        if self.restart_at_once { f.write_str(", restart at once") } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_determines_the_plan() {
        let plan = |seed| {
            let mut random = Random::new(seed);
            (0..50).map(|_| Round::draw(&mut random, 3)).collect::<Vec<_>>()
        };
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7), plan(8));
    }

    #[test]
    fn only_one_standby_loses_data_and_the_primary_is_lost_afterwards() {
        let mut random = Random::new(1);
        let rounds: Vec<Round> = (0..2000).map(|_| Round::draw(&mut random, 3)).collect();
        let rounds: Vec<&Round> = rounds.iter().filter(|round| round.replaces_data()).collect();
        assert!(rounds.len() > 100);
        for round in rounds {
            let [first, second] = round.strikes[..] else { panic!("{round}") };
            assert!(first.fault.replaces_data() && first.target != Target::Primary, "{round}");
            assert!(LOSSES.contains(&second.fault) && second.target == Target::Primary, "{round}");
        }
    }
}
