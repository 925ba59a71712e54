//! Keeps a recovery from losing a prepared transaction.
//!
//! After a rewind, a copy, or a crash during a checkpoint, `pg_twophase` may have the file of a
//! transaction that began after the point at which replay starts. PostgreSQL does not load such a
//! file, and tries to remove it. But versions 17 and 18 put a wrong epoch into its name
//! (twophase.c: `TwoPhaseFilePath`), so the file stays. Replay then skips the PREPARE record,
//! because the file exists. So pgraft wraps `unlink()`, and removes the file that was meant.

use std::ffi::{CStr, CString, c_char, c_int};
use std::path::Path;

use pgrx::pg_sys;

use crate::sys::imports;

/// Must run in the postmaster, whose children inherit the wrapper.
pub(super) fn install() {
    // SAFETY: the function has the signature of the original. PostgreSQL unloads no library.
    if let Err(error) = unsafe { imports::replace(c"unlink", unlink as *const ()) } {
        pgrx::log!("pgraft: a recovery may lose a prepared transaction: {error}");
    }
}

unsafe extern "C-unwind" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: only this process uses its `MyBackendType`. Both paths are null-terminated.
    unsafe {
        let is_startup = pg_sys::MyBackendType == pg_sys::BackendType::B_STARTUP;
        let meant = if is_startup { in_next_epoch(CStr::from_ptr(path)) } else { None };
        libc::unlink(meant.as_deref().map_or(path, CStr::as_ptr))
    }
}

/// For a missing file of a transaction, the existing one with its 32-bit ID and the next epoch.
fn in_next_epoch(path: &CStr) -> Option<CString> {
    let path = path.to_str().ok()?;
    let id = u64::from_str_radix(path.strip_prefix("pg_twophase/")?, 16).ok()?;
    let meant = format!("pg_twophase/{:016X}", id.wrapping_add(1 << 32));
    let is_meant = !Path::new(path).exists() && Path::new(&meant).exists();
    CString::new(meant).ok().filter(|_| is_meant)
}
