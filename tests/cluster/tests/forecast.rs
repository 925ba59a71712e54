//! The doctor, switchovers and restarts know beforehand what a new primary would mean.

use std::process::{Child, Stdio};
use std::time::Instant;

use pgraft_cluster::check::{
    SOON, await_log, await_process, await_value, equal, expect, pause_sender,
};
use pgraft_cluster::{Cluster, Failure, Node, Options, Process, Result, wait_for, with};

fn run(node: &Node, sql: &str) -> Result<()> {
    Ok(node.session()?.run(sql)?)
}

/// A client of the replication protocol, which ends when its input is dropped.
fn hold_sender(node: &Node) -> Result<Child> {
    let (host, port) = node
        .pg_address()
        .split_once(':')
        .map(|(a, b)| (a.to_owned(), b.to_owned()))
        .expect("an address");
    let mut psql = node.command("psql");
    psql.args(["-X", &format!("host={host} port={port} user=postgres replication=true")]);
    psql.stdin(Stdio::piped()).spawn().map_err(Failure::while_doing("run psql"))
}

#[test]
fn a_switchover_avoids_a_server_on_which_no_client_could_commit() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::form("forecast-senders", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        cluster.await_mode(1, SOON)?;
        node.change(&["node", "node2", "--failover-priority", "5"])?;
        let senders = cluster.node(2).session()?.value("SHOW max_wal_senders")?.unwrap_or_default();
        let count = senders.parse().unwrap_or(0);
        let clients =
            (0..count).map(|_| hold_sender(cluster.node(2))).collect::<Result<Vec<_>>>()?;
        let problem = "as the primary, node2 would have too few WAL senders";
        node.await_output(&["doctor"], problem)?;
        await_value(cluster.node(2), "SELECT count(*) FROM pg_stat_replication", &senders)?;
        let (code, text) = node.pgraftctl(&["switchover", "--to", "node2", "--yes"])?;
        expect(code == 1 && text.contains(problem), || text.clone())?;
        let text = node.change(&["switchover", "--dry-run"])?;
        expect(text.contains("to node3") && !text.contains("WARNING"), || text.clone())?;
        clients.into_iter().for_each(|mut client| drop(client.wait()));
        node.await_output(&["switchover", "--dry-run"], "to node2")?;

        // The ramd of the next primary cannot try the logins of the others itself.
        let (next, hba) = (cluster.node(2), cluster.node(2).data().join("pg_hba.conf"));
        let rules = std::fs::read_to_string(&hba).expect("a file");
        std::fs::write(hba, format!("host replication all all reject\n{rules}")).expect("a file");
        run(next, "SELECT pg_reload_conf()")?;
        let refusal = "no client could commit: node1, node3 cannot connect to node2";
        next.await_output(&["switchover", "--to", "node2", "--dry-run"], refusal)
    });
}

#[test]
fn settings_in_which_a_standby_differs_are_reported_unless_that_is_intended() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("forecast-settings", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        let mut session = cluster.node(2).session()?;
        for setting in [
            "app.region = eu",
            "session_replication_role = replica",
            "transaction_timeout = '1h'",
            "default_transaction_isolation = serializable",
            "max_standby_streaming_delay = '1min'",
        ] {
            session.run(&format!("ALTER SYSTEM SET {setting}"))?;
        }
        session.run("SELECT pg_reload_conf()")?;
        node.change(&["config", "set", "work_mem=9MB", "--node", "node2"])?;
        let problem = "node2 differs from the primary in app.region, \
                       default_transaction_isolation, session_replication_role, \
                       transaction_timeout\n";
        node.await_output(&["doctor"], problem)?;
        node.await_output(&["switchover", "--to", "node2", "--dry-run"], problem.trim_end())?;
        let text = node.change(&["switchover", "--to", "node3", "--dry-run"])?;
        expect(!text.contains("WARNING"), || text.clone())
    });
}

#[test]
fn what_would_end_a_promotion_or_a_start_is_reported() {
    let postgresql = "recovery_end_command = 'true %r'".to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form("forecast-ends", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(2));
        node.await_output(&["doctor"], "No problems found")?;
        run(node, "ALTER SYSTEM SET recovery_end_command = '/nonexistent/clean %r'")?;
        node.await_output(&["doctor"], "node2: recovery_end_command cannot be executed")?;
        run(node, "ALTER SYSTEM SET unix_socket_directories = '@abstract', '/nonexistent'")?;
        node.await_output(&["restart", "2", "--dry-run"], "because of \"/nonexistent\"")?;
        run(node, "ALTER SYSTEM RESET unix_socket_directories")?;
        run(node, "ALTER SYSTEM SET shared_preload_libraries = pgraft, mistyped")?;
        node.await_output(&["restart", "2", "--dry-run"], "could not access file \"mistyped\"")?;
        run(node, "ALTER SYSTEM SET wal_level = minimal")?;
        node.await_output(&["restart", "2", "--dry-run"], "requires \"wal_level\" to be")?;
        run(node, "ALTER SYSTEM SET pgraft.fence = off")?;
        run(node, "SELECT pg_reload_conf()")?;
        node.await_output(&["doctor"], "node2: pgraft.fence is off for all sessions")
    });
}

#[test]
fn included_files_that_were_linked_or_removed_without_a_reload_are_reported() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("forecast-includes", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(2));
        let (data, link) = (node.data(), node.data().join("linked.conf"));
        std::fs::write(data.join("old.conf"), "log_checkpoints = off\n").expect("a file");
        let main = std::fs::read_to_string(data.join("postgresql.conf")).expect("a file");
        std::fs::write(data.join("postgresql.conf"), main + "include_if_exists 'linked.conf'\n")
            .expect("a file");
        let reload = || {
            run(node, "SELECT pg_reload_conf()")?;
            node.await_output(&["doctor"], "No problems found")
        };
        reload()?;
        std::os::unix::fs::symlink("old.conf", &link).expect("a link");
        node.await_output(&["doctor"], "linked.conf\" has changed")?;
        reload()?;
        std::fs::remove_file(link).expect("a link");
        node.await_output(&["doctor"], "linked.conf\" has changed")?;
        reload()
    });
}

#[test]
fn a_switchover_is_refused_if_commits_need_a_former_primary_that_would_not_start() {
    let pgraft = "synchronous_mode = quorum\nsynchronous_mode_strict = true".to_owned();
    let options = Options { nodes: 2, witness: true, failover: true, pgraft, ..Options::default() };
    with(Cluster::form("forecast-former", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        run(node, "ALTER SYSTEM SET shared_preload_libraries = 'pgraft,plpgsql'")?;
        let refusal = "no client could commit: node1 would not start again";
        cluster.node(2).await_output(&["switchover", "--dry-run"], refusal)?;

        // No check knows of this obstacle, but the command does not wait for long.
        run(node, "ALTER SYSTEM RESET shared_preload_libraries")?;
        run(node, "ALTER SYSTEM SET unix_socket_group = 'nonexistent'")?;
        run(node, "SELECT pg_reload_conf()")?;
        node.await_output(&["switchover", "--dry-run"], "would move")?;
        let began = Instant::now();
        let (code, text) = node.pgraftctl(&["restart", "--pending", "--yes"])?;
        let is_prompt = began.elapsed().as_secs() < 100;
        expect(code == 3 && is_prompt && text.contains("node1 does not take part"), || text.clone())
    });
}

#[test]
fn a_standby_keeps_a_restore_command_that_hangs_at_its_start() {
    let command = "case %f in FFFFFFFF.history) sleep 5;; esac; false";
    let postgresql = format!("restore_command = '{command}'");
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form("forecast-hangs", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(2));
        node.change(&["restart", "2", "--yes"])?;
        await_value(node, "SHOW restore_command", command)
    });
}

#[test]
fn links_that_drop_packets_are_reported_before_a_failover_needs_them() {
    let options = Options { failover: true, network: true, ..Options::default() };
    with(Cluster::form_with_table("forecast-links", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let sender = pause_sender(cluster.node(1), 3)?;
        run(cluster.node(1), "INSERT INTO t VALUES (1)")?;
        cluster.node(1).await_output(&["status"], "node 3 is connected, but receives no WAL")?;
        run(cluster.node(1), "SELECT pgraft_alter_node(3, 2)")?;
        let to_third = ["switchover", "--to", "node3", "--dry-run"];
        cluster.node(1).await_output(&to_third, "WARNING: node3 receives no WAL")?;
        cluster.node(1).await_output(&["switchover", "--dry-run"], "to node2")?;
        sender.resume();

        cluster.cut_both(2, 3)?;
        let (node, switchover) = (cluster.node(1), ["switchover", "--to", "node2", "--dry-run"]);
        node.await_output(&switchover, "WARNING: node3 cannot connect to node2")?;
        node.change(&["config", "set", "synchronous_mode=quorum"])?;
        node.change(&["pause"])?;
        node.await_output(&switchover, "no client could commit: node3 cannot connect to node2")
    });
}

#[test]
fn all_nodes_know_when_commits_depend_on_a_link_to_another_zone() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    let options = Options { failover: true, network: true, pgraft, ..Options::default() };
    with(Cluster::form_with_table("forecast-zones", options), |cluster| {
        let (_ramds, primary) = (cluster.start_healthy("")?, cluster.node(1));
        for (node, zone) in [("node1", "a"), ("node2", "a"), ("node3", "b")] {
            primary.change(&["node", node, "--zone", zone])?;
        }
        primary.change(&["config", "set", "synchronous_zones=2"])?;
        primary.await_output(&["doctor"], "if node3 fails, commits will wait for it")?;

        cluster.cut_both(2, 3)?;
        let switchover = ["switchover", "--to", "node2", "--dry-run"];
        cluster.node(1).await_output(&switchover, "no client could commit: node3 cannot")?;
        cluster.heal()?;
        cluster.node(1).await_healthy_cluster()?;

        cluster.cut_both(1, 3)?;
        let mut session = cluster.node(1).session()?;
        let commit = std::thread::spawn(move || session.run("INSERT INTO t VALUES (1)"));
        cluster.node(2).await_output(&["status"], "NO WRITES: commits on node1 wait")?;
        cluster.node(3).await_output(&["status"], "NO WRITES: commits on node1 wait")?;
        cluster.heal()?;
        // The statement may have timed out.
        let _ = commit.join();
        cluster.node(2).await_output(&["status"], "Writes OK")
    });
}

#[test]
fn the_worker_of_the_primary_tells_that_commits_wait_if_its_ramd_does_not_answer() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::form("forecast-silent", options), |cluster| {
        let (mut ramds, node) = (cluster.start_healthy("")?, cluster.node(2));
        node.change(&["stop", "node3", "--yes"])?;
        node.change(&["node", "node2", "--synchronous", "off"])?;
        ramds[0].kill();
        node.await_output(&["status"], "the ramd of node1 does not answer")?;
        node.await_output(&["status"], "NO WRITES: commits on node1 wait")?;
        node.change(&["start", "node3"])?;
        node.await_output(&["status"], "Writes OK on node1")
    });
}

#[test]
fn a_raft_port_that_is_closed_in_one_direction_is_found() {
    let options = Options { failover: true, network: true, ..Options::default() };
    with(Cluster::form_with_table("forecast-one-way", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        cluster.close_raft_port(2, 3)?;
        let finding = |id| format!("node2: this node cannot reach pgraft on node{id}");
        cluster.node(1).await_output(&["doctor"], &finding(3))?;
        cluster.close_raft_port(2, 1)?;
        cluster.node(1).await_output(&["doctor"], &finding(1))?;
        let two = cluster.node(2);
        two.await_output(&["status"], "node2 runs, but has no contact with the Raft leader")?;
        for command in ["switchover", "failover"] {
            wait_for(&format!("the {command} is refused"), SOON, || {
                Ok((two.pgraftctl(&[command, "--to", "2", "--dry-run"])?.0 != 0).then_some(()))
            })?;
        }
        Ok(())
    });
}

#[test]
fn a_witness_that_cannot_reach_a_standby_is_found() {
    let options =
        Options { nodes: 2, witness: true, failover: true, network: true, ..Options::default() };
    with(Cluster::form_with_table("forecast-witness-way", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        cluster.close_raft_port(3, 2)?;
        let finding = "node2: node3 cannot reach pgraft on this node";
        cluster.node(1).await_output(&["doctor"], finding)?;
        let warning = "WARNING: as the primary, node2 would lack the vote of node3";
        cluster.node(1).await_output(&["switchover", "--dry-run"], warning)?;
        let log = cluster.node(1).log();
        expect(!log.contains("before the handshake was complete"), || log)
    });
}

#[test]
fn a_rolling_restart_spares_a_standby_that_could_not_connect_again() {
    let options = Options { nodes: 2, failover: true, ..Options::default() };
    with(Cluster::form_with_table("forecast-return", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let primary = cluster.node(1);
        let restart = ["restart", "--all", "--in-place", "--dry-run"];
        // The standby would get its own WAL sender back.
        let holders = (0..9).map(|_| hold_sender(primary)).collect::<Result<Vec<_>>>()?;
        await_value(primary, "SELECT count(*) FROM pg_stat_replication", "10")?;
        primary.change(&restart)?;
        drop(holders);

        let hba = primary.data().join("pg_hba.conf");
        let rules = std::fs::read_to_string(&hba).unwrap();
        std::fs::write(&hba, format!("host replication all all reject\n{rules}")).unwrap();
        primary.await_output(&restart, "WARNING: pg_hba.conf has changed")?;
        let refusal = "node2: it could not connect to node1 again";
        let (code, text) = primary.pgraftctl(&["restart", "--all", "--in-place", "--yes"])?;
        expect(code == 1 && text.contains(refusal), || text.clone())?;
        primary.await_output(&restart, refusal)?;
        primary.change(&["pause"])?;
        ["1", "2"].into_iter().try_for_each(|node| {
            let warning = "WARNING: node2 could not connect to node1 again";
            primary.await_output(&["restart", node, "--dry-run"], warning)
        })
    });
}

#[test]
fn a_wrong_password_of_a_standby_is_found_while_all_wal_senders_are_in_use() {
    let options = Options { nodes: 2, failover: true, ..Options::default() };
    with(Cluster::form("forecast-password", options), |cluster| {
        let (_ramds, primary) = (cluster.start_healthy("")?, cluster.node(1));
        let _holders = (0..9).map(|_| hold_sender(primary)).collect::<Result<Vec<_>>>()?;
        await_value(primary, "SELECT count(*) FROM pg_stat_replication", "10")?;
        let hba = primary.data().join("pg_hba.conf");
        let rules = std::fs::read_to_string(&hba).unwrap();
        std::fs::write(&hba, format!("host all,replication all all scram-sha-256\n{rules}"))
            .unwrap();
        primary.reload();
        let restart = ["restart", "--all", "--in-place", "--dry-run"];
        primary.await_output(&restart, "node2: it could not connect to node1 again")
    });
}

#[test]
fn a_standby_without_pgraft_that_has_the_last_commits_is_named_before_a_failover() {
    let options = Options { nodes: 5, failover: true, ..Options::default() };
    with(Cluster::form_with_table("forecast-unheard", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["pause"])?;
        run(cluster.node(2), "SELECT pgraft_stop()")?;
        (3..=5).try_for_each(|id| pause_sender(cluster.node(1), id).map(drop))?;
        run(cluster.node(1), "CREATE TABLE last AS SELECT 1 AS a")?;
        await_value(cluster.node(2), "SELECT count(*) FROM pg_class WHERE relname = 'last'", "1")?;
        cluster.kill_node(&mut ramds[0]);
        let (node, failover) = (cluster.node(3), ["failover", "--to", "node3"]);
        node.await_output(&["status"], "pgraft_start()'  # on node2, because it has the last")?;
        node.await_output(
            &[&failover[..], &["--dry-run"]].concat(),
            "node2 runs and has more WAL",
        )?;
        run(cluster.node(2), "SELECT pgraft_start()")?;
        node.await_output(&["status"], "pgraftctl failover --to node2")?;
        node.change(&[&failover[..], &["--yes"]].concat())?;
        await_value(node, "SELECT count(*) FROM last", "1")
    });
}

#[test]
fn the_loss_of_a_failover_includes_what_only_the_witness_has_heard() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    let options = Options {
        nodes: 2,
        witness: true,
        failover: true,
        network: true,
        pgraft,
        ..Options::default()
    };
    with(Cluster::form_with_table("forecast-loss", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.cut_both(2, 3)?;
        cluster
            .node(1)
            .await_output(&["doctor"], "node2: this node cannot reach pgraft on node3")?;
        cluster.heal()?;
        cluster.node(1).await_output(&["doctor"], "No problems found")?;
        cluster.cut_both(1, 2)?;
        run(cluster.node(1), "INSERT INTO t SELECT generate_series(1, 100000)")?;
        // The primary reports its position once a second.
        std::thread::sleep(std::time::Duration::from_secs(3));
        cluster.kill_node(&mut ramds[0]);
        let standby = cluster.node(2);
        standby.await_output(&["status"], "a failover to it loses at least 6")?;
        standby.await_output(&["failover", "--to", "node2", "--dry-run"], "bytes of WAL are lost")
    });
}

#[test]
fn a_restart_keeps_what_a_switchover_would_destroy() {
    let postgresql =
        "wal_level = logical\nhot_standby_feedback = on\nwal_receiver_status_interval = 1s"
            .to_owned();
    with(
        Cluster::form(
            "forecast-restart",
            Options { failover: true, postgresql, ..Options::default() },
        ),
        |cluster| {
            let mut ramds = cluster.start_healthy("")?;
            let node = cluster.node(1);
            run(node, "SELECT pg_create_logical_replication_slot('debezium', 'pgoutput')")?;
            run(node, "CREATE UNLOGGED TABLE sessions AS SELECT 1 AS id")?;
            node.change(&["config", "set", "max_files_per_process=900"])?;
            let text = node.change(&["restart", "--pending", "--dry-run"])?;
            let parts = ["node1 remains the primary", "unlogged tables in database postgres"];
            expect(parts.iter().all(|part| text.contains(part)), || text.clone())?;
            // A fast shutdown waits for a subscriber that confirms nothing.
            let (host, port) = (&node.place.host, node.place.pg_port);
            let mut subscriber = node.command("pg_recvlogical");
            subscriber.arg(format!("-dhost={host} port={port} user=postgres dbname=postgres"));
            subscriber.args(["-Sdebezium", "--start", "-f/dev/null", "-oproto_version=1"]);
            let mut subscriber = subscriber
                .arg("-opublication_names=none")
                .spawn()
                .map_err(Failure::while_doing("run pg_recvlogical"))?;
            await_value(
                node,
                "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'",
                "3",
            )?;
            Process { pid: subscriber.id() as _ }.pause();
            run(node, "CREATE TABLE unconfirmed ()")?;
            let began = Instant::now();
            let restarted = node.change(&["restart", "--pending", "--yes"]);
            subscriber.kill().and_then(|()| subscriber.wait()).expect("its end");
            restarted?;
            expect(began.elapsed().as_secs() < 50, || format!("it took {:?}", began.elapsed()))?;
            equal(cluster.last_named()?.node, 1, "the primary")?;
            let kept = "SELECT concat_ws(' ', current_setting('max_files_per_process'), id, \
                slot_name) FROM sessions, pg_replication_slots WHERE slot_type = 'logical'";
            await_value(node, kept, "900 1 debezium")?;

            await_value(node, "SELECT count(xmin) FROM pg_replication_slots", "2")?;
            cluster.kill_node(&mut ramds[2]);
            cluster
                .node(1)
                .await_output(&["doctor"], "slot pgraft_3 is not in use and keeps VACUUM")?;
            cluster.node(1).change(&["remove", "node3", "--yes"])?;
            cluster.node(1).await_output(&["doctor"], "needs 3 voters, not 2")
        },
    );
}

#[test]
fn rows_of_unlogged_tables_are_destroyed_only_by_force() {
    const LOSS: &str = "the rows of unlogged tables in database postgres";
    let postgresql = "allow_in_place_tablespaces = on".to_owned();
    let options = Options { failover: true, postgresql, ..Options::calm() };
    with(Cluster::form("forecast-unlogged", options), |cluster| {
        let _ramds = cluster.start_healthy("postgresql_stop_timeout_seconds = 1")?;
        let (primary, node) = (cluster.node(1), cluster.node(2));
        run(primary, "CREATE UNLOGGED TABLE empty (id serial PRIMARY KEY, note text)")?;
        node.change(&["switchover", "--dry-run"])?;
        run(primary, "CREATE TABLESPACE space LOCATION ''")?;
        run(primary, "CREATE UNLOGGED TABLE carts TABLESPACE space AS SELECT 1 AS id")?;
        for command in [&["switchover"][..], &["failover"], &["stop", "1"], &["restart", "1"]] {
            let (code, text) = node.pgraftctl(&[command, &["--yes"]].concat())?;
            expect(code == 1 && text.contains(LOSS) && text.contains("--force"), || text)?;
        }
        let (code, text) = node.pgraftctl(&["switchover", "--dry-run"])?;
        expect(code == 1 && text.contains(LOSS) && !text.contains("without data"), || text)?;
        equal(node.pgraftctl(&["switchover", "--force"])?.0, 2, "the exit code without --yes")?;

        // The shutdown exceeds its time limit, but its checkpoint goes on.
        let checkpointer = await_process(primary, "checkpointer")?;
        checkpointer.pause();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let asked = await_log(primary, "received fast shutdown request");
                std::thread::sleep(std::time::Duration::from_secs(2));
                checkpointer.resume();
                asked
            });
            node.change(&["restart", "1", "--in-place", "--yes"])
        })?;
        await_value(primary, "SELECT count(*) FROM carts", "1")?;
        node.await_healthy_cluster()?;
        node.change(&["switchover", "--to", "2", "--force", "--yes"])?;
        await_value(node, "SELECT count(*) FROM carts", "0")
    });
}

#[test]
fn a_standby_that_only_synchronous_standby_names_knows_is_missed_before_and_after_a_switchover() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("forecast-named", options), |cluster| {
        let (_ramds, next) = (cluster.start_healthy("")?, cluster.node(2));
        run(next, "ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 (\"Barman\")'")?;
        run(next, "SELECT pg_reload_conf()")?;
        let problem = "commits on node2 would wait for the standbys in its synchronous_standby";
        next.await_output(&["doctor"], problem)?;
        let text = next.change(&["switchover", "--to", "2", "--yes"])?;
        expect(text.contains(problem), || text)?;
        next.await_output(&["status"], "SHOW synchronous_standby_names")?;
        equal(next.pgraftctl(&["status"])?.0, 4, "the exit code of status")
    });
}

#[test]
fn doctor_reports_standby_names_that_the_end_of_quorum_mode_has_hidden() {
    const HIDDEN: &str = "commits do not wait for \"*\"";
    let postgresql = "synchronous_standby_names = '*'".to_owned();
    let options = Options { failover: true, postgresql, ..Options::calm() };
    with(Cluster::form("forecast-hidden", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        node.change(&["config", "set", "synchronous_mode=quorum", "--yes"])?;
        cluster.await_mode(1, SOON)?;
        node.change(&["config", "set", "synchronous_mode=off", "--yes"])?;
        node.await_output(&["doctor"], HIDDEN)?;
        for node in cluster.nodes() {
            run(node, "ALTER SYSTEM RESET synchronous_standby_names")?;
            node.reload();
        }
        await_value(node, "SHOW synchronous_standby_names", "*")?;
        let (_, text) = node.pgraftctl(&["doctor"])?;
        expect(!text.contains(HIDDEN), || text)
    });
}

#[test]
fn the_last_standby_is_neither_removed_without_a_warning_nor_stopped_alone() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    let options = Options { nodes: 2, failover: true, pgraft, ..Options::default() };
    with(Cluster::form("forecast-last", options), |cluster| {
        let (mut ramds, standby) = (cluster.start_healthy("")?, cluster.node(2));
        standby.await_output(&["remove", "2", "--dry-run"], "commits will wait for no standby")?;
        ramds[0].kill();
        standby.await_output(&["status"], "the ramd of node1 does not answer")?;
        let (code, text) = standby.pgraftctl(&["stop", "--all", "--yes"])?;
        expect(code != 0 && text.contains("the ramd of node1 does not answer"), || text)?;
        await_value(standby, "SELECT pg_is_in_recovery()", "t")
    });
}

#[test]
fn no_server_is_stopped_if_the_ramd_of_the_primary_refuses_the_token() {
    let pgraft = "auto_failover_enabled = false".to_owned();
    let options = Options { nodes: 2, failover: true, pgraft, ..Options::default() };
    with(Cluster::form("forecast-token", options), |cluster| {
        let (_ramds, primary) = (cluster.start_healthy("")?, cluster.node(1));
        primary.await_output(&["status"], "automatic failover off")?;
        std::fs::write(primary.token_file(), "a-token-that-only-this-node-knows").unwrap();
        let (code, text) = cluster.node(2).pgraftctl(&["stop", "--all", "--yes"])?;
        expect(code == 1 && text.contains("invalid token"), || text)?;
        await_value(primary, "SELECT count(*) FROM pg_stat_replication", "1")
    });
}

#[test]
fn no_server_is_stopped_if_a_standby_without_its_ramd_would_take_over() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("forecast-stop", options), |cluster| {
        let (mut ramds, primary) = (cluster.start_healthy("")?, cluster.node(1));
        ramds[2].kill();
        primary.await_output(&["status"], "the ramd of node3 does not answer")?;
        let (code, text) = primary.pgraftctl(&["stop", "--all", "--yes"])?;
        expect(code == 3 && text.contains("the ramd of node3 does not answer"), || text)?;
        await_value(primary, "SELECT count(*) FROM pg_stat_replication", "2")
    });
}

#[test]
fn status_advises_to_resume_a_paused_standby_that_has_lost_its_connection() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    let options = Options { nodes: 2, failover: true, pgraft, ..Options::default() };
    with(Cluster::form("forecast-paused", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        run(cluster.node(2), "SELECT pg_wal_replay_pause()")?;
        await_value(cluster.node(2), "SELECT pg_get_wal_replay_pause_state()", "paused")?;
        run(node, "SELECT pg_terminate_backend(pid) FROM pg_stat_replication")?;
        node.await_output(&["doctor"], "), because its replay is paused")?;
        node.await_output(&["status"], "read=any -c 'SELECT pg_wal_replay_resume()'  # on node2")?;
        run(cluster.node(2), "SELECT pg_wal_replay_resume()")?;
        node.await_healthy_cluster()
    });
}

#[test]
fn with_remote_apply_a_standby_whose_replay_is_paused_confirms_no_commit() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    let postgresql = "synchronous_commit = remote_apply".to_owned();
    let options = Options { failover: true, pgraft, postgresql, ..Options::default() };
    with(Cluster::form("forecast-apply", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        cluster.await_mode(1, SOON)?;
        run(cluster.node(3), "SELECT pg_wal_replay_pause()")?;
        node.await_output(&["stop", "2", "--dry-run"], "commits wait until it is back")?;
        node.await_output(&["remove", "2", "--dry-run"], "commits will wait")?;
        node.await_output(&["status"], "Writes OK")?;
        node.change(&["stop", "2", "--yes"])?;
        node.await_output(&["status"], "NO WRITES: commits on node1 wait for the replay on node3")?;
        node.await_output(&["status"], "pg_wal_replay_resume()'  # on node3")?;
        run(cluster.node(3), "SELECT pg_wal_replay_resume()")?;
        node.await_output(&["status"], "Writes OK")
    });
}

#[test]
fn status_tells_whether_commits_end_with_each_value_of_synchronous_commit() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    let postgresql = "max_standby_streaming_delay = -1".to_owned();
    let options = Options { failover: true, pgraft, postgresql, ..Options::default() };
    with(Cluster::form_with_table("forecast-held", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        cluster.await_mode(1, SOON)?;
        let mut readers = [cluster.node(2).session()?, cluster.node(3).session()?];
        readers.iter_mut().try_for_each(|it| it.run("BEGIN; TABLE t").map(drop))?;
        let mut writer = node.session()?;
        let commit = std::thread::spawn(move || {
            writer.run("SET synchronous_commit = remote_apply; TRUNCATE t").map(drop)
        });
        node.await_output(&["status"], "OK on node1, but commits with remote_apply wait")?;
        node.change(&["config", "set", "synchronous_commit=remote_apply"])?;
        node.await_output(&["status"], "NO WRITES: commits on node1 wait for the replay on")?;
        node.await_output(&["doctor"], "wait for the replay on")?;
        let [first, second] = readers;
        drop(first);
        commit.join().unwrap()?;
        node.await_output(&["doctor"], "a query keeps node3 from confirming commits")?;
        node.await_output(&["stop", "2", "--dry-run"], "commits wait until it is back")?;
        drop(second);
        node.await_healthy_cluster()?;
        node.change(&["config", "set", "synchronous_commit=local"])?;
        node.change(&["stop", "2", "--yes"])?;
        node.change(&["stop", "3", "--yes"])?;
        node.await_output(&["status"], "Writes OK on node1, but only because synchronous_commit")?;
        run(node, "INSERT INTO t VALUES (1)")
    });
}

#[test]
fn a_standby_whose_command_line_names_standbys_gets_no_switchover() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    let options = Options { failover: true, pgraft, ..Options::calm() };
    with(Cluster::form_with_table("forecast-names", options), |cluster| {
        let (_ramds, standby) = (cluster.start_healthy("")?, cluster.node(2));
        standby.change(&["stop", "2", "--yes"])?;
        let [data, log] = [standby.data(), standby.log_file()].map(|it| it.display().to_string());
        let option = "--synchronous_standby_names= --work_mem=1MB";
        standby.run_program("pg_ctl", &["start", "-D", &data, "-l", &log, "-o", option])?;
        cluster.node(1).await_output(&["status"], "pgraftctl restart node2")?;
        let switchover = ["switchover", "--to", "2", "--dry-run"];
        cluster.node(1).await_output(&switchover, "node2 might not commit")?;
        let set = ["config", "set", "work_mem=2MB", "--yes"];
        cluster.node(1).await_output(&set, "node2: the command line overrides work_mem")?;
        standby.change(&["restart", "2", "--yes"])?;
        standby.await_healthy_cluster()
    });
}
