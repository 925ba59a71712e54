//! What the loop remembers from one turn to the next.

use std::time::Duration;

use pgraft::repair::policy::{Orders, ServerState, Situation};
use pgraft::repair::turn::{self, Event, Memory, Observation};
use pgraft::repair::{Facts, Halt, Known, Step};

/// Makes a turn up to the question whether the cluster is paused. Returns whether that is urgent.
fn asks_urgently(memory: &mut Memory, server: ServerState) -> Option<bool> {
    let event = Event::Observation(Box::new(Observation {
        situation: Situation { server, ..Situation::default() },
        orders: Orders { auto_start: true, ..Orders::default() },
        ..Observation::default()
    }));
    let mut facts = Facts::default();
    loop {
        match turn::next(memory, &event, &facts) {
            Err(Halt::Do(Step::Turn(turn::Step::IsPaused { is_urgent }))) => {
                return Some(is_urgent);
            }
            Err(Halt::Do(_)) => facts.outcomes.add(Known::Ok(())),
            turned => {
                *memory = turned.unwrap().memory;
                return None;
            }
        }
    }
}

#[test]
fn after_a_reboot_slow_members_have_time_to_tell_of_a_pause() {
    let mut memory = Memory::new(Duration::from_secs(1), Duration::from_secs(1));
    assert_eq!(asks_urgently(&mut memory, ServerState::Stopped), Some(false));
    assert_eq!(asks_urgently(&mut memory, ServerState::Running), None);
    assert_eq!(asks_urgently(&mut memory, ServerState::Stopped), Some(true));
}
