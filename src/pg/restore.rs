//! Keeps a member that is restored from a backup from beginning a timeline that the cluster has
//! used. PostgreSQL knows only those whose history file has reached the WAL archive.

use std::thread::sleep;
use std::time::{Duration, Instant};

use pgrx::pg_sys;

use super::{command, facts, fence, guc, shared, timelines};
use crate::cluster::NodeRequest;
use crate::shmem::FenceMode;

/// A short restore may end before the worker has applied the Raft log.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs in the postmaster. The startup process inherits its memory.
pub(super) fn install() {
    // SAFETY: the first entry is that of `RM_XLOG_ID`, which has no such function of its own.
    unsafe {
        (*(&raw mut pg_sys::RmgrTable).cast::<pg_sys::RmgrData>()).rm_cleanup = Some(after_replay)
    };
}

#[pgrx::pg_guard]
extern "C-unwind" fn after_replay() {
    let has = |name| guc::data_directory().join(name).exists();
    if has("recovery.signal")
        && !has("standby.signal")
        && fence::mode_at_start() != FenceMode::Off
        && let Err(error) =
            last_timeline().and_then(|last| timelines::skip(facts::replayed().1, last, is_archived))
    {
        pgrx::warning!("pgraft: could not skip the timelines that the cluster has used: {error}");
    }
}

fn is_archived(timeline: u32) -> bool {
    // access/timeline.h
    unsafe extern "C-unwind" {
        fn existsTimeLineHistory(timeline: u32) -> bool;
    }
    // SAFETY: the startup process does the same next. An error ends this process.
    unsafe { existsTimeLineHistory(timeline) }
}

fn last_timeline() -> Result<u32, String> {
    let (shared, deadline) = (shared::get_or_raise(), Instant::now() + LOG_TIMEOUT);
    while !shared.page().view().is_some_and(|view| view.is_current()) && Instant::now() < deadline {
        sleep(POLL_INTERVAL);
    }
    let done = command::ask(shared, &NodeRequest::LastTimeline.into()).map_err(|it| it.message)?;
    done.found.number().ok_or_else(|| "the worker does not know them".to_owned())
}
