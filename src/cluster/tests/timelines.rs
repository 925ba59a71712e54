//! Tests of the primaries and their timelines, and of the epoch of a server's WAL.

use super::*;

fn primary(node_id: i64, epoch: u64, timeline: u32) -> Primary {
    Primary { node: node(node_id), epoch, timeline }
}

fn name(primary: Primary) -> Command {
    Command::SetPrimary { primary }
}

fn fork(timeline: u32, from: u32, ends: u64) -> Command {
    Command::SetFork { timeline, fork: Switch { timeline: from, ends } }
}

/// The end of WAL on `timeline`, whose ancestors end at these LSNs.
fn position(timeline: u32, history: &[(u32, u64)]) -> WalPosition {
    let history = history.iter().map(|&(timeline, ends)| Switch { timeline, ends }).collect();
    WalPosition { timeline, lsn: 1000, history }
}

/// Node 1 is the primary on timeline 1, then node 2 on timeline 2, then node 3 on timeline 3, whose
/// promotion is not complete.
fn after_two_failovers() -> ClusterState {
    after([
        genesis(),
        name(primary(1, 1, 1)),
        name(primary(2, 2, 2)),
        fork(2, 1, 100),
        name(primary(3, 3, 3)),
    ])
}

#[test]
fn the_next_primary_is_a_member_and_has_the_next_epoch() {
    let state = after_two_failovers();
    assert_eq!(state.primary, Some(primary(3, 3, 3)));
    changes_nothing(&state, name(primary(1, 3, 4)));
    changes_nothing(&state, name(primary(1, 5, 4)));
    changes_nothing(&state, name(primary(4, 4, 4)));
    let mut state = state;
    let next = primary(1, 4, 4);
    assert_eq!(apply(&mut state, name(next)), Applied::PrimaryNamed(next));
}

#[test]
fn another_database_on_the_primary_begins_a_new_epoch() {
    for (version, id, epoch) in
        [(Version::V1_3, 1, 2), (Version::V1_3, 2, 1), (Version::V1_2, 1, 1)]
    {
        let holds = |database| Command::Update {
            member: Member { system_identifier: Some(database), ..member(id) },
        };
        let state = after([
            genesis(),
            Command::SetVersion { version },
            name(primary(1, 1, 1)),
            holds(17),
            holds(18),
        ]);
        assert_eq!(state.primary, Some(primary(1, epoch, 1)), "{version}, node {id}");
    }
}

#[test]
fn a_promotion_is_complete_when_its_fork_is_known() {
    let mut state = after_two_failovers();
    assert!(!state.is_promotion_complete());
    let ends = Switch { timeline: 2, ends: 200 };
    assert_eq!(apply(&mut state, fork(3, 2, 200)), Applied::ForkKnown { timeline: 3, fork: ends });
    assert!(state.is_promotion_complete());
    changes_nothing(&state, fork(3, 2, 201));
    changes_nothing(&state, fork(4, 3, 300));
}

#[test]
fn the_epoch_of_wal_follows_from_its_timeline() {
    let state = after_two_failovers();
    assert_eq!(state.epoch_of(&position(1, &[])), Some(1));
    assert_eq!(state.epoch_of(&position(2, &[(1, 100)])), Some(2));
    assert_eq!(state.epoch_of(&position(3, &[(1, 100), (2, 200)])), Some(3));
    // A manual promotion chose the same timeline number.
    assert_eq!(state.epoch_of(&position(2, &[(1, 99)])), None);
    assert_eq!(state.epoch_of(&position(3, &[(1, 99), (2, 200)])), None);
}

/// PostgreSQL skips a timeline whose history file is in the WAL archive.
#[test]
fn wal_of_an_unfinished_promotion_has_its_epoch_on_a_later_timeline() {
    let mut state = after_two_failovers();
    assert_eq!(state.epoch_of(&position(4, &[(1, 100), (2, 200)])), Some(3));
    assert_eq!(state.epoch_of(&position(5, &[(1, 100), (2, 200)])), Some(3));
    // This server left timeline 3, so it was promoted after node 3.
    assert_eq!(state.epoch_of(&position(4, &[(1, 100), (2, 200), (3, 300)])), None);
    assert!(!state.is_foreign_timeline(4));
    apply(&mut state, fork(3, 2, 200));
    assert_eq!([0, 1, 3, 4].map(|it| state.is_foreign_timeline(it)), [false, false, false, true]);
    assert_eq!(state.epoch_of(&position(4, &[(1, 100), (2, 200)])), None, "it is complete");
}

#[test]
fn a_forgotten_timeline_is_older_than_all_others() {
    let later = (2..=TIMELINES_MAX as u32 + 1).map(|n| name(primary(1, n.into(), n)));
    let mut state = after([genesis(), name(primary(1, 1, 1))].into_iter().chain(later));
    assert_eq!(state.timelines.len(), TIMELINES_MAX);
    assert_eq!(state.epoch_of(&position(1, &[])), Some(0));
    assert_eq!(state.epoch_of(&position(2, &[])), Some(2));
    let next = TIMELINES_MAX as u32 + 2;
    apply(&mut state, name(primary(1, next.into(), next)));
    assert_eq!(state.epoch_of(&position(2, &[])), Some(0));
}

#[test]
fn the_end_of_a_timeline_is_where_the_history_of_the_primary_left_it() {
    let mut state = after_two_failovers();
    assert_eq!(state.end_of(1), None, "the promotion is not complete");
    apply(&mut state, fork(3, 2, 200));
    assert_eq!((state.end_of(1), state.end_of(2)), (Some(100), Some(200)));
    assert_eq!((state.end_of(3), state.end_of(4)), (None, None));
}

#[test]
fn a_timeline_that_was_given_up_ends_where_it_branches_from_the_history_of_the_primary() {
    let mut state = after_two_failovers();
    apply(&mut state, fork(3, 2, 200));
    assert_eq!(state.abandoned_timeline(), None);
    apply(&mut state, name(primary(1, 4, 1)));
    assert_eq!([1, 2, 3].map(|timeline| state.end_of(timeline)), [None, Some(100), Some(100)]);
    assert_eq!(state.abandoned_timeline(), Some(3));
    apply(&mut state, name(primary(2, 5, 4)));
    apply(&mut state, fork(4, 1, 150));
    let ends = [1, 2, 3, 4].map(|timeline| state.end_of(timeline));
    assert_eq!(ends, [Some(150), Some(100), Some(100), None]);
    assert_eq!(state.abandoned_timeline(), None);
}
