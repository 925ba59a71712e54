//! The events in the history of a ramd.

use pgraft::repair::policy::ServerState;
use serde::{Deserialize, Serialize};

use super::by_name;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "EventKind"))]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// ramd did something.
    Action,
    /// ramd saw a change.
    #[serde(alias = "transition")]
    Change,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(inline))]
pub struct Event {
    pub unix_ms: u64,
    pub kind: Kind,
    /// Actions: `start`, `stop`, `restart`, `reload`, `demote`, `rewind`, `clone`, `save_wal`,
    /// `rejoin`, `join`, and the changes requested through the API. Changes: `primary`, `leader`,
    /// `postgres`, `role`, `failover`, `writes`, `silent`, `answers`, `impaired`, `guarantee`.
    pub name: String,
    /// The reason of an action; the old and the new value of a change.
    pub detail: String,
    /// `ok` with details, or the error message. Empty for changes.
    pub outcome: String,
    pub duration_ms: u64,
    /// How many times in a row the action failed in this way. `unix_ms` is the last time.
    pub count: u64,
    /// The event for programs.
    // Events that ramd 1.2 has stored get it from `Event::with_value`.
    #[serde(default)]
    pub value: Occurrence,
}

/// What an event says. A text in it is for people, and no program takes it apart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Occurrence {
    /// An action has succeeded. `loses_nothing`: the primary has all transactions of the server
    /// that was repaired.
    Done {
        result: String,
        loses_nothing: bool,
        /// The commits in WAL that was saved.
        #[serde(default)]
        transactions: u64,
    },
    /// ramd has saved the WAL of commits that were still waiting for a standby.
    Unacknowledged {
        result: String,
        #[serde(default)]
        transactions: u64,
    },
    Failed,
    Postgres {
        #[cfg_attr(test, schemars(with = "String"))]
        from: ServerState,
        #[cfg_attr(test, schemars(with = "String"))]
        to: ServerState,
        reason: String,
    },
    Role {
        was_standby: Option<bool>,
        is_standby: bool,
        timeline: u32,
    },
    Primary {
        from: Option<u32>,
        to: u32,
        /// The former primary had announced it, as in a switchover.
        #[serde(default)]
        was_announced: bool,
    },
    Leader {
        from: Option<u32>,
        to: u32,
        term: u64,
    },
    /// A node does not answer the leader.
    Silent {
        node: u32,
    },
    Answers {
        node: u32,
    },
    Failover {
        paused: bool,
    },
    /// An outage has ended.
    Writes {
        text: String,
    },
    Settings {
        text: String,
    },
    Site {
        text: String,
    },
    /// The server runs, but has a problem such as a failed disk or a paused replay.
    Impaired {
        text: String,
    },
    /// The primary has begun or ceased to keep its commits on standbys.
    Guarantee {
        holds: bool,
    },
    #[default]
    #[serde(other)]
    Unknown,
}

impl Occurrence {
    /// `name` and `detail` of a change.
    pub fn describe(&self) -> (&'static str, String) {
        let node = |id: Option<u32>| id.map_or("unknown".to_owned(), |id| format!("node {id}"));
        let role = |is_standby| if is_standby { "standby" } else { "primary" };
        match *self {
            Occurrence::Postgres { from, to, ref reason } => {
                let ([from, to], colon) =
                    ([from, to].map(by_name::of), if reason.is_empty() { "" } else { ": " });
                ("postgres", format!("{from} -> {to}{colon}{reason}"))
            }
            Occurrence::Role { was_standby, is_standby, timeline } => {
                let (from, to) = (was_standby.map_or("unknown", role), role(is_standby));
                ("role", format!("{from} -> {to}, timeline {timeline}"))
            }
            Occurrence::Primary { from, to, .. } => {
                ("primary", format!("{} -> node {to}", node(from)))
            }
            Occurrence::Leader { from, to, term } => {
                ("leader", format!("{} -> node {to}, term {term}", node(from)))
            }
            Occurrence::Silent { node } => ("silent", format!("node {node}")),
            Occurrence::Answers { node } => ("answers", format!("node {node}")),
            Occurrence::Failover { paused } => {
                ("failover", if paused { "paused" } else { "resumed" }.into())
            }
            Occurrence::Writes { ref text } => ("writes", text.clone()),
            Occurrence::Settings { ref text } => ("settings", text.clone()),
            Occurrence::Site { ref text } => ("site", text.clone()),
            Occurrence::Impaired { ref text } => ("impaired", text.clone()),
            Occurrence::Guarantee { holds } => {
                ("guarantee", if holds { "resumed" } else { "suspended" }.into())
            }
            Occurrence::Done { .. }
            | Occurrence::Unacknowledged { .. }
            | Occurrence::Failed
            | Occurrence::Unknown => ("", String::new()),
        }
    }
}

impl Event {
    pub fn has_succeeded(&self) -> bool {
        matches!(self.value, Occurrence::Done { .. } | Occurrence::Unacknowledged { .. })
    }
}

/// What [`Occurrence::Unacknowledged`] means. The WAL does not show the exceptions.
pub const UNACKNOWLEDGED: &str = "no client saw them succeed, unless it had set synchronous_commit \
                                  to local or off, or a user forced the change of the primary";

/// The last words of the outcome of a repair, if no transaction was lost.
pub const NO_LOSS: &str = ", which has all transactions of this server";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Mood {
    Good,
    Bad,
    #[serde(other)]
    Neutral,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Moment {
    pub unix_ms: u64,
    pub time: String,
    pub mood: Mood,
    pub text: String,
    /// `move` for a change of the primary, otherwise the name of the event.
    #[serde(default)]
    pub kind: String,
    /// The node whose ramd has recorded it; `None` for an entry in the Raft log.
    #[serde(default)]
    pub node_id: Option<u32>,
    /// A `Move` or an `Occurrence`.
    #[serde(default)]
    pub value: serde_json::Value,
}
