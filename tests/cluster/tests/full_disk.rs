//! Commands at a cluster in which a disk is full.

use pgraft_cluster::check::{await_value, expect, pause_sender};
use pgraft_cluster::{Cluster, Options, Result, with};

/// Runs a test on three servers in quorum mode. The disk of node 2 is full.
fn with_full_standby(name: &str, test: impl FnOnce(&mut Cluster) -> Result<()>) {
    let pgraft = "synchronous_mode = quorum".into();
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::prepare(name, options), |cluster| {
        let disk = cluster.small_disk(2, 700)?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        let ramds = cluster.start_healthy("")?;
        cluster.node(1).session()?.run("CREATE TABLE t AS SELECT 1 AS a")?;
        (2..=3).try_for_each(|id| await_value(cluster.node(id), "SELECT count(*) FROM t", "1"))?;
        disk.fill()?;
        let outcome = cluster.node(3).await_output(&["status"], "of node2 is full");
        let outcome = outcome.and_then(|()| test(cluster));
        drop(ramds);
        cluster.node_mut(2).end();
        outcome.and(disk.remove())
    });
}

fn dry_run_says(cluster: &Cluster, command: &[&str], part: &str) -> Result<()> {
    let (_, text) = cluster.node(3).pgraftctl(&[command, &["--dry-run"]].concat())?;
    expect(text.contains(part), || format!("{command:?}: {text}"))
}

#[test]
fn commands_report_a_full_disk_before_they_act() {
    with_full_standby("full-plans", |cluster| {
        dry_run_says(cluster, &["restart", "node2"], "is full")?;
        dry_run_says(cluster, &["restart", "--all"], "is full")?;
        let (_, text) = cluster.node(3).pgraftctl(&["reinit", "node2", "--yes"])?;
        expect(text.contains("is full"), || text.clone())?;
        dry_run_says(cluster, &["switchover", "--to", "node2"], "raft_data_dir of node2 is full")
    });
}

/// A standby with a full disk confirms commits, but cannot change the settings that would pause it.
#[test]
fn a_manual_failover_keeps_the_commits_of_a_standby_with_a_full_disk() {
    with_full_standby("full-failover", |cluster| {
        cluster.node(1).change(&["pause"])?;
        pause_sender(cluster.node(1), 3)?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (2)")?;
        cluster.node_mut(1).kill_all();
        let failover = ["failover", "--to", "node3", "--dry-run"];
        cluster.node(3).await_output(&failover, "WARNING: commits will wait")?;
        let (_, text) = cluster.node(3).pgraftctl(&["failover", "--to", "node2", "--yes"])?;
        expect(text.contains("No space left on device"), || text.clone())?;
        cluster.node(3).change(&["failover", "--to", "node3", "--yes"])?;
        await_value(cluster.node(3), "SELECT count(*) FROM t", "2")
    });
}

#[test]
fn status_reports_a_full_tablespace_until_it_has_space_again() {
    let options = Options { nodes: 1, failover: true, ..Options::default() };
    with(Cluster::form("full-tablespace", options), |cluster| {
        let (ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        let location = node.place.folder.join("space");
        let disk = cluster.small_disk_at(1, &location, 20)?;
        node.session()?.run(&format!("CREATE TABLESPACE s LOCATION '{}'", location.display()))?;
        disk.fill()?;
        node.await_output(&["status"], "but a tablespace is full")?;
        node.await_output(&["status"], "the file system of a tablespace of node1 is full")?;
        disk.empty()?;
        node.await_output(&["status"], "Writes OK on node1\n")?;
        drop(ramds);
        cluster.node_mut(1).end();
        disk.remove()
    });
}

#[test]
fn a_file_system_without_inodes_is_full() {
    let options = Options { nodes: 1, failover: true, ..Options::default() };
    with(Cluster::prepare("full-inodes", options), |cluster| {
        let disk = cluster.small_disk(1, 2000)?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        let ramds = cluster.start_healthy("")?;
        disk.use_up_inodes()?;
        let outcome = cluster.node(1).await_output(&["status"], "but its disk is full");
        drop(ramds);
        cluster.node_mut(1).end();
        outcome.and(disk.remove())
    });
}
