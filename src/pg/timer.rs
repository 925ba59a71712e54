//! A periodic timer of a backend. PostgreSQL calls its function in a signal handler, sets the
//! latch, and stops the timer after an error.

use std::ffi::c_int;
use std::sync::OnceLock;

use pgrx::pg_sys;

/// PostgreSQL chooses a free id if it gets one that is not its own.
const ANY_ID: c_int = c_int::MAX;

type Handler = unsafe extern "C-unwind" fn();

// utils/timeout.h, which pgrx does not bind.
unsafe extern "C-unwind" {
    fn RegisterTimeout(id: c_int, handler: Handler) -> c_int;
    fn enable_timeout_every(id: c_int, first: pg_sys::TimestampTz, delay_ms: c_int);
    fn disable_timeout(id: c_int, keep_indicator: bool);
}

pub(super) struct Timer {
    id: OnceLock<c_int>,
    interval_ms: c_int,
    handler: Handler,
}

impl Timer {
    pub(super) const fn every_ms(interval_ms: c_int, handler: Handler) -> Timer {
        Timer { id: OnceLock::new(), interval_ms, handler }
    }

    pub(super) fn start(&self) {
        // SAFETY: the main thread of a backend, whose timers exist. The handler stays loaded.
        unsafe {
            let id = self.id.get_or_init(|| RegisterTimeout(ANY_ID, self.handler));
            let first = pg_sys::GetCurrentTimestamp() + i64::from(self.interval_ms) * 1000;
            enable_timeout_every(*id, first, self.interval_ms);
        }
    }

    pub(super) fn stop(&self) {
        if let Some(id) = self.id.get() {
            // SAFETY: as in `start`. This does nothing if the timer is off.
            unsafe { disable_timeout(*id, false) };
        }
    }
}
