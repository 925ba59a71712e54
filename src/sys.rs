//! Safe functions for system calls that std lacks: the clock of leases, signal masks, processes,
//! disk space, and SysV shared memory. Any thread may call them. None of them blocks for long.

#[cfg(feature = "ramd")]
pub mod daemon;
pub mod futex;
pub mod imports;
#[cfg(feature = "ramd")]
pub mod libpq;
#[cfg(feature = "ramd")]
pub mod sockets;

use std::ffi::c_int;
use std::fs::{self, File};
use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr::NonNull;
use std::time::{SystemTime, UNIX_EPOCH};

use ring::rand::{SecureRandom, SystemRandom};

/// Nanoseconds on `CLOCK_BOOTTIME`, which is the same for all processes of the host. Unlike
/// `Instant`, it includes the time in which the machine is suspended, as leases need.
#[inline]
pub fn now_boottime_ns() -> u64 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call only writes to `now`. It cannot fail, because the clock exists on every
    // Linux that runs a supported PostgreSQL.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut now) };
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// Microseconds since 1970. Only for display, because this clock may be set back.
pub fn unix_time_us() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as i64)
}

/// Identifies the present boot of the machine. If the kernel does not tell, each call is another.
pub fn boot_id() -> u64 {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let id = u128::from_str_radix(&text.trim().replace('-', ""), 16);
    id.map_or_else(|_| unix_time_us() as u64, |id| id as u64)
}

/// Nanoseconds since 1970. Other clocks are compared with this one.
#[inline]
pub fn unix_time_ns() -> i64 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: as in `now_boottime_ns`.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_REALTIME, &mut now) };
    assert_eq!(result, 0, "could not read the clock");
    now.tv_sec * 1_000_000_000 + now.tv_nsec
}

/// The cycles of the processor since it started; 0 on processors whose counter is the kernel's
/// clock, too.
#[inline]
pub fn processor_cycles() -> u64 {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86_64 processor has this instruction.
    return unsafe { std::arch::x86_64::_rdtsc() };
    #[cfg(not(target_arch = "x86_64"))]
    return 0;
}

/// Random bytes for secrets and ids.
pub fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| io::Error::other("the system's random source failed"))?;
    Ok(bytes)
}

/// Blocks signals on the current thread, and on threads that it starts, because they inherit the
/// mask. Dropping the guard restores the previous mask.
#[derive(Debug)]
pub struct SignalsBlocked {
    before: libc::sigset_t,
    /// A mask belongs to a thread, so the guard must not be `Send`.
    not_send: PhantomData<*const ()>,
}

/// Blocks all signals except those for faults of the thread itself, like PostgreSQL's `pqinitmask`.
pub fn block_all_signals() -> io::Result<SignalsBlocked> {
    let faults = [
        libc::SIGTRAP,
        libc::SIGABRT,
        libc::SIGILL,
        libc::SIGFPE,
        libc::SIGSEGV,
        libc::SIGBUS,
        libc::SIGSYS,
        libc::SIGCONT,
    ];
    // SAFETY: a sigset_t may be zeroed. The calls only access the two local sets. sigfillset and
    // sigdelset cannot fail with valid signal numbers.
    unsafe {
        let mut mask: libc::sigset_t = std::mem::zeroed();
        let mut before: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&mut mask);
        for signal in faults {
            libc::sigdelset(&mut mask, signal);
        }
        match libc::pthread_sigmask(libc::SIG_SETMASK, &mask, &mut before) {
            0 => Ok(SignalsBlocked { before, not_send: PhantomData }),
            error => Err(io::Error::from_raw_os_error(error)),
        }
    }
}

impl Drop for SignalsBlocked {
    fn drop(&mut self) {
        // SAFETY: pthread_sigmask has written `before` on this thread, because the guard is not
        // Send. The call cannot fail with a valid `how`.
        unsafe {
            libc::pthread_sigmask(libc::SIG_SETMASK, &self.before, std::ptr::null_mut());
        }
    }
}

/// By default glibc keeps the memory of threads that have ended, and of large blocks once it has
/// freed one. Must run before the first thread is started.
pub fn return_freed_memory() {
    // SAFETY: plain calls.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
    }
}

/// Returns the free pages between the blocks that are in use to the system.
pub fn trim_memory() {
    // SAFETY: a plain call.
    unsafe { libc::malloc_trim(0) };
}

/// The effective user id of this process.
pub fn effective_uid() -> u32 {
    // SAFETY: the call cannot fail and touches no memory.
    unsafe { libc::geteuid() }
}

/// The id of this process.
pub fn own_pid() -> i32 {
    std::process::id() as i32
}

/// The start time of a process in clock ticks since boot; `None` if it does not exist. Pid and
/// start time together identify a process, because pids are reused.
pub fn process_start_time(pid: i32) -> Option<u64> {
    process_field(pid, 22)
}

/// The parent of a running process.
pub fn parent(pid: i32) -> Option<i32> {
    process_field(pid, 4)
}

/// Whether the process was stopped, for example by SIGSTOP.
pub fn is_stopped(pid: i32) -> bool {
    matches!(process_field(pid, 3), Some('T' | 't'))
}

/// A field of `/proc/PID/stat`, from the third on. `None` if the process has ended.
fn process_field<T: std::str::FromStr>(pid: i32, number: usize) -> Option<T> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the name in parentheses, which may contain spaces and ")".
    let fields = stat.rsplit_once(')')?.1.trim_start();
    // Field 3 is the state. A zombie has ended.
    if fields.starts_with(['Z', 'X', 'x']) {
        return None;
    }
    fields.split_ascii_whitespace().nth(number - 3)?.parse().ok()
}

/// All processes.
pub fn processes() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The running children of a process.
pub fn children(pid: i32) -> Vec<i32> {
    let of_thread = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("children")).ok();
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    // Not every kernel has these lists, but a search among all processes takes much longer.
    let found: Vec<i32> = match threads.map(of_thread).collect::<Option<String>>() {
        Some(list) => list.split_whitespace().filter_map(|it| it.parse().ok()).collect(),
        None => processes().collect(),
    };
    found.into_iter().filter(|child| parent(*child) == Some(pid)).collect()
}

/// Kills a process and its descendants. Each is stopped first, so that it starts no further one.
pub fn kill_tree(pid: i32) {
    // SAFETY: sends a signal. A positive pid is not a group.
    let send = |signal| pid > 0 && unsafe { libc::kill(pid, signal) } == 0;
    if send(libc::SIGSTOP) {
        children(pid).into_iter().for_each(kill_tree);
        send(libc::SIGKILL);
    }
}

/// Whether the process with this pid and start time is running.
pub fn process_lives(pid: i32, start_time: u64) -> bool {
    process_start_time(pid) == Some(start_time)
}

/// Whether any process, even a zombie, has this pid.
pub fn pid_in_use(pid: i32) -> bool {
    if pid <= 0 {
        return false;
    }
    // SAFETY: signal 0 only checks whether the process exists. A positive pid is not a group.
    let result = unsafe { libc::kill(pid, 0) };
    result == 0 || io::Error::last_os_error().raw_os_error() != Some(libc::ESRCH)
}

/// Reserves disk space for a file of this length. The file reads as zeros.
pub fn allocate(file: &File, bytes: u64) -> io::Result<()> {
    // SAFETY: changes only the file.
    match unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, bytes as libc::off_t) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The space that ordinary users have left on the file system of this file; `None` if it does not
/// tell.
pub fn free_bytes(file: &File) -> Option<u64> {
    // SAFETY: zero bytes are a valid `statvfs`, which the call fills.
    unsafe {
        let mut stat: libc::statvfs = std::mem::zeroed();
        let is_known = libc::fstatvfs(file.as_raw_fd(), &mut stat) == 0 && stat.f_blocks > 0;
        is_known.then(|| stat.f_bavail.saturating_mul(stat.f_frsize))
    }
}

/// Writes as much as the socket accepts without blocking. Returns the number of bytes.
pub fn send_now(socket: BorrowedFd<'_>, bytes: &[u8]) -> io::Result<usize> {
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the borrowed descriptor is open, and `bytes` is readable for its length.
    let sent = unsafe { libc::send(socket.as_raw_fd(), bytes.as_ptr().cast(), bytes.len(), flags) };
    usize::try_from(sent).map_err(|_| io::Error::last_os_error())
}

/// Makes a blocking `accept` in another thread fail, and all later ones.
pub fn shutdown_listener(listener: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: the borrowed descriptor is open.
    match unsafe { libc::shutdown(listener.as_raw_fd(), libc::SHUT_RDWR) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The user of the process at the other end of a Unix socket.
pub fn peer_uid(socket: BorrowedFd<'_>) -> io::Result<u32> {
    let mut peer = libc::ucred { pid: 0, uid: u32::MAX, gid: u32::MAX };
    let mut bytes = size_of::<libc::ucred>() as libc::socklen_t;
    let (fd, place) = (socket.as_raw_fd(), (&raw mut peer).cast());
    // SAFETY: the call writes at most `bytes` to `peer`.
    match unsafe { libc::getsockopt(fd, libc::SOL_SOCKET, libc::SO_PEERCRED, place, &mut bytes) } {
        0 => Ok(peer.uid),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The id of a SysV shared memory segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentId(c_int);

/// The properties of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentStat {
    /// Its size.
    pub bytes: usize,
    /// The process that created it.
    pub creator_pid: i32,
    /// The user that created it. Unlike the owner, it cannot be changed.
    pub creator_uid: u32,
    /// Its permission bits, as in `chmod`.
    pub mode: u32,
    /// How many mappings it has.
    pub attached: u64,
}

/// Creates a segment with this key, filled with zeros. Fails with `AlreadyExists` if there is one.
pub fn segment_create(key: i32, bytes: usize, mode: u32) -> io::Result<SegmentId> {
    segment_get(key, bytes, libc::IPC_CREAT | libc::IPC_EXCL | (mode as c_int & 0o777))
}

/// Finds the segment with this key. Fails with `NotFound` if there is none.
pub fn segment_find(key: i32) -> io::Result<SegmentId> {
    segment_get(key, 0, 0)
}

fn segment_get(key: i32, bytes: usize, flags: c_int) -> io::Result<SegmentId> {
    // SAFETY: shmget takes plain numbers and accesses no memory.
    match unsafe { libc::shmget(key, bytes, flags) } {
        -1 => Err(io::Error::last_os_error()),
        id => Ok(SegmentId(id)),
    }
}

/// Returns the properties of a segment.
pub fn segment_stat(segment: SegmentId) -> io::Result<SegmentStat> {
    // SAFETY: a shmid_ds may be zeroed, and IPC_STAT only writes to it.
    let (result, stat) = unsafe {
        let mut stat: libc::shmid_ds = std::mem::zeroed();
        (libc::shmctl(segment.0, libc::IPC_STAT, &mut stat), stat)
    };
    if result == -1 {
        return Err(io::Error::last_os_error());
    }
    Ok(SegmentStat {
        bytes: stat.shm_segsz,
        creator_pid: stat.shm_cpid,
        creator_uid: stat.shm_perm.cuid,
        mode: u32::from(stat.shm_perm.mode) & 0o777,
        attached: stat.shm_nattch,
    })
}

/// Removes a segment. Its key is free at once, its memory when the last mapping ends.
pub fn segment_remove(segment: SegmentId) -> io::Result<()> {
    // SAFETY: IPC_RMID ignores the buffer; existing mappings remain valid.
    match unsafe { libc::shmctl(segment.0, libc::IPC_RMID, std::ptr::null_mut()) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// A segment that is mapped into this process. Dropping it ends the mapping.
#[derive(Debug)]
pub struct Mapping {
    start: NonNull<u8>,
    bytes: usize,
}

// SAFETY: a mapping belongs to the process, so any thread may use or unmap it. Users get only a raw
// pointer to its contents.
unsafe impl Send for Mapping {}
// SAFETY: as above. `&Mapping` gives access only to the address and the size.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps a segment, aligned to a page. Writing to a `read_only` mapping is a fault.
    pub fn attach(segment: SegmentId, read_only: bool) -> io::Result<Mapping> {
        let bytes = segment_stat(segment)?.bytes;
        let flags = if read_only { libc::SHM_RDONLY } else { 0 };
        // SAFETY: with a null address the kernel chooses a free range and replaces no mapping.
        let address = unsafe { libc::shmat(segment.0, std::ptr::null(), flags) };
        let start = NonNull::new(address.cast()).filter(|_| address as isize != -1);
        Ok(Mapping { start: start.ok_or_else(io::Error::last_os_error)?, bytes })
    }

    /// The start of the memory, which is valid while `self` exists.
    pub fn start(&self) -> NonNull<u8> {
        self.start
    }

    /// The size of the memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the segment is detached only here.
        unsafe { libc::shmdt(self.start.as_ptr().cast()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use std::os::fd::AsFd;
    use std::process::Command;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::thread;

    #[test]
    fn the_clock_of_leases_is_monotonic() {
        let first = now_boottime_ns();
        thread::sleep(std::time::Duration::from_millis(2));
        let passed = now_boottime_ns() - first;
        assert!(passed >= 2_000_000, "{passed}");
        assert!(unix_time_us() > 1_700_000_000_000_000);
    }

    #[test]
    fn random_bytes_differ() {
        let (a, b) = (random_bytes::<300>().unwrap(), random_bytes::<300>().unwrap());
        assert_ne!(a, b);
        assert_ne!(a[256..], [0; 44], "a long request is filled to its end");
        assert_eq!(random_bytes::<0>().unwrap(), []);
    }

    #[test]
    fn pid_and_start_time_identify_a_process_until_it_ends() {
        let own = process_start_time(own_pid()).unwrap();
        assert!(process_lives(own_pid(), own) && !process_lives(own_pid(), own + 1));
        assert!(pid_in_use(own_pid()) && pid_in_use(1));
        assert!(!pid_in_use(0) && !pid_in_use(-1) && !pid_in_use(i32::MAX));
        assert_eq!(process_start_time(-1), None);
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let pid = child.id() as i32;
        let start_time = process_start_time(pid).unwrap();
        assert!(process_lives(pid, start_time));
        child.kill().unwrap();
        // Until it is waited for, the process is a zombie with a pid.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        while process_lives(pid, start_time) {
            assert!(std::time::Instant::now() < deadline, "a zombie counts as running");
            thread::yield_now();
        }
        assert!(pid_in_use(pid));
        child.wait().unwrap();
        assert!(!pid_in_use(pid));
    }

    #[test]
    fn the_start_time_is_found_for_names_with_parentheses_and_spaces() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("a) b (c");
        std::fs::copy("/bin/sleep", &program).unwrap();
        let mut child = Command::new(&program).arg("60").spawn().unwrap();
        let pid = child.id() as i32;
        let started = process_start_time(pid);
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(started.unwrap() >= process_start_time(own_pid()).unwrap());
    }

    static HANDLED: AtomicU32 = AtomicU32::new(0);

    extern "C" fn count(_: c_int) {
        HANDLED.fetch_add(1, Ordering::SeqCst);
    }

    /// Sends SIGUSR2 to the calling thread. Returns whether its handler has run.
    fn handler_runs() -> bool {
        let before = HANDLED.load(Ordering::SeqCst);
        // SAFETY: pthread_self is this thread, and the signal has a handler.
        unsafe { libc::pthread_kill(libc::pthread_self(), libc::SIGUSR2) };
        HANDLED.load(Ordering::SeqCst) != before
    }

    #[test]
    fn signals_are_blocked_on_the_thread_and_on_threads_that_it_starts() {
        let handler = count as extern "C" fn(c_int);
        // SAFETY: the handler does one atomic addition, which is async-signal-safe; no other test
        // uses SIGUSR2.
        unsafe { libc::signal(libc::SIGUSR2, handler as libc::sighandler_t) };
        assert!(handler_runs());
        let outer = block_all_signals().unwrap();
        let inner = block_all_signals().unwrap();
        assert!(!thread::spawn(handler_runs).join().unwrap(), "a new thread runs handlers");
        drop(inner);
        assert!(!handler_runs(), "the inner guard has unblocked signals");
        let before = HANDLED.load(Ordering::SeqCst);
        drop(outer);
        assert_eq!(HANDLED.load(Ordering::SeqCst), before + 1, "the pending signal is delivered");
        assert!(handler_runs());
    }

    #[test]
    fn shutting_down_a_listener_ends_a_blocking_accept() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        thread::scope(|scope| {
            let waiting = scope.spawn(|| listener.accept().is_err());
            thread::sleep(std::time::Duration::from_millis(20));
            shutdown_listener(listener.as_fd()).unwrap();
            assert!(waiting.join().unwrap());
        });
        assert!(listener.accept().is_err(), "later calls fail, too");
    }
}
