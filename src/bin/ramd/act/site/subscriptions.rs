//! Sets and removes `pgraft.hold_subscriptions` for the servers of this site.

use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::cluster::site::HOLD_SUBSCRIPTIONS;
use pgraft::cluster::{Address, AdminRequest};

use super::POLL_INTERVAL;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::observe::settings::{ask, in_log};
use crate::observe::sql::{Target, first_value, query};

/// How long a promotion waits for the servers to have the setting.
const TIMEOUT: Duration = Duration::from_secs(20);

pub fn are_held(daemon: &Daemon) -> bool {
    in_log(daemon).is_some_and(|(settings, _)| settings.common.contains_key(HOLD_SUBSCRIPTIONS))
}

/// Returns when the setting is on at each server that answers. The others get it when they start.
pub fn hold(daemon: &Daemon, servers: &[Address]) -> Result<()> {
    set(daemon, Some("on"))?;
    let deadline = Instant::now() + TIMEOUT;
    // A server without pgraft lacks the setting.
    let sql = format!("SELECT coalesce(current_setting('{HOLD_SUBSCRIPTIONS}', true), 'off')");
    for server in servers {
        let value = || query(&Target::member(daemon, server), &sql, daemon.settings.probe_timeout);
        while value().ok().and_then(first_value).as_deref() == Some("off") {
            if Instant::now() >= deadline {
                return Err(Error::Settings(format!("{HOLD_SUBSCRIPTIONS} is off at {server}")));
            }
            sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

pub fn release(daemon: &Daemon) -> Result<()> {
    set(daemon, None)
}

fn set(daemon: &Daemon, value: Option<&str>) -> Result<()> {
    let changes = [(HOLD_SUBSCRIPTIONS.to_owned(), value.map(str::to_owned))].into();
    let answer = ask(daemon, AdminRequest::SetSettings { node: None, changes, dry_run: false })?;
    answer.map(drop).map_err(|failure| Error::Settings(failure.message))
}
