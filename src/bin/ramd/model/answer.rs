//! The answers below `/api/v1`.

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
}

/// The `reason` if a change may or may not take effect.
pub const OUTCOME_UNKNOWN: &str = "outcome_unknown";

impl ApiError {
    pub fn new(status: u16, reason: &'static str, message: impl Into<String>) -> ApiError {
        ApiError { status, reason, message: message.into(), hint: String::new() }
    }

    pub fn hint(mut self, hint: &str) -> ApiError {
        hint.clone_into(&mut self.hint);
        self
    }
}
