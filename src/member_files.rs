//! Whether a data directory is that of a member's server, as far as files say.

use std::path::Path;

use crate::config::Config;
use crate::server::release::LEFT_FILE;
use crate::storage::Identity;

/// Marks the server of a member (`pg/fence/marker.rs`).
pub const MARKER: &str = "pgraft.member";
/// Marks a standby until its promotion is complete (`pg/fence/recovery.rs`).
pub const STANDBY_MARK: &str = "pgraft.standby";

/// Whether the cluster may control the server. A marker that cannot be looked up may exist.
pub fn is_member(data: &Path, config_file: &Path) -> bool {
    !data.join(LEFT_FILE).exists()
        && (data.join(MARKER).try_exists().unwrap_or(true) || is_member_by_directory(config_file))
}

/// Whether the directory in pgraft.conf belongs to a member; the marker may be lost.
pub fn is_member_by_directory(config_file: &Path) -> bool {
    Config::load(config_file).is_ok_and(|it| it.integration_enabled && has_joined(&it))
}

/// Whether the node has joined a cluster. An identity file that cannot be read may say so.
pub fn has_joined(config: &Config) -> bool {
    match Identity::load(&config.data_dir) {
        Ok(identity) => identity.is_some_and(|identity| identity.cluster.is_some()),
        Err(_) => true,
    }
}
