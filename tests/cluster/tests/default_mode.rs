//! `synchronous_mode = auto`, the default: no automatic failover loses a commit, and no commit
//! waits for long.

use std::time::{Duration, Instant};

use pgraft_cluster::check::{
    SOON, await_process, await_value, equal, expect, metric, pause_sender,
};
use pgraft_cluster::{Cluster, Node, Options, Result, holds_for, wait_for, with};

const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const ALONE: &str = "pgraft_commits_on_one_server";

fn formed(name: &str, options: Options) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, ..options })
}

/// The time that a commit takes.
fn commit(primary: &Node) -> Result<Duration> {
    let mut session = primary.session()?;
    let began = Instant::now();
    session.run("INSERT INTO t VALUES (1)")?;
    Ok(began.elapsed())
}

fn await_alone(primary: &Node, is_alone: bool) -> Result<()> {
    wait_for(ALONE, SOON, || Ok(((metric(primary, ALONE)? == 1.0) == is_alone).then_some(())))
}

#[test]
fn commits_go_on_without_standbys_and_then_none_takes_over() {
    with(formed("default-alone", Options::default()), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        [2, 3].into_iter().try_for_each(|id| pause_sender(cluster.node(1), id).map(drop))?;
        // A busy machine may need a second for the change of the setting.
        let (took, at_most) = (commit(cluster.node(1))?, STALL_TIMEOUT + Duration::from_secs(1));
        expect((STALL_TIMEOUT / 2..at_most).contains(&took), || format!("it took {took:?}"))?;
        await_alone(cluster.node(1), true)?;
        cluster.node(2).await_output(&["status"], "commits are on one server only")?;

        let named = cluster.last_named()?;
        ramds[0].kill();
        cluster.node_mut(1).kill_all();
        holds_for("no standby is promoted", Duration::from_secs(3), || {
            Ok(cluster.last_named()? == named)
        })?;
        ramds[0] = cluster.node(1).start_ramd()?;
        equal(cluster.settled_primary(SOON)?, 1, "the primary")?;
        await_alone(cluster.node(1), false)?;
        await_value(cluster.node(2), "SELECT count(*) FROM t", "1")
    });
}

#[test]
fn the_planned_stop_of_the_only_standby_costs_no_wait() {
    let options = Options { nodes: 2, witness: true, ..Options::default() };
    with(formed("default-stop", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let primary = cluster.node(1);
        primary.change(&["stop", "node2", "--yes"])?;
        equal(metric(primary, ALONE)?, 1.0, "the metric after the stop")?;
        let took = commit(primary)?;
        expect(took < STALL_TIMEOUT / 2, || format!("it took {took:?}"))?;
        primary.change(&["start", "node2"])?;
        await_alone(primary, false)?;
        primary.await_healthy_cluster()
    });
}

#[test]
fn commits_go_on_although_the_checkpointer_does_not_load_the_setting() {
    let options = Options { nodes: 2, witness: true, ..Options::default() };
    with(formed("default-reload", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let primary = cluster.node(1);
        let stop_and_start_standby = || {
            primary.change(&["stop", "node2", "--yes"])?;
            let took = commit(primary)?;
            expect(took < STALL_TIMEOUT, || format!("it took {took:?}"))?;
            primary.change(&["start", "node2"])?;
            await_alone(primary, false)
        };
        let checkpointer = await_process(primary, "checkpointer")?;
        checkpointer.pause();
        let outcome = stop_and_start_standby();
        checkpointer.resume();
        outcome?;

        println!("-- an error in a file prevents each reload");
        let script = "echo 'work_mme = 4MB' >>\"$0/postgresql.conf\"";
        primary.account.run("/bin/sh", &["-c", script, &primary.data().to_string_lossy()])?;
        stop_and_start_standby()
    });
}

#[test]
fn a_single_server_is_healthy() {
    with(formed("default-single", Options { nodes: 1, ..Options::default() }), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        commit(cluster.node(1))?;
        equal(metric(cluster.node(1), ALONE)?, 0.0, "the metric")?;
        let (status, output) = cluster.node(1).pgraftctl(&["status"])?;
        expect(status == 0, || output)
    });
}

#[test]
fn the_standbys_that_an_administrator_names_replace_those_of_pgraft() {
    const NAMES: &str = "SHOW synchronous_standby_names";
    const HAS_RULE: &str = "SELECT count(*) FROM pgraft_get_roles() WHERE confirms_commits";
    with(formed("default-names", Options::default()), |cluster| {
        let primary = cluster.node(1);
        let change = |sql: &str| {
            primary.session()?.run(sql)?;
            Ok::<_, pgraft_cluster::Failure>(primary.session()?.run("SELECT pg_reload_conf()")?)
        };
        change("ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 (pgraft_3)'")?;
        await_value(primary, HAS_RULE, "0")?;
        holds_for("the names stay", Duration::from_secs(2), || {
            Ok(primary.session()?.value(NAMES)?.as_deref() == Some("FIRST 1 (pgraft_3)"))
        })?;
        change("ALTER SYSTEM RESET synchronous_standby_names")?;
        await_value(primary, HAS_RULE, "2")
    });
}
