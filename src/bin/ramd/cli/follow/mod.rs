//! `pgraftctl follow pgbouncer` (docs/operations/pgbouncer.md).
//!
//! - `set_up` — prepares the files and the service
//! - `ini` — reads and changes PgBouncer's files
//! - `console` — commands for PgBouncer
//! - `follower` — pauses, redirects and resumes its clients
//! - `silent` — finds the standbys that have stopped answering
//! - `guard` — a second process, which resumes them if the follower does not

mod console;
mod follower;
mod guard;
mod ini;
mod set_up;
mod silent;

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use log::LevelFilter;
use pgraft::sys::daemon::become_user;
use pgraft::sys::effective_uid;

use super::client::Client;
use super::watcher::TIMEOUT_SECONDS;
use super::{Connection, Exit, Failure, context};
use crate::base::error::Error;
use crate::base::logging;
use console::Console;
use follower::Follower;

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Point PgBouncer to the primary after each change, and hold its clients meanwhile
    Pgbouncer(Options),
}

#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    connection: Connection,
    /// The configuration file of PgBouncer.
    #[arg(long, value_name = "FILE", default_value = "/etc/pgbouncer/pgbouncer.ini")]
    ini: PathBuf,
    /// Make this database of PgBouncer lead to the primary, and NAME_ro to the standbys. Starts a
    /// service that follows, and exits. Repeat the option for further databases.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    set_up: Vec<String>,
    /// Show what --set-up would do, without doing it.
    #[arg(long, requires = "set_up")]
    dry_run: bool,
    /// Point PgBouncer to the present primary, and exit.
    #[arg(long, conflicts_with = "set_up")]
    once: bool,
    #[arg(long, hide = true)]
    guard: bool,
}

/// `pgbouncer.ini`, and the files in the directory beside it.
#[derive(Clone)]
struct Files {
    ini: PathBuf,
    directory: PathBuf,
    databases: PathBuf,
    context: PathBuf,
    paused: PathBuf,
}

impl Files {
    fn of(ini: &Path) -> Result<Files, Error> {
        let ini = fs::canonicalize(ini).map_err(Error::file("find", ini))?;
        let directory = ini.with_added_extension("pgraft");
        let [databases, context, paused] =
            ["databases.ini", "pgraftctl.conf", "paused"].map(|name| directory.join(name));
        Ok(Files { ini, directory, databases, context, paused })
    }
}

pub fn run(options: &Options) -> Result<Exit, Failure> {
    let files = Files::of(&options.ini)?;
    if !options.set_up.is_empty() {
        return set_up::run(&files, &options.set_up, &options.connection, options.dry_run);
    }
    let owner = fs::metadata(&files.directory).map_err(|error| {
        Failure::from(Error::file("access", &files.directory)(error))
            .hint("Run this command once with --set-up DATABASE.")
    })?;
    // Only the user of PgBouncer needs no password for its console.
    if effective_uid() == 0 {
        become_user(owner.uid(), owner.gid())
            .map_err(Error::system("switch to PgBouncer's user"))?;
    }
    logging::start(LevelFilter::Info);
    let console = Console::of(&files.ini)?;
    if options.guard {
        return guard::run(&files, console);
    }
    let lock = File::open(&files.directory).map_err(Error::file("open", &files.directory))?;
    if !options.once && lock.try_lock().is_err() {
        return Err(Failure::refused("another process follows for this PgBouncer"));
    }
    let client = || {
        let (given, _) =
            context::load(&files.context, &options.connection).map_err(Failure::refused)?;
        Client::without_context(&Connection { timeout: TIMEOUT_SECONDS, ..given })
    };
    let mut follower = Follower::new(files.clone(), console);
    if options.once {
        return follower.point_once(&client()?);
    }
    loop {
        follower.follow(&client()?)?;
    }
}
