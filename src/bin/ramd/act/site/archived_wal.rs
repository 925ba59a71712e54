//! Waits until a standby site has replayed the WAL that the lost site has archived. In the
//! promotion itself, pgraft would end a slow `restore_command`.

use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::cluster::{Survivor, WalPosition};
use pgraft::repair::has_diverged;
use pgraft::repair::site::SiteView;
use pgraft::wal_files::{is_complete, segment_start, used_segments};

use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::observe::server::Server;
use crate::observe::sql::{Target, first_value, query};
use crate::observe::{archive, control_data};

/// The other site may still be adding to the archive.
const TIMEOUT: Duration = Duration::from_secs(600);
/// How long to wait for progress if the archive has more WAL. This allows for a failed connection
/// attempt, and for fetching a history file and a segment.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);
/// How long to wait for progress if this node cannot read the archive. The leader might be able to.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `ask` queries the leader of this site. `report` receives progress messages and warnings.
pub fn await_replay(
    daemon: &Daemon,
    ask: impl Fn() -> Result<SiteView>,
    report: &dyn Fn(String),
) -> Result<()> {
    let (server, began) = (Server::new(daemon), Instant::now());
    // This node cannot tell where an archive ends that only the leader can read.
    let may_have_more = archive::restore_command(daemon, &server).is_none();
    let (mut position, mut progressed) = (fetched(daemon, &server, ask()?), began);
    let mut patience = DOUBT_TIMEOUT;
    while began.elapsed() < TIMEOUT && !daemon.is_exiting() {
        let mut found = Survivor { position, is_standby: true, ..Survivor::default() };
        archive::survey(daemon, &server, &mut found);
        let later = Some(&found.archived).filter(|it| it.timeline != 0);
        let can_follow = later.is_some_and(|it| !has_diverged(&found.position, it));
        let problem = if found.is_behind_archive || can_follow || may_have_more {
            if std::mem::replace(&mut patience, STALL_TIMEOUT) != STALL_TIMEOUT {
                report("replaying the WAL archive; to skip that, clear restore_command".into());
            }
            "the replay makes no progress"
        } else if found.is_archive_silent {
            "restore_command does not answer"
        } else if found.is_archive_empty {
            "restore_command finds no recent WAL"
        } else {
            if let Some(WalPosition { timeline, .. }) = later {
                report(format!(
                    "WARNING: this site cannot follow timeline {timeline} of the archive; unless \
                     that comes from a test, its commits are lost"
                ));
            }
            return Ok(());
        };
        sleep(POLL_INTERVAL);
        position = fetched(daemon, &server, ask()?);
        if position != found.position {
            progressed = Instant::now();
        } else if progressed.elapsed() >= patience {
            report(format!("WARNING: {problem}; the archive may have more WAL"));
            return Ok(());
        }
    }
    let hint = "Repeat the command. To give up that WAL, first clear restore_command.";
    Err(Error::Refused(("this site is still replaying the WAL archive", hint).into()))
}

/// How far the leader has WAL. PostgreSQL may restore many segments before it replays the first
/// one, and the last one may end within a record.
fn fetched(daemon: &Daemon, server: &Server, leader: SiteView) -> WalPosition {
    let SiteView { address, node, timeline, lsn, history, .. } = leader;
    let prefix = format!("{timeline:08X}");
    // A leader that accepts no logins is always this server.
    let last = if node == daemon.pgraft.node_id.get() {
        let wal = server.data().join("pg_wal");
        let names = used_segments(&wal).map(|(name, _)| name);
        names.filter(|name| name.starts_with(&prefix) && is_complete(&wal.join(name))).max()
    } else {
        let sql = format!(
            "SELECT max(left(name, 24) COLLATE \"C\") FROM pg_ls_archive_statusdir() \
             WHERE name ~ '^{prefix}[0-9A-F]{{16}}.(done|ready)$'"
        );
        let rows = query(&Target::member(daemon, &address), &sql, daemon.settings.probe_timeout);
        rows.ok().and_then(first_value)
    };
    let end = last.and_then(|name| {
        let bytes = control_data::read(server).ok()?.segment_bytes;
        Some(segment_start(&name[8..], bytes)? + bytes)
    });
    WalPosition { timeline, lsn: lsn.0.max(end.unwrap_or(0)), history }
}
