//! The effects of a node on the world. Each effect has a time. The node may crash between two
//! effects or during a write.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use pgraft::cluster::{Address, Answer, Unflushed, Uuid, Version, WalPositions};
use pgraft::net::Gate;
use pgraft::node::effects::Effects;
use pgraft::node::{ToMain, Wait};
use pgraft::primary::Transactions;
use pgraft::raft::{Durable, Entry, EntryId, HardState, NodeId, SnapshotMeta, Term};
use pgraft::shmem::{
    ConsensusStatus, Counter, Fence, FenceMode, Histogram, PeerCounters, RaftRole, View,
};
use pgraft::storage::testing::{Fault, MemDisk};
use pgraft::storage::{Identity, Snapshots, Storage, StorageError};
use pgraft::wire::{self, Hello, Packet};

use crate::clock::Clock;
use pgraft::random::Random;

/// The data of a durable write.
#[derive(Clone, Debug, Default)]
pub struct Save {
    /// The term and the vote. The commit index is a hint that may be lost.
    pub hard_state: Option<HardState>,
    /// A snapshot, which replaces a log that does not contain its last entry.
    pub snapshot: Option<SnapshotMeta>,
    /// Whether the snapshot records that this data directory belongs to a member.
    pub named: bool,
    /// The entries, which replace the log from the index of the first one on.
    pub entries: Vec<Entry>,
    /// The ids of the entries that the snapshot replaces. The world adds them.
    pub stands_for: Vec<EntryId>,
}

/// The part of a node's status page that the checks use.
#[derive(Clone, Copy, Default, Debug)]
pub struct Page {
    /// The Raft role.
    pub role: Option<RaftRole>,
    /// The Raft term.
    pub term: Term,
    /// The end of the lease by the node's clock, or 0 without a lease.
    pub lease_expires_ns: u64,
}

impl Page {
    fn of(consensus: &ConsensusStatus) -> Page {
        let ConsensusStatus { role, term, lease_expires_ns, .. } = *consensus;
        Page { role, term: Term(term), lease_expires_ns }
    }
}

/// One effect.
#[derive(Debug)]
pub enum Deed {
    /// The oldest write in progress is durable.
    Saved,
    /// The standby has all commits from before this time on its clock.
    Fresh(u64),
    /// The node starts to write a snapshot in the background.
    Snapshot(Box<Writing>),
    /// The identity file was replaced.
    Identity(Box<Identity>),
    /// The positions in the WAL were stored.
    WalPositions(WalPositions),
    /// The record of unflushed WAL was replaced.
    Unflushed(Unflushed),
    /// The node connects to an address.
    Dial(Address),
    /// The node disconnects from an address.
    HangUp(Address),
    /// The node connects again at once.
    Retry(Address),
    /// The node sends a packet.
    Send(Address, Box<Packet>),
    /// The node closes the connections that another node made.
    Disconnect(NodeId),
    /// The status page changed.
    Publish(Page),
    /// The node answers a request.
    Answer(u64, Box<Answer>),
    /// The worker's main thread gets another message.
    Main(Box<ToMain>),
    /// The fence on the status page changed.
    Fence(Fence),
    /// The node checks whether a PostgreSQL server answers at an address.
    Probe(Address),
    /// The node could not write its log.
    StorageFailed(String),
    /// The worker copies the state to the data directory.
    Keep(Box<pgraft::cluster::StateCopy>),
    /// Consensus starts again, in a recovered cluster.
    Restart,
    /// Not an effect. All earlier effects have taken place, and none is in progress.
    Settled,
}

/// A snapshot that is being written.
#[derive(Debug)]
pub struct Writing {
    /// The storage for the snapshot.
    pub to: Snapshots<MemDisk>,
    /// The description of the snapshot.
    pub meta: SnapshotMeta,
    /// The contents of the snapshot.
    pub data: Vec<u8>,
}

/// How long a durable write takes.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskSpeed {
    /// The minimum, in nanoseconds.
    pub least_ns: u64,
    /// The maximum addition to the minimum, in nanoseconds.
    pub spread_ns: u64,
}

/// The effects that the world has not carried out yet, shared with the world.
#[derive(Debug)]
pub struct Outbox {
    /// The effects, each with its time.
    pub deeds: Vec<(u64, Deed)>,
    /// The world's time for this node, which advances with each write.
    pub cursor_ns: u64,
    /// The world's time when the node began to handle its events.
    pub began_ns: u64,
    /// The end of the WAL of its server at that time, and the timeline.
    pub wal: (u64, u32),
    /// A session with `pgraft.read` waits.
    pub has_reader: bool,
    /// The number of effects after which the node crashes.
    pub effects_left: Option<u32>,
    /// The power fails during the next write.
    pub die_writing: bool,
    /// The node has crashed.
    pub dead: bool,
    /// The current speed of the disk.
    pub disk: DiskSpeed,
    /// Whether `view` is kept.
    pub keep_view: bool,
    /// The complete status page, for scenarios.
    pub view: View,
    /// Every error that the page has shown.
    pub errors: Vec<String>,
    /// The counters.
    pub counted: BTreeMap<usize, u64>,
    /// The number of commits whose duration was measured.
    pub timed_commits: u64,
    /// Writes that have begun, oldest first. The world takes them out.
    pub begun: Vec<Save>,
}

impl Outbox {
    /// Creates an outbox without effects.
    pub fn new(now_ns: u64, disk: DiskSpeed, keep_view: bool) -> Outbox {
        Outbox {
            wal: (0, 0),
            has_reader: false,
            deeds: Vec::new(),
            cursor_ns: now_ns,
            began_ns: now_ns,
            effects_left: None,
            die_writing: false,
            dead: false,
            disk,
            keep_view,
            view: View::default(),
            errors: Vec::new(),
            counted: BTreeMap::new(),
            timed_commits: 0,
            begun: Vec::new(),
        }
    }

    /// Counts an effect, and returns whether the node can still carry it out.
    fn alive(&mut self) -> bool {
        match &mut self.effects_left {
            Some(0) => self.dead = true,
            Some(left) => *left -= 1,
            None => {}
        }
        !self.dead
    }

    fn act(&mut self, deed: Deed) {
        if self.alive() {
            self.deeds.push((self.cursor_ns, deed));
        }
    }
}

/// Carries out the effects of one node.
pub struct Hands {
    /// Shared with the world.
    pub out: Rc<RefCell<Outbox>>,
    /// The clock of the machine.
    pub clock: Clock,
    /// The Raft log.
    pub storage: Storage<MemDisk>,
    /// The disk that contains the log.
    pub disk: MemDisk,
    /// Decides which nodes may connect.
    pub gate: Arc<Gate>,
    /// The random numbers of this node.
    pub random: Random,
    /// The node id and the data directory.
    pub own: (NodeId, Uuid),
    /// The maximum size of a snapshot piece that is sent.
    pub piece_bytes: usize,
    /// The fence mode on the status page when the worker started.
    pub fence_mode: FenceMode,
    /// The number of commits in progress, as the status page shows it.
    pub under_way: Rc<Cell<u32>>,
    /// Whether the disk of the server hangs.
    pub disk_hangs: Rc<Cell<bool>>,
}

/// The error of all writes after a crash.
fn dead() -> StorageError {
    StorageError::Failed("crashed".to_owned())
}

impl Hands {
    /// Writes to the disk. If the node is about to crash, it does so at one of the disk operations.
    fn write<T>(
        &mut self,
        save: Save,
        write: impl FnOnce(&mut Storage<MemDisk>) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let mut out = self.out.borrow_mut();
        if out.dead {
            return Err(dead());
        }
        let dying = out.effects_left == Some(0) || out.die_writing;
        if dying {
            self.disk.fail_after(self.random.below(4), Fault::Halt);
        }
        out.begun.push(save);
        let result = write(&mut self.storage);
        // The node would take this refusal for a failure of its disk.
        if let Err(StorageError::Inconsistent(why)) = &result {
            assert!(!why.contains("vote"), "one vote a term: {why}");
        }
        let speed = out.disk;
        out.cursor_ns += speed.least_ns + self.random.below(speed.spread_ns + 1);
        if dying {
            out.dead = true;
            return Err(dead());
        }
        if result.is_ok() {
            out.act(Deed::Saved);
        }
        result
    }

    fn act(&self, deed: Deed) {
        self.out.borrow_mut().act(deed);
    }
}

impl Effects for Hands {
    fn now_ns(&self) -> u64 {
        self.clock.local_ns(self.out.borrow().cursor_ns)
    }

    fn was_stopped(&mut self) -> bool {
        false
    }

    fn go_on(&mut self) {}

    fn unix_us(&self) -> i64 {
        self.clock.world_ns(self.now_ns()) as i64 / 1000
    }

    fn random_bytes(&mut self) -> [u8; 16] {
        (u128::from(self.random.number()) << 64 | u128::from(self.random.number())).to_be_bytes()
    }

    fn save(
        &mut self,
        hard_state: Option<&HardState>,
        entries: &[Entry],
        must_sync: bool,
    ) -> Result<Durable, StorageError> {
        if !must_sync && entries.is_empty() {
            return match self.out.borrow().dead {
                true => Err(dead()),
                false => self.storage.save(hard_state, entries, must_sync),
            };
        }
        let save =
            Save { hard_state: hard_state.copied(), entries: entries.to_vec(), ..Save::default() };
        self.write(save, |storage| storage.save(hard_state, entries, must_sync))
    }

    fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: &[u8],
        hard_state: Option<&HardState>,
    ) -> Result<Durable, StorageError> {
        let named = wire::decode_state(data, Version::LATEST).is_ok_and(|state| {
            let member = state.members.get(&self.own.0);
            member.is_some_and(|member| member.directory == Some(self.own.1))
        });
        let snapshot = Some(meta.clone());
        let save = Save { hard_state: hard_state.copied(), snapshot, named, ..Save::default() };
        self.write(save, |storage| storage.install(meta, data, hard_state))
    }

    fn store_snapshot(&mut self, meta: SnapshotMeta, data: Vec<u8>) -> Result<(), String> {
        let to = self.storage.snapshots();
        self.act(Deed::Snapshot(Box::new(Writing { to, meta, data })));
        Ok(())
    }

    fn read_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        offset: u64,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        self.storage.snapshots().read(meta, offset, bytes_max.min(self.piece_bytes))
    }

    fn compact(&mut self, base: EntryId) -> Result<(), StorageError> {
        let mut out = self.out.borrow_mut();
        if out.dead {
            return Err(dead());
        }
        if !out.alive() {
            self.disk.fail_after(self.random.below(4), Fault::Halt);
        }
        match self.storage.compact(base) {
            _ if out.dead => Err(dead()),
            compacted => compacted,
        }
    }

    fn log_bytes(&self) -> u64 {
        self.storage.bytes()
    }

    fn store_identity(&mut self, identity: &Identity) -> Result<(), StorageError> {
        let mut out = self.out.borrow_mut();
        if !out.alive() {
            return Err(dead());
        }
        let at = out.cursor_ns;
        out.deeds.push((at, Deed::Identity(Box::new(identity.clone()))));
        Ok(())
    }

    fn store_wal_positions(&mut self, positions: &WalPositions) -> bool {
        self.act(Deed::WalPositions(*positions));
        true
    }

    fn store_unflushed(&mut self, record: &Unflushed) -> Result<(), StorageError> {
        self.act(Deed::Unflushed(*record));
        Ok(())
    }

    fn dial(&mut self, address: &Address) {
        self.act(Deed::Dial(address.clone()));
    }

    fn hang_up(&mut self, address: &Address) {
        self.act(Deed::HangUp(address.clone()));
    }

    fn retry_now(&mut self, address: &Address) {
        self.act(Deed::Retry(address.clone()));
    }

    fn send(&mut self, address: &Address, packet: Packet) -> bool {
        self.act(Deed::Send(address.clone(), Box::new(packet)));
        true
    }

    fn update_gate(
        &mut self,
        mut hello: Hello,
        directories: BTreeMap<NodeId, Option<Uuid>>,
        removed: BTreeSet<NodeId>,
    ) {
        // A scenario may let a build before the last release write a log. It dials only itself.
        hello.versions.newest = hello.versions.newest.max(hello.versions.oldest);
        if self.out.borrow_mut().alive() {
            self.gate.update(hello, directories, removed);
        }
    }

    fn disconnect(&mut self, node: NodeId) {
        self.act(Deed::Disconnect(node));
    }

    fn peer_counters(&self, _node: NodeId, round_trip_us: u64) -> PeerCounters {
        PeerCounters { round_trip_us, ..PeerCounters::default() }
    }

    fn publish(&mut self, view: &View) {
        let mut out = self.out.borrow_mut();
        if out.keep_view && !out.dead {
            if out.view.last_error != view.last_error {
                out.errors.push(view.last_error.clone());
            }
            out.view = view.clone();
        }
        out.act(Deed::Publish(Page::of(&view.consensus)));
    }

    fn publish_consensus(&mut self, consensus: &ConsensusStatus) {
        let mut out = self.out.borrow_mut();
        if out.keep_view && !out.dead {
            out.view.consensus = *consensus;
        }
        out.act(Deed::Publish(Page::of(consensus)));
    }

    fn fence_mode(&self) -> FenceMode {
        self.fence_mode
    }

    fn publish_fence(&mut self, fence: &Fence, _primary_id: u32) {
        self.fence_mode = fence.mode;
        self.act(Deed::Fence(*fence));
    }

    fn commits_in_progress(&self) -> u32 {
        let out = self.out.borrow();
        // The simulated server is behind this node's time, so further commits may still begin. One
        // more commit is reported until the server has caught up.
        let ahead = out.cursor_ns > out.began_ns;
        self.under_way.get() + u32::from(ahead)
    }

    // A simulated transaction consists of its commit, for which a switchover waits anyway.
    fn transactions(&self) -> Transactions {
        Transactions { are_held: true, ages_ms: None }
    }

    fn waits(&self, wait: Wait) -> bool {
        wait == Wait::WalWrite && self.disk_hangs.get() && self.under_way.get() > 0
    }

    fn have_disks_failed(&self) -> bool {
        false
    }

    fn last_commit(&mut self) -> Option<u64> {
        Some(self.out.borrow().wal.0)
    }

    fn take_read_request(&mut self) -> Option<u64> {
        let has_reader = std::mem::take(&mut self.out.borrow_mut().has_reader);
        has_reader.then(|| self.now_ns())
    }

    fn replayed(&self) -> (u64, u32) {
        self.out.borrow().wal
    }

    fn publish_fresh(&mut self, fresh_ns: u64) {
        self.act(Deed::Fresh(fresh_ns));
    }

    fn probe(&mut self, address: &Address) {
        self.act(Deed::Probe(address.clone()));
    }

    fn beat(&mut self, _now_ns: u64) {}

    fn set_stale_after(&mut self, _stale_after_ns: u64) {}

    fn count(&mut self, counter: Counter, by: u64) {
        *self.out.borrow_mut().counted.entry(counter as usize).or_default() += by;
    }

    fn observe(&mut self, what: Histogram, _took_ns: u64, times: u64) {
        assert_eq!(what, Histogram::Commit, "production code measures the others");
        self.out.borrow_mut().timed_commits += times;
    }

    fn gauge(&mut self, _gauge: Counter, _value: u64) {}

    fn to_main(&mut self, message: ToMain) {
        self.act(match message {
            ToMain::Answer { token, answer } => Deed::Answer(token, Box::new(answer)),
            ToMain::StorageFailed(text) => Deed::StorageFailed(text),
            ToMain::Keep(copy) => Deed::Keep(copy),
            ToMain::Restart => Deed::Restart,
            ToMain::WantReport
            | ToMain::WantWalStatus(_)
            | ToMain::PrimarySlots(_)
            | ToMain::MemberPosition(..)
            | ToMain::Heard(..)
            | ToMain::WantFlush(_)
            | ToMain::FlushLastCommit
            | ToMain::LostTables
            | ToMain::RequireWal(_)
            | ToMain::EndSessions
            | ToMain::DesiredState(_) => Deed::Main(Box::new(message)),
            ToMain::Panicked(text) => panic!("a thread panicked: {text}"),
        });
    }
}
