//! Tells the other site whether this primary would restart as a standby. Only its own ramd can
//! check that, and the sites reach each other only by SQL, so the answer is a file in the data
//! directory. Its text is the obstacle, if any. Its time shows that ramd runs.

use std::fs::{self, File};
use std::time::{Duration, Instant, SystemTime};

use crate::act::commands::Commands;
use crate::act::{next_start, start};
use crate::base::daemon::Daemon;
use crate::base::error::Error;
use crate::observe::server::Server;
use crate::observe::snapshot::Snapshot;
use crate::observe::sql::{Target, first_value, query};
use crate::observe::unloaded;

/// Backups leave it out.
const FILE: &str = "pgsql_tmp.pgraft_restart";
const TICK: Duration = Duration::from_secs(1);
/// The intervals between checks while no configuration file changes.
const AFTER_SUCCESS: Duration = Duration::from_secs(60);
const AFTER_FAILURE: Duration = Duration::from_secs(2);

/// The reconciler's sign of life.
#[derive(Default)]
pub struct Heartbeat(Option<Instant>);

impl Heartbeat {
    pub fn beat(&mut self, daemon: &Daemon) {
        if self.0.is_none_or(|last| last.elapsed() >= TICK) {
            self.0 = Some(Instant::now());
            // Without another site, there is no such file.
            let file = File::open(daemon.settings.data.join(FILE));
            let _ = file.and_then(|it| it.set_modified(SystemTime::now()));
        }
    }
}

/// Keeps the text of the file up to date.
#[derive(Default)]
pub struct RestartCheck {
    /// The times of the configuration files at the last check of a primary.
    checked: Option<Vec<Option<(i64, i64)>>>,
    due: Option<Instant>,
}

impl RestartCheck {
    pub fn run(&mut self, daemon: &Daemon, snapshot: &Snapshot, commands: &Commands) {
        let is_paired = !daemon.state.get().site.other.is_empty();
        let ticket =
            commands.actions.ticket(daemon).filter(|_| is_paired && snapshot.server.pid.is_some());
        let Some(ticket) = ticket else { return };
        // A standby has the file, too, because it may be promoted while its ramd is down.
        let is_primary = snapshot.server.info.as_ref().is_some_and(|it| !it.in_recovery);
        let edits = is_primary.then(|| unloaded::change_times(&daemon.settings));
        let file = daemon.settings.data.join(FILE);
        if file.exists() && edits == self.checked && self.due > Some(Instant::now()) {
            return;
        }
        let error =
            is_primary.then(|| start::predict(daemon, &Server::new(daemon)).err()).flatten();
        let pause = if error.is_some() { AFTER_FAILURE } else { AFTER_SUCCESS };
        // Only ASCII is valid in every server encoding.
        let text = error.map(|it| it.to_string().replace(|c: char| !c.is_ascii(), "?"));
        let write =
            move || fs::write(&file, text.unwrap_or_default()).map_err(Error::file("write", &file));
        match commands.edit(ticket, write) {
            Err(Error::Outdated) => {}
            result => {
                (self.checked, self.due) = (edits, Some(Instant::now() + pause));
                result.unwrap_or_else(|error| log::debug!("{error}"));
            }
        }
    }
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
