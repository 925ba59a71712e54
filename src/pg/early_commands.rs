//! Limits the time of a `restore_command` that a standby runs before its replay begins. Later, the
//! worker does that (`server/reconciler/archive.rs`), but after a crash it does not exist yet.

use std::cell::Cell;
use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use super::{guc, startup};

/// The limit doubles after each ended command, because the archive may only be slow.
const FIRST_LIMIT: Duration = Duration::from_secs(15);
/// A start asks for many files. After a command was ended, the others fail at once for this time.
const PAUSE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

thread_local! {
    static LIMIT: Cell<Duration> = const { Cell::new(FIRST_LIMIT) };
    static LAST_ENDED: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Runs a shell command in the startup process. Returns `None` if it was ended or not started.
/// A backup may have no WAL of its own, so there an ended command is repeated.
pub(super) fn run(command: &CStr) -> Option<ExitStatus> {
    while LAST_ENDED.get().is_none_or(|ended| ended.elapsed() >= PAUSE || is_backup()) {
        let command = OsStr::from_bytes(command.to_bytes());
        let mut shell = Command::new("/bin/sh").arg("-c").arg(command).spawn().ok()?;
        let deadline = Instant::now() + LIMIT.get();
        while Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
            if let Some(status) = shell.try_wait().ok()? {
                return Some(status);
            }
        }
        pgrx::log!("pgraft: {}", startup::ENDING_RESTORE_COMMAND);
        startup::kill_descendants(shell.id().cast_signed());
        shell.kill().and_then(|()| shell.wait()).ok()?;
        LIMIT.set(LIMIT.get() * 2);
        LAST_ENDED.set(Some(Instant::now()));
    }
    None
}

/// Whether the label of a backup is still there. A rewound server has one, too, but also its WAL.
fn is_backup() -> bool {
    let label = std::fs::read(guc::data_directory().join("backup_label"));
    label.is_ok_and(|label| !String::from_utf8_lossy(&label).contains("METHOD: pg_rewind"))
}
