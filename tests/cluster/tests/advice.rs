//! Settings that would make a later failover fail: pgraft logs a warning when it starts, and
//! `ramd --validate` prints the same.

use pgraft_cluster::check::{SOON, await_did, await_value, equal, expect};
use pgraft_cluster::{Cluster, Node, Options, Result, Stop, wait_for, with};

const NO_REWIND: &str = "neither wal_log_hints nor data checksums are on: if this server becomes \
                         a deposed primary, pg_rewind cannot bring it back";

/// Enables or disables data checksums on a stopped server, regardless of the default of initdb.
fn set_checksums(node: &Node, on: bool) -> Result<()> {
    let data = node.data().display().to_string();
    let control = node.run_program("pg_controldata", &["-D", &data])?;
    let version = control.lines().find_map(|line| line.strip_prefix("Data page checksum version:"));
    if version.is_some_and(|version| (version.trim() != "0") != on) {
        let how = if on { "--enable" } else { "--disable" };
        node.run_program("pg_checksums", &[how, "--no-sync", "-D", &data])?;
    }
    Ok(())
}

#[test]
fn the_log_warns_of_settings_that_prevent_pg_rewind() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::prepare("advice", options), |cluster| {
        for (id, hints, checksums) in [(1, "off", false), (2, "off", true), (3, "on", false)] {
            let node = cluster.node(id);
            set_checksums(node, checksums)?;
            node.configure(true, &format!("fsync = off\nwal_log_hints = {hints}\n"))?;
            node.configure_ramd("")?;
            let output = node.run_ramd(&["--validate"])?;
            let warnings = String::from_utf8_lossy(&output.stderr).into_owned();
            let expected = usize::from(id == 1);
            let counts = (warnings.lines().count(), warnings.matches(NO_REWIND).count());
            equal(counts, (expected, expected), &format!("node {id}: {warnings}"))?;
        }
        cluster.start_all()?;
        cluster.init_and_start()?;
        for node in cluster.nodes() {
            // The worker writes this file after it has logged the warnings.
            wait_for("pgraft has made slots", SOON, || {
                let slots = "SELECT count(*) = 2 FROM pg_replication_slots";
                Ok(node.session()?.is_true(slots)?.then_some(()))
            })?;
        }
        wait_for("node 1 logs a warning", SOON, || {
            Ok(cluster.node(1).log().contains(NO_REWIND).then_some(()))
        })?;
        for id in [2, 3] {
            let log = cluster.node(id).log();
            expect(!log.contains("pg_rewind"), || format!("node {id} logs:\n{log}"))?;
        }
        // Each worker logs the warning once.
        let told = |cluster: &Cluster| cluster.node(1).log().matches(NO_REWIND).count();
        equal(told(cluster), 1, "lines in the log")?;
        cluster.node_mut(1).stop(pgraft_cluster::Stop::Fast)?;
        cluster.node_mut(1).start()?;
        wait_for("node 1 logs the warning again", SOON, || Ok((told(cluster) == 2).then_some(())))
    });
}

#[test]
fn a_server_without_the_checksums_of_the_primary_is_not_rewound() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table("checksums", options), |cluster| {
        cluster.node(1).session()?.run("SELECT pgraft_pause()")?;
        for id in 1..=3 {
            let node = cluster.node_mut(id);
            node.stop(Stop::Fast)?;
            set_checksums(node, id != 1)?;
            node.start()?;
        }
        let mut ramds = cluster.start_ramds("")?;
        cluster.node(1).await_output(&["status"], "Writes OK on node1")?;
        cluster.node(1).change(&["resume"])?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (1); CHECKPOINT")?;
        cluster.node(1).await_healthy_cluster()?;
        cluster.kill_node(&mut ramds[0]);
        cluster.primary_after_within(1, SOON)?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "clone", "")?;
        await_value(cluster.node(1), "SELECT count(*) FROM t", "1")
    });
}
