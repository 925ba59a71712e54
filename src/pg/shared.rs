//! pgraft's part of PostgreSQL's shared memory. The postmaster requests and initializes it, and the
//! processes that it forks inherit it. Also wakes the worker and the backends.

use std::ptr;
use std::sync::atomic::{
    AtomicBool, AtomicI32, AtomicPtr, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering,
};

use pgrx::pg_sys;

use crate::config::Config;
use crate::pg::internals::symbols::SetLatch;
use crate::shmem::{Fence, Freshness, SHMEM_BYTES_DEFAULT, Shared, StopDetector};

use super::admin::AdminArea;
use super::internals::startup::TargetRequests;
use super::internals::{archive_gate, target_timeline};
use super::postmaster::lost_files;
use super::recovery::{database_copy, manual_promotion};
use super::sender::MemberSenders;
use super::synchronous::{self, Reached};
use super::wal::{first_segment, timeline_end, timelines, wal_segment};
use super::{facts, fence, guc, report};

/// Room for one or two sentences.
const NOTE_BYTES_MAX: usize = 512;

/// A problem outside consensus, which `pgraft_status()` shows with the last error. The worker's
/// main thread writes it. A reader at the same time may see a part of the text.
#[repr(C)]
pub(super) struct Note {
    len: AtomicUsize,
    text: [AtomicU8; NOTE_BYTES_MAX],
}

impl Note {
    /// Sets the text; empty if there is no problem.
    pub(super) fn set(&self, note: &str) {
        let note = crate::text::cut(note, NOTE_BYTES_MAX);
        self.len.store(0, Ordering::Release);
        for (to, byte) in self.text.iter().zip(note.bytes()) {
            to.store(byte, Ordering::Relaxed);
        }
        self.len.store(note.len(), Ordering::Release);
    }

    /// The text.
    pub(super) fn get(&self) -> String {
        let len = self.len.load(Ordering::Acquire).min(NOTE_BYTES_MAX);
        let bytes: Vec<u8> =
            self.text[..len].iter().map(|byte| byte.load(Ordering::Relaxed)).collect();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// Values that the worker shares only with the processes of its server. They are not on the status
/// page, because other programs have no use for them.
#[repr(C)]
pub(super) struct WorkerArea {
    /// The running worker's index in the PGPROC array; -1 none.
    procno: AtomicI32,
    /// A problem with the SysV segment.
    pub(super) segment_note: Note,
    /// A problem with `metrics_port`.
    pub(super) metrics_note: Note,
    /// The number of standbys that must have a commit while pgraft's `synchronous_standby_names` is
    /// in force.
    standbys_needed: AtomicU32,
    /// Until when `max_loss` lets commits do without them; 0 without that setting.
    loss_until_ns: AtomicU64,
    /// [`crate::server::reconciler::SynchronousReplication::wants_writes`]
    pub(super) wants_writes: AtomicBool,
    /// [`crate::server::DesiredState::counts_writes`]
    pub(super) counts_writes: AtomicBool,
    /// The number of commits that the brake holds.
    pub(super) braked: AtomicU32,
    /// [`crate::cluster::ServerReport::unawaited_lsn`]
    pub(super) unawaited_lsn: AtomicU64,
    /// Since when commits have not passed the fence, if this server is no standby; otherwise 0.
    pub(super) fenced_since_ns: AtomicU64,
    /// How recent this server is, for `pgraft.read`.
    pub(super) freshness: Freshness,
    /// The WAL senders that serve members.
    pub(super) senders: MemberSenders,
    /// Whether the server may start without pgraft.
    pub(super) label: fence::Label,
    /// The standby has started with less WAL than it has had, and its node does not know yet.
    pub(super) is_older_standby: AtomicBool,
    /// Requests to the startup process.
    pub(super) target: TargetRequests,
    /// Whether the startup process has found a record to replay.
    pub(super) has_replay_begun: AtomicBool,
    /// What the worker must search for the copy of a database.
    pub(super) copy_search: database_copy::Rest,
    /// On a former primary, where the history of the present one leaves its timeline; otherwise 0.
    pub(super) superseded_lsn: AtomicU64,
    /// Whether this standby may be promoted.
    pub(super) promotion: manual_promotion::Permission,
    /// Notices that the machine was stopped.
    pub(super) stop_detector: StopDetector,
    /// The commands and the outcome of the admin worker in each lane.
    pub(super) admin: [AdminArea; 2],
}

/// Set by the postmaster when it creates shared memory, and inherited by fork. Null if the library
/// was not preloaded.
static SHARED: AtomicPtr<Shared> = AtomicPtr::new(ptr::null_mut());
static WORKER_AREA: AtomicPtr<WorkerArea> = AtomicPtr::new(ptr::null_mut());
/// The size requested. It must not change at a crash restart, because PostgreSQL keeps the total.
static AREA_BYTES: AtomicUsize = AtomicUsize::new(0);

static mut PREVIOUS_REQUEST_HOOK: pg_sys::shmem_request_hook_type = None;
static mut PREVIOUS_STARTUP_HOOK: pg_sys::shmem_startup_hook_type = None;

/// The shared memory; `None` if pgraft was not preloaded.
#[inline]
pub(super) fn get() -> Option<&'static Shared> {
    // SAFETY: null, or what `Shared::init` returned, which lives until the process ends.
    unsafe { SHARED.load(Ordering::Relaxed).as_ref() }
}

/// The shared memory. Raises an error if pgraft was not preloaded.
pub(super) fn get_or_raise() -> &'static Shared {
    get().unwrap_or_else(|| report::raise_not_preloaded())
}

/// The time by which a lease counts, CLOCK_BOOTTIME. If the machine was stopped, it is later.
#[inline]
pub(super) fn lease_time_ns() -> u64 {
    worker_area().stop_detector.now_ns()
}

/// The worker's area. Raises an error if pgraft was not preloaded.
pub(super) fn worker_area() -> &'static WorkerArea {
    // SAFETY: null, or memory that `create_areas` initialized and that stays mapped until the
    // process ends. It consists of atomics only.
    unsafe { WORKER_AREA.load(Ordering::Relaxed).as_ref() }
        .unwrap_or_else(|| report::raise_not_preloaded())
}

/// Installs the hooks in which PostgreSQL sizes and creates shared memory.
pub(super) fn install_hooks() {
    // SAFETY: while libraries are preloaded, there is one thread and the hooks are not called.
    unsafe {
        PREVIOUS_REQUEST_HOOK = pg_sys::shmem_request_hook;
        pg_sys::shmem_request_hook = Some(request_memory);
        PREVIOUS_STARTUP_HOOK = pg_sys::shmem_startup_hook;
        pg_sys::shmem_startup_hook = Some(create_areas);
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn request_memory() {
    // SAFETY: written once, before any hook is called; an extension's hook may raise, which this
    // boundary turns into a panic and pg_guard back into an ERROR.
    unsafe {
        if let Some(previous) = PREVIOUS_REQUEST_HOOK {
            pg_sys::submodules::ffi::pg_guard_ffi_boundary(|| previous());
        }
    }
    // The worker reports errors in the file. PostgreSQL starts all the same.
    let wanted = Config::load(&guc::config_file()).map_or(SHMEM_BYTES_DEFAULT, |c| c.shmem_size);
    let bytes = Shared::bytes_needed(wanted);
    AREA_BYTES.store(bytes, Ordering::Relaxed);
    // SAFETY: extensions may request shared memory in this hook.
    unsafe {
        pg_sys::RequestAddinShmemSpace(bytes + size_of::<WorkerArea>() + fence::session_bytes())
    };
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn create_areas() {
    // SAFETY: as in `request_memory`.
    unsafe {
        if let Some(previous) = PREVIOUS_STARTUP_HOOK {
            pg_sys::submodules::ffi::pg_guard_ffi_boundary(|| previous());
        }
    }
    let bytes = AREA_BYTES.load(Ordering::Relaxed);
    let (area, made) = named_memory(c"pgraft", bytes);
    assert!(made, "pgraft's shared memory exists already");
    // SAFETY: the memory has `bytes` bytes, is used for nothing else and stays mapped until the
    // process ends, also at the same address in the processes that it forks. None was forked yet.
    let shared = unsafe { Shared::init(area, bytes) };
    // Before the first backend starts: a restarted member commits nothing until it has the lease.
    shared.page().publish_fence(&Fence { mode: fence::mode_at_start(), ..Fence::default() }, 0);
    SHARED.store(ptr::from_ref(shared).cast_mut(), Ordering::Relaxed);

    let (area, _) = named_memory(c"pgraft worker", size_of::<WorkerArea>());
    // SAFETY: as above; zero bytes are valid atomics.
    unsafe { area.write_bytes(0, size_of::<WorkerArea>()) };
    WORKER_AREA.store(area.cast(), Ordering::Relaxed);
    worker_area().procno.store(-1, Ordering::Relaxed);
    worker_area().stop_detector.reset();
    worker_area().senders.init();
    fence::set_session_area(named_memory(c"pgraft sessions", fence::session_bytes()).0);
    // PostgreSQL creates shared memory before each recovery, also after a crash.
    fence::allow_start();
    fence::keep_standby();
    fence::note_older_standby();
    archive_gate::prepare();
    lost_files::check_start();
    database_copy::check_start();
    if let Err(text) = timelines::remove_stray() {
        pgrx::log!("pgraft: {text}");
    }
    first_segment::complete(0);
    target_timeline::choose();
    if facts::is_to_recover() {
        let first = facts::control_file().map_or(0, |it| it.checkPointCopy.ThisTimeLineID);
        let later = wal_segment::timelines().into_iter();
        later.for_each(|timeline| timeline_end::for_prepared_transactions(first, timeline));
    }
}

/// The memory with this name, and whether it is new.
fn named_memory(name: &std::ffi::CStr, bytes: usize) -> (*mut u8, bool) {
    let mut found = false;
    // SAFETY: called only from the startup hook, in which the postmaster has no children. The lock
    // around this call in other extensions is for platforms with EXEC_BACKEND.
    let area = unsafe { pg_sys::ShmemInitStruct(name.as_ptr(), bytes, &mut found) };
    (area.cast(), !found)
}

impl WorkerArea {
    /// Sets the worker's index in the PGPROC array; -1 when it ends.
    pub(super) fn set_worker(&self, procno: i32) {
        self.procno.store(procno, Ordering::Release);
    }

    /// Sets the number of standbys that must have a commit. It must not exceed the number for which
    /// PostgreSQL waits: commits could wait forever.
    pub(super) fn need_standbys(&self, count: u32) {
        self.standbys_needed.store(count, Ordering::Relaxed);
    }

    /// Whether that number is not 0.
    pub(super) fn needs_standbys(&self) -> bool {
        self.standbys_needed.load(Ordering::Relaxed) != 0
    }

    /// See [`crate::server::reconciler::Action::AllowLoss`].
    pub(super) fn allow_loss(&self, until_ns: Option<u64>) {
        self.loss_until_ns.store(until_ns.map_or(0, |ns| ns.max(1)), Ordering::Release);
    }

    /// Whether `max_loss` is in force.
    #[inline]
    pub(super) fn allows_loss(&self) -> bool {
        self.loss_until_ns.load(Ordering::Acquire) != 0
    }

    /// Whether it lets a commit do without standbys now.
    #[inline]
    pub(super) fn is_within_loss(&self) -> bool {
        self.allows_loss() && lease_time_ns() < self.loss_until_ns.load(Ordering::Acquire)
    }

    /// Whether as many standbys as needed have reached `lsn`.
    #[inline]
    pub(super) fn has_standbys(&self, lsn: u64, reached: Reached) -> bool {
        let needed = self.standbys_needed.load(Ordering::Relaxed) as usize;
        let have =
            |reached| synchronous::positions(reached).filter(|it| *it >= lsn).count() >= needed;
        // The flag is read last, because a standby may have been added meanwhile.
        let counts = || reached != Reached::Written || self.counts_writes.load(Ordering::SeqCst);
        needed == 0 || have(reached) && (counts() || have(Reached::Flushed))
    }

    /// Wakes the worker if it is running.
    pub(super) fn wake_worker(&self) {
        set_latch(self.procno.load(Ordering::Acquire));
    }
}

/// Wakes the process with this index in the PGPROC array. Invalid indexes are ignored. If another
/// process uses the index by now, it has a spurious wake-up, which all users of latches expect. Any
/// thread may call this function.
pub(super) fn set_latch(procno: i32) {
    // SAFETY: ProcGlobal and its array were created before the first fork and have a fixed size.
    // The latches are always initialized.
    unsafe {
        let all = &*pg_sys::ProcGlobal;
        if procno >= 0 && (procno as u32) < all.allProcCount {
            SetLatch(&raw mut (*all.allProcs.add(procno as usize)).procLatch);
        }
    }
}
