//! Sends clients away from a *stranded* server: one that is no standby, and has been unable to
//! commit for some seconds. It may be cut off from the other nodes, and so never learn that another
//! server is the primary (docs/decisions/commit-fence.md).
//!
//! New sessions show that they are read-only, and stay, so that the server can be repaired. Earlier
//! sessions still take it for the primary. They end if another server may have replaced it.

use std::ffi::c_char;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use pgrx::pg_sys::{self, panic::ErrorReport};
use pgrx::{PgLogLevel, PgSqlErrorCode};

use super::{admission, login, session, subscription};
use crate::cluster::PgRole;
use crate::cluster::site::SITE_SLOT;
use crate::pg::{facts, guc, shared, slots};
use crate::shmem::{FenceMode, NodeState, Verdict};

/// Longer than an election.
const STRANDED_AFTER_NS: u64 = 2_000_000_000;
/// Longer than several elections.
const END_SESSIONS_AFTER_NS: u64 = 5_000_000_000;
/// Consumers of WAL are ended late, because some do not connect again by themselves.
const END_CONSUMERS_AFTER_NS: u64 = 10_000_000_000;
const CHECK_EVERY_NS: u64 = 1_000_000_000;

const MAY_BE_REPLACED: &str = "another server may have become the primary";

/// When this session began.
static BEGAN_NS: AtomicU64 = AtomicU64::new(0);

/// The worker's part: it records since when commits do not pass, and ends idle sessions and the
/// consumers of WAL.
#[derive(Default)]
pub(in crate::pg) struct Stranding {
    /// When to end the consumers next; `None` while the server can commit, or is a standby.
    end_at_ns: Option<u64>,
    /// When to end the idle sessions. That happens once, so that an administrator's session stays.
    end_idle_at_ns: Option<u64>,
}

impl Stranding {
    pub(in crate::pg) fn run(&mut self) {
        let now_ns = shared::lease_time_ns();
        if !is_fenced(now_ns) {
            *self = Stranding::default();
            return shared::worker_area().fenced_since_ns.store(0, Relaxed);
        }
        note_fenced(now_ns);
        if self.end_at_ns.is_none() {
            self.end_idle_at_ns = Some(now_ns + END_SESSIONS_AFTER_NS);
        }
        if self.end_idle_at_ns.take_if(|at_ns| *at_ns <= now_ns).is_some() && may_be_replaced() {
            end_idle_sessions();
        }
        if self.end_at_ns.take_if(|at_ns| *at_ns <= now_ns).is_some() {
            // This server may be the last one, so a physical consumer first gets all its WAL.
            slots::end_consumers(facts::flushed().0);
        }
        self.end_at_ns.get_or_insert(now_ns + END_CONSUMERS_AFTER_NS);
    }

    /// Also during recovery: without consensus, nothing wakes the worker when that ends.
    pub(in crate::pg) fn due_ns(&self) -> Option<u64> {
        let is_closed = shared::get()?.page().is_fenced(shared::lease_time_ns());
        (is_closed || self.end_at_ns.is_some())
            .then(|| crate::sys::now_boottime_ns() + CHECK_EVERY_NS)
    }
}

fn is_fenced(now_ns: u64) -> bool {
    guc::fence()
        && shared::get().is_some_and(|shared| shared.page().is_fenced(now_ns))
        && facts::role() == Some(PgRole::Primary)
}

/// Records and returns the time at which the server was first found fenced. Backends also call
/// this, because the worker may never start.
fn note_fenced(now_ns: u64) -> u64 {
    let since_ns = &shared::worker_area().fenced_since_ns;
    since_ns.compare_exchange(0, now_ns, Relaxed, Relaxed).err().unwrap_or(now_ns)
}

/// Since when this primary has let no commit pass, if that is at least `ns` ago.
fn fenced_for(ns: u64) -> Option<u64> {
    let now_ns = shared::lease_time_ns();
    let since_ns = match shared::get().filter(|_| is_fenced(now_ns))?.page().fence() {
        // The worker may hang.
        fence if fence.mode == FenceMode::Open => fence.until_ns,
        _ => note_fenced(now_ns),
    };
    (since_ns != 0 && now_ns.saturating_sub(since_ns) >= ns).then_some(since_ns)
}

fn is_stranded() -> bool {
    fenced_for(STRANDED_AFTER_NS).is_some()
}

/// Whether the cluster may have another primary without this node's knowledge. After
/// `pgraft_stop()`, the administrator is in charge of the server.
fn may_be_replaced() -> bool {
    let page = shared::get_or_raise().page();
    page.consensus().filter(|_| page.worker_pid().is_some()).is_none_or(|node| {
        let is_informed = node.has_quorum && page.is_fresh(crate::sys::now_boottime_ns());
        // One of two voters is no majority.
        !is_informed && node.state != NodeState::Stopped && node.voters != 2
    })
}

/// Clients that wait for notifications send no statement.
fn end_idle_sessions() {
    let pids = Vec::from_iter(admission::idle_sessions());
    if !pids.is_empty() {
        log::warn!("ending {} idle sessions, because {MAY_BE_REPLACED}", pids.len());
    }
    for pid in pids {
        // SAFETY: a signal to a process of this server.
        unsafe { libc::kill(pid, libc::SIGTERM) };
    }
}

/// Ends this session if it could read outdated values. The first statement of a transaction reads
/// the clock, because the worker may hang.
#[inline]
pub(super) fn before_statement(is_first: bool) {
    let Some(shared) = shared::get() else { return };
    let waits =
        || matches!(shared.page().may_commit(shared::lease_time_ns()), Verdict::Wait { .. });
    if shared::worker_area().fenced_since_ns.load(Relaxed) != 0 || (is_first && waits()) {
        end_session();
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn end_session() {
    let began_before = |since_ns| BEGAN_NS.load(Relaxed) < since_ns + STRANDED_AFTER_NS;
    // SAFETY: a variable of this process. An exiting process drops its temporary tables.
    let is_exiting = unsafe { pg_sys::proc_exit_inprogress };
    if admission::is_ordinary()
        && !is_exiting
        && fenced_for(END_SESSIONS_AFTER_NS).is_some_and(began_before)
        && may_be_replaced()
    {
        let message = format!("terminating connection because {MAY_BE_REPLACED}");
        ErrorReport::new(PgSqlErrorCode::ERRCODE_ADMIN_SHUTDOWN, message, "pgraft")
            .set_detail("This node has lost its lease, and is not in contact with a majority.")
            .set_hint("Connect again, with target_session_attrs=read-write and all servers.")
            .report(PgLogLevel::FATAL);
    }
}

/// Ends this worker of a subscription if the server is stranded, so that the next primary can use
/// its slot on the publisher. An error would disable a subscription with `disable_on_error`.
#[pgrx::pg_guard]
pub(super) extern "C-unwind" fn end_worker() {
    if subscription::is_worker() && is_stranded() {
        pgrx::FATAL!("pgraft: ending the subscription worker, because this node has no lease");
    }
}

/// Makes a session that begins on a stranded server show that it is read-only, until that ends.
pub(super) fn begin_session() {
    BEGAN_NS.store(shared::lease_time_ns(), Relaxed);
    if !is_stranded() {
        return;
    }
    let hooks: [(_, pg_sys::GucShowHook); 2] = [
        (c"default_transaction_read_only", Some(show_default)),
        (c"transaction_read_only", Some(show_present)),
    ];
    for (name, hook) in hooks {
        // SAFETY: both are boolean settings of PostgreSQL without such a hook. Their records are
        // private to this process.
        unsafe {
            let record = session::stop_reporting(name);
            #[cfg(not(feature = "pg19"))]
            let setting = record.cast::<pg_sys::config_bool>();
            #[cfg(feature = "pg19")]
            let setting = &raw mut (*record).__bindgen_anon_1._bool;
            (*setting).show_hook = hook;
        }
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn show_default() -> *const c_char {
    // SAFETY: reads a variable of this process.
    show(unsafe { pg_sys::DefaultXactReadOnly })
}

#[pgrx::pg_guard]
extern "C-unwind" fn show_present() -> *const c_char {
    // SAFETY: reads a variable of this process.
    show(unsafe { pg_sys::XactReadOnly })
}

fn show(is_on: bool) -> *const c_char {
    let client = login::trusted_name();
    // ramd asks for the configuration, and the other site needs the last WAL of this server.
    let is_sent_away = !["ramd", SITE_SLOT].contains(&&*client) && is_stranded();
    if is_on || is_sent_away { c"on" } else { c"off" }.as_ptr()
}
