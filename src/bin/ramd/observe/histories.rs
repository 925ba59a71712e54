//! The timelines that a standby has in `pg_wal`.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use pgraft::cluster::WalPosition;
use pgraft::repair::Primary;
use pgraft::repair::start::Histories;
use pgraft::timeline_history::{ends_at_target, file_name, is_placeholder, of_file_name};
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
pub fn after(data: &Path, timeline: u32) -> Histories {
    let later = names(data).filter_map(|name| of_file_name(&name)).filter(|it| *it > timeline);
    let read = |timeline| WalPosition { timeline, lsn: 0, history: history_of(data, timeline) };
    let later = later.map(read).filter(|later| !later.history.is_empty()).collect();
    Histories { later, last_received: received(data).max() }
}

/// Whether `timeline` has begun at the recovery target of a restore.
pub fn is_of_restore(daemon: &Daemon, server: &Server, timeline: u32) -> bool {
    let own = read_text(&server.data().join("pg_wal").join(file_name(timeline))).ok().flatten();
    let text = own.or_else(|| archive::history(daemon, server, timeline));
    text.is_some_and(|text| ends_at_target(&text))
}

/// Whether this standby has the history of a timeline after its `own` that it has not received, and
/// that contradicts the history of the primary. False in a standby site, or if that cannot be read.
pub fn has_foreign(daemon: &Daemon, primary: &Primary, own: u32) -> bool {
    let histories = after(&daemon.settings.data, own);
    (histories.unreceived().next().is_some() && !daemon.state.get().site.follows)
        && primary::timeline(daemon, primary).is_ok_and(|real| !histories.foreign(&real).is_empty())
}

/// The timeline of each history file that was there before `asked`, and whether the file is a
/// placeholder or contradicts the `real` history. A server may be about to follow a timeline whose
/// history it has just received.
pub fn before(data: &Path, asked: SystemTime, real: &WalPosition) -> Vec<(u32, bool)> {
    const MARGIN: Duration = Duration::from_secs(1);
    let read = |timeline| {
        let path = data.join("pg_wal").join(file_name(timeline));
        path.metadata().ok()?.modified().ok().filter(|at| *at + MARGIN < asked)?;
        let own = WalPosition { timeline, lsn: 0, history: history_of(data, timeline) };
        let is_other = !real.history.is_empty() && real.contradicts(&own);
        Some((
            timeline,
            is_other || read_text(&path).ok()?.is_some_and(|text| is_placeholder(&text)),
        ))
    };
    names(data).filter_map(|name| read(of_file_name(&name)?)).collect()
}
