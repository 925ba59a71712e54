//! pgraft's part in the WAL senders. PostgreSQL has no hooks in them, so pgraft wraps the functions
//! by which a process sends messages to its client.
//!
//! - `members` — the senders that serve members, and the mark by which a member recognizes its own
//! - `consumers` — what logical decoding may send, and from where it may start
//! - `starts` — the WAL records by which later primaries know where a consumer has started

mod consumers;
mod members;
mod starts;

pub(super) use consumers::{before_changes_by_sql, note_deposition, set_slot_id, slot_id};
pub(super) use members::{MemberSenders, mark};

use std::ffi::{c_char, c_int};
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering};

use pgrx::pg_sys;

use crate::pg::internals::symbols::{Methods, PqCommMethods};

/// Types of messages (libpq/protocol.h).
const COPY_BOTH_RESPONSE: u8 = b'W';
const COPY_DATA: u8 = b'd';
const COPY_DONE: u8 = b'c';
const DATA_ROW: u8 = b'D';
const ERROR_RESPONSE: u8 = b'E';

/// The functions that this process had before; null until they are wrapped.
static mut WRAPPED: *const Methods = ptr::null();

/// The last message is an error of a process that holds a slot.
static HAS_FAILED_WITH_SLOT: AtomicBool = AtomicBool::new(false);

/// Wraps the functions of this process. The wrappers have no guard, so an ERROR jumps over them:
/// nothing in them may need to be dropped.
pub(super) fn wrap_output() {
    // SAFETY: a backend has only one thread. Neither PostgreSQL's table of functions nor the copy
    // is ever freed.
    unsafe {
        if WRAPPED.is_null() {
            WRAPPED = PqCommMethods;
            let own =
                Methods { flush, flush_if_writable, putmessage, putmessage_noblock, ..*WRAPPED };
            PqCommMethods = Box::leak(Box::new(own));
        }
    }
}

/// Sends what this backend has buffered for its client, as far as that needs no wait.
pub(super) fn flush_output() {
    // SAFETY: the caller is between two messages. A failure raises nothing, and ends the session
    // at its next check for interrupts.
    unsafe { ((*PqCommMethods).flush_if_writable)() };
}

/// Whether the slot that this process streams from is a logical one; `None` without a slot.
fn is_slot_logical() -> Option<bool> {
    // SAFETY: null, or the slot that this process holds, whose database does not change.
    unsafe { pg_sys::MyReplicationSlot.as_ref() }
        .map(|slot| slot.data.database != pg_sys::InvalidOid)
}

unsafe extern "C-unwind" fn putmessage(kind: c_char, data: *const c_char, bytes: usize) -> c_int {
    match (kind as u8, is_slot_logical()) {
        (COPY_BOTH_RESPONSE, Some(true)) => consumers::start(),
        (COPY_BOTH_RESPONSE, Some(false)) => members::start(),
        // `putmessage_noblock` enlarges the buffer, and calls this function again.
        (ERROR_RESPONSE, Some(_)) if !HAS_FAILED_WITH_SLOT.swap(true, Ordering::Relaxed) => {
            // SAFETY: the arguments are unchanged.
            unsafe { ((*WRAPPED).putmessage_noblock)(kind, data, bytes) };
            return 0;
        }
        // SAFETY: set when the process read its startup packet.
        (DATA_ROW, Some(true)) if unsafe { pg_sys::am_walsender } => consumers::before_new_slot(),
        (DATA_ROW | COPY_DATA, None) => {
            // SAFETY: as above.
            if unsafe { pg_sys::am_walsender } && kind as u8 == DATA_ROW {
                super::wal::drill::refuse_other_site();
            }
            consumers::before_row();
        }
        (kind, None) => super::read::before_output(kind),
        _ => {}
    }
    // SAFETY: the arguments are unchanged.
    unsafe { ((*WRAPPED).putmessage)(kind, data, bytes) }
}

/// A process releases its slot only after it has sent its error. It must not wait for a client that
/// is gone, because a checkpoint that invalidates the slot waits for that process.
unsafe extern "C-unwind" fn flush() -> c_int {
    // SAFETY: both functions send what the process has buffered. If the session goes on, its next
    // flush sends the rest.
    unsafe {
        match HAS_FAILED_WITH_SLOT.swap(false, Ordering::Relaxed) {
            true => ((*WRAPPED).flush_if_writable)(),
            false => ((*WRAPPED).flush)(),
        }
    }
}

/// A WAL sender sends all messages of its stream by this function.
unsafe extern "C-unwind" fn putmessage_noblock(kind: c_char, data: *const c_char, bytes: usize) {
    // SAFETY: the caller has built the message in a buffer of its own, which it only resets next.
    unsafe {
        let message = || std::slice::from_raw_parts_mut(data.cast_mut().cast::<u8>(), bytes);
        match (kind as u8, is_slot_logical()) {
            (COPY_DATA, Some(true)) => consumers::before_message(message()),
            (COPY_DATA, _) => {
                super::wal::damage::before_sending(message());
                members::mark_message(message());
            }
            (COPY_DONE, _) => members::end(),
            _ => {}
        }
        ((*WRAPPED).putmessage_noblock)(kind, data, bytes);
    }
}

/// A WAL sender calls this each time that it wakes, between two messages.
unsafe extern "C-unwind" fn flush_if_writable() -> c_int {
    // SAFETY: the message is copied.
    unsafe {
        if let Some(mut keepalive) = members::keepalive_if_needed() {
            putmessage_noblock(COPY_DATA as c_char, keepalive.as_mut_ptr().cast(), keepalive.len());
        }
        ((*WRAPPED).flush_if_writable)()
    }
}
