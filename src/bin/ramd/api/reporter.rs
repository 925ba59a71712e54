//! What a ramd tells the others about its own node.

use pgraft::cluster::{NoPrimary, Remedy, Version};
use pgraft::shmem::{FenceMode, NodeState, RaftRole};
use serde::{Deserialize, Serialize};

use super::member::Role;
use super::status::Status;
use super::verdict::Help;
use crate::by_name;
use crate::daemon::Activity;
use crate::observe::page::Page;
use crate::observe::snapshot::{Disk, ServerState};

/// What a ramd knows about its own node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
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
    pub postgres: Postgres,
    pub disk: Option<Disk>,
    pub activity: Activity,
    pub keeps_vote: bool,
    /// What is wrong with its files.
    pub mistakes: Vec<String>,
}

/// pgraft's status page. Only `known`, `reason` and `boottime_ns` are set if it cannot be read.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pgraft {
    pub known: bool,
    pub reason: String,
    #[serde(serialize_with = "by_name::or_empty", deserialize_with = "by_name::deserialize")]
    pub state: Option<NodeState>,
    #[serde(serialize_with = "by_name::or_empty", deserialize_with = "by_name::deserialize")]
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
    pub no_primary: Option<(String, Help)>,
    /// The stopped node for whose WAL the cluster waits.
    pub awaited_id: Option<u32>,
    /// The parts of `last_error` that are about the server.
    pub server_problems: Vec<String>,
    /// What makes the server a poor primary.
    pub impairment: Option<String>,
    /// The cluster version that this node has applied, and the latest one that it supports, such as
    /// 1.1. Not known of pgraft 1.0.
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
}

impl Reporter {
    pub fn new(status: &Status) -> Reporter {
        let snapshot = &status.snapshot;
        Reporter {
            node_id: snapshot.node_id,
            name: snapshot.node_name.clone(),
            unix_ms: status.unix_ms,
            age_ms: status.now_ns.saturating_sub(snapshot.taken_ns) / 1_000_000,
            outdated: status.check_fresh().err().map(|reason| reason.to_string()),
            pgraft: Pgraft::new(status),
            postgres: Postgres::new(status),
            disk: snapshot.disk,
            activity: status.activity.clone(),
            keeps_vote: status.keeps_vote,
            mistakes: snapshot.mistakes.clone(),
        }
    }
}

impl Pgraft {
    pub fn new(status: &Status) -> Pgraft {
        let boottime_ns = status.now_ns;
        let page = match &status.page {
            Ok(page) => page,
            Err(error) => {
                let no_primary = status.stand_in.as_ref().and_then(no_primary);
                return Pgraft {
                    reason: error.to_string(),
                    boottime_ns,
                    no_primary,
                    ..Pgraft::default()
                };
            }
        };
        Pgraft {
            known: true,
            reason: String::new(),
            state: Some(page.state),
            role: page.role,
            term: page.term,
            leader_id: page.leader,
            primary_id: page.primary_id,
            has_quorum: page.has_quorum,
            fence: match page.fence.mode {
                FenceMode::Off => "off",
                FenceMode::Closed => "closed",
                FenceMode::Paused | FenceMode::Yielded => "paused",
                FenceMode::Open => "open",
            }
            .to_owned(),
            window_left_ms: status.window_left_ms(),
            lease_left_ms: status.lease_left_ms(),
            last_error: page.last_error.clone(),
            no_primary: no_primary(page),
            awaited_id: match page.problems.no_primary {
                Some(NoPrimary::BehindStopped { stopped, .. }) => Some(stopped.get()),
                _ => None,
            },
            server_problems: page.problems.of_server.clone(),
            impairment: page.impairment.map(|impairment| impairment.name().to_owned()),
            cluster_version: page.cluster_version.map(|version| version.to_string()),
            supported_version: page.supported_version.map(|version| version.to_string()),
            boottime_ns,
        }
    }
}

impl Postgres {
    fn new(status: &Status) -> Postgres {
        let server = &status.snapshot.server;
        let info = status.current_server();
        Postgres {
            state: status.server_state(),
            reason: server.reason.clone(),
            since_unix_ms: server.since_unix_ms,
            probe_us: server.probe_us,
            age_ms: info.map(|_| status.now_ns.saturating_sub(server.probed_ns) / 1_000_000),
            role: status.role(),
            accepts_writes: status.check_writable().is_ok(),
            version: info.map(|info| info.version),
            timeline: info.map(|info| info.timeline),
            lsn: info.map(|info| info.lsn),
            received_lsn: info.map(|info| info.received_lsn),
            lag: status.lag_bytes().ok(),
            streaming: info.is_some_and(|info| info.in_recovery && info.streaming),
            pending_restart: info.map(|info| info.pending_restart),
            waivers: info.map(|info| info.waivers.clone()).unwrap_or_default(),
        }
    }
}

fn no_primary(page: &Page) -> Option<(String, Help)> {
    // An older library runs until the server is restarted after an upgrade.
    if page.supported_version < Some(Version::V1_2) && !page.last_error.is_empty() {
        return Some((page.last_error.clone(), Help::Promote));
    }
    let why = page.problems.no_primary.as_ref()?;
    let help = match why.remedy() {
        Remedy::Wait | Remedy::Decide => Help::None,
        Remedy::Promote => Help::Promote,
        Remedy::StartOrAcceptLoss => Help::Start,
    };
    Some((why.to_string(), help))
}
