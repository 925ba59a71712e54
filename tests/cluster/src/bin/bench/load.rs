//! Switchovers and failovers of a busy database: with this build, with the one that
//! `RELEASE_PG_CONFIG` names, and with Patroni if it is installed.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use pgraft_cluster::check::{metric, others};
use pgraft_cluster::{Cluster, Node, Options, Result, Session, wait_for};

use crate::outages::{Daemons, await_healthy, start_ramds};
use crate::patroni::{self, Patroni};
use crate::pgbench::Pgbench;
use crate::report::Row;
use crate::{primary, setup};

const SETTINGS: &str =
    "max_connections = 600\nmax_standby_streaming_delay = -1\nwal_keep_size = 3GB";
const TABLES: &str = "CREATE INDEX ON pgbench_accounts (abalance); \
    CREATE INDEX ON pgbench_accounts (md5(aid::text)); \
    CREATE TABLE probe (); CREATE TABLE report ()";
const BULK: &str = "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid <= 100000";
const BACKLOG: &str = "SELECT min(flush_lsn - replay_lsn) > 2 ^ 31 FROM pg_stat_replication";
/// The time of the load before the event. The reports last twice as long, as PostgreSQL allows.
const LOAD: Duration = Duration::from_secs(15);
const AT_MOST: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, PartialEq)]
enum Load {
    Idle,
    Pgbench,
    Bulk,
    Reports,
    Backlog,
}

const LOADS: [(Load, &str); 5] = [
    (Load::Idle, "500 idle connections"),
    (Load::Pgbench, "pgbench, 16 clients"),
    (Load::Bulk, "updates of 100,000 rows"),
    (Load::Reports, "pgbench, reports hold replay back"),
    (Load::Backlog, "updates, backlog of 2 GB"),
];

pub fn measure() -> Result<Vec<Row>> {
    let (mut rows, postgresql) = (Vec::new(), setup::postgresql(SETTINGS));
    let options = Options { failover: true, postgresql, ..Options::default() };
    let release = setup::release().map(|path| ("the last release", Some(path)));
    for (name, pg_config) in [("this build", None)].into_iter().chain(release) {
        let loads = if pg_config.is_none() { &LOADS } else { &LOADS[..4] };
        let cluster = Cluster::form("bench-load", Options { pg_config, ..options.clone() })?;
        rows.extend(cluster.run(|it| measure_on(&mut start_ramds(it)?, it, name, loads))?);
    }
    if let Some(programs) = patroni::installed() {
        let cluster = Cluster::prepare("bench-load", Options { preload: false, ..options })?;
        rows.extend(cluster.run(|cluster| {
            let mut patroni = Patroni::start_all(cluster, &programs, patroni::FASTEST)?;
            measure_on(&mut patroni, cluster, "Patroni", &LOADS[..4])
        })?);
    }
    Ok(rows)
}

fn measure_on(
    daemons: &mut impl Daemons,
    cluster: &mut Cluster,
    name: &str,
    loads: &[(Load, &str)],
) -> Result<Vec<Row>> {
    let first = cluster.node(await_healthy(cluster)?);
    Pgbench::on(cluster, first)?.initialize(20)?;
    first.session()?.run(TABLES)?;
    let mut rows = Vec::new();
    for &(load, what) in loads {
        for kills in [false, true].into_iter().filter(|kills| !kills || load != Load::Backlog) {
            let count = primary::COUNT_ASKED.get().copied().unwrap_or(2);
            let runs = (0..count).map(|_| run(daemons, cluster, load, kills));
            let (pauses, texts): (Vec<f64>, Vec<String>) = runs.collect::<Result<_>>()?;
            let event = if kills { "whole node killed" } else { "switchover" };
            let (figure, measured) = (format!("{name}: {what}: {event}"), texts.join("; "));
            eprintln!("  {figure}: {measured}");
            rows.push(match kills || loads.len() < LOADS.len() {
                true => Row::plain(figure, measured),
                false => Row::aimed(figure, measured, "0.5 s", pauses.iter().all(|it| *it <= 0.5)),
            });
        }
    }
    Ok(rows)
}

/// Returns the longest time without commits, and a text with it.
fn run(
    daemons: &mut impl Daemons,
    cluster: &mut Cluster,
    load: Load,
    kills: bool,
) -> Result<(f64, String)> {
    let old = await_healthy(cluster)?;
    let (node, mut admin) = (cluster.node(old), cluster.node(old).session()?);
    let is_calm = "SELECT max(pg_current_wal_lsn() - replay_lsn) < 1e6 FROM pg_stat_replication";
    wait_for("the standbys are recent", AT_MOST, || Ok(admin.is_true(is_calm)?.then_some(())))?;
    rustix::fs::sync();
    let mut sessions = Vec::new();
    match load {
        Load::Idle => sessions = (0..500).map(|_| node.application()).collect::<Result<_>>()?,
        Load::Reports | Load::Backlog => {
            sessions = others(old)
                .map(|id| cluster.node(id).session())
                .into_iter()
                .collect::<Result<_>>()?;
            sessions.iter_mut().try_for_each(|report| report.run("BEGIN; TABLE report"))?;
            admin.run("TRUNCATE report")?;
        }
        Load::Pgbench | Load::Bulk => {}
    }
    // The clients end with their connections.
    let (pgbench, mut bulk) = (Pgbench::on(cluster, node)?, node.application()?);
    std::thread::spawn(move || match load {
        Load::Idle => {}
        Load::Bulk | Load::Backlog => while bulk.run(BULK).is_ok() {},
        Load::Pgbench | Load::Reports => drop(pgbench.tpcb(16, 120)),
    });
    sleep(if load == Load::Idle { LOAD / 5 } else { LOAD });
    wait_for("a backlog", AT_MOST, || {
        Ok((load != Load::Backlog || admin.is_true(BACKLOG)?).then_some(()))
    })?;
    std::thread::spawn(move || (sleep(LOAD), drop(sessions)));
    let estimate = metric(node, "pgraft_failover_estimate_seconds");
    let began = Instant::now();
    let pause = longest_pause(cluster, old, |cluster| match kills {
        false => daemons.switch_over(cluster.node(old), others(old)[0]),
        true => {
            daemons.kill(cluster.node(old));
            cluster.node_mut(old).kill_all();
            Ok(())
        }
    })?;
    let remark = match kills {
        true => estimate.map_or(String::new(), |seconds| format!(" (estimated {seconds:.2})")),
        false => format!(" (in all {:.1})", began.elapsed().as_secs_f64()),
    };
    kills.then(|| daemons.start(cluster.node(old))).transpose()?;
    Ok((pause, format!("{pause:.2} s{remark}")))
}

/// The longest time between two commits until another server has one. The clients are not held
/// while the transactions of others end.
fn longest_pause(
    cluster: &mut Cluster,
    old: u32,
    event: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<f64> {
    let (ends, began) = (&AtomicBool::new(false), Instant::now());
    let ports = &Vec::from_iter(cluster.nodes().iter().map(|node| node.place.pg_port));
    let probe = |id: u32, mut session: Session| {
        let mut commits = vec![0.0];
        while !ends.load(Relaxed) && began.elapsed() < AT_MOST {
            if session.run("INSERT INTO probe DEFAULT VALUES").is_ok() {
                commits.push(began.elapsed().as_secs_f64());
                ends.fetch_or(id != old, Relaxed);
            } else if id != old && session.client().is_closed() {
                // A commit that outlasts the lease ends its session.
                session = Session::connect(ports[id as usize - 1]).unwrap_or(session);
            }
            sleep(Duration::from_millis(5));
        }
        commits
    };
    let sessions: Vec<_> = cluster.nodes().iter().map(Node::session).collect::<Result<_>>()?;
    scope(|threads| {
        let start = |(id, session)| threads.spawn(move || probe(id, session));
        let probes = Vec::from_iter((1..).zip(sessions).map(start));
        event(cluster).inspect_err(|_| ends.store(true, Relaxed))?;
        let mut times =
            Vec::from_iter(probes.into_iter().flat_map(|it| it.join().expect("a probe")));
        times.extend((!ends.load(Relaxed)).then_some(f64::INFINITY));
        times.sort_by(f64::total_cmp);
        Ok(times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max))
    })
}
