//! The choice of the standby to promote, and the reasons that the leader reports.

use std::time::Duration;

use pgraft_cluster::background_workers::{free_one, use_all};
use pgraft_cluster::check::{ASYNCHRONOUS, REPAIRED, SOON, await_status, equal, expect, others};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, Status, Stop};
use pgraft_cluster::{holds_for, wait_for, with};

/// Starts the cluster, creates a table, and returns the primary when all standbys stream.
fn settled(cluster: &mut Cluster) -> Result<u32> {
    cluster.start_all()?;
    cluster.init_and_start()?;
    let primary = cluster.settled_primary(SOON)?;
    cluster.node(primary).session()?.run("CREATE TABLE t (a int)")?;
    cluster.await_streaming(primary, REPAIRED)?;
    Ok(primary)
}

fn prepare(name: &str, network: bool, pgraft: &str) -> Result<Cluster> {
    let pgraft = pgraft.to_owned();
    Cluster::prepare(name, Options { failover: true, network, pgraft, ..Options::default() })
}

/// Waits until the leader among these nodes reports all of these texts.
fn await_said(cluster: &Cluster, ids: &[u32], parts: &[&str]) -> Result<()> {
    wait_for(&format!("the leader of {ids:?} reports {parts:?}"), SOON, || {
        let statuses: Result<Vec<Status>> =
            ids.iter().map(|id| Status::of(cluster.node(*id))).collect();
        let leader = statuses?.into_iter().find(Status::is_leader);
        let Some(leader) = leader else { return Err(Failure::new("there is no leader")) };
        let said = leader.get("last_error").to_owned();
        match parts.iter().all(|part| said.contains(part)) {
            true => Ok(Some(())),
            false => Err(Failure::new(said)),
        }
    })
}

/// Checks for longer than a failover takes that none of these standbys is promoted.
fn none_is_promoted(cluster: &Cluster, ids: &[u32]) -> Result<()> {
    holds_for("no standby is promoted", Duration::from_secs(4), || {
        Ok(ids.iter().all(|id| !cluster.node(*id).is_primary()))
    })
}

fn rows(node: &Node) -> Result<Option<String>> {
    Ok(node.session()?.value("SELECT count(*) FROM t")?)
}

#[test]
fn the_leader_reports_why_no_standby_can_be_promoted() {
    with(prepare("decide-why", false, ASYNCHRONOUS), |cluster| {
        let old = settled(cluster)?;
        let standbys = others(old);
        for id in standbys {
            cluster.node_mut(id).set_recovery_target(true)?;
            cluster.settled_primary(SOON)?;
        }
        cluster.node_mut(old).kill_all();
        let [one, other] = standbys;
        let reasons = [
            format!("node {old}: not reached"),
            format!("node {one}: it has a recovery target"),
            format!("node {other}: it has a recovery target"),
        ];
        let parts = ["no server can be promoted", &reasons[0], &reasons[1], &reasons[2]];
        await_said(cluster, &standbys, &parts)?;
        none_is_promoted(cluster, &standbys)?;
        await_said(cluster, &standbys, &parts)?;
        cluster.node_mut(other).set_recovery_target(false)?;
        equal(cluster.primary_after(old)?, other, "the new primary")?;
        let status = Status::of(cluster.node(other))?;
        expect(!status.get("last_error").contains("no server can"), || format!("{status:?}"))
    });
}

#[test]
fn without_automatic_failover_only_a_switchover_promotes_a_standby() {
    with(prepare("decide-manual", false, "auto_failover_enabled = false\n"), |cluster| {
        let old = settled(cluster)?;
        let standbys = others(old);
        cluster.node_mut(old).kill();
        let lost = format!("the primary, node {old}, is lost and auto_failover_enabled is off");
        await_said(cluster, &standbys, &[&lost])?;
        none_is_promoted(cluster, &standbys)?;
        await_said(cluster, &standbys, &[&lost])?;
        // The primary continues after its restart.
        cluster.node_mut(old).start()?;
        equal(cluster.settled_primary(SOON)?, old, "the primary")?;
        cluster.await_streaming(old, REPAIRED)?;

        // A forced election on the primary is a switchover and loses nothing.
        let mut session = cluster.node(old).session()?;
        for _ in 0..100 {
            session.run("INSERT INTO t VALUES (1)")?;
        }
        expect(session.is_true("SELECT pgraft_force_election()")?, || "not forced".to_owned())?;
        let new = cluster.primary_after(old)?;
        equal(rows(cluster.node(new))?.as_deref(), Some("100"), "rows")
    });
}

#[test]
fn the_standby_with_all_acknowledged_commits_is_promoted_after_its_restart() {
    with(prepare("decide-restarted", true, "synchronous_mode = quorum\n"), |cluster| {
        let old = settled(cluster)?;
        let [has, lacks] = others(old);
        cluster.cut_both(old, lacks)?;
        let mut session = cluster.node(old).session()?;
        for _ in 0..100 {
            session.run("INSERT INTO t VALUES (1)")?;
        }
        cluster.kill_together(&[old, has]);
        // The cut stays, because the kernel still sends data of a killed server.
        none_is_promoted(cluster, &[lacks])?;
        equal(rows(cluster.node(lacks))?.as_deref(), Some("0"), "rows on the other standby")?;
        cluster.node_mut(has).start()?;
        equal(cluster.primary_after(old)?, has, "the new primary")?;
        equal(rows(cluster.node(has))?.as_deref(), Some("100"), "rows")
    });
}

/// Kills a primary with two standbys: one has all WAL, but has not replayed it, because its
/// replay is paused. The other has replayed all of its WAL, but was isolated.
fn the_standby_with_the_most_wal_is_promoted(name: &str, pgraft: &str) {
    with(prepare(name, true, pgraft), |cluster| {
        let old = settled(cluster)?;
        let [has, lacks] = others(old);
        let mut session = cluster.node(has).session()?;
        session.run("SELECT pg_wal_replay_pause()")?;
        wait_for("the pause", SOON, || {
            let paused = "SELECT pg_get_wal_replay_pause_state() = 'paused'";
            Ok(session.is_true(paused)?.then_some(()))
        })?;
        let mut session = cluster.node(old).session()?;
        for _ in 0..10 {
            session.run("INSERT INTO t VALUES (1)")?;
        }
        wait_for("one standby replays ten rows", SOON, || {
            Ok((rows(cluster.node(lacks))?.as_deref() == Some("10")).then_some(()))
        })?;
        cluster.cut_both(old, lacks)?;
        for _ in 0..100 {
            session.run("INSERT INTO t VALUES (2)")?;
        }
        let end = session.value("SELECT pg_current_wal_flush_lsn()")?.unwrap_or_default();
        let received = format!("SELECT pg_last_wal_receive_lsn() >= '{end}'");
        wait_for("the other receives them all", SOON, || {
            Ok(cluster.node(has).session()?.is_true(&received)?.then_some(()))
        })?;
        equal(rows(cluster.node(has))?.as_deref(), Some("0"), "rows on the paused standby")?;
        let replayed = |id| {
            let lsn = cluster.node(id).session()?.value("SELECT pg_last_wal_replay_lsn()")?;
            Ok::<_, Failure>(lsn.unwrap_or_default())
        };
        let less = format!("SELECT '{}'::pg_lsn < '{}'", replayed(has)?, replayed(lacks)?);
        expect(session.is_true(&less)?, || format!("not so: {less}"))?;
        cluster.node_mut(old).kill_all();
        // The cut stays, because the kernel still sends data of a killed server.
        equal(cluster.primary_after(old)?, has, "the new primary")?;
        equal(rows(cluster.node(has))?.as_deref(), Some("110"), "rows")
    });
}

#[test]
fn the_standby_that_received_the_most_wal_is_promoted() {
    the_standby_with_the_most_wal_is_promoted("decide-received", "");
}

#[test]
fn synchronous_mode_promotes_the_standby_that_received_the_most_wal() {
    let quorum = "synchronous_mode = quorum\n";
    the_standby_with_the_most_wal_is_promoted("decide-received-sync", quorum);
}

#[test]
fn the_failover_waits_for_a_standby_whose_replication_cannot_be_paused() {
    let options = Options {
        failover: true,
        postgresql: "max_worker_processes = 8\nmax_parallel_workers = 8\n".to_owned(),
        pgraft: "synchronous_mode = quorum\n".to_owned(),
        ..Options::default()
    };
    with(Cluster::prepare("decide-places", options), |cluster| {
        let old = settled(cluster)?;
        let advice = "pgraft: max_worker_processes is 8 and max_parallel_workers 8: ";
        wait_for("advice at start", SOON, || {
            Ok(cluster.node(old).log().contains(advice).then_some(()))
        })?;
        let standbys = others(old);
        let full = standbys[0];
        use_all(cluster.node(full), 8)?;
        let mut session = cluster.node(old).session()?;
        for _ in 0..100 {
            session.run("INSERT INTO t VALUES (1)")?;
        }
        cluster.node_mut(old).kill_all();
        let reason = format!(
            "node {full}: its server cannot be kept from receiving WAL: there is no background \
             worker free"
        );
        let parts = ["fewer than a majority", &reason, "can be promoted"];
        await_said(cluster, &standbys, &parts)?;
        none_is_promoted(cluster, &standbys)?;
        await_said(cluster, &standbys, &parts)?;
        free_one(cluster.node(full))?;
        let new = cluster.primary_after(old)?;
        equal(rows(cluster.node(new))?.as_deref(), Some("100"), "rows")
    });
}

#[test]
fn a_standby_reports_that_it_cannot_follow_the_primary() {
    with(prepare("decide-starved", false, ""), |cluster| {
        let primary = settled(cluster)?;
        let standby = others(primary)[0];
        let conf = cluster.node(standby).conf_file();
        let good = std::fs::read_to_string(&conf).map_err(Failure::while_doing("read it"))?;
        let node = cluster.node(standby);
        node.write_pgraft_conf(&format!("{good}replication_conninfo = user=nobody_here\n"))?;
        node.reload();
        let says = format!("does not receive WAL from node {primary}");
        await_status(node, &says, |status| status.get("last_error").contains(&says))?;
        node.write_pgraft_conf(&format!("{good}replication_conninfo = user=postgres\n"))?;
        node.reload();
        cluster.await_streaming(primary, REPAIRED)?;
        await_status(node, "no error", |status| status.get("last_error").is_empty()).map(drop)
    });
}

#[test]
fn a_single_server_always_accepts_writes() {
    let options = Options { nodes: 1, failover: true, ..Options::default() };
    with(Cluster::form("decide-alone", options), |cluster| {
        let node = cluster.node_mut(1);
        let mut session = node.session()?;
        session.run("CREATE TABLE t (a int)")?;
        session.run("SET pgraft.fence_wait = 0")?;
        let worker = wait_for("a worker", SOON, || Ok(node.worker()))?;
        worker.pause();
        await_status(node, "consensus has not responded", |status| {
            status.get("last_error").contains("consensus has not responded")
        })?;
        session.run("INSERT INTO t VALUES (1)")?;
        worker.resume();
        session.run("SELECT pgraft_stop()")?;
        session.run("INSERT INTO t VALUES (2)")?;
        session.run("SELECT pgraft_start()")?;
        node.stop(Stop::Fast)?;
        node.start()?;
        let mut session = node.session()?;
        session.run("INSERT INTO t VALUES (3)")?;
        expect(!session.is_true("SELECT pg_is_in_recovery()")?, || "a standby".to_owned())?;
        equal(session.value("SELECT count(*) FROM t")?.as_deref(), Some("3"), "rows")
    });
}
