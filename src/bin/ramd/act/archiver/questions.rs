//! What the archiver asks the local server, the primary and the archive.

use std::fs;
use std::path::Path;

use pgraft::cluster::{Address, PgRole};
use pgraft::repair::archive::Followed;
use pgraft::repair::archive::inherited::Archiving;
use pgraft::wal_files::{history_of, is_segment_name, segment_start};

use crate::base::daemon::Daemon;
use crate::base::files::remove;
use crate::base::program::Program;
use crate::observe::archive::{program, restore_command};
use crate::observe::monitor::Monitor;
use crate::observe::server::Server;
use crate::observe::sql::{Client, Target, first_value, query};

/// The progress of inherited WAL, in the data directory, where other nodes can read it by SQL.
pub const PROGRESS_FILE: &str = "pgraft.inherited_wal";

/// A value from `pg_stat_archiver` of the running server.
pub fn statistics(daemon: &Daemon, value: &str) -> Option<String> {
    let sql = format!("SELECT {value} FROM pg_stat_archiver");
    first_value(query(&Target::local(daemon).ok()?, &sql, daemon.settings.probe_timeout).ok()?)
}

/// The primary, if this server is its standby.
pub fn followed(monitor: &Monitor) -> Option<Followed> {
    let page = monitor.read_page().ok()?;
    let follows = page.pg_role == Some(PgRole::Standby) && page.primary_id != page.node_id;
    let timeline = page.presence(page.primary_id).filter(|_| follows)?.timeline;
    Some(Followed {
        timeline,
        writes: page.member(page.primary_id)?.pg_role == Some(PgRole::Primary),
    })
}

pub fn is_superseded(daemon: &Daemon, directory: &Path, name: &str) -> bool {
    let ends_in_it = || {
        let bytes = fs::metadata(directory.join(name)).ok()?.len();
        let (timeline, start) = (&name[..8], segment_start(&name[8..], bytes)?);
        let own = statistics(daemon, "(pg_control_checkpoint()).timeline_id")?.parse().ok()?;
        let history = history_of(&daemon.settings.data, own);
        let switch = history.iter().find(|it| format!("{:08X}", it.timeline) == timeline)?;
        Some(switch.ends < start + bytes)
    };
    is_segment_name(name) && ends_in_it() == Some(true)
}

/// Whether `restore_command` returns the same file: the server may have ended before it could note
/// its success.
pub fn is_archived(daemon: &Daemon, path: &Path, name: &str) -> bool {
    let restored = daemon.settings.state.join("restored");
    let restores = |command: String| program(daemon, &command, &restored, name).run(daemon).is_ok();
    let is_same = restore_command(daemon, &Server::new(daemon)).is_some_and(restores)
        && Program::new(Path::new("cmp")).args([path, &restored]).run(daemon).is_ok();
    remove(&restored).is_ok() && is_same
}

/// Asks the primary, if that is another server. The query fails on a standby.
pub fn ask_primary(daemon: &Daemon, monitor: &Monitor, client: &Client) -> Option<Archiving> {
    // A segment that is completed between the first two statements has a mark by the second one.
    let sql = format!(
        "SELECT pg_walfile_name(pg_current_wal_flush_lsn()); \
         SELECT min(left(name, -6) COLLATE \"C\") FROM pg_ls_archive_statusdir() \
           WHERE name ~ '^([0-9A-F]{{24}}|[0-9A-F]{{8}}[.]history)[.]ready$'; \
         SELECT encode(pg_read_binary_file('{PROGRESS_FILE}', 0, 1000000, true), 'escape')"
    );
    let snapshot = monitor.latest();
    let page = snapshot.page.as_ref().ok().filter(|page| page.primary_id != page.node_id)?;
    let address = Address::parse(&page.member(page.primary_id)?.pg_address).ok()?;
    let rows = client.query(&Target::member(daemon, &address), &sql, daemon.settings.probe_timeout);
    let [current, ready, progress] = <[_; 3]>::try_from(rows.ok()?.concat()).ok()?;
    let current = current?;
    Some(Archiving {
        timeline: u32::from_str_radix(current.get(..8)?, 16).ok()?,
        first: ready.filter(|ready| *ready < current).unwrap_or(current),
        progress: progress.and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default(),
    })
}
