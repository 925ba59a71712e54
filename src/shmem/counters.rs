//! The counters on the page. Any process may add to them.

use std::sync::atomic::Ordering;

use super::page::StatusPage;

/// Room for counters, most of it for later versions.
pub const COUNTERS_MAX: usize = 64;

/// A counter. Unless its description says otherwise, it only grows while the server runs. Never
/// change or reuse a number: it is the position on the page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(usize)]
pub enum Counter {
    /// Elections that this node started, without pre-votes.
    Elections = 0,
    /// Changes of the leader that this node noticed.
    LeaderChanges = 1,
    /// Packets sent to all peers.
    MessagesSent = 2,
    /// Packets received from all peers.
    MessagesReceived = 3,
    /// Bytes sent to all peers.
    BytesSent = 4,
    /// Bytes received from all peers.
    BytesReceived = 5,
    /// Heartbeats sent, one for each follower and round.
    HeartbeatsSent = 6,
    /// Syncs of the log.
    Fsyncs = 7,
    /// The time that these syncs took, in nanoseconds.
    FsyncNs = 8,
    /// The duration of the latest sync, in nanoseconds. Not a sum.
    FsyncLastNs = 9,
    /// The size of the log on disk, in bytes. Can fall.
    LogBytes = 10,
    /// Connections refused in the handshake.
    HandshakesRefused = 11,
    /// Invalid frames received. Each closed its connection.
    BadFrames = 12,
    /// Connections accepted.
    ConnectionsAccepted = 13,
    /// Connections refused because there were too many.
    ConnectionsRefused = 14,
    /// Packets dropped because a queue in this node was full.
    EventsDropped = 15,
    /// Log lines dropped because the queue to the worker was full.
    LogMessagesDropped = 16,
    /// Calls of `pgraft_is_healthy()` that returned true.
    HealthChecksPassed = 17,
    /// Calls of `pgraft_is_healthy()` that returned false.
    HealthChecksFailed = 18,
    /// Answers to queries that had been cancelled or had timed out.
    LateAnswers = 19,
    /// Requests of backends that the worker received.
    Requests = 20,
    /// The number of keys in the store. Can fall.
    StoreKeys = 21,
    /// The size of the store as limited by `kv_max_store_bytes`. Can fall.
    StoreBytes = 22,
    /// Changes of the store that backends of this server requested and that were applied.
    StoreWrites = 23,
    /// Reads of the store that this node answered.
    StoreReads = 24,
    /// Snapshots of the replicated state that this node took.
    SnapshotsTaken = 25,
    /// Snapshots received from a leader and installed.
    SnapshotsInstalled = 26,
    /// Snapshots that this node, as leader, sent completely.
    SnapshotsSent = 27,
    // 28 to 53: see `Histogram`.
    /// The sum of the commit times of all entries, in nanoseconds.
    CommitNs = 54,
    /// When this node's certificate expires, in seconds since 1970; 0 never. Can fall.
    CertificateNotAfter = 55,
    /// The time for which the brake has held commits, in nanoseconds.
    BrakeNs = 56,
    /// Waits because of `pgraft.read`.
    ReadWaits = 57,
    /// Their time, in nanoseconds.
    ReadWaitNs = 58,
    /// Statements that have failed because of that setting.
    ReadFailures = 59,
}

/// A histogram of durations: a counter for each range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Histogram {
    /// Syncs of the log. The sum is `FsyncNs`.
    Fsync,
    /// On a leader, the time from storing an entry until it is committed. The sum is `CommitNs`.
    Commit,
}

impl Histogram {
    /// The upper bounds of the ranges, in nanoseconds. The last range has none.
    pub const BOUNDS_NS: [u64; 12] = [
        100_000,
        500_000,
        1_000_000,
        2_500_000,
        5_000_000,
        10_000_000,
        25_000_000,
        50_000_000,
        100_000_000,
        250_000_000,
        1_000_000_000,
        5_000_000_000,
    ];
    /// The number of ranges.
    pub const RANGES: usize = Self::BOUNDS_NS.len() + 1;

    /// The number of its first counter. Never change it.
    const fn first(self) -> usize {
        match self {
            Histogram::Fsync => 28,
            Histogram::Commit => 41,
        }
    }

    fn sum(self) -> Counter {
        match self {
            Histogram::Fsync => Counter::FsyncNs,
            Histogram::Commit => Counter::CommitNs,
        }
    }
}

const _: () = {
    let behind_fsync = Histogram::Fsync.first() + Histogram::RANGES;
    let behind_commit = Histogram::Commit.first() + Histogram::RANGES;
    assert!(Histogram::Fsync.first() == Counter::SnapshotsSent as usize + 1);
    assert!(Histogram::Commit.first() == behind_fsync);
    assert!(Counter::CommitNs as usize == behind_commit);
};

impl StatusPage {
    /// Adds to a counter.
    pub fn add(&self, counter: Counter, amount: u64) {
        self.counters[counter as usize].fetch_add(amount, Ordering::Relaxed);
    }

    /// Sets a counter that is kept elsewhere.
    pub fn set(&self, counter: Counter, value: u64) {
        self.counters[counter as usize].store(value, Ordering::Relaxed);
    }

    /// The value of a counter.
    pub fn counter(&self, counter: Counter) -> u64 {
        self.counters[counter as usize].load(Ordering::Relaxed)
    }

    /// Adds `times` events of this duration to a histogram.
    pub fn observe(&self, histogram: Histogram, took_ns: u64, times: u64) {
        let range = Histogram::BOUNDS_NS.partition_point(|bound| *bound < took_ns);
        self.counters[histogram.first() + range].fetch_add(times, Ordering::Relaxed);
        self.add(histogram.sum(), took_ns.saturating_mul(times));
    }

    /// The number of events in each range, and the sum of their durations.
    pub fn histogram(&self, histogram: Histogram) -> ([u64; Histogram::RANGES], u64) {
        let first = histogram.first();
        let count = |range: usize| self.counters[first + range].load(Ordering::Relaxed);
        (std::array::from_fn(count), self.counter(histogram.sum()))
    }
}
