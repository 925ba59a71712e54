//! The facts for a plan or for the doctor. A request collects them once.

use std::collections::BTreeMap;

use pgraft::cluster::SettingValues;
use pgraft::config::Config;

use super::plan::losses::Slots;
use super::status::Status;
use crate::model::checks::Readiness;
use crate::model::cluster::Cluster;
use crate::model::problem::Finding;
use crate::observe::in_force::InForce;

#[derive(Clone, Debug)]
pub struct Inventory {
    /// This node.
    pub status: Status,
    pub cluster: Cluster,
    /// `pgraft.conf`, and the values in the log that override it.
    pub file: Config,
    pub shared: SettingValues,
    /// Whether a copy that a user has requested for this node has not ended.
    pub is_copy_requested: bool,
    /// The rest is collected only if the request needs it. These are the servers that have
    /// answered, by their nodes.
    pub servers: BTreeMap<u32, Outlook>,
    /// The ramds that have repeated their checks.
    pub nodes: BTreeMap<u32, Readiness>,
    /// The primary of the other site, if that is the primary site and answers.
    pub other_site: Option<Outlook>,
    /// What the files of this node mean for the request.
    pub own: Vec<Finding>,
}

/// What a server has said about itself.
#[derive(Clone, Debug, Default)]
pub struct Outlook {
    /// The WAL senders that clients other than members leave.
    pub free_senders: u64,
    /// `default_transaction_read_only`
    pub is_read_only: bool,
    /// Whether it archives its WAL as a primary.
    pub archives: bool,
    /// Whether it has more subscriptions than workers for them.
    pub lacks_workers: bool,
    pub settings: InForce,
    /// `None` if they are unknown.
    pub slots: Option<Slots>,
    /// On a primary, the databases with rows in unlogged tables; `None` if they are unknown.
    pub unlogged: Option<Vec<String>>,
    /// The sessions whose transactions are older than `drain_timeout_ms`.
    pub long_transactions: Vec<String>,
    /// For the primary of the other site: why it would not restart as a standby.
    pub restart_obstacle: Option<String>,
}

impl Inventory {
    /// The settings of pgraft that are in force.
    pub fn config(&self) -> Config {
        self.file.with_shared(&self.shared)
    }
}
