//! A client's connection, with or without TLS. Every operation has a deadline.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::server::{AcceptedAlert, Acceptor};
use rustls::{ServerConfig, ServerConnection};

use crate::tcp::TimedStream;

/// The first byte of a TLS connection: the type of a handshake record.
const TLS_HANDSHAKE: u8 = 22;

/// A client's connection.
pub(super) struct Stream<'a> {
    socket: &'a TcpStream,
    tls: Option<Box<ServerConnection>>,
}

/// Why there is no connection.
pub(super) enum NoStream {
    /// The client has sent nothing.
    Silent,
    /// The client began TLS, but the server has no certificate.
    NoCertificate,
    /// The handshake failed, or took too long.
    Failed(io::Error),
}

impl<'a> Stream<'a> {
    /// Without TLS.
    pub(super) fn plain(socket: &'a TcpStream) -> Stream<'a> {
        Stream { socket, tls: None }
    }

    /// Performs the TLS handshake if the client begins one. `choose` returns the configuration for
    /// the name that the client asks for.
    pub(super) fn accept(
        socket: &'a TcpStream,
        deadline: Instant,
        choose: impl FnOnce(Option<&str>) -> Option<Arc<ServerConfig>>,
    ) -> Result<Stream<'a>, NoStream> {
        let mut timed = TimedStream { stream: socket, deadline };
        let mut first = [0];
        match timed.peek(&mut first) {
            Ok(0) | Err(_) => return Err(NoStream::Silent),
            Ok(_) if first[0] != TLS_HANDSHAKE => return Ok(Stream::plain(socket)),
            Ok(_) => {}
        }
        let refuse = |(error, mut alert): (rustls::Error, AcceptedAlert)| {
            let _ = alert.write_all(&mut TimedStream { stream: socket, deadline }); // a courtesy
            NoStream::Failed(io::Error::other(error))
        };
        let mut acceptor = Acceptor::default();
        let hello = loop {
            if acceptor.read_tls(&mut timed).map_err(NoStream::Failed)? == 0 {
                return Err(NoStream::Failed(io::ErrorKind::UnexpectedEof.into()));
            }
            if let Some(hello) = acceptor.accept().map_err(refuse)? {
                break hello;
            }
        };
        let config = choose(hello.client_hello().server_name()).ok_or(NoStream::NoCertificate)?;
        let mut tls = Box::new(hello.into_connection(config).map_err(refuse)?);
        while tls.is_handshaking() {
            tls.complete_io(&mut timed).map_err(NoStream::Failed)?;
        }
        Ok(Stream { socket, tls: Some(tls) })
    }

    pub(super) fn socket(&self) -> &'a TcpStream {
        self.socket
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.tls.is_some()
    }

    /// The name that the client has asked for in the TLS handshake.
    pub(super) fn server_name(&self) -> Option<&str> {
        self.tls.as_ref()?.server_name()
    }

    /// Reads at least one byte, or returns 0 at the end. Fails with `TimedOut` at the deadline.
    pub(super) fn read(&mut self, bytes: &mut [u8], deadline: Instant) -> io::Result<usize> {
        let mut socket = TimedStream { stream: self.socket, deadline };
        match &mut self.tls {
            Some(tls) => rustls::Stream::new(&mut **tls, &mut socket).read(bytes),
            None => socket.read(bytes),
        }
    }

    /// Writes everything within `limit`.
    pub(super) fn send(&mut self, bytes: &[u8], limit: Duration) -> io::Result<()> {
        let mut socket = TimedStream::within(self.socket, limit);
        match &mut self.tls {
            Some(tls) => {
                let mut stream = rustls::Stream::new(&mut **tls, &mut socket);
                stream.write_all(bytes)?;
                stream.flush()
            }
            None => socket.write_all(bytes),
        }
    }

    /// Tells the client that nothing more will be sent.
    pub(super) fn end(&mut self, limit: Duration) {
        if let Some(tls) = &mut self.tls {
            tls.send_close_notify();
            // If it fails, the client sees a closed connection without this notice.
            let _ = self.send(&[], limit);
        }
        let _ = self.socket.shutdown(Shutdown::Write); // fails only if it is closed already
    }
}
