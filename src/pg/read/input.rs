//! Notices the messages of the client. PostgreSQL has no hook before it takes the snapshot of a
//! statement and looks up its tables. But all input, encrypted or not, comes from `recv()`, which
//! pgraft wraps in the processes that have `pgraft.read`.

use std::cell::Cell;
use std::ffi::{CStr, c_int, c_void};
use std::sync::OnceLock;

use pgrx::pg_sys;

use super::{IS_CHECKED, check, setting};
use crate::pg::{facts, sender};
use crate::sys::imports;

/// The last message of a session. `Sync` has the same length.
const TERMINATE: &[u8] = b"X\0\0\0\x04";
/// `PQ_RECV_BUFFER_SIZE`
const BUFFER_BYTES: usize = 8192;

thread_local! {
    /// The unread bytes that the socket had at the last check. TLS reads each record in two parts.
    static QUEUED_BYTES: Cell<usize> = const { Cell::new(0) };
    /// Whether the last input was so long that TLS or GSSAPI may hold a part of it.
    static WAS_LONG: Cell<bool> = const { Cell::new(false) };
}

// libpq/libpq.h; pgrx has no binding.
unsafe extern "C-unwind" {
    fn pq_buffer_remaining_data() -> isize;
}

/// Returns whether this process notices its input.
pub(super) fn install() -> bool {
    static IS_INSTALLED: OnceLock<bool> = OnceLock::new();
    if facts::client_socket().is_some() {
        sender::wrap_output();
    }
    // SAFETY: `receive` has the signature of `recv()`, and PostgreSQL unloads no library.
    *IS_INSTALLED.get_or_init(|| unsafe { imports::replace(c"recv", receive as *const ()) }.is_ok())
}

unsafe extern "C-unwind" fn receive(
    socket: c_int,
    to: *mut c_void,
    room: usize,
    flags: c_int,
) -> isize {
    // SAFETY: the arguments are unchanged, and the kernel has written so many bytes.
    unsafe {
        let bytes = libc::recv(socket, to, room, flags);
        if bytes > 0 && Some(socket) == facts::client_socket() {
            on_input(socket, std::slice::from_raw_parts(to.cast(), bytes as usize), room);
        }
        bytes
    }
}

fn on_input(socket: c_int, data: &[u8], room: usize) {
    WAS_LONG.set(data.len() > BUFFER_BYTES);
    if let Some(left) = QUEUED_BYTES.take().checked_sub(data.len()) {
        QUEUED_BYTES.set(left);
    } else if setting::age_ns().is_some() && data != TERMINATE {
        let mut queued: c_int = 0;
        if data.len() == room {
            // SAFETY: the kernel writes one number. After a failure, the rest is checked again.
            unsafe { libc::ioctl(socket, libc::FIONREAD, &mut queued) };
        }
        QUEUED_BYTES.set(queued as usize);
        IS_CHECKED.set(false);
        // The process may have inherited the setting.
        sender::wrap_output();
    }
    // During a statement, this is the data of COPY.
    if running_text().is_none() && data != TERMINATE {
        check();
    }
}

fn running_text() -> Option<&'static [u8]> {
    // SAFETY: null, or a string that lasts until the end of the message.
    unsafe { pg_sys::debug_query_string.as_ref().map(|text| CStr::from_ptr(text).to_bytes()) }
}

/// Whether another command may follow the present one without further input.
pub(super) fn has_more() -> bool {
    let text = running_text().unwrap_or_default().trim_ascii_end();
    // SAFETY: reads variables of this process.
    let buffered = unsafe { pq_buffer_remaining_data() } as usize;
    text.strip_suffix(b";").unwrap_or(text).contains(&b';')
        || buffered > TERMINATE.len()
        || WAS_LONG.get()
}
