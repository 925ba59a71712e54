//! Carries out [`crate::server::release`] on a server that has left its cluster, or on a restored
//! copy that is used alone.

use std::fs;

use super::{Worker, observe};
use crate::cluster::StateCopy;
use crate::pg::admin::{AdminProcess, Lane};
use crate::pg::fence::{Marker, has_left};
use crate::pg::{configuration, facts, guc, shared, slots};
use crate::server::reconciler::SavedSetting::{ApplyDelay, ClosedArchive, Ledger, Slots};
use crate::server::{auto_conf, release};
use crate::shmem::{ConsensusStatus, NodeState};
use crate::storage::{Identity, remove_file};
use crate::sys;

const CHECK_EVERY_NS: u64 = 200_000_000;
/// A slot that is in use cannot be dropped, and its client may stay for long.
const PAUSE_NS_MAX: u64 = 60_000_000_000;

/// A release that is not complete.
pub(super) struct Release {
    /// Whether this is the first release since the server left its cluster. Only that one resets
    /// `primary_conninfo`, because the administrator may set it afterwards.
    is_leaving: bool,
    admin_worker: Option<AdminProcess>,
    pause_ns: u64,
    due_ns: u64,
}

impl Worker {
    /// Ends consensus if a user wants that, unless the other members count on this server.
    pub(super) fn stop_if_left(&mut self) {
        if !has_left() {
            return;
        }
        let is_needed = |now: ConsensusStatus| {
            now.state == NodeState::Member && now.has_quorum && now.voters > 1
        };
        if !self.shared.page().consensus().is_some_and(is_needed) {
            return self.stop_runtime("this server has left its cluster");
        }
        log::error!("this server cannot leave its cluster before its node is removed");
        if let Err(error) = remove_file(&guc::data_directory().join(release::LEFT_FILE)) {
            log::error!("{error}");
        }
    }

    /// Begins the release, unless the server may belong to a cluster.
    pub(super) fn release_if_alone(&mut self) {
        let is_copy = match &self.config {
            None => !guc::config_file().exists(),
            Some(config) => {
                let is_member = |identity: Identity| identity.cluster.is_some();
                let identity = Identity::load(&config.data_dir);
                !config.integration_enabled && identity.is_ok_and(|it| !it.is_some_and(is_member))
            }
        };
        let is_leaving = has_left()
            && (Marker::of_server().exists()
                || guc::data_directory().join(StateCopy::FILE).exists()
                || self.release.as_ref().is_some_and(|release| release.is_leaving));
        if has_left() {
            self.lift_fence("this server has left its cluster");
            if let Err(error) = shared::worker_area().label.want(false) {
                log::warn!("could not remove file \"backup_label\": {error}");
            }
        }
        let is_alone = has_left() || (is_copy && !Marker::of_server().exists());
        let release =
            Release { is_leaving, admin_worker: None, pause_ns: CHECK_EVERY_NS, due_ns: 0 };
        self.release = is_alone.then_some(release);
    }
}

impl Release {
    pub(super) fn due_ns(&self) -> u64 {
        self.due_ns
    }

    /// Does the next step. Returns whether all is done.
    pub(super) fn run(&mut self) -> bool {
        let now_ns = sys::now_boottime_ns();
        if now_ns < self.due_ns {
            return false;
        }
        self.due_ns = now_ns + self.pause_ns;
        self.admin_worker.take_if(|worker| worker.outcome().is_some());
        if self.admin_worker.is_some() || facts::role().is_none() {
            return false;
        }
        self.pause_ns = (2 * self.pause_ns).min(PAUSE_NS_MAX);
        self.step().inspect_err(|error| log::warn!("{error}")) == Ok(true)
    }

    fn step(&mut self) -> Result<bool, String> {
        let (data, mut saved) = (guc::data_directory(), observe::saved_settings());
        // A standby that has left keeps its delay. Without it, all WAL would be replayed at once.
        // The file stays, too, so that the delay ends if the server joins a cluster again.
        let keeps_delay = has_left() && facts::has_standby_signal();
        saved.apply_delay.take_if(|_| keeps_delay);
        let text = fs::read(data.join(auto_conf::FILE)).unwrap_or_default();
        let present = auto_conf::values(&String::from_utf8_lossy(&text));
        let changes = release::settings(&present, &saved, self.is_leaving);
        if !changes.is_empty() {
            let names = Vec::from_iter(changes.keys().map(String::as_str)).join(", ");
            log::info!("this server belongs to no cluster: resetting {names}");
            configuration::write(&changes)?;
        }
        let has_copies = self.is_leaving && facts::has_standby_signal();
        let commands = release::slots(&slots::physical(), &saved, has_copies);
        if !commands.is_empty() {
            self.admin_worker = Some(AdminProcess::start(Lane::Changes, &commands)?);
            return Ok(false);
        }
        // Without the ledger, the settings of the cluster are the server's own.
        let delay = (!keeps_delay).then_some(ApplyDelay);
        let saved = [ClosedArchive, Slots, Ledger].into_iter().chain(delay);
        let files = saved.map(configuration::saved_file);
        for file in files.chain([data.join(StateCopy::FILE)]) {
            // Most of them do not exist.
            let _ = fs::remove_file(file);
        }
        Ok(true)
    }
}
