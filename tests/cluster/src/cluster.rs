//! A cluster for one test.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::account::remove_folder;
use crate::check::ready;
use crate::network::{Network, OBSERVER};
use crate::owner::{is_alive, this_process};
use crate::{
    Failure, Home, Install, Node, Place, PortBlock, Process, Result, Stop, leader_of, wait_for,
};

/// An idle machine needs two seconds.
const LEADER_AT_MOST: Duration = Duration::from_secs(40);
/// The offset of the Raft ports in a cluster's block of ports.
const RAFT_PORTS: u16 = 16;
/// The offset of the metrics ports. A cluster with metrics has at most as many nodes.
const METRICS_PORTS: u16 = 8;
/// If set, the folders of successful tests are kept.
const KEEP: &str = "PGRAFT_KEEP";
const LOCALHOST: &str = "127.0.0.1";
/// The secret of nodes with different addresses.
const SECRET: &str = "a secret that every test knows";

/// Options of a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of nodes. Node 1 is the primary, and the others are its standbys.
    pub nodes: u32,
    /// Whether the servers have pgraft preloaded and a pgraft.conf.
    pub preload: bool,
    /// Whether the other nodes are standbys of node 1. If not, each is a separate server.
    pub standbys: bool,
    /// Whether pgraft manages the primary. If not, node 1 stays the primary.
    pub failover: bool,
    /// Whether each node has a network namespace, which allows network partitions. Needs root.
    pub network: bool,
    /// Whether each node serves metrics.
    pub metrics: bool,
    /// Whether a witness votes beside the nodes. It has the next id.
    pub witness: bool,
    /// Lines added to each node's postgresql.conf.
    pub postgresql: String,
    /// Lines added to each node's pgraft.conf.
    pub pgraft: String,
    /// More options of initdb, separated by spaces.
    pub initdb: String,
    /// Another installation than that of `PG_CONFIG`.
    pub pg_config: Option<PathBuf>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            nodes: 3,
            preload: true,
            standbys: true,
            failover: false,
            network: false,
            metrics: false,
            witness: false,
            postgresql: String::new(),
            pgraft: String::new(),
            initdb: String::new(),
            pg_config: None,
        }
    }
}

impl Options {
    /// Long timeouts, for tests in which the leader must not change. A busy machine may stop the
    /// servers for a second.
    pub fn calm() -> Options {
        Options { pgraft: "raft_election_timeout_ms = 4000\n".to_owned(), ..Options::default() }
    }
}

/// The servers of a test. Dropping the cluster stops them; after a failure their logs are kept.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
    witness: Option<Node>,
    options: Options,
    home: Home,
    install: Install,
    folder: PathBuf,
    ports: PortBlock,
    /// Declared after the nodes, which must be dropped first.
    network: Option<Network>,
    /// Whether the logs must be kept.
    failed: bool,
    /// File systems that are unmounted when the servers have ended.
    pub(crate) disks: Vec<crate::SmallDisk>,
}

impl Cluster {
    /// Creates servers in a folder with this name and does not start them.
    pub fn prepare(name: &str, options: Options) -> Result<Cluster> {
        let home = Home::open("cluster-tests")?;
        let install = Install::find_at(options.pg_config.as_deref(), &home.account)?;
        if options.preload {
            install.require_extension()?;
        }
        sweep(&home, &install);
        let folder = home.folder.join(format!("{name}-{}", std::process::id()));
        remove_folder(&folder)?;
        home.account.make_folder(&folder)?;
        home.account.write_file(&folder.join("owner"), &this_process(' '))?;
        let ports = PortBlock::claim()?;
        let network = options.network.then(|| Network::make(ports.number())).transpose()?;
        let nodes = Vec::new();
        let mut cluster = Cluster {
            nodes,
            witness: None,
            options,
            home,
            install,
            folder,
            ports,
            network,
            failed: false,
            disks: Vec::new(),
        };
        let template = cluster.template()?;
        for id in 1..=cluster.options.nodes {
            let node = cluster.new_node(id)?;
            node.copy_of(&template)?;
            cluster.nodes.push(node);
        }
        let mut peers = cluster.raft_addresses();
        if cluster.options.witness {
            let witness = cluster.new_node(cluster.options.nodes + 1)?;
            peers.push(witness.raft_address());
            witness.make_witness(&peers, &cluster.options.pgraft)?;
            cluster.share_secret(&witness)?;
            cluster.witness.insert(witness).start_witness()?;
        }
        for node in &cluster.nodes {
            cluster.configure(node, &peers)?;
            if cluster.options.standbys && node.id() != 1 {
                node.follow(&cluster.nodes[0])?;
            }
        }
        Ok(cluster)
    }

    /// Creates and starts servers. Consensus is not started.
    pub fn start(name: &str, options: Options) -> Result<Cluster> {
        let mut cluster = Cluster::prepare(name, options)?;
        let started = cluster.start_all();
        cluster.noting(started)?;
        Ok(cluster)
    }

    /// Creates and starts servers, and forms a cluster with a leader.
    pub fn form(name: &str, options: Options) -> Result<Cluster> {
        let mut cluster = Cluster::start(name, options)?;
        let formed = cluster.init_and_start().and_then(|()| cluster.leader());
        cluster.noting(formed)?;
        Ok(cluster)
    }

    /// Forms a cluster in which node 1 is the primary with an empty table `t`, and all other nodes
    /// stream from it.
    pub fn form_with_table(name: &str, options: Options) -> Result<Cluster> {
        let mut cluster = Cluster::form(name, options)?;
        cluster.noting_while(|cluster| ready(cluster))?;
        Ok(cluster)
    }

    /// Creates the extension, and runs `pgraft_init()` and `pgraft_start()` on each node.
    pub fn init_and_start(&mut self) -> Result<()> {
        self.create_extension()?;
        for node in &self.nodes {
            let mut session = node.session()?;
            session.run("SELECT pgraft_init()")?;
            session.run("SELECT pgraft_start()")?;
        }
        Ok(())
    }

    /// Runs `what` and drops the cluster. After a failure the logs are shown and kept.
    pub fn run<T>(mut self, what: impl FnOnce(&mut Cluster) -> Result<T>) -> Result<T> {
        let outcome = what(&mut self);
        self.noting(outcome)
    }

    /// Runs `what`. After a failure the logs are shown and kept when the cluster is dropped.
    pub fn noting_while<T>(&mut self, what: impl FnOnce(&mut Cluster) -> Result<T>) -> Result<T> {
        let outcome = what(self);
        self.noting(outcome)
    }

    /// Remembers a failure, so that the logs are kept.
    fn noting<T>(&mut self, outcome: Result<T>) -> Result<T> {
        self.failed |= outcome.is_err();
        outcome
    }

    /// Creates the extension on the primary, and waits until the standbys have it.
    pub fn create_extension(&mut self) -> Result<()> {
        for node in &self.nodes {
            if node.id() == 1 || !self.options.standbys {
                node.session()?.run("CREATE EXTENSION IF NOT EXISTS pgraft")?;
            }
        }
        for node in &self.nodes {
            let what = format!("node {} has the extension", node.id());
            let sql = "SELECT EXISTS (SELECT FROM pg_extension WHERE extname = 'pgraft')";
            wait_for(&what, LEADER_AT_MOST, || Ok(node.session()?.is_true(sql)?.then_some(())))?;
            // Without a checkpoint, a standby that has crashed accepts sessions before it has
            // replayed CREATE EXTENSION again.
            if node.id() != 1 && self.options.standbys {
                node.session()?.run("CHECKPOINT")?;
            }
        }
        Ok(())
    }

    /// A node by its id.
    ///
    /// # Panics
    /// If the node does not exist.
    pub fn node(&self, id: u32) -> &Node {
        self.nodes
            .iter()
            .chain(&self.witness)
            .find(|node| node.id() == id)
            .expect("a node of this cluster")
    }

    /// A node by its id, for starting or stopping it.
    ///
    /// # Panics
    /// If the node does not exist.
    pub fn node_mut(&mut self, id: u32) -> &mut Node {
        self.nodes
            .iter_mut()
            .chain(&mut self.witness)
            .find(|node| node.id() == id)
            .expect("a node of this cluster")
    }

    /// All nodes except a witness, in the order of their ids.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// All nodes, for starting or stopping them.
    pub fn nodes_mut(&mut self) -> &mut [Node] {
        &mut self.nodes
    }

    /// The nodes that run.
    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_running())
    }

    /// The cluster's `raft_election_timeout_ms`.
    pub(crate) fn election_timeout(&self) -> Duration {
        const DEFAULT_MS: u64 = 1000;
        let value = |line: &str| line.strip_prefix("raft_election_timeout_ms = ")?.parse().ok();
        Duration::from_millis(self.options.pgraft.lines().find_map(value).unwrap_or(DEFAULT_MS))
    }

    /// The Raft addresses of all nodes.
    pub fn raft_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(Node::raft_address).collect()
    }

    /// The folder of the cluster's files.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Creates a folder to which all servers can write.
    pub fn make_folder(&self, name: &str) -> Result<PathBuf> {
        let folder = self.folder.join(name);
        self.home.account.make_folder(&folder)?;
        Ok(folder)
    }

    /// The PostgreSQL installation.
    pub fn install(&self) -> &Install {
        &self.install
    }

    /// Starts all stopped nodes and waits until all nodes accept connections.
    pub fn start_all(&mut self) -> Result<()> {
        // All servers start at the same time.
        self.nodes.iter_mut().filter(|node| !node.is_running()).try_for_each(Node::spawn)?;
        self.nodes.iter_mut().try_for_each(Node::await_start)
    }

    /// Stops every node.
    pub fn stop_all(&mut self, how: Stop) -> Result<()> {
        self.nodes.iter().for_each(|node| node.begin_stop(how));
        self.nodes.iter_mut().try_for_each(Node::await_stop)
    }

    /// Kills these servers at the same moment. Between two kills, the others would have time for
    /// an election or a promotion.
    pub fn kill_together(&mut self, ids: &[u32]) {
        ids.iter().for_each(|id| self.node(*id).pause());
        ids.iter().for_each(|id| self.node_mut(*id).kill_all());
    }

    /// Waits until all nodes that are shutting down have stopped.
    pub fn await_stopping(&mut self) -> Result<()> {
        self.nodes.iter_mut().filter(|node| node.is_stopping()).try_for_each(Node::await_stop)
    }

    /// Waits until all running nodes agree on one leader: its id and its term.
    pub fn leader(&self) -> Result<(u32, u64)> {
        self.leader_within(LEADER_AT_MOST)
    }

    /// Waits for a leader with another deadline.
    pub fn leader_within(&self, at_most: Duration) -> Result<(u32, u64)> {
        wait_for("the running nodes agree on one leader", at_most, || leader_of(self.running()))
            .map_err(|failure| Failure::new(format!("{failure}\n{}", self.table())))
    }

    /// Waits until all running nodes agree on a leader of a later term than `term`.
    pub fn leader_after(&self, term: u64, at_most: Duration) -> Result<(u32, u64)> {
        wait_for(&format!("a leader of a term after {term}"), at_most, || {
            Ok(leader_of(self.running())?.filter(|(_, now)| *now > term))
        })
        .map_err(|failure| Failure::new(format!("{failure}\n{}", self.table())))
    }

    /// Waits until all running nodes agree on a leader, and returns it.
    pub fn leader_node(&self) -> Result<&Node> {
        Ok(self.node(self.leader()?.0))
    }

    // ---- network partitions ----

    /// Drops all packets from `from` to `to`, but not those in the other direction.
    pub fn cut(&mut self, from: u32, to: u32) -> Result<()> {
        self.network()?.cut(from, to)
    }

    /// Keeps `from` from connecting to pgraft on `to`, for good.
    pub fn close_raft_port(&mut self, from: u32, to: u32) -> Result<()> {
        let address = self.node(to).raft_address();
        self.network()?.close_port(from, &address)
    }

    /// Drops all packets between two nodes.
    pub fn cut_both(&mut self, a: u32, b: u32) -> Result<()> {
        self.cut(a, b)?;
        self.cut(b, a)
    }

    /// Drops all packets between this node and all other nodes. Tests can still connect to it.
    pub fn isolate(&mut self, id: u32) -> Result<()> {
        let all = self.nodes.iter().chain(&self.witness).map(Node::id);
        let others: Vec<u32> = all.filter(|other| *other != id).collect();
        others.into_iter().try_for_each(|other| self.cut_both(id, other))
    }

    /// Drops all packets between this node and all others, and those that it sends to the test, so
    /// that clients of the test get no answer either.
    pub fn silence(&mut self, id: u32) -> Result<()> {
        self.isolate(id)?;
        self.cut(id, OBSERVER)
    }

    /// Stops dropping packets from `from` to `to`.
    pub fn mend(&mut self, from: u32, to: u32) -> Result<()> {
        self.network()?.mend(from, to)
    }

    /// The client address of the test's connections.
    pub fn observer(&self) -> String {
        self.network.as_ref().map_or_else(|| LOCALHOST.to_owned(), Network::observer)
    }

    /// Stops dropping packets.
    pub fn heal(&mut self) -> Result<()> {
        let Some(network) = &mut self.network else { return Ok(()) };
        let cuts = network.cuts().clone();
        cuts.into_iter().try_for_each(|(from, to)| network.mend(from, to))
    }

    fn network(&mut self) -> Result<&mut Network> {
        self.network.as_mut().ok_or_else(|| Failure::new("this cluster's network cannot be cut"))
    }

    /// A table with the state of each node.
    pub fn table(&self) -> String {
        crate::table(&self.nodes)
    }

    /// Creates another node with all others as peers. If the others are standbys, it is a standby
    /// of node 1, too. The node is neither started nor added to the cluster.
    pub fn add_node(&mut self) -> Result<u32> {
        let id = self.nodes.iter().map(Node::id).max().unwrap_or(0) + 1;
        let node = self.new_node(id)?;
        if self.options.standbys && !self.nodes.is_empty() {
            node.base_backup(self.node(1))?;
        } else {
            node.copy_of(&self.template()?)?;
        }
        self.nodes.push(node);
        self.configure(self.node(id), &self.raft_addresses())?;
        Ok(id)
    }

    /// Creates the folder of another node with a pgraft.conf that has all others as peers, but
    /// without a data directory.
    pub fn add_place(&mut self) -> Result<u32> {
        let id = self.nodes.iter().chain(&self.witness).map(Node::id).max().unwrap_or(0) + 1;
        let node = self.new_node(id)?;
        self.home.account.make_folder(&node.place.folder)?;
        self.nodes.push(node);
        let peers = self.raft_addresses();
        self.node(id).configure_pgraft(&peers, self.options.failover, &self.options.pgraft)?;
        Ok(id)
    }

    fn new_node(&mut self, id: u32) -> Result<Node> {
        let offset = u16::try_from(id).unwrap_or(u16::MAX) - 1;
        let max = if self.options.metrics { METRICS_PORTS } else { RAFT_PORTS };
        assert!(offset < max, "such a cluster has at most {max} nodes");
        let (mut host, mut namespace) = (LOCALHOST.to_owned(), None);
        if let Some(network) = &mut self.network {
            network.add(id)?;
            (host, namespace) = (network.address(id), Some(network.namespace(id)));
        }
        let place = Place {
            id,
            folder: self.folder.join(format!("node{id}")),
            host,
            namespace,
            pg_port: self.ports.base + offset,
            raft_port: self.ports.base + RAFT_PORTS + offset,
            // Unique because the ports are; the offset avoids keys of other programs.
            shmem_key: 0x5067_0000 + i32::from(self.ports.base + offset),
            metrics_port: self.options.metrics.then_some(self.ports.base + METRICS_PORTS + offset),
        };
        Ok(Node::new(place, &self.install, &self.home.account))
    }

    fn configure(&self, node: &Node, peers: &[String]) -> Result<()> {
        // Killed processes lose no data that the kernel has, and no test simulates a power failure.
        let settings = format!("fsync = off\n{}", self.options.postgresql);
        node.configure(self.options.preload, &settings)?;
        if self.options.preload {
            node.configure_pgraft(peers, self.options.failover, &self.options.pgraft)?;
        }
        if let Some(network) = &self.network {
            node.trust(&network.all_addresses())?;
        }
        self.share_secret(node)
    }

    /// As in a base backup after `pgraft_init()` on the primary.
    fn share_secret(&self, node: &Node) -> Result<()> {
        let is_witness = self.options.witness && node.id() > self.options.nodes;
        let file = if is_witness { node.place.folder.clone() } else { node.data() };
        let file = file.join("pgraft.token");
        self.network.iter().try_for_each(|_| node.account.write_private(&file, SECRET))
    }

    /// A data directory that all nodes copy, because initdb takes a second.
    fn template(&self) -> Result<PathBuf> {
        let name = format!("template-{}", self.install.version.replace(['/', ' '], "-"));
        let is_shared = self.options.initdb.is_empty();
        let folder = if is_shared { &self.home.folder } else { &self.folder }.join(&name);
        let doing = "lock the template of data directories";
        let lock = File::create(self.home.folder.join(format!("{name}.lock")))
            .map_err(Failure::while_doing(doing))?;
        lock.lock().map_err(Failure::while_doing(doing))?;
        if !folder.join("complete").exists() {
            remove_folder(&folder)?;
            let node = Node::new(Place::of_files(&folder), &self.install, &self.home.account);
            node.init_with(&self.options.initdb)?;
            self.home.account.write_file(&folder.join("complete"), "")?;
        }
        Ok(folder.join("data"))
    }
}

/// Runs a test on a cluster. Panics before the cluster is dropped, so that the logs are shown and
/// kept.
///
/// # Panics
/// If the cluster could not be created, or the test fails.
#[track_caller]
pub fn with(cluster: Result<Cluster>, test: impl FnOnce(&mut Cluster) -> Result<()>) {
    match cluster {
        Ok(mut cluster) => {
            if let Err(failure) = test(&mut cluster) {
                panic!("{failure}");
            }
        }
        Err(failure) => panic!("{failure}"),
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let failed = self.failed || std::thread::panicking();
        if failed {
            eprintln!("---- the cluster as it is now\n{}", self.table());
        }
        self.witness.iter_mut().for_each(Node::kill_all);
        for node in self.nodes.iter_mut().chain(&mut self.witness) {
            if failed {
                eprintln!("---- node {}, end of its log\n{}", node.id(), node.log_tail(25));
            }
            node.end();
        }
        self.disks.clear();
        if failed {
            for node in &self.nodes {
                // The files of `logging_collector`, if it is on.
                let _ = fs::rename(node.data().join("log"), node.place.folder.join("log"));
                let _ = remove_folder(&node.data()); // large, and not needed for the analysis
            }
            eprintln!("---- logs and Raft directories are kept in {}", self.folder.display());
            let _ = fs::remove_file(self.folder.join("owner")); // so that sweep() keeps the folder
        } else if std::env::var_os(KEEP).is_none() {
            let _ = remove_folder(&self.folder); // the next sweep tries again
        }
    }
}

/// Stops the servers and removes the folders of tests that were killed.
fn sweep(home: &Home, install: &Install) {
    for entry in fs::read_dir(&home.folder).into_iter().flatten().flatten() {
        let folder = entry.path();
        let Ok(owner) = fs::read_to_string(folder.join("owner")) else { continue };
        let mut fields = owner.split_whitespace();
        if is_alive(fields.next(), fields.next()) {
            continue;
        }
        for node in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let place = Place::of_files(&node.path());
            let _ = Node::new(place, install, &home.account).end_ramd(); // cleanup continues
            for process in Process::all_in_folder(&node.path().join("data")) {
                process.kill();
            }
        }
        let _ = remove_folder(&folder); // another test may sweep at the same time
    }
}
