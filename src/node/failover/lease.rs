//! The leader's lease: the time during which no other leader has one (Raft dissertation, §6.4.1).
//!
//! A voter that answers a heartbeat promises that no other leader has a lease for some time. When a
//! quorum has answered a round, the leader has a lease for that time, counted from when the round
//! was *sent*: the voters received it later, so their promises end later. The lease is a seventh
//! shorter than the promise, because clocks may run at different rates.

use std::collections::VecDeque;

use crate::bugs::{self, Bug};

/// Rounds that wait for answers. A leader without a quorum steps down before it has sent more, and
/// forgetting a round only makes the lease shorter.
const ROUNDS_MAX: usize = 1024;

/// The lease of this node. All times are nanoseconds of CLOCK_BOOTTIME.
#[derive(Debug, Default)]
pub struct Lease {
    /// The rounds and the times at which they were sent, both ascending.
    sent: VecDeque<(u64, u64)>,
    /// The newest round that was ever sent, also in earlier terms. A round that was confirmed, or
    /// sent before the lease ended, must not count again from a later time.
    newest: u64,
    /// The former leader may hold its own lease until then.
    starts_ns: u64,
    /// The end of the lease; 0 if there is none.
    expires_ns: u64,
}

impl Lease {
    /// This node became the leader. The lease of the former one may last for another
    /// `old_lease_left_ms`.
    pub fn lead(&mut self, now_ns: u64, old_lease_left_ms: u32) {
        self.end();
        self.starts_ns = now_ns + ms(old_lease_left_ms);
    }

    /// This node no longer leads, or hands leadership off.
    pub fn end(&mut self) {
        let Lease { newest, starts_ns, .. } = *self;
        // A cancelled hand-off does not end the former leader's lease.
        *self = Lease { newest, starts_ns, ..Lease::default() };
    }

    /// The messages of `round` are about to be sent.
    pub fn sending(&mut self, round: u64, now_ns: u64) {
        let again = bugs::on(Bug::LeaseOfOldRound) && self.sent.is_empty();
        if round > self.newest || again {
            self.newest = round;
            if self.sent.len() == ROUNDS_MAX {
                self.sent.pop_front();
            }
            self.sent.push_back((round, now_ns));
        }
    }

    /// A quorum answered `round`, which gives a lease of `lease_ms`.
    pub fn confirmed(&mut self, round: u64, lease_ms: u32) {
        let newest = self.sent.back().map(|&(_, at)| at);
        while let Some(&(sent, at)) = self.sent.front() {
            if sent > round {
                break;
            }
            let at = newest.filter(|_| bugs::on(Bug::LeaseFromAck)).unwrap_or(at);
            self.expires_ns = self.expires_ns.max(at + ms(lease_ms));
            self.sent.pop_front();
        }
    }

    /// The time at which `round` was sent, until a quorum has answered it.
    pub fn sent_at(&self, round: u64) -> Option<u64> {
        self.sent.iter().find(|&&(sent, _)| sent == round).map(|&(_, at)| at)
    }

    /// The earliest start of the lease: the former leader may hold its own until then.
    pub fn starts_ns(&self) -> u64 {
        self.starts_ns
    }

    /// The start and the end of the lease; `(0, 0)` if there is none.
    pub fn window(&self) -> (u64, u64) {
        if self.expires_ns == 0 { (0, 0) } else { (self.starts_ns, self.expires_ns) }
    }
}

fn ms(ms: u32) -> u64 {
    u64::from(ms) * 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_counts_from_the_send_not_from_the_answer() {
        let mut lease = Lease::default();
        lease.lead(1_000, 0);
        assert_eq!(lease.window(), (0, 0), "a new leader has no lease");
        lease.sending(1, 5_000);
        lease.sending(1, 9_000); // more messages of the round: the first counts
        lease.confirmed(1, 750);
        assert_eq!(lease.window(), (1_000, 5_000 + 750_000_000));
    }

    #[test]
    fn later_messages_of_a_confirmed_round_do_not_extend_the_lease() {
        let mut lease = Lease::default();
        lease.lead(0, 0);
        lease.sending(1, 10);
        lease.confirmed(1, 1);
        lease.sending(1, 500_000);
        lease.confirmed(1, 1);
        assert_eq!(lease.window(), (0, 1_000_010));
        lease.end();
        lease.sending(1, 900_000);
        lease.confirmed(1, 1);
        assert_eq!(lease.window(), (0, 0), "after a cancelled hand-off");
    }

    #[test]
    fn the_lease_starts_after_the_old_one_and_ends_at_once() {
        let mut lease = Lease::default();
        lease.lead(0, 3);
        lease.sending(7, 10);
        lease.confirmed(6, 1);
        assert_eq!(lease.window(), (0, 0), "round 7 is not confirmed by round 6");
        lease.confirmed(8, 1);
        assert_eq!(lease.window(), (3_000_000, 1_000_010));
        lease.end();
        assert_eq!(lease.window(), (0, 0));
        // After a cancelled hand-off, the lease of the former leader still counts.
        lease.sending(9, 20);
        lease.confirmed(9, 5);
        assert_eq!(lease.window(), (3_000_000, 5_000_020));
        lease.lead(7, 0);
        lease.sending(10, 30);
        lease.confirmed(10, 1);
        assert_eq!(lease.window(), (7, 1_000_030), "a new term as leader");
    }

    #[test]
    fn the_number_of_unanswered_rounds_is_limited() {
        let mut lease = Lease::default();
        for round in 0..100_000 {
            lease.sending(round, round);
        }
        assert_eq!(lease.sent.len(), ROUNDS_MAX);
    }
}
