//! Timelines in the WAL archive that no primary of the cluster has begun.

use std::fs;

use pgraft_cluster::chaos::ARCHIVE;
use pgraft_cluster::check::{SOON, await_log, await_value, equal};
use pgraft_cluster::{Cluster, Options, Result, Stop, wait_for, with};

const HISTORY: &str = "00000002.history";
const OF_TEST: &str = "1\t0/1000000\ta test restore\n";

fn formed(name: &str) -> Result<Cluster> {
    let options = Options { failover: true, postgresql: ARCHIVE.into(), ..Options::default() };
    Cluster::form_with_table(name, options)
}

#[test]
fn standbys_ignore_the_timeline_of_a_manual_promotion_in_the_archive() {
    with(formed("foreign-promoted"), |cluster| {
        let history = cluster.make_folder("archive")?.join(HISTORY);
        for function in ["pgraft_stop", "pg_promote", "pgraft_start"] {
            cluster.node(2).session()?.run(&format!("SELECT {function}()"))?;
        }
        let name = cluster.node(2).session()?.value("SELECT pg_walfile_name(pg_switch_wal())")?;
        let files = [history.with_file_name(name.unwrap()), history];
        let are_archived = || Ok(files.iter().all(|file| file.exists()).then_some(()));
        wait_for("the timeline is archived", SOON, are_archived)?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
        await_value(cluster.node(3), "TABLE t", "1")?;
        // Its recovery begins before the fork, so it could follow either timeline.
        cluster.node_mut(3).stop(Stop::Immediate)?;
        cluster.node_mut(3).start()?;
        await_value(cluster.node(3), "TABLE t", "1")?;
        cluster.node(3).worker().expect("the worker runs").kill();
        await_log(cluster.node(3), "reinitializing")?;
        await_value(cluster.node(3), "TABLE t", "1")?;
        cluster.node_mut(3).stop(Stop::Immediate)?;
        let mut ramds = cluster.start_ramds("")?;
        cluster.node(1).await_healthy_cluster()?;
        await_value(cluster.node(2), "TABLE t", "1")?;
        equal(cluster.node(3).ramd_did("rewind", ""), 0, "rewinds of the standby")?;
        // They still follow the next timeline of the cluster.
        cluster.kill_node(&mut ramds[0]);
        let next = cluster.primary_after_within(1, SOON)?;
        cluster.node(next).session()?.run("UPDATE t SET a = 2")?;
        await_value(cluster.node(5 - next), "TABLE t", "2")?;
        equal([2, 3].map(|id| cluster.node(id).ramd_did("clone", "")), [0, 0], "copies")
    });
}

#[test]
fn pg_ctl_promote_restarts_a_standby_and_begins_no_timeline() {
    with(formed("foreign-pg-ctl"), |cluster| {
        let history = cluster.make_folder("archive")?.join(HISTORY);
        let (_ramds, standby) = (cluster.start_healthy("")?, cluster.node(2));
        standby
            .run_program("pg_ctl", &["promote", "-W", "-D", &standby.data().to_string_lossy()])?;
        await_log(standby, "cannot promote this server, because the cluster chooses its primary")?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
        await_value(standby, "TABLE t", "1")?;
        cluster.node(1).await_healthy_cluster()?;
        equal(history.exists(), false, "a history file in the archive")?;
        equal(["rewind", "clone"].map(|it| standby.ramd_did(it, "")), [0, 0], "repairs")
    });
}

#[test]
fn a_failover_skips_an_archived_timeline_although_the_archive_hangs() {
    with(formed("foreign-hangs"), |cluster| {
        let history = cluster.make_folder("archive")?.join(HISTORY);
        cluster.node(1).account.write_file(&history, OF_TEST)?;
        let ramds = cluster.start_ramds("")?;
        let is_noted = |id| cluster.node(id).data().join("pgraft.archived_timeline").exists();
        wait_for("ramd has seen it", SOON, || Ok([2, 3].into_iter().all(is_noted).then_some(())))?;
        drop(ramds);
        fs::write(cluster.folder().join("hangs"), "").unwrap();
        cluster.node_mut(1).kill_all();
        let next = cluster.primary_after_within(1, SOON)?;
        let timeline = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)";
        await_value(cluster.node(next), timeline, "00000003")?;
        fs::remove_file(cluster.folder().join("hangs")).unwrap();
        cluster.node(next).session()?.run("INSERT INTO t VALUES (1)")?;
        await_value(cluster.node(5 - next), "TABLE t", "1")
    });
}

/// PostgreSQL then calls no resource manager at the end of the recovery.
#[test]
fn a_standby_that_has_nothing_to_replay_skips_an_archived_timeline_too() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table("foreign-idle", options), |cluster| {
        cluster.node(1).session()?.run("SELECT pgraft_pause()")?;
        cluster.node_mut(1).stop(Stop::Fast)?;
        for id in [2, 3] {
            cluster.node_mut(id).stop(Stop::Fast)?;
        }
        let standby = cluster.node(2);
        standby.account.write_file(&standby.data().join("pgraft.archived_timeline"), "5\n")?;
        for id in [2, 3] {
            cluster.node_mut(id).start()?;
        }
        let standby = cluster.node(2);
        wait_for("a manual failover", SOON, || {
            Ok(Some(standby.session()?.run("SELECT pgraft_transfer_leadership(2)")?))
        })?;
        await_log(standby, "redo is not required")?;
        await_value(standby, "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)", "00000006")?;
        standby.session()?.run("INSERT INTO t VALUES (1)")?;
        await_value(cluster.node(3), "TABLE t", "1")
    });
}

#[test]
fn a_standby_refuses_the_files_of_another_timeline_with_the_number_of_its_own() {
    with(formed("foreign-same"), |cluster| {
        // The cluster sees the files of the test server only after its own switchover.
        let (archive, hidden) = (cluster.make_folder("archive")?, cluster.make_folder("hidden")?);
        let test = cluster.add_place()?;
        cluster.node(test).base_backup(cluster.node(1))?;
        let settings = ARCHIVE.replace("/archive/", "/hidden/") + "max_worker_processes = 16";
        cluster.node(test).configure(false, &settings)?;
        cluster.node_mut(test).start()?;
        cluster.node(test).session()?.run("SELECT pg_promote()")?;
        cluster.node(test).session()?.run("INSERT INTO t VALUES (9); SELECT pg_switch_wal()")?;
        cluster.node_mut(test).stop(Stop::Fast)?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
        cluster.node(1).session()?.run("SELECT pgraft_transfer_leadership(2)")?;
        equal(cluster.primary_after(1)?, 2, "the next primary")?;
        cluster.node(2).session()?.run("UPDATE t SET a = 2")?;
        await_value(cluster.node(3), "TABLE t", "2")?;
        wait_for("the history file", SOON, || Ok(archive.join(HISTORY).exists().then_some(())))?;
        for file in fs::read_dir(hidden).unwrap().flatten() {
            fs::rename(file.path(), archive.join(file.file_name())).unwrap();
        }

        cluster.node_mut(3).stop(Stop::Immediate)?;
        cluster.node_mut(3).start()?;
        await_value(cluster.node(3), "TABLE t", "2")?;
        await_log(cluster.node(3), "the archive has another timeline 2").map(drop)
    });
}

#[test]
fn ramd_starts_a_standby_without_an_archive_that_has_a_foreign_history_of_the_next_timeline() {
    with(formed("foreign-history"), |cluster| {
        let history = cluster.make_folder("archive")?.join(HISTORY);
        cluster.node_mut(3).stop(Stop::Fast)?;
        cluster.node(1).session()?.run("SELECT pgraft_transfer_leadership(2)")?;
        cluster.node(cluster.primary_after(1)?).session()?.run("INSERT INTO t VALUES (1)")?;
        wait_for("the history file", SOON, || Ok(history.exists().then_some(())))?;
        cluster.node(1).account.write_file(&history, OF_TEST)?;
        // The standby must not stream what the former primary has written after the fork.
        cluster.node(1).reject_replication()?;
        // A repair of node 1 would archive WAL from after the switchover.
        cluster.node(3).configure_ramd("")?;
        let _ramd = cluster.node(3).start_ramd()?;
        await_value(cluster.node(3), "TABLE t", "1")?;
        cluster.node(3).await_output(&["doctor"], "started without restore_command")?;
        equal(["rewind", "clone"].map(|it| cluster.node(3).ramd_did(it, "")), [0, 0], "repairs")
    });
}

#[test]
fn ramd_gives_up_a_partial_segment_that_another_server_has_archived() {
    with(formed("foreign-partial"), |cluster| {
        const NAME: &str = "000000010000000000000001.partial";
        let (node, archived) = (cluster.node(2), cluster.make_folder("archive")?.join(NAME));
        node.session()?.run("ALTER SYSTEM SET archive_command = 'false'")?;
        node.configure_ramd("")?;
        node.account.make_folder(&node.ramd_state())?;
        let ramd = node.start_ramd()?;
        let kept = node.ramd_state().join("unarchived");
        node.account.make_folder(&kept)?;
        node.account.make_folder(&kept.join("archive_status"))?;
        node.account.write_file(&kept.join(NAME), "own")?;
        node.account.write_file(&kept.join(format!("archive_status/{NAME}.ready")), "")?;
        let has_failed = || Ok(ramd.log().contains("could not archive").then_some(()));
        wait_for("ramd tries to archive it", SOON, has_failed)?;
        node.account.write_file(&archived, "other")?;
        wait_for("ramd gives up", SOON, || Ok((!kept.join(NAME).exists()).then_some(())))
    });
}

/// pgBackRest exits with 103 if it cannot read its repository.
#[test]
fn an_archived_timeline_is_skipped_although_the_archive_fails() {
    let postgresql = "restore_command = 'test ! -e ../../away || \
                      { echo %f >>../failed; exit 103; }; cp ../../archive/%f %p'";
    let options = Options { failover: true, postgresql: postgresql.into(), ..Options::default() };
    with(Cluster::form_with_table("foreign-error", options), |cluster| {
        let history = cluster.make_folder("archive")?.join(HISTORY);
        cluster.node(1).account.write_file(&history, OF_TEST)?;
        let mut ramds = cluster.start_healthy("")?;
        let all_have = |name| [2, 3].iter().all(|id| cluster.node(*id).data().join(name).exists());
        wait_for("a search", SOON, || Ok(all_have("pgraft.archived_timeline").then_some(())))?;
        cluster.make_folder("away")?;
        wait_for("a search that fails", SOON, || Ok(all_have("../failed").then_some(())))?;
        cluster.node(2).await_output(&["doctor"], "restore_command fails with status 103")?;
        cluster.kill_node(&mut ramds[0]);
        let next = cluster.node(cluster.primary_after_within(1, SOON)?);
        await_value(next, "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)", "00000003")
    });
}
