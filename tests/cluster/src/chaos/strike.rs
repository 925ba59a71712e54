//! Starts and ends faults.

use std::thread::{sleep, spawn};
use std::time::Duration;

use rustix::process::Signal;

use crate::account::remove_folder;
use crate::random::Random;
use crate::{Cluster, DiskFault, LONG_CHANGES, Node, Result, WalFault, small_disk, wait_for};

use super::data;
use super::fault::Fault;
use super::settings;

/// The duration of each state of an unstable link.
const FLAP: Duration = Duration::from_millis(150);
const FLAPS: u32 = 5;
const STORM: u32 = 4;
/// Most pauses last longer than a failover takes.
const MACHINE_PAUSE_MS: [u64; 2] = [300, 6000];
/// The time in which ramd starts a server again.
const RESTARTED_AT_MOST: Duration = Duration::from_secs(3);
/// While this folder exists, the commands of `ARCHIVE` wait.
const HANGING_ARCHIVE: &str = "hangs";
/// A change of the Raft log, so that nodes write to their disks.
const AN_ENTRY: &str = "SELECT pgraft_kv_put('chaos', 'a disk is not well')";

/// Starts the fault on node `id`. `random` determines details. Only ramd starts servers.
pub(crate) fn strike(
    cluster: &mut Cluster,
    fault: Fault,
    id: u32,
    primary: u32,
    random: &mut Random,
) -> Result<()> {
    let others: Vec<u32> = cluster.nodes().iter().map(Node::id).filter(|o| *o != id).collect();
    let other = others[random.index(others.len())];
    match fault {
        Fault::KillPostmaster => cluster.node_mut(id).kill(),
        Fault::KillWorker => {
            if let Some(worker) = cluster.node(id).worker() {
                worker.kill();
            }
        }
        Fault::KillAll => cluster.node_mut(id).kill_all(),
        Fault::PowerCut => cluster.kill_together(&[&others[..], &[id]].concat()),
        Fault::StopPostmaster => {
            if let Some(postmaster) = cluster.node(id).postmaster() {
                postmaster.pause();
            }
        }
        Fault::StopWorker => {
            if let Some(worker) = cluster.node(id).worker() {
                worker.pause();
            }
        }
        Fault::StopBackends => {
            let mut backends = cluster.node(id).backends_of(&cluster.observer());
            random.shuffle(&mut backends);
            backends.into_iter().take(3).for_each(crate::Process::pause);
        }
        Fault::StopAll => cluster.node(id).pause(),
        Fault::PauseMachine => {
            let time = random.between(MACHINE_PAUSE_MS[0], MACHINE_PAUSE_MS[1]);
            cluster.node(id).pause_machine(Duration::from_millis(time))?;
        }
        Fault::Isolate => cluster.isolate(id)?,
        Fault::CutOut => others.iter().try_for_each(|other| cluster.cut(id, *other))?,
        Fault::CutIn => others.iter().try_for_each(|other| cluster.cut(*other, id))?,
        Fault::CutFromOne => cluster.cut_both(id, other)?,
        Fault::Flap => {
            for _ in 0..FLAPS {
                cluster.isolate(id)?;
                sleep(FLAP);
                cluster.heal()?;
                sleep(FLAP);
            }
        }
        Fault::RestartStorm => {
            for _ in 0..STORM {
                let node = cluster.node_mut(id);
                node.kill();
                node.resume(); // stopped processes cannot end
                wait_for("a restart", RESTARTED_AT_MOST, || Ok(node.is_running().then_some(())))?;
                sleep(Duration::from_millis(random.below(400)));
            }
        }
        Fault::DiskFull => {
            cluster.node(id).set_disk_fault(Some(DiskFault::Full))?;
            begin(cluster.node(other), &[LONG_CHANGES]);
        }
        Fault::DiskHangs => {
            cluster.node(id).set_disk_fault(Some(DiskFault::Hangs))?;
            begin(cluster.node(other), &[AN_ENTRY]);
        }
        Fault::WalFull => {
            cluster.node(id).set_wal_fault(Some(WalFault::Full))?;
            begin(cluster.node(primary), &["SELECT pg_switch_wal()"]);
        }
        Fault::WalHangs => cluster.node(id).set_wal_fault(Some(WalFault::Hangs))?,
        Fault::FreezeDisk => {
            small_disk::freeze(&cluster.node(id).place.folder, random.between(1, 10))?;
        }
        Fault::ReplayHangs => pause_process(cluster.node(id), " startup"),
        Fault::PauseReplay => begin(cluster.node(id), &["SELECT pg_wal_replay_pause()"]),
        Fault::ArchiveHangs => drop(cluster.make_folder(HANGING_ARCHIVE)?),
        Fault::StopHangs => {
            pause_process(
                cluster.node(id),
                random.pick(&["checkpointer", "archiver", "walsender"]),
            );
            cluster.node(id).begin_stop(crate::Stop::Fast);
        }
        Fault::StopSmart => {
            cluster.node(id).postmaster().inspect(|postmaster| postmaster.signal(Signal::TERM));
        }
        Fault::Reinitialize => data::reinitialize(cluster, id)?,
        Fault::Restore => data::restore(cluster, id, random)?,
        Fault::ResetNames => settings::reset_names(cluster.node(id), random),
        Fault::ResetAll => settings::reset_all(cluster.node(id)),
        Fault::OtherMode => settings::move_to_other_mode(cluster, id, primary)?,
        Fault::ShortTimeout => settings::shorten_timeout(cluster.node_mut(id), random)?,
        Fault::StopFast => cluster.node(id).begin_stop(crate::Stop::Fast),
        Fault::Transfer => {
            let to = if id == primary { other } else { id };
            // Both are switchovers; only one of them selects the new primary.
            let forced = random.below(2) == 0 && id == primary;
            let sql = match forced {
                true => "SELECT pgraft_force_election()".to_owned(),
                false => format!("SELECT pgraft_transfer_leadership({to})"),
            };
            begin(cluster.node(primary), &[&sql]);
        }
    }
    Ok(())
}

fn pause_process(node: &Node, title: &str) {
    let found = node.processes().into_iter().find(|process| process.title().contains(title));
    found.inspect(|process| process.pause());
}

/// Runs statements one after the other and does not wait, because a fault may block them.
pub(crate) fn begin(node: &Node, statements: &[&str]) {
    let asked = node.session();
    let statements: Vec<String> = statements.iter().map(|sql| (*sql).to_owned()).collect();
    spawn(move || {
        asked.map(|mut session| drop(statements.iter().try_for_each(|sql| session.run(sql))))
    });
}

/// Ends all faults. Stopped servers stay stopped.
pub(crate) fn undo(cluster: &mut Cluster) -> Result<()> {
    cluster.heal()?;
    remove_folder(&cluster.folder().join(HANGING_ARCHIVE))?;
    for node in cluster.nodes() {
        node.resume();
        node.clear_disk_fault()?;
        settings::restore(node)?;
        if node.is_stopping() {
            node.begin_stop(crate::Stop::Fast);
        }
        begin(node, &["SELECT pg_wal_replay_resume() WHERE pg_is_in_recovery()"]);
    }
    Ok(())
}
