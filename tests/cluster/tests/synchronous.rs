//! Commits with `synchronous_mode = quorum`.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::Duration;

use pgraft_cluster::background_workers::{free_one, use_all};
use pgraft_cluster::check::{
    ASYNCHRONOUS, REPAIRED, SOON, await_log, await_process, await_trouble, await_value, equal,
    expect,
};
use pgraft_cluster::{Account, Cluster, Failure, Node, Options, Process, Result, SqlError};
use pgraft_cluster::{Stop, holds_for, wait_for, with};

/// The first statements of a session, and the statement that commits.
const COMMITS: [(&str, &str); 4] = [
    ("", "INSERT INTO t VALUES (1)"),
    ("BEGIN; INSERT INTO t VALUES (2)", "PREPARE TRANSACTION 'two'"),
    ("", "COMMIT PREPARED 'three'"),
    ("", "INSERT INTO t VALUES (4)"),
];
const WAITING: &str = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
const PROMISE: &str = "pgraft: commits wait for a majority";

type Running = JoinHandle<std::result::Result<usize, SqlError>>;

fn begin_commits(node: &Node) -> Result<Vec<Running>> {
    let begin = |(before, commit): (&str, &'static str)| {
        let mut session = node.session()?;
        session.run(before)?;
        Ok(std::thread::spawn(move || session.run(commit).map(|()| session.notices().len())))
    };
    COMMITS.into_iter().map(begin).collect()
}

/// Waits until the commit has ended. Returns the number of warnings.
fn finish(commit: Running) -> Result<usize> {
    wait_for("a commit ends", SOON, || Ok(commit.is_finished().then_some(())))?;
    Ok(commit.join().map_err(|_| Failure::new("a client's thread panicked"))??)
}

/// A program that receives WAL from `primary` under the name of its standby, node 3.
fn receive(primary: &Node, program: &str, folder: &Path, more: &[&str]) -> Result<Child> {
    let (host, port) = (&primary.place.host, primary.place.pg_port);
    let source = format!("host={host} port={port} user=postgres application_name=pgraft_3");
    let program = primary.postgres_program(program);
    let mut command: Command = primary.command(&program.display().to_string());
    command.args(["-d", &source, "-D"]).arg(folder).args(more);
    command.spawn().map_err(Failure::while_doing("start a program"))
}

fn quorum() -> Options {
    Options {
        failover: true,
        postgresql: "max_prepared_transactions = 10\n".to_owned(),
        pgraft: "synchronous_mode = quorum\n".to_owned(),
        ..Options::default()
    }
}

/// Starts a cluster in which commits wait for a majority, with the table t and the prepared
/// transaction "three". Returns its primary.
fn start(cluster: &mut Cluster) -> Result<u32> {
    cluster.start_all()?;
    cluster.init_and_start()?;
    let id = cluster.settled_primary(SOON)?;
    await_log(cluster.node(id), PROMISE)?;
    let mut session = cluster.node(id).session()?;
    session.run("CREATE TABLE t (a int)")?;
    session.run("BEGIN; INSERT INTO t VALUES (3)")?;
    session.run("PREPARE TRANSACTION 'three'")?;
    cluster.await_streaming(id, REPAIRED)?;
    Ok(id)
}

/// Stops the processes that send WAL to the standbys.
fn pause_senders(primary: &Node) -> Result<Vec<Process>> {
    let is_sender = |process: &Process| process.title().contains("walsender");
    let senders: Vec<_> = primary.processes().into_iter().filter(is_sender).collect();
    equal(senders.len(), 2, "WAL senders")?;
    senders.iter().for_each(|sender| sender.pause());
    Ok(senders)
}

fn await_waiting(node: &Node, commits: usize) -> Result<()> {
    let mut session = node.session()?;
    wait_for("all commits wait for a standby", SOON, || {
        Ok((session.rows(WAITING)?.len() == commits).then_some(()))
    })
}

#[test]
fn neither_a_timeout_nor_a_setting_acknowledges_a_commit() {
    with(Cluster::prepare("synchronous-canceled", quorum()), |cluster| {
        let id = start(cluster)?;
        let primary = cluster.node(id);
        let senders = pause_senders(primary)?;
        let mut timed = primary.session()?;
        timed.run("SET statement_timeout = '200ms'")?;
        let outcome = timed.run("COMMIT PREPARED 'three'");
        expect(outcome.is_err(), || "a timeout has acknowledged a commit".to_owned())?;

        let commits = begin_commits(primary)?;
        // The third one fails, because its transaction is committed already.
        await_waiting(primary, COMMITS.len() - 1)?;
        let mut session = primary.session()?;
        session.run("ALTER SYSTEM RESET synchronous_standby_names")?;
        session.run("SELECT pg_reload_conf()")?;
        holds_for("the commits wait for a standby", Duration::from_secs(3), || {
            Ok(commits.iter().filter(|commit| !commit.is_finished()).count() == 3)
        })?;
        senders.iter().for_each(|sender| sender.resume());
        let succeeded = commits.into_iter().map(finish).filter(Result::is_ok).count();
        equal(succeeded, COMMITS.len() - 1, "commits")
    });
}

#[test]
fn commits_end_on_a_primary_that_is_cut_off() {
    let options = Options { network: true, ..quorum() };
    with(Cluster::prepare("synchronous-isolated", options), |cluster| {
        let id = start(cluster)?;
        pause_senders(cluster.node(id))?;
        let commits = begin_commits(cluster.node(id))?;
        await_waiting(cluster.node(id), COMMITS.len())?;
        cluster.isolate(id)?;
        wait_for("the commits end", Duration::from_secs(15), || {
            Ok(commits.iter().all(|commit| commit.is_finished()).then_some(()))
        })?;
        for commit in commits {
            expect(finish(commit).is_err(), || "a commit without standbys succeeded".to_owned())?;
        }
        Ok(())
    });
}

#[test]
fn a_cluster_works_with_allow_alter_system_off() {
    let mut options = quorum();
    options.postgresql += "allow_alter_system = off\n";
    with(Cluster::prepare("synchronous-managed", options), |cluster| {
        let id = start(cluster)?;
        cluster.node_mut(id).kill_all();
        let next = cluster.primary_after(id)?;
        // This waits for the other standby.
        cluster.node(next).session()?.run("INSERT INTO t VALUES (1)").map_err(Failure::from)
    });
}

#[test]
fn only_standbys_that_replay_wal_release_a_commit() {
    with(Cluster::prepare("synchronous-backup", quorum()), |cluster| {
        let id = start(cluster)?;
        let primary = cluster.node(id);
        let mut session = primary.session()?;
        let standbys = cluster.nodes().iter().filter(|node| node.id() != id);
        let receivers = standbys.map(|node| await_process(node, "walreceiver"));
        let receivers = receivers.collect::<Result<Vec<_>>>()?;
        receivers.iter().for_each(|receiver| receiver.pause());

        let mut commits = begin_commits(primary)?;
        await_waiting(primary, COMMITS.len())?;
        let end = session.value("SELECT pg_current_wal_flush_lsn()")?.unwrap_or_default();
        let folder = primary.place.folder.join("received");
        Account::choose()?.make_folder(&folder)?;
        let slow = ["-X", "stream", "-c", "fast", "--max-rate", "32"];
        let mut backup = receive(primary, "pg_basebackup", &folder.join("data"), &slow)?;
        let mut archive =
            receive(primary, "pg_receivewal", &folder, &["--synchronous", "--no-loop"])?;
        let confirmed = format!(
            "SELECT count(*) = 2 FROM pg_stat_replication
             WHERE sync_state = 'quorum' AND replay_lsn IS NULL AND flush_lsn >= '{end}'"
        );
        wait_for("both programs confirm the commits", SOON, || {
            Ok(session.is_true(&confirmed)?.then_some(()))
        })?;
        holds_for("the commits wait for a standby", Duration::from_millis(500), || {
            Ok(commits.iter().all(|commit| !commit.is_finished()))
        })?;

        let cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity
                      WHERE query = 'INSERT INTO t VALUES (4)'";
        session.run(cancel)?;
        let outcome = finish(commits.remove(3));
        expect(outcome.is_err(), || "a canceled commit has succeeded".to_owned())?;

        receivers[0].resume();
        for commit in commits {
            equal(finish(commit)?, 0, "warnings")?;
        }
        receivers[1].resume();
        for program in [&mut backup, &mut archive] {
            program.kill().map_err(Failure::while_doing("end a program"))?;
            program.wait().map_err(Failure::while_doing("wait for its end"))?;
        }
        Ok(())
    });
}

#[test]
fn the_default_mode_does_not_change_synchronous_standby_names() {
    const OWN: &str = "FIRST 1 (pgraft_1, pgraft_2, pgraft_3)";
    with(
        Cluster::form("synchronous-own", Options { failover: true, ..Options::calm() }),
        |cluster| {
            let first = cluster.settled_primary(SOON)?;
            cluster.node(first).session()?.run("CREATE TABLE t (a int)")?;
            for node in cluster.nodes() {
                let mut session = node.session()?;
                session.run(&format!("ALTER SYSTEM SET synchronous_standby_names = '{OWN}'"))?;
                session.run("SELECT pg_reload_conf()")?;
            }
            let sql = format!("SELECT pgraft_transfer_leadership({})", 1 + first % 3);
            expect(cluster.node(first).session()?.is_true(&sql)?, || "not moved".to_owned())?;
            let next = cluster.primary_after(first)?;
            cluster.node(next).session()?.run("INSERT INTO t VALUES (1)")?;
            for node in cluster.nodes() {
                let names = node.session()?.value("SHOW synchronous_standby_names")?;
                equal(names.as_deref(), Some(OWN), "names")?;
            }
            Ok(())
        },
    );
}

/// Sets `synchronous_mode` everywhere, and reloads.
fn set_mode(cluster: &Cluster, mode: &str) -> Result<()> {
    for node in cluster.nodes() {
        node.write_pgraft_conf(&node.pgraft_conf_with(&[("synchronous_mode", mode)])?)?;
        node.reload();
    }
    Ok(())
}

#[test]
fn synchronous_mode_is_in_force_only_with_synchronous_standby_names() {
    let options = Options {
        failover: true,
        postgresql: "max_worker_processes = 8\nmax_parallel_workers = 8\n".to_owned(),
        pgraft: ASYNCHRONOUS.into(),
        ..Options::default()
    };
    with(Cluster::prepare("synchronous-switch", options), |cluster| {
        cluster.start_all()?;
        cluster.init_and_start()?;
        let id = cluster.settled_primary(SOON)?;
        let primary = cluster.node(id);
        use_all(primary, 8)?;
        set_mode(cluster, "quorum")?;
        await_trouble(primary, "there is no background worker free")?;
        await_trouble(primary, "synchronous_mode = quorum is not in force yet")?;
        holds_for("synchronous mode is not in force", Duration::from_secs(1), || {
            Ok(!primary.log().contains(PROMISE))
        })?;

        free_one(primary)?;
        let promised = await_log(primary, PROMISE)?;
        let named = await_log(primary, "synchronous_standby_names\" changed to \"ANY 1")?;
        expect(named < promised, || "promised before the names were set".to_owned())?;

        // The next primary may be configured differently.
        let off = primary.pgraft_conf_with(&[("synchronous_mode", "off")])?;
        primary.write_pgraft_conf(&off)?;
        primary.reload();
        await_trouble(primary, "commits wait for a majority until it is off on all nodes")?;
        set_mode(cluster, "off")?;
        let ended = await_log(primary, "pgraft: commits no longer wait for a majority")?;
        let removed = await_log(primary, "synchronous_standby_names\" removed from")?;
        expect(ended < removed, || "names removed under the promise".to_owned())
    });
}

#[test]
fn backups_and_single_user_mode_wait_for_no_standby() {
    const NAMES: &str = "SHOW synchronous_standby_names";
    let mut options = quorum();
    // Many templates have this line.
    options.postgresql += "synchronous_standby_names = ''\n";
    with(Cluster::prepare("synchronous-alone", options), |cluster| {
        let id = start(cluster)?;
        let names = cluster.node(id).session()?.value(NAMES)?.unwrap_or_default();
        expect(names.starts_with("ANY 1"), || names.clone())?;

        println!("-- the value of pgraft 1.3 is moved");
        let (primary, mut session) = (cluster.node(id), cluster.node(id).session()?);
        session.run(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"))?;
        primary.reload();
        wait_for("the value has another name", SOON, || {
            let text = fs::read_to_string(primary.data().join("postgresql.auto.conf"));
            Ok(text.is_ok_and(|it| !it.contains("\nsynchronous_standby_names")).then_some(()))
        })?;
        session.run("INSERT INTO t VALUES (1)")?;
        session.run("SET debug_parallel_query = on")?;
        let in_worker = session.value("SELECT current_setting('synchronous_standby_names')")?;
        equal(in_worker.as_ref(), Some(&names), "the names in a parallel worker")?;

        println!("-- backups of the primary and of a standby, without and with the library");
        for (source, preload) in [(id, false), (1 + id % 3, true)] {
            let copy = cluster.add_place()?;
            cluster.node(copy).base_backup(cluster.node(source))?;
            let copy = cluster.node_mut(copy);
            for file in ["standby.signal", "pgraft.member", "pgraft.standby"] {
                let _ = fs::remove_file(copy.data().join(file));
            }
            copy.configure(preload, "max_prepared_transactions = 10")?;
            copy.start()?;
            await_value(copy, NAMES, "")?;
            wait_for("the copy commits", SOON, || {
                Ok(Some(copy.session()?.run("CREATE TABLE alone ()")?))
            })?;
            copy.stop(Stop::Immediate)?;
        }

        println!("-- single-user mode, and the next start of the member");
        cluster.kill_together(&[1 + id % 3, 1 + (id + 1) % 3]);
        let primary = cluster.node_mut(id);
        primary.stop(Stop::Fast)?;
        let mut single = primary.command(&primary.postgres_program("postgres").to_string_lossy());
        single.arg("--single").arg("-D").arg(primary.data()).arg("postgres").stdin(Stdio::piped());
        let mut single = single.spawn().map_err(Failure::while_doing("start postgres"))?;
        let written = single.stdin.take().map(|mut it| it.write_all(b"CREATE TABLE single ()\n"));
        written.transpose().map_err(Failure::while_doing("write the statement"))?;
        let ended =
            wait_for("the statement returns", SOON, || Ok(single.try_wait().ok().flatten()));
        let _ = single.kill();
        ended?;
        primary.start()?;
        equal(primary.session()?.value(NAMES)?, Some(names), "the names after a start")?;
        await_value(primary, "SELECT count(*) FROM single", "0")
    });
}
