//! Logins on the former and the next primary. Clients that look for a server that accepts writes
//! (libpq's `target_session_attrs`) check whether the server is in recovery and whether
//! `default_transaction_read_only` is off. A former primary is not in recovery. So pgraft turns
//! that setting on in each new session there. If a statement fails for this reason, the error's
//! detail names the primary.

use std::ffi::{CStr, CString, c_int, c_void};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pgrx::{PgLogLevel, PgSqlErrorCode, pg_sys};

use crate::pg::internals::symbols::{
    AuthenticationHook, ClientAuthentication_hook, PromoteIsTriggered,
};
use crate::pg::wal::timeline_end;
use crate::pg::{sender, shared};
use crate::shmem::FenceMode;

use super::{admission, refusal, stranded};

/// The level ERROR as a number in C.
const ERROR: c_int = PgLogLevel::ERROR as c_int;
/// Longer than a promotion without a backlog, and shorter than the `connect_timeout` of clients.
const PROMOTION_MAX: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(5);

static mut PREVIOUS_AUTHENTICATION: AuthenticationHook = None;
static mut PREVIOUS_LOG: pg_sys::emit_log_hook_type = None;

/// Whether pgraft made this session read-only.
static READ_ONLY: AtomicBool = AtomicBool::new(false);
/// The detail that was added to the latest error.
static DETAIL: Mutex<Option<CString>> = Mutex::new(None);

/// Installs the hooks. Must run while PostgreSQL preloads libraries.
pub(super) fn install() {
    // SAFETY: this is the postmaster's only thread, and nothing calls the hooks yet.
    unsafe {
        PREVIOUS_AUTHENTICATION = ClientAuthentication_hook;
        ClientAuthentication_hook = Some(on_authentication);
        PREVIOUS_LOG = pg_sys::emit_log_hook;
        pg_sys::emit_log_hook = Some(on_log);
    }
}

/// The authentication hook. It has no guard, for the same reason as `process_utility`.
unsafe extern "C-unwind" fn on_authentication(port: *mut c_void, status: c_int) {
    // SAFETY: `PREVIOUS_AUTHENTICATION` was written before any process was forked, and gets the
    // arguments unchanged.
    unsafe {
        if let Some(previous) = PREVIOUS_AUTHENTICATION {
            previous(port, status);
        }
    }
    if status == pg_sys::STATUS_OK as c_int {
        begin_session();
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn begin_session() {
    admission::begin_session();
    // SAFETY: set when the process read its startup packet.
    if unsafe { pg_sys::am_walsender } {
        sender::wrap_output();
        timeline_end::for_sender();
    }
    let closed = |shared: &&crate::shmem::Shared| shared.page().fence().mode == FenceMode::Closed;
    if shared::get().filter(closed).is_none() {
        return stranded::begin_session();
    }
    // A standby is read-only without this setting, and may become the primary during the session.
    // SAFETY: the first call reads a flag in shared memory. The second sets a boolean without
    // hooks. The client's own startup options have the same source and are applied later, so they
    // win.
    unsafe {
        if pg_sys::RecoveryInProgress() {
            return;
        }
        // In the other order, PostgreSQL would already have queued the new value for the client.
        stop_reporting(c"default_transaction_read_only");
        pg_sys::SetConfigOption(
            c"default_transaction_read_only".as_ptr(),
            c"on".as_ptr(),
            pg_sys::GucContext::PGC_USERSET,
            pg_sys::GucSource::PGC_S_CLIENT,
        );
    }
    READ_ONLY.store(true, Ordering::Relaxed);
    admission::exempt_session();
}

/// Keeps this session from sending a setting of PostgreSQL to its client, and returns the record of
/// the setting. PgBouncer would give the value to later clients, and set it on the next primary.
/// libpq asks for a value that it has not received.
pub(super) fn stop_reporting(name: &CStr) -> *mut pg_sys::config_generic {
    // SAFETY: the function raises an error instead of returning null. The record is private to this
    // process.
    unsafe {
        let record = pg_sys::find_option(name.as_ptr(), false, false, pg_sys::PGERROR as _);
        (*record).flags &= !(pg_sys::GUC_REPORT as i32);
        record
    }
}

/// Delays the end of a login while this standby is being promoted. Otherwise its client would try
/// all servers again and again, which slows the promotion. The login has no snapshot any more.
pub(super) fn await_promotion() {
    let began = Instant::now();
    // SAFETY: both functions read a flag in shared memory.
    while unsafe { pg_sys::RecoveryInProgress() && PromoteIsTriggered() }
        && began.elapsed() < PROMOTION_MAX
    {
        std::thread::sleep(PAUSE);
    }
}

/// Ends a read-only session after a failed transaction, if this server is no longer a former
/// primary. A pool does not reconnect by itself. The setting cannot be turned off instead, because
/// the role or the database may have it, too.
pub(super) fn after_abort() {
    let is_open = |shared: &crate::shmem::Shared| shared.page().fence().mode != FenceMode::Closed;
    // SAFETY: reads a variable of this process. PostgreSQL's handler of the signal only sets flags.
    unsafe {
        if READ_ONLY.load(Ordering::Relaxed)
            && pg_sys::DefaultXactReadOnly
            && shared::get().is_some_and(is_open)
        {
            libc::raise(libc::SIGTERM);
        }
    }
}

/// The log hook, which PostgreSQL calls before it logs a message and sends it to the client. It has
/// no guard, so that an error of the previous hook can pass.
unsafe extern "C-unwind" fn on_log(edata: *mut pg_sys::ErrorData) {
    // SAFETY: PostgreSQL's message exists until it was sent. For the hook see `on_authentication`.
    unsafe {
        let refused = PgSqlErrorCode::ERRCODE_READ_ONLY_SQL_TRANSACTION as c_int;
        let refuses = (*edata).sqlerrcode == refused && (*edata).elevel == ERROR;
        // PostgreSQL releases the texts of an ERROR with their memory context. It frees the texts
        // of other messages one by one, which would fail for texts from Rust.
        let ours = READ_ONLY.load(Ordering::Relaxed) && refuses;
        if ours && (*edata).detail.is_null() && (*edata).hint.is_null() {
            add_detail(&mut *edata);
        }
        crate::pg::backend::site_generation::on_log(&mut *edata);
        if let Some(previous) = PREVIOUS_LOG {
            previous(edata);
        }
    }
}

/// Adds a detail that names the primary, and a hint. The detail stays allocated until the next one
/// replaces it, which is after the message was sent.
fn add_detail(edata: &mut pg_sys::ErrorData) {
    let Some((detail, hint)) = shared::get().map(refusal::of_read_only_session) else { return };
    let (Ok(detail), Ok(mut kept)) = (CString::new(detail), DETAIL.lock()) else { return };
    let detail = kept.insert(detail);
    edata.detail = detail.as_ptr().cast_mut();
    edata.hint = hint.as_ptr().cast_mut();
}
