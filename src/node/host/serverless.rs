//! Consensus outside of PostgreSQL: in a witness, and in ramd while it stands in for a worker.

use std::sync::LazyLock;
use std::time::Duration;

use crossbeam_channel::Receiver;

use super::directory::locked_identity;
use super::real::TO_MAIN_MAX;
use super::wake::{self, WakeSource};
use crate::cluster::Failure;
use crate::config::Config;
use crate::node::{MainQueue, NodeHandle, Setup, ToMain, no_thread, storage_failure};
use crate::security::Security;
use crate::shmem::{Pages, StatusPage, StopDetector};
use crate::storage::DirLock;
use crate::sys;

/// A thread may be waiting for the disk.
const STOP_MAX: Duration = Duration::from_secs(30);

static STOP_DETECTOR: LazyLock<StopDetector> = LazyLock::new(StopDetector::default);

/// A node that votes without a server.
pub struct Serverless {
    node: NodeHandle,
    page: &'static StatusPage,
    messages: Receiver<ToMain>,
    _wake: WakeSource,
}

impl Serverless {
    /// Locks `raft_data_dir`, which must have an identity, and starts consensus.
    pub fn start(
        config: Config,
        security: Security,
        page: &'static StatusPage,
    ) -> Result<Serverless, Failure> {
        let lock = DirLock::acquire(&config.data_dir).map_err(|e| storage_failure(&e))?;
        let identity = locked_identity(&config, &lock)?;
        let (waker, wake) = wake::pair().map_err(|error| no_thread(&error))?;
        let (sender, messages) = crossbeam_channel::bounded(TO_MAIN_MAX);
        page.open(sys::own_pid(), config.stale_after_ns());
        STOP_DETECTOR.reset();
        let node = NodeHandle::start(Setup {
            config,
            identity,
            lock,
            copy: Default::default(),
            pg_port: 0,
            data_directory: None,
            is_older_standby: false,
            pages: Pages { in_postgres: page, sysv: None },
            stop_detector: &STOP_DETECTOR,
            waits: |_| false,
            transactions: Default::default,
            replayed: || (0, 0),
            freshness: None,
            main: MainQueue { sender, waker, answer_at_once: |_, _| true },
            security,
        })?;
        Ok(Serverless { node, page, messages, _wake: wake })
    }

    /// Waits for at most this time. Returns `false` if consensus must be started again, or the
    /// reason if it has failed.
    pub fn wait(&self, time: Duration) -> Result<bool, String> {
        match self.messages.recv_timeout(time) {
            Ok(ToMain::Panicked(text) | ToMain::StorageFailed(text)) => Err(text),
            message => Ok(!matches!(message, Ok(ToMain::Restart))),
        }
    }

    /// Applies a reloaded `pgraft.conf`.
    pub fn reload(&self, config: Config, security: Security) {
        self.node.reconfigure(config);
        self.node.secure(security);
    }

    /// Stops consensus and releases the directory. Returns `false` if it stays locked.
    pub fn stop(self) -> bool {
        self.page.clear();
        self.node.stop(STOP_MAX)
    }
}
