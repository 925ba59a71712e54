//! Everything that can go wrong in ramd, with the messages for logs, the history and the API. The
//! wording follows PostgreSQL's: "could not" if a retry may work, "cannot" if not.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::{fmt, io};

use pgraft::cluster::Address;
use pgraft::config::{ConfigError, Problem};
use pgraft::conninfo::ConninfoError;
use pgraft::storage::StorageError;
use pgraft::sys::libpq::LoadError;
use pgraft::tls::TlsError;

use crate::observe::page::PageError;

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug)]
pub enum Error {
    File {
        action: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    Storage(StorageError),
    System {
        action: &'static str,
        error: io::Error,
    },
    Exiting,

    // Configuration
    Config(ConfigError),
    Mistakes(Vec<String>),
    Tls(TlsError),
    Libpq(LoadError),
    NoSharedMemoryKey {
        pgraft_conf: PathBuf,
    },
    StatusPage(PageError),
    SharedMemoryKeys {
        ramd: (PathBuf, i32),
        pgraft: (PathBuf, i32),
    },
    Conninfo {
        source: &'static str,
        error: ConninfoError,
    },
    SecretInConninfo {
        pgraft_conf: PathBuf,
        keyword: &'static str,
    },
    TokenFile {
        path: PathBuf,
        problem: TokenFileProblem,
    },
    HttpAddress {
        address: SocketAddr,
        error: io::Error,
    },
    JoinAddress(String),
    JoinDirectoryNotEmpty(PathBuf),
    ConfigFileInDataDirectory(PathBuf),
    UnknownOwnAddress,
    AlreadyRunning {
        path: PathBuf,
        pid: Option<u32>,
    },
    OwnedByRoot(PathBuf),
    OwnedByOtherUser(PathBuf),

    // PostgreSQL's programs
    ProgramVersion {
        program: PathBuf,
        version: String,
        data_version: String,
    },
    ProgramNotStarted {
        program: PathBuf,
        error: io::Error,
    },
    ProgramFailed {
        program: String,
        status: ExitStatus,
        output: String,
    },
    ProgramTimeout {
        program: &'static str,
        seconds: u64,
    },
    ProgramOutput {
        program: &'static str,
    },
    HookTimeout {
        seconds: u64,
    },

    // The local server
    TooManyCommands,
    CommandTimeout,
    ServerDown,
    NotListening,
    NoDataDirectory(PathBuf),
    RepairPending,
    WithoutPgraft,
    HbaFile(String),
    StartFailed {
        reason: String,
        log: PathBuf,
    },
    /// The settings of the cluster could not be changed.
    Settings(String),
    /// The server runs again, but not with the new settings.
    SettingsTakenBack(String),
    StartedByOthers,
    ProcessesRemain(Vec<i32>),
    ForeignProcess {
        pid: i32,
        pid_file: PathBuf,
    },

    // Other members
    Query {
        server: String,
        error: SqlError,
    },
    NoPrimary(Vec<(u32, NotPrimary)>),
    OtherSystem {
        node: u32,
        address: Address,
        theirs: u64,
        ours: u64,
        data: PathBuf,
    },
    PromotionIncomplete {
        node: u32,
        error: Option<SqlError>,
    },
    PrimaryChanged {
        node: u32,
        reason: NotPrimary,
    },
    TimelineHistory {
        file: String,
    },
    WalRemoved {
        node: u32,
        fork_lsn: String,
    },

    // Sites
    NoOtherSite,
    NotPaired(String),
    SiteRefused {
        why: String,
        hint: &'static str,
    },

    // Repairs
    CloneDisabled,
    UnusableCopy(&'static str),
    MountPoint(PathBuf),
    NeededByCommits,
    Exists(PathBuf),
    TablespaceInDataDirectory(PathBuf),
    NoSpaceForWal {
        transactions: String,
    },
}

/// Why a query has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SqlError {
    /// The server did not answer in time, or has not answered the previous query yet.
    Timeout,
    /// The query was not sent, because there is no connection.
    NoConnection(String),
    /// The connection broke after the query was sent. The statement may have taken effect.
    ConnectionLost(String),
    /// The server returned an error.
    Server {
        sqlstate: String,
        message: String,
        /// The detail and the hint.
        hint: String,
    },
    /// The query was not sent, because of a problem on this node.
    Local(String),
}

/// Why a member is not the primary that this server can follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotPrimary {
    UnknownAddress,
    Unreachable(SqlError),
    OtherCluster(String),
    OtherNode(u32),
    NotMember(String),
    OtherSystem,
    InRecovery,
    Fenced,
    UnexpectedAnswer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenFileProblem {
    NotAFile,
    Permissions,
    Content,
}

impl Error {
    /// For `map_err`.
    pub fn file(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Error {
        move |error| Error::File { action, path: path.to_owned(), error }
    }

    /// For `map_err`.
    pub fn system(action: &'static str) -> impl Fn(io::Error) -> Error {
        move |error| Error::System { action, error }
    }

    /// What the user can do, as a sentence. Empty if there is no advice.
    pub fn hint(&self) -> String {
        let hint = match self {
            Error::Config(error) => return config_hint(error),
            Error::Tls(error) => return error.hint().to_string(),
            Error::SettingsTakenBack(_) => {
                "The server runs with the former values. Correct the new ones with `pgraftctl \
                 config set` or `unset`."
            }
            Error::Libpq(_) => {
                "Install PostgreSQL's client library, for example Debian's package libpq5."
            }
            Error::NoSharedMemoryKey { .. } => {
                "Set it to a number that no other server on this host uses."
            }
            Error::StatusPage(_) => {
                "Remove postgresql_shmem_key from pgraft.conf, or set it to a number that no other \
                 server on this host uses."
            }
            Error::SiteRefused { hint, .. } => hint,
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
            Error::NeededByCommits => "Start another standby first.",
            Error::CommandTimeout => "GET /api/v1/history will show its outcome.",
            Error::MountPoint(_) => "Use a subdirectory of the mount point as the data directory.",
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

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `{path:?}` is the path in quotes, with control characters escaped.
        match self {
            Error::File { action, path, error } => {
                write!(f, "could not {action} {path:?}: {error}")
            }
            Error::Storage(error) => error.fmt(f),
            Error::System { action, error } => write!(f, "could not {action}: {error}"),
            Error::Exiting => write!(f, "interrupted because ramd exits"),

            Error::Config(error) => error.fmt(f),
            Error::Mistakes(all) => f.write_str(&all.join("; ")),
            Error::Tls(error) => error.fmt(f),
            Error::Libpq(error) => error.fmt(f),
            Error::NoSharedMemoryKey { pgraft_conf } => write!(
                f,
                "\"postgresql_shmem_key\" is 0 in file {pgraft_conf:?}, so ramd cannot read the \
                 status of pgraft"
            ),
            Error::StatusPage(error) => error.fmt(f),
            Error::SharedMemoryKeys { ramd: (ramd, own), pgraft: (pgraft, other) } => write!(
                f,
                "\"postgresql_shmem_key\" is {own} in file {ramd:?} and {other} in file {pgraft:?}"
            ),
            Error::Conninfo { source, error } => write!(f, "cannot parse {source}: {error}"),
            Error::SecretInConninfo { pgraft_conf, keyword } => write!(
                f,
                "\"replication_conninfo\" in file {pgraft_conf:?} has \"{keyword}\", which \
                 pg_basebackup accepts only as an argument that all users can read"
            ),
            Error::TokenFile { path, problem } => {
                write!(f, "cannot use http_token_file {path:?}: {problem}")
            }
            Error::HttpAddress { address, error } => {
                write!(f, "could not listen on {address}: {error}")
            }
            Error::JoinAddress(text) => {
                write!(f, "{text:?} is not the host:port of a member's PostgreSQL server")
            }
            Error::JoinDirectoryNotEmpty(path) => {
                write!(f, "{path:?} is not empty: a new member needs an empty data directory")
            }
            Error::ConfigFileInDataDirectory(path) => {
                write!(f, "{path:?} is in the data directory of the new member")
            }
            Error::UnknownOwnAddress => write!(f, "could not find out this node's address"),
            Error::AlreadyRunning { path, pid } => {
                let process = pid.map_or(String::new(), |pid| format!(" (process {pid})"));
                write!(f, "another ramd is running for this server{process}: {path:?} is locked")
            }
            Error::OwnedByRoot(path) => {
                write!(f, "{path:?} belongs to root, and PostgreSQL cannot run as root")
            }
            Error::OwnedByOtherUser(path) => write!(f, "{path:?} belongs to another user"),

            Error::ProgramVersion { program, version, data_version } => write!(
                f,
                "{program:?} is version {version}, but the data directory is version {data_version}"
            ),
            Error::ProgramNotStarted { program, error } => {
                write!(f, "could not run {program:?}: {error}")
            }
            Error::ProgramFailed { program, status, output } => {
                write!(f, "{program} failed ({status}): {output}")
            }
            Error::ProgramTimeout { program, seconds } => {
                write!(f, "{program} did not finish within {seconds} s")
            }
            Error::ProgramOutput { program } => write!(f, "unexpected output of {program}"),
            Error::HookTimeout { seconds } => write!(f, "killed after {seconds} s"),

            Error::TooManyCommands => write!(f, "too many commands are waiting"),
            Error::CommandTimeout => write!(f, "the command is still being executed"),
            Error::ServerDown => write!(f, "the server is down"),
            Error::NotListening => write!(f, "the server does not listen yet"),
            Error::NoDataDirectory(path) => write!(f, "{path:?} is not a data directory"),
            Error::RepairPending => write!(
                f,
                "the server cannot start until its data directory has been rewound or replaced"
            ),
            Error::WithoutPgraft => write!(
                f,
                "shared_preload_libraries does not contain pgraft, without which the server of a \
                 cluster member could accept writes beside the primary"
            ),
            Error::HbaFile(error) => write!(f, "the server would not start because of {error}"),
            Error::StartFailed { reason, log } => {
                write!(f, "the server did not start: {reason}; see {log:?}")
            }
            Error::Settings(why) | Error::SettingsTakenBack(why) => f.write_str(why),
            Error::StartedByOthers => write!(f, "the server was started again by another program"),
            Error::ProcessesRemain(pids) => {
                write!(f, "could not end the server's processes {pids:?}")
            }
            Error::ForeignProcess { pid, pid_file } => write!(
                f,
                "process {pid} in {pid_file:?} works in the data directory and is not PostgreSQL"
            ),

            Error::Query { server, error } => write!(f, "{server}: {error}"),
            Error::NoPrimary(members) if members.is_empty() => {
                write!(f, "no other member is known")
            }
            Error::NoPrimary(members) => {
                let reason = |(node, reason): &(u32, NotPrimary)| format!("node {node}: {reason}");
                let reasons = members.iter().map(reason).collect::<Vec<_>>().join("; ");
                write!(f, "no other member is a primary that accepts writes: {reasons}")
            }
            Error::OtherSystem { node, address, theirs, ours, data } => write!(
                f,
                "node {node} at {address} has system identifier {theirs}, but {data:?} has {ours}; \
                 nothing was changed"
            ),
            Error::PromotionIncomplete { node, error } => {
                let error = error.as_ref().map_or(String::new(), |error| format!(": {error}"));
                write!(f, "node {node} has not completed its promotion{error}")
            }
            Error::PrimaryChanged { node, reason } => {
                write!(f, "node {node}, which was copied, is not the primary any more: {reason}")
            }
            Error::TimelineHistory { file } => write!(f, "cannot parse timeline history {file:?}"),
            Error::WalRemoved { node, fork_lsn } => write!(
                f,
                "node {node} has removed the WAL from {fork_lsn} on, where the timelines fork"
            ),

            Error::UnusableCopy(why) => write!(f, "the copy cannot be used: {why}"),
            Error::NoOtherSite => write!(f, "no server of another site is known"),
            Error::NotPaired(name) => write!(f, "cluster \"{name}\" is not paired with this one"),
            Error::SiteRefused { why, .. } => f.write_str(why),
            Error::CloneDisabled => {
                write!(f, "a new copy of the primary is needed, but auto_clone_enabled is off")
            }
            Error::NeededByCommits => write!(
                f,
                "commits wait for this standby, because too few others stream from the primary"
            ),
            Error::MountPoint(path) => {
                write!(f, "{path:?} is a mount point, so a new copy cannot replace it")
            }
            Error::Exists(path) => write!(f, "{path:?} already exists"),
            Error::TablespaceInDataDirectory(path) => write!(
                f,
                "cannot copy the tablespace in {path:?}, because it is in the data directory"
            ),
            Error::NoSpaceForWal { transactions } => {
                write!(f, "not enough space to save the WAL of {transactions}")
            }
        }
    }
}

impl std::error::Error for Error {}

impl From<StorageError> for Error {
    fn from(error: StorageError) -> Error {
        Error::Storage(error)
    }
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Error {
        Error::Config(error)
    }
}

impl From<TlsError> for Error {
    fn from(error: TlsError) -> Error {
        Error::Tls(error)
    }
}

impl From<LoadError> for Error {
    fn from(error: LoadError) -> Error {
        Error::Libpq(error)
    }
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SqlError::Timeout => f.write_str("no answer within the time limit"),
            SqlError::NoConnection(reason)
            | SqlError::ConnectionLost(reason)
            | SqlError::Local(reason) => f.write_str(reason),
            // undefined_function
            SqlError::Server { sqlstate, message, .. } if sqlstate == "42883" => {
                write!(f, "{message}; the database needs the extension pgraft")
            }
            SqlError::Server { sqlstate, message, .. } => write!(f, "{message} ({sqlstate})"),
        }
    }
}

impl fmt::Display for NotPrimary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NotPrimary::UnknownAddress => f.write_str("unknown address"),
            NotPrimary::Unreachable(error) => error.fmt(f),
            NotPrimary::OtherCluster(name) => write!(f, "belongs to cluster \"{name}\""),
            NotPrimary::OtherNode(id) => write!(f, "node {id} answers at this address"),
            NotPrimary::NotMember(state) => write!(f, "is not a member (state \"{state}\")"),
            NotPrimary::OtherSystem => f.write_str("has another system identifier"),
            NotPrimary::InRecovery => f.write_str("is in recovery"),
            NotPrimary::Fenced => f.write_str("does not accept writes"),
            NotPrimary::UnexpectedAnswer => f.write_str("unexpected answer"),
        }
    }
}

impl fmt::Display for TokenFileProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TokenFileProblem::NotAFile => "it is not a file with a token",
            TokenFileProblem::Permissions => {
                "other users can read it; its permissions must be 0600 or less"
            }
            TokenFileProblem::Content => {
                "the token must be one line of at least 16 visible ASCII characters"
            }
        })
    }
}
