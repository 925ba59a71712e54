//! The identity of `raft_data_dir`, for each program that runs consensus.

use std::path::Path;

use crate::cluster::{Failure, FailureKind, Uuid};
use crate::config::Config;
use crate::node::failures::failure;
use crate::node::storage_failure;
use crate::storage::{DirLock, FileDisk, Identity};
use crate::sys;

type Outcome<T> = Result<T, Failure>;

/// Reads the identity; `None` for a new directory.
pub fn load_identity(dir: &Path) -> Outcome<Option<Identity>> {
    Identity::load(dir).map_err(|e| storage_failure(&e))
}

/// Reads the identity with which consensus starts. Until the lock was taken, another program may
/// have changed it.
pub fn locked_identity(config: &Config, _lock: &DirLock) -> Outcome<Identity> {
    let identity =
        load_identity(&config.data_dir)?.ok_or_else(|| identity_is_gone(&config.data_dir))?;
    fits(&identity, config).map(|()| identity)
}

/// Makes the directory that of a new node. A witness has no system identifier.
pub fn create_identity(config: &Config, system_identifier: Option<u64>) -> Outcome<()> {
    let dir = config.data_dir.as_path();
    FileDisk::open(dir).map_err(|e| storage_failure(&e))?;
    let _lock = DirLock::acquire(dir).map_err(|e| storage_failure(&e))?;
    let random = sys::random_bytes().map_err(|error| {
        failure(FailureKind::Io, format!("could not get random bytes: {error}"), "", "")
    })?;
    let identity = Identity {
        node: config.node_id,
        cluster_id: config.cluster_id.clone(),
        directory: Uuid::from_random(random),
        cluster: None,
        system_identifier,
        boots: 0,
        promise_ms: 0,
        started: false,
    };
    identity.store(dir).map_err(|e| storage_failure(&e))
}

/// Checks that the directory belongs to this node.
pub fn fits(identity: &Identity, config: &Config) -> Outcome<()> {
    if identity.node == config.node_id && identity.cluster_id == config.cluster_id {
        return Ok(());
    }
    let (dir, path) = (config.data_dir.display(), config.path.display());
    Err(failure(
        FailureKind::WrongState,
        format!(
            "directory \"{dir}\" belongs to node {} of cluster \"{}\"",
            identity.node, identity.cluster_id
        ),
        format!(
            "File \"{path}\" says node {} of cluster \"{}\".",
            config.node_id, config.cluster_id
        ),
        "Correct raft_node_id and raft_cluster_id, or set raft_data_dir to another directory.",
    ))
}

/// The identity of a directory that was in use is missing.
pub fn identity_is_gone(dir: &Path) -> Failure {
    failure(
        FailureKind::Io,
        format!("raft_data_dir \"{}\" has lost its identity", dir.display()),
        "",
        "Is its file system mounted?",
    )
}
