//! Keeps subscriptions from telling their publishers more than the cluster has.
//!
//! A publisher does not send again what a subscription has reported as flushed. The processes of a
//! subscription end transactions in many ways, and a new one reports what its predecessor has
//! committed. But all reports pass one function, which pgraft wraps: a report waits until this
//! server may commit, and enough standbys have all WAL that it has flushed. So does the
//! command that drops the slot from which a table has caught up.
//!
//! If commits need no standby, the report still waits for one, but only as long as one works.
//!
//! In a drill, two sites have the same subscription, and each change would go to only one of them.
//! So the workers of the tested site do not connect, as with `pgraft.hold_subscriptions`.

use std::ffi::{CStr, c_char, c_int};
use std::ptr;
use std::sync::atomic::{AtomicU64, Ordering};

use pgrx::pg_sys;

use crate::pg::internals::symbols::IsLogicalWorker;
use crate::pg::synchronous::Reached;
use crate::pg::wait::{self, Check};
use crate::pg::wal::drill;
use crate::pg::{facts, guc, shared, slots};
use crate::server::reconciler::slot_owner;
use crate::shmem::{FenceMode, Standing, Verdict};

use super::{refusal, stranded};

/// The pause between two checks doubles within these limits.
const PAUSE_NS_MIN: u64 = 1_000_000;
const PAUSE_NS_MAX: u64 = 16_000_000;
/// How long a report waits for standbys that commits do not need, if none receives any WAL. That is
/// longer than they need to follow a new primary, and well below `wal_sender_timeout`.
const STALL_NS: u64 = 5_000_000_000;

/// PostgreSQL's own functions for connections to publishers; null until they are wrapped.
static mut WRAPPED: *const pg_sys::WalReceiverFunctionsType = ptr::null();
/// The publisher's position that this process has last reported as flushed.
static REPORTED_LSN: AtomicU64 = AtomicU64::new(0);
/// The position at which the standbys stood still when this process last gave up waiting for them.
static STALLED_LSN: AtomicU64 = AtomicU64::new(u64::MAX);

/// Whether this process works for a subscription.
#[inline]
pub(super) fn is_worker() -> bool {
    // SAFETY: reads a variable of this process.
    unsafe { IsLogicalWorker() }
}

/// Wraps the functions. A process of a subscription loads them, and reads the catalogs in a
/// transaction, before it connects.
#[inline]
pub(super) fn after_transaction() {
    // SAFETY: a backend has only one thread. Neither PostgreSQL's table of functions nor the copy
    // is ever freed.
    unsafe {
        if is_worker() && WRAPPED.is_null() && !pg_sys::WalReceiverFunctions.is_null() {
            WRAPPED = pg_sys::WalReceiverFunctions;
            let own = pg_sys::WalReceiverFunctionsType {
                walrcv_connect: Some(connect),
                walrcv_send: Some(send),
                walrcv_exec: Some(exec),
                ..*WRAPPED
            };
            pg_sys::WalReceiverFunctions = Box::leak(Box::new(own));
        }
    }
}

/// The wrappers have no guard, so an ERROR jumps over them: nothing in them may need to be dropped.
unsafe extern "C-unwind" fn send(to: *mut pg_sys::WalReceiverConn, data: *const c_char, n: c_int) {
    // SAFETY: the message has `n` bytes, and PostgreSQL's function gets the arguments unchanged.
    unsafe {
        // A "standby status update" has the written, the flushed and the applied position.
        if let [b'r', positions @ ..] = std::slice::from_raw_parts(data.cast::<u8>(), n as usize)
            && let Some(flushed) = positions.get(8..).and_then(<[u8]>::first_chunk)
        {
            before_report(u64::from_be_bytes(*flushed));
        }
        if let Some(send) = (*WRAPPED).walrcv_send {
            send(to, data, n);
        }
    }
}

unsafe extern "C-unwind" fn connect(
    conninfo: *const c_char,
    replication: bool,
    logical: bool,
    needs_password: bool,
    name: *const c_char,
    error: *mut *mut c_char,
) -> *mut pg_sys::WalReceiverConn {
    stranded::end_worker();
    let hold = match () {
        () if guc::hold_subscriptions() => Some(c"pgraft.hold_subscriptions is on"),
        () => drill::is_running().then_some(c"this site is in a drill"),
    };
    // SAFETY: PostgreSQL's function gets the arguments unchanged. Callers only read the message.
    unsafe {
        match (*WRAPPED).walrcv_connect.filter(|_| hold.is_none()) {
            Some(connect) => connect(conninfo, replication, logical, needs_password, name, error),
            None => {
                *error = hold.unwrap_or_default().as_ptr().cast_mut();
                ptr::null_mut()
            }
        }
    }
}

unsafe extern "C-unwind" fn exec(
    to: *mut pg_sys::WalReceiverConn,
    command: *const c_char,
    columns: c_int,
    types: *const pg_sys::Oid,
) -> *mut pg_sys::WalRcvExecResult {
    // SAFETY: the command is a string, and PostgreSQL's function gets the arguments unchanged.
    unsafe {
        if CStr::from_ptr(command).to_bytes().starts_with(b"DROP_REPLICATION_SLOT ") {
            before_drop();
        }
        (*WRAPPED).walrcv_exec.map_or(ptr::null_mut(), |exec| exec(to, command, columns, types))
    }
}

/// PostgreSQL drops the slot inside the transaction that records that the table has caught up.
#[pgrx::pg_guard]
extern "C-unwind" fn before_drop() {
    // SAFETY: the end of this process's last WAL record, or 0.
    unsafe { pg_sys::XLogFlush(pg_sys::XactLastRecEnd) };
    await_standbys();
}

/// Returns when the publisher may learn that this cluster has its changes up to `lsn`.
#[pgrx::pg_guard]
extern "C-unwind" fn before_report(lsn: u64) {
    let reported_lsn = REPORTED_LSN.load(Ordering::Relaxed);
    if lsn <= reported_lsn {
        return;
    }
    if reported_lsn == 0 {
        // PostgreSQL waits for the flush of this process's commits only, not of its predecessor's.
        // SAFETY: a process that streams has set up its replication origin.
        unsafe { pg_sys::replorigin_session_get_progress(true) };
    }
    await_standbys();
    REPORTED_LSN.store(lsn, Ordering::Relaxed);
}

/// Waits until this server may commit, and enough standbys have all WAL that it has flushed.
fn await_standbys() {
    let (shared, end) = (shared::get_or_raise(), facts::flushed().0);
    let (mut pause_ns, mut any) = (PAUSE_NS_MIN, AnyStandby::default());
    wait::until(pg_sys::WaitEventIPC::WAIT_EVENT_SYNC_REP, || {
        // The fence is checked last: a switchover that begins after that takes this WAL along.
        let has_standbys = match shared::worker_area().needs_standbys() {
            true => shared::worker_area().has_standbys(end, Reached::Flushed),
            false => any.is_done(end),
        };
        match shared.page().may_commit(shared::lease_time_ns()) {
            Verdict::Refuse if guc::fence() => refusal::raise_not_primary(shared),
            Verdict::Wait { .. } if guc::fence() => {}
            _ if has_standbys => return Check::Done(()),
            _ => {}
        }
        stranded::end_worker();
        let next_ns = PAUSE_NS_MAX.min(2 * pause_ns);
        Check::AgainAfterNs(std::mem::replace(&mut pause_ns, next_ns))
    });
}

/// The wait for the most advanced standby.
#[derive(Default)]
struct AnyStandby {
    /// Its position, and since when it is there.
    last: Option<(u64, u64)>,
}

impl AnyStandby {
    /// Whether a standby has the WAL up to `end`, or none works.
    fn is_done(&mut self, end: u64) -> bool {
        let Some(lsn) = best_position().filter(|lsn| *lsn < end) else {
            STALLED_LSN.store(u64::MAX, Ordering::Relaxed);
            return true;
        };
        let (now_ns, stalled_lsn) = (shared::lease_time_ns(), STALLED_LSN.load(Ordering::Relaxed));
        if stalled_lsn != u64::MAX && lsn <= stalled_lsn {
            return true;
        }
        let (lsn, since_ns) = self.last.filter(|(last, _)| lsn <= *last).unwrap_or((lsn, now_ns));
        self.last = Some((lsn, since_ns));
        let is_stalled = now_ns.saturating_sub(since_ns) >= STALL_NS;
        STALLED_LSN.store(if is_stalled { lsn } else { u64::MAX }, Ordering::Relaxed);
        is_stalled
    }
}

/// The most that a streaming member has flushed; 0 if none streams. Delayed members do not count,
/// because they do not take over. `None`: the cluster has no such member.
fn best_position() -> Option<u64> {
    let page = shared::get().map(|it| it.page()).filter(|it| it.fence().mode != FenceMode::Off)?;
    let Some(view) = page.view() else { return Some(0) };
    let counts =
        |it: &&Standing| it.id != view.node_id && !it.is_held_back() && !view.is_witness(it.id);
    let ids = Vec::from_iter(view.standings.iter().filter(counts).map(|it| it.id));
    let slots = slots::physical().into_iter();
    let slots = slots.filter(|it| slot_owner(&it.name).is_some_and(|id| ids.contains(&id)));
    let pids = Vec::from_iter(slots.filter_map(|it| Some(it.sender?.pid)));
    let streaming = slots::senders().filter(|it| {
        it.state == pg_sys::WalSndState::WALSNDSTATE_STREAMING
            && pids.contains(&it.pid)
            && shared::worker_area().senders.is_vouched(it.pid)
    });
    (!ids.is_empty()).then(|| streaming.map(|it| it.flush).max().unwrap_or(0))
}
