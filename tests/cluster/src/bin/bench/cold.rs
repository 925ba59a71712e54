//! What an empty cache costs a new primary in its first minute. Loading pages beforehand cannot
//! gain more.

use pgraft_cluster::{Cluster, Options, Result, Stop};

use crate::pgbench::Pgbench;
use crate::report::Row;
use crate::setup;

/// The kernel caches no table, so the memory holds two thirds of the data.
const SETTINGS: &str = "shared_buffers = 1GB\ndebug_io_direct = data\nmax_wal_size = 8GB";

pub fn measure() -> Result<Vec<Row>> {
    let postgresql = setup::postgresql(SETTINGS);
    let options = Options { nodes: 1, preload: false, postgresql, ..Options::default() };
    Cluster::start("bench-cold", options)?.run(|cluster| {
        let pgbench = Pgbench::on(cluster, cluster.node(1))?;
        pgbench.initialize(100)?;
        cluster.node(1).session()?.run("CHECKPOINT")?;
        cluster.stop_all(Stop::Fast)?;
        cluster.start_all()?;
        let (cold, warm) = (pgbench.select(16, 60)?, pgbench.select(16, 30)?);
        let figure = "queries in the first minute with an empty cache, and afterwards";
        Ok(vec![Row::plain(figure, format!("{cold:.0}/s, {warm:.0}/s"))])
    })
}
