//! Cases in which no standby is promoted automatically. A manual failover works in each of them.

use std::time::{Duration, Instant};

use pgraft_cluster::check::{ASYNCHRONOUS, SOON, await_process, equal, expect, is_error};
use pgraft_cluster::{
    Cluster, Failure, Node, Options, Process, Result, Status, holds_for, wait_for, with,
};

fn options(pgraft: &str) -> Options {
    Options { failover: true, pgraft: pgraft.to_owned(), ..Options::default() }
}

/// Waits until the leader among `ids` gives this reason for having no primary.
fn await_reason(cluster: &Cluster, ids: &[u32], reason: &str) -> Result<(u32, String)> {
    wait_for(&format!("a leader says \"{reason}\""), SOON, || {
        for id in ids {
            let status = Status::of(cluster.node(*id))?;
            let said = status.get("last_error");
            if status.is_leader() && said.contains(reason) {
                return Ok(Some((*id, said.to_owned())));
            }
        }
        Ok(None)
    })
}

/// Commits some megabytes on node 1 that no standby receives, waits until the other nodes know of
/// them, and kills the server.
fn lose_primary_with_wal(cluster: &mut Cluster) -> Result<()> {
    cluster.node(1).reject_replication()?;
    let mut session = cluster.node(1).session()?;
    session.run("INSERT INTO t SELECT generate_series(1, 100000)")?;
    let lsn = session.value("SELECT pg_current_wal_flush_lsn()")?.unwrap_or_default();
    let heard = format!("SELECT wal_lsn >= '{lsn}' FROM pgraft_get_nodes() WHERE node_id = 1");
    for id in [2, 3] {
        wait_for("the other nodes know of them", SOON, || {
            Ok(cluster.node(id).session()?.is_true(&heard)?.then_some(()))
        })?;
    }
    cluster.node_mut(1).kill();
    Ok(())
}

#[test]
fn a_standby_with_too_much_lag_is_promoted_only_manually() {
    with(Cluster::form_with_table("failover-lag", options(ASYNCHRONOUS)), |cluster| {
        let named = cluster.last_named()?;
        lose_primary_with_wal(cluster)?;
        let (leader, _) = await_reason(cluster, &[2, 3], "more than failover_max_lag")?;
        holds_for("no other primary is named", Duration::from_secs(3), || {
            Ok(cluster.last_named()? == named)
        })?;
        let times = cluster.node(leader).log().matches("more than failover_max_lag").count();
        equal(times, 1, "log lines with the reason")?;

        // The old primary, which has all WAL, continues after its restart.
        cluster.node(1).accept_replication()?;
        cluster.node_mut(1).start()?;
        equal(cluster.settled_primary(SOON)?, 1, "the primary")?;
        // The search names it again if its answer arrives before its report.
        equal(cluster.last_named()?.node, 1, "the named primary")?;
        let rows = cluster.node(1).session()?.value("SELECT count(*) FROM t")?;
        equal(rows.as_deref(), Some("100000"), "rows")?;

        lose_primary_with_wal(cluster)?;
        let (_, said) = await_reason(cluster, &[2, 3], "more than failover_max_lag")?;
        let command = said.split("SELECT ").nth(1).and_then(|rest| rest.split(';').next());
        let command = format!("SELECT {}", command.unwrap_or_default());
        expect(cluster.node(2).session()?.is_true(&command)?, || format!("refused: {command}"))?;
        cluster.primary_after(1).map(drop)
    });
}

#[test]
fn a_manual_failover_works_without_automatic_failover_or_reports_the_reason() {
    let manual = options("auto_failover_enabled = off\n");
    with(Cluster::form_with_table("failover-manual", manual), |cluster| {
        for id in [2, 3] {
            cluster.node_mut(id).set_recovery_target(true)?;
            cluster.settled_primary(SOON)?;
        }
        cluster.node_mut(1).kill();
        let (leader, _) = await_reason(cluster, &[2, 3], "auto_failover_enabled is off")?;
        let other = 5 - leader;
        let force = "SELECT pgraft_force_election()";
        let transfer = format!("SELECT pgraft_transfer_leadership({other})");
        for sql in [force, &transfer] {
            let error = cluster.node(leader).session()?.error(sql)?;
            is_error(
                &error,
                "55000",
                &["promoted", &format!("ode {other}: it has a recovery target")],
            )?;
        }
        for id in [2, 3] {
            cluster.node_mut(id).set_recovery_target(false)?;
        }
        let (leader, _) = await_reason(cluster, &[2, 3], "auto_failover_enabled is off")?;
        expect(cluster.node(leader).session()?.is_true(&transfer)?, || "refused".to_owned())?;
        equal(cluster.primary_after(1)?, other, "the primary")
    });
}

/// Kills a process of the server, which causes crash recovery, and stops the startup process during
/// it.
fn crash_and_recover_slowly(node: &Node) -> Result<Process> {
    // The replay of this WAL takes long enough for the test to find the startup process.
    node.session()?.run("INSERT INTO t SELECT generate_series(1, 400000)")?;
    await_process(node, "checkpointer")?.kill();
    let until = Instant::now() + SOON;
    while Instant::now() < until {
        let found =
            node.processes().into_iter().find(|process| process.title().contains("startup"));
        if let Some(startup) = found {
            startup.pause();
            return Ok(startup);
        }
    }
    Err(Failure::new("no crash recovery was seen"))
}

/// SIGSTOP simulates a postmaster that is slow to reinitialize shared memory after a crash.
#[test]
fn the_leader_waits_for_a_postmaster_that_is_busy_after_the_end_of_its_worker() {
    let patient = options("failover_grace_ms = 30000\n");
    with(Cluster::form_with_table("failover-busy", patient), |cluster| {
        let named = cluster.last_named()?;
        let postmaster = cluster.node(1).postmaster().expect("the server runs");
        postmaster.pause();
        cluster.node(1).worker().expect("the worker runs").kill();
        holds_for("no other primary is named", Duration::from_secs(3), || {
            Ok(cluster.last_named()? == named)
        })?;
        postmaster.resume();
        equal(cluster.settled_primary(SOON)?, 1, "the primary")
    });
}

#[test]
fn the_leader_waits_for_crash_recovery_up_to_its_timeout() {
    let short = "failover_grace_ms = 1000\n";
    with(Cluster::form_with_table("failover-recovery", options(short)), |cluster| {
        let named = cluster.last_named()?;
        let startup = crash_and_recover_slowly(cluster.node(1))?;
        await_reason(cluster, &[2, 3], "node 1, recovers from a crash: waiting")?;
        holds_for("no other primary is named", Duration::from_secs(5), || {
            Ok(cluster.last_named()? == named)
        })?;
        startup.resume();
        equal(cluster.settled_primary(SOON)?, 1, "the primary")?;
        equal(cluster.last_named()?, named, "the named primary")?;

        for id in [1, 2, 3] {
            let node = cluster.node(id);
            let conf = std::fs::read_to_string(node.conf_file())
                .map_err(Failure::while_doing("read pgraft.conf"))?;
            node.write_pgraft_conf(&format!("{conf}crash_recovery_timeout_ms = 2000\n"))?;
            node.session()?.run("SELECT pg_reload_conf()")?;
        }
        let startup = crash_and_recover_slowly(cluster.node(1))?;
        let new = cluster.primary_after_within(1, SOON);
        startup.resume();
        new.map(drop)
    });
}
