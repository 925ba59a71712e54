//! Sends clients away from a *stranded* server: one that is no standby, and has been unable to
//! commit for some seconds. It may be cut off from the other nodes, and so never learn that another
//! server is the primary (docs/decisions/commit-fence.md).

use std::ffi::c_char;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys;

use super::subscription;
use crate::cluster::PgRole;
use crate::cluster::site::SITE_SLOT;
use crate::pg::{facts, guc, shared, slots};
use crate::shmem::FenceMode;

/// Longer than an election.
const STRANDED_AFTER_NS: u64 = 2_000_000_000;
/// Consumers of WAL are ended late, because some do not connect again by themselves.
const END_CONSUMERS_AFTER_NS: u64 = 10_000_000_000;
const CHECK_EVERY_NS: u64 = 1_000_000_000;

/// The worker's part: it records since when commits do not pass, and ends the consumers of WAL.
#[derive(Default)]
pub(in crate::pg) struct Stranding {
    /// When to end the consumers next; `None` while the server can commit, or is a standby.
    end_at_ns: Option<u64>,
}

impl Stranding {
    pub(in crate::pg) fn run(&mut self) {
        let now_ns = shared::lease_time_ns();
        if !is_fenced(now_ns) {
            self.end_at_ns = None;
            return shared::worker_area().fenced_since_ns.store(0, Relaxed);
        }
        note_fenced(now_ns);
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

fn is_stranded() -> bool {
    let now_ns = shared::lease_time_ns();
    let Some(shared) = shared::get().filter(|_| is_fenced(now_ns)) else { return false };
    let since_ns = match shared.page().fence() {
        // The worker may hang.
        fence if fence.mode == FenceMode::Open => fence.until_ns,
        _ => note_fenced(now_ns),
    };
    since_ns != 0 && now_ns.saturating_sub(since_ns) >= STRANDED_AFTER_NS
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
            let record = pg_sys::find_option(name.as_ptr(), false, false, pg_sys::PGERROR as _);
            // PgBouncer would repeat a reported value to later clients. Without one, libpq asks.
            (*record).flags &= !(pg_sys::GUC_REPORT as i32);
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
    // SAFETY: a setting of this process.
    let client = unsafe { facts::setting(pg_sys::application_name) };
    // ramd asks for the configuration, and the other site needs the last WAL of this server.
    let is_sent_away = !["ramd", SITE_SLOT].contains(&&*client) && is_stranded();
    if is_on || is_sent_away { c"on" } else { c"off" }.as_ptr()
}
