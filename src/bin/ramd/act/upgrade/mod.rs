//! Executes this node's part in a major upgrade. [`pgraft::repair::upgrade::own`] chooses the
//! steps, and the reconciler runs them.
//!
//! - `record` changes the record in the Raft log; `journal` is what this node stores
//! - `layout` chooses the directories of the new version, and `switch` exchanges them
//! - `check` tries the new version beforehand, on the `private` servers that no client reaches
//! - `convert` runs `pg_upgrade`; `bundle` brings its result to the standbys
//! - `upkeep` follows on the new primary

pub mod bundle;
mod check;
mod convert;
mod journal;
mod layout;
mod private;
pub mod record;
pub mod switch;
pub(super) mod upkeep;

use std::time::{Duration, Instant};

use pgraft::repair::turn::Command;
use pgraft::repair::upgrade::own::{self, Facts, Own, Step};
use pgraft::repair::upgrade::{Checkpoint, Phase, Stage, Upgrade};
use pgraft::repair::{self, Cause, Fault, Shutdown};
use pgraft::sys::now_boottime_ns;

use super::control;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::observe::control_data;
use crate::observe::monitor::Monitor;
use crate::observe::server::Server;
use crate::observe::sql::{Target, texts};
use journal::Journal;

/// The interval of the turns while clients wait, and otherwise if the record has not changed.
const URGENT_INTERVAL: Duration = Duration::from_millis(5);
const INTERVAL: Duration = Duration::from_secs(1);
/// A late standby is copied if no member has provided the new catalogs for so long.
const BUNDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A standby that waits for WAL for so long has all that it will get.
const IDLE_MAX: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(120);

const CONTROL: &str = "global/pg_control";
/// `pg_upgrade` renames the control file, so that the old server does not start.
const OLD_CONTROL: &str = "global/pg_control.old";

fn refusal(message: impl Into<String>, hint: &str) -> Error {
    Error::Refused((message, hint).into())
}

/// The turns of the reconciler in an upgrade.
#[derive(Default)]
pub struct Upgrader {
    /// `None` until it was read.
    journal: Option<Option<Journal>>,
    /// The serial of the record in the last turn without progress, and when the next one is due.
    idle: Option<(u64, Instant)>,
    is_urgent: bool,
    pub holds: bool,
    /// The position at which the standby waits for WAL, and since when.
    replayed: Option<(u64, Instant)>,
    /// Since when it has waited for the new catalogs.
    without_bundle: Option<Instant>,
}

/// Lets the ordinary loop obey a command.
pub type Obey<'a> = &'a mut dyn FnMut(Command) -> Result<String>;

impl Upgrader {
    /// The longest pause before the next turn.
    pub fn interval(&self) -> Duration {
        if self.is_urgent { URGENT_INTERVAL } else { INTERVAL }
    }

    pub fn turn(&mut self, daemon: &Daemon, monitor: &Monitor, obey: Obey) {
        if let Err(error) = self.try_turn(daemon, monitor, obey) {
            let fault = Fault::from(error);
            if ![Cause::Busy, Cause::Exiting].contains(&fault.cause) {
                log::warn!("the upgrade cannot go on: {}", fault.message);
                daemon.set_last_error(Some(&fault));
                self.is_urgent = false;
            }
        }
    }

    fn try_turn(&mut self, daemon: &Daemon, monitor: &Monitor, obey: Obey) -> Result<()> {
        if self.journal.is_none() {
            self.holds = true;
            self.journal = Some(Journal::load(&daemon.settings)?);
        }
        let journal = self.journal.clone().flatten();
        let Some(record) = record::for_node(record::refresh(daemon, monitor), journal.as_ref())
        else {
            (self.holds, self.is_urgent) = (false, false);
            return Ok(());
        };
        let (server, stage) = (Server::new(daemon), journal.as_ref().map(|it| it.stage));
        let own = Own {
            id: daemon.pgraft.node_id.get(),
            stage: stage.unwrap_or_default(),
            version: server.data_version().and_then(|it| it.parse().ok()),
            is_running: server.postmaster().is_some(),
            writes: monitor.read_page().is_ok_and(|it| it.accepts_writes(now_boottime_ns())),
            is_stopped_by_user: daemon.state.get().stopped_by_user,
            lacks_bundle: self.without_bundle.is_some_and(|it| it.elapsed() >= BUNDLE_TIMEOUT),
        };
        self.holds = own::holds(&record, &own);
        if self.holds {
            daemon.set_activity("upgrade", "");
        }
        if self.idle.is_some_and(|(serial, due)| serial == record.serial && Instant::now() < due) {
            return Ok(());
        }
        self.is_urgent = record.phase.is_outage() || record.phase == Phase::Checking;
        let mut steps = Steps { daemon, server, record: &record, journal, upgrader: self, obey };
        let decide = |facts: &Facts| own::next(&record, &own, facts);
        let outcome = repair::run(Facts::default(), decide, |step, facts| steps.run(step, facts));
        let journal = steps.journal;
        let now = journal.as_ref().map(|it| it.stage);
        self.holds |= own::holds(&record, &Own { stage: now.unwrap_or_default(), ..own });
        self.journal = Some(journal);
        let is_hasty = self.is_urgent && outcome.as_ref().err().is_none_or(is_brief);
        self.idle = (now == stage && !is_hasty).then(|| (record.serial, Instant::now() + INTERVAL));
        outcome.map_err(Error::Refused)
    }
}

fn is_brief(fault: &Fault) -> bool {
    fault.cause == Cause::Busy
}

struct Steps<'a, 'b> {
    daemon: &'a Daemon,
    server: Server,
    record: &'a Upgrade,
    journal: Option<Journal>,
    upgrader: &'a mut Upgrader,
    obey: Obey<'b>,
}

impl Steps<'_, '_> {
    fn run(&mut self, step: Step, facts: &mut Facts) {
        let (daemon, began) = (self.daemon, Instant::now());
        let name = match step {
            Step::Check => "check the new version",
            Step::Stop if self.server.postmaster().is_some() => "stop the server",
            Step::Convert => "run pg_upgrade",
            Step::Assemble => "link the tables to the new catalogs",
            Step::Complete => "write the new data directory to disk",
            Step::Maintain => "update the extensions, the statistics and the archive",
            Step::RemoveOld => "remove the old files",
            _ => "",
        };
        let done = match step {
            Step::Control => return facts.controls.add(control_data::read(&self.server)),
            Step::IsReplaying(last) => {
                return facts.truths.add(Result::Ok(self.is_replaying(last)));
            }
            Step::HasBackup => return facts.truths.add(upkeep::has_backup(daemon)),
            Step::Check => {
                let checked = self.journal().and_then(|it| check::run(daemon, it));
                self.note_in_history(name, &checked, began);
                return facts.checks.add(checked);
            }
            Step::Convert => {
                let converted = self.journal().and_then(|it| convert::run(daemon, it));
                self.note_in_history(name, &converted, began);
                return facts.conversions.add(converted);
            }
            Step::Maintain => {
                let notes = upkeep::run(daemon, &self.server, self.record.phase.is_open());
                self.note_in_history(name, &notes, began);
                return facts.checks.add(notes.map(|notes| (None, notes)));
            }
            step => self.change(step),
        };
        self.note_in_history(name, &done, began);
        facts.outcomes.add(done);
    }

    fn change(&mut self, step: Step) -> Result<()> {
        let daemon = self.daemon;
        match step {
            Step::Report(event) => record::report(daemon, self.record.id, &event).map(drop),
            Step::Note(stage) => self.note(stage),
            Step::Begin => {
                let journal = Journal::begin(daemon, &self.server, self.record)?;
                self.journal = Some(journal);
                Ok(())
            }
            Step::Stop if self.server.postmaster().is_none() => Ok(()),
            Step::Stop => {
                control::drain(&daemon.current_pgraft_conf());
                control::stop(daemon, &self.server, Shutdown::ForRestart).map(drop)
            }
            Step::Start => (self.obey)(Command::Start).map(drop),
            Step::Copy => (self.obey)(Command::Reinit).map(drop),
            Step::Assemble => {
                self.upgrader.without_bundle.get_or_insert_with(Instant::now);
                bundle::assemble(daemon, self.journal()?)
            }
            Step::Lead => {
                record::lead(daemon);
                Ok(())
            }
            Step::StageEmpty => switch::stage_empty(self.journal()?),
            Step::Complete => switch::complete(daemon, self.journal()?),
            Step::Switch(stage) => {
                self.note(stage)?;
                daemon.restart();
                Err(Error::Exiting)
            }
            Step::Undo => convert::undo(daemon, self.journal()?),
            Step::RemoveOld => switch::remove_old(self.journal()?),
            Step::Forget => {
                self.journal()?.forget(&daemon.settings)?;
                (self.journal, self.upgrader.without_bundle) = (None, None);
                Ok(())
            }
            step => unreachable!("{step:?} has an answer"),
        }
    }

    /// The journal, with the record of this turn.
    fn journal(&mut self) -> Result<&mut Journal> {
        let journal = self.journal.as_mut().ok_or_else(|| refusal("its state is lost", ""))?;
        journal.record.clone_from(self.record);
        Ok(journal)
    }

    fn note(&mut self, stage: Stage) -> Result<()> {
        let settings = &self.daemon.settings;
        self.journal()?.store(settings, stage)
    }

    fn note_in_history<T>(&self, what: &str, result: &Result<T>, began: Instant) {
        let is_final = |error: &&Error| ![Cause::Busy, Cause::Exiting].contains(&error.cause());
        if !what.is_empty() && result.as_ref().err().is_none_or(|error| is_final(&error)) {
            let result = result.as_ref().map(|_| ("", false)).map_err(Error::to_string);
            self.daemon.history.finished("upgrade", what, result, began.elapsed());
        }
    }

    fn is_replaying(&mut self, last: Checkpoint) -> bool {
        // After a start, the WAL receiver has no position until the replay needs more WAL.
        let sql = format!(
            "SELECT pg_last_wal_replay_lsn() - '0/0', pg_last_wal_receive_lsn() - '0/0' > {} \
             OR EXISTS (SELECT FROM pg_stat_get_activity(NULL) \
             WHERE wait_event IN ('RecoveryApplyDelay', 'RecoveryPause'))",
            last.lsn
        );
        let Ok(target) = Target::local(self.daemon) else { return false };
        let rows = texts(&target, &sql, self.daemon.settings.probe_timeout).unwrap_or_default();
        let [lsn, has_more] = rows.into_iter().next().unwrap_or_default();
        let lsn = lsn.parse().unwrap_or(0);
        let known = &mut self.upgrader.replayed;
        let (_, since) =
            known.filter(|it| it.0 == lsn && has_more != "t").unwrap_or((lsn, Instant::now()));
        *known = Some((lsn, since));
        lsn <= last.lsn && since.elapsed() < IDLE_MAX
    }
}
