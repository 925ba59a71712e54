//! The marker in a member's data directory, and its fence while consensus does not run. While it
//! runs, the consensus thread opens and closes the fence.

use crate::cluster::{PgRole, StateCopy};
use crate::config::Config;
use crate::pg::fence::{self, Marker};
use crate::pg::wal::superseded;
use crate::pg::{facts, guc, shared};
use crate::shmem::{Fence, FenceMode, NodeState};
use crate::storage::Identity;

use super::Worker;

impl Worker {
    /// Removes the fence if pgraft.conf turns the integration off. For use while consensus does not
    /// run.
    pub(super) fn lift_fence_if_unwanted(&mut self, config: &Config) {
        if !config.integration_enabled {
            self.lift_fence("postgresql_integration_enabled is off");
        }
    }

    pub(super) fn lift_fence(&mut self, why: &str) {
        let removed = Marker::of_server().remove().unwrap_or_else(|error| {
            log::warn!("{error}; the fence is closed again when the server restarts");
            false
        });
        // Nothing updates these any more.
        shared::worker_area().need_standbys(0);
        superseded::set_fork(None);
        if facts::role() == Some(PgRole::Primary) {
            superseded::release(super::promotion::archive_once);
        }
        let page = self.shared.page();
        if removed || page.fence().mode != FenceMode::Off {
            log::info!("{why}: pgraft blocks no commits");
            page.publish_fence(&Fence::default(), 0);
        }
    }

    /// Blocks commits on a member before consensus starts, which then decides about them.
    pub(super) fn close_fence_of_member(&mut self, config: &Config, identity: &Identity) {
        self.marked = !config.integration_enabled;
        if self.marked || identity.cluster.is_none() {
            return;
        }
        self.mark(config);
        let page = self.shared.page();
        if page.fence().mode == FenceMode::Off {
            let paused = Fence { mode: FenceMode::Paused, ..Fence::default() };
            page.publish_fence(&paused, page.primary_id());
        }
    }

    /// Writes the marker once this node has become a member.
    pub(super) fn mark_new_member(&mut self) {
        if self.marked || self.runtime.is_none() {
            return;
        }
        let state = self.shared.page().consensus().map(|core| core.state);
        if let (Some(NodeState::Member), Some(config)) = (state, self.config.clone()) {
            self.mark(&config);
        }
    }

    /// Keeps a primary that another server may replace from starting without pgraft. On a standby,
    /// creates the file `pgraft.standby` instead.
    pub(super) fn label_server(&self) {
        let Some(core) = self.shared.page().consensus() else { return };
        let role = facts::role();
        // A crash just after the promotion leaves `pgraft.standby` behind. A primary that is being
        // shut down because it has lost WAL keeps the file.
        let is_demoted = || std::path::Path::new("standby.signal").exists();
        if role == Some(PgRole::Primary) && self.reconciliation.wants_primary() && !is_demoted() {
            fence::forget_standby();
        }
        let needed = match core.state {
            NodeState::Member if role == Some(PgRole::Standby) && facts::has_standby_signal() => {
                return fence::mark_standby();
            }
            NodeState::Member if role != Some(PgRole::Primary) => return,
            NodeState::Member => core.voters > 1,
            NodeState::Removed => false,
            _ => return,
        };
        if let Err(error) = shared::worker_area().label.want(needed) {
            log::debug!("could not write file \"backup_label\": {error}");
        }
    }

    /// Keeps the state in the data directory. After a failure, the next change writes it again.
    pub(super) fn keep_state(&self, copy: &StateCopy) {
        if let Some(config) = self.config.as_ref().filter(|config| config.integration_enabled)
            && let Err(error) = copy.store(&guc::data_directory(), &config.cluster_id)
        {
            log::warn!("{error}");
        }
    }

    fn mark(&mut self, config: &Config) {
        // One attempt is enough: at the next start, raft_data_dir also tells that this is a member.
        self.marked = true;
        if let Err(error) = Marker::of_server().write(config) {
            log::warn!("{error}; the data directory has no marker that this server is a member");
        }
    }
}
