//! What `max_loss` and `pgraft.read` cost. Runs with and without each alternate on one cluster.

use std::thread::{scope, sleep};
use std::time::Duration;

use pgraft_cluster::check::{SOON, await_value, await_version, metric};
use pgraft_cluster::{Cluster, Options, Result, wait_for};

use crate::pgbench::Pgbench;
use crate::report::Row;
use crate::samples::Pairs;
use crate::setup;

const SECONDS: u32 = 2;
const PAIRS: usize = 20;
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

/// Measures `N` figures with a setting and without it, in alternating order.
fn compare<const N: usize>(
    count: usize,
    measure: impl Fn(bool) -> Result<[f64; N]>,
) -> Result<[Pairs; N]> {
    let mut all = std::array::from_fn(|_| Pairs::default());
    for number in 0..count {
        let mut both = [measure(number % 2 == 0)?, measure(number % 2 == 1)?];
        both.rotate_left(number % 2);
        all.iter_mut().enumerate().for_each(|(at, pairs)| pairs.push(both[0][at], both[1][at]));
    }
    Ok(all)
}

fn row(figure: String, pairs: &Pairs, aim: &'static str) -> Row {
    let met = pairs.met(aim.trim_start_matches(">= ").parse().expect("a number"));
    Row { figure, measured: pairs.describe(), aim, met }
}

pub fn loss() -> Result<Vec<Row>> {
    form(None)?.run(|cluster| {
        let primary = cluster.node(1);
        let [pairs] = compare(2 * PAIRS, |is_on| {
            let value = if is_on { "1s" } else { "off" };
            primary.session()?.run(&format!("SELECT pgraft_set_config('max_loss', '{value}')"))?;
            wait_for("the setting is in force", SOON, || {
                Ok(((metric(primary, "pgraft_max_loss_seconds")? > 0.0) == is_on).then_some(()))
            })?;
            sleep(Duration::from_millis(200));
            Ok([Pgbench::on(cluster, primary)?.tpcb(8, SECONDS)?])
        })?;
        Ok(vec![row("TPC-B, 8 clients: max_loss = 1s against off".into(), &pairs, ">= 0.97")])
    })
}

pub fn fresh() -> Result<Vec<Row>> {
    form(None)?.run(|cluster| {
        let writers = Pgbench::on(cluster, cluster.node(1))?;
        let readers = Pgbench::on(cluster, cluster.node(2))?;
        let read = |protocol, value, is_on: bool, clients| {
            readers.select(protocol, is_on.then_some(value), clients, SECONDS)
        };
        let [idle] = compare(PAIRS / 4, |is_on: bool| Ok([read("prepared", "latest", is_on, 1)?]))?;
        let ms = 1000.0 / idle.ours().median() - 1000.0 / idle.other().median();
        let figure = "'latest' with an idle primary: added to a statement";
        let mut rows = vec![Row::aimed(figure, format!("{ms:.2} ms"), "0.3 ms", ms <= 0.3)];
        for (protocol, value, aim) in [
            ("simple", "latest", ">= 0.70"),
            ("prepared", "latest", ">= 0.70"),
            ("prepared", "500ms", ">= 0.95"),
        ] {
            let [reads, writes] = compare(2 * PAIRS, |is_on| {
                scope(|threads| {
                    let writes = threads.spawn(|| writers.tpcb(2, SECONDS));
                    Ok([read(protocol, value, is_on, 32)?, writes.join().expect("a thread")?])
                })
            })?;
            rows.push(row(
                format!("32 readers ({protocol}) beside TPC-B: '{value}' against 'any'"),
                &reads,
                aim,
            ));
            rows.push(row("the same: the writers".into(), &writes, ">= 0.97"));
        }
        let Some(release) = setup::release() else { return Ok(rows) };
        form(Some(release))?.run(|former| {
            await_value(former.node(2), "SELECT count(*) > 0 FROM pgbench_history", "t")?;
            let both = [Pgbench::on(former, former.node(2))?, readers];
            let [off] = compare(PAIRS, |is_new| {
                Ok([both[usize::from(is_new)].select("prepared", None, 4, SECONDS)?])
            })?;
            rows.push(row(
                "readers without the setting against the last release".into(),
                &off,
                ">= 0.98",
            ));
            Ok(rows)
        })
    })
}
