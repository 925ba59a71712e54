//! The requests of SQL functions and their answers. Plain values: they pass through the command
//! slots in shared memory and, if the leader has to carry them out, over the network.
//!
//! Each type has one audience: the worker serves [`Request`], the consensus thread of the called
//! node serves [`NodeRequest`], and the leader serves [`LeaderRequest`].

use super::{
    Address, Amendment, Change, History, Impairment, Item, Recovery, RequestId, RoleChange,
    SettingChanges, SharedSettings, Site, Survivor, UpgradeEntry,
};
use crate::raft::{LogIndex, NodeId};

/// A request to the worker of this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// `pgraft_init()`
    Init,
    /// `pgraft_start()`
    Start,
    /// `pgraft_stop()`
    Stop,
    /// `pgraft_set_debug(enabled)`
    SetDebug {
        /// Whether debug messages are logged.
        enabled: bool,
    },
    /// The worker passes this on to the consensus thread.
    Node(NodeRequest),
}

/// A request to the consensus thread of the called node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeRequest {
    /// `pgraft_force_election()`
    ForceElection,
    /// `pgraft_kv_get()`, `pgraft_kv_exists()`, `pgraft_kv_list_keys()` and `pgraft_kv`
    Read(Read),
    /// `pgraft_kv_put()`, `pgraft_kv_delete()` and `pgraft_kv_cas()`
    Change(Change),
    /// `pgraft_get_config()`. The value of the answer says whether this node has applied its log.
    Settings,
    /// `pgraft_next_node_id()`
    NextNodeId,
    /// `pgraft_last_timeline()`
    LastTimeline,
    /// What `pgraftctl recover` needs to know of this node.
    Survey,
    /// `pgraft_recover()`
    Recover(Recovery),
    /// ramd is about to stop the server. It repeats this until the value of the answer says that
    /// the clients are drained.
    Drain,
    /// ramd has a new value for [`super::ServerReport::followers`], or confirms it.
    Followers(Option<u32>),
    /// ramd has found this [`Impairment`] of the server, or none. It repeats that regularly.
    Impair(Option<Impairment>),
    /// The changes of the primary.
    History,
    /// The consensus thread forwards this to the leader.
    Admin(AdminRequest),
}

/// A request that changes the cluster. The leader carries it out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminRequest {
    /// `pgraft_add_node(address, node_id)`
    AddNode {
        /// The new node.
        node: NodeId,
        /// Its Raft address.
        address: Address,
    },
    /// `pgraft_remove_node(node_id, force)`
    RemoveNode {
        /// The node to remove.
        node: NodeId,
        /// Skips the checks that protect the quorum and the primary.
        force: bool,
    },
    /// `pgraft_transfer_leadership(node_id)`
    TransferLeadership {
        /// The next leader.
        node: NodeId,
    },
    /// `pgraft_pause()` and `pgraft_resume()`
    SetPaused {
        /// Whether automatic failover is paused.
        paused: bool,
    },
    /// `pgraft_pause(until)`
    PauseUntil {
        /// The end of the pause, in milliseconds since 1970.
        unix_ms: u64,
    },
    /// `pgraft_alter_node(node_id, ...)`
    SetRoles {
        /// The member.
        node: NodeId,
        /// The new values.
        changes: Vec<RoleChange>,
    },
    /// `pgraft_set_config(name, value, node_id)`
    SetSettings {
        /// The member for which they are exceptions; `None` for all.
        node: Option<NodeId>,
        /// The new values.
        changes: SettingChanges,
        /// The leader only checks them.
        dry_run: bool,
    },
    /// The verdict of a server on a change of settings.
    Judge {
        /// The entry that began the trial.
        trial: LogIndex,
        /// The server.
        node: NodeId,
        /// What has not worked; `None` if it has passed.
        why: Option<String>,
    },
    /// ramd knows more about a change of the primary.
    Amend {
        /// [`super::Move::epoch`]
        epoch: u64,
        /// The news.
        amendment: Amendment,
    },
    /// ramd changes the record of a major upgrade. It learns the outcome from the record.
    Upgrade {
        /// What changes.
        change: Box<UpgradeEntry>,
    },
    /// `pgraft_set_site()`
    SetSite {
        /// The new state. Its `end` counts only if it is `NO_WAL`.
        site: Site,
        /// For a promotion of the site, the node of its primary.
        node: Option<NodeId>,
        /// The lowest timeline that the new primary may begin. Without `node`, the last one of
        /// the other site.
        timeline: u32,
    },
}

/// A request that a node forwards to the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaderRequest {
    /// A change of the cluster.
    Admin(AdminRequest),
    /// A change of the key/value store.
    Change {
        /// Identifies the change, so that it takes effect once however often it is sent.
        id: RequestId,
        /// The change.
        change: Change,
    },
}

/// A read of the key/value store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Read {
    /// What to read.
    pub query: Query,
    /// Whether the answer contains all changes that were committed before the call. If not, it
    /// contains the changes that this node has applied.
    pub consistent: bool,
}

/// What a [`Read`] returns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Query {
    /// The value of a key.
    Get {
        /// The key.
        key: String,
    },
    /// The keys with a prefix.
    Keys {
        /// The prefix; empty for all keys.
        prefix: String,
    },
    /// All keys and values.
    Items,
}

impl From<Read> for NodeRequest {
    fn from(read: Read) -> NodeRequest {
        NodeRequest::Read(read)
    }
}

impl From<Change> for NodeRequest {
    fn from(change: Change) -> NodeRequest {
        NodeRequest::Change(change)
    }
}

impl From<AdminRequest> for NodeRequest {
    fn from(request: AdminRequest) -> NodeRequest {
        NodeRequest::Admin(request)
    }
}

impl<T: Into<NodeRequest>> From<T> for Request {
    fn from(request: T) -> Request {
        Request::Node(request.into())
    }
}

/// The outcome of a request. `Err` means that nothing changed, unless its kind says otherwise.
pub type Answer = Result<Done, Failure>;

/// The result of a successful request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Done {
    /// The return value of the SQL function.
    pub value: bool,
    /// The result of a [`Read`].
    pub found: Found,
    /// Raised as a NOTICE when not empty.
    pub notice: String,
    /// Raised as a WARNING when not empty.
    pub warning: String,
}

impl Done {
    /// The result of a request that returns `value` and nothing else.
    pub fn new(value: bool) -> Done {
        Done { value, ..Done::default() }
    }
}

/// The result of a [`Read`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Found {
    /// The request was not a read.
    #[default]
    Nothing,
    /// The value; `None` if the key does not exist.
    Value(Option<String>),
    /// The keys in byte order.
    Keys(Vec<String>),
    /// The keys and values in the byte order of the keys.
    Items(Vec<(String, Item)>),
    /// The settings in the log.
    Settings(Box<SharedSettings>),
    /// The answer to [`NodeRequest::Survey`].
    Survivor(Box<Survivor>),
    /// The answer to [`NodeRequest::History`].
    History(History),
}

impl Found {
    /// The value, if it is a number.
    pub fn number<T: std::str::FromStr>(self) -> Option<T> {
        match self {
            Found::Value(text) => text?.parse().ok(),
            _ => None,
        }
    }
}

/// The error of a failed request, in PostgreSQL's message style.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// Which SQLSTATE it becomes.
    pub kind: FailureKind,
    /// The primary message: lower case, no full stop.
    pub message: String,
    /// DETAIL, a sentence, or empty.
    pub detail: String,
    /// HINT, a sentence, or empty.
    pub hint: String,
}

/// What went wrong; `pg/report.rs` knows the SQLSTATE of each. Never renumber: on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum FailureKind {
    /// 22023: a value that can never work.
    InvalidValue = 1,
    /// 55000: not in this state (not started, not a member, not the leader, …).
    WrongState = 2,
    /// 42710: the node id is taken.
    Duplicate = 3,
    /// 57P03: no leader or no quorum within the time allowed; nothing was changed.
    Unavailable = 4,
    /// 40003: leadership was lost or the time ran out on the way; it may yet take effect.
    OutcomeUnknown = 5,
    /// F0000: pgraft.conf has an error.
    Config = 6,
    /// 58030: a file or directory could not be read or written.
    Io = 7,
    /// 53000: too many requests at once.
    Busy = 8,
    /// XX001: stored data is damaged.
    Corrupt = 9,
    /// 53400: the store would grow beyond its limit; nothing was changed.
    StoreFull = 10,
}
