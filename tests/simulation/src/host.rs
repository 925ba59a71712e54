//! A machine with its clock, its disk and its PostgreSQL server.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use pgraft::backoff::Backoff;
use pgraft::cluster::{Address, Runner, StateCopy, Unflushed, Uuid, Version, WalPositions};
use pgraft::config::Config;
use pgraft::net::Gate;
use pgraft::node::Event;
use pgraft::node::EventLoop;
use pgraft::raft::NodeId;
use pgraft::storage::Identity;
use pgraft::storage::testing::MemDisk;

use crate::clock::Clock;
use crate::hands::{DiskSpeed, Hands, Outbox, Page, Save, Writing};
use crate::judge::Memory;
use crate::postgres::Postgres;
use crate::worker::Main;

/// A machine. Its node id and network address never change.
pub struct Host {
    /// The node id. The port is 7400 plus the node id.
    pub node: u32,
    /// The installed build of pgraft supports the cluster versions up to this one.
    pub build: Version,
    /// Whether the machine has power. Without power it does not answer; with power and without a
    /// listener it refuses connections.
    pub powered: bool,
    /// A firewall refuses connections to the machine.
    pub refusing: bool,
    /// Its clock.
    pub clock: Clock,
    /// Its disk.
    pub disk: MemDisk,
    /// The speed of the disk.
    pub disk_speed: DiskSpeed,
    /// The identity file.
    pub identity: Identity,
    /// The stored positions in the WAL.
    pub wal_positions: WalPositions,
    /// The file `unflushed`.
    pub unflushed: Unflushed,
    /// How often the machine has lost its power.
    pub power_cuts: u64,
    /// How much WAL the standby had written before a power cut took some of it.
    pub written_below: usize,
    /// The copy of the state in the data directory of its server.
    pub copy: StateCopy,
    /// The peers in the configuration.
    pub peers: Vec<u32>,
    /// `raft_election_timeout_ms`.
    pub election_ms: u32,
    /// `raft_heartbeat_interval_ms`.
    pub heartbeat_ms: u32,
    /// `raft_snapshot_entries`.
    pub snapshot_entries: u64,
    /// `raft_log_keep_entries`.
    pub keep_entries: u64,
    /// `postgresql_integration_enabled`.
    pub integration: bool,
    /// `auto_failover_enabled`.
    pub auto_failover: bool,
    /// `synchronous_mode = quorum`.
    pub synchronous: bool,
    /// Otherwise the mode is `auto`, not `off`.
    pub is_auto: bool,
    /// When the mode changed last, in the world's time.
    pub synchronous_since_ns: u64,
    /// `failover_grace_ms`.
    pub grace_ms: u32,
    /// `failover_max_lag`, in records of WAL.
    pub max_lag: i64,
    /// Further lines of pgraft.conf.
    pub settings: &'static str,
    /// Counts the starts of the worker. Events for an earlier run are void.
    pub boot: u64,
    /// Counts the data directories that this node has had.
    pub directories: u64,
    /// The status page in shared memory. It survives the end of the worker, but not a power
    /// failure.
    pub page: Page,
    /// The state that the disk must contain, for the judge.
    pub memory: Memory,
    /// Writes that have begun and may not be complete.
    pub begun: VecDeque<Save>,
    /// How much WAL the server had when its data was last replaced by an older copy.
    pub restored_below: usize,
    /// The postmaster has noticed that copy, and the worker does not know yet.
    pub is_older_standby: bool,
    /// The log as a worker with [`pgraft::bugs::Bug::TwoOnOneDirectory`] has read it.
    pub read_early: Option<MemDisk>,
    /// The PostgreSQL server.
    pub pg: Postgres,
    /// The pgraft worker, while it runs.
    pub up: Option<Up>,
}

/// A running worker, stand-in or witness.
pub struct Up {
    /// Which of them it is.
    pub runner: Runner,
    /// A worker waits for the end of this stand-in.
    pub is_claimed: bool,
    /// The production code.
    pub consensus: EventLoop<Hands>,
    /// The effects of the production code.
    pub out: Rc<RefCell<Outbox>>,
    /// Decides which nodes may connect.
    pub gate: Arc<Gate>,
    /// The events that the worker has not handled yet.
    pub inbox: VecDeque<Event>,
    /// Its main thread.
    pub main: Main,
    /// A tick waits in `inbox`.
    pub tick_pending: bool,
    /// When the worker handles its next events, if that is scheduled.
    pub run_at: Option<u64>,
    /// The end of the work in progress, in the world's time.
    pub busy_until_ns: u64,
    /// A snapshot that is being written.
    pub writing: Option<Box<Writing>>,
    /// The worker is stopped: events are queued and not handled.
    pub paused: bool,
    /// The addresses to which the worker connects.
    pub diallers: BTreeMap<Address, Dialler>,
    /// The open connections that the worker has made, with the time when each was opened.
    pub opened: BTreeMap<u64, u64>,
}

/// The thread that keeps one address connected.
pub struct Dialler {
    /// The connection, from the first packet of the handshake on.
    pub conn: Option<u64>,
    /// Counts the attempts. Events for an earlier attempt are void.
    pub attempt: u64,
    /// The pauses between attempts.
    pub backoff: Backoff,
    /// The node that answered last at this address.
    pub node: Option<NodeId>,
}

impl Host {
    /// Whether an older copy has replaced the server's data, which still lacks WAL that it had.
    pub fn lacks_confirmed(&self) -> bool {
        self.pg.wal.len() < self.restored_below || self.wal_positions.is_incomplete
    }

    /// The configuration of this machine.
    pub fn config(&self) -> Config {
        let peers: Vec<String> =
            self.peers.iter().map(|peer| crate::world::address(*peer).to_string()).collect();
        let text = format!(
            "raft_node_id = {}\nraft_cluster_id = test\nraft_data_dir = /nowhere\n\
             postgresql_integration_enabled = {}\nauto_failover_enabled = {}\n\
             synchronous_mode = {}\nfailover_grace_ms = {}\n\
             failover_max_lag = {}\n\
             raft_port = {}\nraft_advertise_address = {}\nraft_peer_addresses = {}\n\
             raft_election_timeout_ms = {}\nraft_heartbeat_interval_ms = {}\n\
             raft_snapshot_entries = {}\nraft_log_keep_entries = {}\n{}",
            self.node,
            self.integration,
            self.auto_failover,
            match (self.synchronous, self.is_auto) {
                (true, _) => "quorum",
                (false, true) => "auto",
                (false, false) => "off",
            },
            self.grace_ms,
            self.max_lag,
            7400 + self.node,
            crate::world::address(self.node),
            peers.join(","),
            self.election_ms,
            self.heartbeat_ms,
            self.snapshot_entries,
            self.keep_entries,
            self.settings,
        );
        Config::parse("pgraft.conf".as_ref(), &text).expect("a valid configuration")
    }

    /// The identity of a new data directory.
    pub fn fresh_identity(node: u32, directories: u64, is_witness: bool) -> Identity {
        let mut bytes = [0; 16];
        bytes[..4].copy_from_slice(&node.to_be_bytes());
        bytes[8..].copy_from_slice(&directories.to_be_bytes());
        Identity {
            node: crate::world::id(node),
            cluster_id: "test".to_owned(),
            directory: Uuid::from_bytes(bytes),
            cluster: None,
            system_identifier: (!is_witness).then_some(1),
            started: true,
            boots: 0,
            promise_ms: 0,
            superseded: None,
            rejoins: false,
        }
    }
}
