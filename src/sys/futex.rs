//! Waits for a change of a word in shared memory, which may be mapped read-only.

use std::io;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

/// Waits until [`wake`] is called, unless the word has another value than `seen`. May end early.
pub fn wait(word: &AtomicU32, seen: u32, timeout: Duration) {
    wait_in(word, u32::MAX, seen, timeout);
}

/// The same as a member of the groups whose bits are set.
pub fn wait_in(word: &AtomicU32, groups: u32, seen: u32, timeout: Duration) {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the kernel writes only the time, and reads the word.
    let result = unsafe {
        libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut time);
        let until = Duration::new(time.tv_sec as u64, time.tv_nsec as u32) + timeout;
        (time.tv_sec, time.tv_nsec) = (until.as_secs() as _, until.subsec_nanos().into());
        libc::syscall(libc::SYS_futex, word, libc::FUTEX_WAIT_BITSET, seen, &time, 0, groups)
    };
    // The zeros after the segment of an earlier version are no shared memory.
    if result < 0 && io::Error::last_os_error().raw_os_error() == Some(libc::EFAULT) {
        std::thread::sleep(timeout);
    }
}

/// Wakes all threads that wait for the word.
pub fn wake(word: &AtomicU32) {
    wake_groups(word, u32::MAX);
}

/// Wakes those in one of these groups.
pub fn wake_groups(word: &AtomicU32, groups: u32) {
    // SAFETY: the kernel uses the address only as a key.
    unsafe {
        libc::syscall(libc::SYS_futex, word, libc::FUTEX_WAKE_BITSET, i32::MAX, 0, 0, groups)
    };
}
