//! The contents of the status page as plain values. The consensus thread fills them in; SQL
//! functions, metrics and ramd read them.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU32, AtomicU64};

use super::cells::{Cell, shared_struct};
use super::seqlock::Words;
use crate::cluster::{
    CommitWait, Impairment, PgRole, Problems, Roles, Runner, SettingValues, Site, Source, Version,
};
use crate::numbered::numbered;
use crate::primary::{Admission, Pace};
use crate::raft::NodeId;
use crate::security::Proof;

numbered! {
    /// The state of a node in its life cycle.
    #[derive(Default)]
    pub enum NodeState {
        /// `pgraft_start()` was not called, or `pgraft_stop()` was.
        #[default]
        Stopped = 0 "stopped",
        /// Waits for the other first members.
        Forming = 1 "forming",
        /// Waits for a leader to add it.
        Joining = 2 "joining",
        /// Takes part.
        Member = 3 "member",
        /// Was removed from its cluster.
        Removed = 4 "removed",
        /// Cannot run; `last_error` gives the reason.
        Error = 5 "error",
    }
}

numbered! {
    /// The role of a node in consensus.
    pub enum RaftRole {
        /// Follows a leader, or waits for one.
        Follower = 1 "follower",
        /// Requests votes or pre-votes.
        Candidate = 2 "candidate",
        /// Leads.
        Leader = 3 "leader",
        /// Receives the log, but has no vote yet.
        Learner = 4 "learner",
    }
}

numbered! {
    /// The state of replication to a standby.
    pub enum Replication {
        /// Its WAL receiver runs.
        Receiving = 1 "receiving",
        /// It has WAL that is not in the primary's history, and must be rewound.
        Diverged = 2 "diverged",
    }
}

shared_struct! {
    /// The state of consensus on this node: the values that change most often.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
    pub struct ConsensusStatus in ConsensusCells {
        /// The state of the node.
        pub state: NodeState => AtomicU32,
        /// Its role; `None` if it takes no part.
        pub role: Option<RaftRole> => AtomicU32,
        /// Its term.
        pub term: u64 => AtomicU64,
        /// The leader heard within an election timeout; 0 none.
        pub leader: u32 => AtomicU32,
        /// On a leader, whether a quorum answers. On a follower, whether a leader is heard.
        pub has_quorum: bool => AtomicU32,
        /// The start of this node's lease, CLOCK_BOOTTIME; 0 none.
        pub lease_start_ns: u64 => AtomicU64,
        /// The end of the lease.
        pub lease_expires_ns: u64 => AtomicU64,
        /// The number of voting members.
        pub voters: u32 => AtomicU32,
        /// The number of voting members that this node reaches, itself included.
        pub reachable: u32 => AtomicU32,
        /// The end of the log.
        pub last_index: u64 => AtomicU64,
        /// The last entry known to be committed.
        pub commit: u64 => AtomicU64,
        /// The last entry applied.
        pub applied: u64 => AtomicU64,
        /// Whether automatic failover is paused in the cluster.
        pub paused: bool => AtomicU32,
        /// When the pause ends, in milliseconds since 1970; 0: when a user ends it.
        pub pause_ends_unix_ms: u64 => AtomicU64,
        /// The cluster version; `None` if it is not known.
        pub cluster_version: Option<Version> => AtomicU32,
        /// The latest cluster version that this node supports.
        pub supported_version: Option<Version> => AtomicU32,
    }
}

impl ConsensusStatus {
    /// Until when this node may call itself the leader, CLOCK_BOOTTIME; 0 if it may not.
    pub fn leader_until_ns(&self) -> u64 {
        if self.role == Some(RaftRole::Leader) { self.lease_expires_ns } else { 0 }
    }
}

/// Everything that `pgraft_status()`, `pgraft_get_nodes()` and the metrics show.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct View {
    /// The state of consensus. Its fields can be accessed through the view.
    pub consensus: ConsensusStatus,
    /// The leader's Raft address; empty if unknown.
    pub leader_address: String,
    /// Why the node is not a healthy member; empty if it is. Cut after 511 bytes.
    pub last_error: String,
    /// The id of this node; 0 if its configuration could not be read.
    pub node_id: u32,
    /// Its name.
    pub node_name: String,
    /// `raft_cluster_id`.
    pub cluster_id: String,
    /// The role of its PostgreSQL server.
    pub pg_role: Option<PgRole>,
    /// The WAL position of that server; 0 unknown.
    pub wal_lsn: u64,
    /// On a standby the end of replay, on a primary the start of the last record; 0 unknown.
    pub record_lsn: u64,
    /// `None` on a primary, and on a standby that waits for WAL.
    pub replication: Option<Replication>,
    /// What makes the server a poor primary.
    pub impairment: Option<Impairment>,
    /// The members by id. The page has room for the first `MEMBERS_MAX`.
    pub members: Vec<MemberView>,
    /// On how many synchronous standbys the log promises each commit; `None` if it promises
    /// nothing.
    pub standbys_needed: Option<u64>,
    /// The standing of each member.
    pub standings: Vec<Standing>,
    /// The presence of each member.
    pub presences: Vec<Presence>,
    /// The parts of `last_error`, while consensus runs.
    pub problems: Problems,
    /// The keys of `pgraft.conf` that the log sets.
    pub pgraft_settings: SettingValues,
    /// The log entry with the last change of any setting.
    pub settings_changed_at: u64,
    /// The role of the cluster among two sites.
    pub site: Site,
    /// The epoch of the primary that the log names.
    pub epoch: u64,
    /// [`crate::cluster::ServerReport::leaving`] of that primary.
    pub leaving: u32,
    /// Whether the last change of the primary was announced, as in a switchover.
    pub was_announced: bool,
    /// What happens to transactions that begin on this server.
    pub admission: Admission,
    /// On the primary, the time of a failover and the brake.
    pub pace: Pace,
    /// The time of the last commits for which `standbys_needed` does not hold.
    pub max_loss_ms: u32,
    /// For each of `standings`, the time that a standby needs for the WAL that it has received.
    pub replay_ms: Vec<u32>,
    /// The last known end of the primary's WAL, also if only another node has heard it; 0 unknown.
    pub primary_lsn: u64,
    /// For each of `standings`, where the history of the primary leaves its timeline; 0 nowhere.
    pub branch_lsns: Vec<u64>,
    /// The timeline that the standby has last tried to stream; 0 none.
    pub requested_timeline: u32,
    /// [`crate::cluster::Uuid::lineage`] of the cluster; 0 unknown.
    pub lineage: u64,
    /// [`crate::cluster::Uuid::recovered_ms`] of the cluster.
    pub recovered_ms: u64,
    /// [`crate::cluster::ServerReport::commit_wait`] of the primary that the log names.
    pub commit_wait: Option<CommitWait>,
    /// [`crate::cluster::History::serial`]
    pub history_serial: u64,
    /// Whether this node's server has lost WAL that it had confirmed.
    pub lacks_confirmed_wal: bool,
}

impl View {
    /// In `branch_lsns`, a timeline that no primary of this site has begun.
    pub const FOREIGN_BRANCH: u64 = u64::MAX;

    /// Whether it has a leader and has applied its log. After a start, it first shows an old part.
    pub fn is_current(&self) -> bool {
        self.leader != 0 && self.applied == self.last_index
    }

    /// The presence of a member, if the page has it.
    pub fn presence(&self, id: u32) -> Option<&Presence> {
        self.presences.iter().find(|presence| presence.id == id)
    }

    /// The number of the member's logical failover slots that a promotion keeps.
    pub fn ready_slots(&self, id: u32) -> u32 {
        self.presence(id).map_or(0, |presence| presence.ready_slots)
    }

    /// The time for which a promotion of the member would replay WAL.
    pub fn replay_ms_of(&self, id: u32) -> u32 {
        let mut all = self.standings.iter().zip(&self.replay_ms);
        all.find(|(standing, _)| standing.id == id).map_or(0, |(_, ms)| *ms)
    }

    /// The position after which the WAL of the member is not that of the primary.
    pub fn branch_lsn_of(&self, id: u32) -> Option<u64> {
        self.branch_of(id).filter(|lsn| *lsn != View::FOREIGN_BRANCH)
    }

    /// Whether the member is on a timeline that no primary of this site has begun.
    pub fn has_foreign_timeline(&self, id: u32) -> bool {
        self.branch_of(id) == Some(View::FOREIGN_BRANCH)
    }

    fn branch_of(&self, id: u32) -> Option<u64> {
        let mut all = self.standings.iter().zip(&self.branch_lsns);
        all.find(|(standing, lsn)| standing.id == id && **lsn != 0).map(|(_, lsn)| *lsn)
    }

    /// Whether the member is a witness.
    pub fn is_witness(&self, id: u32) -> bool {
        self.presence(id).is_some_and(|presence| presence.runner == Some(Runner::Witness))
    }

    /// The standing of a member, if the page has it.
    pub fn standing(&self, id: u32) -> Option<&Standing> {
        self.standings.iter().find(|standing| standing.id == id)
    }

    /// Whether the log promises that this standby has every commit, and not just one of a group.
    pub fn has_every_commit(&self, id: u32) -> bool {
        let synchronous = || self.standings.iter().filter(|standing| standing.is_synchronous);
        self.max_loss_ms == 0
            && self.standbys_needed == Some(synchronous().count() as u64)
            && synchronous().any(|standing| standing.id == id)
    }
}

shared_struct! {
    /// What the server of a member may do.
    #[derive(Clone, PartialEq, Eq, Debug, Default)]
    pub struct Standing in StandingCells {
        /// The id of the member.
        pub id: u32 => AtomicU32,
        /// Whether it is one of the standbys in the rule for commits.
        pub is_synchronous: bool => AtomicU32,
        /// Whether it has `recovery_min_apply_delay`, by its roles or not.
        pub is_delayed: bool => AtomicU32,
        /// What makes it a poor primary.
        pub impairment: Option<Impairment> => AtomicU32,
        /// Its roles.
        pub roles: Roles => RoleCells,
    }
}

shared_struct! {
    /// What runs on the machine of a member.
    #[derive(Clone, PartialEq, Eq, Debug, Default)]
    pub struct Presence in PresenceCells {
        /// The id of the member.
        pub id: u32 => AtomicU32,
        /// The program that votes; `None` for a data node that is not connected.
        pub runner: Option<Runner> => AtomicU32,
        /// Whether the WAL receiver of its server runs.
        pub is_receiving: bool => AtomicU32,
        /// The timeline at the end of its WAL; 0 unknown.
        pub timeline: u32 => AtomicU32,
        /// The number of its logical failover slots that a promotion keeps.
        pub ready_slots: u32 => AtomicU32,
    }
}

impl Standing {
    /// Whether the server is behind on purpose.
    pub fn is_held_back(&self) -> bool {
        self.is_delayed || self.roles.is_held_back()
    }
}

/// [`Roles`] in shared memory.
#[repr(C)]
#[derive(Debug, Default)]
pub(super) struct RoleCells {
    priority: AtomicU32,
    synchronous: AtomicU32,
    load_balance: AtomicU32,
    delay_ms: AtomicU32,
    /// A node; 0: the primary; `None`: the archive.
    source: AtomicU64,
    zone: Words<8>,
}

impl Cell<Roles> for RoleCells {
    fn set(&self, roles: &Roles) {
        self.priority.set(&roles.priority);
        self.synchronous.set(&roles.synchronous);
        self.load_balance.set(&roles.load_balance);
        self.delay_ms.set(&roles.delay_ms);
        self.zone.set(&roles.zone);
        self.source.set(&match roles.source {
            Source::Primary => Some(0),
            Source::Node(node) => Some(i64::from(node.get())),
            Source::Archive => None,
        });
    }

    fn get(&self) -> Roles {
        let source: Option<i64> = self.source.get();
        let streams = |id| NodeId::new(id).map_or(Source::Primary, Source::Node);
        Roles {
            priority: self.priority.get(),
            synchronous: self.synchronous.get(),
            load_balance: self.load_balance.get(),
            delay_ms: self.delay_ms.get(),
            zone: self.zone.get(),
            source: source.map_or(Source::Archive, streams),
        }
    }
}

impl Deref for View {
    type Target = ConsensusStatus;

    fn deref(&self) -> &ConsensusStatus {
        &self.consensus
    }
}

impl DerefMut for View {
    fn deref_mut(&mut self) -> &mut ConsensusStatus {
        &mut self.consensus
    }
}

shared_struct! {
    /// One member of the applied membership, as this node sees it.
    #[derive(Clone, PartialEq, Eq, Debug, Default)]
    pub struct MemberView in MemberCells {
        /// Its id.
        pub id: u32 => AtomicU32,
        /// Its Raft port.
        pub port: u16 => AtomicU32,
        /// Whether it votes.
        pub voter: bool => AtomicU32,
        /// Whether it answers; `None` if this node cannot know.
        pub reachable: Option<bool> => AtomicU32,
        /// The role of its PostgreSQL server.
        pub pg_role: Option<PgRole> => AtomicU32,
        /// How it authenticated its connection; `None` without a connection.
        pub proof: Option<Proof> => AtomicU32,
        /// When it was last heard, in microseconds since 1970.
        pub last_contact_unix_us: Option<i64> => AtomicU64,
        /// The last log entry known to be the same as the leader's. Only the leader knows it.
        pub matched: Option<u64> => AtomicU64,
        /// The WAL position of its server; 0 unknown.
        pub wal_lsn: u64 => AtomicU64,
        /// Its network traffic with this node.
        pub counters: PeerCounters => PeerCounterCells,
        /// Its name; may be empty.
        pub name: String => Words<8>,
        /// The host of its Raft address.
        pub host: String => Words<32>,
        /// The address of its server; empty if unknown.
        pub pg_address: String => Words<33>,
    }
}

shared_struct! {
    /// The network traffic with one peer since the worker started.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
    pub struct PeerCounters in PeerCounterCells {
        /// Packets sent.
        pub messages_sent: u64 => AtomicU64,
        /// Packets received.
        pub messages_received: u64 => AtomicU64,
        /// Bytes sent.
        pub bytes_sent: u64 => AtomicU64,
        /// Bytes received.
        pub bytes_received: u64 => AtomicU64,
        /// Connections that ended with an error.
        pub errors: u64 => AtomicU64,
        /// Packets dropped because the queue was full.
        pub dropped: u64 => AtomicU64,
        /// Connections established.
        pub connects: u64 => AtomicU64,
        /// The latest round trip, in microseconds; 0 unknown.
        pub round_trip_us: u64 => AtomicU64,
    }
}
