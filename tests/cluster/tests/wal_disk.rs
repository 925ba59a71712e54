//! The disk with the primary's WAL or Raft directory is full or hangs while clients write. No
//! commit is lost, and the cluster recovers with the disk.

use std::time::Duration;

use pgraft_cluster::chaos::{Chaos, Fault, Mode, Outcome, Round, Target};
use pgraft_cluster::check::SOON;
use pgraft_cluster::{Cluster, Failure, Options, Result, WalFault, with};

/// Longer than the lease and an election.
const LONG: Duration = Duration::from_secs(3);
/// Longer than `failover_grace_ms`, too.
const LONGER: Duration = Duration::from_secs(8);

/// Runs a round, and checks by `struck` that the fault had its effect.
fn play(
    chaos: &mut Chaos,
    fault: Fault,
    hold: Duration,
    struck: impl Fn(&Chaos, &Outcome) -> bool,
) -> Result<()> {
    let round = Round::of(fault, Target::Primary, hold);
    let played = chaos.play(&round);
    let outcome = played.map_err(|failure| Failure::new(format!("{round}: {failure}")))?;
    println!("{round}\n      {outcome}");
    let holds = struck(chaos, &outcome);
    chaos.expect(holds, &format!("{round}: {outcome}"))
}

#[test]
fn full_and_hanging_disks_of_a_primary_lose_no_commit() {
    let all = || -> Result<()> {
        let mut chaos = Chaos::begin("wal-disk", 3, Mode::Quorum, false, 1)?;
        play(&mut chaos, Fault::WalFull, LONG, |chaos, outcome| {
            let log = chaos.cluster().node(outcome.before).log();
            log.contains("PANIC") && log.contains("No space left on device")
        })?;
        // Commits wait for the disk, but not much longer than `stall_timeout_ms`.
        play(&mut chaos, Fault::WalHangs, LONG, |_, outcome| {
            let waited = outcome.gap_ms >= LONG.as_secs_f64() * 900.0;
            waited && outcome.before == outcome.after
        })?;
        play(&mut chaos, Fault::WalHangs, LONGER, |_, outcome| outcome.before != outcome.after)?;
        // The worker fails, but PostgreSQL responds, so the failover waits for a while.
        play(&mut chaos, Fault::DiskHangs, LONGER, |_, outcome| outcome.before != outcome.after)?;
        chaos.end().map(drop)
    };
    if let Err(failure) = all() {
        panic!("{failure}");
    }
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
