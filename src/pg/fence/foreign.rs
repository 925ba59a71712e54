//! Checks the fence before a foreign-data wrapper commits on another server.
//!
//! PostgreSQL calls the transaction callback that was registered last first, and a wrapper
//! registers its own when it is first used. So each statement with a foreign table registers
//! another callback of the fence, which removes itself when it is called. No other moment is safe
//! for that: PostgreSQL may be going through the callbacks.

use std::ffi::c_void;
use std::ptr;

use pgrx::pg_sys;

use crate::pg::internals::symbols::standard_ExecutorEnd;

static mut PREVIOUS: pg_sys::ExecutorEnd_hook_type = None;

/// Installs the hook. Must run while PostgreSQL preloads libraries.
pub(super) fn install() {
    // SAFETY: this is the postmaster's only thread, and nothing calls the hook yet.
    unsafe {
        PREVIOUS = pg_sys::ExecutorEnd_hook;
        pg_sys::ExecutorEnd_hook = Some(end_executor);
    }
}

/// The hook. It has no guard, for the same reason as `process_utility`.
unsafe extern "C-unwind" fn end_executor(query: *mut pg_sys::QueryDesc) {
    // SAFETY: PostgreSQL calls this on the main thread, with a query whose executor has started.
    // `PREVIOUS` was written before any process was forked.
    unsafe {
        let is_foreign = has_foreign_table(&*(*query).estate);
        match PREVIOUS {
            Some(previous) => previous(query),
            None => standard_ExecutorEnd(query),
        }
        if is_foreign {
            check_first();
        }
    }
}

/// # Safety
/// `state` must be that of an executor which has not ended.
unsafe fn has_foreign_table(state: &pg_sys::EState) -> bool {
    // SAFETY: the lists have elements of these types.
    unsafe {
        let mut tables = elements::<pg_sys::RangeTblEntry>(state.es_range_table);
        let mut partitions =
            elements::<pg_sys::ResultRelInfo>(state.es_tuple_routing_result_relations);
        tables.any(|table| (*table).relkind as u8 == pg_sys::RELKIND_FOREIGN_TABLE)
            || partitions.any(|partition| !(*partition).ri_FdwRoutine.is_null())
    }
}

/// # Safety
/// `list` must be null, or a list of pointers that outlives the iterator.
unsafe fn elements<T>(list: *const pg_sys::List) -> impl Iterator<Item = *const T> {
    // SAFETY: as the caller's promise.
    unsafe {
        let length = list.as_ref().map_or(0, |list| list.length as usize);
        (0..length).map(move |n| (*(*list).elements.add(n)).ptr_value.cast_const().cast())
    }
}

/// Has the fence checked before the callbacks that exist now.
#[pgrx::pg_guard]
pub(super) extern "C-unwind" fn check_first() {
    // SAFETY: the callback stays loaded and has no argument.
    unsafe { pg_sys::RegisterXactCallback(Some(on_event), ptr::null_mut()) };
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn on_event(event: pg_sys::XactEvent::Type, _arg: *mut c_void) {
    // SAFETY: this removes the first of the callbacks that are this function, which is the one that
    // runs, or one that PostgreSQL has passed.
    unsafe { pg_sys::UnregisterXactCallback(Some(on_event), ptr::null_mut()) };
    if super::is_before_commit(event) {
        super::commit::begin();
    }
}
