//! Requests to the startup process for which PostgreSQL has no interface
//! (docs/decisions/startup-signal.md). The process inherits a signal handler from the postmaster,
//! and the worker sends the signal with the request as its value.

use std::ffi::{c_int, c_void};
use std::ptr;

use pgrx::pg_sys::RecoveryTargetTimeLineGoal::RECOVERY_TARGET_TIMELINE_LATEST;
use pgrx::pg_sys::{self, WaitEventIPC::WAIT_EVENT_RESTORE_COMMAND};

use super::wait_events;
use crate::sys;

/// The request to follow the latest timeline. Any other value is the pid of a child to end.
const FOLLOW_LATEST: i32 = 0;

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
            // If `system()` saw that a signal has ended the command, the server would end, too.
            // Without the status it returns -1, which is an ordinary failure.
            child if child > 0 && libc::waitpid(child, ptr::null_mut(), libc::WNOHANG) == 0 => {
                libc::kill(child, libc::SIGKILL);
                libc::waitpid(child, ptr::null_mut(), 0);
            }
            _ => {}
        }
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

/// Whether the server was started with another `recovery_target_timeline` than `latest`.
pub(super) fn has_fixed_timeline() -> bool {
    // SAFETY: set before the first fork, and not changed in this process.
    unsafe { pg_sys::recoveryTargetTimeLineGoal != RECOVERY_TARGET_TIMELINE_LATEST }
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

/// The startup process, while it waits for `restore_command`.
pub(super) fn restoring_pid() -> Option<i32> {
    pids(|event| event == WAIT_EVENT_RESTORE_COMMAND).next()
}

/// Ends `restore_command` with all its processes, which could write the file later otherwise.
pub(super) fn end_restore_command() {
    let Some(startup) = restoring_pid() else { return };
    // Until its child has become the shell, the startup process waits with all signals blocked. It
    // would never go on if that child were stopped.
    let name = |pid: i32| std::fs::read(format!("/proc/{pid}/comm")).ok();
    for shell in sys::children(startup).into_iter().filter(|child| name(*child) != name(startup)) {
        log::warn!("ending restore_command, because it takes too long");
        kill_descendants(shell);
        send(startup, shell);
    }
}

/// Leaves the process itself stopped, so that it does not see the end of its children.
fn kill_descendants(pid: i32) {
    // SAFETY: signals to processes that the server has started.
    unsafe {
        libc::kill(pid, libc::SIGSTOP);
        for child in sys::children(pid) {
            kill_descendants(child);
            libc::kill(child, libc::SIGKILL);
        }
    }
}
