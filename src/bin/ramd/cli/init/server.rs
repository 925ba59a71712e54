//! The PostgreSQL server of this machine, and what `pgraftctl init` has to know about it.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::unistd::{Uid, User};
use pgraft::conninfo::Conninfo;
use pgraft::sys::libpq::{Connection, QueryError};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{access, refused};
use crate::cli::Failure;
use crate::observe::server::{Postmaster, parse_pid_file};
use crate::observe::sql::{FIND_PGRAFT, first_value};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The most objects that a message names.
const NAMED_MAX: usize = 10;

/// A running server.
pub struct Server {
    pub postmaster: Postmaster,
    pub data: PathBuf,
    /// The directory of its programs.
    pub bin: PathBuf,
    /// The operating system's user, who is also the superuser that initdb created.
    pub owner: User,
}

impl Server {
    /// Finds the server in the data directory, or the only one of this machine.
    pub fn find(data: Option<&Path>) -> Result<Server, Failure> {
        let mut found = running();
        if let Some(data) = data {
            let data = fs::canonicalize(data).unwrap_or_else(|_| data.to_owned());
            found.retain(|server| server.data == data);
        }
        if found.len() > 1 {
            let list: Vec<String> =
                found.iter().map(|server| server.data.display().to_string()).collect();
            let message = format!("several PostgreSQL servers are running: {}", list.join(", "));
            return Err(refused(message, "Choose one with --data-directory."));
        }
        found.pop().ok_or_else(|| {
            let place = data.map(|data| format!(" in \"{}\"", data.display())).unwrap_or_default();
            let message = format!("no PostgreSQL server is running{place}");
            let hint = "Install PostgreSQL, and start it, also if it has no data yet. On Red Hat, \
                        first run `postgresql-VERSION-setup initdb`.";
            match access::is_root() {
                true => refused(message, hint),
                false => refused(message, format!("{hint} If another user runs it, use sudo.")),
            }
        })
    }

    /// Connects to the database of the extension.
    pub fn connect(&self) -> Result<Connection, QueryError> {
        self.connect_to("postgres")
    }

    /// Connects as the superuser through the Unix socket. The server asks the kernel for the user
    /// of this process (authentication method `peer`).
    pub fn connect_to(&self, database: &str) -> Result<Connection, QueryError> {
        let port = self.postmaster.port.unwrap_or_default().to_string();
        let hosts = self.postmaster.hosts(&self.data).join(",");
        let own = [("host", hosts.as_str()), ("port", &port)];
        let more = [("user", self.owner.name.as_str()), ("dbname", database)];
        let conninfo = own.into_iter().chain(more).fold(Conninfo::default(), with).to_string();
        access::as_user(self.owner.uid, self.owner.gid, || Ok(open(&conninfo)))
            .map_err(|error| QueryError { message: error.to_string(), ..<_>::default() })?
    }

    /// One of its programs, which runs as its user.
    pub fn program(&self, name: &str) -> Command {
        self.command(&self.bin.join(name))
    }

    /// Whether the shell of its user finds a program.
    pub fn finds_program(&self, name: &str) -> bool {
        let mut shell = self.command(Path::new("/bin/sh"));
        let found = shell.args(["-c", r#"PATH=$PATH:$1; command -v "$0""#, name]).arg(&self.bin);
        found.output().is_ok_and(|output| output.status.success())
    }

    fn command(&self, program: &Path) -> Command {
        use std::os::unix::process::CommandExt;
        let mut command = Command::new(program);
        if access::is_root() {
            command.uid(self.owner.uid.as_raw()).gid(self.owner.gid.as_raw());
        }
        command.current_dir("/");
        command
    }
}

/// Opens a session that finds the functions of pgraft, if the database has them.
pub fn open(conninfo: &str) -> Result<Connection, QueryError> {
    // Neither the login nor a commit may wait for the standby that this command is to create.
    let conninfo = format!("{conninfo} application_name=ramd");
    let mut connection = Connection::open(&conninfo, CONNECT_TIMEOUT)?;
    connection.query(&format!("SET synchronous_commit = local; {FIND_PGRAFT}"))?;
    Ok(connection)
}

pub fn with(conninfo: Conninfo, (keyword, value): (&str, &str)) -> Conninfo {
    conninfo.with(keyword, value)
}

/// The running servers of this machine. Processes in containers have another pid in their pid file.
fn running() -> Vec<Server> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let server = |process: fs::DirEntry| {
        let pid = process.file_name().to_str()?.parse::<i32>().ok()?;
        let program = fs::read_link(process.path().join("exe")).ok()?;
        let data = fs::read_link(process.path().join("cwd")).ok()?;
        let postmaster = parse_pid_file(&fs::read_to_string(data.join("postmaster.pid")).ok()?)?;
        // An upgrade replaces the file of a running program.
        let is_postgres = program.file_name()?.to_str()?.split(' ').next() == Some("postgres");
        let uid = Uid::from_raw(fs::metadata(&data).ok()?.uid());
        (is_postgres && postmaster.pid == pid).then_some(())?;
        let (bin, owner) = (program.parent()?.to_owned(), User::from_uid(uid).ok()??);
        Some(Server { postmaster, data, bin, owner })
    };
    processes.filter_map(server).collect()
}

/// What the local server says about itself.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Facts {
    /// The major version.
    pub version: u32,
    pub system_identifier: i64,
    pub in_recovery: bool,
    /// Whether the extension is installed.
    pub has_pgraft: bool,
    /// Whether its WAL receiver has streamed for some seconds.
    pub streams: bool,
    /// Whether any subscription is enabled.
    pub subscribes: bool,
    pub config_file: PathBuf,
    pub hba_file: PathBuf,
    pub libraries: String,
    pub synchronous_standby_names: String,
    pub primary_slot_name: String,
    /// All settings, as they are without the file of an earlier `pgraftctl init`.
    pub settings: BTreeMap<String, String>,
    /// Those that do not have their defaults.
    pub chosen: Vec<String>,
    /// Those that are on the command line of the server, or in its environment.
    pub options: Vec<String>,
}

const FACTS: &str = "\
    SELECT row_to_json(facts) FROM (SELECT \
      current_setting('server_version_num')::int / 10000 AS version, \
      (SELECT system_identifier FROM pg_control_system()), \
      pg_is_in_recovery() AS in_recovery, \
      EXISTS (SELECT FROM pg_available_extensions WHERE name = 'pgraft') AS has_pgraft, \
      EXISTS (SELECT FROM pg_stat_wal_receiver JOIN pg_stat_activity USING (pid) \
        WHERE status = 'streaming' AND backend_start < now() - interval '2 s') AS streams, \
      EXISTS (SELECT FROM pg_subscription WHERE subenabled) AS subscribes, \
      current_setting('config_file') AS config_file, \
      current_setting('hba_file') AS hba_file, \
      current_setting('shared_preload_libraries') AS libraries, \
      current_setting('synchronous_standby_names') AS synchronous_standby_names, \
      current_setting('primary_slot_name') AS primary_slot_name, \
      json_object_agg(name, value) AS settings, \
      coalesce(json_agg(name) FILTER (WHERE value <> boot_val), '[]') AS chosen, \
      coalesce(json_agg(name) FILTER (WHERE source IN ('command line', 'environment variable')), \
        '[]') AS options \
      FROM (SELECT name, boot_val, source, \
        CASE WHEN sourcefile LIKE '%/pgraft.conf' THEN boot_val ELSE setting END AS value \
        FROM pg_settings) settings \
    ) facts";

impl Facts {
    pub fn read(server: &mut Connection) -> Result<Facts, QueryError> {
        json(server, FACTS)
    }

    /// The slot that this standby uses, unless it is one of pgraft.
    pub fn former_slot(&self) -> Option<&str> {
        let name = self.primary_slot_name.as_str();
        (self.in_recovery && !name.is_empty() && !name.starts_with("pgraft_")).then_some(name)
    }

    /// The value of a setting; empty if this version has none with that name.
    pub fn setting(&self, name: &str) -> &str {
        self.settings.get(name).map_or("", String::as_str)
    }
}

/// Executes a query that returns one JSON value.
pub fn json<T: DeserializeOwned>(server: &mut Connection, sql: &str) -> Result<T, QueryError> {
    let value = first_value(server.query(sql)?).unwrap_or_default();
    let failed = |error: serde_json::Error| QueryError {
        message: format!("unexpected answer: {error}"),
        ..QueryError::default()
    };
    serde_json::from_str(&value).map_err(failed)
}

/// How the local server becomes a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// It is the first primary.
    Create,
    /// It is a standby of the cluster's primary already, and keeps its data.
    Adopt,
    /// A copy of the primary replaces its empty database.
    Copy,
}

/// Decides what to do with the local data directory. `system` is the system identifier of the
/// cluster to join. `contents` describes the data of the local server.
pub fn method(
    local: &Facts,
    system: Option<i64>,
    contents: impl FnOnce() -> Vec<String>,
) -> Result<Method, Failure> {
    let is_same_system = system == Some(local.system_identifier);
    match (system, local.in_recovery) {
        (None, false) => Ok(Method::Create),
        (None, true) => Err(refused(
            "this server is a standby",
            "Run `pgraftctl init` on its primary first, and on this server the command that it \
             prints.",
        )),
        (Some(_), true) if is_same_system => Ok(Method::Adopt),
        (Some(_), true) => Err(own_data(&["the data of another primary".to_owned()])),
        (Some(_), false) => match contents() {
            // Machines that were created from one image have the same system identifier.
            found if found.is_empty() => Ok(Method::Copy),
            found if is_same_system => Err(refused(
                format!(
                    "this server has the data of the cluster's primary, but is not a standby:{}",
                    list(&found)
                ),
                "Create an empty database with initdb, which a copy replaces. Do not just make it \
                 a standby, because it has WAL of its own.",
            )),
            found => Err(own_data(&found)),
        },
    }
}

/// The refusal to replace these objects by a copy.
pub fn own_data(found: &[String]) -> Failure {
    refused(
        format!(
            "this server has data of its own, which joining the cluster would delete:{}",
            list(found)
        ),
        "If you do not need the data, create an empty database with initdb: on Debian with \
         pg_dropcluster and pg_createcluster, on Red Hat with postgresql-VERSION-setup.",
    )
}

fn list(objects: &[String]) -> String {
    let more = (objects.len() > NAMED_MAX).then_some("and more");
    let lines = objects.iter().take(NAMED_MAX).map(String::as_str).chain(more);
    lines.map(|line| format!("\n  {line}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_empty_database_is_replaced_by_a_copy() {
        let primary = Facts { system_identifier: 1, ..Facts::default() };
        let standby = Facts { in_recovery: true, ..primary.clone() };
        let (empty, used) = (Vec::new(), vec!["role shop".to_owned()]);
        for (local, contents, system, expected) in [
            (&primary, &empty, None, Some(Method::Create)),
            (&primary, &used, None, Some(Method::Create)),
            (&standby, &used, None, None),
            (&primary, &empty, Some(2), Some(Method::Copy)),
            (&primary, &empty, Some(1), Some(Method::Copy)),
            (&primary, &used, Some(2), None),
            (&standby, &used, Some(2), None),
            (&standby, &empty, Some(2), None),
            (&primary, &used, Some(1), None),
            (&standby, &used, Some(1), Some(Method::Adopt)),
            (&standby, &empty, Some(1), Some(Method::Adopt)),
        ] {
            let found = method(local, system, || contents.clone());
            assert_eq!(found.as_ref().ok(), expected.as_ref(), "{local:?} {system:?}");
            // Each refusal says what to do.
            assert!(found.err().is_none_or(|failure| !failure.hint.is_empty()));
        }
    }
}
