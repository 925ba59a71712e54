//! A periodic timer of a backend. PostgreSQL calls its function in a signal handler, sets the
//! latch, and stops the timer after an error.

use std::ffi::c_int;
use std::sync::OnceLock;

use pgrx::pg_sys;

use crate::pg::internals::symbols::{
    RegisterTimeout, TimeoutHandler, disable_timeout, enable_timeout_every,
};

/// PostgreSQL chooses a free id if it gets one that is not its own.
const ANY_ID: c_int = c_int::MAX;

pub(in crate::pg) struct Timer {
    id: OnceLock<c_int>,
    interval_ms: c_int,
    handler: TimeoutHandler,
}

impl Timer {
    pub(in crate::pg) const fn every_ms(interval_ms: c_int, handler: TimeoutHandler) -> Timer {
        Timer { id: OnceLock::new(), interval_ms, handler }
    }

    pub(in crate::pg) fn start(&self) {
        // SAFETY: the main thread of a backend, whose timers exist. The handler stays loaded.
        unsafe {
            let id = self.id.get_or_init(|| RegisterTimeout(ANY_ID, self.handler));
            let first = pg_sys::GetCurrentTimestamp() + i64::from(self.interval_ms) * 1000;
            enable_timeout_every(*id, first, self.interval_ms);
        }
    }

    pub(in crate::pg) fn stop(&self) {
        if let Some(id) = self.id.get() {
            // SAFETY: as in `start`. This does nothing if the timer is off.
            unsafe { disable_timeout(*id, false) };
        }
    }
}
