//! Serves `/metrics` over HTTP. If the port cannot be opened, it is retried. This works even if
//! consensus does not run, because the metrics only need the status page.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use super::spawn::Threads;
use crate::backoff::Backoff;
use crate::config::Config;
use crate::http::{Limits, Method, Request, Response, Server};
use crate::metrics::{CONTENT_TYPE, exposition, metrics};
use crate::shmem::StatusPage;
use crate::sys;
use crate::tls::ServerFiles;

/// For a few clients that keep their connections.
const LIMITS: Limits = Limits {
    connections_max: 16,
    changes_max: 16,
    head_bytes_max: 8 << 10,
    body_bytes_max: 0,
    request: Duration::from_secs(5),
    // Longer than the usual interval between two scrapes.
    idle: Duration::from_secs(65),
    response: Duration::from_secs(5),
};
/// The time limit for its threads to end. They only read memory.
const STOP_MAX: Duration = Duration::from_millis(200);

/// Where and how the metrics are served.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listen {
    /// The address and port.
    pub socket: SocketAddr,
    /// `None`: without TLS.
    pub tls: Option<ServerFiles>,
}

impl Listen {
    /// What `pgraft.conf` says; `None` if `metrics_enabled` is off.
    pub fn of(config: &Config) -> Option<Listen> {
        config.metrics_socket().map(|socket| Listen { socket, tls: config.metrics_tls.clone() })
    }
}

/// The pause after the first failure to open the port; it doubles with each further failure.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// No pause is longer.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// Serves the metrics of this node. Times are nanoseconds of `CLOCK_BOOTTIME`.
pub struct Endpoint {
    page: &'static StatusPage,
    listen: Option<Listen>,
    server: Option<Server>,
    retry: Backoff,
    last_error: String,
}

impl Endpoint {
    /// Creates the endpoint without opening the port.
    pub fn new(page: &'static StatusPage) -> Endpoint {
        let retry = Backoff::new(RETRY_MIN, RETRY_MAX);
        Endpoint { page, listen: None, server: None, retry, last_error: String::new() }
    }

    /// Opens or closes the port if necessary and due. Returns whether `last_error` may have
    /// changed.
    pub fn keep(&mut self, listen: Option<Listen>, now_ns: u64) -> bool {
        let moved = listen != self.listen;
        let due = self.retry.due_ns().is_some_and(|due_ns| due_ns <= now_ns);
        let died = self.server.as_ref().is_some_and(|server| !server.is_accepting());
        if !(moved || due || died) {
            return false;
        }
        self.close();
        if moved {
            self.retry.reset();
            self.last_error.clear();
            self.listen = listen;
        }
        let Some(listen) = &self.listen else { return true };
        let socket = listen.socket;
        match self.open(listen) {
            Ok(server) => {
                let scheme = if listen.tls.is_some() { "https" } else { "http" };
                log::info!("metrics are served at {scheme}://{socket}/metrics");
                self.server = Some(server);
                self.last_error.clear();
                self.retry.succeeded(now_ns);
            }
            Err(error) => {
                self.retry.schedule(now_ns);
                let (ip, port) = (socket.ip(), socket.port());
                let text = format!("could not serve metrics on {ip} port {port}: {error}");
                if text != self.last_error {
                    let hint = hint(error.kind());
                    log::error!("{text}; pgraft retries automatically ({hint})");
                    self.last_error = text;
                }
            }
        }
        true
    }

    /// Reads the certificate and key again.
    pub fn reload(&self) {
        let files = self.listen.as_ref().and_then(|listen| listen.tls.as_ref());
        let Some((server, files)) = self.server.as_ref().zip(files) else { return };
        match files.load() {
            Ok(tls) => server.renew_tls(tls),
            Err(error) => log::error!("{error}; metrics are served with the old certificate"),
        }
    }

    /// When `keep` must be called.
    pub fn due_ns(&self) -> Option<u64> {
        self.retry.due_ns()
    }

    /// The reason why the port is not open, or empty.
    pub fn last_error(&self) -> &str {
        &self.last_error
    }

    /// Closes the port.
    pub fn close(&mut self) {
        if let Some(server) = self.server.take() {
            server.stop(STOP_MAX);
        }
    }

    fn open(&self, listen: &Listen) -> std::io::Result<Server> {
        let listener = TcpListener::bind(listen.socket)?;
        let tls = listen.tls.as_ref().map(ServerFiles::load).transpose();
        let tls = tls.map_err(std::io::Error::other)?;
        // A panic here is no reason to restart consensus, which shares only the status page.
        let threads =
            Threads::new(Arc::new(|text| log::error!("{text}; only a request for metrics failed")));
        let spawn = Arc::new(move |name, body| threads.spawn(name, body));
        let page = self.page;
        Server::start(listener, tls, LIMITS, spawn, move |request: &Request| answer(page, request))
    }
}

fn hint(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::AddrInUse => "Is another server using metrics_port? Choose another one.",
        // An error of `open` that concerns the files.
        ErrorKind::Other => "Check ssl_cert_file and ssl_key_file in pgraft.conf.",
        _ => "Check metrics_bind_address and metrics_port in pgraft.conf.",
    }
}

fn answer(page: &StatusPage, request: &Request) -> Response {
    const ALLOW: &str = "GET, HEAD, OPTIONS";
    match (request.method, request.path.as_str()) {
        (_, path) if path != "/metrics" && path != "/" => Response::not_found(),
        (Method::Post, _) => Response::method_not_allowed(ALLOW),
        (Method::Options, _) => Response::text(200, ALLOW).with("Allow", ALLOW),
        (_, "/") => Response::text(200, "pgraft: metrics are at /metrics"),
        _ => {
            let view = page.view().unwrap_or_default();
            let list = metrics(&view, page, sys::now_boottime_ns());
            Response::new(200, CONTENT_TYPE, exposition(&list))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::tls_tests::ask as ask_over_tls;
    use crate::tls::authority::{Authority, Files};
    use crate::tls::{self, client_config};
    use std::fs;
    use std::io::{Read, Write};
    use std::net::TcpStream;

    /// Returns a free port on a loopback address that no other process uses.
    fn free() -> SocketAddr {
        let [_, a, b, c] = std::process::id().to_be_bytes();
        let any = SocketAddr::from(([127, a + 1, b, c], 0));
        TcpListener::bind(any).unwrap().local_addr().unwrap()
    }

    fn plain(socket: SocketAddr) -> Option<Listen> {
        Some(Listen { socket, tls: None })
    }

    fn ask(socket: SocketAddr, line: &str) -> String {
        let mut stream = TcpStream::connect(socket).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        write!(stream, "{line} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    }

    #[test]
    fn metrics_are_served_on_the_configured_address() {
        let mut endpoint = Endpoint::new(StatusPage::private());
        assert!(!endpoint.keep(None, 1));
        let (first, second) = (free(), free());
        for socket in [first, second] {
            assert!(endpoint.keep(plain(socket), 2));
            assert!(!endpoint.keep(plain(socket), 3), "nothing to do");
            assert_eq!((endpoint.last_error(), endpoint.due_ns()), ("", None));
            let answer = ask(socket, "GET /metrics");
            assert!(answer.contains("\r\nContent-Type: text/plain; version=0.0.4"), "{answer}");
            assert!(answer.contains("\npgraft_up 0\n"), "{answer}");
        }
        assert!(TcpStream::connect(first).is_err(), "it moved");
        assert!(endpoint.keep(None, 4));
        assert!(TcpStream::connect(second).is_err(), "it is closed");
    }

    #[test]
    fn https_uses_the_renewed_certificate_after_a_reload() {
        let (ca, other) = (Authority::new(), Authority::new());
        let Files { cert, key } = ca.issue(1, |_| {});
        let socket = free();
        let tls = Some(ServerFiles { cert: cert.clone(), key: key.clone(), ca: None });
        let mut endpoint = Endpoint::new(StatusPage::private());
        endpoint.keep(Some(Listen { socket, tls }), 1);
        assert_eq!(endpoint.last_error(), "");
        let scrape = |ca: &Authority| {
            let trusted = tls::Authority::load(&ca.cert(), None).unwrap();
            ask_over_tls(socket, &Arc::new(client_config(&trusted, None)), "/metrics")
        };
        assert!(scrape(&ca).unwrap().contains("\npgraft_up 0\n"));
        let renewed = other.issue(1, |_| {});
        fs::copy(&renewed.cert, &cert).unwrap();
        endpoint.reload();
        assert!(scrape(&ca).is_ok(), "the key is still the old one");
        fs::copy(&renewed.key, &key).unwrap();
        endpoint.reload();
        assert!(scrape(&other).is_ok() && scrape(&ca).is_err());
        fs::remove_file(&key).unwrap();
        let tls = Some(ServerFiles { cert, key, ca: None });
        endpoint.keep(None, 2);
        endpoint.keep(Some(Listen { socket, tls }), 3);
        assert!(endpoint.last_error().contains("could not read file"), "{}", endpoint.last_error());
        assert!(TcpStream::connect(socket).is_err(), "the port is open without TLS");
    }

    #[test]
    fn other_paths_and_methods_get_the_right_status() {
        let mut endpoint = Endpoint::new(StatusPage::private());
        let socket = free();
        endpoint.keep(plain(socket), 1);
        for (line, status) in [
            ("GET /", "200 OK"),
            ("HEAD /metrics", "200 OK"),
            ("OPTIONS /metrics", "200 OK"),
            ("GET /metrics/", "404 Not Found"),
            ("GET /favicon.ico", "404 Not Found"),
            ("POST /metrics", "405 Method Not Allowed"),
            ("PUT /metrics", "405 Method Not Allowed"),
        ] {
            let answer = ask(socket, line);
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{line}: {answer}");
        }
    }

    #[test]
    fn a_port_in_use_is_retried_until_it_is_free() {
        let mut endpoint = Endpoint::new(StatusPage::private());
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = other.local_addr().unwrap();
        let second = RETRY_MIN.as_nanos() as u64;
        assert!(endpoint.keep(plain(socket), second));
        let last_error = format!("could not serve metrics on 127.0.0.1 port {}: ", socket.port());
        assert!(endpoint.last_error().starts_with(&last_error), "{}", endpoint.last_error());
        assert_eq!(endpoint.due_ns(), Some(2 * second));
        assert!(!endpoint.keep(plain(socket), 2 * second - 1), "not yet");
        assert!(endpoint.keep(plain(socket), 2 * second));
        assert_eq!(endpoint.due_ns(), Some(4 * second));
        drop(other);
        assert!(endpoint.keep(plain(socket), 4 * second));
        assert_eq!((endpoint.last_error(), endpoint.due_ns()), ("", None));
        assert!(ask(socket, "GET /metrics").contains("pgraft_up"));
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        endpoint.keep(plain(other.local_addr().unwrap()), 5 * second);
        assert_ne!(endpoint.last_error(), "");
        endpoint.keep(None, 5 * second);
        assert_eq!((endpoint.last_error(), endpoint.due_ns()), ("", None));
    }
}
