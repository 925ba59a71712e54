//! Keeps a drill from changing anything outside its site: its WAL is not archived, and its
//! subscriptions do not connect.

use std::fs;
use std::path::Path;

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

/// Whether a drill has written this file of `pg_wal`.
pub(in crate::pg) fn has_written(name: &str) -> bool {
    known().has_written(Path::new("pg_wal"), name, facts::timeline())
}
