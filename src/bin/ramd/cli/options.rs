//! The command lines of the daemons.

use std::path::PathBuf;

use clap::Parser;
use log::LevelFilter;

use super::init::witness::Setup;

/// Runs beside a PostgreSQL server with pgraft: starts the server when it is down, and makes it a
/// standby after a failover.
#[derive(Parser, Debug)]
#[command(name = "ramd", version)]
pub struct Options {
    /// The configuration file.
    #[arg(short, long, value_name = "FILE", default_value = "/etc/pgraft/ramd.conf")]
    pub config: PathBuf,
    /// The lowest level of messages in the log: error, warn, info, debug, trace, or off. Overrides
    /// ramd_log_level.
    #[arg(short, long, value_name = "LEVEL")]
    pub log_level: Option<LevelFilter>,
    /// Run in the background.
    #[arg(short, long)]
    pub daemonize: bool,
    /// Write the process ID to this file.
    #[arg(short, long, value_name = "FILE")]
    pub pid_file: Option<PathBuf>,
    /// Check the configuration files and exit. Also warns of PostgreSQL settings that do not suit a
    /// cluster.
    #[arg(long)]
    pub validate: bool,
    /// With --validate: print the settings in force, with all defaults.
    #[arg(long, requires = "validate")]
    pub print: bool,
    /// Stop the server and exit. systemd runs this when the machine shuts down.
    #[arg(long, conflicts_with = "validate")]
    pub stop_server: bool,
    /// Join the cluster of this PostgreSQL server: copy the primary into the empty data directory,
    /// and add the copy to the cluster as a standby.
    #[arg(long, value_name = "HOST:PORT")]
    pub join: Option<String>,
}

/// Votes in a pgraft cluster without a PostgreSQL server, so that two servers survive the loss of
/// one.
#[derive(Parser, Debug)]
#[command(name = "pgraft-witness", version, args_conflicts_with_subcommands = true)]
pub struct Witness {
    #[command(subcommand)]
    pub command: Option<Setup>,
    /// The configuration file.
    #[arg(short, long, value_name = "FILE", default_value = "/etc/pgraft/pgraft.conf")]
    pub config: PathBuf,
    /// Check the configuration file and exit.
    #[arg(long)]
    pub validate: bool,
}
