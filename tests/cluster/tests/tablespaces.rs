//! Clusters with a tablespace outside the data directories: failover, rewind and copy.

mod layouts;

use std::time::Duration;

use layouts::{lose_slot, with_tablespace};
use pgraft_cluster::check::{SOON, await_did, await_value, equal};
use pgraft_cluster::{Cluster, Node, Result, Stop, wait_for, with};

/// The time limit of a rewind or a copy, with starts and pauses, on a busy machine.
const BACK_AT_MOST: Duration = Duration::from_secs(90);

fn write(node: &Node, rows: u32) -> Result<()> {
    let sql = format!("INSERT INTO t SELECT generate_series(1, {rows})");
    wait_for("rows are written", SOON, || Ok(node.session()?.run(&sql).ok()))
}

/// Waits until a node streams from the primary, and has its rows.
fn await_rows(cluster: &Cluster, id: u32, primary: u32) -> Result<()> {
    let streams = format!(
        "SELECT EXISTS (SELECT FROM pg_stat_replication \
         WHERE application_name = 'pgraft_{id}' AND state = 'streaming')"
    );
    let count = "SELECT count(*) FROM t";
    wait_for(&format!("node {id} has the rows"), BACK_AT_MOST, || {
        let mut session = cluster.node(primary).session()?;
        let rows = session.value(count)?;
        let same = session.is_true(&streams)? && cluster.node(id).session()?.value(count)? == rows;
        Ok(same.then_some(()))
    })
}

#[test]
fn a_server_with_tablespaces_is_rewound_and_cloned_when_its_slot_has_lost_its_wal() {
    with(with_tablespace("tablespaces", ""), |cluster| {
        cluster.node(1).configure_ramd("")?;
        let mut ramd = cluster.node(1).start_ramd()?;
        write(cluster.node(1), 1000)?;
        cluster.kill_node(&mut ramd);
        let new = cluster.primary_after(1)?;
        write(cluster.node(new), 500)?;
        ramd = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "rewind", "\"ok")?;
        await_rows(cluster, 1, new)?;
        equal(cluster.node(1).ramd_did("clone", ""), 0, "copies")?;

        // While the node is down, its slot loses WAL that it needs. The second copy replaces the
        // first one.
        for copies in 1..=2 {
            ramd.kill();
            cluster.node_mut(1).stop(Stop::Fast)?;
            lose_slot(cluster.node(new), 1)?;
            ramd = cluster.node(1).start_ramd()?;
            wait_for("node 1 is copied", BACK_AT_MOST, || {
                Ok((cluster.node(1).ramd_did("clone", "\"ok") == copies).then_some(()))
            })?;
            await_rows(cluster, 1, new)?;
        }
        drop(ramd);
        Ok(())
    });
}

#[test]
fn the_replay_does_not_hide_that_a_standby_has_lost_a_tablespace() {
    with(with_tablespace("lost-tablespace", ""), |cluster| {
        write(cluster.node(1), 1000)?;
        cluster.node(1).session()?.run("CREATE TABLE cold TABLESPACE outside AS TABLE t")?;
        let _ramds = cluster.start_healthy("")?;
        let standby = cluster.node(2);
        await_value(standby, "SELECT count(*) FROM cold", "1000")?;
        standby.change(&["restart", "node2", "--yes"])?;
        standby.change(&["stop", "node2", "--yes"])?;
        let script = "rm -r \"$0\"/pg_tblspc/*/PG_*";
        standby.account.run("/bin/sh", &["-c", script, &standby.data().to_string_lossy()])?;
        cluster.node(1).session()?.run("CREATE TABLE new (a int) TABLESPACE outside")?;
        standby.pgraftctl(&["start", "node2"])?;
        await_did(standby, "clone", "\"ok")?;
        await_rows(cluster, 2, 1)?;
        await_value(standby, "SELECT count(*) FROM cold", "1000")
    });
}

#[test]
fn status_says_why_a_standby_cannot_replay_the_creation_of_a_tablespace() {
    with(with_tablespace("no-location", ""), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let (primary, standby) = (cluster.node(1), cluster.node(2));
        cluster.node(3).change(&["stop", "node3", "--yes"])?;
        standby.change(&["stop", "node2", "--yes"])?;
        let location = primary.place.folder.join("more").to_string_lossy().into_owned();
        primary.account.run("/bin/mkdir", &[&location])?;
        primary.session()?.run(&format!("CREATE TABLESPACE more LOCATION '{location}'"))?;
        primary.session()?.run("DROP TABLESPACE more")?;
        primary.account.run("/bin/rmdir", &[&location])?;
        standby.pgraftctl(&["start", "node2"])?;
        primary.await_output(&["status"], "/more\" does not exist")?;
        primary.account.run("/bin/mkdir", &[&location])?;
        await_rows(cluster, 2, 1)
    });
}
