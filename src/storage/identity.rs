//! The file `identity`: the node and the cluster that a directory belongs to.

use std::fs;
use std::io;
use std::path::Path;

use super::disk::replace_file;
use super::error::StorageError;
use super::sealed::{self, Lines};
use super::segment;
use crate::cluster::Uuid;
use crate::raft::NodeId;

/// The usual size is 300 bytes.
const IDENTITY_BYTES_MAX: u64 = 4096;

/// The identity of a data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// `raft_node_id` at `pgraft_init()`.
    pub node: NodeId,
    /// `raft_cluster_id` at `pgraft_init()`.
    pub cluster_id: String,
    /// A random id from `pgraft_init()`. It shows whether the directory was replaced.
    pub directory: Uuid,
    /// The cluster, once the directory belongs to one.
    pub cluster: Option<Uuid>,
    /// The system identifier of the PostgreSQL server, once known.
    pub system_identifier: Option<u64>,
    /// The number of starts. It is stored before a run sends requests, and distinguishes them from
    /// the requests of earlier runs.
    pub boots: u64,
    /// How long a promise to a leader may last that was made before the next start, whose settings
    /// may be others; 0 unknown.
    pub promise_ms: u32,
    /// Whether consensus is enabled: `pgraft_start()` sets it, `pgraft_stop()` clears it.
    pub started: bool,
    /// A cluster of this node that a recovered one has replaced.
    pub superseded: Option<Uuid>,
    /// Whether the next start discards the log, to join the recovered cluster.
    pub rejoins: bool,
}

impl Identity {
    /// Reads the identity of a directory; `None` for a new directory.
    pub fn load(dir: &Path) -> Result<Option<Identity>, StorageError> {
        let path = dir.join("identity");
        let damaged = |what: &str| StorageError::Damaged {
            path: path.clone(),
            offset: 0,
            what: what.to_owned(),
        };
        let text = match fs::metadata(&path) {
            Ok(file) if file.len() > IDENTITY_BYTES_MAX => return Err(damaged("it is too long")),
            Ok(_) => fs::read(&path).map_err(StorageError::io("read", &path))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound && has_log(dir)? => {
                return Err(damaged("it is missing, although there is a log"));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(StorageError::io("read", &path)(error)),
        };
        let text = String::from_utf8(text).map_err(|_| damaged("it is not text"))?;
        Identity::parse(&text).map(Some).map_err(damaged)
    }

    /// Replaces the identity. After a crash, the old or the new one is complete.
    pub fn store(&self, dir: &Path) -> Result<(), StorageError> {
        replace_file(&dir.join("identity"), self.text(), 0o600)
    }

    /// The identity after the log was discarded.
    pub fn renewed(self, directory: Uuid) -> Identity {
        Identity { directory, cluster: None, rejoins: false, ..self }
    }

    fn text(&self) -> String {
        let mut lines = Lines::new("identity of this pgraft directory; do not edit or copy");
        lines.add("node", self.node);
        lines.add("cluster_id", &self.cluster_id);
        lines.add("directory", self.directory);
        if let Some(cluster) = self.cluster {
            lines.add("cluster", cluster);
        }
        if let Some(system) = self.system_identifier {
            lines.add("system_identifier", system);
        }
        lines.add("boots", self.boots);
        lines.add("promise_ms", self.promise_ms);
        lines.add("started", self.started);
        if let Some(cluster) = self.superseded {
            lines.add("superseded", cluster);
            lines.add("rejoins", self.rejoins);
        }
        lines.seal()
    }

    fn parse(text: &str) -> Result<Identity, &'static str> {
        let values = sealed::values(text)?;
        let value = |key| values.get(key).copied();
        let uuid = |text| Uuid::parse(text).ok_or("a uuid cannot be read");
        let number = |text: &str| text.parse().map_err(|_| "a number cannot be read");
        Ok(Identity {
            node: value("node")
                .and_then(|text| NodeId::new(text.parse().ok()?))
                .ok_or("its node id cannot be read")?,
            cluster_id: value("cluster_id").ok_or("its cluster id is missing")?.to_owned(),
            directory: uuid(value("directory").ok_or("its uuid is missing")?)?,
            cluster: value("cluster").map(uuid).transpose()?,
            system_identifier: value("system_identifier").map(number).transpose()?,
            boots: number(value("boots").ok_or("its count of starts is missing")?)?,
            // Builds before 1.1 do not write it.
            promise_ms: match value("promise_ms") {
                Some(text) => text.parse().map_err(|_| "a number cannot be read")?,
                None => 0,
            },
            started: value("started") == Some("true"),
            superseded: value("superseded").map(uuid).transpose()?,
            rejoins: value("rejoins") == Some("true"),
        })
    }
}

/// Whether the directory has a log. Then a missing identity was lost, and a new one would make the
/// node forget its votes.
fn has_log(dir: &Path) -> Result<bool, StorageError> {
    let log = dir.join("log");
    match fs::read_dir(&log) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(StorageError::io("list", &log)(error)),
        Ok(files) => Ok(files
            .flatten()
            .any(|file| file.file_name().to_str().and_then(segment::number).is_some())),
    }
}
