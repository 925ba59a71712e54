//! The settings without which a standby would not start, or would not follow its primary. They are
//! on the command line, so the administrator's files stay as they are.

use std::fs;
use std::path::Path;

use pgraft::cluster::Switch;
use pgraft::timeline_history;

use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::observe::configuration;
use crate::observe::control_data::{self, ControlData};
use crate::observe::primary::PrimarySearch;
use crate::observe::server::Server;
use crate::observe::wal::has_diverged;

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
fn target_timeline(daemon: &Daemon, control: &ControlData) -> Option<u32> {
    let (own, lsn) = control.position();
    let later = histories_after(&daemon.settings.data.join("pg_wal"), own);
    let latest = later.iter().map(|(timeline, _)| *timeline).max()?;
    // The primary may need the vote of this server before it is one.
    let named = PrimarySearch::default().find(daemon, 0).map_or(latest, |primary| primary.timeline);
    let usable = later.iter().filter(|(timeline, history)| {
        *timeline <= named && !has_diverged(own, lsn, *timeline, history)
    });
    let target = usable.map(|(timeline, _)| *timeline).max().unwrap_or(own);
    (target != latest).then_some(target)
}

/// The timelines after `own` that have a history file, with their histories.
fn histories_after(wal: &Path, own: u32) -> Vec<(u32, Vec<Switch>)> {
    let read = |file: fs::DirEntry| {
        let timeline = timeline_history::of_file_name(file.file_name().to_str()?);
        let timeline = timeline.filter(|timeline| *timeline > own)?;
        let text = fs::read(file.path()).ok()?;
        Some((timeline, timeline_history::parse(&String::from_utf8_lossy(&text))?))
    };
    fs::read_dir(wal).into_iter().flatten().flatten().filter_map(read).collect()
}
