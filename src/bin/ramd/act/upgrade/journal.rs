//! What this node stores of an upgrade, in the directory `upgrade` of ramd's state.

use std::path::{Path, PathBuf};

use pgraft::repair::upgrade::{Stage, Upgrade};
use serde::{Deserialize, Serialize};

use super::layout::{self, Layout};
use super::refusal;
use crate::act::tablespaces::new_wal_location;
use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::base::files::{create_dir, read_json, remove, remove_tree, replace, sync_dir};
use crate::base::place::Place;
use crate::base::settings::Settings;
use crate::observe::server::Server;

const FILE: &str = "journal.json";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Journal {
    pub stage: Stage,
    /// The record at that time. It counts while this node knows no later one.
    pub record: Upgrade,
    pub old: Layout,
    pub new: Layout,
    /// Where `pg_wal` of the new version leads, if that of the old one is a link.
    pub wal: Option<PathBuf>,
    /// The configuration files of other programs that name the data directory.
    pub foreign_files: Vec<PathBuf>,
    /// The role that owns the catalogs; empty before the checks.
    pub superuser: String,
}

/// The directory of the journal, the catalogs for the standbys, and the logs of the programs.
pub fn directory(settings: &Settings) -> PathBuf {
    settings.state.join("upgrade")
}

/// The new catalogs of the upgrade with this id.
pub fn bundle_file(settings: &Settings, id: u64) -> PathBuf {
    directory(settings).join(format!("bundle-{id}"))
}

impl Journal {
    pub fn load(settings: &Settings) -> Result<Option<Journal>> {
        read_json(&directory(settings).join(FILE))
    }

    /// Chooses the directories. Fails if one exists, because they are removed later.
    pub fn begin(daemon: &Daemon, server: &Server, record: &Upgrade) -> Result<Journal> {
        let (old, new) = layout::choose(&daemon.settings, server, record)?;
        let mut journal = Journal {
            stage: Stage::None,
            record: record.clone(),
            wal: new_wal_location(daemon),
            foreign_files: layout::foreign_files(daemon, server, [&old, &new])?,
            superuser: String::new(),
            old,
            new,
        };
        let mut used = layout::tablespaces(&journal.old.data, record.to)?;
        used.extend([journal.staged(), journal.aside()]);
        if let Some(path) = used.iter().find(|path| path.exists()) {
            return Err(refusal(format!("directory {path:?} exists"), "Remove or rename it."));
        }
        let work = directory(&daemon.settings);
        remove_tree(&work).and_then(|()| create_dir(&work))?;
        sync_dir(&daemon.settings.state)?;
        journal.store(&daemon.settings, Stage::Begun).map(|()| journal)
    }

    pub fn store(&mut self, settings: &Settings, stage: Stage) -> Result<()> {
        let next = Journal { stage, ..self.clone() };
        replace(&directory(settings).join(FILE), serde_json::json!(next).to_string())?;
        self.stage = stage;
        Ok(())
    }

    /// The logs of the programs stay until the next upgrade.
    pub fn forget(&self, settings: &Settings) -> Result<()> {
        let work = directory(settings);
        remove(&bundle_file(settings, self.record.id)).and_then(|()| remove(&work.join(FILE)))?;
        sync_dir(&work)
    }

    /// Whether the next exchange of directories leads to the old version.
    pub fn goes_back(&self) -> bool {
        self.stage >= Stage::Switched
    }

    /// The layout that the next exchange leaves, and the one to which it leads.
    pub fn sides(&self) -> (&Layout, &Layout) {
        if self.goes_back() { (&self.new, &self.old) } else { (&self.old, &self.new) }
    }

    /// Where the data directory for that exchange is made.
    pub fn staged(&self) -> PathBuf {
        let (from, to) = self.sides();
        beside(&from.data, &format!("new-{}", to.major))
    }

    /// Where the data directory of the old version is kept.
    pub fn aside(&self) -> PathBuf {
        beside(&self.old.data, &format!("former-{}", self.old.major))
    }
}

/// A directory on the file system of this data directory.
pub fn beside(data: &Path, suffix: &str) -> PathBuf {
    Place::of(data).other(suffix)
}
