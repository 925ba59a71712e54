//! A small blocking HTTP/1.1 server for metrics and ramd's API.
//!
//! Unauthenticated clients can connect, so the size and duration of each request are limited. One
//! thread accepts connections, and each connection has its own thread. If there are too many
//! connections, the one whose client the server has waited for longest is closed, so that slow
//! clients cannot block others.
//!
//! - `request` parses requests
//! - `response` writes responses
//! - `connection` accepts connections and answers their requests
//! - `stream` is a connection with or without TLS
#![forbid(unsafe_code)]

mod connection;
mod request;
mod response;
mod stream;
#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) mod tls_tests;

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustls::ServerConfig;

use crate::sys;
use crate::tcp::{Connections, Spawner, lock};
pub use request::{Bad, HEADERS_MAX, Head, Method, Request, read_head};
pub use response::Response;

use connection::{Acceptor, Turn};

/// The name of all threads of the server.
const THREAD: &str = "pgraft http";

/// Limits for clients. The defaults suit an API on a PostgreSQL server.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Open connections. For a moment there may be twice as many threads, because the threads of
    /// closed connections need time to end.
    pub connections_max: usize,
    /// POST requests that are processed at the same time. They may take long and must not block
    /// other requests. Further ones are answered with 503.
    pub changes_max: usize,
    /// The request line and the headers.
    pub head_bytes_max: usize,
    /// The body.
    pub body_bytes_max: usize,
    /// From the first byte of a request, or the start of the connection, to the last byte.
    pub request: Duration,
    /// Between two requests of one connection.
    pub idle: Duration,
    /// For sending a response.
    pub response: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections_max: 64,
            changes_max: 8,
            head_bytes_max: 8 << 10,
            body_bytes_max: 64 << 10,
            request: Duration::from_secs(5),
            idle: Duration::from_secs(20),
            response: Duration::from_secs(5),
        }
    }
}

/// Answers requests, in the connection's thread. A panic ends only that thread.
pub trait Service: Send + Sync + 'static {
    /// Returns the response to a request.
    fn answer(&self, request: &Request) -> Response;

    /// Whether [`Service::certificate`] may return one.
    fn has_certificates(&self) -> bool {
        false
    }

    /// Returns the TLS configuration for a client that asks for this name. `None`: that of the
    /// server, if it has one.
    fn certificate(&self, _server_name: Option<&str>) -> Option<Arc<ServerConfig>> {
        None
    }

    /// Returns how long to delay the request. Until then, its connection may be closed to make room
    /// for others.
    fn delay(&self, _request: &Request) -> Duration {
        Duration::ZERO
    }
}

impl<F: Fn(&Request) -> Response + Send + Sync + 'static> Service for F {
    fn answer(&self, request: &Request) -> Response {
        self(request)
    }
}

/// Shared by all threads of the server.
struct Inner {
    limits: Limits,
    service: Box<dyn Service>,
    /// The TLS configuration of new connections; `None`: clients may use plain HTTP.
    tls: Mutex<Option<Arc<ServerConfig>>>,
    connections: Arc<Connections<Turn>>,
    /// POST requests in progress.
    changes: AtomicUsize,
    spawn: Spawner,
}

impl Inner {
    fn tls_config(&self) -> Option<Arc<ServerConfig>> {
        lock(&self.tls).clone()
    }
}

/// A running server. Dropping it stops the server without waiting.
pub struct Server {
    inner: Arc<Inner>,
    listener: Arc<TcpListener>,
    address: SocketAddr,
}

impl Server {
    /// Starts to accept connections, only with TLS if there is a configuration for it. Fails only
    /// if no thread can be started.
    pub fn start(
        listener: TcpListener,
        tls: Option<Arc<ServerConfig>>,
        limits: Limits,
        spawn: Spawner,
        service: impl Service,
    ) -> io::Result<Server> {
        let address = listener.local_addr()?;
        let listener = Arc::new(listener);
        let inner = Arc::new(Inner {
            limits,
            service: Box::new(service),
            tls: Mutex::new(tls),
            connections: Arc::default(),
            changes: AtomicUsize::new(0),
            spawn,
        });
        let accepting = inner.connections.accepting();
        let body = {
            let (inner, listener) = (inner.clone(), listener.clone());
            let mut acceptor = Acceptor::new(inner);
            Box::new(move || accepting.run(&listener, |accepted| acceptor.serve(accepted?)))
        };
        (inner.spawn)(THREAD.to_owned(), body)?;
        Ok(Server { inner, listener, address })
    }

    /// Returns the address on which the server listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Replaces the TLS configuration for new connections.
    pub fn renew_tls(&self, config: Arc<ServerConfig>) {
        *lock(&self.inner.tls) = Some(config);
    }

    /// Whether connections are accepted. False if the accepting thread has panicked.
    pub fn is_accepting(&self) -> bool {
        self.inner.connections.is_accepting()
    }

    /// Closes the port and all connections. Waits at most `limit` until the threads have ended, and
    /// returns how many have not.
    pub fn stop(self, limit: Duration) -> usize {
        self.close();
        self.inner.connections.wait_for_end(limit)
    }

    fn close(&self) {
        self.inner.connections.stop();
        // Ends the blocked accept. Fails only if that happened before.
        let _ = sys::shutdown_listener(self.listener.as_fd());
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.close();
    }
}
