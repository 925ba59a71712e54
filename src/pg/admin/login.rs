//! Logins to this server, by the library with which PostgreSQL's WAL receiver connects.

use std::ffi::{CString, c_int};
use std::ptr;
use std::time::Duration;

use pgrx::pg_sys;
use pgrx::pg_sys::submodules::ffi::pg_guard_ffi_boundary;

use crate::conninfo::Conninfo;
use crate::pg::facts;
use crate::server::reconciler::WRONG_PASSWORD;
use crate::text::one_line;

/// The limit for all attempts of one login.
pub(super) const MS_MAX: c_int = 2500;
/// The pause before the second attempt. The first may have found all connection slots in use.
const PAUSE: Duration = Duration::from_millis(100);
const ERROR_BYTES_MAX: usize = 400;

/// The error of a login.
pub(super) fn failure(name: &str, why: &str) -> String {
    let why = if why.contains("statement timeout") { "the server has not answered" } else { why };
    // After a wrong password, libpq tries again without TLS, which may fail for another reason.
    let why = why.lines().find(|line| line.contains(WRONG_PASSWORD)).unwrap_or(why);
    // libpq begins with the address.
    let why = why.rsplit_once("FATAL:").map_or(why, |(_, of_server)| of_server.trim());
    one_line(&format!("{name} has failed: {why}"), ERROR_BYTES_MAX)
}

/// Logs in with one of the connection strings, of which there is one a line.
pub(super) fn attempt(conninfos: &str) -> Result<(), String> {
    let mut first_error = None;
    for pause in [Duration::ZERO, PAUSE] {
        std::thread::sleep(pause);
        for conninfo in conninfos.lines() {
            match connect(conninfo) {
                Ok(()) => return Ok(()),
                Err(why) => first_error = first_error.or(Some(why)),
            }
        }
    }
    Err(first_error.unwrap_or_else(|| "the server does not listen".to_owned()))
}

/// For an ordinary connection, the library also runs a query.
fn connect(conninfo: &str) -> Result<(), String> {
    let is_standby = Conninfo::parse(conninfo).is_ok_and(|info| info.get("replication").is_some());
    let conninfo = CString::new(conninfo).map_err(|error| error.to_string())?;
    let mut error = ptr::null_mut();
    // SAFETY: the library sets the table when it is loaded. The boundary turns an ERROR into a
    // panic, and the error is a string if there is no connection.
    unsafe {
        pg_sys::load_file(c"libpqwalreceiver".as_ptr(), false);
        let functions = *pg_sys::WalReceiverFunctions;
        let (Some(open), Some(close)) = (functions.walrcv_connect, functions.walrcv_disconnect)
        else {
            unreachable!("the library has all functions")
        };
        let (text, name, place) = (conninfo.as_ptr(), c"pgraft".as_ptr(), &raw mut error);
        let connection =
            pg_guard_ffi_boundary(|| open(text, is_standby, false, false, name, place));
        if connection.is_null() {
            return Err(facts::setting(error));
        }
        pg_guard_ffi_boundary(|| close(connection));
    }
    Ok(())
}
