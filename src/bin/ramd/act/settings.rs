//! The settings of the cluster on a server that is down: it starts with those of the log, or else
//! with the last ones that have worked (docs/decisions/settings-on-trial.md).

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::cluster::settings::{AUTH_FILES, PERMANENT_SLOTS, is_auth_file, is_valid_in_file};
use pgraft::cluster::{AdminRequest, FailureKind, SettingValues, SharedSettings};
use pgraft::config::LOGINS_FILE;
use pgraft::server::ledger::{self, Ledger};
use pgraft::setting_files::SettingFiles;
use pgraft::storage::replace_file;

use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::replace;
use crate::model::event::Occurrence;
use crate::observe::configuration;
use crate::observe::page::Page;
use crate::observe::server::Server;
use crate::observe::settings::{ask, in_log};
use crate::observe::sql::login_parameters;

/// The worker checks the server within this time after its start.
const PROOF_TIMEOUT: Duration = Duration::from_secs(12);
/// A delayed standby waits at most so long before its start, until its node has the whole log.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
/// The log counts as complete when it has looked so for this time. Just after the first message of
/// the leader, missing entries may still be on their way.
const CURRENT_FOR: Duration = Duration::from_millis(500);
/// This file tells the worker that pgraft has set the delay.
const SAVED_DELAY: &str = "pgraft.apply_delay";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn files(daemon: &Daemon) -> SettingFiles {
    SettingFiles { data: daemon.settings.data.clone(), auth_files: Vec::new() }
}

/// The ledger; an empty one if it cannot be read.
pub fn ledger(daemon: &Daemon) -> Ledger {
    files(daemon).ledger().unwrap_or_default()
}

/// Whether pgraft 1.2 has written a name that keeps PostgreSQL from reading its files.
pub fn has_invalid_name(daemon: &Daemon) -> bool {
    ledger(daemon).written.iter().any(|(name, _)| !is_valid_in_file(name))
}

/// The values in the Raft log. If these are unknown, the last ones that the ledger has recorded.
fn wanted(daemon: &Daemon, ledger: &Ledger, present: &SettingValues) -> SettingValues {
    if let Some((settings, true)) = in_log(daemon) {
        return ledger::wanted(&settings.postgresql(daemon.pgraft.node_id));
    }
    let is_kept = |(name, value): &(String, String)| {
        is_valid_in_file(name) && present.get(name) == Some(value)
    };
    let mut wanted = ledger.settled.clone();
    wanted.extend(ledger.written.iter().filter(|pair| is_kept(pair)).cloned());
    for (name, (value, _)) in &ledger.failed {
        wanted.remove(name);
        wanted.extend(value.clone().map(|value| (name.clone(), value)));
    }
    wanted
}

/// Changes the files. An authentication file is only restored; the worker writes new texts, because
/// it can check them.
fn write(files: &SettingFiles, mut ledger: Ledger, wanted: &SettingValues) -> Result<()> {
    let present = files.present()?;
    let mut changes = ledger.changes(wanted, &present);
    changes.retain(|name, value| {
        !is_auth_file(name) || (present.contains_key(name) && ledger.undoes(name, value.as_ref()))
    });
    ledger.begin(&changes, wanted, &present);
    ledger.needs_restart = false;
    if ledger != files.ledger()? {
        files.store(&ledger)?;
    }
    changes.iter_mut().filter(|(name, _)| is_auth_file(name)).for_each(|(_, text)| *text = None);
    Ok(files.write(&changes)?)
}

/// Writes the values in the Raft log to `postgresql.auto.conf`.
pub fn apply(daemon: &Daemon) -> Result<()> {
    let files = files(daemon);
    let mut ledger = files.ledger()?;
    let present = files.present()?;
    let mut wanted = wanted(daemon, &ledger, &present);
    if ledger.excused.is_none() && ledger.failed.is_empty() {
        // The worker has never checked this server, so it could not tell whether a new value is the
        // cause of a failed check. Only removals are applied now; it writes the other values later.
        wanted.retain(|name, value| match present.get(name) {
            Some(old) if ledger.has_written(name, old) => {
                value.clone_from(old);
                true
            }
            _ => is_auth_file(name),
        });
    }
    if files.data.join("recovery.signal").exists() {
        // A restore also takes the roles back, so a login may fail whatever the settings are.
        ledger.excused = None;
    }
    write(&files, ledger, &wanted)
}

/// Writes the delay that the roles give this standby. The worker would do that only after the
/// server has replayed all that a former, shorter delay allows.
pub fn apply_delay(daemon: &Daemon) -> Result<()> {
    let data = &daemon.settings.data;
    if !daemon.settings.stand_in || !data.join("standby.signal").exists() {
        return Ok(());
    }
    let page = || Page::of_stand_in(daemon.stand_in_page).filter(|page| page.is_current());
    let marker = data.join(SAVED_DELAY);
    // After a reboot, the stand-in first has to get the last entries from the leader.
    if marker.exists() {
        let deadline = Instant::now() + LOG_TIMEOUT;
        let mut behind_at = Instant::now();
        while behind_at.elapsed() < CURRENT_FOR && Instant::now() < deadline {
            sleep(POLL_INTERVAL);
            behind_at = page().map_or_else(Instant::now, |_| behind_at);
        }
    }
    let own = page().and_then(|page| Some(page.standing(page.node_id)?.roles.delay_ms));
    let Some(ms) = own.filter(|ms| *ms > 0) else { return Ok(()) };
    replace(&marker, "")?;
    let change = ("recovery_min_apply_delay".to_owned(), Some(ms.to_string()));
    Ok(files(daemon).write(&[change].into())?)
}

/// The values with which a failed start is repeated.
pub struct OtherValues {
    /// What was taken back, as the end of a sentence.
    pub taken_back: String,
    files: SettingFiles,
    before: Ledger,
    wanted: SettingValues,
}

impl OtherValues {
    /// Writes the last values that have worked. If no value is unproven, it uses those in the Raft
    /// log. `None`: there are no other values. `why` is the error of the start.
    pub fn write(daemon: &Daemon, server: &Server, why: &str) -> Result<Option<OtherValues>> {
        let mut files = files(daemon);
        let before = files.ledger()?;
        for (name, setting) in
            AUTH_FILES.into_iter().filter(|(name, _)| before.proven.contains_key(*name))
        {
            files
                .auth_files
                .push((name, configuration::value(&daemon.settings, server, setting)?.into()));
        }
        let (present, mut ledger) = (files.present()?, before.clone());
        let wanted = wanted(daemon, &before, &present);
        let is_new = |name: &&String| !before.undoes(name, present.get(*name));

        match before.proven.keys().filter(is_new).collect::<Vec<_>>() {
            names if names.is_empty() => ledger.failed.clear(),
            names => ledger.fail(names, &present, &format!("it did not start: {why}")),
        }
        if ledger == before
            && ledger.changes(&wanted, &present).keys().all(|name| is_auth_file(name))
        {
            return Ok(None);
        }
        let taken_back = ledger.problems().iter().map(|problem| format!("; {problem}")).collect();
        write(&files, ledger, &wanted)?;
        Ok(Some(OtherValues { taken_back, files, before, wanted }))
    }

    /// They have not helped.
    pub fn undo(self) -> Result<()> {
        write(
            &self.files,
            Ledger { failed: self.before.failed, ..self.files.ledger()? },
            &self.wanted,
        )
    }
}

/// Waits until the worker has checked the values that were unproven in `before`.
pub fn await_proof(daemon: &Daemon, before: &Ledger) -> Ledger {
    let deadline = Instant::now() + PROOF_TIMEOUT;
    loop {
        let now = ledger(daemon);
        let is_open = !now.proven.is_empty() && now.proven.len() >= before.proven.len();
        if !is_open || now.needs_restart || Instant::now() >= deadline || daemon.is_exiting() {
            return now;
        }
        sleep(POLL_INTERVAL);
    }
}

/// Tells the worker how ramd logs in.
pub fn publish_login(daemon: &Daemon) -> Result<()> {
    let (path, text) =
        (daemon.current_pgraft_conf().data_dir.join(LOGINS_FILE), login_parameters(daemon));
    let is_due = path.with_file_name("identity").exists()
        && fs::read_to_string(&path).ok().as_ref() != Some(&text);
    if is_due { Ok(replace_file(&path, &text, 0o600)?) } else { Ok(()) }
}

/// Removes the exceptions and the results of checks that a base backup has copied from another
/// node. `common` has the values for all nodes.
pub fn adopt(daemon: &Daemon, common: &SettingValues) -> Result<()> {
    let files = files(daemon);
    let Ledger { mut written, mut proven, .. } = files.ledger()?;
    let shared = SharedSettings { common: common.clone(), ..SharedSettings::default() };
    let (mut wanted, present) = (shared.postgresql(daemon.pgraft.node_id), files.present()?);
    wanted.retain(|name, _| !is_auth_file(name));
    written.retain(|(name, _)| !is_auth_file(name));
    proven.retain(|name, _| wanted.contains_key(name) && wanted.get(name) == present.get(name));
    write(&files, Ledger { written, ..Ledger::default() }, &wanted)?;
    Ok(files.store(&Ledger { proven, ..files.ledger()? })?)
}

/// Copies these settings of the first site to a new one. If that fails, each is tried by itself.
pub fn inherit(daemon: &Daemon, mut common: SettingValues) -> Result<()> {
    let own = in_log(daemon).map(|(own, _)| own.common).unwrap_or_default();
    // Permanent slots are not copied, because their clients connect to the first site.
    common.retain(|name, _| {
        name != PERMANENT_SLOTS && is_valid_in_file(name) && !own.contains_key(name)
    });
    let set = |values: &mut dyn Iterator<Item = (&String, &String)>| {
        let changes = values.map(|(name, value)| (name.clone(), Some(value.clone()))).collect();
        match ask(daemon, AdminRequest::SetSettings { node: None, changes, dry_run: false })? {
            Ok(_) => Ok(None),
            Err(failure) if failure.kind == FailureKind::InvalidValue => Ok(Some(failure.message)),
            Err(failure) => Err(Error::Settings(failure.message)),
        }
    };
    if common.is_empty() || set(&mut common.iter())?.is_none() {
        return Ok(());
    }
    for setting in &common {
        if let Some(why) = set(&mut [setting].into_iter())? {
            let text = format!("this site does not get the setting {}: {why}", setting.0);
            daemon.history.change(Occurrence::Settings { text });
        }
    }
    Ok(())
}
