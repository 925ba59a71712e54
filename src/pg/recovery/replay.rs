//! Runs pgraft's steps before and after the replay. PostgreSQL calls each resource manager at these
//! points, so pgraft registers one. It writes no WAL.
//!
//! PostgreSQL calls neither step if it finds no record to replay, as after an orderly stop.

use std::sync::atomic::Ordering::SeqCst;

use pgrx::pg_sys;

use super::{database_copy, restore};
use crate::archive::OwnWal;
use crate::pg::internals::archive_gate;
use crate::pg::shared;

/// Far from the numbers that extensions have reserved in PostgreSQL's wiki, which begin at 129.
const ID: u8 = 254;

/// Must run while PostgreSQL preloads libraries.
pub(in crate::pg) fn register() {
    let manager = pg_sys::RmgrData {
        rm_name: c"pgraft".as_ptr(),
        rm_redo: Some(refuse),
        rm_startup: Some(begin),
        rm_cleanup: Some(restore::after_replay),
        ..Default::default()
    };
    // SAFETY: PostgreSQL copies the entry. The name and the functions stay loaded.
    unsafe { pg_sys::RegisterCustomRmgr(ID, &manager) };
}

/// Whether the startup process has found a record, so that it will run the step after the replay.
pub(in crate::pg) fn has_begun() -> bool {
    shared::worker_area().has_replay_begun.load(SeqCst)
}

#[pgrx::pg_guard]
extern "C-unwind" fn begin() {
    database_copy::check_replay();
    shared::worker_area().has_replay_begun.store(true, SeqCst);
    OwnWal::withdraw(&archive_gate::state());
    #[cfg(any(feature = "pg17", feature = "pg18"))]
    super::two_phase::remove_future_files();
}

#[pgrx::pg_guard]
extern "C-unwind" fn refuse(_record: *mut pg_sys::XLogReaderState) {
    pgrx::FATAL!("pgraft: the WAL has a record of another resource manager with the ID {ID}");
}
