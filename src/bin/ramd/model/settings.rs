//! The settings of the cluster, and those in force on a node.

use std::collections::BTreeMap;

use pgraft::cluster::SettingValues;
use pgraft::cluster::settings::{SHARED_KEYS, is_auth_file};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::problem::{Finding, found};

/// Ends the note about a standby that runs with a higher limit than its files have.
pub const KEEPS_LIMIT: &str = "keeps the higher value of the primary";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSettings {
    pub cluster: Vec<Setting>,
    /// The log entry with the last change that this node knows.
    pub changed_at: u64,
    pub pending_restart: Vec<String>,
    /// A sentence for each value of the cluster that this server cannot have.
    pub notes: Vec<String>,
    /// Whether ramd could not log in, so that only `cluster` is known of PostgreSQL.
    pub lacks_server: bool,
    /// The settings on the command line of the server.
    #[serde(skip_serializing)]
    pub overridden: Vec<String>,
    /// When `postgresql.auto.conf` was written, and when the server read its files.
    pub written_unix_ms: u64,
    pub loaded_unix_ms: u64,
    /// The values in force, for PostgreSQL without its defaults.
    pub postgresql: SettingValues,
    pub pgraft: SettingValues,
    pub ramd: Value,
}

/// A row of `pgraft_get_config()`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Setting {
    pub name: String,
    pub value: Option<String>,
    pub node_id: Option<u32>,
    pub state: Option<Progress>,
    pub local_value: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Progress {
    Written,
    Altered,
    Unwritten,
}

impl Setting {
    /// How the node differs from the cluster, and what ends that.
    pub fn difference(&self) -> Option<Finding> {
        let name = &self.name;
        Some(match (self.state?, &self.local_value) {
            (Progress::Written, Some(local)) if SHARED_KEYS.contains(&name.as_str()) => {
                found::OverriddenKey(name, local)
            }
            // It is usual to override `postgresql.conf`.
            (Progress::Written, _) => return None,
            (Progress::Altered, None) if is_auth_file(name) => found::EditedRules(name),
            (Progress::Altered, Some(local)) => found::Altered(name, local),
            _ => found::Unwritten(name),
        })
    }
}

/// The lines `name = value` of an object, below a heading.
pub fn lines(heading: &str, values: &Value) -> String {
    let plain = |value: &Value| match value {
        Value::String(text) => text.replace(char::is_control, " "),
        Value::Null => String::new(),
        other => other.to_string(),
    };
    let line = |(name, value): (&String, &Value)| {
        let items = value.as_array().map(|items| items.iter().map(plain).collect::<Vec<_>>());
        format!("{name} = {}\n", items.map_or_else(|| plain(value), |items| items.join(", ")))
    };
    format!(
        "# {heading}\n{}",
        values.as_object().into_iter().flatten().map(line).collect::<String>()
    )
}

/// A setting that must not be lower on a standby than on its primary.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Limit {
    /// The value in the configuration files of this server.
    pub configured: u32,
    /// The value with which the primary runs.
    pub primary: u32,
}

/// All such settings by their names.
pub type Limits = BTreeMap<String, Limit>;
