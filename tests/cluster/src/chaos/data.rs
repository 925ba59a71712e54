//! Faults that replace the data directory of a standby, which then lacks commits that it has
//! confirmed.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use crate::account::remove_folder;
use crate::api::Api;
use crate::random::Random;
use crate::{Cluster, Failure, Result, wait_for};

/// A copy of a small database takes a second, if the primary answers.
const COPIED_AT_MOST: Duration = Duration::from_secs(20);
/// The age of restored data.
const AGE_MS: [u64; 2] = [500, 3000];

/// Replaces the data by a new copy of the primary, as `pgraftctl reinit` does. The old server
/// confirms commits until then. Returns when it has ended: ramd renames the directories and starts
/// the new server meanwhile.
pub(super) fn reinitialize(cluster: &Cluster, id: u32) -> Result<()> {
    let node = cluster.node(id);
    let old = node.postmaster();
    let path = format!("/api/v1/nodes/{id}/reinit?wait=false");
    wait_for("ramd accepts the request", COPIED_AT_MOST, || {
        let answer = Api::of(node).post(&path, "")?;
        (answer.status == 202).then_some(Some(())).ok_or_else(|| Failure::new(answer.text))
    })?;
    // Another fault may prevent the copy.
    let _ = wait_for("the old server has ended", COPIED_AT_MOST, || {
        Ok((node.postmaster() != old).then_some(()))
    });
    Ok(())
}

/// Restores the data from some seconds ago, as from a snapshot of the disk. `raft_data_dir` is not
/// part of it. The server stays down.
pub(super) fn restore(cluster: &mut Cluster, id: u32, random: &mut Random) -> Result<()> {
    let node = cluster.node_mut(id);
    let (data, snapshot) = (node.data(), node.place.folder.join("snapshot"));
    remove_folder(&snapshot)?;
    // Stopped processes, so that all files are from the same moment.
    node.pause();
    let copied = node.copy_folder(&data, &snapshot);
    node.resume();
    copied?;
    sleep(Duration::from_millis(random.between(AGE_MS[0], AGE_MS[1])));
    node.kill_all();
    remove_folder(&data)?;
    fs::rename(&snapshot, &data).map_err(Failure::while_doing("restore the data"))
}
