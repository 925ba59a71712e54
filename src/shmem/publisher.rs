//! Writes the same state to both status pages: the one in PostgreSQL's shared memory and, if a key
//! is set, the one in a SysV segment. For the consensus thread, and for the worker's main thread
//! while consensus does not run.

use super::{ConsensusStatus, Fence, StatusPage, SysvPage, View};

/// The status pages of this node.
#[derive(Debug)]
pub struct Pages {
    /// The page that backends read.
    pub in_postgres: &'static StatusPage,
    /// The page for other programs; `None` if no key is set or the segment could not be created.
    pub sysv: Option<SysvPage>,
}

impl Pages {
    /// See [`StatusPage::open`].
    pub fn open(&self, worker_pid: i32, stale_after_ns: u64) {
        self.each(|page| page.open(worker_pid, stale_after_ns));
    }

    /// See [`StatusPage::set_stale_after`].
    pub fn set_stale_after(&self, stale_after_ns: u64) {
        self.each(|page| page.set_stale_after(stale_after_ns));
    }

    /// Publishes everything, and copies the counters of PostgreSQL's page to the other one.
    pub fn publish(&self, view: &View) {
        self.each(|page| page.publish(view));
        if let Some(sysv) = &self.sysv {
            sysv.page().copy_unguarded(self.in_postgres);
            sysv.page().wake_readers();
        }
    }

    /// See [`StatusPage::publish_consensus`].
    pub fn publish_consensus(&self, consensus: &ConsensusStatus) {
        self.each(|page| page.publish_consensus(consensus));
    }

    /// See [`StatusPage::publish_fence`].
    pub fn publish_fence(&self, fence: &Fence, primary_id: u32) {
        self.each(|page| page.publish_fence(fence, primary_id));
    }

    /// See [`StatusPage::beat`].
    pub fn beat(&self, now_ns: u64) {
        self.each(|page| page.beat(now_ns));
    }

    /// See [`StatusPage::clear`].
    pub fn clear(&self) {
        self.each(StatusPage::clear);
    }

    fn each(&self, act: impl Fn(&StatusPage)) {
        act(self.in_postgres);
        if let Some(sysv) = &self.sysv {
            act(sysv.page());
        }
    }
}
