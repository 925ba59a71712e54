//! Requests to the startup process for which PostgreSQL has no interface
//! (docs/decisions/startup-requests.md). The worker leaves a request in shared memory. The startup
//! process carries it out when it reloads its configuration, in the hook of a setting.

use std::cell::Cell;
use std::ffi::{c_char, c_void};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::{Duration, Instant};

use pgrx::pg_sys::RecoveryTargetTimeLineGoal::RECOVERY_TARGET_TIMELINE_LATEST;
use pgrx::pg_sys::{self, WaitEventIPC::WAIT_EVENT_RESTORE_COMMAND};

use super::setting_hooks;
use crate::pg::{facts, shared, wait_events};

/// The least time between two reloads that the worker causes.
const PROMPT_EVERY: Duration = Duration::from_millis(100);

/// The requests that concern the timeline which the recovery follows.
#[repr(C)]
pub(in crate::pg) struct TargetRequests {
    wants_latest: AtomicBool,
    follows_latest: AtomicBool,
    /// The timeline of the primary; 0 without a request.
    reset_below: AtomicU32,
}

impl TargetRequests {
    /// Lets recovery go on to later timelines.
    pub(in crate::pg) fn follow_latest(&self) {
        self.wants_latest.store(true, SeqCst);
        if !self.follows_latest.load(SeqCst) {
            prompt();
        }
    }

    /// Lets a standby leave a target that it has not reached, if that is lower than the `wanted`
    /// timeline. If the primary of the target is lost at once, the next one may not descend from
    /// it, and PostgreSQL would refuse to follow.
    pub(in crate::pg) fn reset(&self, wanted: u32) {
        self.reset_below.store(wanted, SeqCst);
        prompt();
    }

    /// Runs in the startup process. With the replayed timeline as its target, PostgreSQL chooses
    /// the latest one again when it runs out of WAL.
    fn apply(&self) {
        let (wanted, replayed) = (self.reset_below.swap(0, SeqCst), facts::replayed().1);
        // SAFETY: variables of this process. The replay goes by the history that it has read.
        unsafe {
            if self.wants_latest.load(SeqCst) && !self.follows_latest.swap(true, SeqCst) {
                pg_sys::recoveryTargetTimeLineGoal = RECOVERY_TARGET_TIMELINE_LATEST;
            }
            if pg_sys::recoveryTargetTimeLineGoal == RECOVERY_TARGET_TIMELINE_LATEST
                && pg_sys::recoveryTargetTLI < wanted
            {
                pg_sys::recoveryTargetTLI = replayed;
            }
        }
    }
}

/// Must run while PostgreSQL preloads libraries.
pub(in crate::pg) fn install() {
    extern "C-unwind" fn assign(_conninfo: *const c_char, _extra: *mut c_void) {
        after_reload();
    }
    // SAFETY: nothing else claims this setting. The hook stays loaded.
    unsafe { setting_hooks::claim("primary_conninfo") }.assign_hook = Some(assign);
}

/// Runs in each process that applies a setting for standbys, even if its value is unchanged.
pub(in crate::pg) fn after_reload() {
    // SAFETY: a variable of this process.
    if unsafe { pg_sys::MyBackendType } == pg_sys::BackendType::B_STARTUP {
        shared::worker_area().target.apply();
    }
}

/// Has the startup process reload its configuration if it waits for WAL. Until then, no request
/// matters, and the worker repeats them.
fn prompt() {
    const WAITS: [u32; 3] = [
        pg_sys::WaitEventActivity::WAIT_EVENT_RECOVERY_WAL_STREAM,
        pg_sys::WaitEventTimeout::WAIT_EVENT_RECOVERY_RETRIEVE_RETRY_INTERVAL,
        WAIT_EVENT_RESTORE_COMMAND,
    ];
    thread_local!(static LAST: Cell<Option<Instant>> = const { Cell::new(None) });
    if LAST.get().is_none_or(|last| last.elapsed() >= PROMPT_EVERY)
        && let Some(pid @ 1..) = pids(|event| WAITS.contains(&event)).next()
    {
        LAST.set(Some(Instant::now()));
        // SAFETY: a signal to a process of this server.
        unsafe { libc::kill(pid, libc::SIGHUP) };
    }
}

/// The auxiliary processes with such a wait event.
fn pids(waits: impl Fn(u32) -> bool) -> impl Iterator<Item = i32> {
    let found = wait_events::of_auxiliary_processes().filter(move |(_, event)| waits(*event));
    // SAFETY: the entry stays in shared memory.
    found.map(|(process, _)| unsafe { (&raw const (*process).pid).read_volatile() })
}

/// Whether replay waits for `recovery_min_apply_delay`.
pub(in crate::pg) fn is_delaying() -> bool {
    pids(|event| event == pg_sys::WaitEventTimeout::WAIT_EVENT_RECOVERY_APPLY_DELAY)
        .next()
        .is_some()
}

/// Whether the startup process waits for `restore_command`.
pub(in crate::pg) fn is_restoring() -> bool {
    pids(|event| event == WAIT_EVENT_RESTORE_COMMAND).next().is_some()
}
