//! What `pgraftctl status` claims about commits holds, and shutdowns lose none.

use std::thread::sleep;
use std::time::Duration;

use pgraft_cluster::check::{
    ASYNCHRONOUS, SOON, await_process, await_trouble, await_value, equal, expect,
};
use pgraft_cluster::{Cluster, Options, Result, with};
use rustix::process::Signal;

const QUORUM: &str = "synchronous_mode = quorum\n";
const ROWS: &str = "SELECT count(*) FROM t";

fn formed(name: &str, witness: bool, pgraft: &str) -> Result<Cluster> {
    let (nodes, pgraft) = (3 - u32::from(witness), pgraft.to_owned());
    let options = Options { nodes, witness, failover: true, pgraft, ..Options::default() };
    Cluster::form_with_table(name, options)
}

#[test]
fn servers_that_are_stopped_and_started_in_the_same_order_lose_no_commit() {
    with(formed("claims-stops", false, ASYNCHRONOUS), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let first = cluster.node(1);
        for name in ["node3", "node2", "node1"] {
            first.session()?.run("SET synchronous_commit = off; INSERT INTO t VALUES (1)")?;
            first.change(&["stop", name, "--yes"])?;
        }
        for (id, name) in [(3, "node3"), (2, "node2")] {
            first.change(&["start", name, "--yes"])?;
            await_trouble(cluster.node(id), "that node 1 had when it was shut down")?;
            first.await_output(&["status"], "-> pgraftctl start node1")?;
        }
        first.change(&["start", "node1", "--yes"])?;
        equal(cluster.await_primary(SOON)?, 1, "the primary")?;
        cluster.nodes().iter().try_for_each(|node| await_value(node, ROWS, "3"))
    });
}

#[test]
fn a_stopped_standby_that_has_more_wal_is_promoted_when_it_starts() {
    with(formed("claims-standby", false, ASYNCHRONOUS), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(2).change(&["stop", "node2", "--yes"])?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
        await_value(cluster.node(3), ROWS, "1")?;
        cluster.node(2).change(&["stop", "node3", "--yes"])?;
        ramds.remove(0).kill();
        cluster.node_mut(1).kill_all();
        cluster.node(2).change(&["start", "node2", "--yes"])?;
        await_trouble(cluster.node(2), "that node 3 had when it was shut down")?;
        cluster.node(2).change(&["start", "node3", "--yes"])?;
        equal(cluster.primary_after(1)?, 3, "the primary")
    });
}

#[test]
fn the_advice_is_to_start_a_stopped_standby_that_may_have_synchronous_commits() {
    with(formed("claims-advice", false, QUORUM), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(3).await_output(&["status"], "every commit is on")?;
        cluster.node(3).change(&["stop", "node3", "--yes"])?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
        cluster.node(3).change(&["stop", "node2", "--yes"])?;
        cluster.kill_node(&mut ramds[0]);
        let third = cluster.node(3);
        third.change(&["start", "node3"])?;
        third.await_output(&["status"], "-> pgraftctl start node2")?;
        third.await_output(&["failover", "--to", "node3", "--dry-run"], "node2 may have more")?;
        third.change(&["start", "node2"])?;
        await_value(cluster.node(cluster.primary_after(1)?), ROWS, "1")
    });
}

#[test]
fn a_standby_is_not_removed_if_commits_then_depend_on_a_stopped_one() {
    with(formed("claims-remove", false, QUORUM), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let first = cluster.node(1);
        first.await_output(&["status"], "every commit is on")?;
        first.change(&["stop", "node3", "--yes"])?;
        let (code, text) = first.pgraftctl(&["remove", "node2", "--yes"])?;
        expect(code != 0 && text.contains("without a quorum"), || format!("{code}: {text}"))?;

        // Node 2 streams again, but cannot vouch for its WAL sender.
        cluster.node(2).session()?.run("SELECT pgraft_stop()")?;
        first.session()?.run("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")?;
        first.await_output(&["status"], "NO WRITES: commits on node1 wait").map(drop)
    });
}

#[test]
fn a_restart_of_a_primary_from_which_no_standby_streams_loses_no_commit() {
    with(formed("claims-restart", false, ""), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let first = cluster.node(1);
        first.reject_replication()?;
        first.session()?.run("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_replication")?;
        first.session()?.run("INSERT INTO t VALUES (1)")?;
        first.change(&["restart", "node1", "--yes"])?;
        equal(cluster.await_primary(SOON)?, 1, "the primary")?;
        await_value(first, ROWS, "1")
    });
}

/// The standbys miss 3 MB of WAL, and the primary crashes.
fn crash_ahead_of_standbys(cluster: &mut Cluster, commands: &str) -> Result<()> {
    let receivers = [2, 3].map(|id| await_process(cluster.node(id), "walreceiver"));
    let receivers = receivers.into_iter().collect::<Result<Vec<_>>>()?;
    receivers.iter().for_each(|receiver| receiver.pause());
    let mut session = cluster.node(1).session()?;
    session.run(&format!("{commands}; INSERT INTO t SELECT generate_series(1, 50000)"))?;
    // The primary reports its position once a second.
    sleep(Duration::from_millis(2500));
    cluster.node_mut(1).kill_all();
    for receiver in receivers {
        receiver.signal(Signal::TERM);
        receiver.resume();
    }
    Ok(())
}

#[test]
fn failover_max_lag_limits_the_loss_of_commits_that_have_not_waited() {
    with(formed("claims-lag", false, QUORUM), |cluster| {
        crash_ahead_of_standbys(cluster, "SET synchronous_commit = off")?;
        await_trouble(cluster.node(2), "more than failover_max_lag").map(drop)
    });
}

#[test]
fn wal_without_such_commits_does_not_prevent_a_synchronous_failover() {
    with(formed("claims-no-lag", false, QUORUM), |cluster| {
        crash_ahead_of_standbys(cluster, "BEGIN")?;
        cluster.primary_after(1).map(drop)
    });
}

#[test]
fn status_and_doctor_say_which_commits_wait_for_no_standby() {
    with(formed("claims-status", true, QUORUM), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let first = cluster.node(1);
        first.await_output(&["status"], "on, synchronous\n")?;
        let mut session = first.session()?;
        session.run(
            "CREATE ROLE app; ALTER ROLE app IN DATABASE postgres SET synchronous_commit = 'OFF'",
        )?;
        session.run("ALTER DATABASE template1 SET synchronous_commit = local")?;
        first.await_output(
            &["status"],
            "as for database template1, role app in database postgres",
        )?;
        first.await_output(&["doctor"], "lose the commits of database template1")?;

        first.change(&["config", "set", "synchronous_commit=off"])?;
        first.await_output(&["status"], "! node1: commits do not wait for standbys")?;
        first.await_output(&["doctor"], "node2: commits do not wait for standbys")?;
        first.change(&["config", "unset", "synchronous_commit"])?;

        first.change(&["remove", "node2", "--yes"])?;
        first.await_output(&["status"], "! commits wait for no standby")?;
        let (code, text) = first.pgraftctl(&["status"])?;
        expect(code != 0 && text.contains("on, asynchronous\n"), || format!("{code}: {text}"))
    });
}
