//! Waits until a standby site has replayed the WAL that the lost site has archived. In the
//! promotion itself, pgraft would end a slow `restore_command`.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::cluster::{Survivor, WalPosition};
use pgraft::repair::has_diverged;
use pgraft::repair::site::SiteView;
use pgraft::wal_files::last_segment;

use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::observe::archive;
use crate::observe::recovery::last_restored;
use crate::observe::server::Server;
use crate::observe::sql::Target;

/// The other site may still be adding to the archive.
const TIMEOUT: Duration = Duration::from_secs(600);
/// Enough to give up a connection, and to fetch a history file and a segment.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `ask` returns the answer of the site's leader. `report` gets what the user should see.
pub fn await_replay(
    daemon: &Daemon,
    ask: impl Fn() -> Result<SiteView>,
    report: &dyn Fn(String),
) -> Result<()> {
    let (server, began) = (Server::new(daemon), Instant::now());
    let (mut seen, mut progressed, mut is_awaited) = (BTreeSet::new(), began, false);
    let warn = |why: &str| report(format!("WARNING: {why}; the archive may have more WAL"));
    while began.elapsed() < TIMEOUT && !daemon.is_exiting() {
        let SiteView { address, timeline, lsn, history, .. } = ask()?;
        // If the leader accepts no logins, it is this server, and its files show the progress.
        let restored = last_restored(daemon, &Target::member(daemon, &address));
        if seen.insert((lsn, restored, last_segment(&server.data().join("pg_wal")))) {
            progressed = Instant::now();
        } else if progressed.elapsed() >= STALL_TIMEOUT {
            warn("the replay makes no progress");
            return Ok(());
        }
        let position = WalPosition { timeline, lsn: lsn.0, history };
        let mut found = Survivor { position, is_standby: true, ..Survivor::default() };
        archive::survey(daemon, &server, &mut found);
        let has_more = found.is_behind_archive
            || (found.archived.timeline != 0 && !has_diverged(&found.position, &found.archived));
        // An archive that has worked a moment ago gets time to return.
        let may_return = is_awaited && (found.is_archive_silent || found.is_archive_empty);
        if !has_more && !may_return {
            if found.is_archive_silent {
                warn("restore_command does not answer");
            } else if let later @ 1.. = found.archived.timeline {
                warn(&format!("this site has replayed past the beginning of timeline {later}"));
            }
            return Ok(());
        } else if !std::mem::replace(&mut is_awaited, true) {
            report(format!("replaying the WAL archive from {lsn}"));
        }
        sleep(POLL_INTERVAL);
    }
    let hint = "Repeat the command. To give up that WAL, first clear restore_command.";
    Err(Error::Refused(("this site is still replaying the WAL archive", hint).into()))
}
