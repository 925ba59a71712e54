//! The messages between two nodes: the frames of the handshake, then packets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::DecodeError;
use super::cluster_codec::valid_name;
use super::codec::{Reader, Wire, Writer, rule};
use super::layout::{enums, structs};
use super::testing::Sample;
use crate::cluster::{
    Address, Answer, Backlog, Claim, CommitWait, Demand, Impairment, LeaderRequest, NoPrimary,
    PgRole, PhysicalSlot, Problems, Runner, ServerMessage, ServerReport, SlotPosition, SlotReport,
    SlotStart, Uuid, Version, WalPositions, WalStatus, WalStatusRequest,
};
use crate::raft::{Entry, LogIndex, MEMBERS_MAX, Message, NodeId};
use crate::random::Random;
use crate::security::SECRETS_MAX;

/// The longest frame after the handshake. Longer frames are refused before any allocation.
pub const FRAME_BYTES_MAX: u32 = 16 << 20;
/// The longest frame of the handshake.
pub const HANDSHAKE_BYTES_MAX: u32 = 4 << 10;

/// An HMAC-SHA256 that proves that a node knows a secret.
pub type Proof = [u8; 32];

/// The dialler's first frame: a proof for each of its secrets. Nodes authenticate each other before
/// they identify themselves.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Proofs(pub Vec<Proof>);

/// The listener's answer to [`Proofs`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProofAnswer {
    /// The dialler is authenticated. With the listener's proof, if they have a common secret.
    Accepted(Option<Proof>),
    /// The dialler is not authenticated.
    Refused(Refusal),
}

/// The cluster versions with which a node can work: `oldest` to `newest`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Versions {
    /// The version of the node's cluster, or the last release before its build if that is later.
    pub oldest: Version,
    /// The latest version that the node's build supports.
    pub newest: Version,
}

impl Versions {
    /// The versions that this build supports.
    pub const SUPPORTED: Versions =
        Versions { oldest: Version::LAST_RELEASE, newest: Version::LATEST };

    /// The version in which two nodes encode their messages.
    pub fn common(&self, other: &Versions) -> Version {
        self.newest.min(other.newest)
    }

    /// Whether both nodes can work with one of them.
    pub fn overlap(&self, other: &Versions) -> bool {
        self.oldest <= other.newest && other.oldest <= self.newest
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.oldest == self.newest {
            true => write!(f, "{}", self.newest),
            false => write!(f, "{} to {}", self.oldest, self.newest),
        }
    }
}

/// The data with which a node identifies itself to an authenticated peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// The versions with which the node can work.
    pub versions: Versions,
    /// `raft_cluster_id`.
    pub cluster_id: String,
    /// The uuid of its cluster, if it belongs to one.
    pub cluster: Option<Uuid>,
    /// The last log entry that it has applied. It knows all earlier changes of the members.
    pub members_at: LogIndex,
    /// Its node id.
    pub node: NodeId,
    /// The uuid of its data directory.
    pub directory: Uuid,
    /// `node_name`.
    pub name: String,
    /// `raft_advertise_address`, if set.
    pub raft_address: Option<Address>,
    /// The port on which it listens. Its default address is this port on the host of the
    /// connection.
    pub raft_port: u16,
    /// The port of its PostgreSQL server on the same host; 0 if it votes without one.
    pub pg_port: u16,
    /// The system identifier of its server, if known.
    pub system_identifier: Option<u64>,
    /// The address at which the dialler reached the listener; `None` in the answer.
    pub dialled: Option<Address>,
}

impl Hello {
    /// The program that has sent this.
    pub fn runner(&self) -> Runner {
        Runner::of(self.pg_port, self.system_identifier)
    }
}

/// The listener's answer to a `Hello`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HelloAnswer {
    /// The connection is accepted, with the listener's own data.
    Accepted(Hello),
    /// The connection is refused.
    Refused(Refusal),
}

/// Why a handshake is refused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum Refusal {
    /// One of the nodes needs a later version of pgraft.
    Version,
    /// The nodes have different values of `raft_cluster_id`.
    ClusterId,
    /// The nodes have the same `raft_cluster_id`, but belong to different clusters.
    ClusterUuid,
    /// The node id is the listener's own, or that of another connected node.
    DuplicateNode,
    /// The data directory is not the one that joined: it has forgotten its votes.
    WrongDirectory,
    /// The node was removed from the cluster.
    Removed,
    /// There are too many connections.
    Full,
    /// The dialler reached itself. Not an error.
    Oneself,
    /// The dialler does not know the secret of `authentication_token`.
    Secret,
    /// The dialler has no valid certificate, or that of another node.
    Certificate,
    /// No authentication is configured, and the dialler is on another machine.
    NotLocal,
    /// The listener's cluster was recovered, and replaces that of the dialler.
    Superseded,
    /// The same, and it expects the dialler to join with a new directory.
    Rejoin,
}

impl Refusal {
    /// Whether trying again is useless until an operator changes something.
    pub fn is_final(self) -> bool {
        !matches!(self, Refusal::Full | Refusal::Oneself)
    }
}

/// A message after the handshake.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Packet {
    /// A message of the consensus algorithm.
    Raft(Message),
    /// The state of the sender's server. Sent once a second, so that idle connections stay open.
    Report {
        /// The state.
        report: ServerReport,
        /// From the leader, why no server is the primary; empty if there is a primary. pgraft 1.3
        /// may send this without `reason`.
        no_primary: String,
        /// The last log entry that the sender has applied.
        applied: LogIndex,
        /// Whether the sender's configuration lets commits wait for standbys.
        synchronous: Option<bool>,
        /// What that mode demands there.
        demand: Demand,
        /// The last epoch whose primary the sender has heard of, and how much WAL that had.
        primary_wal: (u64, u64),
        /// `no_primary` as a value.
        reason: Option<NoPrimary>,
        /// What the sender remembers of the WAL of its server and of the primary.
        positions: WalPositions,
        /// The sender's `postgresql_integration_enabled`.
        integration: Option<bool>,
    },
    /// The members of the cluster, for a node that has not applied their latest change.
    Members(Directories),
    /// A request that the leader must execute.
    Forward {
        /// The sender's number of the request, which the answer repeats.
        request_id: u64,
        /// The request.
        request: LeaderRequest,
    },
    /// The answer to a `Forward`.
    Answer {
        /// The number of the request.
        request_id: u64,
        /// The index of the committed log entry; 0 if there is none.
        index: u64,
        /// The outcome.
        answer: Answer,
    },
    /// The nodes with which the sender can form a cluster, itself included.
    Forming {
        /// Their ids.
        nodes: BTreeSet<NodeId>,
        /// Whether all configured peers are connected.
        complete: bool,
        /// The cluster of the sender, if it belongs to one already.
        cluster: Option<Uuid>,
    },
    /// The first entry of the log, for a first member without a log.
    Genesis(Entry),
    /// The leader requests the WAL status of the receiver's server.
    WalStatusRequest(WalStatusRequest),
    /// The answer to `WalStatusRequest`.
    WalStatus {
        /// The request.
        request: WalStatusRequest,
        /// The answer.
        status: WalStatus,
    },
    /// A message about the servers of the two nodes.
    Server(ServerMessage),
    /// A standby asks the primary for the end of its last commit.
    LastCommitRequest {
        /// The number of the request, which the answer repeats.
        id: u64,
    },
    /// The answer, under the primary's lease.
    LastCommit {
        /// The number of the request.
        id: u64,
        /// The timeline of the primary.
        timeline: u32,
        /// The position.
        lsn: u64,
    },
}

/// The members of a cluster at a log index.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Directories {
    /// The index.
    pub at: LogIndex,
    /// The directory of each member; `None` until it first connects. At most `MEMBERS_MAX`.
    pub directories: BTreeMap<NodeId, Option<Uuid>>,
}

structs! {
    Hello {
        versions, cluster_id: valid_name, cluster, members_at, node, directory, name: valid_name,
        raft_address, raft_port, pg_port, system_identifier, dialled,
    };
    Proofs { 0: valid_proofs };
    Directories { at, directories: valid_members };
    ServerReport {
        pg_role, wal_lsn, record_lsn, timeline, fork, receiving, stopping, restoring,
        names_in_force, names_confirmed, at_end_of_wal, impairment,
        resigns_in, is_delayed, slots,
        other_generation, unawaited_lsn, stop_lsn,
        leaving, followers, backlog,
        has_own_standbys since V1_4, commit_wait since V1_4, unflushed_timeline since V1_4,
    };
    Backlog { ms, speed };
    WalPositions {
        epoch, primary_lsn, primary_unawaited_lsn, primary_stop_lsn, own_timeline, own_lsn,
        own_stop, is_incomplete,
    };
    SlotPosition { name: valid_name, confirmed_lsn, id };
    PhysicalSlot { name: valid_name, restart_lsn, is_shared };
    SlotStart {
        name: valid_name, timeline, restart_lsn, catalog_xmin, snapshot, end_lsn, mappings,
    };
    SlotReport {
        ready, names, can_synchronize, is_managed, progress, kept_lsn, physical since V1_4,
        is_copying since V1_4,
    };
    WalStatusRequest {
        term, round, epoch, pause_replication, source, hurries,
    };
    Problems { no_primary, of_node, of_server };
    Demand { count, is_strict, spans_zones, loss_ms, is_auto since V1_4 };
    WalStatus {
        pg_role, position, system_identifier, receiving, replication_paused, unreplayed_bytes,
        blocker: valid_name, primary_lsn, ready_slots, backlog, has_rebooted since V1_4,
    };
}

impl Packet {
    /// Whether a connection of this version can carry the packet. The node may have made it before
    /// it has learned that the peer was downgraded.
    pub fn fits(&self, version: Version) -> bool {
        !matches!(self, Packet::Server(message) if message.since() > version)
    }
}

enums! {
    ProofAnswer "answer to proofs" {
        0 = Refused(refusal),
        1 = Accepted(proof),
    };
    HelloAnswer "answer to a hello" {
        0 = Refused(refusal),
        1 = Accepted(hello),
    };
    Refusal "kind of refusal" {
        1 = Version,
        2 = ClusterId,
        3 = ClusterUuid,
        4 = DuplicateNode,
        5 = WrongDirectory,
        6 = Removed,
        7 = Full,
        8 = Oneself,
        9 = Secret,
        10 = Certificate,
        11 = NotLocal,
        12 = Superseded,
        13 = Rejoin,
    };
    Packet "kind of packet" {
        1 = Raft(message),
        2 = Report {
            report, no_primary, applied, synchronous, demand,
            primary_wal, reason, positions,
            integration,
        },
        3 = Forward { request_id, request },
        4 = Answer { request_id, index, answer },
        5 = Forming { nodes, complete, cluster },
        6 = Genesis(entry),
        7 = WalStatusRequest(request),
        8 = WalStatus { request, status },
        9 = Members(members),
        10 = Server(message),
        11 = LastCommitRequest { id },
        12 = LastCommit { id, timeline, lsn },
    };
    ServerMessage "kind of message about a server" {
        1 = Question { mark },
        2 = Answer { mark, claim },
        3 = FailoverSlots { timeline, slots },
        4 = PhysicalSlots since V1_4 { timeline, slots },
        5 = SlotStartRequest since V1_4 { name: valid_name },
        6 = SlotStart since V1_4 (start),
    };
    Claim "claim to a WAL sender" {
        1 = Own,
        2 = Needed,
        3 = Unused,
    };
    NoPrimary "reason for the lack of a primary" {
        1 = NoneRuns,
        2 = Several { nodes },
        3 = FailoverIsOff { primary, is_paused },
        4 = Recovers { primary, limit_ms },
        5 = Restores { primary },
        6 = ShutsDown { primary },
        7 = LacksWorker { primary },
        8 = StandbyRecovers { node, limit_ms },
        9 = TooFarBehind { node, primary, bytes, limit },
        10 = BestIsUnfit { node, why },
        11 = Fetches { node, source },
        12 = RequestedIsUnfit { node, why },
        13 = RequestedIsBehind { node, best, bytes },
        14 = NoCandidate { why, servers },
        15 = Other { text },
        16 = BehindStopped { node, stopped, bytes },
    };
    PgRole "role of a server" {
        1 = Primary,
        2 = Standby,
    };
    Impairment "impairment of a server" {
        1 = WalStalled,
        2 = PromotionStalled,
        3 = PromotionInterrupted,
        4 = DiskFull,
        5 = ReplayPaused,
        6 = SettingsTooLow,
        7 = RefusesClients,
        8 = CannotReload,
        9 = DiskFailed,
        10 = ReplayStalled,
        11 = BeingReplaced,
        12 = NoIntegration,
        13 = Overridden,
        14 = NoLogins,
        15 = Unusable,
    };
    CommitWait "wait of commits" {
        1 = Standbys,
        2 = Receipt,
        3 = Replay,
        4 = ReplayOfSome,
    };
}

fn valid_proofs(proofs: &[Proof]) -> Result<(), DecodeError> {
    rule(proofs.len() <= SECRETS_MAX, "number of proofs")
}

fn valid_members(members: &BTreeMap<NodeId, Option<Uuid>>) -> Result<(), DecodeError> {
    rule(members.len() <= MEMBERS_MAX, "number of members")
}

/// The first bytes of a `Hello`.
const HELLO_MAGIC: [u8; 8] = *b"PGRAFT\0\x01";

/// Magic and versions come first, so that nodes of all versions can tell each other what they
/// support. A later version may only append to `Hello`. This one ignores what it does not know.
impl Wire for Versions {
    fn put(&self, out: &mut Writer<'_>) {
        HELLO_MAGIC.put(out);
        self.oldest.put(out);
        self.newest.put(out);
    }
    fn take(from: &mut Reader<'_>) -> Result<Versions, DecodeError> {
        if from.array() != Ok(HELLO_MAGIC) {
            return Err(DecodeError::NotPgraft);
        }
        let (oldest, newest) = (Version(Wire::take(from)?), Version(Wire::take(from)?));
        let versions = Versions { oldest, newest };
        if !versions.overlap(&Versions::SUPPORTED) {
            return Err(DecodeError::Version(versions));
        }
        if versions.newest > Version::LATEST {
            from.ignore_rest();
        }
        from.version = versions.newest;
        Ok(versions)
    }
}

impl Sample for Versions {
    fn sample(_: &mut Random) -> Versions {
        Versions::SUPPORTED
    }
}
