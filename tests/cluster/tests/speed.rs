//! What makes commits and changes of the primary fast, without measuring it.

use std::thread::{scope, sleep};
use std::time::Duration;

use pgraft_cluster::check::{SOON, await_value, await_version, equal};
use pgraft_cluster::{Cluster, Failure, Options, Result, Session, holds_for, wait_for, with};

const INSERT: &str = "INSERT INTO t VALUES (1)";

fn formed(name: &str, postgresql: &str, pgraft: &str) -> Result<Cluster> {
    let (postgresql, pgraft) = (postgresql.to_owned(), pgraft.to_owned());
    Cluster::form_with_table(
        name,
        Options { failover: true, postgresql, pgraft, ..Options::default() },
    )
}

#[test]
fn after_remote_write_standbys_whose_machines_have_rebooted_take_over_only_on_request() {
    with(formed("remote-write", "", "crash_recovery_timeout_ms = 0"), |cluster| {
        await_version(cluster.node(1))?;
        let files = [2, 3].map(|id| cluster.node(id).raft().join("unflushed"));
        let mut client = cluster.node(1).application()?;
        client.run(INSERT)?;
        equal(files.iter().any(|it| it.exists()), false, "a record without remote_write")?;
        client.run("SET synchronous_commit = remote_write")?;
        wait_for("both standbys have a record", SOON, || {
            client.run(INSERT)?;
            Ok(files.iter().all(|it| it.exists()).then_some(()))
        })?;
        client.run("INSERT INTO t VALUES (2)")?;
        cluster.kill_together(&[1, 2, 3]);
        for (id, file) in [2, 3].into_iter().zip(&files) {
            // A damaged record is of another boot.
            std::fs::write(file, "").map_err(Failure::while_doing("empty the record"))?;
            cluster.node_mut(id).start()?;
        }
        let says_why = "SELECT last_error ~ 'has rebooted' FROM pgraft_status()";
        await_value(cluster.node(2), says_why, "t")?;
        holds_for("no standby is promoted", Duration::from_secs(2), || {
            Ok(!cluster.running().any(|node| node.is_open_primary()))
        })?;
        cluster.leader_node()?.session()?.run("SELECT pgraft_force_election()")?;
        let new = cluster.primary_after(1)?;
        await_value(cluster.node(new), "SELECT count(*) FROM t WHERE t = row(2)", "1")?;
        // The other standby counts again when it has caught up.
        wait_for("the records have ended", SOON, || {
            let has_ended =
                |it| std::fs::read_to_string(it).is_ok_and(|it| it.contains("timeline = 0"));
            Ok(files.iter().all(has_ended).then_some(()))
        })
    });
}

#[test]
fn each_server_has_the_next_segment_before_its_wal_reaches_it() {
    with(formed("segments", "fsync = on", ""), |cluster| {
        let mut client = cluster.node(1).session()?;
        let fill = "SELECT txid_current(), pg_logical_emit_message(true, '', repeat('x', 9500000))";
        for _ in 0..2 {
            client.run(&format!("SELECT pg_switch_wal(); {fill}"))?;
            let next =
                client.value("SELECT pg_walfile_name(pg_current_wal_lsn() + 2 ^ 24::numeric)")?;
            let sql = format!(
                "SELECT size FROM pg_ls_waldir() WHERE name = '{}'",
                next.unwrap_or_default()
            );
            cluster.nodes().iter().try_for_each(|node| await_value(node, &sql, "16777216"))?;
        }
        client.run(&format!("{fill}; {INSERT}"))?;
        cluster.node_mut(1).kill_all();
        await_value(cluster.node(cluster.primary_after(1)?), "SELECT count(*) FROM t", "1")
    });
}

#[test]
fn a_switchover_waits_for_a_long_transaction_while_others_commit() {
    with(formed("long-transaction", "", "drain_timeout_ms = 4000"), |cluster| {
        let old = cluster.node(1);
        let [mut long, mut short, mut admin] =
            [(); 3].map(|()| old.application().expect("a session"));
        long.run(&format!("BEGIN; {INSERT}"))?;
        short.run("SET statement_timeout = '3s'")?;
        scope(|threads| -> Result<()> {
            let switchover = threads.spawn(|| admin.run("SELECT pgraft_transfer_leadership(2)"));
            await_value(
                old,
                "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgraftCommand'",
                "1",
            )?;
            sleep(Duration::from_millis(500));
            short.run(INSERT)?;
            long.run("COMMIT")?;
            // The session does not begin another one, which would be interrupted.
            Session::error(&mut long, "SELECT pg_sleep(60)")?;
            Ok(switchover.join().expect("a thread")?)
        })?;
        await_value(cluster.node(2), "SELECT count(*) FROM t", "2")
    });
}

#[test]
fn a_new_primary_counts_dead_rows_unless_autovacuum_is_off_for_their_table() {
    with(formed("dead-rows", "autovacuum_naptime = 1h", ""), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        cluster.node(1).session()?.run(
            "CREATE TABLE \"a b\" AS SELECT generate_series(1, 9000) n; \
             CREATE TABLE fixed WITH (autovacuum_enabled = off) AS TABLE \"a b\"; \
             ANALYZE \"a b\", fixed; DELETE FROM \"a b\" WHERE n > 8000; DELETE FROM fixed",
        )?;
        cluster.node(1).change(&["switchover", "--to", "2", "--yes"])?;
        let dead = "SELECT string_agg(n_dead_tup::text, ' ' ORDER BY relname) \
                    FROM pg_stat_user_tables WHERE relname <> 't'";
        wait_for("the table is analyzed", Duration::from_secs(90), || {
            Ok((cluster.node(2).session()?.value(dead)?.as_deref() == Some("1000 0")).then_some(()))
        })
    });
}
