//! Commits that a client or a standby knows as confirmed, and that a failover must
//! keep, although a machine was stopped or a data directory was replaced.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

use pgraft_cluster::api::Api;
use pgraft_cluster::chaos::ARCHIVE;
use pgraft_cluster::check::{REPAIRED, SOON, await_log, await_process, await_value, equal, expect};
use pgraft_cluster::{Cluster, Failure, Node, Options, Process, Ramd, Result, holds_for};
use pgraft_cluster::{wait_for, with};
use rustix::process::Signal;

/// A node stores its positions in the WAL once a second.
const STORED_AFTER: Duration = Duration::from_millis(2500);

fn quorum() -> Options {
    Options {
        failover: true,
        pgraft: "synchronous_mode = quorum\n".to_owned(),
        ..Options::default()
    }
}

/// Starts the cluster with the table t. Node 1 is the primary, and commits wait for a majority.
fn start(cluster: &mut Cluster) -> Result<()> {
    cluster.start_all()?;
    cluster.init_and_start()?;
    equal(cluster.settled_primary(SOON)?, 1, "the primary")?;
    await_log(cluster.node(1), "pgraft: commits wait for a majority")?;
    cluster.node(1).session()?.run("CREATE TABLE t (i int PRIMARY KEY)")?;
    cluster.await_streaming(1, REPAIRED)
}

/// Stops the WAL receiver of a standby, which then lacks all later commits.
fn pause_receiver(standby: &Node) -> Result<Process> {
    let receiver = await_process(standby, "walreceiver")?;
    receiver.pause();
    Ok(receiver)
}

/// Ends a stopped WAL receiver. What was sent to it meanwhile is lost.
fn end_receiver(receiver: &Process) {
    receiver.signal(Signal::TERM);
    receiver.resume();
}

fn count(node: &Node) -> Result<usize> {
    let rows = node.session()?.value("SELECT count(*) FROM t")?;
    rows.and_then(|rows| rows.parse().ok()).ok_or_else(|| Failure::new("no number of rows"))
}

/// Inserts rows until a commit fails. Returns the number of commits.
fn insert_rows(primary: &Node) -> Result<JoinHandle<usize>> {
    let mut session = primary.session()?;
    let mut insert = move |i: &u32| session.run(&format!("INSERT INTO t VALUES ({i})")).is_ok();
    Ok(spawn(move || (0..).take_while(|i| insert(i)).count()))
}

#[test]
fn a_standby_with_an_older_copy_of_its_data_does_not_count() {
    with(Cluster::prepare("confirmed-restored", quorum()), |cluster| {
        start(cluster)?;
        let node = cluster.node(2);
        let (data, copy) = (node.data(), node.place.folder.join("copy"));
        node.pause();
        let copied = node.copy_folder(&data, &copy);
        node.resume();
        copied?;
        let behind = pause_receiver(cluster.node(3))?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
        sleep(STORED_AFTER);

        cluster.kill_together(&[1, 2]);
        end_receiver(&behind);
        fs::remove_dir_all(&data).map_err(Failure::while_doing("remove the data"))?;
        fs::rename(&copy, &data).map_err(Failure::while_doing("restore the data"))?;
        cluster.node_mut(2).start()?;
        holds_for("no server without the commit is promoted", Duration::from_secs(4), || {
            Ok([2, 3].iter().all(|id| !cluster.node(*id).is_open_primary()))
        })?;
        await_log(cluster.node(2), "is an older copy")?;

        cluster.node_mut(1).start()?;
        equal(cluster.await_primary(SOON)?, 1, "the primary")?;
        await_log(cluster.node(2), "this server has all commits again")?;
        cluster.node_mut(1).kill_all();
        let next = cluster.primary_after(1)?;
        equal(count(cluster.node(next))?, 1, "rows")
    });
}

/// It passes the position that its node has stored, but may have confirmed later commits.
#[test]
fn an_older_copy_of_a_standby_does_not_count_although_it_catches_up_from_the_archive() {
    let options = Options { postgresql: ARCHIVE.into(), ..quorum() };
    with(Cluster::prepare("confirmed-archive", options), |cluster| {
        let archive = cluster.make_folder("archive")?;
        start(cluster)?;
        let node = cluster.node(2);
        let (data, copy) = (node.data(), node.place.folder.join("copy"));
        node.pause();
        let copied = node.copy_folder(&data, &copy);
        node.resume();
        copied?;
        let behind = pause_receiver(cluster.node(3))?;
        let mut session = cluster.node(1).session()?;
        session.run("INSERT INTO t SELECT generate_series(1, 1000)")?;
        sleep(STORED_AFTER);
        let segment = session.value("SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
        let segment = archive.join(segment.unwrap_or_default());
        await_value(cluster.node(1), "SELECT archived_count > 0 FROM pg_stat_archiver", "t")?;
        wait_for("the segment is archived", SOON, || Ok(segment.exists().then_some(())))?;
        session.run("INSERT INTO t VALUES (0)")?;

        cluster.kill_together(&[1, 2]);
        end_receiver(&behind);
        fs::remove_dir_all(&data).map_err(Failure::while_doing("remove the data"))?;
        fs::rename(&copy, &data).map_err(Failure::while_doing("restore the data"))?;
        cluster.node_mut(2).start()?;
        await_log(cluster.node(2), "so it is an older copy")?;
        holds_for("no server without the commit is promoted", Duration::from_secs(4), || {
            Ok([2, 3].iter().all(|id| !cluster.node(*id).is_open_primary()))
        })?;
        cluster.node_mut(1).start()?;
        await_log(cluster.node(2), "this server has all commits again")?;
        equal(count(cluster.node(cluster.await_primary(SOON)?))?, 1001, "rows")
    });
}

/// `pg_basebackup` ends so many seconds late.
fn start_ramd_with_slow_copies(node: &Node, seconds: u32) -> Result<Ramd> {
    let programs = node.place.folder.join("programs");
    fs::create_dir(&programs).map_err(Failure::while_doing("create a folder"))?;
    let original = |name: &str| node.postgres_program(name);
    for name in ["postgres", "pg_ctl", "pg_controldata", "pg_rewind", "pg_waldump"] {
        symlink(original(name), programs.join(name)).map_err(Failure::while_doing("link"))?;
    }
    let slow = programs.join("pg_basebackup");
    let text =
        format!("#!/bin/sh\n{} \"$@\" && sleep {seconds}\n", original("pg_basebackup").display());
    fs::write(&slow, text).map_err(Failure::while_doing("write a program"))?;
    fs::set_permissions(&slow, fs::Permissions::from_mode(0o755))
        .map_err(Failure::while_doing("make it executable"))?;
    node.configure_ramd(&format!("postgresql_bin_directory = {}", programs.display()))?;
    node.start_ramd()
}

fn begin_copy_of_second(node: &Node) -> Result<()> {
    wait_for("ramd accepts the request", SOON, || {
        let answer = Api::of(node).post("/api/v1/nodes/2/reinit?wait=false", "")?;
        (answer.status == 202).then_some(Some(())).ok_or_else(|| Failure::new(answer.text))
    })
}

/// Begins a copy for node 2 that takes longer than any test.
fn begin_endless_copy(cluster: &mut Cluster) -> Result<Ramd> {
    start(cluster)?;
    let ramd = start_ramd_with_slow_copies(cluster.node(2), 600)?;
    begin_copy_of_second(cluster.node(2))?;
    await_copy_of_second(cluster).map(|()| ramd)
}

fn await_copy_of_second(cluster: &Cluster) -> Result<()> {
    let label = cluster.node(2).data().with_added_extension("ramd-clone").join("backup_manifest");
    wait_for("the copy is nearly complete", REPAIRED, || Ok(label.exists().then_some(())))
}

/// Kills node 3, and commits in a thread.
fn commit_without_third(cluster: &mut Cluster) -> Result<JoinHandle<bool>> {
    cluster.node_mut(3).kill_all();
    let mut session = cluster.node(1).session()?;
    Ok(spawn(move || session.run("INSERT INTO t VALUES (1)").is_ok()))
}

#[test]
fn a_copy_is_given_up_when_commits_need_the_old_server_even_after_a_reboot() {
    with(Cluster::prepare("confirmed-needed", quorum()), |cluster| {
        let mut ramd = begin_endless_copy(cluster)?;
        cluster.kill_node(&mut ramd);
        let copy = cluster.node(2).data().with_added_extension("ramd-clone");
        fs::remove_dir_all(copy).map_err(Failure::while_doing("remove the first copy"))?;
        let _ramd = cluster.node(2).start_ramd()?;
        await_copy_of_second(cluster)?;
        await_value(cluster.node(2), "SELECT count(*) FROM t", "0")?;

        let commit = commit_without_third(cluster)?;
        wait_for("the commit ends", REPAIRED, || Ok(commit.is_finished().then_some(())))?;
        expect(commit.join().is_ok_and(|is_ok| is_ok), || "the commit has failed".to_owned())?;
        cluster.node(2).await_output(&["history"], "commits wait for this standby")?;
        await_value(cluster.node(2), "SELECT count(*) FROM t", "1")
    });
}

#[test]
fn a_copy_is_given_up_when_the_other_standby_hangs_and_does_not_begin_again() {
    with(Cluster::prepare("confirmed-hanging", quorum()), |cluster| {
        let _ramd = begin_endless_copy(cluster)?;
        let behind = pause_receiver(cluster.node(3))?;
        let mut session = cluster.node(1).session()?;
        let commit = spawn(move || session.run("INSERT INTO t VALUES (1)"));
        // PostgreSQL ends the connection of the standby after a minute.
        wait_for("the commit ends", Duration::from_secs(40), || {
            Ok(commit.is_finished().then_some(()))
        })?;
        cluster.node(2).await_output(&["history"], "commits wait for this standby")?;

        // Only the old server has that commit, so a copy of node 3 would lack it.
        let segment = || {
            cluster
                .node(1)
                .session()?
                .value("SELECT pg_walfile_name(pg_current_wal_lsn())")
                .map_err(Failure::from)
        };
        let before = segment()?;
        let (code, text) = cluster.node(2).pgraftctl(&["reinit", "2", "--yes"])?;
        expect(code == 1 && text.contains("commits wait for this standby"), || text)?;
        behind.resume();
        equal(segment()?, before, "the WAL segment, which a copy switches")
    });
}

#[test]
fn a_copy_is_given_up_when_a_commit_waits_for_the_replay_of_the_other_standby() {
    with(Cluster::prepare("confirmed-apply", quorum()), |cluster| {
        let _ramd = begin_endless_copy(cluster)?;
        cluster.node(3).session()?.run("SELECT pg_wal_replay_pause()")?;
        await_value(cluster.node(3), "SELECT pg_get_wal_replay_pause_state()", "paused")?;
        let mut session = cluster.node(1).session()?;
        session.run("SET synchronous_commit = remote_apply")?;
        let commit = spawn(move || session.run("INSERT INTO t VALUES (1)"));
        wait_for("the commit ends", REPAIRED, || Ok(commit.is_finished().then_some(())))?;
        await_value(cluster.node(2), "SELECT count(*) FROM t", "1")
    });
}

#[test]
fn a_cancelled_copy_leaves_the_old_server_as_it_was() {
    with(Cluster::prepare("confirmed-cancel", quorum()), |cluster| {
        let _ramd = begin_endless_copy(cluster)?;
        let (node, cancel) = (cluster.node(2), ["reinit", "2", "--cancel"]);
        let (old, copy) = (node.postmaster(), node.data().with_added_extension("ramd-clone"));
        node.change(&cancel)?;
        equal((copy.exists(), node.postmaster()), (false, old), "the copy and the postmaster")?;
        let (code, text) = node.pgraftctl(&cancel)?;
        expect(code == 1 && text.contains("no requested copy"), || text)?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (2)")?;
        await_value(node, "SELECT count(*) FROM t", "1")?;

        // The next copy is not cancelled.
        begin_copy_of_second(node)?;
        await_copy_of_second(cluster)
    });
}

#[test]
fn a_copy_goes_on_if_the_primary_has_removed_the_wal_of_the_old_server() {
    let postgresql = "max_slot_wal_keep_size = 1MB\nwal_keep_size = 0\n".to_owned();
    with(Cluster::prepare("confirmed-too-late", Options { postgresql, ..quorum() }), |cluster| {
        let _ramd = begin_endless_copy(cluster)?;
        for id in 10..14 {
            let mut session = cluster.node(1).session()?;
            session.run(&format!("INSERT INTO t VALUES ({id})"))?;
            session.run("SELECT pg_switch_wal()")?;
            session.run(&format!("INSERT INTO t VALUES (-{id})"))?;
            session.run("CHECKPOINT")?;
        }
        let _commit = commit_without_third(cluster)?;
        holds_for("the copy goes on", Duration::from_secs(16), || {
            let (_, history) = cluster.node(2).pgraftctl(&["history"])?;
            Ok(!history.contains("commits wait for this standby"))
        })
    });
}

#[test]
fn a_standby_confirms_no_commits_while_a_new_copy_is_made_for_it() {
    with(Cluster::prepare("confirmed-reinit", quorum()), |cluster| {
        start(cluster)?;
        let node = cluster.node(2);
        // A copy that takes longer to arrive than the primary takes to send it.
        let _ramd = start_ramd_with_slow_copies(node, 2)?;

        let old = node.postmaster();
        begin_copy_of_second(node)?;
        await_copy_of_second(cluster)?;
        let behind = pause_receiver(cluster.node(3))?;
        let rows = insert_rows(cluster.node(1))?;
        wait_for("the old server ends", SOON, || Ok((node.postmaster() != old).then_some(())))?;
        cluster.node_mut(1).kill_all();
        behind.resume();
        let next = cluster.primary_after(1)?;
        let confirmed = rows.join().map_err(|_| Failure::new("a client's thread panicked"))?;
        expect(count(cluster.node(next))? >= confirmed, || "confirmed commits are lost".to_owned())
    });
}

#[test]
fn a_copy_of_a_standbys_machine_confirms_no_commits() {
    with(Cluster::prepare("confirmed-clone", quorum()), |cluster| {
        start(cluster)?;
        let id = cluster.add_place()?;
        let clone = cluster.node(id);
        clone.base_backup(cluster.node(1))?;
        clone.configure(false, "fsync = off\nmax_worker_processes = 16")?;
        let conninfo = format!("port={} user=postgres", cluster.node(1).place.pg_port);
        let conninfo = format!("host=127.0.0.1 {conninfo} application_name=pgraft_3");
        clone.alter(&format!("primary_conninfo = '{conninfo}'\nprimary_slot_name = ''"))?;
        cluster.node_mut(id).start()?;
        let members = [2, 3].map(|id| pause_receiver(cluster.node(id)));
        let mut session = cluster.node(1).session()?;
        let commit = spawn(move || session.run("INSERT INTO t VALUES (1)"));
        let has_it = "SELECT pg_last_wal_replay_lsn() = pg_last_wal_receive_lsn()";
        wait_for("the copy has the commit", SOON, || {
            Ok(cluster.node(id).session()?.is_true(has_it)?.then_some(()))
        })?;
        holds_for("the commit waits for a member", Duration::from_secs(1), || {
            Ok(!commit.is_finished())
        })?;
        for receiver in members {
            receiver?.resume();
        }
        let outcome = commit.join().map_err(|_| Failure::new("a client's thread panicked"))?;
        Ok(outcome?)
    });
}

#[test]
fn a_machine_that_was_stopped_confirms_no_commits() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::prepare("confirmed-stopped", options), |cluster| {
        cluster.prepare_machine_pauses()?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        let id = cluster.settled_primary(SOON)?;
        let primary = cluster.node(id);
        primary.session()?.run("CREATE TABLE t (i int)")?;
        let insert = |i: u32| {
            let mut session = primary.session()?;
            // The statement arrives while the machine is stopped.
            Ok(spawn(move || {
                sleep(Duration::from_millis(500));
                session.run(&format!("INSERT INTO t VALUES ({i})"))
            }))
        };
        let commits = (0..8).map(insert).collect::<Result<Vec<_>>>()?;
        primary.pause_machine(Duration::from_secs(4))?;
        let next = cluster.await_primary(SOON)?;
        expect(next != id, || "no other server was promoted".to_owned())?;
        let outcomes = commits.into_iter().map(|commit| commit.join());
        equal(outcomes.filter(|outcome| matches!(outcome, Ok(Ok(())))).count(), 0, "commits")
    });
}
