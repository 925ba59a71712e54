//! Waits for a change of a word in shared memory, which may be mapped read-only. Each waiter
//! belongs to some of 32 groups, which are the bits of a number.

use std::sync::atomic::AtomicU32;
use std::time::Duration;

/// All groups.
pub const ALL: u32 = u32::MAX;

/// Waits until [`wake`] is called for one of `groups`, unless the word has another value than
/// `seen`. May end early.
pub fn wait(word: &AtomicU32, seen: u32, groups: u32, timeout: Duration) {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call only writes to `time`.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut time) };
    let end = Duration::new(time.tv_sec as u64, time.tv_nsec as u32) + timeout;
    (time.tv_sec, time.tv_nsec) = (end.as_secs() as libc::time_t, end.subsec_nanos().into());
    let operation = libc::FUTEX_WAIT_BITSET;
    // SAFETY: the kernel only reads the word and the time.
    unsafe { libc::syscall(libc::SYS_futex, word, operation, seen, &time, 0usize, groups) };
}

/// Wakes all threads of these groups that wait for the word.
pub fn wake(word: &AtomicU32, groups: u32) {
    let operation = libc::FUTEX_WAKE_BITSET;
    // SAFETY: the kernel uses the address only as a key.
    unsafe { libc::syscall(libc::SYS_futex, word, operation, i32::MAX, 0usize, 0usize, groups) };
}
