//! The time until a lost standby is back, beside the programs of PostgreSQL that ramd runs.

use std::time::Instant;

use pgraft_cluster::check::REPAIRED;
use pgraft_cluster::variables::number;
use pgraft_cluster::{Cluster, Node, Options, Ramd, Result};

use crate::daemons::{Daemons, start_ramds};
use crate::moves::{COUNT_ASKED, SETTLE, await_healthy};
use crate::report::Row;
use crate::samples::Samples;
use crate::setup;

/// Numbers, dates, random names and repeated words. A row has about 200 bytes.
const ROWS: &str = "SELECT n, random() * 1000 AS price, now() - n * interval '1 s' AS at, \
    md5(n::text) AS name, repeat('order ' || n % 997 || ' was shipped to region ' || n % 31, 3) \
    AS note FROM generate_series";

fn form(network: bool) -> Result<Cluster> {
    let postgresql = setup::postgresql("max_wal_size = 2GB");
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

/// The medians of the two times of each repetition.
fn medians(mut once: impl FnMut() -> Result<[f64; 2]>) -> Result<[f64; 2]> {
    let all =
        (0..COUNT_ASKED.get().copied().unwrap_or(5)).map(|_| once()).collect::<Result<Vec<_>>>()?;
    Ok([0, 1].map(|at| Samples::new(all.iter().map(|it| it[at]).collect()).median()))
}

pub fn measure() -> Result<Vec<Row>> {
    form(false)?.run(|cluster| {
        let mut ramds = start_ramds(cluster)?;
        let [restart, _] = medians(|| {
            cluster.node(1).await_healthy_cluster()?;
            Ok([seconds(|| cluster.node(1).change(&["restart", "--all", "--yes"]).map(drop))?; 2])
        })?;
        let mut rows =
            vec![Row::aimed("restart --all", format!("{restart:.1} s"), "3 s", restart <= 3.0)];
        for tables in [0, 10_000] {
            let mut client = cluster.node(await_healthy(cluster)?).session()?;
            for table in 0..tables {
                client.run(&format!("CREATE TABLE t{table} (id int)"))?;
            }
            for database in 0..if tables == 0 { 0 } else { number("DATABASES", 0)? } {
                client.run(&format!("CREATE DATABASE d{database}"))?;
            }
            for (what, program, times) in [
                (
                    "a crashed primary streams again",
                    "pg_rewind",
                    medians(|| rewind(cluster, &mut ramds))?,
                ),
                ("reinit", "pg_basebackup", medians(|| copy(cluster))?),
            ] {
                let measured = format!("{:.1} s, {program} alone {:.1} s", times[0], times[1]);
                let figure = format!("{what}, {tables} tables");
                rows.push(Row::aimed(figure, measured, "0.7 s more", times[0] <= times[1] + 0.7));
            }
        }
        Ok(rows)
    })
}

pub fn large_copy() -> Result<Vec<Row>> {
    let megabytes: u64 = number("COPY_MB", 5000)?;
    let measure = |has_network: bool| {
        form(has_network)?.run(|cluster| {
            let _ramds = start_ramds(cluster)?;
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
            let [ours, plain] = copy(cluster)?;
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

/// From the start of ramd on a killed primary. `pg_rewind` gets a copy of its data.
fn rewind(cluster: &mut Cluster, ramds: &mut Vec<Ramd>) -> Result<[f64; 2]> {
    let old = await_healthy(cluster)?;
    cluster.node(old).await_healthy_cluster()?;
    cluster
        .nodes()
        .iter()
        .try_for_each(|it| it.session().and_then(|mut it| Ok(it.run("CHECKPOINT")?)))?;
    cluster.kill_node(&mut ramds[old as usize - 1]);
    let new = cluster.primary_after(old)?;
    let (node, copy) = (cluster.node(old), cluster.node(old).place.folder.join("alone"));
    node.copy_folder(&node.data(), &copy)?;
    let ours = seconds(|| ramds.start(node).and_then(|()| await_healthy(cluster).map(drop)))?;
    // Without its settings, the crash recovery of the copy leaves the node alone.
    let (data, source) = (copy.display().to_string(), source(cluster.node(new)));
    node.account.write_file(&copy.join("postgresql.conf"), "wal_keep_size = 1GB\n")?;
    node.account.write_file(&copy.join("postgresql.auto.conf"), "")?;
    node.account.run("/bin/rm", &["-f", &format!("{data}/postmaster.pid")])?;
    let alone = seconds(|| {
        node.run_program("pg_rewind", &["-D", &data, "--source-server", &source]).map(drop)
    })?;
    node.account.run("/bin/rm", &["-r", &data]).map(|_| [ours, alone])
}

fn copy(cluster: &Cluster) -> Result<[f64; 2]> {
    let primary = cluster.node(await_healthy(cluster)?);
    let standby = cluster.node(primary.id() % 3 + 1);
    primary.await_healthy_cluster()?;
    primary.session()?.run("CHECKPOINT")?;
    let (data, source) =
        (standby.place.folder.join("alone").display().to_string(), source(primary));
    let arguments = ["-D", &data, "-d", &source, "-c", "fast"];
    let alone = seconds(|| standby.run_program("pg_basebackup", &arguments).map(drop))?;
    standby.account.run("/bin/rm", &["-r", &data])?;
    let ours = seconds(|| {
        primary.change(&["reinit", &standby.id().to_string(), "--yes"])?;
        await_healthy(cluster).map(drop)
    })?;
    Ok([ours, alone])
}
