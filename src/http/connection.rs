//! Accepts connections, and answers the requests of each in its own thread.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind, Read};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::stream::{NoStream, Stream};
use super::{Bad, Inner, Limits, Method, Request, Response, THREAD, read_head};
use crate::sys;
use crate::tcp::{Accepted, Connection};

/// The size of a read.
const READ_BYTES: usize = 4 << 10;
/// After a refusal, data from the client is read for this time and up to this size. If the
/// connection were closed at once, the kernel would send a reset, which discards the refusal.
const LINGER: Duration = Duration::from_millis(500);
const LINGER_BYTES: usize = 256 << 10;

/// The most refused connections that stay open, so that the kernel sends no reset, which would
/// discard the refusal.
const REFUSED_MAX: usize = 16;

/// Since when the server waits for the client. `None`: the client waits for an answer.
pub(super) type Turn = Option<Instant>;

/// Starts a thread for each connection.
pub(super) struct Acceptor {
    server: Arc<Inner>,
    next_id: u64,
    refused: VecDeque<Arc<TcpStream>>,
}

impl Acceptor {
    pub(super) fn new(server: Arc<Inner>) -> Acceptor {
        Acceptor { server, next_id: 0, refused: VecDeque::new() }
    }

    /// Fails only if no thread can be started.
    pub(super) fn serve(&mut self, (stream, from): (TcpStream, SocketAddr)) -> io::Result<()> {
        let (stream, server) = (Arc::new(stream), self.server.clone());
        let (connections, limit) = (&server.connections, server.limits.connections_max);
        self.next_id += 1;
        let turn = Some(Instant::now());
        let Some(accepted) =
            connections.add(self.next_id, stream.clone(), turn, |all| make_room(all, limit))
        else {
            self.refuse(stream);
            return Ok(());
        };
        let body = {
            let server = server.clone();
            Box::new(move || run(&server, &accepted, from))
        };
        (server.spawn)(THREAD.to_owned(), body)
    }

    fn refuse(&mut self, stream: Arc<TcpStream>) {
        let busy = Response::unavailable("too many requests are in progress");
        // The answer is lost if the socket does not take it at once.
        let _ = sys::send_now(stream.as_fd(), &busy.encode(false, true));
        let _ = stream.shutdown(Shutdown::Write); // fails only if it is closed already
        self.refused.push_back(stream);
        if self.refused.len() > REFUSED_MAX {
            self.refused.pop_front();
        }
    }
}

/// Whether there is room for one more connection. If not, closes the connection whose client the
/// server has waited for longest.
fn make_room(all: &mut BTreeMap<u64, Connection<Turn>>, connections_max: usize) -> bool {
    if all.len() >= 2 * connections_max {
        return false;
    }
    let mut open: Vec<_> = all.values_mut().filter(|connection| !connection.is_closed()).collect();
    if open.len() < connections_max {
        return true;
    }
    open.retain(|connection| connection.data.is_some());
    let slowest = open.into_iter().min_by_key(|connection| connection.data);
    slowest.map(Connection::close).is_some()
}

/// Answers requests until the connection ends.
fn run(server: &Inner, accepted: &Accepted<Turn>, from: SocketAddr) {
    let socket = &*accepted.stream;
    // Only latency is lost if it fails.
    let _ = socket.set_nodelay(true);
    // The time limit of the first request includes the TLS handshake.
    let deadline = Instant::now() + server.limits.request;
    let choose = |name: Option<&str>| server.service.certificate(name).or(server.tls_config());
    let refuse_plain = |why| refuse(server, &mut Stream::plain(socket), &Bad::new(400, why));
    let stream = match server.service.has_certificates() || server.tls_config().is_some() {
        true => Stream::accept(socket, deadline, choose),
        false => Ok(Stream::plain(socket)),
    };
    let stream = match stream {
        Ok(stream) if stream.is_encrypted() || server.tls_config().is_none() => stream,
        Ok(_) => return refuse_plain("this port requires HTTPS: use a URL with https://"),
        Err(NoStream::NoCertificate) => return refuse_plain("this port does not use TLS"),
        Err(NoStream::Silent) => return,
        Err(NoStream::Failed(error)) => {
            log::debug!("TLS handshake with HTTP client {from} failed: {error}");
            let _ = socket.shutdown(Shutdown::Write); // fails only if it is closed already
            return discard(socket);
        }
    };
    let mut reader = Reader { stream, unused: Vec::new(), limits: server.limits };
    let mut first = Some(deadline);
    loop {
        let mut request = match reader.next(first.take()) {
            Ok(request) => request,
            Err(End::Closed) => return,
            Err(End::Refused(why)) => return refuse(server, &mut reader.stream, &why),
        };
        request.from = Some(from);
        request.is_encrypted = reader.stream.is_encrypted();
        request.server_name = reader.stream.server_name().map(str::to_owned);
        let delay = server.service.delay(&request);
        if !delay.is_zero() {
            accepted.pause(delay);
        }
        if !accepted.update(|turn| *turn = None) {
            return;
        }
        let response = answer(server, &request);
        accepted.update(|turn| *turn = Some(Instant::now()));
        let close = !request.keep_alive;
        let bytes = response.encode(request.method == Method::Head, close);
        let sent = reader.stream.send(&bytes, server.limits.response);
        if sent.is_err() {
            return;
        }
        if close {
            return reader.stream.end(server.limits.response);
        }
    }
}

fn answer(server: &Inner, request: &Request) -> Response {
    if request.method != Method::Post {
        return server.service.answer(request);
    }
    match Change::begin(&server.changes, server.limits.changes_max) {
        Some(_under_way) => server.service.answer(request),
        None => Response::unavailable("too many changes are in progress"),
    }
}

/// Counts a request that changes something while it is processed.
struct Change<'a>(&'a AtomicUsize);

impl Change<'_> {
    fn begin(count: &AtomicUsize, max: usize) -> Option<Change<'_>> {
        let change = Change(count);
        // If there are too many, dropping it restores the count.
        (count.fetch_add(1, Ordering::Relaxed) < max).then_some(change)
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn refuse(server: &Inner, stream: &mut Stream<'_>, why: &Bad) {
    let bytes = why.response().encode(false, true);
    if stream.send(&bytes, server.limits.response).is_ok() {
        stream.end(server.limits.response);
        discard(stream.socket());
    }
}

/// Reads and ignores data from the client: see [`LINGER`].
fn discard(mut socket: &TcpStream) {
    let deadline = Instant::now() + LINGER;
    let mut sink = [0; READ_BYTES];
    let mut left = LINGER_BYTES;
    while left > 0 {
        let timeout = deadline.saturating_duration_since(Instant::now());
        // Fails for a timeout of zero.
        if socket.set_read_timeout(Some(timeout)).is_err() {
            return;
        }
        match socket.read(&mut sink) {
            Ok(0) | Err(_) => return,
            Ok(got) => left = left.saturating_sub(got),
        }
    }
}

/// Why there is no next request.
enum End {
    /// The client closed the connection, or was idle for too long.
    Closed,
    /// The request is invalid or took too long.
    Refused(Bad),
}

/// Reads requests one after the other.
struct Reader<'a> {
    stream: Stream<'a>,
    /// Received data of the next request.
    unused: Vec<u8>,
    limits: Limits,
}

impl Reader<'_> {
    /// Reads the next request. `first` is the deadline of the first request, whose time starts with
    /// the connection. The time of other requests starts with their first byte.
    fn next(&mut self, first: Option<Instant>) -> Result<Request, End> {
        let limits = self.limits;
        if self.unused.is_empty() {
            self.more(first.unwrap_or_else(|| Instant::now() + limits.idle))?;
        }
        let deadline = first.unwrap_or_else(|| Instant::now() + limits.request);
        let head = loop {
            match read_head(&self.unused, &self.limits).map_err(End::Refused)? {
                Some(head) => break head,
                None => self.more(deadline)?,
            }
        };
        let whole = head.head_bytes + head.body_bytes;
        if head.expects_continue && self.unused.len() < whole {
            let left = deadline.saturating_duration_since(Instant::now());
            let sent = self.stream.send(b"HTTP/1.1 100 Continue\r\n\r\n", left);
            sent.map_err(|_| End::Closed)?;
        }
        while self.unused.len() < whole {
            self.more(deadline)?;
        }
        let mut request = head.request;
        request.body = self.unused[head.head_bytes..whole].to_vec();
        self.unused.drain(..whole);
        if self.unused.is_empty() {
            // Idle connections need no buffer.
            self.unused = Vec::new();
        }
        Ok(request)
    }

    /// Reads at least one byte.
    fn more(&mut self, deadline: Instant) -> Result<(), End> {
        let mut bytes = [0; READ_BYTES];
        match self.stream.read(&mut bytes, deadline) {
            Ok(0) | Err(_) if self.unused.is_empty() => Err(End::Closed),
            Ok(0) => Err(End::Refused(Bad::new(400, "the request is incomplete"))),
            Ok(got) => {
                self.unused.extend_from_slice(&bytes[..got]);
                Ok(())
            }
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                Err(End::Refused(Bad::new(408, "the request took too long")))
            }
            Err(_) => Err(End::Closed),
        }
    }
}
