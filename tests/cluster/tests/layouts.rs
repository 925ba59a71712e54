//! Clusters whose servers have to be copied.

use pgraft_cluster::check::{SOON, expect};
use pgraft_cluster::{Cluster, Node, Options, Result, wait_for};

/// Forms a cluster of three servers. Each has its own directory for the tablespace of table t.
pub fn with_tablespace(name: &str, postgresql: &str) -> Result<Cluster> {
    let postgresql = postgresql.to_owned();
    with_tablespace_and(name, Options { failover: true, postgresql, ..Options::calm() })
}

/// The same with these options.
pub fn with_tablespace_and(name: &str, options: Options) -> Result<Cluster> {
    let mut cluster = Cluster::start(name, Options { nodes: 1, ..options })?;
    let node = cluster.node(1);
    let location = node.place.folder.join("tablespace");
    let made = node.command("/bin/mkdir").arg(&location).status();
    expect(made.is_ok_and(|status| status.success()), || "no folder was made".to_owned())?;
    let mut session = node.session()?;
    session.run(&format!("CREATE TABLESPACE outside LOCATION '{}'", location.display()))?;
    session.run("CREATE TABLE t (a int) TABLESPACE outside")?;
    cluster.add_node()?;
    cluster.add_node()?;
    let peers = cluster.raft_addresses();
    for node in cluster.nodes() {
        node.configure_pgraft(&peers, true, &Options::calm().pgraft)?;
    }
    cluster.start_all()?;
    cluster.init_and_start()?;
    cluster.await_primary(SOON)?;
    cluster.await_streaming(1, SOON)?;
    Ok(cluster)
}

/// Writes until the slot of a node that is down has lost its WAL. pgraft creates the slot again at
/// once.
pub fn lose_slot(primary: &Node, away: u32) -> Result<()> {
    let mut session = primary.session()?;
    session.run("ALTER SYSTEM SET max_slot_wal_keep_size = '64MB'")?;
    session.run("ALTER SYSTEM SET wal_keep_size = 0")?;
    session.run("ALTER SYSTEM SET max_wal_size = '32MB'")?;
    session.run("SELECT pg_reload_conf()")?;
    let says = format!("invalidating obsolete replication slot \"pgraft_{away}\"");
    let times = |node: &Node| node.log().matches(&says).count();
    let before = times(primary);
    wait_for("the slot has lost its WAL", SOON, || {
        session.run("INSERT INTO t VALUES (0)")?;
        session.run("SELECT pg_switch_wal()")?;
        session.run("CHECKPOINT")?;
        Ok((times(primary) > before).then_some(()))
    })
}
