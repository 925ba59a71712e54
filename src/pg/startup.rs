//! Requests to the startup process for which PostgreSQL has no interface
//! (docs/decisions/startup-signal.md). The process inherits a signal handler from the postmaster,
//! and the worker sends the signal with the request as its value.

use std::ffi::{c_int, c_void};
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::SeqCst};

use pgrx::pg_sys::RecoveryTargetTimeLineGoal::RECOVERY_TARGET_TIMELINE_LATEST;
use pgrx::pg_sys::{self, WaitEventIPC::WAIT_EVENT_RESTORE_COMMAND};

use super::{facts, shared, wait_events};

/// The request to follow the latest timeline.
const FOLLOW_LATEST: i32 = 0;
/// The request to install `guard_promotion` as the handler of SIGUSR2, which starts a promotion.
const GUARD_PROMOTION: i32 = -1;
/// The request to give up an outdated target timeline. Its values are in [`TargetReset`].
const RESET_TARGET: i32 = -2;

/// In the startup process, PostgreSQL's own handler of SIGUSR2.
static PROMOTE: AtomicUsize = AtomicUsize::new(0);

/// Makes a standby of the cluster ignore `pg_ctl promote` and `pg_promote()`. The promoted server
/// would be fenced, but would archive a timeline whose number the next primary may choose, too.
#[repr(C)]
pub(super) struct PromotionGuard {
    is_installed: AtomicBool,
    forbids: AtomicBool,
    has_ignored: AtomicBool,
}

impl PromotionGuard {
    /// Forbids or allows promotions. The worker repeats this, because the startup process may not
    /// exist yet.
    pub(super) fn set(&self, forbids: bool) {
        self.forbids.store(forbids, SeqCst);
        // SAFETY: reads a flag in shared memory.
        if forbids && !self.is_installed.load(SeqCst) && unsafe { pg_sys::RecoveryInProgress() } {
            pids(|_| true).for_each(|pid| send(pid, GUARD_PROMOTION));
        }
        if self.has_ignored.swap(false, SeqCst) {
            log::warn!(
                "ignored a request to promote this server, because the cluster chooses its \
                 primary; use pgraftctl switchover, failover or site promote"
            );
        }
    }
}

/// Lets a standby leave a target timeline that it has not reached. If the primary of that timeline
/// is lost at once, the next one may not descend from it, and PostgreSQL would refuse to follow.
#[repr(C)]
pub(super) struct TargetReset {
    replayed: AtomicU32,
    wanted: AtomicU32,
}

impl TargetReset {
    /// Asks the startup process to give up a target that is lower than the `wanted` timeline.
    pub(super) fn request(&self, wanted: u32) {
        self.replayed.store(facts::replayed().1, SeqCst);
        self.wanted.store(wanted, SeqCst);
        pids(|_| true).for_each(|pid| send(pid, RESET_TARGET));
    }

    /// Runs in the startup process, and sets its target to the timeline that is being replayed.
    /// PostgreSQL then chooses the latest timeline again when it runs out of WAL.
    fn apply(&self) {
        // SAFETY: variables of this process. The replay goes by the history that it has read.
        unsafe {
            if pg_sys::recoveryTargetTimeLineGoal == RECOVERY_TARGET_TIMELINE_LATEST
                && pg_sys::recoveryTargetTLI < self.wanted.load(SeqCst)
            {
                pg_sys::recoveryTargetTLI = self.replayed.load(SeqCst);
            }
        }
    }
}

/// PostgreSQL uses no real-time signals.
fn signal() -> c_int {
    libc::SIGRTMIN() + 7
}

/// Installs the handler in the postmaster.
pub(super) fn install() {
    // SAFETY: zero bytes are a valid `sigaction`, and the handler stays loaded.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handle as *const () as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART;
        libc::sigaction(signal(), &action, ptr::null_mut());
    }
}

extern "C" fn handle(_: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: the kernel passes a valid `info`. All calls are async-signal-safe, and the startup
    // process has one thread, which reads the goal anew each time that it runs out of WAL.
    unsafe {
        if pg_sys::MyBackendType != pg_sys::BackendType::B_STARTUP {
            return;
        }
        let errno = *libc::__errno_location();
        match (*info).si_value().sival_ptr as i32 {
            FOLLOW_LATEST => pg_sys::recoveryTargetTimeLineGoal = RECOVERY_TARGET_TIMELINE_LATEST,
            RESET_TARGET => shared::worker_area().target.apply(),
            GUARD_PROMOTION if !shared::worker_area().promotion.is_installed.swap(true, SeqCst) => {
                let mut action: libc::sigaction = std::mem::zeroed();
                libc::sigaction(libc::SIGUSR2, ptr::null(), &mut action);
                PROMOTE.store(action.sa_sigaction, SeqCst);
                action.sa_sigaction = guard_promotion as *const () as usize;
                libc::sigaction(libc::SIGUSR2, &action, ptr::null_mut());
            }
            _ => {}
        }
        *libc::__errno_location() = errno;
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

fn send(pid: i32, request: i32) {
    let value = libc::sigval { sival_ptr: request as usize as *mut c_void };
    // SAFETY: a signal to a process of this server, all of which have the handler.
    unsafe { libc::sigqueue(pid, signal(), value) };
}

/// The auxiliary processes with such a wait event.
fn pids(waits: impl Fn(u32) -> bool) -> impl Iterator<Item = i32> {
    let found = wait_events::of_auxiliary_processes().filter(move |(_, event)| waits(*event));
    // SAFETY: the entry stays in shared memory.
    found.map(|(process, _)| unsafe { (&raw const (*process).pid).read_volatile() })
}

/// Lets recovery go on to later timelines. Shared memory does not say which of the auxiliary
/// processes is the startup process.
pub(super) fn follow_latest_timeline() {
    pids(|_| true).for_each(|pid| send(pid, FOLLOW_LATEST));
}

/// Whether replay waits for `recovery_min_apply_delay`.
pub(super) fn is_delaying() -> bool {
    pids(|event| event == pg_sys::WaitEventTimeout::WAIT_EVENT_RECOVERY_APPLY_DELAY)
        .next()
        .is_some()
}

/// Whether the startup process waits for `restore_command`.
pub(super) fn is_restoring() -> bool {
    pids(|event| event == WAIT_EVENT_RESTORE_COMMAND).next().is_some()
}
