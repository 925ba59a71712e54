//! The thread that searches the WAL archive for timelines. On a primary, it runs [`abandoned`] and
//! [`analyze`].
//!
//! On a standby, it records the last timeline if that is later than the primary's, as after a test
//! restore. A failover does not wait for a slow archive, but must not use such a number again.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::archive::{Field, State};
use pgraft::cluster::PgRole;
use pgraft::sys::now_boottime_ns;
use pgraft::timeline_history::ARCHIVED_FILE;

use super::analyze;
use super::commands::Commands;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::{files, threads};
use crate::observe::abandoned;
use crate::observe::archive::{self, Search};
use crate::observe::monitor::Monitor;
use crate::observe::server::Server;

/// An archive that takes so long is not asked again in a promotion, if the last search is recent.
const SLOW: Duration = Duration::from_millis(250);
const RECENT_NS: u64 = 30_000_000_000;

pub fn start(daemon: &Daemon, monitor: &Monitor, commands: &Commands) -> Result<()> {
    let (daemon, monitor, commands) = (daemon.clone(), monitor.clone(), commands.clone());
    threads::spawn("ramd histories", move || {
        let mut last: Option<(u32, Instant)> = None;
        let (mut watch, mut tables) = (abandoned::Watch::default(), analyze::Work::default());
        for round in (1_u64..).take_while(|_| !daemon.is_exiting()) {
            let interval = daemon.settings.retry_interval;
            sleep(interval);
            if round.is_multiple_of(3) {
                watch.run(&daemon, &monitor);
            }
            tables.run(&daemon, &monitor);
            let Some(timeline) = followed_timeline(&monitor) else { continue };
            if last.is_none_or(|(of, when)| of != timeline || when.elapsed() >= interval * 20) {
                let Some(ticket) = commands.actions.ticket(&daemon) else { continue };
                let (began_ns, data) = (now_boottime_ns(), daemon.settings.data.clone());
                let search =
                    archive::search_last_timeline(&daemon, &Server::new(&daemon), timeline);
                if followed_timeline(&monitor).is_none() {
                    continue;
                }
                match commands.edit(ticket, move || record(&data, timeline, search, began_ns)) {
                    Err(Error::Outdated) => continue,
                    Err(error) => log::warn!("{error}"),
                    Ok(()) => {}
                }
                last = Some((timeline, Instant::now()));
            }
        }
    })
}

fn record(data: &Path, timeline: u32, search: Search, began_ns: u64) -> Result<()> {
    let (Search { last, missing_after }, state) = (search, State::open(data));
    state.set(Field::FreeUntilNs, 0);
    if missing_after >= Some(SLOW) {
        state.set(Field::FreeTimeline, u64::from(last) + 1);
        state.set(Field::FreeUntilNs, began_ns + RECENT_NS);
    }
    let file = data.join(ARCHIVED_FILE);
    let noted = files::read_text(&file)?.and_then(|text| text.trim().parse::<u32>().ok());
    let found = Some(last).filter(|last| *last > timeline);
    // An archive that fails still has the timelines that it had.
    match if missing_after.is_some() { found } else { found.max(noted) } {
        wanted if wanted == noted => Ok(()),
        Some(last) => files::replace(&file, format!("{last}\n")),
        None => files::remove(&file),
    }
}

/// The timeline of the primary, if this server runs as its standby.
fn followed_timeline(monitor: &Monitor) -> Option<u32> {
    let snapshot = monitor.latest();
    let page = snapshot.page.as_ref().ok()?;
    let timeline = page.presence(page.primary_id)?.timeline;
    (page.pg_role == Some(PgRole::Standby) && !page.site.follows() && timeline != 0)
        .then_some(timeline)
}
