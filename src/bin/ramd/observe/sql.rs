//! Queries with a time limit that holds whatever state the server is in. A stopped server accepts
//! connections and never responds, so each query runs in its own thread, which is abandoned when
//! the time is over.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use pgraft::cluster::Address;
use pgraft::conninfo::{Conninfo, NOT_FOR_SOCKETS};
use pgraft::protection::Protection;
use pgraft::sys::libpq::{Connection, QueryError};

use super::server::{Postmaster, Server};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, SqlError};
use crate::base::threads;
use crate::model::problem::{Finding, found};

/// Settings of the role or the database that would make ramd's statements fail.
const OPTIONS: &str = "-c search_path=pg_catalog -c default_transaction_isolation=read\\ committed \
                       -c transaction_timeout=0 -c idle_session_timeout=0 -c lock_timeout=0";

/// Lets the session find the functions of pgraft, in whichever schema they are.
pub const FIND_PGRAFT: &str = "\
    SELECT pg_catalog.set_config('search_path', extnamespace::regnamespace::text, false) \
    FROM pg_catalog.pg_extension WHERE extname = 'pgraft'";

/// Which of its hosts the local server has accepted last. It logs each refusal.
static LOCAL_HOST: AtomicUsize = AtomicUsize::new(0);

/// The columns of a row as text; `None` is NULL.
pub type Row = Vec<Option<String>>;

/// The first column of the first row.
pub fn first_value(rows: Vec<Row>) -> Option<String> {
    rows.into_iter().flatten().next().flatten()
}

/// A text or NULL in a statement.
pub fn literal(text: Option<&str>) -> String {
    text.map_or("NULL".to_owned(), |text| {
        format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
    })
}

/// The parameters of ramd's connections. They have a host if `ramd.conf` names one for this server.
pub fn login_parameters(daemon: &Daemon) -> String {
    let parameters = daemon.settings.connection(&daemon.current_pgraft_conf());
    let options = format!(
        "{} {OPTIONS} -c statement_timeout=0",
        parameters.get("options").unwrap_or_default()
    );
    let parameters = parameters.with("options", options.trim());
    daemon.settings.host.iter().fold(parameters, |all, host| all.with("host", host)).to_string()
}

/// A server and the parameters for connections to it.
#[derive(Clone, PartialEq, Eq)]
pub struct Target {
    /// Host names, IP addresses, or socket directories. pg_hba.conf may allow only one of them.
    hosts: Vec<String>,
    port: u16,
    parameters: Conninfo,
    /// Whether the connection omits [`OPTIONS`], so that it shows the server's own settings.
    is_plain: bool,
}

impl Target {
    /// A member's server.
    pub fn member(daemon: &Daemon, address: &Address) -> Target {
        let login = daemon.settings.connection(&daemon.current_pgraft_conf());
        Target::at(address, login, daemon.protection())
    }

    fn at(address: &Address, login: Conninfo, protection: Protection) -> Target {
        let parameters = protection.apply(login.with("host", address.host()));
        let hosts = vec![address.host().to_owned()];
        Target { hosts, port: address.port(), parameters, is_plain: false }
    }

    /// The local server.
    pub fn local(daemon: &Daemon) -> Result<Target, Error> {
        let postmaster = Server::new(daemon).postmaster().ok_or(Error::ServerDown)?;
        Target::of(daemon, &postmaster).ok_or(Error::NotListening)
    }

    /// The same with its postmaster; `None` if that does not listen yet.
    pub fn of(daemon: &Daemon, postmaster: &Postmaster) -> Option<Target> {
        let hosts = match &daemon.settings.host {
            Some(host) => vec![host.clone()],
            None => postmaster.hosts(&daemon.settings.data),
        };
        let port = postmaster.port.filter(|_| !hosts.is_empty())?;
        let parameters = daemon.settings.connection(&daemon.current_pgraft_conf());
        Some(Target { hosts, port, parameters, is_plain: false })
    }

    /// A server on this machine, for a role that needs none of ramd's parameters.
    pub fn private(host: &std::path::Path, port: u16, user: &str) -> Target {
        let parameters = Conninfo::default().with("user", user).with("dbname", "template1");
        Target { hosts: vec![host.display().to_string()], port, parameters, is_plain: false }
    }

    pub fn with_database(self, name: &str) -> Target {
        Target { parameters: self.parameters.with("dbname", name), ..self }
    }

    /// The same server with the settings that an application has, under which a query may fail.
    pub fn plain(self) -> Target {
        Target { is_plain: true, ..self }
    }

    /// The same server, but the connection fails if it requests the password in clear text.
    pub fn for_stranger(self) -> Target {
        let methods = self.parameters.get("require_auth").filter(|own| *own == "scram-sha-256");
        let methods = methods.unwrap_or("!password").to_owned();
        Target { parameters: self.parameters.with("require_auth", &methods), ..self }
    }

    /// A replication connection with the login of a standby.
    pub fn for_replication(daemon: &Daemon, address: &Address, login: Conninfo) -> Target {
        Target::at(address, login.with("replication", "true"), daemon.protection())
    }

    /// The connection by which a standby with this login copies failover slots.
    pub fn for_slots(daemon: &Daemon, address: &Address, login: Conninfo) -> Target {
        let database = login.get("dbname").unwrap_or("postgres").to_owned();
        Target::at(address, login.with("dbname", &database), daemon.protection())
    }

    /// A connection that only sends a [`pgraft::site_proof::question`], and never a password.
    pub fn for_question(address: &Address, question: &str) -> Target {
        let parameters = Conninfo::default()
            .with("replication", question)
            .with("require_auth", "none")
            .with("sslmode", "disable")
            .with("gssencmode", "disable");
        let hosts = vec![address.host().to_owned()];
        Target { hosts, port: address.port(), parameters, is_plain: true }
    }

    fn connect(&self, timeout: Duration) -> Result<Connection, QueryError> {
        let open = |at: usize| Connection::open(&self.conninfo(&self.hosts[at], timeout), timeout);
        let first = LOCAL_HOST.load(Ordering::Relaxed) % self.hosts.len();
        open(first).or_else(|error| {
            // Class 28 is for authentication. Other errors of the server concern every host.
            let is_of_host = error.sqlstate.is_empty() || error.sqlstate.starts_with("28");
            let mut others = (0..self.hosts.len()).filter(|at| is_of_host && *at != first);
            let (at, connection) = others.find_map(|at| Some((at, open(at).ok()?))).ok_or(error)?;
            LOCAL_HOST.store(at, Ordering::Relaxed);
            Ok(connection)
        })
    }

    fn conninfo(&self, host: &str, timeout: Duration) -> String {
        let tcp_timeout = timeout.max(Duration::from_secs(10)).as_millis();
        let options = self.parameters.get("options").unwrap_or_default();
        let options = format!("{options} {OPTIONS} -c statement_timeout={}", timeout.as_millis());
        let own = [
            ("host", host),
            ("port", &self.port.to_string()),
            ("application_name", "ramd"),
            ("client_encoding", "UTF8"),
            ("options", if self.is_plain { "" } else { options.trim() }),
            // End connections to hosts that have disappeared.
            ("keepalives_idle", "10"),
            ("keepalives_interval", "5"),
            ("tcp_user_timeout", &tcp_timeout.to_string()),
            // The environment must not select another server.
            ("hostaddr", ""),
            ("target_session_attrs", "any"),
        ];
        let mut conninfo = self.parameters.clone();
        if host.starts_with(['/', '@']) {
            conninfo = conninfo.without(&NOT_FOR_SOCKETS);
        }
        own.into_iter()
            .fold(conninfo, |conninfo, (key, value)| conninfo.with(key, value))
            .to_string()
    }
}

/// Queries one server. While a query that timed out still has its thread, further queries fail at
/// once, so that a server that hangs does not use up ramd's threads.
#[derive(Clone, Debug, Default)]
pub struct Client {
    busy: Arc<AtomicBool>,
}

impl Client {
    /// Executes statements over a new connection. Returns the rows of all of them.
    pub fn query(
        &self,
        target: &Target,
        sql: &str,
        timeout: Duration,
    ) -> Result<Vec<Row>, SqlError> {
        if self.busy.swap(true, Ordering::SeqCst) {
            return Err(SqlError::Timeout);
        }
        let (target, sql, busy) = (target.clone(), sql.to_owned(), self.busy.clone());
        let answer = threads::ask("ramd query", move || {
            let result = run(&target, &sql, timeout);
            busy.store(false, Ordering::SeqCst);
            result
        });
        let answer = answer.inspect_err(|_| self.busy.store(false, Ordering::SeqCst));
        let answer = answer.map_err(|error| SqlError::Local(error.to_string()))?;
        answer.recv_timeout(timeout).unwrap_or(Err(SqlError::Timeout))
    }
}

/// A single query.
pub fn query(target: &Target, sql: &str, timeout: Duration) -> Result<Vec<Row>, SqlError> {
    Client::default().query(target, sql, timeout)
}

/// A query whose rows have `N` columns. NULL is an empty text.
pub fn texts<const N: usize>(
    target: &Target,
    sql: &str,
    timeout: Duration,
) -> Result<Vec<[String; N]>, SqlError> {
    let row =
        |row: Row| std::array::from_fn(|at| row.get(at).cloned().flatten().unwrap_or_default());
    Ok(query(target, sql, timeout)?.into_iter().map(row).collect())
}

/// A query whose rows have the name of a problem and its values.
pub fn findings(target: &Target, sql: &str, timeout: Duration) -> Result<Vec<Finding>, SqlError> {
    Ok(texts::<4>(target, sql, timeout)?.iter().filter_map(|row| found::from_row(row)).collect())
}

fn run(target: &Target, sql: &str, timeout: Duration) -> Result<Vec<Row>, SqlError> {
    // libpq ignores such a file and writes a warning to standard error each time.
    if let Some(passfile) = target.parameters.get("passfile")
        && fs::metadata(passfile).is_ok_and(|meta| meta.mode() & 0o077 != 0)
    {
        return Err(SqlError::Local(format!(
            "other users can read passfile \"{passfile}\"; its permissions must be 0600 or less"
        )));
    }
    let connection = target.connect(timeout);
    let mut connection = connection.map_err(|error| convert(error, SqlError::NoConnection))?;
    if sql.contains("pgraft_") {
        connection.query(FIND_PGRAFT).map_err(|error| convert(error, SqlError::NoConnection))?;
    }
    connection.query(sql).map_err(|error| convert(error, SqlError::ConnectionLost))
}

/// `other` is used for errors that do not come from the server.
fn convert(error: QueryError, other: fn(String) -> SqlError) -> SqlError {
    let QueryError { sqlstate, message, hint } = error;
    match sqlstate.is_empty() {
        true => other(message),
        false => SqlError::Server { sqlstate, message, hint },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::time::Instant;

    fn target(listener: &TcpListener) -> Target {
        let port = listener.local_addr().unwrap().port();
        let parameters = Conninfo::parse("user=postgres sslmode=disable").unwrap();
        Target { hosts: vec!["127.0.0.1".into()], port, parameters, is_plain: false }
    }

    #[test]
    fn parameters_that_unix_sockets_do_not_support_are_left_out() {
        let parameters = Conninfo::parse("sslmode=verify-full channel_binding=require").unwrap();
        let conninfo = |host: &str| {
            let target = Target {
                hosts: vec![host.into()],
                port: 1,
                parameters: parameters.clone(),
                is_plain: false,
            };
            target.conninfo(host, Duration::from_secs(1))
        };
        assert!(conninfo("db1").contains("channel_binding=require"));
        let socket = conninfo("/run");
        assert!(!socket.contains("channel_binding") && socket.contains("verify-full"));
    }

    /// Accepts one connection and closes it after the first query.
    fn close_after_query(listener: &TcpListener) {
        let (mut client, _) = listener.accept().unwrap();
        let mut bytes = [0; 1024];
        assert!(client.read(&mut bytes).unwrap() > 0, "the startup message");
        // AuthenticationOk, BackendKeyData, ReadyForQuery.
        client.write_all(b"R\0\0\0\x08\0\0\0\0K\0\0\0\x0c\0\0\0\x01\0\0\0\x01").unwrap();
        client.write_all(b"Z\0\0\0\x05I").unwrap();
        assert!(client.read(&mut bytes).unwrap() > 0, "the query");
    }

    #[test]
    fn a_lost_connection_and_a_refused_one_are_different_errors() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let target = target(&listener);
        let server = std::thread::spawn(move || close_after_query(&listener));
        let timeout = Duration::from_secs(60);
        let lost = query(&target, "SELECT 1", timeout);
        assert!(matches!(lost, Err(SqlError::ConnectionLost(_))), "{lost:?}");
        server.join().unwrap();
        let refused = query(&target, "SELECT 1", timeout);
        assert!(matches!(refused, Err(SqlError::NoConnection(_))), "{refused:?}");
    }

    #[test]
    fn a_server_that_does_not_respond_gets_one_query_at_a_time() {
        // The kernel accepts the connection, and no program responds on it.
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let target = target(&silent);
        let client = Client::default();
        let started = Instant::now();
        let query = |ms| client.query(&target, "SELECT 1", Duration::from_millis(ms));
        assert_eq!(query(100), Err(SqlError::Timeout));
        assert_eq!(query(60_000), Err(SqlError::Timeout));
        assert!(started.elapsed() < Duration::from_secs(50), "the second query does not wait");
        drop(silent);
        let deadline = Instant::now() + Duration::from_secs(30);
        while !matches!(query(500), Err(SqlError::NoConnection(_))) {
            assert!(Instant::now() < deadline, "the client is free again after a disconnect");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
