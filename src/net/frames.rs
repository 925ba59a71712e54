//! Frames over a TLS session, each with a deadline.

use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rustls::Connection;
use rustls::pki_types::CertificateDer;

use crate::tcp::TimedStream;
use crate::wire::{DecodeError, FRAME_HEADER_BYTES, FrameHeader};

/// The most bytes that a peer may send before it is authenticated: certificates, proofs and an
/// introduction. This limits the memory that unknown peers can use.
pub(super) const STRANGER_BYTES_MAX: u64 = 16 << 10;

/// How long to wait for bytes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Patience {
    /// Until this time.
    Until(Instant),
    /// At most `silence` without data, and at most `frame` for a whole frame.
    Idle {
        /// Between two bytes.
        silence: Duration,
        /// From the first byte of a frame to its last.
        frame: Duration,
    },
}

/// Why there is no next frame.
#[derive(Debug)]
pub(super) enum ReadError {
    /// The peer closed the connection between two frames.
    Closed,
    /// The peer closed the connection within a frame.
    Cut,
    /// The deadline passed.
    TimedOut,
    /// The socket failed.
    Io(io::Error),
    /// The peer sent invalid TLS data, or ended the session with an alert.
    Tls(rustls::Error),
    /// The peer sent more than [`STRANGER_BYTES_MAX`] before it was authenticated.
    TooMuch,
    /// The peer sent an invalid frame.
    Frame(DecodeError),
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadError::Closed => f.write_str("the connection was closed"),
            ReadError::Cut => f.write_str("the connection was closed inside a message"),
            ReadError::TimedOut => f.write_str("nothing was received in time"),
            ReadError::Io(error) => write!(f, "{error}"),
            ReadError::Tls(error) => write!(f, "no TLS session: {error}"),
            ReadError::TooMuch => {
                write!(f, "more than {STRANGER_BYTES_MAX} bytes were sent before authentication")
            }
            ReadError::Frame(error) => write!(f, "{error}"),
        }
    }
}

/// A TLS session that reads frames, and writes them only during the handshake. It needs memory for
/// one TLS record and one buffer of the given size. A longer frame is collected in a second buffer,
/// which grows as data arrives, so that a false length costs no memory.
pub(super) struct Session<'a> {
    stream: &'a TcpStream,
    tls: Connection,
    /// The number of bytes that the peer may still send.
    allowance: u64,
    buffer: Vec<u8>,
    /// Invariant: `start <= end <= buffer.len()`. The bytes between them are received and not used
    /// yet.
    start: usize,
    end: usize,
    large: Vec<u8>,
    /// When the first byte of the current frame arrived.
    begun: Option<Instant>,
}

/// The second buffer is released if it is larger than this.
const LARGE_KEPT_BYTES: usize = 1 << 20;

impl<'a> Session<'a> {
    /// Starts a session with a peer that is not authenticated, whose frames have at most `bytes`.
    pub(super) fn new(stream: &'a TcpStream, tls: Connection, bytes: usize) -> Session<'a> {
        Session {
            stream,
            tls,
            allowance: STRANGER_BYTES_MAX,
            buffer: vec![0; bytes.max(FRAME_HEADER_BYTES)],
            start: 0,
            end: 0,
            large: Vec::new(),
            begun: None,
        }
    }

    /// Performs the TLS handshake. The last message of the dialler is sent with the first frame.
    pub(super) fn shake_hands(&mut self, deadline: Instant) -> Result<(), ReadError> {
        while self.tls.is_handshaking() {
            self.flush(deadline).map_err(ReadError::Io)?;
            if let Err(error) = self.receive(Patience::Until(deadline)) {
                // Sends an alert with the reason. The session fails even if it does not arrive.
                let _ = self.flush(deadline);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Writes a frame before `deadline`.
    pub(super) fn write(&mut self, frame: &[u8], deadline: Instant) -> io::Result<()> {
        self.tls.writer().write_all(frame)?;
        self.flush(deadline)
    }

    fn flush(&mut self, deadline: Instant) -> io::Result<()> {
        let mut out = Vec::new();
        while self.tls.wants_write() {
            self.tls.write_tls(&mut out)?;
        }
        TimedStream { stream: self.stream, deadline }.write_all(&out)
    }

    /// Returns a value that only the two ends of this session know, and that no other session has
    /// (RFC 8446, section 7.5).
    pub(super) fn exporter(&self) -> Result<[u8; 32], ReadError> {
        let label = b"EXPORTER-pgraft-proof";
        self.tls.export_keying_material([0; 32], label, None).map_err(ReadError::Tls)
    }

    /// Returns the certificate of the peer, followed by its intermediate certificates.
    pub(super) fn peer_chain(&self) -> &[CertificateDer<'static>] {
        self.tls.peer_certificates().unwrap_or_default()
    }

    /// Removes the limit for unauthenticated peers, and uses a buffer of `bytes` from now on.
    /// Received data is kept.
    pub(super) fn admit(&mut self, bytes: usize) {
        self.allowance = u64::MAX;
        let mut buffer = vec![0; bytes.max(self.buffer.len())];
        let unread = &self.buffer[self.start..self.end];
        buffer[..unread.len()].copy_from_slice(unread);
        (self.start, self.end) = (0, unread.len());
        self.buffer = buffer;
    }

    /// Returns the TLS connection for writing. `None`: the peer has sent bytes that were not read.
    pub(super) fn into_writer(mut self) -> Option<Connection> {
        let state = self.tls.process_new_packets().ok()?;
        let all_read = self.start == self.end && state.plaintext_bytes_to_read() == 0;
        // Whole packets are written at once.
        self.tls.set_buffer_limit(None);
        all_read.then_some(self.tls)
    }

    /// Reads the next frame and returns its body, which has at most `max` bytes.
    pub(super) fn next(&mut self, max: u32, patience: Patience) -> Result<&[u8], ReadError> {
        self.begun = (self.start < self.end).then(Instant::now);
        if self.large.capacity() > LARGE_KEPT_BYTES {
            self.large = Vec::new();
        }
        self.fill(FRAME_HEADER_BYTES, patience)?;
        let mut header = [0; FRAME_HEADER_BYTES];
        header.copy_from_slice(&self.buffer[self.start..self.start + FRAME_HEADER_BYTES]);
        let header = FrameHeader::decode(&header, max).map_err(ReadError::Frame)?;
        let len = header.len as usize;
        let body = if FRAME_HEADER_BYTES + len <= self.buffer.len() {
            self.fill(FRAME_HEADER_BYTES + len, patience)?;
            let from = self.start + FRAME_HEADER_BYTES;
            self.start = from + len;
            &self.buffer[from..from + len]
        } else {
            self.start += FRAME_HEADER_BYTES;
            self.collect(len, patience)?;
            &self.large[..]
        };
        header.check(body).map_err(ReadError::Frame)?;
        Ok(body)
    }

    /// Reads until the buffer has `bytes` unused bytes. It must be large enough for them.
    fn fill(&mut self, bytes: usize, patience: Patience) -> Result<(), ReadError> {
        if self.buffer.len() - self.start < bytes {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        while self.end - self.start < bytes {
            self.read(patience)?;
        }
        Ok(())
    }

    /// Moves the next `len` bytes into `large`.
    fn collect(&mut self, len: usize, patience: Patience) -> Result<(), ReadError> {
        self.large.clear();
        while self.large.len() < len {
            if self.start == self.end {
                (self.start, self.end) = (0, 0);
                self.read(patience)?;
            }
            let take = (self.end - self.start).min(len - self.large.len());
            self.large.extend_from_slice(&self.buffer[self.start..self.start + take]);
            self.start += take;
        }
        Ok(())
    }

    /// Moves decrypted bytes to the end of the buffer, at least one.
    fn read(&mut self, patience: Patience) -> Result<(), ReadError> {
        loop {
            match self.tls.reader().read(&mut self.buffer[self.end..]) {
                Ok(0) => return Err(self.closed()),
                Ok(n) => {
                    self.end += n;
                    self.begun.get_or_insert_with(Instant::now);
                    return Ok(());
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.receive(patience)?,
                Err(error) => return Err(ReadError::Io(error)),
            }
        }
    }

    pub(super) fn stream(&self) -> &TcpStream {
        self.stream
    }

    /// Reads at least one byte from the socket.
    fn receive(&mut self, patience: Patience) -> Result<(), ReadError> {
        if self.allowance == 0 {
            return Err(ReadError::TooMuch);
        }
        let stream = TimedStream { stream: self.stream, deadline: self.deadline(patience) };
        match self.tls.read_tls(&mut stream.take(self.allowance)) {
            Ok(0) => Err(self.closed()),
            Ok(n) => {
                self.allowance -= n as u64;
                self.begun.get_or_insert_with(Instant::now);
                self.tls.process_new_packets().map(drop).map_err(ReadError::Tls)
            }
            Err(error) if error.kind() == ErrorKind::TimedOut => Err(ReadError::TimedOut),
            Err(error) => Err(ReadError::Io(error)),
        }
    }

    fn closed(&self) -> ReadError {
        if self.begun.is_none() { ReadError::Closed } else { ReadError::Cut }
    }

    /// When the next read fails.
    fn deadline(&self, patience: Patience) -> Instant {
        match patience {
            Patience::Until(deadline) => deadline,
            Patience::Idle { silence, frame } => {
                let next_byte = Instant::now() + silence;
                self.begun.map_or(next_byte, |begun| next_byte.min(begun + frame))
            }
        }
    }
}
