//! Requests of ramd that must not depend on a login to the server, or on a server at all.
//! Whichever process has `raft_data_dir` answers them on a Unix socket, one at a time.
//!
//! The socket has an abstract name, so no file remains of it. Both ends check that the other one
//! belongs to the owner of the directory, who could also change the files in it.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use crossbeam_channel::Receiver;

use crate::cluster::{Answer, NodeRequest};
use crate::node::Event;
use crate::queue::Sender;
use crate::sys;
use crate::wire::{self, Wire};

/// The tokens of these requests begin here. No command slot has such a number.
pub(crate) const FIRST_TOKEN: u64 = 1 << 63;
/// The time for a request.
const TIMEOUT: Duration = Duration::from_secs(12);
/// The time to send a message.
const SEND_MAX: Duration = Duration::from_millis(500);
/// More than all settings of a cluster.
const MESSAGE_BYTES_MAX: u64 = 4 << 20;

/// The address for a directory, and its owner.
fn address(dir: &Path) -> io::Result<(SocketAddr, u32)> {
    let dir = dir.metadata()?;
    let name = format!("pgraft.{}.{}", dir.dev(), dir.ino());
    Ok((SocketAddr::from_abstract_name(name)?, dir.uid()))
}

fn check_peer(stream: &UnixStream, owner: u32) -> io::Result<()> {
    match [0, owner].contains(&sys::peer_uid(stream.as_fd())?) {
        true => Ok(()),
        false => Err(io::Error::other("the socket belongs to another user")),
    }
}

fn send(mut stream: &UnixStream, message: &impl Wire) -> io::Result<()> {
    let mut bytes = Vec::new();
    wire::encode(message, &mut bytes);
    stream.set_write_timeout(Some(SEND_MAX))?;
    stream.write_all(&bytes)?;
    stream.shutdown(Shutdown::Write)
}

fn receive<T: Wire>(stream: &UnixStream, timeout: Duration) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.set_read_timeout(Some(timeout))?;
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes)?;
    if bytes.is_empty() {
        return Err(io::Error::other("the connection was closed"));
    }
    wire::decode(&bytes).map_err(|error| io::Error::other(error.to_string()))
}

/// Sends a request to the process that has the directory. After an error, it may have taken effect.
pub fn ask(dir: &Path, request: &NodeRequest, timeout: Duration) -> io::Result<Answer> {
    let (address, owner) = address(dir)?;
    let stream = UnixStream::connect_addr(&address)?;
    check_peer(&stream, owner)?;
    send(&stream, request)?;
    receive(&stream, timeout)
}

/// The listening socket.
pub(crate) struct Listener {
    socket: UnixListener,
    owner: u32,
}

impl Listener {
    pub(crate) fn bind(dir: &Path) -> io::Result<Listener> {
        let (address, owner) = address(dir)?;
        Ok(Listener { socket: UnixListener::bind_addr(&address)?, owner })
    }

    /// Answers requests until [`Listener::stop`].
    pub(crate) fn serve(&self, events: &Sender<Event>, answers: &Receiver<(u64, Answer)>) {
        for (stream, token) in self.socket.incoming().zip(FIRST_TOKEN..) {
            let answer = |stream: UnixStream| {
                check_peer(&stream, self.owner)?;
                let (request, timeout_ms) =
                    (receive(&stream, SEND_MAX)?, TIMEOUT.as_millis() as u32);
                let event = Event::Request { token, request, timeout_ms };
                events.try_send(event).map_err(|_| io::ErrorKind::ResourceBusy)?;
                let next = || answers.recv_timeout(TIMEOUT + SEND_MAX).ok();
                let own = std::iter::from_fn(next).find(|(of, _)| *of == token);
                send(&stream, &own.ok_or(io::ErrorKind::TimedOut)?.1)
            };
            match stream {
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
                // For example, the process is out of file descriptors.
                Err(_) => std::thread::sleep(SEND_MAX),
                // After an error the connection is closed, which the client reports.
                Ok(stream) => drop(answer(stream)),
            }
        }
    }

    pub(crate) fn stop(&self) {
        // If that fails, the caller finds that the thread has not ended.
        let _ = sys::shutdown_listener(self.socket.as_fd());
    }
}
