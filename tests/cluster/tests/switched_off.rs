//! Members on which `postgresql_integration_enabled` or `auto_rejoin_enabled` is off.

use pgraft_cluster::check::{
    SOON, await_fenced, await_trouble, await_value, equal, expect, is_error,
};
use pgraft_cluster::{Cluster, Node, Options, Result, wait_for, with};

const KEY: &str = "postgresql_integration_enabled";
const IS_OFF: &str = "postgresql_integration_enabled is off";

fn form(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, ..Options::default() })
}

fn set_integration(node: &Node, value: &str) -> Result<()> {
    node.write_pgraft_conf(&node.pgraft_conf_with(&[(KEY, value)])?)?;
    node.change(&["restart", &node.id().to_string(), "--in-place", "--yes"]).map(drop)
}

#[test]
fn a_standby_without_the_integration_only_votes() {
    with(form("off-standby"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let (primary, node) = (cluster.node(1), cluster.node(2));
        primary.change(&["node", "2", "--failover-priority", "9", "--yes"])?;
        set_integration(node, "false")?;
        primary.await_output(&["status"], IS_OFF)?;
        let error = primary.session()?.error("SELECT pgraft_transfer_leadership(2)")?;
        is_error(&error, "55000", &[IS_OFF])?;
        primary.change(&["config", "set", "work_mem=5MB"])?;

        node.session()?.run("SELECT pgraft_force_election()")?;
        wait_for("the primary leads again", SOON, || {
            Ok(Some(primary.session()?.run("INSERT INTO t VALUES (1)")?))
        })?;

        cluster.kill_node(&mut ramds[0]);
        await_value(cluster.node(3), "INSERT INTO t VALUES (2) RETURNING 2", "2")?;
        ramds[0] = cluster.node(1).start_ramd()?;
        set_integration(cluster.node(2), "true")?;
        cluster.node(2).await_healthy_cluster()
    });
}

#[test]
fn a_primary_without_the_integration_is_replaced_only_on_request() {
    with(form("off-primary"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        set_integration(cluster.node(1), "false")?;
        cluster.node(2).await_output(&["status"], "no fence, and no automatic failover")?;
        cluster.node(2).await_output(&["switchover", "--dry-run"], "node1 has no fence")?;
        cluster.kill_node(&mut ramds[0]);
        await_trouble(cluster.node(2), "may still commit")?;
        cluster.node(2).change(&["failover", "--to", "2", "--yes"])?;
        cluster.node_mut(1).start()?;
        await_fenced(cluster.node(1))
    });
}

#[test]
fn a_promotion_by_hand_counts_while_the_integration_is_off_on_all_members() {
    with(form("off-all"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        [3, 2, 1].into_iter().try_for_each(|id| set_integration(cluster.node(id), "false"))?;
        cluster.node(2).await_output(&["status"], "does not control which server")?;
        cluster.kill_node(&mut ramds[0]);
        cluster.node(2).session()?.run("SELECT pg_promote()")?;
        cluster.node(2).session()?.run("INSERT INTO t VALUES (7)")?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_value(cluster.node(1), "SELECT primary_id FROM pgraft_status()", "2")?;

        for node in cluster.nodes() {
            node.write_pgraft_conf(&node.pgraft_conf_with(&[(KEY, "true")])?)?;
        }
        cluster.node(2).change(&["restart", "--all", "--in-place", "--yes"])?;
        cluster.node(2).await_healthy_cluster()?;
        cluster.nodes().iter().try_for_each(|node| await_value(node, "TABLE t", "7"))
    });
}

#[test]
fn a_rolling_restart_is_refused_if_the_primary_would_not_be_repaired() {
    with(form("off-rejoin"), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("auto_rejoin_enabled = off")?, cluster.node(2));
        let (code, text) = node.pgraftctl(&["restart", "--all", "--dry-run"])?;
        equal(code, 1, &text)?;
        expect(text.contains("--in-place"), || text.clone())?;
        node.await_output(&["switchover", "--dry-run"], "auto_rejoin_enabled is off")?;
        node.change(&["switchover", "--yes"])?;
        node.await_output(&["status"], "pgraftctl reinit node1")
    });
}
