//! Waits for a change of a word in shared memory, which may be mapped read-only.

use std::io;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

/// Waits until [`wake`] is called, unless the word has another value than `seen`. May end early.
pub fn wait(word: &AtomicU32, seen: u32, timeout: Duration) {
    let time = libc::timespec {
        tv_sec: timeout.as_secs() as libc::time_t,
        tv_nsec: timeout.subsec_nanos().into(),
    };
    // SAFETY: the kernel only reads the word and the time.
    let result = unsafe { libc::syscall(libc::SYS_futex, word, libc::FUTEX_WAIT, seen, &time) };
    // The zeros after the segment of an earlier version are no shared memory.
    if result < 0 && io::Error::last_os_error().raw_os_error() == Some(libc::EFAULT) {
        std::thread::sleep(timeout);
    }
}

/// Wakes all threads that wait for the word.
pub fn wake(word: &AtomicU32) {
    // SAFETY: the kernel uses the address only as a key.
    unsafe { libc::syscall(libc::SYS_futex, word, libc::FUTEX_WAKE, i32::MAX) };
}
