//! Limits for accepted connections. Each limit answers an attack: many callers that send nothing,
//! one scanner, many nodes that are no members, a member that leaks connections.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::sync::Arc;

use super::authenticator::{Authenticator, Evidence};
use super::counters::count;
use super::log_limiter::{Kind, Source};
use super::{Inner, inbound};
use crate::cluster::Address;
use crate::raft::NodeId;
use crate::tcp::{Accepted, Connection, Connections};

/// Accepted connections in all, each with its thread. Members need one each, 32 at most.
pub const CONNECTIONS_MAX: usize = 128;
/// Of these, connections before the end of their handshake, which takes a peer two round trips.
pub const UNKNOWN_MAX: usize = 64;
/// Of these, connections from one source, so that a scanner cannot block all others.
pub const UNKNOWN_PER_SOURCE_MAX: usize = 12;
/// Established links with nodes that are not (yet) members. A cluster that is being formed fits in.
pub const STRANGERS_MAX: usize = 32;
/// Established links of one node, which dials each address that it knows for this node.
pub const LINKS_PER_NODE_MAX: usize = 4;

/// The accepted connections.
pub(super) type Inbounds = Connections<Inbound>;

/// What is recorded about an accepted connection.
#[derive(Debug)]
pub(super) struct Inbound {
    source: IpAddr,
    /// `None` until the handshake is complete.
    link: Option<Link>,
}

#[derive(Debug)]
struct Link {
    evidence: Evidence,
    dialled: Option<Address>,
    member: bool,
}

type All = BTreeMap<u64, Connection<Inbound>>;

fn is_unknown(connection: &Connection<Inbound>) -> bool {
    connection.data.link.is_none() && !connection.is_closed()
}

fn is_link_of(connection: &Connection<Inbound>, node: Option<NodeId>) -> bool {
    let link = connection.data.link.as_ref();
    link.is_some_and(|link| link.evidence.node == node) && !connection.is_closed()
}

/// What counts as one source: an IPv4 address, or an IPv6 network of the size one host is given.
pub fn source_of(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) if !v6.is_loopback() => {
            IpAddr::V6(Ipv6Addr::from_bits(v6.to_bits() & !u128::from(u64::MAX)))
        }
        ip => ip,
    }
}

/// Starts a thread for a new connection, if the limits allow it.
pub(super) fn serve(net: &Arc<Inner>, stream: TcpStream, from: SocketAddr) -> std::io::Result<()> {
    count(&net.counters.accepted);
    let conn = net.gate.next_conn();
    let source = source_of(from.ip());
    let mut crowded = false;
    let data = Inbound { source, link: None };
    let accepted = net.inbounds.add(conn.0, Arc::new(stream), data, |all| {
        crowded = make_room(all, source);
        all.len() < CONNECTIONS_MAX
    });
    if crowded {
        count(&net.counters.rejected_full);
        if let Some(more) = net.log_limiter.may_log(Source::Ip(source), Kind::Full) {
            log::warn!("too many connections: closed one; the latest is from {}{more}", from.ip());
        }
    }
    let Some(accepted) = accepted else { return Ok(()) };
    let body = {
        let net = net.clone();
        Box::new(move || inbound::run(&net, &accepted, from))
    };
    (net.spawn)(format!("pgraft in {}", conn.0), body)
        .inspect_err(|_| count(&net.counters.rejected_full))
}

/// Closes the oldest connection without a handshake if there are too many: a real peer completes
/// the handshake within milliseconds. Returns whether there are too many connections.
fn make_room(all: &mut All, source: IpAddr) -> bool {
    let from_source = |c: &Connection<Inbound>| is_unknown(c) && c.data.source == source;
    let is_full = all.len() >= CONNECTIONS_MAX;
    let oldest = if all.values().filter(|c| from_source(c)).count() >= UNKNOWN_PER_SOURCE_MAX {
        all.values_mut().find(|c| from_source(c))
    } else if is_full || all.values().filter(|c| is_unknown(c)).count() >= UNKNOWN_MAX {
        all.values_mut().find(|c| is_unknown(c))
    } else {
        None
    };
    let is_crowded = is_full || oldest.is_some();
    oldest.into_iter().for_each(Connection::close);
    is_crowded
}

/// Whether the limits allow one more link, with a member or with another node.
pub(super) fn has_room(inbounds: &Inbounds, member: bool) -> bool {
    let is_stranger =
        |c: &&Connection<Inbound>| c.data.link.as_ref().is_some_and(|link| !link.member);
    member || inbounds.with_all(|all| all.values().filter(is_stranger).count()) < STRANGERS_MAX
}

/// Whether a node at this address has an established link.
pub(super) fn has_link_from(inbounds: &Inbounds, ip: IpAddr) -> bool {
    let is_from = |c: &Connection<Inbound>| c.data.link.is_some() && c.data.source == source_of(ip);
    inbounds.with_all(|all| all.values().any(is_from))
}

/// Records that a connection has completed its handshake. Closes the same node's older link if it
/// dialled the same address, because a dialler has only one and the older is dead. Also closes the
/// node's oldest link if it has too many. False if the connection was closed meanwhile.
pub(super) fn establish(
    accepted: &Accepted<Inbound>,
    inbounds: &Inbounds,
    dialled: Option<Address>,
    member: bool,
    evidence: Evidence,
) -> bool {
    let node = evidence.node;
    inbounds.with_all(|all| {
        if all.get(&accepted.id).is_none_or(Connection::is_closed) {
            return false;
        }
        for older in all.values_mut().filter(|c| is_link_of(c, node)) {
            if older.data.link.as_ref().is_some_and(|link| link.dialled == dialled) {
                older.close();
            }
        }
        if all.values().filter(|c| is_link_of(c, node)).count() >= LINKS_PER_NODE_MAX
            && let Some(oldest) = all.values_mut().find(|c| is_link_of(c, node))
        {
            oldest.close();
        }
        if let Some(connection) = all.get_mut(&accepted.id) {
            connection.data.link = Some(Link { evidence, dialled, member });
        }
        true
    })
}

/// Closes the links with `node`.
pub(super) fn close_node(inbounds: &Inbounds, node: NodeId) {
    inbounds.with_all(|all| {
        all.values_mut().filter(|c| is_link_of(c, Some(node))).for_each(Connection::close);
    });
}

/// Closes the links that the new security settings do not allow.
pub(super) fn reload(inbounds: &Inbounds, authenticator: &Authenticator) {
    let is_refused = |c: &&mut Connection<Inbound>| {
        c.data.link.as_ref().is_some_and(|link| authenticator.judge(&link.evidence).is_err())
    };
    inbounds.with_all(|all| all.values_mut().filter(is_refused).for_each(Connection::close));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_an_ipv4_address_or_an_ipv6_network() {
        for (ip, source) in [
            ("10.1.2.3", "10.1.2.3"),
            ("::ffff:10.1.2.3", "10.1.2.3"),
            ("::1", "::1"),
            ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::"),
        ] {
            assert_eq!(source_of(ip.parse().unwrap()), source.parse::<IpAddr>().unwrap());
        }
    }
}
