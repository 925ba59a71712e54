//! `pgraft-archive`, through which a server runs its commands for the WAL archive.

use std::fs;

use pgraft_cluster::check::{SOON, await_streams, await_value, equal, expect};
use pgraft_cluster::{Cluster, Node, Options, Result, wait_for, with};

const TIMELINE: &str = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)";

/// The archive is empty, and needs `seconds` for each answer.
fn with_slow_archive(name: &str, seconds: &str) -> Result<Cluster> {
    let postgresql = format!("restore_command = 'sleep {seconds}; echo %f %p >>../asked; false'");
    Cluster::form_with_table(name, Options { failover: true, postgresql, ..Options::default() })
}

/// The requests that the archive has answered, with their `%p`.
fn answered(node: &Node) -> String {
    fs::read_to_string(node.data().join("../asked")).unwrap_or_default()
}

/// Those of the server, without those of ramd.
fn of_server(node: &Node) -> Vec<String> {
    let name = |line: &str| Some(line.split_once(" pg_wal/")?.0.to_owned());
    answered(node).lines().filter_map(name).collect()
}

#[test]
fn the_settings_keep_the_values_of_the_administrator() {
    const COMMAND: &str = "test -e \"it's 100%%\" && cp %f %p";
    with(Cluster::form("gate-settings", Options { nodes: 1, ..Options::default() }), |cluster| {
        let node = cluster.node(1);
        node.session()?.run(&format!("ALTER SYSTEM SET restore_command = $${COMMAND}$$"))?;
        node.reload();
        await_value(node, "SHOW restore_command", COMMAND)?;
        let sql = "SELECT reset_val FROM pg_settings WHERE name = 'restore_command'";
        await_value(node, sql, COMMAND)
    });
}

#[test]
fn a_switchover_does_not_ask_a_slow_archive_that_ramd_has_searched() {
    with(with_slow_archive("gate-switchover", "0.3"), |cluster| {
        let (_ramds, next) = (cluster.start_healthy("")?, cluster.node(2));
        let has_searched = || Ok(answered(next).contains("searched.history").then_some(()));
        wait_for("ramd has searched the archive", SOON, has_searched)?;
        next.await_healthy_cluster()?;
        let before = of_server(next);
        next.change(&["switchover", "--to", "2", "--yes"])?;
        await_value(next, TIMELINE, "00000002")?;
        equal(of_server(next), before, "the requests of the server")
    });
}

#[test]
fn without_ramd_a_switchover_asks_once_whether_its_timeline_is_free() {
    with(with_slow_archive("gate-once", "0.3"), |cluster| {
        let (old, next) = (cluster.node(1), cluster.node(2));
        await_streams(next, old)?;
        let before = of_server(next).len();
        old.session()?.run("SELECT pgraft_transfer_leadership(2)")?;
        await_value(next, TIMELINE, "00000002")?;
        let requests = of_server(next).split_off(before);
        equal(requests.join(" ").as_str(), "00000002.history 00000001.history", "the requests")
    });
}

/// Each answer comes within the time that a promotion waits, but all together do not.
#[test]
fn a_promotion_does_not_wait_for_one_slow_answer_after_another() {
    with(with_slow_archive("gate-many", "0"), |cluster| {
        let (old, next) = (cluster.node(1), cluster.node(2));
        await_streams(next, old)?;
        next.account.write_file(&next.data().join("pgraft.archived_timeline"), "12\n")?;
        let command = "sleep 1; echo %f %p >>../asked; exit 103";
        next.session()?.run(&format!("ALTER SYSTEM SET restore_command = '{command}'"))?;
        next.reload();
        await_value(next, "SHOW restore_command", command)?;
        let before = of_server(next).len();
        old.session()?.run("SELECT pgraft_transfer_leadership(2)")?;
        await_value(next, TIMELINE, "0000000D")?;
        let requests = of_server(next).split_off(before);
        expect(requests.len() < 5, || format!("the promotion has waited for {requests:?}"))
    });
}
