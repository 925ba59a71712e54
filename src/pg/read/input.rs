//! Notices the messages of the client. PostgreSQL has no hook before it takes the snapshot of a
//! statement and looks up its tables. But all input, encrypted or not, comes from `recv()`, which
//! pgraft wraps in the processes that have `pgraft.read`. It also wraps `SSL_read()`, to see which
//! messages need no wait. With GSSAPI encryption, all of them wait.

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, CString, c_int, c_void};
use std::sync::OnceLock;

use pgrx::pg_sys;

use super::{IS_CHECKED, check, setting};
use crate::client_messages::{self, Position};
use crate::pg::internals::symbols::pq_buffer_remaining_data;
use crate::pg::{facts, sender};
use crate::sys::imports;

/// The length of a `Sync` message.
const SYNC_BYTES: usize = 5;
/// `PQ_RECV_BUFFER_SIZE`
const BUFFER_BYTES: usize = 8192;

thread_local! {
    /// The unread bytes that the socket had at the last check. TLS reads each record in two parts.
    static QUEUED_BYTES: Cell<usize> = const { Cell::new(0) };
    /// Whether input has arrived that the last wait does not cover.
    static IS_NEW: Cell<bool> = const { Cell::new(false) };
    /// The position in the message stream at which the next input begins, if it is known.
    static POSITION: Cell<Option<Position>> = const { Cell::new(None) };
    /// Received input that is kept for PostgreSQL's next read; less than `BUFFER_BYTES`.
    static HELD_BACK: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    /// Whether the last input was so long that TLS or GSSAPI may hold a part of it.
    static WAS_LONG: Cell<bool> = const { Cell::new(false) };
    /// Whether no message of the last input takes a snapshot.
    static NEEDS_NO_DATA: Cell<bool> = const { Cell::new(false) };
    /// Whether `recv()` is called by `SSL_read()`.
    static IS_DECRYPTING: Cell<bool> = const { Cell::new(false) };
}

type SslRead = unsafe extern "C-unwind" fn(*mut c_void, *mut c_void, c_int) -> c_int;
static SSL_READ: OnceLock<SslRead> = OnceLock::new();

/// Returns whether this process notices its input.
pub(super) fn install() -> bool {
    static IS_INSTALLED: OnceLock<bool> = OnceLock::new();
    if facts::client_socket().is_some() {
        sender::wrap_output();
    }
    // SAFETY: the functions have the signatures of the originals. PostgreSQL unloads no library.
    *IS_INSTALLED.get_or_init(|| unsafe {
        let original = libc::dlsym(libc::RTLD_DEFAULT, c"SSL_read".as_ptr());
        if !original.is_null() {
            SSL_READ.get_or_init(|| std::mem::transmute::<*mut c_void, SslRead>(original));
            // Without it, each encrypted message waits.
            let _ = imports::replace(c"SSL_read", decrypt as *const ());
        }
        imports::replace(c"recv", receive as *const ()).is_ok()
    })
}

unsafe extern "C-unwind" fn decrypt(session: *mut c_void, to: *mut c_void, room: c_int) -> c_int {
    // SAFETY: the arguments are unchanged.
    unsafe {
        let read = || {
            IS_DECRYPTING.set(true);
            let bytes = SSL_READ.wait()(session, to, room);
            IS_DECRYPTING.set(false);
            bytes as isize
        };
        read_messages(to.cast(), room as usize, read) as c_int
    }
}

unsafe extern "C-unwind" fn receive(
    socket: c_int,
    to: *mut c_void,
    room: usize,
    flags: c_int,
) -> isize {
    let is_client = Some(socket) == facts::client_socket();
    // SAFETY: the arguments are unchanged.
    unsafe {
        let read = || {
            let bytes = libc::recv(socket, to, room, flags);
            if bytes > 0 && is_client {
                on_input(socket, bytes as usize, room);
            }
            bytes
        };
        match is_client && !IS_DECRYPTING.get() {
            true => read_messages(to.cast(), room, read),
            false => read(),
        }
    }
}

/// Fills `to` with the input that was held back, or else by `read`, which works like `recv()`.
///
/// # Safety
/// `to` must be valid for writes of `room` bytes.
unsafe fn read_messages(to: *mut u8, room: usize, read: impl FnOnce() -> isize) -> isize {
    // SAFETY: as the caller's promise. The slice has only bytes that were written.
    let data = unsafe {
        let held = HELD_BACK.with_borrow_mut(|held| {
            let next = held.drain(..room.min(held.len()));
            to.copy_from_nonoverlapping(next.as_slice().as_ptr(), next.len());
            next.len()
        });
        let bytes = if held > 0 { held as isize } else { read() };
        if bytes <= 0 {
            return bytes;
        }
        std::slice::from_raw_parts(to, bytes as usize)
    };
    let before = POSITION.take().filter(|_| setting::age_ns().is_some());
    let part = before.and_then(|position| position.next_part(data));
    let (data, later) = data.split_at(part.as_ref().map_or(data.len(), |part| part.bytes));
    if !later.is_empty() {
        HELD_BACK.with_borrow_mut(|held| *held = [later, held].concat());
    }
    POSITION.set(part.as_ref().map(|part| part.end));
    let is_within_message = before.is_some_and(|position| position != Position::default());
    on_messages(data, is_within_message, part.is_none_or(|part| part.has_statement));
    data.len() as isize
}

fn on_input(socket: c_int, bytes: usize, room: usize) {
    WAS_LONG.set(bytes > BUFFER_BYTES);
    if let Some(left) = QUEUED_BYTES.take().checked_sub(bytes) {
        QUEUED_BYTES.set(left);
    } else if setting::age_ns().is_some() {
        let mut queued: c_int = 0;
        if bytes == room {
            // SAFETY: the kernel writes one number. After a failure, the rest is checked again.
            unsafe { libc::ioctl(socket, libc::FIONREAD, &mut queued) };
        }
        QUEUED_BYTES.set(queued as usize);
        IS_NEW.set(true);
        // The process may have inherited the setting.
        sender::wrap_output();
    }
}

fn on_messages(data: &[u8], is_within_message: bool, has_statement: bool) {
    // The rest of a long `Bind` must not wait again, because `Parse` has taken locks meanwhile.
    if (has_statement || !is_within_message) && IS_NEW.take() {
        IS_CHECKED.set(false);
    }
    // During a statement, this is the data of COPY.
    let may_wait = setting::age_ns().is_some() && running_text().is_none();
    NEEDS_NO_DATA
        .set(may_wait && !is_within_message && client_messages::need_no_data(data, prepared_text));
    if may_wait && !NEEDS_NO_DATA.get() {
        check();
    }
}

/// Called before `ReadyForQuery`.
pub(super) fn note_boundary() {
    if setting::age_ns().is_some() && buffered_bytes() == 0 {
        POSITION.set(Some(Position::default()));
    }
}

fn buffered_bytes() -> usize {
    // SAFETY: reads variables of this process.
    unsafe { pq_buffer_remaining_data() as usize }
}

fn prepared_text(name: &[u8]) -> Option<&'static [u8]> {
    let name = CString::new(name).ok()?;
    // SAFETY: a lookup that raises no error. The text lasts until PostgreSQL handles a message.
    unsafe {
        let statement = pg_sys::FetchPreparedStatement(name.as_ptr(), false).as_ref()?;
        Some(CStr::from_ptr(statement.plansource.as_ref()?.query_string).to_bytes())
    }
}

/// Whether a query that starts now is called by `FETCH`, or by `Execute` for an earlier `SELECT`.
pub(super) fn is_fetching() -> bool {
    // SAFETY: null, or the portal that runs.
    let strategy = unsafe { pg_sys::ActivePortal.as_ref() }.map(|portal| portal.strategy);
    running_text().is_some_and(client_messages::reads_nothing)
        || (NEEDS_NO_DATA.get() && strategy == Some(pg_sys::PortalStrategy::PORTAL_ONE_SELECT))
}

fn running_text() -> Option<&'static [u8]> {
    // SAFETY: null, or a string that lasts until the end of the message.
    unsafe { pg_sys::debug_query_string.as_ref().map(|text| CStr::from_ptr(text).to_bytes()) }
}

/// Whether a command that reads data may follow the present one without further input.
pub(super) fn has_more() -> bool {
    if NEEDS_NO_DATA.get() {
        return false;
    }
    let text = running_text().unwrap_or_default().trim_ascii_end();
    text.strip_suffix(b";").unwrap_or(text).contains(&b';')
        || buffered_bytes() > SYNC_BYTES
        || WAS_LONG.get()
}
