//! Switchovers and failovers of a busy database: with this build, with the one that
//! `RELEASE_PG_CONFIG` names, and with Patroni if it is installed.

use std::thread::sleep;
use std::time::Duration;

use pgraft_cluster::check::others;
use pgraft_cluster::writer::Kind;
use pgraft_cluster::{Cluster, Options, Result, wait_for};

use crate::daemons::{Daemons, start_ramds};
use crate::moves::{AT_MOST, Event, HEARTBEAT, Outage, SETTLE, Series, await_healthy};
use crate::patroni::{self, Patroni};
use crate::pgbench::Pgbench;
use crate::report::Row;
use crate::setup;

const SETTINGS: &str =
    "max_connections = 600\nmax_standby_streaming_delay = -1\nwal_keep_size = 3GB";
const TABLES: &str = "CREATE INDEX ON pgbench_accounts (abalance); \
    CREATE INDEX ON pgbench_accounts (md5(aid::text)); \
    CREATE TABLE report ()";
const THIS_BUILD: &str = "this build";
const BULK: &str = "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid <= 100000";
/// The time of the load before the event. The reports last twice as long, as PostgreSQL allows.
const LOAD: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, PartialEq)]
enum Load {
    Idle,
    Pgbench,
    Bulk,
    Reports,
}

const LOADS: [(Load, &str); 4] = [
    (Load::Idle, "500 idle connections"),
    (Load::Pgbench, "pgbench, 16 clients"),
    (Load::Bulk, "updates of 100,000 rows"),
    (Load::Reports, "pgbench, reports hold replay back"),
];

pub fn measure() -> Result<Vec<Row>> {
    measure_all(&LOADS, &[false, true])
}

/// Only the switchover beside long transactions.
pub fn bulk() -> Result<Vec<Row>> {
    measure_all(&LOADS[2..3], &[false])
}

/// `kills` has an entry for each event: whether it is a kill or a switchover.
fn measure_all(loads: &[(Load, &str)], kills: &[bool]) -> Result<Vec<Row>> {
    let (mut rows, postgresql) = (Vec::new(), setup::postgresql(SETTINGS));
    let options = Options { failover: true, postgresql, ..Options::default() };
    let release = setup::release().map(|path| ("the last release", Some(path)));
    for (name, pg_config) in [(THIS_BUILD, None)].into_iter().chain(release) {
        let cluster = Cluster::form("bench-load", Options { pg_config, ..options.clone() })?;
        rows.extend(cluster.run(|it| measure_on(&mut start_ramds(it)?, it, name, loads, kills))?);
    }
    if let Some(programs) = patroni::installed() {
        let cluster = Cluster::prepare("bench-load", Options { preload: false, ..options })?;
        rows.extend(cluster.run(|cluster| {
            let mut patroni = Patroni::start_all(cluster, &programs, patroni::FASTEST)?;
            measure_on(&mut patroni, cluster, "Patroni", loads, kills)
        })?);
    }
    Ok(rows)
}

fn measure_on(
    daemons: &mut dyn Daemons,
    cluster: &mut Cluster,
    name: &str,
    loads: &[(Load, &str)],
    kills: &[bool],
) -> Result<Vec<Row>> {
    let first = cluster.node(await_healthy(cluster)?);
    Pgbench::on(cluster, first)?.initialize(20)?;
    first.session()?.run(TABLES)?;
    let mut rows = Vec::new();
    for &(load, what) in loads {
        for &kills in kills {
            let event = if kills { Event::KillNode } else { Event::Switchover };
            let count = if loads.len() == 1 { 5 } else { 1 };
            let mut series = Series { cluster, daemons, event, count, period: HEARTBEAT };
            let outages = series.measure(Kind::Unheld, |cluster, old| begin(cluster, old, load))?;
            let texts = Vec::from_iter(outages.iter().map(|it| describe(it, kills)));
            let event = if kills { "whole node killed" } else { "switchover" };
            let (figure, measured) = (format!("{name}: {what}: {event}"), texts.join("; "));
            eprintln!("  {figure}: {measured}");
            rows.push(match kills || name != THIS_BUILD {
                true => Row::plain(figure, measured),
                false => Row::aimed(
                    figure,
                    measured,
                    "0.5 s",
                    outages.iter().all(|it| it.pause_ms <= 500.0),
                ),
            });
        }
    }
    Ok(rows)
}

fn describe(outage: &Outage, kills: bool) -> String {
    let remark = match outage.estimate {
        _ if !kills => format!(" (in all {:.1})", outage.after_ms / 1000.0),
        Some(seconds) => format!(" (estimated {seconds:.2})"),
        None => String::new(),
    };
    format!("{:.2} s{remark}", outage.pause_ms / 1000.0)
}

/// Begins the load on the primary `old`, and returns [`SETTLE`] before the event.
fn begin(cluster: &Cluster, old: u32, load: Load) -> Result<()> {
    let (node, mut admin) = (cluster.node(old), cluster.node(old).session()?);
    let is_calm = "SELECT max(pg_current_wal_lsn() - replay_lsn) < 1e6 FROM pg_stat_replication";
    wait_for("the standbys are recent", AT_MOST, || Ok(admin.is_true(is_calm)?.then_some(())))?;
    let mut sessions = Vec::new();
    match load {
        Load::Idle => sessions = (0..500).map(|_| node.application()).collect::<Result<_>>()?,
        Load::Reports => {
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
        Load::Bulk => while bulk.run(BULK).is_ok() {},
        Load::Pgbench | Load::Reports => drop(pgbench.tpcb(16, 120)),
    });
    sleep(if load == Load::Idle { LOAD / 5 } else { LOAD } - SETTLE);
    std::thread::spawn(move || (sleep(SETTLE + LOAD), drop(sessions)));
    Ok(())
}
