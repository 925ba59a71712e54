//! The settings without which a restore would not end, or a server would not start or follow its
//! primary. They are on the command line, so the administrator's files stay as they are.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use pgraft::cluster::WalPosition;
use pgraft::repair::{Control, has_diverged};
use pgraft::server::settings::STANDBY_LIMITS;
use pgraft::timeline_history;

use super::settings;
use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::base::files;
use crate::base::program::Program;
use crate::model::settings::Limit;
use crate::observe::primary::PrimarySearch;
use crate::observe::server::Server;
use crate::observe::{archive, configuration, control_data, histories};

const APPLY_DELAY: &str = "recovery_min_apply_delay";

/// Adds the settings to `pg_ctl start`.
pub fn configure(pg_ctl: Program, daemon: &Daemon, server: &Server) -> Program {
    // If they cannot be read, the start fails, and PostgreSQL says why.
    let (options, checked) = of_recovery(daemon, server).unwrap_or_default();
    let pg_ctl = pg_ctl.env(timeline_history::CHECKED_VARIABLE, &checked.to_string());
    pg_ctl.args(options.iter().flat_map(|option| ["-o", option]))
}

/// Returns options of `postgres`, and the latest timeline that it may follow without a check.
fn of_recovery(daemon: &Daemon, server: &Server) -> Result<(Vec<String>, u32)> {
    let mut options = Vec::new();
    let has = |name| daemon.settings.data.join(name).exists();
    let is_standby = has("standby.signal");
    let control = control_data::read(server)?;
    if !is_standby && !has("recovery.signal") {
        options.extend(for_prepared_transactions(daemon, server, &control)?);
        return Ok((options, 0));
    }
    for (name, limit) in configuration::limits(&daemon.settings, server)? {
        if limit.configured < limit.primary {
            log::warn!("starting with {name} = {}, the value of the primary", limit.primary);
            options.push(format!("-c {name}={}", limit.primary));
        }
    }
    // The other site learns by SQL that this one no longer writes.
    if daemon.state.get().site.follows
        && configuration::value(&daemon.settings, server, "hot_standby")? == "off"
    {
        log::warn!("starting with hot_standby = on, which a standby site needs");
        options.push("-c hot_standby=on".to_owned());
    }
    if !is_standby || daemon.follows_archive.load(Relaxed) {
        // The last survivor, or the source of the backup, may be a delayed standby.
        if configuration::value(&daemon.settings, server, APPLY_DELAY)? != "0" {
            options.push(format!("-c {APPLY_DELAY}=0"));
        }
        return Ok((options, u32::MAX));
    }
    let own = control.position();
    let Timelines { target, named, latest, foreign } = timelines(daemon, server, &own);
    if let Some(first) = foreign.first() {
        // The standby then gets the real history files from the primary.
        let path = |it: &u32| server.data().join("pg_wal").join(timeline_history::file_name(*it));
        foreign.iter().try_for_each(|timeline| files::remove(&path(timeline)))?;
        options.push(without_archive(*first));
        return Ok((options, 0));
    }
    if target != latest {
        log::warn!(
            "starting on timeline {target}, because the latest one may not be the primary's"
        );
        options.push(format!("-c recovery_target_timeline={target}"));
    }
    // PostgreSQL prefers the archive to `pg_wal`, also after a crash. An archive that hides a
    // timeline is that of a drill, and has none of its WAL.
    let mut needed = BTreeSet::from([own.timeline, target, named]);
    if has("backup_label") {
        // After a rewind, replay begins on an earlier timeline.
        needed.extend(own.history.last().map(|parent| parent.timeline));
    }
    let hidden = needed.into_iter().find(|it| archive::hides(daemon, server, *it));
    options.extend(hidden.map(without_archive));
    // A restore without a target looks like a promotion, so in a pause pgraft checks any timeline.
    Ok((options, if daemon.state.get().paused { 0 } else { target }))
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

fn without_archive(timeline: u32) -> String {
    log::warn!(
        "starting without restore_command, because the archive has another timeline {timeline}"
    );
    "-c restore_command=".to_owned()
}

struct Timelines {
    /// The latest one that this server is known to be able to follow.
    target: u32,
    /// That of the primary.
    named: u32,
    /// The one that PostgreSQL would follow.
    latest: u32,
    /// Timelines that begin at another point than the primary's timeline with the same number.
    foreign: Vec<u32>,
}

/// The timeline to follow, if the latest one may come from a manual promotion, a test restore or a
/// drill. pgraft lets the server go on to later timelines when the log names one.
fn timelines(daemon: &Daemon, server: &Server, own: &WalPosition) -> Timelines {
    let data = &daemon.settings.data;
    let mut later = histories::after(data, own.timeline);
    let known = later.iter().map(|later| later.timeline).max().unwrap_or(own.timeline);
    later.extend(archive::later_timelines(daemon, server, known));
    let Some(latest) = later.iter().map(|later| later.timeline).max() else {
        let own = own.timeline;
        return Timelines { target: own, named: own, latest: own, foreign: Vec::new() };
    };
    // The primary may need the vote of this server before it is one.
    let primary = PrimarySearch::default().find(daemon, None).ok();
    let foreign = primary.iter().flat_map(|it| histories::foreign(daemon, it, &later)).collect();
    let named = primary.map(|it| it.timeline).or(histories::received(data).max());
    let named = named.unwrap_or(own.timeline);
    // A restore can be given up until the pause ends, so the standby must keep the present data.
    let is_on_trial =
        |timeline| daemon.state.get().paused && histories::is_of_restore(daemon, server, timeline);
    let usable = later.iter().filter(|later| {
        later.timeline <= named && !has_diverged(own, later) && !is_on_trial(later.timeline)
    });
    let target = usable.map(|later| later.timeline).max().unwrap_or(own.timeline);
    Timelines { target, named, latest, foreign }
}
