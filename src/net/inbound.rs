//! The body of the thread of an accepted connection. After the handshake it only reads.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use super::counters::{PeerCounters, add, count};
use super::frames::{Patience, ReadError, Session};
use super::handshake::{Failed, Handshake, Peer};
use super::inbounds::{Inbound, establish, has_link_from, source_of};
use super::log_limiter::{Kind, Source};
use super::peer::weight;
use super::{BUFFER_BYTES, ConnId, Inner, NetEvent};
use crate::cluster::Address;
use crate::raft::NodeId;
use crate::tcp::{Accepted, lock};
use crate::wire::{
    self, DecodeError, FRAME_BYTES_MAX, FRAME_HEADER_BYTES, HANDSHAKE_BYTES_MAX, Hello, Refusal,
};

/// Runs the connection from the handshake to its end.
pub(super) fn run(net: &Arc<Inner>, accepted: &Accepted<Inbound>, from: SocketAddr) {
    let (stream, conn) = (&*accepted.stream, ConnId(accepted.id));
    // Only latency is lost if it fails.
    let _ = stream.set_nodelay(true);
    let authenticator = net.authenticator();
    let tls = match authenticator.listener() {
        Ok(tls) => tls,
        Err(error) => return report(net, from, Failed::Lost(error.to_string())),
    };
    let bytes = HANDSHAKE_BYTES_MAX as usize + FRAME_HEADER_BYTES;
    let mut session = Session::new(stream, tls, bytes);
    let mut handshake = Handshake {
        session: &mut session,
        authenticator: &authenticator,
        gate: &net.gate,
        conn,
        ip: from.ip(),
        deadline: Instant::now() + net.limits.handshake,
    };
    let peer = match handshake.listen(net) {
        Ok(peer) => peer,
        Err(failed) => return report(net, from, failed),
    };
    drop(authenticator);
    let Peer { hello, pass, evidence, proven } = peer;
    let member = net.gate.is_member(hello.node);
    if !establish(accepted, &net.inbounds, hello.dialled.clone(), member, evidence.clone())
        // The settings may have changed during the handshake.
        || net.authenticator().judge(&evidence).is_err()
    {
        return;
    }
    session.admit(BUFFER_BYTES);
    let node = hello.node;
    log::debug!("node {node} connected from {from}");
    let counters = net.counters.peer_or_new(node);
    let address = address_of(&hello, from);
    net.emit(NetEvent::Connected { hello: hello.clone(), address, conn, outbound: false, proven });
    net.heard_of(node);
    let end = receive(net, (conn, from), &hello, &mut session, &counters);
    report_end(net, from, &hello, &counters, end);
    drop(pass);
    net.emit(NetEvent::Closed { node, conn, outbound: false });
}

/// The address at which a node can be dialled.
fn address_of(hello: &Hello, from: SocketAddr) -> Option<Address> {
    let reached = || Address::new(&from.ip().to_string(), hello.raft_port).ok();
    hello.raft_address.clone().or_else(reached)
}

/// Logs that a packet was ignored.
fn log_unknown(net: &Inner, node: NodeId, from: SocketAddr, what: &str) {
    if let Some(more) = net.log_limiter.may_log(Source::Ip(source_of(from.ip())), Kind::Unknown) {
        log::warn!("ignoring a message from node {node} at {from}: unknown {what}{more}");
    }
}

/// Delivers packets until the connection ends; returns the reason.
fn receive(
    net: &Inner,
    (conn, from): (ConnId, SocketAddr),
    hello: &Hello,
    session: &mut Session<'_>,
    counters: &PeerCounters,
) -> ReadError {
    let patience = Patience::Idle { silence: net.limits.silence, frame: net.limits.frame };
    let version = net.gate.hello(None).versions.common(&hello.versions);
    loop {
        let body = match session.next(FRAME_BYTES_MAX, patience) {
            Ok(body) => body,
            Err(end) => return end,
        };
        let bytes = FRAME_HEADER_BYTES + body.len();
        count(&counters.messages_received);
        add(&counters.bytes_received, bytes as u64);
        let packet = match wire::decode_of::<wire::Packet>(version, body) {
            Ok(packet) => packet,
            // Closing the connection would not help: the node sends the next one on a new one.
            Err(DecodeError::Unknown(what)) => {
                log_unknown(net, hello.node, from, what);
                continue;
            }
            Err(error) => return ReadError::Frame(error),
        };
        let bytes = bytes.max(weight(&packet));
        let packet = NetEvent::Packet { from: hello.node, conn, packet, bytes };
        if !(net.sink)(packet) {
            count(&counters.dropped);
            count(&net.counters.received_dropped);
        }
    }
}

/// Counts and logs the end of a link. If the peer was silent, checks the link in the other
/// direction.
fn report_end(
    net: &Inner,
    from: SocketAddr,
    hello: &Hello,
    counters: &PeerCounters,
    end: ReadError,
) {
    let node = hello.node;
    match &end {
        ReadError::Frame(_) | ReadError::Tls(_) | ReadError::TooMuch => {
            count(&net.counters.bad_frames);
            count(&counters.errors);
            let source = Source::Ip(source_of(from.ip()));
            if let Some(more) = net.log_limiter.may_log(source, Kind::BadFrame) {
                log::warn!("closed the connection from node {node} at {from}: {end}{more}");
            }
            return;
        }
        ReadError::Closed => {}
        ReadError::TimedOut => {
            count(&counters.errors);
            // The host may be unreachable. Then packets to the node are lost, too.
            net.check_links(node);
        }
        ReadError::Cut | ReadError::Io(_) => count(&counters.errors),
    }
    log::debug!("the connection from node {node} at {from} ended: {end}");
}

/// Counts, logs and reports a failed handshake.
fn report(net: &Inner, from: SocketAddr, failed: Failed) {
    if net.is_stopping() {
        return;
    }
    let source = Source::Ip(source_of(from.ip()));
    let may_log = |kind| net.log_limiter.may_log(source, kind);
    match failed {
        Failed::Refused { refusal: Refusal::Oneself, .. } => {}
        Failed::Refused { refusal, by_us, node, why, hello } => {
            count(&net.counters.handshakes_refused);
            if let Some(hello) = hello.filter(|it| net.gate.is_behind(it)) {
                net.emit(NetEvent::Outdated { address: address_of(&hello, from), hello: *hello });
            }
            let Some(more) = may_log(Kind::Refused(refusal as u8)) else { return };
            if by_us {
                log::warn!("refused a connection from {from}: {why}{more}");
            } else {
                log::warn!("the node at {from} refused this node: {why}{more}");
            }
            // Reported only as often as logged, so that unknown peers cannot fill the queue of
            // events.
            let event = NetEvent::HandshakeRefused { address: None, node, refusal, by_us };
            (net.sink)(event);
        }
        Failed::Bad(error) => {
            count(&net.counters.bad_frames);
            if let Some(more) = may_log(Kind::BadFrame) {
                log::warn!("closed a connection from {from}: {error}{more}");
            }
        }
        // A node that starts dials all configured addresses, until its log tells it the members.
        Failed::Lost(_) if lock(&net.opened).contains(&from) => {}
        Failed::Lost(why) => {
            count(&net.counters.handshakes_failed);
            // The ramd on a member's machine opens this port to check the firewalls.
            let is_check = !from.ip().is_loopback() && has_link_from(&net.inbounds, from.ip());
            if !is_check && let Some(more) = may_log(Kind::NoHandshake) {
                log::warn!(
                    "closed a connection from {from} before the handshake was complete: {why}{more}"
                );
            }
        }
    }
}
