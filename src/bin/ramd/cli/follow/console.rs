//! The administration console of PgBouncer, on its Unix socket.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft::conninfo::Conninfo;
use pgraft::sys::libpq::Connection;

use super::ini;
use crate::cli::Failure;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// After a failed login, PgBouncer tries no other server for this time. Its default is 15 s.
const RETRY_SOON: &str = "SET server_login_retry = '0.05'";

/// A row of `SHOW`. The columns depend on the version.
pub struct Record(BTreeMap<String, String>);

impl Record {
    pub fn get(&self, column: &str) -> &str {
        self.0.get(column).map_or("", String::as_str)
    }
}

pub struct Console {
    directory: PathBuf,
    port: String,
    /// Other PgBouncers may listen on the same port.
    shares_port: bool,
    connection: Option<Connection>,
}

impl Console {
    pub fn of(ini: &Path) -> Result<Console, Failure> {
        let entries = ini::entries(ini)?;
        let setting = |key, default| ini::value(&entries, "pgbouncer", key).unwrap_or(default);
        let directory = setting("unix_socket_dir", "/tmp");
        if directory.is_empty() || directory.starts_with('@') {
            return Err(Failure::refused("PgBouncer has no Unix socket in a directory")
                .hint("Set unix_socket_dir, and restart PgBouncer."));
        }
        let (directory, port) =
            (ini.with_file_name("").join(directory), setting("listen_port", "6432"));
        let shares_port = setting("so_reuseport", "0") != "0";
        Ok(Console { directory, port: port.to_owned(), shares_port, connection: None })
    }

    /// A name that no other PgBouncer on this machine has.
    pub fn name(&self) -> String {
        let socket = crc32c::crc32c(self.directory.as_os_str().as_encoded_bytes());
        let suffix = if self.shares_port { format!("-{socket:08x}") } else { String::new() };
        format!("{:.5}{suffix}", self.port)
    }

    pub fn socket(&self) -> PathBuf {
        self.directory.join(format!(".s.PGSQL.{}", self.port))
    }

    fn connect(&self) -> Result<Connection, Failure> {
        let own = [
            ("host", &*self.directory.to_string_lossy()),
            ("port", &self.port),
            ("user", "pgbouncer"),
            ("dbname", "pgbouncer"),
            // The environment must not change the connection.
            ("hostaddr", ""),
            ("options", ""),
            ("target_session_attrs", "any"),
        ];
        let conninfo =
            own.iter().fold(Conninfo::default(), |all, (key, value)| all.with(key, value));
        Connection::open(&conninfo.to_string(), CONNECT_TIMEOUT).map_err(|error| {
            Failure::refused(format!("could not connect to PgBouncer: {}", error.message))
        })
    }

    pub fn run(&mut self, command: &str) -> Result<Vec<Record>, Failure> {
        let mut connection = self.connection.take().map_or_else(|| self.connect(), Ok)?;
        let records = connection.records(command).map_err(|error| {
            Failure::refused(format!("PgBouncer has not executed {command}: {}", error.message))
        })?;
        self.connection = Some(connection);
        Ok(records.into_iter().map(Record).collect())
    }

    /// The rows of `SHOW DATABASES` with these names.
    pub fn databases(&mut self, names: &[String]) -> Result<Vec<Record>, Failure> {
        let mut all = self.run("SHOW DATABASES")?;
        all.retain(|it| names.iter().any(|name| name == it.get("name")));
        Ok(all)
    }

    /// Loads the databases anew, and keeps the settings. `RELOAD` would apply edits that an
    /// administrator has not finished, and reset all settings after a mistake to their defaults.
    pub fn reload(&mut self) -> Result<(), Failure> {
        self.run(RETRY_SOON)?;
        let (before, reloaded) = (self.settings()?, self.run("RELOAD"));
        // PgBouncer may refuse one TLS setting until the others are restored.
        self.restore(&before).or_else(|_| self.restore(&before)).and(reloaded.map(drop))
    }

    /// Tries to restore each setting that has changed, and returns the last error.
    fn restore(&mut self, before: &BTreeMap<String, String>) -> Result<(), Failure> {
        let (now, mut outcome) = (self.settings()?, Ok(()));
        for (key, value) in before.iter().filter(|(key, value)| now.get(*key) != Some(value)) {
            let set = self.run(&format!("SET {key} = '{}'", value.replace('\'', "''")));
            outcome = set.and(outcome);
        }
        outcome
    }

    /// The settings that `SET` can change. It cannot restore an empty value.
    fn settings(&mut self) -> Result<BTreeMap<String, String>, Failure> {
        let all = self.run("SHOW CONFIG")?;
        let set =
            all.iter().filter(|it| it.get("changeable") == "yes" && !it.get("value").is_empty());
        Ok(set.map(|it| (it.get("key").to_owned(), it.get("value").to_owned())).collect())
    }

    /// Makes new transactions wait. The command itself ends only with those that run, so it gets a
    /// connection of its own.
    pub fn begin_pause(&mut self, name: &str) -> Result<(), Failure> {
        let mut own = self.connect()?;
        own.send(&format!("PAUSE {}", quoted(name)))
            .map_err(|error| Failure::refused(error.message))?;
        // A RESUME must not overtake it.
        for _ in 0..10 {
            if self.databases(&[name.to_owned()])?.iter().all(is_paused) {
                return Ok(());
            }
        }
        Err(Failure::refused(format!("PgBouncer has not paused database {}", quoted(name))))
    }

    /// Ends all connections of a database, and pauses it.
    pub fn kill(&mut self, name: &str) -> Result<(), Failure> {
        self.run(&format!("KILL {}", quoted(name))).map(drop)
    }

    /// Resumes those of the databases that are paused.
    pub fn resume(&mut self, names: &[String]) -> Result<(), Failure> {
        self.run(RETRY_SOON)?;
        let databases = self.databases(names)?;
        let mut paused = databases.iter().filter(|it| is_paused(it));
        paused.try_for_each(|it| self.run(&format!("RESUME {}", quoted(it.get("name")))).map(drop))
    }
}

pub fn is_paused(database: &Record) -> bool {
    database.get("paused") == "1"
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
