//! Keeps a member from running without its tables. If `base` or a tablespace is empty, for example
//! because it is not mounted, PostgreSQL starts all the same.

use std::path::Path;

use pgrx::pg_sys;

use crate::cluster::PgRole;
use crate::node::host::tables::lost_directories;
use crate::pg::{facts, fence, report};
use crate::server::LOST_FILES;
use crate::shmem::FenceMode;

/// Ends the postmaster if a directory is lost. Runs before each recovery.
pub(in crate::pg) fn check_start() {
    // SAFETY: set when the process starts. It is false in single-user mode.
    if unsafe { pg_sys::IsPostmasterEnvironment }
        && let Some(directory) = lost_directories(Path::new("")).next()
        && fence::mode_at_start() != FenceMode::Off
    {
        report::fail_with_lost_files(&directory);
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
