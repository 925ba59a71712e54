//! Corrects the timeline that a member begins at the end of a recovery: its number and its parent
//! (docs/decisions/timeline-numbers.md). Keeps it from beginning at a damaged record.

use std::thread::sleep;
use std::time::{Duration, Instant};

use pgrx::pg_sys::{self, RecoveryTargetTimeLineGoal::RECOVERY_TARGET_TIMELINE_NUMERIC};

use crate::archive::Field;
use crate::cluster::NodeRequest;
use crate::pg::backend::command;
use crate::pg::internals::archive_gate;
use crate::pg::internals::symbols::{GetQuitSignalReason, existsTimeLineHistory};
use crate::pg::wal::{damage, timeline_end, timelines};
use crate::pg::{facts, fence, guc, shared};
use crate::shmem::FenceMode;

/// The time for the worker to receive the Raft log. Without a leader, the node's own log is used,
/// which has all timelines if the node was the last primary.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[pgrx::pg_guard]
pub(in crate::pg) extern "C-unwind" fn after_replay() {
    // SAFETY: set when the process starts. Single-user mode has no worker.
    if !unsafe { pg_sys::IsUnderPostmaster } {
        return;
    }
    quit_after_crash();
    super::manual_promotion::after_replay();
    // SAFETY: a variable of this process.
    timeline_end::for_prepared_transactions(facts::replayed().1, unsafe {
        pg_sys::recoveryTargetTLI
    });
    let has = |name| guc::data_directory().join(name).exists();
    let is_standby = has("standby.signal");
    if !(is_standby || has("recovery.signal")) || fence::mode_at_start() == FenceMode::Off {
        return;
    }
    damage::before_promotion();
    if let Err(error) = prepare_timeline(is_standby) {
        pgrx::warning!("pgraft: could not skip the timelines that the cluster has used: {error}");
    }
}

/// `system()` ignores SIGQUIT. If this process outlived a crash and completed its recovery, the
/// postmaster would go on without resetting shared memory.
fn quit_after_crash() {
    // SAFETY: reads a flag in shared memory, and sends a signal to this process.
    unsafe {
        if GetQuitSignalReason() != 0 {
            libc::raise(libc::SIGQUIT);
        }
    }
}

/// PostgreSQL records the target timeline as the parent, even if the replay has not reached it,
/// and takes the first number after it that has no history file.
fn prepare_timeline(is_standby: bool) -> Result<(), String> {
    let replayed = facts::replayed().1;
    // SAFETY: variables of this process, which from now on decide only about the new timeline.
    unsafe {
        // A late request of the worker must not change the parent.
        pg_sys::recoveryTargetTimeLineGoal = RECOVERY_TARGET_TIMELINE_NUMERIC;
        if replayed < pg_sys::recoveryTargetTLI {
            timelines::skip(replayed, pg_sys::recoveryTargetTLI, is_archived)?;
        }
        pg_sys::recoveryTargetTLI = replayed;
    }
    match is_standby {
        // The worker has created placeholders for the timelines before the assigned one.
        true => timelines::skip_archived(replayed, is_gone),
        false => timelines::skip(replayed, last_timeline()?, is_archived),
    }
}

/// Whether `restore_command` has run, and has reported that the history file does not exist.
fn is_gone(timeline: u32) -> bool {
    let state = archive_gate::state();
    state.set(Field::WasMissing, 0);
    !is_archived(timeline) && state.get(Field::WasMissing) != 0
}

fn is_archived(timeline: u32) -> bool {
    // SAFETY: the startup process does the same next. An error ends this process.
    unsafe { existsTimeLineHistory(timeline) }
}

fn last_timeline() -> Result<u32, String> {
    let (shared, deadline) = (shared::get_or_raise(), Instant::now() + LOG_TIMEOUT);
    while !shared.page().view().is_some_and(|view| view.is_current()) && Instant::now() < deadline {
        sleep(POLL_INTERVAL);
    }
    let done = command::ask(shared, &NodeRequest::LastTimeline.into()).map_err(|it| it.message)?;
    done.found.number().ok_or_else(|| "the worker does not know them".to_owned())
}
