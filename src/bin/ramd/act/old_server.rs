//! Gives up a requested copy if commits need the server that it is to replace. The copy can be
//! repeated later, and waiting for its end could stop all commits for hours.

use std::time::{Duration, Instant};

use pgraft::lsn::Lsn;
use pgraft::repair::Primary;
use pgraft::server::standby_name;

use super::replaced::synchronous_standbys;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::observe::primary;
use crate::observe::sql::Row;

/// How often the other standbys are counted during a copy.
const COUNT_INTERVAL: Duration = Duration::from_secs(2);
/// How long commits may wait for the old server. The restart of another standby takes less.
const SHORTAGE_MAX: Duration = Duration::from_secs(10);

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

/// Returns a check for the programs of a copy. It fails once the old server has been needed for
/// some time.
pub fn guard(daemon: &Daemon, primary: &Primary) -> impl FnMut() -> Result<()> + use<> {
    let (daemon, primary, state) = (daemon.clone(), primary.clone(), daemon.state.get());
    let position = state.old_server_lsn.filter(|_| state.progress.copy_requested);
    let (mut counted, mut shortage_began, mut behind) = (Instant::now(), None, Vec::new());
    move || {
        if let Some(lsn) = position.filter(|_| counted.elapsed() >= COUNT_INTERVAL) {
            let is_needed = is_needed(&daemon, &primary, Lsn(lsn), &mut behind).unwrap_or(false);
            counted = Instant::now();
            shortage_began = shortage_began.or(Some(counted)).filter(|_| is_needed);
        }
        match shortage_began {
            Some(began) if counted - began >= SHORTAGE_MAX => Err(Error::NeededByCommits),
            _ => Ok(()),
        }
    }
}

/// Whether commits lack exactly one standby, and the old server could be that one. `behind` lists
/// the standbys that lacked WAL at the last call. A standby does not count if it has received
/// nothing since then.
fn is_needed(
    daemon: &Daemon,
    primary: &Primary,
    position: Lsn,
    behind: &mut Vec<Row>,
) -> Result<bool> {
    const BEHIND: &str = "SELECT pid, flush_lsn FROM pg_stat_replication WHERE state = 'streaming' \
        AND sync_state = 'quorum' AND flush_lsn < pg_current_wal_flush_lsn()";
    let before = std::mem::replace(behind, primary::rows(daemon, primary, BEHIND)?);
    let hanging = behind.iter().filter(|standby| before.contains(standby)).count();
    let (needed, streaming) = synchronous_standbys(daemon, primary)?;
    let is_listed = format!(
        "SELECT current_setting('synchronous_standby_names') ~ '{}[,)]'",
        standby_name(daemon.pgraft.node_id)
    );
    Ok((daemon.is_strict() && streaming.len() + 1 == needed + hanging)
        && primary::value(daemon, primary, &is_listed)? == "t"
        && primary::has_wal_from(daemon, primary, position)?)
}
