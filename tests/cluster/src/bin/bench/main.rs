//! `make bench`: measures the figures in docs/performance.md on temporary servers.
//!
//! Each measurement except `core` creates a cluster and removes it afterwards. Progress is printed
//! to stderr, and the table to stdout at the end. Arguments select the measurements; the default is
//! all of them. `moves=N` sets the number of repetitions of each fault of the primary.

mod application;
mod cold;
mod commits;
mod core;
mod daemons;
mod etcd;
mod failover;
mod fence;
mod idle;
mod load;
mod machine;
mod moves;
mod outages;
mod patroni;
mod pgbench;
mod primary;
mod promises;
mod proposal;
mod ramd;
mod read;
mod repairs;
mod report;
mod samples;
mod scale;
mod setup;
mod store;
mod tpcb;
mod upgrade;

use std::fs;
use std::process::ExitCode;
use std::time::{Instant, SystemTime};

use pgraft_cluster::{Account, Install, Result};
use report::Row;

/// Creates a cluster, measures, and removes the cluster.
type Measure = fn() -> Result<Vec<Row>>;

/// The measurements, in the order of the table. The idle cluster is the first one, because it needs
/// a quiet machine, and the writes of the others reach the disk with a delay.
const FIGURES: [(&str, Measure); 25] = [
    ("idle", idle::measure),
    ("core", core::measure),
    ("proposal", proposal::measure),
    ("store", store::measure),
    ("failover", failover::measure),
    ("read", read::measure),
    ("tpcb", tpcb::measure),
    ("kills", primary::all_kills),
    ("partitions", primary::partitions),
    ("switchovers", primary::switchovers),
    ("application", application::measure),
    ("patroni", outages::measure),
    ("load", load::measure),
    ("bulk", load::bulk),
    ("commits", commits::measure),
    ("repairs", repairs::measure),
    ("copy", repairs::large_copy),
    ("cold", cold::measure),
    ("default", promises::default_mode),
    ("loss", promises::loss),
    ("fresh", promises::fresh),
    ("fence", fence::measure),
    ("ramd", ramd::measure),
    ("scale", scale::measure),
    ("upgrade", upgrade::measure),
];

fn main() -> ExitCode {
    let mut wanted: Vec<String> = std::env::args().skip(1).collect();
    wanted.retain(|argument| {
        let moves = argument.strip_prefix("moves=").and_then(|count| count.parse().ok());
        moves.is_none_or(|count| moves::COUNT_ASKED.set(count).is_err())
    });
    let is_known = |name: &String| FIGURES.iter().any(|(known, _)| known == name);
    if !wanted.iter().all(is_known) {
        eprintln!("usage: bench [{}] ... [moves=N]", FIGURES.map(|(name, _)| name).join("|"));
        return ExitCode::FAILURE;
    }
    let began = Instant::now();
    let load_before = machine::load();
    let library = library();
    let mut rows = Vec::new();
    let mut failed = false;
    for (name, measure) in FIGURES {
        if !wanted.is_empty() && !wanted.iter().any(|wanted| wanted == name) {
            continue;
        }
        eprintln!("bench: {name} (load {}) ...", machine::load());
        match measure() {
            Ok(measured) => {
                eprint!("{}", report::table(&measured));
                rows.extend(measured);
            }
            Err(failure) => {
                eprintln!("bench: {name}: {failure}");
                failed = true;
                rows.push(Row::failed(name));
            }
        }
    }
    if self::library() != library {
        eprintln!("bench: pgraft was installed anew during the run: the figures are of two builds");
        failed = true;
    }
    print!("{}", report::table(&rows));
    println!("\n{}", machine::describe());
    println!(
        "The run took {} s. Load average when it began: {load_before}; when it ended: {}.",
        began.elapsed().as_secs(),
        machine::load(),
    );
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// The time at which the extension was installed.
fn library() -> Option<SystemTime> {
    let install = Install::find(&Account::choose().ok()?).ok()?;
    fs::metadata(install.library).ok()?.modified().ok()
}
