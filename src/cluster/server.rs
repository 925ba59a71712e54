//! The state of PostgreSQL servers, as their nodes report it.

use super::{Switch, WalPosition};
use crate::numbered::numbered;
use crate::raft::{NodeId, Term};

numbered! {
    /// The role of a PostgreSQL server.
    pub enum PgRole {
        /// The server accepts writes.
        Primary = 1 "primary",
        /// The server is in recovery.
        Standby = 2 "standby",
    }
}

numbered! {
    /// What makes a running server a poor primary. Another one is preferred.
    pub enum Impairment {
        /// The server has waited for its WAL to be written for `stall_timeout_ms`.
        WalStalled = 1 "it cannot write WAL",
        /// A promotion has replayed nothing for `stall_timeout_ms`.
        PromotionStalled = 2 "its promotion makes no progress",
        /// The server was restarted between its choice and the end of its promotion.
        PromotionInterrupted = 3 "it has ended during its promotion",
        /// The first segments of a new timeline do not fit.
        DiskFull = 4 "the file system of its WAL is full",
        /// `pg_wal_replay_pause()` is in force. A promotion ends the pause.
        ReplayPaused = 5 "its replay is paused",
        /// Replay waits for a restart with a higher `max_connections` or the like.
        SettingsTooLow = 6 "it has lower settings than the primary",
        /// A smart shutdown waits for the end of all sessions.
        RefusesClients = 7 "it is being shut down",
        /// A configuration file has an error, so PostgreSQL applies no changes.
        CannotReload = 8 "it cannot reload its configuration",
        /// The data directory or a tablespace has been gone, read-only or hanging for
        /// `stall_timeout_ms`.
        DiskFailed = 9 "its data directory or a tablespace is gone, read-only or hangs",
        /// A standby has WAL, but has replayed none for ten seconds, without a known reason.
        ReplayStalled = 10 "its replay makes no progress",
        /// ramd makes a new copy for this standby, perhaps because its data is damaged.
        BeingReplaced = 11 "its data is being replaced",
        /// Unlike the other members, it would not be promoted, and would not follow a new primary.
        NoIntegration = 12 "postgresql_integration_enabled is off",
        /// This standby lacks its delay, or could not follow a new primary, or commit as one.
        Overridden = 13 "its command line overrides a replication setting",
        /// ramd finds that each login fails with an error of the server, or waits for a lock.
        NoLogins = 14 "new sessions fail on it",
        /// ramd finds that the other servers cannot connect to it, or that it lacks a library or a
        /// database that they can use.
        Unusable = 15 "the other servers or some clients could not use it",
    }
}

numbered! {
    /// What the commits on a primary wait for. The names are those in JSON.
    pub enum CommitWait {
        /// Too few of the standbys that may confirm them are connected.
        Standbys = 1 "standbys",
        /// Enough standbys are connected, but do not confirm the WAL.
        Receipt = 2 "receipt",
        /// They have the WAL, but do not replay it, and `synchronous_commit` is `remote_apply`.
        Replay = 3 "replay",
        /// The same only in the sessions that have set that.
        ReplayOfSome = 4 "replay_of_some",
    }
}

impl Impairment {
    /// Whether a promotion succeeds all the same, so that it is no reason to lose commits.
    pub fn allows_promotion(self) -> bool {
        use Impairment::{CannotReload, Overridden, ReplayPaused, Unusable};
        matches!(self, ReplayPaused | CannotReload | Overridden | Unusable)
    }
}

/// The state of a server, which each node reports to the others once a second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ServerReport {
    /// `None` while the server starts or recovers from a crash.
    pub pg_role: Option<PgRole>,
    /// The flush position on a primary, the larger of received and replayed on a standby; 0
    /// unknown.
    pub wal_lsn: u64,
    /// On a primary where the last record begins, on a standby up to where it has replayed; 0
    /// unknown. Unlike `wal_lsn` it counts neither the padding of a segment nor a part of a record.
    pub record_lsn: u64,
    /// The timeline of that position; 0 unknown.
    pub timeline: u32,
    /// On a primary, where its timeline left the one before; `None` if it is the first or unknown.
    pub fork: Option<Switch>,
    /// Whether the WAL receiver runs.
    pub receiving: bool,
    /// Whether a standby has found the end of the WAL that it had on disk when it started.
    pub at_end_of_wal: bool,
    /// Whether the postmaster is shutting down.
    pub stopping: bool,
    /// Whether the server restores a backup: it is in recovery, but not a standby.
    pub restoring: bool,
    /// On a primary, the version of `synchronous_standby_names` in force, as the node's consensus
    /// thread counts them; 0: none.
    pub names_in_force: u64,
    /// The same version, once enough standbys also have all earlier commits; 0: not yet.
    pub names_confirmed: u64,
    /// What makes the server a poor primary.
    pub impairment: Option<Impairment>,
    /// The epoch in which the log names this server, if it asks to be replaced.
    pub resigns_in: Option<u64>,
    /// Whether it is a standby with `recovery_min_apply_delay`, by its roles or not.
    pub is_delayed: bool,
    /// The replication slots that outlast a failover.
    pub slots: SlotReport,
    /// The generation in which the other site accepts writes, as ramd has noted it; 0: none.
    pub other_generation: u64,
    /// On a primary, the end of the last commit that did not wait for standbys because of
    /// `synchronous_commit`; 0: none.
    pub unawaited_lsn: u64,
    /// In the last report before a shutdown, how far a successor must have the WAL; otherwise 0.
    pub stop_lsn: u64,
    /// On a server that is about to leave, the number of that announcement; otherwise 0.
    pub leaving: u32,
    /// If followers watch this node, the announcement for which all of them have paused their
    /// clients; 0: none.
    pub followers: Option<u32>,
    /// On a standby, the WAL that it has not replayed. On a primary with `max_loss`, the WAL that
    /// its standbys have not confirmed.
    pub backlog: Backlog,
    /// Whether the administrator has set `synchronous_standby_names` on this server.
    pub has_own_standbys: bool,
    /// On a primary, what a commit waits for, or would wait for if there were one.
    pub commit_wait: Option<CommitWait>,
    /// On a primary, its timeline if sessions commit with `remote_write`. On a standby, that of its
    /// [`super::Unflushed`]. Otherwise 0.
    pub unflushed_timeline: u32,
}

impl ServerReport {
    /// Whether pgraft manages the servers of other members, but not this one.
    pub fn lacks_integration(&self) -> bool {
        self.impairment == Some(Impairment::NoIntegration)
    }
}

/// WAL that is still to be replayed or received. The default is none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Backlog {
    /// The time that this takes.
    pub ms: u32,
    /// The measured bytes a second.
    pub speed: u64,
}

impl Backlog {
    /// The speed before the first measurement.
    pub const USUAL_SPEED: u64 = 100 << 20;

    /// So many bytes at this speed.
    pub fn of(bytes: u64, speed: u64) -> Backlog {
        Backlog { ms: (bytes as f64 * 1000.0 / speed as f64) as u32, speed }
    }

    /// Its size.
    pub fn bytes(&self) -> u64 {
        (self.speed / 1000).saturating_mul(self.ms.into())
    }
}

/// The replication slots of a server that outlast a failover (docs/operations/slots.md).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SlotReport {
    /// The number of logical failover slots; on a standby, of those that are ready for a promotion.
    pub ready: u32,
    /// A checksum of their names.
    pub names: u32,
    /// Whether this standby has what it needs to synchronize them.
    pub can_synchronize: bool,
    /// Whether the server can have logical slots, or its settings name standbys for them.
    pub is_managed: bool,
    /// The sum of their confirmed positions. It changes whenever a consumer advances.
    pub progress: u64,
    /// The oldest WAL that a permanent physical slot keeps; 0: none.
    pub kept_lsn: u64,
    /// A checksum of the names of the shared physical slots; on a standby, of those whose WAL it
    /// keeps.
    pub physical: u32,
    /// Whether this standby is likely to get a slot that it lacks: it has not tried in vain.
    pub is_copying: bool,
}

impl SlotReport {
    /// Whether this standby lacks failover slots of the primary.
    pub fn lacks(&self, primary: &SlotReport) -> bool {
        primary.ready > 0 && self.names != primary.names
    }

    /// Whether this standby lacks shared physical slots of the primary.
    pub fn lacks_physical(&self, primary: &SlotReport) -> bool {
        primary.physical != 0 && self.physical != primary.physical
    }

    /// Whether this standby lacks slots of the primary that it is likely to get in a moment.
    pub fn awaits(&self, primary: &SlotReport) -> bool {
        self.is_copying
            && (self.lacks_physical(primary) || self.can_synchronize && self.lacks(primary))
    }

    /// How many slots of the primary a promotion of this standby keeps. The permanent slots
    /// together count as one if the standby has the WAL that they need, which a new copy lacks.
    /// So do the other physical slots.
    pub fn kept(&self, primary: &SlotReport) -> u32 {
        let has_wal = self.kept_lsn != 0 && keeps_wal(self.kept_lsn, primary.kept_lsn);
        let has_physical = primary.physical != 0 && self.physical == primary.physical;
        self.ready + u32::from(has_wal && primary.kept_lsn != 0) + u32::from(has_physical)
    }
}

/// Whether a slot at `lsn` keeps the WAL that a slot at `needed` needs, with the usual segments.
pub fn keeps_wal(lsn: u64, needed: u64) -> bool {
    lsn >> 24 <= needed >> 24
}

/// The leader asks a member how much WAL its server has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct WalStatusRequest {
    /// The leader's term. Requests of earlier terms are void.
    pub term: Term,
    /// The number of the request in that term.
    pub round: u64,
    /// The epoch of the primary that is to be replaced.
    pub epoch: u64,
    /// Whether the server must stop receiving WAL before it answers, until a primary is named.
    /// Then it cannot acknowledge commits that its answer does not count.
    pub pause_replication: bool,
    /// A standby that must not be promoted, and whose WAL the paused server is to fetch.
    pub source: Option<NodeId>,
    /// Whether the server is to end the queries or the pause that hold up its replay.
    pub hurries: bool,
}

/// How much WAL a server has. The leader compares these answers to choose the next primary.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WalStatus {
    /// `None` while the server starts or recovers from a crash.
    pub pg_role: Option<PgRole>,
    /// The end of its WAL.
    pub position: WalPosition,
    /// The system identifier of its database cluster.
    pub system_identifier: u64,
    /// Whether its WAL receiver runs, so that more WAL may come.
    pub receiving: bool,
    /// Whether replication was paused before the position was read, as the leader requested.
    pub replication_paused: bool,
    /// Received WAL that is not replayed yet. A promotion has to replay it first.
    pub unreplayed_bytes: u64,
    /// Why the server cannot be promoted, or cannot pause replication; empty if it can.
    pub blocker: String,
    /// The farthest WAL position that the lost primary reported to this node; 0 unknown.
    pub primary_lsn: u64,
    /// [`SlotReport::kept`]
    pub ready_slots: u32,
    /// [`ServerReport::backlog`] of a standby.
    pub backlog: Backlog,
    /// Whether a reboot may have cost it commits that it has confirmed without a flush.
    pub has_rebooted: bool,
}

impl WalStatus {
    /// The time for `unreplayed_bytes`. It is estimated if the report has no measurement.
    pub fn replay_ms(&self) -> u32 {
        match self.backlog.speed {
            0 => Backlog::of(self.unreplayed_bytes, Backlog::USUAL_SPEED).ms,
            _ => self.backlog.ms,
        }
    }
}

/// The result of a ping. `PQping` has the same names, except `Silent`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ping {
    /// No server answers.
    NoResponse,
    /// The port is open, but the postmaster has not answered in time.
    Silent,
    /// The server is starting, recovering or stopping.
    Reject,
    /// The server accepts connections, though perhaps not this one.
    Accept,
}
