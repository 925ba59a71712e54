//! The settings without which a standby would not start, or would not follow its primary. They are
//! on the command line, so the administrator's files stay as they are.

use std::fs;

use pgraft::cluster::WalPosition;
use pgraft::repair::{Control, has_diverged};
use pgraft::timeline_history;

use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::observe::primary::PrimarySearch;
use crate::observe::server::Server;
use crate::observe::wal::history_of;
use crate::observe::{configuration, control_data};

/// Returns options of `postgres`.
pub fn of_standby(daemon: &Daemon, server: &Server) -> Result<Vec<String>> {
    let mut options = Vec::new();
    if !daemon.settings.data.join("standby.signal").exists() {
        return Ok(options);
    }
    let control = control_data::read(server)?;
    for (name, limit) in configuration::limits(&daemon.settings, server)? {
        if limit.configured < limit.primary {
            log::warn!("starting with {name} = {}, the value of the primary", limit.primary);
            options.push(format!("-c {name}={}", limit.primary));
        }
    }
    if let Some(timeline) = target_timeline(daemon, &control) {
        log::warn!("starting on timeline {timeline}, because the latest one is not the primary's");
        options.push(format!("-c recovery_target_timeline={timeline}"));
    }
    Ok(options)
}

/// The timeline to follow, if the latest one comes from a manual promotion or a test restore.
/// PostgreSQL copies its history from the WAL archive at the first attempt. pgraft lets the server
/// go on to later timelines when the log names one.
fn target_timeline(daemon: &Daemon, control: &Control) -> Option<u32> {
    let (own, data) = (control.position(), &daemon.settings.data);
    let files = fs::read_dir(data.join("pg_wal")).into_iter().flatten().flatten();
    let later: Vec<WalPosition> = files
        .filter_map(|file| timeline_history::of_file_name(file.file_name().to_str()?))
        .filter(|timeline| *timeline > own.timeline)
        .map(|timeline| WalPosition { timeline, lsn: 0, history: history_of(data, timeline) })
        .filter(|later| !later.history.is_empty())
        .collect();
    let latest = later.iter().map(|later| later.timeline).max()?;
    // The primary may need the vote of this server before it is one.
    let named = PrimarySearch::default().find(daemon, 0).map_or(latest, |primary| primary.timeline);
    let usable = later.iter().filter(|later| later.timeline <= named && !has_diverged(&own, later));
    let target = usable.map(|later| later.timeline).max().unwrap_or(own.timeline);
    (target != latest).then_some(target)
}
