//! `make chaos`: random faults from a seed on a cluster with writing clients.
//!
//! Prints a line for each round. Ends at the first failure and keeps the servers' logs. The seed
//! repeats the faults. `FAULT` skips the plans that do not contain this text.

mod stalls;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use pgraft_cluster::chaos::{Chaos, Mode};
use pgraft_cluster::random::{Random, seed};
use pgraft_cluster::variables::{number, variable};
use pgraft_cluster::{Failure, Result};

/// Enough plans to find the rarest pair of faults.
const PLANS_MAX: u32 = 100_000;

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("chaos: {failure}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let minutes: f64 = number("MINUTES", 5.0)?;
    let nodes: u32 = number("NODES", 3)?;
    if !(2..=8).contains(&nodes) {
        return Err(Failure::new("NODES must be 2 to 8"));
    }
    let rounds: u32 = number("ROUNDS", u32::MAX)?;
    let seed = match variable("SEED") {
        Some(_) => number("SEED", 0)?,
        None => seed(),
    };
    let until = Instant::now() + Duration::from_secs_f64(minutes * 60.0);
    let mode = match variable("MODE").as_deref() {
        None | Some("auto") => Mode::Auto,
        Some("async") => Mode::Async,
        Some("quorum") => Mode::Quorum,
        Some("stalls") => return stalls::run(nodes, until, seed),
        Some(other) => {
            let message = format!("MODE is auto, async, quorum or stalls, not \"{other}\"");
            return Err(Failure::new(message));
        }
    };
    let fault = variable("FAULT").unwrap_or_default();
    let archive = Random::new(seed).below(2) == 0;
    let with = if archive { "a shared WAL archive" } else { "no WAL archive" };
    println!("chaos: {nodes} nodes, {mode:?}, {with}, {minutes} minutes, SEED={seed}");
    let mut chaos = Chaos::begin("chaos", nodes, mode, archive, seed)?;
    chaos.use_own_disks()?;
    let (mut played, mut moves, mut lost, mut longest_ms) = (0, 0, 0, 0.0_f64);
    while Instant::now() < until && played < rounds {
        played += 1;
        let mut plans = (0..PLANS_MAX).map(|_| chaos.draw());
        let plan = plans.find(|plan| plan.to_string().contains(&fault));
        let plan = plan.ok_or_else(|| Failure::new(format!("no round has \"{fault}\"")))?;
        println!("{played:4}  {plan}");
        let outcome = chaos
            .play(&plan)
            .map_err(|failure| Failure::new(format!("round {played}: {failure}\n(SEED={seed})")))?;
        println!("      {outcome}");
        moves += u32::from(outcome.before != outcome.after);
        lost += outcome.verdict.lost.len();
        longest_ms = longest_ms.max(outcome.gap_ms);
    }
    let verdict = chaos.end()?;
    lost += verdict.lost.len();
    println!(
        "chaos: {played} rounds, the primary moved {moves} times; {} commits acknowledged, \
             {lost} lost, {} double; longest time without a commit {longest_ms:.0} ms; SEED={seed}",
        verdict.acked,
        verdict.double.len(),
    );
    Ok(())
}
