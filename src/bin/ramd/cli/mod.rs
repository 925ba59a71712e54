//! The commands of `pgraftctl` (docs/ramd-api.md). They use the API of any node.
//!
//! - `context` — the file with the URLs and the token
//! - `client` — sends requests to the nodes
//! - `change` — requests a change, asks for confirmation, and shows its progress
//! - `init` — configures this machine's server, and creates a cluster or joins one
//! - `servers` — starts, stops and restarts the servers of one or all nodes
//! - `upgrade` — another major version of PostgreSQL
//! - `recover`, `leave` — after the loss of a majority; makes a server a plain one
//! - `config` — the settings of the cluster, and the file that has all of them
//! - `watcher` — learns of changes of the primary; `watch` prints them, `follow` tells PgBouncer
//! - `site` — the second site
//! - `status`, `show`, `logs`, `doctor` — the commands that read
//! - `output` — text or JSON
//! - `times` — points in time and durations
//! - `generate` — completions for shells, and man pages
//! - `options` — the options of the daemon

/// Prints a line to standard error. Unlike `eprintln!`, it does not end a command in the middle of
/// its work if the reader has ended.
macro_rules! notice {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($text)*);
    }};
}

mod change;
mod client;
mod config;
mod context;
mod doctor;
mod follow;
mod generate;
mod init;
mod interrupt;
mod leave;
mod logs;
pub mod options;
mod output;
mod recover;
mod restart;
mod roles;
mod servers;
mod show;
mod site;
mod status;
mod times;
mod upgrade;
mod watch;
mod watcher;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;

use crate::base::error::Error;
use crate::model::change::Command::{Reinit, Reload, Start, Stop};
use crate::model::change::{Change, NodeName, Whole};
use client::Client;
pub use output::parse;
use output::print;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum Exit {
    Success = 0,
    /// Nothing was changed; or a command for a server failed.
    Refused = 1,
    /// clap uses the same status for wrong options.
    Usage = 2,
    /// No node answered, or the outcome is unknown.
    NoAnswer = 3,
    Unhealthy = 4,
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}{}{hint}", if .hint.is_empty() { "" } else { "\nhint: " })]
struct Failure {
    exit: Exit,
    message: String,
    hint: String,
    /// The reason in the answer of ramd; may be empty.
    reason: String,
}

impl Failure {
    fn new(exit: Exit, message: impl Into<String>) -> Failure {
        Failure { exit, message: message.into(), hint: String::new(), reason: String::new() }
    }

    fn refused(message: impl ToString) -> Failure {
        Failure::new(Exit::Refused, message.to_string())
    }

    fn hint(self, hint: impl ToString) -> Failure {
        Failure { hint: hint.to_string(), ..self }
    }

    /// Adds a line before the hint.
    fn and(mut self, line: &str) -> Failure {
        if !line.is_empty() {
            self.message += &format!("\n{line}");
        }
        self
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::new(Exit::Refused, error.to_string()).hint(error.hint())
    }
}

/// Shows and controls a cluster of PostgreSQL servers with pgraft. Connects to the ramd of any
/// node, which knows the others.
#[derive(Parser, Debug)]
#[command(name = "pgraftctl", version, after_help = AFTER_HELP)]
pub struct Ctl {
    #[command(subcommand)]
    command: Command,
}

const AFTER_HELP: &str = "\
Exit status: 0 success; 1 the change was refused or failed; 2 wrong usage; 3 no answer, or unknown
outcome; 4 the cluster is not healthy (status), or has problems (doctor).
Files: ~/.config/pgraft/pgraftctl.conf or /etc/pgraft/pgraftctl.conf with the keys url (several URLs
are separated by commas), token_file, ca_file, cert_file, key_file. Without url, pgraftctl asks the
nodes that the local ramd knows; ramd_config_file names its ramd.conf.
Environment: PGRAFT_CONTEXT (another such file), PGRAFT_URL, PGRAFT_TOKEN_FILE, PGRAFT_TOKEN,
PGRAFT_CA_FILE, PGRAFT_CERT_FILE, PGRAFT_KEY_FILE.";

impl Ctl {
    pub fn run(&self) -> ExitCode {
        output::end("pgraftctl", execute(&self.command))
    }
}

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Configure the PostgreSQL server of this machine, and create a cluster or join one
    Init(init::Options),
    /// Show whether clients can write, and the state of each node
    Status {
        #[command(flatten)]
        connection: Connection,
        /// Refresh the output regularly.
        #[arg(short, long)]
        watch: bool,
        /// The time between two refreshes in seconds.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=3600))]
        interval: u64,
    },
    /// Wait until the cluster is healthy
    Wait {
        #[command(flatten)]
        connection: Connection,
        /// Fail after this time, such as 90s or 1h.
        #[arg(long = "for", value_name = "DURATION", default_value = "2m")]
        #[arg(value_parser = times::parse_duration)]
        limit: Duration,
    },
    /// Move the primary to another node without data loss
    Switchover {
        /// The id or name of the next primary. Default: the standby with the highest priority,
        /// unless it is far behind.
        #[arg(short, long, short_alias = 'c', visible_alias = "candidate", value_name = "NODE")]
        to: Option<String>,
        /// Refuse the switchover if this node is not the primary.
        #[arg(short, long, value_name = "NODE")]
        leader: Option<String>,
        /// Do it later: 03:00, "2026-12-24 03:00" in local time, or a time with its zone.
        #[arg(long, value_name = "TIME", value_parser = times::parse_time)]
        at: Option<u64>,
        /// Cancel a switchover that was planned with --at.
        #[arg(long, conflicts_with_all = ["to", "leader", "at"])]
        cancel: bool,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: How,
    },
    /// Replace the primary, even if it is lost and this loses data
    Failover {
        /// The id or name of the next primary. Default: the standby with the most WAL if the
        /// primary is lost, and otherwise as in a switchover.
        #[arg(short, long, short_alias = 'c', visible_alias = "candidate", value_name = "NODE")]
        to: Option<String>,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: How,
    },
    /// Pause automatic failover, starts and repairs on all nodes
    Pause {
        /// Resume it after this time, such as 90m or 1h.
        #[arg(long = "for", value_name = "DURATION", value_parser = times::parse_duration)]
        duration: Option<Duration>,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: How,
    },
    /// Resume automatic failover on all nodes
    Resume {
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: How,
    },
    /// Take note of the commits that a failover may have lost, so that status no longer shows them
    Acknowledge(How),
    /// Start PostgreSQL
    Start(Servers),
    /// Stop PostgreSQL. It stays down until a user starts it
    Stop {
        #[command(flatten)]
        servers: Servers,
        #[command(flatten)]
        force: Force,
    },
    /// Restart PostgreSQL. With --all: the standbys, then a switchover, then the old primary
    ///
    /// Without --force, the primary does not move if that switchover would destroy anything. The
    /// cluster goes on with the restart if this command is interrupted.
    Restart {
        #[command(flatten)]
        servers: Servers,
        /// Like --all, but only the servers whose changed settings need it.
        #[arg(long, group = "Target")]
        pending: bool,
        /// Follow the restart of several servers that is running.
        #[arg(long, group = "Target")]
        watch: bool,
        /// End that restart. A server that is stopped already is still started.
        #[arg(long, group = "Target")]
        cancel: bool,
        /// The primary does not move, and keeps the rows of its unlogged tables. No server accepts
        /// writes during its restart.
        #[arg(long)]
        in_place: bool,
        #[command(flatten)]
        force: Force,
    },
    /// Upgrade all servers to another major version of PostgreSQL
    ///
    /// All nodes are checked first, and the primary rehearses the upgrade; --dry-run ends there.
    /// The cluster goes on with the upgrade if this command is interrupted.
    Upgrade(upgrade::Options),
    /// Reload the configuration of PostgreSQL
    Reload(Servers),
    /// Replace the data of a standby by a new copy of the primary
    Reinit {
        /// The id or name of the node.
        node: String,
        /// End the copy that is running. The node keeps its present data.
        #[arg(long)]
        cancel: bool,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: How,
    },
    /// Add a node whose server is a standby with pgraft. `ramd --join` also makes the standby
    Join {
        /// raft_node_id of the new node.
        id: u32,
        /// The host:port at which the other nodes reach it for Raft.
        address: String,
        #[command(flatten)]
        how: How,
    },
    /// Show or change the roles of a node
    Node {
        /// The id or name of the node.
        node: String,
        #[command(flatten)]
        roles: roles::Options,
        #[command(flatten)]
        how: How,
    },
    /// Show or change the settings of the cluster
    #[command(subcommand)]
    Config(config::Command),
    /// Show or change which of two sites accepts writes
    #[command(subcommand)]
    Site(site::Command),
    /// Remove a node from the cluster. Its data remains
    Remove {
        /// The id or name of the node.
        node: String,
        /// Also if the node is the primary or may have the last commits of a lost one, or if the
        /// cluster loses its majority.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        how: How,
    },
    /// Go on without a majority of the nodes that is lost for good
    Recover(recover::Options),
    /// Make the server of this machine, or a restored backup, a plain server without a cluster
    Leave(leave::Options),
    /// Show what happened in the cluster
    History {
        #[command(flatten)]
        connection: Connection,
        /// The number of lines. Default: 50, or all with --since.
        #[arg(short = 'n', long)]
        lines: Option<usize>,
        /// Begin at this time, such as 22:00 or "2026-12-24 22:00", or so long ago, such as 12h.
        #[arg(long, value_name = "TIME", value_parser = times::parse_past)]
        since: Option<u64>,
    },
    /// Show ramd's history and, with a token, pgraft's log of a node
    Logs {
        #[command(flatten)]
        connection: Connection,
        /// The id or name of the node. Default: the node that answers.
        node: Option<String>,
        /// The number of lines.
        #[arg(short = 'n', long, default_value_t = 50)]
        #[arg(value_parser = clap::value_parser!(u64).range(1..=1000))]
        lines: u64,
        /// Show new lines as they are written.
        #[arg(short, long)]
        follow: bool,
    },
    /// Print each change of the primary as it happens, or run a program for it
    Watch(watch::Options),
    /// Make a program that clients connect to follow the primary
    #[command(subcommand)]
    Follow(follow::Command),
    /// Look on every node for what would make a failover fail
    Doctor(Connection),
    /// Print the certificate of the cluster's authority, which curl and others need for HTTPS
    Certificate(Connection),
    /// Print completions for a shell
    Completions { shell: Shell },
    /// Write the man pages to a directory
    #[command(hide = true)]
    Man { directory: PathBuf },
}

/// The options of all commands that request a change.
#[derive(Args, Clone, Debug)]
pub struct How {
    #[command(flatten)]
    connection: Connection,
    #[command(flatten)]
    mode: Mode,
    /// The change may destroy what its plan lists.
    #[arg(skip)]
    may_destroy: bool,
}

/// The option of the commands whose plans may destroy something. It waives no other check.
#[derive(Args, Clone, Copy, Debug)]
pub struct Force {
    /// Also if this destroys what the plan lists: slots, rows of unlogged tables, or WAL.
    #[arg(long)]
    force: bool,
}

impl How {
    fn with(&self, Force { force }: Force) -> How {
        How { may_destroy: force, ..self.clone() }
    }

    /// For a part of a command that the user has confirmed as a whole.
    fn confirmed(&self, may_destroy: bool) -> How {
        How { mode: Mode { yes: true, ..self.mode }, may_destroy, ..self.clone() }
    }
}

impl Servers {
    fn with(&self, force: Force) -> Servers {
        Servers { target: self.target.clone(), how: self.how.with(force) }
    }
}

#[derive(Args, Debug)]
pub struct Servers {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    how: How,
}

#[derive(Args, Clone, Copy, Debug)]
pub struct Mode {
    /// Show what would be done, without doing it.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
}

#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub struct Target {
    /// The id or name of the node.
    node: Option<String>,
    /// All nodes, one after the other.
    #[arg(long)]
    all: bool,
}

/// How to connect to the API, and the format of the output.
#[derive(Args, Clone, Debug)]
pub struct Connection {
    /// The URL of a node's API. Repeat the option for further nodes. Default: the nodes that the
    /// local ramd knows, or http://127.0.0.1:8008.
    #[arg(short, long, value_name = "URL", env = "PGRAFT_URL", value_delimiter = ',')]
    url: Vec<String>,
    /// The file with the token, which changes need.
    #[arg(long, value_name = "FILE", env = "PGRAFT_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// The certificates of the authorities that issued the API's certificate, in PEM format.
    /// Default: the cluster's own authority, and those that the system trusts.
    #[arg(long, value_name = "FILE", env = "PGRAFT_CA_FILE")]
    ca_file: Option<PathBuf>,
    /// The client certificate in PEM format, if the API requires one.
    #[arg(long, value_name = "FILE", env = "PGRAFT_CERT_FILE", requires = "key_file")]
    cert_file: Option<PathBuf>,
    /// The private key of the client certificate.
    #[arg(long, value_name = "FILE", env = "PGRAFT_KEY_FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
    /// Print one JSON document, also after an error.
    #[arg(long)]
    json: bool,
    /// The time limit for each answer in seconds; at least 20 for a change.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    timeout: u64,
}

impl Connection {
    /// A connection with the default options.
    fn to(url: Option<String>) -> Connection {
        Connection {
            url: url.into_iter().collect(),
            token_file: None,
            ca_file: None,
            cert_file: None,
            key_file: None,
            json: false,
            timeout: 5,
        }
    }
}

fn execute(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Init(options) => init::run(options),
        Command::Status { connection, watch: false, .. } => status::once(connection),
        Command::Status { connection, interval, .. } => {
            status::refresh(connection, Duration::from_secs(*interval))
        }
        Command::Wait { connection, limit } => status::wait(connection, *limit),
        Command::Switchover { cancel: true, how, .. } => servers::cancel(how),
        Command::Switchover { to, leader, at, force, how, .. } => {
            if let Some(at) = at.filter(|_| !how.connection.json) {
                notice!("The switchover is for {}.", times::local(at));
            }
            let (leader, candidate, at_unix_ms) = (named(leader), named(to), at.map(Whole));
            how.with(*force).request(Change::Switchover { leader, candidate, at_unix_ms })
        }
        Command::Failover { to, force, how } => {
            how.with(*force).request(Change::Failover { candidate: named(to) })
        }
        Command::Pause { duration, force, how } => {
            let duration_ms = duration.map(|time| Whole(time.as_millis() as u64));
            how.with(*force).request(Change::Pause { duration_ms })
        }
        Command::Resume { force, how } => how.with(*force).request(Change::Resume {}),
        Command::Acknowledge(how) => how.request(Change::Acknowledge {}),
        Command::Start(servers) => servers.run(Start),
        Command::Stop { servers, force } => servers.with(*force).run(Stop),
        Command::Site(command) => site::run(command),
        Command::Config(command) => config::run(command),
        Command::Restart { servers, watch: true, .. } => restart::watch(&servers.how),
        Command::Restart { servers, cancel: true, .. } => restart::cancel(&servers.how),
        Command::Restart { servers, pending: true, in_place, force, .. } => {
            config::restart_pending(&servers.how.with(*force), *in_place)
        }
        Command::Restart { servers: Servers { target, how }, in_place, force, .. } => {
            restart::run(&how.with(*force), target.node.as_deref(), *in_place)
        }
        Command::Upgrade(options) => upgrade::run(options),
        Command::Reload(servers) => servers.run(Reload),
        Command::Reinit { node, cancel: true, how, .. } => servers::cancel_copy(how, node),
        Command::Reinit { node, force, how, .. } => servers::one(&how.with(*force), Reinit, node),
        Command::Join { id, address, how } => {
            how.request(Change::AddNode { id: Whole((*id).into()), address: address.clone() })
        }
        Command::Node { node, roles, how } => roles::run(how, node, roles),
        Command::Remove { node, force, how } => {
            how.request(Change::RemoveNode { node: NodeName(node.clone()), force: *force })
        }
        Command::Recover(options) => recover::run(options),
        Command::Leave(options) => leave::run(options),
        Command::History { connection, lines, since } => logs::history(connection, *lines, *since),
        Command::Logs { connection, node, lines, follow } => {
            logs::run(connection, node.as_deref(), *lines, *follow)
        }
        Command::Watch(options) => watch::run(options),
        Command::Follow(follow::Command::Pgbouncer(options)) => follow::run(options),
        Command::Doctor(connection) => doctor::run(connection),
        Command::Certificate(connection) => certificate(connection),
        Command::Completions { shell } => {
            print(&generate::completions(*shell));
            Ok(Exit::Success)
        }
        Command::Man { directory } => generate::man_pages(directory),
    }
}

fn named(node: &Option<String>) -> Option<NodeName> {
    node.clone().map(NodeName)
}

fn certificate(connection: &Connection) -> Result<Exit, Failure> {
    print(&Client::new(connection)?.authorities()?);
    Ok(Exit::Success)
}
