//! Clusters of other sizes, rolling restarts, repeated restarts, and wrong clocks while clients
//! write.

use std::thread::sleep;
use std::time::Duration;

use pgraft_cluster::check::{self, REPAIRED, SOON, await_fenced, await_process, equal, expect};
use pgraft_cluster::clock::now_ns;
use pgraft_cluster::random::{Random, seed};
use pgraft_cluster::writer::{Kind, Pace, Writers};
use pgraft_cluster::{
    Cluster, Node, Options, Result, Stop, holds_for, repetitions, wait_for, with,
};

/// The settings for clusters that lose no commit.
fn quorum() -> Options {
    Options {
        failover: true,
        postgresql: "max_prepared_transactions = 50\n".to_owned(),
        pgraft: "synchronous_mode = quorum\n".to_owned(),
        ..Options::default()
    }
}

/// Starts writers on all nodes, and returns them and the primary.
fn writing(cluster: &Cluster) -> Result<(u32, Writers)> {
    let primary = cluster.settled_primary(SOON)?;
    let writers = Writers::start(cluster, cluster.node(primary), &Kind::ALL, Pace::default())?;
    writers.ledger().await_commit(primary, SOON)?;
    Ok((primary, writers))
}

/// Lets ramds repair the servers beside the primary, and returns its id. The ramds end afterwards.
fn repair(cluster: &Cluster) -> Result<u32> {
    cluster.await_primary(SOON)?;
    let _ramds = cluster.start_ramds("")?;
    // A late effect of a fault may change the primary.
    wait_for("all standbys stream", 2 * REPAIRED, || {
        let primary = cluster.await_primary(SOON)?;
        cluster.await_streaming(primary, Duration::from_secs(5)).map(|()| Some(primary))
    })
}

/// Repairs the cluster, and checks that no commit is lost.
fn nothing_is_lost(cluster: &mut Cluster, writers: Writers) -> Result<()> {
    let primary = repair(cluster)?;
    writers.ledger().await_commit(primary, SOON)?;
    let ledger = writers.stop()?;
    let verdict = ledger.compare(cluster.node(primary))?;
    println!("{verdict}; {}", ledger.failures_in_words());
    expect(verdict.is_one_history() && verdict.lost.is_empty(), || verdict.to_string())
}

/// The primary stays dead, and the standby that had all its commits still replays them. The leader
/// does not wait for it, but `failover_max_lag` holds for the other one.
#[test]
fn after_a_power_failure_the_standby_with_the_most_wal_is_promoted() {
    let pgraft = "crash_recovery_timeout_ms = 0\n".to_owned();
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::form("power-failure", options), |cluster| {
        let primary = cluster.settled_primary(SOON)?;
        let (current, stale) = (1 + primary % 3, 1 + (primary + 1) % 3);
        cluster.node_mut(stale).stop(Stop::Fast)?;
        let mut session = cluster.node(primary).session()?;
        session.run("CREATE TABLE t AS SELECT generate_series(1, 500000) AS i")?;
        let lsn = session.value("SELECT pg_current_wal_flush_lsn()")?.unwrap_or_default();
        let has_all = format!("SELECT pg_last_wal_receive_lsn() >= '{lsn}'");
        wait_for("one standby has all", SOON, || {
            Ok(cluster.node(current).session()?.is_true(&has_all)?.then_some(()))
        })?;
        // The nodes store the position of the primary once a second.
        sleep(Duration::from_millis(2500));
        cluster.kill_together(&[primary, current]);
        cluster.node_mut(current).spawn()?;
        let replay = await_process(cluster.node(current), "startup")?;
        replay.pause();
        cluster.node_mut(stale).start()?;
        holds_for("the other standby is not promoted", Duration::from_secs(3), || {
            Ok(!cluster.node(stale).is_open_primary())
        })?;
        replay.resume();
        equal(cluster.primary_after_within(primary, SOON)?, current, "primary")
    });
}

#[test]
fn five_servers_survive_the_loss_of_two_primaries() {
    let options = Options { nodes: 5, ..quorum() };
    with(Cluster::form("five", options), |cluster| {
        let (first, writers) = writing(cluster)?;
        let expected = "ANY 2 (pgraft_2, pgraft_3, pgraft_4, pgraft_5)";
        let names = synchronous_names(cluster.node(first))?;
        equal(names.as_str(), expected, "synchronous_standby_names")?;
        cluster.node_mut(first).kill_all();
        let second = cluster.primary_after(first)?;
        writers.ledger().await_commit(second, SOON)?;
        cluster.node_mut(second).kill_all();
        let third = cluster.primary_after(second)?;
        writers.ledger().await_commit(third, SOON)?;
        println!("node {first}, then {second}, then {third}");
        // Three of five are a majority; two are none.
        let fourth = (1..=5).find(|id| ![first, second, third].contains(id)).unwrap_or(0);
        cluster.node_mut(fourth).kill_all();
        await_fenced(cluster.node(third))?;
        cluster.node_mut(fourth).start()?;
        nothing_is_lost(cluster, writers)
    });
}

fn synchronous_names(node: &Node) -> Result<String> {
    Ok(node.session()?.value("SHOW synchronous_standby_names")?.unwrap_or_default())
}

#[test]
fn two_servers_replicate_each_commit_to_both() {
    with(Cluster::form("quorum-two", Options { nodes: 2, ..quorum() }), |cluster| {
        let (primary, writers) = writing(cluster)?;
        let standby = 3 - primary;
        let names = synchronous_names(cluster.node(primary))?;
        equal(names, format!("ANY 1 (pgraft_{standby})"), "synchronous_standby_names")?;
        // One of two servers is not a majority.
        cluster.node_mut(standby).kill_all();
        await_fenced(cluster.node(primary))?;
        cluster.node_mut(standby).start()?;
        writers.ledger().await_commit(primary, SOON)?;
        cluster.node_mut(primary).kill_all();
        let left = check::await_status(cluster.node(standby), "no leader", |status| {
            status.number("leader_id") == 0
        })?;
        equal(left.get("pg_role"), "standby", "the server that is left")?;
        cluster.node_mut(primary).start()?;
        nothing_is_lost(cluster, writers)
    });
}

#[test]
fn four_servers_replicate_each_commit_to_three() {
    with(Cluster::form("quorum-four", Options { nodes: 4, ..quorum() }), |cluster| {
        let (first, writers) = writing(cluster)?;
        let others: Vec<u32> = (1..=4).filter(|id| *id != first).collect();
        let names: Vec<String> = others.iter().map(|id| format!("pgraft_{id}")).collect();
        let expected = format!("ANY 2 ({})", names.join(", "));
        equal(synchronous_names(cluster.node(first))?, expected, "synchronous_standby_names")?;
        // Three of four servers are a majority; two are not.
        cluster.node_mut(first).kill_all();
        let second = cluster.primary_after(first)?;
        writers.ledger().await_commit(second, SOON)?;
        let third = others.into_iter().find(|id| *id != second).unwrap_or(0);
        cluster.node_mut(third).kill_all();
        await_fenced(cluster.node(second))?;
        cluster.node_mut(third).start()?;
        writers.ledger().await_commit(second, SOON)?;
        nothing_is_lost(cluster, writers)
    });
}

fn started(node: &Node) -> Result<String> {
    Ok(node.session()?.value("SELECT pg_postmaster_start_time()")?.unwrap_or_default())
}

#[test]
fn a_rolling_restart_needs_one_switchover() {
    let options = Options { pgraft: String::new(), ..quorum() };
    with(Cluster::form("upgrade", options), |cluster| {
        let (old, writers) = writing(cluster)?;
        let before: Vec<String> = cluster.nodes().iter().map(started).collect::<Result<_>>()?;
        let named = cluster.last_named()?;
        let standbys: Vec<u32> = (1..=3).filter(|id| *id != old).collect();
        for id in &standbys {
            cluster.node_mut(*id).stop(Stop::Fast)?;
            writers.ledger().await_commit(old, SOON)?;
            cluster.node_mut(*id).start()?;
            cluster.await_streaming(old, REPAIRED)?;
        }
        equal(cluster.last_named()?, named, "the primary while standbys restart")?;
        let new = standbys[0];
        let sql = format!("SELECT pgraft_transfer_leadership({new})");
        expect(cluster.node(old).session()?.is_true(&sql)?, || "not moved".to_owned())?;
        equal(cluster.primary_after(old)?, new, "the new primary")?;
        writers.ledger().await_commit(new, SOON)?;
        cluster.rejoin(old, new)?;
        cluster.await_streaming(new, REPAIRED)?;
        writers.ledger().await_commit(new, SOON)?;
        for (node, before) in cluster.nodes().iter().zip(before) {
            expect(started(node)? != before, || format!("node {} was not restarted", node.id()))?;
        }
        let once = cluster.last_named()?;
        equal((once.node, once.epoch), (new, named.epoch + 1), "the only move")?;
        nothing_is_lost(cluster, writers)
    });
}

#[test]
fn a_cluster_survives_repeated_restarts_of_all_servers() {
    with(Cluster::form("storms", quorum()), |cluster| {
        let (_, writers) = writing(cluster)?;
        // Each kill makes PostgreSQL restart all processes.
        for _ in 0..repetitions(2, 5) {
            let ids = [1, 2, 3];
            let old = ids.map(|id| cluster.node(id).worker());
            old.iter().flatten().for_each(|worker| worker.kill());
            for (id, old) in ids.into_iter().zip(old) {
                wait_for(&format!("another worker on node {id}"), SOON, || {
                    Ok(cluster.node(id).worker().filter(|worker| Some(*worker) != old))
                })?;
            }
        }
        let primary = repair(cluster)?;
        writers.ledger().await_commit(primary, SOON)?;

        let mut random = Random::new(seed());
        for _ in 0..repetitions(1, 3) {
            let mut ids = [1, 2, 3];
            random.shuffle(&mut ids);
            for id in ids {
                let how = [Stop::Fast, Stop::Immediate][random.index(2)];
                let node = cluster.node_mut(id);
                wait_for("it has begun to start", SOON, || Ok(node.is_running().then_some(())))?;
                node.stop(how)?;
                // The next step finds the servers in any state.
                node.spawn()?;
            }
        }
        cluster.nodes_mut().iter_mut().try_for_each(Node::await_start)?;
        nothing_is_lost(cluster, writers)
    });
}

/// The difference between a server's wall clock and the machine's in seconds.
fn clock_of(node: &Node) -> Result<f64> {
    let sql = "SELECT extract(epoch FROM clock_timestamp())";
    let theirs = node.session()?.value(sql)?.and_then(|seconds| seconds.parse().ok());
    let ours = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    Ok(theirs.unwrap_or(f64::NAN) - ours.map_or(0.0, |since| since.as_secs_f64()))
}

#[test]
fn steps_of_the_wall_clock_have_no_effect() {
    with(Cluster::prepare("clocks", quorum()), |cluster| {
        cluster.prepare_clock_steps()?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        let (old, writers) = writing(cluster)?;
        let named = cluster.last_named()?;
        let standby = if old == 1 { 2 } else { 1 };
        const HOUR: i64 = 3600;
        for (id, step) in [(old, HOUR), (old, -2 * HOUR), (standby, 24 * HOUR), (standby, -HOUR)] {
            let began_ns = now_ns();
            cluster.node(id).set_clock(step)?;
            let differs = clock_of(cluster.node(id))?;
            expect((differs - step as f64).abs() < 60.0, || format!("{differs} s"))?;
            let what = format!("no other primary after a step of {step} s on node {id}");
            // Longer than the election timeout of a second.
            holds_for(&what, Duration::from_millis(1500), || Ok(cluster.last_named()? == named))?;
            writers.ledger().await_commit(old, SOON)?;
            cluster.await_streaming(old, REPAIRED)?;
            equal(cluster.last_named()?, named, &what)?;
            let acks = writers.ledger().acks().into_iter().map(|ack| ack.acked_ns);
            let times: Vec<u64> = acks.filter(|at| *at >= began_ns).collect();
            let gap = times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0);
            println!("{step} s on node {id}: no commit for {} ms", gap / 1_000_000);
        }
        // A failover with clocks that differ by an hour.
        cluster.node_mut(old).kill_all();
        let new = cluster.primary_after(old)?;
        writers.ledger().await_commit(new, SOON)?;
        nothing_is_lost(cluster, writers)
    });
}
