//! Terminates hung shell commands on a standby, such as `restore_command`. The process
//! that runs a command does this itself, because after a crash the worker starts only with the
//! replay. In a failover, the worker has a shorter limit (`server/reconciler/archive.rs`).

use std::cell::Cell;
use std::ffi::{CStr, OsStr};
use std::io::{self, ErrorKind::TimedOut};
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use pgrx::pg_sys;

use super::{facts, fence, shared, startup, wal_segment};

const FIRST_LIMIT: Duration = Duration::from_secs(15);
/// The limit doubles after so many ended commands, because the archive may only be slow.
const ENDINGS_PER_LIMIT: u32 = 4;
/// The first limit applies again if no command has reached it for this time.
const RESET_AFTER: Duration = Duration::from_secs(3600);
/// PostgreSQL asks for several files before it streams. After a `restore_command` was ended, the
/// next ones fail at once for this time.
const PAUSE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

unsafe extern "C-unwind" {
    /// postmaster/startup.h
    #[cfg_attr(feature = "pg17", link_name = "HandleStartupProcInterrupts")]
    fn ProcessStartupProcInterrupts();
}

/// Runs `command`, which comes from `setting`, and kills it with its children at the limit.
pub(super) fn run(setting: &str, command: &CStr) -> io::Result<ExitStatus> {
    // When a command last reached the first limit, and how many were ended until then.
    thread_local!(static SLOW: Cell<Option<(Instant, u32)>> = const { Cell::new(None) });
    let recent = SLOW.get().filter(|(when, _)| when.elapsed() < RESET_AFTER);
    let endings = recent.map_or(0, |(_, endings)| endings);
    let limit = FIRST_LIMIT * (1 << (endings / ENDINGS_PER_LIMIT).min(16));
    let command = OsStr::from_bytes(command.to_bytes());
    let (mut shell, began) =
        (Command::new("/bin/sh").arg("-c").arg(command).spawn()?, Instant::now());
    let status = loop {
        match shell.try_wait()? {
            None if began.elapsed() < limit => std::thread::sleep(POLL_INTERVAL),
            status => break status,
        }
    };
    if began.elapsed() >= FIRST_LIMIT {
        SLOW.set(Some((Instant::now(), endings + u32::from(status.is_none()))));
    }
    if status.is_none() {
        pgrx::log!("pgraft: ending {setting}, because it takes too long");
        startup::kill_descendants(shell.id().cast_signed());
        shell.kill().and_then(|()| shell.wait())?;
    }
    status.ok_or(TimedOut.into())
}

/// Runs `restore_command`. After a timeout, it is retried as long as the server needs the archive
/// and the setting is unchanged.
pub(super) fn restore(command: &CStr) -> io::Result<ExitStatus> {
    thread_local!(static LAST_ENDED: Cell<Option<Instant>> = const { Cell::new(None) });
    while LAST_ENDED.get().is_none_or(|ended| ended.elapsed() >= PAUSE || needs_archive()) {
        match run("restore_command", command) {
            Err(error) if error.kind() == TimedOut => LAST_ENDED.set(Some(Instant::now())),
            result => return result,
        }
        if reload_changes_command() {
            break;
        }
    }
    Err(TimedOut.into())
}

/// Processes a pending configuration reload, and returns whether it changed `restore_command`.
fn reload_changes_command() -> bool {
    // SAFETY: this is the startup process, which handles interrupts between any two attempts to
    // get WAL. The setting is never null.
    unsafe {
        let before = CStr::from_ptr(pg_sys::recoveryRestoreCommand).to_owned();
        ProcessStartupProcInterrupts();
        *before != *CStr::from_ptr(pg_sys::recoveryRestoreCommand)
    }
}

/// Whether the archive may be the only source of WAL, as for a restored backup or a node without a
/// majority. `pgraftctl recover` would take a failed command for the end of that WAL.
fn needs_archive() -> bool {
    let has_quorum = shared::get().and_then(|it| it.page().view()).is_some_and(|it| it.has_quorum);
    // A member can start from the WAL in `pg_wal`. It tries the archive again during replay.
    let is_starting = || facts::role().is_none() && fence::is_member_by_directory();
    wal_segment::timelines().is_empty() || !(has_quorum || is_starting())
}
