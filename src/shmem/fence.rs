//! The fence on the page: the consensus thread opens and closes it, and backends check it before
//! they commit.
//!
//! A commit is *under way* from its check of the fence until it has ended. Before a switchover, the
//! worker closes the fence and waits until no commit is under way. Backends therefore count
//! themselves before they check, and the worker closes before it reads the count, all sequentially
//! consistent: one of the two sees the other (Dekker's algorithm).

use std::sync::atomic::{Ordering, fence};

use crate::bugs::{self, Bug};
use crate::numbered::Numbered;
use crate::primary::{Fence, FenceMode};

use super::page::StatusPage;

/// The answer of the fence to a commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The commit may go on. The check after the commit must come before `until_ns`, or find an
    /// open fence with the same `from_ns`, which means the same leadership.
    Pass {
        /// The start of the window, which identifies the leadership. 0 without a fence.
        from_ns: u64,
        /// The end of the window, CLOCK_BOOTTIME; `u64::MAX` without a fence.
        until_ns: u64,
    },
    /// The commit must wait.
    Wait {
        /// When to check again, CLOCK_BOOTTIME; 0 if that is unknown.
        from_ns: u64,
    },
    /// Another node is the primary, or will be.
    Refuse,
}

impl Fence {
    /// Whether a commit that was allowed to pass may be acknowledged at `now_ns`: the check after
    /// the commit.
    ///
    /// It may not if another leadership has begun: another node may have been the primary in
    /// between, and the commit may have waited for standbys that no longer count. It may not either
    /// if the node gave its lease away before the commit ended.
    #[inline]
    pub fn still_passes(&self, now_ns: u64, passed: Verdict) -> bool {
        let Verdict::Pass { from_ns, until_ns } = passed else { return false };
        let same = |now| now == from_ns || bugs::on(Bug::SecondLookOfOtherLease);
        let again = self.verdict(now_ns);
        let gone = matches!(self.mode, FenceMode::Closed | FenceMode::Yielded);
        (now_ns < until_ns && !gone)
            || matches!(again, Verdict::Pass { from_ns, .. } if same(from_ns))
            || bugs::on(Bug::NoSecondLook)
    }

    /// Whether a commit that no longer passes would do so after the next renewal of the lease, and
    /// the lease has not ended before `since_ns`.
    pub fn may_be_renewed(&self, since_ns: u64, passed: Verdict) -> bool {
        self.mode == FenceMode::Open
            && self.until_ns > since_ns
            && matches!(passed, Verdict::Pass { from_ns, .. } if from_ns == self.from_ns)
    }

    /// The answer to a commit at `now_ns`, CLOCK_BOOTTIME.
    #[inline]
    pub fn verdict(&self, now_ns: u64) -> Verdict {
        let Fence { mode, from_ns, until_ns } = *self;
        match mode {
            FenceMode::Off => Verdict::Pass { from_ns: 0, until_ns: u64::MAX },
            FenceMode::Closed => Verdict::Refuse,
            FenceMode::Open if now_ns < from_ns => Verdict::Wait { from_ns },
            FenceMode::Open if now_ns < until_ns => Verdict::Pass { from_ns, until_ns },
            FenceMode::Open | FenceMode::Paused | FenceMode::Yielded => {
                Verdict::Wait { from_ns: 0 }
            }
        }
    }
}

impl StatusPage {
    /// Publishes the fence and the id of the primary; 0 if none is named. For one thread at a time.
    pub fn publish_fence(&self, new: &Fence, primary_id: u32) {
        self.primary_id.store(primary_id, Ordering::Relaxed);
        if new.mode == FenceMode::Open {
            // A backend that reads the new end must also read the new start.
            self.writes_from_ns.store(new.from_ns, Ordering::Relaxed);
            self.writes_until_ns.store(new.until_ns, Ordering::Release);
            self.fence.store(new.mode.code(), Ordering::Release);
        } else {
            // The start remains: a backend that has already read the old mode and the old end would
            // take 0 for a window that began long ago.
            self.fence.store(new.mode.code(), Ordering::SeqCst);
            self.writes_until_ns.store(0, Ordering::SeqCst);
            fence(Ordering::SeqCst);
        }
    }

    /// The fence.
    pub fn fence(&self) -> Fence {
        // Sequentially consistent, as `count_in` before it.
        let code = self.fence.load(Ordering::SeqCst);
        let until_ns = self.writes_until_ns.load(Ordering::Acquire);
        let from_ns = self.writes_from_ns.load(Ordering::Relaxed);
        match FenceMode::from_code(code).unwrap_or(FenceMode::Closed) {
            FenceMode::Open => Fence { mode: FenceMode::Open, from_ns, until_ns },
            mode => Fence { mode, ..Fence::default() },
        }
    }

    /// The answer to a commit at `now_ns`, which was read before.
    #[inline]
    pub fn may_commit(&self, now_ns: u64) -> Verdict {
        self.fence().verdict(now_ns)
    }

    /// Whether commits that write would not pass at `now_ns`.
    pub fn is_fenced(&self, now_ns: u64) -> bool {
        !matches!(self.may_commit(now_ns), Verdict::Pass { .. })
    }

    /// Counts a commit that is about to check the fence. Each must call `count_out` at its end.
    #[inline]
    pub fn count_in(&self) {
        self.commits_in_progress.fetch_add(1, Ordering::SeqCst);
    }

    /// Ends a commit, whether it succeeded or failed.
    #[inline]
    pub fn count_out(&self) {
        self.commits_in_progress.fetch_sub(1, Ordering::SeqCst);
    }

    /// The number of commits under way.
    pub fn commits_in_progress(&self) -> u32 {
        fence(Ordering::SeqCst);
        self.commits_in_progress.load(Ordering::SeqCst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(from_ns: u64, until_ns: u64) -> Fence {
        Fence { mode: FenceMode::Open, from_ns, until_ns }
    }

    fn closed(mode: FenceMode) -> Fence {
        Fence { mode, ..Fence::default() }
    }

    #[test]
    fn commits_pass_without_a_fence() {
        let page = StatusPage::private();
        assert_eq!(page.may_commit(7), Verdict::Pass { from_ns: 0, until_ns: u64::MAX });
        assert_eq!(page.primary_id(), 0);
    }

    #[test]
    fn commits_pass_only_within_the_window() {
        let page = StatusPage::private();
        page.publish_fence(&open(10, 20), 3);
        assert_eq!(page.primary_id(), 3);
        assert_eq!(page.may_commit(9), Verdict::Wait { from_ns: 10 });
        assert_eq!(page.may_commit(10), Verdict::Pass { from_ns: 10, until_ns: 20 });
        assert_eq!(page.may_commit(19), Verdict::Pass { from_ns: 10, until_ns: 20 });
        assert_eq!(page.may_commit(20), Verdict::Wait { from_ns: 0 });
    }

    #[test]
    fn commits_are_acknowledged_only_in_the_same_leadership() {
        let page = StatusPage::private();
        page.publish_fence(&open(10, 20), 3);
        let passed = page.may_commit(15);
        assert!(page.fence().still_passes(19, passed));
        assert!(!page.fence().still_passes(20, passed), "the lease has ended");
        page.publish_fence(&open(10, 40), 3);
        assert!(page.fence().still_passes(20, passed), "the lease was prolonged");
        page.publish_fence(&open(22, 40), 3);
        assert!(!page.fence().still_passes(30, passed), "the lease was lost and acquired again");
        page.publish_fence(&closed(FenceMode::Closed), 2);
        assert!(!page.fence().still_passes(19, passed), "another node may be the primary");
        page.publish_fence(&closed(FenceMode::Paused), 3);
        assert!(
            page.fence().still_passes(19, passed),
            "no other node can commit before the window ends"
        );
        page.publish_fence(&closed(FenceMode::Yielded), 3);
        assert!(!page.fence().still_passes(19, passed), "another node may lead");
        assert_eq!(page.may_commit(19), Verdict::Wait { from_ns: 0 });
    }

    #[test]
    fn commits_wait_only_for_the_renewal_of_their_own_lease() {
        let passed = open(10, 20).verdict(15);
        assert!(open(10, 30).may_be_renewed(29, passed));
        assert!(!open(10, 30).may_be_renewed(30, passed), "it ended too long ago");
        assert!(!open(22, 30).may_be_renewed(29, passed), "another leadership");
        for mode in [FenceMode::Paused, FenceMode::Yielded, FenceMode::Closed] {
            assert!(!closed(mode).may_be_renewed(0, passed), "a switchover waits for the commit");
        }
    }

    #[test]
    fn commits_that_passed_without_a_fence_are_checked_again() {
        let page = StatusPage::private();
        let passed = page.may_commit(15);
        assert!(page.fence().still_passes(16, passed));
        page.publish_fence(&open(20, 40), 1);
        assert!(page.fence().still_passes(16, passed), "this node is the primary of a new cluster");
        page.publish_fence(&closed(FenceMode::Closed), 2);
        assert!(!page.fence().still_passes(16, passed), "another node may be the primary");
    }

    #[test]
    fn closed_fences_refuse_and_paused_ones_delay() {
        let page = StatusPage::private();
        page.publish_fence(&open(10, 20), 1);
        page.publish_fence(&closed(FenceMode::Paused), 1);
        assert_eq!(page.may_commit(15), Verdict::Wait { from_ns: 0 });
        page.publish_fence(&closed(FenceMode::Closed), 2);
        assert_eq!(page.may_commit(15), Verdict::Refuse);
        assert_eq!(page.fence(), closed(FenceMode::Closed), "the window is gone");
    }

    #[test]
    fn closing_the_fence_sees_every_commit_that_passed() {
        use std::sync::atomic::{AtomicU64, Ordering};
        let page = StatusPage::private();
        let late = AtomicU64::new(0);
        for round in 0..2_000 {
            page.publish_fence(&open(0, u64::MAX), 1);
            std::thread::scope(|scope| {
                let commit = scope.spawn(|| {
                    page.count_in();
                    let passed = matches!(page.may_commit(1), Verdict::Pass { .. });
                    // `count_out` follows once the other thread has read the count.
                    passed
                });
                page.publish_fence(&closed(FenceMode::Paused), 1);
                let under_way = page.commits_in_progress();
                if commit.join().unwrap() && under_way == 0 {
                    late.fetch_add(1, Ordering::Relaxed);
                }
            });
            page.count_out();
            assert_eq!(page.commits_in_progress(), 0, "round {round}");
        }
        assert_eq!(late.into_inner(), 0, "commits passed without being counted");
    }

    #[test]
    fn closing_the_fence_does_not_move_the_start_of_its_window() {
        let page = StatusPage::private();
        page.publish_fence(&open(10, 20), 1);
        // A slow backend reads the mode and the end before the fence closes, and the start after.
        let until_ns = page.writes_until_ns.load(Ordering::Acquire);
        page.publish_fence(&closed(FenceMode::Paused), 1);
        let from_ns = page.writes_from_ns.load(Ordering::Relaxed);
        assert_eq!(open(from_ns, until_ns).verdict(5), Verdict::Wait { from_ns: 10 });
    }
}
