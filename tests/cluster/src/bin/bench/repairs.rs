//! The time until a lost standby is back, beside the programs of PostgreSQL that ramd runs, and
//! beside Patroni if it is installed.

use std::time::Instant;

use pgraft_cluster::check::REPAIRED;
use pgraft_cluster::variables::number;
use pgraft_cluster::{Cluster, Node, Options, Result, wait_for};

use crate::daemons::{Daemons, start_ramds};
use crate::moves::{AT_MOST, COUNT_ASKED, SETTLE, await_healthy};
use crate::patroni::{self, Patroni};
use crate::report::Row;
use crate::samples::Samples;
use crate::setup;

const IS_PRIMARY: &str = "SELECT NOT pg_is_in_recovery()";
const SETTINGS: &str = "max_wal_size = 2GB";
/// A query for rows with numbers, dates and text. Each row has about 200 bytes.
const ROWS: &str = "SELECT n, random() * 1000 AS price, now() - n * interval '1 s' AS at, \
    md5(n::text) AS name, repeat('order ' || n % 997 || ' was shipped to region ' || n % 31, 3) \
    AS note FROM generate_series";

fn form(network: bool) -> Result<Cluster> {
    let postgresql = setup::postgresql(SETTINGS);
    Cluster::form(
        "bench-repairs",
        Options { failover: true, network, postgresql, ..Options::default() },
    )
}

fn seconds(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    rustix::fs::sync();
    std::thread::sleep(SETTLE);
    let began = Instant::now();
    work().map(|()| began.elapsed().as_secs_f64())
}

/// Repeats `once`, which returns the time of pgraft and that of the baseline. Returns both medians.
fn medians(mut once: impl FnMut() -> Result<[f64; 2]>) -> Result<[f64; 2]> {
    let all =
        (0..COUNT_ASKED.get().copied().unwrap_or(3)).map(|_| once()).collect::<Result<Vec<_>>>()?;
    Ok([0, 1].map(|at| Samples::new(all.iter().map(|it| it[at]).collect()).median()))
}

pub fn measure() -> Result<Vec<Row>> {
    let mut rows = form(false)?.run(|cluster| {
        let mut ramds = start_ramds(cluster)?;
        let [restart, _] = medians(|| {
            cluster.node(1).await_healthy_cluster()?;
            Ok([seconds(|| cluster.node(1).change(&["restart", "--all", "--yes"]).map(drop))?; 2])
        })?;
        let restart = Row::aimed("restart --all", format!("{restart:.1} s"), "3 s", restart <= 3.0);
        let row = |(figure, program, [ours, alone]): Repair| {
            let measured = format!("{ours:.1} s, {program} alone {alone:.1} s");
            Row::aimed(figure, measured, "0.7 s more", ours <= alone + 0.7)
        };
        let repairs = repair_all(cluster, &mut ramds)?.into_iter().map(row);
        Ok(Vec::from_iter([restart].into_iter().chain(repairs)))
    })?;
    if let Some(programs) = patroni::installed() {
        let postgresql = setup::postgresql(SETTINGS);
        let options = Options { preload: false, postgresql, ..Options::default() };
        let repairs = Cluster::prepare("bench-repairs", options)?.run(|cluster| {
            let mut patroni = Patroni::start_all(cluster, &programs, patroni::FASTEST)?;
            repair_all(cluster, &mut patroni)
        })?;
        rows.extend(repairs.into_iter().map(|(figure, _, [seconds, _])| {
            Row::plain(format!("Patroni: {figure}"), format!("{seconds:.1} s"))
        }));
    }
    Ok(rows)
}

/// What was measured, the program of PostgreSQL that does the work, and the times of both.
type Repair = (String, &'static str, [f64; 2]);

fn repair_all(cluster: &mut Cluster, daemons: &mut dyn Daemons) -> Result<Vec<Repair>> {
    let mut repairs = Vec::new();
    for tables in [0, 10_000] {
        let mut client = cluster.node(await_healthy(cluster)?).session()?;
        for table in 0..tables {
            client.run(&format!("CREATE TABLE t{table} (id int)"))?;
        }
        for database in 0..if tables == 0 { 0 } else { number("DATABASES", 0)? } {
            client.run(&format!("CREATE DATABASE d{database}"))?;
        }
        let figure = format!("a crashed primary streams again, {tables} tables");
        repairs.push((figure, "pg_rewind", medians(|| rewind(cluster, daemons))?));
        let figure = format!("reinit, {tables} tables");
        repairs.push((figure, "pg_basebackup", medians(|| copy(cluster, daemons))?));
    }
    Ok(repairs)
}

pub fn large_copy() -> Result<Vec<Row>> {
    let megabytes: u64 = number("COPY_MB", 5000)?;
    let measure = |has_network: bool| {
        form(has_network)?.run(|cluster| {
            let ramds = start_ramds(cluster)?;
            let mut client = cluster.node(1).session()?;
            client.run(&format!("CREATE TABLE t AS {ROWS}(1, 0) n"))?;
            for from in (0..megabytes * 5000).step_by(250_000) {
                client.run(&format!("INSERT INTO t {ROWS}({from} + 1, {from} + 250000) n"))?;
                client.run("VACUUM (FREEZE) t")?;
            }
            cluster.await_streaming(1, 10 * REPAIRED)?;
            if has_network {
                let limit = "qdisc add dev eth0 root tbf rate 1gbit burst 1mb latency 50ms";
                let namespace = cluster.node(1).place.namespace.as_ref().expect("a network");
                namespace.run("tc", limit)?;
            }
            let [ours, plain] = copy(cluster, &ramds)?;
            let (way, aim, share) = if has_network {
                ("1 Gbit/s", "half", 0.5)
            } else {
                ("loopback", "0.7 s more", 1.0)
            };
            let measured = format!("{ours:.1} s, pg_basebackup alone {plain:.1} s");
            let limit = plain * share + if has_network { 0.0 } else { 0.7 };
            Ok(Row::aimed(format!("reinit, {megabytes} MB, {way}"), measured, aim, ours <= limit))
        })
    };
    [true, false].into_iter().map(measure).collect()
}

fn source(node: &Node) -> String {
    format!("host={} port={} user=postgres dbname=postgres", node.place.host, node.place.pg_port)
}

/// Kills the primary. Returns the time from the start of its daemon until it streams again, and the
/// time of `pg_rewind` alone on a copy of the same data.
fn rewind(cluster: &mut Cluster, daemons: &mut dyn Daemons) -> Result<[f64; 2]> {
    let old = await_healthy(cluster)?;
    daemons.repair(cluster, old)?;
    cluster
        .nodes()
        .iter()
        .try_for_each(|it| it.session().and_then(|mut it| Ok(it.run("CHECKPOINT")?)))?;
    std::thread::sleep(SETTLE);
    daemons.kill(cluster.node(old));
    cluster.node_mut(old).kill_all();
    let writes =
        |node: &&Node| node.session().is_ok_and(|mut it| it.is_true(IS_PRIMARY).unwrap_or(false));
    let new =
        wait_for("a new primary", AT_MOST, || Ok(cluster.running().find(writes).map(Node::id)))?;
    let (node, copy) = (cluster.node(old), cluster.node(old).place.folder.join("alone"));
    node.copy_folder(&node.data(), &copy)?;
    let ours = seconds(|| daemons.start(node).and_then(|()| await_healthy(cluster).map(drop)))?;
    // The copy becomes a plain server: without pgraft, and without its guard `backup_label`.
    let (data, source) = (copy.display().to_string(), source(cluster.node(new)));
    node.account.write_file(&copy.join("postgresql.conf"), "wal_keep_size = 1GB\n")?;
    node.account.write_file(&copy.join("postgresql.auto.conf"), "")?;
    let (pid, label) = (format!("{data}/postmaster.pid"), format!("{data}/backup_label"));
    node.account.run("/bin/rm", &["-f", &pid, &label])?;
    let alone = seconds(|| {
        node.run_program("pg_rewind", &["-D", &data, "--source-server", &source]).map(drop)
    })?;
    node.account.run("/bin/rm", &["-r", &data]).map(|_| [ours, alone])
}

/// Returns the time until a standby streams with a new copy, and the time of `pg_basebackup` alone.
fn copy(cluster: &mut Cluster, daemons: &dyn Daemons) -> Result<[f64; 2]> {
    let id = await_healthy(cluster)?;
    daemons.repair(cluster, id)?;
    let (primary, standby) = (cluster.node(id), cluster.node(id % 3 + 1));
    primary.session()?.run("CHECKPOINT")?;
    let (data, source) =
        (standby.place.folder.join("alone").display().to_string(), source(primary));
    let arguments = ["-D", &data, "-d", &source, "-c", "fast"];
    let alone = seconds(|| standby.run_program("pg_basebackup", &arguments).map(drop))?;
    standby.account.run("/bin/rm", &["-r", &data])?;
    let pid = || standby.postmaster().map(|it| it.pid);
    let former = pid();
    let ours = seconds(|| {
        daemons.reinit(primary, standby.id())?;
        wait_for("the copy starts", AT_MOST, || Ok(pid().filter(|it| Some(*it) != former)))?;
        await_healthy(cluster).map(drop)
    })?;
    Ok([ours, alone])
}
