//! The identity of `raft_data_dir`, for each program that runs consensus.

use std::path::Path;

use crate::cluster::{Failure, FailureKind, StateCopy, Uuid};
use crate::config::Config;
use crate::node::failures::failure;
use crate::node::storage_failure;
use crate::setting_files::SettingFiles;
use crate::storage::{DirLock, FileDisk, Identity, discard_log};
use crate::sys;

type Outcome<T> = Result<T, Failure>;

/// Reads the identity; `None` for a new directory.
pub fn load_identity(dir: &Path) -> Outcome<Option<Identity>> {
    Identity::load(dir).map_err(|e| storage_failure(&e))
}

/// Reads the identity with which consensus starts. Until the lock was taken, another program may
/// have changed it. A node that joins a recovered cluster gets an empty log and a new identity.
pub fn locked_identity(config: &Config, _lock: &DirLock) -> Outcome<Identity> {
    let identity =
        load_identity(&config.data_dir)?.ok_or_else(|| identity_is_gone(&config.data_dir))?;
    fits(&identity, config)?;
    if !identity.rejoins {
        return Ok(identity);
    }
    let (dir, identity) = (&config.data_dir, identity.renewed(new_uuid()?));
    discard_log(dir).and_then(|()| identity.store(dir)).map_err(|e| storage_failure(&e))?;
    Ok(identity)
}

fn new_uuid() -> Outcome<Uuid> {
    sys::random_bytes().map(Uuid::from_random).map_err(|error| {
        failure(FailureKind::Io, format!("could not get random bytes: {error}"), "", "")
    })
}

/// What the files in the data directory of a server say about its cluster.
pub fn state_in(data: &Path, config: &Config) -> StateCopy {
    StateCopy::load(data, &config.cluster_id).unwrap_or_else(|| {
        let files = SettingFiles { data: data.to_owned(), auth_files: Vec::new() };
        let (ledger, mut copy) = (files.ledger().unwrap_or_default(), StateCopy::default());
        copy.state.settings.common = files.present().unwrap_or_default();
        copy.state.settings.common.retain(|name, value| ledger.has_written(name, value));
        copy
    })
}

/// Makes the directory that of a new node. A witness has no system identifier.
pub fn create_identity(config: &Config, system_identifier: Option<u64>) -> Outcome<()> {
    let dir = config.data_dir.as_path();
    FileDisk::open(dir).map_err(|e| storage_failure(&e))?;
    let _lock = DirLock::acquire(dir).map_err(|e| storage_failure(&e))?;
    let identity = Identity {
        node: config.node_id,
        cluster_id: config.cluster_id.clone(),
        directory: new_uuid()?,
        cluster: None,
        system_identifier,
        boots: 0,
        promise_ms: 0,
        started: false,
        superseded: None,
        rejoins: false,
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
