//! What clients of PgBouncer notice of a major upgrade, beside `pg_upgrade` alone.

use std::fs;
use std::time::Instant;

use pgraft_cluster::application::{during, through};
use pgraft_cluster::check::{REPAIRED, equal};
use pgraft_cluster::variables::number;
use pgraft_cluster::{Cluster, Failure, Node, Options, Pgbouncer, Ramd, Result, Stop};

use crate::report::Row;
use crate::setup;

/// Each row has about 1 kB.
const ROWS_PER_MB: u32 = 900;

pub fn measure() -> Result<Vec<Row>> {
    let large_mb = number("UPGRADE_MB", 2000)?;
    let cases = [(100, 100), (100, large_mb), (10_000, 100)];
    Ok(cases
        .into_iter()
        .map(measure_case)
        .collect::<Result<Vec<_>>>()?
        .into_iter()
        .flatten()
        .collect())
}

fn measure_case((tables, megabytes): (u32, u32)) -> Result<[Row; 3]> {
    let postgresql = setup::postgresql("max_wal_size = 2GB\nmax_locks_per_transaction = 256");
    let options = Options { postgresql, ..Options::default() }.before_upgrade();
    Cluster::form_with_table("bench-upgrade", options)?.run(|cluster| {
        let ramds = Vec::from_iter(cluster.start_healthy("")?.into_iter().map(Ramd::quiet));
        fill(cluster.node(1), tables, megabytes)?;
        cluster.await_streaming(1, 10 * REPAIRED)?;
        let alone = pg_upgrade_alone(cluster, tables)?;
        cluster
            .nodes()
            .iter()
            .try_for_each(|node| Ok::<_, Failure>(node.session()?.run("CHECKPOINT")?))?;
        cluster.node(1).await_healthy_cluster()?;
        let pgbouncer = Pgbouncer::start_following(cluster, 0, "")?;
        // The upgrade restarts ramd, which resets the peak that the kernel has recorded.
        let (mut text, mut peak_kb) = (String::new(), 0);
        let noticed = during(&through(pgbouncer.port), || {
            std::thread::scope(|threads| {
                let upgrade = threads.spawn(|| cluster.upgrade("--yes"));
                while !upgrade.is_finished() {
                    peak_kb = ramds.iter().map(peak).fold(peak_kb, u64::max);
                    std::thread::sleep(std::time::Duration::from_millis(20));
                }
                let code;
                (code, text) = upgrade.join().expect("the thread of pgraftctl")?;
                equal(code, 0, &text)
            })
        })?;
        let estimate =
            text.split_once("for about ").and_then(|it| it.1.split(' ').next()?.parse().ok());
        let (estimate, pause): (f64, _) =
            (estimate.unwrap_or(0.0), noticed.longest_pause.as_secs_f64());
        let (failed, lost) = (noticed.errors.len() + noticed.refusals, noticed.lost);
        let (aim, limit) = match tables {
            ..=100 => ("5 s; none", 5.0),
            _ => ("2 s more than pg_upgrade; none", alone + 2.0),
        };
        let name = format!("upgrade, {tables} tables, {megabytes} MB");
        let measured =
            format!("{pause:.1} s, pg_upgrade alone {alone:.1} s; {failed} failed, {lost} lost");
        let is_close = (0.5..=2.0).contains(&(estimate / pause));
        Ok([
            Row::aimed(
                format!("{name}: pause"),
                measured,
                aim,
                pause <= limit && failed + lost == 0,
            ),
            Row::aimed(format!("{name}: plan"), format!("{estimate} s"), "a factor of 2", is_close),
            Row::aimed(
                format!("{name}: ramd"),
                format!("{} MB", peak_kb >> 10),
                "100 MB",
                peak_kb < 100 << 10,
            ),
        ])
    })
}

fn peak(ramd: &Ramd) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", ramd.pid())).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|it| it.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

/// Each table has a primary key and a TOAST table. Up to 100 of them share the rows.
fn fill(node: &Node, tables: u32, megabytes: u32) -> Result<()> {
    let mut client = node.session()?;
    let rows = megabytes * ROWS_PER_MB / 100;
    for table in 0..tables {
        client.run(&format!(
            "CREATE TABLE t{table} (id int PRIMARY KEY, note text); INSERT INTO t{table} \
             SELECT n, repeat('x', 1000) FROM generate_series(1, {}) n",
            if table < 100 { rows } else { 0 }
        ))?;
    }
    Ok(client.run("ANALYZE")?)
}

/// The seconds of `pg_upgrade` in its fastest safe form, on a plain server with the same tables.
fn pg_upgrade_alone(cluster: &Cluster, tables: u32) -> Result<f64> {
    let (postgresql, new) =
        (setup::postgresql("max_locks_per_transaction = 256"), cluster.next_install()?);
    let options = Options { nodes: 1, preload: false, postgresql, ..Options::default() };
    Cluster::start("bench-pg_upgrade", options.before_upgrade())?.run(|plain| {
        fill(plain.node(1), tables, 100)?;
        plain.stop_all(Stop::Fast)?;
        let (node, old) = (plain.node(1), plain.install().bin.display());
        let (folder, bin) = (node.place.folder.display(), new.bin.display());
        let shell =
            |line: String| node.account.run("/bin/sh", &["-ec", &format!("cd {folder}; {line}")]);
        let checksums = if plain.install().major < 18 { "--no-data-checksums" } else { "" };
        shell(format!("{bin}/initdb -N -U postgres {checksums} new; sync"))?;
        let began = Instant::now();
        shell(format!(
            "{bin}/pg_upgrade -k -j 2 --sync-method=syncfs -U postgres -b {old} -d data -D new"
        ))?;
        Ok(began.elapsed().as_secs_f64())
    })
}
