//! The WAL files that wait for the archive.

use std::fs;
use std::path::{Path, PathBuf};

use pgraft::timeline_history::is_placeholder;

use crate::base::error::Result;
use crate::base::files::entries;
use crate::base::settings::Settings;

/// Programs that archive ahead look for further segments here.
pub const STATUS: &str = "archive_status";

/// The directory in which ramd keeps unarchived WAL. It has the layout of `pg_wal`.
pub fn directory(settings: &Settings) -> PathBuf {
    settings.state.join("unarchived")
}

/// The files of a WAL directory that wait for the archive, oldest first.
pub fn waiting(wal: &Path) -> Result<Vec<String>> {
    let names =
        entries(&wal.join(STATUS))?.into_iter().filter_map(|it| it.file_name().into_string().ok());
    let mut ready =
        Vec::from_iter(names.filter_map(|name| Some(name.strip_suffix(".ready")?.to_owned())));
    ready.sort();
    Ok(ready)
}

/// Whether another file with this name serves as well: the placeholder of an unused timeline, or
/// the last segment of a timeline, whose WAL is also in the first segment of the next one.
pub fn is_dispensable(wal: &Path, name: &str) -> bool {
    let text = || fs::read_to_string(wal.join(name)).unwrap_or_default();
    name.ends_with(".partial") || (name.ends_with(".history") && is_placeholder(&text()))
}

/// The oldest file in a WAL directory without which the archive has a gap.
pub fn first_needed(wal: &Path) -> Option<String> {
    waiting(wal).ok()?.into_iter().find(|name| !is_dispensable(wal, name))
}
