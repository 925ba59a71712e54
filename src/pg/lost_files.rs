//! Keeps the replay from hiding the loss of a disk. If `base` or a tablespace is empty, for example
//! because it is not mounted, the startup process creates the directories that its WAL names, and
//! goes on without the other tables. So pgraft wraps `mkdir()`, and ends the recovery instead.

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use pgrx::pg_sys;

use super::{fence, report};
use crate::node::host::disks::lost_directories;
use crate::shmem::FenceMode;
use crate::sys::imports;

/// Must run in the postmaster, whose children inherit the wrapper.
pub(super) fn install() {
    // SAFETY: the function has the signature of the original. PostgreSQL unloads no library.
    if let Err(error) = unsafe { imports::replace(c"mkdir", create_directory as *const ()) } {
        pgrx::log!("pgraft: recovery will not notice a lost tablespace: {error}");
    }
}

unsafe extern "C-unwind" fn create_directory(path: *const c_char, mode: libc::mode_t) -> c_int {
    // SAFETY: a variable of this process. The arguments are unchanged, and the path is a string.
    unsafe {
        if pg_sys::MyBackendType == pg_sys::BackendType::B_STARTUP {
            check(Path::new(OsStr::from_bytes(CStr::from_ptr(path).to_bytes())));
        }
        libc::mkdir(path, mode)
    }
}

/// The paths of tables are relative to the working directory. Without a link, a tablespace is one
/// that later WAL drops.
fn check(path: &Path) {
    let mut lost = lost_directories(Path::new("")).filter(|it| it.is_symlink() || it == "base");
    if let Some(directory) = lost.find(|it| path.starts_with(it))
        && fence::mode_at_start() != FenceMode::Off
    {
        report::fail_with_lost_files(&directory);
    }
}
