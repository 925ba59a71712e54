//! The changes that users request.

use std::time::Duration;

use pgraft::cluster::{Address, SettingChanges};
use pgraft::repair::site::SiteChange;
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::Number;

use super::member::RoleValues;

/// A requested change. Nodes are given by id or name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Switchover {
        /// The request is valid only if this node is the primary.
        leader: Option<String>,
        candidate: Option<String>,
        /// When it shall take place; `None`: now.
        at_unix_ms: Option<u64>,
    },
    Failover {
        candidate: Option<String>,
    },
    Pause {
        /// How long it lasts; `None`: until a user resumes automatic failover.
        duration: Option<Duration>,
    },
    Resume,
    /// Cancels a switchover that was planned for later.
    Cancel,
    AddNode {
        id: u32,
        raft_address: Address,
    },
    RemoveNode {
        node: String,
        /// Also if this may lose data or the majority.
        force: bool,
    },
    SetRoles {
        node: String,
        roles: RoleValues,
    },
    SetSettings {
        /// The node whose exceptions change; `None`: the values for all nodes.
        node: Option<String>,
        changes: SettingChanges,
    },
    Site(SiteChange),
    /// A command for the local server.
    Server {
        command: Command,
        node: String,
    },
    Reload,
}

impl Change {
    pub fn name(&self) -> &'static str {
        match self {
            Change::Switchover { .. } => "switchover",
            Change::Failover { .. } => "failover",
            Change::Pause { .. } => "pause",
            Change::Resume => "resume",
            Change::Cancel => "cancel",
            Change::AddNode { .. } => "add_node",
            Change::RemoveNode { .. } => "remove_node",
            Change::SetRoles { .. } => "set_roles",
            Change::SetSettings { .. } => "set_settings",
            Change::Site(SiteChange::Promote { .. }) => "promote_site",
            Change::Site(SiteChange::Demote { .. }) => "demote_site",
            Change::Site(SiteChange::Detach) => "detach_site",
            Change::Server { command, .. } => command.name(),
            Change::Reload => Command::Reload.name(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Works also while the cluster is paused.
    Start,
    /// The server stays down until a user starts it.
    Stop,
    Restart,
    /// Makes the server reload its configuration.
    Reload,
    /// Replaces the data of a standby by a new copy of the primary.
    Reinit,
}

impl Command {
    pub fn name(self) -> &'static str {
        match self {
            Command::Start => "start",
            Command::Stop => "stop",
            Command::Restart => "restart",
            Command::Reload => "reload",
            Command::Reinit => "reinit",
        }
    }
}

/// A number that is not negative.
pub struct Whole(pub u64);

impl<'de> Deserialize<'de> for Whole {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Whole, D::Error> {
        // Above 2^53, not every number has a floating-point value.
        let number = whole(&Number::deserialize(deserializer)?, 1 << 53);
        number.map(Whole).ok_or_else(|| D::Error::custom("expected a whole number"))
    }
}

/// Reads a field with a whole number or null.
pub fn optional_whole<'de, D: Deserializer<'de>, T: TryFrom<u64>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    let number = Option::deserialize(from)?.map(|Whole(number)| T::try_from(number));
    number.transpose().map_err(|_| D::Error::custom("the number is too large"))
}

/// JSON does not distinguish 2 and 2.0.
pub fn whole(number: &Number, max: u64) -> Option<u64> {
    let number = number.as_f64().filter(|number| number.fract() == 0.0)?;
    (0.0..=max as f64).contains(&number).then_some(number as u64)
}
