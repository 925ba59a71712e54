//! The choice of the next primary among the servers that told how much WAL they have.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use crate::bugs::{self, Bug};
use crate::cluster::ranking::{self, Contender, Occasion};
use crate::cluster::{ClusterState, FOREIGN_TIMELINE, PgRole, Primary, WalStatus};
use crate::raft::NodeId;

/// The next primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Choice {
    /// The node of the server.
    pub(super) node: NodeId,
    /// The timeline on which it will write: a new one, or its own if it still runs as a primary.
    pub(super) timeline: u32,
}

impl Choice {
    /// Chooses `node`, which must be one of `statuses`.
    pub(super) fn of(
        state: &ClusterState,
        statuses: &BTreeMap<NodeId, WalStatus>,
        node: NodeId,
    ) -> Choice {
        let timeline = match statuses.get(&node) {
            Some(WalStatus { pg_role: Some(PgRole::Primary), position, .. }) => position.timeline,
            _ => next_timeline(state, statuses),
        };
        Choice { node, timeline }
    }
}

/// The server whose WAL holds the most of the cluster's history. `me` is the leader.
/// `Err`: for each server, why it cannot be promoted.
///
/// A server is behind another one that has all its WAL and more. Otherwise, a timeline of a later
/// epoch is ahead of one of an earlier epoch, whatever the LSNs: the primary of each epoch was
/// chosen because it had all WAL that counts. A timeline without an epoch comes from a manual
/// promotion.
pub(super) fn choose(
    state: &ClusterState,
    statuses: &BTreeMap<NodeId, WalStatus>,
    me: NodeId,
) -> Result<Choice, BTreeMap<NodeId, String>> {
    let contender = |(&node, status): (&NodeId, &WalStatus)| {
        let epoch = state.epoch_of(&status.position);
        let epoch = epoch.filter(|_| !bugs::on(Bug::LongestWal));
        // If a successor was promoted, the WAL archive may have the history of its timeline.
        // Standbys that restore it cannot follow an earlier timeline.
        let runs = status.pg_role == Some(PgRole::Primary)
            && state.last_timeline() <= status.position.timeline;
        Contender {
            node: node.get(),
            priority: state.members.roles(node).priority,
            epoch: epoch.unwrap_or(0),
            lsn: status.position.lsn,
            is_running: runs,
            ready_slots: status.ready_slots,
            replay_ms: status.replay_ms(),
            leads: node == me,
        }
    };
    let fit = || statuses.iter().filter(|(_, status)| blocker(state, status).is_none());
    // If a running primary was named again, its timeline has a later epoch than the one that
    // branched from it, also on standbys that have not reached the branch.
    let is_behind = |status: &WalStatus| {
        fit().any(|(_, other)| status.position.compare(&other.position) == Some(Ordering::Less))
    };
    let foremost = fit().filter(|(_, status)| !is_behind(status));
    let best = ranking::best(Occasion::Failover, foremost.map(contender));
    match best.and_then(|node| NodeId::new(node.into())) {
        Some(node) => Ok(Choice::of(state, statuses, node)),
        None => Err(statuses
            .iter()
            .map(|(node, status)| (*node, blocker(state, status).unwrap_or_default()))
            .collect()),
    }
}

/// Why a server cannot become the primary; `None` if it can.
pub(super) fn blocker(state: &ClusterState, status: &WalStatus) -> Option<String> {
    let WalStatus { pg_role, position, system_identifier, .. } = status;
    let wanted = state.primary.and_then(|primary| state.members.get(&primary.node));
    let wanted = wanted.and_then(|member| member.system_identifier);
    if pg_role.is_none() {
        Some("its server is starting".to_owned())
    } else if position.timeline == 0 {
        let why = Some(status.blocker.as_str()).filter(|why| !why.is_empty());
        Some(why.unwrap_or("its WAL position is unknown").to_owned())
    } else if wanted.is_some_and(|wanted| wanted != *system_identifier) {
        Some("its server holds another database cluster".to_owned())
    } else if state.epoch_of(position).is_none() {
        Some(format!("its timeline {} {FOREIGN_TIMELINE}", position.timeline))
    } else {
        Some(status.blocker.clone()).filter(|blocker| !blocker.is_empty())
    }
}

/// Only the named primary writes its timeline. Any other server that does is a copy, whose WAL may
/// be longer although it lacks commits.
pub(super) fn block_copy(state: &ClusterState, node: NodeId, status: &mut WalStatus) {
    let is_of_other =
        |named: Primary| named.node != node && named.timeline == status.position.timeline;
    if status.pg_role == Some(PgRole::Primary) && state.primary.is_some_and(is_of_other) {
        status.blocker = "its server is a copy of the primary, with WAL of its own".to_owned();
    }
}

/// Whether a server's reported position covers all commits that it has confirmed. A standby that
/// has replayed WAL beyond the end of its timeline may have confirmed commits that it cannot
/// replay.
pub(super) fn shows_all_commits(state: &ClusterState, status: &WalStatus) -> bool {
    let end = state.end_of(status.position.timeline).unwrap_or(u64::MAX);
    status.pg_role == Some(PgRole::Primary) || status.position.lsn <= end
}

/// The servers with WAL that `best` lacks. They must be rewound before they can follow it.
pub(super) fn diverged(statuses: &BTreeMap<NodeId, WalStatus>, best: NodeId) -> Vec<NodeId> {
    let Some(chosen) = statuses.get(&best) else { return Vec::new() };
    let apart = |status: &WalStatus| {
        let order = status.position.compare(&chosen.position);
        !matches!(order, Some(Ordering::Less | Ordering::Equal))
    };
    let others = statuses.iter().filter(|(node, status)| **node != best && apart(status));
    others.map(|(node, _)| *node).collect()
}

/// A timeline that no server can have used yet.
pub(super) fn next_timeline(state: &ClusterState, statuses: &BTreeMap<NodeId, WalStatus>) -> u32 {
    let named = if bugs::on(Bug::TimelineTwice) { 0 } else { state.last_timeline() };
    let seen = statuses.values().map(|status| status.position.timeline);
    seen.fold(named, u32::max).saturating_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Command, Member, Switch, Uuid, WalPosition};
    use crate::raft::{EntryId, LogIndex, Term};

    fn id(node: u32) -> NodeId {
        NodeId::new(node.into()).unwrap()
    }

    /// Three members, of one database cluster, and these primaries one after the other.
    fn state(primaries: &[(u32, u32)]) -> ClusterState {
        let mut state = ClusterState::default();
        let member = |node| Member {
            id: id(node),
            name: String::new(),
            raft_address: crate::cluster::Address::new("localhost", 7400).unwrap(),
            pg_address: None,
            directory: None,
            system_identifier: Some(7),
            voter: true,
            roles: Default::default(),
        };
        let members = (1..=3).map(member).collect();
        let genesis = Command::Genesis {
            cluster: Uuid::from_bytes([1; 16]),
            members,
            version: Default::default(),
        };
        let named = primaries.iter().zip(1..).map(|(&(node, timeline), epoch)| {
            Command::SetPrimary { primary: Primary { node: id(node), epoch, timeline } }
        });
        for (command, index) in [genesis].into_iter().chain(named).zip(1..) {
            state.apply(EntryId { term: Term(1), index: LogIndex(index) }, Some(command));
        }
        state
    }

    fn standby(timeline: u32, lsn: u64, history: &[(u32, u64)]) -> WalStatus {
        let history = history.iter().map(|&(timeline, ends)| Switch { timeline, ends }).collect();
        WalStatus {
            pg_role: Some(PgRole::Standby),
            position: WalPosition { timeline, lsn, history },
            system_identifier: 7,
            ..WalStatus::default()
        }
    }

    fn primary(timeline: u32, lsn: u64) -> WalStatus {
        WalStatus { pg_role: Some(PgRole::Primary), ..standby(timeline, lsn, &[]) }
    }

    fn chosen(state: &ClusterState, statuses: &[(u32, WalStatus)], me: u32) -> Option<(u32, u32)> {
        let statuses = statuses.iter().map(|(node, s)| (id(*node), s.clone())).collect();
        let choice = choose(state, &statuses, id(me)).ok()?;
        Some((choice.node.get(), choice.timeline))
    }

    #[test]
    fn the_standby_with_the_most_wal_is_promoted_to_a_new_timeline() {
        let state = state(&[(1, 1)]);
        let statuses = [(2, standby(1, 50, &[])), (3, standby(1, 60, &[]))];
        assert_eq!(chosen(&state, &statuses, 2), Some((3, 2)));
    }

    #[test]
    fn among_equal_standbys_the_leader_is_chosen() {
        let state = state(&[(1, 1)]);
        let statuses = [(2, standby(1, 60, &[])), (3, standby(1, 60, &[]))];
        assert_eq!(chosen(&state, &statuses, 2), Some((2, 2)));
        assert_eq!(chosen(&state, &statuses, 3), Some((3, 2)));
    }

    #[test]
    fn among_equal_standbys_the_one_with_less_wal_to_replay_is_chosen() {
        let state = state(&[(1, 1)]);
        let behind = |bytes| WalStatus { unreplayed_bytes: bytes, ..standby(1, 60, &[]) };
        let statuses = [(2, behind(900_000)), (3, behind(0))];
        assert_eq!(chosen(&state, &statuses, 2), Some((2, 2)));
        let statuses = [(2, behind(30 << 20)), (3, behind(900_000))];
        assert_eq!(chosen(&state, &statuses, 2), Some((3, 2)));
    }

    #[test]
    fn a_timeline_of_a_later_epoch_is_ahead_whatever_the_lsns() {
        let state = state(&[(1, 1), (2, 2)]);
        let statuses = [(1, primary(1, 900)), (3, standby(2, 70, &[(1, 50)]))];
        assert_eq!(chosen(&state, &statuses, 1), Some((3, 3)));
        let statuses = statuses.map(|(node, s)| (id(node), s)).into_iter().collect();
        assert_eq!(diverged(&statuses, id(3)), [id(1)]);
    }

    #[test]
    fn a_former_primary_is_named_again_only_if_no_standby_has_its_wal() {
        let statuses = [(1, primary(1, 60)), (3, standby(1, 60, &[]))];
        assert_eq!(chosen(&state(&[(1, 1)]), &statuses, 3), Some((1, 1)));
        let state = state(&[(1, 1), (2, 2)]);
        assert_eq!(chosen(&state, &statuses, 3), Some((3, 3)));
        let statuses = [(1, primary(1, 60)), (3, standby(1, 59, &[]))];
        assert_eq!(chosen(&state, &statuses, 3), Some((1, 1)));
    }

    #[test]
    fn timelines_are_ranked_by_epoch_not_by_number() {
        // Node 2 was named for timeline 2 and failed, and node 1 continued on timeline 1. Node 2
        // comes back on timeline 2, but the history of node 1 counts.
        let state = state(&[(1, 1), (2, 2), (1, 1)]);
        let statuses = [(2, primary(2, 900)), (3, standby(1, 80, &[]))];
        assert_eq!(chosen(&state, &statuses, 2), Some((3, 3)));
    }

    /// Node 1 was named again while it still ran. Before it knew that, ramd made it a standby of
    /// node 2, which had all acknowledged commits.
    #[test]
    fn a_server_is_behind_another_one_that_has_all_its_wal() {
        let state = state(&[(1, 1), (2, 2), (1, 1)]);
        let statuses = [(1, standby(2, 90, &[(1, 60)])), (3, standby(1, 58, &[]))];
        assert_eq!(chosen(&state, &statuses, 3), Some((1, 3)));
        let statuses = [(1, standby(2, 90, &[(1, 60)])), (3, standby(1, 61, &[]))];
        assert_eq!(chosen(&state, &statuses, 1), Some((3, 3)));
    }

    #[test]
    fn manually_promoted_foreign_and_blocked_servers_are_not_candidates() {
        let state = state(&[(1, 1)]);
        let foreign = WalStatus { system_identifier: 8, ..standby(1, 99, &[]) };
        let paused = WalStatus { blocker: "recovery is paused".into(), ..standby(1, 99, &[]) };
        let starting = WalStatus { pg_role: None, ..standby(1, 99, &[]) };
        let by_hand = standby(9, 99, &[(1, 10)]);
        for bad in [foreign, paused, starting, by_hand, WalStatus::default()] {
            let statuses = [(2, bad.clone()), (3, standby(1, 5, &[]))];
            assert_eq!(chosen(&state, &statuses, 2).map(|(node, _)| node), Some(3), "{bad:?}");
            let alone = [(id(2), bad)].into_iter().collect();
            let why = choose(&state, &alone, id(2)).unwrap_err();
            assert!(why.values().all(|why| !why.is_empty()), "{why:?}");
        }
    }

    #[test]
    fn manually_promoted_servers_are_not_candidates_even_on_a_known_timeline_number() {
        let mut state = state(&[(1, 1), (2, 2), (1, 3)]);
        for (timeline, fork) in [(2, (1, 50)), (3, (2, 60))] {
            let fork = Switch { timeline: fork.0, ends: fork.1 };
            let entry = EntryId { term: Term(1), index: state.applied.next() };
            state.apply(entry, Some(Command::SetFork { timeline, fork }));
        }
        let ends = [1, 2, 3, 9].map(|timeline| state.end_of(timeline));
        assert_eq!(ends, [Some(50), Some(60), None, None]);
        let by_hand = [
            standby(2, 900, &[(1, 40)]),
            standby(3, 900, &[(1, 40), (2, 45)]),
            standby(3, 900, &[(1, 50), (2, 45)]),
        ];
        for bad in by_hand {
            let statuses = [(3, bad.clone()), (2, standby(2, 55, &[(1, 50)]))];
            assert_eq!(chosen(&state, &statuses, 2), Some((2, 4)), "{bad:?}");
        }
        let statuses = [(3, standby(3, 70, &[(1, 50), (2, 60)])), (2, standby(2, 55, &[(1, 50)]))];
        assert_eq!(chosen(&state, &statuses, 2), Some((3, 4)));
    }

    /// The log assigned timeline 2 to node 2, but the WAL archive had a history file of timeline 2.
    /// So its standby is on timeline 3, which the log does not know yet.
    #[test]
    fn a_standby_on_a_timeline_that_the_log_does_not_know_yet_is_a_candidate() {
        let mut state = state(&[(1, 1), (2, 2)]);
        let statuses = [(1, standby(1, 50, &[])), (3, standby(3, 51, &[(1, 50)]))];
        assert_eq!(chosen(&state, &statuses, 1), Some((3, 4)));
        // Once the log knows where timeline 2 begins, timeline 3 can only be that of a manual
        // promotion.
        let entry = EntryId { term: Term(1), index: state.applied.next() };
        let fork = Switch { timeline: 1, ends: 50 };
        state.apply(entry, Some(Command::SetFork { timeline: 2, fork }));
        assert_eq!(chosen(&state, &statuses, 1), Some((1, 4)));
    }

    #[test]
    fn a_promotion_gets_a_timeline_that_neither_the_log_nor_a_server_has() {
        let state = state(&[(1, 4), (2, 5)]);
        let statuses = [(3, standby(4, 5, &[]))];
        assert_eq!(chosen(&state, &statuses, 3), Some((3, 6)));
        // Node 2 was promoted manually, so the log does not know its timeline.
        let statuses = [(3, standby(4, 5, &[])), (2, primary(9, 5))];
        assert_eq!(chosen(&state, &statuses, 3), Some((3, 10)));
    }
}
