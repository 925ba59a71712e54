//! The programs that run beside the servers of a cluster, and repair them.

use std::fs;

use pgraft_cluster::check::{REPAIRED, await_version};
use pgraft_cluster::{Cluster, Failure, Node, Ramd, Result};

/// The settings of ramd.conf for which the tests do not use the defaults.
const TEST_SETTINGS: [&str; 3] = ["monitor_interval", "retry_interval", "ramd_log_level"];

/// The daemons of all nodes.
pub trait Daemons {
    /// Sends SIGKILL to those of one node.
    fn kill(&mut self, node: &Node);
    /// Starts them again. They start the server.
    fn start(&mut self, node: &Node) -> Result<()>;
    /// Moves the primary, and waits for the end of that.
    fn switch_over(&self, from: &Node, to: u32) -> Result<()>;
    /// Requests a new copy for a standby.
    fn reinit(&self, primary: &Node, standby: u32) -> Result<()> {
        primary.change(&["reinit", &standby.to_string(), "--yes"]).map(drop)
    }
    /// Makes the former primary work again, or waits for that.
    fn repair(&self, _cluster: &mut Cluster, _old: u32) -> Result<()> {
        Ok(())
    }
}

impl Daemons for Vec<Ramd> {
    fn kill(&mut self, node: &Node) {
        self[node.id() as usize - 1].kill();
    }

    fn start(&mut self, node: &Node) -> Result<()> {
        self[node.id() as usize - 1] = node.start_ramd()?.quiet();
        Ok(())
    }

    fn switch_over(&self, from: &Node, to: u32) -> Result<()> {
        from.change(&["switchover", "--to", &to.to_string(), "--yes"]).map(drop)
    }

    fn repair(&self, cluster: &mut Cluster, old: u32) -> Result<()> {
        cluster.node(old).await_healthy_cluster()
    }
}

/// A cluster without daemons, which an administrator repairs.
pub struct ByHand;

impl Daemons for ByHand {
    fn kill(&mut self, _: &Node) {}

    fn start(&mut self, _: &Node) -> Result<()> {
        Ok(())
    }

    fn switch_over(&self, from: &Node, to: u32) -> Result<()> {
        Ok(from.session()?.run(&format!("SELECT pgraft_transfer_leadership({to})"))?)
    }

    fn repair(&self, cluster: &mut Cluster, old: u32) -> Result<()> {
        let new = cluster.primary_after(old)?;
        cluster.rejoin(old, new)?;
        cluster.await_streaming(new, REPAIRED)
    }
}

/// Starts a ramd with default settings on each node.
pub fn start_ramds(cluster: &Cluster) -> Result<Vec<Ramd>> {
    let urls = Vec::from_iter(cluster.nodes().iter().map(Node::api_url)).join(", ");
    let start = |node: &Node| {
        node.configure_ramd(&format!("http_cluster_urls = \"{urls}\""))?;
        let text = fs::read_to_string(node.ramd_conf());
        let text = text.map_err(Failure::while_doing("read ramd.conf"))?;
        let is_kept = |line: &&str| !TEST_SETTINGS.iter().any(|key| line.starts_with(key));
        let kept: String = text.split_inclusive('\n').filter(is_kept).collect();
        node.account.write_file(&node.ramd_conf(), &kept)?;
        node.start_ramd().map(Ramd::quiet)
    };
    let ramds = cluster.nodes().iter().map(start).collect::<Result<_>>()?;
    cluster.nodes().iter().try_for_each(await_version)?;
    cluster.node(1).await_healthy_cluster().map(|()| ramds)
}
