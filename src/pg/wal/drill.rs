//! Keeps a drill from changing anything outside its site: its WAL is neither archived nor sent to
//! the other site, and its subscriptions do not connect.

use std::fs;
use std::path::Path;

use crate::cluster::site::SITE_SLOT;
use crate::drill::{Drill, FILE};
use crate::pg::{facts, guc};
use crate::server::DesiredState;
use crate::storage::{StorageError, replace_data_file};

fn known() -> Drill {
    Drill::of(&guc::data_directory())
}

/// Records the timelines of a drill. A cluster that was restored from an older backup may use their
/// numbers for real.
pub(in crate::pg) fn note(desired: &DesiredState) -> Result<(), StorageError> {
    let path = guc::data_directory().join(FILE);
    match (desired.drill, desired.real_timeline) {
        (Some((first, end)), _) if !(known().has(first) && known().has(end)) => {
            return replace_data_file(&path, known().text_with(first, end));
        }
        // The next observation tries again.
        (None, Some(timeline)) if known().has(timeline) => drop(fs::remove_file(path)),
        _ => {}
    }
    Ok(())
}

/// Whether this server is on the timeline of a drill.
pub(in crate::pg) fn is_running() -> bool {
    known().has(facts::timeline())
}

/// Raises an error if this WAL sender would give the WAL of a drill to the other site. It runs
/// before each row, because a WAL receiver sends `IDENTIFY_SYSTEM` before each stream.
#[pgrx::pg_guard]
pub(in crate::pg) extern "C-unwind" fn refuse_other_site() {
    // SAFETY: a variable of this process, which is never null.
    if unsafe { facts::setting(pgrx::pg_sys::application_name) } == SITE_SLOT && is_running() {
        pgrx::ereport!(
            ERROR,
            pgrx::PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot send WAL to the other site, because this server has the writes of a drill"
        );
    }
}

/// Whether a drill has written this file of `pg_wal`.
pub(in crate::pg) fn has_written(name: &str) -> bool {
    known().has_written(Path::new("pg_wal"), name, facts::timeline())
}
