//! The status page: the state of this node for every backend and, through a SysV segment, for
//! programs outside PostgreSQL. `include/pgraft_shmem.h` describes the same layout to C.
//!
//! One thread at a time publishes: the consensus thread while it runs, the worker's main thread
//! before and after. Any process reads, without a lock. Readers first check `is_fresh`: a page that
//! is not fresh describes the past.

use std::sync::atomic::{AtomicI32, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use super::cells::{Cell, Encoded};
use super::counters::COUNTERS_MAX;
use super::seqlock::{Sequence, Words};
use super::view::{
    ConsensusCells, ConsensusStatus, MemberCells, PresenceCells, StandingCells, View,
};
use crate::numbered::Numbered;
use crate::primary::{Admission, Pace};
use crate::sys;

/// The first eight bytes.
pub const MAGIC: u64 = u64::from_ne_bytes(*b"PGRAFT\0\0");
/// Increased whenever a field moves or changes its meaning.
pub const LAYOUT_VERSION: u32 = 1;
/// The part of the page that the C header describes.
pub(super) const PUBLIC_BYTES: usize = 24_000;
/// The number of members that the page has room for. Clusters have 3 to 7 voters, and learners.
pub const MEMBERS_MAX: usize = 32;

/// The beginning of the page in every layout version.
#[repr(C)]
#[derive(Debug)]
pub(super) struct PageHead {
    magic: AtomicU64,
    layout_version: AtomicU32,
    size: AtomicU32,
    /// The process that made the page. A later process can have the same pid, but not the same
    /// `creator_start`.
    creator_pid: AtomicI32,
    node_id: AtomicU32,
    creator_start: AtomicU64,
}

impl PageHead {
    /// Whether this is the beginning of a page of any version.
    pub(super) fn is_pgraft(&self) -> bool {
        self.magic.load(Ordering::Acquire) == MAGIC
    }

    /// Whether nothing was ever written here.
    pub(super) fn is_blank(&self) -> bool {
        self.magic.load(Ordering::Acquire) == 0 && self.creator_pid.load(Ordering::Relaxed) == 0
    }

    /// Whether this is a page of the layout that this build knows.
    pub(super) fn is_valid(&self) -> bool {
        self.is_pgraft()
            && self.layout_version.load(Ordering::Relaxed) == LAYOUT_VERSION
            && self.size.load(Ordering::Relaxed) as usize == PUBLIC_BYTES
    }

    /// The pid and start time of the process that made the page.
    pub(super) fn creator(&self) -> (i32, u64) {
        (self.creator_pid.load(Ordering::Relaxed), self.creator_start.load(Ordering::Relaxed))
    }
}

/// The page. It consists of atomics only, so a shared reference to mapped memory is sound.
#[repr(C, align(64))]
#[derive(Debug)]
pub struct StatusPage {
    // The first cache line has all that pgraft_is_leader() reads: single values, each valid by
    // itself.
    head: PageHead,
    /// When the consensus thread last reported that it runs; 0 never.
    heartbeat_ns: AtomicU64,
    /// The age at which a heartbeat is too old.
    stale_after_ns: AtomicU64,
    /// The end of this node's lease as leader; 0: it is not the leader, or has no lease.
    leader_until_ns: AtomicU64,
    /// The running worker; 0 none.
    worker_pid: AtomicI32,
    debug: AtomicU32,
    // The second line: further single values.
    worker_start_ns: AtomicU64,
    /// A `FenceMode`.
    pub(super) fence: AtomicU32,
    /// The primary that the log names; 0 none.
    pub(super) primary_id: AtomicU32,
    pub(super) writes_from_ns: AtomicU64,
    wal_lsn: AtomicU64,
    pg_role: AtomicU32,
    /// Backends between their check of the fence and the end of their commit. They count
    /// themselves.
    pub(super) commits_in_progress: AtomicU32,
    pub(super) writes_until_ns: AtomicU64,
    reserved: [AtomicU64; 2],
    // `sequence` guards all fields from here on except the counters.
    sequence: Sequence,
    consensus: ConsensusCells,
    record_lsn: AtomicU64,
    replication: AtomicU32,
    impairment: AtomicU32,
    pub(super) counters: [AtomicU64; COUNTERS_MAX],
    node_name: Words<8>,
    cluster_id: Words<9>,
    leader_address: Words<33>,
    last_error: Words<64>,
    member_count: AtomicU64,
    members: [MemberCells; MEMBERS_MAX],
    // Only pgraft and ramd read the rest.
    standing_count: AtomicU64,
    standbys_needed: AtomicU64,
    standings: [StandingCells; MEMBERS_MAX],
    presences: [PresenceCells; MEMBERS_MAX],
    problems: Encoded<512>,
    pgraft_settings: Encoded<256>,
    settings_changed_at: AtomicU64,
    site: Encoded<288>,
    epoch: AtomicU64,
    leaving: AtomicU32,
    /// An `Admission`, valid by itself.
    admission: AtomicU32,
    /// Counts the calls of `publish`. Readers wait for it as a futex.
    changes: AtomicU32,
    was_announced: AtomicU32,
    /// Valid by itself.
    brake: AtomicU64,
    failover_ms: AtomicU32,
    max_loss_ms: AtomicU32,
    replay_ms: [AtomicU32; MEMBERS_MAX],
    primary_lsn: AtomicU64,
    branch_lsns: [AtomicU64; MEMBERS_MAX],
    requested_timeline: AtomicU32,
    lineage: AtomicU64,
    recovered_ms: AtomicU64,
    history_serial: AtomicU64,
    commit_wait: AtomicU32,
    lacks_confirmed_wal: AtomicU32,
}

/// The offset of each field.
#[cfg(test)]
pub(super) const OFFSETS: &[(&str, usize)] = {
    macro_rules! offsets {
        ($($($field:ident).+),* $(,)?) => {
            &[$((stringify!($($field).+), std::mem::offset_of!(StatusPage, $($field).+))),*]
        };
    }
    offsets! {
        head.magic, head.layout_version, head.size, head.creator_pid, head.node_id,
        head.creator_start, heartbeat_ns, stale_after_ns, leader_until_ns, worker_pid, debug,
        worker_start_ns, fence, primary_id, writes_from_ns, wal_lsn, pg_role, commits_in_progress,
        writes_until_ns, sequence, consensus.state, consensus.role, consensus.term,
        consensus.leader, consensus.has_quorum, consensus.lease_start_ns,
        consensus.lease_expires_ns, consensus.voters, consensus.reachable, consensus.last_index,
        consensus.commit, consensus.applied, consensus.paused, consensus.pause_ends_unix_ms,
        consensus.cluster_version, consensus.supported_version, record_lsn, replication, impairment,
        counters, node_name, cluster_id, leader_address, last_error, member_count, members,
    }
};

impl StatusPage {
    /// Marks the memory, which must be zero or a former page, as a page without information. The
    /// magic is stored last: a process that reads it also reads the other fields.
    pub(super) fn init(&self, creator_pid: i32, creator_start: u64) {
        self.head.layout_version.store(LAYOUT_VERSION, Ordering::Relaxed);
        self.head.size.store(PUBLIC_BYTES as u32, Ordering::Relaxed);
        self.head.creator_pid.store(creator_pid, Ordering::Relaxed);
        self.head.creator_start.store(creator_start, Ordering::Relaxed);
        self.head.magic.store(MAGIC, Ordering::Release);
    }

    /// Whether this is a page of the layout that this build knows.
    pub fn is_valid(&self) -> bool {
        self.head.is_valid()
    }

    /// The pid and start time (`sys::process_start_time`) of the process that made the page.
    pub fn creator(&self) -> (i32, u64) {
        self.head.creator()
    }

    /// A worker starts to use the page. Readers distrust the page when its consensus thread was
    /// silent for `stale_after_ns`: the election timeout.
    pub fn open(&self, worker_pid: i32, stale_after_ns: u64) {
        self.leader_until_ns.store(0, Ordering::Relaxed);
        self.heartbeat_ns.store(0, Ordering::Relaxed);
        self.stale_after_ns.store(stale_after_ns, Ordering::Relaxed);
        self.worker_start_ns.store(sys::now_boottime_ns(), Ordering::Relaxed);
        self.worker_pid.store(worker_pid, Ordering::Release);
    }

    /// Changes the age at which a heartbeat is too old.
    pub fn set_stale_after(&self, stale_after_ns: u64) {
        self.stale_after_ns.store(stale_after_ns, Ordering::Relaxed);
    }

    /// Records that the consensus thread runs.
    pub fn beat(&self, now_ns: u64) {
        self.heartbeat_ns.store(now_ns, Ordering::Release);
    }

    /// Invalidates the page when the worker ends. Single stores only, because a hanging thread may
    /// still be publishing.
    pub fn clear(&self) {
        self.worker_pid.store(0, Ordering::Release);
        self.leader_until_ns.store(0, Ordering::Release);
        self.heartbeat_ns.store(0, Ordering::Release);
    }

    /// Whether the latest heartbeat of the consensus thread is recent enough.
    #[inline]
    pub fn is_fresh(&self, now_ns: u64) -> bool {
        // `now_ns` may have been read before the heartbeat: then the age is zero.
        self.worker_pid.load(Ordering::Relaxed) != 0
            && self
                .heartbeat_age_ns(now_ns)
                .is_some_and(|age_ns| age_ns <= self.stale_after_ns.load(Ordering::Relaxed))
    }

    /// Whether this node is the leader and its lease is valid at `now_ns`. It reads the end of the
    /// lease as one number, so it is never true after another node was elected.
    #[inline]
    pub fn is_leader(&self, now_ns: u64) -> bool {
        now_ns < self.leader_until_ns.load(Ordering::Acquire) && self.is_fresh(now_ns)
    }

    /// The same at the time that `now_ns` returns. Other nodes than the leader do not even read the
    /// clock.
    #[inline]
    pub fn is_leader_at(&self, now_ns: impl Fn() -> u64) -> bool {
        self.leader_until_ns.load(Ordering::Acquire) != 0 && self.is_leader(now_ns())
    }

    /// Publishes everything. For one thread at a time.
    pub fn publish(&self, view: &View) {
        self.head.node_id.set(&view.node_id);
        self.pg_role.set(&view.pg_role);
        self.wal_lsn.set(&view.wal_lsn);
        self.write(&view.consensus, || {
            self.record_lsn.set(&view.record_lsn);
            self.replication.set(&view.replication);
            self.impairment.set(&view.impairment);
            self.node_name.set(&view.node_name);
            self.cluster_id.set(&view.cluster_id);
            self.leader_address.set(&view.leader_address);
            self.last_error.set(&view.last_error);
            self.member_count.set(&(view.members.len().min(MEMBERS_MAX) as u64));
            for (cell, member) in self.members.iter().zip(&view.members) {
                cell.set(member);
            }
            self.standbys_needed.set(&view.standbys_needed);
            self.presences.iter().zip(&view.presences).for_each(|(cell, value)| cell.set(value));
            self.problems.set(&view.problems);
            self.site.set(&view.site);
            self.epoch.set(&view.epoch);
            self.requested_timeline.set(&view.requested_timeline);
            self.lineage.set(&view.lineage);
            self.recovered_ms.set(&view.recovered_ms);
            self.history_serial.set(&view.history_serial);
            self.commit_wait.set(&view.commit_wait);
            self.lacks_confirmed_wal.set(&view.lacks_confirmed_wal);
            self.brake.set(&view.pace.brake);
            self.failover_ms.set(&view.pace.failover_ms);
            self.max_loss_ms.set(&view.max_loss_ms);
            self.replay_ms.iter().zip(&view.replay_ms).for_each(|(cell, value)| cell.set(value));
            self.primary_lsn.set(&view.primary_lsn);
            self.branch_lsns.iter().zip(&view.branch_lsns).for_each(|(cell, lsn)| cell.set(lsn));
            self.leaving.set(&view.leaving);
            self.was_announced.set(&view.was_announced);
            self.pgraft_settings.set(&view.pgraft_settings);
            self.settings_changed_at.set(&view.settings_changed_at);
            self.standing_count.set(&(view.standings.len() as u64));
            self.standings.iter().zip(&view.standings).for_each(|(cell, value)| cell.set(value));
        });
        self.admission.store(view.admission.code(), Ordering::SeqCst);
        self.changes.fetch_add(1, Ordering::Release);
    }

    /// What happens to a transaction that begins now. Check `is_fresh` before you hold it.
    #[inline]
    pub fn admission(&self) -> Admission {
        Admission::from_code(self.admission.load(Ordering::SeqCst)).unwrap_or_default()
    }

    /// [`Pace::brake`]. Check `is_fresh` before you wait.
    #[inline]
    pub fn brake(&self) -> u64 {
        self.brake.load(Ordering::Relaxed)
    }

    /// A number that each `publish` changes.
    pub fn changes(&self) -> u32 {
        self.changes.load(Ordering::Acquire)
    }

    /// Waits until `wake_readers` is called, unless `changes` has another value than `seen`.
    pub fn await_change(&self, seen: u32, timeout: Duration) {
        sys::futex::wait(&self.changes, seen, sys::futex::ALL, timeout);
    }

    /// Ends `await_change` in all processes.
    pub(super) fn wake_readers(&self) {
        sys::futex::wake(&self.changes, sys::futex::ALL);
    }

    /// Publishes the state of consensus only, for example after an index or the lease changed. For
    /// one thread at a time.
    pub fn publish_consensus(&self, consensus: &ConsensusStatus) {
        self.write(consensus, || {});
    }

    /// Writes the guarded fields. The end of the lease, which is not guarded, changes first when
    /// this node stops being the leader, and last when it becomes the leader: a process that sees a
    /// leader also sees its term.
    pub(super) fn write(&self, consensus: &ConsensusStatus, others: impl FnOnce()) {
        let leader_until_ns = consensus.leader_until_ns();
        if leader_until_ns == 0 {
            self.leader_until_ns.store(0, Ordering::Release);
        }
        self.sequence.write(|| {
            self.consensus.set(consensus);
            others();
        });
        if leader_until_ns != 0 {
            self.leader_until_ns.store(leader_until_ns, Ordering::Release);
        }
    }

    /// The state of consensus at one moment. `None` if a writer was interrupted for 2 ms, or died,
    /// while it wrote. Check `is_fresh` before you rely on it.
    pub fn consensus(&self) -> Option<ConsensusStatus> {
        self.sequence.read(|| self.consensus.get())
    }

    /// Everything, at one moment except for `pg_role` and `wal_lsn`. `None` as for `consensus`.
    pub fn view(&self) -> Option<View> {
        self.sequence.read(|| {
            let count: u64 = self.member_count.get();
            let standings: u64 = self.standing_count.get();
            // A new page has zeros, and promises nothing.
            let needed: Option<u64> = self.standbys_needed.get();
            View {
                presences: self
                    .presences
                    .iter()
                    .take(standings as usize)
                    .map(PresenceCells::get)
                    .collect(),
                problems: self.problems.get(),
                site: self.site.get(),
                epoch: self.epoch.get(),
                primary_lsn: self.primary_lsn.get(),
                branch_lsns: self
                    .branch_lsns
                    .iter()
                    .take(standings as usize)
                    .map(Cell::get)
                    .collect(),
                leaving: self.leaving.get(),
                was_announced: self.was_announced.get(),
                admission: self.admission(),
                requested_timeline: self.requested_timeline.get(),
                lineage: self.lineage.get(),
                recovered_ms: self.recovered_ms.get(),
                history_serial: self.history_serial.get(),
                commit_wait: self.commit_wait.get(),
                lacks_confirmed_wal: self.lacks_confirmed_wal.get(),
                pace: Pace { failover_ms: self.failover_ms.get(), brake: self.brake() },
                max_loss_ms: self.max_loss_ms.get(),
                replay_ms: self.replay_ms.iter().take(standings as usize).map(Cell::get).collect(),
                pgraft_settings: self.pgraft_settings.get(),
                settings_changed_at: self.settings_changed_at.get(),
                standbys_needed: needed.filter(|_| standings > 0),
                standings: self
                    .standings
                    .iter()
                    .take(standings as usize)
                    .map(StandingCells::get)
                    .collect(),
                consensus: self.consensus.get(),
                node_id: self.node_id(),
                node_name: self.node_name.get(),
                cluster_id: self.cluster_id.get(),
                leader_address: self.leader_address.get(),
                last_error: self.last_error.get(),
                pg_role: self.pg_role.get(),
                wal_lsn: self.wal_lsn.get(),
                record_lsn: self.record_lsn.get(),
                replication: self.replication.get(),
                impairment: self.impairment.get(),
                members: self.members.iter().take(count as usize).map(MemberCells::get).collect(),
            }
        })
    }

    /// This node's id; 0 before the first `publish`.
    pub fn node_id(&self) -> u32 {
        self.head.node_id.get()
    }

    /// The latest term published. Never waits.
    pub fn term(&self) -> u64 {
        self.consensus.term.get()
    }

    /// The pid of the running worker.
    pub fn worker_pid(&self) -> Option<i32> {
        Some(self.worker_pid.load(Ordering::Relaxed)).filter(|pid| *pid != 0)
    }

    /// When the running worker called `open`.
    pub fn worker_start_ns(&self) -> u64 {
        self.worker_start_ns.get()
    }

    /// The age of the latest heartbeat; `None` if there was none since the worker started.
    #[inline]
    pub fn heartbeat_age_ns(&self, now_ns: u64) -> Option<u64> {
        match self.heartbeat_ns.load(Ordering::Acquire) {
            0 => None,
            beat => Some(now_ns.saturating_sub(beat)),
        }
    }

    /// Whether debug messages are logged (`pgraft_set_debug`). Remains set when the worker ends.
    pub fn debug(&self) -> bool {
        self.debug.get()
    }

    /// Turns debug messages on or off.
    pub fn set_debug(&self, enabled: bool) {
        self.debug.set(&enabled);
    }

    /// The node id of the primary that the log names; 0 none.
    pub fn primary_id(&self) -> u32 {
        self.primary_id.get()
    }

    /// Copies the values that others than the publisher change.
    pub(super) fn copy_unguarded(&self, from: &StatusPage) {
        self.set_debug(from.debug());
        for (to, from) in self.counters.iter().zip(&from.counters) {
            to.set(&Cell::<u64>::get(from));
        }
    }

    /// A new page in this process's own memory, which is never freed.
    pub fn private() -> &'static StatusPage {
        let words = vec![[0_u64; 8]; size_of::<StatusPage>() / 64 + 1].leak();
        let at = words.as_mut_ptr().cast::<u8>();
        // SAFETY: the memory is never freed, larger than a page by one alignment, zeroed, which is
        // a valid page, and used as nothing else.
        let page = unsafe { &*at.add(at.align_offset(64)).cast::<StatusPage>() };
        page.init(0, 0);
        page
    }
}
