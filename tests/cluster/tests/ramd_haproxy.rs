//! A client writes through HAProxy, which checks the ramd of each node, while primaries are killed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{REPAIRED, SOON, equal, expect};
use pgraft_cluster::haproxy::check_shipped;
use pgraft_cluster::{Cluster, Failure, Haproxy, Options, Session, repetitions, wait_for, with};

/// The results of the client.
#[derive(Debug, Default)]
struct Results {
    /// Acknowledged rows with server and timeline.
    acked: Vec<(u64, String, u32)>,
    /// Errors of standbys, which the client must not reach.
    standby: Vec<String>,
    /// Writes that the fence has refused.
    fenced: u64,
    /// The longest time between two acknowledged rows.
    longest_pause: Duration,
}

/// Writes rows through the proxy, and reconnects after each failure.
fn write(port: u16, end: &AtomicBool, acked: &AtomicU64) -> Results {
    let mut results = Results::default();
    let mut last = Instant::now();
    let mut number = 0;
    while !end.load(Ordering::Relaxed) {
        let connected = Session::connect_within(SOON, "127.0.0.1", port, "postgres");
        let Ok(mut session) = connected else {
            sleep(Duration::from_millis(20));
            continue;
        };
        while !end.load(Ordering::Relaxed) {
            number += 1;
            let sql = format!(
                "INSERT INTO t VALUES ({number}) RETURNING current_setting('cluster_name'), \
                 ('x' || substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8))::bit(32)::int"
            );
            match session.rows(&sql) {
                Ok(rows) => {
                    let text = |n: usize| rows[0][n].clone().unwrap_or_default();
                    results.acked.push((number, text(0), text(1).parse().unwrap_or(0)));
                    acked.fetch_add(1, Ordering::Relaxed);
                    results.longest_pause = results.longest_pause.max(last.elapsed());
                    last = Instant::now();
                }
                Err(error) => {
                    let said = error.to_string();
                    if said.contains("read-only transaction") || said.contains("recovery is in") {
                        results.standby.push(said);
                    } else if error.sqlstate.as_deref() == Some("25006") {
                        results.fenced += 1;
                    }
                    break;
                }
            }
        }
    }
    results
}

#[test]
fn haproxy_accepts_the_sample_configuration() {
    check_shipped().unwrap();
}

#[test]
fn haproxy_sends_writes_only_to_the_primary() {
    let failovers: u32 = repetitions(2, 10);
    let pgraft = "synchronous_mode = quorum\n".to_owned();
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::form_with_table("haproxy", options), |cluster| {
        let mut ramds = cluster.start_ramds("")?;
        for id in 1..=3 {
            wait_for("each ramd responds", SOON, || {
                let status = Api::of(cluster.node(id)).get("/readiness")?.status;
                Ok((status == 200).then_some(()))
            })?;
        }
        let proxy = Haproxy::start(cluster)?;
        proxy.await_checks()?;
        let read = proxy.port + 1;
        wait_for("read connections reach a standby", SOON, || {
            let mut session = Session::connect_within(SOON, "127.0.0.1", read, "postgres")?;
            Ok(session.is_true("SELECT pg_is_in_recovery()")?.then_some(()))
        })?;
        let end = Arc::new(AtomicBool::new(false));
        let acked = Arc::new(AtomicU64::new(0));
        let client = {
            let (port, end, acked) = (proxy.port, end.clone(), acked.clone());
            spawn(move || write(port, &end, &acked))
        };
        let mut primary = 1;
        for _ in 0..failovers {
            let session = || Session::connect_within(SOON, "127.0.0.1", proxy.port, "postgres");
            let served = |name: &str| {
                wait_for(&format!("the proxy connects to {name}"), SOON, || {
                    let found = session()?.value("SHOW cluster_name")?;
                    Ok((found.as_deref() == Some(name)).then_some(()))
                })
            };
            served(&format!("node{primary}"))?;
            let before = acked.load(Ordering::Relaxed);
            wait_for("the client writes there", SOON, || {
                Ok((acked.load(Ordering::Relaxed) > before).then_some(()))
            })?;
            let at = primary as usize - 1;
            cluster.kill_node(&mut ramds[at]);
            let next = cluster.primary_after(primary)?;
            served(&format!("node{next}"))?;
            ramds[at] = cluster.node(primary).start_ramd()?;
            cluster.await_streaming(next, REPAIRED)?;
            primary = next;
        }
        let before = acked.load(Ordering::Relaxed);
        wait_for("the client writes at the end", SOON, || {
            Ok((acked.load(Ordering::Relaxed) > before).then_some(()))
        })?;
        end.store(true, Ordering::Relaxed);
        let results = client.join().map_err(|_| Failure::new("the client panicked"))?;
        drop(proxy);
        println!(
            "{failovers} failovers: {} rows acknowledged, {} times fenced, longest pause {} ms",
            results.acked.len(),
            results.fenced,
            results.longest_pause.as_millis(),
        );
        equal(&results.standby, &Vec::new(), "a standby was reached")?;
        // Each timeline has exactly one writer.
        let mut owners: BTreeMap<u32, BTreeSet<&str>> = BTreeMap::new();
        for (_, server, timeline) in &results.acked {
            owners.entry(*timeline).or_default().insert(server);
        }
        expect(owners.values().all(|servers| servers.len() == 1), || format!("{owners:?}"))?;
        expect(owners.len() > failovers as usize, || format!("{owners:?}"))?;
        // No acknowledged row is lost.
        let rows = cluster.node(primary).session()?.rows("SELECT a FROM t")?;
        let there: BTreeSet<u64> =
            rows.iter().filter_map(|row| row[0].as_deref()?.parse().ok()).collect();
        let lost: Vec<u64> =
            results.acked.iter().map(|(n, ..)| *n).filter(|n| !there.contains(n)).collect();
        expect(lost.is_empty(), || format!("lost rows: {lost:?}"))
    });
}
