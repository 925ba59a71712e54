//! What all threads of the daemon share: settings, persistent state, history, and the current
//! activity. Cheap to clone.

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::Thread;

use pgraft::cluster::Version;
use pgraft::config::Config;
use pgraft::protection::Protection;
use pgraft::repair::upgrade::Upgrade;
use pgraft::repair::{Cause, Fault};
use pgraft::server::ledger::TAKEN_BACK;
use pgraft::shmem::StatusPage;

use super::clock::unix_ms;
use super::error::Result;
use super::history::History;
use super::lock::lock_data_directory;
use super::pgraft_conf::PgraftConf;
use super::settings::Settings;
use super::state_file::StateFile;
use super::threads;
use crate::model::cluster::SiteLink;
use crate::model::member::Trouble;
use crate::model::reporter::Activity;

/// The record of the last major upgrade, after so much of the log.
pub type KnownUpgrade = (u64, Option<Arc<Upgrade>>);

#[derive(Clone, Debug)]
pub struct Daemon {
    /// `ramd.conf`.
    pub settings: Arc<Settings>,
    /// `pgraft.conf` as it was when ramd started. It identifies the node.
    pub pgraft: Arc<Config>,
    pub started_unix_ms: u64,
    pub state: Arc<StateFile>,
    pub history: Arc<History>,
    /// Whether a standby starts on the latest timeline of the archive, whoever has begun it.
    pub follows_archive: Arc<AtomicBool>,
    /// Whether a user has cancelled the latest requested copy.
    pub is_copy_cancelled: Arc<AtomicBool>,
    /// Whether the server does not listen at its address, although its settings name it.
    pub misses_address: Arc<AtomicBool>,
    /// The timeline in the archive that an abandoned promotion has begun; 0: none.
    pub abandoned_timeline: Arc<AtomicU32>,
    /// The page on which the stand-in publishes.
    pub stand_in_page: &'static StatusPage,
    /// `pgraft.conf` as it is now.
    pub pgraft_conf: Arc<PgraftConf>,
    activity: Arc<Mutex<Activity>>,
    site_link: Arc<Mutex<SiteLink>>,
    upgrade: Arc<Mutex<KnownUpgrade>>,
    exiting: Arc<AtomicBool>,
    restarting: Arc<AtomicBool>,
    main: Thread,
    data_lock: Arc<Mutex<Option<File>>>,
}

impl Daemon {
    pub fn new(settings: Settings, pgraft: Config, state: StateFile, history: History) -> Daemon {
        Daemon {
            settings: Arc::new(settings),
            pgraft_conf: Arc::new(PgraftConf::new(pgraft.clone(), state.get().pgraft_place)),
            pgraft: Arc::new(pgraft),
            started_unix_ms: unix_ms(),
            state: Arc::new(state),
            history: Arc::new(history),
            follows_archive: Arc::default(),
            is_copy_cancelled: Arc::default(),
            misses_address: Arc::default(),
            abandoned_timeline: Arc::default(),
            stand_in_page: StatusPage::private(),
            activity: Arc::default(),
            site_link: Arc::default(),
            upgrade: Arc::default(),
            exiting: Arc::default(),
            restarting: Arc::default(),
            main: std::thread::current(),
            data_lock: Arc::default(),
        }
    }

    /// `pgraft.conf` as it is now, because a reload of the server applies changes to it.
    pub fn current_pgraft_conf(&self) -> Arc<Config> {
        self.pgraft_conf.latest()
    }

    /// The same with the values that the log has for the whole cluster.
    pub fn pgraft_in_force(&self) -> Config {
        self.pgraft_conf.latest().with_shared(&self.state.get().pgraft_settings)
    }

    /// Whether commits go on waiting if the synchronous standbys are lost.
    pub fn is_strict(&self) -> bool {
        let state = self.state.get();
        self.pgraft_in_force().is_strict(state.members.len(), state.has_witness)
    }

    /// What connections to other servers demand.
    pub fn protection(&self) -> Protection {
        let state = self.state.get();
        Protection::new(state.cluster_version.map(Version), state.is_ssl_off)
    }

    /// Locks the data directory if it exists. Must be repeated after it was replaced.
    pub fn lock_data_directory(&self) -> Result<()> {
        let mut held = threads::lock(&self.data_lock);
        let inode = |meta: std::io::Result<Metadata>| meta.ok().map(|it| (it.dev(), it.ino()));
        let present = inode(self.settings.data.metadata());
        if present.is_some() && present != held.as_ref().and_then(|it| inode(it.metadata())) {
            *held = Some(lock_data_directory(&self.settings.data)?);
        }
        Ok(())
    }

    pub fn activity(&self) -> Activity {
        self.lock_activity().clone()
    }

    pub fn set_activity(&self, name: &str, reason: &str) {
        let mut activity = self.lock_activity();
        if activity.name != name || activity.reason != reason {
            name.clone_into(&mut activity.name);
            reason.clone_into(&mut activity.reason);
            activity.since_unix_ms = unix_ms();
        }
    }

    pub fn site_link(&self) -> MutexGuard<'_, SiteLink> {
        threads::lock(&self.site_link)
    }

    pub fn upgrade(&self) -> MutexGuard<'_, KnownUpgrade> {
        threads::lock(&self.upgrade)
    }

    pub fn set_progress(&self, progress: String) {
        self.lock_activity().progress = progress;
    }

    /// Publishes the error of the last action.
    pub fn set_last_error(&self, error: Option<&Fault>) {
        let mut activity = self.lock_activity();
        activity.last_error = error.map_or(String::new(), |error| match error.cause {
            // Everybody can read this, and the reason may quote a value.
            Cause::SettingsTakenBack => format!("a change of settings {TAKEN_BACK}"),
            _ => error.message.clone(),
        });
        activity.trouble = error.map(|error| match error.cause {
            Cause::NoData => Trouble::NoData,
            Cause::NoWalDisk => Trouble::NoWalDisk,
            Cause::FailedStart => Trouble::FailedStart,
            Cause::LostData => Trouble::LostData,
            Cause::Unsaved => Trouble::UnsavedCommits,
            Cause::AfterPromotion => Trouble::LaterCommits,
            _ => Trouble::Other,
        });
    }

    fn lock_activity(&self) -> MutexGuard<'_, Activity> {
        threads::lock(&self.activity)
    }

    /// Asks all threads to end.
    pub fn exit(&self) {
        self.exiting.store(true, Ordering::SeqCst);
    }

    /// The same, and has the main thread run ramd anew.
    pub fn restart(&self) {
        self.restarting.store(true, Ordering::SeqCst);
        self.exit();
        self.main.unpark();
    }

    pub fn is_restarting(&self) -> bool {
        self.restarting.load(Ordering::SeqCst)
    }

    pub fn is_exiting(&self) -> bool {
        self.exiting.load(Ordering::SeqCst)
    }
}
