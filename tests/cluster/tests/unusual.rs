//! ramd with servers that an administrator has changed by hand: their files, or their logins.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, chown};
use std::process::Stdio;

use pgraft_cluster::check::{
    ASYNCHRONOUS, SOON, await_did, await_log, await_streams, await_value, equal, expect,
    lock_catalog,
};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, Session, Stop, wait_for, with};

fn formed(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, ..Options::default() })
}

#[test]
fn a_standby_without_its_signal_file_keeps_no_wal_of_its_own() {
    with(formed("no-signal"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let signal = cluster.node(2).data().join("standby.signal");
        std::fs::remove_file(&signal).expect("a standby");
        cluster.node(2).change(&["restart", "node2", "--yes"])?;
        await_log(cluster.node(2), "created file \"standby.signal\" again")?;
        let mark = signal.with_file_name("pgraft.standby");
        wait_for("the mark of a standby", SOON, || Ok(mark.exists().then_some(())))?;
        std::fs::remove_file(&signal).expect("a standby");
        cluster.node_mut(2).kill_all();
        cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
        await_value(cluster.node(2), "SELECT count(*) FROM t", "1")?;
        equal(cluster.node(2).ramd_did("clone", ""), 0, "copies after a crash")
    });
}

#[test]
fn a_standby_that_has_run_in_single_user_mode_is_copied() {
    with(formed("single-user"), |cluster| {
        let (_ramds, standby) = (cluster.start_healthy("")?, cluster.node(2));
        let mark = standby.data().join("pgraft.standby");
        wait_for("the mark of a standby", SOON, || Ok(mark.exists().then_some(())))?;
        standby.change(&["stop", "node2", "--yes"])?;
        let script =
            "cd \"$0\" && rm standby.signal && \"$1\" --single -D . && touch standby.signal";
        let (data, postgres) = (standby.data(), standby.install.program("postgres"));
        let [data, postgres] = [&data, &postgres].map(|path| path.to_string_lossy());
        standby.account.run("/bin/sh", &["-c", script, &data, &postgres])?;
        let (_, text) = standby.pgraftctl(&["start", "node2"])?;
        expect(text.contains("has written WAL of its own"), || text.clone())?;
        wait_for("a copy", SOON, || Ok((standby.ramd_did("clone", "") > 0).then_some(())))?;
        standby.await_healthy_cluster()?;
        standby.change(&["switchover", "--to", "node2", "--yes"])?;
        wait_for("the primary has no mark", SOON, || Ok((!mark.exists()).then_some(())))
    });
}

#[test]
fn a_failover_does_not_depend_on_the_mode_or_owner_of_postgresql_auto_conf() {
    with(formed("read-only-conf"), |cluster| {
        cluster.settled_primary(SOON)?;
        for node in cluster.nodes() {
            let file = node.data().join("postgresql.auto.conf");
            std::fs::write(file.with_extension("conf.tmp"), "").expect("a file of root");
            node.account.run("/bin/chmod", &["444", &file.to_string_lossy()])?;
            chown(&file, Some(0), None).map_err(Failure::while_doing("give a file to root"))?;
        }
        cluster.node_mut(1).kill_all();
        let new = cluster.primary_after_within(1, SOON)?;
        await_streams(cluster.node(5 - new), cluster.node(new))
    });
}

#[test]
fn a_restore_command_without_its_program_is_reported_and_prevents_no_failover() {
    with(formed("no-program"), |cluster| {
        let (mut ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        node.session()?.run("ALTER ROLE ALL SET default_transaction_read_only = on")?;
        node.await_output(&["status"], "only in sessions that turn default_transaction_read_only")?;
        let mut session = node.session()?;
        session.run("SET default_transaction_read_only = off")?;
        session.run("ALTER ROLE ALL RESET ALL")?;
        node.change(&["config", "set", "restore_command=/nonexistent %f %p"])?;
        node.await_output(&["doctor"], "node2: restore_command cannot be executed")?;
        cluster.kill_node(&mut ramds[0]);
        let new = cluster.primary_after_within(1, SOON)?;
        await_streams(cluster.node(5 - new), cluster.node(new))
    });
}

#[test]
fn a_faulty_archive_does_not_end_a_promotion() {
    let postgresql =
        "recovery_end_command = 'kill -KILL $$'\nrestore_command = 'test -e ../../faulty \
         && case %f in *.history) exit 255;; *) echo part >%p;; esac'"
            .to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("faulty-archive", options), |cluster| {
        cluster.make_folder("faulty")?;
        // The promotion then has to open the last segment again.
        let end = cluster.node(1).session()?.value("SELECT pg_switch_wal()")?.unwrap_or_default();
        let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        [2, 3].into_iter().try_for_each(|id| await_value(cluster.node(id), &has_replayed, "t"))?;
        cluster.node_mut(1).kill_all();
        let new = cluster.primary_after_within(1, SOON)?;
        for fault in ["exit status: 255", "a segment of 5 bytes", "SIGKILL"] {
            await_log(cluster.node(new), fault)?;
        }
        let (primary, next) = (cluster.node(new), cluster.node(5 - new));
        await_streams(next, primary)?;
        next.session()?
            .run("ALTER SYSTEM SET restore_command = 'test %f = 00000002.history && : >%p'")?;
        next.reload();
        primary.session()?.run(&format!("SELECT pgraft_transfer_leadership({})", next.id()))?;
        await_value(next, "SELECT left(pg_read_file('pg_wal/00000003.history'), 1)", "1")
    });
}

#[test]
fn an_incomplete_segment_in_the_archive_does_not_replace_confirmed_wal() {
    let postgresql = "restore_command = 'cp ../../archive/%f %p'".to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("padded", options), |cluster| {
        cluster.make_folder("archive")?;
        let mut session = cluster.node(1).session()?;
        let name =
            session.value("SELECT pg_walfile_name(pg_current_wal_lsn())")?.unwrap_or_default();
        session.run(&format!(
            "COPY (SELECT WHERE false) TO PROGRAM 'cp pg_wal/{name} ../../archive'"
        ))?;
        session.run("INSERT INTO t SELECT generate_series(1, 1000)")?;
        let has_all = |node| await_value(node, "SELECT count(*) FROM t", "1000");
        cluster.nodes().iter().try_for_each(has_all)?;
        cluster.node_mut(1).kill_all();
        let new = cluster.primary_after_within(1, SOON)?;
        await_streams(cluster.node(5 - new), cluster.node(new))?;
        await_value(cluster.node(new), "SELECT count(*) FROM t", "1000")
    });
}

#[test]
fn the_history_of_a_skipped_timeline_does_not_wait_for_the_archive() {
    let postgresql = pgraft_cluster::chaos::ARCHIVE.to_owned();
    let pgraft = ASYNCHRONOUS.to_owned();
    let options = Options { failover: true, postgresql, pgraft, ..Options::default() };
    with(Cluster::form_with_table("skipped-history", options), |cluster| {
        // Nothing can be archived yet, and no standby learns of timeline 2.
        cluster.node(2).reject_replication()?;
        cluster.node(1).session()?.run("SELECT pgraft_transfer_leadership(2)")?;
        cluster.primary_after_within(1, SOON)?;
        cluster.node_mut(2).kill_all();
        let placeholder = cluster.make_folder("archive")?.join("00000002.history");
        // Node 1 may take over first, without a new timeline.
        await_value(cluster.node(3), "SELECT pgraft_transfer_leadership(3)", "t")?;
        wait_for("the placeholder is archived", SOON, || Ok(placeholder.exists().then_some(())))?;
        let _ramds = cluster.start_ramds("")?;
        await_did(cluster.node(2), "archive", "00000002.history")
    });
}

#[test]
fn a_manual_failover_needs_no_login() {
    with(formed("locked-catalog"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["pause"])?;
        cluster.node(1).change(&["node", "2", "--failover-priority", "0"])?;
        let _lock = lock_catalog(cluster.node(1), &cluster.nodes()[1..])?;
        cluster.kill_node(&mut ramds[0]);
        let node = cluster.node(2);
        node.await_output(&["status"], "-> pgraftctl failover --to node")?;
        node.change(&["pause", "--for", "1h"])?;
        node.change(&["node", "2", "--failover-priority", "1"])?;
        node.change(&["failover", "--to", "node2", "--yes"])?;
        Ok(node.session()?.run("INSERT INTO t VALUES (1)")?)
    });
}

#[test]
fn a_locked_standby_with_wal_that_the_primary_lacks_is_rewound() {
    let options = Options { failover: true, pgraft: ASYNCHRONOUS.into(), ..Options::default() };
    with(Cluster::form_with_table("locked-diverged", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["pause"])?;
        pgraft_cluster::check::pause_sender(cluster.node(1), 2)?;
        // Otherwise, node 2 would fetch that WAL.
        cluster.node(3).reject_replication()?;
        let _lock = lock_catalog(cluster.node(1), &cluster.nodes()[2..])?;
        cluster.kill_node(&mut ramds[0]);
        let node = cluster.node(2);
        node.await_output(&["failover", "--to", "2", "--yes"], "node2 is the primary")?;
        node.change(&["resume", "--force", "--yes"])?;
        await_did(cluster.node(3), "rewind", "does not follow node 2")?;
        await_value(cluster.node(3), "SELECT max(status) FROM pg_stat_wal_receiver", "streaming")
    });
}

#[test]
fn ramd_releases_a_lock_that_a_prepared_transaction_has_kept_on_a_standby() {
    let postgresql = "max_prepared_transactions = 1".to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("locked-prepared", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let mut session = cluster.node(1).session()?;
        session.run("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'a'")?;
        cluster.node(1).change(&["node", "3", "--failover-priority", "0"])?;
        let _lock = lock_catalog(cluster.node(1), &cluster.nodes()[1..])?;
        cluster.kill_node(&mut ramds[0]);
        let primary = cluster.node(2);
        primary.await_output(&["status"], "Writes OK on node2")?;
        primary.session()?.run("CHECKPOINT; SELECT pgraft_remove_node(1)")?;
        primary.await_output(&["history"], "node3: restart (")?;
        await_value(cluster.node(3), "SELECT count(*) FROM t", "0")
    });
}

#[test]
fn a_manual_failover_reports_a_crash_in_its_promotion() {
    let postgresql = "recovery_end_command = 'mkdir crashed && kill -9 $PPID'".to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("crashed-on-request", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["pause"])?;
        cluster.kill_node(&mut ramds[0]);
        let (node, failover) = (cluster.node(2), ["failover", "--to", "node2", "--yes"]);
        node.await_output(&["status"], "-> pgraftctl failover --to node")?;
        node.await_output(&failover, "has ended in its promotion")?;
        node.change(&["start", "node2"])?;
        node.await_output(&failover, "node2 is the primary").map(drop)
    });
}

#[test]
fn a_client_that_does_not_read_does_not_block_a_failover() {
    let postgresql = "max_standby_streaming_delay = -1".to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("not-reading", options), |cluster| {
        // A row is larger than the buffers of a connection.
        const QUERY: &str =
            "COPY (SELECT repeat('x', 30000000) FROM t, generate_series(1, 9)) TO STDOUT";
        cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
        let waits = |what| format!("SELECT bool_or(wait_event = '{what}') FROM pg_stat_activity");
        let mut clients = Vec::new();
        for node in &cluster.nodes()[1..] {
            await_value(node, "SELECT count(*) FROM t", "1")?;
            let (mut psql, url) =
                (node.command("psql"), format!("postgres://postgres@{}", node.pg_address()));
            clients.push(psql.args([&url, "-c", QUERY]).stdout(Stdio::piped()).spawn());
            await_value(node, "SELECT max(tuples_processed) FROM pg_stat_progress_copy", "1")?;
            await_value(node, &waits("ClientWrite"), "t")?;
        }
        cluster.node(1).session()?.run("DROP TABLE t")?;
        cluster.nodes()[1..].iter().try_for_each(|it| await_value(it, &waits("relation"), "t"))?;
        cluster.node_mut(1).kill_all();
        cluster.primary_after_within(1, SOON).map(drop)
    });
}

#[test]
fn standbys_that_wait_for_subtransactions_can_take_over() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::form_with_table("subtransactions", options), |cluster| {
        await_log(cluster.node(1), "commits wait for a majority")?;
        let (mut long, mut short) = (cluster.node(1).session()?, cluster.node(1).session()?);
        long.run(&format!("BEGIN; {}", "SAVEPOINT s; INSERT INTO t VALUES (0);".repeat(70)))?;
        short.run("CHECKPOINT; INSERT INTO t VALUES (1)")?;
        for id in [2, 3] {
            await_value(cluster.node(id), "SELECT count(*) FROM t", "1")?;
            let starts = |node: &Node| node.log().matches("started streaming WAL").count();
            let node = cluster.node_mut(id);
            node.stop(Stop::Fast)?;
            let before = starts(node);
            node.spawn()?;
            wait_for("it streams", SOON, || Ok((starts(node) > before).then_some(())))?;
            expect(node.session().is_err(), || "the standby accepts connections".to_owned())?;
        }
        wait_for("a commit", SOON, || Ok(short.run("INSERT INTO t VALUES (2)").ok()))?;
        cluster.node_mut(1).kill_all();
        let rows = "SELECT count(DISTINCT t::text) FROM t";
        [2, 3].into_iter().try_for_each(|id| await_value(cluster.node(id), rows, "2"))?;
        let new = cluster.primary_after_within(1, SOON)?;
        Ok(cluster.node(new).session()?.run("INSERT INTO t VALUES (3)")?)
    });
}

#[test]
fn ramd_removes_an_empty_lock_file_and_pgraftctl_skips_a_server_that_refuses_logins() {
    with(formed("empty-lock"), |cluster| {
        cluster.node_mut(2).kill_all();
        std::fs::write(cluster.node(2).data().join("postmaster.pid"), "").expect("a file");
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(2));
        node.account.write_file(&node.data().join("pg_hba.conf"), "host all all all reject")?;
        node.reload();
        wait_for("logins fail", SOON, || Ok(node.session().err()))?;
        node.change(&["pause", "--url", &node.api_url(), "--url", &cluster.node(1).api_url()])
            .map(drop)
    });
}

const WRITING_LOGIN_TRIGGER: &str = "\
    CREATE FUNCTION record() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN \
    IF NOT pg_is_in_recovery() THEN INSERT INTO public.t VALUES (1); END IF; END $$; \
    CREATE EVENT TRIGGER record ON login EXECUTE FUNCTION record()";

fn with_both_standbys(name: &str) -> Result<Cluster> {
    let pgraft = "synchronous_mode = quorum\nsynchronous_node_count = 2\n\
                  synchronous_mode_strict = on\n";
    let options = Options { failover: true, pgraft: pgraft.to_owned(), ..Options::default() };
    Cluster::form_with_table(name, options)
}

#[test]
fn blocked_slot_creations_do_not_use_up_the_wal_senders() {
    create_slots_behind_a_waiting_commit("login-senders", "max_replication_slots = 20");
}

#[test]
fn blocked_slot_creations_do_not_use_up_the_replication_slots() {
    create_slots_behind_a_waiting_commit("login-slots", "max_wal_senders = 20");
}

fn create_slots_behind_a_waiting_commit(name: &str, setting: &str) {
    let pgraft = "synchronous_mode = quorum\nsynchronous_node_count = 2\n".to_owned();
    let postgresql = format!("wal_level = logical\n{setting}");
    let options = Options { failover: true, pgraft, postgresql, ..Options::default() };
    with(Cluster::form_with_table(name, options), |cluster| {
        cluster.node_mut(3).stop(Stop::Fast)?;
        let (primary, mut session) = (cluster.node(1), cluster.node(1).application()?);
        std::thread::spawn(move || session.run("INSERT INTO t VALUES (1)"));
        await_value(primary, "SELECT bool_or(wait_event = 'SyncRep') FROM pg_stat_activity", "t")?;
        let script = r#"for i in $(seq 10); do
            timeout 3 "$0" "$1" -c "CREATE_REPLICATION_SLOT s$i TEMPORARY LOGICAL pgoutput" &
            done; wait"#;
        let (psql, place) = (primary.install.program("psql"), &primary.place);
        let server = format!(
            "host={} port={} user=postgres replication=database",
            place.host, place.pg_port
        );
        primary.account.run("/bin/sh", &["-c", script, &psql.to_string_lossy(), &server])?;
        let slots = "SELECT count(*) < current_setting('max_replication_slots')::int \
                     FROM pg_replication_slots";
        await_value(primary, slots, "t")?;
        cluster.node_mut(3).start()?;
        await_value(cluster.node(3), "SELECT count(*) FROM t", "1")
    });
}

#[test]
fn waiting_commits_leave_ramd_the_connections_to_make_their_standby() {
    with(with_both_standbys("login-full"), |cluster| {
        let mut session = cluster.node(1).session()?;
        session.run(&include_str!("../../../conf/role.sql").replace("{password}", "unused"))?;
        session.run("CREATE ROLE app LOGIN; GRANT INSERT ON t TO app")?;
        let mut ramds = cluster.start_healthy("postgresql_user = pgraft")?;
        cluster.kill_node(&mut ramds[0]);
        let is_primary = |id: &u32| cluster.node(*id).log().contains("archive recovery complete");
        let new = cluster
            .node(wait_for("a promotion", SOON, || Ok([2, 3].into_iter().find(is_primary)))?);
        // It takes each connection that it can get.
        let fill = || loop {
            match Session::connect_at(&new.place.host, new.place.pg_port, "app", "postgres") {
                Ok(mut it) => drop(std::thread::spawn(move || it.run("INSERT INTO t VALUES (1)"))),
                Err(failure) => break failure.to_string(),
            }
        };
        wait_for("a reserve", SOON, || Ok(fill().contains("pg_use_reserved").then_some(())))?;
        ramds[0] = cluster.node(1).start_ramd()?;
        new.await_healthy_cluster()?;
        await_did(cluster.node(1), "rewind", "ok")
    });
}

#[test]
fn a_waiting_commit_with_a_locked_catalog_does_not_block_the_login_of_a_standby() {
    with(with_both_standbys("login-locked"), |cluster| {
        cluster.node_mut(3).stop(Stop::Fast)?;
        let mut session = cluster.node(1).application()?;
        session.run("BEGIN; LOCK pg_authid; INSERT INTO t VALUES (1)")?;
        let commit = std::thread::spawn(move || session.run("COMMIT"));
        cluster.node_mut(3).start()?;
        await_value(cluster.node(3), "SELECT count(*) FROM t", "1")?;
        expect(commit.join().expect("no panic").is_err(), || "the commit was reported".to_owned())
    });
}

#[test]
fn a_waiting_commit_with_a_locked_database_and_a_temporary_table_is_ended() {
    with(with_both_standbys("login-template"), |cluster| {
        let (mut session, mut observer) =
            (cluster.node(1).application()?, cluster.node(1).session()?);
        session.run("CREATE TEMP TABLE own (a int)")?;
        let pid = session.value("SELECT pg_backend_pid()")?.unwrap_or_default();
        cluster.node_mut(3).stop(Stop::Fast)?;
        std::thread::spawn(move || session.run("CREATE DATABASE copy TEMPLATE template1"));
        let sql = format!("SELECT wait_event FROM pg_stat_activity WHERE pid = {pid}");
        await_value(cluster.node(1), &sql, "SyncRep")?;
        let port = cluster.node(1).place.pg_port;
        std::thread::spawn(move || Session::connect_to(port, "postgres", "template1").is_ok());
        wait_for("the process ends", SOON, || Ok(observer.rows(&sql)?.is_empty().then_some(())))
    });
}

#[test]
fn a_login_trigger_does_not_keep_ramd_from_making_the_standby_that_commits_need() {
    with(with_both_standbys("login-waits"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        cluster.node(1).session()?.run(WRITING_LOGIN_TRIGGER)?;
        cluster.node(1).change(&["switchover", "--to", "2", "--yes"])?;
        let primary = cluster.node(2);
        primary.await_healthy_cluster()?;
        // A commit that waits would keep such a lock.
        let mut session = primary.session()?;
        session.run("CREATE ROLE app LOGIN")?;
        primary.change(&["stop", "1", "--yes"])?;
        session.run("BEGIN; LOCK t")?;
        let (host, port) = (&primary.place.host, primary.place.pg_port);
        let log_in = |user: &str| {
            let server = format!(
                "host={host} port={port} dbname=postgres user={user} application_name=ramd \
                 options=-clock_timeout=100"
            );
            primary.run_program("psql", &[&server, "-c", ""])
        };
        wait_for("ramd logs in", SOON, || log_in("postgres").map(Some))?;
        let has_fired = log_in("app").is_err_and(|it| it.to_string().contains("lock timeout"));
        expect(has_fired, || "an ordinary role has evaded the trigger".to_owned())
    });
}

#[test]
fn a_former_primary_that_refuses_the_login_of_ramd_is_rewound() {
    with(formed("login-fails"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        cluster.node(1).session()?.run(WRITING_LOGIN_TRIGGER)?;
        cluster.node_mut(1).kill_all();
        let new = cluster.primary_after_within(1, SOON)?;
        cluster.node(new).await_healthy_cluster()
    });
}

#[test]
fn a_copy_that_lacks_a_linked_database_is_not_used() {
    with(formed("linked-database"), |cluster| {
        let (_ramds, primary) = (cluster.start_healthy("")?, cluster.node(1));
        let script = "cd \"$0\" && mv base/1 ../disk && ln -s ../../disk base/1";
        primary.account.run("/bin/sh", &["-c", script, &primary.data().to_string_lossy()])?;
        primary.await_output(&["doctor"], "/base/1\" is a link")?;
        let of_root = cluster.node(3).data().join("lost+found");
        DirBuilder::new().mode(0o700).create(of_root).expect("a directory");
        primary.await_output(&["doctor"], "because it cannot read")?;
        let (code, text) = primary.pgraftctl(&["reinit", "node2", "--yes"])?;
        expect(code == 1 && text.contains("it lacks a database"), || text.clone())
    });
}

#[test]
fn doctor_and_reinit_report_files_that_pg_basebackup_cannot_copy() {
    with(formed("read-only-folder"), |cluster| {
        let (_ramds, primary) = (cluster.start_healthy("")?, cluster.node(1));
        let shell = |node: &Node, script: &str| {
            let script = format!("cd \"$0\" && {script}");
            node.account.run("/bin/sh", &["-c", &script, &node.data().to_string_lossy()])
        };
        for node in [primary, cluster.node(2)] {
            shell(node, "mkdir certs && touch certs/key && chmod 500 certs")?;
        }
        primary.await_output(&["doctor"], "read-only directory")?;
        primary.await_output(&["reinit", "node2", "--dry-run"], "primary, pg_basebackup cannot")?;
        shell(primary, "chmod 600 certs")?;
        primary.await_output(&["doctor"], "because it cannot read")?;
        shell(primary, "chmod 700 certs && touch base/5/1259.bak && chmod 0 base/5/1259.bak")?;
        primary.await_output(&["doctor"], "/base/5/1259.bak")?;
        shell(primary, "rm -f base/5/1259.bak")?;
        // A copy first removes the older of the replaced data directories.
        shell(cluster.node(2), "mkdir \"$0.old-1\" \"$0.old-2\" && cp -a certs \"$0.old-1\"")?;
        primary.change(&["reinit", "node2", "--yes"])?;
        let old = cluster.node(2).data().with_extension("old-1");
        expect(!old.exists(), || format!("{old:?} remains"))?;
        primary.await_healthy_cluster()
    });
}

#[test]
fn a_rewind_that_fails_at_a_socket_of_the_primary_is_not_repeated() {
    let postgresql = "unix_socket_directories = '.'".to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("socket-in-data", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.kill_node(&mut ramds[0]);
        let new = cluster.primary_after_within(1, SOON)?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "clone", "\"ok")?;
        cluster.node(new).await_healthy_cluster()?;
        let log = std::fs::read_to_string(cluster.node(1).place.folder.join("ramd.log"));
        equal(log.expect("a log").matches("INFO  rewind (").count(), 1, "rewinds")
    });
}
