//! The format of answers below `/api/v1`: status, code, message, data, timestamp.

use pgraft::http::Response;
use serde_json::{Value, json};

use crate::base::clock::{iso8601, unix_ms};
use crate::base::error::Error;
use crate::model::answer::{ApiError, OUTCOME_UNKNOWN};
use crate::model::former;

pub fn json(status: u16, body: &Value) -> Response {
    let mut body = body.clone();
    former::add_names(&mut body);
    Response::new(status, "application/json", body.to_string() + "\n")
}

pub fn success(status: u16, message: &str, data: Value) -> Response {
    envelope("success", status, message, data)
}

pub fn error(status: u16, message: &str, data: Value) -> Response {
    envelope("error", status, message, data)
}

fn envelope(status: &str, code: u16, message: &str, data: Value) -> Response {
    let body = json!({
        "status": status,
        "code": code,
        "message": message,
        "data": data,
        "timestamp": iso8601(unix_ms()),
    });
    json(code, &body)
}

impl From<Error> for ApiError {
    fn from(error: Error) -> ApiError {
        let (status, reason) = match &error {
            Error::ServerDown | Error::NotListening => (503, "no_server"),
            Error::Exiting => (503, "exiting"),
            Error::System { .. } => (503, "busy"),
            Error::TooManyCommands => (409, "busy"),
            Error::CommandTimeout => (504, OUTCOME_UNKNOWN),
            _ => (409, "failed"),
        };
        ApiError::new(status, reason, error.to_string()).hint(&error.hint())
    }
}

impl ApiError {
    pub fn response(&self) -> Response {
        let hint = (!self.hint.is_empty()).then_some(self.hint.as_str());
        error(self.status, &self.message, json!({ "reason": self.reason, "hint": hint }))
    }
}
