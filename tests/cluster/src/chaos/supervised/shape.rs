//! Creates the clusters of `make chaos SHAPE=witness` and `SHAPE=sites`.

use std::ops::RangeInclusive;

use crate::chaos::{Mode, options};
use crate::check::await_version;
use crate::{Cluster, Node, Options, Ramd, Result};

/// The machines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    /// Two servers and a witness.
    Witness,
    /// Two sites with three servers each. They share a network and a WAL archive.
    Sites,
}

impl Shape {
    pub(super) fn servers(self) -> u32 {
        *self.sites().last().expect("a site").end()
    }

    /// The ids of the servers of each site.
    pub(super) fn sites(self) -> &'static [RangeInclusive<u32>] {
        match self {
            Shape::Witness => &[1..=2],
            Shape::Sites => &[1..=3, 4..=6],
        }
    }

    /// Creates the servers, and does not start them.
    pub(super) fn prepare(self, name: &str, mode: Mode) -> Result<Cluster> {
        let options =
            Options { witness: self == Shape::Witness, ..options(self.servers(), mode, true) };
        let cluster = Cluster::prepare(name, options.clone())?;
        cluster.make_folder("archive")?;
        for (site, name) in self.sites().iter().zip(["east", "west"]) {
            let nodes = Vec::from_iter(site.clone().map(|id| cluster.node(id)));
            let urls = Vec::from_iter(nodes.iter().map(|node| node.api_url())).join(", ");
            let peers = Vec::from_iter(nodes.iter().map(|node| node.raft_address()));
            for node in nodes {
                node.configure_ramd(&format!("http_cluster_urls = \"{urls}\""))?;
                if self == Shape::Sites {
                    node.configure_pgraft(&peers, true, &options.pgraft)?;
                    node.write_pgraft_conf(&node.pgraft_conf_with(&[("raft_cluster_id", name)])?)?;
                }
            }
        }
        Ok(cluster)
    }

    /// Starts all, with node 1 as the primary.
    pub(super) fn form(self, cluster: &mut Cluster) -> Result<Vec<Ramd>> {
        cluster.start_all()?;
        cluster.init_and_start()?;
        let ramds = cluster.nodes().iter().map(Node::start_ramd).collect::<Result<_>>()?;
        cluster.nodes().iter().try_for_each(await_version)?;
        cluster.node(1).await_healthy_cluster()?;
        if let [_, second] = self.sites() {
            let (own, other) = (cluster.node(*second.start()), cluster.node(1).pg_address());
            own.await_output(&["status"], "no server has been named")?;
            own.change(&["site", "demote", "--follow", &other, "--yes"])?;
            own.await_healthy_cluster()?;
        }
        Ok(ramds)
    }
}
