//! Everything that can go wrong in ramd, with the messages for logs, the history and the API. The
//! wording follows PostgreSQL's: "could not" if a retry may work, "cannot" if not.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use crate::model::checks::LoginFailure;
use pgraft::config::{ConfigError, Problem};
use pgraft::conninfo::ConninfoError;
use pgraft::repair::{Cause, Fault};
use pgraft::storage::StorageError;
use pgraft::sys::libpq::LoadError;
use pgraft::tls::TlsError;

pub type Result<T> = std::result::Result<T, Error>;

pub const UNDEFINED_FUNCTION: &str = "42883";

/// `{path:?}` is the path in quotes, with control characters escaped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("could not {action} {path:?}: {error}")]
    File { action: &'static str, path: PathBuf, error: io::Error },
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("could not {action}: {error}")]
    System { action: &'static str, error: io::Error },
    #[error("interrupted because ramd exits")]
    Exiting,

    // Configuration
    #[error("{0}")]
    Config(#[from] ConfigError),
    #[error("{}", .0.join("; "))]
    Mistakes(Vec<String>),
    #[error("{0}")]
    Tls(#[from] TlsError),
    #[error("{0}")]
    Libpq(#[from] LoadError),
    #[error(
        "\"postgresql_shmem_key\" is 0 in file {0:?}, so ramd cannot read the status of pgraft"
    )]
    NoSharedMemoryKey(PathBuf),
    #[error("{0}")]
    PageOfOtherServer(String),
    #[error(
        "\"postgresql_shmem_key\" is {} in file {:?} and {} in file {:?}",
        .ramd.1, .ramd.0, .pgraft.1, .pgraft.0
    )]
    SharedMemoryKeys { ramd: (PathBuf, i32), pgraft: (PathBuf, i32) },
    #[error("cannot parse {origin}: {error}")]
    Conninfo { origin: &'static str, error: ConninfoError },
    #[error(
        "\"replication_conninfo\" in file {pgraft_conf:?} has \"{keyword}\", which pg_basebackup \
         accepts only as an argument that all users can read"
    )]
    SecretInConninfo { pgraft_conf: PathBuf, keyword: &'static str },
    #[error("cannot use http_token_file {path:?}: {problem}")]
    TokenFile { path: PathBuf, problem: &'static str },
    #[error("could not listen on {address}: {error}")]
    HttpAddress { address: SocketAddr, error: io::Error },
    #[error("{0:?} is not the host:port of a member's PostgreSQL server")]
    JoinAddress(String),
    #[error("{0:?} is not empty: a new member needs an empty data directory")]
    JoinDirectoryNotEmpty(PathBuf),
    #[error("{0:?} is in the data directory of the new member")]
    ConfigFileInDataDirectory(PathBuf),
    #[error("could not find out this node's address")]
    UnknownOwnAddress,
    #[error(
        "another ramd is running for this server{}: {path:?} is locked",
        .pid.map_or(String::new(), |pid| format!(" (process {pid})"))
    )]
    AlreadyRunning { path: PathBuf, pid: Option<u32> },
    #[error("{0:?} belongs to root, and PostgreSQL cannot run as root")]
    OwnedByRoot(PathBuf),
    #[error("{0:?} belongs to another user")]
    OwnedByOtherUser(PathBuf),

    // PostgreSQL's programs
    #[error("{program:?} is version {version}, but the data directory is version {data_version}")]
    ProgramVersion { program: PathBuf, version: String, data_version: String },
    #[error("could not run {program:?}: {error}")]
    ProgramNotStarted { program: PathBuf, error: io::Error },
    #[error("{program} failed ({status}): {output}")]
    ProgramFailed { program: String, status: ExitStatus, output: String },
    #[error("{program} did not finish within {seconds} s")]
    ProgramTimeout { program: &'static str, seconds: u64 },
    #[error("{program} made no progress for {seconds} s")]
    ProgramStalled { program: String, seconds: u64 },
    #[error("unexpected output of {program}")]
    ProgramOutput { program: &'static str },
    #[error("killed after {seconds} s")]
    HookTimeout { seconds: u64 },

    // The local server
    #[error("too many commands are waiting")]
    TooManyCommands,
    #[error("the command is still being executed")]
    CommandTimeout,
    #[error("the server is down")]
    ServerDown,
    #[error("the server does not listen yet")]
    NotListening,
    #[error("{0:?} is not a data directory")]
    NoDataDirectory(PathBuf),
    #[error("{0:?} has no WAL; its disk may not be mounted")]
    NoWalDisk(PathBuf),
    #[error("{0:?} is read-only, or its disk fails")]
    FailedDisk(PathBuf),
    #[error("the control file is damaged")]
    DamagedControlFile,
    #[error("the server cannot start until its data directory has been rewound or replaced")]
    RepairPending,
    #[error(
        "shared_preload_libraries does not contain pgraft, without which the server of a cluster \
         member could accept writes beside the primary"
    )]
    WithoutPgraft,
    #[error("the server would not start because of {0}")]
    BrokenFile(String),
    #[error("the server would not start: {0}")]
    RehearsalFailed(String),
    #[error("the file system of {0:?} is full")]
    FullDisk(PathBuf),
    #[error("the server did not start: {reason}; see {log:?}")]
    StartFailed {
        reason: String,
        /// Only a new copy of the primary can remove the cause.
        has_lost_data: bool,
        log: PathBuf,
    },
    #[error("the server was changed meanwhile")]
    Outdated,
    /// The settings of the cluster could not be changed.
    #[error("{0}")]
    Settings(String),
    /// The server runs again, but not with the new settings.
    #[error("{0}")]
    SettingsTakenBack(String),
    #[error("the server was started again by another program")]
    StartedByOthers,
    #[error("could not end the server's processes {0:?}")]
    ProcessesRemain(Vec<i32>),
    #[error("process {pid} in {pid_file:?} works in the data directory and is not PostgreSQL")]
    ForeignProcess { pid: i32, pid_file: PathBuf },

    // Other members
    #[error("{server}: {error}")]
    Query { server: String, error: SqlError },
    #[error("{}", no_primary(.0))]
    NoPrimary(Vec<(u32, NotPrimary)>),
    #[error(
        "node {node} has not completed its promotion{}",
        .error.as_ref().map_or(String::new(), |error| format!(": {error}"))
    )]
    PromotionIncomplete { node: u32, error: Option<SqlError> },
    #[error("node {node}, the source of the repair, cannot be used any more: {reason}")]
    PrimaryChanged { node: u32, reason: NotPrimary },
    #[error("cannot parse timeline history {file:?}")]
    TimelineHistory { file: String },

    // Sites
    #[error("no server of another site is known")]
    NoOtherSite,
    #[error("cluster \"{0}\" is not paired with this one, and may accept writes of its own")]
    NotPaired(String),
    #[error("that site has no leader")]
    SiteWithoutLeader,
    #[error("the server has removed WAL that the primary lacks, but the archive may have it")]
    RemovedWal,

    // Repairs
    #[error("{}", .0.message)]
    Refused(Fault),
    #[error("the copy cannot be used: {0}")]
    UnusableCopy(&'static str),
    #[error("{0:?} is a mount point, so a new copy cannot take its place")]
    MountPoint(PathBuf),
    #[error("commits wait for this standby, because too few others keep up with the primary")]
    NeededByCommits,
    #[error("a user has cancelled the copy")]
    CopyCancelled,
    #[error("the copy was complete already, and has replaced the data")]
    CopyComplete,
    #[error("this node's files were lost during a rewind; put its configuration files into {0:?}")]
    OwnFilesLost(PathBuf),
    #[error("{0}")]
    NotArchived(String),
    #[error("{0:?} already exists")]
    Exists(PathBuf),
    #[error("pg_rewind fails on a link that leads into the data directory: {0:?}")]
    InnerLink(PathBuf),
    #[error(
        "node {node} has lost the contents of tablespace {name:?}, so it cannot be copied; see \
         docs/failover.md#lost-tables"
    )]
    SourceLacksTablespace { node: u32, name: String },
    #[error("{}", pgraft::server::COPIED_DATABASE)]
    CopiedDatabase,
    #[error("pg_rewind might not undo all changes: {0}")]
    UnloggedChanges(&'static str),
    #[error("this server lacks the data checksums that its source has")]
    LacksChecksums,
    #[error("pg_rewind might overwrite files in the new tablespace location {0:?}")]
    SharedLocation(PathBuf),
    #[error("not enough space to save the WAL of {transactions}")]
    NoSpaceForWal { transactions: String },
    #[error(
        "ramd keeps the commits that only this server has: {why}; give them up with `pgraftctl \
         reinit {node} --force`"
    )]
    Unsaved { why: String, node: String },
}

/// Why a query has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SqlError {
    /// The server did not answer in time, or has not answered the previous query yet.
    #[error("no answer within the time limit")]
    Timeout,
    /// The query was not sent, because there is no connection.
    #[error("{0}")]
    NoConnection(String),
    /// The connection broke after the query was sent. The statement may have taken effect.
    #[error("{0}")]
    ConnectionLost(String),
    /// The server returned an error. `hint` includes its detail.
    #[error("{message}{}", after_message(.sqlstate))]
    Server { sqlstate: String, message: String, hint: String },
    /// The query was not sent, because of a problem on this node.
    #[error("{0}")]
    Local(String),
}

impl SqlError {
    /// What this error means for a login.
    pub fn failure(&self) -> LoginFailure {
        let sqlstate = match self {
            SqlError::Server { sqlstate, .. } => sqlstate.as_str(),
            SqlError::Timeout => return LoginFailure::Timeout,
            SqlError::NoConnection(_) => return LoginFailure::Closed,
            SqlError::ConnectionLost(_) => return LoginFailure::Starting,
            SqlError::Local(_) => return LoginFailure::Local,
        };
        match (sqlstate, sqlstate.get(..2).unwrap_or_default()) {
            ("28P01", _) => LoginFailure::Password,
            (_, "28") => LoginFailure::NoRule,
            ("53300", _) => LoginFailure::Busy,
            ("57014" | "40001", _) => LoginFailure::Timeout,
            (_, "57") => LoginFailure::Starting,
            ("42501", _) => LoginFailure::Forbidden,
            ("55P03", _) => LoginFailure::Locked,
            // Insufficient resources, system errors, configuration files and internal errors.
            (_, "53" | "58" | "F0" | "XX") => LoginFailure::Broken,
            _ => LoginFailure::Other,
        }
    }

    /// Whether the server accepts connections, but not this role, password or address.
    pub fn is_refused_login(&self) -> bool {
        matches!(self, SqlError::Server { sqlstate, .. } if sqlstate.starts_with("28"))
    }

    /// Whether a limit on the number of connections has refused the login.
    pub fn is_too_many_connections(&self) -> bool {
        matches!(self, SqlError::Server { sqlstate, .. } if sqlstate == "53300")
    }
}

/// Why a member is not the primary that this server can follow.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotPrimary {
    #[error("unknown address")]
    UnknownAddress,
    #[error(transparent)]
    Unreachable(SqlError),
    #[error("belongs to cluster \"{0}\"")]
    OtherCluster(String),
    #[error("node {0} answers at this address")]
    OtherNode(u32),
    #[error("is not a member (state \"{0}\")")]
    NotMember(String),
    #[error("{0}")]
    Changed(&'static str),
    #[error("is in recovery")]
    InRecovery,
    #[error("does not accept writes")]
    Fenced,
    #[error("unexpected answer")]
    UnexpectedAnswer,
}

impl Error {
    /// What a decision may conclude from this error.
    pub fn cause(&self) -> Cause {
        match self {
            Error::Refused(fault) => fault.cause,
            Error::NoDataDirectory(_) => Cause::NoData,
            Error::NoWalDisk(_) => Cause::NoWalDisk,
            Error::StartFailed { has_lost_data: false, .. } => Cause::FailedStart,
            Error::StartFailed { .. } => Cause::LostData,
            Error::SettingsTakenBack(_) => Cause::SettingsTakenBack,
            Error::Unsaved { .. } => Cause::Unsaved,
            Error::ServerDown | Error::NotListening => Cause::ServerDown,
            Error::System { .. } | Error::Outdated => Cause::Busy,
            Error::Exiting => Cause::Exiting,
            Error::CopiedDatabase
            | Error::InnerLink(_)
            | Error::LacksChecksums
            | Error::SharedLocation(_)
            | Error::UnloggedChanges(_) => Cause::Lasting,
            _ => Cause::Other,
        }
    }

    /// For `map_err`.
    pub fn file(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Error {
        move |error| Error::File { action, path: path.to_owned(), error }
    }

    /// For `map_err`.
    pub fn system(action: &'static str) -> impl Fn(io::Error) -> Error {
        move |error| Error::System { action, error }
    }

    /// For `map_err`.
    pub fn query(server: impl ToString) -> impl Fn(SqlError) -> Error {
        move |error| Error::Query { server: server.to_string(), error }
    }

    /// What the user can do, as a sentence. Empty if there is no advice.
    pub fn hint(&self) -> String {
        let hint = match self {
            Error::Config(error) => return config_hint(error),
            Error::Refused(fault) => &fault.hint,
            Error::Tls(error) => return error.hint().to_string(),
            Error::SettingsTakenBack(_) => {
                "The server runs with the former values. Correct the new ones with `pgraftctl \
                 config set` or `unset`."
            }
            Error::NoDataDirectory(_) => {
                "Check that its disk is mounted. If the data is lost, `pgraftctl reinit` copies \
                 the primary."
            }
            Error::Libpq(_) => {
                "Install PostgreSQL's client library, for example Debian's package libpq5."
            }
            Error::NoSharedMemoryKey { .. } => {
                "Set it to a number that no other server on this host uses."
            }
            Error::PageOfOtherServer(_) => {
                "Remove postgresql_shmem_key from pgraft.conf, or set it to a number that no other \
                 server on this host uses."
            }
            Error::SharedMemoryKeys { .. } => "Remove the setting from ramd.conf.",
            Error::SecretInConninfo { .. } => {
                "Use a passfile, or a key without a passphrase that only ramd's user can read."
            }
            Error::HttpAddress { .. } => {
                "Give each ramd on this host its own http_port, or set http_enabled to false."
            }
            Error::ConfigFileInDataDirectory(_) => {
                "Move pgraft.conf outside the data directory and set pgraft_config_file."
            }
            Error::UnknownOwnAddress => "Set raft_advertise_address in pgraft.conf.",
            Error::OwnedByRoot(_) => "The directory must belong to the server's user.",
            Error::OwnedByOtherUser(_) => "Run ramd as the owner of the directory, or as root.",
            Error::ProgramVersion { .. } | Error::ProgramNotStarted { .. } => {
                "Set postgresql_bin_directory to the directory of the server's programs."
            }
            Error::WithoutPgraft => {
                "Add pgraft to shared_preload_libraries. SELECT * FROM pg_file_settings and \
                 postgresql.auto.conf show where it is set."
            }
            Error::SourceLacksTablespace { .. } => "Mount its disk, or stop its server.",
            Error::NeededByCommits => {
                "Start or repair another standby, or turn synchronous_mode_strict off."
            }
            Error::FullDisk(_) => "First enlarge it, or free some space.",
            Error::CommandTimeout => "GET /api/v1/history will show its outcome.",
            Error::MountPoint(_) => "Mount that disk outside the data directory, and link to it.",
            _ => "",
        };
        hint.to_owned()
    }

    /// The message, with the hint on a line of its own.
    pub fn with_hint(&self) -> String {
        match self.hint() {
            hint if hint.is_empty() => self.to_string(),
            hint => format!("{self}\nhint: {hint}"),
        }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Fault {
        Fault { message: error.to_string(), hint: error.hint(), cause: error.cause() }
    }
}

/// The library's hints about missing files are for the server's own setting.
fn config_hint(error: &ConfigError) -> String {
    match &error.problem {
        Problem::Missing | Problem::NotAFile | Problem::TooLarge | Problem::NotText => {
            String::new()
        }
        Problem::UnknownKey { nearest: None, .. } => {
            "The sample ramd.conf lists all keys.".to_owned()
        }
        _ => error.hint(),
    }
}

fn no_primary(members: &[(u32, NotPrimary)]) -> String {
    let reasons = members.iter().map(|(node, reason)| format!("node {node}: {reason}"));
    match Vec::from_iter(reasons).join("; ").as_str() {
        "" => "no other member is known".to_owned(),
        reasons => format!("no other member is a primary that accepts writes: {reasons}"),
    }
}

fn after_message(sqlstate: &str) -> String {
    match sqlstate {
        UNDEFINED_FUNCTION => "; the database needs the extension pgraft".to_owned(),
        _ => format!(" ({sqlstate})"),
    }
}
