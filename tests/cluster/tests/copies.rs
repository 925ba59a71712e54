//! New and repaired servers from backups (docs/operations/copies.md).

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use crate::layouts::{lose_slot, with_tablespace};
use pgraft_cluster::api::Api;
use pgraft_cluster::check::{
    SOON, await_did, await_log, await_streams, await_value, await_version, equal,
};
use pgraft_cluster::{API_TOKEN, Cluster, Node, Result, Stop, fetch_tool, wait_for, with};

/// Runs shell commands in the node's folder.
fn shell(node: &Node, commands: &str) -> Result<String> {
    node.account
        .run("/bin/sh", &["-ec", &format!("cd {}; {commands}", node.place.folder.display())])
}

fn script(node: &Node, name: &str, text: &str) -> Result<String> {
    let file = node.write_private(name, &format!("#!/bin/sh -e\n{text}\n"))?;
    fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
    Ok(file.display().to_string())
}

fn set(node: &Node, name: &str, value: &str) -> Result<()> {
    node.session()?.run(&format!("SELECT pgraft_set_config('{name}', '{value}')"))?;
    await_value(node, &format!("SHOW {name}"), value)
}

/// Writes rows, and waits until the standby streams and has all.
fn follows(standby: &Node, primary: &Node) -> Result<()> {
    let sql = "SELECT count(*) || ' ' || sum(a) FROM t";
    primary.session()?.run("INSERT INTO t SELECT generate_series(1, 1000)")?;
    await_value(standby, sql, &primary.session()?.value(sql)?.unwrap())?;
    await_streams(standby, primary)
}

/// Gives node 3 a link for `pg_wal`, and lets the group read its files.
fn customize(cluster: &mut Cluster) -> Result<()> {
    // The cluster version rises only while all nodes run.
    await_version(cluster.node(1))?;
    cluster.node_mut(3).stop(Stop::Fast)?;
    shell(cluster.node(3), "mv data/pg_wal wal; ln -s $PWD/wal data/pg_wal; chmod -R g+rX data")?;
    cluster.node_mut(3).start()
}

fn is_customized(node: &Node) -> Result<()> {
    let places = shell(node, "realpath --relative-to=. data/pg_wal/.. data/pg_tblspc/*/..")?;
    equal(&*places, "wal\ntablespace\n", "the links")?;
    equal(fs::metadata(node.data().join("PG_VERSION")).unwrap().mode() & 0o777, 0o640, "the mode")
}

#[test]
fn pgbackrest_resumes_a_restore_and_the_archive_has_the_rest() {
    let program = fetch_tool("fetch-postgres", &["pgbackrest"]).unwrap();
    with(with_tablespace("pgbackrest", "archive_mode = on"), |cluster| {
        customize(cluster)?;
        let (primary, node, folder) =
            (cluster.node(1), cluster.node(3), cluster.make_folder("repository")?);
        let socket = primary.session()?.value("SHOW unix_socket_directories")?.unwrap();
        let conf = primary.write_private(
            "pgbackrest.conf",
            &format!(
                "[global]\nrepo1-path={0}\nlock-path={0}\nspool-path={0}/spool\nstart-fast=y\n\
                 log-level-file=off\ncompress-type=none\nrepo1-bundle=y\n\
                 [main]\npg1-path={1}\npg1-port={2}\npg1-socket-path={socket}\npg1-user=postgres\n",
                folder.display(),
                primary.data().display(),
                primary.place.pg_port
            ),
        )?;
        let pgbackrest = format!("{program} --config={} --stanza=main", conf.display());
        shell(primary, &format!("{pgbackrest} stanza-create"))?;
        set(primary, "archive_command", &format!("{pgbackrest} archive-push %p"))?;
        shell(primary, &format!("{pgbackrest} backup"))?;
        let mut session = primary.session()?;
        set(primary, "wal_keep_size", "0")?;
        for _ in 0..3 {
            session.run("INSERT INTO t VALUES (1); SELECT pg_switch_wal(); CHECKPOINT")?;
        }

        // The first run hangs before its last files.
        let slow = script(
            node,
            "restore",
            &format!(
                "{pgbackrest} restore \"$@\"; cd {}; [ -e held ] && exit\n\
                 ln data.ramd-clone/base/1/1259 held; rm data.ramd-clone/global/*; exec sleep 100",
                node.place.folder.display()
            ),
        )?;
        let mut ramds = cluster.start_healthy(&format!(
            "create_replica_method = pgbackrest\npgbackrest_command = {slow}"
        ))?;
        Api::of(node).post_with("/reinitialize", "", Some(API_TOKEN))?;
        primary.await_output(&["status"], " MB of about ")?;
        wait_for("the restore hangs", SOON, || shell(node, "test -e held").map(Some))?;
        ramds[2].kill();
        ramds[2] = node.start_ramd()?;
        await_did(node, "start", "ok")?;
        follows(node, primary)?;
        await_log(node, "from archive")?;
        shell(node, "test held -ef data/base/1/1259")?;
        is_customized(node)?;

        let id = cluster.add_place()?;
        let (primary, new) = (cluster.node(1), cluster.node(id));
        new.configure_ramd(&format!(
            "create_replica_method = pgbackrest\npgbackrest_command = \"{pgbackrest} restore\"\n\
             {}",
            new.configure_outside()?
        ))?;
        let _ramd = new.start_ramd_with(&["--join", &primary.pg_address()])?;
        await_did(new, "join", "\"ok")?;
        equal(new.ramd_did("copy", "\"ok"), 1, "restores")?;
        follows(new, primary)
    });
}

#[test]
fn barman_restores_a_standby() {
    with(with_tablespace("barman", "archive_mode = on"), |cluster| {
        customize(cluster)?;
        let (primary, node, folder) =
            (cluster.node(1), cluster.node(3), cluster.make_folder("barman")?);
        let (home, conninfo) = (
            folder.display(),
            format!("host=127.0.0.1 port={} user=postgres", primary.place.pg_port),
        );
        let conf = primary.write_private(
            "barman.conf",
            &format!(
                "[barman]\nbarman_user={}\nbarman_home={home}\nlog_file={home}/log\n\
                 [main]\nconninfo={conninfo}\nstreaming_conninfo={conninfo}\narchiver=on\n\
                 backup_method=postgres\nimmediate_checkpoint=on\npath_prefix={}\n",
                primary.account.name,
                primary.postgres_program("").display()
            ),
        )?;
        let barman = format!("/usr/bin/barman -c {}", conf.display());
        shell(primary, &format!("mkdir -p {home}/main/incoming"))?;
        set(
            primary,
            "archive_command",
            &format!("cp %p {home}/%f && mv {home}/%f {home}/main/incoming"),
        )?;
        follows(node, primary)?;
        shell(primary, &format!("{barman} switch-wal --archive main; {barman} backup main"))?;
        follows(node, primary)?;
        shell(
            primary,
            &format!("{barman} switch-wal --archive main; {barman} check-backup main latest"),
        )?;
        let _ramds = cluster.start_healthy(&format!(
            "create_replica_method = barman\nbarman_command = \"{barman} recover main latest\""
        ))?;
        primary.change(&["reinit", "node3", "--yes"])?;
        equal(node.ramd_did("copy", "\"ok"), 1, "restores")?;
        follows(node, primary)?;
        is_customized(node)
    });
}

#[test]
fn after_useless_backups_another_standby_is_copied() {
    with(with_tablespace("fallback", ""), |cluster| {
        let (primary, node) = (cluster.node(1), cluster.node(3));
        let program = |name| node.postgres_program(name).display().to_string();
        let methods = [
            script(node, "fails", "echo \"no backup for $2 $3\"; exit 1")?,
            script(node, "foreign", &format!("{} -N ${{4#*=}}", program("initdb")))?,
            script(
                node,
                "incomplete",
                &format!(
                    "{} -d \"${{1#*=}}\" -D ${{4#*=}} $5 -c fast\n\
                     echo x >${{4#*=}}/pg_logical/replorigin_checkpoint",
                    program("pg_basebackup")
                ),
            )?,
        ];
        let _ramds = cluster.start_healthy(&format!(
            "create_replica_method = \"{}\"\ncopy_from = standby\ncopy_max_rate = 8MB",
            methods.join(", ")
        ))?;
        primary.pgraftctl(&["reinit", "node3", "--yes"])?;
        await_value(
            cluster.node(2),
            "SELECT count(*) FROM pg_stat_activity WHERE query ~ '^BASE_BACKUP.*MAX_RATE 8192'",
            "1",
        )?;
        await_did(node, "copy", "no backup for --scope=ram_cluster --role=replica")?;
        await_did(node, "copy", "a backup of another database cluster")?;
        await_did(node, "clone", "incomplete does not work")?;
        follows(node, primary)
    });
}

#[test]
fn a_standby_that_is_far_behind_gets_only_the_changes() {
    with(
        with_tablespace(
            "incremental",
            "archive_mode = always\narchive_command = true\nsummarize_wal = on",
        ),
        |cluster| {
            customize(cluster)?;
            follows(cluster.node(3), cluster.node(1))?;
            cluster.node_mut(3).stop(Stop::Fast)?;
            let (primary, node) = (cluster.node(1), cluster.node(3));
            primary.session()?.run("UPDATE t SET a = -a WHERE a < 10")?;
            lose_slot(primary, 3)?;
            node.configure_ramd("create_replica_method = incremental")?;
            let _ramd = node.start_ramd()?;
            await_did(node, "clone", "\"ok")?;
            equal(node.ramd_did("copy", "\"ok"), 1, "incremental copies")?;
            follows(node, primary)?;
            equal(
                &*shell(node, "find . -name '*.base' -o -name '*.changes'")?,
                "",
                "what is left",
            )?;
            is_customized(node)
        },
    );
}

#[test]
fn a_rewind_takes_missing_wal_from_the_archive() {
    let archive = "archive_mode = on\narchive_command = 'cp %p ../%f && mv ../%f ../..'\n\
                   restore_command = 'cp ../../%f %p'";
    with(with_tablespace("rewind-archive", archive), |cluster| {
        let old = cluster.node(1);
        old.configure_ramd("auto_clone_enabled = false")?;
        let mut session = old.session()?;
        session.run("CHECKPOINT; INSERT INTO t VALUES (1)")?;
        let segment = session.value("SELECT pg_walfile_name(pg_switch_wal())")?.unwrap();
        follows(cluster.node(2), old)?;
        await_value(old, "SELECT last_archived_wal FROM pg_stat_archiver", &segment)?;
        session.run("SELECT pgraft_transfer_leadership(2)")?;
        cluster.primary_after(1)?;
        session.run("CHECKPOINT")?;
        fs::remove_file(old.data().join("pg_wal").join(segment)).unwrap();
        let _ramd = old.start_ramd()?;
        await_did(old, "rewind", "\"ok")?;
        follows(old, cluster.node(2))
    });
}

#[test]
fn a_copy_brings_no_deleted_rows_back() {
    with(with_tablespace("truncated", "summarize_wal = on"), |cluster| {
        let mut session = cluster.node(1).session()?;
        session.run("CREATE TABLE u TABLESPACE outside AS SELECT generate_series(1, 30000) a")?;
        session.run("VACUUM FREEZE u")?;
        session.run("CHECKPOINT")?;
        follows(cluster.node(3), cluster.node(1))?;
        cluster.node_mut(3).stop(Stop::Fast)?;
        let (primary, node) = (cluster.node(1), cluster.node(3));
        lose_slot(primary, 3)?;
        session.run("DELETE FROM u WHERE a > 20000")?;
        wait_for("the table is truncated", SOON, || {
            session.run("VACUUM u")?;
            Ok(session.is_true("SELECT pg_relation_size('u') < 8192 * 100")?.then_some(()))
        })?;
        // COPY adds more pages than it fills, where the standby still has the deleted rows.
        session.run("COPY u FROM PROGRAM 'seq 7000'")?;
        node.configure_ramd("create_replica_method = incremental")?;
        let _ramd = node.start_ramd()?;
        await_did(node, "clone", "\"ok")?;
        await_value(node, "SELECT count(*) FROM u", "27000")?;
        await_did(node, "copy", "truncated and extended")
    });
}
