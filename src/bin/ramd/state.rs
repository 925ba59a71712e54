//! What ramd must remember when it or the machine restarts: `state.json` in the state directory.
//! The file is replaced as a whole and synced before ramd acts on a change.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pgraft::cluster::{SettingValues, Site};
use pgraft::storage::replace_file;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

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
    /// Whether the cluster had a witness beside them.
    pub has_witness: bool,
    /// The keys of `pgraft.conf` that the log set then, and its last change of any setting.
    pub pgraft_settings: SettingValues,
    pub settings_changed_at: u64,
    /// What the log said about the sites then.
    pub site: KnownSite,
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
    /// The method of a copy that is not complete yet.
    pub copying_by: Option<String>,
    /// A user has requested a copy, which has neither ended nor failed yet.
    pub copy_requested: bool,
    /// The methods other than `basebackup` that have made copies since the server last worked.
    pub unproven_methods: Vec<String>,
    /// The repair that was in progress.
    #[serde(alias = "step")]
    pub repair: Repair,
    /// The switchover that a user has planned for later.
    pub scheduled: Vec<Scheduled>,
}

/// How far the conversion of this server to a standby has come. While it is not `None`, no server
/// may be started on the data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Repair {
    #[default]
    None,
    /// `pg_rewind` was started and has not succeeded. The node's own files are saved aside.
    Rewinding,
    /// `pg_rewind` has succeeded. The node's own files must be restored and the standby configured.
    #[serde(alias = "settling")]
    Configuring,
    /// A complete copy is ready to replace the data directory. If the node's own files are saved
    /// aside, a rewind was started before.
    #[serde(alias = "swapping")]
    Replacing,
}

/// A change that a user has planned for later.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Scheduled {
    /// `switchover`, or `resume` of automatic failover.
    pub name: String,
    pub unix_ms: u64,
    /// A switchover takes place only if this node is still the primary.
    pub leader: Option<u32>,
    /// The next primary of a switchover; `None`: pgraft chooses.
    pub candidate: Option<String>,
}

/// Enough of the sites to find the server that accepts writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownSite {
    /// Whether this cluster is a standby site.
    pub follows: bool,
    pub generation: u64,
    /// The name of the other site, and its servers, separated by commas.
    pub other: String,
    pub servers: String,
}

impl From<&Site> for KnownSite {
    fn from(site: &Site) -> KnownSite {
        KnownSite {
            follows: site.follows(),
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
}

/// The file and its content, for any thread.
#[derive(Debug)]
pub struct StateFile {
    path: PathBuf,
    state: Mutex<State>,
}

impl StateFile {
    /// Reads the file. A missing file is an empty state. An unreadable file is an error, because it
    /// may say that the data directory must not be used.
    pub fn open(state_dir: &Path) -> Result<StateFile> {
        let path = state_dir.join("state.json");
        // The name of the file before pgraft 1.0.
        let former = state_dir.join("memory.json");
        if !path.exists() && former.exists() {
            fs::rename(&former, &path).map_err(Error::file("rename", &former))?;
        }
        let state = match fs::read_to_string(&path) {
            Ok(text) => serde_json::from_str(&text).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(State::default()),
            Err(error) => Err(error),
        };
        let state = Mutex::new(state.map_err(Error::file("read", &path))?);
        Ok(StateFile { path, state })
    }

    pub fn get(&self) -> State {
        self.lock().clone()
    }

    /// Changes the state. After `Ok` the change is on disk; after `Err` nothing has changed.
    pub fn update(&self, change: impl FnOnce(&mut State)) -> Result<()> {
        let mut state = self.lock();
        let mut new = state.clone();
        change(&mut new);
        if new != *state {
            let text = serde_json::to_string_pretty(&new).map_err(io::Error::other);
            let text = text.map_err(Error::file("write", &self.path))? + "\n";
            replace_file(&self.path, &text, 0o640)?;
            *state = new;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_survives_a_restart_and_an_unreadable_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let open = || StateFile::open(dir.path());
        let write = |text: &str| fs::write(dir.path().join("state.json"), text).unwrap();
        let state = open().unwrap();
        assert_eq!(state.get(), State::default());
        state.update(|state| state.repair = Repair::Rewinding).unwrap();
        assert_eq!(open().unwrap().get().repair, Repair::Rewinding);
        write("{\"paused\": true, \"field_of_a_later_version\": 1}");
        assert!(open().unwrap().get().paused);
        for unreadable in ["{\"repair\": \"unknown\"}", ""] {
            write(unreadable);
            assert!(open().is_err());
        }
    }

    #[test]
    fn the_state_of_released_versions_is_read() {
        let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
        let released = StateFile::open(&samples.join("3fbd204/node1")).unwrap().get();
        assert_eq!((released.paused, released.members.len()), (true, 3));
        let released = StateFile::open(&samples.join("d7f967c/node1")).unwrap().get();
        assert_eq!((released.settings_changed_at, released.members.len()), (226, 3));

        let dir = tempfile::tempdir().unwrap();
        let former = dir.path().join("memory.json");
        fs::copy(samples.join("ab96afc/ramd-state/memory.json"), &former).unwrap();
        let state = StateFile::open(dir.path()).unwrap().get();
        assert_eq!(state.members.len(), 3);
        assert_eq!(state.bin_directory, Some("/usr/lib/postgresql/18/bin".into()));
        for (step, repair) in [
            ("none", Repair::None),
            ("rewinding", Repair::Rewinding),
            ("settling", Repair::Configuring),
            ("swapping", Repair::Replacing),
        ] {
            let text = format!("{{\"step\": \"{step}\", \"stopped_by_order\": true}}");
            fs::remove_file(dir.path().join("state.json")).unwrap();
            fs::write(&former, text).unwrap();
            // The second time, it is in the present file.
            for _ in 0..2 {
                let state = StateFile::open(dir.path()).unwrap().get();
                assert_eq!((state.repair, state.stopped_by_user), (repair, true));
            }
        }
    }
}
