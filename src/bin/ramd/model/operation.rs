//! A requested change with its progress.

use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Running,
    Done,
    /// Nothing was changed; or a command for the server failed, as the message says.
    Refused,
    /// The change may or may not take effect.
    Unknown,
}

#[derive(Clone, Debug, Serialize)]
pub struct Step {
    /// Since the start of the operation.
    pub after_ms: u64,
    pub text: String,
}

#[derive(Clone, Debug, Serialize)]
pub struct Operation {
    pub id: u64,
    /// `switchover`, `failover`, `pause`, `resume`, `start`, `stop`, `restart`, or `reload`.
    pub name: &'static str,
    pub requester: String,
    pub started_unix_ms: u64,
    pub state: State,
    pub steps: Vec<Step>,
    /// The size of the copy that is being made; empty if unknown.
    pub progress: String,
    /// The outcome; empty while the operation is running.
    pub message: String,
    pub hint: String,
    /// The HTTP status of the outcome; 0 while the operation is running.
    pub code: u16,
}
