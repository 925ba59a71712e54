//! Runs a command of a standby, and ends it with all its processes when its time is over.

use std::os::unix::process::parent_id;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use super::{Field, Request, Setting, State, closed};
use crate::sys::{self, now_boottime_ns};

const SECOND_NS: u64 = 1_000_000_000;
const FIRST_LIMIT_NS: u64 = 15 * SECOND_NS;
/// The limit doubles after so many ended commands, because the archive may only be slow.
const ENDINGS_PER_LIMIT: u64 = 4;
/// The first limit applies again if no command has reached it for this time.
const RESET_AFTER_NS: u64 = 3600 * SECOND_NS;
/// How long a promotion waits for all its requests together, unless the replay advances. The
/// archive may be lost with the primary.
const IN_PROMOTION_NS: u64 = 2 * SECOND_NS;
/// PostgreSQL requests several files before it goes on. After a `restore_command` was ended, the
/// archive is not asked for this time.
const PAUSE_NS: u64 = 5 * SECOND_NS;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Whether a `restore_command` was ended a moment ago.
pub(super) fn is_pausing(state: &State) -> bool {
    let ended_ns = state.get(Field::EndedNs);
    ended_ns != 0 && now_boottime_ns() < ended_ns + PAUSE_NS
}

/// Whether the gate is closed, or `restore_command` is empty by now. The startup process learns the
/// latter only after its requests.
pub(super) fn is_turned_off(state: &State) -> bool {
    closed::is_closed(Path::new(".")) || state.get(Field::Command) == State::checksum(b"")
}

/// Returns `None` if the command was ended or could not be started.
pub(super) fn run(request: &Request, state: &State) -> Option<ExitStatus> {
    let (setting, n) = (request.setting.name(), request.setting as u64);
    let (began_ns, server) = (now_boottime_ns(), parent_id());
    let is_recent = began_ns < state.get_nth(Field::SlowNs, n) + RESET_AFTER_NS;
    let endings = if is_recent { state.get_nth(Field::Endings, n) } else { 0 };
    let limit_ns = FIRST_LIMIT_NS << (endings / ENDINGS_PER_LIMIT).min(16);
    let is_restore = request.setting == Setting::Restore;
    let is_promoting = || is_restore && state.get(Field::Promotion) != 0;
    let replayed = state.get(Field::Replayed);
    let has_advanced = state.get(Field::WaitedAt) != replayed;
    let waited_ns = if has_advanced { 0 } else { state.get(Field::WaitedNs) };

    let spawned = request.shell().spawn();
    let mut shell =
        spawned.inspect_err(|it| eprintln!("pgraft: could not run {setting}: {it}")).ok()?;
    let (status, ns, is_late) = loop {
        let (status, ns) = (shell.try_wait().ok().flatten(), now_boottime_ns() - began_ns);
        let is_late = status.is_none()
            && (ns >= limit_ns || (is_promoting() && waited_ns + ns >= IN_PROMOTION_NS));
        let is_unwanted = parent_id() != server || (is_restore && is_turned_off(state));
        if status.is_some() || is_late || is_unwanted {
            break (status, ns, is_late);
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    if status.is_none() {
        // Its processes could write the file later. One that hangs in the kernel is not awaited.
        sys::kill_tree(shell.id().cast_signed());
    }
    if ns >= FIRST_LIMIT_NS {
        state.set_nth(Field::SlowNs, n, began_ns + ns);
        state.set_nth(Field::Endings, n, endings + u64::from(ns >= limit_ns));
    }
    if is_promoting() {
        let goes_on = !is_late && !status.is_some_and(|it| it.success() && request.is_segment());
        state.set(Field::WaitedNs, if goes_on { waited_ns + ns } else { 0 });
        state.set(Field::WaitedAt, replayed);
    }
    if is_late {
        eprintln!("pgraft: ending {setting}, because it takes too long");
        if is_restore {
            state.set(Field::EndedNs, began_ns + ns);
        }
    }
    status
}
