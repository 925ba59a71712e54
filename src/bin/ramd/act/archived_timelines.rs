//! Records the last timeline in the WAL archive if it is later than the primary's, as after a test
//! restore. A failover does not wait for a slow archive, but must not use such a number again.

use std::thread::sleep;

use pgraft::cluster::PgRole;
use pgraft::timeline_history::ARCHIVED_FILE;

use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::base::{files, threads};
use crate::observe::archive;
use crate::observe::monitor::Monitor;
use crate::observe::server::Server;

pub fn start(daemon: &Daemon, monitor: &Monitor) -> Result<()> {
    let (daemon, monitor) = (daemon.clone(), monitor.clone());
    threads::spawn("ramd histories", move || {
        while !daemon.is_exiting() {
            sleep(daemon.settings.retry_interval * 20);
            if let Err(error) = update(&daemon, &monitor) {
                log::warn!("{error}");
            }
        }
    })
}

fn update(daemon: &Daemon, monitor: &Monitor) -> Result<()> {
    let Some(timeline) = followed_timeline(monitor) else { return Ok(()) };
    let last = archive::search_last_timeline(daemon, &Server::new(daemon), timeline);
    let Some(last) = last else { return Ok(()) };
    let text = (last > timeline).then(|| format!("{last}\n"));
    let file = daemon.settings.data.join(ARCHIVED_FILE);
    // A repair may have begun meanwhile.
    if followed_timeline(monitor).is_none() || text == files::read_text(&file)? {
        return Ok(());
    }
    text.map_or_else(|| files::remove(&file), |text| files::replace(&file, text))
}

/// The timeline of the primary, if this server runs as its standby.
fn followed_timeline(monitor: &Monitor) -> Option<u32> {
    let snapshot = monitor.latest();
    let page = snapshot.page.as_ref().ok()?;
    let timeline = page.presence(page.primary_id)?.timeline;
    (page.pg_role == Some(PgRole::Standby) && !page.site.follows() && timeline != 0)
        .then_some(timeline)
}
