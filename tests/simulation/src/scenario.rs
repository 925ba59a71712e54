//! Functions with which tests control a world without faults (`tests/scenarios/`): requests and
//! their answers, status pages, and packets that are lost, observed or repeated on purpose.

use std::collections::BTreeSet;

use pgraft::cluster::{Answer, ClusterState, NodeRequest, PgRole, Uuid, Version};
use pgraft::net::{ConnId, NetEvent};
use pgraft::raft::{EntryId, LogIndex, Node, SnapshotMeta};
use pgraft::shmem::{Counter, NodeState, View};
use pgraft::storage::Storage;
use pgraft::wire::Packet;

use crate::hands::Outbox;
use crate::host::Host;
use crate::judge::Memory;
use crate::mix::Mix;
use crate::postgres::{Record, conninfo};
use crate::world::{World, id};

const MS: u64 = 1_000_000;

/// Decides whether a packet from one node to another is transmitted.
pub type Filter = Box<dyn FnMut(u32, u32, &Packet) -> bool>;

/// A copy of a node's log directory.
pub struct Backup {
    files: Vec<(String, Vec<u8>)>,
    memory: Memory,
}

impl World {
    /// A calm world in which `nodes` form a cluster and have a leader.
    pub fn with_cluster(seed: u64, mix: Mix, nodes: &[u32]) -> World {
        let mut world = World::calm(seed, mix);
        for &node in nodes {
            world.boot(node, nodes);
        }
        world.wait_for_leader();
        world
    }

    /// Starts a node. A new node gets a machine, with `peers` in its configuration.
    pub fn boot(&mut self, node: u32, peers: &[u32]) {
        if !self.hosts.contains_key(&node) {
            self.install(node, peers);
        }
        assert!(self.start(node), "the disk of node {node} works");
        self.run_ms(1);
    }

    /// Starts a new node with this build of pgraft.
    pub fn boot_as(&mut self, node: u32, peers: &[u32], build: Version) {
        self.install(node, peers);
        self.set_build(node, build);
        self.boot(node, peers);
    }

    /// Kills a node and starts it again at once.
    pub fn restart(&mut self, node: u32) {
        self.kill(node);
        self.boot(node, &[]);
    }

    /// Lets time pass.
    pub fn run_ms(&mut self, ms: u64) {
        self.run_until(self.now_ns + ms * MS);
    }

    /// Lets time pass until `holds`. Panics after `ms`.
    #[track_caller]
    pub fn wait_for(&mut self, condition: &str, ms: u64, holds: impl Fn(&World) -> bool) {
        for _ in 0..ms {
            if holds(self) {
                return;
            }
            self.run_ms(1);
        }
        let shown = |host: &Host| host.up.as_ref().map(|up| up.out.borrow().view.clone());
        let views: Vec<View> = self.hosts.values().filter_map(shown).collect();
        panic!("not within {ms} ms: {condition}; {views:#?}");
    }

    /// Lets time pass until a leader holds a lease.
    #[track_caller]
    pub fn wait_for_leader(&mut self) {
        self.wait_for("a leader holds a lease", 20_000, |world| {
            world.leader().is_some_and(|leader| world.holds_lease(leader))
        });
    }

    /// Sends a request to a node and waits for the answer.
    #[track_caller]
    pub fn ask(&mut self, node: u32, request: impl Into<NodeRequest>, timeout_ms: u32) -> Answer {
        let token = self.request(node, request, timeout_ms);
        self.wait(token, timeout_ms)
    }

    /// Waits for the answer to a request.
    #[track_caller]
    pub fn wait(&mut self, token: u64, timeout_ms: u32) -> Answer {
        for _ in 0..timeout_ms + 250 {
            if let Some(answer) = self.answer(token) {
                return answer;
            }
            self.run_ms(1);
        }
        panic!("a request was not answered within its timeout of {timeout_ms} ms");
    }

    /// Takes the answer to a request, if there is one.
    pub fn answer(&mut self, token: u64) -> Option<Answer> {
        self.people.answers.remove(&token)
    }

    /// The status page of a node that runs.
    #[track_caller]
    pub fn view(&self, node: u32) -> View {
        self.outbox(node, |out| out.view.clone())
    }

    /// Whether a node runs and shows this state.
    pub fn runs_as(&self, node: u32, state: NodeState) -> bool {
        self.up(node).is_some_and(|up| up.out.borrow().view.state == state)
    }

    /// Every error that the status page has shown since the node started, in order.
    pub fn errors(&self, node: u32) -> Vec<String> {
        self.outbox(node, |out| out.errors.clone())
    }

    /// The value of a counter since the node started.
    pub fn counted(&self, node: u32, counter: Counter) -> u64 {
        self.outbox(node, |out| out.counted.get(&(counter as usize)).copied().unwrap_or(0))
    }

    /// Whether the node has told its server, since it started, to drop what the cluster needed.
    pub fn has_left(&self, node: u32) -> bool {
        self.up(node).expect("the node runs").main.has_left
    }

    /// How many commits the node has measured.
    pub fn timed_commits(&self, node: u32) -> u64 {
        self.outbox(node, |out| out.timed_commits)
    }

    #[track_caller]
    fn outbox<T>(&self, node: u32, read: impl FnOnce(&Outbox) -> T) -> T {
        read(&self.up(node).expect("a node that runs").out.borrow())
    }

    /// The replicated state as far as a node has applied it.
    #[track_caller]
    pub fn cluster(&self, node: u32) -> &ClusterState {
        self.up(node).expect("a node that runs").consensus.cluster()
    }

    /// The cluster that a node's identity names.
    pub fn cluster_of(&self, node: u32) -> Option<Uuid> {
        self.hosts[&node].identity.cluster
    }

    /// All clusters that any identity names.
    pub fn clusters(&self) -> BTreeSet<Uuid> {
        self.hosts.keys().filter_map(|node| self.cluster_of(*node)).collect()
    }

    /// How many runs a node's identity has counted.
    pub fn runs(&self, node: u32) -> u64 {
        self.hosts[&node].identity.boots
    }

    /// Lets a node carry out `effects` more effects; then it crashes, and is started again later.
    pub fn crash_after_effects(&mut self, node: u32, effects: u32) {
        self.up(node).expect("a node that runs").out.borrow_mut().effects_left = Some(effects);
    }

    /// Changes the further lines of a node's pgraft.conf, which the node reads when it starts.
    pub fn configure(&mut self, node: u32, settings: &'static str) {
        self.hosts.get_mut(&node).expect("an installed machine").settings = settings;
    }

    /// Changes the timeouts in a node's pgraft.conf, which the node reads when it starts.
    pub fn set_timeouts(&mut self, node: u32, election_ms: u32, heartbeat_ms: u32) {
        let host = self.hosts.get_mut(&node).expect("an installed machine");
        (host.election_ms, host.heartbeat_ms) = (election_ms, heartbeat_ms);
    }

    /// Installs a build of pgraft that supports the cluster versions up to `build`. The node has it
    /// when it starts.
    pub fn set_build(&mut self, node: u32, build: Version) {
        self.hosts.get_mut(&node).expect("an installed machine").build = build;
    }

    /// The Raft core of a node.
    #[track_caller]
    pub fn raft(&self, node: u32) -> &Node {
        self.up(node).expect("a node that runs").consensus.raft()
    }

    /// Changes the peers in a node's pgraft.conf.
    pub fn set_peers(&mut self, node: u32, peers: &[u32]) {
        self.hosts.get_mut(&node).expect("an installed machine").peers = peers.to_vec();
    }

    /// Holds up all packets from `one` to `other` and back.
    pub fn cut(&mut self, one: u32, other: u32) {
        self.block(one, other, true);
        self.block(other, one, true);
    }

    /// Cuts a node off from all others.
    pub fn isolate(&mut self, node: u32) {
        let others: Vec<u32> = self.hosts.keys().copied().filter(|other| *other != node).collect();
        others.into_iter().for_each(|other| self.cut(node, other));
    }

    /// Closes the connections between two nodes, which then connect again.
    pub fn break_connections(&mut self, one: u32, other: u32) {
        for (from, to) in [(one, other), (other, one)] {
            while let Some(conn) = self.connection(from, to) {
                self.break_conn(conn);
            }
        }
    }

    /// Whether `to` has an open connection that `from` made.
    pub fn is_connected(&self, from: u32, to: u32) -> bool {
        self.connection(from, to).is_some()
    }

    /// Delivers a packet on the connection from `from` to `to`, as if `from` had sent it.
    #[track_caller]
    pub fn inject(&mut self, from: u32, to: u32, packet: Packet) {
        let conn = ConnId(self.connection(from, to).expect("a connection"));
        self.deliver(to, NetEvent::Packet { from: id(from), conn, packet, bytes: 0 });
    }

    /// The snapshot on a node's disk, and the entry behind which its log begins.
    pub fn on_disk(&self, node: u32) -> (Option<(SnapshotMeta, Vec<u8>)>, EntryId) {
        let (_, recovered) = Storage::open(self.hosts[&node].disk.fork()).expect("a sound disk");
        (recovered.snapshot, recovered.base)
    }

    /// The last entry in the log on a node's disk.
    pub fn last_on_disk(&self, node: u32) -> LogIndex {
        let (_, recovered) = Storage::open(self.hosts[&node].disk.fork()).expect("a sound disk");
        recovered.entries.last().map_or(recovered.base, |entry| entry.id).index
    }

    /// The size of all files on a node's disk.
    pub fn disk_bytes(&self, node: u32) -> usize {
        let disk = &self.hosts[&node].disk;
        disk.names().iter().map(|name| disk.with_file(name, |bytes| bytes.len())).sum()
    }

    /// Damages the snapshot on a node's disk.
    pub fn damage_snapshot(&mut self, node: u32) {
        let disk = &self.hosts[&node].disk;
        disk.with_file("snapshot/current", |bytes| *bytes.last_mut().expect("a snapshot") ^= 1);
    }

    /// Copies a node's log directory.
    pub fn back_up(&self, node: u32) -> Backup {
        let Host { disk, memory, .. } = &self.hosts[&node];
        let copy = |name: String| (name.clone(), disk.with_file(&name, |bytes| bytes.clone()));
        Backup { files: disk.names().into_iter().map(copy).collect(), memory: memory.clone() }
    }

    /// Replaces a stopped node's log directory by a backup. The identity stays.
    pub fn restore(&mut self, node: u32, backup: &Backup) {
        let host = self.hosts.get_mut(&node).expect("an installed machine");
        assert!(host.up.is_none(), "a running node's directory is not replaced");
        self.judge.wiped(id(node), &host.memory);
        host.memory = backup.memory.clone();
        host.begun.clear();
        for name in host.disk.names() {
            host.disk.remove_file(&name);
        }
        for (name, bytes) in &backup.files {
            host.disk.with_file(name, |file| file.clone_from(bytes));
        }
    }

    /// Makes a stopped node one that took part in forming the cluster and stored nothing of it.
    pub fn forget_log(&mut self, node: u32) {
        let nothing = Backup { files: Vec::new(), memory: Memory::default() };
        self.restore(node, &nothing);
        self.hosts.get_mut(&node).expect("an installed machine").identity.cluster = None;
    }
}

// Servers.
impl World {
    /// The node from which a standby streams.
    pub fn upstream(&self, node: u32) -> Option<u32> {
        self.pg(node).receiver.map(|receiver| receiver.upstream)
    }

    /// The role of a server that has recovered.
    pub fn role(&self, node: u32) -> Option<PgRole> {
        self.pg(node).role
    }

    /// Writes and flushes WAL records, which are not commits. Returns the end of the WAL.
    pub fn write_wal(&mut self, node: u32, records: u32) -> u64 {
        for _ in 0..records {
            let id = self.random.number();
            let pg = self.pg_mut(node);
            pg.wal.push(Record { timeline: pg.timeline(), id });
            pg.flushed = pg.wal.len();
        }
        self.send_wal(node);
        self.pg(node).flushed as u64
    }

    /// Commits on a server, and returns the milliseconds until that is acknowledged.
    #[track_caller]
    pub fn commit_ms(&mut self, node: u32) -> u64 {
        let (began_ns, before) = (self.now_ns, self.stats.commits);
        self.begin_commit(node);
        self.wait_for("the commit is acknowledged", 60_000, |world| world.stats.commits > before);
        (self.now_ns - began_ns) / 1_000_000
    }

    /// Lets a standby receive nothing until this is undone.
    pub fn stall(&mut self, node: u32, stalled: bool) {
        self.pg_mut(node).stalled = stalled;
    }

    /// Stops the processes of a server, and the main thread of its worker. Consensus continues.
    pub fn hang(&mut self, node: u32, hangs: bool) {
        self.pg_mut(node).stopped = hangs;
    }

    /// Starts a commit that stays in progress, or ends it.
    pub fn hold_commit(&mut self, node: u32, in_progress: bool) {
        self.pg(node).count(in_progress);
    }

    /// Lets the disk of a server hang for commits and promotions, or work again.
    pub fn hang_disk(&mut self, node: u32, hangs: bool) {
        self.pg(node).disk_hangs.set(hangs);
    }

    /// Gives a standby a recovery target, with which it cannot be promoted, or removes it.
    pub fn set_recovery_target(&mut self, node: u32, is_set: bool) {
        self.pg_mut(node).has_recovery_target = is_set;
    }

    /// Pauses the recovery of a standby as `pg_wal_replay_pause()` does, or resumes it.
    pub fn pause_recovery(&mut self, node: u32, paused: bool) {
        self.pg_mut(node).is_recovery_paused = paused;
    }

    /// Notes a generation of the other site, as ramd does.
    pub fn note_generation(&mut self, node: u32, generation: u64) {
        self.pg_mut(node).other_generation = generation;
    }

    /// Cuts the power of these nodes, and ends the checks of Raft's rules, which a recovery breaks.
    pub fn lose_majority(&mut self, lost: &[u32]) {
        (self.judge.is_retired, self.auditor.is_retired) = (true, true);
        lost.iter().for_each(|node| self.power_cut(*node));
    }

    /// Makes a stopped server start as a primary, as an operator may.
    pub fn make_primary(&mut self, node: u32) {
        self.pg_mut(node).standby_signal = false;
    }

    /// Makes a stopped server start as a standby of `primary`, as an operator may.
    pub fn make_standby(&mut self, node: u32, primary: u32) {
        let pg = self.pg_mut(node);
        pg.standby_signal = true;
        pg.auto_conf.primary_conninfo = conninfo(primary);
    }
}
