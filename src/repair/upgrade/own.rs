//! What a node does with its own server in an upgrade. The old data directory stays usable until
//! the log has opened the new version, so everything before that can be undone.

use super::{Checkpoint, Converted, Event, Failure, Outlook, Part, Phase, Stage, Upgrade};
use crate::bugs::{self, Bug};
use crate::repair::{Answers, Cause, Control, Fault, caught, refuse};

type Next<T> = crate::repair::Next<T, Step>;

/// The node at the beginning of a turn.
#[derive(Clone, Copy, Debug, Default)]
pub struct Own {
    /// Its id.
    pub id: u32,
    /// What it has stored.
    pub stage: Stage,
    /// The major version of its data directory; `None` if that is empty.
    pub version: Option<u32>,
    /// Whether its server runs.
    pub is_running: bool,
    /// Whether that accepts writes.
    pub writes: bool,
    /// Whether a user has stopped it.
    pub is_stopped_by_user: bool,
    /// Whether no member has given it the new catalogs for a long time.
    pub lacks_bundle: bool,
}

/// Each step is answered in [`Facts::outcomes`], unless it says otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Change the record.
    Report(Event),
    /// Store this stage.
    Note(Stage),
    /// Choose the directories of the new version, and store [`Stage::Begun`].
    Begin,
    /// Try the new version beside the running server, in `checks`. A primary rehearses the upgrade.
    Check,
    /// Let the clients end their transactions, and shut the server down.
    Stop,
    /// Start the server.
    Start,
    /// The control file of the server, in `controls`.
    Control,
    /// Whether the standby may still replay WAL up to this checkpoint, in `truths`.
    IsReplaying(Checkpoint),
    /// Run `pg_upgrade`, and pack the new catalogs, in `conversions`.
    Convert,
    /// Make a data directory of these catalogs and of links to the standby's own tables. It fails
    /// with [`Cause::Busy`] if no member provides them now.
    Assemble,
    /// Become the Raft leader, unless this node is. The others are about to restart.
    Lead,
    /// Make an empty data directory for the other version.
    StageEmpty,
    /// Give the new directory the node's own files, and make it durable.
    Complete,
    /// Store this stage, and restart ramd, which then exchanges the directories.
    Switch(Stage),
    /// Fill the empty data directory with a copy of the primary, and start the server.
    Copy,
    /// Update the extensions, the statistics and the archive. The notes are in `checks`.
    Maintain,
    /// Whether a backup of the present version has been made, in `truths`.
    HasBackup,
    /// End the programs of the upgrade, remove the new directory, and make the old one usable.
    Undo,
    /// Remove the files of the version that the server has left.
    RemoveOld,
    /// Remove the catalogs and the stage.
    Forget,
}

/// The answers to the steps.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// To steps without a result.
    pub outcomes: Answers<()>,
    /// To questions.
    pub truths: Answers<bool>,
    /// To [`Step::Control`].
    pub controls: Answers<Control>,
    /// The outlook of a primary, and notes for the user.
    pub checks: Answers<(Option<Outlook>, Vec<String>)>,
    /// To [`Step::Convert`].
    pub conversions: Answers<Converted>,
}

/// Whether the upgrade alone may start, stop or repair the server now.
pub fn holds(record: &Upgrade, own: &Own) -> bool {
    match own.stage {
        _ if !record.members.contains_key(&own.id) => false,
        Stage::None if own.version != Some(record.from) => false,
        Stage::None | Stage::Begun | Stage::Ready => {
            record.phase.is_open() && !own.is_stopped_by_user
        }
        Stage::Upgraded | Stage::Cleaned => record.phase == Phase::Aborted,
        _ => !bugs::on(Bug::UpgradeNotHeld),
    }
}

/// The next step of this node. After an error, and after a turn without one, the caller looks at
/// the record and the node again.
pub fn next(record: &Upgrade, own: &Own, facts: &Facts) -> Next<()> {
    let Some(member) = record.members.get(&own.id) else { return Ok(()) };
    let mut turn = Turn { record, own, part: member.part, facts: facts.clone() };
    let outcome = match record.phase {
        Phase::Returning | Phase::Aborted => turn.retreat(),
        // A turn ends when it has stored its stage, so that a failed report repeats no work.
        _ if own.stage > member.stage.max(Stage::Ready) && is_reported(own.stage) => {
            turn.report(Event::Reached(own.id, own.stage))
        }
        Phase::Checking if record.unchecked().any(|it| it == own.id) => turn.or_fail(Turn::check),
        Phase::Checking | Phase::Checked => Ok(()),
        Phase::Converting if member.part == Part::Primary => turn.or_fail(Turn::convert),
        Phase::Converting if matches!(member.part, Part::Standby | Part::Kept) => {
            turn.or_fail(Turn::follow)
        }
        Phase::Converting => Ok(()),
        Phase::GoingBack if member.part == Part::Kept => turn.or_fail(Turn::go_back),
        _ => turn.advance(member.stage),
    };
    outcome.and_then(|()| turn.keep_up())
}

/// Whether other nodes wait for this stage.
fn is_reported(stage: Stage) -> bool {
    matches!(stage, Stage::Unproved | Stage::Proved | Stage::Staged | Stage::Upgraded)
}

struct Turn<'a> {
    record: &'a Upgrade,
    own: &'a Own,
    part: Part,
    facts: Facts,
}

impl Turn<'_> {
    fn run(&mut self, step: Step) -> Next<()> {
        Ok(self.facts.outcomes.to(step)??)
    }

    fn note(&mut self, stage: Stage) -> Next<()> {
        self.run(Step::Note(stage))
    }

    fn report(&mut self, event: Event) -> Next<()> {
        self.run(Step::Report(event))
    }

    /// Gives the upgrade up if this work fails for good.
    fn or_fail(&mut self, work: fn(&mut Self) -> Next<()>) -> Next<()> {
        match caught(work(self))? {
            Err(Fault { message, hint, cause })
                if ![Cause::Busy, Cause::Exiting].contains(&cause) =>
            {
                self.report(Event::Fail(Failure::new(Some(self.own.id), &message, &hint)))
            }
            outcome => Ok(outcome?),
        }
    }

    fn check(&mut self) -> Next<()> {
        match self.own.stage {
            Stage::None => self.run(Step::Begin)?,
            _ => self.run(Step::Undo)?,
        }
        let (outlook, notes) = self.facts.checks.to(Step::Check)??;
        self.note(Stage::Ready)?;
        self.report(Event::Checked(self.own.id, outlook, notes))
    }

    /// Stops the server, and returns its last checkpoint if the shutdown was orderly.
    fn stop(&mut self) -> Next<Option<Checkpoint>> {
        if self.own.stage < Stage::Stopping {
            self.note(Stage::Stopping)?;
        }
        self.run(Step::Stop)?;
        self.checkpoint()
    }

    fn checkpoint(&mut self) -> Next<Option<Checkpoint>> {
        Ok(Checkpoint::of(&self.facts.controls.to(Step::Control)??))
    }

    /// The part of the primary.
    fn convert(&mut self) -> Next<()> {
        match self.own.stage {
            Stage::Staged => return self.report(Event::Open),
            Stage::Ready | Stage::Stopping => {}
            Stage::Converting if bugs::on(Bug::ConversionRepeated) => {}
            // `pg_upgrade` writes WAL on the old server, which no standby has.
            _ => return refuse("the conversion was interrupted", "Repeat the command."),
        }
        let is_same = |it: &Checkpoint| self.record.checkpoint.is_none_or(|known| known == *it);
        let stopped = self.stop()?.filter(|it| is_same(it) || bugs::on(Bug::ConversionRepeated));
        let Some(checkpoint) = stopped else {
            return refuse("the server was not shut down in order", "Repeat the command.");
        };
        // The next turn sees whether the upgrade was given up meanwhile.
        if self.record.checkpoint.is_none() {
            return self.report(Event::Stopped(checkpoint));
        }
        self.note(Stage::Converting)?;
        let converted = self.facts.conversions.to(Step::Convert)??;
        self.report(Event::Converted(converted))?;
        self.run(Step::Complete)?;
        self.note(Stage::Staged)
    }

    /// The part of a standby, up to its new data directory.
    fn follow(&mut self) -> Next<()> {
        let Some(last) = self.record.checkpoint else { return Ok(()) };
        let is_converted = self.record.converted.is_some();
        match self.own.stage {
            Stage::None => self.run(Step::Begin),
            Stage::Begun | Stage::Ready | Stage::Stopping => self.prove(last),
            Stage::Proved if self.part == Part::Kept && self.own.is_running => self.run(Step::Stop),
            Stage::Proved if self.part != Part::Kept && is_converted => self.assemble(last),
            Stage::Proved if is_converted && self.record.phase == Phase::Converting => {
                self.run(Step::Lead)
            }
            _ => Ok(()),
        }
    }

    /// The tables of a standby are those of the primary only if it ends at the same checkpoint.
    /// Comparing the files would prove nothing: equal tables may differ in their bytes.
    fn prove(&mut self, last: Checkpoint) -> Next<()> {
        // After a crash, the checkpoint may be in its WAL, but not in its control file.
        if !self.own.is_running && caught(self.checkpoint())? != Ok(Some(last)) {
            let _ = caught(self.run(Step::Start))?;
        }
        if self.facts.truths.to(Step::IsReplaying(last))?? {
            return Ok(());
        }
        let stopped = caught(self.stop())?;
        // A shutdown that has failed gets a second attempt.
        if stopped == Ok(None) && self.own.stage < Stage::Stopping {
            return Ok(());
        }
        let is_proved = stopped == Ok(Some(last)) || bugs::on(Bug::StandbyNotProved);
        self.note(if is_proved { Stage::Proved } else { Stage::Unproved })
    }

    fn assemble(&mut self, last: Checkpoint) -> Next<()> {
        // A kept standby may have run since.
        let is_proved = self.stop()? == Some(last) || bugs::on(Bug::StandbyNotProved);
        if !is_proved || self.own.lacks_bundle && self.record.phase.is_open() {
            return self.note(Stage::Unproved);
        }
        self.run(Step::Assemble)?;
        self.run(Step::Complete)?;
        self.note(Stage::Staged)?;
        match bugs::on(Bug::SwitchBeforeOpening) {
            true => self.run(Step::Switch(Stage::Switching)),
            false => Ok(()),
        }
    }

    /// Leads the server to the new version, which the log has opened. `reported` is the stage in
    /// the record.
    fn advance(&mut self, reported: Stage) -> Next<()> {
        let (record, own) = (self.record, self.own);
        let is_finished = record.phase == Phase::Finished;
        match own.stage {
            // The administrator has replaced its data.
            Stage::None if own.version == Some(record.to) && reported < Stage::Upgraded => {
                self.report(Event::Reached(own.id, Stage::Upgraded))
            }
            Stage::None | Stage::Begun | Stage::Ready if !holds(record, own) => Ok(()),
            Stage::Unproved => self.leave(Stage::Switching),
            Stage::Staged => self.run(Step::Switch(Stage::Switching)),
            Stage::Switched => self.fill().and_then(|()| self.note(Stage::Upgraded)),
            Stage::Upgraded if is_finished => {
                self.run(Step::RemoveOld).and_then(|()| self.note(Stage::Cleaned))
            }
            Stage::Cleaned if record.has_ended() => self.run(Step::Forget),
            Stage::Proved => match caught(self.follow())? {
                // It may lack the file of a table.
                Err(fault) if fault.cause == Cause::Lasting => self.note(Stage::Unproved),
                outcome => Ok(outcome?),
            },
            _ => self.follow(),
        }
    }

    /// Goes to the other version without any data.
    fn leave(&mut self, stage: Stage) -> Next<()> {
        [Step::Stop, Step::StageEmpty, Step::Complete, Step::Switch(stage)]
            .into_iter()
            .try_for_each(|step| self.run(step))
    }

    /// Starts the server after a switch. If that fails, ramd's usual cures follow.
    fn fill(&mut self) -> Next<()> {
        match self.own.version {
            None => self.run(Step::Copy),
            Some(_) => self.start(),
        }
    }

    fn start(&mut self) -> Next<()> {
        match caught(self.run(Step::Start))? {
            Err(fault) if fault.cause == Cause::Exiting => Err(fault.into()),
            _ => Ok(()),
        }
    }

    fn go_back(&mut self) -> Next<()> {
        self.run(Step::Start)?;
        self.report(Event::WentBack)
    }

    /// Leads the server to the old version.
    fn retreat(&mut self) -> Next<()> {
        match self.own.stage {
            // Only the primary knows that it is not about to stop.
            Stage::None if self.own.writes && self.record.phase == Phase::Returning => {
                self.report(Event::Resume)
            }
            Stage::None => Ok(()),
            Stage::Switched | Stage::Upgraded | Stage::Cleaned => {
                // The new server has changed the tables that the old directory shares with it.
                self.run(Step::RemoveOld)?;
                self.leave(Stage::SwitchingBack)
            }
            Stage::SwitchedBack => self.fill().and_then(|()| self.run(Step::Forget)),
            stage => {
                if !bugs::on(Bug::ConversionNotUndone) {
                    self.run(Step::Undo)?;
                }
                if stage >= Stage::Stopping {
                    self.start()?;
                }
                self.run(Step::Forget)
            }
        }
    }

    /// The work of whichever server is the primary after a change of the version.
    fn keep_up(&mut self) -> Next<()> {
        let record = self.record;
        let version = if record.phase.is_open() { record.to } else { record.from };
        if !self.own.writes || self.own.version != Some(version) || record.phase.is_outage() {
            Ok(())
        } else if record.needs_upkeep {
            let (_, notes) = self.facts.checks.to(Step::Maintain)??;
            self.report(Event::Maintained(notes))
        } else if record.needs_backup && self.facts.truths.to(Step::HasBackup)?? {
            self.report(Event::BackedUp)
        } else {
            Ok(())
        }
    }
}
