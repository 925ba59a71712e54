//! The node's `pgraft.conf` while ramd runs. A change of the file takes effect at once for settings
//! that PostgreSQL applies at a reload, and for those that the stand-in needs: the node's name, its
//! addresses and `postgresql_integration_enabled`. A change of `raft_data_dir` or
//! `postgresql_shmem_key` takes effect when pgraft no longer uses the old value. Any other change
//! requires a restart of ramd.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use pgraft::config::Config;
use pgraft::storage::Claim;

use super::threads;

/// Identifies a version of a file: device, inode, length, and modification time.
type Version = (u64, u64, u64, i64, i64);

#[derive(Debug)]
pub struct PgraftConf(Mutex<Latest>);

#[derive(Debug)]
struct Latest {
    /// The version that was read last, valid or not.
    version: Option<Version>,
    config: Arc<Config>,
    /// The file's `raft_data_dir` and `postgresql_shmem_key`, if `config` has others.
    moved: Option<(PathBuf, i32)>,
}

impl PgraftConf {
    /// `former` is the last known `raft_data_dir` and `postgresql_shmem_key` of the running server.
    pub fn new(mut config: Config, former: Option<(PathBuf, i32)>) -> PgraftConf {
        if let Some(place) = former.filter(|(dir, _)| Claim::exists(dir)) {
            (config.data_dir, config.shmem_key) = place;
        }
        // The file may have changed since it was read, so its version is unknown.
        PgraftConf(Mutex::new(Latest { version: None, config: Arc::new(config), moved: None }))
    }

    /// Reads the file again if it has changed. A file that is invalid, or belongs to another node,
    /// is logged once and ignored. The latter happens while `pg_rewind` replaces the data
    /// directory.
    pub fn latest(&self) -> Arc<Config> {
        let mut latest = threads::lock(&self.0);
        // Before the file is read, so that a later change is noticed the next time.
        let version = version(&latest.config.path);
        if version.is_some() && version != latest.version {
            match Config::load(&latest.config.path) {
                Ok(new) if !is_same_node(&latest.config, &new) => log::warn!(
                    "ignoring \"{}\", which now belongs to node {} of cluster \"{}\"; if that is \
                     intended, restart ramd",
                    new.path.display(),
                    new.node_id,
                    new.cluster_id
                ),
                Ok(new) => {
                    let mut config = latest.config.reloaded(new.clone()).0;
                    let has_moved =
                        new.data_dir != config.data_dir || new.shmem_key != config.shmem_key;
                    latest.moved = has_moved.then_some((new.data_dir, new.shmem_key));
                    (config.port, config.bind_address) = (new.port, new.bind_address);
                    (config.advertise_address, config.node_name) =
                        (new.advertise_address, new.node_name);
                    config.integration_enabled = new.integration_enabled;
                    latest.config = Arc::new(config);
                }
                Err(error) => log::warn!("{error}; ramd keeps the previous settings"),
            }
        }
        latest.version = version;
        latest.config.clone()
    }

    /// Applies a change of `raft_data_dir` or `postgresql_shmem_key`, unless pgraft still uses the
    /// old values. `has_page` is true if the status page can be read under the old key. Returns
    /// whether a change was applied.
    pub fn follow_move(&self, has_page: bool) -> bool {
        let former = self.latest();
        if threads::lock(&self.0).moved.is_none() || (has_page && Claim::exists(&former.data_dir)) {
            return false;
        }
        let mut latest = threads::lock(&self.0);
        let Some((data_dir, shmem_key)) = latest.moved.take() else { return false };
        log::info!("pgraft now uses directory {data_dir:?} and shared memory key {shmem_key}");
        latest.config = Arc::new(Config { data_dir, shmem_key, ..Config::clone(&latest.config) });
        true
    }
}

fn is_same_node(one: &Config, other: &Config) -> bool {
    (one.node_id, &one.cluster_id) == (other.node_id, &other.cluster_id)
}

fn version(path: &Path) -> Option<Version> {
    let meta = fs::metadata(path).ok()?;
    Some((meta.dev(), meta.ino(), meta.len(), meta.mtime(), meta.mtime_nsec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reloadable_settings_follow_the_file_and_others_stay() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pgraft.conf");
        let write = |id: u32, more: &str| {
            let text = format!(
                "raft_node_id = {id}\nraft_cluster_id = ram\nraft_data_dir = /raft\n{more}\n"
            );
            // Editors replace a file by a new one.
            let new = path.with_extension("new");
            fs::write(&new, text).unwrap();
            fs::rename(&new, &path).unwrap();
        };
        write(1, "");
        let conf = PgraftConf::new(Config::load(&path).unwrap(), None);
        assert!(!conf.latest().is_quorum());
        write(1, "synchronous_mode = quorum\npostgresql_shmem_key = 77");
        let latest = conf.latest();
        assert!(latest.is_quorum() && latest.shmem_key != 77, "{latest:?}");
        assert!(conf.follow_move(false) && conf.latest().shmem_key == 77);
        assert!(!conf.follow_move(false));
        write(1, "nonsense = 1");
        assert!(conf.latest().is_quorum(), "an invalid file is ignored");
        write(2, "");
        assert!(conf.latest().is_quorum(), "the file of another node is ignored");
        fs::remove_file(&path).unwrap();
        assert!(conf.latest().is_quorum(), "a missing file is ignored");
        write(1, "replication_conninfo = 'user=r'");
        let latest = conf.latest();
        assert_eq!((latest.is_quorum(), latest.replication_conninfo.as_str()), (false, "user=r"));
    }
}
