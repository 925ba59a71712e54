//! A connection to a server that returns all values as text.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use postgres::types::ToSql;
use postgres::{Client, NoTls, SimpleQueryMessage};

use crate::{Failure, Result};

/// A stopped server accepts connections, but does not respond.
const CONNECT_AT_MOST: Duration = Duration::from_secs(10);
/// The `application_name`.
const NAME: &str = "pgraft-cluster";

/// A notice or warning.
#[derive(Clone, Debug)]
pub struct Notice {
    /// `NOTICE`, `WARNING` ...
    pub severity: String,
    /// The SQLSTATE.
    pub sqlstate: String,
    /// The primary message.
    pub message: String,
    /// The hint, if there is one.
    pub hint: Option<String>,
}

/// An error from the server, or a lost connection.
#[derive(Clone)]
pub struct SqlError {
    /// The SQLSTATE; `None` if the connection was lost.
    pub sqlstate: Option<String>,
    /// The primary message.
    pub message: String,
    /// The detail, if there is one.
    pub detail: Option<String>,
    /// The hint, if there is one.
    pub hint: Option<String>,
    /// The statement that was sent.
    pub sql: String,
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.sqlstate.as_deref().unwrap_or("no sqlstate");
        write!(f, "{} ({state})", self.message)?;
        if let Some(detail) = &self.detail {
            write!(f, " DETAIL: {detail}")?;
        }
        if let Some(hint) = &self.hint {
            write!(f, " HINT: {hint}")?;
        }
        write!(f, " in: {}", self.sql)
    }
}

impl fmt::Debug for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for SqlError {}

impl From<SqlError> for Failure {
    fn from(error: SqlError) -> Failure {
        Failure::new(error.to_string())
    }
}

/// A row: the values as text by the names of the columns.
pub type Row = BTreeMap<String, Option<String>>;

/// The parameters of a connection.
struct Endpoint<'a> {
    host: &'a str,
    port: u16,
    user: &'a str,
    database: &'a str,
    /// A switchover neither holds nor ends the session.
    is_exempt: bool,
}

/// One connection.
pub struct Session {
    client: Client,
    notices: Receiver<Notice>,
}

impl Session {
    /// Connects to a server on this machine as the superuser `postgres`.
    pub fn connect(port: u16) -> Result<Session> {
        Session::connect_as(port, "postgres")
    }

    /// Connects as another role.
    pub fn connect_as(port: u16, user: &str) -> Result<Session> {
        Session::connect_to(port, user, "postgres")
    }

    /// Connects to another database.
    pub fn connect_to(port: u16, user: &str, database: &str) -> Result<Session> {
        Session::connect_at("127.0.0.1", port, user, database)
    }

    /// Connects to another address.
    pub fn connect_at(host: &str, port: u16, user: &str, database: &str) -> Result<Session> {
        let to = Endpoint { host, port, user, database, is_exempt: false };
        Session::connect_until(CONNECT_AT_MOST, to)
    }

    /// Connects as the superuser. Like those of ramd, the session outlives a change of the primary.
    pub(crate) fn observe(host: &str, port: u16) -> Result<Session> {
        let to = Endpoint { host, port, user: "postgres", database: "postgres", is_exempt: true };
        Session::connect_until(CONNECT_AT_MOST, to)
    }

    /// Connects to the database `postgres` with another deadline.
    pub fn connect_within(at_most: Duration, host: &str, port: u16, user: &str) -> Result<Session> {
        let to = Endpoint { host, port, user, database: "postgres", is_exempt: false };
        Session::connect_until(at_most, to)
    }

    fn connect_until(at_most: Duration, to: Endpoint<'_>) -> Result<Session> {
        let Endpoint { host, port, user, database, is_exempt } = to;
        let (done, outcome) = channel();
        let address = format!("{host}:{port}");
        let (host, user, database) = (host.to_owned(), user.to_owned(), database.to_owned());
        // The client's own timeout covers only the TCP handshake, which the kernel completes for a
        // stopped server. So a thread connects, and is abandoned after the deadline.
        std::thread::spawn(move || {
            let (notice, notices) = channel();
            let mut config = postgres::Config::new();
            config
                .host(&host)
                .port(port)
                .user(&user)
                .dbname(&database)
                .application_name(if is_exempt { "ramd" } else { NAME })
                .connect_timeout(at_most)
                .notice_callback(move |error| {
                    let _ = notice.send(Notice {
                        severity: error.severity().to_owned(),
                        sqlstate: error.code().code().to_owned(),
                        message: error.message().to_owned(),
                        hint: error.hint().map(str::to_owned),
                    }); // fails if the session was dropped
                });
            let connected = config.connect(NoTls).and_then(|mut client| {
                // The name at the login decides.
                if is_exempt {
                    client.batch_execute(&format!("SET application_name = '{NAME}'"))?;
                }
                Ok(client)
            });
            let _ = done.send(connected.map(|client| Session { client, notices })); // likewise
        });
        let failed = |error: String| {
            Failure::new(format!("could not connect to the server on {address}: {error}"))
        };
        match outcome.recv_timeout(at_most) {
            Ok(Ok(session)) => Ok(session),
            Ok(Err(error)) => Err(failed(in_words(&error))),
            Err(_) => Err(failed("it does not answer".to_owned())),
        }
    }

    /// Every row of the statement's result, each value as text.
    pub fn rows(&mut self, sql: &str) -> std::result::Result<Vec<Vec<Option<String>>>, SqlError> {
        let messages = self.client.simple_query(sql).map_err(|error| sql_error(&error, sql))?;
        let rows = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|i| row.get(i).map(str::to_owned)).collect())
            }
            _ => None,
        });
        Ok(rows.collect())
    }

    /// The rows with the names of the columns.
    pub fn named_rows(&mut self, sql: &str) -> std::result::Result<Vec<Row>, SqlError> {
        let messages = self.client.simple_query(sql).map_err(|error| sql_error(&error, sql))?;
        let rows = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => {
                let columns = row.columns().iter().enumerate();
                let value = |i: usize| row.get(i).map(str::to_owned);
                Some(columns.map(|(i, c)| (c.name().to_owned(), value(i))).collect())
            }
            _ => None,
        });
        Ok(rows.collect())
    }

    /// The first value of the first row; `None` for NULL or no row.
    pub fn value(&mut self, sql: &str) -> std::result::Result<Option<String>, SqlError> {
        Ok(self.rows(sql)?.into_iter().next().and_then(|row| row.into_iter().next().flatten()))
    }

    /// Whether the first value of the first row is true.
    pub fn is_true(&mut self, sql: &str) -> std::result::Result<bool, SqlError> {
        Ok(self.value(sql)?.as_deref() == Some("t"))
    }

    /// Runs statements and ignores their results.
    pub fn run(&mut self, sql: &str) -> std::result::Result<(), SqlError> {
        self.client.batch_execute(sql).map_err(|error| sql_error(&error, sql))
    }

    /// Runs a prepared statement with parameters by the extended protocol, as drivers do. Returns
    /// after its commit.
    pub fn prepared(
        &mut self,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> std::result::Result<Vec<postgres::Row>, SqlError> {
        self.client.query(sql, parameters).map_err(|error| sql_error(&error, sql))
    }

    /// The error of the statement. Fails if it succeeds.
    pub fn error(&mut self, sql: &str) -> Result<SqlError> {
        match self.rows(sql) {
            Err(error) => Ok(error),
            Ok(rows) => Err(Failure::new(format!("no error but {rows:?} from: {sql}"))),
        }
    }

    /// The notices since the last call, newest last.
    pub fn notices(&mut self) -> Vec<Notice> {
        self.notices.try_iter().collect()
    }

    /// The client of the crate `postgres`.
    pub fn client(&mut self) -> &mut Client {
        &mut self.client
    }
}

fn sql_error(error: &postgres::Error, sql: &str) -> SqlError {
    let from_server = error.as_db_error();
    SqlError {
        sqlstate: from_server.map(|e| e.code().code().to_owned()),
        message: in_words(error),
        detail: from_server.and_then(|e| e.detail().map(str::to_owned)),
        hint: from_server.and_then(|e| e.hint().map(str::to_owned)),
        sql: sql.to_owned(),
    }
}

/// The message of the server, or that of the client with its cause.
fn in_words(error: &postgres::Error) -> String {
    if let Some(from_server) = error.as_db_error() {
        return from_server.message().to_owned();
    }
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
