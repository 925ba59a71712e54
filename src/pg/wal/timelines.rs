//! The timeline history files in `pg_wal` (see `timeline_history`).

use std::cell::RefCell;
use std::fs;
use std::io::{self, ErrorKind::NotFound};
use std::path::{Path, PathBuf};

use crate::cluster::Switch;
use crate::storage::replace_data_file;
use crate::timeline_history;
use crate::wal_files::read_history as read;

use crate::pg::{facts, guc};

fn folder() -> PathBuf {
    guc::data_directory().join("pg_wal")
}

fn path(timeline: u32) -> PathBuf {
    folder().join(timeline_history::file_name(timeline))
}

/// The timelines from which `timeline` descends; `None` if that cannot be read.
pub(in crate::pg) fn history(timeline: u32) -> Option<Vec<Switch>> {
    match timeline {
        0 => None,
        1 => Some(Vec::new()),
        _ => timeline_history::parse(&read(&path(timeline)).ok()?),
    }
}

/// The timelines that have a history file.
pub(in crate::pg) fn with_history() -> Vec<u32> {
    files(&folder()).into_iter().flatten().map(|(timeline, _)| timeline).collect()
}

/// Writes the history file of this server's timeline again if it was removed since the last call,
/// as by a job that deletes old files. A failover and the next recovery need it.
pub(in crate::pg) fn keep_own() {
    thread_local!(static KEPT: RefCell<Option<(u32, String)>> = const { RefCell::new(None) });
    let timeline = facts::timeline();
    let path = path(timeline);
    KEPT.with_borrow_mut(|kept| match (read(&path), &kept) {
        (Ok(text), _) => *kept = Some((timeline, text)),
        (Err(error), Some((of, text))) if *of == timeline && error.kind() == NotFound => {
            // If the write fails, the next call repeats it.
            let _ = write(&path, text).inspect(|()| log::warn!("restored the removed {path:?}"));
        }
        _ => {}
    });
}

/// Prepares the promotion of a server on timeline `current` to timeline `wanted`. If the WAL
/// archive has a history file of `wanted`, the promotion begins a later timeline.
pub(in crate::pg) fn prepare_promotion(current: u32, wanted: u32) -> Result<(), String> {
    let files = files(&folder())
        .map_err(|error| format!("could not read the folder \"pg_wal\": {error}"))?;
    for stray in timeline_history::placeholders_from(&files, wanted) {
        let path = path(stray);
        fs::remove_file(&path)
            .map_err(|error| format!("could not remove file \"{}\": {error}", path.display()))?;
    }
    create_placeholders(&timeline_history::gaps(&files, current, wanted))
}

/// Lets a recovery that ends on timeline `current` begin a timeline after `last`. PostgreSQL itself
/// skips those that are archived.
pub(in crate::pg) fn skip(
    current: u32,
    last: u32,
    is_archived: fn(u32) -> bool,
) -> Result<(), String> {
    let files = files(&folder()).map_err(|error| error.to_string())?;
    let mut gaps = timeline_history::gaps(&files, current, last.saturating_add(1));
    gaps.retain(|timeline| !is_archived(*timeline));
    create_placeholders(&gaps)
}

/// Creates the missing placeholders between `timeline` and its parent, because standbys fetch the
/// history file of each timeline. The promotion has found these timelines in the WAL archive, so
/// they are marked as archived. Returns the other placeholders below `timeline`.
pub(in crate::pg) fn complete(timeline: u32) -> Result<Vec<u32>, String> {
    let parent = history(timeline).and_then(|history| Some(history.last()?.timeline));
    let mut files = files(&folder()).map_err(|error| error.to_string())?;
    let gaps = timeline_history::gaps(&files, parent.unwrap_or(timeline), timeline);
    gaps.into_iter().try_for_each(create_archived_placeholder)?;
    files.retain(|&(number, is_placeholder)| is_placeholder && number < timeline);
    Ok(files.into_iter().map(|(number, _)| number).collect())
}

/// Lets a promotion from timeline `current` skip those that ramd has seen in the WAL archive,
/// unless the archive answers that they are gone.
pub(in crate::pg) fn skip_archived(current: u32, is_gone: fn(u32) -> bool) -> Result<(), String> {
    const SKIPPED_MAX: usize = 100;
    let text = read(&guc::data_directory().join(timeline_history::ARCHIVED_FILE));
    let last = text.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
    let gaps = (current + 1..=last).filter(|timeline| !path(*timeline).exists()).take(SKIPPED_MAX);
    gaps.take_while(|timeline| !is_gone(*timeline)).try_for_each(create_archived_placeholder)
}

fn create_archived_placeholder(timeline: u32) -> Result<(), String> {
    write(&archived_mark(timeline), "")?;
    write(&path(timeline), &timeline_history::placeholder(timeline))
}

fn archived_mark(timeline: u32) -> PathBuf {
    folder().join(format!("archive_status/{}.done", timeline_history::file_name(timeline)))
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    replace_data_file(path, text).map_err(|error| error.to_string())
}

fn create_placeholders(timelines: &[u32]) -> Result<(), String> {
    timelines.iter().try_for_each(|&timeline| {
        // A rewind leaves the mark of a drill's placeholder, which another archive may have got.
        let _ = fs::remove_file(archived_mark(timeline)); // it does not exist otherwise
        write(&path(timeline), &timeline_history::placeholder(timeline))
    })
}

/// Removes the placeholders of promotions that did not happen. The postmaster calls this before
/// recovery starts.
pub(in crate::pg) fn remove_stray() -> Result<(), String> {
    let remove = || -> io::Result<()> {
        for timeline in timeline_history::stray(&files(&folder())?, 0) {
            fs::remove_file(path(timeline))?;
        }
        Ok(())
    };
    remove().map_err(|error| format!("could not remove a placeholder in pg_wal: {error}"))
}

/// The timeline of each history file, and whether it is a placeholder.
fn files(folder: &Path) -> io::Result<Vec<(u32, bool)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        if let Some(timeline) = name.to_str().and_then(timeline_history::of_file_name) {
            // pgraft must not remove a file that it cannot read.
            let text = read(&folder.join(&name)).unwrap_or_default();
            found.push((timeline, timeline_history::is_placeholder(&text)));
        }
    }
    Ok(found)
}
