//! The file `pgraft.state` in the data directory of a member's server.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use super::disk::replace_data_file;
use super::error::StorageError;
use super::sealed::{self, Lines};
use crate::cluster::{StateCopy, Version};
use crate::raft::Term;
use crate::text::{from_hex, hex};
use crate::wire;

/// More than all settings of a cluster, in hexadecimal digits.
const BYTES_MAX: u64 = 16 << 20;

impl StateCopy {
    /// The name of the file.
    pub const FILE: &str = "pgraft.state";

    /// Reads the file in `data`. `None`: it is missing or damaged, or belongs to a cluster with
    /// another name, as in the first copy for a second site.
    pub fn load(data: &Path, cluster_id: &str) -> Option<StateCopy> {
        let mut text = String::new();
        let file = File::open(data.join(StateCopy::FILE)).ok()?;
        file.take(BYTES_MAX).read_to_string(&mut text).ok()?;
        let values = sealed::values(&text).ok()?;
        let state = wire::decode_state(&from_hex(values.get("state")?)?, Version::LATEST).ok()?;
        let term = Term(values.get("term")?.parse().ok()?);
        (*values.get("cluster_id")? == cluster_id).then_some(StateCopy { term, state })
    }

    /// Replaces the file in `data`.
    pub fn store(&self, data: &Path, cluster_id: &str) -> Result<(), StorageError> {
        let mut lines = Lines::new("members and settings for pgraftctl recover; do not edit");
        lines.add("cluster_id", cluster_id);
        lines.add("term", self.term.0);
        lines.add("state", hex(&wire::encode_state(&self.state)));
        replace_data_file(&data.join(StateCopy::FILE), lines.seal())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ClusterState;
    use std::fs;

    #[test]
    fn a_copy_counts_only_if_it_is_whole_and_of_this_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let (data, path) = (dir.path(), dir.path().join(StateCopy::FILE));
        let copy =
            StateCopy { term: Term(7), state: ClusterState { paused: true, ..Default::default() } };
        assert_eq!(StateCopy::load(data, "east"), None);
        copy.store(data, "east").unwrap();
        assert_eq!(StateCopy::load(data, "east"), Some(copy));
        assert_eq!(StateCopy::load(data, "west"), None);
        fs::write(&path, fs::read_to_string(&path).unwrap().replace("term = 7", "term = 8"))
            .unwrap();
        assert_eq!(StateCopy::load(data, "east"), None);
    }
}
