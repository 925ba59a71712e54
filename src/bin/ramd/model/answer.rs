//! The answers below `/api/v1`.

use std::collections::BTreeMap;

use pgraft::cluster::SettingValues;
use pgraft::repair::rolling::Restart;
use serde::{Deserialize, Serialize};

use super::event::{Event, Moment};
use super::operation::Operation;
use super::problem::Finding;
use super::settings::Limits;

/// What all answers have in common.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Envelope<T> {
    /// `success` or `error`.
    pub status: String,
    pub code: u16,
    pub message: String,
    pub data: T,
    pub timestamp: String,
}

/// The data of an error. `reason` is for programs.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Refusal {
    pub reason: String,
    pub hint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operation: Option<String>,
}

/// What a change would do.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct DryRun {
    pub dry_run: bool,
    pub would: String,
    /// The warnings and notes at the end of `would`.
    pub warnings: Vec<Finding>,
    /// The parameter `plan` of a request that must do this or nothing.
    pub plan: String,
    /// What the change would destroy. Unless this is empty, its request needs `force=true`.
    pub destroys: Vec<String>,
    /// The next primary, if it is known.
    pub candidate: Option<u32>,
    /// For a restart.
    pub limits: Option<Limits>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct OneOperation {
    pub operation: Option<Operation>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct LastUpgrade {
    pub upgrade: Option<pgraft::repair::upgrade::Upgrade>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct LastRestart {
    pub restart: Option<Restart>,
}

/// The history of one ramd, oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Events {
    pub events: Vec<TimedEvent>,
}

#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Event"))]
pub struct TimedEvent {
    pub time: String,
    #[serde(flatten)]
    pub event: Event,
}

/// The history of the cluster, oldest first.
#[derive(Debug, Serialize, Deserialize)]
pub struct Moments {
    pub history: Vec<Moment>,
}

/// pgraft's log, oldest first.
#[derive(Debug, Serialize, Deserialize)]
pub struct Log {
    pub lines: Vec<LogLine>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct LogLine {
    pub unix_ms: u64,
    pub level: String,
    pub message: String,
}

/// What the doctor of a node has found, and what `pgraftctl` compares with the other nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Examination {
    pub findings: Vec<Finding>,
    /// The versions of the programs that run, by their names.
    pub versions: BTreeMap<String, Option<String>>,
    pub limits: Option<Limits>,
    /// The setting that limits replication origins, with its value, if the server has any.
    pub origins_max: Option<(String, String)>,
    /// The rules in `pg_hba.conf` and `pg_ident.conf`, without comments and spacing.
    pub rules: BTreeMap<String, Option<Vec<String>>>,
    /// A checksum of the lists of revoked certificates, if the server has any.
    pub revocations: Option<u32>,
    pub pgraft: SettingValues,
    pub unix_ms: u64,
}

/// The error of a request. Nothing was changed, unless the message says otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// The HTTP status. 400: malformed. 409: not possible in the present state. 412: the request
    /// assumes something that is not so.
    pub status: u16,
    /// For programs.
    pub reason: &'static str,
    pub message: String,
    /// What the user can do; may be empty.
    pub hint: String,
    /// The name of the running operation that has caused the refusal.
    pub operation: Option<String>,
}

/// The `reason` if a change may or may not take effect.
pub const OUTCOME_UNKNOWN: &str = "outcome_unknown";

impl ApiError {
    pub fn new(status: u16, reason: &'static str, message: impl Into<String>) -> ApiError {
        ApiError { status, reason, message: message.into(), hint: String::new(), operation: None }
    }

    pub fn malformed(message: impl Into<String>) -> ApiError {
        ApiError::new(400, "bad_request", message)
    }

    pub fn hint(mut self, hint: &str) -> ApiError {
        hint.clone_into(&mut self.hint);
        self
    }
}
