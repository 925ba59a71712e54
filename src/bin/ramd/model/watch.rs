//! The answer of `/api/v1/watch`, and the programs that follow it.

use serde::{Deserialize, Serialize};

use super::lineage::Lineage;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Watch {
    pub state: State,
    /// The server that the log names.
    pub primary: Option<Server>,
    /// Those to which load balancers may send queries.
    pub standbys: Vec<Server>,
    /// The addresses of all servers.
    pub servers: Vec<String>,
    /// `raft_cluster_id`.
    pub cluster: String,
    /// The same of the other site; empty if there is none.
    pub other_site: String,
    pub lineage: Lineage,
    /// The time of the last `pgraftctl recover`; 0 if there was none.
    pub recovered_unix_ms: u64,
    pub is_standby_site: bool,
    /// Rises when the writes move to another site.
    pub generation: u64,
    /// Rises when the log of this site names a primary.
    pub epoch: u64,
    /// In the state `leaving`, the value for the parameter `paused_for`.
    pub announcement: u32,
    /// The servers are stopped for a major upgrade, so clients should go on waiting.
    pub is_upgrading: bool,
    /// The node that answers.
    pub node_id: u32,
    /// The parameter `since` of the next request.
    pub version: String,
}

/// The cluster to which clients belong, from its last [`Watch`] with a primary that was ready.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Followed {
    pub name: String,
    pub lineage: Lineage,
    pub recovered_unix_ms: u64,
    pub generation: u64,
    /// Empty if there has been no such answer.
    pub servers: Vec<String>,
}

// In the order in which the answers of standbys count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "WatchState"))]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// No server accepts writes.
    None,
    /// The primary accepts writes.
    Ready,
    /// It is about to stop accepting them.
    Leaving,
    /// This node knows nothing.
    #[default]
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Server {
    pub id: u32,
    pub name: String,
    pub host: String,
    pub port: u16,
}

/// A program that pauses its clients before a switchover.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Follower {
    pub name: String,
    /// It has ended or hangs, so its clients may be at a former primary.
    pub is_silent: bool,
    /// The IP address from which it connects.
    pub address: String,
    /// It cannot make its clients reach the primary.
    pub is_failing: bool,
}
