//! Major upgrades (docs/operations/upgrades.md). `make test-upgrade` runs these.

use std::fs;
use std::process::Stdio;

use pgraft_cluster::application::{during, through};
use pgraft_cluster::check::{REPAIRED, SOON, await_did, await_value, equal, expect};
use pgraft_cluster::consumers::Connector;
use pgraft_cluster::{Cluster, Node, Options, Pgbouncer, Ramd, Result, Stop};
use pgraft_cluster::{fetch_tool, wait_for, with};

const ROWS: &str = "SELECT count(*) || ' ' || sum(a::bigint) FROM t";
const OBJECTS: &str = "\
    CREATE INDEX ON t (a); INSERT INTO t SELECT generate_series(1, 20000); \
    DELETE FROM t WHERE a % 7 = 0; CREATE SEQUENCE numbers; SELECT setval('numbers', 42); \
    CREATE UNLOGGED TABLE cache AS SELECT 7 a; SELECT lo_from_bytea(99999, 'large'); \
    CREATE EXTENSION amcheck VERSION '1.3'; CREATE ROLE reader PASSWORD 'secret'";

fn formed(name: &str, options: Options) -> Result<Cluster> {
    let cluster = Cluster::form_with_table(name, options.before_upgrade())?;
    cluster.node(1).session()?.run(OBJECTS)?;
    Ok(cluster)
}

fn shell(node: &Node, commands: &str) -> Result<String> {
    let folder = node.place.folder.display();
    node.account.run("/bin/sh", &["-ec", &format!("cd {folder}; {commands}")])
}

/// Runs the upgrade, which must succeed.
fn upgrade(cluster: &Cluster) -> Result<()> {
    let (code, text) = cluster.upgrade("--yes")?;
    equal(code, 0, &text)
}

/// Waits until all servers have this major version and the rows of the primary.
fn await_all(cluster: &Cluster, major: u32) -> Result<u32> {
    cluster.nodes().iter().try_for_each(|node| node.await_major(major))?;
    let primary = cluster.await_primary(SOON)?;
    cluster.await_streaming(primary, REPAIRED)?;
    let mut session = cluster.node(primary).session()?;
    session.run("INSERT INTO t VALUES (0); UPDATE t SET a = a WHERE a % 100 = 1")?;
    let rows = session.value(ROWS)?.unwrap();
    cluster.nodes().iter().try_for_each(|node| await_value(node, ROWS, &rows))?;
    Ok(primary)
}

fn copies(cluster: &Cluster) -> Vec<usize> {
    cluster.nodes().iter().map(|node| node.ramd_did("clone", "\"ok")).collect()
}

/// Waits until no node has a directory of an upgrade beside its own.
fn await_tidy(cluster: &Cluster) -> Result<()> {
    wait_for("the files of the upgrade are gone", SOON, || {
        let find =
            "find . -maxdepth 3 -name 'data.[nfr]*' -o -name 'bundle*' -o -name journal.json";
        cluster.nodes().iter().try_for_each(|node| equal(&*shell(node, find)?, "", "left"))?;
        Ok(Some(()))
    })
}

#[test]
fn clients_write_through_an_upgrade_and_each_standby_can_take_over() {
    let options = Options { initdb: "--data-checksums".to_owned(), ..Options::default() };
    with(formed("upgrade", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let (old, new) = (cluster.install().major, cluster.next_install()?);
        let pgbouncer = Pgbouncer::start_following(cluster, 0, "")?;
        let noticed = during(&through(pgbouncer.port), || upgrade(cluster))?;
        println!("{noticed:?}");
        equal((noticed.errors, noticed.refusals, noticed.lost), (vec![], 0, 0), "the clients")?;
        let kept = "SELECT concat_ws(' ', (TABLE cache), nextval('numbers'), \
            encode(lo_get(99999), 'escape'), (SELECT rolpassword ~ '^SCRAM' FROM pg_authid \
            WHERE rolname = 'reader'), (SELECT installed_version = default_version \
            FROM pg_available_extensions WHERE name = 'amcheck'))";
        equal(cluster.node(1).session()?.value(kept)?.as_deref(), Some("7 43 large t t"), "kept")?;
        cluster
            .node(2)
            .await_output(&["status"], &format!("node3 is stopped, and keeps PostgreSQL {old}"))?;

        cluster.node(3).change(&["upgrade", "finish", "--yes"])?;
        await_all(cluster, new.major)?;
        cluster.node(1).await_healthy_cluster()?;
        let rows = cluster.node(1).session()?.value(ROWS)?.unwrap();
        for id in [2, 3] {
            cluster.node(id).change(&[
                "switchover",
                "--to",
                &id.to_string(),
                "--yes",
                "--force",
            ])?;
            await_value(cluster.node(id), ROWS, &rows)?;
            let url = format!("postgresql://postgres@{}/postgres", cluster.node(id).pg_address());
            cluster
                .node(id)
                .account
                .run(new.program("pg_amcheck"), &["--heapallindexed", "--parent-check", &url])?;
            cluster.node(id).await_healthy_cluster()?;
        }
        await_tidy(cluster)?;
        equal(copies(cluster), vec![0; 3], "copies")?;
        ramds.iter_mut().for_each(Ramd::kill);
        cluster.stop_all(Stop::Fast)?;
        cluster.nodes().iter().try_for_each(|node| {
            shell(node, &format!("{} --check data", new.program("pg_checksums").display()))
                .map(drop)
        })
    });
}

#[test]
fn the_checks_name_the_node_and_leave_nothing_behind() {
    with(
        formed("upgrade-refused", Options { nodes: 2, witness: true, ..Options::default() }),
        |cluster| {
            let _ramds = cluster.start_healthy("")?;
            let (mut primary, started) = (cluster.node(1).session()?, cluster.node(1).postmaster());
            let refused = |part: &str| {
                let (code, text) = cluster.upgrade("--yes")?;
                expect(code == 1 && text.contains(part), || format!("{part}: {text}"))
            };
            primary.run("CREATE DATABASE closed ALLOW_CONNECTIONS false")?;
            refused("on node1, database closed accepts no connections")?;
            primary.run("DROP DATABASE closed")?;
            // Only the rehearsal finds this.
            primary.run("CREATE TABLE odd (function regproc)")?;
            refused("public.odd.function")?;
            primary.run("DROP TABLE odd")?;
            fs::create_dir(
                cluster
                    .node(2)
                    .data()
                    .with_extension(format!("new-{}", cluster.next_install()?.major)),
            )
            .unwrap();
            refused("on node2, directory")?;
            shell(cluster.node(2), "rmdir data.new-*")?;

            let (code, text) = cluster.upgrade("--dry-run")?;
            expect(code == 0 && text.contains("stops all writes for about"), || text.clone())?;
            await_tidy(cluster)?;
            equal(cluster.node(1).postmaster(), started, "the postmaster")?;
            upgrade(cluster)?;
            await_all(cluster, cluster.next_install()?.major)?;
            cluster.node(1).await_healthy_cluster().and_then(|()| await_tidy(cluster))
        },
    );
}

/// Begins the upgrade, and ends `pgraftctl` when a node is at this stage.
fn begin_until(cluster: &Cluster, node: u32, stage: &str) -> Result<()> {
    let arguments = cluster.upgrade_command("--yes")?;
    let mut command = cluster.node(2).pgraftctl_command(&arguments.each_ref().map(String::as_str));
    let mut child = command.stdout(Stdio::null()).spawn().unwrap();
    let reached = cluster.node(node).await_stage(stage);
    child.kill().and_then(|()| child.wait()).unwrap();
    reached
}

#[test]
fn an_abort_and_the_loss_of_the_primary_return_to_the_old_version() {
    with(formed("upgrade-aborted", Options::default()), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let old = cluster.install().major;
        begin_until(cluster, 1, "converting")?;
        cluster.node(3).change(&["upgrade", "abort"])?;
        equal(await_all(cluster, old)?, 1, "the primary")?;
        await_tidy(cluster).and_then(|()| cluster.node(1).await_healthy_cluster())?;

        // The old server has lost its control file.
        begin_until(cluster, 1, "converting")?;
        let control = cluster.node(1).data().join("global/pg_control.old");
        wait_for("pg_upgrade links the files", SOON, || Ok(control.exists().then_some(())))?;
        ramds[0].kill();
        ramds[0] = cluster.node(1).start_ramd()?;
        cluster.node(2).await_output(&["upgrade", "status"], "keeps PostgreSQL")?;
        equal(await_all(cluster, old)?, 1, "the primary")?;
        await_value(cluster.node(1), "TABLE cache", "7")?;
        await_tidy(cluster).and_then(|()| cluster.node(1).await_healthy_cluster())?;

        let rows = cluster.node(1).session()?.value(ROWS)?.unwrap();
        begin_until(cluster, 1, "converting")?;
        cluster.kill_node(&mut ramds[0]);
        await_value(cluster.node(cluster.primary_after_within(1, SOON)?), ROWS, &rows)?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_all(cluster, old)?;
        await_tidy(cluster).and_then(|()| equal(copies(cluster), vec![0; 3], "copies"))
    });
}

#[test]
fn the_loss_of_the_new_primary_leads_to_a_failover_with_the_kept_standby() {
    with(formed("upgrade-lost", Options::default()), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let rows = cluster.node(1).session()?.value(ROWS)?.unwrap();
        begin_until(cluster, 2, "switched")?;
        cluster.kill_node(&mut ramds[0]);
        await_value(cluster.node(cluster.primary_after_within(1, SOON)?), ROWS, &rows)?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_all(cluster, cluster.next_install()?.major)?;
        cluster.node(1).await_healthy_cluster()?;
        await_tidy(cluster).and_then(|()| equal(copies(cluster), vec![0; 3], "copies"))
    });
}

#[test]
fn the_kept_standby_is_a_way_back_that_needs_force() {
    with(formed("upgrade-back", Options::default()), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let rows = cluster.node(1).session()?.value(ROWS)?.unwrap();
        upgrade(cluster)?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (-1)")?;
        let (code, text) = cluster.node(1).pgraftctl(&["upgrade", "abort", "--yes"])?;
        expect(code == 1 && text.contains("all commits since the upgrade"), || text.clone())?;
        cluster.node(1).change(&["upgrade", "abort", "--yes", "--force"])?;
        equal(cluster.primary_after_within(1, SOON)?, 3, "the primary")?;
        await_value(cluster.node(3), ROWS, &rows)?;
        await_all(cluster, cluster.install().major)?;
        cluster.node(1).await_healthy_cluster().and_then(|()| await_tidy(cluster))?;

        upgrade(cluster)?;
        cluster.node(1).change(&["upgrade", "finish", "--yes"])?;
        await_all(cluster, cluster.next_install()?.major).map(drop)
    });
}

#[test]
fn a_delayed_standby_follows_later_and_an_absent_one_is_copied() {
    with(formed("upgrade-late", Options { nodes: 4, ..Options::default() }), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["node", "3", "--apply-delay", "1h", "--yes"])?;
        cluster.kill_node(&mut ramds[3]);
        await_value(cluster.node(3), "SHOW recovery_min_apply_delay", "1h")?;
        let pgbouncer = Pgbouncer::start_following(cluster, 0, "")?;
        equal(during(&through(pgbouncer.port), || upgrade(cluster))?.lost, 0, "lost rows")?;
        cluster.node(3).await_major(cluster.install().major)?;
        cluster.node(1).change(&["node", "3", "--apply-delay", "1s", "--yes"])?;
        ramds[3] = cluster.node(4).start_ramd()?;
        await_all(cluster, cluster.next_install()?.major)?;
        await_tidy(cluster).and_then(|()| equal(copies(cluster), vec![0, 0, 0, 1], "copies"))
    });
}

#[test]
fn tablespaces_a_disk_for_wal_and_slots_are_kept_and_a_new_backup_restores() {
    let program = fetch_tool("fetch-postgres", &["pgbackrest"]).unwrap();
    let postgresql = "wal_level = logical\narchive_mode = on\narchive_command = true".to_owned();
    let options = Options { postgresql, ..Options::calm() }.before_upgrade();
    with(crate::layouts::with_tablespace_and("upgrade-layout", options), |cluster| {
        for id in [1, 2] {
            cluster.node_mut(id).stop(Stop::Fast)?;
            shell(cluster.node(id), "mv data/pg_wal wal; ln -s $PWD/wal data/pg_wal")?;
            cluster.node_mut(id).start()?;
        }
        let _ramds = cluster.start_healthy("")?;
        let id = cluster.await_primary(SOON)?;
        let (primary, folder) = (cluster.node(id), cluster.make_folder("repository")?);
        let mut session = primary.session()?;
        let socket = session.value("SHOW unix_socket_directories")?.unwrap();
        let conf = format!(
            "[global]\nrepo1-path={0}\nlock-path={0}\nstart-fast=y\nlog-level-file=off\n\
             log-level-console=error\ncompress-type=none\nrepo1-bundle=y\n[main]\npg1-path={1}\n\
             pg1-port={2}\npg1-socket-path={socket}\npg1-user=postgres\n",
            folder.display(),
            primary.data().display(),
            primary.place.pg_port
        );
        let conf = primary.write_private("pgbackrest.conf", &conf)?;
        let pgbackrest = format!("{program} --config={} --stanza=main", conf.display());
        shell(primary, &format!("{pgbackrest} stanza-create"))?;
        for (name, command) in [("archive", "archive-push %p"), ("restore", "archive-get %f %p")] {
            session.run(&format!(
                "SELECT pgraft_set_config('{name}_command', '{pgbackrest} {command}')"
            ))?;
        }
        session
            .run("CREATE PUBLICATION changes FOR TABLE t; ALTER TABLE t REPLICA IDENTITY FULL")?;
        session.run("SELECT pg_create_physical_replication_slot('tape', true)")?;
        let connector = Connector::start(cluster)?;
        session.run("INSERT INTO t VALUES (1)")?;
        wait_for("the consumer has a row", SOON, || {
            equal(connector.rows(), vec![1], "rows").map(Some)
        })?;

        upgrade(cluster)?;
        let mut session = primary.session()?;
        session.run("INSERT INTO t VALUES (2)")?;
        // The slot begins with the new WAL, which this consumer takes for a gap.
        drop(connector);
        let inserts = "SELECT string_agg(right(encode(data, 'escape'), 1), ',') FROM \
            pg_logical_slot_peek_binary_changes('debezium', NULL, NULL, 'proto_version', '1', \
            'publication_names', 'changes') WHERE get_byte(data, 0) = ascii('I')";
        await_value(primary, inserts, "2")?;
        primary.change(&["upgrade", "finish", "--yes"])?;
        let new = cluster.next_install()?;
        await_all(cluster, new.major)?;
        let tape = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'tape'";
        cluster.nodes().iter().try_for_each(|node| await_value(node, tape, "1"))?;
        await_tidy(cluster)?;
        for node in &cluster.nodes()[..2] {
            let versions =
                shell(node, "ls data/pg_tblspc/*/ | cut -d _ -f 2; readlink data/pg_wal")?;
            let expected = format!("{}\n{}/wal/", new.major, node.place.folder.display());
            expect(versions.starts_with(&expected), || versions.clone())?;
        }

        primary.await_output(&["status"], "no backup has been made")?;
        shell(primary, &format!("{pgbackrest} backup"))?;
        primary.await_healthy_cluster()?;
        await_did(primary, "upgrade", "update the extensions")?;
        let rows = session.value(ROWS)?.unwrap();
        let restored = shell(
            primary,
            &format!(
                "{pgbackrest} restore --pg1-path=$PWD/restored --tablespace-map-all=$PWD/space; \
             echo 'port = 1\nlisten_addresses = \"\"\n\
             shared_preload_libraries = \"\"\narchive_mode = off' \
             | tr '\"' \"'\" >>restored/postgresql.auto.conf; \
             trap '{0}/pg_ctl -s -D restored stop' EXIT; \
             {0}/pg_ctl -s -D restored -l restored.log start; \
             {0}/psql -XAt -h {socket} -p 1 -U postgres -c \"{ROWS}\"",
                new.bin.display()
            ),
        )?;
        equal(restored.trim(), &rows, "the restored rows")?;
        equal(copies(cluster), vec![0; 3], "copies")
    });
}
