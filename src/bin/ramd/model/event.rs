//! The events in the history of a ramd.

use serde::{Deserialize, Serialize};

/// The last words of the outcome of a repair, if no transaction was lost.
pub const NO_LOSS: &str = ", which has all transactions of this server";

/// The outcome of a successful action begins with this word.
pub const OK: &str = "ok";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// ramd did something.
    Action,
    /// ramd saw a change.
    #[serde(alias = "transition")]
    Change,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub unix_ms: u64,
    pub kind: Kind,
    /// Actions: `start`, `stop`, `restart`, `reload`, `demote`, `rewind`, `clone`, `save_wal`,
    /// `rejoin`, `join`, and the changes requested through the API. Changes: `primary`, `leader`,
    /// `postgres`, `role`, `failover`, `writes`, `silent`, `answers`.
    pub name: String,
    /// The reason of an action; the old and the new value of a change.
    pub detail: String,
    /// `ok` with details, or the error message. Empty for changes.
    pub outcome: String,
    pub duration_ms: u64,
    /// How many times in a row the action failed in this way. `unix_ms` is the last time.
    pub count: u64,
}

impl Event {
    /// Whether an action has succeeded.
    pub fn has_succeeded(&self) -> bool {
        self.outcome.starts_with(OK)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Mood {
    Good,
    Bad,
    Neutral,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Moment {
    pub unix_ms: u64,
    pub time: String,
    pub mood: Mood,
    pub text: String,
}
