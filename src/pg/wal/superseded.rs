//! Keeps the WAL that a former primary writes after the fork out of the archive.
//!
//! Its shutdown, or `archive_timeout`, completes the segment in which the next timeline begins.
//! PostgreSQL looks for a later timeline only when it runs out of WAL, so a standby that restores
//! this segment replays past the fork, and cannot follow any more. So the archiver marks
//! such a segment as `.withheld` instead of `.ready`. It is archived after all if a later primary
//! descends from it: by this server, or by ramd before a repair.

use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;

use super::{timelines, wal_segment};
use crate::cluster::WalPosition;
use crate::lsn::Lsn;
use crate::pg::{facts, shared};
use crate::wal_files::{WITHHELD, is_in_history, is_segment_name, last_lsn, withheld};

/// The value for [`set_fork`] that withholds all WAL of this server from the archive.
pub(in crate::pg) const ALL_WAL: u64 = 1;

const STATUS: &str = "pg_wal/archive_status/";

/// Sets where the history of the primary leaves the timeline of this server.
pub(in crate::pg) fn set_fork(fork: Option<u64>) {
    let former = shared::worker_area().superseded_lsn.swap(fork.unwrap_or(0), SeqCst);
    match fork.filter(|lsn| *lsn != former).map(Lsn) {
        Some(Lsn(ALL_WAL)) => {
            log::info!("this server archives no WAL: the primary writes its timeline")
        }
        Some(lsn) => log::info!(
            "this server no longer archives WAL after {lsn}, where its timeline has ended"
        ),
        None => {}
    }
}

/// Whether the segment is marked as `.withheld`.
pub(in crate::pg) fn is_withheld(name: &str) -> bool {
    Path::new(&mark(name)).exists()
}

/// Calls `archive` for each withheld segment that is in the history of this primary. The server
/// may have been promoted to a new timeline since.
pub(in crate::pg) fn release(archive: fn(&str)) {
    let (lsn, timeline) = facts::flushed();
    let own = timelines::history(timeline).map(|history| WalPosition { timeline, lsn, history });
    for name in withheld(Path::new("pg_wal")) {
        if own.as_ref().is_none_or(|own| is_in_history(&name, wal_segment::bytes(), own)) {
            archive(&name);
        }
        // A mark that remains does no harm.
        let _ = fs::remove_file(mark(&name));
    }
}

fn mark(name: &str) -> String {
    format!("{STATUS}{name}{WITHHELD}")
}

/// Whether the file is a segment with WAL after the fork.
pub(in crate::pg) fn is_superseded(name: &str) -> bool {
    let fork = shared::worker_area().superseded_lsn.load(SeqCst);
    fork != 0 && last_lsn(name, wal_segment::bytes()).is_some_and(|last| fork <= last)
}

/// Runs in the archiver before each file, and withholds the superseded segments that are ready.
/// Returns whether the archiver must forget them, which it can do once the earlier ones are done.
pub(in crate::pg) fn withhold() -> bool {
    thread_local!(static HAS_WITHHELD: Cell<bool> = const { Cell::new(false) });
    if shared::worker_area().superseded_lsn.load(SeqCst) == 0 {
        return false;
    }
    let mut has_earlier = false;
    for ready in fs::read_dir(STATUS).into_iter().flatten().flatten() {
        let file = ready.file_name();
        let Some(name) = file.to_str().and_then(|it| it.strip_suffix(".ready")) else { continue };
        if !is_superseded(name) {
            has_earlier |= is_segment_name(name);
        } else if fs::rename(ready.path(), mark(name)).is_ok() {
            HAS_WITHHELD.set(true);
        }
    }
    !has_earlier && HAS_WITHHELD.take()
}
