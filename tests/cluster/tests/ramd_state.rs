//! ramd's state directory is deleted, or comes from a backup (docs/ramd.md).

use std::fs;

use pgraft_cluster::check::{await_did, await_streams, await_value, equal};
use pgraft_cluster::{Cluster, Node, Options, Result, with};

fn options() -> Options {
    Options { failover: true, ..Options::calm() }
}

/// Adds `fields` to the state of a node whose ramd is down.
fn add_to_state(node: &Node, fields: serde_json::Value) -> Result<()> {
    let mut state: serde_json::Value = serde_json::from_str(&node.ramd_state_file()).unwrap();
    state.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    node.account.write_file(&node.ramd_state().join("state.json"), &state.to_string())
}

#[test]
fn a_server_is_rewound_although_the_state_directory_was_deleted() {
    with(Cluster::form_with_table("state-deleted", options()), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let state = cluster.node(1).ramd_state();
        fs::rename(&state, state.with_added_extension("deleted")).unwrap();
        cluster.node_mut(1).kill_all();
        let next = cluster.primary_after(1)?;
        await_did(cluster.node(1), "rewind", "\"ok")?;
        await_streams(cluster.node(1), cluster.node(next))
    });
}

#[test]
fn the_record_of_a_completed_rewind_does_not_bring_old_files_back() {
    with(Cluster::form_with_table("state-rewind", options()), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node_mut(1).kill_all();
        let (next, node) = (cluster.node(cluster.primary_after(1)?), cluster.node(1));
        await_streams(node, next)?;
        ramds[0].terminate()?;

        let (saved, hba) = (node.ramd_state().join("own-files"), node.data().join("pg_hba.conf"));
        let rules = fs::read_to_string(&hba).unwrap();
        let label = fs::read_to_string(node.data().join("ramd.rewinds")).unwrap();
        node.account.write_file(&saved.with_extension("label"), label.trim_end())?;
        fs::rename(cluster.make_folder("own-files")?, &saved).unwrap();
        node.account.write_file(&saved.join("pg_hba.conf"), "# the rules of that time\n")?;
        add_to_state(node, serde_json::json!({ "repair": "rewinding" }))?;
        ramds[0] = node.start_ramd()?;
        node.await_healthy_cluster()?;
        equal(fs::read_to_string(&hba).unwrap(), rules, "pg_hba.conf")?;
        equal(node.ramd_did("rewind", ""), 1, "the number of rewinds")
    });
}

#[test]
fn the_record_of_a_completed_copy_does_not_remove_its_directories() {
    with(Cluster::form_with_table("state-copy", options()), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let wal = cluster.make_folder("wal")?;
        let node = cluster.node(2);
        node.change(&["stop", "2", "--yes"])?;
        fs::rename(node.data().join("pg_wal"), &wal).unwrap();
        std::os::unix::fs::symlink(&wal, node.data().join("pg_wal")).unwrap();
        node.change(&["reinit", "2", "--yes"])?;
        let used = node.data().join("pg_wal").read_link().unwrap();
        ramds[1].terminate()?;

        let fields = serde_json::json!({ "copy_requested": true, "copied_tablespaces": [used] });
        add_to_state(node, fields)?;
        ramds[1] = node.start_ramd()?;
        node.await_healthy_cluster()?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
        await_value(node, "SELECT count(*) FROM t", "1")?;
        equal((used.exists(), node.ramd_did("clone", "")), (true, 1), "its WAL, and the copies")
    });
}
