//! Plays seeds (`make simulate`). Environment variables control the run:
//!
//! - `SEEDS=a..b` or `SEEDS=n` for `0..n`; `PGRAFT_SEEDS` is the same;
//! - `MINUTES=m`: as many seeds as fit that time, from `a` on;
//! - `NODES=n`: number of initial members of each cluster (5);
//! - `SUBJECT=repairs`: the repairs of ramd and two sites, in place of one cluster;
//! - `SUBJECT=recovery`: the loss of a majority, and its recovery;
//! - `SUBJECT=upgrades`: major upgrades;
//! - `THREADS=t`: number of threads (one per core);
//! - `SEED=s TRACE=1`: plays one seed and prints a line for each event.

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pgraft_simulation::{Failure, Stats, Subject, print_logs, run, run_caught};

/// With fewer seeds, the numbers of promotions and commits are not checked.
const SEEDS_JUDGED_MIN: u64 = 100;
/// Seeds of at least three nodes average 3 promotions and 850 acknowledged commits.
const PROMOTIONS_MIN: u64 = 1;
const COMMITS_MIN: u64 = 200;

/// The parameters from the environment.
struct Order {
    from: u64,
    to: u64,
    until: Option<Instant>,
    subject: Subject,
    threads: usize,
}

impl Order {
    /// The variable that selects the subject.
    fn variable(&self) -> String {
        match self.subject {
            Subject::Cluster(nodes) => format!("NODES={nodes}"),
            Subject::Repairs => "SUBJECT=repairs".to_owned(),
            Subject::Upgrades => "SUBJECT=upgrades".to_owned(),
            Subject::Recovery => "SUBJECT=recovery".to_owned(),
        }
    }
}

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a number, not \"{text}\"")))
}

fn order() -> Order {
    let text = |name| std::env::var(name).ok().filter(|text| !text.is_empty());
    let seeds = text("SEEDS").or_else(|| text("PGRAFT_SEEDS"));
    let parse = |text: &str| {
        text.parse().unwrap_or_else(|_| panic!("SEEDS must be n or a..b, not \"{text}\""))
    };
    let (from, to) = match seeds.as_deref().map(|seeds| seeds.split_once("..")) {
        Some(Some((from, to))) => (parse(from), Some(parse(to))),
        Some(None) => (0, seeds.as_deref().map(parse)),
        None => (0, None),
    };
    let minutes = number("MINUTES");
    let to = to.unwrap_or(if minutes.is_some() { u64::MAX } else { 2000 });
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    Order {
        from,
        to,
        until: minutes.map(|minutes| Instant::now() + Duration::from_secs(60 * minutes)),
        subject: match text("SUBJECT").as_deref() {
            None | Some("cluster") => Subject::Cluster(number("NODES").unwrap_or(5) as u32),
            Some("repairs") => Subject::Repairs,
            Some("recovery") => Subject::Recovery,
            Some("upgrades") => Subject::Upgrades,
            Some(other) => panic!("there is no SUBJECT \"{other}\""),
        },
        threads: number("THREADS").map_or(cores, |threads| threads as usize),
    }
}

fn main() -> ExitCode {
    let order = order();
    if let Some(seed) = number("SEED") {
        let aloud = std::env::var("TRACE").is_ok_and(|trace| trace == "1");
        if aloud {
            print_logs();
        }
        let outcome = run(seed, order.subject, aloud);
        println!("seed {seed} is sound, trace {:016x}", outcome.hash);
        println!("{:#?}", outcome.stats);
        return ExitCode::SUCCESS;
    }
    let began = Instant::now();
    let (stats, failures) = play(&order);
    summary(&order, &stats, began.elapsed());
    for Failure { seed, what } in &failures {
        println!("\nseed {seed} fails: {what}");
        println!("to see it: make simulate SEED={seed} {} TRACE=1", order.variable());
    }
    let idle = is_idle(&order, &stats);
    if idle {
        println!("\ntoo few promotions, commits or repairs: these seeds prove little");
    }
    if failures.is_empty() && !idle { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Whether there were too few promotions, commits or repairs for a meaningful result.
fn is_idle(order: &Order, stats: &Stats) -> bool {
    let few = match order.subject {
        Subject::Cluster(..3) | Subject::Recovery => false,
        Subject::Cluster(_) => {
            stats.commits < stats.seeds * COMMITS_MIN || stats.hopeless * 20 > stats.seeds
        }
        Subject::Upgrades => stats.openings * 3 < stats.seeds,
        Subject::Repairs => stats.rewinds.min(stats.copies) * 2 < stats.seeds,
    };
    let fails_over = !matches!(order.subject, Subject::Cluster(..3) | Subject::Upgrades);
    stats.seeds >= SEEDS_JUDGED_MIN
        && (few || (fails_over && stats.promotions < stats.seeds * PROMOTIONS_MIN))
}

/// Plays all seeds, until ten have failed.
fn play(order: &Order) -> (Stats, Vec<Failure>) {
    let next = AtomicU64::new(order.from);
    let enough = AtomicBool::new(false);
    let results = Mutex::new((Stats::default(), Vec::new()));
    let work = || {
        while !enough.load(Ordering::Relaxed)
            && order.until.is_none_or(|until| Instant::now() < until)
        {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= order.to {
                return;
            }
            let result = run_caught(seed, order.subject, false);
            let mut results = results.lock().expect("no panic while locked");
            match result {
                Ok(outcome) => results.0.add(&outcome.stats),
                Err(failure) => results.1.push(failure),
            }
            if results.1.len() >= 10 {
                enough.store(true, Ordering::Relaxed);
            }
        }
    };
    std::thread::scope(|scope| {
        for number in 0..order.threads.max(1) {
            let thread = std::thread::Builder::new().name(format!("seeds {number}"));
            thread.spawn_scoped(scope, work).expect("a thread");
        }
    });
    results.into_inner().expect("no panic while locked")
}

fn summary(order: &Order, stats: &Stats, took: Duration) {
    let seconds = took.as_secs_f64();
    let a_second = |count: u64| (count as f64 / seconds) as u64;
    let packet_faults = stats.packets_delayed
        + stats.packets_lost
        + stats.packets_doubled
        + stats.packets_reordered
        + stats.packets_dropped;
    println!(
        "{} seeds with {} in {seconds:.1} s on {} threads: {} steps ({} a second), \
         {} faults ({} a second) and {packet_faults} of packets, {} checks, \
         {:.1} hours of the clusters' time",
        stats.seeds,
        order.variable(),
        order.threads,
        stats.steps,
        a_second(stats.steps),
        stats.faults,
        a_second(stats.faults),
        stats.checks,
        stats.world_ns as f64 / 3.6e12,
    );
    println!("{stats:#?}");
}
