//! Everything that the event loop does outside of its own memory, as one trait. `real.rs`
//! implements it for a server, and the simulator for its tests.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::{Address, Unflushed, Uuid, WalPositions};
use crate::primary::{Transactions, Wait};
use crate::raft::{Durable, Entry, EntryId, HardState, NodeId, SnapshotMeta};
use crate::shmem::{ConsensusStatus, Counter, Fence, FenceMode, Histogram, PeerCounters, View};
use crate::storage::{Identity, StorageError};
use crate::wire::{Hello, Packet};

use super::event::ToMain;

/// The effects of the event loop. Only disk access may block for long.
pub trait Effects {
    /// Nanoseconds of CLOCK_BOOTTIME. All processes of a machine share this clock, and it also runs
    /// while the machine is suspended, as a lease requires.
    fn now_ns(&self) -> u64;
    /// Whether the machine was stopped since the last call, so that a lease counts no more.
    fn was_stopped(&mut self) -> bool;
    /// The lease has ended in shared memory, too, and backends may rely on the next one.
    fn go_on(&mut self);
    /// Microseconds since 1970, for users.
    fn unix_us(&self) -> i64;
    /// Random bytes for the UUID of a new cluster.
    fn random_bytes(&mut self) -> [u8; 16];

    /// Appends to the log. With `must_sync`, returns when the data is durable.
    fn save(
        &mut self,
        hard_state: Option<&HardState>,
        entries: &[Entry],
        must_sync: bool,
    ) -> Result<Durable, StorageError>;
    /// Replaces the log by a snapshot of the leader, and makes it durable with the hard state.
    fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: &[u8],
        hard_state: Option<&HardState>,
    ) -> Result<Durable, StorageError>;
    /// Starts to store a snapshot of this node in the background. The outcome comes as
    /// `Event::SnapshotStored`. `Err`: it could not start.
    fn store_snapshot(&mut self, meta: SnapshotMeta, data: Vec<u8>) -> Result<(), String>;
    /// Reads up to `bytes_max` bytes of the stored snapshot at `offset`. `None`: `meta` describes
    /// another snapshot.
    fn read_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        offset: u64,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, StorageError>;
    /// Removes the log up to `base`, which a stored snapshot replaces.
    fn compact(&mut self, base: EntryId) -> Result<(), StorageError>;
    /// The size of the log on disk.
    fn log_bytes(&self) -> u64;
    /// Replaces the identity file.
    fn store_identity(&mut self, identity: &Identity) -> Result<(), StorageError>;
    /// Starts to store positions in the WAL in the background. `false`: the last ones are still
    /// being written.
    fn store_wal_positions(&mut self, positions: &WalPositions) -> bool;
    /// Replaces the record of unflushed WAL, durably.
    fn store_unflushed(&mut self, record: &Unflushed) -> Result<(), StorageError>;

    /// Connects to `address` and keeps it connected.
    fn dial(&mut self, address: &Address);
    /// Closes the connection to `address`.
    fn hang_up(&mut self, address: &Address);
    /// Tries to connect to `address` at once.
    fn retry_now(&mut self, address: &Address);
    /// Queues a packet; `false`: dropped.
    fn send(&mut self, address: &Address, packet: Packet) -> bool;
    /// Sets which nodes pass a handshake, and how this node introduces itself.
    fn update_gate(
        &mut self,
        hello: Hello,
        directories: BTreeMap<NodeId, Option<Uuid>>,
        removed: BTreeSet<NodeId>,
    );
    /// Closes the connections that `node` dialled. A removed node learns of its removal when it
    /// dials again.
    fn disconnect(&mut self, node: NodeId);

    /// The counters of the connections to `node`.
    fn peer_counters(&self, node: NodeId, round_trip_us: u64) -> PeerCounters;
    /// Publishes the whole status in shared memory.
    fn publish(&mut self, view: &View);
    /// Publishes only the state of consensus, which changes most often.
    fn publish_consensus(&mut self, consensus: &ConsensusStatus);
    /// Opens or closes the fence for this server's backends, and publishes the id of the primary;
    /// 0 if there is none. A closed fence stops every commit that begins after this call.
    fn publish_fence(&mut self, fence: &Fence, primary_id: u32);
    /// The mode of the fence in shared memory. After a start, the previous worker has set it.
    fn fence_mode(&self) -> FenceMode;
    /// The number of backends that have passed the fence and not ended their commit.
    fn commits_in_progress(&self) -> u32;
    /// The transactions of the server's clients.
    fn transactions(&self) -> Transactions;
    /// Whether a process of this server is in this wait.
    fn waits(&self, wait: Wait) -> bool;
    /// Whether the disks with the server's data have failed or hung since the last call.
    fn have_disks_failed(&self) -> bool;
    /// On a primary, the end of the last commit, which standbys get soon; `None` if not known yet.
    fn last_commit(&mut self) -> Option<u64>;
    /// The present time, if a backend has asked since the last call how recent this standby is.
    fn take_read_request(&mut self) -> Option<u64>;
    /// The end of the WAL that this standby has replayed, and its timeline.
    fn replayed(&self) -> (u64, u32);
    /// Tells the backends that this standby has all commits from before this time; 0 unknown.
    fn publish_fresh(&mut self, fresh_ns: u64);
    /// Checks whether a PostgreSQL server answers at `address`. The outcome comes as
    /// `Event::Probed`.
    fn probe(&mut self, address: &Address);
    /// Updates the heartbeat of the consensus thread in shared memory.
    fn beat(&mut self, now_ns: u64);
    /// Sets how old the last `beat` may be before readers of shared memory ignore the rest.
    fn set_stale_after(&mut self, stale_after_ns: u64);
    /// Increases a counter in shared memory.
    fn count(&mut self, counter: Counter, by: u64);
    /// Adds a duration to a histogram in shared memory, `times` times.
    fn observe(&mut self, what: Histogram, took_ns: u64, times: u64);
    /// Sets a gauge in shared memory.
    fn gauge(&mut self, gauge: Counter, value: u64);
    /// Sends a message to the worker's main thread.
    fn to_main(&mut self, message: ToMain);
}
