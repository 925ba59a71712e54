//! The rules that hold in a repair, whatever the answers are and whichever steps fail.

use pgraft::repair::{self, CopyMethod, Facts, Goal, Halt, Method, Outcome, Progress, Question};
use pgraft::repair::{Request, Stage, Step};

use crate::fault;
use crate::server::{control, position, primary};

/// No path has more steps that fail, or are answered unusually.
const SURPRISES_MAX: u32 = 3;

/// An attempt after some steps.
#[derive(Clone)]
struct Path {
    facts: Facts,
    /// The stage in the state file.
    stage: Stage,
    /// The steps that have succeeded.
    done: Vec<Step>,
    is_foreign: bool,
    /// A user has requested the repair.
    may_lose_commits: bool,
    surprises: u32,
}

impl Path {
    fn has(&self, is_it: impl Fn(&Step) -> bool) -> bool {
        self.done.iter().any(is_it)
    }

    /// The steps since the last complete copy.
    fn after_copy(&self) -> Option<&[Step]> {
        let copy = self.done.iter().rposition(|step| matches!(step, Step::Copy { .. }))?;
        Some(&self.done[copy..])
    }

    fn check(&self, request: &Request, first: Stage, step: &Step) {
        let is_stopped = self.has(|step| matches!(step, Step::Stop(_)));
        let holds = match step {
            Step::Stop(_) => !self.is_foreign && !request.is_needed_for_majority,
            Step::KeepUnarchived => is_stopped && self.stage == Stage::None,
            Step::SaveWal | Step::KeepOwnFiles => {
                self.done.contains(&Step::KeepUnarchived) && self.stage == Stage::None
            }
            Step::Rewind { .. } => is_stopped && self.stage == Stage::Rewinding,
            Step::DiscardOwnFiles => self.stage == Stage::None,
            Step::Copy { .. } => {
                (request.may_copy || request.goal == Goal::Reinit)
                    && self.done.contains(&Step::PauseReplication)
            }
            Step::Swap => self.stage == Stage::Replacing,
            Step::Record(Progress { stage, .. }) if *stage != self.stage => match stage {
                Stage::Rewinding => {
                    self.done.contains(&Step::KeepOwnFiles) && self.done.contains(&Step::SaveWal)
                }
                Stage::Configuring => {
                    self.has(|step| matches!(step, Step::Rewind { .. } | Step::Sync))
                }
                Stage::None => self.done.ends_with(&[Step::RestoreOwnFiles, Step::Configure]),
                Stage::Replacing => self.after_copy().is_some_and(|steps| {
                    steps.contains(&Step::Ask(Question::IsStillPrimary))
                        && (self.stage != Stage::None || steps.contains(&Step::SaveWal))
                }),
            },
            _ => true,
        };
        assert!(holds, "{step:?} after {:?}, from {first:?} with {request:?}", self.done);
    }

    /// The continuations of this attempt, one for each possible answer to the step.
    fn answers(&self, step: &Step) -> Vec<Path> {
        let after = |choice: usize| {
            let (mut next, fails) = (self.clone(), choice == 1);
            let (facts, ok) = (&mut next.facts, if fails { Err(fault("failed")) } else { Ok(()) });
            match (step, choice) {
                (Step::Ask(Question::Control), ..=5) => {
                    let kind =
                        ["crashed", "", "stopped", "same_number", "foreign", "rewound"][choice];
                    next.is_foreign |= kind == "foreign" && !self.done.contains(step);
                    facts.controls.add(ok.map(|()| control(kind)));
                }
                (Step::Ask(Question::PrimaryTimeline), ..=1) => {
                    facts.timelines.add(ok.map(|()| position(2, 0, &[0x100])));
                }
                (Step::Ask(Question::MissingRecord), ..=2) => {
                    facts.records.add(ok.map(|()| (choice == 2).then(Default::default)));
                }
                (Step::Ask(Question::PrimaryTimeline), _) => return None,
                (Step::Ask(Question::CanReplace | Question::IsStillPrimary), 2) => return None,
                (Step::Ask(Question::CanReplace | Question::IsStillPrimary), ..=1) => {
                    facts.outcomes.add(ok);
                }
                (Step::Ask(Question::HasData), 0) => facts.truths.add(ok.map(|()| true)),
                (Step::Ask(Question::HasData), _) => return None,
                (Step::Ask(Question::PrimaryHasWal(_)), ..=2) => {
                    facts.truths.add(ok.map(|()| choice == 0));
                }
                (Step::Ask(_) | Step::SaveWal, ..=2) => facts.truths.add(ok.map(|()| choice == 2)),
                (Step::Stop(_), ..=1) => facts.texts.add(ok.map(|()| String::new())),
                (_, ..=1) => facts.outcomes.add(ok),
                _ => return None,
            }
            let is_waived = *step == Step::SaveWal && self.may_lose_commits;
            next.done.extend((!fails || is_waived).then(|| step.clone()));
            next.surprises += u32::from(choice > 0);
            match step {
                Step::Record(progress) if !fails => next.stage = progress.stage,
                Step::Swap if !fails => next.stage = Stage::None,
                _ => {}
            }
            Some(next).filter(|next| next.surprises <= SURPRISES_MAX)
        };
        (0..=5).filter_map(after).collect()
    }
}

/// Follows all paths of an attempt. Returns the methods with which it can succeed.
fn explore(request: &Request, first: Stage) -> Vec<Method> {
    let progress = Progress { stage: first, ..Progress::default() };
    let (facts, may_lose_commits) = (Facts::new(Ok(primary())), request.goal == Goal::Reinit);
    let mut open = vec![Path {
        facts,
        stage: first,
        done: vec![],
        is_foreign: false,
        may_lose_commits,
        surprises: 0,
    }];
    let mut methods = Vec::new();
    while let Some(path) = open.pop() {
        match repair::next(request, &path.facts, &progress) {
            Err(Halt::Do(step)) => {
                path.check(request, first, &step);
                open.extend(path.answers(&step));
            }
            Ok(Outcome::Repaired(method)) => {
                assert_eq!(path.stage, Stage::None, "{:?}", path.done);
                let last = path.done.iter().rfind(|step| matches!(step, Step::Begin(_)));
                assert_eq!(last, Some(&Step::Begin(method)), "the method that ran");
                methods.push(method);
            }
            Ok(Outcome::Wait(_)) => assert!(path.done.is_empty()),
            Err(Halt::Fail(_)) => {}
        }
    }
    methods
}

#[test]
fn no_answer_lets_a_repair_skip_a_precaution() {
    let mut seen = Vec::new();
    for stage in [Stage::None, Stage::Rewinding, Stage::Configuring, Stage::Replacing] {
        for goal in [Goal::Standby, Goal::Restart, Goal::Copy, Goal::Reinit] {
            for (may_copy, is_needed_for_majority) in [(true, false), (false, false), (true, true)]
            {
                let methods = vec![CopyMethod::PgBackRest, CopyMethod::Basebackup];
                let usual = Request { goal, methods, failed_rewinds: 4, ..Request::default() };
                seen.extend(explore(&Request { may_copy, is_needed_for_majority, ..usual }, stage));
            }
        }
    }
    assert!([Method::Demote, Method::Rewind, Method::Copy].iter().all(|each| seen.contains(each)));
}
