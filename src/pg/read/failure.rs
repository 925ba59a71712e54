//! The errors of `pgraft.read`. pgrx knows only PostgreSQL's own SQLSTATEs, so these use the
//! functions of utils/elog.h. An error jumps over the callers: nothing may need to be dropped.

use std::ffi::{CStr, c_int, c_void};
use std::ptr;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::{PgLogLevel, pg_sys};

use crate::pg::internals::symbols::{
    ActiveSnapshotSet, errcode, errdetail_internal, errfinish, errhint, errmsg_internal, errstart,
    geterrcode,
};
use crate::pg::shared;
use crate::shmem::Counter;

/// Why the data may be too old.
#[derive(Clone, Copy)]
pub(super) enum Failure {
    Behind,
    LockedCatalog,
    NoLease,
    FormerPrimary,
    Conflict,
    Canceled,
}

/// `MAKE_SQLSTATE`
fn sqlstate(text: &str) -> c_int {
    text.bytes().rev().fold(0, |code, letter| code << 6 | c_int::from(letter - b'0'))
}

#[cold]
pub(super) fn raise(failure: Failure) {
    // SAFETY: the main thread of a backend, in a hook that may raise.
    unsafe {
        errstart(PgLogLevel::ERROR as c_int, ptr::null());
        describe(failure);
        errfinish(c"pgraft".as_ptr(), 0, c"pgraft".as_ptr());
    }
}

/// # Safety
/// An error must be in progress.
unsafe fn describe(failure: Failure) {
    let detail = match failure {
        Failure::Canceled => c"The statement waited because of pgraft.read.",
        Failure::Behind => reason_of_standby(),
        Failure::LockedCatalog => c"Another transaction has locked a system catalog.",
        Failure::NoLease => c"This server does not hold the primary's lease.",
        Failure::FormerPrimary => c"This server is a former primary.",
        Failure::Conflict => c"Replay waits for a lock or a cursor of this transaction.",
    };
    super::wait::FAILED_NS.store(0, Relaxed);
    // SAFETY: as the caller's promise. No text has a percent sign.
    unsafe {
        errdetail_internal(detail.as_ptr());
        if let Failure::Canceled = failure {
            errcode(sqlstate("57014"));
            errmsg_internal(c"canceling statement due to user request".as_ptr());
            return;
        }
        errcode(sqlstate("57R01"));
        errmsg_internal(c"data on this server may be older than pgraft.read allows".as_ptr());
        errhint(c"Try another server, or set pgraft.read to any.".as_ptr());
    }
    shared::get().inspect(|shared| shared.page().add(Counter::ReadFailures, 1));
}

fn reason_of_standby() -> &'static CStr {
    let page = shared::get().map(|shared| shared.page());
    match page.filter(|page| page.is_fresh(shared::lease_time_ns())).and_then(|page| page.view()) {
        None => c"Consensus does not run on this node.",
        Some(view) if view.site.follows() => c"This cluster is a standby site.",
        Some(view) if !view.has_quorum || view.problems.no_primary.is_some() => {
            c"This standby cannot reach a primary."
        }
        Some(_) => c"This standby has not replayed the last commits of the primary in time.",
    }
}

/// PostgreSQL analyzes a statement before any hook, and may not find a new table in old catalogs.
/// That would be an outdated answer, too. PostgreSQL removes the callback after an error.
pub(super) fn replace_other_errors() {
    static mut ENTRY: pg_sys::ErrorContextCallback = pg_sys::ErrorContextCallback {
        previous: ptr::null_mut(),
        callback: Some(replace),
        arg: ptr::null_mut(),
    };
    // SAFETY: between two commands, the stack has no entry but this one.
    unsafe {
        if pg_sys::error_context_stack.is_null() {
            pg_sys::error_context_stack = &raw mut ENTRY;
        }
    }
}

unsafe extern "C-unwind" fn replace(_: *mut c_void) {
    // SAFETY: PostgreSQL calls this while an error is in progress.
    unsafe {
        let code = geterrcode();
        // Unknown objects and values, privileges, domains and unlogged tables. Errors of the
        // grammar and of SET occur without a snapshot, and are left as they are.
        let is_of_catalog = ["42", "3F", "22", "23", "0A"].map(sqlstate).contains(&(code & 0xfff))
            && ActiveSnapshotSet()
            && !super::input::is_fetching();
        let is_canceled = code == sqlstate("57014");
        if let Some(failure) = super::failure().filter(|_| is_of_catalog || is_canceled) {
            describe(failure);
        }
    }
}
