//! Measures writes to the key/value store: pgbench puts small values on one server, with few and
//! with many clients. Between the runs, an fdatasync of 256 bytes on the same disk is measured for
//! comparison. If etcd is installed, it gets the same load in turn.
//!
//! pgbench needs little CPU time, which matters because three servers and the clients share two
//! cores.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use pgraft_cluster::{Account, Cluster, Failure, Node, Result, Session};

use crate::etcd::Etcd;
use crate::idle::threads_ns;
use crate::pgbench::{Pgbench, take_log};
use crate::report::{Met, Row};
use crate::samples::Samples;
use crate::setup;

/// The number of rounds. Several rounds reduce the effect of other load on the machine.
const ROUNDS: usize = 5;
const SECONDS: u32 = 3;
/// The first run is slower, because caches and connections are not warm.
const WARM_UP_SECONDS: u32 = 2;
const BYTES: [u8; 256] = [0x5A; 256];
const SYNCS: usize = 100;
const LEADER: u32 = 1;
const FOLLOWER: u32 = 2;
const FEW: u32 = 1;
const MANY: u32 = 64;
/// The number of clients, and the server to which they connect.
const RUNS: [(u32, u32); 4] = [(FEW, LEADER), (16, LEADER), (MANY, LEADER), (16, FOLLOWER)];
/// Values of 64 bytes for a thousand keys.
const SCRIPT: &str = "\\set key random(1, 1000)\n\
     SELECT pgraft_kv_put('bench/' || :key, \
     '0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef');\n";
const SELECT: &str = "SELECT 1;\n";
const P50_AIM: f64 = 3.0;
const RATE_AIM: f64 = 8_000.0;
/// With many clients: pgraft's rate as a multiple of etcd's.
const ETCD_AIM: f64 = 4.0;
/// The offset of etcd's ports in a cluster's block of ports.
const ETCD_PORTS: u16 = 32;
const GROUP_AIM: f64 = 10.0;

/// The results of one setting in all rounds.
#[derive(Default)]
struct Run {
    rates: Vec<f64>,
    /// The median latency of each round in milliseconds.
    p50: Vec<f64>,
    p99: Vec<f64>,
    used: Used,
}

pub fn measure() -> Result<Vec<Row>> {
    setup::form("store", "")?.run(measure_on)
}

fn measure_on(cluster: &mut Cluster) -> Result<Vec<Row>> {
    setup::make_leader(cluster, LEADER)?;
    let etcd_port = cluster.node(LEADER).place.pg_port + ETCD_PORTS;
    let etcd = Etcd::start(Path::new("etcd"), cluster.folder(), etcd_port)?;
    let mut etcd_runs: [Run; 2] = Default::default();
    let account = Account::choose()?;
    let script = cluster.folder().join("put.sql");
    account.write_file(&script, SCRIPT)?;
    let select = cluster.folder().join("select.sql");
    account.write_file(&select, SELECT)?;
    let mut selects = Vec::new();
    let times = cluster.folder().join("times");
    account.make_folder(&times)?;
    let mut file = OpenOptions::new()
        .create(true)
        .append(true)
        .open(cluster.folder().join("fdatasync"))
        .map_err(Failure::while_doing("make the file to sync"))?;
    let mut syncs = Vec::new();
    let mut runs: [Run; RUNS.len()] = Default::default();
    let prefix = times.join("t");
    Pgbench::on(cluster, cluster.node(LEADER))?.latencies(
        &script,
        MANY,
        WARM_UP_SECONDS,
        &prefix,
    )?;
    take_times(&times)?;
    for round in 1..=ROUNDS {
        for (run, (clients, server)) in runs.iter_mut().zip(RUNS) {
            time_syncs(&mut file, &mut syncs)?;
            let node = cluster.node(server);
            let before = Used::so_far(cluster)?;
            let pgbench = Pgbench::on(cluster, node)?;
            let rate = pgbench.latencies(&script, clients, SECONDS, &prefix)?;
            let times = Samples::new(take_times(&times)?);
            let used = Used::so_far(cluster)?.since(&before);
            let (p50, p99) = (times.quantile(0.5), times.quantile(0.99));
            eprintln!(
                "  round {round}, {clients} clients on node {server}: {rate:.0}/s, \
                 p50 {p50:.2} ms, p99 {p99:.2} ms; {}",
                used.describe(),
            );
            run.rates.push(rate);
            run.p50.push(p50);
            run.p99.push(p99);
            run.used.add(&used);
        }
        let pgbench = Pgbench::on(cluster, cluster.node(LEADER))?;
        selects.push(pgbench.latencies(&select, MANY, SECONDS, &prefix)?);
        take_times(&times)?;
        if cluster.leader()?.0 != LEADER {
            return Err(Failure::new("the leader changed while the store was measured"));
        }
        for (run, clients) in etcd_runs.iter_mut().zip([FEW, MANY]) {
            let Some(etcd) = &etcd else { continue };
            let times = Samples::new(etcd.put(clients, SECONDS)?);
            run.rates.push(times.count() as f64 / f64::from(SECONDS));
            run.p50.push(times.quantile(0.5));
            run.p99.push(times.quantile(0.99));
        }
    }
    let mut rows = rows(&runs, Samples::new(syncs));
    rows.push(Row::plain(
        format!("`SELECT 1` with {MANY} clients, for comparison"),
        format!("{:.0}/s", Samples::new(selects).median()),
    ));
    if let Some(etcd) = etcd {
        rows.extend(compare(&etcd.version, &runs, etcd_runs));
    }
    Ok(rows)
}

/// The rates of etcd, and of pgraft as a multiple of them.
fn compare(version: &str, runs: &[Run; RUNS.len()], etcd: [Run; 2]) -> Vec<Row> {
    let mut rows = Vec::new();
    for (etcd, clients) in etcd.into_iter().zip([FEW, MANY]) {
        let ours = runs.iter().zip(RUNS).find(|(_, run)| *run == (clients, LEADER));
        let ours = ours.map_or(0.0, |(run, _)| Samples::new(run.rates.clone()).median());
        let rates = Samples::new(etcd.rates);
        let (p50, p99) = (Samples::new(etcd.p50).median(), Samples::new(etcd.p99).median());
        let times = ours / rates.median();
        let plural = if clients == 1 { "" } else { "s" };
        let figure = format!("{version}, {clients} client{plural} on the leader, in the same run");
        let measured = format!(
            "{:.0}/s ({:.0} to {:.0}), p50 {p50:.2} ms, p99 {p99:.2} ms: pgraft writes {times:.1} \
             times as fast",
            rates.median(),
            rates.least(),
            rates.most(),
        );
        rows.push(match clients {
            MANY => Row::aimed(figure, measured, ">= 4 times", times >= ETCD_AIM),
            _ => Row::plain(figure, measured),
        });
    }
    rows
}

fn rows(runs: &[Run; RUNS.len()], syncs: Samples) -> Vec<Row> {
    let sync = syncs.quantile(0.5);
    let mut rows = vec![Row::plain(
        "An fdatasync after 256 bytes were appended, between the runs below: p50, p99",
        format!("{sync:.3} ms, {:.3} ms", syncs.quantile(0.99)),
    )];
    let (mut few, mut many) = (0.0, 0.0);
    for (run, (clients, server)) in runs.iter().zip(RUNS) {
        let [rates, p50, p99] =
            [&run.rates, &run.p50, &run.p99].map(|values| Samples::new(values.clone()));
        let rate = rates.median();
        let plural = if clients == 1 { "" } else { "s" };
        let at = if server == LEADER { "the leader" } else { "a follower" };
        let label = format!("{clients} client{plural} on {at}");
        let measured = format!("{rate:.0}/s ({:.0} to {:.0})", rates.least(), rates.most());
        let figure = format!("Store writes a second, {label}: median of {ROUNDS} runs");
        rows.push(match (clients, server) {
            (MANY, LEADER) => Row::aimed(figure, measured, ">= 8000/s", rate >= RATE_AIM),
            _ => Row::plain(figure, measured),
        });
        let times = |what: &Samples| {
            format!("{:.2} ms = {:.1} fdatasyncs", what.median(), what.median() / sync)
        };
        let measured = format!("{}, {}", times(&p50), times(&p99));
        let figure = "the same: p50, p99".to_owned();
        rows.push(match (clients, server) {
            (FEW, LEADER) => {
                let met = p50.median() <= P50_AIM * sync;
                Row::aimed(figure, measured, "p50 <= 3 fdatasyncs", met)
            }
            _ => Row::plain(figure, measured),
        });
        rows.push(Row::plain("the same: for each write", run.used.describe()));
        match (clients, server) {
            (FEW, LEADER) => few = rate,
            (MANY, LEADER) => many = rate,
            _ => {}
        }
    }
    let times = many / few;
    rows.push(Row {
        figure: format!("{MANY} clients' rate against one client's, on the leader"),
        measured: format!("{times:.1} times"),
        aim: ">= 10 times",
        met: Met::Is(times >= GROUP_AIM),
    });
    rows
}

/// Adds the durations of fdatasync after an append to `syncs`, in milliseconds.
fn time_syncs(file: &mut File, syncs: &mut Vec<f64>) -> Result<()> {
    for _ in 0..SYNCS {
        let began = Instant::now();
        file.write_all(&BYTES)
            .and_then(|()| file.sync_data())
            .map_err(Failure::while_doing("sync the file to compare with"))?;
        syncs.push(began.elapsed().as_secs_f64() * 1e3);
    }
    Ok(())
}

/// Returns the latencies in pgbench's logs in milliseconds, and removes the logs.
fn take_times(folder: &Path) -> Result<Vec<f64>> {
    take_log(folder, |fields| Some(fields.get(2)? / 1e3))
}

/// The resources that the cluster has used since its start, or between two points in time.
#[derive(Default)]
struct Used {
    /// The leader's applied index, which counts the actual writes.
    entries: f64,
    /// The number of fsyncs of the leader's log.
    fsyncs: f64,
    /// CPU time of the thread in milliseconds. The unit is the same in the following fields.
    main: f64,
    consensus: f64,
    net: f64,
    /// The workers of both followers.
    followers: f64,
    /// The other processes of the servers that have ended, which are the clients' backends.
    backends: f64,
}

impl Used {
    fn so_far(cluster: &Cluster) -> Result<Used> {
        let mut session = cluster.node(LEADER).session()?;
        let mut used = Used {
            entries: metric(&mut session, "pgraft_applied_index")?,
            fsyncs: metric(&mut session, "pgraft_fsync_duration_seconds_count")?,
            ..Used::default()
        };
        for node in cluster.nodes() {
            let worker = node.worker().ok_or_else(|| Failure::new("a node has no worker"))?;
            for ((_, name), ns) in threads_ns(worker.pid)? {
                let ms = ns as f64 / 1e6;
                match name.as_str() {
                    _ if node.id() != LEADER => used.followers += ms,
                    "pgraft raft" => used.consensus += ms,
                    name if name.starts_with("pgraft ") => used.net += ms,
                    _ => used.main += ms,
                }
            }
            used.backends += children_ms(node)?;
        }
        Ok(used)
    }

    fn since(&self, before: &Used) -> Used {
        Used {
            entries: self.entries - before.entries,
            fsyncs: self.fsyncs - before.fsyncs,
            main: self.main - before.main,
            consensus: self.consensus - before.consensus,
            net: self.net - before.net,
            followers: self.followers - before.followers,
            backends: self.backends - before.backends,
        }
    }

    fn add(&mut self, more: &Used) {
        self.entries += more.entries;
        self.fsyncs += more.fsyncs;
        self.main += more.main;
        self.consensus += more.consensus;
        self.net += more.net;
        self.followers += more.followers;
        self.backends += more.backends;
    }

    /// Describes the resources for each written entry.
    fn describe(&self) -> String {
        let micros = |ms: f64| ms * 1e3 / self.entries;
        format!(
            "{:.3} fsyncs on the leader; µs of a core: {:.0} backend, {:.0} worker's main, \
             {:.0} consensus, {:.0} network threads, {:.0} both followers' workers",
            self.fsyncs / self.entries,
            micros(self.backends),
            micros(self.main),
            micros(self.consensus),
            micros(self.net),
            micros(self.followers),
        )
    }
}

fn metric(session: &mut Session, name: &str) -> Result<f64> {
    let sql = format!("SELECT value FROM pgraft_get_metrics() WHERE metric = '{name}'");
    let value = session.value(&sql)?.and_then(|text| text.parse().ok());
    value.ok_or_else(|| Failure::new(format!("no metric {name}")))
}

/// The CPU time in milliseconds of the postmaster's children that have ended: fields 16 and 17 of
/// its stat file, in hundredths of a second.
fn children_ms(node: &Node) -> Result<f64> {
    let postmaster = node.postmaster().ok_or_else(|| Failure::new("a server is down"))?;
    let file = format!("/proc/{}/stat", postmaster.pid);
    let text = fs::read_to_string(&file).map_err(Failure::while_doing(format!("read {file}")))?;
    let after_name = text.rsplit_once(')').map_or("", |(_, rest)| rest);
    let fields = after_name.split_whitespace().skip(13).take(2);
    Ok(fields.filter_map(|field| field.parse::<f64>().ok()).sum::<f64>() * 10.0)
}
