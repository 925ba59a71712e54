//! The user to whom the other end of a connection on this machine belongs.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr, TcpStream};

/// The kernel may skip a line of its tables if another connection ends while they are read.
const ATTEMPTS: usize = 3;

/// The user id of the peer; `None` if it has no socket in this network namespace.
pub(super) fn of_peer(stream: &TcpStream) -> Option<u32> {
    let ends = [stream.peer_addr().ok()?, stream.local_addr().ok()?]
        .map(|end| SocketAddr::new(end.ip().to_canonical(), end.port()));
    let search = |table| {
        let file = File::open(format!("/proc/thread-self/net/{table}")).ok()?;
        BufReader::new(file).lines().map_while(Result::ok).find_map(|line| owner(&line, ends))
    };
    (0..ATTEMPTS).flat_map(|_| ["tcp", "tcp6"]).find_map(search)
}

/// The owner in a line of the table, if it is that of a socket with this local and remote address.
fn owner(line: &str, ends: [SocketAddr; 2]) -> Option<u32> {
    let mut fields = line.split_whitespace().skip(1);
    if [address(fields.next()?)?, address(fields.next()?)?] != ends {
        return None;
    }
    let (uid, inode) = (fields.nth(4)?, fields.nth(1)?);
    // A socket that no process has open any more has no inode, and no real owner.
    uid.parse().ok().filter(|_| inode != "0")
}

/// An address such as `0100007F:1CE8`. The host consists of 32-bit words in the machine's order.
fn address(text: &str) -> Option<SocketAddr> {
    let (host, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..host.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(host.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes) {
        Ok(short) => IpAddr::from(short),
        Err(long) => IpAddr::from(<[u8; 16]>::try_from(long).ok()?),
    };
    Some(SocketAddr::new(ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn both_ends_know_the_user_of_the_other_while_it_has_its_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let dialled = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let accepted = listener.accept().unwrap().0;
        assert_eq!([&dialled, &accepted].map(of_peer), [Some(crate::sys::effective_uid()); 2]);
        drop(dialled);
        assert_eq!(of_peer(&accepted), None);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn an_ipv6_socket_may_have_an_ipv4_connection() {
        let line = "1: 0000000000000000FFFF00000100007F:1CE8 0000000000000000FFFF00000200007F:9C40 \
                    01 00000000:00000000 00:00000000 00000000  1000  0 4711 1";
        let ends = ["127.0.0.1:7400", "127.0.0.2:40000"].map(|end| end.parse().unwrap());
        assert_eq!(owner(line, ends), Some(1000));
        assert_eq!(owner(line, [ends[1], ends[0]]), None, "that is the other end");
    }
}
