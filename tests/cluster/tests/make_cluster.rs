//! `make cluster` creates a cluster, and repairs it regardless of which servers and ramds are down.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use pgraft_cluster::check::{SOON, equal, expect};
use pgraft_cluster::{Cluster, Failure, Options, Result, Stop, repetitions, with};

/// Creates the folders of three nodes without any files of a server.
fn places(name: &str) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(name, Options { nodes: 0, ..Options::default() })?;
    for _ in 0..3 {
        cluster.add_place()?;
    }
    Ok(cluster)
}

/// Runs the script of `make cluster` with the folder and the ports of the nodes.
fn local(cluster: &Cluster, command: &str) -> Result<String> {
    let first = &cluster.node(1).place;
    let output = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("local"))
        .arg(command)
        .env("PG_CONFIG", &cluster.install().pg_config)
        .env("CLUSTER_FOLDER", first.folder.parent().unwrap_or(&first.folder))
        .env("CLUSTER_PORT", first.pg_port.to_string())
        .env_remove("CLUSTER_SHAPE")
        .output()
        .map_err(Failure::while_doing("run tests/cluster/local"))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    expect(output.status.success(), || format!("{command}: {text}")).map(|()| text)
}

/// The nodes whose servers and ramds are down. Bit 0 is the primary; the others follow by id.
#[derive(Clone, Copy, Debug)]
struct Down {
    servers: u8,
    ramds: u8,
}

/// Ends these servers and ramds, and starts them again with one call.
fn repair(cluster: &mut Cluster, down: Down) -> Result<()> {
    let primary = cluster.await_primary(SOON)?;
    println!("primary {primary}, {down:?}");
    let others = (1..=3).filter(|id| *id != primary);
    let ids: Vec<u32> = std::iter::once(primary).chain(others).collect();
    let of = |set: u8| ids.iter().enumerate().filter(move |(bit, _)| set >> bit & 1 == 1);
    for (_, id) in of(down.ramds) {
        cluster.node(*id).end_ramd()?;
    }
    for (_, id) in of(down.servers) {
        // Half of the combinations shut the servers down properly.
        match (down.servers ^ down.ramds).count_ones() % 2 {
            0 => cluster.node_mut(*id).kill_all(),
            _ => cluster.node_mut(*id).stop(Stop::Fast)?,
        }
    }
    local(cluster, "up")?;
    cluster.settled_primary(SOON)?;
    let again = local(cluster, "up")?;
    expect(!again.contains("starting ramd") && !again.contains("starting PostgreSQL"), || again)
}

#[test]
fn make_cluster_restarts_all_stopped_servers_and_daemons() {
    // The primary and a standby are each down with their ramd, without it, and not at all.
    let some = vec![(0b001, 0b010), (0b011, 0b001), (0b110, 0b111), (0b111, 0b111)];
    let all = (0..8).flat_map(|servers| (0..8).map(move |ramds| (servers, ramds))).collect();
    with(places("make-cluster"), |cluster| {
        local(cluster, "up")?;
        let mut combinations = repetitions(some, all).into_iter();
        combinations.try_for_each(|(servers, ramds)| repair(cluster, Down { servers, ramds }))
    });
}

#[test]
fn make_cluster_stops_a_cluster_and_starts_it_in_a_folder_that_was_moved() {
    with(places("make-cluster-moved"), |cluster| {
        let api = TcpListener::bind(("127.0.0.1", cluster.node(1).place.pg_port + 20));
        let api = api.map_err(Failure::while_doing("take the port of ramd"))?;
        let refusal = local(cluster, "up").err().map(|failure| failure.to_string());
        expect(refusal.as_ref().is_some_and(|text| text.contains("in use")), || {
            format!("{refusal:?}")
        })?;
        drop(api);
        local(cluster, "up")?;
        let primary = cluster.await_primary(SOON)?;
        cluster.node(primary).session()?.run("CREATE TABLE kept ()")?;
        local(cluster, "stop")?;
        equal(cluster.running().count(), 0, "servers that run")?;
        let moved = cluster.make_folder("moved #2")?;
        for name in ["secret", "node1", "node2", "node3"] {
            std::fs::rename(cluster.folder().join(name), moved.join(name))
                .map_err(Failure::while_doing(format!("move {name}")))?;
        }
        for node in cluster.nodes_mut() {
            node.place.folder = moved.join(format!("node{}", node.id()));
        }
        local(cluster, "up")?;
        let primary = cluster.await_primary(SOON)?;
        let mut session = cluster.node(primary).session()?;
        session.run("TABLE kept")?;
        expect(session.is_true("SELECT count(*) = 3 FROM pgraft_get_nodes()")?, || {
            "the moved nodes form another cluster".to_owned()
        })?;
        local(cluster, "clean")?;
        expect(!moved.exists(), || "the files are still there".to_owned())
    });
}
