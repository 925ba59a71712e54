//! What the steps of the loop and of a start do to a machine.

use pgraft::lsn::Lsn;
use pgraft::repair::diagnosis::Recovery;
use pgraft::repair::start::{self, Check, Histories, Mode, Setup};
use pgraft::repair::turn::{Awaited, Note, Step};
use pgraft::repair::{Cause, CopyMethod, Facts, Fault, Goal, Known, Request, Stage, UNKNOWN_END};

use super::server::Ailment;
use super::{World, fails, machine_at, require};

/// Recovery that has not advanced for this time waits for something.
const STUCK_MS: u128 = 15_000;

impl World {
    pub(super) fn step_of_turn(&mut self, at: usize, step: Step, facts: &mut Facts) {
        let machine = &mut self.machines[at];
        match step {
            Step::Now => return facts.times.add(Known::Ok(self.now_ms * 1_000_000)),
            Step::Begin(name, _) => self.check_pause_is_kept(at, name),
            // A repair that a pause has interrupted is completed, with its start.
            Step::Attempted(_) => {
                machine.is_paused = false;
                self.ramd(at).could_know_pause = false;
            }
            Step::Note(Note::Stopped(is_so)) => machine.is_stopped_by_user = is_so,
            Step::Note(Note::Paused(is_so)) => machine.knows_pause = is_so,
            Step::Note(Note::MethodsAreProven) => machine.progress.unproven_methods.clear(),
            Step::Note(Note::CopyIsTakenUp) => machine.progress.copy_requested = false,
            Step::EndPassphraseCommand => machine.ailment = None,
            Step::IsPaused { .. } => {
                return facts.truths.add(self.others_know_pause(at).ok_or(("no member knows", "")));
            }
            Step::Prepare(goal, _) => {
                let progress = machine.progress.clone();
                return facts.requests.add(Known::Ok((self.request(at, goal), progress)));
            }
            Step::Recovery => return facts.recoveries.add(Known::Ok(self.recovery(at))),
            Step::Enter => {
                machine.is_joining = !machine.takes_clients();
                return facts
                    .texts
                    .add(require(!machine.is_joining, "no login").map(|()| "".into()));
            }
            Step::PrepareCopy | Step::FirstUnarchived | Step::Reload => {
                return facts.texts.add(Known::Ok(String::new()));
            }
            Step::Holds(awaited) | Step::Await(awaited) => {
                return facts
                    .truths
                    .add(Known::Ok(awaited == Awaited::Address || self.is_open(at)));
            }
            Step::IsCopyCancelled | Step::AwaitProof => return facts.truths.add(Known::Ok(false)),
            _ => {}
        }
        facts.outcomes.add(Known::Ok(()));
    }

    pub(super) fn step_of_start(&mut self, at: usize, step: start::Step, facts: &mut Facts) {
        use start::Step;
        let machine = &mut self.machines[at];
        let done = match step {
            Step::Check(Check::Repair) => {
                require(machine.progress.stage == Stage::None, "a repair is incomplete")
            }
            Step::Check(Check::Data) => require(!machine.data.is_empty, "it has no data"),
            Step::Setup => {
                return facts.setups.add(Known::Ok(Setup {
                    mode: if machine.data.is_standby { Mode::Standby } else { Mode::Primary },
                    is_member: true,
                    in_standby_site: machine.log.site.follows(),
                    is_paused: machine.knows_pause,
                    has_label: machine.data.needs.is_some(),
                }));
            }
            Step::AskOtherSite => self.check_other_site(at).map(drop),
            Step::Histories(after) => {
                return facts.histories.add(Known::Ok(self.histories(at, after)));
            }
            Step::RemoveHistories(timelines) => {
                machine.data.histories.retain(|number, _| !timelines.contains(number));
                Ok(())
            }
            Step::Launch { .. } => return facts.texts.add(self.launch(at)),
            Step::TryOtherSettings => return facts.texts.add(fails("there are none")),
            Step::Ending => return facts.endings.add(Known::Ok(None)),
            Step::IsBehindArchive
            | Step::IsOfRestore(_)
            | Step::ArchiveHides(_)
            | Step::HasUnprovenSettings => {
                return facts.truths.add(Known::Ok(false));
            }
            _ => Ok(()),
        };
        facts.outcomes.add(done);
    }

    fn launch(&mut self, at: usize) -> Known<String> {
        self.check_start(at);
        let is_killed = self.step_fails();
        let machine = &mut self.machines[at];
        if machine.data.lacks_control || is_killed {
            return Err(Fault::of(Cause::FailedStart, "the server has ended"));
        }
        if machine.data.has_crashed {
            machine.data.checkpoint();
        }
        (machine.runs, machine.postmaster) = (true, machine.postmaster + 1);
        Ok("started".to_owned())
    }

    /// What the other members of the site say, or else the stand-in of this one.
    pub(super) fn others_know_pause(&self, at: usize) -> Option<bool> {
        let site = self.machines[at].site;
        self.is_current(at).then(|| self.logs[site].pause.is_some())
    }

    fn request(&self, at: usize, goal: Goal) -> Request {
        let (machine, methods) = (&self.machines[at], vec![CopyMethod::Basebackup]);
        let usual = Request { goal, may_copy: true, methods, ..Request::default() };
        if machine.is_joining {
            return usual;
        }
        let site_end = Some(machine.log.site.end.unwrap_or(UNKNOWN_END));
        if goal == Goal::Reinit {
            return Request { site_end, ..usual };
        }
        Request {
            is_last_of_site: machine.takes_clients() && self.is_last_of_site(at),
            site_end,
            is_given_up: machine.log.site.follows(),
            ..usual
        }
    }

    fn is_last_of_site(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        let mut others = self.members(machine.site);
        others.retain(|other| *other != at);
        let is_whole = |other: &usize| {
            let other = &self.machines[*other];
            other.is_fit_standby() && (machine.log.named == at || other.is_receiving)
        };
        !others.is_empty() && (machine.is_cut || !others.iter().any(is_whole))
    }

    fn histories(&self, at: usize, after: u32) -> Histories {
        let data = &self.machines[at].data;
        let later = Vec::from_iter(data.histories.range(after + 1..).map(|(_, it)| it.clone()));
        Histories { later, last_received: Some(data.last().timeline) }
    }

    fn recovery(&self, at: usize) -> Recovery {
        let machine = &self.machines[at];
        let (data, ramd) = (&machine.data, machine.ramd.as_ref().expect("ramd"));
        let source = ramd.primary.as_ref().map(|it| &self.machines[machine_at(&it.address)].data);
        let is_ready = machine.takes_clients();
        Recovery {
            replayed: is_ready.then(|| data.position()),
            segment: Some(Lsn(data.wal.len() as u64)),
            is_stuck: ramd.in_state(self.now_ms).as_millis() >= STUCK_MS
                && machine.ailment != Some(Ailment::ShutsDownForEver),
            has_foreign_history: source.is_ok_and(|it| machine.has_foreign_history(it)),
            ..Recovery::default()
        }
    }
}
