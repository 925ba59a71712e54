//! The WAL senders for which members have vouched (`src/server/reconciler/senders.rs`).
//!
//! Each message of a WAL sender has the time at which it was sent, and the WAL receiver keeps the
//! last of these times in shared memory. Until its member has vouched for it, a sender puts its
//! mark there instead. Only the server at the other end of this connection can know the mark.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};

use pgrx::pg_sys;

use crate::pg::{shared, slots};
use crate::server::reconciler::MemberSender;
use crate::shmem::MEMBERS_MAX;

/// Messages of the streaming replication protocol, and the offset of the time in each.
const WAL_DATA: (u8, usize) = (b'w', 17);
const KEEPALIVE: (u8, usize) = (b'k', 9);

/// Whether this process streams from the slot of a member.
static HAS_SLOT_OF_MEMBER: AtomicBool = AtomicBool::new(false);
/// Whether its last message had the mark.
static WAS_MARKED: AtomicBool = AtomicBool::new(false);

/// The [`MemberSender`] of each other member, in shared memory. The worker writes them.
#[repr(C)]
pub(in crate::pg) struct MemberSenders {
    /// When shared memory was created, in PostgreSQL's microseconds.
    created_us: AtomicU64,
    /// A WAL sender has started since the worker last looked.
    has_news: AtomicBool,
    members: [(AtomicI32, AtomicBool); MEMBERS_MAX],
}

impl MemberSenders {
    /// Initializes memory that consists of zeros.
    pub(in crate::pg) fn init(&self) {
        // SAFETY: reads the clock.
        self.created_us.store(unsafe { pg_sys::GetCurrentTimestamp() } as u64, Ordering::Relaxed);
    }

    pub(in crate::pg) fn set(&self, members: &[MemberSender]) {
        for (n, (pid, is_awaited)) in self.members.iter().enumerate() {
            let member = members.get(n);
            pid.store(member.and_then(|member| member.pid).unwrap_or(0), Ordering::Relaxed);
            is_awaited.store(member.is_some_and(|member| member.is_awaited), Ordering::Relaxed);
        }
    }

    /// Whether a member has vouched for the WAL sender with this process id.
    #[inline]
    pub(in crate::pg) fn is_vouched(&self, sender: i32) -> bool {
        sender != 0 && self.members.iter().any(|(pid, _)| pid.load(Ordering::Relaxed) == sender)
    }

    /// For each member in `synchronized_standby_slots`, the process id of its WAL sender, or 0 if
    /// it has vouched for none.
    pub(super) fn awaited(&self) -> impl Iterator<Item = i32> {
        let awaited = self.members.iter().filter(|(_, awaited)| awaited.load(Ordering::Relaxed));
        awaited.map(|(pid, _)| pid.load(Ordering::Relaxed))
    }

    /// Has the worker observe the server now.
    pub(super) fn announce(&self) {
        self.has_news.store(true, Ordering::Release);
        shared::worker_area().wake_worker();
    }

    pub(in crate::pg) fn take_news(&self) -> bool {
        self.has_news.swap(false, Ordering::Acquire)
    }
}

/// The mark of the WAL sender with this process id. It looks like a time soon after the start of
/// the server.
pub(in crate::pg) fn mark(pid: i32) -> u64 {
    shared::worker_area().senders.created_us.load(Ordering::Relaxed) + pid as u64
}

/// This process begins to stream from a physical slot.
pub(super) fn start() {
    // SAFETY: the slot that this process holds.
    let is_of_member = slots::is_of_member(unsafe { &*pg_sys::MyReplicationSlot });
    HAS_SLOT_OF_MEMBER.store(is_of_member, Ordering::Relaxed);
    WAS_MARKED.store(false, Ordering::Relaxed);
    if is_of_member {
        shared::worker_area().senders.announce();
    }
}

/// The stream has ended, so no message may be added to it.
pub(super) fn end() {
    HAS_SLOT_OF_MEMBER.store(false, Ordering::Relaxed);
}

/// The mark of this process, while it needs one.
fn own_mark() -> Option<u64> {
    // SAFETY: set when the process started.
    let pid = unsafe { pg_sys::MyProcPid };
    let is_needed = HAS_SLOT_OF_MEMBER.load(Ordering::Relaxed)
        && !shared::worker_area().senders.is_vouched(pid);
    is_needed.then(|| mark(pid))
}

/// Replaces the time in a message by the mark, if that is needed.
pub(super) fn mark_message(message: &mut [u8]) {
    let mark = own_mark();
    WAS_MARKED.store(mark.is_some(), Ordering::Relaxed);
    let kind = [WAL_DATA, KEEPALIVE].into_iter().find(|(kind, _)| message.first() == Some(kind));
    let time = kind.and_then(|(_, at)| message.get_mut(at..at + 8));
    if let (Some(time), Some(mark)) = (time, mark) {
        time.copy_from_slice(&mark.to_be_bytes());
    }
}

/// A message that carries the mark, if there is no WAL to do that.
pub(super) fn keepalive_if_needed() -> Option<[u8; 18]> {
    own_mark().filter(|_| !WAS_MARKED.load(Ordering::Relaxed))?;
    let mut message = [0; 18];
    message[0] = KEEPALIVE.0;
    // SAFETY: only this WAL sender writes the position in its entry.
    message[1..9].copy_from_slice(&unsafe { (*pg_sys::MyWalSnd).sentPtr }.to_be_bytes());
    Some(message)
}
