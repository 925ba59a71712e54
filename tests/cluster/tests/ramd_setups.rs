//! ramd beside servers with unusual settings, files and clients. It leaves a working primary alone,
//! and its repairs come to an end.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{SOON, await_did, await_streams, await_value, equal, expect};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, Stop, holds_for, wait_for, with};

fn formed(name: &str, postgresql: &str) -> Result<Cluster> {
    let postgresql = postgresql.to_owned();
    Cluster::form_with_table(name, Options { failover: true, postgresql, ..Options::default() })
}

/// Runs commands in the data directory as the user of the server, and returns their output.
fn shell(node: &Node, commands: &str) -> Result<String> {
    let output = node.command("/bin/sh").current_dir(node.data()).args(["-ec", commands]).output();
    let output = output.map_err(Failure::while_doing("run sh"))?;
    expect(output.status.success(), || format!("{commands}: {output:?}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Waits until ramd sees the server in this state, and checks that `path` succeeds meanwhile.
fn passes_in_state(node: &Node, path: &str, state: &str) -> Result<()> {
    let answer = wait_for(&format!("node {} is {state}", node.id()), SOON, || {
        let answer = Api::of(node).get(path)?;
        Ok((answer.body["state"] == state || answer.status != 200).then_some(answer))
    })?;
    equal(answer.status, 200, &answer.text)
}

#[test]
fn servers_that_refuse_or_delay_logins_pass_their_checks_and_are_not_restarted() {
    let options = Options { failover: true, ..Options::calm() };
    with(Cluster::form_with_table("setups-logins", options), |cluster| {
        let _ramds = cluster.start_ramds("hung_timeout_seconds = 1")?;
        cluster.node(1).await_healthy_cluster()?;
        let mut writer = cluster.node(1).session()?;
        for (node, path) in [(cluster.node(1), "/primary"), (cluster.node(2), "/replica?lag=1MB")] {
            let mut sessions = Vec::new();
            wait_for("ramd gets no connection", SOON, || {
                sessions.extend((0..100).map_while(|_| node.session().ok()));
                Ok((Api::of(node).get(path)?.body["state"] == "rejecting").then_some(()))
            })?;
            passes_in_state(node, path, "rejecting")?;
        }
        writer.run("ALTER SYSTEM SET pre_auth_delay = 60")?;
        cluster.node(1).reload();
        passes_in_state(cluster.node(1), "/primary", "hung")?;
        holds_for("the session stays", Duration::from_secs(3), || {
            Ok(writer.is_true("SELECT true")?)
        })?;
        Ok(writer.run("INSERT INTO t VALUES (1)")?)
    });
}

/// A process may not look into one with another group, nor into one with more capabilities.
#[test]
fn ramd_knows_a_server_into_whose_processes_it_may_not_look() {
    use std::os::unix::process::CommandExt;
    with(formed("setups-hidden", ""), |cluster| {
        let node = cluster.node(1);
        let before = node.postmaster();
        node.configure_ramd("")?;
        let mut ramd = node.command(&node.postgres_program("ramd").display().to_string());
        let ramd = ramd.gid(1).arg("--config").arg(node.ramd_conf()).spawn();
        let mut ramd = ramd.map_err(Failure::while_doing("start ramd"))?;
        let known = wait_for("ramd knows the primary", SOON, || {
            let answer = Api::of(node).get("/primary")?;
            Ok((answer.status == 200 && answer.body["state"] == "running").then_some(()))
        });
        ramd.kill().and_then(|()| ramd.wait()).map_err(Failure::while_doing("end ramd"))?;
        known.and(equal(node.postmaster(), before, "the postmaster"))
    });
}

#[test]
fn ramd_works_with_any_search_path_socket_and_isolation_level() {
    with(formed("setups-connections", ""), |cluster| {
        cluster.node(1).session()?.run("ALTER DATABASE postgres SET search_path = app")?;
        let serializable = "ALTER ROLE ramd SET default_transaction_isolation = serializable";
        cluster.node(1).session()?.run(&format!("CREATE USER ramd SUPERUSER; {serializable}"))?;
        shell(cluster.node(1), "sed -i '1i local all all reject' pg_hba.conf")?;
        cluster.node(1).reload();
        let name = format!("@pgraft-{}", std::process::id());
        for (id, socket) in [(2, "."), (3, &name)] {
            let node = cluster.node_mut(id);
            node.stop(Stop::Fast)?;
            node.alter(&format!("unix_socket_directories = '{socket}'"))?;
            node.start()?;
        }
        let _ramds = cluster.start_ramds("postgresql_user = ramd")?;
        cluster.node(1).await_healthy_cluster()?;
        cluster.node(1).change(&["switchover", "--yes"])?;
        cluster.node(1).await_healthy_cluster()
    });
}

#[test]
fn a_rolling_restart_checks_all_files_first_and_can_lower_and_raise_limits() {
    with(formed("setups-restart", ""), |cluster| {
        let _ramds = cluster.start_ramds("")?;
        let (first, last) = (cluster.node(1), cluster.node(3));
        first.await_healthy_cluster()?;
        let postmasters = || cluster.nodes().iter().map(Node::postmaster).collect::<Vec<_>>();
        let before = postmasters();
        for file in [&last.conf_file().display().to_string(), "node.conf", "pg_hba.conf"] {
            shell(last, &format!("echo 'a_mistake = 1' >>{file}"))?;
            let (code, text) = first.pgraftctl(&["restart", "--all", "--yes"])?;
            expect(code == 1 && text.contains("node3") && text.contains("a_mistake"), || text)?;
            if file != "pg_hba.conf" {
                last.await_output(&["reload", "3", "--dry-run"], "a_mistake")?;
            }
            shell(last, &format!("sed -i /a_mistake/d {file}"))?;
        }
        equal(postmasters(), before, "the postmasters")?;
        for node in cluster.nodes() {
            node.alter("max_connections = 60\nmax_wal_senders = 12")?;
        }
        first.change(&["restart", "--all", "--yes"])?;
        let sql = "SELECT current_setting('max_connections') || current_setting('max_wal_senders')";
        cluster.nodes().iter().try_for_each(|node| await_value(node, sql, "6012"))?;
        await_value(first, "SELECT paused FROM pgraft_status()", "f")
    });
}

#[test]
fn standbys_get_the_limits_that_only_the_primary_has_raised() {
    with(formed("setups-raised", ""), |cluster| {
        let mut ramds = cluster.start_ramds("")?;
        let node = cluster.node(1);
        node.await_healthy_cluster()?;
        node.alter("max_connections = 120")?;
        let (_, text) = node.pgraftctl(&["doctor"])?;
        expect(text.contains("100 on node2, node3; 120 on node1"), || text)?;
        node.change(&["pause"])?;
        node.change(&["restart", "1", "--yes"])?;
        cluster.await_primary(SOON)?;
        node.change(&["resume"])?;
        node.session()?.run("INSERT INTO t VALUES (1)")?;
        for id in [2, 3] {
            await_value(cluster.node(id), "TABLE t", "1")?;
        }
        cluster.kill_node(&mut ramds[0]);
        cluster.primary_after_within(1, SOON).map(drop)
    });
}

#[test]
fn a_restart_in_place_outlasts_the_end_of_a_pause() {
    // The shutdown waits for the archive.
    with(formed("setups-pause", "archive_mode = on\narchive_command = 'sleep 5'"), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        node.change(&["pause", "--for", "3s"])?;
        node.change(&["restart", "1", "--in-place", "--yes"])?;
        node.await_output(&["status"], "automatic failover on")?;
        for end in [&["pause", "--for", "1s"][..], &["resume"]] {
            node.change(&["pause"])?;
            std::thread::scope(|scope| {
                let restart = scope.spawn(|| node.change(&["restart", "1", "--yes"]));
                cluster.node(2).await_output(&["status"], "being restarted")?;
                cluster.node(2).change(end)?;
                restart.join().expect("no panic")
            })?;
        }
        node.change(&["pause", "--for", "4min"])?;
        node.await_output(&["status"], ": resume")?;
        let (_, before) = node.pgraftctl(&["status"])?;
        node.change(&["restart", "1", "--yes"])?;
        node.await_output(
            &["status"],
            before.lines().find(|it| it.ends_with(": resume")).expect("a pause"),
        )?;
        equal(cluster.last_named()?.node, 1, "the primary")
    });
}

#[test]
fn a_primary_keeps_an_inherited_limit_that_its_prepared_transactions_need() {
    with(formed("setups-prepared", ""), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let (old, new) = (cluster.node(1), cluster.node(2));
        new.alter("max_prepared_transactions = 0")?;
        old.alter("max_prepared_transactions = 25")?;
        old.change(&["restart", "1", "--in-place", "--yes"])?;
        await_value(new, "SHOW max_prepared_transactions", "25")?;
        await_value(cluster.node(3), "SHOW max_prepared_transactions", "25")?;
        old.await_healthy_cluster()?;
        old.change(&["switchover", "--to", "2", "--yes"])?;
        new.session()?.run("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'kept'")?;
        old.await_healthy_cluster()?;
        new.change(&["config", "set", "--node", "2", "shared_buffers=40MB"])?;
        new.change(&["restart", "2", "--in-place", "--yes"])?;
        Ok(new.session()?.run("COMMIT PREPARED 'kept'")?)
    });
}

#[test]
fn the_servers_of_a_major_upgrade_start_as_primaries_unlike_an_empty_database() {
    with(formed("setups-upgrade", ""), |cluster| {
        let node = cluster.node(1);
        let mut session = node.session()?;
        (0..3).try_for_each(|_| session.run("INSERT INTO t VALUES (1); SELECT pg_switch_wal()"))?;
        session.run("INSERT INTO t VALUES (1)")?;
        wait_for("a position in a later segment is stored", SOON, || {
            let text = shell(node, "grep own_lsn ../raft/wal | tr -dc 0-9")?;
            Ok(text.parse().is_ok_and(|lsn: u64| lsn > 4 << 24).then_some(()))
        })?;
        cluster.node_mut(1).kill_all();
        let bin = cluster.node(1).install.bin.display().to_string();
        shell(cluster.node(1), &format!("{bin}/initdb -D ../new --no-sync"))?;
        let starts_as_primary = |node: &Node, mode: &str| {
            let options = format!(
                "{mode} -h '' -k . -c shared_preload_libraries=pgraft -c pgraft.config_file={}",
                node.conf_file().display()
            );
            let control = format!("{bin}/pg_ctl -D ../new -l ../new.log");
            shell(node, &format!("{control} -o \"{options}\" start; {control} stop"))?;
            Result::Ok(fs::remove_file(node.data().with_file_name("new/standby.signal")).is_err())
        };
        // `pg_upgrade` starts its new server in this mode.
        equal(starts_as_primary(cluster.node(1), "-b")?, true, "a primary for pg_upgrade")?;
        // As in the return to the old version, another database cluster has been started last.
        // Only the old version has the marker of a member.
        for (command, is_primary) in [("true", false), ("touch ../new/pgraft.member", true)] {
            shell(cluster.node(1), &format!("rm -r ../new; {bin}/initdb -D ../new -N; {command}"))?;
            cluster.node_mut(1).start()?;
            cluster.node_mut(1).kill_all();
            equal(starts_as_primary(cluster.node(1), "")?, is_primary, command)?;
        }
        Ok(())
    });
}

#[test]
fn own_files_and_links_survive_a_rewind_and_copies() {
    const LIST: &str = "grep -R . conf.d local linked.d/; readlink linked.d";
    with(formed("setups-files", ""), |cluster| {
        for node in cluster.nodes() {
            let files = r#"mkdir conf.d local ../linked.d; ln -s "${PWD%/*}/linked.d" .
                echo "include '../local/memory'" >conf.d/only$N.conf
                echo "work_mem = ${N}MB" >local/memory
                echo "temp_buffers = ${N}MB" >linked.d/node.conf
                printf "include_dir '%s'\n" conf.d linked.d >>postgresql.conf"#;
            shell(node, &format!("N={}; {files}", node.id()))?;
        }
        cluster.node_mut(1).kill_all();
        let next = cluster.primary_after(1)?;
        let node = cluster.node(1);
        let (link, wal) = (node.data().join("pg_wal"), node.place.folder.join("wal"));
        let moved = fs::rename(&link, &wal).and_then(|()| symlink(&wal, &link));
        moved.map_err(Failure::while_doing("move pg_wal"))?;
        let before = shell(node, LIST)?;
        let _ramds = cluster.start_ramds("")?;
        await_did(node, "rewind", "from node")?;
        for copies in 0..3 {
            if copies > 0 {
                node.change(&["reinit", "1", "--yes"])?;
            }
            await_streams(node, cluster.node(next))?;
            equal(&shell(node, LIST)?, &before, "the own files")?;
            let place = link.canonicalize().map_err(Failure::while_doing("find pg_wal"))?;
            expect(place == wal || place.parent() == Some(&wal), || format!("{place:?}"))?;
        }
        Ok(())
    });
}

#[test]
fn a_server_waits_for_its_wal_disk_and_is_copied_to_a_new_one_on_request() {
    with(formed("setups-wal-disk", ""), |cluster| {
        const ADVICE: &str = "may not be mounted: pgraftctl reinit node1";
        let label = cluster.node(1).data().join("backup_label");
        wait_for("pgraft's label", SOON, || Ok(label.exists().then_some(())))?;
        cluster.node_mut(1).kill_all();
        let next = cluster.primary_after(1)?;
        shell(cluster.node(1), "mv pg_wal ../disk; mkdir ../wal; ln -s ../wal pg_wal")?;
        let mut ramds = cluster.start_ramds("")?;
        cluster.node(next).await_output(&["status"], ADVICE)?;
        shell(cluster.node(1), "mv -T ../disk ../wal")?;
        await_streams(cluster.node(1), cluster.node(next))?;
        equal(cluster.node(1).ramd_did("clone", ""), 0, "copies")?;

        cluster.kill_node(&mut ramds[0]);
        let node = cluster.node(1);
        shell(node, "rm -r ../wal")?;
        ramds[0] = node.start_ramd()?;
        node.await_output(&["status"], ADVICE)?;
        node.change(&["reinit", "1", "--yes"])?;
        await_streams(node, cluster.node(next))?;
        shell(node, "test pg_wal/.. -ef ../wal").map(drop)
    });
}

#[test]
fn a_server_without_its_wal_is_replaced_whatever_it_logs() {
    with(formed("setups-collector", ""), |cluster| {
        let mut ramds = cluster.start_ramds("")?;
        cluster.node(1).await_healthy_cluster()?;
        cluster.kill_node(&mut ramds[0]);
        let next = cluster.primary_after(1)?;
        let node = cluster.node(1);
        node.alter("logging_collector = on\nlog_destination = jsonlog")?;
        shell(node, "truncate --size=0 pg_wal/0*")?;
        ramds[0] = node.start_ramd()?;
        await_did(node, "clone", "its WAL lacks the record")?;
        await_streams(node, cluster.node(next))
    });
}

#[test]
fn a_rewind_that_fails_for_a_moment_is_repeated_instead_of_a_copy() {
    const FUNCTION: &str = "EXECUTE ON FUNCTION pg_ls_dir(text, boolean, boolean)";
    with(formed("setups-rewind", ""), |cluster| {
        let mut session = cluster.node(1).session()?;
        session.run(include_str!("../../../conf/role.sql"))?;
        let password = "SELECT rolpassword FROM pg_authid WHERE rolname = 'pgraft'";
        equal(session.value(password)?, None, "the placeholder as a password")?;
        session.run(&format!("REVOKE {FUNCTION} FROM pgraft"))?;
        session.run("REVOKE CONNECT ON DATABASE postgres FROM PUBLIC")?;
        session.run("REVOKE ALL ON ALL FUNCTIONS IN SCHEMA public FROM PUBLIC")?;
        session.run("REVOKE ALL ON FUNCTION pgraft_is_leader FROM pgraft")?; // as with version 1.2
        // With this slot, the server is rewound in any case.
        session.run("SELECT pg_create_physical_replication_slot('kept')")?;
        let copies = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'kept'";
        await_value(cluster.node(2), copies, "1")?;
        session.run("SELECT pgraft_transfer_leadership(2)")?;
        let _ramds = cluster.start_ramds("postgresql_user = pgraft")?;
        await_did(cluster.node(1), "rewind", "permission denied")?;
        cluster.node(2).session()?.run(&format!("GRANT {FUNCTION} TO pgraft"))?;
        await_streams(cluster.node(1), cluster.node(2))?;
        equal(cluster.node(1).ramd_did("clone", ""), 0, "copies")
    });
}
