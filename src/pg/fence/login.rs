//! Login triggers in the sessions of ramd, which must log in to make the standby that commits need.
//!
//! What they write waits for no standby. But they may also need a lock that a waiting commit holds,
//! so they do not run at all while standbys are missing. Any client can call itself ramd, so that
//! needs the attribute `REPLICATION`, whose physical connections never fire these triggers.

use std::ffi::CStr;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys;

use super::admission::message_start;
use crate::pg::synchronous;

/// The statement timestamp during the login, if ramd is the client. Its first query gets a new one.
static LOGIN_OF_RAMD: AtomicI64 = AtomicI64::new(i64::MIN);

/// Runs before the commit of a session's first transaction, which precedes that of the triggers.
/// It also refuses other clients than ramd if they would use its reserve of connections.
#[cold]
#[pgrx::pg_guard]
pub(super) extern "C-unwind" fn before_triggers() {
    // SAFETY: variables of this process, which is in a transaction. The name is never null.
    unsafe {
        let is_ramd = CStr::from_ptr(pg_sys::application_name) == c"ramd";
        super::reserve::publish_limit(is_ramd);
        if !is_ramd {
            return super::reserve::check_login();
        }
        LOGIN_OF_RAMD.store(message_start(), Relaxed);
        if pg_sys::MyDatabaseHasLoginEventTriggers
            && synchronous::lacks_standbys()
            && pg_sys::has_rolreplication(pg_sys::GetSessionUserId())
        {
            pg_sys::MyDatabaseHasLoginEventTriggers = false;
        }
    }
}

/// Whether ramd is the client, and its login has not ended.
#[inline]
pub(super) fn is_of_ramd() -> bool {
    LOGIN_OF_RAMD.load(Relaxed) == message_start()
}
