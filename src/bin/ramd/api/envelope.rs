//! The format of answers below `/api/v1`: status, code, message, data, timestamp.

use pgraft::http::Response;
use serde::Serialize;

use crate::base::clock::{iso8601, unix_ms};
use crate::model::answer::{ApiError, Envelope, Refusal};

pub fn json(status: u16, body: impl Serialize) -> Response {
    Response::new(status, "application/json", serde_json::json!(body).to_string() + "\n")
}

pub fn answer(code: u16, message: &str, data: impl Serialize) -> Response {
    let status = if code < 400 { "success" } else { "error" }.to_owned();
    let (message, timestamp) = (message.to_owned(), iso8601(unix_ms()));
    json(code, Envelope { status, code, message, data, timestamp })
}

impl ApiError {
    pub fn response(&self) -> Response {
        let hint = Some(self.hint.clone()).filter(|hint| !hint.is_empty());
        answer(
            self.status,
            &self.message,
            Refusal { reason: self.reason.to_owned(), hint, operation: self.operation.clone() },
        )
    }
}
