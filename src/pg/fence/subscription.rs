//! Has the commits of subscriptions wait for standbys, as long as other commits do.
//!
//! By default a subscription commits with `synchronous_commit = off`, and then tells its publisher
//! that it has the changes. The publisher does not send them again to the next primary, which may
//! lack them.

use std::ffi::CStr;
use std::sync::atomic::{AtomicU32, Ordering};

use pgrx::pg_sys;
use pgrx::pg_sys::SyncCommitLevel::*;

use crate::pg::shared;

/// The subscription's own value of `synchronous_commit` while another one replaces it. No other
/// value has to be replaced.
static OWN: AtomicU32 = AtomicU32::new(SYNCHRONOUS_COMMIT_REMOTE_FLUSH);

// replication/logicalworker.h
unsafe extern "C-unwind" {
    fn IsLogicalWorker() -> bool;
}

/// Sets `synchronous_commit` for the next commit of a subscription. Other processes keep theirs.
#[inline]
pub(super) fn before_commit() {
    // SAFETY: reads a variable of this process.
    if unsafe { IsLogicalWorker() } {
        choose_level();
    }
}

/// Ends the process of a subscription before it tells its publisher of the last commit.
pub(super) fn end_unconfirmed() {
    // SAFETY: the main thread of a process, and its own variables.
    unsafe {
        if IsLogicalWorker() {
            (pg_sys::ProcDiePending, pg_sys::InterruptPending) = (1, 1);
        }
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn choose_level() {
    if !shared::worker_area().needs_standbys() {
        return match OWN.swap(SYNCHRONOUS_COMMIT_REMOTE_FLUSH, Ordering::Relaxed) {
            SYNCHRONOUS_COMMIT_OFF => set(c"off"),
            SYNCHRONOUS_COMMIT_LOCAL_FLUSH => set(c"local"),
            _ => {}
        };
    }
    // SAFETY: a setting, read by this process's main thread.
    let present = unsafe { pg_sys::synchronous_commit as u32 };
    if matches!(present, SYNCHRONOUS_COMMIT_OFF | SYNCHRONOUS_COMMIT_LOCAL_FLUSH) {
        OWN.store(present, Ordering::Relaxed);
        set(c"on");
    }
}

/// As PostgreSQL sets the value of the subscription itself.
fn set(value: &CStr) {
    // SAFETY: the setting exists, and the value is valid. PostgreSQL copies both strings.
    unsafe {
        pg_sys::SetConfigOption(
            c"synchronous_commit".as_ptr(),
            value.as_ptr(),
            pg_sys::GucContext::PGC_BACKEND,
            pg_sys::GucSource::PGC_S_OVERRIDE,
        );
    }
}
