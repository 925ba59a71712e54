//! /primary never returns 200 on two nodes at once, whatever fails: networks that are cut in one or
//! both directions, workers that are stopped or killed, clocks that are changed.

use std::time::{SystemTime, UNIX_EPOCH};

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{REPAIRED, SOON, equal, expect, others, ready};
use pgraft_cluster::{Cluster, Failure, Options, Ramd, Reigns, Result, wait_for, with};

/// Three servers with their ramds, each in its own network and with a clock that can be changed.
fn formed(name: &str) -> Result<(Cluster, Vec<Ramd>)> {
    let options = Options { failover: true, network: true, ..Options::default() };
    let mut cluster = Cluster::prepare(name, options)?;
    let ramds = cluster.noting_while(|cluster| {
        cluster.prepare_clock_steps()?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        ready(cluster)?;
        let ramds = cluster.start_ramds("")?;
        for (id, path) in [(1, "/primary"), (2, "/readiness"), (3, "/readiness")] {
            await_yes(cluster, id, path)?;
        }
        Ok(ramds)
    })?;
    Ok((cluster, ramds))
}

/// Checks that the times in which two servers accepted writes do not overlap while `play` injects
/// faults, and that there were at least `reigns_min` such times. The ramds end before the cluster,
/// because they would start the servers again.
fn never_two(
    name: &str,
    reigns_min: usize,
    play: impl FnOnce(&mut Cluster, &mut Vec<Ramd>) -> Result<()>,
) {
    match formed(name) {
        Ok((cluster, mut ramds)) => with(Ok(cluster), move |cluster| {
            let reigns = Reigns::watch(cluster)?;
            play(cluster, &mut ramds)?;
            let reigns = reigns.judge()?;
            expect(reigns.len() >= reigns_min, || format!("{reigns:?}"))
        }),
        Err(failure) => panic!("{failure}"),
    }
}

fn await_yes(cluster: &Cluster, id: u32, path: &str) -> Result<()> {
    wait_for(&format!("node {id} returns 200 for {path}"), REPAIRED, || {
        let answer = Api::of(cluster.node(id)).get(path)?;
        if answer.status == 200 { Ok(Some(())) } else { Err(Failure::new(answer.text)) }
    })
}

/// Waits for a new primary, undoes the fault, and waits until the ramds have repaired all nodes.
/// Returns the new primary.
fn replaced(
    cluster: &mut Cluster,
    old: u32,
    undo: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<u32> {
    // A primary whose worker is stopped is replaced after failover_grace_ms, 5 s.
    let new = cluster.primary_after_within(old, SOON)?;
    await_yes(cluster, new, "/primary")?;
    let no = Api::of(cluster.node(old)).get("/primary")?;
    equal(no.status, 503, &no.text)?;
    undo(cluster)?;
    cluster.await_streaming(new, REPAIRED)?;
    await_yes(cluster, old, "/readiness")?;
    Ok(new)
}

#[test]
fn network_faults_never_leave_two_writable_primaries() {
    never_two("faults-network", 4, |cluster, _ramds| {
        // Both directions.
        cluster.isolate(1)?;
        let second = replaced(cluster, 1, Cluster::heal)?;
        // First the outgoing packets of the primary, then the incoming ones.
        for other in others(second) {
            cluster.cut(second, other)?;
        }
        let third = replaced(cluster, second, Cluster::heal)?;
        for other in others(third) {
            cluster.cut(other, third)?;
        }
        replaced(cluster, third, Cluster::heal).map(drop)
    });
}

#[test]
fn stopped_workers_and_changed_clocks_never_leave_two_writable_primaries() {
    never_two("faults-worker", 3, |cluster, ramds| {
        // The worker is stopped, and the server responds.
        let worker = cluster.node(1).worker().ok_or_else(|| Failure::new("no worker"))?;
        worker.pause();
        let second = replaced(cluster, 1, |_| {
            worker.resume();
            Ok(())
        })?;
        // PostgreSQL restarts the whole server after a worker was killed.
        let worker = cluster.node(second).worker().ok_or_else(|| Failure::new("no worker"))?;
        worker.kill();
        wait_for("another worker", SOON, || {
            Ok(cluster.node(second).worker().filter(|found| *found != worker))
        })?;
        let third = cluster.settled_primary(REPAIRED)?;
        await_yes(cluster, third, "/primary")?;
        // Wall clocks are changed on the primary and on a standby, forward and back.
        const HOUR: i64 = 3600;
        let standby = others(third)[0];
        for (id, step) in [(third, HOUR), (third, -2 * HOUR), (standby, 24 * HOUR)] {
            cluster.node(id).set_clock(step)?;
            // ramd must use the changed clock, too.
            let told =
                Api::of(cluster.node(id)).get("/cluster")?.body["reported_by"]["unix_ms"].clone();
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            let differs = told.as_i64().unwrap_or(0) / 1000 - now as i64;
            expect((differs - step).abs() < 60, || format!("ramd's clock differs by {differs} s"))?;
            await_yes(cluster, third, "/primary")?;
            await_yes(cluster, standby, "/readiness")?;
        }
        // The primary fails while the clocks differ by a day.
        cluster.kill_node(&mut ramds[third as usize - 1]);
        let fourth = cluster.primary_after(third)?;
        await_yes(cluster, fourth, "/primary")?;
        ramds[third as usize - 1] = cluster.node(third).start_ramd()?;
        cluster.await_streaming(fourth, REPAIRED)?;
        await_yes(cluster, third, "/readiness")
    });
}
