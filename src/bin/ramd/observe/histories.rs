//! The timelines that a standby has in `pg_wal`.

use std::fs;
use std::path::Path;

use pgraft::cluster::WalPosition;
use pgraft::repair::Primary;
use pgraft::timeline_history::{ends_at_target, file_name, of_file_name};
use pgraft::wal_files::{history_of, is_segment_name};

use super::server::Server;
use super::{archive, primary};
use crate::base::daemon::Daemon;
use crate::base::files::read_text;

fn names(data: &Path) -> impl Iterator<Item = String> {
    let files = fs::read_dir(data.join("pg_wal")).into_iter().flatten().flatten();
    files.filter_map(|file| file.file_name().into_string().ok())
}

/// The timeline of each segment.
pub fn received(data: &Path) -> impl Iterator<Item = u32> {
    let segments = names(data).filter(|name| is_segment_name(name));
    segments.filter_map(|name| u32::from_str_radix(&name[..8], 16).ok())
}

/// The timelines after `timeline` that have a history file.
pub fn after(data: &Path, timeline: u32) -> Vec<WalPosition> {
    let later = names(data).filter_map(|name| of_file_name(&name)).filter(|it| *it > timeline);
    let read = |timeline| WalPosition { timeline, lsn: 0, history: history_of(data, timeline) };
    later.map(read).filter(|later| !later.history.is_empty()).collect()
}

/// Whether `timeline` has begun at the recovery target of a restore.
pub fn is_of_restore(daemon: &Daemon, server: &Server, timeline: u32) -> bool {
    let own = read_text(&server.data().join("pg_wal").join(file_name(timeline))).ok().flatten();
    let text = own.or_else(|| archive::history(daemon, server, timeline));
    text.is_some_and(|text| ends_at_target(&text))
}

/// Returns the `timelines` that this standby has not received, and whose history contradicts that
/// of the primary. Returns none in a standby site, or if the primary's history cannot be read.
pub fn foreign(daemon: &Daemon, primary: &Primary, timelines: &[WalPosition]) -> Vec<u32> {
    let last = received(&daemon.settings.data).max();
    let later = || timelines.iter().filter(|it| Some(it.timeline) > last);
    if later().next().is_none() || daemon.state.get().site.follows {
        return Vec::new();
    }
    let Ok(real) = primary::timeline(daemon, primary) else { return Vec::new() };
    later().filter(|it| real.contradicts(it)).map(|it| it.timeline).collect()
}
