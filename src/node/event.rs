//! The events of the consensus thread, and its messages to the worker's main thread.

use crate::cluster::{
    Address, Answer, NodeRequest, Ping, ServerMessage, ServerReport, SlotReport, StateCopy,
    WalStatus, WalStatusRequest,
};
use crate::config::Config;
use crate::net::NetEvent;
use crate::raft::{LogIndex, NodeId, SnapshotMeta};
use crate::server::DesiredState;
use crate::server::reconciler::Blocker;
use crate::wire::Packet;

/// An event for the consensus thread.
#[derive(Debug)]
pub enum Event {
    /// [`super::ticker::TICK`] passed.
    Tick,
    /// From the network.
    Net(NetEvent),
    /// A backend needs to know how recent this standby is.
    ReadRequested,
    /// From SQL.
    Request {
        /// The caller's number; the answer carries it.
        token: u64,
        /// The request.
        request: NodeRequest,
        /// The caller's time limit, in milliseconds.
        timeout_ms: u32,
    },
    /// This node is about to stop and hands leadership off first.
    HandOff {
        /// The caller's number; the answer carries it.
        token: u64,
        /// The caller's time limit, in milliseconds.
        timeout_ms: u32,
    },
    /// The state of this node's PostgreSQL server.
    Report(ServerReport),
    /// How much WAL this node's server has, as the leader asked.
    WalStatus {
        /// The leader's request.
        request: WalStatusRequest,
        /// The answer.
        status: Box<WalStatus>,
    },
    /// The WAL of all completed commits on this primary is flushed.
    Flushed {
        /// The number in `ToMain::WantFlush`.
        request: u64,
        /// The end of that WAL.
        lsn: u64,
    },
    /// The reason why this node's server cannot reach its desired state has changed.
    Blocker(Blocker),
    /// The reconciler has a message for that of another member.
    Tell(NodeId, ServerMessage),
    /// This node's server has tried the change of settings that this entry began, and why it has
    /// failed.
    Judged(LogIndex, Option<String>),
    /// A probe of a PostgreSQL server has ended.
    Probed {
        /// The address.
        address: Address,
        /// The answer.
        ping: Ping,
    },
    /// A snapshot of this node is durable, or could not be written.
    SnapshotStored(SnapshotMeta, Result<(), String>),
    /// `pgraft.conf` was reloaded.
    Reconfigure(Box<Config>),
    /// The thread has to end.
    Stop,
}

impl Event {
    /// Whether it concerns only `pgraft.read`.
    pub fn is_for_reads(&self) -> bool {
        match self {
            Event::Net(NetEvent::Packet { packet, .. }) => {
                matches!(packet, Packet::LastCommitRequest { .. } | Packet::LastCommit { .. })
            }
            event => matches!(event, Event::ReadRequested),
        }
    }
}

/// A message to the worker's main thread.
#[derive(Debug)]
pub enum ToMain {
    /// The answer to a request.
    Answer {
        /// The caller's number.
        token: u64,
        /// The answer.
        answer: Answer,
    },
    /// Requests the state of the server. `NodeHandle::report` answers.
    WantReport,
    /// Requests the server's WAL status, after replication is paused if the request says so.
    /// `NodeHandle::wal_status` answers.
    WantWalStatus(WalStatusRequest),
    /// Requests a flush of the WAL of all completed commits. `NodeHandle::flushed` answers.
    WantFlush(u64),
    /// A standby waits for the last commit, which is not flushed or not known.
    FlushLastCommit,
    /// `base` or a tablespace has lost its tables.
    LostTables,
    /// This primary has flushed its WAL up to there, unless it was rolled back since.
    RequireWal(u64),
    /// This is a former primary now, which ends its idle sessions.
    EndSessions,
    /// The new desired state of the server.
    DesiredState(Box<DesiredState>),
    /// The slots of the primary, another server, have changed.
    PrimarySlots(SlotReport),
    /// A delayed or cascading member has reported the timeline and the end of its WAL.
    MemberPosition(NodeId, u32, u64),
    /// The reconciler of another member has sent a message.
    Heard(NodeId, ServerMessage),
    /// The state to keep in the data directory.
    Keep(Box<StateCopy>),
    /// Consensus has to start again, in a recovered cluster.
    Restart,
    /// A thread panicked. The worker has to end, so that the postmaster starts a new one.
    Panicked(String),
    /// The log could not be written. Consensus has to stop on this node.
    StorageFailed(String),
}
