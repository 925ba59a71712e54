//! Which standbys confirm the WAL of this primary in time, for `synchronous_mode = auto`.
//!
//! The WAL senders tell that, because a commit waits for them. A standby's own report does not
//! show a connection that only passes data in one direction, or one that does not count.

use std::collections::{BTreeMap, VecDeque};

use super::{CHECK_AGAIN, Changes, Server};
use crate::raft::NodeId;

/// The time to record another rule in the log, and to reload the setting.
const CHANGE_NS: u64 = 500_000_000;

#[derive(Debug, Default)]
pub(super) struct Confirmers {
    /// The times of the recent observations, and the end of the WAL then; the oldest first.
    ends: VecDeque<(u64, u64)>,
    standbys: BTreeMap<NodeId, Standby>,
}

#[derive(Clone, Copy, Debug)]
struct Standby {
    /// The standby has confirmed all WAL that existed at this time.
    confirmed_ns: u64,
    /// `None` while a standby may still be on its way to this new primary.
    is_in_time: Option<bool>,
}

impl Confirmers {
    /// Takes an observation of the primary. `senders` has each other member, with the WAL sender
    /// for which it has vouched. No commit may wait longer than `timeout_ms`.
    pub(super) fn observe(
        &mut self,
        senders: impl Iterator<Item = (NodeId, Option<i32>)>,
        timeout_ms: u32,
        server: &Server,
        to_do: &mut Changes,
    ) {
        let now_ns = server.now_ns;
        let limit_ns = (u64::from(timeout_ms) * 1_000_000).saturating_sub(CHANGE_NS);
        // A member that is added later has confirmed nothing, so no commit depends on it.
        let is_in_time = if self.ends.is_empty() { None } else { Some(false) };
        let new = Standby { confirmed_ns: now_ns, is_in_time };
        self.ends.retain(|(ns, _)| now_ns < ns + limit_ns);
        self.ends.push_back((now_ns, server.lsn));
        let known = std::mem::take(&mut self.standbys);
        for (node, pid) in senders {
            let mut standby = known.get(&node).copied().unwrap_or(new);
            let flushed = pid.and_then(|pid| server.synchronous.streaming.get(&pid));
            let reached = self.ends.iter().rfind(|(_, end)| flushed >= Some(end));
            if let Some(&(ns, _)) = reached {
                standby.confirmed_ns = standby.confirmed_ns.max(ns);
                // A standby that is still far behind would hold up the next commit.
                if now_ns < ns + limit_ns / 4 {
                    standby.is_in_time = Some(true);
                }
            }
            let due_ns = standby.confirmed_ns + limit_ns;
            if now_ns >= due_ns {
                standby.is_in_time = Some(false);
            }
            to_do.check_soon |= match standby.is_in_time {
                Some(false) => pid.is_some(),
                _ => now_ns + CHECK_AGAIN.as_nanos() as u64 >= due_ns,
            };
            self.standbys.insert(node, standby);
        }
    }

    /// [`super::Blocker::confirmers`]
    pub(super) fn verdicts(&self) -> BTreeMap<NodeId, bool> {
        self.standbys.iter().filter_map(|(node, it)| Some((*node, it.is_in_time?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{node, primary};
    use super::*;

    /// Observations of one standby with the default timeout: the time in milliseconds, the end of
    /// the primary's WAL, what the standby has flushed, and the expected verdict.
    fn check(observations: &[(u64, u64, Option<u64>, Option<bool>)]) {
        let mut confirmers = Confirmers::default();
        for &(ms, lsn, flushed, expected) in observations {
            let mut server = Server { now_ns: ms * 1_000_000, lsn, ..primary() };
            server.synchronous.streaming.extend(flushed.map(|lsn| (7, lsn)));
            let senders = [(node(2), flushed.map(|_| 7))].into_iter();
            confirmers.observe(senders, 5000, &server, &mut Changes::default());
            assert_eq!(confirmers.verdicts().get(&node(2)).copied(), expected, "at {ms} ms");
        }
    }

    #[test]
    fn a_standby_that_stands_still_is_given_up_before_a_commit_has_waited_for_the_timeout() {
        // The commit may have come right after the observation at 1 s.
        check(&[
            (0, 10, Some(10), Some(true)),
            (1000, 10, Some(10), Some(true)),
            (2000, 20, Some(10), Some(true)),
            (5400, 20, Some(10), Some(true)),
            (5500, 20, Some(10), Some(false)),
            (60_000, 20, Some(10), Some(false)),
            (60_100, 20, Some(20), Some(true)),
        ]);
    }

    #[test]
    fn a_standby_that_follows_at_a_distance_stays_but_does_not_return_before_it_is_near() {
        let follows = |second: u64, by: u64, expected| {
            (second * 1000, 100 + second, Some(100 + second - by), Some(expected))
        };
        let stays = (1..9).map(|second| follows(second, second.min(3), true));
        let is_late = (9..14).map(|second| follows(second, 6, second < 10));
        let nears = [follows(14, 3, false), follows(15, 2, false), follows(16, 1, true)];
        check(&Vec::from_iter(
            [follows(0, 0, true)].into_iter().chain(stays).chain(is_late).chain(nears),
        ));
    }

    #[test]
    fn a_new_primary_waits_for_a_standby_only_for_the_timeout() {
        check(&[(0, 10, None, None), (4400, 10, None, None), (4500, 10, None, Some(false))]);
    }

    #[test]
    fn a_standby_without_a_sender_is_given_up_on_an_idle_primary_too() {
        check(&[(0, 10, Some(10), Some(true)), (4500, 10, None, Some(false))]);
    }
}
