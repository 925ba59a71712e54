//! The clusters for measurements.

use std::time::Duration;

use pgraft_cluster::{Cluster, Options, Result, leader_of, wait_for};

/// A leader transfers leadership within an election timeout.
const HANDOVER_AT_MOST: Duration = Duration::from_secs(20);

/// Forms a cluster of three nodes with pgraft's default settings. Unlike in the tests, PostgreSQL
/// waits for its disk.
pub fn form(name: &str, more: &str) -> Result<Cluster> {
    let options = Options { postgresql: postgresql(more), ..Options::default() };
    Cluster::form(&format!("bench-{name}"), options)
}

/// The lines of postgresql.conf for [`form`]. The last line for a setting wins.
pub fn postgresql(more: &str) -> String {
    format!("fsync = on\n{more}\n")
}

/// Makes this node the leader, if it is not.
pub fn make_leader(cluster: &Cluster, id: u32) -> Result<()> {
    wait_for(&format!("node {id} leads"), HANDOVER_AT_MOST, || {
        if leader_of(cluster.nodes())?.is_some_and(|(leader, _)| leader == id) {
            return Ok(Some(()));
        }
        let mut session = cluster.node(id).session()?;
        session.run(&format!("SELECT pgraft_transfer_leadership({id})"))?;
        Ok(None)
    })
}

/// `pg_config` of an installation with the last release of pgraft.
pub fn release() -> Option<std::path::PathBuf> {
    std::env::var_os("RELEASE_PG_CONFIG").filter(|path| !path.is_empty()).map(Into::into)
}
