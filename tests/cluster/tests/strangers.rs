//! Servers that stream in the name of a member: copies of its machine, and removed nodes.

use std::thread::{JoinHandle, spawn};
use std::time::Duration;

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{
    SOON, await_log, await_streams, await_trouble, await_value, await_worker, equal, expect,
    pause_sender,
};
use pgraft_cluster::consumers::Connector;
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, Stop, holds_for, wait_for, with};

const STREAMS: &str = "SELECT count(*) FROM pg_stat_wal_receiver WHERE status = 'streaming'";
const A_WHILE: Duration = Duration::from_millis(1500);

fn formed(name: &str, nodes: u32, pgraft: &str) -> Result<Cluster> {
    let options = Options {
        nodes,
        failover: true,
        postgresql: "wal_level = logical\nhot_standby_feedback = on\n".to_owned(),
        pgraft: format!("synchronous_mode = quorum\n{pgraft}"),
        ..Options::default()
    };
    let cluster = Cluster::form_with_table(name, options)?;
    cluster.await_mode(1, SOON)?;
    Ok(cluster)
}

/// Starts a copy of node 3's machine without pgraft. It asks for the slot as often as the node
/// does.
fn start_copy(cluster: &mut Cluster) -> Result<u32> {
    let id = cluster.add_place()?;
    let (copy, port) = (cluster.node(id), cluster.node(1).place.pg_port);
    copy.base_backup(cluster.node(1))?;
    let settings = "fsync = off\nmax_worker_processes = 16\nwal_retrieve_retry_interval = 500ms";
    copy.configure(false, settings)?;
    let conninfo = format!("host=127.0.0.1 port={port} user=postgres application_name=pgraft_3");
    copy.alter(&format!("primary_conninfo = '{conninfo}'\nprimary_slot_name = 'pgraft_3'"))?;
    cluster.node_mut(id).start()?;
    Ok(id)
}

fn begin(node: &Node, sql: &'static str) -> Result<JoinHandle<Result<Option<String>>>> {
    let mut session = node.session()?;
    Ok(spawn(move || Ok(session.value(sql)?)))
}

fn outcome<T>(running: JoinHandle<Result<T>>) -> Result<T> {
    running.join().map_err(|_| Failure::new("a client's thread panicked"))?
}

#[test]
fn a_copy_with_the_slot_of_a_lost_standby_confirms_nothing_and_gives_the_slot_back() {
    with(formed("strangers-copy", 3, ""), |cluster| {
        let copy = start_copy(cluster)?;
        let stalled = pause_sender(cluster.node(1), 2)?;
        cluster.node_mut(3).kill_all();
        await_value(cluster.node(copy), STREAMS, "1")?;
        let commit = begin(cluster.node(1), "INSERT INTO t VALUES (1) RETURNING a")?;
        await_value(cluster.node(copy), "SELECT count(*) FROM t", "1")?;
        await_trouble(cluster.node(1), "slot of node 3 does not count")?;
        expect(!commit.is_finished(), || "the copy has confirmed a commit".to_owned())?;

        cluster.node_mut(3).start()?;
        await_value(cluster.node(3), "SELECT count(*) FROM t", "1")?;
        outcome(commit)?;
        stalled.resume();
        await_log(cluster.node(1), "it has the slot of node 3, but does not serve that node")?;
        await_trouble(cluster.node(1), "another server than node 3 has used the slot").map(drop)
    });
}

#[test]
fn a_copy_releases_no_changes_to_consumers() {
    with(formed("strangers-decoding", 3, "synchronous_node_count = 2"), |cluster| {
        let mut session = cluster.node(1).session()?;
        session.run("CREATE PUBLICATION changes FOR TABLE t")?;
        session.run(
            "SELECT pg_create_logical_replication_slot('s', 'test_decoding', failover => true)",
        )?;
        let connector = Connector::start(cluster)?;
        await_value(cluster.node(1), "SHOW synchronized_standby_slots", "pgraft_2, pgraft_3")?;
        let copy = start_copy(cluster)?;
        cluster.node_mut(3).kill_all();
        await_value(cluster.node(copy), STREAMS, "1")?;

        session.run("SET synchronous_commit = local; INSERT INTO t VALUES (1)")?;
        await_value(cluster.node(copy), "SELECT count(*) FROM t", "1")?;
        const READ: &str = "SELECT count(*) FROM pg_logical_slot_get_changes('s', NULL, NULL) \
                            WHERE data ~ 'INSERT'";
        let reader = begin(cluster.node(1), READ)?;
        holds_for("the consumers wait for node 3", A_WHILE, || {
            Ok(connector.rows().is_empty() && !reader.is_finished())
        })?;
        cluster.node_mut(3).start()?;
        equal(outcome(reader)?.as_deref(), Some("1"), "changes read by SQL")?;
        wait_for("the connector has the row", SOON, || {
            equal(connector.rows(), vec![1], "").map(Some)
        })
    });
}

#[test]
fn members_vouch_again_on_idle_connections_after_a_restart_of_the_worker() {
    with(formed("strangers-worker", 3, ""), |cluster| {
        const SENDERS: &str =
            "SELECT string_agg(pid::text, ' ' ORDER BY pid) FROM pg_stat_replication";
        const HAS_TIME: &str =
            "SELECT last_msg_receipt_time - last_msg_send_time < '1 s' FROM pg_stat_wal_receiver";
        let primary = cluster.node(1);
        primary.session()?.run("INSERT INTO t VALUES (1)")?;
        let senders = primary.session()?.value(SENDERS)?;
        await_worker(primary)?.signal(rustix::process::Signal::TERM);
        await_log(primary, "consensus has stopped on this node")?;
        wait_for("a commit", SOON, || {
            Ok(Some(primary.session()?.run("INSERT INTO t VALUES (2)")?))
        })?;
        equal(primary.session()?.value(SENDERS)?, senders, "the WAL senders")?;
        wait_for("messages have the time again instead of the mark", SOON, || {
            primary.session()?.run("INSERT INTO t VALUES (3)")?;
            Ok(cluster.node(2).session()?.is_true(HAS_TIME)?.then_some(()))
        })
    });
}

#[test]
fn a_removed_node_loses_its_slot_stops_following_and_may_return() {
    with(formed("strangers-removed", 3, ""), |cluster| {
        const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ '_3'";
        let _ramds = cluster.start_healthy("")?;
        let (primary, removed) = (cluster.node(1), cluster.node(3));
        primary.change(&["remove", "node3", "--yes"])?;
        await_value(primary, SLOTS, "0")?;
        await_value(removed, "SHOW primary_conninfo", "")?;
        await_value(removed, "SELECT count(*) FROM pg_replication_slots", "0")?;
        for path in ["/replica", "/read-only", "/health", "/readiness"] {
            equal(Api::of(removed).get(path)?.status, 503, path)?;
        }
        await_value(primary, "SELECT pgraft_next_node_id()", "4")?;

        primary.change(&["join", "3", &removed.raft_address()])?;
        await_streams(removed, primary)?;
        primary.await_healthy_cluster()
    });
}

#[test]
fn a_node_that_was_removed_before_a_recovery_may_return() {
    with(formed("strangers-recovered", 3, ""), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["remove", "node3", "--yes"])?;
        await_value(cluster.node(3), "SHOW primary_conninfo", "")?;
        cluster.kill_node(&mut ramds[1]);
        let (primary, removed) = (cluster.node(1), cluster.node(3));
        primary.await_output(&["recover"], "add --give-up")?;
        primary.change(&["recover", "--give-up", "2", "--yes"])?;

        for (id, is_lost) in [(2, true), (3, false)] {
            let address = cluster.node(id).raft_address();
            let (code, text) = primary.pgraftctl(&["join", &id.to_string(), &address])?;
            equal((code, text.contains("has not connected")), (0, is_lost), &text)?;
        }
        await_streams(removed, primary)
    });
}

#[test]
fn a_removed_server_without_pgraft_does_not_confirm_for_the_next_node_with_its_id() {
    with(formed("strangers-id", 3, ""), |cluster| {
        cluster.node(3).session()?.run("SELECT pgraft_stop()")?;
        let mut session = cluster.node(1).session()?;
        session.run("SELECT pgraft_remove_node(3)")?;
        await_log(cluster.node(1), "because node 3 was removed from the cluster")?;
        cluster.node_mut(3).stop(Stop::Fast)?;

        let id = cluster.add_node()?;
        let new = cluster.node(id);
        new.write_pgraft_conf(&new.pgraft_conf_with(&[("raft_node_id", "3")])?)?;
        session.run(&format!("SELECT pgraft_add_node('{}', 3)", new.raft_address()))?;
        cluster.node_mut(3).start()?;
        await_value(cluster.node(3), STREAMS, "1")?;
        cluster.node_mut(id).start()?;
        cluster.node(id).session()?.run("SELECT pgraft_init(); SELECT pgraft_start()")?;
        await_value(
            cluster.node(1),
            "SHOW synchronous_standby_names",
            "ANY 1 (pgraft_2, pgraft_3)",
        )?;

        let stalled = pause_sender(cluster.node(1), 2)?;
        session.run("INSERT INTO t VALUES (1)")?;
        cluster.node_mut(1).kill_all();
        stalled.kill();
        let next = wait_for("a new primary", SOON, || {
            Ok([2, id].into_iter().find(|id| cluster.node(*id).is_open_primary()))
        })?;
        await_value(cluster.node(next), "SELECT count(*) FROM t", "1")
    });
}
