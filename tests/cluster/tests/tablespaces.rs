//! Clusters with a tablespace outside the data directories: failover, rewind and copy.

use crate::layouts::{lose_slot, with_tablespace};
use pgraft_cluster::check::{REPAIRED, SOON, await_did, await_log, await_value, equal, expect};
use pgraft_cluster::{Cluster, Node, Options, Result, Stop, wait_for, with};

fn write(node: &Node, rows: u32) -> Result<()> {
    let sql = format!("INSERT INTO t SELECT generate_series(1, {rows})");
    wait_for("rows are written", SOON, || Ok(node.session()?.run(&sql).ok()))
}

/// Waits until a node streams from the primary, and has its rows.
fn await_rows(cluster: &Cluster, id: u32, primary: u32) -> Result<()> {
    let streams = format!(
        "SELECT EXISTS (SELECT FROM pg_stat_replication \
         WHERE application_name = 'pgraft_{id}' AND state = 'streaming')"
    );
    let count = "SELECT count(*) FROM t";
    wait_for(&format!("node {id} has the rows"), REPAIRED, || {
        let mut session = cluster.node(primary).session()?;
        let rows = session.value(count)?;
        let same = session.is_true(&streams)? && cluster.node(id).session()?.value(count)? == rows;
        Ok(same.then_some(()))
    })
}

#[test]
fn a_server_with_tablespaces_is_rewound_and_cloned_when_its_slot_has_lost_its_wal() {
    with(with_tablespace("tablespaces", ""), |cluster| {
        cluster.node(1).configure_ramd("")?;
        let mut ramd = cluster.node(1).start_ramd()?;
        write(cluster.node(1), 1000)?;
        cluster.kill_node(&mut ramd);
        let new = cluster.primary_after(1)?;
        write(cluster.node(new), 500)?;
        ramd = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "rewind", "\"ok")?;
        await_rows(cluster, 1, new)?;
        equal(cluster.node(1).ramd_did("clone", ""), 0, "copies")?;

        // While the node is down, its slot loses WAL that it needs. The second copy replaces the
        // first one.
        for copies in 1..=2 {
            ramd.kill();
            cluster.node_mut(1).stop(Stop::Fast)?;
            lose_slot(cluster.node(new), 1)?;
            ramd = cluster.node(1).start_ramd()?;
            wait_for("node 1 is copied", REPAIRED, || {
                Ok((cluster.node(1).ramd_did("clone", "\"ok") == copies).then_some(()))
            })?;
            await_rows(cluster, 1, new)?;
        }
        drop(ramd);
        Ok(())
    });
}

#[test]
fn a_rewind_leaves_other_files_on_the_disks_of_tablespaces_and_wal() {
    with(with_tablespace("shared-disks", ""), |cluster| {
        let folder = cluster.node(1).place.folder.clone();
        let shell = |node: &Node, script: &str| {
            let script = format!("cd \"$0\" && {script}");
            node.account.run("/bin/sh", &["-c", &script, &node.data().to_string_lossy()])
        };
        shell(cluster.node(1), "mkdir ../more && touch ../more/dump ../tablespace/dump")?;
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(2).change(&["config", "set", "synchronous_mode=off"])?;
        cluster.node(2).change(&["pause"])?;
        cluster.node(2).change(&["stop", "1", "--yes"])?;
        shell(cluster.node(1), "mv pg_wal ../wal && ln -s ../wal pg_wal && touch ../wal/dump")?;
        cluster.node(2).change(&["start", "1"])?;
        write(cluster.node(1), 1000)?;
        cluster.node(2).change(&["resume"])?;
        // The rewind removes the second tablespace, which the standbys do not get.
        for id in [2, 3] {
            await_rows(cluster, id, 1)?;
            cluster.node(id).change(&["stop", &id.to_string(), "--yes"])?;
        }
        let more = format!("CREATE TABLESPACE more LOCATION '{}/more'", folder.display());
        cluster.node(1).session()?.run(&more)?;
        cluster.kill_node(&mut ramds[0]);
        for id in [2, 3] {
            cluster.node(id).change(&["start", &id.to_string()])?;
        }
        let new = cluster.primary_after(1)?;
        write(cluster.node(new), 500)?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "rewind", "\"ok")?;
        await_rows(cluster, 1, new)?;
        equal(cluster.node(1).ramd_did("clone", ""), 0, "copies")?;
        let kept = ["tablespace", "more", "wal"].map(|it| folder.join(it).join("dump").exists());
        equal(kept, [true; 3], "the other files")
    });
}

#[test]
fn a_server_whose_links_lead_into_its_data_directory_is_copied_once() {
    with(with_tablespace("inner-links", ""), |cluster| {
        const MOVE_INSIDE: &str = "cd \"$0\" && mv pg_wal wal && ln -s wal pg_wal && \
            link=$(echo pg_tblspc/*) && mv $(readlink $link) ts && ln -sfn $PWD/ts $link && \
            touch wal/dump ts/dump";
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(2).change(&["pause"])?;
        for node in [1, 2].map(|id| cluster.node(id)) {
            let id = &node.id().to_string();
            node.change(&["stop", id, "--yes"])?;
            node.account.run("/bin/sh", &["-c", MOVE_INSIDE, &node.data().to_string_lossy()])?;
            node.change(&["start", id])?;
        }
        write(cluster.node(1), 1000)?;
        cluster.node(1).change(&["resume"])?;
        cluster.node(1).change(&["node", "3", "--failover-priority", "0"])?;
        cluster.node(1).await_output(&["doctor"], "links lead into the data directory")?;
        for rewinds in 0..2 {
            cluster.node(1).await_healthy_cluster()?;
            cluster.kill_node(&mut ramds[0]);
            write(cluster.node(2), 500)?;
            ramds[0] = cluster.node(1).start_ramd()?;
            await_rows(cluster, 1, 2)?;
            let did = ["clone", "rewind"].map(|it| cluster.node(1).ramd_did(it, "\"ok"));
            equal(did, [1, rewinds], "copies and rewinds")?;
            let kept = ["wal/dump", "ts/dump"].map(|it| cluster.node(1).data().join(it).exists());
            equal(kept, [true; 2], "the other files")?;
            if rewinds == 0 {
                let check = "cd \"$0\".old-* && ls pg_wal/0000* pg_tblspc/*/PG_*/ && \
                    ! realpath pg_wal pg_tblspc/* | grep -v data.old-";
                let node = cluster.node(1);
                node.account.run("/bin/sh", &["-c", check, &node.data().to_string_lossy()])?;
                cluster.node(1).await_healthy_cluster()?;
                cluster.node(1).change(&["switchover", "--to", "1", "--yes"])?;
                await_rows(cluster, 2, 1)?;
            }
        }
        Ok(())
    });
}

/// Waits until pgraft knows that the tablespace has tables.
fn await_listed(node: &Node) -> Result<()> {
    let list = node.data().join("pgraft.tablespaces");
    wait_for("the tablespace is listed", SOON, || Ok(list.exists().then_some(())))
}

/// Removes or restores the contents of the tablespace.
fn set_mounted(node: &Node, is_mounted: bool) -> Result<()> {
    await_listed(node)?;
    let script = if is_mounted { "mv hidden/* ." } else { "mkdir -p hidden; mv PG_* hidden" };
    let script = format!("cd \"$0\"/pg_tblspc/* && {script}");
    node.account.run("/bin/sh", &["-c", &script, &node.data().to_string_lossy()]).map(drop)
}

#[test]
fn a_standby_that_has_lost_a_tablespace_is_copied_with_and_without_wal_for_it() {
    with(with_tablespace("lost-tablespace", ""), |cluster| {
        write(cluster.node(1), 1000)?;
        let _ramds = cluster.start_healthy("")?;
        for (id, sql) in [(2, "CREATE TABLE new () TABLESPACE outside"), (3, "SELECT")] {
            await_rows(cluster, id, 1)?;
            let mut session = cluster.node(1).session()?;
            set_mounted(cluster.node(id), false)?;
            session.run(sql)?;
            await_did(cluster.node(id), "clone", "\"ok")?;
            await_rows(cluster, id, 1)?;
        }
        Ok(())
    });
}

#[test]
fn a_server_waits_for_the_disk_of_a_tablespace_unless_it_has_only_temporary_files() {
    with(with_tablespace("late-mount", ""), |cluster| {
        write(cluster.node(1), 1000)?;
        cluster.nodes().iter().try_for_each(await_listed)?;
        for id in [3, 2, 1] {
            cluster.node_mut(id).stop(Stop::Fast)?;
        }
        let nodes = cluster.nodes();
        nodes.iter().try_for_each(|it| set_mounted(it, false))?;
        let _ramds = cluster.start_ramds("")?;
        nodes[0].await_output(&["status"], "has lost a directory with tables")?;
        nodes.iter().try_for_each(|node| set_mounted(node, true))?;
        nodes[0].await_healthy_cluster()?;
        await_value(&nodes[1], "SELECT count(*) FROM t", "1000")?;

        nodes[2].change(&["stop", "node3", "--yes"])?;
        set_mounted(&nodes[2], false)?;
        std::fs::remove_file(nodes[2].data().join("pgraft.tablespaces")).expect("the list");
        nodes[2].change(&["start", "node3"]).map(drop)
    });
}

#[test]
fn a_server_is_not_repaired_from_one_that_has_lost_a_tablespace() {
    with(with_tablespace("lost-on-source", ""), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["pause"])?;
        set_mounted(cluster.node(1), false)?;
        let (code, text) = cluster.node(2).pgraftctl(&["reinit", "node2", "--yes"])?;
        expect(code != 0 && text.contains("has lost the contents of tablespace"), || text.clone())
    });
}

fn psql(node: &Node, database: &str, sql: &str) -> Result<String> {
    let url = format!("postgresql://postgres@{}/{database}", node.pg_address());
    node.run_program("psql", &["-XAtc", sql, &url])
}

#[test]
fn a_database_that_was_moved_or_copied_survives_a_crash_of_a_standby_and_a_rewind() {
    let postgresql = "allow_in_place_tablespaces = on".to_owned();
    let options = Options { failover: true, postgresql, ..Options::calm() };
    with(Cluster::form_with_table("moved-database", options), |cluster| {
        let primary = cluster.node(1);
        let run = |database, sql| psql(primary, database, sql);
        run("postgres", "CREATE TABLESPACE space LOCATION ''")?;
        run("postgres", "CREATE DATABASE shop")?;
        run("shop", "CREATE TABLE t AS SELECT 1 a")?;
        run("postgres", "CHECKPOINT")?;
        write(primary, 1).and_then(|()| await_rows(cluster, 2, 1))?;
        cluster.node(2).session()?.run("CHECKPOINT")?;
        run("postgres", "ALTER DATABASE shop SET TABLESPACE space")?;
        run("postgres", "CREATE DATABASE copy TEMPLATE shop STRATEGY file_copy")?;
        run("shop", "DROP TABLE t; CREATE TABLE t AS SELECT 2 a")?;
        write(primary, 1).and_then(|()| await_rows(cluster, 2, 1))?;
        cluster.node_mut(2).kill_all();
        cluster.node_mut(2).start()?;
        await_rows(cluster, 2, 1)?;
        let has = |node: &Node, database, row| {
            equal(psql(node, database, "TABLE t")?.trim(), row, database)
        };
        has(cluster.node(2), "copy", "1").and(has(cluster.node(2), "shop", "2"))?;
        // A rewind must not have to replay that move.
        for id in [2, 3] {
            await_rows(cluster, id, 1)?;
            cluster.node(id).session()?.run("CHECKPOINT")?;
        }

        let mut ramds = cluster.start_healthy("")?;
        // The database in which the second command runs, and whether that makes a copy necessary.
        for (command, changed, is_copied) in [
            ("CREATE DATABASE a TEMPLATE shop STRATEGY file_copy", "a", false),
            ("CREATE DATABASE b TEMPLATE shop STRATEGY file_copy", "shop", false),
            ("ALTER DATABASE b SET TABLESPACE pg_default", "postgres", true),
        ] {
            let old = cluster.await_primary(SOON)?;
            let copies = cluster.node(old).ramd_did("clone", "\"ok");
            cluster.kill_node(&mut ramds[old as usize - 1]);
            let new = cluster.primary_after(old)?;
            write(cluster.node(new), 1)?;
            psql(cluster.node(new), "postgres", command)?;
            psql(cluster.node(new), changed, "UPDATE t SET a = 3")?;
            ramds[old as usize - 1] = cluster.node(old).start_ramd()?;
            cluster.node(new).await_healthy_cluster()?;
            equal(cluster.node(old).ramd_did("clone", "\"ok") > copies, is_copied, command)?;
        }
        cluster.nodes().iter().try_for_each(|node| has(node, "a", "3").and(has(node, "b", "2")))
    });
}

/// No server has completed a checkpoint of its own since the commands.
#[test]
fn a_moved_database_survives_a_failover_and_the_crash_of_all_servers() {
    let postgresql = "allow_in_place_tablespaces = on\ncheckpoint_timeout = 1h".to_owned();
    let options = Options { failover: true, postgresql, ..Options::calm() };
    with(Cluster::form_with_table("moved-and-crashed", options), |cluster| {
        let primary = cluster.node(1);
        let run = |database, sql| psql(primary, database, sql);
        run("postgres", "CREATE TABLESPACE space LOCATION ''")?;
        run("postgres", "CREATE DATABASE shop")?;
        run("shop", "CREATE TABLE t AS SELECT generate_series(1, 1000) a")?;
        run("postgres", "CHECKPOINT")?;
        write(primary, 1)?;
        for id in [2, 3] {
            await_rows(cluster, id, 1)?;
            cluster.node(id).session()?.run("CHECKPOINT")?;
        }
        run("postgres", "CREATE DATABASE young")?;
        run("young", "CREATE TABLE t AS SELECT generate_series(1, 1000) a")?;
        for (database, route) in
            [("shop", &["space"][..]), ("young", &["space", "pg_default", "space"])]
        {
            for place in route {
                psql(primary, database, "UPDATE t SET a = a + 1")?;
                psql(
                    primary,
                    "postgres",
                    &format!("ALTER DATABASE {database} SET TABLESPACE {place}"),
                )?;
            }
            psql(primary, database, "INSERT INTO t SELECT 0 FROM generate_series(1, 50000)")?;
        }
        write(primary, 1)?;
        [2, 3].into_iter().try_for_each(|id| await_rows(cluster, id, 1))?;
        cluster.node_mut(1).kill_all();
        let new = cluster.primary_after(1)?;
        for id in [2, 3] {
            cluster.node_mut(id).kill_all();
        }
        for id in [2, 3] {
            cluster.node_mut(id).start()?;
        }
        await_log(cluster.node(5 - new), "was put back")?;
        for id in [2, 3] {
            for (database, expected) in [("shop", "51000|501500"), ("young", "51000|503500")] {
                let rows = psql(cluster.node(id), database, "SELECT count(*), sum(a) FROM t")?;
                equal(rows.trim(), expected, database)?;
            }
        }
        Ok(())
    });
}

/// The backup has no WAL of its own, so the standby gets the command only during its replay.
#[test]
fn a_backup_during_which_a_database_was_moved_does_not_become_a_standby() {
    let postgresql = "allow_in_place_tablespaces = on".to_owned();
    let options = Options { failover: true, postgresql, ..Options::calm() };
    with(Cluster::form_with_table("moved-in-backup", options), |cluster| {
        cluster.node_mut(2).stop(Stop::Fast)?;
        let (primary, standby) = (cluster.node(1), cluster.node(2));
        let mut session = primary.session()?;
        session.run("CREATE TABLESPACE space LOCATION ''")?;
        session.run("CREATE DATABASE shop")?;
        psql(primary, "shop", "CREATE TABLE t AS SELECT 1 a")?;
        session.run("SELECT pg_backup_start('test', true)")?;
        let shell = |script: &str| {
            let data = [primary, standby].map(|it| it.data().to_string_lossy().into_owned());
            primary.account.run("/bin/sh", &["-c", script, &data[0], &data[1]])
        };
        shell(r#"cp "$0"/global/pg_control "$1"/global && cp "$0"/pg_wal/0* "$1"/pg_wal"#)?;
        session.run("ALTER DATABASE shop SET TABLESPACE space")?;
        shell(r#"cd "$1" && rm -r base pg_tblspc && cp -r "$0"/base "$0"/pg_tblspc ."#)?;
        let label = session.value("SELECT labelfile FROM pg_backup_stop()")?.unwrap_or_default();
        standby.account.write_file(&standby.data().join("backup_label"), &label)?;
        cluster.node_mut(2).spawn()?;
        await_log(cluster.node(2), "a database was moved or cloned, so it stops")?;
        let _ramds = cluster.start_healthy("")?;
        equal(psql(cluster.node(2), "shop", "TABLE t")?.trim(), "1", "the row")
    });
}

#[test]
fn status_says_why_a_standby_cannot_replay_the_creation_of_a_tablespace() {
    with(with_tablespace("no-location", ""), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let (primary, standby) = (cluster.node(1), cluster.node(2));
        cluster.node(3).change(&["stop", "node3", "--yes"])?;
        standby.change(&["stop", "node2", "--yes"])?;
        let location = primary.place.folder.join("more").to_string_lossy().into_owned();
        primary.account.run("/bin/mkdir", &[&location])?;
        primary.session()?.run(&format!("CREATE TABLESPACE more LOCATION '{location}'"))?;
        primary.session()?.run("DROP TABLESPACE more")?;
        primary.account.run("/bin/rmdir", &[&location])?;
        standby.pgraftctl(&["start", "node2"])?;
        primary.await_output(&["status"], &format!("directory \"{location}\" does not exist"))?;
        primary.account.run("/bin/mkdir", &[&location])?;
        await_rows(cluster, 2, 1)
    });
}

#[test]
fn a_former_primary_whose_replay_fails_is_copied() {
    with(with_tablespace("replay-fails", ""), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(2).change(&["stop", "node2", "--yes"])?;
        let location = cluster.node(1).place.folder.join("more").to_string_lossy().into_owned();
        let mut session = cluster.node(1).session()?;
        cluster.node(1).account.run("/bin/mkdir", &[&location])?;
        cluster.node(3).change(&["stop", "node3", "--yes"])?;
        session.run(&format!("CREATE TABLESPACE more LOCATION '{location}'"))?;
        session.run("DROP TABLESPACE more")?;
        for id in [2, 3] {
            cluster.node(id).change(&["start", &format!("node{id}")])?;
            write(cluster.node(1), 1).and_then(|()| await_rows(cluster, id, 1))?;
        }
        cluster.node(1).account.run("/bin/rmdir", &[&location])?;
        cluster.kill_node(&mut ramds[0]);
        let new = cluster.primary_after(1)?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "clone", "\"ok")?;
        await_rows(cluster, 1, new)
    });
}

#[test]
fn a_former_primary_whose_lost_wal_has_moved_a_database_is_copied() {
    with(with_tablespace("lost-move", ""), |cluster| {
        let (mut ramds, old) = (cluster.start_healthy("")?, cluster.node(1));
        old.change(&["config", "set", "synchronous_mode=off"])?;
        psql(old, "postgres", "CREATE DATABASE shop")?;
        psql(old, "shop", "CREATE TABLE t AS SELECT 1 a")?;
        write(old, 1)?;
        for id in [2, 3] {
            await_rows(cluster, id, 1)?;
            old.change(&["stop", &format!("node{id}"), "--yes"])?;
        }
        psql(old, "postgres", "ALTER DATABASE shop SET TABLESPACE outside")?;
        psql(old, "shop", "UPDATE t SET a = 2")?;
        psql(old, "postgres", "ALTER DATABASE shop SET TABLESPACE pg_default")?;
        cluster.kill_node(&mut ramds[0]);
        for id in [2, 3] {
            cluster.node(id).change(&["start", &format!("node{id}")])?;
        }
        let new = cluster.primary_after(1)?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "clone", "\"ok")?;
        await_rows(cluster, 1, new)?;
        equal(psql(cluster.node(1), "shop", "TABLE t")?.trim(), "1", "the row")
    });
}
