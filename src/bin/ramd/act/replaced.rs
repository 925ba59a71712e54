//! While a new copy of the primary is made for a standby, its old server goes on answering queries.
//! With `synchronous_mode = quorum` it must not confirm commits meanwhile: the copy will not
//! contain them. So the file `replaced.pgraft` in its data directory has pgraft pause its
//! replication. ramd writes the file in any mode, because it also makes the old server the last
//! choice for a promotion.

use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::repair::{Primary, Shutdown};
use pgraft::server::reconciler::REPLACED_FILE;
use pgraft::server::standby_name;

use super::control;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::observe::primary;
use crate::observe::server::Server;
use crate::observe::sql::literal;

const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The synchronous standbys, as the primary sees them.
const SQL: &str = "\
    SELECT current_setting('synchronous_standby_names'), \
      coalesce(string_agg(application_name, ' '), '') \
    FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'";

/// Keeps the old server of a standby from confirming commits until this value is dropped.
pub struct Replaced(PathBuf);

impl Replaced {
    /// Has the old server stop confirming commits, if commits wait for it. Fails if they need it.
    pub fn pause(daemon: &Daemon, server: &Server, primary: &Primary) -> Result<Option<Replaced>> {
        let own = standby_name(daemon.pgraft.node_id);
        if server.postmaster().is_none() || daemon.state.get().site.follows {
            return Ok(None);
        }
        check_not_needed(daemon, primary)?;
        let confirms = synchronous_standbys(daemon, primary)?.1.contains(&own);
        let file = daemon.settings.data.join(REPLACED_FILE);
        fs::write(&file, "").map_err(Error::file("write", &file))?;
        let replaced = Replaced(file);
        control::reload(server)?;
        let started = Instant::now();
        while synchronous_standbys(daemon, primary)?.1.contains(&own) {
            if started.elapsed() >= TIMEOUT || daemon.is_exiting() {
                // It cannot confirm anything when it is down.
                control::stop(daemon, server, Shutdown::Fast)?;
                break;
            }
            sleep(POLL_INTERVAL);
        }
        if confirms && daemon.is_strict() {
            await_other_standbys(daemon, primary)?;
        }
        Ok(Some(replaced))
    }
}

impl Drop for Replaced {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.0) {
            log::warn!("{}", Error::file("remove", &self.0)(error));
        }
    }
}

/// Waits until enough other standbys have the commits that the old server has confirmed. A copy of
/// a standby or a backup may lack them. Fails if too few stream, for example because another
/// standby has begun its copy at the same time.
fn await_other_standbys(daemon: &Daemon, primary: &Primary) -> Result<()> {
    let end = primary::value(daemon, primary, "SELECT pg_current_wal_flush_lsn()")?;
    let complete = format!(
        "SELECT count(*) FROM pg_stat_replication \
         WHERE state = 'streaming' AND sync_state = 'quorum' AND flush_lsn >= {}",
        literal(Some(&end))
    );
    let started = Instant::now();
    loop {
        let (needed, left) = synchronous_standbys(daemon, primary)?;
        if primary::value(daemon, primary, &complete)?.parse().unwrap_or(0) >= needed {
            return Ok(());
        } else if left.len() < needed || started.elapsed() >= TIMEOUT || daemon.is_exiting() {
            return Err(Error::NeededByCommits);
        }
        sleep(POLL_INTERVAL);
    }
}

/// Fails if commits would wait without this standby.
pub fn check_not_needed(daemon: &Daemon, primary: &Primary) -> Result<()> {
    let (needed, streaming) = synchronous_standbys(daemon, primary)?;
    let is_needed =
        streaming.contains(&standby_name(daemon.pgraft.node_id)) && streaming.len() <= needed;
    if is_needed && daemon.is_strict() { Err(Error::NeededByCommits) } else { Ok(()) }
}

/// Removes the file of an attempt that was interrupted.
pub fn forget_interrupted(daemon: &Daemon) {
    let file = daemon.settings.data.join(REPLACED_FILE);
    if file.exists() {
        drop(Replaced(file));
    }
}

/// How many standbys a commit waits for, and the names of those that may confirm it.
fn synchronous_standbys(daemon: &Daemon, primary: &Primary) -> Result<(usize, Vec<String>)> {
    let rows = primary::rows(daemon, primary, SQL)?;
    let text = |n: usize| rows.first()?.get(n)?.as_deref();
    let needed =
        text(0).and_then(|names| names.strip_prefix("ANY ")?.split(' ').next()?.parse().ok());
    let streaming = text(1).unwrap_or_default().split_whitespace().map(str::to_owned).collect();
    Ok((needed.unwrap_or(0), streaming))
}
