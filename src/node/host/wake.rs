//! Wakes the worker's main thread by a byte in a socket pair. The main thread waits for that socket
//! and for its latch. Any thread may wake it. Further wake-ups before it
//! looks for work send no byte.

use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The sending side. Clones share it.
#[derive(Clone, Debug)]
pub struct Waker {
    socket: Arc<UnixStream>,
    /// The main thread has not taken the last byte yet.
    rung: Arc<AtomicBool>,
}

/// The receiving side, for which the main thread waits.
#[derive(Debug)]
pub struct WakeSource {
    socket: UnixStream,
    rung: Arc<AtomicBool>,
}

/// Creates both sides.
pub fn pair() -> io::Result<(Waker, WakeSource)> {
    let (sender, receiver) = UnixStream::pair()?;
    sender.set_nonblocking(true)?;
    receiver.set_nonblocking(true)?;
    let rung = Arc::new(AtomicBool::new(false));
    let waker = Waker { socket: Arc::new(sender), rung: rung.clone() };
    Ok((waker, WakeSource { socket: receiver, rung }))
}

impl Waker {
    /// Wakes the main thread. The work for it must be queued before this call.
    pub fn wake(&self) {
        if !self.rung.swap(true, Ordering::AcqRel) {
            // The socket never has more than two bytes, so this fails only without a receiver.
            let _ = (&*self.socket).write(&[1]);
        }
    }

    /// A byte that is written to this socket wakes the main thread, too.
    pub fn fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

impl WakeSource {
    /// The socket to wait for.
    pub fn fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    /// Clears earlier wake-ups. The main thread calls this before it looks for work.
    pub fn drain(&mut self) {
        // The main thread looks for work even if there was nothing to read.
        let _ = self.take();
    }

    /// Reads the bytes before it clears the flag. A wake-up in between sends no byte, but its work
    /// is already queued, so the main thread finds it.
    fn take(&mut self) -> io::Result<usize> {
        let taken = self.socket.read(&mut [0; 64]);
        self.rung.swap(false, Ordering::AcqRel);
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_wake_ups_send_one_byte_and_drain_clears_them() {
        let (waker, mut source) = pair().unwrap();
        for _ in 0..1_000_000 {
            waker.wake();
        }
        assert_eq!(source.socket.read(&mut [0; 8]).unwrap(), 1);
        source.drain();
        waker.wake();
        source.drain();
        assert_eq!(source.socket.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        waker.wake();
        assert_eq!(source.socket.read(&mut [0; 8]).unwrap(), 1);
    }

    #[test]
    fn work_queued_before_a_wake_up_is_found() {
        const EACH: usize = 20_000;
        let (waker, mut source) = pair().unwrap();
        // Blocks until there is something to read, as the main thread does.
        source.socket.set_nonblocking(false).unwrap();
        source.socket.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
        let (sender, queue) = crossbeam_channel::unbounded();
        std::thread::scope(|scope| {
            for _ in 0..3 {
                let (waker, sender) = (waker.clone(), sender.clone());
                scope.spawn(move || {
                    for n in 0..EACH {
                        sender.send(n).unwrap();
                        waker.wake();
                    }
                });
            }
            let mut found = 0;
            while found < 3 * EACH {
                source.take().expect("a wake-up was lost");
                found += queue.try_iter().count();
            }
        });
    }
}
