//! Executes the steps of a repair, and answers its questions. [`pgraft::repair`] chooses them.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use pgraft::repair::{
    Cause, CopyMethod, Facts, Fault, Goal, Known, Method, Primary, Question, Request, Shutdown,
    Stage, Step,
};
use pgraft::server::standby_name;

use super::copy::{Copier, SYNC_METHOD, sync};
use super::own_files::{copy_own, release, resolve_links, restore_links, save_own};
use super::replaced::{Replaced, check_not_needed};
use super::saved_files::{existing_own_files, label_own_files, own_files_dir, remove_own_files};
use super::saved_wal::{self, Saved};
use super::start_options::remove_histories;
use super::swap::{
    copy_dir, finish_replacement, remove_failed_copy, remove_inner_copies, remove_old_copies,
    replace_data_directory,
};
use super::tablespaces::{Layout, check_source, remove_incomplete};
use super::{control, shared_locations, slots, standby, unarchived};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, NotPrimary, Result};
use crate::base::files::{remove, remove_tree};
use crate::base::place::Place;
use crate::base::program::Program;
use crate::base::settings::Settings;
use crate::observe::checkpoint::{lacks_record, missing_record};
use crate::observe::primary::PrimarySearch;
use crate::observe::server::Server;
use crate::observe::snapshot::Snapshot;
use crate::observe::sql::{Target, query};
use crate::observe::unlogged_changes::check_rewind;
use crate::observe::{configuration, control_data, histories, primary, recovery, site};

/// A checkpoint may have much to write.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);
/// Enough for an election in which the primary stays.
const FENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// pgraft needs much less to create the slot that keeps the WAL for a rewind.
const SLOT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The steps that follow one search for the primary.
pub struct Rejoin<'a> {
    daemon: &'a Daemon,
    server: &'a Server,
    pub primary: Known<Primary>,
    /// For the history.
    pub reason: String,
    /// When the present method began.
    began: Instant,
    replaced: Option<Replaced>,
    /// [`follows`] when the attempt began.
    followed: [bool; 2],
}

/// A request with the settings of `ramd.conf`.
pub fn request(settings: &Settings, goal: Goal) -> Request {
    Request {
        goal,
        may_copy: settings.auto_clone,
        methods: settings.copy_methods.clone(),
        from_standby: settings.copy_from_standby,
        lacks_directory: Place::of(&settings.data).is_incomplete(),
        ..Request::default()
    }
}

/// Returns whether this site is a standby site, and whether this server is a standby. Both are
/// needed, because ramd may stop a promoted server before it has learned the new role of the site.
/// `if_unknown` is the second answer if the data directory cannot be read.
fn follows(daemon: &Daemon, server: &Server, if_unknown: bool) -> [bool; 2] {
    [daemon.state.get().site.follows, server.is_standby().unwrap_or(if_unknown)]
}

impl<'a> Rejoin<'a> {
    pub fn new(daemon: &'a Daemon, server: &'a Server, primary: Known<Primary>) -> Rejoin<'a> {
        let (followed, began) = (follows(daemon, server, true), Instant::now());
        Rejoin { daemon, server, primary, reason: String::new(), began, replaced: None, followed }
    }

    pub fn run(&mut self, step: Step, facts: &mut Facts) {
        match step {
            Step::Ask(question) => self.answer(question, facts),
            Step::SaveWal => facts.truths.add(self.save_wal()),
            Step::Stop(shutdown) => {
                facts.texts.add(control::stop(self.daemon, self.server, shutdown))
            }
            step => facts.outcomes.add(self.execute(step)),
        }
    }

    /// Lets the old server confirm commits again.
    pub fn end_attempt(&mut self) {
        self.replaced = None;
    }

    pub fn primary(&self) -> Result<&Primary> {
        self.primary.as_ref().map_err(|fault| Error::Refused(fault.clone()))
    }

    fn answer(&self, question: Question, facts: &mut Facts) {
        let Rejoin { daemon, server, .. } = *self;
        let (data, primary) = (server.data(), self.primary());
        let truth = match question {
            Question::Control => return facts.controls.add(control_data::read(server)),
            Question::PrimaryTimeline => {
                return facts.timelines.add(primary.and_then(|of| primary::timeline(daemon, of)));
            }
            Question::OtherStandby => {
                return facts
                    .standbys
                    .add(primary.and_then(|of| primary::other_standby(daemon, of)));
            }
            Question::MissingRecord => {
                let control = control_data::read(server);
                return facts.records.add(control.map(|own| missing_record(daemon, server, &own)));
            }
            Question::CanReplace => return facts.outcomes.add(Place::of(data).check()),
            Question::IsStillPrimary => return facts.outcomes.add(self.check_still_primary()),
            Question::HasData => Ok(server.has_data()),
            Question::LacksControl => control_data::is_damaged(data),
            Question::HasLaterCommits => {
                primary.and_then(|of| saved_wal::has_later_commits(daemon, server, of))
            }
            Question::IsRunning => Ok(server.postmaster().is_some()),
            Question::IsExiting => Ok(daemon.is_exiting()),
            Question::Restores => Ok(standby::has_restore_command(daemon, data)),
            Question::PrimaryHasWal(lsn) => {
                primary.and_then(|of| primary::has_wal_from(daemon, of, lsn))
            }
            Question::EndsAt(timeline, lsn) => recovery::ends_at(daemon, timeline, lsn),
            Question::MayHaveRecord(timeline, lsn) => {
                Ok(!lacks_record(daemon, server, timeline, lsn))
            }
            Question::KnowsPrimary => primary.and_then(|of| standby::connects_to(data, of)),
            Question::SiteHasOtherServer => Ok(site::has_other_server(daemon)),
            Question::WasPromoted => {
                let now = follows(daemon, server, false);
                Ok(self.followed.iter().zip(now).any(|(was, is)| *was && !is))
            }
            Question::WaitsForWal => recovery::waits_for_wal(daemon),
            Question::HasWholeSegment(lsn) => {
                primary.map(|of| recovery::has_whole_segment(data, lsn, of.segment_bytes))
            }
        };
        facts.truths.add(truth);
    }

    fn execute(&mut self, step: Step) -> Result<()> {
        let (daemon, server, reason) = (self.daemon, self.server, &self.reason.clone());
        let (data, saved) = (server.data(), &own_files_dir(&daemon.settings));
        match step {
            Step::Turn(_)
            | Step::Start(_)
            | Step::FindPrimary(_)
            | Step::Ask(_)
            | Step::SaveWal
            | Step::Stop(_) => unreachable!("{step:?} has another answer"),
            Step::Record(progress) => daemon.state.update(|state| state.progress = progress)?,
            Step::Begin(method) => {
                // A repair that would be refused later does not stop the server.
                if method != Method::Demote && daemon.state.get().progress.stage == Stage::None {
                    check_source(daemon, self.primary()?)?;
                }
                self.began = Instant::now();
                daemon.set_activity(method.name(), reason);
            }
            Step::End(method, outcome) => {
                let from =
                    self.primary().map_or("from a copy".to_owned(), |of| format!("from {of}"));
                let outcome = outcome.map(|loses_nothing| (&*from, loses_nothing));
                let outcome = outcome.map_err(|fault| fault.message);
                daemon.history.finished(method.name(), reason, outcome, self.began.elapsed());
            }
            Step::Refuse(why) => {
                daemon.history.finished("rejoin", reason, Err(why), Duration::ZERO)
            }
            Step::DropLostSlot => standby::drop_lost_slot(daemon, self.primary()?)?,
            Step::Checkpoint => self.primary = Ok(self.checkpoint()?),
            Step::KeepWal => self.keep_wal().inspect_err(|error| log::warn!("{error}"))?,
            Step::EnableRestore => drop(standby::enable_restore(daemon, data)?),
            Step::KeepUnarchived => unarchived::keep(daemon, server, self.primary.as_ref().ok())?,
            Step::KeepOwnFiles => {
                save_own(data, saved).and_then(|()| slots::copy(data, saved))?;
                label_own_files(&daemon.settings, &daemon.state)?;
            }
            Step::RestoreOwnFiles => {
                copy_own(&existing_own_files(&daemon.settings)?, data)?;
                slots::copy(saved, data)?;
            }
            Step::DiscardOwnFiles => remove_own_files(&daemon.settings)?,
            Step::TryRewind => {
                // The dry run fetches missing WAL from the archive, which `check_rewind` reads.
                self.pg_rewind(&["--dry-run"]).and(restore_links(saved, data))?;
                check_rewind(daemon, server, self.primary()?)?;
            }
            Step::Rewind { recovers } => {
                let unlogged = check_rewind(daemon, server, self.primary()?)?;
                // A table's first file is removed last, so that a later attempt finds the rest.
                unlogged.iter().rev().try_for_each(|file| remove(file))?;
                shared_locations::protect(daemon, server, self.primary()?, recovers)?;
                remove_inner_copies(&daemon.settings)?;
                release(data, &existing_own_files(&daemon.settings)?)?;
                self.pg_rewind(if recovers { &[] } else { &["--no-ensure-shutdown"] })?;
                if daemon.state.get().site.follows {
                    // pg_rewind does nothing if there is only the history of a later timeline.
                    let own = control_data::read(server)?.position().timeline;
                    let all = histories::before(data, SystemTime::now(), &Default::default())
                        .into_iter()
                        .map(|it| it.0);
                    remove_histories(data, &Vec::from_iter(all.filter(|it| *it > own)))?;
                }
            }
            Step::Sync => sync(daemon, server, data)?,
            Step::Configure => {
                unarchived::mark_done(daemon, server)?;
                unarchived::mark_unmarked_done(daemon, server)?;
                standby::configure(daemon, data, self.primary()?, &[])?;
            }
            Step::ConfigureAlone => {
                unarchived::mark_done(daemon, server)?;
                standby::demote(daemon)?;
                if daemon.follows_archive.load(Relaxed) {
                    standby::enable_restore(daemon, data)?;
                }
            }
            Step::PauseReplication => {
                self.replaced = Replaced::pause(daemon, server, self.primary()?)?
            }
            Step::Copy { method, source, is_last } => self.copy(&method, source, is_last)?,
            Step::DiscardCopy => {
                remove_incomplete(&daemon.state)?;
                remove_tree(&copy_dir(&daemon.settings))?;
                remove_old_copies(&daemon.settings).unwrap_or_else(|error| log::warn!("{error}"));
            }
            Step::Swap => {
                self.replaced = None;
                replace_by_copy(daemon, server)?;
            }
        }
        Ok(())
    }

    fn keep_wal(&self) -> Result<()> {
        let Rejoin { daemon, server, .. } = *self;
        let data = server.data();
        if server.postmaster().is_none() {
            let control = control_data::read(server)?;
            if control.needs_crash_recovery() {
                slots::keep_from(data, control.redo_lsn.0)?;
            }
        } else if server.is_standby().is_ok_and(|is_standby| !is_standby) {
            let slot = data.join("pg_replslot").join(standby_name(daemon.pgraft.node_id));
            control::wait_until(daemon, SLOT_TIMEOUT, || slot.exists());
        }
        Ok(())
    }

    fn checkpoint(&self) -> Result<Primary> {
        let (primary, node) = (self.primary()?, self.primary()?.id);
        let target = Target::member(self.daemon, &primary.address);
        let error = query(&target, "CHECKPOINT", CHECKPOINT_TIMEOUT).err();
        match primary::ask_again(self.daemon, primary) {
            Ok(now) if now.checkpoint_timeline == now.timeline => Ok(now),
            Ok(_) => Err(Error::PromotionIncomplete { node, error }),
            Err(reason) => Err(Error::NoPrimary(vec![(node, reason)])),
        }
    }

    fn check_still_primary(&self) -> Result<()> {
        let primary = self.primary()?;
        // A complete copy is not discarded because the fence is closed for a moment.
        let deadline = Instant::now() + FENCE_TIMEOUT;
        let mut answer = primary::ask_again(self.daemon, primary);
        while answer == Err(NotPrimary::Fenced) && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
            answer = primary::ask_again(self.daemon, primary);
        }
        let reason = match answer {
            Ok(now) => primary.why_unusable(&now).map(NotPrimary::Changed),
            Err(reason) => Some(reason),
        };
        match reason {
            Some(reason) => Err(Error::PrimaryChanged { node: primary.id, reason }),
            None => check_source(self.daemon, primary),
        }
    }

    /// Returns whether it is certain that nothing is lost. Fails if commits may remain unsaved.
    fn save_wal(&self) -> Result<bool> {
        let (daemon, server, reason) = (self.daemon, self.server, &self.reason.clone());
        // A copy keeps the old directory of a server whose control file is damaged.
        if daemon.settings.saved_wal_bytes == 0
            || !server.has_data()
            || control_data::is_damaged(server.data())?
        {
            return Ok(false);
        }
        let (started, state) = (Instant::now(), daemon.state.get());
        // The standbys that have confirmed the commits of a demoted site belong to that site.
        let was_synchronous = state.had_synchronous_commits && !state.site.follows;
        let record = |result| daemon.history.action("save_wal", reason, &result, started.elapsed());
        let (why, is_kept) = match saved_wal::save(daemon, server, self.primary()?) {
            Ok(Saved::NothingLost) => return Ok(true),
            Ok(Saved::NothingNew) => return Ok(false),
            Ok(Saved::Now(done, count)) => {
                daemon.history.saved_wal(
                    reason,
                    (&done, count),
                    was_synchronous,
                    started.elapsed(),
                );
                return Ok(false);
            }
            Ok(
                Saved::Incomplete(why @ Error::RemovedWal)
                | Saved::Unknown(why @ Error::RemovedWal),
            ) if self.has_archived() => (why, false),
            // Any session can skip the wait for standbys, so known commits stay in any mode.
            Ok(Saved::Incomplete(why)) => (why, true),
            Ok(Saved::Unknown(why)) => (why, !was_synchronous),
            Err(error) => return Err(error),
        };
        let unsaved =
            Error::Unsaved { why: why.to_string(), node: daemon.pgraft.node_name.clone() };
        record(Err(why));
        if is_kept { Err(unsaved) } else { Ok(false) }
    }

    /// Whether the WAL that the server has removed is in an archive. A primary archives it first.
    fn has_archived(&self) -> bool {
        let Rejoin { daemon, server, .. } = *self;
        let mode = || configuration::value(&daemon.settings, server, "archive_mode");
        control_data::read(server).is_ok_and(|control| control.was_primary())
            && standby::has_restore_command(daemon, server.data())
            && mode().is_ok_and(|mode| mode != "off")
    }

    fn pg_rewind(&self, more: &[&str]) -> Result<()> {
        let settings = &self.daemon.settings;
        primary::check_checksums(self.daemon, self.server, self.primary()?)?;
        resolve_links(&settings.data)?;
        // The files in the data directory may already be the primary's.
        let saved = own_files_dir(settings);
        let own: &Path = if saved.exists() { &saved } else { &settings.data };
        let source = standby::rewind_conninfo(self.daemon, own, &self.primary()?.address)?;
        let program = self.server.program("pg_rewind");
        let mut program = Program::client(&program, settings.passfile.as_deref())
            .arg("-D")
            .arg(&settings.data)
            .arg("--source-server")
            .arg(source)
            .needs(primary::answers(self.daemon, &self.primary()?.address));
        if let Some(file) = &settings.config_file {
            program = program.arg("--config-file").arg(file);
        }
        if standby::has_restore_command(self.daemon, &settings.data) {
            // The command may have paths that begin in the data directory.
            program = program.arg("--restore-target-wal").working_in(&settings.data);
            program = program.command_timeout(settings.hung_timeout);
        }
        let rewound = program.args(["--progress", SYNC_METHOD]).args(more).run(self.daemon);
        self.daemon.set_progress(String::new());
        rewound.map(drop).map_err(|error| match &error {
            Error::ProgramFailed { output, .. } if is_lasting(output) => {
                Error::Refused(Fault::of(Cause::Lasting, error.to_string()))
            }
            _ => error,
        })
    }

    fn copy(&self, method: &CopyMethod, source: Option<u32>, is_last: bool) -> Result<()> {
        let Rejoin { daemon, server, .. } = *self;
        let own = match daemon.state.get().progress.stage {
            Stage::Rewinding | Stage::Configuring => existing_own_files(&daemon.settings)?,
            Stage::None | Stage::Replacing => server.data().to_owned(),
        };
        let (copier, started) =
            (Copier { daemon, server, primary: self.primary()?, own }, Instant::now());
        let result = copier.make(method, source).map(|()| String::new());
        // The history has the outcome of the whole repair, too.
        if !is_last {
            let how = source.map_or(method.to_string(), |id| format!("{method} of node {id}"));
            daemon.history.action("copy", &how, &result, started.elapsed());
        }
        result.map(drop)
    }
}

/// Whether `pg_rewind` has met files that it cannot handle: a socket, a link, a file of another
/// user, a name in another encoding, or missing or too short WAL. It runs untranslated, and any
/// other error only costs further attempts.
fn is_lasting(output: &str) -> bool {
    const CAUSES: [&str; 6] = [
        "No such device or address",
        "regular file",
        "of different type",
        "Permission denied",
        "invalid record length",
        "invalid byte sequence",
    ];
    let text = output.split_once("pg_rewind: error:").unwrap_or_default().1;
    // If `restore_command` is set, the error is "could not restore file". That is worth another
    // attempt, because the archive may be unavailable only for a moment.
    (text.contains("could not open file") && text.contains("previous WAL record"))
        || CAUSES.iter().any(|cause| text.contains(cause))
}

/// Fails if a copy would be refused before it begins.
pub fn check_copy(daemon: &Daemon, snapshot: &Snapshot) -> Result<()> {
    Place::of(&daemon.settings.data).check()?;
    let primary = PrimarySearch::default().find(daemon, Some(snapshot))?;
    if !daemon.state.get().site.follows {
        check_not_needed(daemon, &primary)?;
    }
    check_source(daemon, &primary)?;
    Layout::plan(daemon, &primary, copy_dir(&daemon.settings))?.check_access()
}

/// Replaces the data directory by the complete copy.
fn replace_by_copy(daemon: &Daemon, server: &Server) -> Result<()> {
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

#[cfg(test)]
mod tests {
    #[test]
    fn a_rewind_is_repeated_only_if_its_error_may_pass() {
        for (error, expected) in [
            ("could not open file \"pg_wal/000000010000000000000001\": No such file", true),
            ("could not restore file \"000000010000000000000001\" from archive", false),
            ("file \"notes\" is of different type in source and target", true),
        ] {
            let output = format!(
                "pg_rewind: error: {error}; pg_rewind: error: could not find previous WAL record"
            );
            assert_eq!(super::is_lasting(&output), expected, "{error}");
        }
    }
}
