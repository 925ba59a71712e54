//! Tells the other site whether this primary would restart as a standby. Only its own ramd can
//! check that, and the sites reach each other only by SQL, so the answer is a file in the data
//! directory. Its text is the obstacle, if any. Its time shows that ramd runs.

use std::fs::{self, File};
use std::time::{Duration, Instant, SystemTime};

use crate::act::control::check_restart;
use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::base::threads;
use crate::observe::monitor::Monitor;
use crate::observe::server::Server;
use crate::observe::sql::{Target, first_value, query};
use crate::observe::{next_start, unloaded};

/// Backups leave it out.
const FILE: &str = "pgsql_tmp.pgraft_restart";
const TICK: Duration = Duration::from_secs(1);
/// The intervals between checks while no configuration file changes. A check runs several programs.
const AFTER_SUCCESS: Duration = Duration::from_secs(60);
const AFTER_FAILURE: Duration = Duration::from_secs(2);

pub fn start(daemon: &Daemon, monitor: &Monitor) -> Result<()> {
    let (daemon, monitor) = (daemon.clone(), monitor.clone());
    let run = move || {
        let (server, file) = (Server::new(&daemon), daemon.settings.data.join(FILE));
        let (mut checked, mut due) = (None, Instant::now());
        while !daemon.is_exiting() {
            std::thread::sleep(TICK);
            let snapshot = monitor.latest();
            // The directory of a server that is down may be under repair.
            if daemon.state.get().site.other.is_empty() || server.postmaster().is_none() {
                continue;
            }
            let touched = File::open(&file).and_then(|it| it.set_modified(SystemTime::now()));
            // A standby has the file, too, because it may be promoted while its ramd is down.
            let is_primary = snapshot.server.info.as_ref().is_some_and(|it| !it.in_recovery);
            let edits = is_primary.then(|| unloaded::change_times(&daemon.settings));
            if touched.is_err() || edits != checked || Instant::now() >= due {
                let error = is_primary.then(|| check_restart(&daemon, &server).err()).flatten();
                let pause = if error.is_some() { AFTER_FAILURE } else { AFTER_SUCCESS };
                (checked, due) = (edits, Instant::now() + pause);
                // Only ASCII is valid in every server encoding.
                let text = error.map(|it| it.to_string().replace(|c: char| !c.is_ascii(), "?"));
                if server.postmaster().is_some()
                    && let Err(error) = fs::write(&file, text.unwrap_or_default())
                {
                    log::debug!("could not write {file:?}: {error}");
                }
            }
        }
    };
    threads::spawn("ramd restart", run)
}

/// Why the primary of the other site would not restart.
pub fn obstacle(primary: &Target, timeout: Duration) -> Option<String> {
    let sql = format!(
        "SELECT CASE WHEN modification < now() - interval '6 s' THEN 'its ramd does not run' \
             ELSE nullif(pg_read_file('{FILE}'), '') END \
         FROM pg_stat_file('{FILE}', false)"
    );
    next_start::error_in_rules(primary, timeout)
        .or_else(|| first_value(query(primary, &sql, timeout).ok()?))
}
