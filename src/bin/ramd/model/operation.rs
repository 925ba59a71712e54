//! A requested change with its progress.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "OperationState"))]
#[serde(rename_all = "lowercase")]
pub enum State {
    Running,
    Done,
    /// Nothing was changed; or a command for the server failed, as the message says.
    Refused,
    /// The change may or may not take effect.
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Step {
    /// Since the start of the operation.
    pub after_ms: u64,
    pub text: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Operation {
    pub id: u64,
    /// The name of the change, such as `switchover`.
    pub name: String,
    pub requester: String,
    pub started_unix_ms: u64,
    pub state: State,
    pub steps: Vec<Step>,
    /// The size of the copy that is being made; empty if unknown.
    #[serde(default)]
    pub progress: String,
    /// The outcome; empty while the operation is running.
    pub message: String,
    pub hint: String,
    /// The HTTP status of the outcome; 0 while the operation is running.
    pub code: u16,
}
