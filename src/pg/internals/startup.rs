//! Requests to the startup process for which PostgreSQL has no interface
//! (docs/decisions/startup-requests.md). The worker leaves a request in shared memory. The startup
//! process carries it out when it reloads its configuration, in the hook of a setting.

use std::cell::Cell;
use std::ffi::{c_char, c_int, c_void};
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use pgrx::pg_sys::RecoveryTargetTimeLineGoal::RECOVERY_TARGET_TIMELINE_LATEST;
use pgrx::pg_sys::{self, WaitEventIPC::WAIT_EVENT_RESTORE_COMMAND};

use super::setting_hooks;
use crate::pg::{facts, shared, wait_events};

/// The least time between two reloads that the worker causes.
const PROMPT_EVERY: Duration = Duration::from_millis(100);

/// In the startup process, PostgreSQL's own handler of SIGUSR2.
static PROMOTE: AtomicUsize = AtomicUsize::new(0);

/// Makes a standby of the cluster ignore `pg_ctl promote` and `pg_promote()`. The promoted server
/// would be fenced, but would archive a timeline whose number the next primary may choose, too.
#[repr(C)]
pub(in crate::pg) struct PromotionGuard {
    is_installed: AtomicBool,
    forbids: AtomicBool,
    has_ignored: AtomicBool,
}

impl PromotionGuard {
    /// Forbids or allows promotions. The worker repeats this, because a startup process without a
    /// record to replay has yet to install the guard.
    pub(in crate::pg) fn set(&self, forbids: bool) {
        self.forbids.store(forbids, SeqCst);
        // SAFETY: reads a flag in shared memory.
        if forbids && !self.is_installed.load(SeqCst) && unsafe { pg_sys::RecoveryInProgress() } {
            prompt();
        }
        if self.has_ignored.swap(false, SeqCst) {
            log::warn!(
                "ignored a request to promote this server, because the cluster chooses its \
                 primary; use pgraftctl switchover, failover or site promote"
            );
        }
    }
}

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
        install_guard();
    }
}

/// Runs in the startup process, and makes [`guard_promotion`] its handler of SIGUSR2, which starts
/// a promotion.
pub(in crate::pg) fn install_guard() {
    if shared::worker_area().promotion.is_installed.swap(true, SeqCst) {
        return;
    }
    // SAFETY: zero bytes are a valid `sigaction`, and the handler stays loaded.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGUSR2, ptr::null(), &mut action);
        PROMOTE.store(action.sa_sigaction, SeqCst);
        action.sa_sigaction = guard_promotion as *const () as usize;
        libc::sigaction(libc::SIGUSR2, &action, ptr::null_mut());
    }
}

/// Handles SIGUSR2: removes the file `promote` if a promotion is forbidden, and otherwise calls
/// PostgreSQL's handler. That one uses `info` and `context` only if it has set `SA_SIGINFO`.
extern "C" fn guard_promotion(signal: c_int, info: *mut libc::siginfo_t, context: *mut c_void) {
    type Handler = extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void);
    let guard = &shared::worker_area().promotion;
    // SAFETY: all calls are async-signal-safe. `PROMOTE` was a handler of this signal, and the
    // working directory is the data directory.
    unsafe {
        if !guard.forbids.load(SeqCst) {
            let promote = std::mem::transmute::<usize, Handler>(PROMOTE.load(SeqCst));
            return promote(signal, info, context);
        }
        let errno = *libc::__errno_location();
        libc::unlink(c"promote".as_ptr());
        guard.has_ignored.store(true, SeqCst);
        *libc::__errno_location() = errno;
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
