//! The scripts of repairs and diagnoses. Unless a case says otherwise, this server has crashed as
//! the primary on timeline 1, and node 2 has left that timeline at 0/100.

use pgraft::cluster::{Address, Switch, WalPosition};
use pgraft::lsn::Lsn;
use pgraft::repair::diagnosis::{self, Recovery};
use pgraft::repair::{self, Control, CopyMethod, Facts, Goal, Known, Method, Next, Primary};
use pgraft::repair::{Progress, Question, Request, Stage, Step, check_backup, has_diverged};
use pgraft::server::Failure;

use crate::{Case, check_script, fault, result};

pub fn primary() -> Primary {
    Primary {
        id: 2,
        address: Address::parse("db2:5432").unwrap(),
        timeline: 2,
        checkpoint_timeline: 2,
        segment_bytes: 16 << 20,
        system_identifier: 7,
        site: None,
        is_standby: false,
        is_unconfirmed: false,
    }
}

pub fn position(timeline: u32, lsn: u64, ends: &[u64]) -> WalPosition {
    let history = (1..).zip(ends).map(|(timeline, &ends)| Switch { timeline, ends }).collect();
    WalPosition { timeline, lsn, history }
}

/// The control file of a server that is `crashed`, `stopped`, `behind` the fork, on a timeline with
/// the `same_number` as the primary's, on a `later` one, on that of a `drill`, `foreign`,
/// `rewound` to the primary, or `writing` on the primary's own timeline.
pub fn control(kind: &str) -> Control {
    let WalPosition { timeline, lsn, history } = match kind {
        "behind" => position(1, 0x50, &[]),
        "same_number" => position(2, 0x200, &[0x180]),
        "rewound" | "writing" => position(2, 0x200, &[0x100]),
        "drill" => position(33, 0x300, &[0x80]),
        "later" => position(3, 0x300, &[0x100, 0x200]),
        _ => position(1, 0x200, &[]),
    };
    Control {
        state: match kind {
            "crashed" | "writing" => "in production",
            "rewound" => "in archive recovery",
            _ => "shut down",
        }
        .to_owned(),
        system_identifier: if kind == "foreign" { 8 } else { 7 },
        checkpoint_lsn: Lsn(lsn),
        timeline,
        history,
        ..Control::default()
    }
}

fn describe(step: &Step) -> String {
    match step {
        Step::Ask(Question::EndsAt(timeline, lsn)) => format!("ask EndsAt {timeline} {lsn}"),
        Step::Ask(Question::MayHaveRecord(_, lsn)) => format!("ask MayHaveRecord {lsn}"),
        Step::Ask(Question::PrimaryHasWal(lsn)) => format!("ask PrimaryHasWal {lsn}"),
        Step::Ask(Question::HasWholeSegment(lsn)) => format!("ask HasWholeSegment {lsn}"),
        Step::Ask(question) => format!("ask {question:?}"),
        Step::Record(Progress { stage, copying_by, copy_requested, unproven_methods, .. }) => {
            let mut text = format!("Record {stage:?}");
            text.extend(copying_by.iter().map(|method| format!(", copying by {method}")));
            text.extend(copy_requested.then_some(", requested"));
            text.extend(unproven_methods.iter().map(|method| format!(", {method} unproven")));
            text
        }
        Step::End(method, Ok(true)) => format!("End {method:?}, nothing lost"),
        Step::End(method, Ok(false)) => format!("End {method:?}"),
        Step::End(method, Err(_)) => format!("End {method:?}, failed"),
        Step::Refuse(_) => "Refuse".to_owned(),
        Step::Copy { method, source: None, .. } => format!("Copy by {method}"),
        Step::Copy { method, source: Some(id), .. } => format!("Copy by {method} of node {id}"),
        step => format!("{step:?}"),
    }
}

fn play<T>(case: &mut Case, decide: impl Fn(&Facts) -> Next<T>) -> Known<T> {
    let primary = match case.value("primary").as_deref() {
        None => Ok(primary()),
        Some("promoting") => Ok(Primary { checkpoint_timeline: 1, ..primary() }),
        Some("site_leader") => Ok(Primary { is_standby: true, ..primary() }),
        Some("stuck_leader") => {
            Ok(Primary { is_standby: true, is_unconfirmed: true, timeline: 1, ..primary() })
        }
        Some("other_site") => Ok(Primary { site: Some("east".to_owned()), ..primary() }),
        Some(_) => Err(fault("there is no primary")),
    };
    repair::run(Facts::new(primary), decide, |step, facts| {
        let word = case.step(&describe(&step));
        let truth = |usual| word.clone().map(|word| word.map_or(usual, |word| word == "yes"));
        match step {
            Step::Ask(Question::Control) => {
                let is_rewound =
                    case.steps.iter().any(|step| step.starts_with("Rewind") && step.ends_with('}'));
                let usual = if is_rewound { "rewound" } else { "crashed" };
                facts.controls.add(word.map(|kind| control(kind.as_deref().unwrap_or(usual))));
            }
            Step::Ask(Question::PrimaryTimeline) => {
                facts.timelines.add(word.map(|_| position(2, 0, &[0x100])));
            }
            Step::Ask(Question::OtherStandby) => facts.standbys.add(word.map(|is| is.map(|_| 3))),
            Step::Ask(Question::MissingRecord) => {
                facts.records.add(word.map(|is| is.map(|_| Lsn(0x80))));
            }
            Step::Ask(Question::CanReplace | Question::IsStillPrimary) => {
                facts.outcomes.add(word.map(drop));
            }
            Step::Ask(Question::HasData | Question::IsRunning | Question::PrimaryHasWal(_))
            | Step::Ask(Question::KnowsPrimary | Question::SiteHasOtherServer) => {
                facts.truths.add(truth(true));
            }
            Step::SaveWal if word == Ok(Some("unsaved".to_owned())) => {
                facts.truths.add(Err(repair::Fault {
                    cause: repair::Cause::Unsaved,
                    ..fault("could not save the commits")
                }));
            }
            Step::SaveWal => facts.truths.add(truth(true)),
            Step::Stop(_) => facts.texts.add(word.map(Option::unwrap_or_default)),
            Step::Start(repair::start::Step::Ending) => {
                let ending = |message| repair::start::Ending { message, kind: Failure::Replay };
                facts.endings.add(word.map(|is| is.map(ending)));
            }
            Step::Ask(_) => facts.truths.add(truth(false)),
            _ => facts.outcomes.add(word.map(drop)),
        }
    })
}

fn progress(case: &mut Case) -> Progress {
    let stages = [Stage::Rewinding, Stage::Configuring, Stage::Replacing];
    let stage = case.value("stage").unwrap_or_default();
    let undone = case.value("undone_from").map_or(0x100, |lsn| Lsn::parse(&lsn).unwrap().0);
    Progress {
        stage: stages.into_iter().find(|known| format!("{known:?}") == stage).unwrap_or_default(),
        copying_by: case.value("copying_by"),
        copy_requested: false,
        undoes: (stage == "Rewinding").then_some((1, undone)),
        unproven_methods: case.all("unproven"),
    }
}

#[test]
fn repairs_take_the_steps_in_their_script() {
    check_script("repairs.txt", |case| {
        let method = |name: String| match name.as_str() {
            "incremental" => CopyMethod::Incremental,
            "pgbackrest" => CopyMethod::PgBackRest,
            _ => CopyMethod::Barman,
        };
        let methods = case.all("methods").into_iter().map(method);
        let request = Request {
            methods: methods.chain([CopyMethod::Basebackup]).collect(),
            goal: match case.value("goal").as_deref() {
                None => Goal::Standby,
                Some("reinit") => Goal::Reinit,
                Some("restart") => Goal::Restart,
                Some(_) => Goal::Copy,
            },
            may_copy: !case.has("no_auto_clone"),
            from_standby: case.has("from_standby"),
            is_needed_for_majority: case.has("needed_for_majority"),
            is_last_of_site: case.has("last_of_site"),
            site_end: case
                .value("site_end")
                .map(|end| Switch { timeline: 1, ends: Lsn::parse(&end).unwrap().0 }),
            lacks_directory: case.has("no_directory"),
            is_beyond_rewind: case.has("beyond_rewind"),
            is_given_up: case.has("given_up"),
            cannot_start: case.has("cannot_start"),
            last_method: case.value("after").map(|method| match method.as_str() {
                "rewind" => Method::Rewind,
                "demote" => Method::Demote,
                _ => Method::Copy,
            }),
            failed_rewinds: case.value("failed_rewinds").map_or(0, |count| count.parse().unwrap()),
        };
        let progress = progress(case);
        result(play(case, |facts| repair::next(&request, facts, &progress)))
    });
}

#[test]
fn diagnoses_ask_the_questions_in_their_script() {
    check_script("diagnoses.txt", |case| {
        if case.has("failed_start") {
            let progress = progress(case);
            return result(play(case, |facts| diagnosis::of_failed_start(facts, &progress)));
        }
        let recovery = Recovery {
            replayed: case.value("replayed").map(|kind| control(&kind).position()),
            record_timeline: case.value("record_timeline").map_or(0, |it| it.parse().unwrap()),
            record_lsn: case.value("record_lsn").map_or(0, |it| it.parse().unwrap()),
            segment: case.has("segment").then_some(Lsn(0x40)),
            cannot_follow: case.has("cannot_follow"),
            is_ready: case.has("ready"),
            is_paused: case.has("paused"),
            is_stuck: case.has("stuck"),
            is_restoring: case.has("restoring"),
            has_foreign_history: case.has("foreign_history"),
        };
        result(play(case, |facts| diagnosis::of_standby(facts, &recovery)))
    });
}

#[test]
fn a_server_with_wal_after_the_fork_has_diverged() {
    let primary = position(3, 0, &[100, 200]);
    for (timeline, lsn, ends, expected) in [
        (1, 100, &[][..], false),
        (1, 101, &[], true),
        (2, 200, &[100], false),
        (2, 201, &[100], true),
        (3, 1000, &[100, 200], false),
        // Its history is unknown.
        (3, 1000, &[], false),
        // The other site has given the same number to another timeline.
        (3, 1000, &[100, 250], true),
        (2, 150, &[90], true),
        (4, 1, &[], true),
    ] {
        let own = position(timeline, lsn, ends);
        assert_eq!(has_diverged(&own, &primary), expected, "{own:?}");
    }
}

#[test]
fn only_a_backup_in_the_history_of_the_primary_is_used() {
    let check = |kind| check_backup(&control(kind), &primary(), &position(2, 0, &[0x100]));
    assert_eq!(check("behind"), Ok(()));
    assert_eq!(check("foreign"), Err("it is a backup of another database cluster"));
    for kind in ["stopped", "same_number", "later"] {
        assert_eq!(check(kind), Err("it is not in the history of the primary"), "{kind}");
    }
}
