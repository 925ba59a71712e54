//! Runs the daemon, from its start to its end.

use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use pgraft::cluster::Address;
use pgraft::config::Config;
use pgraft::server::release::LEFT_FILE;
use pgraft::sys::daemon::{become_user, unset_inaccessible_home};
use pgraft::sys::{effective_uid, libpq};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::act::commands::Commands;
use crate::act::upgrade::switch;
use crate::act::{
    archived_timelines, archiver, control, hooks, interrupted, join, reconciler, site, stand_in,
};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::history::History;
use crate::base::lock::{self, LockFile};
use crate::base::logging;
use crate::base::settings::Settings;
use crate::base::state_file::StateFile;
use crate::changes::Operator;
use crate::cli::options::Options;
use crate::inventory::{Collector, preflight, rounds};
use crate::observe::monitor::Monitor;
use crate::observe::server::Server;
use crate::{api, validate};

/// How long the current action may take to end when ramd exits.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the main thread checks for signals and for a deleted state directory.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the daemon until it receives SIGTERM or SIGINT.
pub fn run(options: &Options) -> Result<()> {
    pgraft::sys::return_freed_memory();
    // After `run_anew`, the process would be called "exe".
    let _ = nix::sys::prctl::set_name(c"ramd");
    let settings = load_settings(options)?;
    if options.validate {
        return validate::run(&settings, options.print);
    }
    let pid_file = options.pid_file.as_deref().map(std::path::absolute).transpose();
    let pid_file = pid_file.map_err(Error::system("find the current directory"))?;
    // ramd must not keep a file system busy. All paths are absolute from here on.
    std::env::set_current_dir("/").map_err(Error::system("change to directory /"))?;
    become_owner(&settings)?;
    unset_inaccessible_home();
    if options.stop_server {
        Config::load(&settings.pgraft_config).iter().for_each(control::drain);
        control::stop_with_machine(&Server::with_settings(&settings, None), settings.stop_timeout);
        return Ok(());
    }
    create_state_directory(&settings.state)?;
    let mut lock = LockFile::lock(&settings.state)?;
    logging::start(settings.log_level);
    if switch::resume(&settings)? {
        return Err(run_anew(options, &settings.path, pid_file.as_deref()));
    }
    let history = History::open(&settings.state)?;
    let state = StateFile::open(&settings.state)?;
    // Must come first, because pgraft.conf may be in the data directory.
    interrupted::restore(&settings, &state)?;
    if settings.data.join(LEFT_FILE).exists() {
        let hint = "To let it join one, see docs/operations/lost.md.";
        return Err(Error::Refused(("this server has left its cluster", hint).into()));
    }
    let pgraft = Config::load(&settings.pgraft_config)?;
    preflight::check_agreement(&settings, &pgraft)?;
    let log_file = options.daemonize.then(|| settings.daemon_log()).or(settings.log_file.clone());
    let daemon = Daemon::new(settings, pgraft, state, history);
    daemon.lock_data_directory()?;
    let listener = api::Listener::open(&daemon.settings)?;
    // The errors until here, such as a port that is in use, go to whoever has started ramd.
    if let Some(file) = &log_file {
        logging::redirect_to(file).map_err(Error::file("open", file))?;
    }
    if options.daemonize {
        go_to_background().map_err(Error::system("run in the background"))?;
    }
    lock.write_pid().map_err(Error::system("write the lock file"))?;
    let _pid_file = PidFile::write(pid_file.as_deref())?;
    let signals = Signals::new([SIGTERM, SIGINT, SIGHUP]);
    let mut signals = signals.map_err(Error::system("handle signals"))?;
    let server = Server::new(&daemon);
    join::prepare(&daemon, &server)?;
    preflight::check_programs(&server)?;
    let bin_directory = server.bin_directory().map(Path::to_owned);
    daemon.state.update(|state| state.bin_directory = bin_directory)?;
    libpq::load(server.bin_directory())?;
    log::info!(
        "ramd {} started for node {} in \"{}\"",
        env!("CARGO_PKG_VERSION"),
        daemon.pgraft.node_id,
        daemon.settings.data.display(),
    );
    let monitor = Monitor::new(&daemon);
    monitor.start(&daemon)?;
    stand_in::start(&daemon)?;
    hooks::start(&daemon, &monitor)?;
    let (commands, requests) = Commands::new();
    let reconciler = reconciler::start(&daemon, &monitor, (requests, commands.actions.clone()))?;
    archiver::start(&daemon, &monitor, &commands)?;
    archived_timelines::start(&daemon, &monitor, &commands)?;
    site::watch::start(&daemon, &monitor, &commands)?;
    let facts = Collector::new(&daemon, &monitor);
    rounds::start(&facts, &commands)?;
    let operator = Operator::new(facts, commands);
    operator.start()?;
    let api = listener.map(|listener| api::start(operator, listener));
    let api = api.transpose()?;
    while !daemon.is_restarting() {
        match signals.pending().next() {
            None => std::thread::park_timeout(POLL_INTERVAL),
            Some(SIGHUP) => {
                reopen_log(log_file.as_deref());
                api.iter().for_each(|api| api::reload(api, &daemon.settings));
            }
            Some(_) => break,
        }
        // Errors are ignored here. `pgraftctl doctor` reports a missing state directory.
        let _ = restore_state_directory(&daemon, &mut lock);
    }
    match daemon.is_restarting() {
        true => log::info!("ramd starts anew with another version of PostgreSQL"),
        false => log::info!("ramd exits; PostgreSQL keeps running"),
    }
    daemon.exit();
    // The next ramd continues an action that has not ended.
    let _ = reconciler.recv_timeout(EXIT_TIMEOUT);
    stand_in::finish();
    archiver::finish();
    match daemon.is_restarting() {
        true => Err(run_anew(options, &daemon.settings.path, pid_file.as_deref())),
        false => Ok(()),
    }
}

/// Replaces this process by a new ramd, even if its program has been replaced. The paths are
/// absolute.
fn run_anew(options: &Options, config: &Path, pid_file: Option<&Path>) -> Error {
    let mut ramd = Command::new("/proc/self/exe");
    ramd.arg0(std::env::args_os().next().unwrap_or_default()).arg("--config").arg(config);
    ramd.args(pid_file.iter().flat_map(|file| ["--pid-file".as_ref(), *file]));
    ramd.args(options.log_level.map(|level| format!("--log-level={level}")));
    Error::system("run ramd anew")(ramd.args(options.daemonize.then_some("--daemonize")).exec())
}

fn load_settings(options: &Options) -> Result<Settings> {
    let path = std::path::absolute(&options.config);
    let path = path.map_err(Error::system("find the current directory"))?;
    let mut settings = Settings::load(&path)?;
    if let Some(join) = &options.join {
        let address = Address::parse(join).map_err(|_| Error::JoinAddress(join.clone()))?;
        settings.join = Some(address);
    }
    settings.log_level = options.log_level.unwrap_or(settings.log_level);
    Ok(settings)
}

/// Switches to the owner of the data directory, as whom PostgreSQL runs. Before the data directory
/// exists, the owner of the state directory or of the parent directory counts.
fn become_owner(settings: &Settings) -> Result<()> {
    let data = &settings.data;
    let existing = [data.as_path(), &settings.state].into_iter().find(|path| path.exists());
    let path = existing.or(data.parent()).unwrap_or(data);
    let owner = fs::metadata(path).map_err(Error::file("access", path))?;
    let own_uid = effective_uid();
    match owner.uid() {
        0 if own_uid == 0 => Err(Error::OwnedByRoot(path.to_owned())),
        uid if own_uid == 0 => {
            // Created now, because the owner may not be able to write to its parent directory.
            if !settings.state.exists() {
                create_state_directory(&settings.state)?;
                let changed = chown(&settings.state, Some(uid), Some(owner.gid()));
                changed.map_err(Error::file("change the owner of", &settings.state))?;
            }
            become_user(uid, owner.gid()).map_err(Error::system("switch to the server's user"))
        }
        uid if uid == own_uid => Ok(()),
        _ => Err(Error::OwnedByOtherUser(path.to_owned())),
    }
}

fn create_state_directory(state: &Path) -> Result<()> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o750).create(state);
    created.map_err(Error::file("create", state))
}

/// Creates the lock file and `state.json` again if they were deleted. No repair works without them.
fn restore_state_directory(daemon: &Daemon, lock: &mut LockFile) -> Result<()> {
    let directory = &daemon.settings.state;
    if matches!(directory.join(lock::NAME).try_exists(), Ok(false)) {
        create_state_directory(directory)?;
        *lock = LockFile::lock(directory)?;
        lock.write_pid().map_err(Error::system("write the lock file"))?;
    }
    daemon.state.restore()
}

/// Continues in a child process without a terminal. Standard error remains the log.
fn go_to_background() -> std::io::Result<()> {
    // The working directory is already /.
    nix::unistd::daemon(true, true)?;
    let null = fs::OpenOptions::new().read(true).write(true).open("/dev/null")?;
    nix::unistd::dup2_stdin(&null)?;
    Ok(nix::unistd::dup2_stdout(&null)?)
}

/// Opens a new log file, after the old one was moved away.
fn reopen_log(file: Option<&Path>) {
    if let Some(file) = file
        && let Err(error) = logging::redirect_to(file)
    {
        log::warn!("could not open log file \"{}\": {error}", file.display());
    }
}

/// The file of `--pid-file`, which is removed when ramd exits.
struct PidFile<'a>(Option<&'a Path>);

impl PidFile<'_> {
    fn write(path: Option<&Path>) -> Result<PidFile<'_>> {
        if let Some(path) = path {
            let written = fs::write(path, format!("{}\n", std::process::id()))
                .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o644)));
            written.map_err(Error::file("write", path))?;
        }
        Ok(PidFile(path))
    }
}

impl Drop for PidFile<'_> {
    fn drop(&mut self) {
        if let Some(path) = self.0 {
            let _ = fs::remove_file(path); // readers must check the process anyway
        }
    }
}
