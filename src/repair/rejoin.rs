//! Makes this server a standby of the primary: by a restart, by `pg_rewind`, or by a new copy that
//! replaces the data directory when it is complete (docs/decisions/repair.md).

use super::facts::departure;
use super::{Cause, Control, CopyMethod, Facts, Fault, Method, Next, Primary, Progress, Question};
use super::{Shutdown, Stage, Step, caught, has_diverged, refuse};
use crate::bugs::{self, Bug};
use crate::cluster::{Switch, WalPosition};
use crate::lsn::Lsn;

/// So often `pg_rewind` is tried for an unknown reason before the whole primary is copied.
const REWINDS_MAX: u32 = 5;

/// What a repair is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Goal {
    /// A standby by the cheapest method that works.
    #[default]
    Standby,
    /// A restart with the address of the primary.
    Restart,
    /// A copy, because nothing else can work.
    Copy,
    /// A copy, because a user wants it.
    Reinit,
}

/// [`Request::site_end`] if the log does not have it.
pub const UNKNOWN_END: Switch = Switch { timeline: u32::MAX, ends: u64::MAX };

/// The goal of an attempt, its settings, and what earlier attempts of this ramd have shown.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// What it is for.
    pub goal: Goal,
    /// `auto_clone_enabled`
    pub may_copy: bool,
    /// `create_replica_method`
    pub methods: Vec<CopyMethod>,
    /// `copy_from`
    pub from_standby: bool,
    /// No server could commit while this one is down.
    pub is_needed_for_majority: bool,
    /// No other server of this standby site would run while this one is repaired.
    pub is_last_of_site: bool,
    /// The latest point at which the WAL that this standby site has written itself may end.
    pub site_end: Option<Switch>,
    /// The data directory does not exist.
    pub lacks_directory: bool,
    /// The server has lost tables, has an outdated copy of a database, or has written WAL without a
    /// promotion. A rewind would replace only the pages that have changed since the last promotion.
    pub is_beyond_rewind: bool,
    /// A user has given up the commits that only this server has, even if they cannot be saved.
    pub is_given_up: bool,
    /// The last start has failed because of the data.
    pub cannot_start: bool,
    /// The method of the last repair, if the server has not worked since.
    pub last_method: Option<Method>,
    /// How often `pg_rewind` has failed in this repair although the primary answered.
    pub failed_rewinds: u32,
}

/// The end of an attempt that has not failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The server is a stopped standby. This method has made it one.
    Repaired(Method),
    /// Nothing was changed, for this reason.
    Wait(String),
}

/// The next step of an attempt that has begun with this progress.
pub fn next(request: &Request, facts: &Facts, progress: &Progress) -> Next<Outcome> {
    attempt(request, &mut facts.clone(), progress, &mut 0)
}

/// The same within another decision. It adds the failures of `pg_rewind` that count to `failures`.
pub(super) fn attempt(
    request: &Request,
    facts: &mut Facts,
    progress: &Progress,
    failures: &mut u32,
) -> Next<Outcome> {
    Repair { request, facts, progress: progress.clone(), failures }.choose()
}

/// Why a restored backup cannot become a standby of the primary with this timeline.
pub fn check_backup(
    backup: &Control,
    primary: &Primary,
    timeline: &WalPosition,
) -> Result<(), &'static str> {
    if backup.system_identifier != primary.system_identifier {
        Err("it is a backup of another database cluster")
    } else if has_diverged(&backup.position(), timeline) {
        Err("it is not in the history of the primary")
    } else {
        Ok(())
    }
}

struct Repair<'a> {
    request: &'a Request,
    facts: &'a mut Facts,
    progress: Progress,
    failures: &'a mut u32,
}

impl Repair<'_> {
    fn choose(&mut self) -> Next<Outcome> {
        let (request, stage) = (self.request, self.progress.stage);
        if request.is_needed_for_majority {
            return Ok(Outcome::Wait("the primary needs the vote of this server".to_owned()));
        }
        // After the first of two renames this server cannot be the primary, and the copy is the
        // only way on.
        let is_half_swapped = stage == Stage::Replacing && request.lacks_directory;
        if !is_half_swapped && let Err(fault) = &self.facts.primary {
            return Ok(Outcome::Wait(fault.message.clone()));
        }
        let is_from_other_site = self.facts.primary.as_ref().is_ok_and(|it| it.site.is_some());
        let is_last = request.is_last_of_site && !bugs::on(Bug::LastOfSiteRewound);
        // A copy replaces the data only when it is complete.
        if is_from_other_site && is_last && stage == Stage::None && request.goal == Goal::Standby {
            return Ok(Outcome::Wait(
                "it is repaired once another server of this site runs".to_owned(),
            ));
        }
        if stage == Stage::Replacing {
            return self.by(Method::Copy, |this| this.facts.run(Step::Swap).map(|()| false));
        }
        let is_damaged = match caught(self.check())? {
            Ok(is_damaged) => is_damaged,
            Err(fault) => {
                self.facts.run(Step::Refuse(fault.message.clone()))?;
                return Err(fault.into());
            }
        };
        if request.goal == Goal::Reinit {
            return self.reinitialize();
        }
        // If the server cannot start after a rewind or a restore, only another copy helps.
        let was_repaired = request.last_method == Some(Method::Rewind)
            || !self.progress.unproven_methods.is_empty();
        let is_beyond_rewind = request.is_beyond_rewind && stage == Stage::None;
        if is_beyond_rewind {
            // The server may refuse logins, after which clients do not try the next host.
            self.facts.stop(Shutdown::Immediate)?;
        }
        let is_unusable = is_damaged || is_beyond_rewind || (request.cannot_start && was_repaired);
        let may_rewind =
            request.goal == Goal::Standby && !is_unusable && !self.shares_timeline()?;
        let fork = if stage == Stage::None && may_rewind { self.fork_at_end()? } else { None };
        if fork.is_some() || (stage == Stage::None && request.goal == Goal::Restart) {
            match caught(self.by(Method::Demote, |this| this.demote(fork)))? {
                Err(fault) if fault.cause == Cause::LateWal => {}
                outcome => return Ok(outcome?),
            }
        }
        let primary = self.facts.primary.clone()?;
        if primary.checkpoint_timeline != primary.timeline {
            self.facts.run(Step::Checkpoint)?;
        }
        if stage == Stage::Configuring {
            return self.by(Method::Rewind, |this| this.configure().map(|()| false));
        }
        if may_rewind || (stage == Stage::Rewinding && !is_damaged) {
            match caught(self.by(Method::Rewind, Repair::rewind))? {
                // A copy would remove them as well.
                Err(fault) if fault.cause == Cause::Unsaved => return Err(fault.into()),
                Err(fault) if self.copies_instead(fault.cause == Cause::Lasting)? => {}
                outcome => return Ok(outcome?),
            }
        }
        if !request.may_copy {
            return refuse(
                "a new copy of the primary is needed, but auto_clone_enabled is off: make one with \
                 `pgraftctl reinit`",
                "",
            );
        }
        self.by(Method::Copy, Repair::copy)
    }

    /// Fails if the data must stay. Returns whether the control file is damaged.
    fn check(&mut self) -> Next<bool> {
        let is_damaged = self.facts.check_system()?;
        // Whoever has promoted the other site has given up what this one had then, and no more.
        let primary = self.facts.primary.clone()?;
        if (primary.site.is_some() || primary.is_standby)
            && self.progress.stage == Stage::None
            && !is_damaged
            && !bugs::on(Bug::LaterCommitsUndone)
            && self.has_wal_of_site()?
        {
            let what = match self.facts.ask(Question::HasLaterCommits)? {
                Ok(false) => return Ok(false),
                Ok(true) => "has".to_owned(),
                Err(fault) => format!("may have ({})", fault.message),
            };
            let message = format!(
                "this site {what} commits from after the promotion of the other site: undo them \
                 with `pgraftctl site demote --force`, or those of the other site with `pgraftctl \
                 site promote --force`"
            );
            return Err(Fault::of(Cause::AfterPromotion, message).into());
        }
        Ok(is_damaged)
    }

    /// Whether the server may have WAL that its own site has written, and that the primary lacks.
    fn has_wal_of_site(&mut self) -> Next<bool> {
        let Some(Switch { timeline, ends: lsn }) = self.request.site_end else { return Ok(false) };
        let own = self.facts.control()??.position();
        Ok(own.timeline <= timeline
            && has_diverged(
                &WalPosition { timeline, lsn, ..own },
                &self.facts.primary_timeline()??,
            ))
    }

    /// `steps` return whether it is certain that the primary has all transactions of this server.
    fn by(&mut self, method: Method, steps: impl FnOnce(&mut Self) -> Next<bool>) -> Next<Outcome> {
        self.facts.run(Step::Begin(method))?;
        let outcome = caught(steps(self))?;
        self.facts.run(Step::End(method, outcome.clone()))?;
        Ok(outcome.map(|_| Outcome::Repaired(method))?)
    }

    fn record(&mut self, change: impl FnOnce(&mut Progress)) -> Next<()> {
        let mut progress = self.progress.clone();
        change(&mut progress);
        self.facts.run(Step::Record(progress.clone()))?;
        self.progress = progress;
        Ok(())
    }

    fn confirm_primary(&mut self) -> Next<()> {
        if bugs::on(Bug::SourceNotConfirmed) {
            return Ok(());
        }
        self.facts.run(Step::Ask(Question::IsStillPrimary))?;
        // The source remains a primary until its site learns of a forced promotion of this site.
        let may_be_rival = self.facts.primary.clone()?.site.is_some();
        if may_be_rival
            && self.progress.stage == Stage::None
            && self.facts.ask(Question::WasPromoted)??
        {
            return refuse("this site has been promoted during the repair", "");
        }
        Ok(())
    }

    fn is_exiting(&mut self) -> Next<bool> {
        Ok(self.facts.ask(Question::IsExiting)??)
    }

    /// The server must be stopped and unchanged. The repair never continues with a gap in the
    /// archive, and without the WAL of lost transactions only if a user has given them up.
    fn save_wal(&mut self) -> Next<bool> {
        if !bugs::on(Bug::UnarchivedDropped) {
            self.facts.run(Step::KeepUnarchived)?;
        }
        match self.facts.truths.to(Step::SaveWal)? {
            Err(_) if self.request.is_given_up || self.request.goal == Goal::Reinit => Ok(false),
            saved => Ok(saved?),
        }
    }

    /// Whether this server and the primary have two timelines of one number. `pg_rewind` would find
    /// nothing to do. A standby that starts without `standby.signal` writes on its former timeline.
    fn shares_timeline(&mut self) -> Next<bool> {
        let Ok(control) = self.facts.control()? else { return Ok(false) };
        let both_write = control.needs_crash_recovery() && !self.facts.primary.clone()?.is_standby;
        let own = control.position();
        let is_other = |theirs: WalPosition| {
            own.timeline == theirs.timeline && (both_write || has_diverged(&own, &theirs))
        };
        Ok(self.facts.primary_timeline()?.is_ok_and(is_other))
    }

    /// Where the other server took over, if this former primary has written nothing since.
    fn fork_at_end(&mut self) -> Next<Option<Switch>> {
        let fork = self.facts.primary_timeline()?.ok().and_then(|theirs| theirs.fork());
        let Some(fork) = fork else { return Ok(None) };
        let is_end = self.facts.ask(Question::EndsAt(fork.timeline, Lsn(fork.ends)))?;
        Ok((is_end == Ok(true)).then_some(fork))
    }

    /// Any other shutdown would write a checkpoint. The server must not start with a record of its
    /// own at the `fork`: if that is as long as the first one of the new timeline, the replay would
    /// go on there without a change of the timeline, which no rewind can undo.
    fn demote(&mut self, fork: Option<Switch>) -> Next<bool> {
        self.facts.stop(Shutdown::Immediate)?;
        if let Some(Switch { timeline, ends }) = fork
            && self.facts.ask(Question::MayHaveRecord(timeline, Lsn(ends)))??
        {
            let message = "the server has written WAL just before it was stopped";
            return Err(Fault::of(Cause::LateWal, message).into());
        }
        self.facts.run(Step::KeepUnarchived)?;
        self.facts.run(Step::Configure).map(|()| true)
    }

    // ---- pg_rewind ----

    fn rewind(&mut self) -> Next<bool> {
        let (is_first, mut loses_nothing) = (self.progress.stage == Stage::None, false);
        let primary = self.facts.primary.clone()?;
        // Before the server is stopped, so that it answers queries while a copy is made.
        if is_first && let Some(fork) = self.removed_fork()? {
            let node = primary.id;
            let why =
                format!("node {node} has removed the WAL from {fork} on, where the timelines fork");
            return Err(Fault::of(Cause::Lasting, why).into());
        }
        // This server may have been promoted with its site meanwhile, and a stop would depose it.
        if is_first && primary.is_standby {
            self.confirm_primary()?;
        }
        if is_first && !bugs::on(Bug::WalNotKept) {
            // Without that WAL, a copy follows.
            let _ = self.facts.attempt(Step::KeepWal)?;
        }
        self.facts.stop(Shutdown::Prompt)?;
        if is_first {
            loses_nothing = self.prepare_rewind()?;
            self.facts.run(Step::Rewind { recovers: true })?;
        } else if !self.resume_rewind()? && !bugs::on(Bug::RewindFromAnySource) {
            let why = format!("the interrupted rewind cannot be completed from {primary}");
            return Err(Fault::of(Cause::Lasting, why).into());
        }
        self.record(|it| (it.stage, it.undoes) = (Stage::Configuring, None))?;
        self.configure().map(|()| loses_nothing)
    }

    /// Whether the last start has ended with an error of the server, and not by a signal.
    fn has_ended_itself(&mut self) -> Next<bool> {
        let ending = super::start::Step::Ending.into();
        Ok(self.request.cannot_start && self.facts.endings.to(ending)?.is_ok_and(|it| it.is_some()))
    }

    /// Saves what only the stopped server has. Returns whether the primary has all its commits.
    fn prepare_rewind(&mut self) -> Next<bool> {
        // This server may have become the primary before it was stopped, or the last of its site.
        // Each server stops before it asks, so two never count on each other.
        self.confirm_primary()?;
        if self.facts.primary.clone()?.site.is_some()
            && !(self.has_ended_itself()? || bugs::on(Bug::LastOfSiteRewound))
            && !self.facts.ask(Question::SiteHasOtherServer)??
        {
            return Err(Fault::of(Cause::LastOfSite, "no other server of this site runs").into());
        }
        let (own, theirs) = (self.facts.control()??, self.facts.primary_timeline()??);
        self.facts.run(Step::EnableRestore)?;
        let loses_nothing = self.save_wal()?;
        self.facts.run(Step::KeepOwnFiles)?;
        // After a crash, even a dry run would start the server, and so change the data directory.
        if own.is_shut_down()
            && let Err(fault) = self.facts.attempt(Step::TryRewind)?
        {
            self.facts.run(Step::RestoreOwnFiles)?;
            self.facts.run(Step::DiscardOwnFiles)?;
            return Err(fault.into());
        }
        let undoes = departure(&own.position(), &theirs);
        if !bugs::on(Bug::RewindNotRecorded) {
            self.record(|it| (it.stage, it.undoes) = (Stage::Rewinding, undoes))?;
        }
        Ok(loses_nothing)
    }

    /// Returns whether `pg_rewind` has again replaced all pages that it may have replaced before.
    /// With a source that has more of this server's history, it leaves some, and reports success.
    fn resume_rewind(&mut self) -> Next<bool> {
        let before = self.facts.control()??;
        let (own, theirs) = (before.position(), self.facts.primary_timeline()??);
        // This source may undo more than the earlier ones, and the run may be interrupted, too.
        if let Some((now, earlier)) = departure(&own, &theirs).zip(self.progress.undoes)
            && now.1 < earlier.1
            && !before.needs_archive_recovery()
        {
            if own.timeline > 1 && own.history.is_empty() {
                return Ok(false);
            }
            self.record(|progress| progress.undoes = Some(now))?;
        }
        self.facts.run(match before.needs_archive_recovery() {
            // pg_rewind writes the control file last.
            true => Step::Sync,
            // The directory may be the primary's already. If pg_rewind let a server recover on it,
            // that would write WAL that the primary does not have. pg_rewind changes nothing before
            // the recovery of a crashed primary is complete.
            false => Step::Rewind { recovers: before.needs_crash_recovery() },
        })?;
        let after = self.facts.control()??;
        let is_undone = |(timeline, lsn)| after.position().timeline_at(lsn) != timeline;
        Ok(after.needs_archive_recovery() && self.progress.undoes.is_some_and(is_undone))
    }

    /// The fork of the timelines, if it is certain that the server cannot get the WAL from there
    /// on. Otherwise `pg_rewind` finds out.
    fn removed_fork(&mut self) -> Next<Option<Lsn>> {
        if self.facts.ask(Question::Restores)?? {
            return Ok(None);
        }
        let (own, theirs) = (self.facts.control()??.position(), self.facts.primary_timeline()?);
        let theirs = theirs.ok().filter(|_| own.timeline == 1 || !own.history.is_empty());
        let Some((_, fork)) = theirs.and_then(|theirs| departure(&own, &theirs)) else {
            return Ok(None);
        };
        let has_wal = self.facts.ask(Question::PrimaryHasWal(Lsn(fork)))?;
        Ok((has_wal == Ok(false)).then_some(Lsn(fork)))
    }

    fn configure(&mut self) -> Next<()> {
        if !bugs::on(Bug::OwnFilesNotRestored) {
            self.facts.run(Step::RestoreOwnFiles)?;
        }
        self.facts.run(Step::Configure)?;
        self.record(|progress| progress.stage = Stage::None)?;
        self.facts.run(Step::DiscardOwnFiles)
    }

    /// Whether a failed rewind is given up. A failure does not count if the primary is its cause.
    fn copies_instead(&mut self, is_hopeless: bool) -> Next<bool> {
        // After a successful rewind only the configuration has to be repeated.
        if self.progress.stage == Stage::Configuring
            || bugs::on(Bug::RewindForEver)
            || self.is_exiting()?
        {
            return Ok(false);
        }
        let is_hopeless = is_hopeless || self.facts.missing_record()?.is_some();
        let counts = self.facts.attempt(Step::Ask(Question::IsStillPrimary))?.is_ok();
        *self.failures += u32::from(counts);
        Ok(is_hopeless || self.request.failed_rewinds + u32::from(counts) >= REWINDS_MAX)
    }

    // ---- a new copy ----

    fn reinitialize(&mut self) -> Next<Outcome> {
        self.record(|progress| progress.copy_requested = true)?;
        let outcome = caught(self.by(Method::Copy, Repair::copy))?;
        // Only a copy that the end of ramd has interrupted is taken up again.
        if self.progress.copy_requested && !self.is_exiting()? {
            self.record(|progress| progress.copy_requested = false)?;
        }
        Ok(outcome?)
    }

    fn copy(&mut self) -> Next<bool> {
        let (is_whole, mut loses_nothing) = (self.progress.stage == Stage::None, false);
        if is_whole && self.source_may_lack_wal_of_site() {
            return refuse(
                "this server may have commits of its site that the leader of the site lacks",
                "It can be copied when the other site answers. `pgraftctl site demote --force` \
                 gives them up.",
            );
        }
        self.facts.run(Step::Ask(Question::CanReplace))?;
        if is_whole {
            // If these files remained, they would look like those of an interrupted rewind.
            self.facts.run(Step::DiscardOwnFiles)?;
        }
        self.facts.run(Step::PauseReplication)?;
        let method = self.first_copy()?;
        // This server may have become the primary during the copy.
        self.confirm_primary()?;
        if is_whole {
            self.facts.stop(Shutdown::Prompt)?;
            loses_nothing = self.save_wal()?;
            self.confirm_primary()?;
        }
        self.record(|progress| {
            progress.stage = Stage::Replacing;
            match method {
                CopyMethod::Basebackup => progress.unproven_methods.clear(),
                _ => progress.unproven_methods.push(method.to_string()),
            }
        })?;
        self.facts.run(Step::Swap)?;
        self.progress.copy_requested = false;
        Ok(loses_nothing)
    }

    /// Whether the source leads this standby site, and may still be on a timeline of the site.
    fn source_may_lack_wal_of_site(&self) -> bool {
        let end = self.request.site_end.filter(|end| *end != UNKNOWN_END);
        let source = self.facts.primary.as_ref().ok().filter(|it| it.is_unconfirmed);
        source.zip(end).is_some_and(|(source, end)| source.timeline <= end.timeline)
    }

    /// Makes a copy by the first method that succeeds.
    fn first_copy(&mut self) -> Next<CopyMethod> {
        // A user asks for a copy when the present data may be damaged.
        let has_base = !self.progress.copy_requested && self.facts.ask(Question::IsRunning)??;
        let mut attempts = Vec::new();
        for method in &self.request.methods {
            let has_failed = self.progress.unproven_methods.contains(&method.to_string());
            if has_failed || (*method == CopyMethod::Incremental && !has_base) {
                continue;
            }
            if self.request.from_standby
                && matches!(method, CopyMethod::Basebackup | CopyMethod::Incremental)
                && self.facts.primary.clone()?.site.is_none()
                && let Ok(Some(standby)) =
                    self.facts.standbys.to(Step::Ask(Question::OtherStandby))?
            {
                attempts.push((method, Some(standby)));
            }
            attempts.push((method, None));
        }
        for (at, (method, source)) in attempts.iter().enumerate() {
            let is_last = at + 1 == attempts.len();
            match caught(self.copy_by(method, *source, is_last))? {
                Err(_) if !is_last && !self.is_exiting()? => {}
                outcome => return Ok(outcome.map(|()| (*method).clone())?),
            }
        }
        refuse("no method is left to copy the primary", "")
    }

    fn copy_by(&mut self, method: &CopyMethod, source: Option<u32>, is_last: bool) -> Next<()> {
        // pgBackRest goes on where it was interrupted.
        let (resumes, name) = (*method == CopyMethod::PgBackRest, Some(method.to_string()));
        if !(resumes && self.progress.copying_by == name) {
            self.facts.run(Step::DiscardCopy)?;
        }
        self.record(|progress| progress.copying_by = name)?;
        let outcome = self.facts.attempt(Step::Copy { method: method.clone(), source, is_last })?;
        if !(resumes && self.is_exiting()?) {
            if outcome.is_err() {
                // The incomplete copy may fill the disk. The first failure says more.
                let _ = self.facts.attempt(Step::DiscardCopy)?;
            }
            self.record(|progress| progress.copying_by = None)?;
        }
        Ok(outcome?)
    }
}
