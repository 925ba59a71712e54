//! What an error of ramd or of a server means for the client of the API.

use pgraft::repair::Cause;

use super::error::{Error, SqlError};
use crate::model::answer::{ApiError, OUTCOME_UNKNOWN};

/// The SQLSTATE of a server that is starting or stopping.
pub const CANNOT_CONNECT_NOW: &str = "57P03";
pub const UNKNOWN_HINT: &str =
    "The change may or may not take effect. Check which node is the primary.";
const FORBIDDEN_HINT: &str =
    "Run conf/role.sql on the primary. If there is none, call the function as a superuser.";

impl From<Error> for ApiError {
    fn from(error: Error) -> ApiError {
        let (status, reason) = match (&error, error.cause()) {
            (Error::TooManyCommands, _) => (409, "busy"),
            (Error::CommandTimeout, _) => (504, OUTCOME_UNKNOWN),
            (_, Cause::ServerDown) => (503, "no_server"),
            (_, Cause::Exiting) => (503, "exiting"),
            (_, Cause::Busy) => (503, "busy"),
            (_, Cause::Holds) => (409, "already_done"),
            _ => (409, "failed"),
        };
        ApiError::new(status, reason, error.to_string()).hint(&error.hint())
    }
}

/// Converts an error of a call of pgraft. If the call was interrupted, the outcome is unknown,
/// because the leader may have committed the change.
pub fn api_error(error: &SqlError) -> ApiError {
    match error {
        SqlError::Server { sqlstate, message, hint } => {
            let (status, reason) = match sqlstate.as_str() {
                // statement_completion_unknown, which pgraft itself reports.
                "40003" => (504, OUTCOME_UNKNOWN),
                // The statement was cancelled, or its backend ended: query_canceled,
                // admin_shutdown, crash_shutdown, transaction_timeout, database_dropped, or a
                // conflict with recovery.
                "57014" | "57P01" | "57P02" | "25P04" | "57P04" | "40001" => {
                    let hint = if hint.is_empty() { UNKNOWN_HINT } else { hint };
                    return ApiError::new(504, OUTCOME_UNKNOWN, message.clone()).hint(hint);
                }
                // invalid_parameter_value, null_value_not_allowed, undefined_object
                "22023" | "22004" | "42704" => (412, "refused"),
                CANNOT_CONNECT_NOW => (409, "unavailable"),
                // insufficient_privilege, undefined_function
                "42501" if hint.is_empty() => {
                    return ApiError::new(500, "not_set_up", message.clone()).hint(FORBIDDEN_HINT);
                }
                "42501" | "42883" => (500, "not_set_up"),
                _ => (409, "refused"),
            };
            ApiError::new(status, reason, message.clone()).hint(hint)
        }
        SqlError::Timeout | SqlError::ConnectionLost(_) => {
            ApiError::new(504, OUTCOME_UNKNOWN, error.to_string()).hint(UNKNOWN_HINT)
        }
        SqlError::NoConnection(reason) => {
            ApiError::new(503, "no_server", format!("could not connect to the server: {reason}"))
                .hint("Send the request to the ramd of another node.")
        }
        SqlError::Local(reason) => ApiError::new(500, "not_set_up", reason.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_statements_have_an_unknown_outcome() {
        let server = |sqlstate: &str| SqlError::Server {
            sqlstate: sqlstate.to_owned(),
            message: "a message".to_owned(),
            hint: String::new(),
        };
        let lost = SqlError::ConnectionLost("connection closed".to_owned());
        let unknown = ["40001", "40003", "57014", "57P01", "57P02", "57P04", "25P04"].map(server);
        for error in unknown.into_iter().chain([lost, SqlError::Timeout]) {
            let converted = api_error(&error);
            assert_eq!((converted.status, converted.reason), (504, OUTCOME_UNKNOWN), "{error:?}");
        }
        for (error, status, reason) in [
            (server("22023"), 412, "refused"),
            (server("55000"), 409, "refused"),
            (server("57P03"), 409, "unavailable"),
            (server("42501"), 500, "not_set_up"),
            (SqlError::NoConnection("refused".to_owned()), 503, "no_server"),
            (SqlError::Local("no passfile".to_owned()), 500, "not_set_up"),
        ] {
            let converted = api_error(&error);
            assert_eq!((converted.status, converted.reason), (status, reason), "{error:?}");
        }
    }
}
