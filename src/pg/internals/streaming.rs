//! Lets a WAL receiver check each stream before it writes the first WAL. PostgreSQL has no hook in
//! that process, but it gets all messages through an exported table of functions.

use std::cell::Cell;
use std::ffi::{c_char, c_int};

use pgrx::pg_sys::{self, WalReceiverConn};

use crate::pg::wal::receiver;

/// The function of PostgreSQL.
static mut RECEIVE: pg_sys::walrcv_receive_fn = None;

thread_local! {
    /// Whether the present stream has been checked.
    static IS_CHECKED: Cell<bool> = const { Cell::new(false) };
}

/// Must run while PostgreSQL preloads libraries.
pub(in crate::pg) fn install() {
    // SAFETY: this is the postmaster's only thread. The library sets the table, and is not loaded
    // again in a child. Neither its table nor the copy is ever freed.
    unsafe {
        pg_sys::load_file(c"libpqwalreceiver".as_ptr(), false);
        let functions = *pg_sys::WalReceiverFunctions;
        RECEIVE = functions.walrcv_receive;
        let own = pg_sys::WalReceiverFunctionsType { walrcv_receive: Some(receive), ..functions };
        pg_sys::WalReceiverFunctions = Box::leak(Box::new(own));
    }
}

/// It has no guard, so that errors of the original pass unchanged.
unsafe extern "C-unwind" fn receive(
    connection: *mut WalReceiverConn,
    buffer: *mut *mut c_char,
    socket: *mut pg_sys::pgsocket,
) -> c_int {
    // SAFETY: the original gets the arguments unchanged, and returns the length of its message.
    unsafe {
        let length = RECEIVE.map_or(-1, |receive| receive(connection, buffer, socket));
        if length < 0 {
            IS_CHECKED.set(false);
        } else if length > 0
            && pg_sys::MyBackendType == pg_sys::BackendType::B_WAL_RECEIVER
            // A message with WAL begins with its position.
            && let [b'w', rest @ ..] = std::slice::from_raw_parts((*buffer).cast(), length as usize)
            && let Some(lsn) = rest.first_chunk()
            && !IS_CHECKED.replace(true)
        {
            receiver::before_writing(u64::from_be_bytes(*lsn));
        }
        length
    }
}
