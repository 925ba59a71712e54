//! What backends and the consensus thread share for `pgraft.read` (docs/decisions/fresh-reads.md).
//! Times are CLOCK_BOOTTIME.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use crate::sys::futex;

/// The number of questions whose times are kept. Each has one group of the futex `changes`.
const QUESTIONS: u32 = u32::BITS;

/// Memory that consists of zeros is a valid value.
#[repr(C)]
#[derive(Debug, Default)]
pub struct Freshness {
    /// On a primary, the end of the last commit; 0 before the first one.
    committed_lsn: AtomicU64,
    /// Whether a commit has not flushed its WAL, which no standby gets before.
    has_unflushed: AtomicBool,
    /// On a standby, whether a backend needs another question to the primary.
    is_requested: AtomicBool,
    /// Whether the consensus thread is occupied with a question, and looks for requests after it.
    is_asking: AtomicBool,
    /// Counts the requests that have to wake that thread, as a futex.
    requests: AtomicU32,
    /// When the last questions were asked, as a ring.
    asked_ns: [AtomicU64; QUESTIONS as usize],
    /// The position of the last question in the ring.
    last: AtomicU32,
    /// The standby has replayed all commits from before this time; 0 unknown.
    fresh_ns: AtomicU64,
    /// Counts its changes, as a futex.
    changes: AtomicU32,
}

impl Freshness {
    /// Records a commit before it is acknowledged.
    #[inline]
    pub fn committed(&self, lsn: u64, is_flushed: bool) {
        self.committed_lsn.fetch_max(lsn, SeqCst);
        if !is_flushed {
            self.has_unflushed.store(true, SeqCst);
        }
    }

    /// The end of the last commit; 0 unknown.
    pub fn last_commit(&self) -> u64 {
        self.committed_lsn.load(SeqCst)
    }

    /// Whether a commit since the last call has not flushed its WAL.
    pub fn take_unflushed(&self) -> bool {
        self.has_unflushed.swap(false, SeqCst)
    }

    /// Requests a question, unless one was asked after `since_ns`.
    pub fn request(&self, since_ns: u64) {
        if self.asked_ns(self.last.load(SeqCst)) <= since_ns
            && !self.is_requested.swap(true, SeqCst)
            && !self.is_asking.load(SeqCst)
        {
            self.announce_request();
        }
    }

    /// Ends `await_request`.
    pub fn announce_request(&self) {
        self.requests.fetch_add(1, SeqCst);
        futex::wake(&self.requests, futex::ALL);
    }

    /// Waits for a request after those that the last call has returned.
    pub fn await_request(&self, seen: u32) -> u32 {
        futex::wait(&self.requests, seen, futex::ALL, Duration::from_secs(60));
        self.requests.load(SeqCst)
    }

    /// If a question is requested, the time at which the caller is about to ask it. Further
    /// requests then wake nobody until the next call.
    pub fn take_request(&self, now_ns: impl FnOnce() -> u64) -> Option<u64> {
        self.is_asking.store(false, SeqCst);
        let asked_ns = self.is_requested.swap(false, SeqCst).then(now_ns)?;
        self.is_asking.store(true, SeqCst);
        let next = (self.last.load(SeqCst) + 1) % QUESTIONS;
        self.asked_ns[next as usize].store(asked_ns, SeqCst);
        self.last.store(next, SeqCst);
        Some(asked_ns)
    }

    /// The time before which the standby has all commits; 0 unknown.
    pub fn fresh_ns(&self) -> u64 {
        self.fresh_ns.load(SeqCst)
    }

    /// Sets that time, and wakes the backends for which it is recent enough.
    pub fn publish(&self, fresh_ns: u64) {
        let before_ns = self.fresh_ns.swap(fresh_ns, SeqCst);
        self.changes.fetch_add(1, SeqCst);
        futex::wake(&self.changes, self.groups_between(before_ns, fresh_ns));
    }

    /// Waits until that time is another than `seen_ns`, and later than `needed_ns`. May end early.
    pub fn await_change(&self, seen_ns: u64, needed_ns: u64, timeout: Duration) {
        let changes = self.changes.load(SeqCst);
        if self.fresh_ns() == seen_ns {
            futex::wait(&self.changes, changes, self.group_after(needed_ns), timeout);
        }
    }

    fn asked_ns(&self, position: u32) -> u64 {
        self.asked_ns[(position % QUESTIONS) as usize].load(SeqCst)
    }

    /// The group of the first question after this time, which may be the next one.
    fn group_after(&self, needed_ns: u64) -> u32 {
        let last = self.last.load(SeqCst);
        let earlier = (last + 1..=last + QUESTIONS).rfind(|at| self.asked_ns(*at) <= needed_ns);
        earlier.map_or(futex::ALL, |at| 1 << ((at + 1) % QUESTIONS))
    }

    /// The groups of the questions after the first time, up to the second one.
    fn groups_between(&self, from_ns: u64, to_ns: u64) -> u32 {
        if self.asked_ns(self.last.load(SeqCst) + 1) > from_ns {
            // The ring may no longer have all of them.
            return futex::ALL;
        }
        let is_between = |at: &u32| (from_ns + 1..=to_ns).contains(&self.asked_ns(*at));
        (0..QUESTIONS).filter(is_between).map(|at| 1 << at).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_published_time_wakes_the_backends_that_need_no_later_time() {
        // Each `step`th answer is published, `lag` questions after its own.
        for (lag, step) in [(0, 1), (1, 1), (5, 3), (30, 1), (31, 2), (32, 1), (70, 1), (0, 40)] {
            let (freshness, mut waiting, mut before_ns) = (Freshness::default(), Vec::new(), 0);
            for number in 1..200 {
                let needed_ns = 10 * number - 5;
                freshness.request(needed_ns);
                waiting.push((needed_ns, freshness.group_after(needed_ns)));
                assert_eq!(freshness.take_request(|| 10 * number), Some(10 * number));
                // The backend that has waited longest begins another wait.
                waiting.push((waiting[0].0, freshness.group_after(waiting[0].0)));
                if number <= lag || number % step != 0 {
                    continue;
                }
                let fresh_ns = 10 * (number - lag);
                let woken = freshness.groups_between(before_ns, fresh_ns);
                for (needed_ns, group) in &waiting {
                    match woken & group {
                        0 => assert!(*needed_ns > fresh_ns, "late: {lag} {step}"),
                        _ => assert!(*needed_ns < fresh_ns || lag + step > 31, "early: {lag}"),
                    }
                }
                waiting.retain(|(needed_ns, _)| *needed_ns > fresh_ns);
                before_ns = fresh_ns;
            }
        }
    }

    #[test]
    fn a_request_wakes_the_consensus_thread_only_if_that_is_idle() {
        let freshness = Freshness::default();
        let wakes = |since_ns| {
            freshness.request(since_ns);
            freshness.requests.swap(0, SeqCst) == 1
        };
        assert!(wakes(1));
        assert_eq!(freshness.take_request(|| 2), Some(2));
        assert!(!wakes(3));
        assert_eq!(freshness.take_request(|| 4), Some(4));
        assert_eq!(freshness.take_request(|| 5), None);
        assert!(!wakes(3), "the last question is late enough");
        assert!(wakes(6));
    }
}
