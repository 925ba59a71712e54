//! Connections between nodes. Each is a TLS session; `wire` defines the messages.
//!
//! Every node connects to every other node. It sends on the connections that it established and
//! receives on those that it accepted. Threads:
//! - one accepts connections;
//! - one for each accepted connection only reads;
//! - two for each dialled address (`peer`). One connects and then blocks in a read, so that it
//!   notices a lost connection at once. The other sends packets from a bounded queue, so that a
//!   stopped peer does not delay others.
//!
//! Events go to the [`Sink`]. Every thread blocks in calls that have a deadline or that
//! [`Net::stop`] ends by shutting down the socket.
#![forbid(unsafe_code)]

mod authenticator;
mod counters;
mod frames;
mod gate;
mod handshake;
mod inbound;
mod inbounds;
mod log_limiter;
mod owner;
mod peer;
pub mod probe;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub use authenticator::{Authenticator, Proven};
pub use counters::{NetCounters, PeerCounters};
pub use gate::{Gate, Pass};
pub use inbounds::{
    CONNECTIONS_MAX, LINKS_PER_NODE_MAX, STRANGERS_MAX, UNKNOWN_MAX, UNKNOWN_PER_SOURCE_MAX,
    source_of,
};
pub use peer::{QUEUE_PACKETS_MAX, STEADY, backoff};

use crate::cluster::Address;
use crate::raft::{MEMBERS_MAX, NodeId};
use crate::security::Security;
use crate::sys;
use crate::tcp::lock;
pub use crate::tcp::{Body, Spawner};
use crate::wire::{Hello, Packet, Refusal};
use inbounds::Inbounds;
use log_limiter::LogLimiter;
use peer::Peer;

/// Each connection has one buffer of this size: for reading if it was accepted, otherwise for
/// writing. Each peer has one connection of both kinds.
pub const BUFFER_BYTES: usize = 128 << 10;
/// The most dialled addresses: those of 32 members, and as many from the configuration.
pub const PEERS_MAX: usize = 64;

/// A connection, unique while its [`Gate`] exists.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnId(pub u64);

/// An event of the network. A node may have several links in each direction; each event is about
/// the link with its `conn`.
#[derive(Clone, Debug)]
pub enum NetEvent {
    /// A handshake succeeded on both sides.
    Connected {
        /// The peer's introduction.
        hello: Hello,
        /// Outbound: the dialled address. Inbound: the address on which the peer listens, according
        /// to its introduction and its IP address.
        address: Option<Address>,
        /// The link.
        conn: ConnId,
        /// Whether this node established the link, and so can send on it.
        outbound: bool,
        /// How the peer was authenticated.
        proven: Proven,
    },
    /// A link for which there was a `Connected` has ended.
    Closed {
        /// The peer.
        node: NodeId,
        /// The link.
        conn: ConnId,
        /// As in `Connected`.
        outbound: bool,
    },
    /// The host at a dialled address refuses connections to the port. Reported for each attempt.
    PortRefused {
        /// The address.
        address: Address,
        /// The node that was last reached at this address.
        node: Option<NodeId>,
    },
    /// A handshake was refused. Refusals on accepted connections are reported only as often as they
    /// are logged.
    HandshakeRefused {
        /// The dialled address, or `None` if the connection was accepted.
        address: Option<Address>,
        /// The peer, or the node that was last reached at this address.
        node: Option<NodeId>,
        /// The reason.
        refusal: Refusal,
        /// Whether this node refused.
        by_us: bool,
    },
    /// This node has refused an authenticated one that reports later members or a later recovery
    /// ([`Gate::is_behind`]).
    Outdated {
        /// The introduction of that node.
        hello: Hello,
        /// The address at which it can be dialled.
        address: Option<Address>,
    },
    /// A packet was received.
    Packet {
        /// The sender, as authenticated in the handshake.
        from: NodeId,
        /// The link.
        conn: ConnId,
        /// The packet.
        packet: Packet,
        /// Its approximate size in memory.
        bytes: usize,
    },
}

/// Accepts an event, or returns false because its queue is full. Packets are then dropped;
/// `Connected`, `Closed`, `PortRefused` and refusals at a dialled address are repeated until
/// accepted.
pub type Sink = Arc<dyn Fn(NetEvent) -> bool + Send + Sync>;
/// Deadlines. Tests use shorter ones than the defaults.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// From accept or connect to the end of the handshake.
    pub handshake: Duration,
    /// After this time without data a link is dead. Peers send reports every second.
    pub silence: Duration,
    /// From the first byte of a frame to its last: 16 MiB at 5 Mbit/s.
    pub frame: Duration,
    /// For a write. If it is exceeded, the peer is stopped or unreachable.
    pub write: Duration,
    /// For establishing a connection. Below a second, so that `stop` can wait for it.
    pub connect: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            handshake: Duration::from_secs(5),
            silence: Duration::from_secs(5),
            frame: Duration::from_secs(30),
            write: Duration::from_secs(5),
            connect: Duration::from_millis(800),
        }
    }
}

/// Shared by all threads of the network.
struct Inner {
    gate: Arc<Gate>,
    authenticator: Mutex<Arc<Authenticator>>,
    sink: Sink,
    spawn: Spawner,
    counters: Arc<NetCounters>,
    limits: Limits,
    log_limiter: LogLimiter,
    inbounds: Arc<Inbounds>,
    peers: Mutex<BTreeMap<Address, Peer>>,
    /// The local addresses of the latest connections that this node has opened.
    opened: Mutex<VecDeque<SocketAddr>>,
}

impl Inner {
    fn is_stopping(&self) -> bool {
        self.inbounds.is_stopping()
    }

    /// The settings for a new connection.
    fn authenticator(&self) -> Arc<Authenticator> {
        lock(&self.authenticator).clone()
    }

    /// Repeats an event until it is accepted or the network stops. The thread of a connection may
    /// wait.
    fn emit(&self, event: NetEvent) {
        /// Short compared with the time that the receiver needs for a full queue.
        const PAUSE: Duration = Duration::from_millis(2);
        while !(self.sink)(event.clone()) && !self.inbounds.stopping_within(PAUSE) {}
    }

    /// Records a connection that this node has opened, and that may lead to itself.
    fn note_opened(&self, local: SocketAddr) {
        let mut opened = lock(&self.opened);
        opened.truncate(MEMBERS_MAX);
        opened.push_front(local);
    }

    /// A node has connected: it is up, so connect to it without a pause.
    fn heard_of(&self, node: NodeId) {
        lock(&self.peers).values().filter(|p| p.node() == Some(node)).for_each(Peer::wake);
    }

    /// A node sends nothing: connects to it again, which shows whether it is reachable.
    fn check_links(&self, node: NodeId) {
        lock(&self.peers).values().filter(|p| p.node() == Some(node)).for_each(Peer::retry_now);
    }
}

/// The parameters of [`Net::start`].
pub struct Setup<'a> {
    /// The deadlines.
    pub limits: Limits,
    /// The open port.
    pub listener: TcpListener,
    /// How peers are authenticated; see also [`Net::reload`].
    pub security: &'a Security,
    /// Decides which peers may connect.
    pub gate: Arc<Gate>,
    /// Accepts events.
    pub sink: Sink,
    /// Starts threads.
    pub spawn: Spawner,
    /// The counters to increment.
    pub counters: Arc<NetCounters>,
    /// For the random part of the pauses between attempts to connect.
    pub seed: u64,
}

/// The network of one node. Dropping it stops it.
pub struct Net {
    inner: Arc<Inner>,
    listener: Arc<TcpListener>,
    seed: u64,
}

impl Net {
    /// Opens the port. `SO_REUSEADDR` is set, as std does.
    pub fn listen(bind: &str, port: u16) -> io::Result<TcpListener> {
        TcpListener::bind((bind, port))
    }

    /// Starts to accept connections. Fails only if the system provides no thread or random numbers.
    pub fn start(setup: Setup<'_>) -> io::Result<Net> {
        let Setup { limits, listener, security, gate, sink, spawn, counters, seed } = setup;
        let inner = Arc::new(Inner {
            gate,
            authenticator: Mutex::new(Arc::new(Authenticator::new(security)?)),
            sink,
            spawn,
            counters,
            limits,
            log_limiter: LogLimiter::default(),
            inbounds: Arc::default(),
            peers: Mutex::default(),
            opened: Mutex::default(),
        });
        let listener = Arc::new(listener);
        let body = {
            let (inner, listener) = (inner.clone(), listener.clone());
            let accepting = inner.inbounds.accepting();
            Box::new(move || {
                accepting.run(&listener, |accepted| match accepted {
                    Ok((stream, from)) => inbounds::serve(&inner, stream, from),
                    Err(error) => {
                        counters::count(&inner.counters.accept_errors);
                        Err(error)
                    }
                });
            })
        };
        (inner.spawn)("pgraft listen".to_owned(), body)?;
        Ok(Net { inner, listener, seed })
    }

    /// Applies new security settings. Links that they do not allow are closed and established
    /// again.
    pub fn reload(&self, security: &Security) {
        let authenticator = match Authenticator::new(security) {
            Ok(authenticator) => Arc::new(authenticator),
            Err(error) => {
                return log::error!("could not apply the security settings: {error}");
            }
        };
        *lock(&self.inner.authenticator) = authenticator.clone();
        inbounds::reload(&self.inner.inbounds, &authenticator);
        lock(&self.inner.peers).values().for_each(|peer| peer.reload(&authenticator));
    }

    /// Stays connected to `address` until `hang_up`. Logs an error if there are too many addresses
    /// or the thread cannot be started.
    pub fn dial(&self, address: &Address) {
        let mut peers = lock(&self.inner.peers);
        if peers.contains_key(address) || self.inner.is_stopping() {
            return;
        }
        if peers.len() >= PEERS_MAX {
            log::error!("cannot connect to \"{address}\": there are already {PEERS_MAX} addresses");
            return;
        }
        let seed = self.seed.wrapping_add(self.inner.gate.next_conn().0 << 32);
        match Peer::start(&self.inner, address, seed) {
            Ok(peer) => drop(peers.insert(address.clone(), peer)),
            Err(error) => {
                log::error!("could not start a thread for connections to \"{address}\": {error}")
            }
        }
    }

    /// Closes the link to `address` and does not connect again.
    pub fn hang_up(&self, address: &Address) {
        // Dropping a peer ends it.
        drop(lock(&self.inner.peers).remove(address));
    }

    /// Connects to `address` without a pause. Closes an existing link first, unless it is new: only
    /// a new connection shows whether the host is still reachable.
    pub fn retry_now(&self, address: &Address) {
        if let Some(peer) = lock(&self.inner.peers).get(address) {
            peer.retry_now();
        }
    }

    /// Sends a packet to the node at `address` without blocking. If there is no link, its queue is
    /// full, or the packet is too long, drops and counts the packet and returns false.
    pub fn send(&self, address: &Address, packet: Packet) -> bool {
        let peers = lock(&self.inner.peers);
        let sent = peers.get(address).is_some_and(|peer| peer.send(packet));
        if !sent {
            counters::count(&self.inner.counters.sends_dropped);
        }
        sent
    }

    /// Closes the links that `node` has established. A removed node then learns of its removal when
    /// it connects again.
    pub fn disconnect(&self, node: NodeId) {
        inbounds::close_node(&self.inner.inbounds, node);
    }

    /// Closes the port and all connections without waiting. The threads end within a second, except
    /// while one resolves a host name.
    pub fn stop(&self) {
        self.inner.inbounds.stop();
        // Ends the blocked accept. Fails only if that happened before.
        let _ = sys::shutdown_listener(self.listener.as_fd());
        lock(&self.inner.peers).clear();
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        self.stop();
    }
}
