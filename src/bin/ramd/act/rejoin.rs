//! Makes this server a standby of the primary, by `pg_rewind`, or by a new copy that replaces the
//! data directory when it is complete. ramd may be killed at any point: before each step, the state
//! file says how far the repair is ([`Repair`]), and the next attempt continues from there.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use pgraft::lsn::Lsn;
use pgraft::repair::CopyMethod;

use super::control::{self, Shutdown};
use super::copy::Copier;
use super::files::remove_tree;
use super::own_files::{copy_own, resolve_links, save_own};
use super::replaced::Replaced;
use super::saved_wal::{self, Saved};
use super::standby;
use super::swap::{
    finish_replacement, own_files_dir, remove_failed_copy, remove_own_files, replace_data_directory,
};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, NotPrimary, Result};
use crate::base::program::Program;
use crate::model::event::NO_LOSS;
use crate::model::state::Repair;
use crate::observe::checkpoint::missing_record;
use crate::observe::control_data;
use crate::observe::primary::Primary;
use crate::observe::server::Server;
use crate::observe::sql::{Target, first_value, query};
use crate::observe::wal::fork_lsn;

/// A checkpoint may have much to write.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);
/// So often `pg_rewind` is tried for an unknown reason before the whole primary is copied.
const REWINDS_MAX: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// `pg_rewind`, or a copy if that cannot succeed.
    Rewind,
    /// A new copy.
    Copy,
}

pub struct Rejoin<'a> {
    pub daemon: &'a Daemon,
    pub server: &'a Server,
    pub primary: Primary,
    pub reason: &'a str,
    /// It is certain that the primary has all transactions of this server.
    pub loses_nothing: bool,
}

impl Rejoin<'_> {
    /// Does everything except the start of the server.
    pub fn run(&mut self, method: Method, failed_rewinds: &mut u32) -> Result<()> {
        self.check_system()?;
        let method =
            if method == Method::Rewind && self.shares_timeline() { Method::Copy } else { method };
        if method == Method::Rewind && self.ends_at_fork().unwrap_or(false) {
            return self.recorded("demote", Rejoin::demote);
        }
        self.complete_promotion()?;
        let repair = || self.daemon.state.get().repair;
        if repair() == Repair::Configuring {
            return self.recorded("rewind", Rejoin::configure);
        }
        if method == Method::Rewind || repair() == Repair::Rewinding {
            match self.recorded("rewind", Rejoin::rewind) {
                Ok(()) => return Ok(()),
                Err(error) => {
                    // After a successful rewind only the configuration has to be repeated.
                    let is_rewound = self.daemon.state.get().repair == Repair::Configuring;
                    let can_copy = self.daemon.settings.auto_clone && !self.daemon.is_exiting();
                    if is_rewound || !can_copy || self.may_rewind_later(&error, failed_rewinds) {
                        return Err(error);
                    }
                    log::warn!("{error}; ramd makes a new copy of the primary instead");
                }
            }
        }
        if !self.daemon.settings.auto_clone {
            return Err(Error::CloneDisabled);
        }
        self.recorded("clone", Rejoin::copy)
    }

    /// Whether this server and the primary have two timelines of one number. `pg_rewind` would find
    /// nothing to do.
    fn shares_timeline(&self) -> bool {
        let Ok(control) = control_data::read(self.server) else { return false };
        self.primary
            .timeline_history(self.daemon)
            .is_ok_and(|history| self.primary.reuses(self.daemon, control.position().0, &history))
    }

    /// Whether the cause of a failed rewind may pass. It does not count if the primary is the
    /// cause.
    fn may_rewind_later(&self, error: &Error, failures: &mut u32) -> bool {
        let control = control_data::read(self.server);
        let lacks_wal = matches!(error, Error::WalRemoved { .. })
            || control.is_ok_and(|data| missing_record(self.daemon, self.server, &data).is_some());
        *failures += u32::from(self.check_still_primary().is_ok());
        !lacks_wal && *failures < REWINDS_MAX
    }

    /// Replaces the data by a new copy of the primary, because a user wants it.
    pub fn replace(mut self) -> Result<()> {
        self.check_system()?;
        self.daemon.state.update(|state| state.copy_requested = true)?;
        let result = self.recorded("clone", Rejoin::copy);
        // Only a copy that the end of ramd has interrupted is taken up again.
        self.daemon.state.update(|state| state.copy_requested &= self.daemon.is_exiting())?;
        result
    }

    /// Must succeed before a server is stopped or replaced.
    fn check_system(&self) -> Result<()> {
        let result = self.primary.check_system(self.daemon, self.server);
        if let Err(error) = &result {
            let outcome = error.to_string();
            self.daemon.history.finished("rejoin", self.reason, &outcome, Duration::ZERO);
        }
        result
    }

    /// Requests a checkpoint on the primary if its control file still has the previous timeline,
    /// because `pg_rewind` relies on the control file.
    fn complete_promotion(&mut self) -> Result<()> {
        if self.primary.checkpoint_timeline == self.primary.timeline {
            return Ok(());
        }
        let (node, address) = (self.primary.id, self.primary.address.clone());
        let target = Target::member(self.daemon, &address);
        let checkpoint = query(&target, "CHECKPOINT", CHECKPOINT_TIMEOUT);
        let primary = self.primary.ask_again(self.daemon);
        self.primary = primary.map_err(|reason| Error::NoPrimary(vec![(node, reason)]))?;
        match self.primary.checkpoint_timeline == self.primary.timeline {
            true => Ok(()),
            false => Err(Error::PromotionIncomplete { node, error: checkpoint.err() }),
        }
    }

    /// Executes a part of the repair and records it in the history.
    fn recorded(&mut self, name: &str, body: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let started = Instant::now();
        self.daemon.set_activity(name, self.reason);
        let result = body(self).map(|()| {
            let loss = if self.loses_nothing { NO_LOSS } else { "" };
            format!("from {}{loss}", self.primary)
        });
        self.daemon.history.action(name, self.reason, &result, started.elapsed());
        result.map(drop)
    }

    fn set_repair(&self, repair: Repair) -> Result<()> {
        self.daemon.state.update(|state| state.repair = repair)
    }

    /// Saves the WAL of transactions that only this server has. The server must be stopped and
    /// unchanged. The repair continues if this fails.
    fn save_lost_wal(&mut self) {
        if self.daemon.settings.saved_wal_bytes == 0 || !self.server.has_data() {
            return;
        }
        let started = Instant::now();
        let result = saved_wal::save(self.daemon, self.server, &self.primary);
        self.loses_nothing = matches!(result, Ok(Saved::NothingLost));
        let result = match result {
            Ok(Saved::NothingLost | Saved::Before) => return,
            Ok(Saved::Now(description)) => Ok(description),
            Err(error) => Err(error),
        };
        self.daemon.history.action("save_wal", self.reason, &result, started.elapsed());
    }

    // ---- without pg_rewind ----

    /// Whether this is a former primary that runs, has written nothing since the other server took
    /// over, and has nothing left to archive. Only a rewind removes the replication slots of users.
    fn ends_at_fork(&self) -> Option<bool> {
        let target = Target::local(self.daemon, &self.server.postmaster()?)?;
        let history = self.primary.timeline_history(self.daemon).ok()?;
        let fork = history.last()?;
        let sql = format!(
            "SELECT pg_current_wal_insert_lsn() = '{}' \
             AND pg_walfile_name(pg_current_wal_lsn()) LIKE '{:08X}%' \
             AND NOT EXISTS (SELECT FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready') \
             AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name !~ '^pgraft_') \
             WHERE NOT pg_is_in_recovery()",
            Lsn(fork.ends),
            fork.timeline
        );
        Some(first_value(query(&target, &sql, self.daemon.settings.probe_timeout).ok()?)? == "t")
    }

    /// Any other shutdown would write a checkpoint. If the server writes WAL in its last moment, it
    /// is rewound later, like any standby that has diverged.
    fn demote(&mut self) -> Result<()> {
        control::stop(self.daemon, self.server, Shutdown::Immediate)?;
        self.loses_nothing = true;
        standby::configure(self.daemon, &self.daemon.settings.data, &self.primary, &[])
    }

    // ---- pg_rewind ----

    fn rewind(&mut self) -> Result<()> {
        let is_first_attempt = self.daemon.state.get().repair == Repair::None;
        let data = &self.daemon.settings.data;
        if is_first_attempt && !standby::has_restore_command(self.daemon, self.server, data) {
            // Before the server is stopped, so that it answers queries while a copy is made.
            self.check_wal()?;
        }
        control::stop(self.daemon, self.server, Shutdown::Fast)?;
        if is_first_attempt {
            standby::enable_restore(self.daemon, self.server, data)?;
            self.save_lost_wal();
            let saved = own_files_dir(&self.daemon.settings);
            save_own(data, &saved)?;
            if let Err(error) = self.dry_run() {
                // Restores the links.
                copy_own(&saved, data)?;
                remove_tree(&saved)?;
                return Err(error);
            }
            self.set_repair(Repair::Rewinding)?;
        }
        resolve_links(data)?;
        // After an interruption the data directory may be the primary's already. If pg_rewind let a
        // server recover on it first, that server would write WAL that the primary does not have.
        // pg_rewind changes nothing before the recovery of a crashed primary is complete.
        let is_untouched =
            is_first_attempt || control_data::read(self.server)?.needs_crash_recovery();
        self.pg_rewind(if is_untouched { &[] } else { &["--no-ensure-shutdown"] })?;
        self.set_repair(Repair::Configuring)?;
        self.configure()
    }

    /// Fails if the primary has removed the WAL that `pg_rewind` needs.
    fn check_wal(&self) -> Result<()> {
        let timeline = control_data::read(self.server)?.timeline;
        let history = match self.primary.timeline_history(self.daemon) {
            Ok(history) => history,
            Err(error) => {
                log::warn!("could not read the timeline history of the primary: {error}");
                return Ok(());
            }
        };
        let Some(fork) = fork_lsn(timeline, &history) else { return Ok(()) };
        match self.primary.has_wal_from(self.daemon, fork) {
            Ok(false) => {
                Err(Error::WalRemoved { node: self.primary.id, fork_lsn: Lsn(fork).to_string() })
            }
            // If the answer is unknown, pg_rewind finds out.
            Ok(true) | Err(_) => Ok(()),
        }
    }

    /// Tests `pg_rewind` while nothing but links has changed.
    fn dry_run(&self) -> Result<()> {
        match control_data::read(self.server)?.is_shut_down() {
            true => {
                resolve_links(&self.daemon.settings.data)?;
                self.pg_rewind(&["--dry-run"])
            }
            // pg_rewind would start the server for recovery, and so change the data directory.
            false => Ok(()),
        }
    }

    fn pg_rewind(&self, more: &[&str]) -> Result<()> {
        let settings = &self.daemon.settings;
        // The files in the data directory may already be the primary's.
        let saved = own_files_dir(settings);
        let own: &Path = if saved.exists() { &saved } else { &settings.data };
        let source = standby::rewind_conninfo(self.daemon, own, &self.primary.address)?;
        let program = self.server.program("pg_rewind");
        let mut program = Program::client(&program, settings.passfile.as_deref())
            .arg("-D")
            .arg(&settings.data)
            .arg("--source-server")
            .arg(source);
        if let Some(file) = &settings.config_file {
            program = program.arg("--config-file").arg(file);
        }
        if standby::has_restore_command(self.daemon, self.server, &settings.data) {
            // The command may have paths that begin in the data directory.
            program = program.arg("--restore-target-wal").working_in(&settings.data);
        }
        let rewound = program.arg("--progress").args(more).run(self.daemon);
        self.daemon.set_progress(String::new());
        rewound.map(drop)
    }

    /// Restores the node's own files after a rewind, and configures the standby.
    fn configure(&mut self) -> Result<()> {
        let settings = &self.daemon.settings;
        copy_own(&own_files_dir(settings), &settings.data)?;
        standby::configure(self.daemon, &settings.data, &self.primary, &[])?;
        self.set_repair(Repair::None)?;
        remove_own_files(settings)
    }

    // ---- a new copy ----

    fn copy(&mut self) -> Result<()> {
        let settings = &self.daemon.settings;
        check_not_mount_point(&settings.data)?;
        if self.daemon.state.get().repair == Repair::None {
            // If these files remained, they would look like those of an interrupted rewind.
            remove_own_files(settings)?;
        }
        let replaced = Replaced::pause(self.daemon, self.server, &self.primary)?;
        let method = Copier {
            daemon: self.daemon,
            server: self.server,
            primary: &self.primary,
            own: self.own_files(),
        }
        .make()?;
        self.check_still_primary()?;
        if self.daemon.state.get().repair == Repair::None {
            control::stop(self.daemon, self.server, Shutdown::Fast)?;
            self.save_lost_wal();
        }
        self.daemon.state.update(|state| {
            (state.repair, state.copy_requested) = (Repair::Replacing, false);
            match method {
                CopyMethod::Basebackup => state.unproven_methods.clear(),
                _ => state.unproven_methods.push(method.to_string()),
            }
        })?;
        drop(replaced);
        replace_by_copy(self.daemon, self.server)
    }

    /// This server may have become the primary during the copy. Then the other node is not the
    /// primary any more.
    fn check_still_primary(&self) -> Result<()> {
        let node = self.primary.id;
        let reason = match self.primary.ask_again(self.daemon) {
            Ok(now) if now.system_identifier == self.primary.system_identifier => return Ok(()),
            Ok(_) => NotPrimary::OtherSystem,
            Err(reason) => reason,
        };
        Err(Error::PrimaryChanged { node, reason })
    }

    /// The directory that has the node's own files now.
    fn own_files(&self) -> PathBuf {
        let settings = &self.daemon.settings;
        match self.daemon.state.get().repair {
            Repair::Rewinding | Repair::Configuring => own_files_dir(settings),
            Repair::None | Repair::Replacing => settings.data.clone(),
        }
    }
}

/// Replaces the data directory by the complete copy.
pub fn replace_by_copy(daemon: &Daemon, server: &Server) -> Result<()> {
    control::stop(daemon, server, Shutdown::Fast)?;
    let settings = &daemon.settings;
    super::new_directory::remove_if_unused(&settings.data);
    replace_data_directory(settings, daemon.state.get().untested_copy)?;
    daemon.lock_data_directory()?;
    finish_replacement(settings, &daemon.state)?;
    if let Err(error) = remove_failed_copy(settings) {
        log::warn!("{error}");
    }
    Ok(())
}

/// A mount point cannot be renamed.
fn check_not_mount_point(data: &Path) -> Result<()> {
    let device = |path: &Path| fs::metadata(path).ok().map(|meta| meta.dev());
    match (device(data), data.parent().and_then(device)) {
        (Some(own), Some(parent)) if own != parent => Err(Error::MountPoint(data.to_owned())),
        _ => Ok(()),
    }
}
