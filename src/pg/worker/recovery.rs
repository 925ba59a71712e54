//! Starts consensus again after an error such as a full disk or a port in use, first after a
//! second, then after longer pauses.
//!
//! Each attempt opens the directory again: it reads the whole log, removes an incomplete write at
//! the end, and writes the last record again. Only repeating a failed fsync would not do: it can
//! report success for pages that the kernel has discarded.

use std::time::Duration;

use crate::cluster::{Failure, FailureKind};
use crate::node::failures::failure;
use crate::node::host::directory::{identity_is_gone, load_identity};
use crate::pg::fence;
use crate::shmem::{FenceMode, NodeState};
use crate::sys;

use super::Worker;
use super::node::{Found, read_directory};

/// The pause after the first failure; it doubles with each further failure.
pub(super) const RETRY_MIN: Duration = Duration::from_secs(1);
/// No pause is longer.
pub(super) const RETRY_MAX: Duration = Duration::from_secs(30);

impl Worker {
    /// Reads pgraft.conf and starts consensus if it should run. For the start of the worker, and
    /// for each reload while consensus does not run.
    pub(super) fn start_if_wanted(&mut self) {
        let found = self.read_state();
        self.start_found(found);
        self.release_if_alone();
    }

    /// Makes an attempt that is due, with the settings in force. Only a reload or `pgraft_start()`
    /// reads pgraft.conf again.
    pub(super) fn start_if_due(&mut self) {
        let is_due = |due_ns| due_ns <= sys::now_boottime_ns();
        if self.retry.due_ns().is_some_and(is_due)
            && let Some(config) = self.config.clone()
        {
            // The first attempt has logged the warnings.
            let found = read_directory(config).map(|found| Found { warnings: Vec::new(), ..found });
            self.start_found(found);
        }
    }

    /// Starts consensus if the identity file was missing from `raft_data_dir`, and exists now.
    pub(super) fn start_if_mounted(&mut self) {
        if self.identity_due_ns.take_if(|due_ns| *due_ns <= sys::now_boottime_ns()).is_some()
            && let (None, Some(config)) = (&self.runtime, &self.config)
        {
            match load_identity(&config.data_dir) {
                Ok(Some(identity)) if identity.started => self.start_if_wanted(),
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => self.await_identity(),
            }
        }
    }

    fn await_identity(&mut self) {
        self.identity_due_ns = Some(sys::now_boottime_ns() + RETRY_MIN.as_nanos() as u64);
    }

    fn start_found(&mut self, found: Result<Found, Failure>) {
        let mut why_stopped = String::new();
        if let Some(config) = &self.config
            && matches!(load_identity(&config.data_dir), Ok(None))
            && fence::mode_at_start() != FenceMode::Off
        {
            let directory = &config.data_dir;
            why_stopped = format!("raft_data_dir {directory:?} is new, or its disk is not mounted");
            self.await_identity();
        }
        let outcome = found.and_then(|Found { config, identity, warnings }| match identity {
            Some(identity) if identity.started => self.start_consensus(config, &warnings),
            None if self.retry.due_ns().is_some() => Err(identity_is_gone(&config.data_dir)),
            _ => {
                self.retry.reset();
                self.show(NodeState::Stopped, &why_stopped);
                Ok(())
            }
        });
        if let Err(failure) = outcome {
            self.try_later(&failure);
        }
    }

    /// Reports why consensus does not run, and plans the next attempt.
    pub(super) fn try_later(&mut self, why: &Failure) {
        if matches!(why.kind, FailureKind::Config | FailureKind::Corrupt) {
            // Another attempt would fail, too: an operator must correct this.
            self.retry.reset();
            return self.show_failure(why);
        }
        let pause = self.retry.schedule(sys::now_boottime_ns());
        let message = format!("{}; trying again in {} s", why.message, pause.as_secs());
        self.show_failure(&Failure { message, ..why.clone() });
    }

    /// `raft_data_dir` belongs to a recovered cluster now.
    pub(super) fn restart_consensus(&mut self) {
        // Without a runtime, consensus is stopping already.
        if self.runtime.is_some() && self.stopping.is_none() {
            self.stop_runtime("the cluster was recovered meanwhile");
            self.reconciliation = Default::default();
            self.start_if_wanted();
        }
    }

    /// The log could not be written. Consensus stops until an attempt has read the log again,
    /// because until then this node must not acknowledge anything.
    pub(super) fn storage_failed(&mut self, text: &str) {
        log::error!("{text}; consensus stops on this node");
        if self.stopping.is_some() {
            return self.finish_stop("consensus ended without handing leadership over".to_owned());
        }
        // Without a runtime, consensus is stopping already.
        if self.runtime.is_some() {
            self.stop_runtime("the log could not be written");
            self.try_later(&failure(FailureKind::Io, text, "", ""));
        }
    }
}
