//! ENOSPC and EIO in a node's Raft directory: the node steps down, reports the error, and retries
//! until the disk works again. No confirmed change is lost.

use crate::logs;

use std::collections::BTreeSet;
use std::time::Duration;

use pgraft_cluster::check::{
    await_state, await_trouble, await_worker, equal, expect, is_error, others,
};
use pgraft_cluster::check::{leader_among, next_leader_among};
use pgraft_cluster::{Cluster, DiskFault, LONG_CHANGES, Node, Options, Result, Status, Stop};
use pgraft_cluster::{holds_for, wait_for, with};
use rustix::process::Signal;

/// The worker retries at least every 30 seconds.
const BACK_AT_MOST: Duration = Duration::from_secs(60);

/// A cluster whose disks can fail.
fn formed(name: &str) -> Result<Cluster> {
    let mut cluster = prepared(name)?;
    cluster.init_and_start()?;
    cluster.leader()?;
    Ok(cluster)
}

/// Servers whose disks can fail, without consensus.
fn prepared(name: &str) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(name, Options::calm())?;
    cluster.prepare_disk_faults()?;
    cluster.start_all()?;
    Ok(cluster)
}

/// Nodes that do not exist, for confirmed changes of the members. Nothing listens on these ports.
#[derive(Default)]
struct Guests {
    next: u32,
    added: BTreeSet<u32>,
    removed: BTreeSet<u32>,
}

impl Guests {
    fn sql(&mut self) -> (u32, String) {
        let guest = 61_000 + self.next;
        self.next += 1;
        (guest, format!("SELECT pgraft_add_node('127.0.0.1:{guest}', {guest})"))
    }

    /// Adds such a node and removes the previous one by requests to this node.
    fn change(&mut self, node: &Node) -> Result<()> {
        let (guest, add) = self.sql();
        let mut session = node.session()?;
        session.run(&add)?;
        self.added.insert(guest);
        if let Some(former) = self.added.difference(&self.removed).next().copied() {
            session.run(&format!("SELECT pgraft_remove_node({former})"))?;
            self.removed.insert(former);
        }
        Ok(())
    }

    /// Checks that all Raft logs are equal and contain every confirmed change.
    fn check(&self, cluster: &mut Cluster) -> Result<()> {
        let commit = logs::await_rest(cluster, BACK_AT_MOST)?;
        cluster.stop_all(Stop::Fast)?;
        let changes = logs::agreed_changes(cluster, commit)?;
        let lost: Vec<_> = self.added.difference(&changes.added).collect();
        expect(lost.is_empty(), || format!("confirmed and lost: the addition of {lost:?}"))?;
        let lost: Vec<_> = self.removed.difference(&changes.removed).collect();
        expect(lost.is_empty(), || format!("confirmed and lost: the removal of {lost:?}"))?;
        for node in cluster.nodes() {
            let bad = ["panicked", "PANIC", "damaged", "lost data", "lost log entries"];
            let log = node.log();
            let found = log.lines().find(|line| bad.iter().any(|b| line.contains(b)));
            expect(found.is_none(), || format!("node {}: {found:?}", node.id()))?;
        }
        Ok(())
    }
}

/// Waits until the node reports the fault and several attempts have failed.
fn await_failed(node: &Node, fault: DiskFault) -> Result<()> {
    let status = await_trouble(node, fault.words())?;
    equal(status.get("state"), "error", "state")?;
    equal(status.get("raft_role"), "", "role")?;
    equal(status.get("has_quorum"), "f", "has_quorum")?;
    let mut session = node.session()?;
    expect(!session.is_true("SELECT pgraft_is_leader()")?, || "it leads".to_owned())?;
    expect(!session.is_true("SELECT pgraft_is_healthy()")?, || "it is healthy".to_owned())?;
    wait_for("several attempts have failed", BACK_AT_MOST, || {
        Ok(node.log().contains("trying again in 4 s").then_some(()))
    })?;
    let status = await_trouble(node, fault.words())?;
    equal(status.get("state"), "error", "state after several attempts")?;
    let log = node.log();
    expect(log.contains("consensus stops on this node"), || "not in the log".to_owned())?;
    expect(log.contains(fault.words()), || "the reason is not in the log".to_owned())
}

fn leader_fails(name: &str, fault: DiskFault) {
    with(formed(name), |cluster| {
        let (leader, term) = cluster.leader()?;
        let node = cluster.node(leader);
        let process = await_worker(node)?;
        let mut guests = Guests::default();
        guests.change(node)?;

        node.set_disk_fault(Some(fault))?;
        // The outcome is unknown, because the followers may have stored the change.
        is_error(&node.session()?.error(LONG_CHANGES)?, "40003", &[])?;
        await_failed(node, fault)?;
        let (next, _) = next_leader_among(cluster, &others(leader), (leader, term))?;
        guests.change(cluster.node(next))?;
        let refused = node.session()?.error("SELECT pgraft_remove_node(61000)")?;
        is_error(&refused, "55000", &[fault.words(), "trying again in"])?;

        node.set_disk_fault(None)?;
        cluster.leader_within(BACK_AT_MOST)?;
        guests.change(node)?;
        equal(await_worker(node)?, process, "the worker's process")?;
        guests.check(cluster)
    });
}

#[test]
fn a_leader_with_a_full_disk_steps_down_and_recovers() {
    leader_fails("disk-full-leader", DiskFault::Full);
}

#[test]
fn a_leader_whose_fdatasync_fails_steps_down_and_recovers() {
    leader_fails("disk-sync-leader", DiskFault::SyncFails);
}

#[test]
fn a_follower_whose_disk_failed_catches_up() {
    with(formed("disk-follower"), |cluster| {
        let mut guests = Guests::default();
        for fault in [DiskFault::Full, DiskFault::WriteFails] {
            let (leader, _) = cluster.leader()?;
            let node = cluster.node(others(leader)[0]);
            let began = node.log().len();
            node.set_disk_fault(Some(fault))?;
            guests.change(cluster.node(leader))?;
            cluster.node(leader).session()?.run(LONG_CHANGES)?;
            await_trouble(node, fault.words())?;
            let (now, _) = leader_among(cluster, &others(node.id()))?;
            guests.change(cluster.node(now))?;
            node.set_disk_fault(None)?;
            cluster.leader_within(BACK_AT_MOST)?;
            expect(node.log()[began..].contains("trying again in"), || "no retry".to_owned())?;
            guests.change(node)?;
        }
        guests.check(cluster)
    });
}

#[test]
fn a_full_disk_delays_the_formation_of_a_cluster() {
    with(prepared("disk-forming"), |cluster| {
        cluster.create_extension()?;
        for node in cluster.nodes() {
            node.session()?.run("SELECT pgraft_init()")?;
        }
        // The first start fails and is not retried.
        let first = cluster.node(1);
        first.set_disk_fault(Some(DiskFault::Full))?;
        let error = first.session()?.error("SELECT pgraft_start()")?;
        is_error(&error, "58030", &[DiskFault::Full.words(), "Free space"])?;
        equal(Status::of(first)?.get("last_error"), error.message.as_str(), "last_error")?;
        first.set_disk_fault(None)?;

        // The disks of nodes 1 and 3 are full while these nodes wait for node 2. Node 1 has the
        // lowest id and fails to write the genesis entry, and then node 3 fails.
        for id in [1, 3] {
            let node = cluster.node(id);
            node.session()?.run("SELECT pgraft_start()")?;
            await_state(node, "forming")?;
            node.set_disk_fault(Some(DiskFault::Full))?;
        }
        cluster.node(2).session()?.run("SELECT pgraft_start()")?;
        await_failed(first, DiskFault::Full)?;
        first.set_disk_fault(None)?;
        wait_for("nodes 1 and 2 have a leader", BACK_AT_MOST, || {
            pgraft_cluster::leader_of([1, 2].map(|id| cluster.node(id)))
        })?;
        await_failed(cluster.node(3), DiskFault::Full)?;
        cluster.node(3).set_disk_fault(None)?;
        cluster.leader_within(BACK_AT_MOST)?;
        let mut guests = Guests::default();
        guests.change(cluster.node(3))?;
        guests.check(cluster)
    });
}

#[test]
fn starts_and_stops_work_or_fail_cleanly_while_the_disk_is_full() {
    with(formed("disk-start-stop"), |cluster| {
        let fault = DiskFault::Full;
        let (leader, _) = cluster.leader()?;
        let id = others(leader)[0];
        let node = cluster.node(id);
        let mut session = node.session()?;
        let mut guests = Guests::default();
        node.set_disk_fault(Some(fault))?;
        cluster.node(leader).session()?.run(LONG_CHANGES)?;
        await_trouble(node, fault.words())?;

        // A start reports the error, and the worker retries, also after its restart.
        is_error(&session.error("SELECT pgraft_start()")?, "58030", &[fault.words()])?;
        await_trouble(node, "; trying again in ")?;
        is_error(&session.error("SELECT pgraft_init()")?, "58030", &[fault.words()])?;
        await_trouble(node, "; trying again in ")?;
        let old = await_worker(node)?;
        old.signal(Signal::TERM);
        wait_for("another worker", BACK_AT_MOST, || {
            Ok(node.worker().filter(|new| *new != old).map(|_| ()))
        })?;
        await_trouble(node, "; trying again in ")?;
        node.set_disk_fault(None)?;
        cluster.leader_within(BACK_AT_MOST)?;

        // A stop works, but reports that it could not be stored.
        node.set_disk_fault(Some(DiskFault::SyncFails))?;
        guests.change(cluster.node(leader))?;
        await_trouble(node, DiskFault::SyncFails.words())?;
        let error = session.error("SELECT pgraft_stop()")?;
        is_error(&error, "58030", &[DiskFault::SyncFails.words(), "once the server"])?;
        node.set_disk_fault(None)?;
        // Longer than the pause before the next attempt to start, a second or two.
        holds_for("the node is stopped", Duration::from_secs(3), || {
            let status = Status::of(node)?;
            equal(status.get("last_error"), error.message.as_str(), "last_error")?;
            Ok(status.get("state") == "stopped")
        })?;
        // The stop can be stored now.
        expect(session.is_true("SELECT pgraft_stop()")?, || "pgraft_stop()".to_owned())?;
        cluster.node_mut(id).stop(Stop::Fast)?;
        cluster.node_mut(id).start()?;
        let status = await_state(cluster.node(id), "stopped")?;
        equal(status.get("last_error"), "", "last_error")?;
        cluster.node(id).session()?.run("SELECT pgraft_start()")?;
        cluster.leader_within(BACK_AT_MOST)?;
        guests.check(cluster)
    });
}
