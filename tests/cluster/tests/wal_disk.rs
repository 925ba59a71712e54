//! The disk with the primary's WAL or Raft directory is full or hangs while clients write. No
//! commit is lost, and the cluster recovers with the disk.

use std::time::Duration;

use pgraft_cluster::chaos::{Fault, Mode};
use pgraft_cluster::check::SOON;
use pgraft_cluster::soak::{Outcome, Round, Story, Who};
use pgraft_cluster::{Cluster, Options, WalFault, with};

/// Longer than the lease and an election.
const LONG: Duration = Duration::from_secs(3);
/// Longer than `failover_grace_ms`, too.
const LONGER: Duration = Duration::from_secs(8);

/// Whether a fault has had its effect.
type Effect = fn(&Outcome, &Cluster) -> bool;

#[test]
fn full_and_hanging_disks_of_a_primary_lose_no_commit() {
    let cases: [(Fault, Duration, Effect); 4] = [
        (Fault::WalFull, LONG, |outcome, cluster| {
            let log = cluster.node(outcome.before).log();
            log.contains("PANIC") && log.contains("No space left on device")
        }),
        // Commits wait for the disk, but not much longer than `stall_timeout_ms`.
        (Fault::WalHangs, LONG, |outcome, _| {
            let waited = outcome.pause_ms >= LONG.as_secs_f64() * 900.0;
            waited && outcome.before == outcome.after
        }),
        (Fault::WalHangs, LONGER, |outcome, _| outcome.before != outcome.after),
        // The worker fails, but PostgreSQL responds, so the failover waits for a while.
        (Fault::DiskHangs, LONGER, |outcome, _| outcome.before != outcome.after),
    ];
    let rounds = cases.map(|(fault, hold, _)| Round::of(None, &[(fault, Who::Primary)], hold));
    Story::of(905, Mode::Quorum, false, rounds.into())
        .play_checking(&|index, outcome, cluster| cases[index].2(outcome, cluster))
        .unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn status_reports_hanging_wal_while_the_ramd_of_the_primary_is_down() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::prepare("wal-disk-status", options), |cluster| {
        cluster.prepare_disk_faults()?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        cluster.settled_primary(SOON)?;
        let (mut ramds, primary) = (cluster.start_healthy("")?, cluster.node(1));
        primary.change(&["pause", "--yes"])?;
        ramds[0].kill();
        let mut session = primary.session()?;
        primary.set_wal_fault(Some(WalFault::Hangs))?;
        let _commit = std::thread::spawn(move || session.run("CREATE TABLE t ()").is_ok());
        let told = cluster.node(2).await_output(&["status"], "NO WRITES: node1 cannot write WAL");
        primary.set_wal_fault(None).and(told)
    });
}
