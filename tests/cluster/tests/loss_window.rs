//! The amount of WAL that asynchronous replication may lose is reported in bytes: by a metric while
//! the primary runs, and after its loss in the log of the leader that names the next primary.

use pgraft_cluster::check::{ASYNCHRONOUS, REPAIRED, SOON, await_process, expect, metric};
use pgraft_cluster::{Cluster, Node, Options, Process, Result, wait_for, with};

/// More WAL than idle servers write within a second.
const MUCH: f64 = 20_000.0;

/// The metric `pgraft_unreplicated_wal_bytes` of this node.
fn unreplicated(node: &Node) -> Result<f64> {
    metric(node, "pgraft_unreplicated_wal_bytes")
}

/// The bytes that the next primary lacks, according to the log of the leader that named it.
fn missing(log: &str, lost: u32) -> Option<u64> {
    let begin = format!("node {lost} had reported ");
    let said = log.lines().find_map(|line| line.split_once(&begin))?.1;
    said.split_once(" bytes of WAL that node ")?.0.parse().ok()
}

#[test]
fn the_loss_window_is_reported_before_and_after_a_crash() {
    let options = Options { failover: true, pgraft: ASYNCHRONOUS.into(), ..Options::default() };
    with(Cluster::form("loss-window", options), |cluster| {
        let old = cluster.settled_primary(SOON)?;
        let standbys: Vec<u32> = (1..=3).filter(|id| *id != old).collect();
        let mut session = cluster.node(old).session()?;
        session.run("CREATE TABLE t (a int, b text)")?;
        cluster.await_streaming(old, REPAIRED)?;
        // The reports of the servers are at most a second old.
        wait_for("the standbys have all WAL", SOON, || {
            Ok((unreplicated(cluster.node(old))? == 0.0).then_some(()))
        })?;

        let receivers: Result<Vec<Process>> =
            standbys.iter().map(|id| await_process(cluster.node(*id), "walreceiver")).collect();
        let receivers = receivers?;
        receivers.iter().for_each(|receiver| receiver.pause());
        // When the second report exists, the other nodes have received the first one.
        let mut told = MUCH;
        for _ in 0..2 {
            told = wait_for("the metric includes the latest writes", SOON, || {
                session.run("INSERT INTO t VALUES (1, repeat('x', 1000))")?;
                Ok(Some(unreplicated(cluster.node(old))?).filter(|bytes| *bytes > told))
            })?;
        }
        println!("{told} bytes by the metric");

        cluster.node_mut(old).kill_all();
        let said = wait_for("the log has the number of missing bytes", SOON, || {
            let logs = standbys.iter().map(|id| cluster.node(*id).log());
            Ok(logs.into_iter().find_map(|log| missing(&log, old)))
        })?;
        println!("{said} bytes by the log");
        expect(said as f64 > MUCH / 2.0, || format!("only {said} bytes are reported"))?;
        // A standby is promoted only after its WAL receiver has ended.
        receivers.iter().for_each(|receiver| receiver.resume());
        cluster.primary_after(old).map(drop)
    });
}
