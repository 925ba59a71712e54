//! A network for a cluster in which tests can cause partitions: each node has a network namespace,
//! and a bridge in another namespace connects them. The test has its own address, which only
//! [`Cluster::silence`](crate::Cluster::silence) cuts off.
//!
//! A cut is a permanent entry in a node's neighbor table, which assigns an unused MAC to the
//! address of the other node. Packets in this direction are lost, so connections stall, but are
//! neither refused nor reset. This needs neither netfilter nor traffic control.
//!
//! Needs root and `ip` (iproute2). All names contain the test's pid, so that [`sweep`] can remove
//! the namespaces of tests that were killed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::owner::{is_alive, this_process};
use crate::{Failure, Result};

/// The folder in which `ip netns` keeps the namespaces.
const NAMES: &str = "/run/netns";
/// The prefix of all namespaces: `pgraft.PID.START.BLOCK.WHO`.
const PREFIX: &str = "pgraft.";
/// The networks are 10.79.0.0/24 and the following ones, one for each block of ports.
const FIRST_NETWORK: u16 = 79;
/// The last part of the test's own address.
pub(crate) const OBSERVER: u32 = 254;
/// No interface has this address.
const NOBODY: &str = "02:00:00:00:00:fe";

/// A network namespace, by its name.
#[derive(Clone, Debug)]
pub struct Namespace(String);

impl Namespace {
    /// Runs `what` on a thread in this namespace, which its processes and connections use, too.
    pub fn enter<T: Send>(&self, what: impl FnOnce() -> T + Send) -> Result<T> {
        let file = Path::new(NAMES).join(&self.0);
        let doing = || format!("enter the network namespace \"{}\"", self.0);
        let file = File::open(file).map_err(Failure::while_doing(doing()))?;
        std::thread::scope(|scope| {
            let inside = scope.spawn(|| {
                move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
                    .map_err(Failure::while_doing(doing()))?;
                Ok(what())
            });
            inside.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Runs a program of iproute2 in this namespace. Spaces separate the arguments.
    pub fn run(&self, program: &str, arguments: &str) -> Result<()> {
        ip(&[], &format!("netns exec {} {program} {arguments}\n", self.0))
    }

    /// Runs commands of `ip` in this namespace, one in each line.
    fn ip(&self, commands: &str) -> Result<()> {
        ip(&["-n", &self.0], commands)
    }
}

/// The network of a cluster. Dropping the value removes it.
#[derive(Debug)]
pub struct Network {
    /// The number of the network, which is unique on this machine.
    block: u16,
    nodes: BTreeSet<u32>,
    /// The pairs of sender and receiver between which packets are lost.
    cuts: BTreeSet<(u32, u32)>,
}

impl Network {
    /// Creates an empty network. `block` must be unique on this machine.
    pub fn make(block: u16) -> Result<Network> {
        // `make test` must work for all users, also if CI runs it as root.
        if !rustix::process::geteuid().is_root()
            || std::env::var_os("PGRAFT_WITHOUT_ROOT").is_some()
        {
            return Err(Failure::new(
                "this test cuts networks, and makes network namespaces for it: run it as root",
            ));
        }
        sweep();
        let network = Network { block, nodes: BTreeSet::new(), cuts: BTreeSet::new() };
        let (bridge, end) = (network.bridge(), network.observer_end());
        ip(&[], &format!("netns add {}\n", bridge.0))?;
        bridge.ip(&format!(
            "link add bridge type bridge\n\
             link set bridge up\n\
             link add observer type veth peer name {end} netns {}\n\
             link set observer master bridge up\n",
            std::process::id(),
        ))?;
        let address = network.observer();
        ip(&[], &format!("address add {address}/24 dev {end}\nlink set {end} up\n"))?;
        Ok(network)
    }

    /// Adds a node's namespace.
    pub fn add(&mut self, id: u32) -> Result<()> {
        let (inside, address) = (self.namespace(id), self.address(id));
        self.nodes.insert(id);
        ip(&[], &format!("netns add {}\n", inside.0))?;
        self.bridge().ip(&format!(
            "link add node{id} type veth peer name eth0 netns {}\n\
             link set node{id} master bridge up\n",
            inside.0,
        ))?;
        inside.ip(&format!("link set lo up\naddress add {address}/24 dev eth0\nlink set eth0 up\n"))
    }

    /// A node's namespace.
    pub fn namespace(&self, id: u32) -> Namespace {
        self.named(&id.to_string())
    }

    /// A node's address.
    pub fn address(&self, id: u32) -> String {
        let (high, low) = (FIRST_NETWORK + self.block / 256, self.block % 256);
        format!("10.{high}.{low}.{id}")
    }

    /// The test's address.
    pub fn observer(&self) -> String {
        self.address(OBSERVER)
    }

    /// All addresses in the format of pg_hba.conf.
    pub fn all_addresses(&self) -> String {
        format!("{}/24", self.address(0))
    }

    /// Drops packets from `from` to `to`.
    pub fn cut(&mut self, from: u32, to: u32) -> Result<()> {
        self.cuts.insert((from, to));
        let to = self.address(to);
        self.namespace(from)
            .ip(&format!("neighbour replace {to} lladdr {NOBODY} nud permanent dev eth0\n"))
    }

    /// Stops dropping packets from `from` to `to`.
    pub fn mend(&mut self, from: u32, to: u32) -> Result<()> {
        if !self.cuts.remove(&(from, to)) {
            return Ok(());
        }
        let to = self.address(to);
        self.namespace(from).ip(&format!("neighbour delete {to} dev eth0\n"))
    }

    /// Keeps `from` from connecting to `host:port`, as a firewall does. That host can still connect
    /// to `from`.
    pub fn close_port(&self, from: u32, address: &str) -> Result<()> {
        let to = address.replace(':', " ipproto tcp dport ");
        self.namespace(from).ip(&format!("rule add to {to} prohibit\n"))
    }

    /// The pairs of sender and receiver between which packets are lost.
    pub fn cuts(&self) -> &BTreeSet<(u32, u32)> {
        &self.cuts
    }

    fn bridge(&self) -> Namespace {
        self.named("bridge")
    }

    fn named(&self, who: &str) -> Namespace {
        Namespace(format!("{PREFIX}{}.{}.{who}", this_process('.'), self.block))
    }

    /// The name of the test's interface, of at most 15 letters.
    fn observer_end(&self) -> String {
        observer_end(&std::process::id().to_string(), &self.block.to_string())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Removed first and separately: a namespace exists until its last process ends, and another
        // test may use the address then.
        let _ = ip(&[], &format!("link delete {}\n", self.observer_end())); // may not exist
        let nodes = self.nodes.iter().map(|id| self.namespace(*id));
        for namespace in nodes.chain([self.bridge()]) {
            let _ = ip(&[], &format!("netns delete {}\n", namespace.0)); // the next sweep tries
        }
    }
}

fn observer_end(pid: &str, block: &str) -> String {
    format!("pgr{pid}x{block}")
}

/// Removes the namespaces of tests that have ended.
fn sweep() {
    for entry in fs::read_dir(NAMES).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let fields: Vec<&str> = name.split('.').collect();
        let ["pgraft", pid, started, block, who] = fields[..] else { continue };
        if is_alive(Some(pid), Some(started)) {
            continue;
        }
        // Another test may sweep at the same time.
        if who == "bridge" {
            let _ = ip(&[], &format!("link delete {}\n", observer_end(pid, block)));
        }
        let _ = ip(&[], &format!("netns delete {name}\n"));
    }
}

/// Runs commands of `ip`, one in each line.
fn ip(options: &[&str], commands: &str) -> Result<()> {
    let doing = || "run \"ip\" (of the package iproute2)";
    let mut child = Command::new(program())
        .args(options)
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(Failure::while_doing(doing()))?;
    if let Some(mut input) = child.stdin.take() {
        let _ = input.write_all(commands.as_bytes()); // if ip has ended, its output has the reason
    }
    let output = child.wait_with_output().map_err(Failure::while_doing(doing()))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(Failure::new(format!("ip failed: {} in:\n{commands}", said.trim())))
}

/// The path of `ip`, which may not be in root's PATH.
fn program() -> PathBuf {
    let places = ["/usr/sbin/ip", "/sbin/ip", "/usr/bin/ip"].map(PathBuf::from);
    places.into_iter().find(|place| place.exists()).unwrap_or_else(|| PathBuf::from("ip"))
}
