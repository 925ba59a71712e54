//! The link to one address. The dialling thread connects, performs the handshake and then blocks in
//! a read, which ends when the peer closes the connection; the peer never writes after the
//! handshake. The sending thread waits for packets and writes them.
//!
//! Usually the caller of [`Peer::send`] writes the packet itself if the socket takes it at once.
//! This saves waking a thread twice for each commit.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustls::Connection;

use super::authenticator::{Authenticator, Evidence, Unproven};
use super::counters::{PeerCounters, add, count};
use super::frames::Session;
use super::handshake::{self, Failed, Handshake};
use super::log_limiter::{Kind, Source};
use super::{BUFFER_BYTES, ConnId, Inner, NetEvent};
use crate::backoff::Backoff;
use crate::cluster::{Address, ServerMessage, Version};
use crate::queue::{Receiver, RecvTimeoutError, Sender, bounded};
use crate::raft::{Body, NodeId, Payload};
use crate::sys;
use crate::tcp::{TimedStream, lock};
use crate::wire::{
    self, FRAME_BYTES_MAX, FRAME_HEADER_BYTES, HANDSHAKE_BYTES_MAX, Packet, Refusal,
};

/// The most packets in the queue of a peer: more than its appends in flight and the heartbeats of a
/// second. Older packets are obsolete, and Raft sends them again.
pub const QUEUE_PACKETS_MAX: usize = 256;
/// The most bytes in the queue of a peer. An empty queue accepts a larger packet, and small packets
/// are always accepted, so that heartbeats are not lost behind entries.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// Packets of this size are small: a full queue of them has a megabyte.
const SMALL_PACKET_BYTES: usize = 4 << 10;
/// Larger packets are written by the sending thread, because copying them takes time.
const AT_ONCE_BYTES_MAX: usize = 64 << 10;
/// The most addresses that are tried for a host name.
const RESOLVED_MAX: usize = 4;
/// A link that lasted less than this does not count as working: pauses continue to grow.
/// `retry_now` does not close links that are younger.
pub const STEADY: Duration = Duration::from_secs(1);

/// The pauses between attempts to connect to one address.
pub fn backoff(seed: u64) -> Backoff {
    Backoff::new(Duration::from_millis(100), Duration::from_secs(2)).with_jitter(seed)
}

/// The reason for closing a link that new settings do not allow.
const RELOADED: &str = "the security settings have changed";

struct Queued {
    conn: ConnId,
    weight: usize,
    /// `None`: [`Shared::out`] has the rest of a packet that the socket did not take at once.
    packet: Option<Packet>,
}

/// Keeps the connection to one address. Dropping it closes the connection.
pub(super) struct Peer {
    shared: Arc<Shared>,
    queue: Sender<Queued>,
    wake: Sender<()>,
}

struct Shared {
    current: Mutex<Current>,
    /// The link that accepts packets, or 0.
    conn: AtomicU64,
    /// The bytes in the queue and in `out`. Only decremented while `out` is locked.
    queued_bytes: AtomicUsize,
    /// Encrypted bytes that are being written. The writer holds the lock until it has written them.
    /// Otherwise empty, or the rest of a packet for which there is a `Queued` without a packet.
    out: Mutex<Vec<u8>>,
    /// The node that was last reached, or 0.
    node: AtomicU32,
}

#[derive(Default)]
struct Current {
    /// The connection is no longer wanted.
    ended: bool,
    /// Set while there is a connection.
    socket: Option<Arc<TcpStream>>,
    /// Set after the handshake.
    link: Option<Arc<Link>>,
}

struct Link {
    conn: ConnId,
    /// The version in which packets are encoded.
    version: Version,
    stream: Arc<TcpStream>,
    /// Lock [`Shared::out`] first: records must be written in the order in which they are
    /// encrypted.
    tls: Mutex<Connection>,
    evidence: Evidence,
    counters: Arc<PeerCounters>,
    since: Instant,
    /// Why this node closed the link.
    fault: Mutex<Option<String>>,
}

impl Link {
    /// Encrypts the bytes of `out` from `start` on, in place.
    fn encrypt(&self, out: &mut Vec<u8>, start: usize) -> io::Result<()> {
        let mut tls = lock(&self.tls);
        tls.writer().write_all(&out[start..])?;
        out.truncate(start);
        while tls.wants_write() {
            tls.write_tls(out)?;
        }
        Ok(())
    }

    fn close(&self, why: String) {
        lock(&self.fault).get_or_insert(why);
        // Ends the read of the dialling thread. Fails only if the socket is closed already.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

impl Peer {
    /// Starts the two threads.
    pub(super) fn start(net: &Arc<Inner>, address: &Address, seed: u64) -> io::Result<Peer> {
        let shared = Arc::new(Shared {
            current: Mutex::default(),
            conn: AtomicU64::new(0),
            queued_bytes: AtomicUsize::new(0),
            out: Mutex::default(),
            node: AtomicU32::new(0),
        });
        let (queue, packets) = bounded(QUEUE_PACKETS_MAX);
        let (wake, woken) = bounded(1);
        let send = {
            let (net, shared) = (net.clone(), shared.clone());
            Box::new(move || send_all(&net, &shared, &packets))
        };
        (net.spawn)(format!("pgraft to {address}"), send)?;
        let mut dialler = Dialler {
            net: net.clone(),
            shared: shared.clone(),
            address: address.clone(),
            woken,
            backoff: backoff(seed),
            resolved: Vec::new(),
        };
        // If this fails, dropping `queue` ends the sending thread.
        (net.spawn)(format!("pgraft dial {address}"), Box::new(move || dialler.run()))?;
        Ok(Peer { shared, queue, wake })
    }

    /// The node that was last reached.
    pub(super) fn node(&self) -> Option<NodeId> {
        self.shared.node()
    }

    /// Ends the pause before the next attempt.
    pub(super) fn wake(&self) {
        // If the queue is full, the thread is about to wake up.
        let _ = self.wake.try_send(());
    }

    /// See [`super::Net::retry_now`].
    pub(super) fn retry_now(&self) {
        let link = lock(&self.shared.current).link.clone();
        match link {
            None => self.wake(),
            Some(link) if link.since.elapsed() >= STEADY => {
                link.close("a new connection is made to check the peer".to_owned());
            }
            Some(_) => {}
        }
    }

    /// See [`super::Net::reload`].
    pub(super) fn reload(&self, authenticator: &Authenticator) {
        let link = lock(&self.shared.current).link.clone();
        match link {
            None => self.wake(),
            Some(link) if authenticator.judge(&link.evidence).is_err() => {
                link.close(RELOADED.into())
            }
            Some(_) => {}
        }
    }

    /// See [`super::Net::send`].
    pub(super) fn send(&self, packet: Packet) -> bool {
        let conn = self.shared.conn.load(Ordering::Acquire);
        if conn == 0 {
            return false;
        }
        let weight = weight(&packet);
        let queued = &self.shared.queued_bytes;
        if weight <= AT_ONCE_BYTES_MAX
            && let Ok(mut out) = self.shared.out.try_lock()
            && queued.load(Ordering::Relaxed) == 0
            && let Some(link) = self.shared.link(ConnId(conn))
        {
            return self.send_at_once(&link, &mut out, &packet);
        }
        let before = queued.fetch_add(weight, Ordering::Relaxed);
        let room = before == 0 || before + weight <= QUEUE_BYTES_MAX;
        let fits = weight <= FRAME_BYTES_MAX as usize && (room || weight <= SMALL_PACKET_BYTES);
        let packet = Some(packet);
        if fits && self.queue.try_send(Queued { conn: ConnId(conn), weight, packet }).is_ok() {
            return true;
        }
        queued.fetch_sub(weight, Ordering::Relaxed);
        if let Some(link) = &lock(&self.shared.current).link {
            count(&link.counters.dropped);
        }
        false
    }

    /// Writes the packet without waiting. The sending thread writes the rest if the socket does not
    /// take all of it.
    fn send_at_once(&self, link: &Link, out: &mut Vec<u8>, packet: &Packet) -> bool {
        if !packet.fits(link.version) {
            return false;
        }
        wire::frame(|body| wire::encode_for(link.version, packet, body), out);
        let frame_bytes = out.len() as u64;
        let sent = match link.encrypt(out, 0).and_then(|()| sys::send_now(link.stream.as_fd(), out))
        {
            Ok(sent) => sent,
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                0
            }
            Err(error) => {
                out.clear();
                link.close(error.to_string());
                return false;
            }
        };
        out.drain(..sent);
        if !out.is_empty() {
            let rest = Queued { conn: link.conn, weight: out.len(), packet: None };
            self.shared.queued_bytes.fetch_add(rest.weight, Ordering::Relaxed);
            if self.queue.try_send(rest).is_err() {
                // Cannot happen: the queue is empty, because it has no bytes.
                link.close("the queue is full".to_owned());
            }
        }
        count(&link.counters.messages_sent);
        add(&link.counters.bytes_sent, frame_bytes);
        true
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        // Both threads wake up because the sending ends of their queues are dropped with `self`.
        let mut current = lock(&self.shared.current);
        current.ended = true;
        self.shared.conn.store(0, Ordering::Release);
        if let Some(socket) = &current.socket {
            // Fails only if it is closed already.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

/// The approximate size of a packet in memory. Never less than its size on the wire.
pub(super) fn weight(packet: &Packet) -> usize {
    const SMALL: usize = 128;
    let entry = |payload: &Payload| match payload {
        Payload::Empty => SMALL,
        Payload::Command(command) => SMALL + command.len(),
        Payload::Membership { command, .. } => 4 * SMALL + command.len(),
    };
    let entries = match packet {
        Packet::Raft(message) => match &message.body {
            Body::AppendEntries { entries, .. } => entries.as_slice(),
            _ => &[],
        },
        Packet::Genesis(genesis) => std::slice::from_ref(genesis),
        Packet::Report { no_primary, .. } => return SMALL + 2 * no_primary.len(),
        Packet::Server(ServerMessage::FailoverSlots { slots, .. }) => {
            return SMALL + 96 * slots.len();
        }
        Packet::Forming { .. } | Packet::WalStatusRequest(_) | Packet::Server(_) => &[],
        Packet::LastCommitRequest { .. } | Packet::LastCommit { .. } => &[],
        Packet::Members(members) => return SMALL + 32 * members.directories.len(),
        Packet::WalStatus { status, .. } => {
            return SMALL + status.blocker.len() + 16 * status.position.history.len();
        }
        // SQL functions limit the length of these texts.
        Packet::Forward { .. } | Packet::Answer { .. } => return 8 * SMALL,
    };
    SMALL + entries.iter().map(|e| entry(&e.payload)).sum::<usize>()
}

impl Shared {
    fn node(&self) -> Option<NodeId> {
        NodeId::new(self.node.load(Ordering::Relaxed).into())
    }

    /// Returns the link `conn` if it is still the current one.
    fn link(&self, conn: ConnId) -> Option<Arc<Link>> {
        lock(&self.current).link.as_ref().filter(|link| link.conn == conn).cloned()
    }

    /// Records the socket, so that dropping the `Peer` closes it. False if the `Peer` was dropped.
    fn open(&self, socket: &Arc<TcpStream>) -> bool {
        let mut current = lock(&self.current);
        if !current.ended {
            current.socket = Some(socket.clone());
        }
        !current.ended
    }

    /// Lets the link accept packets. False if the `Peer` was dropped.
    fn establish(&self, link: &Arc<Link>) -> bool {
        let mut current = lock(&self.current);
        if !current.ended {
            current.link = Some(link.clone());
            self.conn.store(link.conn.0, Ordering::Release);
        }
        !current.ended
    }

    fn close(&self) {
        let mut current = lock(&self.current);
        self.conn.store(0, Ordering::Release);
        current.link = None;
        if let Some(socket) = current.socket.take() {
            // The sending thread may still use the stream.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

/// The body of the sending thread, which ends when the `Peer` is dropped.
fn send_all(net: &Inner, shared: &Shared, packets: &Receiver<Queued>) {
    while let Ok(first) = packets.recv() {
        let mut out = lock(&shared.out);
        let Some(link) = shared.link(first.conn) else {
            shared.queued_bytes.fetch_sub(first.weight, Ordering::Relaxed);
            count(&net.counters.sends_dropped);
            // These bytes may be the rest of a packet.
            out.clear();
            continue;
        };
        let (mut messages, mut next) = (0, Some(first));
        let rest = out.len();
        // Packets that were queued meanwhile are written together.
        while let Some(queued) = next.take() {
            shared.queued_bytes.fetch_sub(queued.weight, Ordering::Relaxed);
            if queued.conn != link.conn {
                count(&net.counters.sends_dropped);
                count(&link.counters.dropped);
            } else if let Some(packet) = queued.packet.as_ref().filter(|it| it.fits(link.version)) {
                wire::frame(|body| wire::encode_for(link.version, packet, body), &mut out);
                messages += 1;
            }
            if out.len() < BUFFER_BYTES / 2 {
                next = packets.try_recv().ok();
            }
        }
        let frame_bytes = (out.len() - rest) as u64;
        let written = link
            .encrypt(&mut out, rest)
            .and_then(|()| TimedStream::within(&link.stream, net.limits.write).write_all(&out));
        match written {
            Ok(()) => {
                add(&link.counters.messages_sent, messages);
                add(&link.counters.bytes_sent, frame_bytes);
            }
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                link.close(format!(
                    "the peer received nothing for {} s",
                    net.limits.write.as_secs_f32()
                ));
            }
            Err(error) => link.close(error.to_string()),
        }
        out.clear();
        out.shrink_to(BUFFER_BYTES);
    }
}

/// Stores the resolver's answer. The address that worked last stays first. If the resolver fails,
/// the previous addresses stay in use.
fn update_resolved(
    resolved: &mut Vec<SocketAddr>,
    found: io::Result<impl Iterator<Item = SocketAddr>>,
) -> io::Result<()> {
    match found {
        Ok(found) => {
            let worked = resolved.first().copied();
            *resolved = found.take(RESOLVED_MAX).collect();
            resolved.sort_by_key(|to| Some(*to) != worked);
            Ok(())
        }
        Err(error) if resolved.is_empty() => Err(error),
        Err(_) => Ok(()),
    }
}

struct Dialler {
    net: Arc<Inner>,
    shared: Arc<Shared>,
    address: Address,
    woken: Receiver<()>,
    backoff: Backoff,
    /// The addresses of the host. The one that worked last is the first.
    resolved: Vec<SocketAddr>,
}

impl Dialler {
    /// The body of the dialling thread, which ends when the `Peer` is dropped.
    fn run(&mut self) {
        loop {
            self.attempt();
            self.shared.close();
            if lock(&self.shared.current).ended || self.net.is_stopping() {
                return;
            }
            match self.woken.recv_timeout(self.backoff.next_pause()) {
                Ok(()) => self.backoff.retry_soon(),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Connects. If this succeeds, returns when the link ends.
    fn attempt(&mut self) {
        let authenticator = self.net.authenticator();
        let connected = match self.resolve(&authenticator) {
            Ok(Ok(())) => self.connect(),
            Ok(Err(unproven)) => return self.report(unproven.into()),
            Err(error) => Err(error),
        };
        let stream = match connected {
            Ok(stream) => Arc::new(stream),
            Err(error) => {
                log::debug!("could not connect to \"{}\": {error}", self.address);
                if error.kind() == ErrorKind::ConnectionRefused {
                    let node = self.shared.node();
                    self.net.emit(NetEvent::PortRefused { address: self.address.clone(), node });
                }
                return;
            }
        };
        // Only latency is lost if it fails.
        let _ = stream.set_nodelay(true);
        stream.local_addr().into_iter().for_each(|local| self.net.note_opened(local));
        if !self.shared.open(&stream) {
            return;
        }
        let conn = self.net.gate.next_conn();
        match self.shake_hands(&stream, conn, &authenticator) {
            Ok((accepted, tls)) => self.linked(stream, conn, accepted, tls),
            Err(failed) => self.report(failed),
        }
    }

    /// Tries all addresses. The error is `ConnectionRefused` only if every address refuses.
    fn connect(&mut self) -> io::Result<TcpStream> {
        let mut worst: Option<io::Error> = None;
        for at in 0..self.resolved.len() {
            let to = self.resolved[at];
            match TcpStream::connect_timeout(&to, self.net.limits.connect) {
                // If the port is in the ephemeral range and nobody listens there, TCP can connect
                // the socket to itself.
                Ok(stream) if stream.local_addr()? == to => {
                    worst.get_or_insert(ErrorKind::ConnectionRefused.into());
                }
                Ok(stream) => {
                    self.resolved.swap(0, at);
                    return Ok(stream);
                }
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                    worst.get_or_insert(error);
                }
                Err(error) => worst = Some(error),
            }
            if lock(&self.shared.current).ended {
                break;
            }
        }
        Err(worst.unwrap_or_else(|| io::Error::other("the host has no address")))
    }

    /// Resolves the host name, whose addresses may change. Blocks. The inner error means that the
    /// settings allow a connection to none of the addresses.
    fn resolve(&mut self, authenticator: &Authenticator) -> io::Result<Result<(), Unproven>> {
        let found = (self.address.host(), self.address.port()).to_socket_addrs();
        update_resolved(&mut self.resolved, found)?;
        let mut refused = Ok(());
        self.resolved.retain(|to| {
            let admitted = authenticator.admits(to.ip());
            let keep = admitted.is_ok();
            refused = admitted.and(refused.clone());
            keep
        });
        Ok(if self.resolved.is_empty() { refused } else { Ok(()) })
    }

    fn shake_hands(
        &self,
        stream: &TcpStream,
        conn: ConnId,
        authenticator: &Authenticator,
    ) -> Result<(handshake::Peer, Connection), Failed> {
        let lost = |error: &dyn std::fmt::Display| Failed::Lost(error.to_string());
        let ip = stream.peer_addr().map_err(|error| lost(&error))?.ip();
        let tls = authenticator.dialler(ip).map_err(|error| lost(&error))?;
        let bytes = HANDSHAKE_BYTES_MAX as usize + FRAME_HEADER_BYTES;
        let mut session = Session::new(stream, tls, bytes);
        let deadline = Instant::now() + self.net.limits.handshake;
        let gate = &self.net.gate;
        let accepted = Handshake { session: &mut session, authenticator, gate, conn, ip, deadline }
            .dial(&self.address, self.shared.node())?;
        match session.into_writer() {
            Some(tls) => Ok((accepted, tls)),
            None => Err(Failed::Lost("the peer sent data after its answer".to_owned())),
        }
    }

    /// Runs a link until it ends.
    fn linked(
        &mut self,
        stream: Arc<TcpStream>,
        conn: ConnId,
        accepted: handshake::Peer,
        tls: Connection,
    ) {
        let handshake::Peer { hello, pass, evidence, proven } = accepted;
        let node = hello.node;
        let counters = self.net.counters.peer_or_new(node);
        count(&counters.connects);
        let fault = Mutex::new(None);
        let since = Instant::now();
        let tls = Mutex::new(tls);
        let version = self.net.gate.hello(None).versions.common(&hello.versions);
        let link = Arc::new(Link { conn, version, stream, tls, evidence, counters, since, fault });
        self.shared.node.store(node.get(), Ordering::Relaxed);
        if !self.shared.establish(&link) {
            return;
        }
        log::info!("connected to node {node} at \"{}\"", self.address);
        let address = Some(self.address.clone());
        self.net.emit(NetEvent::Connected { hello, address, conn, outbound: true, proven });
        if self.net.authenticator().judge(&link.evidence).is_err() {
            // The settings may have changed during the handshake.
            link.close(RELOADED.into());
        }
        let end = self.watch(&link);
        self.shared.close();
        if !lock(&self.shared.current).ended {
            log::info!("lost the connection to node {node} at \"{}\": {end}", self.address);
        }
        drop(pass);
        self.net.emit(NetEvent::Closed { node, conn, outbound: true });
        if since.elapsed() >= STEADY {
            self.backoff.retry_soon();
        }
    }

    /// Waits until the link ends; returns the reason.
    fn watch(&self, link: &Link) -> String {
        let mut stream = &*link.stream;
        let received = stream.set_read_timeout(None).and_then(|()| stream.read_exact(&mut [0]));
        let end = match received {
            Ok(()) => {
                count(&self.net.counters.bad_frames);
                count(&link.counters.errors);
                "the peer sent data, although it only receives on this connection".to_owned()
            }
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                "the peer closed the connection".to_owned()
            }
            Err(error) => error.to_string(),
        };
        match lock(&link.fault).take() {
            Some(fault) => {
                count(&link.counters.errors);
                fault
            }
            None => end,
        }
    }

    /// Counts, logs and reports a failed handshake.
    fn report(&mut self, failed: Failed) {
        let (net, address) = (&self.net, &self.address);
        if lock(&self.shared.current).ended {
            return;
        }
        let source = Source::Dialled(address.clone());
        let may_log = |kind| net.log_limiter.may_log(source, kind);
        match failed {
            Failed::Refused { refusal, by_us, node, why, .. } => {
                self.backoff.refused();
                if refusal != Refusal::Oneself {
                    count(&net.counters.handshakes_refused);
                    let action = if by_us { "refused the node" } else { "refused by the node" };
                    if let Some(more) = may_log(Kind::Refused(refusal as u8)) {
                        log::warn!("{action} at \"{address}\": {why}{more}");
                    }
                }
                let address = Some(address.clone());
                net.emit(NetEvent::HandshakeRefused { address, node, refusal, by_us });
            }
            Failed::Bad(error) => {
                self.backoff.refused();
                count(&net.counters.bad_frames);
                if let Some(more) = may_log(Kind::BadFrame) {
                    log::warn!("the server at \"{address}\" is not a pgraft node: {error}{more}");
                }
            }
            // The peer's server is probably starting or stopping.
            Failed::Lost(why) => {
                count(&net.counters.handshakes_failed);
                log::debug!("handshake with \"{address}\" failed: {why}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_resolver_leaves_the_last_addresses_in_use() {
        let address = |n: u8| SocketAddr::from(([127, 0, 0, n], 7400));
        let answer = |numbers: &[u8]| Ok(numbers.iter().map(|n| address(*n)).collect::<Vec<_>>());
        let mut resolved = Vec::new();
        let mut update = |found: io::Result<Vec<SocketAddr>>| {
            let result = update_resolved(&mut resolved, found.map(Vec::into_iter));
            result.map(|()| resolved.clone()).map_err(|error| error.kind())
        };
        let failure = || Err(ErrorKind::TimedOut.into());
        assert_eq!(update(failure()), Err(ErrorKind::TimedOut));
        assert_eq!(update(answer(&[1, 2])), Ok(vec![address(1), address(2)]));
        assert_eq!(update(failure()), Ok(vec![address(1), address(2)]));
        assert_eq!(update(answer(&[3, 1])), Ok(vec![address(1), address(3)]));
    }
}
