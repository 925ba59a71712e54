//! The script for WAL that a former primary has not archived. Unless a case says otherwise, each
//! step succeeds, and each question is answered with no.

use pgraft::repair::archive::{self, Facts, File, Followed, Place, Step};
use pgraft::repair::{self, Known, Next};

use crate::{Case, check_script, result};

/// `2.5` is the fifth segment of timeline 2.
fn file(short: &str) -> File {
    let (timeline, number) = short.split_once('.').expect("a timeline and a number");
    File { name: format!("{timeline:0>8}{number:0>16}"), ..File::default() }
}

fn play<T>(case: &mut Case, decide: impl Fn(&Facts) -> Next<T, Step>) -> Known<T> {
    repair::run(Facts::default(), decide, |step, facts| {
        let text = match &step {
            Step::Ask(question, ..) => format!("ask {question:?}"),
            step => format!("{step:?}"),
        };
        let word = case.step(&text.replace("000000000000000", ".").replace("0000000", ""));
        match step {
            Step::Ask(..) | Step::ArchivesAsStandby => {
                facts.truths.add(word.map(|word| word.is_some_and(|it| it == "yes")));
            }
            Step::LastFailed => {
                facts.names.add(word.map(|word| Vec::from_iter(word.map(|it| file(&it).name))));
            }
            _ => facts.outcomes.add(word.map(drop)),
        }
    })
}

#[test]
fn leftover_wal_takes_the_steps_in_its_script() {
    check_script("archive.txt", |case| {
        if case.has("deliver") {
            let file = File { is_of_drill: case.has("drill"), ..file("1.3") };
            let takes_others = case.has("takes_others");
            let decide =
                |facts: &_| archive::deliver(Place::Unarchived, &file, takes_others, facts);
            return result(play(case, decide));
        }
        let waiting = Vec::from_iter(case.all("waiting").iter().map(|it| file(it)));
        let followed = case.has("standby").then_some(Followed { timeline: 2, writes: true });
        result(play(case, |facts| archive::take_over(&waiting, followed, facts)))
    });
}
