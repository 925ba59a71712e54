//! The parameters of a run. Each seed enables some of the faults, each at its own rate ("swarm
//! testing", Groce et al. 2012). If all runs had all faults, they would be alike, and one fault
//! could hide the effects of another.

use crate::themes::Theme;
use pgraft::random::Random;

/// A kind of fault. The order is that of `Mix::faults`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// A server is killed and started again. Its disk loses nothing.
    Kill,
    /// A machine loses power: unsynced bytes are lost, in part or at random.
    PowerCut,
    /// A server crashes after a random number of effects, possibly during a write.
    DieSoon,
    /// A machine loses power during its next write.
    DieWriting,
    /// Packets from one node to another are held up.
    CutOneWay,
    /// Two nodes cannot reach each other.
    CutPair,
    /// A node cannot reach any other node.
    Isolate,
    /// The network is split into two parts.
    Split,
    /// A connection breaks.
    CloseConnection,
    /// A node's port refuses connections, and its open connections break.
    RefusePort,
    /// A worker is stopped for a while. Its clock continues.
    Pause,
    /// A disk becomes slow.
    SlowDisk,
    /// A write or fsync fails.
    DiskError,
    /// The disk becomes full.
    DiskFull,
    /// A data directory is lost.
    Wipe,
    /// Timeouts change.
    Reconfigure,
    /// All machines lose power at once.
    Blackout,
    /// Some servers are killed and restarted before others give them up.
    Bounce,
    /// A worker restarts while its server continues.
    RestartWorker,
    /// All processes of a server are stopped for a while, including the worker and the backends.
    StopServer,
    /// A standby receives no WAL for a while.
    StallReceiver,
    /// The disk of a server hangs for commits and promotions.
    HangDisk,
    /// The replay of a standby is paused and forgotten.
    PauseReplay,
    /// A standby is killed and restarted while replication to it is paused.
    RestartFrozen,
    /// `synchronous_mode` changes.
    SwitchMode,
    /// The primary is killed, and the standbys with most of its WAL restart.
    LoseCopies,
    /// Packets that no correct node sends arrive at a member.
    Forge,
    /// A server is shut down while its commits are blocked, and its postmaster is killed.
    Shutdown,
    /// A server is shut down in order, and started again later.
    Stop,
    /// A copy of a standby's machine takes the slot of that standby.
    Impostor,
}

/// All values.
pub const FAULTS: [Fault; 30] = [
    Fault::Kill,
    Fault::PowerCut,
    Fault::DieSoon,
    Fault::DieWriting,
    Fault::CutOneWay,
    Fault::CutPair,
    Fault::Isolate,
    Fault::Split,
    Fault::CloseConnection,
    Fault::RefusePort,
    Fault::Pause,
    Fault::SlowDisk,
    Fault::DiskError,
    Fault::DiskFull,
    Fault::Wipe,
    Fault::Reconfigure,
    Fault::Blackout,
    Fault::Bounce,
    Fault::RestartWorker,
    Fault::StopServer,
    Fault::StallReceiver,
    Fault::HangDisk,
    Fault::PauseReplay,
    Fault::RestartFrozen,
    Fault::SwitchMode,
    Fault::LoseCopies,
    Fault::Forge,
    Fault::Shutdown,
    Fault::Stop,
    Fault::Impostor,
];

/// A request of an operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wish {
    /// A node that does not run joins as a learner, which makes an entry.
    AddAbsent,
    /// Such a node is removed.
    RemoveAbsent,
    /// A running node joins.
    Add,
    /// A member leaves.
    Remove,
    /// Leadership is transferred.
    Transfer,
    /// An election is forced.
    Force,
    /// A worker hands off leadership and ends.
    Stop,
    /// Automatic failover is paused.
    PauseFailover,
    /// Automatic failover resumes.
    ResumeFailover,
    /// A server that cannot follow the primary is rewound.
    Rejoin,
    /// A role of a member changes.
    Roles,
    /// A setting of the cluster changes.
    Settings,
}

/// All values.
pub const WISHES: [Wish; 12] = [
    Wish::AddAbsent,
    Wish::RemoveAbsent,
    Wish::Add,
    Wish::Remove,
    Wish::Transfer,
    Wish::Force,
    Wish::Stop,
    Wish::PauseFailover,
    Wish::ResumeFailover,
    Wish::Rejoin,
    Wish::Roles,
    Wish::Settings,
];

/// The parameters of a run. All shares (`_ppm`) are in parts per million.
#[derive(Clone, Debug)]
pub struct Mix {
    /// The faults on which the run concentrates.
    pub theme: Theme,
    /// The number of initial members.
    pub nodes: u32,
    /// The number of further machines, which may be added.
    pub spares: u32,
    /// The length of the period with faults.
    pub chaos_ns: u64,
    /// `raft_election_timeout_ms`.
    pub election_ms: u32,
    /// `raft_heartbeat_interval_ms`.
    pub heartbeat_ms: u32,
    /// The maximum deviation of a clock from the world's time.
    pub skew_ppm: u64,
    /// The minimum latency of a packet.
    pub latency_ns: u64,
    /// The maximum addition to `latency_ns`.
    pub latency_spread_ns: u64,
    /// The share of packets that take up to a second.
    pub delayed_ppm: u64,
    /// The share of packets that are lost. TCP loses none, but Raft must tolerate it.
    pub lost_ppm: u64,
    /// The share of packets that arrive twice.
    pub doubled_ppm: u64,
    /// The share of packets that overtake others.
    pub reordered_ppm: u64,
    /// The maximum time before a worker handles an event.
    pub lag_ns: u64,
    /// The minimum duration of a durable write, and the maximum addition to it.
    pub sync_ns: (u64, u64),
    /// The maximum number of packets in transit on one connection. Further packets are dropped.
    pub queue_max: u32,
    /// The maximum time between two faults.
    pub fault_every_ns: u64,
    /// The weight of each fault, in the order of [`FAULTS`].
    pub faults: [u64; FAULTS.len()],
    /// The share of faults that affect the leader.
    pub leader_ppm: u64,
    /// The maximum duration of a fault.
    pub lasts_ns: u64,
    /// The maximum time between two requests of operators.
    pub wish_every_ns: u64,
    /// The weight of each request, in the order of [`WISHES`].
    pub wishes: [u64; WISHES.len()],
    /// The maximum time between two requests of store clients.
    pub ask_every_ns: u64,
    /// The number of keys in use.
    pub keys: u64,
    /// The maximum length of a value.
    pub value_bytes: u64,
    /// `raft_snapshot_entries`.
    pub snapshot_entries: u64,
    /// `raft_log_keep_entries`.
    pub keep_entries: u64,
    /// The size of a log segment.
    pub segment_bytes: u64,
    /// The maximum time in which a node writes a snapshot.
    pub snapshot_ms: u64,
    /// The maximum size of a snapshot piece that is sent.
    pub piece_bytes: u64,
    /// `postgresql_integration_enabled`.
    pub integration: bool,
    /// `auto_failover_enabled`.
    pub auto_failover: bool,
    /// The initial setting of `synchronous_mode = quorum`.
    pub synchronous: bool,
    /// Otherwise the mode is `auto`, not `off`.
    pub is_auto: bool,
    /// `failover_grace_ms`.
    pub grace_ms: u32,
    /// `failover_max_lag`, in records of WAL.
    pub max_lag: i64,
    /// Further lines of pgraft.conf.
    pub settings: &'static str,
    /// The maximum time between two commits.
    pub write_every_ns: u64,
    /// The share of steps of a committing backend that are delayed by up to seconds.
    pub backend_stops_ppm: u64,
    /// The maximum duration of a promotion.
    pub promotion_ms: u64,
    /// The minimum and the maximum duration of recovery.
    pub recovery_ms: (u64, u64),
    /// The share of changes of `synchronous_standby_names` that take up to seconds.
    pub slow_names_ppm: u64,
    /// The share of servers that crash within seconds after their fence opens.
    pub opened_dies_ppm: u64,
    /// The share of standbys that restart right after they report their WAL status and pause
    /// replication.
    pub frozen_dies_ppm: u64,
    /// The share of promotions that find a history file of their timeline in the WAL archive.
    pub taken_timelines_ppm: u64,
    /// The servers share a WAL archive.
    pub archives: bool,
    /// Commits use `remote_write`, and standbys flush their WAL late.
    pub remote_write: bool,
    /// The servers begin with the last release. Operators upgrade them, and undo some upgrades.
    pub upgrades: bool,
    /// The node that is a witness.
    pub witness: Option<u32>,
    /// A stand-in votes for a node while it has no worker.
    pub stand_ins: bool,
}

const MS: u64 = 1_000_000;

impl Mix {
    /// The parameters of a cluster without random faults.
    pub fn calm() -> Mix {
        Mix {
            theme: Theme::Anything,
            nodes: 0,
            spares: 0,
            chaos_ns: 0,
            election_ms: 1000,
            heartbeat_ms: 100,
            skew_ppm: 0,
            latency_ns: MS / 10,
            latency_spread_ns: MS / 5,
            delayed_ppm: 0,
            lost_ppm: 0,
            doubled_ppm: 0,
            reordered_ppm: 0,
            lag_ns: 0,
            sync_ns: (MS / 5, MS / 5),
            queue_max: 256,
            fault_every_ns: 0,
            faults: [0; FAULTS.len()],
            leader_ppm: 0,
            lasts_ns: 0,
            wish_every_ns: 0,
            wishes: [0; WISHES.len()],
            ask_every_ns: 0,
            keys: 1,
            value_bytes: 0,
            snapshot_entries: 10_000,
            keep_entries: 1000,
            segment_bytes: 16 << 10,
            snapshot_ms: 1,
            piece_bytes: 256 << 10,
            integration: false,
            auto_failover: true,
            synchronous: false,
            is_auto: true,
            grace_ms: 5000,
            max_lag: -1,
            settings: "",
            write_every_ns: 0,
            backend_stops_ppm: 0,
            promotion_ms: 5,
            recovery_ms: (2, 2000),
            slow_names_ppm: 50_000,
            opened_dies_ppm: 0,
            frozen_dies_ppm: 0,
            taken_timelines_ppm: 0,
            archives: false,
            remote_write: false,
            upgrades: false,
            witness: None,
            stand_ins: false,
        }
    }

    /// The parameters of a seed, for a cluster of `nodes`.
    pub fn of_seed(random: &mut Random, nodes: u32) -> Mix {
        let heartbeat_ms = 50 * random.between(1, 3) as u32;
        let longest = random.scaled(500, 20_000) * MS;
        let theme = Theme::of_seed(random);
        let mut mix = Mix {
            theme,
            nodes,
            spares: random.below(3) as u32,
            chaos_ns: random.between(20, 60) * 1000 * MS,
            heartbeat_ms,
            election_ms: heartbeat_ms * random.between(3, 10) as u32,
            skew_ppm: random.pick(&[0, 10_000, 49_000, 49_000]),
            latency_ns: random.scaled(50, 5_000) * 1000,
            latency_spread_ns: random.scaled(100, 30_000) * 1000,
            delayed_ppm: sometimes(random, 3, |random| random.scaled(100, 50_000)),
            lost_ppm: sometimes(random, 3, |random| random.scaled(1000, 200_000)),
            doubled_ppm: sometimes(random, 3, |random| random.scaled(1000, 200_000)),
            reordered_ppm: sometimes(random, 3, |random| random.scaled(1000, 300_000)),
            lag_ns: random.scaled(1, 20_000) * 1000,
            sync_ns: (random.scaled(50, 3000) * 1000, random.scaled(50, 10_000) * 1000),
            queue_max: random.scaled(8, 256) as u32,
            fault_every_ns: random.scaled(300, 8_000) * MS,
            faults: [(); FAULTS.len()].map(|()| sometimes(random, 2, |r| r.scaled(1, 30))),
            leader_ppm: random.pick(&[0, 300_000, 700_000]),
            lasts_ns: longest,
            wish_every_ns: random.scaled(50, 3_000) * MS,
            wishes: [(); WISHES.len()].map(|()| sometimes(random, 2, |r| r.scaled(1, 30))),
            ask_every_ns: random.scaled(10, 2_000) * MS,
            keys: random.between(1, 4),
            value_bytes: sometimes(random, 3, |random| random.scaled(10, 4000)),
            snapshot_entries: random.scaled(10, 1000),
            keep_entries: sometimes(random, 2, |random| random.scaled(1, 200)),
            segment_bytes: 16 << 10,
            snapshot_ms: 3000,
            piece_bytes: random.scaled(100, 20_000),
            integration: random.below(6) != 0,
            auto_failover: random.below(15) != 0,
            synchronous: random.coin(),
            is_auto: false,
            grace_ms: random.pick(&[0, 0, 500, 5000]),
            max_lag: random.clone().pick(&[-1, 0, 10, 100]),
            settings: "",
            write_every_ns: random.scaled(10, 1_000) * MS,
            backend_stops_ppm: random.pick(&[0, 2_000, 30_000]),
            promotion_ms: random.scaled(10, 5_000),
            recovery_ms: (2, 2000),
            slow_names_ppm: 50_000,
            opened_dies_ppm: sometimes(random, 4, |_| 100_000),
            frozen_dies_ppm: 0,
            taken_timelines_ppm: sometimes(random, 4, |_| 300_000),
            archives: random.coin(),
            remote_write: random.clone().below(6) == 0,
            upgrades: random.clone().below(4) == 0,
            witness: None,
            stand_ins: random.coin(),
        };
        let witness = random.between(2, nodes.max(2).into()) as u32;
        mix.witness = (random.below(4) == 0 || theme == Theme::Votes && random.coin())
            .then_some(witness)
            .filter(|_| nodes > 2);
        theme.shape(&mut mix, random);
        mix.upgrades &= mix.witness.is_none();
        // Half of the seeds have the default, which replaces quorum mode in half of these.
        let share = random.clone().below(4);
        mix.is_auto = share < 2;
        mix.synchronous &= share != 0;
        mix
    }
}

/// Returns the result of `draw` once in `times` calls, otherwise 0.
fn sometimes(random: &mut Random, times: u64, draw: impl FnOnce(&mut Random) -> u64) -> u64 {
    // The number is drawn in any case, so that later random numbers do not depend on the choice.
    let (chosen, drawn) = (random.below(times) == 0, draw(random));
    if chosen { drawn } else { 0 }
}
