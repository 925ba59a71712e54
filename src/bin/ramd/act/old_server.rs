//! Ends a requested copy early, so that the standby keeps its present data. This happens if a user
//! cancels the copy, or if commits wait for this standby. Otherwise they might wait for hours.

use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pgraft::lsn::Lsn;
use pgraft::repair::Primary;
use pgraft::server::standby_name;

use super::control;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::observe::primary;
use crate::observe::sql::Row;

/// How often ramd looks for waiting commits during a copy.
const INTERVAL: Duration = Duration::from_secs(2);
/// How long commits may wait for the old server. The restart of another standby takes less.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Records how much WAL the server has, if it streams from the primary. Only such a server is known
/// to work, and a copy must not be given up for one that cannot confirm commits.
pub fn record_position(daemon: &Daemon, primary: &Primary) -> Result<()> {
    let sql = format!(
        "SELECT flush_lsn FROM pg_stat_replication \
         WHERE state = 'streaming' AND application_name = '{}'",
        standby_name(daemon.pgraft.node_id)
    );
    let position = Lsn::parse(&primary::value(daemon, primary, &sql)?).map(|Lsn(lsn)| lsn);
    daemon.state.update(|state| state.old_server_lsn = position)
}

/// Cancels the requested copy, and waits until its files are removed.
pub fn cancel_copy(daemon: &Daemon, timeout: Duration) -> Result<String> {
    let directory = || daemon.settings.data.join("global").metadata().map(|it| it.ino()).ok();
    let before = directory();
    daemon.is_copy_cancelled.store(true, Relaxed);
    match control::wait_until(daemon, timeout, || !daemon.state.get().progress.copy_requested) {
        false => Err(Error::CommandTimeout),
        true if directory() != before => Err(Error::CopyComplete),
        true => Ok("cancelled the copy; the node keeps its former data".to_owned()),
    }
}

/// Returns a check for the programs of a copy. It fails if the copy is cancelled, or once commits
/// have waited for the old server for [`WAIT_MAX`].
pub fn guard(daemon: &Daemon, primary: &Primary) -> impl FnMut() -> Result<()> + use<> {
    let (daemon, primary, state) = (daemon.clone(), primary.clone(), daemon.state.get());
    let position = state.old_server_lsn.filter(|_| state.progress.copy_requested);
    let (mut checked, mut needed_since, mut waiting) = (Instant::now(), None, Vec::new());
    move || {
        if state.progress.copy_requested && daemon.is_copy_cancelled.load(Relaxed) {
            return Err(Error::CopyCancelled);
        }
        if let Some(lsn) = position.filter(|_| checked.elapsed() >= INTERVAL) {
            let is_needed = is_needed(&daemon, &primary, Lsn(lsn), &mut waiting).unwrap_or(false);
            checked = Instant::now();
            needed_since = needed_since.or(Some(checked)).filter(|_| is_needed);
        }
        match needed_since {
            Some(since) if checked - since >= WAIT_MAX => Err(Error::NeededByCommits),
            _ => Ok(()),
        }
    }
}

/// Whether a commit has waited for standbys since the last call, and the old server could confirm
/// it. `waiting` lists the commits that waited at the last call. The waits are examined instead of
/// the other standbys, because those may be lost, may hang, or may not replay for `remote_apply`.
fn is_needed(
    daemon: &Daemon,
    primary: &Primary,
    position: Lsn,
    waiting: &mut Vec<Row>,
) -> Result<bool> {
    const WAITING: &str = "SELECT pid, query_start, backend_xid FROM pg_stat_activity \
        WHERE wait_event = 'SyncRep'";
    let before = std::mem::replace(waiting, primary::rows(daemon, primary, WAITING)?);
    let is_listed = format!(
        "SELECT current_setting('synchronous_standby_names') ~ '{}[,)]'",
        standby_name(daemon.pgraft.node_id)
    );
    Ok((daemon.is_strict() && waiting.iter().any(|commit| before.contains(commit)))
        && primary::value(daemon, primary, &is_listed)? == "t"
        && primary::has_wal_from(daemon, primary, position)?)
}
