//! Consensus on this node: the event loop, its components and the threads. Nothing here calls
//! PostgreSQL.
//!
//! The worker starts and stops consensus with a [`NodeHandle`]. [`EventLoop`] passes each event to
//! the component that handles it. A component is a struct with private state; it gets the shared
//! [`context`] as an argument and does not know the event loop:
//!
//! - `members/`: the connected nodes, the formation of a cluster, its recovery, the records of its
//!   members
//! - `administration/`: adding and removing nodes, moving leadership, trials of settings
//! - `store/`: the key/value store
//! - `failover/`: joins the event loop and [`crate::primary`]; the lease
//! - `fresh_reads`: how recent a standby is, for `pgraft.read`
//! - `snapshots`, `commit_times`, `status`: what shared memory shows
//!
//! `host/` has the threads, files and sockets around the event loop.
#![forbid(unsafe_code)]

mod administration;
mod commit_times;
mod context;
pub mod effects;
pub mod event;
mod event_loop;
mod failover;
pub mod failures;
mod fresh_reads;
pub mod host;
mod log_messages;
mod members;
mod snapshots;
mod status;
mod store;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::cluster::{
    Answer, Failure, FailureKind, NodeRequest, PgRole, ServerMessage, ServerReport, StateCopy,
    Unflushed, Version, WalPositions, WalStatus, WalStatusRequest,
};
use crate::config::Config;
use crate::net::{self, Gate, Net, NetCounters, NetEvent};
use crate::primary::Transactions;
use crate::queue::{self, Receiver, RecvTimeoutError, Sender, TrySendError};
use crate::raft::{LogIndex, NodeId};
use crate::security::Security;
use crate::server::LOST_FILES;
use crate::server::reconciler::Blocker;
use crate::shmem::{Freshness, Pages, StopCheck, StopDetector};
use crate::storage::{DirLock, FileDisk, Identity, Storage, StorageError};
use crate::sys;
use failures::failure;
use host::disks::Disks;
use host::local;
use host::quota::Quota;
use host::real::Real;
use host::spawn::Threads;
use host::ticker::{self, TickPending};

pub use crate::primary::{Replacement, Wait};
pub use context::{JOINED_LATER, REFUSED, WRONG_DIRECTORY};
pub use event::{Event, ToMain};
pub use event_loop::{EventLoop, Start, StartError};
pub use failover::known_wal::LACKS_CONFIRMED_WAL;
pub use host::real::MainQueue;
pub use members::connection_policy::hello;

/// Events that wait for the consensus thread. The queue is most of the worker's memory. Further
/// packets are dropped, as are those that exceed the [`Quota`]: Raft repeats lost messages.
pub const EVENTS_MAX: usize = 2048;
/// Events handled before their effects are stored and sent, so that one fsync covers them.
pub const EVENTS_PER_BATCH: usize = 512;
/// The pause between two calls of `EventLoop::process_ready` while it is polling.
const POLL: Duration = Duration::from_millis(1);
/// The time for the threads to end when the worker ends. The postmaster expects the worker to be
/// gone within a second.
pub const STOP_MAX: Duration = Duration::from_millis(800);

/// What [`NodeHandle::start`] needs.
pub struct Setup {
    /// `pgraft.conf`
    pub config: Config,
    /// The identity file of `raft_data_dir`.
    pub identity: Identity,
    /// The lock on `raft_data_dir`, held while consensus runs.
    pub lock: DirLock,
    /// What the data directory of the server says about its cluster.
    pub copy: StateCopy,
    /// The port of this PostgreSQL server; 0 if there is none.
    pub pg_port: u16,
    /// Its data directory.
    pub data_directory: Option<PathBuf>,
    /// The server has started as a standby with less WAL than it has had.
    pub is_older_standby: bool,
    /// The status in shared memory.
    pub pages: Pages,
    /// Notices that the machine was stopped, also for backends.
    pub stop_detector: &'static StopDetector,
    /// Whether a process of the server is in this wait.
    pub waits: fn(Wait) -> bool,
    /// The transactions of its clients.
    pub transactions: fn() -> Transactions,
    /// The end of its replay, and the timeline.
    pub replayed: fn() -> (u64, u32),
    /// What its backends share with the node for `pgraft.read`.
    pub freshness: Option<&'static Freshness>,
    /// The queue to the worker's main thread.
    pub main: MainQueue,
    /// How connections between nodes are secured.
    pub security: Security,
}

/// Consensus that runs on this node.
pub struct NodeHandle {
    events: Sender<Event>,
    net: Arc<Net>,
    threads: Threads,
    /// The ticker and the threads that watch the server end when these are dropped.
    timers: Vec<Sender<()>>,
    freshness: Option<&'static Freshness>,
    disks: Arc<Disks>,
    local: Option<Arc<local::Listener>>,
    lock: DirLock,
}

impl NodeHandle {
    /// Recovers the log, listens on the port and starts the threads. After an error, nothing runs.
    pub fn start(setup: Setup) -> Result<NodeHandle, Failure> {
        let Setup { config, identity, lock, pg_port, pages, stop_detector, main, security, .. } =
            setup;
        let disk = FileDisk::open(&config.data_dir).map_err(|e| storage_failure(&e))?;
        let (storage, recovered) = Storage::open(disk).map_err(|e| storage_failure(&e))?;
        let forgot = recovered.entries.is_empty() && recovered.snapshot.is_none();
        if identity.cluster.is_some() && forgot {
            return Err(failure(
                FailureKind::Corrupt,
                format!("raft_data_dir \"{}\" has lost its log", config.data_dir.display()),
                "Its identity file names a cluster, so this node may have voted there.",
                "Remove the node from the cluster, move raft_data_dir away, add the node again.",
            ));
        }
        if let Some(torn) = &recovered.torn {
            log::warn!("{torn}");
        }
        let listener = Net::listen(&config.bind_address, config.port).map_err(|error| {
            failure(
                FailureKind::WrongState,
                format!(
                    "could not listen on {} port {}: {error}",
                    config.bind_address, config.port
                ),
                "",
                match error.kind() {
                    std::io::ErrorKind::AddrInUse => {
                        "Is another server using raft_port? Choose another one in pgraft.conf."
                    }
                    _ => "Check raft_bind_address and raft_port in pgraft.conf.",
                },
            )
        })?;

        let (events, inbox) = queue::bounded(EVENTS_MAX);
        let panicked = main.clone();
        let threads = Threads::new(Arc::new(move |text| panicked.push(ToMain::Panicked(text))));
        let gate = Arc::new(Gate::new(hello(&config, &identity, identity.cluster, pg_port)));
        let counters = Arc::new(NetCounters::default());
        let quota = Quota::default();
        let net = {
            let (queue, quota, threads) = (events.clone(), quota.clone(), threads.clone());
            let sink = Arc::new(move |event| offer(&queue, &quota, event));
            let spawn = Arc::new(move |name, body| threads.spawn(name, body));
            let setup = net::Setup {
                limits: net::Limits::default(),
                listener,
                security: &security,
                gate: gate.clone(),
                sink,
                spawn,
                counters: counters.clone(),
                seed: seed(),
            };
            Arc::new(Net::start(setup).map_err(|error| no_thread(&error))?)
        };
        let data_dir = config.data_dir.clone();
        let (local_answers, answers) = crossbeam_channel::bounded(2);
        let data = setup.data_directory.filter(|_| config.integration_enabled);
        let disks = Arc::new(Disks::of(data));
        let effects = Real {
            local_answers,
            disks: disks.clone(),
            waits: setup.waits,
            transactions: setup.transactions,
            replayed: setup.replayed,
            freshness: setup.freshness,
            storage,
            segments_checked: std::time::Instant::now(),
            data_dir,
            net: net.clone(),
            gate,
            counters,
            pages,
            stop_detector,
            stop_check: StopCheck::default(),
            main,
            threads: threads.clone(),
            writes_wal_positions: Arc::default(),
            events: events.clone(),
        };
        let mut handle = NodeHandle {
            events,
            net,
            threads,
            timers: Vec::new(),
            freshness: setup.freshness,
            disks: disks.clone(),
            local: None,
            lock,
        };
        let main = effects.main.clone();
        handle.watch("pgraft disks", move |stop| disks.watch(&main, stop));
        if let Some(freshness) = setup.freshness {
            let events = handle.events.clone();
            handle.watch("pgraft reads", move |stop| relay_reads(freshness, &events, stop));
        }
        if let Err(error) = handle.serve_locally(&config.data_dir, answers) {
            log::warn!("ramd cannot reach this node without a login: {error}");
        }
        let latest = Version::LATEST;
        let mut wal_positions = WalPositions::load(&config.data_dir).unwrap_or_default();
        wal_positions.is_incomplete |= setup.is_older_standby;
        let start = Start {
            effects,
            identity,
            recovered,
            copy: setup.copy,
            wal_positions,
            unflushed: Unflushed::load(&config.data_dir),
            boot: crate::sys::boot_id(),
            config,
            pg_port,
            latest,
            seed: seed(),
        };
        match EventLoop::new(start) {
            Ok(consensus) => handle.launch(consensus, inbox, quota),
            Err(error) => {
                handle.stop(STOP_MAX);
                Err(match error {
                    StartError::Storage(error) => storage_failure(&error),
                    StartError::Log(error) => {
                        failure(FailureKind::Corrupt, error.to_string(), "", "")
                    }
                })
            }
        }
    }

    /// Starts a thread without which consensus works, too. Its queue closes when it has to end.
    fn watch(&mut self, name: &str, body: impl FnOnce(&Receiver<()>) + Send + 'static) {
        let (timer, stop) = queue::bounded(1);
        self.timers.push(timer);
        if let Err(error) = self.threads.spawn(name.into(), Box::new(move || body(&stop))) {
            log::warn!("could not start a thread: {error}");
        }
    }

    fn serve_locally(
        &mut self,
        dir: &Path,
        answers: crossbeam_channel::Receiver<(u64, Answer)>,
    ) -> std::io::Result<()> {
        let listener = self.local.insert(Arc::new(local::Listener::bind(dir)?)).clone();
        let events = self.events.clone();
        self.threads
            .spawn("pgraft local".into(), Box::new(move || listener.serve(&events, &answers)))
    }

    fn launch(
        mut self,
        consensus: EventLoop<Real>,
        inbox: Receiver<Event>,
        quota: Quota,
    ) -> Result<NodeHandle, Failure> {
        let pending = TickPending::default();
        let (ticker, stopped) = queue::bounded(1);
        self.timers.push(ticker);
        let (events, ticks) = (self.events.clone(), pending.clone());
        let started = self
            .threads
            .spawn("pgraft raft".into(), Box::new(move || run(consensus, &inbox, &quota, &pending)))
            .and_then(|()| {
                let body = Box::new(move || ticker::run(events, ticks, stopped));
                self.threads.spawn("pgraft ticker".into(), body)
            });
        match started {
            Ok(()) => {
                log::info!("consensus starts on this node");
                Ok(self)
            }
            Err(error) => {
                self.stop(STOP_MAX);
                Err(no_thread(&error))
            }
        }
    }

    /// Passes a request to the consensus thread. The answer comes as `ToMain::Answer` with this
    /// token. `false`: the event queue is full.
    pub fn request(&self, token: u64, request: NodeRequest, timeout_ms: u32) -> bool {
        self.events.try_send(Event::Request { token, request, timeout_ms }).is_ok()
    }

    /// Hands leadership off before this node stops. The answer comes as `ToMain::Answer` with this
    /// token. `false`: the event queue is full.
    pub fn hand_off(&self, token: u64, timeout_ms: u32) -> bool {
        self.events.try_send(Event::HandOff { token, timeout_ms }).is_ok()
    }

    /// Answers `ToMain::WantReport`.
    pub fn report(&self, report: ServerReport) {
        // If the queue is full, the next report follows in a second.
        let _ = self.events.try_send(Event::Report(report));
    }

    /// Answers `ToMain::WantWalStatus`.
    pub fn wal_status(&self, request: WalStatusRequest, mut status: WalStatus) {
        if status.pg_role == Some(PgRole::Standby) && self.disks.have_lost_tables() {
            status.blocker = LOST_FILES.to_owned();
        }
        // If the queue is full, the leader asks again.
        let _ = self.events.try_send(Event::WalStatus { request, status: Box::new(status) });
    }

    /// Answers `ToMain::WantFlush`.
    pub fn flushed(&self, request: u64, lsn: u64) {
        // If the queue is full, the switchover is cancelled when its time is over.
        let _ = self.events.try_send(Event::Flushed { request, lsn });
    }

    /// Reports why the server cannot reach its desired state.
    pub fn blocker(&self, blocker: Blocker) {
        // If the queue is full, the next change follows.
        let _ = self.events.try_send(Event::Blocker(blocker));
    }

    /// Sends a message of the reconciler to that of another member.
    pub fn tell(&self, node: NodeId, message: ServerMessage) {
        // If the queue is full, the reconciler repeats it.
        let _ = self.events.try_send(Event::Tell(node, message));
    }

    /// Reports the verdict of the server on a trial of settings.
    pub fn judge(&self, trial: LogIndex, why: Option<String>) {
        // If the queue is full, the reconciler repeats it.
        let _ = self.events.try_send(Event::Judged(trial, why));
    }

    /// Applies a reloaded `pgraft.conf`.
    pub fn reconfigure(&self, config: Config) {
        if self.events.try_send(Event::Reconfigure(Box::new(config))).is_err() {
            log::warn!(
                "could not apply the new pgraft.conf: the event queue is full; reload it again"
            );
        }
    }

    /// Applies new security settings.
    pub fn secure(&self, security: Security) {
        self.net.reload(&security);
    }

    /// Ends all threads and releases the lock on `raft_data_dir`. `false`: a thread still ran when
    /// the time was over and may write there, so the lock lasts until this process ends.
    pub fn stop(mut self, at_most: Duration) -> bool {
        self.timers.clear();
        self.freshness.inspect(|freshness| freshness.announce_request());
        self.net.stop();
        self.local.iter().for_each(|listener| listener.stop());
        // If that fails, the thread hangs or has ended. `join` finds out.
        let _ = self.events.send_timeout(Event::Stop, at_most / 4);
        let left = self.threads.join(at_most);
        if left > 0 {
            log::warn!("{left} threads of pgraft did not end in time");
            std::mem::forget(self.lock);
        }
        log::info!("consensus has stopped on this node");
        left == 0
    }
}

fn seed() -> u64 {
    u64::from_le_bytes(sys::random_bytes().expect("the kernel has random bytes"))
}

fn no_thread(error: &std::io::Error) -> Failure {
    let message = format!("could not start a thread: {error}");
    failure(FailureKind::Io, message, "", "Check the limits of the server's user (ulimit -u, -n).")
}

/// Queues an event of the network. `false`: it was dropped.
fn offer(queue: &Sender<Event>, quota: &Quota, event: NetEvent) -> bool {
    if !quota.reserve(&event) {
        return false;
    }
    match queue.try_send(Event::Net(event)) {
        Ok(()) => true,
        Err(TrySendError::Full(event) | TrySendError::Disconnected(event)) => {
            release(quota, &event);
            false
        }
    }
}

fn release(quota: &Quota, event: &Event) {
    if let Event::Net(event) = event {
        quota.release(event);
    }
}

/// Wakes the consensus thread for the requests of backends.
fn relay_reads(freshness: &Freshness, events: &Sender<Event>, stop: &Receiver<()>) {
    let mut seen = 0;
    while stop.recv_timeout(Duration::ZERO) == Err(RecvTimeoutError::Timeout) {
        seen = freshness.await_request(seen);
        // Any other event does the same.
        let _ = events.try_send(Event::ReadRequested);
    }
}

/// The consensus thread's body.
fn run(
    mut consensus: EventLoop<Real>,
    inbox: &Receiver<Event>,
    quota: &Quota,
    pending: &TickPending,
) {
    consensus.process_ready();
    loop {
        let next = match consensus.poll_after() {
            Some(pause) => inbox.recv_timeout(pause),
            None => inbox.recv().map_err(RecvTimeoutError::from),
        };
        if matches!(next, Err(RecvTimeoutError::Disconnected)) {
            return;
        }
        let batch = next.into_iter().chain(inbox.try_iter().take(EVENTS_PER_BATCH));
        let mut is_for_reads = true;
        for event in batch {
            is_for_reads &= event.is_for_reads();
            if matches!(event, Event::Tick) {
                pending.taken();
            }
            release(quota, &event);
            if !consensus.handle(event) {
                return;
            }
        }
        // Nothing else has changed then, and there may be thousands of these in a second.
        match is_for_reads && !consensus.is_switching_over() {
            true => consensus.serve_reads(),
            false => consensus.process_ready(),
        }
    }
}

/// The error that SQL functions raise for a storage error.
pub fn storage_failure(error: &StorageError) -> Failure {
    let kind = if error.is_damage() { FailureKind::Corrupt } else { FailureKind::Io };
    failure(kind, error.to_string(), "", error.hint())
}
