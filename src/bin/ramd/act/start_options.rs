//! The settings without which a restore would not end, or a server would not start or follow its
//! primary. They are on the command line, so the administrator's files stay as they are.

use std::path::Path;

use pgraft::repair::Control;
use pgraft::repair::start::{Course, Mode, Setup};
use pgraft::server::settings::STANDBY_LIMITS;
use pgraft::timeline_history;

use super::settings;
use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::base::files;
use crate::base::program::Program;
use crate::model::settings::Limit;
use crate::observe::server::Server;
use crate::observe::{configuration, control_data};

const APPLY_DELAY: &str = "recovery_min_apply_delay";

/// Adds the settings to `pg_ctl start`.
pub fn configure(
    pg_ctl: Program,
    daemon: &Daemon,
    server: &Server,
    (setup, course): (Setup, Course),
) -> Program {
    // If they cannot be read, the start fails, and PostgreSQL says why.
    let mut options = of_settings(daemon, server, setup).unwrap_or_default();
    if let Some(target) = course.target {
        log::warn!(
            "starting on timeline {target}, because the latest one may not be the primary's"
        );
        options.push(format!("-c recovery_target_timeline={target}"));
    }
    if let Some(timeline) = course.hidden {
        log::warn!(
            "starting without restore_command, because the archive has another timeline {timeline}"
        );
        options.push("-c restore_command=".to_owned());
    }
    let pg_ctl = pg_ctl.env(timeline_history::CHECKED_VARIABLE, &course.checked.to_string());
    pg_ctl.args(options.iter().flat_map(|option| ["-o", option]))
}

pub fn remove_histories(data: &Path, timelines: &[u32]) -> Result<()> {
    let path = |it: &u32| data.join("pg_wal").join(timeline_history::file_name(*it));
    timelines.iter().try_for_each(|timeline| files::remove(&path(timeline)))
}

fn of_settings(daemon: &Daemon, server: &Server, setup: Setup) -> Result<Vec<String>> {
    if setup.mode == Mode::Primary {
        let control = control_data::read(server)?;
        return Ok(Vec::from_iter(for_prepared_transactions(daemon, server, &control)?));
    }
    let (mut options, value) =
        (Vec::new(), |name| configuration::value(&daemon.settings, server, name));
    for (name, limit) in configuration::limits(&daemon.settings, server)? {
        if limit.configured < limit.primary {
            log::warn!("starting with {name} = {}, the value of the primary", limit.primary);
            options.push(format!("-c {name}={}", limit.primary));
        }
    }
    // The other site learns by SQL that this one no longer writes.
    if setup.in_standby_site && value("hot_standby")? == "off" {
        log::warn!("starting with hot_standby = on, which a standby site needs");
        options.push("-c hot_standby=on".to_owned());
    }
    // The last survivor, or the source of the backup, may be a delayed standby.
    if setup.mode == Mode::Restore && value(APPLY_DELAY)? != "0" {
        options.push(format!("-c {APPLY_DELAY}=0"));
    }
    Ok(options)
}

/// A primary may have inherited a higher limit from its predecessor than its own files have. It
/// would not start with more prepared transactions than those allow.
fn for_prepared_transactions(
    daemon: &Daemon,
    server: &Server,
    control: &Control,
) -> Result<Option<String>> {
    const NAME: &str = "max_prepared_transactions";
    // After a crash, the WAL may have further ones.
    let stored = files::entries(&server.data().join("pg_twophase"))?.len() as u32;
    let needed = if control.needs_crash_recovery() { u32::MAX } else { stored };
    let is_unused = STANDBY_LIMITS.into_iter().zip(control.limits).any(|it| it == (NAME, 0));
    // A value on trial has to fail, so that it is taken back.
    if needed == 0 || is_unused || settings::ledger(daemon).proven.contains_key(NAME) {
        return Ok(None);
    }
    let limits = configuration::limits(&daemon.settings, server)?;
    let limit = limits.get(NAME).filter(|it| it.configured < it.primary.min(needed));
    Ok(limit.map(|Limit { primary, .. }| {
        log::warn!("starting with {NAME} = {primary}, which prepared transactions may need");
        format!("-c {NAME}={primary}")
    }))
}
