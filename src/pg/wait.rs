//! The loop in which a process of PostgreSQL waits for pgraft: for the fence, the standbys or the
//! worker. `pgraft.read` and a login during a promotion have loops of their own.

use std::ffi::CStr;
use std::sync::OnceLock;

use pgrx::{check_for_interrupts, pg_sys};

/// The outcome of one check.
pub(super) enum Check<T> {
    Done(T),
    /// Check again after so many nanoseconds, or when the latch of the process is set.
    AgainAfterNs(u64),
}

/// What has ended a wait that must not raise an error.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Interrupt {
    Termination,
    Cancellation,
    DeathOfPostmaster,
}

/// A wait event of the type Extension in `pg_stat_activity`. It is created at its first use, which
/// may raise an error.
pub(super) struct Event(&'static CStr, OnceLock<u32>);

impl Event {
    pub(super) const fn named(name: &'static CStr) -> Event {
        Event(name, OnceLock::new())
    }

    pub(super) fn number(&self) -> u32 {
        // SAFETY: the main thread of a process with shared memory. PostgreSQL copies the name.
        *self.1.get_or_init(|| unsafe { pg_sys::WaitEventExtensionNew(self.0.as_ptr()) })
    }
}

/// Calls `check` until it returns [`Check::Done`]. Raises an error if the query is canceled or the
/// process has to end. `pg_stat_activity` shows `event` meanwhile.
pub(super) fn until<T>(event: u32, check: impl FnMut() -> Check<T>) -> T {
    repeat(event, pg_sys::WL_EXIT_ON_PM_DEATH, check, |_| {
        check_for_interrupts!();
        None
    })
}

/// Like [`until`], but returns an interrupt instead of raising an error, and leaves the interrupt
/// pending. This is for a commit whose record is written, where an error would become a PANIC.
pub(super) fn after_commit<T>(
    event: u32,
    mut check: impl FnMut() -> Check<T>,
) -> Result<T, Interrupt> {
    let check = || match check() {
        Check::Done(value) => Check::Done(Ok(value)),
        Check::AgainAfterNs(ns) => match pending() {
            Some(interrupt) => Check::Done(Err(interrupt)),
            None => Check::AgainAfterNs(ns),
        },
    };
    repeat(event, pg_sys::WL_POSTMASTER_DEATH, check, |woken| {
        (woken & pg_sys::WL_POSTMASTER_DEATH != 0).then_some(Err(Interrupt::DeathOfPostmaster))
    })
}

fn pending() -> Option<Interrupt> {
    // SAFETY: flags that signal handlers set on this thread.
    unsafe {
        if (&raw const pg_sys::ProcDiePending).read_volatile() != 0 {
            return Some(Interrupt::Termination);
        }
        let is_canceled = (&raw const pg_sys::QueryCancelPending).read_volatile() != 0;
        is_canceled.then_some(Interrupt::Cancellation)
    }
}

/// `after_pause` gets the events that have ended a pause, and may end the wait.
fn repeat<T>(
    event: u32,
    on_death_of_postmaster: u32,
    mut check: impl FnMut() -> Check<T>,
    after_pause: impl Fn(u32) -> Option<T>,
) -> T {
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | on_death_of_postmaster;
    loop {
        let ms = match check() {
            Check::Done(value) => return value,
            // Rounded up: a timeout of 0 would make this loop spin during the last millisecond.
            Check::AgainAfterNs(ns) => ns.div_ceil(1_000_000),
        };
        // SAFETY: the main thread of a process that has a PGPROC and waits for its own latch.
        let woken = unsafe {
            let woken = pg_sys::WaitLatch(pg_sys::MyLatch, events as i32, ms as _, event);
            pg_sys::ResetLatch(pg_sys::MyLatch);
            woken
        };
        if let Some(value) = after_pause(woken as u32) {
            return value;
        }
    }
}
