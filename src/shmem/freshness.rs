//! What backends and the consensus thread share for `pgraft.read` (docs/decisions/fresh-reads.md).
//! Times are CLOCK_BOOTTIME.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use crate::sys::futex;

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
    /// Counts these requests, as a futex.
    requests: AtomicU32,
    /// When the last question was asked.
    asked_ns: AtomicU64,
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
        if self.asked_ns.load(SeqCst) <= since_ns && !self.is_requested.swap(true, SeqCst) {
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

    /// If a question is requested, the time at which the caller is about to ask it.
    pub fn take_request(&self, now_ns: impl FnOnce() -> u64) -> Option<u64> {
        let asked_ns = self.is_requested.swap(false, SeqCst).then(now_ns);
        asked_ns.inspect(|ns| self.asked_ns.store(*ns, SeqCst))
    }

    /// The time before which the standby has all commits; 0 unknown.
    pub fn fresh_ns(&self) -> u64 {
        self.fresh_ns.load(SeqCst)
    }

    /// Sets that time, and wakes the backends for which it is recent enough.
    pub fn publish(&self, fresh_ns: u64) {
        let before_ns = self.fresh_ns.swap(fresh_ns, SeqCst);
        self.changes.fetch_add(1, SeqCst);
        futex::wake(&self.changes, groups(before_ns, fresh_ns));
    }

    /// Waits until that time is another than `seen_ns`, and later than `needed_ns`. May end early.
    pub fn await_change(&self, seen_ns: u64, needed_ns: u64, timeout: Duration) {
        let changes = self.changes.load(SeqCst);
        if self.fresh_ns() == seen_ns {
            futex::wait(&self.changes, changes, groups(needed_ns, needed_ns), timeout);
        }
    }
}

/// The groups of the backends that need a time in this range. The groups take turns, so a few
/// backends are woken too early.
fn groups(from_ns: u64, to_ns: u64) -> u32 {
    const TURN_NS: u64 = 200_000;
    let first = from_ns / TURN_NS;
    match (to_ns / TURN_NS).checked_sub(first) {
        Some(further @ ..32) => (futex::ALL >> (31 - further)).rotate_left((first % 32) as u32),
        _ => futex::ALL,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_published_time_wakes_the_backends_that_need_no_later_time() {
        for before_ns in (0..20_000_000).step_by(130_000) {
            for fresh_ns in (before_ns..before_ns + 8_000_000).step_by(170_000) {
                let wakes = |ns| groups(before_ns, fresh_ns) & groups(ns, ns) != 0;
                assert!((before_ns..=fresh_ns).step_by(50_000).all(wakes));
                assert!(fresh_ns > before_ns + 5_000_000 || !wakes(fresh_ns + 200_000));
            }
        }
        assert_eq!(groups(1_000_000, 0), futex::ALL);
    }
}
