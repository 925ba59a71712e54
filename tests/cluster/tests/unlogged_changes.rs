//! A repair leaves no pages that have changed without WAL.

use pgraft_cluster::check::{SOON, await_did, await_streams, await_value};
use pgraft_cluster::{Cluster, Node, Options, Result, wait_for, with};

const COUNT: &str = "SELECT count(*) FROM t";

fn form(name: &str) -> Result<Cluster> {
    let postgresql = "max_prepared_transactions = 1".to_owned();
    Cluster::form_with_table(name, Options { failover: true, postgresql, ..Options::default() })
}

/// Starts a standby, and makes it the primary although it lacks commits.
fn promote(node: &Node) -> Result<()> {
    let id = node.id().to_string();
    node.change(&["start", &id])?;
    wait_for("the standby is promoted", SOON, || {
        node.pgraftctl(&["failover", "--to", &id, "--yes"])?;
        Ok(Some(node.session()?.run("SELECT pg_logical_emit_message(true, '', '')")?))
    })
}

/// A transaction inserts a row before a checkpoint. Node 3 sees its `end`, which a failover loses.
fn lose_outcome(name: &str, prepare: &str, end: &str, seen: &str, then: &str, rows: &str) {
    with(form(name), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let (mut open, mut other) = (cluster.node(1).session()?, cluster.node(1).session()?);
        open.run(&format!("BEGIN; INSERT INTO t VALUES (1); {prepare}"))?;
        other.run("CHECKPOINT")?;
        other.run("CREATE TABLE scratch ()")?;
        await_value(cluster.node(2), "SELECT count(*) FROM scratch", "0")?;
        cluster.node(2).change(&["stop", "node2", "--yes"])?;
        open.run(end)?;
        // A standby sets hint bits only up to its minimum recovery point, which this advances.
        other.run("DROP TABLE scratch; CREATE TABLE later ()")?;
        await_value(cluster.node(3), "SELECT count(*) FROM later", "0")?;
        await_value(cluster.node(3), COUNT, seen)?;
        cluster.node(3).change(&["stop", "node3", "--yes"])?;
        cluster.kill_node(&mut ramds[0]);
        let (new, standby) = (cluster.node(2), cluster.node(3));
        promote(new)?;
        new.session()?.run("CREATE TABLE promoted ()")?;
        new.session()?.run(then)?;
        standby.pgraftctl(&["start", "node3"])?;
        await_value(standby, "SELECT count(*) FROM promoted", "0")?;
        await_value(standby, COUNT, rows)?;
        await_did(standby, "rewind", "hint bits")
    });
}

#[test]
fn a_standby_forgets_a_lost_commit() {
    lose_outcome("lost-commit", "", "COMMIT", "1", "", "0");
}

#[test]
fn a_standby_forgets_a_lost_rollback_of_a_prepared_transaction() {
    let prepare = "PREPARE TRANSACTION 'p'";
    lose_outcome(
        "lost-rollback",
        prepare,
        "ROLLBACK PREPARED 'p'",
        "0",
        "COMMIT PREPARED 'p'",
        "1",
    );
}

/// A failover loses a truncation and an extension. `at_last` runs on the former primary.
fn lose_extension(cluster: Result<Cluster>, at_last: fn(&Node) -> Result<()>) {
    with(cluster, |cluster| {
        let (mut ramds, old) = (cluster.start_healthy("")?, cluster.node(1));
        let mut session = old.session()?;
        session.run("BEGIN; INSERT INTO t SELECT generate_series(1, 30000); ROLLBACK")?;
        session.run("VACUUM (TRUNCATE false) t")?;
        session.run("CHECKPOINT")?;
        session.run("CREATE TABLE later ()")?;
        for id in [2, 3] {
            await_value(cluster.node(id), "SELECT count(*) FROM later", "0")?;
            old.change(&["stop", &format!("node{id}"), "--yes"])?;
        }
        // COPY adds more pages than it fills.
        for sql in ["VACUUM t", "COPY t FROM PROGRAM 'seq 7000'", "CHECKPOINT"] {
            session.run(sql)?;
        }
        at_last(old)?;
        cluster.kill_node(&mut ramds[0]);
        promote(cluster.node(2))?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_streams(cluster.node(1), cluster.node(2))?;
        await_did(cluster.node(1), "rewind", "truncated and extended")
    });
}

#[test]
fn a_former_primary_keeps_no_empty_pages_of_a_lost_extension() {
    lose_extension(form("lost-truncation"), |_| Ok(()));
}

#[test]
fn lost_wal_that_is_only_in_the_archive_is_checked_too() {
    let postgresql = "archive_mode = on\narchive_command = 'cp %p ../%f'\n\
                      restore_command = 'cp ../%f %p'"
        .to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    let remove_segment = |old: &Node| {
        let mut session = old.session()?;
        let segment = session.value("SELECT pg_walfile_name(pg_switch_wal())")?.unwrap();
        await_value(old, "SELECT last_archived_wal FROM pg_stat_archiver", &segment)?;
        session.run("CHECKPOINT")?;
        std::fs::remove_file(old.data().join("pg_wal").join(segment)).unwrap();
        Ok(())
    };
    lose_extension(Cluster::form_with_table("lost-archived", options), remove_segment);
}

/// Each promotion skips to the same OID, so both tables get the same file.
#[test]
fn the_rows_of_a_lost_unlogged_table_do_not_appear_in_another_one() {
    with(form("lost-unlogged"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let (old, new) = (cluster.node(2), cluster.node(3));
        old.change(&["switchover", "--to", "node2", "--yes"])?;
        old.await_healthy_cluster()?;
        old.session()?.run("CHECKPOINT; INSERT INTO t VALUES (1)")?;
        await_value(new, COUNT, "1")?;
        for name in ["node1", "node3"] {
            old.change(&["stop", name, "--yes"])?;
        }
        let file = "SELECT pg_relation_filepath('u')";
        old.session()?.run("CREATE UNLOGGED TABLE u AS SELECT generate_series(1, 50000)")?;
        let lost = old.session()?.value(file)?.unwrap_or_default();
        old.change(&["pause"])?;
        old.change(&["stop", "node2", "--yes"])?;
        promote(new)?;
        new.change(&["resume"])?;
        new.session()?.run("CREATE TABLE u (a int); COPY u FROM PROGRAM 'seq 27000'")?;
        await_value(new, file, &lost)?;
        old.pgraftctl(&["start", "node2"])?;
        await_did(old, "rewind", "\"ok")?;
        await_value(old, "SELECT count(*) FROM u", "27000")
    });
}
