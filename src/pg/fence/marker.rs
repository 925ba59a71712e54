//! The file `pgraft.member` in PostgreSQL's data directory marks the server of a cluster member, so
//! that the server commits nothing until its node holds the lease. The postmaster looks for the
//! file when it creates shared memory. The worker creates and removes it.
//!
//! The file exists as long as the node *may* be a member, and names that node. Copies of the
//! data directory have the file, too: without it, two copies would be two primaries.

use std::fs;
use std::path::PathBuf;

use crate::config::Config;
use crate::member_files::{self, has_joined};
use crate::pg::guc;
use crate::server::release::LEFT_FILE;
use crate::shmem::FenceMode;
use crate::storage::{Identity, StorageError, remove_file, replace_data_file};

/// The file `pgraft.member`.
pub(in crate::pg) struct Marker {
    path: PathBuf,
}

impl Marker {
    /// The marker of this server.
    pub(in crate::pg) fn of_server() -> Marker {
        Marker { path: guc::data_directory().join(member_files::MARKER) }
    }

    /// Whether the file exists, or cannot be looked up.
    pub(in crate::pg) fn exists(&self) -> bool {
        self.path.try_exists().unwrap_or(true)
    }

    /// Marks this server as the one of the configured node.
    pub(in crate::pg) fn write(&self, config: &Config) -> Result<(), StorageError> {
        let text = format!(
            "# This server belongs to a pgraft cluster and commits only as its primary. To use \
             it outside the cluster, see docs/failover.md.\n\
             cluster_id = {}\nnode = {}\n",
            config.cluster_id, config.node_id
        );
        if fs::read_to_string(&self.path).is_ok_and(|found| found == text) {
            return Ok(());
        }
        replace_data_file(&self.path, &text)
    }

    /// Whether this data directory is a copy that has not run on this node yet.
    pub(super) fn is_of_other_node(&self) -> Option<bool> {
        let own = Identity::load(&Config::load(&guc::config_file()).ok()?.data_dir).ok()??;
        let text = fs::read_to_string(&self.path).ok()?;
        let node = text.lines().find_map(|line| line.strip_prefix("node = "))?;
        Some(node.parse::<u32>().ok()? != own.node.get())
    }

    /// Removes the marker. Returns whether there was one.
    pub(in crate::pg) fn remove(&self) -> Result<bool, StorageError> {
        remove_file(&self.path)
    }
}

/// Whether a user has made this a plain server (`pgraftctl leave`).
pub(in crate::pg) fn has_left() -> bool {
    guc::data_directory().join(LEFT_FILE).exists()
}

/// The mode of the fence from the start of the server until its worker runs.
pub(in crate::pg) fn mode_at_start() -> FenceMode {
    if member_files::is_member(&guc::data_directory(), &guc::config_file()) {
        FenceMode::Paused
    } else {
        FenceMode::Off
    }
}

/// Whether the directory in pgraft.conf belongs to a member; the marker may be lost. An identity
/// file that cannot be read may belong to one.
pub(in crate::pg) fn is_member_by_directory() -> bool {
    member_files::is_member_by_directory(&guc::config_file())
}

/// Whether the server is that of a member, with or without the integration.
pub(super) fn belongs_to_cluster() -> bool {
    let has_identity = || Config::load(&guc::config_file()).is_ok_and(|it| has_joined(&it));
    Marker::of_server().exists() || (!has_left() && has_identity())
}
