//! What the steps of a repair do to a machine, and the answers to its questions.

use pgraft::lsn::Lsn;
use pgraft::repair::{Facts, Known, Primary, Question, Shutdown, Stage, Step, turn};

use super::server::{Ailment, Directory};
use super::{World, fails, machine_at, require};

/// A step that takes some time, and that has begun.
#[derive(Clone, Debug)]
pub struct Program {
    ends_ms: u64,
    /// `pg_rewind` has found that it has work.
    changes: bool,
}

impl World {
    /// Executes a step, or a part of it.
    pub(super) fn execute(&mut self, at: usize, step: Step, facts: &mut Facts) {
        let source = self.ramd(at).primary.as_ref().map_or(at, |it| machine_at(&it.address));
        let is_running = self.ramd(at).program.is_some();
        if !is_running && !matches!(step, Step::Turn(turn::Step::Show(..))) {
            self.note(|| format!("m{at} does {step:?} with m{source}"));
        }
        let step = match step {
            Step::Turn(step) => return self.step_of_turn(at, step, facts),
            Step::Start(step) => return self.step_of_start(at, step, facts),
            step => step,
        };
        let works = require(is_running || !self.step_fails(), "the disk has failed");
        match step {
            Step::FindPrimary(_) => facts.primaries.add(self.search(at)),
            Step::KeepWal => {
                self.machines[at].data.keeps_wal = true;
                facts.outcomes.add(Known::Ok(()));
            }
            Step::Stop(shutdown) => facts.texts.add(works.map(|()| self.stop(at, shutdown))),
            Step::Ask(question) => self.answer(at, source, question, works, facts),
            Step::SaveWal => facts.truths.add(works.map(|()| false)),
            Step::Begin(_) | Step::End(..) => facts.outcomes.add(Known::Ok(())),
            Step::Rewind { .. } | Step::Copy { .. } | Step::Swap => {
                if let Some(outcome) =
                    works.and_then(|()| self.run_program(at, source, &step)).transpose()
                {
                    self.ramd(at).program = None;
                    facts.outcomes.add(outcome);
                }
            }
            step => facts.outcomes.add(works.and_then(|()| self.change_machine(at, source, step))),
        }
    }

    fn search(&mut self, at: usize) -> Known<Primary> {
        let found = self.find_primary(at);
        if let Ok(source @ Primary { is_standby: true, .. }) = &found {
            self.check_leader_as_source(at, machine_at(&source.address));
        }
        self.ramd(at).was_standby = self.machines[at].data.is_standby;
        self.ramd(at).primary = found.clone();
        found
    }

    fn stop(&mut self, at: usize, shutdown: Shutdown) -> String {
        let machine = &mut self.machines[at];
        if shutdown == Shutdown::Immediate || machine.ailment == Some(Ailment::Hangs) {
            machine.crash();
        } else if shutdown == Shutdown::Prompt && machine.takes_clients() && machine.copy.is_none()
        {
            machine.data.checkpoint();
        }
        self.shut_down(at);
        "stopped".to_owned()
    }

    fn change_machine(&mut self, at: usize, source: usize, step: Step) -> Known<()> {
        let machine = &mut self.machines[at];
        let data = &mut machine.data;
        match step {
            Step::Record(progress) => machine.progress = progress,
            Step::Refuse(why) => self.ramd(at).refusal = why,

            Step::KeepUnarchived if !data.is_standby => machine.unarchived.extend(&data.ready),
            Step::KeepOwnFiles => machine.has_saved_files = !data.lacks_own_files,
            Step::RestoreOwnFiles => data.lacks_own_files &= !machine.has_saved_files,
            Step::DiscardOwnFiles => machine.has_saved_files = false,
            Step::TryRewind => self.check_rewind(at, source, false)?,
            Step::Configure => {
                (data.is_standby, data.lacks_settings, data.upstream) = (true, false, Some(source));
                data.ready.clear();
            }
            Step::ConfigureAlone => {
                (data.is_standby, data.upstream) = (true, None);
                data.ready.clear();
            }
            Step::PauseReplication => {
                machine.is_paused = self.is_synchronous && !machine.log.site.follows();
                machine.is_receiving &= !machine.is_paused;
            }
            Step::DiscardCopy => machine.copy = None,
            _ => {}
        }
        Ok(())
    }

    /// Begins a program, or ends it when its time is over. `None`: it goes on.
    fn run_program(&mut self, at: usize, source: usize, step: &Step) -> Known<Option<()>> {
        let Some(Program { ends_ms, changes }) = self.ramd(at).program else {
            let (changes, takes_ms) = match *step {
                Step::Rewind { recovers } => (self.begin_rewind(at, source, recovers)?, 5000),
                Step::Swap => (self.begin_swap(at), 1),
                _ => (true, 20_000),
            };
            let ends_ms = self.now_ms + self.random.scaled(1, takes_ms);
            self.ramd(at).program = Some(Program { ends_ms, changes });
            return Ok(None);
        };
        require(*step == Step::Swap || self.reaches(at, source), "the source is lost")?;
        if self.now_ms < ends_ms {
            return Ok(None);
        }
        match step {
            Step::Rewind { .. } if changes => self.finish_rewind(at, source),
            Step::Swap => self.finish_swap(at),
            Step::Copy { .. } => {
                let Directory { wal, histories, .. } = self.machines[source].data.clone();
                let (oldest, upstream) = (wal.len(), Some(source));
                self.machines[at].copy =
                    Some(Directory { wal, histories, oldest, upstream, ..Directory::new(true) });
            }
            _ => {}
        }
        Ok(Some(()))
    }

    fn check_rewind(&self, at: usize, source: usize, recovers: bool) -> Known<()> {
        let machine = &self.machines[at];
        assert!(!machine.runs, "no server runs during a rewind: m{at}");
        let control = machine.data.control(false);
        require(self.reaches(at, source), "the source is lost")?;
        require(!machine.data.lacks_control && machine.data.defies_rewind.is_none(), "it fails")?;
        let is_clean = control.is_shut_down() || (recovers && control.needs_crash_recovery());
        require(is_clean, "the target must be shut down cleanly")
    }

    /// Returns whether `pg_rewind` finds something to do.
    fn begin_rewind(&mut self, at: usize, source: usize, recovers: bool) -> Known<bool> {
        if recovers && !self.machines[at].data.control(false).is_shut_down() {
            self.check_start(at);
        }
        self.check_rewind(at, source, recovers)?;
        self.machines[at].data.has_crashed = false;
        let (own, theirs) = (&self.machines[at].data, &self.machines[source].data);
        if own.last().timeline == theirs.last().timeline || theirs.holds(own.last()) {
            return Ok(false);
        }
        let fork = own.fork_from(theirs);
        assert!(!own.lacks_old_wal, "a former primary keeps the WAL for its rewind: m{at}");
        self.check_loss(at, fork);
        let data = &mut self.machines[at].data;
        (data.torn_after, data.lacks_own_files) =
            (Some(data.torn_after.unwrap_or(fork).min(fork)), true);
        data.ready.clear();
        self.check_site_can_start(at);
        Ok(true)
    }

    /// The directory needs the WAL that the source has written meanwhile, or has removed.
    fn finish_rewind(&mut self, at: usize, source: usize) {
        let theirs = self.machines[source].data.clone();
        let (fork, end) = (self.machines[at].data.fork_from(&theirs), theirs.wal.len());
        let has = if theirs.oldest > fork { fork } else { fork.max(end - self.random.index(2)) };
        let data = &mut self.machines[at].data;
        (data.wal, data.needs) =
            (theirs.wal[..has].to_vec(), (has < end).then(|| theirs.position()));
        data.torn_after.take_if(|torn| fork <= *torn);
        (data.lacks_settings, data.is_standby, data.histories) = (true, false, theirs.histories);
        self.stats.rewinds += 1;
    }

    fn begin_swap(&mut self, at: usize) -> bool {
        self.shut_down(at);
        let machine = &self.machines[at];
        let copy = machine.copy.as_ref().expect("a complete copy");
        self.check_loss(at, machine.data.fork_from(copy));
        self.machines[at].is_renamed = true;
        true
    }

    pub(super) fn finish_swap(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let lacks_own_files = machine.data.lacks_own_files && !machine.has_saved_files;
        machine.data =
            Directory { lacks_own_files, ..machine.copy.take().expect("a complete copy") };
        (machine.progress.stage, machine.progress.copy_requested) = (Stage::None, false);
        machine.progress.undoes = None;
        (machine.is_renamed, machine.has_saved_files, machine.is_paused) = (false, false, false);
        self.stats.copies += 1;
    }

    fn answer(
        &self,
        at: usize,
        source: usize,
        question: Question,
        works: Known<()>,
        facts: &mut Facts,
    ) {
        let machine = &self.machines[at];
        let (own, theirs) = (&machine.data, &self.machines[source].data);
        let asked = works.clone().and(require(self.reaches(at, source), "the source is lost"));
        let truth = match question {
            Question::Control => {
                let read = works.and(require(!own.lacks_control, "the control file is damaged"));
                return facts.controls.add(read.map(|()| own.control(machine.runs)));
            }
            Question::PrimaryTimeline => {
                return facts.timelines.add(asked.map(|()| theirs.timeline()));
            }
            Question::MissingRecord => {
                let is_missing =
                    own.defies_rewind == Some(true) && machine.progress.stage != Stage::None;
                return facts.records.add(works.map(|()| is_missing.then_some(Lsn(1))));
            }
            Question::OtherStandby => return facts.standbys.add(fails("there is none")),
            Question::CanReplace => return facts.outcomes.add(works),
            Question::IsStillPrimary => {
                let before = machine.ramd.as_ref().and_then(|ramd| ramd.primary.clone().ok());
                let both = before.zip(self.ask_primary(at, source).ok());
                let is_same = both.is_some_and(|(before, now)| before.why_unusable(&now).is_none());
                return facts.outcomes.add(require(is_same, "it is no primary"));
            }
            Question::HasLaterCommits => asked.map(|()| {
                let mut lost = own.wal[own.fork_from(theirs)..].iter();
                lost.any(|record| record.committed_ms > machine.log.site.generation)
            }),
            Question::PrimaryHasWal(Lsn(lsn)) => asked.map(|()| theirs.oldest as u64 <= lsn),
            Question::EndsAt(timeline, Lsn(lsn)) => works.map(|()| {
                let is_at_end = (own.last().timeline, own.wal.len() as u64) == (timeline, lsn);
                machine.runs && !own.is_standby && is_at_end
            }),
            Question::MayHaveRecord(_, Lsn(lsn)) => Ok(own.wal.len() as u64 > lsn),
            Question::KnowsPrimary => works.map(|()| own.upstream == Some(source)),
            Question::SiteHasOtherServer => {
                let members = self.members(machine.site);
                Ok(members.len() == 1 || members.iter().any(|other| self.reaches(at, *other)))
            }
            Question::WasPromoted => {
                let was_standby = machine.ramd.as_ref().is_some_and(|ramd| ramd.was_standby);
                Ok(!machine.log.site.follows() || (was_standby && !own.is_standby))
            }
            Question::LacksControl => works.map(|()| own.lacks_control),
            Question::IsRunning => Ok(machine.runs),
            Question::HasData => Ok(!own.is_empty),
            Question::WaitsForWal => Ok(true),
            Question::IsExiting | Question::Restores | Question::HasWholeSegment(_) => Ok(false),
        };
        facts.truths.add(truth);
    }
}
