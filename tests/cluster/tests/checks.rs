//! The nodes check each other all the time, so a healthy `status` means that a failover works.

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{REPAIRED, SOON, await_value, equal, expect};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, wait_for, with};

fn formed(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, ..Options::default() })
}

/// Waits until `status` and the metrics of a node have a problem of this kind.
fn await_problem(node: &Node, kind: &str) -> Result<()> {
    wait_for(&format!("the cluster has the problem {kind}"), REPAIRED, || {
        let (code, status) = node.pgraftctl(&["status", "--json"])?;
        let metrics = Api::of(node).get("/metrics")?.text;
        let is_shown = status.contains(&format!("\"kind\": \"{kind}\""))
            && metrics.contains(&format!("ramd_cluster_problem{{kind=\"{kind}\""));
        if code == 4 && is_shown { Ok(Some(())) } else { Err(Failure::new(status)) }
    })
}

/// Kills the primary after node 2 was found unfit, although it has the highest priority.
fn is_passed_over(cluster: &mut Cluster) -> Result<()> {
    cluster.node(1).change(&["node", "node2", "--failover-priority", "5"])?;
    cluster.node(1).await_output(&["status", "--json"], "\"is_impaired\": true")?;
    cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
    cluster.node_mut(1).kill_all();
    equal(cluster.primary_after_within(1, SOON)?, 3, "the next primary")?;
    await_value(cluster.node(3), "SELECT count(*) FROM t", "1")
}

#[test]
fn a_standby_that_no_other_server_could_follow_is_reported_and_passed_over() {
    with(formed("checks-rules"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        cluster.node(2).reject_replication()?;
        await_problem(cluster.node(1), "standby_refused")?;
        is_passed_over(cluster)?;
        cluster.node(2).accept_replication()?;
        cluster.node(3).await_healthy_cluster()
    });
}

#[test]
fn a_standby_that_lacks_a_library_of_a_database_is_reported_and_passed_over() {
    with(formed("checks-library"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let mut session = cluster.node(1).session()?;
        let directory = session.value("SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'")?;
        let library = format!("{}/plpgsql.so", directory.unwrap_or_default());
        let install = |node: &Node| {
            node.account
                .run("/bin/cp", &[&library, &format!("{}/own.so", node.place.folder.display())])
        };
        [1, 3].into_iter().try_for_each(|id| install(cluster.node(id)).map(drop))?;
        session.run("CREATE DATABASE shop")?;
        let sql = "CREATE FUNCTION own() RETURNS language_handler \
                   AS '../own.so', 'plpgsql_call_handler' LANGUAGE c";
        let server = format!("{} dbname=shop", cluster.conninfo());
        cluster.node(1).run_program("psql", &["-X", &server, "-c", sql])?;
        await_problem(cluster.node(1), "missing_library")?;
        cluster
            .node(1)
            .await_output(&["switchover", "--to", "2", "--dry-run"], "no client could")?;
        is_passed_over(cluster)?;
        install(cluster.node(2))?;
        cluster.node(3).await_healthy_cluster()
    });
}

#[test]
fn a_primary_on_which_every_login_fails_hands_its_role_over() {
    with(formed("checks-logins"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let mut session = cluster.node(1).session()?;
        session.run("INSERT INTO t VALUES (1)")?;
        session.run("ALTER SYSTEM SET session_preload_libraries = missing")?;
        session.run("SELECT pg_reload_conf()")?;
        let node = cluster.node(2);
        node.await_output(&["status"], "NO WRITES: new sessions fail on node1")?;
        let primary = cluster.primary_after_within(1, REPAIRED)?;
        await_value(cluster.node(primary), "SELECT count(*) FROM t", "1")?;
        node.await_output(&["history"], "replaced node1, on which new sessions failed")
    });
}

#[test]
fn a_full_disk_of_the_raft_log_is_reported() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::prepare("checks-disk", options), |cluster| {
        let disk = cluster.small_disk_at(3, &cluster.node(3).raft(), 200)?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        let _ramds = cluster.start_healthy("")?;
        disk.fill()?;
        await_problem(cluster.node(1), "full_raft_disk")?;
        let (_, status) = cluster.node(1).pgraftctl(&["status"])?;
        expect(status.starts_with("Writes OK on node1"), || status)
    });
}
