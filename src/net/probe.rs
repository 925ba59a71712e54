//! Asks a PostgreSQL server whether it accepts connections, as `pg_isready` does. A postmaster
//! answers the first message (PostgreSQL documentation, "Message Flow"), unless it hangs or creates
//! its shared memory.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use crate::cluster::{Address, Ping};

/// A StartupMessage: its length, protocol 3.0, and the parameters that it must have.
const STARTUP: &[u8] = b"\0\0\0\x27\0\x03\0\0user\0pgraft\0database\0postgres\0\0";
/// The SQLSTATE of a server that is starting, recovering or stopping, as an ErrorResponse has it.
const CANNOT_CONNECT_NOW: &[u8] = b"\0C57P03\0";
/// While a postmaster restarts its processes, it closes connections without an answer for a moment.
const RESTART: Duration = Duration::from_millis(250);
const RETRY_AFTER: Duration = Duration::from_millis(10);
const CONNECT_EVERY: Duration = Duration::from_millis(20);
/// How much of an ErrorResponse is read: the SQLSTATE is near its beginning.
const ERROR_BYTES_MAX: u64 = 256;

/// Asks the server at `address`. Blocks for at most `limit`, unless the resolver takes longer.
pub fn ping(address: &Address, limit: Duration) -> Ping {
    let until = Instant::now() + limit;
    let Ok(targets) = (address.host(), address.port()).to_socket_addrs() else {
        return Ping::NoResponse;
    };
    // An address of the host that is never reachable must leave time for the others.
    let (targets, mut failure) = (Vec::from_iter(targets), Ping::NoResponse);
    for (at, &target) in targets.iter().enumerate() {
        let until = until - limit / targets.len() as u32 * (targets.len() - 1 - at) as u32;
        let mut disconnected = None;
        loop {
            match ask(target, until) {
                Ok(Some(answer)) => return answer,
                Err(error)
                    if is_disconnect(&error)
                        && disconnected.get_or_insert_with(Instant::now).elapsed() < RESTART =>
                {
                    std::thread::sleep(RETRY_AFTER);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    failure = Ping::Silent;
                    break;
                }
                Ok(None) | Err(_) => break,
            }
        }
    }
    failure
}

/// Whether the server closed the connection before it answered. A postmaster that restarts its
/// processes after a crash does this; a postmaster that has ended refuses the next connection.
fn is_disconnect(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
    )
}

/// Connects as soon as the network allows. TCP would repeat a lost request only after a second, so
/// further attempts run beside the first.
fn connect(target: SocketAddr, limit: Duration) -> io::Result<TcpStream> {
    let (began, (sender, outcomes)) = (Instant::now(), crossbeam_channel::unbounded());
    while let Some(left) = limit.checked_sub(began.elapsed()) {
        let sender = sender.clone();
        let attempt = move || match TcpStream::connect_timeout(&target, left) {
            Err(error) if error.kind() != ErrorKind::ConnectionRefused => {}
            // Another attempt may have won.
            outcome => drop(sender.send(outcome)),
        };
        std::thread::Builder::new().name("pgraft probe".into()).spawn(attempt)?;
        if let Ok(outcome) = outcomes.recv_timeout(CONNECT_EVERY.min(left)) {
            return outcome;
        }
    }
    Err(ErrorKind::TimedOut.into())
}

/// Asks once. Returns `None` if another program than PostgreSQL answers.
fn ask(target: SocketAddr, until: Instant) -> io::Result<Option<Ping>> {
    let left = || {
        // A timeout of zero is an error.
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(ErrorKind::TimedOut) } else { Ok(left) }
    };
    let mut socket = connect(target, left()?)?;
    socket.set_read_timeout(Some(left()?))?;
    socket.set_write_timeout(Some(left()?))?;
    socket.write_all(STARTUP)?;
    let mut kind = [0; 1];
    socket.read_exact(&mut kind)?;
    Ok(match kind {
        // An authentication request, or another protocol version.
        [b'R' | b'v'] => Some(Ping::Accept),
        [b'E'] => {
            let mut error = Vec::new();
            // After a timeout, the bytes that have arrived are examined.
            let _ = socket.take(ERROR_BYTES_MAX).read_to_end(&mut error);
            let rejects = error.windows(CANNOT_CONNECT_NOW.len()).any(|w| w == CANNOT_CONNECT_NOW);
            Some(if rejects { Ping::Reject } else { Ping::Accept })
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    const LIMIT: Duration = Duration::from_millis(200);

    fn address(listener: &TcpListener) -> Address {
        Address::new("127.0.0.1", listener.local_addr().unwrap().port()).unwrap()
    }

    #[test]
    fn a_ping_distinguishes_accept_reject_and_no_response() {
        assert_eq!(STARTUP.len(), usize::from(STARTUP[3]));
        let replies = [
            (&b"R\0\0\0\x08\0\0\0\0"[..], Ping::Accept),
            (b"E\0\0\0\x22SFATAL\0VFATAL\0C57P03\0Mno\0\0", Ping::Reject),
            (b"E\0\0\0\x22SFATAL\0VFATAL\0C28000\0Mno\0\0", Ping::Accept),
            (b"HTTP/1.1 400 Bad Request", Ping::NoResponse),
        ];
        for (reply, answer) in replies {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let asked = address(&listener);
            let server = std::thread::spawn(move || {
                let (mut socket, _) = listener.accept().unwrap();
                let mut request = [0; STARTUP.len()];
                socket.read_exact(&mut request).unwrap();
                assert_eq!(request, STARTUP);
                socket.write_all(reply).unwrap();
            });
            assert_eq!(ping(&asked, Duration::from_secs(10)), answer, "{reply:?}");
            server.join().unwrap();
        }
        // After a crash of a backend, the postmaster ends its other processes first.
        let restarting = TcpListener::bind("127.0.0.1:0").unwrap();
        let asked = address(&restarting);
        let server = std::thread::spawn(move || {
            drop(restarting.accept().unwrap());
            let (mut socket, _) = restarting.accept().unwrap();
            socket.write_all(b"E\0\0\0\x22SFATAL\0VFATAL\0C57P03\0Mno\0\0").unwrap();
            socket.read_exact(&mut [0; STARTUP.len()]).unwrap();
        });
        assert_eq!(ping(&asked, Duration::from_secs(10)), Ping::Reject);
        server.join().unwrap();
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let asked = address(&silent);
        assert_eq!(ping(&asked, LIMIT), Ping::Silent, "it accepts and says nothing");
        drop(silent);
        assert_eq!(ping(&asked, LIMIT), Ping::NoResponse, "nobody listens");
    }
}
