//! What a ramd tells the others about its own node.

use std::collections::BTreeMap;

use pgraft::cluster::Impairment;
use pgraft::repair::policy::ServerState;
use pgraft::shmem::{NodeState, RaftRole};
use serde::{Deserialize, Serialize};

use super::by_name;
use super::checks::{Checks, LoginFailure};
use super::member::{Role, Trouble};
use super::named_standbys::NamedStandbys;

/// What a ramd knows about its own node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Reporter {
    pub node_id: u32,
    pub name: String,
    pub unix_ms: u64,
    /// The age of ramd's view of its server.
    pub age_ms: u64,
    /// Why that view is too old, if it is.
    pub outdated: Option<String>,
    pub pgraft: Pgraft,
    #[cfg_attr(test, schemars(with = "BTreeMap<String, serde_json::Value>"))]
    pub postgres: Postgres,
    #[cfg_attr(test, schemars(skip))]
    pub disk: Option<Disk>,
    /// The file system of `ramd_state_directory`.
    #[cfg_attr(test, schemars(skip))]
    pub state_disk: Option<Disk>,
    /// The file system of `raft_data_dir`.
    #[cfg_attr(test, schemars(skip))]
    pub raft_disk: Option<Disk>,
    pub has_full_tablespace: bool,
    #[cfg_attr(test, schemars(skip))]
    pub checks: Checks,
    pub activity: Activity,
    pub keeps_vote: bool,
    /// Whether it starts its server by itself when that is down.
    pub starts_server: bool,
    /// Whether its node runs with `postgresql_integration_enabled = false`.
    pub lacks_integration: bool,
    /// Whether it does not repair its server, for that reason or by `auto_rejoin_enabled`.
    pub rejoin_is_off: bool,
    /// Whether it has `auto_failover_enabled = false`.
    pub failover_is_off: bool,
    /// Whether its server is a primary without the extension in the database of ramd.
    pub lacks_extension: bool,
    /// Whether its node runs, although the files in `raft_data_dir` were deleted.
    pub has_lost_raft_files: bool,
    /// What is wrong with its files.
    pub mistakes: Vec<String>,
    /// The oldest file that its server has not archived as the primary, if it is no longer that.
    pub unarchived_wal: Option<String>,
    /// The timeline in the archive that an abandoned promotion has begun.
    pub abandoned_timeline: Option<u32>,
    /// The hosts with whose ramds its TLS handshake fails, each with the reason.
    #[serde(skip)]
    pub tls_refusals: BTreeMap<String, String>,
}

/// pgraft's status page. Only `known`, `reason` and `boottime_ns` are set if it cannot be read.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Pgraft {
    pub known: bool,
    pub reason: String,
    /// The kind of `reason`.
    #[cfg_attr(test, schemars(skip))]
    pub trouble: Option<Trouble>,
    #[serde(serialize_with = "by_name::or_empty", deserialize_with = "by_name::deserialize")]
    #[cfg_attr(test, schemars(with = "by_name::Name<NodeState, false>"))]
    pub state: Option<NodeState>,
    #[serde(serialize_with = "by_name::or_empty", deserialize_with = "by_name::deserialize")]
    #[cfg_attr(test, schemars(with = "by_name::Name<RaftRole, false>"))]
    pub role: Option<RaftRole>,
    pub term: u64,
    pub leader_id: u32,
    pub primary_id: u32,
    pub has_quorum: bool,
    /// `open`, `paused`, `closed`, or `off`.
    pub fence: String,
    /// The rest of the time in which commits are allowed.
    pub window_left_ms: u64,
    /// The rest of this node's lease as Raft leader.
    pub lease_left_ms: u64,
    pub last_error: String,
    /// Why the cluster has no primary, and what helps.
    #[cfg_attr(test, schemars(skip))]
    pub no_primary: Option<(String, Help)>,
    /// The stopped node for whose WAL the cluster waits.
    pub awaited_id: Option<u32>,
    /// The parts of `last_error` that are about consensus on this node.
    pub node_problems: Vec<String>,
    /// Those about the server.
    pub server_problems: Vec<String>,
    /// What makes the server a poor primary.
    #[serde(with = "by_name")]
    #[cfg_attr(test, schemars(with = "by_name::Name<Impairment>"))]
    pub impairment: Option<Impairment>,
    pub lacks_confirmed_wal: bool,
    /// The cluster version that this node has applied, and the latest one that it supports, such as
    /// 1.3.
    pub cluster_version: Option<String>,
    pub supported_version: Option<String>,
    /// The time of this data on `CLOCK_BOOTTIME`.
    pub boottime_ns: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Postgres {
    pub state: ServerState,
    pub reason: String,
    /// The kind of `reason`.
    pub failure: Option<LoginFailure>,
    pub since_unix_ms: u64,
    pub probe_us: u64,
    /// The age of the latest probe.
    pub age_ms: Option<u64>,
    pub role: Role,
    pub accepts_writes: bool,
    pub version: Option<u32>,
    pub timeline: Option<u32>,
    pub lsn: Option<u64>,
    pub received_lsn: Option<u64>,
    pub lag: Option<u64>,
    /// Whether this standby receives WAL from the primary.
    pub streaming: bool,
    pub pending_restart: Option<bool>,
    /// The databases and roles for which `synchronous_commit` is `off` or `local`.
    pub waivers: Vec<String>,
    /// Whether the postmaster shuts down.
    pub is_stopping: bool,
    /// The members that stream from this server.
    pub standbys: Vec<u32>,
    /// The file that it fails to archive.
    pub archiver_failure: Option<String>,
    /// Whether this standby has received nothing for seconds, although the primary has more WAL.
    pub misses_wal: bool,
    /// Whether the replay of this standby has neither moved nor waited for a delay for seconds.
    pub is_idle: bool,
    /// Whether it is a standby with a setting such as `recovery_target_time`.
    pub has_recovery_target: bool,
    /// Whether a query holds up its replay for long, or keeps it from connecting to its source.
    pub awaits_query: bool,
    /// Whether this standby has long lacked a segment that an archive could have.
    pub misses_segment: bool,
    /// The administrator's own `synchronous_standby_names`.
    pub named_standbys: Option<NamedStandbys>,
    /// Whether `synchronous_commit` is `remote_apply`.
    pub awaits_replay: bool,
    /// Whether the configuration turns `default_transaction_read_only` on.
    pub is_read_only: bool,
}

/// What ramd is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Activity {
    /// `watch`, `wait`, `start`, `stop`, `restart`, `rewind`, `clone`, `join`, `upgrade`.
    pub name: String,
    pub reason: String,
    pub since_unix_ms: u64,
    /// How far a copy or a rewind is; empty if unknown.
    pub progress: String,
    /// The error of the last action; empty if it succeeded.
    pub last_error: String,
    /// Its kind.
    #[cfg_attr(test, schemars(skip))]
    pub trouble: Option<Trouble>,
}

impl Activity {
    /// How the server is being repaired, if it is.
    pub fn repair(&self) -> Option<String> {
        let how = match self.name.as_str() {
            "rewind" => "being rewound",
            "clone" => "being copied",
            _ => return None,
        };
        Some(if self.progress.is_empty() {
            how.to_owned()
        } else {
            format!("{how} ({})", self.progress)
        })
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    pub total_bytes: u64,
    /// Space that the server's user can use; 0 if it can create no more files.
    pub free_bytes: u64,
}

impl Disk {
    /// Less than 1 MB counts as full, because writes fail before the last block is used.
    pub fn is_full(self) -> bool {
        self.total_bytes > 0 && self.free_bytes < 1 << 20
    }
}

/// What helps against the loss of the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Help {
    /// Promote a standby.
    Promote,
    /// Start the primary if that is possible, because a standby may lack commits.
    Start,
    #[serde(other)]
    None,
}
