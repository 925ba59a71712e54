//! Faults that must not cause a failover: short ones, and those that do not affect the primary.
//! Clients may wait, but lose no commit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{available_parallelism, sleep, spawn};
use std::time::Duration;

use pgraft_cluster::check::{REPAIRED, SOON, await_process, equal, expect};
use pgraft_cluster::writer::{Kind, Pace, Writers};
use pgraft_cluster::{Cluster, DiskFault, Failure, LONG_CHANGES, Named, Node, Options, Result};
use pgraft_cluster::{WalFault, holds_for, wait_for, with};

/// Longer than the longest election timeout, 2 s. An unresponsive node counts as unreachable after
/// 2.5 s.
const LONG: Duration = Duration::from_secs(3);
/// The duration of each state of an unstable link, and the number of interruptions.
const FLAP: Duration = Duration::from_millis(150);
const FLAPS: u32 = 8;
/// The number of interruptions of all links of a node. TCP repeats lost data after 0.24, 0.7, 1.7
/// and 3.6 s, so the data arrives after this many interruptions.
const FLAPS_OF_ALL: u32 = 3;
/// Longer than these times, also on a slow machine.
const CALM: &str = "raft_election_timeout_ms = 4000\n";

/// A cluster with writing clients, and its primary.
struct Scene<'a> {
    cluster: &'a mut Cluster,
    writers: Writers,
    named: Named,
}

/// Runs faults on a cluster, and checks that no commit was lost.
fn play(name: &str, pgraft: &str, trouble: impl FnOnce(&mut Scene<'_>) -> Result<()>) {
    let options = Options {
        failover: true,
        network: true,
        postgresql: "max_prepared_transactions = 20\n".to_owned(),
        pgraft: pgraft.to_owned(),
        ..Options::default()
    };
    with(Cluster::prepare(name, options), |cluster| {
        cluster.prepare_disk_faults()?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        let primary = cluster.settled_primary(SOON)?;
        let kinds = [Kind::Insert, Kind::Prepared];
        let writers = Writers::start(cluster, cluster.node(primary), &kinds, Pace::default())?;
        let named = cluster.last_named()?;
        equal(named.node, primary, "the named primary")?;
        let mut scene = Scene { cluster, writers, named };
        scene.stays("the begin")?;
        trouble(&mut scene)?;
        let Scene { cluster, writers, .. } = scene;
        let verdict = writers.stop()?.compare(cluster.node(primary))?;
        println!("{verdict}");
        expect(verdict.is_one_history() && verdict.lost.is_empty(), || verdict.to_string())
    });
}

impl Scene<'_> {
    fn primary(&self) -> &Node {
        self.cluster.node(self.named.node)
    }

    /// The first standby.
    fn standby(&self) -> u32 {
        if self.named.node == 1 { 2 } else { 1 }
    }

    fn standbys(&self) -> [u32; 2] {
        [self.standby(), 6 - self.named.node - self.standby()]
    }

    /// Checks during a long fault that no other primary is named, and that clients can write.
    fn endures(&self, what: &str) -> Result<()> {
        holds_for(&format!("no other primary is named: {what}"), LONG, || {
            Ok(self.cluster.last_named()? == self.named)
        })?;
        self.goes_on(what)
    }

    /// Checks that clients can write.
    fn goes_on(&self, what: &str) -> Result<()> {
        let done = self.writers.ledger().await_commit(self.named.node, SOON);
        done.map_err(|failure| Failure::new(format!("{what}: {failure}")))
    }

    /// Ends all network faults, and waits until each node receives messages from all others. TCP
    /// repeats lost data only after seconds, in which another fault could cost the quorum.
    fn heal(&mut self) -> Result<()> {
        self.cluster.heal()?;
        let now = self.primary().session()?.value("SELECT clock_timestamp()")?.unwrap_or_default();
        let sql = format!("SELECT bool_and(last_contact > '{now}') FROM pgraft_get_nodes()");
        for node in self.cluster.nodes() {
            wait_for(&format!("node {} has contact to all others", node.id()), SOON, || {
                Ok(node.session()?.is_true(&sql)?.then_some(()))
            })?;
        }
        Ok(())
    }

    /// Checks after the fault that clients can write, all standbys follow, and no primary was
    /// named.
    fn stays(&mut self, what: &str) -> Result<()> {
        println!("over: {what}");
        self.goes_on(what)?;
        self.cluster
            .await_streaming(self.named.node, REPAIRED)
            .map_err(|failure| Failure::new(format!("{what}: {failure}")))?;
        equal(self.cluster.last_named()?, self.named, what)
    }
}

/// Keeps every processor of the machine busy until it is dropped.
struct Load(Arc<AtomicBool>);

impl Load {
    fn begin() -> Load {
        let over = Arc::new(AtomicBool::new(false));
        for _ in 0..4 * available_parallelism().map_or(1, usize::from) {
            let over = over.clone();
            spawn(move || {
                while !over.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        Load(over)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn short_faults_of_processes_and_disks_cause_no_failover() {
    play("steady", "", |scene| {
        scene.primary().pause();
        sleep(Duration::from_millis(500));
        scene.primary().resume();
        scene.stays("half a second without the primary's processes")?;

        // PostgreSQL restarts all processes after one was killed.
        let worker = wait_for("a worker", SOON, || Ok(scene.primary().worker()))?;
        worker.kill();
        wait_for("another worker", SOON, || {
            Ok(scene.primary().worker().filter(|another| *another != worker))
        })?;
        scene.stays("the worker's end")?;

        let session = scene.primary().session();
        let checkpointer = await_process(scene.primary(), "checkpointer")?;
        checkpointer.pause();
        let checkpoint = spawn(move || session?.run("CHECKPOINT").map_err(Failure::from));
        scene.endures("a long checkpoint")?;
        expect(!checkpoint.is_finished(), || "it was no long checkpoint".to_owned())?;
        checkpointer.resume();
        checkpoint.join().map_err(|_| Failure::new("the checkpoint's thread panicked"))??;
        scene.stays("a long checkpoint")?;

        let load = Load::begin();
        scene.endures("all processors busy")?;
        drop(load);
        scene.stays("all processors busy")?;

        let standby = scene.standby();
        scene.cluster.node(standby).set_disk_fault(Some(DiskFault::Full))?;
        scene.primary().session()?.run(LONG_CHANGES)?;
        wait_for("consensus ends on the standby", SOON, || {
            let log = scene.cluster.node(standby).log();
            Ok(log.contains("consensus stops on this node").then_some(()))
        })?;
        scene.endures("a standby whose Raft directory is full")?;
        scene.cluster.node(standby).set_disk_fault(None)?;
        scene.stays("a standby whose Raft directory is full")?;

        scene.cluster.node(standby).set_wal_fault(Some(WalFault::Full))?;
        // There is no space for the next segment.
        let mut session = scene.primary().session()?;
        wait_for("the standby reports a full disk", SOON, || {
            session.run("SELECT pg_switch_wal()")?;
            // Each switch creates a file of 16 MB.
            sleep(Duration::from_millis(200));
            let log = scene.cluster.node(standby).log();
            Ok(log.contains(": No space left on device\n").then_some(()))
        })?;
        scene.endures("a standby whose WAL has no room")?;
        scene.cluster.node(standby).set_wal_fault(None)?;
        scene.stays("a standby whose WAL has no room")?;

        scene.cluster.node_mut(standby).kill_all();
        scene.endures("a standby's loss")?;
        scene.cluster.node_mut(standby).start()?;
        scene.stays("a standby's loss")
    });
}

#[test]
fn faults_of_single_links_cause_no_failover() {
    play("steady-links", "", |scene| {
        let (primary, [first, second]) = (scene.named.node, scene.standbys());
        for _ in 0..FLAPS {
            scene.cluster.cut_both(primary, first)?;
            sleep(FLAP);
            scene.cluster.heal()?;
            sleep(FLAP);
        }
        scene.stays("a link that comes and goes")?;
        for (from, to) in [(primary, first), (second, primary), (first, second)] {
            let what = format!("what node {from} sends to node {to} is lost");
            scene.cluster.cut(from, to)?;
            scene.endures(&what)?;
            scene.heal()?;
            scene.stays(&what)?;
        }

        scene.cluster.isolate(first)?;
        scene.endures("a standby that is cut off")?;
        scene.heal()?;
        scene.stays("a standby that is cut off")
    });
}

#[test]
fn faults_shorter_than_the_lease_cause_no_failover() {
    play("steady-moments", CALM, |scene| {
        let (primary, [first, second]) = (scene.named.node, scene.standbys());
        for _ in 0..FLAPS_OF_ALL {
            scene.cluster.isolate(primary)?;
            sleep(FLAP);
            scene.cluster.heal()?;
            sleep(FLAP);
        }
        scene.stays("all links that come and go")?;

        for (to_others, what) in [(true, "out of"), (false, "into")] {
            for other in [first, second] {
                let (from, to) = if to_others { (primary, other) } else { (other, primary) };
                scene.cluster.cut(from, to)?;
            }
            sleep(Duration::from_millis(500));
            scene.cluster.heal()?;
            scene.stays(&format!("half a second's loss {what} the primary"))?;
        }
        Ok(())
    });
}
