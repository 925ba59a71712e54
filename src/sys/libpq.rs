//! PostgreSQL's client library. It is loaded at run time, so that ramd also runs where PostgreSQL
//! is not installed, and uses the libpq of its own server.
//!
//! Parameters and results are text. A [`Connection`] belongs to one thread.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::ptr::{NonNull, null_mut};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// The version of libpq's binary interface since PostgreSQL 8.2.
const FILE: &str = "libpq.so.5";

/// `struct PGconn`.
#[repr(C)]
struct PgConn([u8; 0]);
/// `struct PGresult`.
#[repr(C)]
struct PgResult([u8; 0]);

type NoticeReceiver = unsafe extern "C" fn(*mut c_void, *const PgResult);

// The enums and field codes of libpq-fe.h and postgres_ext.h.
const POLLING_FAILED: c_int = 0;
const POLLING_READING: c_int = 1;
const POLLING_OK: c_int = 3;
const CONNECTION_OK: c_int = 0;
const CONNECTION_STARTED: c_int = 2;
const CONNECTION_NEEDED: c_int = 8;
const COMMAND_OK: c_int = 1;
const TUPLES_OK: c_int = 2;
const ERRORS_VERBOSE: c_int = 2;
const SQLSTATE: c_int = b'C' as c_int;
const MESSAGE: c_int = b'M' as c_int;
const DETAIL: c_int = b'D' as c_int;
const FIELD_HINT: c_int = b'H' as c_int;

/// Declares `Libpq`, which has one field for each function.
macro_rules! functions {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        #[allow(non_snake_case)]
        struct Libpq {
            $($name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        impl Libpq {
            /// # Safety
            /// `library` is a handle of libpq.
            unsafe fn new(library: *mut c_void) -> Result<Libpq, String> {
                Ok(Libpq {
                    $($name: {
                        let name = concat!(stringify!($name), "\0");
                        // SAFETY: the handle is valid and the name ends in a zero byte.
                        let address = unsafe { libc::dlsym(library, name.as_ptr().cast()) };
                        if address.is_null() {
                            return Err(format!("function {} is missing", stringify!($name)));
                        }
                        // SAFETY: libpq declares the function so (libpq-fe.h); data and function
                        // pointers have one size on every system that has dlsym.
                        unsafe {
                            std::mem::transmute::<
                                *mut c_void,
                                unsafe extern "C" fn($($argument),*) $(-> $result)?,
                            >(address)
                        }
                    },)*
                })
            }
        }
    };
}

functions! {
    PQconnectStart(*const c_char) -> *mut PgConn;
    PQconnectPoll(*mut PgConn) -> c_int;
    PQstatus(*const PgConn) -> c_int;
    PQsocket(*const PgConn) -> c_int;
    PQerrorMessage(*const PgConn) -> *const c_char;
    PQsetErrorVerbosity(*mut PgConn, c_int) -> c_int;
    PQsetNoticeReceiver(*mut PgConn, NoticeReceiver, *mut c_void) -> *mut c_void;
    PQfinish(*mut PgConn);
    PQsendQuery(*mut PgConn, *const c_char) -> c_int;
    PQgetResult(*mut PgConn) -> *mut PgResult;
    PQresultStatus(*const PgResult) -> c_int;
    PQresultErrorMessage(*const PgResult) -> *const c_char;
    PQresultErrorField(*const PgResult, c_int) -> *const c_char;
    PQntuples(*const PgResult) -> c_int;
    PQnfields(*const PgResult) -> c_int;
    PQfname(*const PgResult, c_int) -> *const c_char;
    PQgetisnull(*const PgResult, c_int, c_int) -> c_int;
    PQgetvalue(*const PgResult, c_int, c_int) -> *const c_char;
    PQclear(*mut PgResult);
    PQencryptPasswordConn(*mut PgConn, *const c_char, *const c_char, *const c_char) -> *mut c_char;
    PQfreemem(*mut c_void);
}

/// Why libpq could not be loaded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoadError {
    path: PathBuf,
    reason: String,
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "could not load \"{}\": {}", self.path.display(), self.reason)
    }
}

impl std::error::Error for LoadError {}

static LIBPQ: OnceLock<Result<Libpq, LoadError>> = OnceLock::new();

/// Loads libpq: the server's, whose programs are in `bin_directory`; else the one installed with
/// this program; else the system's. Only the first call has an effect.
pub fn load(bin_directory: Option<&Path>) -> Result<(), LoadError> {
    libpq(bin_directory).map(drop)
}

fn libpq(bin_directory: Option<&Path>) -> Result<&'static Libpq, LoadError> {
    let libpq = LIBPQ.get_or_init(|| {
        let program = std::env::current_exe().ok();
        let folders = [bin_directory, program.as_deref().and_then(Path::parent)];
        let files = folders.into_iter().flatten().map(|folder| folder.join("../lib").join(FILE));
        let path = files.into_iter().find(|file| file.exists()).unwrap_or_else(|| FILE.into());
        open(&path).map_err(|reason| LoadError { path, reason })
    });
    libpq.as_ref().map_err(Clone::clone)
}

fn open(path: &Path) -> Result<Libpq, String> {
    let name = CString::new(path.as_os_str().as_bytes()).map_err(|error| error.to_string())?;
    // SAFETY: the name ends in a zero byte. Loading libpq runs its initializers, which have no
    // preconditions.
    let library = unsafe { libc::dlopen(name.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL) };
    if library.is_null() {
        // SAFETY: after a failure dlerror returns a text, which is valid until this thread's next
        // call.
        return Err(unsafe { text(libc::dlerror()) });
    }
    // SAFETY: the library of this name is libpq. It is never closed.
    unsafe { Libpq::new(library) }
}

/// A copy of a C string; empty if there is none.
///
/// # Safety
/// `start` is null, or a string that lives as long as the call.
unsafe fn text(start: *const c_char) -> String {
    match start.is_null() {
        true => String::new(),
        // SAFETY: as the caller promises.
        false => unsafe { CStr::from_ptr(start) }.to_string_lossy().into_owned(),
    }
}

/// Why a connection or a query failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueryError {
    /// Empty if the error does not come from the server.
    pub sqlstate: String,
    /// The message.
    pub message: String,
    /// The server's detail and hint, if any.
    pub hint: String,
}

impl QueryError {
    fn new(message: impl Into<String>) -> QueryError {
        QueryError { message: message.into(), ..QueryError::default() }
    }

    /// The error of a failed connection. libpq has no function that returns its SQLSTATE, but its
    /// verbose messages contain it: `... failed: FATAL:  57P03: the database system is starting
    /// up`, then lines for DETAIL, HINT and LOCATION. If several attempts failed, the first error
    /// that comes from a server is returned.
    fn from_connection_message(text: &str) -> QueryError {
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            let Some((sqlstate, message)) = server_error(line) else { continue };
            let more = lines.take_while(|line| server_error(line).is_none());
            let more = more.filter_map(|line| {
                line.strip_prefix("DETAIL:  ").or_else(|| line.strip_prefix("HINT:  "))
            });
            let hint = more.collect::<Vec<_>>().join(" ");
            return QueryError { sqlstate: sqlstate.to_owned(), message: message.to_owned(), hint };
        }
        QueryError::new(text.split_whitespace().collect::<Vec<_>>().join(" "))
    }
}

/// The SQLSTATE and the message in `FATAL:  57P03: message`, whatever the server's language.
fn server_error(line: &str) -> Option<(&str, &str)> {
    line.match_indices(":  ").find_map(|(at, colon)| {
        let (sqlstate, message) = line[at + colon.len()..].split_once(": ")?;
        let is_sqlstate = sqlstate.len() == 5
            && sqlstate.bytes().all(|b| b.is_ascii_uppercase() || b.is_ascii_digit());
        is_sqlstate.then_some((sqlstate, message))
    })
}

/// A connection to a server. Dropping it closes it.
pub struct Connection {
    libpq: &'static Libpq,
    conn: NonNull<PgConn>,
}

impl Connection {
    /// Connects. `timeout` limits the time until the server's host accepts the connection. If the
    /// server then does not respond, the call returns when TCP gives the connection up.
    pub fn open(conninfo: &str, timeout: Duration) -> Result<Connection, QueryError> {
        let libpq = libpq(None).map_err(|error| QueryError::new(error.to_string()))?;
        let conninfo =
            CString::new(conninfo).map_err(|error| QueryError::new(error.to_string()))?;
        // SAFETY: the string ends in a zero byte, and libpq copies it.
        let conn = unsafe { (libpq.PQconnectStart)(conninfo.as_ptr()) };
        let conn = NonNull::new(conn).ok_or_else(|| QueryError::new("out of memory"))?;
        let connection = Connection { libpq, conn };
        // SAFETY: the connection lives; the receiver ignores its arguments.
        unsafe {
            (libpq.PQsetErrorVerbosity)(conn.as_ptr(), ERRORS_VERBOSE);
            // The default receiver writes to standard error.
            (libpq.PQsetNoticeReceiver)(conn.as_ptr(), ignore, null_mut());
        }
        connection.complete(Instant::now(), timeout)?;
        Ok(connection)
    }

    fn complete(&self, started: Instant, timeout: Duration) -> Result<(), QueryError> {
        // SAFETY: the connection lives as long as `self`, on this thread.
        let status = || unsafe { (self.libpq.PQstatus)(self.conn.as_ptr()) };
        // libpq: wait for the socket to become writable before the first poll.
        let mut events = libc::POLLOUT;
        loop {
            let is_connecting = matches!(status(), CONNECTION_STARTED | CONNECTION_NEEDED);
            let left = is_connecting.then(|| timeout.saturating_sub(started.elapsed()));
            // SAFETY: see above.
            let socket = unsafe { (self.libpq.PQsocket)(self.conn.as_ptr()) };
            if socket >= 0 && !wait(socket, events, left) {
                return Err(QueryError::new("could not connect within the time limit"));
            }
            // SAFETY: see above.
            match unsafe { (self.libpq.PQconnectPoll)(self.conn.as_ptr()) } {
                POLLING_OK if status() == CONNECTION_OK => return Ok(()),
                POLLING_FAILED | POLLING_OK => {
                    return Err(QueryError::from_connection_message(&self.error()));
                }
                POLLING_READING => events = libc::POLLIN,
                _ => events = libc::POLLOUT,
            }
        }
    }

    fn error(&self) -> String {
        // SAFETY: the connection lives, and the text until its next use.
        unsafe { text((self.libpq.PQerrorMessage)(self.conn.as_ptr())) }
    }

    /// Executes one or more statements, and returns the rows of all of them.
    pub fn query(&mut self, sql: &str) -> Result<Vec<Vec<Option<String>>>, QueryError> {
        self.collect(sql, QueryResult::rows)
    }

    /// The same with the names of the columns. NULL is an empty text.
    pub fn records(&mut self, sql: &str) -> Result<Vec<BTreeMap<String, String>>, QueryError> {
        self.collect(sql, |result| {
            let record = |row: Vec<Option<String>>| {
                (0..)
                    .zip(row)
                    .map(|(at, value)| (result.name(at), value.unwrap_or_default()))
                    .collect()
            };
            Ok(result.rows()?.into_iter().map(record).collect())
        })
    }

    /// The SCRAM verifier of a password, for `ALTER ROLE`. Nothing is sent to the server.
    pub fn verifier(&mut self, password: &str) -> Result<String, QueryError> {
        let password = CString::new(password).map_err(|_| QueryError::new("invalid password"))?;
        // SCRAM does not use the name of the role.
        let (password, role, method) = (password.as_ptr(), c"".as_ptr(), c"scram-sha-256".as_ptr());
        // SAFETY: the connection and the strings live; the result is copied before it is freed.
        unsafe {
            let made =
                (self.libpq.PQencryptPasswordConn)(self.conn.as_ptr(), password, role, method);
            if made.is_null() {
                return Err(QueryError::new(self.error().trim()));
            }
            let verifier = text(made);
            (self.libpq.PQfreemem)(made.cast());
            Ok(verifier)
        }
    }

    /// Sends a statement, and does not wait for its result.
    pub fn send(&mut self, sql: &str) -> Result<(), QueryError> {
        let sql = CString::new(sql).map_err(|error| QueryError::new(error.to_string()))?;
        // SAFETY: the connection lives; the string ends in a zero byte, and libpq copies it.
        match unsafe { (self.libpq.PQsendQuery)(self.conn.as_ptr(), sql.as_ptr()) } {
            0 => Err(QueryError::new(self.error().trim())),
            _ => Ok(()),
        }
    }

    fn collect<T>(
        &mut self,
        sql: &str,
        read: impl Fn(&QueryResult) -> Result<Vec<T>, QueryError>,
    ) -> Result<Vec<T>, QueryError> {
        self.send(sql)?;
        let mut rows = Vec::new();
        while let Some(result) = self.next_result() {
            match read(&result) {
                Ok(mut more) => rows.append(&mut more),
                Err(error) => {
                    // The statement ends with the result after the error, which is null.
                    self.next_result();
                    return Err(error);
                }
            }
        }
        Ok(rows)
    }

    fn next_result(&mut self) -> Option<QueryResult> {
        // SAFETY: the connection lives. A result is ours until it is cleared, which `QueryResult`
        // does.
        let result = unsafe { (self.libpq.PQgetResult)(self.conn.as_ptr()) };
        NonNull::new(result).map(|result| QueryResult { libpq: self.libpq, result })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // SAFETY: nothing uses the connection any more.
        unsafe { (self.libpq.PQfinish)(self.conn.as_ptr()) };
    }
}

unsafe extern "C" fn ignore(_: *mut c_void, _: *const PgResult) {}

/// Waits until the socket is ready. Returns false after the timeout, if there is one.
fn wait(socket: c_int, events: libc::c_short, timeout: Option<Duration>) -> bool {
    let started = Instant::now();
    loop {
        let left = timeout.map(|timeout| timeout.saturating_sub(started.elapsed()).as_millis());
        // Rounded up, because a timeout of 0 would not wait at all.
        let ms = left.map_or(-1, |left| c_int::try_from(left + 1).unwrap_or(c_int::MAX));
        let mut poll = libc::pollfd { fd: socket, events, revents: 0 };
        // SAFETY: `poll` is one valid pollfd, which the call only writes to.
        match unsafe { libc::poll(&mut poll, 1, ms) } {
            0 => return false,
            -1 if std::io::Error::last_os_error().kind() == std::io::ErrorKind::Interrupted => {}
            // PQconnectPoll reports errors in more detail.
            _ => return true,
        }
    }
}

/// The result of a statement. Dropping it frees it.
struct QueryResult {
    libpq: &'static Libpq,
    result: NonNull<PgResult>,
}

impl QueryResult {
    fn name(&self, column: c_int) -> String {
        // SAFETY: the result lives as long as `self`, and its texts as long as the result.
        unsafe { text((self.libpq.PQfname)(self.result.as_ptr(), column)) }
    }

    fn rows(&self) -> Result<Vec<Vec<Option<String>>>, QueryError> {
        let (libpq, result) = (self.libpq, self.result.as_ptr());
        // SAFETY: the result lives as long as `self`, and its texts as long as the result.
        let field = |code| unsafe { text((libpq.PQresultErrorField)(result, code)) };
        // SAFETY: as above; row and column are in range.
        let value = |row, column| unsafe {
            let is_null = (libpq.PQgetisnull)(result, row, column) != 0;
            (!is_null).then(|| text((libpq.PQgetvalue)(result, row, column)))
        };
        // SAFETY: see above.
        let (status, rows, columns) = unsafe {
            let (rows, columns) = ((libpq.PQntuples)(result), (libpq.PQnfields)(result));
            ((libpq.PQresultStatus)(result), rows, columns)
        };
        match status {
            COMMAND_OK => Ok(Vec::new()),
            TUPLES_OK => {
                Ok((0..rows).map(|row| (0..columns).map(|c| value(row, c)).collect()).collect())
            }
            _ if !field(SQLSTATE).is_empty() => {
                let more = [field(DETAIL), field(FIELD_HINT)];
                let hint = more.join(" ").trim().to_owned();
                Err(QueryError { sqlstate: field(SQLSTATE), message: field(MESSAGE), hint })
            }
            _ => {
                // SAFETY: see above.
                let message = unsafe { text((libpq.PQresultErrorMessage)(result)) };
                Err(QueryError::new(message.trim()))
            }
        }
    }
}

impl Drop for QueryResult {
    fn drop(&mut self) {
        // SAFETY: the result belongs to `self`, and nothing uses it any more.
        unsafe { (self.libpq.PQclear)(self.result.as_ptr()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sqlstate_of_a_failed_connection_is_found() {
        let text = "connection to server at \"::1\", port 5432 failed: Connection refused\n\
                    \tIs the server running on that host and accepting TCP/IP connections?\n\
                    connection to server at \"127.0.0.1\", port 5432 failed: FATAL:  53300: too \
                    many: connections\n\
                    DETAIL:  All are in use.\nHINT:  Wait.\nLOCATION:  InitProcess, proc.c:354\n\
                    connection to server at \"127.0.0.1\", port 5432 failed: FATAL:  28000: no\n\
                    HINT:  Other.\n";
        let error = QueryError::from_connection_message(text);
        assert_eq!(error.sqlstate, "53300");
        assert_eq!(error.message, "too many: connections");
        assert_eq!(error.hint, "All are in use. Wait.");
        let refused = QueryError::from_connection_message(&text[..150]);
        assert!(refused.sqlstate.is_empty() && refused.message.contains("refused Is the server"));
    }
}
