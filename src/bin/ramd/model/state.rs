//! What ramd must remember when it or the machine restarts: the content of `state.json`.

use std::path::PathBuf;

use pgraft::cluster::{SettingValues, Site, SiteRole};
use pgraft::repair::Progress;
use pgraft::repair::site::addresses::SiteAddresses;
use serde::{Deserialize, Serialize};

use super::lineage::Lineage;

/// The content of the file. Unknown fields are ignored, missing ones have their defaults, so that
/// other versions of ramd can read it. The aliases are names from before pgraft 1.0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    /// Whether automatic failover was paused when the status page was last read.
    pub paused: bool,
    /// Whether the roles of this node kept it from load balancers then.
    pub no_load_balance: bool,
    /// Whether the server was stopped through ramd. It stays down until a user starts it.
    #[serde(alias = "stopped_by_order")]
    pub stopped_by_user: bool,
    /// The members when the status page was last read.
    pub members: Vec<KnownMember>,
    /// The `raft_data_dir` and `postgresql_shmem_key` with which pgraft ran then.
    pub pgraft_place: Option<(PathBuf, i32)>,
    /// The lineage of the cluster at that time.
    pub lineage: Lineage,
    /// The number of its cluster version.
    pub cluster_version: Option<u16>,
    /// Whether `ssl` was off when the server last answered.
    pub is_ssl_off: bool,
    /// Whether the cluster had a witness beside them.
    pub has_witness: bool,
    /// The keys of `pgraft.conf` that the log set then, and its last change of any setting.
    pub pgraft_settings: SettingValues,
    pub settings_changed_at: u64,
    /// What the log said about the sites then.
    pub site: KnownSite,
    pub site_addresses: SiteAddresses,
    /// The PostgreSQL address of a member while this node joins its cluster (`--join`).
    pub joining: Option<String>,
    /// Where PostgreSQL's programs were last found. The server's own record, `postmaster.opts`, is
    /// lost when the data directory is rewound or replaced.
    #[serde(alias = "programs")]
    pub bin_directory: Option<PathBuf>,
    /// The data directory is a copy that has not worked for a minute yet, so it is not kept if
    /// another copy replaces it.
    #[serde(alias = "untried")]
    pub untested_copy: bool,
    /// The tablespace directories of a copy that is not complete yet.
    pub copied_tablespaces: Vec<PathBuf>,
    /// The end of the server's WAL when a user last requested a copy; `None`: it did not stream.
    pub old_server_lsn: Option<u64>,
    /// Identifies the latest rewind.
    pub rewind_label: String,
    /// The repair that was in progress.
    #[serde(flatten)]
    pub progress: Progress,
    /// The switchover that a user has planned for later.
    pub scheduled: Vec<Scheduled>,
    /// What that switchover may destroy, because its user has seen it in the plan.
    pub scheduled_losses: Vec<String>,
    /// The server last worked as a primary whose commits all waited for a standby, by the log and
    /// by its settings.
    pub had_synchronous_commits: bool,
}

/// A change that a user has planned for later.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Scheduled {
    /// `switchover`, or `resume` of automatic failover.
    pub name: String,
    pub unix_ms: u64,
    /// A switchover takes place only if this node is still the primary.
    pub leader: Option<u32>,
    /// The next primary of a switchover; `None`: pgraft chooses.
    pub candidate: Option<String>,
    /// The node whose ramd executes the switchover.
    #[serde(skip)]
    pub planner: Option<u32>,
}

/// Enough of the sites to find the server that accepts writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownSite {
    /// Whether this cluster is a standby site.
    pub follows: bool,
    pub is_drill: bool,
    pub generation: u64,
    /// The name of the other site, and its servers, separated by commas.
    pub other: String,
    pub servers: String,
}

impl KnownSite {
    /// After a start, a node applies old parts of its log first. These must not make ramd forget
    /// the other site, or it would remove the file that closes the fence after a promotion there.
    pub fn update(&mut self, site: &Site, is_current: bool) {
        if is_current || (!site.other.is_empty() && site.generation >= self.generation) {
            *self = site.into();
        }
    }
}

impl From<&Site> for KnownSite {
    fn from(site: &Site) -> KnownSite {
        KnownSite {
            follows: site.follows(),
            is_drill: site.role == SiteRole::Drill,
            generation: site.generation,
            other: site.other.clone(),
            servers: site.server_list(),
        }
    }
}

/// Enough of a member to connect to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownMember {
    pub id: u32,
    pub name: String,
    /// `host:port` of its PostgreSQL server.
    pub pg_address: String,
    pub raft_address: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_current_log_ends_the_pairing_of_the_sites() {
        let mut known = KnownSite { other: "west".to_owned(), ..KnownSite::default() };
        known.update(&Site::default(), false);
        assert_eq!(known.other, "west");
        known.update(&Site::default(), true);
        assert_eq!(known.other, "");
    }
}
