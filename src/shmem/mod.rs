//! The memory that the worker, the backends and programs outside PostgreSQL share: atomics in a
//! fixed layout. It has three parts: the status page, the command slots and the latest log lines.
//! Each file says which processes may write.
//!
//! Nothing here depends on PostgreSQL: `Shared::init` uses any memory, and the SysV segment
//! (`sysv`) holds a second status page.

mod call;
mod cells;
mod counters;
mod fence;
mod freshness;
mod log_ring;
mod page;
mod publisher;
mod request_server;
mod seqlock;
mod slots;
mod stop_detector;
mod sysv;
mod view;

#[cfg(test)]
mod tests;

pub use crate::primary::{Fence, FenceMode};
pub use call::{Call, Poll, REQUEST_BYTES_MAX, SubmitError};
pub use counters::{COUNTERS_MAX, Counter, Histogram};
pub use fence::Verdict;
pub use freshness::Freshness;
pub use log_ring::{ENTRY_BYTES, LogLine, LogRing, TEXT_BYTES_MAX};
pub use page::{LAYOUT_VERSION, MAGIC, MEMBERS_MAX, StatusPage};
pub use publisher::Pages;
pub use request_server::{Limiter, RequestServer, SlotRequest};
pub use slots::{PART_BYTES_MAX, SLOTS, SlotHandle, SlotId, Slots};
pub use stop_detector::{StopCheck, StopDetector};
pub use sysv::{SysvError, SysvPage, SysvReader};
pub use view::{
    ConsensusStatus, MemberView, NodeState, PeerCounters, Presence, RaftRole, Replication,
    Standing, View,
};

use log_ring::{LogEntry, RingHead};
use std::mem::{align_of, offset_of, size_of};
use std::ptr::NonNull;

/// The smallest `postgresql_shmem_size`. It has room for the fixed parts, most of which are command
/// slots, and for about seventy log lines.
pub const SHMEM_BYTES_MIN: usize = 640 << 10;
/// The largest `postgresql_shmem_size`, with room for more than a hundred thousand log lines.
pub const SHMEM_BYTES_MAX: usize = 64 << 20;
/// The default of `postgresql_shmem_size`.
pub const SHMEM_BYTES_DEFAULT: usize = 1 << 20;

/// The parts of fixed size. The entries of the log ring fill the rest of the memory.
#[repr(C, align(64))]
struct Fixed {
    page: StatusPage,
    slots: Slots,
    ring: RingHead,
}

const _: () = assert!(size_of::<Fixed>() + 32 * ENTRY_BYTES <= SHMEM_BYTES_MIN);
// Postgres aligns an area in shared memory to 128 bytes (PG_CACHE_LINE_SIZE).
const _: () = assert!(align_of::<Fixed>() <= 128);
const _: () = assert!(offset_of!(Fixed, page) == 0);

/// The shared memory. Processes that inherit this value by fork use the same memory.
#[derive(Clone, Copy, Debug)]
pub struct Shared {
    page: &'static StatusPage,
    slots: &'static Slots,
    log: LogRing,
}

impl Shared {
    /// The number of bytes to request for a `postgresql_shmem_size`.
    pub fn bytes_needed(shmem_size: usize) -> usize {
        shmem_size.clamp(SHMEM_BYTES_MIN, SHMEM_BYTES_MAX)
    }

    /// Initializes the memory. Call it once, before other processes use the memory: in the
    /// postmaster's `shmem_startup_hook`. The value returned is never freed: a few words for each
    /// crash restart.
    ///
    /// # Panics
    /// If the memory is too small or not aligned to a cache line.
    ///
    /// # Safety
    /// `ptr` must point to `len` writable bytes that stay mapped, at this address, until the
    /// process and those forked from it end, and that nothing else uses.
    pub unsafe fn init(ptr: *mut u8, len: usize) -> &'static Shared {
        // SAFETY: the caller guarantees that the bytes are writable and unused. They become
        // atomics, for which zero is valid.
        unsafe { ptr.write_bytes(0, len) };
        // SAFETY: as the caller's promise.
        let shared = unsafe { Shared::over(ptr, len) };
        let pid = crate::sys::own_pid();
        shared.page.init(pid, crate::sys::process_start_time(pid).unwrap_or(0));
        Box::leak(Box::new(shared))
    }

    /// Uses memory that `init` has initialized, in a process that did not inherit the value.
    /// `None` if there is no page of this layout.
    ///
    /// # Panics
    /// As `init`.
    ///
    /// # Safety
    /// As `init`, but that other processes may use the area through this type; and `len` must be
    /// what `init` was given.
    pub unsafe fn attach(ptr: *mut u8, len: usize) -> Option<&'static Shared> {
        // SAFETY: as the caller's promise.
        let shared = unsafe { Shared::over(ptr, len) };
        if !shared.page.is_valid() {
            return None;
        }
        Some(Box::leak(Box::new(shared)))
    }

    /// # Safety
    /// `ptr` must point to `len` writable bytes, mapped until the process ends, which are only used
    /// through atomics.
    unsafe fn over(ptr: *mut u8, len: usize) -> Shared {
        assert!(len >= SHMEM_BYTES_MIN, "pgraft's shared memory has only {len} bytes");
        assert!(ptr.cast::<Fixed>().is_aligned(), "pgraft's shared memory is not aligned");
        let start = NonNull::new(ptr).expect("pgraft's shared memory is at no address");
        let lines = (len - size_of::<Fixed>()) / size_of::<LogEntry>();
        // SAFETY: `start` is aligned for Fixed, and there is room for it, both checked above, and
        // behind it for `lines` entries, whose alignment is no stricter. All of it is atomics, for
        // which any bytes are valid and shared references are sound while others write. The caller
        // guarantees the lifetime.
        let (fixed, entries) = unsafe {
            let entries = start.add(size_of::<Fixed>()).cast::<LogEntry>();
            (
                start.cast::<Fixed>().as_ref(),
                std::slice::from_raw_parts(entries.as_ptr().cast_const(), lines),
            )
        };
        let log = LogRing { head: &fixed.ring, entries };
        Shared { page: &fixed.page, slots: &fixed.slots, log }
    }

    /// The status page.
    pub fn page(&self) -> &'static StatusPage {
        self.page
    }

    /// The command slots.
    pub fn slots(&self) -> &'static Slots {
        self.slots
    }

    /// The latest log lines.
    pub fn log(&self) -> LogRing {
        self.log
    }
}
