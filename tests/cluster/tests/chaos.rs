//! Some fixed rounds of `make chaos`: faults that cause a failover, and faults that must not.

use std::time::Duration;

use pgraft_cluster::chaos::{Activity, Chaos, Condition, Fault, Mode, Round, Target};
use pgraft_cluster::{Failure, Result, repetitions};

const SEED: u64 = 1;
/// Longer than the lease and an election.
const LONG: Duration = Duration::from_millis(4500);
/// Long enough for a failover if the other nodes still receive messages of the primary.
const LONGER: Duration = Duration::from_secs(8);
/// Shorter than all timeouts.
const SHORT: Duration = Duration::from_millis(300);

/// Faults that replace the primary, and faults that must not.
const ROUNDS: [(Fault, Target, Duration, bool); 10] = [
    (Fault::KillAll, Target::Primary, SHORT, true),
    (Fault::StopAll, Target::Primary, SHORT, false),
    (Fault::StopAll, Target::Primary, LONG, true),
    (Fault::Isolate, Target::Primary, LONG, true),
    (Fault::CutFromOne, Target::Primary, LONG, false),
    (Fault::CutOut, Target::Primary, LONG, true),
    (Fault::CutIn, Target::Primary, LONGER, true),
    (Fault::KillPostmaster, Target::Standby(0), SHORT, false),
    (Fault::StopFast, Target::Primary, LONG, true),
    (Fault::Transfer, Target::Primary, LONG, true),
];

/// A fault of all servers, and one after which pgraft has to restore its settings.
const OF_ALL: [(Fault, Target, Duration, bool); 2] = [
    (Fault::PowerCut, Target::Primary, LONG, true),
    (Fault::ResetAll, Target::Primary, SHORT, false),
];

/// The conditions of some of these rounds, by their number from 0.
const CONDITIONS: [(usize, Activity, Option<usize>); 4] = [
    (0, Activity::Query, None),
    (1, Activity::Clone, Some(0)),
    (3, Activity::Refused, Some(0)),
    (4, Activity::BulkLoad, None),
];

fn single(faults: &[(Fault, Target, Duration, bool)]) -> Vec<(Round, bool)> {
    faults.iter().map(|&(fault, on, hold, moves)| (Round::of(fault, on, hold), moves)).collect()
}

/// The faults, and two at the same time: some backends stop, and their node is isolated. Usually,
/// each mode plays every other round, beginning with `first`.
fn rounds(first: usize) -> Vec<(Round, bool)> {
    let mut rounds = single(&ROUNDS);
    let mut two = Round::of(Fault::StopBackends, Target::Primary, LONG);
    two.strikes.extend(Round::of(Fault::Isolate, Target::Primary, LONG).strikes);
    rounds.push((two, true));
    for (number, activity, standby) in CONDITIONS {
        rounds[number].0.condition = Some(Condition { activity, standby });
    }
    let (first, step) = repetitions((first, 2), (0, 1));
    rounds.into_iter().skip(first).step_by(step).collect()
}

fn play(name: &str, mode: Mode, rounds: Vec<(Round, bool)>) {
    let all = || -> Result<()> {
        let archive = mode != Mode::Async;
        let mut chaos = Chaos::begin(name, 3, mode, archive, SEED)?;
        for (round, moves) in rounds {
            let outcome = chaos
                .play(&round)
                .map_err(|failure| Failure::new(format!("{round}: {failure}")))?;
            println!("{round}\n      {outcome}");
            let moved = outcome.before != outcome.after;
            chaos.expect(moved == moves, &format!("{round}: {outcome}"))?;
        }
        chaos.end().map(drop)
    };
    if let Err(failure) = all() {
        panic!("{failure}");
    }
}

#[test]
fn asynchronous_replication_loses_only_commits_in_the_loss_window() {
    play("chaos-async", Mode::Async, rounds(1));
}

#[test]
fn the_default_mode_loses_no_commit() {
    play("chaos-auto", Mode::Auto, rounds(0));
}

#[test]
fn quorum_replication_loses_no_commit() {
    play("chaos-quorum", Mode::Quorum, rounds(0));
}

#[test]
fn a_power_cut_and_a_reset_of_all_settings_lose_no_commit() {
    play("chaos-of-all", Mode::Auto, single(&OF_ALL));
}
