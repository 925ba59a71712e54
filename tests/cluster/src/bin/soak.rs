//! `make soak`: plays the stories of seeds, and reduces the first one that finds a fault.
//!
//! The arguments are `pg_config` of each installation with this build. docs/testing.md describes
//! the variables.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use pgraft_cluster::chaos::Mode;
use pgraft_cluster::random::seed;
use pgraft_cluster::soak::{Shape, Story, Wishes};
use pgraft_cluster::variables::{choice, number, variable};
use pgraft_cluster::{Account, Failure, Install, Result};

const REDUCED_AT_MOST: Duration = Duration::from_secs(20 * 60);

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("soak: {failure}");
            ExitCode::FAILURE
        }
    }
}

fn wishes() -> Result<Wishes> {
    let install = |pg_config: PathBuf| {
        Ok((Install::find_at(Some(&pg_config), &Account::choose()?)?.major, pg_config))
    };
    let shapes = [
        ("servers", Shape::Servers),
        ("witness", Shape::Witness),
        ("sites", Shape::Sites),
        ("chaos", Shape::Chaos),
        ("stalls", Shape::Stalls),
    ];
    let nodes = number("NODES", 3)?;
    if !(2..=8).contains(&nodes) {
        return Err(Failure::new("NODES must be 2 to 8"));
    }
    Ok(Wishes {
        installs: std::env::args_os()
            .skip(1)
            .map(|it| install(it.into()))
            .collect::<Result<_>>()?,
        release: variable("RELEASE_PG_CONFIG").map(PathBuf::from),
        nodes: Some(nodes),
        fault: variable("FAULT").unwrap_or_default(),
        shape: choice("SHAPE", &shapes)?,
        mode: choice(
            "MODE",
            &[("auto", Mode::Auto), ("async", Mode::Async), ("quorum", Mode::Quorum)],
        )?,
    })
}

fn kind(failure: &Failure) -> String {
    failure.to_string().split(':').next().unwrap_or_default().to_owned()
}

fn run() -> Result<()> {
    let (wishes, is_repeated) = (wishes()?, variable("SEED").is_some());
    let minutes: f64 = number("MINUTES", if is_repeated { 0.0 } else { 10.0 })?;
    let until = Instant::now() + Duration::from_secs_f64(minutes.clamp(0.0, 1e6) * 60.0);
    let first = if is_repeated { number("SEED", 0)? } else { seed() };
    let only = variable("ONLY").map(|parts| parts.split(',').map(str::parse).collect());
    let only: Option<Vec<usize>> =
        only.transpose().map_err(|_| Failure::new("ONLY must be numbers, such as 3,12"))?;
    let (mut played, mut faults) = (0, BTreeMap::<String, Vec<u64>>::new());
    for seed in (first..).take_while(|seed| *seed == first || Instant::now() < until) {
        let mut story = Story::draw(seed, &wishes);
        if story.rounds.is_empty() {
            return Err(Failure::new(format!("no fault has \"{}\" in its name", wishes.fault)));
        }
        story.rounds.truncate(number("ROUNDS", usize::MAX)?);
        let story = only.as_ref().map_or(story.clone(), |parts| story.only(parts));
        println!("\nsoak: SEED={seed}");
        played += 1;
        let Err(failure) = story.play() else { continue };
        println!("soak: SEED={seed} FAULT: {failure}");
        faults.entry(kind(&failure)).or_default().push(seed);
        if variable("KEEP_GOING").is_none() {
            reduce(&story, &kind(&failure));
            break;
        }
    }
    let failed: usize = faults.values().map(Vec::len).sum();
    println!("\nsoak: {played} seeds from {first} on, of which {failed} have found a fault");
    let lines = Vec::from_iter(faults.iter().map(|(kind, seeds)| format!("{kind}: {seeds:?}")));
    if lines.is_empty() { Ok(()) } else { Err(Failure::new(lines.join("\nsoak: "))) }
}

fn reduce(story: &Story, fault: &str) {
    let began = Instant::now();
    let repeat = |story: &Story| {
        let parts = Vec::from_iter(story.parts().iter().map(usize::to_string));
        format!("SEED={} ONLY={}", story.seed, parts.join(","))
    };
    let reduced = story.reduce(|story| {
        let fails = began.elapsed() < REDUCED_AT_MOST
            && story.play_quietly().is_err_and(|failure| kind(&failure) == fault);
        if fails {
            println!("soak: it also fails with {}", repeat(story));
        }
        fails
    });
    println!("\nsoak: the shortest story that has failed is {}", repeat(&reduced));
    if let Err(failure) = reduced.play() {
        println!("soak: {failure}");
    }
}
