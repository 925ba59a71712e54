//! Some fixed rounds of `make chaos`: faults that cause a failover, and faults that must not.

use std::time::Duration;

use pgraft_cluster::chaos::{Activity, Condition, Fault, Mode};
use pgraft_cluster::repetitions;
use pgraft_cluster::soak::{Round, Story, Who};

/// Longer than the lease and an election.
const LONG: Duration = Duration::from_millis(4500);
/// Long enough for a failover if the other nodes still receive messages of the primary.
const LONGER: Duration = Duration::from_secs(8);
/// Shorter than all timeouts.
const SHORT: Duration = Duration::from_millis(300);

/// Faults that replace the primary, and faults that must not.
const ROUNDS: [(Fault, Who, Duration, bool); 10] = [
    (Fault::KillAll, Who::Primary, SHORT, true),
    (Fault::StopAll, Who::Primary, SHORT, false),
    (Fault::StopAll, Who::Primary, LONG, true),
    (Fault::Isolate, Who::Primary, LONG, true),
    (Fault::CutFromOne, Who::Primary, LONG, false),
    (Fault::CutOut, Who::Primary, LONG, true),
    (Fault::CutIn, Who::Primary, LONGER, true),
    (Fault::KillPostmaster, Who::Standby(0), SHORT, false),
    (Fault::StopFast, Who::Primary, LONG, true),
    (Fault::Transfer, Who::Primary, LONG, true),
];

/// A fault of all servers, and one after which pgraft has to restore its settings.
const OF_ALL: [(Fault, Who, Duration, bool); 2] =
    [(Fault::PowerCut, Who::Primary, LONG, true), (Fault::ResetAll, Who::Primary, SHORT, false)];

/// The conditions of some of these rounds, by their number from 0.
const CONDITIONS: [(usize, Activity, Option<usize>); 4] = [
    (0, Activity::Query, None),
    (1, Activity::Clone, Some(0)),
    (3, Activity::Refused, Some(0)),
    (4, Activity::BulkLoad, None),
];

/// The faults, and two at the same time: some backends stop, and their node is isolated. Usually,
/// each mode plays every other round, beginning with `first`.
fn rounds(first: usize) -> Vec<(Round, bool)> {
    let round = |(number, (fault, on, hold, moves))| {
        let condition = CONDITIONS.iter().find(|it| it.0 == number);
        let condition = condition.map(|&(_, activity, standby)| Condition { activity, standby });
        (Round::of(condition, &[(fault, on)], hold), moves)
    };
    let two = [(Fault::StopBackends, Who::Primary), (Fault::Isolate, Who::Primary)];
    let rounds = ROUNDS.into_iter().enumerate().map(round);
    let (first, step) = repetitions((first, 2), (0, 1));
    rounds.chain([(Round::of(None, &two, LONG), true)]).skip(first).step_by(step).collect()
}

/// The seed names the folder.
fn play(seed: u64, mode: Mode, rounds: Vec<(Round, bool)>) {
    let (rounds, moves): (Vec<_>, Vec<_>) = rounds.into_iter().unzip();
    Story::of(seed, mode, mode != Mode::Async, rounds)
        .play_checking(&|index, outcome, _| (outcome.before != outcome.after) == moves[index])
        .unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn asynchronous_replication_loses_only_commits_in_the_loss_window() {
    play(901, Mode::Async, rounds(1));
}

#[test]
fn the_default_mode_loses_no_commit() {
    play(902, Mode::Auto, rounds(0));
}

#[test]
fn quorum_replication_loses_no_commit() {
    play(903, Mode::Quorum, rounds(0));
}

#[test]
fn a_power_cut_and_a_reset_of_all_settings_lose_no_commit() {
    let round = |(fault, on, hold, moves)| (Round::of(None, &[(fault, on)], hold), moves);
    play(904, Mode::Auto, OF_ALL.map(round).into());
}
