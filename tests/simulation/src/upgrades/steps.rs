//! ramd in the world of upgrades: it runs the real decisions, and executes their steps.

use pgraft::lsn::Lsn;
use pgraft::repair::upgrade::oversight::Oversight;
use pgraft::repair::upgrade::own::{self, Facts, Own, Step};
use pgraft::repair::upgrade::{Converted, Outlook, Phase, Stage, Upgrade};
use pgraft::repair::{Cause, Control, Fault, Halt, Known};

use super::servers::Directory;
use super::{Moment, NEW, OLD, World};

/// The ticks of `pg_upgrade`, which takes longer than a failover.
const CONVERSION_TICKS: u32 = 20;

#[derive(Clone, Debug, Default)]
pub struct Ramd {
    oversight: Oversight,
    /// The turn in progress.
    turn: Option<(Upgrade, Own, Facts)>,
    /// The ticks that its step has taken.
    ticks: u32,
    /// Since when no member has provided the catalogs.
    asks_since_ms: Option<u64>,
}

fn failure(cause: Cause) -> Fault {
    Fault::of(cause, "it has failed")
}

impl World {
    pub(super) fn kill_ramd(&mut self, at: usize) {
        self.stats.faults += 1;
        // The ramd of the primary may be back too late for its start.
        self.had_loss |= at == self.primary();
        self.end_ramd(at, 1000);
    }

    fn end_ramd(&mut self, at: usize, for_ms: u64) {
        let machine = &mut self.machines[at];
        (machine.ramd, machine.restart_ms) = (None, self.now_ms + for_ms);
    }

    pub(super) fn run_ramd(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if machine.is_off || machine.is_witness || self.now_ms < machine.restart_ms {
            return;
        }
        let Some(mut ramd) = machine.ramd.take() else { return self.start_ramd(at) };
        self.machines[at].ramd = Some(Box::default());
        self.oversee(at, &mut ramd.oversight);
        self.work(at, &mut ramd);
        if let Some(place) = &mut self.machines[at].ramd {
            *place = ramd;
        }
    }

    fn start_ramd(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        machine.ramd = Some(Box::default());
        if let Some((stage @ (Stage::Switching | Stage::SwitchingBack), _)) = &mut machine.journal {
            let is_back = *stage == Stage::SwitchingBack;
            assert!(
                is_back || self.record.phase.is_open() || self.stats.openings > 0,
                "the old version stays until the log opens the new one"
            );
            *stage = if is_back { Stage::SwitchedBack } else { Stage::Switched };
            machine.data =
                machine.staged.take().filter(|it| it.is_durable).expect("a durable directory");
            machine.has_old_files = !is_back;
        }
    }

    fn work(&mut self, at: usize, ramd: &mut Ramd) {
        if ramd.turn.is_none() {
            let machine = &self.machines[at];
            let stored = machine.journal.as_ref().map(|(_, record)| record);
            let Some(record) = self.has_majority().then_some(&self.record).or(stored) else {
                return;
            };
            let own = Own {
                id: at as u32 + 1,
                stage: machine.journal.as_ref().map_or(Stage::None, |(stage, _)| *stage),
                version: machine.data.version,
                is_running: machine.runs,
                writes: self.writes(at),
                is_stopped_by_user: false,
                lacks_bundle: ramd.asks_since_ms.is_some_and(|ms| self.now_ms >= ms + 60_000),
            };
            ramd.turn = Some((record.clone(), own, Facts::default()));
            // The ordinary loop may have missed the pause.
            let may_start = !self.log.paused
                || self.random.one_in(50) && self.record.phase == Phase::Converting;
            if !own::holds(record, &own) && !own.is_running && may_start {
                self.start(at);
            }
        }
        let Some((record, own, facts)) = &mut ramd.turn else { return };
        let Err(Halt::Do(step)) = own::next(record, own, facts) else { return ramd.turn = None };
        if step == Step::Convert && ramd.ticks < CONVERSION_TICKS {
            return ramd.ticks += 1;
        }
        ramd.ticks = 0;
        // These are repeated while the node waits.
        let counts = !matches!(step, Step::IsReplaying(_) | Step::HasBackup | Step::Lead);
        let aim =
            self.aim.filter(|it| counts && (it.machine, it.step) == (at, self.machines[at].steps));
        self.machines[at].steps += u64::from(counts);
        self.trace.steps += 1;
        self.trace.mix(&[self.now_ms, at as u64]);
        self.trace.line(self.now_ms * 1_000_000, || format!("n{} {step:?} {aim:?}", at + 1));
        let name = format!("{step:?}").split('(').next().unwrap_or_default().to_owned();
        if step == Step::Assemble {
            ramd.asks_since_ms.get_or_insert(self.now_ms);
        }
        match aim.map(|it| it.moment) {
            Some(Moment::Before) => {}
            Some(Moment::Within) => self.begin_step(at, &step),
            _ => self.execute(at, record, step, facts),
        }
        let Some(aim) = aim else { return };
        self.reached.insert(format!("{:?} {name}", aim.moment));
        self.kill_ramd(at);
        if aim.is_power_cut {
            let machine = &mut self.machines[at];
            (machine.is_off, machine.runs, self.had_loss) = (true, false, true);
        }
    }

    /// What an interrupted step leaves behind.
    fn begin_step(&mut self, at: usize, step: &Step) {
        let machine = &mut self.machines[at];
        match step {
            Step::Check | Step::Assemble | Step::StageEmpty => {
                machine.staged = Some(Directory::default())
            }
            Step::Convert => {
                machine.staged = Some(Directory { version: Some(NEW), ..Directory::default() });
                machine.data.is_disabled = self.random.coin();
                machine.data.lsn += 1;
            }
            Step::Undo => machine.staged = None,
            _ => {}
        }
    }

    fn execute(&mut self, at: usize, record: &Upgrade, step: Step, facts: &mut Facts) {
        let is_primary = at == self.primary();
        let machine = &mut self.machines[at];
        let data = &machine.data;
        match step {
            Step::Control => facts.controls.add(match data.is_disabled {
                true => Err(failure(Cause::Other)),
                false => Ok(Control {
                    state: if data.is_shut_down { "shut down" } else { "in production" }.to_owned(),
                    system_identifier: OLD.into(),
                    timeline: 1,
                    checkpoint_lsn: Lsn(data.lsn),
                    ..Control::default()
                }),
            }),
            Step::IsReplaying(_) => {
                facts.truths.add(Known::Ok(machine.runs && data.received.is_some()))
            }
            Step::HasBackup => facts.truths.add(Known::Ok(true)),
            Step::Maintain => facts.checks.add(Known::Ok((None, Vec::new()))),
            Step::Check => {
                machine.staged = is_primary.then(Directory::default);
                let outlook = Outlook { timeline: 3, has_archive: true, ..Outlook::default() };
                let fails = self.random.one_in(100);
                facts.checks.add(if fails {
                    Err(failure(Cause::Other))
                } else {
                    Ok((is_primary.then_some(outlook), Vec::new()))
                });
            }
            Step::Convert => {
                let is_empty = machine.staged.as_ref().is_some_and(|it| it.version.is_none());
                assert!(is_empty && !data.is_disabled && data.is_shut_down, "pg_upgrade runs once");
                let (rows, lsn) = (data.rows, data.lsn + 100);
                machine.staged =
                    Some(Directory { version: Some(NEW), rows, lsn, ..Directory::default() });
                (machine.has_bundle, machine.data.is_disabled) = (true, true);
                machine.data.lsn += 1;
                let converted = Converted {
                    system_identifier: NEW.into(),
                    timeline: 3,
                    first_lsn: lsn,
                    bundle_bytes: rows,
                };
                let fails = self.random.one_in(20);
                facts.conversions.add(if fails {
                    Err(failure(Cause::Other))
                } else {
                    Ok(converted)
                });
            }
            step => facts.outcomes.add(self.change(at, record, step)),
        }
    }

    fn change(&mut self, at: usize, record: &Upgrade, step: Step) -> Known<()> {
        let provides = self.machines.iter().any(|it| it.has_bundle && it.ramd.is_some());
        let source =
            self.writes(self.primary()).then(|| self.machines[self.primary()].data.clone());
        let machine = &mut self.machines[at];
        match step {
            Step::Report(event) => self.report(&event).then_some(()).ok_or(failure(Cause::Busy))?,
            Step::Lead => {}
            Step::Begin => self.machines[at].journal = Some((Stage::Begun, record.clone())),
            Step::Note(stage) => machine.journal = Some((stage, record.clone())),
            Step::Stop => self.stop(at),
            Step::Start => self.start(at).then_some(()).ok_or(failure(Cause::FailedStart))?,
            Step::Assemble if !provides => return Err(failure(Cause::Busy)),
            Step::Assemble => {
                let machine = &mut self.machines[at];
                // In this world, the size of the bundle is the number of the primary's rows.
                let Converted { first_lsn: lsn, bundle_bytes: rows, .. } =
                    record.converted.expect("catalogs");
                assert!(machine.data.rows == rows, "a standby links the tables of the primary");
                machine.staged =
                    Some(Directory { version: Some(NEW), rows, lsn, ..Directory::default() });
                machine.has_bundle = true;
            }
            Step::StageEmpty => machine.staged = Some(Directory::default()),
            Step::Complete => machine.staged.as_mut().expect("a new directory").is_durable = true,
            Step::Switch(stage) => {
                assert!(!machine.runs, "the directories of a running server stay");
                machine.journal = Some((stage, record.clone()));
                self.end_ramd(at, 100);
            }
            Step::Copy => {
                let is_back = record.phase == Phase::Aborted;
                assert!(self.had_loss || is_back, "a standby at the checkpoint is not copied");
                machine.data = source.ok_or_else(|| failure(Cause::Other))?;
                self.stats.copies += 1;
                self.start(at);
            }
            Step::Undo => (machine.staged, machine.data.is_disabled) = (None, false),
            Step::RemoveOld => machine.has_old_files = false,
            Step::Forget => (machine.journal, machine.has_bundle) = (None, false),
            step => unreachable!("{step:?} has an answer"),
        }
        Ok(())
    }
}
