//! Ends TCP connections of another process.

use std::fs;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};

/// Shuts down connections of the process that listens on a Unix socket. Each is given by its local
/// and its remote port. The kernel allows this to those who may debug the process.
pub fn shut_down(listener: &Path, ports: &[(u16, u16)]) -> io::Result<()> {
    let pid = getsockopt(&UnixStream::connect(listener)?, PeerCredentials)?.pid();
    let process = open(libc::SYS_pidfd_open, pid, 0)?;
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let Ok(number) = entry?.file_name().to_string_lossy().parse() else { continue };
        let stream = match open(libc::SYS_pidfd_getfd, process.as_raw_fd(), number) {
            // The process has closed it.
            Err(error) if error.raw_os_error() == Some(libc::EBADF) => continue,
            copy => TcpStream::from(copy?),
        };
        if let (Ok(local), Ok(remote)) = (stream.local_addr(), stream.peer_addr())
            && ports.contains(&(local.port(), remote.port()))
        {
            // It fails only if the connection has ended.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
    Ok(())
}

fn open(call: libc::c_long, first: i32, second: i32) -> io::Result<OwnedFd> {
    // SAFETY: both calls take only numbers, and return a new descriptor.
    unsafe {
        match libc::syscall(call, first, second, 0) {
            -1 => Err(io::Error::last_os_error()),
            descriptor => Ok(OwnedFd::from_raw_fd(descriptor as i32)),
        }
    }
}
