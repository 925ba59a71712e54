//! What a node finds when it tries what a client and a standby would do.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::problem::Finding;

/// Makes a node repeat its checks at once.
pub const PATH: &str = "/api/v1/logins";
/// How long ramd uses its answer to [`PATH`] again. That route needs no token, so this limits the
/// number of logins that its clients can cause.
pub const INTERVAL: Duration = Duration::from_secs(1);

/// Why a login has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoginFailure {
    /// The server has just been started.
    NotTried,
    /// No server listens at the address.
    Closed,
    /// The network does not deliver the packets.
    CutOff,
    /// The server has not answered in time.
    Timeout,
    /// The server is starting or stopping.
    Starting,
    /// A limit on connections is reached.
    Busy,
    /// No rule in `pg_hba.conf` allows it, or the role may not log in.
    NoRule,
    /// The password is wrong or missing, or the two sides do not agree on TLS.
    Password,
    /// The role lacks a privilege.
    Forbidden,
    /// The session has waited for a lock.
    Locked,
    /// The server lacks a resource or a file, so the login of any client would fail.
    Broken,
    /// Something is wrong on the side of ramd.
    Local,
    #[serde(other)]
    Other,
}

impl LoginFailure {
    /// Whether the server works, but not for this role, password or address.
    pub fn is_refusal(self) -> bool {
        matches!(self, LoginFailure::NoRule | LoginFailure::Password)
    }

    /// Whether it says nothing about the next attempt.
    pub fn is_transient(self) -> bool {
        use LoginFailure::{Busy, NotTried, Starting, Timeout};
        matches!(self, NotTried | Timeout | Starting | Busy)
    }

    pub fn advice(self) -> &'static str {
        match self {
            LoginFailure::Password => {
                "Correct the password in the passfile of this node, or that of the role, which may \
                 have expired. Run SET synchronous_commit = local before ALTER ROLE."
            }
            LoginFailure::Busy => {
                "End some sessions on that server, or raise its limit on connections."
            }
            LoginFailure::Starting => {
                "That server is starting or stopping. If this persists, see its log."
            }
            LoginFailure::Forbidden => {
                "Run conf/role.sql on the primary. For another role, see docs/ramd.md#privileges."
            }
            LoginFailure::CutOff => "Check the network and the firewalls.",
            LoginFailure::Closed => {
                "Start that server, or check its listen_addresses and its firewall."
            }
            LoginFailure::NoRule => "Allow the connection in its pg_hba.conf, and reload it.",
            _ => "See the logs of PostgreSQL and ramd.",
        }
    }
}

/// The failure of a login at another server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub failure: LoginFailure,
    pub message: String,
}

/// The latest logins of a node at the server of another one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attempt {
    pub node_id: u32,
    pub age_ms: u64,
    pub as_standby: Option<Refusal>,
    pub as_ramd: Option<Refusal>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Checks {
    /// A server that does not run, or that has not been tried since its start, is missing.
    pub attempts: Vec<Attempt>,
    /// What is wrong with the address and the databases of this node's server.
    pub findings: Vec<Finding>,
}

/// What a node finds on request, also by checks that are too costly to repeat all the time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Readiness {
    pub node_id: u32,
    /// The time since these checks began.
    pub age_ms: Option<u64>,
    #[serde(flatten)]
    #[cfg_attr(test, schemars(skip))]
    pub checks: Checks,
    /// The nodes that this one could not follow.
    pub refused_by: Vec<u32>,
    /// Whether its server would read other rules or settings at a promotion.
    pub has_unloaded_files: bool,
    /// Whether the next two are unknown, because their check has not ended in time.
    pub is_incomplete: bool,
    /// Whether its server would not start again.
    pub cannot_start: bool,
    /// Whether a file in its data directory would make `pg_basebackup` fail.
    pub cannot_be_copied: bool,
    /// The names of the settings of applications and extensions in its files.
    pub custom_settings: BTreeSet<String>,
    /// The witnesses with which this node has no contact.
    pub missed_witnesses: BTreeSet<u32>,
}

impl Checks {
    pub fn attempt_at(&self, node: u32) -> Option<&Attempt> {
        self.attempts.iter().find(|attempt| attempt.node_id == node)
    }
}
