//! Waits for the latch, the wake-up socket and the postmaster's death at the same time.
//!
//! Unlike `WaitLatchOrSocket`, this registers the events with the kernel only once: a busy worker
//! waits thousands of times a second.

use std::os::fd::RawFd;

use pgrx::pg_sys;

use crate::pg::wait::Event;
use crate::sys;

static EVENT: Event = Event::named(c"PgraftMain");

/// The events that wake the worker's main thread.
pub(super) struct Events(*mut pg_sys::WaitEventSet);

impl Events {
    /// For the worker's main thread, whose socket is `fd`. The events exist until the process ends.
    pub(super) fn new(fd: RawFd) -> Events {
        // SAFETY: the main thread. The set lives in TopMemoryContext, with no resource owner, and
        // is never freed; the latch and the socket are the process's own and stay until its end.
        unsafe {
            let set = pg_sys::CreateWaitEventSet(std::ptr::null_mut(), 3);
            let add = |events, fd, latch| {
                pg_sys::AddWaitEventToSet(set, events, fd, latch, std::ptr::null_mut());
            };
            add(pg_sys::WL_LATCH_SET, pg_sys::PGINVALID_SOCKET, pg_sys::MyLatch);
            add(pg_sys::WL_SOCKET_READABLE, fd, std::ptr::null_mut());
            add(pg_sys::WL_POSTMASTER_DEATH, pg_sys::PGINVALID_SOCKET, std::ptr::null_mut());
            Events(set)
        }
    }

    /// Waits for an event, or until `until_ns`, CLOCK_BOOTTIME. `false`: the postmaster has died.
    pub(super) fn wait(&self, until_ns: Option<u64>) -> bool {
        let ms = until_ns.map_or(-1, |until_ns| {
            until_ns.saturating_sub(sys::now_boottime_ns()).div_ceil(1_000_000) as _
        });
        let mut event = pg_sys::WaitEvent::default();
        // SAFETY: the main thread, with a set that lives as long as the process. The latch is reset
        // before the worker checks anything, so no wake-up is lost.
        unsafe {
            pg_sys::WaitEventSetWait(self.0, ms, &mut event, 1, EVENT.number());
            pg_sys::ResetLatch(pg_sys::MyLatch);
        }
        event.events != pg_sys::WL_POSTMASTER_DEATH
    }
}
