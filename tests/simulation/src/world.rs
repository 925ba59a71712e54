//! All machines, the connections between them, and the event queue.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use pgraft::cluster::{
    Address, AdminRequest, Answer, ClusterState, NodeRequest, PgRole, Ping, Primary, Runner,
    ServerReport, Unflushed, Version, WalPositions,
};
use pgraft::net::{Gate, NetEvent};
use pgraft::node::host::ticker::TICK_MS;
use pgraft::node::{EVENTS_MAX, EVENTS_PER_BATCH, Event, Replacement};
use pgraft::node::{EventLoop, Start, hello};
use pgraft::raft::{NodeId, RoleKind};
use pgraft::shmem::{Fence, FenceMode, RaftRole};
use pgraft::storage::Storage;
use pgraft::storage::testing::{Fault, Loss, MemDisk};
use pgraft::wire::Packet;

use crate::auditor::Auditor;
use crate::clients::Clients;
use crate::clock::Clock;
use crate::hands::{Deed, DiskSpeed, Hands, Outbox, Page};
use crate::host::{Host, Up};
use crate::judge::{Judge, Memory, Place};
use crate::mix::Mix;
use crate::nemesis::Mend;
use crate::net::{Conn, Parcel, Way, host_at};
use crate::people::People;
use crate::postgres::{Postgres, Record};
use crate::run::Stats;
use crate::scenario::Filter;
use crate::streaming::Act;
use crate::trace::{Trace, running};
use crate::worker::Main;
use pgraft::random::Random;

/// The time after which all nodes know a changed `synchronous_mode`.
const MODE_KNOWN_NS: u64 = 10_000_000_000;

/// The node id.
pub fn id(node: u32) -> NodeId {
    NodeId::new(i64::from(node)).expect("a small number")
}

/// The address at which a node listens.
pub fn address(node: u32) -> Address {
    Address::new("host", 7400 + node as u16).expect("a short name")
}

/// A future event.
#[derive(Debug)]
pub enum What {
    /// The ticker of a worker fires.
    Tick { host: u32, boot: u64 },
    /// A worker handles its events.
    Run { host: u32, boot: u64 },
    /// An effect takes place.
    Deed { host: u32, boot: u64, deed: Deed },
    /// A snapshot is written.
    Written { host: u32, boot: u64 },
    /// The crash of a worker takes effect.
    Dies { host: u32, boot: u64 },
    /// A worker tries to connect to an address.
    Attempt { host: u32, boot: u64, address: Address, attempt: u64 },
    /// The address did not answer.
    AttemptFailed { host: u32, boot: u64, address: Address, attempt: u64 },
    /// The address refused the connection.
    PortRefused { host: u32, boot: u64, address: Address, attempt: u64, node: Option<NodeId> },
    /// The timeout of a handshake ends.
    HandshakeOver { conn: u64 },
    /// Data arrives on a connection.
    Arrival { conn: u64, way: Way, parcel: Parcel },
    /// The timeout of a silent connection ends.
    Silence { conn: u64 },
    /// ramd notices that no worker runs.
    Vacant { host: u32 },
    /// A stand-in looks whether a worker claims its directory.
    Claimed { host: u32, boot: u64 },
    /// A fault occurs.
    Fault,
    /// A crash occurs that was scheduled earlier.
    Strike { host: u32, bounces: bool },
    /// A fault ends.
    Mend(Mend),
    /// The processes of a PostgreSQL server handle an event.
    Server { host: u32, boot: u64, act: Act },
    /// A worker's main thread wakes.
    Main { host: u32, boot: u64 },
    /// The probe of a PostgreSQL server has a result.
    Probed { host: u32, boot: u64, address: Address, ping: Ping },
    /// Clients commit.
    Write,
    /// An operator sends a request to the cluster.
    Wish,
    /// A client of the key/value store sends a request.
    Client,
    /// An operator installs another build of pgraft.
    Install,
}

/// An entry of the event queue. Events at the same time happen in the order in which they were
/// queued.
struct Next {
    at_ns: u64,
    number: u64,
    what: What,
}

impl PartialEq for Next {
    fn eq(&self, other: &Next) -> bool {
        self.number == other.number
    }
}
impl Eq for Next {}
impl PartialOrd for Next {
    fn partial_cmp(&self, other: &Next) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Next {
    fn cmp(&self, other: &Next) -> std::cmp::Ordering {
        (self.at_ns, self.number).cmp(&(other.at_ns, other.number))
    }
}

/// The simulated machines with their network and clients.
pub struct World {
    /// The world's time, which begins at 0.
    pub now_ns: u64,
    /// The parameters of the run.
    pub mix: Mix,
    /// Checks the guarantees of Raft.
    pub judge: Judge,
    /// Checks the guarantees for commits.
    pub auditor: Auditor,
    /// The trace of the run.
    pub trace: Trace,
    /// The statistics of the run.
    pub stats: Stats,
    pub(crate) random: Random,
    pub(crate) hosts: BTreeMap<u32, Host>,
    pub(crate) conns: BTreeMap<u64, Conn>,
    pub(crate) last_conn: u64,
    pub(crate) blocked: BTreeMap<(u32, u32), u32>,
    pub(crate) people: People,
    pub(crate) clients: Clients,
    /// How often a member has sent the last term.
    pub(crate) leaps: u32,
    /// The timelines that have a history file in the WAL archive, if the servers share one.
    pub(crate) archived_histories: BTreeSet<u32>,
    /// The WAL in that archive, by its last timeline.
    pub(crate) archived_wal: BTreeMap<u32, Vec<Record>>,
    /// Decides which packets are transmitted; `None`: all.
    pub filter: Option<Filter>,
    /// The error with which every node fails to write its own snapshots. `None`: no failure.
    pub snapshot_error: Option<&'static str>,
    /// Whether complete status pages are kept for tests.
    pub(crate) keep_views: bool,
    queue: BinaryHeap<Reverse<Next>>,
    queued: u64,
}

impl World {
    /// Creates a world without machines.
    pub fn new(mix: Mix, random: Random, aloud: bool) -> World {
        World {
            now_ns: 0,
            mix,
            judge: Judge::default(),
            auditor: Auditor::default(),
            trace: Trace::new(aloud),
            stats: Stats::default(),
            random,
            hosts: BTreeMap::new(),
            leaps: 0,
            conns: BTreeMap::new(),
            last_conn: 0,
            blocked: BTreeMap::new(),
            people: People::default(),
            clients: Clients::default(),
            archived_histories: BTreeSet::new(),
            archived_wal: BTreeMap::new(),
            filter: None,
            snapshot_error: None,
            keep_views: false,
            queue: BinaryHeap::new(),
            queued: 0,
        }
    }

    /// A world for a scenario: status pages and answers are kept.
    pub fn calm(seed: u64, mix: Mix) -> World {
        let mut world = World::new(mix, Random::new(seed), false);
        (world.keep_views, world.people.keep_answers) = (true, true);
        world
    }

    /// Schedules an event.
    pub(crate) fn schedule(&mut self, at_ns: u64, what: What) {
        self.queued += 1;
        self.queue.push(Reverse(Next { at_ns: at_ns.max(self.now_ns), number: self.queued, what }));
    }

    /// Handles all events up to this time.
    pub fn run_until(&mut self, until_ns: u64) {
        while self.queue.peek().is_some_and(|next| next.0.at_ns <= until_ns) {
            self.step();
        }
        self.now_ns = self.now_ns.max(until_ns);
    }

    /// Handles the next event.
    fn step(&mut self) {
        let Some(Reverse(Next { at_ns, number, what })) = self.queue.pop() else { return };
        self.now_ns = at_ns;
        self.trace.steps += 1;
        self.trace.mix(&[at_ns, number]);
        match what {
            What::Tick { host, boot } if self.is_current(host, boot) => self.tick(host),
            What::Run { host, boot } if self.is_current(host, boot) => self.run(host),
            What::Deed { host, boot, deed } if self.is_current(host, boot) => self.done(host, deed),
            What::Written { host, boot } if self.is_current(host, boot) => self.written(host),
            What::Dies { host, boot } if self.is_current(host, boot) => self.dies(host),
            What::Attempt { host, boot, address, attempt } if self.is_current(host, boot) => {
                self.attempt(host, address, attempt);
            }
            What::AttemptFailed { host, boot, address, attempt } if self.is_current(host, boot) => {
                self.attempt_failed(host, address, attempt);
            }
            What::PortRefused { host, boot, address, attempt, node }
                if self.is_current(host, boot) =>
            {
                self.port_refused(host, address, attempt, node);
            }
            What::HandshakeOver { conn } => self.handshake_over(conn),
            What::Arrival { conn, way, parcel } => self.arrive(conn, way, parcel),
            What::Silence { conn } => self.check_silence(conn),
            What::Server { host, boot, act } => self.act(host, boot, act),
            What::Main { host, boot } if self.is_current(host, boot) => self.run_main(host),
            What::Probed { host, boot, address, ping } if self.is_current(host, boot) => {
                self.tell(host, Event::Probed { address, ping });
            }
            What::Write => self.write(),
            What::Vacant { host } => self.stand_in(host),
            What::Claimed { host, boot } => self.hand_over(host, boot),
            What::Fault => self.fault(),
            What::Strike { host, bounces } => self.strike(host, bounces),
            What::Mend(mend) => self.mend(mend),
            What::Wish => self.wish(),
            What::Client => self.client(),
            What::Install => self.install_build(),
            // The event was for a process that has ended.
            _ => {}
        }
    }

    pub(crate) fn is_current(&self, host: u32, boot: u64) -> bool {
        self.hosts.get(&host).is_some_and(|host| host.boot == boot && host.up.is_some())
    }

    pub(crate) fn up(&self, host: u32) -> Option<&Up> {
        self.hosts.get(&host)?.up.as_ref()
    }

    pub(crate) fn up_mut(&mut self, host: u32) -> Option<&mut Up> {
        self.hosts.get_mut(&host)?.up.as_mut()
    }

    /// Installs a machine without starting its server.
    pub fn install(&mut self, node: u32, peers: &[u32]) {
        let skew = self.mix.skew_ppm;
        let rate_ppm = 1_000_000 - skew + self.random.below(2 * skew + 1);
        let clock = Clock { offset_ns: 1_000_000_000 * (1 + self.random.below(1000)), rate_ppm };
        let (least_ns, spread_ns) = self.mix.sync_ns;
        let host = Host {
            node,
            build: if self.mix.upgrades { Version::LAST_RELEASE } else { Version::LATEST },
            powered: true,
            refusing: false,
            clock,
            disk: MemDisk::new(),
            disk_speed: DiskSpeed { least_ns, spread_ns },
            identity: Host::fresh_identity(node, 1, self.mix.witness == Some(node)),
            wal_positions: WalPositions::default(),
            unflushed: Unflushed::default(),
            power_cuts: 0,
            written_below: 0,
            copy: Default::default(),
            peers: peers.to_vec(),
            election_ms: self.mix.election_ms,
            heartbeat_ms: self.mix.heartbeat_ms,
            snapshot_entries: self.mix.snapshot_entries,
            keep_entries: self.mix.keep_entries,
            integration: self.mix.integration,
            auto_failover: self.mix.auto_failover,
            synchronous: self.mix.synchronous,
            is_auto: self.mix.is_auto,
            synchronous_since_ns: 0,
            grace_ms: self.mix.grace_ms,
            max_lag: self.mix.max_lag,
            settings: self.mix.settings,
            boot: 0,
            directories: 1,
            page: Page::default(),
            memory: Memory::default(),
            begun: VecDeque::new(),
            restored_below: 0,
            is_older_standby: false,
            read_early: None,
            pg: Postgres::new((node != 1).then_some(1), self.mix.archives),
            up: None,
        };
        self.hosts.insert(node, host);
    }

    /// Starts a process on the directory of a machine. Returns `false` if it cannot use it.
    pub(crate) fn launch(&mut self, node: u32, runner: Runner) -> bool {
        if self.hosts[&node].identity.rejoins {
            self.discard_log(node);
        }
        let (now_ns, seed, keep_views) = (self.now_ns, self.random.number(), self.keep_views);
        let host = self.hosts.get_mut(&node).expect("an installed machine");
        running(node, now_ns);
        let opened = Storage::open_with(host.disk.clone(), self.mix.segment_bytes);
        let (storage, recovered) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                assert!(!error.is_damage(), "a sound disk is not refused: {error}");
                return false;
            }
        };
        let own = (host.identity.node, host.identity.directory);
        let found = self.judge.found(&recovered, own);
        let begun = std::mem::take(&mut host.begun);
        self.judge.read_back(own.0, &recovered.entries, begun.iter());
        self.judge.recovered(own, &host.memory, begun.into_iter(), &found);
        host.memory = found;
        host.memory.named |= host.identity.cluster.is_some();
        assert!(
            host.identity.cluster.is_none()
                || !recovered.entries.is_empty()
                || recovered.snapshot.is_some(),
            "what was durable is found again: node {node} has lost its log"
        );
        let (config, identity, latest) = (host.config(), host.identity.clone(), host.build);
        let pg_port = if runner == Runner::Worker { 5400 + node as u16 } else { 0 };
        let gate = Arc::new(Gate::new(hello(&config, &identity, identity.cluster, pg_port)));
        let out = Rc::new(RefCell::new(Outbox::new(now_ns, host.disk_speed, keep_views)));
        let effects = Hands {
            out: out.clone(),
            clock: host.clock,
            storage,
            disk: host.disk.clone(),
            gate: gate.clone(),
            random: Random::new(seed),
            own,
            piece_bytes: self.mix.piece_bytes as usize,
            fence_mode: host.pg.fence.mode,
            under_way: host.pg.under_way.clone(),
            disk_hangs: host.pg.disk_hangs.clone(),
        };
        if runner == Runner::Worker {
            host.wal_positions.is_incomplete |= std::mem::take(&mut host.is_older_standby);
        }
        let (wal_positions, copy) = (host.wal_positions, host.copy.clone());
        let start = Start {
            effects,
            config,
            identity,
            recovered,
            copy,
            wal_positions,
            unflushed: host.unflushed,
            boot: host.power_cuts,
            pg_port,
            latest,
            seed,
        };
        let consensus = match EventLoop::new(start) {
            Ok(consensus) => consensus,
            Err(error) => {
                assert!(latest < Version::LATEST, "a valid log: {error:?}");
                self.upgrade(node);
                return false;
            }
        };
        host.boot += 1;
        host.up = Some(Up {
            runner,
            is_claimed: false,
            consensus,
            out,
            gate,
            inbox: VecDeque::new(),
            main: Main::default(),
            tick_pending: false,
            run_at: None,
            busy_until_ns: now_ns,
            writing: None,
            paused: false,
            diallers: BTreeMap::new(),
            opened: BTreeMap::new(),
        });
        let (boot, clock) = (host.boot, host.clock);
        self.stats.starts += 1;
        self.trace.line(now_ns, || format!("n{node} starts, {runner:?} {boot}"));
        let first = self.random.below(clock.span_ns(u64::from(TICK_MS) * 1_000_000));
        self.schedule(now_ns + first, What::Tick { host: node, boot });
        self.plan_run(node);
        true
    }

    /// Queues an event for a worker.
    pub(crate) fn tell(&mut self, host: u32, event: Event) {
        if let Event::Net(event) = &event {
            self.trace.line(self.now_ns, || net_line(host, event));
        }
        if let Some(up) = self.up_mut(host) {
            up.inbox.push_back(event);
            self.plan_run(host);
        }
    }

    /// Delivers a packet, or drops it if the event queue is full.
    pub(crate) fn deliver(&mut self, host: u32, event: NetEvent) {
        let Some(up) = self.up_mut(host) else { return };
        if up.inbox.len() >= EVENTS_MAX {
            self.stats.packets_dropped += 1;
            return;
        }
        self.stats.packets += 1;
        self.tell(host, Event::Net(event));
    }

    /// Schedules the next run of a worker's event loop.
    pub(crate) fn plan_run(&mut self, host: u32) {
        self.plan_run_after(host, 0);
    }

    fn plan_run_after(&mut self, host: u32, pause_ns: u64) {
        let lag = self.random.below(self.mix.lag_ns + 1);
        let now = self.now_ns + pause_ns;
        let Some(found) = self.hosts.get_mut(&host) else { return };
        let boot = found.boot;
        let Some(up) = &mut found.up else { return };
        if up.run_at.is_some() || up.paused {
            return;
        }
        let at = (now + lag).max(up.busy_until_ns);
        up.run_at = Some(at);
        self.schedule(at, What::Run { host, boot });
    }

    /// Sends a tick to a worker. Ticks are never early, but may be late, and at most one is queued.
    fn tick(&mut self, host: u32) {
        let late = if self.random.chance(20_000) { self.random.below(20_000_000) } else { 0 };
        let now = self.now_ns;
        let found = self.hosts.get_mut(&host).expect("a running worker");
        let (boot, pause) = (found.boot, found.clock.span_ns(u64::from(TICK_MS) * 1_000_000) + 1);
        let up = found.up.as_mut().expect("a running worker");
        // The ticker of a stopped process is stopped, too.
        if !up.tick_pending && !up.paused {
            up.tick_pending = true;
            self.tell(host, Event::Tick);
        }
        self.schedule(now + pause + late, What::Tick { host, boot });
    }

    /// Lets a worker handle its events, and schedules their effects.
    fn run(&mut self, host: u32) {
        let now_ns = self.now_ns;
        let found = self.hosts.get_mut(&host).expect("a running worker");
        let (boot, speed) = (found.boot, found.disk_speed);
        let wal = (found.pg.lsn(), found.pg.timeline());
        let up = found.up.as_mut().expect("a running worker");
        up.run_at = None;
        if up.paused || up.out.borrow().dead {
            return;
        }
        running(host, now_ns);
        {
            let mut out = up.out.borrow_mut();
            (out.cursor_ns, out.began_ns) = (now_ns, now_ns);
            (out.disk, out.wal) = (speed, wal);
        }
        // A lost primary that is not a member, now or before, sets no limit for its successor.
        let is_limited = |cluster: &ClusterState| {
            let is_member = |lost: Primary| cluster.members.contains_key(&lost.node);
            cluster.primary.is_some_and(is_member) && !cluster.synchronous
        };
        let (known, cluster) = (up.consensus.replacement(), up.consensus.cluster());
        let (epoch_before, was_limited) = (cluster.epoch(), is_limited(cluster));
        let eligible = Auditor::eligible(cluster);
        let batch = up.inbox.len().min(EVENTS_PER_BATCH);
        for event in up.inbox.drain(..batch) {
            if matches!(event, Event::Tick) {
                up.tick_pending = false;
            }
            if !up.consensus.handle(event) {
                break;
            }
        }
        up.consensus.process_ready();
        if let Some(to) = up.consensus.successor() {
            self.auditor.moves(up.consensus.cluster(), to, &found.pg);
        }
        let replacement = up.consensus.replacement();
        let cluster = up.consensus.cluster();
        let limited = was_limited && is_limited(cluster);
        let (epoch, max_lag) = (cluster.epoch(), u64::try_from(found.max_lag).ok());
        let mut out = up.out.borrow_mut();
        let deeds = std::mem::take(&mut out.deeds);
        for mut save in out.begun.drain(..) {
            if let Some(meta) = &save.snapshot {
                save.stands_for = self.judge.stands_for(meta);
            }
            found.begun.push_back(save);
        }
        let (cursor, dead) = (out.cursor_ns, out.dead);
        drop(out);
        up.busy_until_ns = cursor;
        let more = !up.inbox.is_empty();
        let poll_after = up.consensus.poll_after();
        // A cluster of one node applies its decision in the same step.
        let at_once = epoch_before < epoch;
        let decided = |named: &Replacement| {
            named.epoch == epoch + 1 || named.manual && at_once && named.epoch == epoch
        };
        if let Some(replacement) = replacement.filter(|new| known != Some(*new) && decided(new)) {
            if let Some(up) = self.hosts[&host].up.as_ref().filter(|_| !replacement.manual) {
                self.auditor.chosen(&eligible, up.consensus.cluster(), replacement.node);
            }
            let has = self.hosts.get(&replacement.node.get()).map_or(0, |host| host.pg.wal.len());
            let limit = max_lag.filter(|_| limited);
            self.auditor.replaces(&replacement, has as u64, limit);
        }
        let settled = (!dead).then_some((cursor, Deed::Settled));
        // Later effects are queued first, so that the consequences of the immediate ones do not
        // overtake them.
        let mut now = Vec::new();
        for (at, deed) in deeds.into_iter().chain(settled) {
            match at <= now_ns {
                true => now.push(deed),
                false => self.schedule(at, What::Deed { host, boot, deed }),
            }
        }
        for deed in now {
            // An effect may end the process.
            if !self.is_current(host, boot) {
                return;
            }
            self.done(host, deed);
        }
        if dead {
            self.schedule(cursor, What::Dies { host, boot });
        } else if more && self.is_current(host, boot) {
            self.plan_run(host);
        } else if let Some(pause) = poll_after.filter(|_| self.is_current(host, boot)) {
            self.plan_run_after(host, pause.as_nanos() as u64);
        }
    }

    /// An effect takes place.
    fn done(&mut self, host: u32, deed: Deed) {
        let now_ns = self.now_ns;
        match deed {
            Deed::Saved => {
                let found = self.hosts.get_mut(&host).expect("a running worker");
                let save = found.begun.pop_front().expect("a write in progress");
                let own = (found.identity.node, found.identity.directory);
                self.judge.saved(own.0, &found.memory, &save);
                found.memory.take(&save, own);
                self.stats.writes += 1;
                self.stats.installed += u64::from(save.snapshot.is_some());
            }
            Deed::Snapshot(writing) => {
                let after = self.random.scaled(1, self.mix.snapshot_ms) * 1_000_000;
                let boot = self.hosts[&host].boot;
                let up = self.up_mut(host).expect("a running worker");
                up.writing = Some(writing);
                // The judge learns of committed entries only after the node has handled its events.
                let at = (now_ns + after).max(up.busy_until_ns + 1);
                self.schedule(at, What::Written { host, boot });
            }
            Deed::Identity(identity) => {
                self.hosts.get_mut(&host).expect("a running worker").identity = *identity;
            }
            Deed::WalPositions(positions) => {
                self.hosts.get_mut(&host).expect("a running worker").wal_positions = positions;
            }
            Deed::Unflushed(record) => self.host_mut(host).unflushed = record,
            Deed::Dial(address) => self.dial(host, address),
            Deed::HangUp(address) => self.hang_up(host, &address),
            Deed::Retry(address) => self.retry(host, &address),
            Deed::Send(address, packet) => self.sends(host, &address, &packet),
            Deed::Disconnect(node) => self.disconnect(host, node),
            // Only a worker writes to the shared memory of the server.
            Deed::Publish(_) | Deed::Fence(_) if !self.has_worker(host) => {}
            Deed::Publish(page) => self.shows(host, page),
            Deed::Answer(token, answer) => self.answered(host, token, *answer),
            Deed::Fence(fence) => self.shows_fence(host, fence),
            Deed::Fresh(ns) => {
                let found = &self.hosts[&host];
                self.auditor.is_fresh(host, found.clock.world_ns(ns), &found.pg);
            }
            Deed::Probe(address) => self.probe(host, address),
            Deed::Main(message) if self.hosts[&host].integration => {
                self.main_hears(host, *message);
            }
            Deed::Main(_) => {
                let pg_role = Some(if host == 1 { PgRole::Primary } else { PgRole::Standby });
                let wal_lsn = now_ns / 3_000_000_000;
                self.tell(
                    host,
                    Event::Report(ServerReport {
                        pg_role,
                        wal_lsn,
                        timeline: 1,
                        ..ServerReport::default()
                    }),
                );
            }
            Deed::StorageFailed(text) => {
                self.trace.line(now_ns, || format!("n{host} cannot write: {text}"));
                self.stats.writes_failed += 1;
                self.end_worker(host);
                self.mend_later(Mend::Start(host));
            }
            Deed::Keep(copy) => {
                self.hosts.get_mut(&host).expect("a running worker").copy = *copy;
            }
            Deed::Restart => {
                let runner = self.runner(host).expect("a running worker");
                self.end_worker(host);
                if runner != Runner::StandIn {
                    self.launch(host, runner);
                }
            }
            Deed::Settled => self.settled(host),
        }
    }

    /// Writes a snapshot that a node has taken.
    fn written(&mut self, host: u32) {
        let up = self.up_mut(host).expect("a running worker");
        let Some(writing) = up.writing.take() else { return };
        let outcome = match self.snapshot_error {
            Some(error) => Err(error.to_owned()),
            None => writing.to.store(&writing.meta, &writing.data).map_err(|e| e.to_string()),
        };
        self.stats.snapshots += u64::from(outcome.is_ok());
        self.judge.snapshot(id(host), &writing.meta);
        self.tell(host, Event::SnapshotStored(writing.meta, outcome));
    }

    /// Handles the end of a process that may be writing a snapshot. Any part of the snapshot may be
    /// on the disk.
    fn cut_writing_short(&mut self, host: u32) {
        let operations = self.random.below(6);
        let found = self.hosts.get_mut(&host).expect("an installed machine");
        let writing = found.up.as_mut().and_then(|up| up.writing.take());
        // The judge may not know the last commits of this process. A snapshot that includes them is
        // not written at all.
        let committed = self.judge.committed();
        if let Some(writing) = writing.filter(|writing| writing.meta.last.index.0 <= committed) {
            found.disk.fail_after(operations, Fault::Halt);
            // The process that would handle the error has ended.
            let _ = writing.to.store(&writing.meta, &writing.data);
        }
    }

    fn sends(&mut self, host: u32, address: &Address, packet: &Packet) {
        let stored = !self.hosts[&host].memory.log.is_empty();
        let genesis = matches!(packet, Packet::Genesis(_));
        assert!(stored || !genesis, "the genesis entry is durable before it is sent: n{host}");
        if let Packet::Raft(message) = packet {
            let to = host_at(address);
            self.trace.line(self.now_ns, || format!("n{host} to n{to}: {message:?}"));
            let found = &self.hosts[&host];
            let place = place(found, self.now_ns);
            let up = found.up.as_ref().expect("a running worker");
            let holds = |node: NodeId, id| {
                self.hosts.get(&node.get()).is_some_and(|host| host.memory.has(id))
            };
            self.judge.sent(&place, to, message, &holds);
            self.judge.told(id(host), up.consensus.raft(), message, &holds);
        }
        let to = u32::from(address.port()) - 7400;
        if self.filter.as_mut().is_none_or(|passes| passes(host, to, packet)) {
            self.send_packet(host, address, packet);
        }
    }

    fn shows(&mut self, host: u32, page: Page) {
        let found = self.hosts.get_mut(&host).expect("a running worker");
        found.page = page;
        let until = match page.role {
            Some(RaftRole::Leader) if page.lease_expires_ns > 0 => {
                found.clock.world_ns(page.lease_expires_ns)
            }
            _ => 0,
        };
        self.judge.lease(id(host), page.term, self.now_ns, until);
    }

    fn shows_fence(&mut self, host: u32, fence: Fence) {
        let found = self.hosts.get_mut(&host).expect("a running worker");
        let Some(up) = found.up.as_ref().filter(|_| found.integration) else { return };
        let (state, pg, clock) = (up.consensus.cluster(), &mut found.pg, found.clock);
        let before = std::mem::replace(&mut pg.fence, fence);
        self.trace.mix(&[fence.mode as u64, fence.from_ns, fence.until_ns]);
        let window = match fence.mode {
            FenceMode::Open => (clock.world_ns(fence.from_ns), clock.world_ns(fence.until_ns)),
            FenceMode::Off if pg.role == Some(PgRole::Primary) => (0, u64::MAX),
            _ => (0, 0),
        };
        self.auditor.fence(host, self.now_ns, window);
        let opens = before.mode != fence.mode || pg.fence_epoch != state.epoch();
        // A restarted worker applies older entries again.
        pg.fence_epoch = pg.fence_epoch.max(state.epoch());
        if window == (0, 0) {
            return;
        }
        if fence.mode == FenceMode::Open {
            self.auditor.timeline_is_known(host, pg.timeline(), state);
            self.auditor.has_rule(host, state);
        }
        if opens {
            self.trace.line(self.now_ns, || format!("n{host} opens in epoch {}", state.epoch()));
            self.stats.openings += 1;
            self.auditor.opens(host, state.epoch(), id(host), pg);
        }
        if opens {
            self.fence_opened(host);
        }
    }

    fn settled(&mut self, host: u32) {
        let found = &self.hosts[&host];
        let up = found.up.as_ref().expect("a running worker");
        let (raft, cluster) = (up.consensus.raft(), up.consensus.cluster());
        let summary = [
            u64::from(host),
            raft.term().0,
            raft.role() as u64,
            raft.last().index.0,
            raft.commit().0,
            cluster.applied.0,
        ];
        self.trace.mix(&summary);
        let holds =
            |node: NodeId, id| self.hosts.get(&node.get()).is_some_and(|host| host.memory.has(id));
        let place = place(found, self.now_ns);
        self.judge.settled(&place, raft, cluster, &holds);
        let primary = cluster.primary.map(|primary| primary.node.get());
        let wants_quorum = |node: &NodeId| {
            let host = self.hosts.get(&node.get());
            host.is_some_and(|host| {
                host.synchronous && self.now_ns > host.synchronous_since_ns + MODE_KNOWN_NS
            })
        };
        self.auditor.mode(cluster, wants_quorum);
        if found.integration && self.auditor.applied(self.now_ns, cluster, raft) {
            let primary = primary.and_then(|node| self.hosts.get(&node));
            let held = primary.map(|host| self.auditor.acknowledged_on(&host.pg));
            for commit in held.unwrap_or_default() {
                self.auditor.promised(commit, &self.holders(commit));
            }
        }
    }

    /// Ends a worker that crashed while it handled events.
    fn dies(&mut self, host: u32) {
        let writing = self.up(host).is_some_and(|up| up.out.borrow().die_writing);
        if writing || self.random.coin() {
            self.power_cut(host);
        } else {
            self.kill(host);
        }
        self.mend_later(Mend::Start(host));
    }

    /// Kills the worker and its server. The kernel keeps written data.
    pub fn kill(&mut self, host: u32) {
        self.end_worker(host);
        self.end_server(host, false);
    }

    /// Ends the worker. Its server continues.
    pub fn end_worker(&mut self, host: u32) {
        self.cut_writing_short(host);
        let found = self.hosts.get_mut(&host).expect("an installed machine");
        if found.up.take().is_none() {
            return;
        }
        found.boot += 1;
        // The process has ended during a write, but the machine has not.
        found.disk.mend();
        self.trace.line(self.now_ns, || format!("n{host} is gone"));
        self.process_gone(host, false);
        self.vacate(host);
        self.lose_answers(host);
    }

    /// Cuts the power of a machine. A random part of the unsynced data is lost.
    pub fn power_cut(&mut self, host: u32) {
        self.cut_writing_short(host);
        let found = self.hosts.get_mut(&host).expect("an installed machine");
        let unsynced = found.disk.unsynced_bytes() as u64;
        let names = found.disk.unsynced_names() as u64;
        let loss = match self.random.below(4) {
            3 => Loss::Names(self.random.below(names + 1) as usize),
            0 => Loss::Keep(0),
            1 => Loss::Keep(self.random.below(unsynced + 1) as usize),
            _ => Loss::Sectors(self.random.number()),
        };
        found.disk.power_cut(loss);
        found.powered = false;
        found.page = Page::default();
        let was_up = found.up.take().is_some();
        if was_up {
            found.boot += 1;
        }
        self.trace.line(self.now_ns, || format!("n{host} loses power, {loss:?} of {unsynced}"));
        self.process_gone(host, true);
        self.end_server(host, true);
        self.lose_unflushed(host);
        self.lose_answers(host);
        self.judge.lease_lost(id(host));
    }

    /// Replaces a lost data directory by a new one.
    pub fn wipe(&mut self, host: u32) {
        let found = self.hosts.get_mut(&host).expect("an installed machine");
        assert!(found.up.is_none(), "a running server's directory is not wiped");
        self.judge.wiped(id(host), &found.memory);
        found.directories += 1;
        found.identity =
            Host::fresh_identity(host, found.directories, self.mix.witness == Some(host));
        found.wal_positions = WalPositions::default();
        found.disk = MemDisk::new();
        found.memory = Memory::default();
        found.begun.clear();
    }

    /// Sends a request to a node. Returns the token of the answer.
    pub fn request(&mut self, host: u32, request: impl Into<NodeRequest>, timeout_ms: u32) -> u64 {
        let request = request.into();
        if let NodeRequest::Admin(AdminRequest::RemoveNode { node, force: true }) = request {
            self.auditor.forced.insert(node);
        }
        self.people.last_token += 1;
        let token = self.people.last_token;
        self.trace.line(self.now_ns, || format!("n{host} is asked #{token}: {request:?}"));
        self.tell(host, Event::Request { token, request, timeout_ms });
        token
    }

    /// Asks a node to hand off leadership before its worker ends.
    pub(crate) fn hand_off(&mut self, host: u32, timeout_ms: u32) {
        self.people.last_token += 1;
        let token = self.people.last_token;
        self.trace.line(self.now_ns, || format!("n{host} is asked #{token} to hand off"));
        self.tell(host, Event::HandOff { token, timeout_ms });
        self.people.stops.insert(token, host);
    }

    fn answered(&mut self, host: u32, token: u64, answer: Answer) {
        self.trace.mix(&[token, u64::from(answer.is_ok())]);
        self.trace.line(self.now_ns, || format!("n{host} answers #{token}: {answer:?}"));
        self.answer_for(host, token, answer);
    }

    /// Whether the cluster does not know, or no longer knows, the data directory of a machine.
    pub(crate) fn is_lost(&self, host: &Host) -> bool {
        let ups = self.hosts.values().filter_map(|host| host.up.as_ref());
        let newest = ups.map(|up| up.consensus.cluster()).max_by_key(|state| state.applied);
        let member = newest.and_then(|state| state.members.get(&host.identity.node));
        let bound = member.and_then(|member| member.directory);
        !host.memory.named || bound.is_some_and(|bound| bound != host.identity.directory)
    }

    /// The node that considers itself leader. If there are several, the one with the newest term.
    pub fn leader(&self) -> Option<u32> {
        let leads = |host: &&Host| {
            let up = host.up.as_ref();
            up.is_some_and(|up| up.consensus.raft().role() == RoleKind::Leader)
        };
        let leaders = self.hosts.values().filter(leads);
        let term = |host: &&Host| host.up.as_ref().map(|up| up.consensus.raft().term());
        leaders.max_by_key(term).map(|host| host.node)
    }

    /// Whether the node's status page shows a lease that has not expired.
    pub fn holds_lease(&self, host: u32) -> bool {
        let found = &self.hosts[&host];
        found.page.role == Some(RaftRole::Leader)
            && found.clock.local_ns(self.now_ns) < found.page.lease_expires_ns
    }
}

fn net_line(host: u32, event: &NetEvent) -> String {
    match event {
        NetEvent::Connected { hello, conn, outbound, .. } => {
            let way = if *outbound { "to" } else { "from" };
            format!("n{host} is connected {way} n{} (connection {})", hello.node, conn.0)
        }
        NetEvent::Packet { from, conn, bytes, .. } => {
            format!("n{host} gets {bytes} bytes from n{from} (connection {})", conn.0)
        }
        event => format!("n{host} is told {event:?}"),
    }
}

fn place(host: &Host, now_ns: u64) -> Place<'_> {
    Place {
        node: host.identity.node,
        directory: host.identity.directory,
        now_ns,
        memory: &host.memory,
        stands_in: host.up.as_ref().is_some_and(|up| up.runner == Runner::StandIn),
        leaving: host.up.as_ref().is_some_and(|up| {
            let voters = &up.consensus.raft().membership().voters;
            !voters.contains(&host.identity.node)
        }),
    }
}
