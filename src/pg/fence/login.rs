//! The logins of ramd and of standbys.
//!
//! ramd must log in to make the standby that commits need. So what login triggers write in its
//! sessions waits for no standby. But they may also need a lock that a waiting commit holds, so
//! they do not run at all while standbys are missing.
//!
//! Any client can choose its `application_name`. So the names of pgraft's own clients count only
//! for a role with `REPLICATION`, whose physical connections never fire these triggers anyway.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};

use pgrx::pg_sys;

use super::admission::message_start;
use crate::pg::{facts, synchronous};
use crate::server::release;

/// The statement timestamp during the login, if ramd is the client. Its first query gets a new one.
static LOGIN_OF_RAMD: AtomicI64 = AtomicI64::new(i64::MIN);
/// Whether the role of this session had `REPLICATION` at its login.
static MAY_REPLICATE: AtomicBool = AtomicBool::new(false);

/// The `application_name` of this session if its role may be that of pgraft; otherwise empty.
pub(in crate::pg) fn trusted_name() -> String {
    // SAFETY: variables of this process. The name is never null.
    unsafe {
        match pg_sys::am_walsender || MAY_REPLICATE.load(Relaxed) {
            true => facts::setting(pg_sys::application_name),
            false => String::new(),
        }
    }
}

/// Runs before the commit of a session's first transaction, which precedes that of the triggers.
#[cold]
#[pgrx::pg_guard]
pub(super) extern "C-unwind" fn before_triggers() {
    // SAFETY: variables of this process, which is in a transaction.
    unsafe {
        MAY_REPLICATE.store(pg_sys::has_rolreplication(pg_sys::GetSessionUserId()), Relaxed);
        let client = trusted_name();
        if release::is_ours(&client) {
            allow_idling();
        }
        if client != "ramd" {
            return;
        }
        LOGIN_OF_RAMD.store(message_start(), Relaxed);
        if pg_sys::MyDatabaseHasLoginEventTriggers && synchronous::lacks_standbys() {
            pg_sys::MyDatabaseHasLoginEventTriggers = false;
        }
    }
}

/// A standby copies the failover slots in an ordinary session, which is idle for up to 30 s. If
/// that ends, PostgreSQL drops the copies that are not ready yet.
fn allow_idling() {
    // SAFETY: sets an integer without hooks, which any user may set.
    unsafe {
        pg_sys::SetConfigOption(
            c"idle_session_timeout".as_ptr(),
            c"0".as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_OVERRIDE,
        );
    }
}

/// Whether ramd is the client, and its login has not ended.
#[inline]
pub(super) fn is_of_ramd() -> bool {
    LOGIN_OF_RAMD.load(Relaxed) == message_start()
}
