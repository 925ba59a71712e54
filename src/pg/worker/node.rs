//! The node's configuration and identity, and the start and stop of consensus. An error here never
//! stops PostgreSQL: pgraft logs it, shows it in `pgraft_status()`, and raises it in the function
//! that caused it.

use std::sync::atomic::Ordering::SeqCst;

use pgrx::pg_sys;

use crate::cluster::{Answer, Done, Failure, FailureKind, PgRole};
use crate::config::{Config, ConfigError, create_token_file};
use crate::node::failures::failure;
use crate::node::host::directory::{
    create_identity, fits, load_identity, locked_identity, state_in,
};
use crate::node::{NodeHandle, Setup, storage_failure};
use crate::pg::fence::has_left;
use crate::pg::{facts, guc, shared, wait_events};
use crate::security::Security;
use crate::server::release::LEFT_FILE;
use crate::shmem::{ConsensusStatus, Counter, NodeState, Pages, SysvPage, View};
use crate::storage::{Claim, DirLock, Identity, Owner, check_location};
use crate::sys;

use super::Worker;

type Outcome<T> = Result<T, Failure>;

/// The detail of the error if a stop could not be saved.
const FORGETS_STOP: &str =
    "Consensus does not run on this node, but may again once the server or its worker restarts.";

/// The configuration, and the state of the directory that it names.
pub(super) struct Found {
    pub(super) config: Config,
    pub(super) identity: Option<Identity>,
    /// Warnings about the directory, which can be used nevertheless.
    pub(super) warnings: Vec<String>,
}

impl Worker {
    /// `pgraft_init()`.
    pub(super) fn init(&mut self) -> Answer {
        // The settings in force count. The file may have changed since.
        if let (Some(_), Some(config)) = (&self.runtime, &self.config) {
            return Ok(initialized_already(config));
        }
        let outcome = self.read_state().and_then(create_if_new);
        match &outcome {
            // The reason for the pending attempt is shown already.
            _ if self.retry.due_ns().is_some() => {}
            Ok(_) => self.show(NodeState::Stopped, ""),
            Err(failure) => self.show_failure(failure),
        }
        outcome
    }

    /// `pgraft_start()`.
    pub(super) fn start(&mut self) -> Answer {
        if self.runtime.is_some() {
            let notice = "consensus is already running on this node".to_owned();
            return Ok(Done { value: true, notice, ..Done::default() });
        }
        let outcome = self.read_state().and_then(|Found { config, identity, warnings }| {
            match identity {
                Some(_) => self.start_consensus(config, &warnings).map(Ok),
                // This is not an error of the node.
                None => {
                    self.retry.reset();
                    self.show(NodeState::Stopped, "");
                    Ok(Err(not_initialized()))
                }
            }
        });
        match outcome {
            Ok(started) => started.map(|()| Done { value: true, ..Done::default() }),
            Err(failure) => {
                match self.retry.due_ns() {
                    Some(_) => self.try_later(&failure),
                    None => self.show_failure(&failure),
                }
                Err(failure)
            }
        }
    }

    /// Reads pgraft.conf and the directory that it names. For use while consensus does not run.
    pub(super) fn read_state(&mut self) -> Outcome<Found> {
        if has_left() {
            self.config = None;
            let hint = format!(
                "To use pgraft again, remove file \"{LEFT_FILE}\" from the data directory."
            );
            return Err(failure(FailureKind::Config, "this server has left its cluster", "", hint));
        }
        self.load_config().and_then(read_directory)
    }

    /// Starts consensus, and saves that it should run. After an error, neither is the case.
    pub(super) fn start_consensus(&mut self, config: Config, warnings: &[String]) -> Outcome<()> {
        let dir = config.data_dir.clone();
        let security = config.security.load(&config.path, &guc::data_directory());
        let security = security.map_err(|e| config_failure(&e))?;
        for warning in warnings {
            log::warn!("{warning}");
        }
        let lock = self.lock_directory(&config)?;
        let found = locked_identity(&config, &lock)?;
        let owner = Owner { data: guc::data_directory(), port: facts::port() };
        owner.store(&dir).map_err(|e| storage_failure(&e))?;
        let identity = Identity {
            started: true,
            system_identifier: Some(current_system_identifier(&found)),
            ..found.clone()
        };
        // This comes before consensus starts: from then on the consensus thread writes this file.
        if identity != found {
            identity.store(&dir).map_err(|e| storage_failure(&e))?;
        }
        self.close_fence_of_member(&config, &identity);
        self.show_expiry(&security);
        let setup = Setup {
            identity,
            lock,
            copy: state_in(&guc::data_directory(), &config),
            pg_port: facts::port(),
            data_directory: Some(guc::data_directory()),
            is_older_standby: shared::worker_area().is_older_standby.load(SeqCst),
            pages: self.open_pages(&config),
            stop_detector: &shared::worker_area().stop_detector,
            main: self.queue.clone(),
            waits: wait_events::waits,
            transactions: crate::pg::fence::transactions,
            replayed: facts::replayed,
            freshness: Some(&shared::worker_area().freshness),
            security,
            config,
        };
        match NodeHandle::start(setup) {
            Ok(runtime) => {
                shared::worker_area().is_older_standby.store(false, SeqCst);
                self.runtime = Some(runtime);
                self.retry.succeeded(sys::now_boottime_ns());
                Ok(())
            }
            Err(failure) => {
                // Consensus may have changed the file.
                if let (false, Some(now)) = (found.started, load_identity(&dir)?) {
                    let identity = Identity { started: false, ..now };
                    identity.store(&dir).map_err(|e| storage_failure(&e))?;
                }
                Err(failure)
            }
        }
    }

    /// Takes `raft_data_dir` over from a stand-in, which stays away until this process ends.
    fn lock_directory(&mut self, config: &Config) -> Outcome<DirLock> {
        let claim = Claim::open(&config.data_dir).map_err(|e| storage_failure(&e))?;
        let lock = claim.take_over(&config.data_dir);
        self.claim = Some(claim);
        lock.map_err(|e| storage_failure(&e))
    }

    /// Opens the status pages to which the consensus thread will publish.
    fn open_pages(&self, config: &Config) -> Pages {
        let sysv = match config.shmem_key {
            0 => Ok(None),
            key => SysvPage::publish_at(key).map(Some),
        };
        let (sysv, note) = match sysv {
            Ok(sysv) => (sysv, String::new()),
            Err(error) => {
                log::error!(
                    "{error}; programs outside PostgreSQL cannot see the status of this node. {}",
                    error.hint()
                );
                (None, error.to_string())
            }
        };
        shared::worker_area().segment_note.set(&note);
        let pages = Pages { in_postgres: self.shared.page(), sysv };
        pages.open(sys::own_pid(), config.stale_after_ns());
        pages
    }

    /// Saves that consensus should not run, also after a restart of the server. After an error, it
    /// is only stopped until then.
    pub(super) fn stay_stopped(&mut self) -> Answer {
        self.retry.reset();
        let outcome = self.remember_stop();
        self.show(NodeState::Stopped, outcome.as_ref().err().map_or("", |e| e.message.as_str()));
        outcome.map_err(|failure| Failure { detail: FORGETS_STOP.to_owned(), ..failure })
    }

    fn remember_stop(&mut self) -> Answer {
        let config = match &self.config {
            Some(config) => config.clone(),
            None => self.load_config()?,
        };
        let mut notice = "consensus was not running on this node".to_owned();
        check_owner(&config)?;
        // Without a claim, consensus has not run in this worker, and may run in a stand-in.
        let _lock = self.claim.is_none().then(|| self.lock_directory(&config));
        if let Some(identity) = load_identity(&config.data_dir)?.filter(|found| found.started) {
            let identity = Identity { started: false, ..identity };
            identity.store(&config.data_dir).map_err(|e| storage_failure(&e))?;
            notice.clear();
        }
        Ok(Done { value: true, notice, ..Done::default() })
    }

    /// Reloads the configuration after a SIGHUP.
    pub(super) fn reload(&mut self) {
        // SAFETY: the main thread, outside of any transaction, as in PostgreSQL's own processes.
        unsafe { pg_sys::ProcessConfigFile(pg_sys::GucContext::PGC_SIGHUP) };
        self.reconciliation.check_now();
        self.endpoint.reload();
        self.stop_if_left();
        if self.runtime.is_none() {
            return self.start_if_wanted();
        }
        let loaded = Config::load(&guc::config_file()).and_then(|new| {
            let security = new.next_security(&guc::data_directory())?;
            Ok((new, security))
        });
        match (loaded, self.config.take()) {
            (Ok((new, security)), Some(old)) => {
                self.reconfigure(old.reloaded_with_warning(new));
                self.show_expiry(&security);
                if let Some(runtime) = &self.runtime {
                    runtime.secure(security);
                }
            }
            (Err(error), old) => {
                log::error!("{error}; the former settings stay in force");
                self.config = old;
            }
            (Ok((new, _)), None) => self.config = Some(new),
        }
    }

    fn show_expiry(&mut self, security: &Security) {
        let not_after =
            security.certificate.as_ref().and_then(|certificate| certificate.not_after());
        self.expiry.set(not_after);
        self.shared.page().set(Counter::CertificateNotAfter, not_after.unwrap_or(0));
    }

    fn reconfigure(&mut self, config: Config) {
        self.logger.set_level(config.log_level);
        if let Some(runtime) = &self.runtime {
            runtime.reconfigure(config.clone());
        }
        self.config = Some(config);
    }

    /// Reads pgraft.conf while consensus does not run, so that all settings can change.
    fn load_config(&mut self) -> Outcome<Config> {
        self.config = None;
        let config = Config::load(&guc::config_file()).map_err(|e| config_failure(&e))?;
        self.logger.set_level(config.log_level);
        self.logger.set_node(config.node_id.get());
        for warning in config.warnings() {
            log::warn!("{warning}");
        }
        // The copy of a member must not take its metrics_port.
        let is_copy = check_owner(&config).is_err_and(|it| it.kind == FailureKind::Config);
        self.config = (!is_copy).then(|| config.clone());
        self.lift_fence_if_unwanted(&config);
        Ok(config)
    }

    /// The error for a request that needs consensus.
    pub(super) fn not_running(&self) -> Failure {
        let last_error = self.shared.page().view().map_or(String::new(), |view| view.last_error);
        let initialized = self.config.as_ref().is_some_and(|config| {
            Identity::load(&config.data_dir).is_ok_and(|identity| identity.is_some())
        });
        let hint = match (initialized, self.config.is_some()) {
            _ if self.retry.due_ns().is_some() => {
                "Remove the cause. pgraft then starts consensus by itself."
            }
            (_, false) => "Correct pgraft.conf, then run SELECT pgraft_start().",
            (true, _) => "Run SELECT pgraft_start() first.",
            (false, _) => "Run SELECT pgraft_init() and SELECT pgraft_start() first.",
        };
        let message = "consensus is not running on this node";
        let detail = match last_error.is_empty() {
            true => String::new(),
            false => format!("The last error was: {last_error}."),
        };
        failure(FailureKind::WrongState, message, detail, hint)
    }

    pub(super) fn show_failure(&self, failure: &Failure) {
        let hint =
            if failure.hint.is_empty() { String::new() } else { format!(" ({})", failure.hint) };
        log::error!("{}{hint}", failure.message);
        self.show(NodeState::Error, &failure.message);
    }

    /// Publishes the status of a node without consensus. The members and the term stay as last
    /// known.
    pub(super) fn show(&self, state: NodeState, last_error: &str) {
        let page = self.shared.page();
        // The segment that the note is about is no longer updated.
        shared::worker_area().segment_note.set("");
        let stale_after_ns = self.config.as_ref().map_or(0, Config::stale_after_ns);
        page.open(sys::own_pid(), stale_after_ns);
        let last = page.view().unwrap_or_default();
        let (node_id, node_name, cluster_id) = match &self.config {
            Some(c) => (c.node_id.get(), c.node_name.clone(), c.cluster_id.clone()),
            None => (last.node_id, last.node_name, last.cluster_id),
        };
        page.publish(&View {
            consensus: ConsensusStatus {
                state,
                role: None,
                leader: 0,
                lease_start_ns: 0,
                lease_expires_ns: 0,
                has_quorum: false,
                reachable: 0,
                ..last.consensus
            },
            leader_address: String::new(),
            last_error: last_error.to_owned(),
            problems: Default::default(),
            node_id,
            node_name,
            cluster_id,
            ..last
        });
    }
}

/// Reads the directory that `config` names.
pub(super) fn read_directory(config: Config) -> Outcome<Found> {
    let dir = config.data_dir.as_path();
    let warnings = check_location(dir, &guc::data_directory()).map_err(|e| storage_failure(&e))?;
    check_owner(&config)?;
    let identity = load_identity(dir)?;
    Ok(Found { identity, warnings, config })
}

/// Fails if `raft_data_dir` belongs to another server on this machine.
fn check_owner(config: &Config) -> Outcome<()> {
    let dir = &config.data_dir;
    let other = Owner::other_than(&guc::data_directory(), dir).map_err(|e| storage_failure(&e))?;
    let Some((message, hint)) = other.map(|owner| owner.refusal(dir)) else { return Ok(()) };
    Err(failure(FailureKind::Config, message, "", hint))
}

fn initialized_already(config: &Config) -> Done {
    let notice = format!(
        "pgraft is already initialized as node {} of cluster \"{}\"",
        config.node_id, config.cluster_id
    );
    Done { value: true, notice, ..Done::default() }
}

/// Creates the node's identity, unless it exists.
fn create_if_new(found: Found) -> Answer {
    let Found { config, identity, warnings } = found;
    if let Some(identity) = identity {
        fits(&identity, &config)?;
        return Ok(initialized_already(&config));
    }
    let notice = create_secret(&config)?;
    create_identity(&config, Some(facts::system_identifier()))?;
    log::info!(
        "initialized node {} of cluster \"{}\" in \"{}\"",
        config.node_id,
        config.cluster_id,
        config.data_dir.display()
    );
    Ok(Done { value: true, notice, warning: warnings.join("; "), ..Done::default() })
}

/// Creates a secret for the connections between nodes, unless there is one, and returns a notice. A
/// standby creates none, because it needs the secret of its primary.
fn create_secret(config: &Config) -> Outcome<String> {
    let path = config.security.token_file_to_create(&guc::data_directory());
    let (Some(path), Some(PgRole::Primary)) = (path, facts::role()) else {
        return Ok(String::new());
    };
    let file = path.display();
    match create_token_file(&path) {
        Ok(true) => Ok(format!(
            "created the cluster's secret in file \"{file}\"; nodes on other machines need a copy"
        )),
        Ok(false) => Ok(format!("the cluster's secret is in file \"{file}\"")),
        Err(error) => Err(failure(
            FailureKind::Io,
            format!("could not create the cluster's secret in file \"{file}\": {error}"),
            "",
            "Create the file yourself, with a text of 16 to 256 bytes, and let only the server's \
             user read it.",
        )),
    }
}

/// Returns the system identifier. It may differ from the one in the directory, because pg_upgrade
/// creates a new one, but that is logged.
fn current_system_identifier(found: &Identity) -> u64 {
    let current = facts::system_identifier();
    if found.system_identifier.is_some_and(|former| former != current) {
        log::warn!("the system identifier of this server has changed to {current}");
    }
    current
}

fn not_initialized() -> Failure {
    failure(
        FailureKind::WrongState,
        "pgraft is not initialized on this node",
        "",
        "Run SELECT pgraft_init() first.",
    )
}

fn config_failure(error: &ConfigError) -> Failure {
    failure(FailureKind::Config, error.to_string(), "", error.hint())
}
