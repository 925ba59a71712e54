//! Nodes whose address changes, or whose `raft_data_dir` is moved or deleted.

use super::*;

#[test]
fn members_find_each_other_after_all_have_moved() {
    with(Cluster::form_with_table("lost-addresses", options(3, "")), |cluster| {
        cluster.stop_all(Stop::Immediate)?;
        let address = |node: &Node| node.raft_address().replace("127.0.0.1", "127.0.0.2");
        let peers = Vec::from_iter(cluster.nodes().iter().map(address)).join(",");
        for node in cluster.nodes() {
            node.configure(true, "listen_addresses = '127.0.0.1, 127.0.0.2'")?;
            node.write_pgraft_conf(&node.pgraft_conf_with(&[
                ("raft_bind_address", "127.0.0.2"),
                ("raft_advertise_address", &address(node)),
                ("raft_peer_addresses", &peers),
            ])?)?;
        }
        cluster.start_all()?;
        let primary = cluster.node(cluster.await_primary(SOON)?);
        let moved = "SELECT count(*) FROM pgraft_get_nodes() WHERE address = '127.0.0.2'";
        await_value(primary, moved, "3")?;
        run(primary, INSERT)?;
        cluster.nodes().iter().try_for_each(|node| await_value(node, ROWS, "1"))
    });
}

#[test]
fn a_member_finds_one_that_has_moved_just_before_a_power_cut() {
    with(Cluster::form_with_table("lost-moved", options(3, "")), |cluster| {
        let relocate = |node: &Node| {
            let address = node.raft_address().replace("127.0.0.1", "127.0.0.2");
            let changes =
                [("raft_bind_address", "127.0.0.2"), ("raft_advertise_address", &address)];
            node.write_pgraft_conf(&node.pgraft_conf_with(&changes)?)
        };
        let moved = "SELECT count(*) FROM pgraft_get_nodes() WHERE address = '127.0.0.2'";
        relocate(cluster.node(2))?;
        run(cluster.node(2), "SELECT pgraft_stop()")?;
        run(cluster.node(2), "SELECT pgraft_start()")?;
        await_value(cluster.node(3), moved, "1")?;
        cluster.kill_together(&[1, 2, 3]);
        relocate(cluster.node(3))?;
        [2, 3].into_iter().try_for_each(|id| cluster.node_mut(id).start())?;
        await_value(cluster.node(3), moved, "2")
    });
}

#[test]
fn a_new_raft_port_must_be_advertised_and_applies_to_the_stand_in() {
    with(Cluster::form_with_table("lost-port", options(3, "")), |cluster| {
        let (_ramds, spare) = (cluster.start_healthy("")?, cluster.add_place()?);
        let (node, address) = (cluster.node(2), cluster.node(spare).raft_address());
        let (port, good) =
            (cluster.node(spare).place.raft_port.to_string(), node.pgraft_conf_with(&[])?);
        for (key, value) in [
            ("raft_bind_address", "127.0.0.99"),
            ("raft_advertise_address", &address),
            ("postgresql_shmem_key", "0"),
            ("raft_cluster_id", "another"),
        ] {
            node.write_pgraft_conf(&node.pgraft_conf_with(&[(key, value)])?)?;
            refuses(node, &["restart", "--all", "--dry-run"], key)?;
            node.write_pgraft_conf(&good)?;
        }
        run(node, "ALTER SYSTEM SET hot_standby = off")?;
        refuses(node, &["restart", "--all", "--dry-run"], "hot_standby")?;
        run(node, "ALTER SYSTEM RESET hot_standby")?;
        run(node, "ALTER SYSTEM SET listen_addresses = '127.0.0.2'")?;
        refuses(node, &["restart", "--all", "--dry-run"], "listen_addresses")?;
        run(node, "ALTER SYSTEM RESET listen_addresses")?;
        let other = format!("127.0.0.99:{}", node.place.raft_port);
        let both = [("raft_bind_address", "127.0.0.99"), ("raft_advertise_address", &other)];
        node.write_pgraft_conf(&node.pgraft_conf_with(&both)?)?;
        refuses(node, &["restart", "--all", "--dry-run"], "listen_addresses")?;
        node.write_pgraft_conf(&good)?;
        node.write_pgraft_conf(&node.pgraft_conf_with(&[("raft_port", &port)])?)?;
        refuses(node, &["restart", "--all", "--yes"], "raft_advertise_address")?;
        node.write_pgraft_conf(&node.pgraft_conf_with(&[("raft_advertise_address", &address)])?)?;
        node.change(&["stop", "2", "--yes"])?;
        let moved = "SELECT port FROM pgraft_get_nodes() WHERE node_id = 2";
        await_value(cluster.node(1), moved, &port)?;
        node.change(&["start", "2", "--yes"])?;
        node.await_healthy_cluster()?;

        // The next node of a rolling restart may move at once.
        let back = [("raft_advertise_address", &*node.raft_address())];
        node.write_pgraft_conf(&good)?;
        node.write_pgraft_conf(&node.pgraft_conf_with(&back)?)?;
        let restart = "/api/v1/nodes/2/restart";
        equal(Api::of(node).post(restart, "")?.status, 200, "the restart")?;
        let known = cluster.node(1).session()?.value(moved)?;
        equal(known, Some(node.place.raft_port.to_string()), "the port that the primary knows")
    });
}

#[test]
fn a_rolling_restart_ends_at_a_server_to_which_others_cannot_connect() {
    let options = Options { failover: true, ..Options::calm() };
    with(Cluster::form("lost-listen", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        // The checks before the restart accept this value, but PostgreSQL then ignores IPv4.
        for node in cluster.nodes() {
            run(node, "ALTER SYSTEM SET listen_addresses = '::'")?;
        }
        let (mut first, mut third) = (cluster.node(1).session()?, cluster.node(3).session()?);
        for _ in 0..2 {
            let (code, text) =
                cluster.node(1).pgraftctl(&["restart", "--all", "--in-place", "--yes"])?;
            expect(code == 1 && text.contains("node1 cannot connect to node2"), || text)?;
        }
        first.run("SELECT 1")?;
        third.run("SELECT 1")?;
        let (code, text) = cluster.node(3).pgraftctl(&["restart", "1", "--in-place", "--yes"])?;
        expect(code == 1 && text.contains("cannot connect to node1"), || text)
    });
}

#[test]
fn a_node_whose_raft_directory_was_deleted_is_reported_before_its_restart() {
    let options = Options { failover: true, ..Options::calm() };
    with(Cluster::form("lost-files", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(2));
        remove(&node.raft())?;
        refuses(node, &["restart", "2", "--yes"], "has lost its files")?;
        cluster.node(1).await_output(&["status"], "has lost the files in its raft_data_dir")?;
        equal(cluster.node(1).pgraftctl(&["status"])?.0, 4, "the exit status")?;
        node.await_output(&["doctor"], "has lost its files")
    });
}

#[test]
fn a_job_that_deletes_log_files_on_all_nodes_loses_nothing() {
    with(Cluster::form("lost-cleanup", options(3, "")), |cluster| {
        let put = |cluster: &Cluster, key| {
            run(cluster.node(1), &format!("SELECT pgraft_kv_put('{key}', 'kept')"))
        };
        put(cluster, "before")?;
        for node in cluster.nodes() {
            remove(&node.raft().join("log"))?;
        }
        put(cluster, "meanwhile")?;
        cluster
            .nodes()
            .iter()
            .try_for_each(|node| await_log(node, "that was deleted").map(drop))?;
        put(cluster, "after")?;
        cluster.kill_together(&[1, 2, 3]);
        cluster.start_all()?;
        cluster.await_primary(SOON)?;
        for id in [1, 2, 3] {
            await_value(cluster.node(id), "SELECT pgraft_kv_get('after')", "kept")?;
        }
        for id in [1, 2, 3] {
            remove(&cluster.node(id).raft().join("log"))?;
            cluster.node_mut(id).stop(Stop::Fast)?;
        }
        cluster.start_all()?;
        let values = "SELECT pgraft_kv_get('before') || pgraft_kv_get('meanwhile') \
            || pgraft_kv_get('after')";
        await_value(cluster.node(cluster.await_primary(SOON)?), values, "keptkeptkept")
    });
}

#[test]
fn the_stand_in_restores_its_deleted_log_when_ramd_exits() {
    with(Cluster::form("lost-cleanup-ramd", options(3, "")), |cluster| {
        let (mut ramds, node) = (cluster.start_healthy("")?, cluster.node(3));
        node.change(&["stop", "3", "--yes"])?;
        let votes = || Ok(ramds[2].log().contains("ramd votes for this node").then_some(()));
        wait_for("ramd votes", SOON, votes)?;
        remove(&node.raft().join("log"))?;
        ramds[2].terminate()?;
        let segments = fs::read_dir(node.raft().join("log")).map_or(0, Iterator::count);
        equal(segments, 1, "the number of segments")
    });
}

#[test]
fn ramd_follows_a_raft_directory_when_it_is_moved() {
    with(Cluster::form_with_table("lost-directory", options(3, "")), |cluster| {
        let (mut ramds, spare) = (cluster.start_healthy("")?, cluster.add_place()?);
        let new = cluster.node(2).raft().with_file_name("moved");
        let (node, key) = (cluster.node(2), cluster.node(spare).place.shmem_key.to_string());
        let changes = [("raft_data_dir", &*new.to_string_lossy()), ("postgresql_shmem_key", &key)];
        node.write_pgraft_conf(&node.pgraft_conf_with(&changes)?)?;
        ramds[1].kill();
        ramds[1] = node.start_ramd()?;
        node.await_healthy_cluster()?;
        refuses(node, &["restart", "--all", "--yes"], "its files are in")?;
        node.copy_folder(&node.raft(), &new)?;
        refuses(node, &["restart", "2", "--yes"], "its files are in")?;
        remove(&new)?;

        run(node, "SELECT pgraft_stop()")?;
        fs::rename(node.raft(), &new).map_err(Failure::while_doing("move the directory"))?;
        run(node, "SELECT pgraft_start()")?;
        node.await_healthy_cluster()?;
        // Node 1 keeps its majority only by the stand-in of node 2.
        node.change(&["stop", "2", "--yes"])?;
        run(cluster.node(3), "SELECT pgraft_stop()")?;
        await_value(cluster.node(1), "SELECT pgraft_kv_put('a', 'b') IS NOT NULL", "t")
    });
}
