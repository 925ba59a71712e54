//! The time of safe commits, beside *plain* servers: PostgreSQL with `ANY 1` and without pgraft,
//! which is also what Patroni runs in its quorum mode. Both clusters run, and their clients take
//! turns.

use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft_cluster::check::{SOON, await_value, await_version};
use pgraft_cluster::variables::number;
use pgraft_cluster::{Cluster, Options, Result};

use crate::pgbench::{Pgbench, Running};
use crate::promises::{alternate, compare, row};
use crate::report::Row;
use crate::samples::{Pairs, Samples};
use crate::setup;

const SETTINGS: &str =
    "shared_buffers = 256MB\nmax_wal_size = 8GB\ncheckpoint_timeout = 1h\nmax_connections = 1100";
const PLAIN: &str = "synchronous_standby_names = 'ANY 1 (*)'\nwal_log_hints = on";
const CONFIRMERS: &str = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
const TURNS: usize = 60;
const SEGMENTS: usize = 10;

pub fn measure() -> Result<Vec<Row>> {
    let mut rows = with_both(false, |both| {
        let mut rows = vec![segment_ends(both)?];
        for clients in [1, 16] {
            let pairs = throughput(both, clients, "on")?;
            rows.push(row(
                format!("pgbench -N, {clients} at once: against plain"),
                &pairs,
                ">= 0.99",
            ));
        }
        Ok(rows)
    })?;
    rows.extend(with_both(true, |both| {
        let figure = "pgbench -N, a flush takes 1 ms more";
        let [on, written] = ["on", "remote_write"].map(|level| throughput(both, 1, level));
        Ok(vec![
            Row::plain(format!("{figure}: against plain"), on?.describe()),
            row(format!("{figure}: remote_write against plain"), &written?, ">= 1.8"),
        ])
    })?);
    Ok(rows)
}

/// `measure` gets the cluster with pgraft and the plain one. Node 1 is the primary of each.
fn with_both(
    is_slow: bool,
    measure: impl Fn([&Cluster; 2]) -> Result<Vec<Row>>,
) -> Result<Vec<Row>> {
    let start = |name, preload, more| {
        let postgresql = setup::postgresql(&format!("{SETTINGS}\n{more}"));
        let options = Options { failover: true, preload, postgresql, ..Options::default() };
        let mut cluster = Cluster::prepare(name, options)?;
        if is_slow {
            cluster.prepare_slow_flushes()?;
        }
        cluster.start_all().map(|()| cluster)
    };
    start("bench-commits", true, "")?.run(|ours| {
        ours.init_and_start()?;
        await_version(ours.node(ours.settled_primary(SOON)?))?;
        start("bench-plain", false, PLAIN)?.run(|plain| {
            let mut idle = Vec::new();
            for cluster in [&*ours, plain] {
                await_value(cluster.node(1), CONFIRMERS, "2")?;
                Pgbench::on(cluster, cluster.node(1))?.initialize(10)?;
                for _ in 0..number("CONNECTIONS", 0)? {
                    idle.push(cluster.node(1).application()?);
                }
            }
            rustix::fs::sync();
            measure([ours, plain])
        })
    })
}

/// Only the clients of pgraft get the `level` of `synchronous_commit`.
fn throughput([ours, plain]: [&Cluster; 2], clients: u32, level: &str) -> Result<Pairs> {
    let start = |cluster: &Cluster, level: &str| -> Result<Running> {
        let (arguments, options) =
            (format!("-nN -Mprepared -c{clients}"), format!("-csynchronous_commit={level}"));
        Pgbench::on(cluster, cluster.node(1))?.start(
            &arguments,
            &options,
            cluster.folder().join("log"),
        )
    };
    Ok(compare([start(ours, level)?, start(plain, "on")?], TURNS)?.0)
}

/// The slowest commit of a client while it fills a new segment in about two seconds.
fn segment_ends(both: [&Cluster; 2]) -> Result<Row> {
    const COMMIT: &str =
        "SELECT txid_current(), pg_logical_emit_message(true, '', repeat('x', 32768))";
    let runs = alternate(SEGMENTS, |is_ours| {
        let mut client = both[usize::from(!is_ours)].node(1).application()?;
        let mut slowest_ms = 0.0_f64;
        for _ in 0..512 {
            let began = Instant::now();
            client.run(COMMIT)?;
            slowest_ms = slowest_ms.max(began.elapsed().as_secs_f64() * 1000.0);
            sleep(Duration::from_millis(3));
        }
        Ok(slowest_ms)
    })?;
    let [ours, plain] =
        [0, 1].map(|at| Samples::new(runs.iter().map(|it| it[at]).collect()).median());
    let (figure, measured) =
        ("the slowest commit in a new WAL segment", format!("{ours:.0} ms, plain {plain:.0} ms"));
    Ok(Row::aimed(figure, measured, "a third of plain", ours <= plain / 3.0))
}
