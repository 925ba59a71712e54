//! Servers of members that would run without pgraft, for example after `shared_preload_libraries`
//! was set for another extension.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use pgraft_cluster::check::{REPAIRED, SOON, await_log, await_process, expect};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, Stop, holds_for, wait_for, with};

const OTHER_LIBRARY: &str = "ALTER SYSTEM SET shared_preload_libraries = 'pg_stat_statements'";

fn formed(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, ..Options::default() })
}

fn label(node: &Node) -> PathBuf {
    node.data().join("backup_label")
}

fn await_label(node: &Node) -> Result<()> {
    wait_for("the primary cannot start without pgraft", SOON, || {
        Ok(label(node).exists().then_some(()))
    })
}

#[test]
fn a_primary_does_not_start_without_pgraft() {
    with(formed("without-pgraft"), |cluster| {
        let primary = cluster.node_mut(1);
        await_label(primary)?;
        // Backups are usable without pgraft.
        let backup = primary.place.folder.join("backup");
        let folder = backup.display().to_string();
        let host = &primary.place.host;
        let port = primary.place.pg_port.to_string();
        primary.run_program(
            "pg_basebackup",
            &["-h", host, "-p", &port, "-U", "postgres", "-c", "fast", "-D", &folder],
        )?;
        let copied = fs::read_to_string(backup.join("backup_label"));
        let copied = copied.map_err(Failure::while_doing("read the label of the backup"))?;
        expect(copied.starts_with("START WAL LOCATION"), || copied)?;
        // A server with pgraft starts, also after the crash of one of its processes.
        await_process(primary, "checkpointer")?.kill();
        await_log(primary, "all server processes terminated; reinitializing")?;
        wait_for("the server commits again", SOON, || {
            primary.session()?.run("INSERT INTO t VALUES (1)")?;
            Ok(Some(()))
        })?;
        await_label(primary)?;

        cluster.await_streaming(1, REPAIRED)?;
        let primary = cluster.node_mut(1);
        primary.session()?.run(OTHER_LIBRARY)?;
        primary.stop(Stop::Fast)?;
        let Err(failure) = primary.start() else {
            return Err(Failure::new("the server started without pgraft"));
        };
        let says = "invalid data in file \"backup_label\"";
        expect(failure.to_string().contains(says), || failure.to_string())?;
        let next = cluster.await_primary(SOON)?;
        Ok(cluster.node(next).session()?.run("INSERT INTO t VALUES (2)")?)
    });
}

#[test]
fn no_backup_starts_with_the_label_of_pgraft_instead_of_its_own() {
    with(formed("without-label"), |cluster| {
        let id = cluster.add_place()?;
        let (primary, copy) = (cluster.node(1), cluster.node(id));
        await_label(primary)?;
        println!("-- a backup that copies all files does not find the label");
        let mut backup = primary.session()?;
        backup.run("SELECT pg_backup_start('test', true)")?;
        holds_for("there is no label", Duration::from_millis(1500), || {
            Ok(!label(primary).exists())
        })?;
        backup.run("SELECT pg_backup_stop(false)")?;
        await_label(primary)?;
        backup.run("SELECT pg_backup_start('unfinished', true)")?;
        drop(backup);
        await_label(primary)?;

        println!("-- a copy of the label is refused, also one of pgraft 1.2");
        copy.base_backup(primary)?;
        copy.configure(true, "fsync = off")?;
        let read = |node| fs::read_to_string(label(node)).map_err(Failure::while_doing("read"));
        let (own, copied) = (read(copy)?, read(primary)?);
        let former = copied.split_inclusive('\n').take(3).collect();
        let copy = cluster.node_mut(id);
        for text in [copied, former] {
            copy.account.write_file(&label(copy), &text)?;
            let failure = copy.start().err().map(|failure| failure.to_string()).unwrap_or_default();
            let says = "was written by pgraft in another data directory";
            expect(failure.contains(says) && label(copy).exists(), || failure)?;
        }
        copy.account.write_file(&label(copy), &own)?;
        copy.start()?;

        println!("-- a server that was shut down may be moved");
        let primary = cluster.node_mut(1);
        primary.stop(Stop::Fast)?;
        let moved = primary.place.folder.join("moved");
        fs::rename(primary.data(), &moved).map_err(Failure::while_doing("move the data"))?;
        primary.copy_folder(&moved, &primary.data())?;
        primary.start()
    });
}

#[test]
fn the_server_of_an_only_member_starts_without_pgraft() {
    let options = Options { nodes: 1, failover: true, ..Options::default() };
    with(Cluster::form("without-others", options), |cluster| {
        let node = cluster.node_mut(1);
        wait_for("the server commits", SOON, || {
            node.session()?.run("CREATE TABLE IF NOT EXISTS t (a int)")?;
            Ok(Some(()))
        })?;
        node.session()?.run(OTHER_LIBRARY)?;
        node.stop(Stop::Fast)?;
        node.start()?;
        Ok(node.session()?.run("INSERT INTO t VALUES (1)")?)
    });
}

#[test]
fn ramd_neither_starts_nor_keeps_a_server_without_pgraft() {
    let formed = formed("without-pgraft-ramd").and_then(|mut cluster| {
        let ramds = cluster.noting_while(|cluster| cluster.start_ramds(""))?;
        Ok((cluster, ramds))
    });
    let (cluster, ramds) = formed.unwrap_or_else(|failure| panic!("{failure}"));
    with(Ok(cluster), move |cluster| {
        let _ramds = ramds;
        cluster.node(1).await_healthy_cluster()?;
        let node = cluster.node_mut(2);
        node.session()?.run(OTHER_LIBRARY)?;
        // The server goes on: ramd finds out before it stops anything.
        let (code, text) = node.pgraftctl(&["restart", "2", "--yes"])?;
        let says = "shared_preload_libraries does not contain pgraft";
        expect(code != 0 && text.contains(says), || format!("{code}: {text}"))?;
        expect(node.is_running(), || "ramd has stopped the server".to_owned())?;
        node.stop(Stop::Fast)?;
        wait_for("ramd refuses to start the server", SOON, || {
            Ok((node.ramd_did("start", says) > 0).then_some(()))
        })?;
        node.start()?;
        wait_for("ramd stops the server", SOON, || Ok((!node.is_running()).then_some(())))
    });
}
