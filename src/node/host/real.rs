//! The [`Effects`] of a server: its disk, network, shared memory and main thread.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crossbeam_channel::{Sender, TrySendError};

use super::disks::Disks;
use super::local::FIRST_TOKEN;
use super::logger;
use super::spawn::Threads;
use super::wake::Waker;
use crate::cluster::{Address, Answer, Ping, Unflushed, Uuid, WalPositions};
use crate::net::{Gate, Net, NetCounters, probe};
use crate::node::effects::Effects;
use crate::node::event::{Event, ToMain};
use crate::primary::{Transactions, Wait};
use crate::raft::{Durable, Entry, EntryId, HardState, NodeId, SnapshotMeta};
use crate::shmem::{
    ConsensusStatus, Counter, Fence, FenceMode, Freshness, Histogram, Pages, PeerCounters,
    StopCheck, StopDetector, View,
};
use crate::storage::{FileDisk, Identity, Storage, StorageError};
use crate::wire::{Hello, Packet};
use crate::{queue, sys};

/// Messages that wait for the main thread. It takes all of them at each wake-up, so a full queue
/// means that it hangs.
pub const TO_MAIN_MAX: usize = 1024;
/// The time limit of a probe. A PostgreSQL server that does not hang answers in a millisecond. The
/// first probe begins after half an election timeout, and by default ends just after the whole.
const PROBE_MAX: Duration = Duration::from_millis(520);
/// Extra time in which the thread of a probe can report its own timeout.
const PROBE_DELAY: Duration = Duration::from_millis(200);
/// How long a thread waits for the main thread if its queue is full.
const TO_MAIN_WAIT: Duration = Duration::from_millis(100);

/// The queue to the worker's main thread.
#[derive(Clone)]
pub struct MainQueue {
    /// Holds up to [`TO_MAIN_MAX`] messages.
    pub sender: Sender<ToMain>,
    /// Wakes the main thread after each message.
    pub waker: Waker,
    /// Gives an answer to its backend, or returns false if the main thread has to do it.
    pub answer_at_once: fn(u64, &Answer) -> bool,
}

impl MainQueue {
    /// Queues `message` and wakes the main thread.
    pub fn push(&self, message: ToMain) {
        // These are repeated, and must not fill the queue of a main thread that hangs.
        if matches!(message, ToMain::Heard(..) | ToMain::FlushLastCommit | ToMain::LostTables)
            && self.sender.len() > TO_MAIN_MAX / 16
        {
            return;
        }
        if let Err(TrySendError::Full(message)) = self.sender.try_send(message) {
            self.waker.wake();
            // If the main thread hangs for longer, the message is lost and its caller times out.
            let _ = self.sender.send_timeout(message, TO_MAIN_WAIT);
        }
        self.waker.wake();
    }
}

/// How often the log is checked for deleted segments. The view is published at least once a second.
const SEGMENTS_INTERVAL: Duration = Duration::from_millis(900);

/// The effects of a server. The consensus thread owns them.
pub struct Real {
    /// The answers to the requests of `local`.
    pub local_answers: Sender<(u64, Answer)>,
    /// The log.
    pub storage: Storage<FileDisk>,
    /// When the log was last checked for deleted segments.
    pub segments_checked: Instant,
    /// `raft_data_dir`.
    pub data_dir: PathBuf,
    /// The connections to other nodes.
    pub net: Arc<Net>,
    /// Decides which nodes pass a handshake.
    pub gate: Arc<Gate>,
    /// The counters of the connections.
    pub counters: Arc<NetCounters>,
    /// Shared memory.
    pub pages: Pages,
    /// Notices that the machine was stopped, also for backends.
    pub stop_detector: &'static StopDetector,
    /// The consensus thread's part of it.
    pub stop_check: StopCheck,
    /// Whether a process of the server is in this wait.
    pub waits: fn(Wait) -> bool,
    /// See [`Effects::transactions`].
    pub transactions: fn() -> Transactions,
    /// The state of the disks with the server's data.
    pub disks: Arc<Disks>,
    /// See [`Effects::replayed`].
    pub replayed: fn() -> (u64, u32),
    /// `None` without a server.
    pub freshness: Option<&'static Freshness>,
    /// The main thread.
    pub main: MainQueue,
    /// Starts the threads that write snapshots and probe servers.
    pub threads: Threads,
    /// Whether one of them writes positions in the WAL.
    pub writes_wal_positions: Arc<AtomicBool>,
    /// Receives the outcome of these threads.
    pub events: queue::Sender<Event>,
}

impl Real {
    fn restore_deleted_segments(&mut self) {
        self.segments_checked = Instant::now();
        match self.storage.restore_deleted() {
            Ok(paths) => paths.iter().for_each(|path| {
                log::warn!("restored {path:?}, a part of the Raft log that was deleted");
            }),
            Err(error) => log::warn!("{error}"),
        }
    }

    /// Copies the counters of the network to shared memory, for SQL and metrics.
    fn show_net_counters(&self) {
        let net = &self.counters;
        let page = self.pages.in_postgres;
        let show = |counter, value: &AtomicU64| page.set(counter, value.load(Ordering::Relaxed));
        show(Counter::HandshakesRefused, &net.handshakes_refused);
        show(Counter::BadFrames, &net.bad_frames);
        show(Counter::ConnectionsAccepted, &net.accepted);
        show(Counter::ConnectionsRefused, &net.rejected_full);
        show(Counter::EventsDropped, &net.received_dropped);
    }

    fn show_peer_totals(&self, view: &View) {
        let page = self.pages.in_postgres;
        let total = |of: fn(&PeerCounters) -> u64| {
            view.members.iter().map(|member| of(&member.counters)).sum()
        };
        page.set(Counter::MessagesSent, total(|peer| peer.messages_sent));
        page.set(Counter::MessagesReceived, total(|peer| peer.messages_received));
        page.set(Counter::BytesSent, total(|peer| peer.bytes_sent));
        page.set(Counter::BytesReceived, total(|peer| peer.bytes_received));
    }
}

impl Drop for Real {
    /// Restores deleted log segments before their files are closed, which would discard their data.
    fn drop(&mut self) {
        self.restore_deleted_segments();
    }
}

impl Effects for Real {
    fn now_ns(&self) -> u64 {
        sys::now_boottime_ns()
    }

    fn was_stopped(&mut self) -> bool {
        self.stop_check.was_stopped(self.stop_detector)
    }

    fn go_on(&mut self) {
        self.stop_check.go_on(self.stop_detector);
    }

    fn unix_us(&self) -> i64 {
        sys::unix_time_us()
    }

    fn random_bytes(&mut self) -> [u8; 16] {
        sys::random_bytes().expect("the kernel has random bytes")
    }

    fn save(
        &mut self,
        hard_state: Option<&HardState>,
        entries: &[Entry],
        must_sync: bool,
    ) -> Result<Durable, StorageError> {
        let began = Instant::now();
        let durable = self.storage.save(hard_state, entries, must_sync)?;
        if must_sync {
            let took_ns = began.elapsed().as_nanos() as u64;
            let page = self.pages.in_postgres;
            page.add(Counter::Fsyncs, 1);
            page.observe(Histogram::Fsync, took_ns, 1);
            page.set(Counter::FsyncLastNs, took_ns);
            page.set(Counter::LogBytes, self.storage.bytes());
        }
        Ok(durable)
    }

    fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: &[u8],
        hard_state: Option<&HardState>,
    ) -> Result<Durable, StorageError> {
        let durable = self.storage.install(meta, data, hard_state)?;
        self.pages.in_postgres.set(Counter::LogBytes, self.storage.bytes());
        Ok(durable)
    }

    fn store_snapshot(&mut self, meta: SnapshotMeta, data: Vec<u8>) -> Result<(), String> {
        let (snapshots, events) = (self.storage.snapshots(), self.events.clone());
        let body = move || {
            let outcome = snapshots.store(&meta, &data).map_err(|error| error.to_string());
            // Waits if the queue is full. If the event loop has ended, nothing needs the outcome.
            let _ = events.send(Event::SnapshotStored(meta, outcome));
        };
        let spawned = self.threads.spawn("pgraft snapshot".into(), Box::new(body));
        spawned.map_err(|error| format!("could not start a thread: {error}"))
    }

    fn read_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        offset: u64,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        self.storage.snapshots().read(meta, offset, bytes_max)
    }

    fn compact(&mut self, base: EntryId) -> Result<(), StorageError> {
        self.storage.compact(base)?;
        self.pages.in_postgres.set(Counter::LogBytes, self.storage.bytes());
        Ok(())
    }

    fn log_bytes(&self) -> u64 {
        self.storage.bytes()
    }

    fn store_identity(&mut self, identity: &Identity) -> Result<(), StorageError> {
        identity.store(&self.data_dir)
    }

    fn store_wal_positions(&mut self, positions: &WalPositions) -> bool {
        if self.writes_wal_positions.swap(true, Ordering::AcqRel) {
            return false;
        }
        let (positions, dir) = (*positions, self.data_dir.clone());
        let is_writing = self.writes_wal_positions.clone();
        let body = move || {
            if let Err(error) = positions.store(&dir) {
                log::debug!("{error}");
            }
            is_writing.store(false, Ordering::Release);
        };
        if let Err(error) = self.threads.spawn("pgraft wal".into(), Box::new(body)) {
            log::warn!("could not start a thread: {error}");
            self.writes_wal_positions.store(false, Ordering::Release);
        }
        true
    }

    fn store_unflushed(&mut self, record: &Unflushed) -> Result<(), StorageError> {
        record.store(&self.data_dir)
    }

    fn dial(&mut self, address: &Address) {
        self.net.dial(address);
    }

    fn hang_up(&mut self, address: &Address) {
        self.net.hang_up(address);
    }

    fn retry_now(&mut self, address: &Address) {
        self.net.retry_now(address);
    }

    fn send(&mut self, address: &Address, packet: Packet) -> bool {
        self.net.send(address, packet)
    }

    fn update_gate(
        &mut self,
        hello: Hello,
        directories: BTreeMap<NodeId, Option<Uuid>>,
        removed: BTreeSet<NodeId>,
    ) {
        self.gate.update(hello, directories, removed);
    }

    fn disconnect(&mut self, node: NodeId) {
        self.net.disconnect(node);
    }

    fn peer_counters(&self, node: NodeId, round_trip_us: u64) -> PeerCounters {
        let Some(peer) = self.counters.peer(node) else { return PeerCounters::default() };
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PeerCounters {
            messages_sent: load(&peer.messages_sent),
            messages_received: load(&peer.messages_received),
            bytes_sent: load(&peer.bytes_sent),
            bytes_received: load(&peer.bytes_received),
            errors: load(&peer.errors),
            dropped: load(&peer.dropped),
            connects: load(&peer.connects),
            round_trip_us,
        }
    }

    fn publish(&mut self, view: &View) {
        // Each line of the log in shared memory contains its term.
        if let Some(logger) = logger::installed() {
            logger.set_term(view.term);
            self.pages.in_postgres.set(Counter::LogMessagesDropped, logger.dropped());
        }
        self.show_net_counters();
        self.show_peer_totals(view);
        self.pages.publish(view);
        if self.segments_checked.elapsed() >= SEGMENTS_INTERVAL {
            self.restore_deleted_segments();
        }
    }

    fn publish_consensus(&mut self, consensus: &ConsensusStatus) {
        self.pages.publish_consensus(consensus);
    }

    fn publish_fence(&mut self, fence: &Fence, primary_id: u32) {
        self.pages.publish_fence(fence, primary_id);
    }

    fn fence_mode(&self) -> FenceMode {
        self.pages.in_postgres.fence().mode
    }

    fn commits_in_progress(&self) -> u32 {
        self.pages.in_postgres.commits_in_progress()
    }

    fn transactions(&self) -> Transactions {
        (self.transactions)()
    }

    fn waits(&self, wait: Wait) -> bool {
        (self.waits)(wait)
    }

    fn have_disks_failed(&self) -> bool {
        self.disks.have_failed()
    }

    fn last_commit(&mut self) -> Option<u64> {
        let lsn = self.freshness?.last_commit();
        if lsn == 0 || self.freshness?.take_unflushed() {
            self.main.push(ToMain::FlushLastCommit);
        }
        (lsn != 0).then_some(lsn)
    }

    fn take_read_request(&mut self) -> Option<u64> {
        self.freshness?.take_request(sys::now_boottime_ns)
    }

    fn replayed(&self) -> (u64, u32) {
        (self.replayed)()
    }

    fn publish_fresh(&mut self, fresh_ns: u64) {
        self.freshness.inspect(|freshness| freshness.publish(fresh_ns));
    }

    fn probe(&mut self, address: &Address) {
        let (address, events) = (address.clone(), self.events.clone());
        // The resolver has no time limit, so a second thread waits for the first.
        let ((sender, answer), asked) = (crossbeam_channel::bounded(1), address.clone());
        let ask = move || {
            let _ = sender.send(probe::ping(&asked, PROBE_MAX));
        };
        let body = move || {
            let ping = answer.recv_timeout(PROBE_MAX + PROBE_DELAY).unwrap_or(Ping::NoResponse);
            // If the queue is full, the controller probes again.
            let _ = events.try_send(Event::Probed { address, ping });
        };
        let spawn = |body| self.threads.spawn("pgraft probe".into(), body);
        if let Err(error) = spawn(Box::new(ask)).and_then(|()| spawn(Box::new(body))) {
            log::warn!("could not start a thread: {error}");
        }
    }

    fn beat(&mut self, now_ns: u64) {
        self.pages.beat(now_ns);
    }

    fn set_stale_after(&mut self, stale_after_ns: u64) {
        self.pages.set_stale_after(stale_after_ns);
    }

    fn count(&mut self, counter: Counter, by: u64) {
        self.pages.in_postgres.add(counter, by);
    }

    fn observe(&mut self, what: Histogram, took_ns: u64, times: u64) {
        self.pages.in_postgres.observe(what, took_ns, times);
    }

    fn gauge(&mut self, gauge: Counter, value: u64) {
        self.pages.in_postgres.set(gauge, value);
    }

    fn to_main(&mut self, message: ToMain) {
        let is_answered = match &message {
            ToMain::Answer { token, answer } if (FIRST_TOKEN..u64::MAX).contains(token) => {
                // If the queue is full, the request has timed out already.
                let _ = self.local_answers.try_send((*token, answer.clone()));
                true
            }
            ToMain::Answer { token, answer } => (self.main.answer_at_once)(*token, answer),
            _ => false,
        };
        if !is_answered {
            self.main.push(message);
        }
    }
}
