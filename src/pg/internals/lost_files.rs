//! Keeps a member from running without its tables. If `base` or a tablespace is empty, for example
//! because it is not mounted, PostgreSQL starts all the same. Its replay creates the directories
//! that the WAL names, which hides the loss. So pgraft refuses the start, and wraps `mkdir()`.

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use pgrx::pg_sys;

use super::patch;
use crate::cluster::PgRole;
use crate::node::host::tables::lost_directories;
use crate::pg::{facts, fence, report};
use crate::server::LOST_FILES;
use crate::shmem::FenceMode;

/// Must run in the postmaster, whose children inherit the wrapper.
pub(in crate::pg) fn install() {
    let risk = "a recovery may hide a lost tablespace";
    // SAFETY: the function has the signature of the original.
    unsafe { patch::wrap(&[c"mkdir"], create_directory as *const (), risk) };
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

/// Ends the recovery if this relative path is in a lost directory. A tablespace without a link is
/// left out, because the replay creates it only until later WAL drops it.
fn check(path: &Path) {
    let lost = lost_directories(Path::new("")).filter(|it| it.is_symlink() || it == "base");
    fail_for(lost.filter(|it| path.starts_with(it)));
}

/// Ends the postmaster if a directory is lost. Runs before each recovery.
pub(in crate::pg) fn check_start() {
    // SAFETY: set when the process starts. It is false in single-user mode.
    if unsafe { pg_sys::IsPostmasterEnvironment } {
        fail_for(lost_directories(Path::new("")));
    }
}

/// Stops a standby that has lost tables, so that it cannot be promoted. A primary resigns instead.
pub(in crate::pg) fn stop_standby() {
    if facts::role() == Some(PgRole::Standby) && fence::mode_at_start() != FenceMode::Off {
        pgrx::log!("pgraft: {LOST_FILES}, so it stops");
        // SAFETY: the postmaster runs, or this process would have ended.
        unsafe { libc::kill(pg_sys::PostmasterPid, libc::SIGQUIT) };
    }
}

fn fail_for(mut lost: impl Iterator<Item = PathBuf>) {
    if let Some(directory) = lost.next()
        && fence::mode_at_start() != FenceMode::Off
    {
        report::fail_with_lost_files(&directory);
    }
}
