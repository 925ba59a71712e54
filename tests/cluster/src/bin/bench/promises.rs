//! What the default mode, `max_loss` and `pgraft.read` cost. Runs with and without each
//! alternate on one cluster.

use std::ops::Range;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, UNIX_EPOCH};

use pgraft_cluster::check::{SOON, await_value, await_version, metric};
use pgraft_cluster::{Cluster, Node, Options, Process, Result, wait_for};

use crate::pgbench::{Pgbench, Running};
use crate::report::Row;
use crate::samples::Pairs;
use crate::setup;

const SECONDS: u32 = 2;
const PAIRS: usize = 40;
/// The pairs of turns for one figure, and the measured time of a turn.
const TURNS: usize = 120;
const TURN: Duration = Duration::from_millis(200);
/// The time at the start of a turn in which the last statements of the other group end.
const SETTLING: Duration = Duration::from_millis(20);
/// The time for new sessions to connect and to fill their caches.
const WARM_UP: Duration = Duration::from_secs(5);
const SETTINGS: &str = "shared_buffers = 256MB\nmax_wal_size = 8GB\ncheckpoint_timeout = 1h";

fn form(pg_config: Option<std::path::PathBuf>) -> Result<Cluster> {
    let name = if pg_config.is_some() { "bench-release" } else { "bench-promises" };
    let postgresql = setup::postgresql(SETTINGS);
    let options = Options { failover: true, postgresql, pg_config, ..Options::default() };
    let cluster = Cluster::form(name, options)?;
    await_version(cluster.node(cluster.settled_primary(SOON)?))?;
    let pgbench = Pgbench::on(&cluster, cluster.node(1))?;
    pgbench.initialize(10)?;
    pgbench.tpcb(8, 2 * SECONDS)?;
    rustix::fs::sync();
    Ok(cluster)
}

/// Measures with a setting and without it, in alternating order. Each pair has the result with the
/// setting first.
pub fn alternate<T>(count: usize, measure: impl Fn(bool) -> Result<T>) -> Result<Vec<[T; 2]>> {
    let pair = |number: usize| {
        let mut both = [measure(number.is_multiple_of(2))?, measure(number % 2 == 1)?];
        both.rotate_left(number % 2);
        Ok(both)
    };
    (0..count).map(pair).collect()
}

/// Lets two groups of readers take turns, and returns the time of each turn. The speed of a virtual
/// machine changes within seconds, so only short turns show a difference of a few percent.
fn take_turns(readers: &[Running; 2], count: usize) -> Result<Vec<[Range<f64>; 2]>> {
    let now = || UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
    sleep(WARM_UP);
    readers.iter().for_each(|group| group.process().pause());
    alternate(count, |is_first| {
        let group = readers[usize::from(!is_first)].process();
        group.resume();
        sleep(SETTLING);
        let start = now();
        sleep(TURN);
        let end = now();
        group.pause();
        Ok(start..end)
    })
}

/// The transactions per second in each pair of turns. `ends` are those of the two groups.
fn rates(turns: &[[Range<f64>; 2]], ends: [&[f64]; 2]) -> Pairs {
    let rate = |turn: &Range<f64>, ends: &[f64]| {
        let until = |time| ends.partition_point(|end| *end < time);
        (until(turn.end) - until(turn.start)) as f64 / (turn.end - turn.start)
    };
    let mut pairs = Pairs::default();
    turns.iter().for_each(|[ours, other]| pairs.push(rate(ours, ends[0]), rate(other, ends[1])));
    pairs
}

/// The throughput of the first group of readers against the second, and their turns.
pub fn compare(readers: [Running; 2], count: usize) -> Result<(Pairs, Vec<[Range<f64>; 2]>)> {
    let turns = take_turns(&readers, count)?;
    let [ours, other] = readers.map(Running::finish);
    Ok((rates(&turns, [&ours?, &other?]), turns))
}

pub fn row(figure: String, pairs: &Pairs, aim: &'static str) -> Row {
    let met = pairs.met(aim.trim_start_matches(">= ").parse().expect("a number"));
    Row { figure, measured: pairs.describe(), aim, met }
}

fn set(primary: &Node, name: &str, value: &str) -> Result<()> {
    Ok(primary.session()?.run(&format!("SELECT pgraft_set_config('{name}', '{value}')"))?)
}

pub fn default_mode() -> Result<Vec<Row>> {
    const STANDBYS: &str = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
    form(None)?.run(|cluster| {
        let primary = cluster.node(1);
        let measure = |clients| {
            let runs = alternate(PAIRS / 4, |is_on| {
                set(primary, "synchronous_mode", if is_on { "auto" } else { "off" })?;
                await_value(primary, STANDBYS, if is_on { "2" } else { "0" })?;
                Pgbench::on(cluster, primary)?.tpcb(clients, SECONDS)
            })?;
            let mut pairs = Pairs::default();
            runs.into_iter().for_each(|[on, off]| pairs.push(on, off));
            let figure = format!("TPC-B, {clients} at once: synchronous_mode = auto against off");
            Ok(Row::plain(figure, pairs.describe()))
        };
        [1, 16].into_iter().map(measure).collect()
    })
}

pub fn loss() -> Result<Vec<Row>> {
    form(None)?.run(|cluster| {
        let primary = cluster.node(1);
        set(primary, "synchronous_mode", "off")?;
        let runs = alternate(PAIRS, |is_on| {
            set(primary, "max_loss", if is_on { "1s" } else { "off" })?;
            wait_for("the setting is in force", SOON, || {
                Ok(((metric(primary, "pgraft_max_loss_seconds")? > 0.0) == is_on).then_some(()))
            })?;
            sleep(Duration::from_millis(200));
            Pgbench::on(cluster, primary)?.tpcb(8, SECONDS)
        })?;
        let mut pairs = Pairs::default();
        runs.into_iter().for_each(|[on, off]| pairs.push(on, off));
        Ok(vec![row("TPC-B, 8 clients: max_loss = 1s against off".into(), &pairs, ">= 0.97")])
    })
}

/// Lets a process, and those that it starts, run only on these cores.
fn bind(process: Process, cores: &str) {
    // The process may have ended.
    let arguments = ["--all-tasks", "--pid", "--cpu-list", cores, &process.pid.to_string()];
    Command::new("taskset").args(arguments).output().expect("taskset is installed");
}

/// Starts readers on node 2 with this value of `pgraft.read`.
fn read(cluster: &Cluster, arguments: &str, value: &str) -> Result<Running> {
    let option = if value == "any" { String::new() } else { format!("-cpgraft.read={value}") };
    let standby = Pgbench::on(cluster, cluster.node(2))?;
    standby.start(&format!("-nS {arguments}"), &option, cluster.folder().join(value))
}

/// The figures of readers beside writers. The standby and its readers run on the `reading` cores,
/// and the other servers and the writers on the `writing` ones.
fn beside_writers(cluster: &Cluster, [writing, reading]: [&str; 2]) -> Result<Vec<Row>> {
    for node in cluster.nodes() {
        let cores = if node.id() == 2 { reading } else { writing };
        node.processes().into_iter().for_each(|process| bind(process, cores));
    }
    let (primary, mut rows) = (Pgbench::on(cluster, cluster.node(1))?, Vec::new());
    let cores = if writing == reading { "shared" } else { "separate" };
    for (protocol, value, aim) in [
        ("simple", "latest", ">= 0.70"),
        ("prepared", "latest", ">= 0.70"),
        ("prepared", "500ms", ">= 0.95"),
    ] {
        let writers = primary.start("-Mprepared -c2 -j2", "", cluster.folder().join("writers"))?;
        bind(writers.process(), writing);
        let start = |value| read(cluster, &format!("-M{protocol} -c32"), value);
        let readers = [start(value)?, start("any")?];
        readers.iter().for_each(|group| bind(group.process(), reading));
        let (reads, turns) = compare(readers, TURNS)?;
        let figure = format!("32 readers ({protocol}), {cores} cores: '{value}' against 'any'");
        rows.push(row(figure, &reads, aim));
        let writes = rates(&turns, [&writers.finish()?; 2]);
        rows.push(row("the same: TPC-B on the primary".into(), &writes, ">= 0.97"));
    }
    Ok(rows)
}

pub fn fresh() -> Result<Vec<Row>> {
    form(None)?.run(|cluster| {
        let [latest, any] = ["latest", "any"].map(|value| read(cluster, "-Mprepared", value));
        let (idle, _) = compare([latest?, any?], TURNS / 10)?;
        let ms = 1000.0 / idle.ours().median() - 1000.0 / idle.other().median();
        let figure = "'latest' with an idle primary: added to a statement";
        let mut rows = vec![Row::aimed(figure, format!("{ms:.2} ms"), "0.3 ms", ms <= 0.3)];
        if let Some(release) = setup::release() {
            let (off, _) = form(Some(release))?.run(|former| {
                await_value(former.node(2), "SELECT count(*) > 0 FROM pgbench_history", "t")?;
                let [ours, other] = [&*cluster, former].map(|it| read(it, "-Mprepared -c4", "any"));
                compare([ours?, other?], TURNS)
            })?;
            let figure = "readers without the setting against the last release";
            rows.push(row(figure.into(), &off, ">= 0.98"));
        }
        rows.extend(beside_writers(cluster, ["0", "1"])?);
        rows.extend(beside_writers(cluster, ["0,1"; 2])?);
        Ok(rows)
    })
}
