//! Starts and stops the server. A fast shutdown that takes too long and makes no progress becomes
//! an immediate one, and that one a kill, so that ramd can also stop a server that hangs.

use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgraft::cluster::NodeRequest;
use pgraft::config::Config;
use pgraft::node::host::local;
use pgraft::repair::{Shutdown, Stage};
use pgraft::storage::Owner;
use pgraft::sys::{children, is_stopped, pid_in_use};
use pgraft::wal_files::is_segment_name;

use super::{debian, settings, site, slots, start_options, tablespaces, unarchived};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files;
use crate::base::program::Program;
use crate::base::watch::Watch;
use crate::model::reporter::Disk;
use crate::observe::configuration::loads_pgraft;
use crate::observe::page::Page;
use crate::observe::server::{Server, is_hidden, parse_pid_file, works_in};
use crate::observe::sql::Target;
use crate::observe::{checkpoint, control_data, next_start, rollback, server_log};

const IMMEDIATE_TIMEOUT: Duration = Duration::from_secs(10);
/// The processes of a killed postmaster end by themselves, unless they are stopped.
const ORPHANS_TIMEOUT: Duration = Duration::from_secs(5);
/// In [`Shutdown::Prompt`] and in a restart, standbys get this time to receive the last WAL.
const SENDERS_TIMEOUT: Duration = Duration::from_secs(3);
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(500);
/// The progress of a stop that has exceeded its time limit.
pub const LAST_CHECKPOINT: &str = "the shutdown is still writing its checkpoint";
/// A checkpointer that neither writes nor waits for the disk for so long is stuck.
const CHECKPOINT_IDLE_MAX: Duration = Duration::from_secs(4);
/// The wait for a disk that hangs looks like progress.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3600);
/// pgraft has shorter limits.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const DRAIN_ANSWER_TIMEOUT: Duration = Duration::from_millis(300);
const DRAIN_INTERVAL: Duration = Duration::from_millis(2);
const BLANK_LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// A start also fails if the server is killed, so new settings get this many attempts.
const STARTS_ON_TRIAL: u32 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts the server and waits until it accepts connections. Returns what was done.
pub fn start(daemon: &Daemon, server: &Server) -> Result<String> {
    start_within(daemon, server, daemon.settings.start_timeout)
}

/// Like [`start`], but waits at most `timeout` for connections.
pub fn start_within(daemon: &Daemon, server: &Server, timeout: Duration) -> Result<String> {
    if daemon.state.get().progress.stage != Stage::None {
        return Err(Error::RepairPending);
    }
    if let Some(postmaster) = server.postmaster() {
        return Ok(format!("already running as process {}", postmaster.pid));
    }
    if !server.has_data() {
        return Err(Error::NoDataDirectory(daemon.settings.data.clone()));
    }
    // On such a disk, the server would crash repeatedly.
    let wal = daemon.settings.data.join("pg_wal");
    if wal.exists() && pgraft::node::host::disks::has_failed(&wal) {
        return Err(Error::FailedDisk(wal));
    }
    end_orphans(daemon, server)?;
    // These are the rights that PostgreSQL and pgraft refuse.
    for (dir, refused) in [(server.data(), 0o027), (&daemon.current_pgraft_conf().data_dir, 0o022)]
    {
        files::make_private(dir, refused).unwrap_or_else(|error| log::warn!("{error}"));
    }
    if let Err(error) = settings::apply(daemon) {
        log::warn!("could not apply the settings of the cluster: {error}");
    }
    if let Err(error) = settings::apply_delay(daemon) {
        log::warn!("could not apply the delay of this standby: {error}");
    }
    tablespaces::make_links_absolute(server.data()).unwrap_or_else(|error| log::warn!("{error}"));
    slots::drop_damaged(server.data()).unwrap_or_else(|error| log::warn!("{error}"));
    // If the data directory was moved or upgraded, ramd.conf says which one is the member.
    let raft = &daemon.current_pgraft_conf().data_dir;
    if let Ok(Some(former)) = Owner::other_than(server.data(), raft)
        && Server::in_directory(&former.data).postmaster().is_none()
        && let Err(error) = (Owner { data: server.data().to_owned(), ..former }).store(raft)
    {
        log::warn!("{error}");
    }
    check_libraries(daemon, server)?;
    remove_stale_lock_files(daemon)?;
    check_wal_is_mounted(server)?;
    site::watch::recall_pairing(daemon).unwrap_or_else(|error| log::warn!("{error}"));
    if !daemon.state.get().site.follows {
        // This site goes on if the other one does not answer.
        let _ = site::watch::check(daemon);
    }
    demote_if_behind_archive(daemon, server)?;
    if is_member(daemon) {
        slots::suspend_synchronization(daemon, server).unwrap_or_else(|it| log::warn!("{it}"));
    }
    let mut started = launch(daemon, server, timeout);
    let again = || {
        end_orphans(daemon, server)?;
        remove_stale_lock_files(daemon)?;
        launch(daemon, server, timeout)
    };
    for _ in 1..STARTS_ON_TRIAL {
        if started.is_err() && !settings::ledger(daemon).proven.is_empty() {
            started = again();
        }
    }
    let Err(Error::StartFailed { reason, .. }) = &started else { return started };
    let other = settings::start_with_other_values(daemon, server, reason, again);
    other.inspect_err(|error| log::warn!("{error}")).ok().flatten().map_or(started, Ok)
}

/// Fails if `pg_wal` is a link to a directory without segments, except in a restored backup. A
/// start would write into the empty mount point, and the WAL on the disk would be lost.
pub fn check_wal_is_mounted(server: &Server) -> Result<()> {
    let (data, wal) = (server.data(), server.data().join("pg_wal"));
    let Ok(location) = fs::read_link(&wal) else { return Ok(()) };
    let is_segment = |file: &fs::DirEntry| file.file_name().to_str().is_some_and(is_segment_name);
    let is_restored =
        checkpoint::read_label(data)?.is_some() || data.join("recovery.signal").exists();
    match is_restored || files::entries(&wal)?.iter().any(is_segment) {
        true => Ok(()),
        false => Err(Error::NoWalDisk(location)),
    }
}

/// If all machines were rolled back, no node knows of the later WAL. The standbys would restore it,
/// while the primary writes other WAL at the same positions.
fn demote_if_behind_archive(daemon: &Daemon, server: &Server) -> Result<()> {
    let has = |name| server.data().join(name).exists();
    if is_member(daemon)
        && !(has("standby.signal") || has("recovery.signal"))
        && let Ok(own) = control_data::read(server)
        && own.was_primary()
        && rollback::is_behind_archive(daemon, server, &own)
    {
        log::warn!("starting as a standby, because the archive has later WAL of this server");
        files::replace(&server.data().join("standby.signal"), "")?;
    }
    Ok(())
}

fn launch(daemon: &Daemon, server: &Server, timeout: Duration) -> Result<String> {
    let settings = &daemon.settings;
    let log = &settings.server_log;
    let log_length = server_log::length(log);
    let mut program = Program::new(&server.program("pg_ctl"))
        .arg("start")
        .arg("-D")
        .arg(&settings.data)
        .args(["-w", "-s", "-t", &timeout.as_secs().to_string(), "-l"])
        .arg(log);
    if let Some(file) = &settings.config_file {
        program = program.arg("-o").arg(format!("-c config_file='{}'", file.display()));
        program = debian::configure(program, file);
    }
    program = start_options::configure(program, daemon, server);
    let started = SystemTime::now();
    let result = program.may_start_services().run(daemon);
    match (server.postmaster(), result) {
        (Some(postmaster), Ok(_)) => Ok(format!("process {}", postmaster.pid)),
        // Recovery may take long, and a standby may wait for WAL.
        (Some(postmaster), Err(_)) => {
            Ok(format!("process {} does not accept connections yet", postmaster.pid))
        }
        (None, result) => {
            let messages = server_log::collected_since(&settings.data, started)
                .unwrap_or_else(|| server_log::logged_since(log, log_length));
            let reason = match (server_log::fatal_line(&messages), result) {
                (Some(line), _) => line.to_owned(),
                (None, Err(error)) => error.to_string(),
                (None, Ok(_)) => "it ended at once".to_owned(),
            };
            Err(Error::StartFailed {
                lasting: server_log::lasting_cause(&reason),
                reason,
                log: log.clone(),
            })
        }
    }
}

/// Fails if the server would not start again as a member, because of an error in its files.
pub fn check_restart(daemon: &Daemon, server: &Server) -> Result<()> {
    let settings = &daemon.settings;
    // The files may be empty, or those of another node.
    if daemon.state.get().progress.stage != Stage::None {
        return Err(Error::RepairPending);
    }
    check_pgraft_files(daemon)?;
    // With a full disk, the shutdown ends in a crash. A server that is down may still be started.
    if server.postmaster().is_some() {
        check_space(&settings.data)?;
    }
    // `postgres -C` fails on an invalid name from pgraft 1.2, which `start` removes.
    if !settings::has_invalid_name(daemon) && !loads_pgraft(settings, server)? && is_member(daemon)
    {
        return Err(Error::WithoutPgraft);
    }
    next_start::check(settings, server)?;
    // A server that does not answer may need the restart all the more.
    let own = Target::local(daemon).ok();
    let error = own.and_then(|own| next_start::error_in_rules(&own, settings.probe_timeout));
    error.map_or(Ok(()), |error| Err(Error::BrokenFile(error)))
}

/// Fails if the file system of this path is full.
pub fn check_space(path: &Path) -> Result<()> {
    match Disk::of(path).is_some_and(Disk::is_full) {
        true => Err(Error::FullDisk(path.to_owned())),
        false => Ok(()),
    }
}

/// Fails if `pgraft.conf` or a file that it names has an error. A reload would ignore them all.
pub fn check_pgraft_files(daemon: &Daemon) -> Result<()> {
    Config::load(&daemon.settings.pgraft_config)?.next_security(&daemon.settings.data)?;
    Ok(())
}

/// Fails if this is the server of a member and would start without pgraft.
fn check_libraries(daemon: &Daemon, server: &Server) -> Result<()> {
    // If the configuration has an error, PostgreSQL reports it.
    let lacks_pgraft = || loads_pgraft(&daemon.settings, server).is_ok_and(|loads| !loads);
    match is_member(daemon) && lacks_pgraft() {
        true => Err(Error::WithoutPgraft),
        false => Ok(()),
    }
}

/// Whether the server may belong to a member, so that it needs pgraft's fence.
pub fn is_member(daemon: &Daemon) -> bool {
    daemon.current_pgraft_conf().integration_enabled
        && daemon.settings.data.join("pgraft.member").exists()
}

/// Lets the clients of a primary end their transactions. The caller must then stop the server
/// within a second, or new transactions begin again.
pub fn drain(pgraft: &Config) {
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    // An error is no reason to keep a server running.
    let ask = || local::ask(&pgraft.data_dir, &NodeRequest::Drain, DRAIN_ANSWER_TIMEOUT);
    while matches!(ask(), Ok(Ok(done)) if !done.value) && Instant::now() < deadline {
        sleep(DRAIN_INTERVAL);
    }
}

/// Stops the server and waits until all its processes have ended. Returns what was done.
pub fn stop(daemon: &Daemon, server: &Server, shutdown: Shutdown) -> Result<String> {
    stop_with_patience(daemon, server, shutdown, daemon.settings.stop_timeout / 2)
}

/// A fast shutdown that waits only briefly for standbys and subscribers, which get the rest after
/// the start.
pub fn stop_for_restart(daemon: &Daemon, server: &Server) -> Result<String> {
    stop_with_patience(daemon, server, Shutdown::Fast, SENDERS_TIMEOUT)
}

/// PostgreSQL would wait for a replication client that hangs until `wal_sender_timeout`, and the
/// immediate shutdown that follows would empty unlogged tables. So WAL senders end after
/// `patience`.
fn stop_with_patience(
    daemon: &Daemon,
    server: &Server,
    shutdown: Shutdown,
    patience: Duration,
) -> Result<String> {
    let due = Cell::new(Instant::now() + patience);
    let meanwhile = || {
        if Instant::now() >= due.get() {
            due.set(Instant::now() + SENDERS_TIMEOUT);
            // During the last checkpoint, the senders stay, so that standbys receive it.
            if control_data::read(server).is_ok_and(|control| control.state != "shutting down") {
                end_senders(server);
            }
        }
    };
    let mut done = "it was down";
    if let Some(postmaster) = server.postmaster() {
        let fast = (Signal::SIGINT, daemon.settings.stop_timeout, "stopped");
        let immediate = (Signal::SIGQUIT, IMMEDIATE_TIMEOUT, "stopped by an immediate shutdown");
        let attempts: &[_] = match shutdown {
            Shutdown::Fast | Shutdown::Prompt => &[fast, immediate],
            Shutdown::Immediate => &[immediate],
        };
        let has_ended = || server.postmaster().is_none_or(|now| now.pid != postmaster.pid);
        let successful = attempts.iter().find(|(signal, timeout, _)| {
            // If ramd exits meanwhile, a fast shutdown goes on by itself.
            let is_left_alone = daemon.is_exiting() && *signal != attempts[0].0;
            // A stopped process reacts to SIGKILL only.
            !is_left_alone && !is_stopped(postmaster.pid) && {
                request_shutdown(postmaster.pid, *signal);
                let is_prompt = shutdown == Shutdown::Prompt && *signal == Signal::SIGINT;
                if is_prompt && !wait_until(daemon, SENDERS_TIMEOUT, has_ended) {
                    hurry(daemon, server, *timeout, has_ended);
                    return has_ended();
                }
                let is_down = || {
                    meanwhile();
                    has_ended()
                };
                if wait_until(daemon, *timeout, is_down) {
                    return true;
                }
                if shutdown == Shutdown::Fast && *signal == Signal::SIGINT {
                    daemon.set_progress(LAST_CHECKPOINT.to_owned());
                    await_checkpoint(server, || is_down() || daemon.is_exiting());
                    daemon.set_progress(String::new());
                }
                has_ended()
            }
        });
        done = match successful {
            Some((_, _, done)) => done,
            None if daemon.is_exiting() => return Err(Error::Exiting),
            None => {
                send(postmaster.pid, Signal::SIGKILL);
                if !wait_until(daemon, IMMEDIATE_TIMEOUT, has_ended) {
                    return Err(Error::ProcessesRemain(vec![postmaster.pid]));
                }
                "killed, because it did not stop"
            }
        };
    }
    end_orphans(daemon, server)?;
    Ok(done.to_owned())
}

/// Waits while the checkpointer of a server that shuts down is working. An immediate shutdown would
/// empty the unlogged tables.
fn await_checkpoint(server: &Server, is_over: impl Fn() -> bool) {
    let is_checkpointer = |pid: &i32| has_title(*pid, "checkpointer");
    let Some(pid) = server.processes().into_iter().find(is_checkpointer) else { return };
    let (mut watch, deadline) = (Watch::new(pid), Instant::now() + CHECKPOINT_TIMEOUT);
    while !is_over()
        && watch.idle(String::new).is_none_or(|idle| idle < CHECKPOINT_IDLE_MAX)
        && Instant::now() < deadline
    {
        sleep(POLL_INTERVAL);
    }
}

/// Whether a shutdown has ended its sessions, and no standby needs the rest of it: another server
/// is the primary, or only the archiver still works.
pub fn may_end_shutdown(daemon: &Daemon, server: &Server) -> bool {
    let is_replaced = Page::of_stand_in(daemon.stand_in_page)
        .is_some_and(|page| page.is_current() && ![0, page.node_id].contains(&page.primary_id));
    is_replaced
        || (senders(server).next().is_none()
            && control_data::read(server).is_ok_and(|control| control.is_shut_down()))
}

/// Whether the startup process has exited without completing recovery. In PostgreSQL 18, the
/// postmaster ignores the end of the startup process between a crash and the next replay.
pub fn lacks_startup_process(daemon: &Daemon, server: &Server) -> bool {
    /// At the end of a recovery, the WAL writer starts within this time.
    const GAP_MAX: Duration = Duration::from_secs(3);
    let is_usual = || {
        let postmaster = server.postmaster().filter(|it| !it.is_stopping);
        let children = postmaster.map(|it| children(it.pid)).unwrap_or_default();
        let has = |title| children.iter().any(|pid| has_title(*pid, title));
        !has("checkpointer") || has("startup") || has("walwriter")
    };
    !wait_until(daemon, GAP_MAX, is_usual) && !daemon.is_exiting()
}

/// The processes of `ssl_passphrase_command`, the only shell command that the postmaster runs.
pub fn passphrase_commands(server: &Server) -> Vec<Watch> {
    server.postmaster().map(|it| Watch::new(it.pid).commands()).unwrap_or_default()
}

fn end_senders(server: &Server) {
    senders(server).for_each(|pid| send(pid, Signal::SIGTERM));
}

fn senders(server: &Server) -> impl Iterator<Item = i32> {
    server.processes().into_iter().filter(|pid| has_title(*pid, "walsender"))
}

fn has_title(pid: i32, word: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/cmdline"))
        .is_ok_and(|title| title.split([' ', '\0']).any(|it| it == word))
}

fn request_shutdown(postmaster: i32, signal: Signal) {
    if signal == Signal::SIGQUIT {
        finish_archiving(postmaster);
    }
    send(postmaster, signal);
}

/// After SIGTERM, the archiver completes its command and begins no other.
fn finish_archiving(postmaster: i32) {
    let deadline = Instant::now() + unarchived::COMMAND_TIMEOUT;
    for archiver in children(postmaster).into_iter().filter(|pid| has_title(*pid, "archiver")) {
        send(archiver, Signal::SIGTERM);
        // It may be about to start a command, or to mark a file as archived.
        let mut idle_checks = 0;
        while idle_checks < 2 && Instant::now() < deadline {
            sleep(POLL_INTERVAL);
            idle_checks = if children(archiver).is_empty() { idle_checks + 1 } else { 0 };
        }
    }
}

/// Ends the WAL senders of a server that shuts down, and waits only until it has its checkpoint.
fn hurry(daemon: &Daemon, server: &Server, timeout: Duration, has_ended: impl Fn() -> bool) {
    end_senders(server);
    let deadline = Instant::now() + timeout;
    while !wait_until(daemon, CHECKPOINT_INTERVAL, &has_ended)
        && !control_data::read(server).is_ok_and(|control| control.is_shut_down())
        && Instant::now() < deadline
        && !daemon.is_exiting()
    {}
}

/// Stops the server while no daemon runs. The shutdown of the machine ends what remains.
pub fn stop_with_machine(server: &Server, timeout: Duration) {
    let Some(postmaster) = server.postmaster() else { return };
    let has_ended = || server.postmaster().is_none_or(|now| now.pid != postmaster.pid);
    for (signal, timeout) in [(Signal::SIGINT, timeout), (Signal::SIGQUIT, IMMEDIATE_TIMEOUT)] {
        request_shutdown(postmaster.pid, signal);
        let deadline = Instant::now() + timeout;
        while !has_ended() && Instant::now() < deadline {
            sleep(POLL_INTERVAL);
        }
        if signal == Signal::SIGINT {
            await_checkpoint(server, has_ended);
        }
        if has_ended() {
            return;
        }
    }
}

/// Makes the server reload its configuration.
pub fn reload(server: &Server) -> Result<String> {
    let postmaster = server.postmaster().ok_or(Error::ServerDown)?;
    let sent = kill(Pid::from_raw(postmaster.pid), Signal::SIGHUP);
    sent.map_err(|error| Error::system("signal the server")(error.into()))?;
    Ok("the server reloads its configuration".to_owned())
}

/// Sends a signal to one process. It fails only if the process has ended, which callers check.
fn send(pid: i32, signal: Signal) {
    let _ = kill(Pid::from_raw(pid), signal);
}

/// Waits until the processes of an ended postmaster have ended, and kills those that remain.
fn end_orphans(daemon: &Daemon, server: &Server) -> Result<()> {
    let all_ended = || server.processes().is_empty();
    let any_stopped = || server.processes().into_iter().any(is_stopped);
    if wait_until(daemon, ORPHANS_TIMEOUT, || all_ended() || any_stopped()) && all_ended() {
        return Ok(());
    }
    if server.postmaster().is_some() {
        return Err(Error::StartedByOthers);
    }
    server.processes().into_iter().for_each(|pid| send(pid, Signal::SIGKILL));
    match wait_until(daemon, ORPHANS_TIMEOUT, all_ended) {
        true => Ok(()),
        false => Err(Error::ProcessesRemain(server.processes())),
    }
}

/// Removes the lock files of a killed server: `postmaster.pid`, and that of its Unix socket.
/// PostgreSQL does not start while any process has the pid in them, and pids are reused, above all
/// after a reboot. The files are stale, because no process of the server remains. They are kept if
/// the process works in the data directory, or may do so.
fn remove_stale_lock_files(daemon: &Daemon) -> Result<()> {
    let pid_file = daemon.settings.data.join("postmaster.pid");
    // A power cut leaves such a file. A server that is starting fills it at once.
    let is_blank = || fs::read(&pid_file).is_ok_and(|bytes| bytes.iter().all(|byte| *byte == 0));
    if !wait_until(daemon, BLANK_LOCK_TIMEOUT, || !is_blank()) && !daemon.is_exiting() {
        log::warn!("removing empty lock file \"{}\"", pid_file.display());
        return files::remove(&pid_file);
    }
    let text = fs::read_to_string(&pid_file).unwrap_or_default();
    let Some(pid) = first_pid(&text).filter(|pid| pid_in_use(*pid)) else { return Ok(()) };
    if works_in(pid, &daemon.settings.data) {
        return Err(Error::ForeignProcess { pid, pid_file });
    }
    if is_hidden(pid) {
        // PostgreSQL removes the files itself if the process belongs to another user.
        return Ok(());
    }
    let has_pid = |path: &_| fs::read_to_string(path).is_ok_and(|t| first_pid(&t) == Some(pid));
    let socket_lock =
        parse_pid_file(&text).and_then(|postmaster| postmaster.socket_lock(&daemon.settings.data));
    for path in [Some(pid_file), socket_lock.filter(has_pid)].into_iter().flatten() {
        log::warn!("removing stale lock file \"{}\"", path.display());
        files::remove(&path)?;
    }
    Ok(())
}

/// The pid in a lock file of PostgreSQL. That of a server in single-user mode is negative.
fn first_pid(text: &str) -> Option<i32> {
    text.lines().next()?.trim().parse::<i32>().ok().map(i32::saturating_abs)
}

/// Returns false after the timeout, or when ramd exits.
pub fn wait_until(daemon: &Daemon, timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let started = Instant::now();
    loop {
        if condition() {
            return true;
        }
        if started.elapsed() >= timeout || daemon.is_exiting() {
            return false;
        }
        sleep(POLL_INTERVAL);
    }
}
