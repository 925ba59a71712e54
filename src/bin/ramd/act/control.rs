//! Stops the server. A fast shutdown that takes too long and makes no progress becomes an immediate
//! one, and that one a kill, so that ramd can also stop a server that hangs.

use std::cell::Cell;
use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgraft::cluster::NodeRequest;
use pgraft::config::Config;
use pgraft::node::host::local;
use pgraft::repair::Shutdown;
use pgraft::sys::{children, is_stopped};

use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::watch::Watch;
use crate::observe::control_data;
use crate::observe::page::Page;
use crate::observe::server::Server;

/// The maximum time to wait for a running `archive_command` before an immediate shutdown or the
/// exit of ramd. Killing the command could leave an incomplete file in the archive.
pub const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(5);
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
const POLL_INTERVAL: Duration = Duration::from_millis(20);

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
    match shutdown {
        Shutdown::ForRestart => stop_with_patience(daemon, server, Shutdown::Fast, SENDERS_TIMEOUT),
        _ => stop_with_patience(daemon, server, shutdown, daemon.settings.stop_timeout / 2),
    }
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
                // The checkpoint waits for logical consumers, and the standbys need it.
                let logical =
                    Vec::from_iter(senders(server).filter(|it| !has_title(*it, "streaming")));
                match logical.is_empty() {
                    true => end_senders(server),
                    false => logical.into_iter().for_each(|pid| send(pid, Signal::SIGTERM)),
                }
            }
        }
    };
    let mut done = "it was down";
    if let Some(postmaster) = server.postmaster() {
        let fast = (Signal::SIGINT, daemon.settings.stop_timeout, "stopped");
        let immediate = (Signal::SIGQUIT, IMMEDIATE_TIMEOUT, "stopped by an immediate shutdown");
        let attempts: &[_] = match shutdown {
            Shutdown::Fast | Shutdown::Prompt | Shutdown::ForRestart => &[fast, immediate],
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
    let deadline = Instant::now() + ARCHIVE_TIMEOUT;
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
pub fn end_orphans(daemon: &Daemon, server: &Server) -> Result<()> {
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
