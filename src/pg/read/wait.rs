//! Waits until this server is recent enough. PostgreSQL takes the session for idle meanwhile, and
//! nothing here may raise an error.

use std::ffi::c_int;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use pgrx::pg_sys;

use super::{Failure, setting};
use crate::pg::backend::{catalog_locks, snapshots};
use crate::pg::internals::numbers::{IDLE_IN_TRANSACTION_SESSION_TIMEOUT, IDLE_SESSION_TIMEOUT};
use crate::pg::internals::symbols::{
    PostmasterIsAliveInternal, RecoveryInProgress, disable_timeout, enable_timeout_at,
    get_timeout_active, get_timeout_finish_time,
};
use crate::pg::wait::Event;
use crate::pg::{facts, shared, wait_events};
use crate::shmem::{Counter, StatusPage, Verdict};
use crate::sys::now_boottime_ns;

static EVENT: Event = Event::named(c"PgraftRead");

/// The interval at which a request is repeated, and the reasons to give up are checked.
const PAUSE_NS: u64 = 20_000_000;
/// The replay may wait for another session, which soon ends its statement.
const CONFLICT_NS_MAX: u64 = 100_000_000;
/// A message that arrives within this time after a failed wait gets no new timeout.
const CONTINUES_NS: u64 = 200_000_000;
const IDLE_TIMEOUTS: [c_int; 2] = [IDLE_IN_TRANSACTION_SESSION_TIMEOUT, IDLE_SESSION_TIMEOUT];

/// When the last wait has reached its limit or was canceled, unless the client has got the error.
pub(super) static FAILED_NS: AtomicU64 = AtomicU64::new(0);

pub(super) fn wait(age_ns: u64) -> Result<(), Failure> {
    let Some(page) = shared::get().map(|shared| shared.page()) else { return Ok(()) };
    let (freshness, began_ns) = (&shared::worker_area().freshness, now_boottime_ns());
    let needed_ns = began_ns.saturating_sub(age_ns);
    if is_recent(page, freshness.fresh_ns(), needed_ns)? {
        if freshness.fresh_ns() + age_ns / 2 < began_ns && is_standby() {
            // Later statements need not wait then.
            freshness.request(began_ns - age_ns / 8);
        }
        return Ok(());
    }
    // SAFETY: this is the main thread, which owns the timers and the wait event of the process.
    let outcome = unsafe {
        // The session is not idle during the wait. But its client may stall within this message.
        let idle = IDLE_TIMEOUTS.into_iter().find(|id| get_timeout_active(*id));
        let idle = idle.map(|id| (id, get_timeout_finish_time(id)));
        idle.inspect(|(id, _)| disable_timeout(*id, true));
        pg_sys::my_wait_event_info.write_volatile(EVENT.number());
        let outcome = go_on_waiting(page, began_ns, needed_ns);
        pg_sys::my_wait_event_info.write_volatile(0);
        let waited_us = ((now_boottime_ns() - began_ns) / 1000) as i64;
        idle.inspect(|(id, finish)| enable_timeout_at(*id, finish + waited_us));
        outcome
    };
    page.add(Counter::ReadWaits, 1);
    page.add(Counter::ReadWaitNs, now_boottime_ns() - began_ns);
    outcome
}

fn go_on_waiting(page: &StatusPage, began_ns: u64, needed_ns: u64) -> Result<(), Failure> {
    let freshness = &shared::worker_area().freshness;
    let continues = has_just_failed();
    FAILED_NS.store(0, Relaxed);
    if continues && matches!(super::failure(), Some(Failure::Canceled)) {
        return Err(Failure::Canceled);
    }
    let until_ns = began_ns + if continues { PAUSE_NS } else { setting::timeout_ns() };
    let mut without_conflict_ns = began_ns;
    snapshots::release(false);
    loop {
        let (fresh_ns, now_ns) = (freshness.fresh_ns(), now_boottime_ns());
        if is_recent(page, fresh_ns, needed_ns)? {
            return Ok(());
        } else if is_canceled() {
            FAILED_NS.store(now_ns, Relaxed);
            return Err(Failure::Canceled);
        } else if is_asked_to_yield() {
            return Err(Failure::Conflict);
        } else if now_ns >= until_ns {
            FAILED_NS.store(if continues { 0 } else { now_ns }, Relaxed);
            return Err(match is_standby() {
                _ if needs_locked_catalog() => Failure::LockedCatalog,
                true => Failure::Behind,
                false => Failure::NoLease,
            });
        } else if now_ns >= began_ns + PAUSE_NS {
            snapshots::release(may_hold_up_replay());
            // SAFETY: reads a pipe without waiting.
            if is_client_gone() || !unsafe { PostmasterIsAliveInternal() } {
                return Err(Failure::Canceled);
            } else if !may_hold_up_replay() {
                without_conflict_ns = now_ns;
            } else if now_ns >= without_conflict_ns + CONFLICT_NS_MAX {
                return Err(Failure::Conflict);
            }
        }
        freshness.request(needed_ns.max(now_ns.saturating_sub(PAUSE_NS)));
        let pause = Duration::from_nanos(PAUSE_NS.min(until_ns - now_ns));
        freshness.await_change(fresh_ns, needed_ns, pause);
    }
}

/// Whether a wait failed within the last `CONTINUES_NS`, and the client has not received the error.
pub(super) fn has_just_failed() -> bool {
    now_boottime_ns() < FAILED_NS.load(Relaxed) + CONTINUES_NS
}

fn is_standby() -> bool {
    // SAFETY: reads a flag in shared memory.
    unsafe { RecoveryInProgress() }
}

/// Whether [`super::refresh_catalogs`] might have to wait.
fn needs_locked_catalog() -> bool {
    // SAFETY: reads a variable of this process.
    snapshots::has_any()
        && unsafe { pg_sys::TransactionStartedDuringRecovery() }
        && catalog_locks::is_any_held()
}

/// Whether this session can see all commits from before `needed_ns`.
fn is_recent(page: &StatusPage, fresh_ns: u64, needed_ns: u64) -> Result<bool, Failure> {
    if is_standby() {
        // The clock has not counted the time for which the machine was stopped.
        let has_commits = fresh_ns > needed_ns && shared::lease_time_ns() <= now_boottime_ns();
        return Ok(has_commits && !needs_locked_catalog());
    }
    match page.may_commit(shared::lease_time_ns()) {
        Verdict::Refuse => Err(Failure::FormerPrimary),
        verdict => Ok(matches!(verdict, Verdict::Pass { .. }) && !needs_locked_catalog()),
    }
}

fn is_canceled() -> bool {
    // SAFETY: flags that signal handlers set on this thread.
    unsafe {
        // The replay of DROP DATABASE waits until all processes have closed their files.
        pg_sys::ProcessProcSignalBarrier();
        (&raw const pg_sys::QueryCancelPending).read_volatile() != 0
            || (&raw const pg_sys::ProcDiePending).read_volatile() != 0
            || (&raw const pg_sys::TransactionTimeoutPending).read_volatile() != 0
    }
}

/// Whether the replay waits for the end of this session, as it does for `DROP DATABASE`, or for its
/// temporary slot. PostgreSQL ends the session only after this wait.
fn is_asked_to_yield() -> bool {
    // SAFETY: flags of this process, which the startup process and a signal handler set.
    unsafe {
        #[cfg(feature = "pg19")]
        let is_asked = (&raw const (*pg_sys::MyProc).pendingRecoveryConflicts.value)
            .read_volatile()
            & (1 << pg_sys::RecoveryConflictReason::RECOVERY_CONFLICT_DATABASE)
            != 0;
        #[cfg(not(feature = "pg19"))]
        let is_asked = (&raw const (*pg_sys::MyProc).recoveryConflictPending).read_volatile();
        let awaits_slot =
            |(_, event)| event == pg_sys::WaitEventIPC::WAIT_EVENT_REPLICATION_SLOT_DROP;
        (&raw const pg_sys::InterruptPending).read_volatile() != 0
            && (is_asked || wait_events::of_auxiliary_processes().any(awaits_slot))
    }
}

fn is_client_gone() -> bool {
    facts::client_socket().is_some_and(|fd| {
        // SAFETY: one valid entry, and no wait.
        unsafe {
            libc::poll(&mut libc::pollfd { fd, events: libc::POLLRDHUP, revents: 0 }, 1, 0) > 0
        }
    })
}

/// Whether the replay waits for this session, or perhaps for another one that waits for its locks.
fn may_hold_up_replay() -> bool {
    // SAFETY: processes and locks stay in shared memory. At worst, a lock that was released
    // meanwhile has the tag of its next use.
    wait_events::conflict().is_some_and(|(startup, event)| unsafe {
        let waits_for_own_lock = |process: *mut pg_sys::PGPROC| {
            let tag = (&raw const (*process).waitLock).read_volatile().as_ref().map(|it| it.tag);
            tag.is_some_and(|tag| {
                pg_sys::LockHeldByMe(&tag, pg_sys::AccessShareLock as c_int, true)
            })
        };
        let is_direct = match event {
            pg_sys::WaitEventIPC::WAIT_EVENT_RECOVERY_CONFLICT_TABLESPACE => {
                (*pg_sys::MyProc).vxid.lxid != 0
            }
            _ if wait_events::is_lock(event) => waits_for_own_lock(startup),
            _ => snapshots::has_any(),
        };
        is_direct || wait_events::of_backends().any(|(process, _)| waits_for_own_lock(process))
    })
}
