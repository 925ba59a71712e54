//! Random plans of faults and commands for machines with ramd.

use std::fmt;
use std::time::Duration;

use super::Shape;
use crate::chaos::Fault;
use crate::random::Random;

/// A fault or a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// A fault of the server or of its network.
    Server(Fault),
    /// SIGKILL of the server and its ramd.
    KillMachine,
    /// SIGKILL of ramd, which also ends its programs.
    KillRamd,
    /// SIGKILL of the witness.
    KillWitness,
    /// `pgraftctl switchover`
    Switchover,
    /// `pgraftctl reinit`
    Reinit,
    /// All packets between the sites are lost.
    CutSites,
    /// `pgraftctl site promote` at the standby site.
    MoveSite,
    /// All machines of the primary site are killed, and the other site is promoted by force.
    LoseSite,
}

const FOR_ALL: [Event; 15] = [
    Event::Server(Fault::KillPostmaster),
    Event::Server(Fault::KillWorker),
    Event::Server(Fault::KillAll),
    Event::Server(Fault::StopAll),
    Event::Server(Fault::Isolate),
    Event::Server(Fault::Isolate),
    Event::Server(Fault::CutOut),
    Event::Server(Fault::CutFromOne),
    Event::Server(Fault::Flap),
    Event::Server(Fault::StopFast),
    Event::KillMachine,
    Event::KillMachine,
    Event::KillRamd,
    Event::Switchover,
    Event::Reinit,
];

/// The events between two healthy states.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// Each with its pause before, and its node: 0 is the primary, and the others follow by id.
    pub events: Vec<(Duration, Event, usize)>,
    /// The archive refuses all files until the faults end.
    pub archive_refuses: bool,
    /// The time from the last event to the end of the faults.
    pub hold: Duration,
    /// So often a ramd is killed afterwards, preferably one that repairs its server.
    pub interruptions: u64,
}

impl Plan {
    /// Plans a round.
    pub fn draw(random: &mut Random, shape: Shape) -> Plan {
        let own: &[Event] = match shape {
            Shape::Witness => &[Event::KillWitness, Event::KillWitness],
            Shape::Sites => &[Event::CutSites, Event::MoveSite, Event::MoveSite, Event::LoseSite],
        };
        let choice = [&FOR_ALL[..], own, own].concat();
        let count = random.between(1, 3);
        let mut events = Vec::from_iter((0..count).map(|_| {
            let node = if random.coin() { 0 } else { random.index(shape.servers() as usize) };
            (Duration::from_millis(random.below(1500)), random.pick(&choice), node)
        }));
        // A forced promotion needs a site that works.
        if let Some(&loss) = events.iter().find(|(_, event, _)| *event == Event::LoseSite) {
            events = vec![loss];
        }
        Plan {
            events,
            archive_refuses: random.coin(),
            hold: Duration::from_millis(random.scaled(200, 8000)),
            interruptions: random.below(3),
        }
    }

    /// A round with one event at the primary.
    pub fn of(event: Event, hold: Duration) -> Plan {
        let events = vec![(Duration::ZERO, event, 0)];
        Plan { events, archive_refuses: true, hold, interruptions: 1 }
    }

    pub(super) fn has(&self, is_it: impl Fn(Event) -> bool) -> bool {
        self.events.iter().any(|(_, event, _)| is_it(*event))
    }

    /// Whether commits may be lost in asynchronous mode.
    pub(super) fn may_lose(&self) -> bool {
        self.has(|event| matches!(event, Event::Server(_) | Event::KillMachine))
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (pause, event, node) in &self.events {
            let role = if *node == 0 { "primary".to_owned() } else { format!("standby {node}") };
            write!(f, "{} ms: ", pause.as_millis())?;
            match event {
                Event::Server(fault) => write!(f, "{fault} {role}, "),
                Event::KillMachine => write!(f, "kill machine of {role}, "),
                Event::KillRamd => write!(f, "kill ramd of {role}, "),
                Event::KillWitness => f.write_str("kill witness, "),
                Event::Switchover => write!(f, "switchover at {role}, "),
                Event::Reinit => write!(f, "reinitialize {role}, "),
                Event::CutSites => f.write_str("cut between sites, "),
                Event::MoveSite => f.write_str("move to other site, "),
                Event::LoseSite => f.write_str("lose site, "),
            }?;
        }
        write!(f, "{} ms, {} interruptions", self.hold.as_millis(), self.interruptions)?;
        f.write_str(if self.archive_refuses { ", archive refuses" } else { "" })
    }
}
