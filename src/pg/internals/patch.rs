//! Replaces a function that the `postgres` program imports from the C library.

use std::ffi::CStr;

use crate::sys::imports;

/// Makes the server call `wrapper` instead of a function. It has two `names` if a build with
/// `_FILE_OFFSET_BITS=64`, such as Meson's, imports it under another one. `risk` says what may
/// happen without the wrapper.
///
/// # Safety
/// `wrapper` must have the signature of the function. Must run in the postmaster, whose children
/// inherit the wrapper.
pub(in crate::pg) unsafe fn wrap(names: &[&CStr], wrapper: *const (), risk: &str) {
    if !imports::IS_SUPPORTED {
        return pgrx::warning!("pgraft: on this kind of processor, {risk}");
    }
    // SAFETY: as the caller's promise. PostgreSQL unloads no library.
    let results = Vec::from_iter(names.iter().map(|it| unsafe { imports::replace(it, wrapper) }));
    if let Some(Err(error)) = results.first().filter(|_| results.iter().all(Result::is_err)) {
        pgrx::FATAL!("pgraft: could not wrap {:?} in this build, so {risk}: {error}", names[0]);
    }
}
