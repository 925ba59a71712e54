//! What a node reports about its logins at the other servers, and about its own files.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub const PATH: &str = "/api/v1/logins";
/// How long ramd caches its answer to [`PATH`]. That route needs no token, so the cache limits the
/// number of logins that its clients can cause.
pub const INTERVAL: Duration = Duration::from_secs(1);

/// The warning for a restart of the primary. After a reload, the standbys can try their logins
/// while their connections still last.
pub const UNTRIED_RULES: &str = "WARNING: pg_hba.conf has changed, and may refuse the standbys \
                                 after the restart, so first reload the server";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Logins {
    pub node_id: u32,
    pub refused_by: Vec<u32>,
    /// Whether its server would read other rules or settings at a promotion.
    #[serde(default)]
    pub has_unloaded_files: bool,
    /// Whether its server would not start again.
    #[serde(default)]
    pub cannot_start: bool,
    /// Whether a file in its data directory would make `pg_basebackup` fail.
    #[serde(default)]
    pub cannot_be_copied: bool,
    /// The names of the settings of applications and extensions in its files.
    #[serde(default)]
    pub custom_settings: BTreeSet<String>,
    /// The witnesses with which this node has no contact.
    #[serde(default)]
    pub missed_witnesses: BTreeSet<u32>,
}
