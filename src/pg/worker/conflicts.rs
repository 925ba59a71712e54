//! Cancels queries that conflict with recovery while the cluster waits for this server: it is being
//! promoted, pauses replication, or commits need it. The startup process cannot replay WAL that
//! removes what a query still needs, and waits up to `max_standby_streaming_delay`
//! (src/backend/storage/ipc/standby.c). pgraft cancels these queries at once, with PostgreSQL's own
//! functions and error. A session that does not react, because it waits for its client, is ended.

use std::time::{Duration, Instant};

use pgrx::pg_sys;
use pgrx::pg_sys::WaitEventIPC::{
    WAIT_EVENT_RECOVERY_CONFLICT_SNAPSHOT, WAIT_EVENT_RECOVERY_CONFLICT_TABLESPACE,
};
use pgrx::pg_sys::{Oid, PGPROC, TransactionId, VirtualTransactionId};

use crate::pg::{facts, wait_events};
use version::*;

/// A session is ended if it still holds up the replay this long after its query was canceled.
const PATIENCE: Duration = Duration::from_secs(1);

/// The names of PostgreSQL 19.
#[cfg(feature = "pg19")]
mod version {
    pub use pgrx::pg_sys::RecoveryConflictReason::{Type as Reason, *};
    pub use pgrx::pg_sys::SignalRecoveryConflictWithDatabase as cancel_in_database;
    pub use pgrx::pg_sys::SignalRecoveryConflictWithVirtualXID as cancel_transaction;
}

/// The same constants and functions in PostgreSQL 17 and 18.
#[cfg(not(feature = "pg19"))]
mod version {
    pub use pgrx::pg_sys::CancelVirtualTransaction as cancel_transaction;
    pub use pgrx::pg_sys::ProcSignalReason::{
        PROCSIG_RECOVERY_CONFLICT_BUFFERPIN as RECOVERY_CONFLICT_BUFFERPIN,
        PROCSIG_RECOVERY_CONFLICT_LOCK as RECOVERY_CONFLICT_LOCK,
        PROCSIG_RECOVERY_CONFLICT_SNAPSHOT as RECOVERY_CONFLICT_SNAPSHOT,
        PROCSIG_RECOVERY_CONFLICT_TABLESPACE as RECOVERY_CONFLICT_TABLESPACE, Type as Reason,
    };

    /// # Safety
    /// As for `CancelDBBackends`.
    pub unsafe fn cancel_in_database(database: pgrx::pg_sys::Oid, reason: Reason) {
        // SAFETY: as the caller's promise.
        unsafe { pgrx::pg_sys::CancelDBBackends(database, reason, false) };
    }
}

/// Remembers what the last call canceled.
#[derive(Debug, Default)]
pub(super) struct Conflicts {
    /// The xmin of the snapshots whose transactions were canceled last.
    canceled: Option<TransactionId>,
    /// The position of the replay, and when queries were first canceled for it.
    held_up: Option<(u64, Instant)>,
}

impl Conflicts {
    /// Cancels queries that the startup process waits for. To be called repeatedly, because one
    /// conflict may follow another.
    pub(super) fn cancel(&mut self) {
        // SAFETY: the main thread of a process with a PGPROC, which may take PostgreSQL's locks as
        // any backend may. An ERROR becomes a panic at the boundary of the binding.
        unsafe {
            let Some((startup, event)) = wait_events::conflict() else {
                self.canceled = None;
                return;
            };
            let (lsn, _) = facts::replayed();
            self.held_up.take_if(|(before, _)| *before != lsn);
            let ends = self.held_up.get_or_insert((lsn, Instant::now())).1.elapsed() >= PATIENCE;
            match event {
                WAIT_EVENT_RECOVERY_CONFLICT_SNAPSHOT => self.cancel_oldest_snapshots(ends),
                WAIT_EVENT_RECOVERY_CONFLICT_TABLESPACE => {
                    let all =
                        pg_sys::GetConflictingVirtualXIDs(TransactionId::INVALID, Oid::INVALID);
                    cancel(all, RECOVERY_CONFLICT_TABLESPACE, ends);
                }
                event if wait_events::is_lock(event) => cancel_lock_holders(startup, ends),
                _ => {
                    // Unless it is blocked, each backend finds out whether it holds the pin.
                    cancel_in_database(Oid::INVALID, RECOVERY_CONFLICT_BUFFERPIN);
                    if ends {
                        end_sessions(|_, event| {
                            event == pg_sys::WaitEventClient::WAIT_EVENT_CLIENT_WRITE
                        });
                    }
                }
            }
            // The startup process checks again after up to a second, or after any signal.
            libc::kill((*startup).pid, libc::SIGUSR1);
        }
    }

    /// The conflict is with all snapshots up to some xmin, which only the startup process knows. So
    /// the transactions with the oldest snapshots are canceled first, and others only if the
    /// startup process still waits.
    ///
    /// # Safety
    /// As in `cancel`.
    unsafe fn cancel_oldest_snapshots(&mut self, ends: bool) {
        // SAFETY: as the caller's promise.
        unsafe {
            let oldest = oldest_snapshot();
            // The transactions canceled last have ended. The startup process may not have noticed
            // yet.
            if self.canceled.is_some() && self.canceled != oldest {
                self.canceled = None;
                return;
            }
            self.canceled = oldest;
            if let Some(oldest) = oldest {
                let holders = pg_sys::GetConflictingVirtualXIDs(oldest, Oid::INVALID);
                cancel(holders, RECOVERY_CONFLICT_SNAPSHOT, ends);
            }
        }
    }
}

/// The xmin of the oldest snapshot that a transaction holds.
///
/// # Safety
/// As in `Conflicts::cancel`.
unsafe fn oldest_snapshot() -> Option<TransactionId> {
    // SAFETY: the array of all processes has a fixed length and stays in shared memory.
    unsafe {
        let all = &*pg_sys::ProcGlobal;
        let backends = usize::try_from(pg_sys::MaxBackends).unwrap_or(0);
        let snapshots = (0..backends).filter_map(|n| {
            let process = all.allProcs.add(n);
            let in_transaction = (&raw const (*process).vxid.lxid).read_volatile() != 0;
            let xmin = (&raw const (*process).xmin).read_volatile();
            (in_transaction && xmin != TransactionId::INVALID).then_some(xmin)
        });
        snapshots.reduce(|a, b| if pg_sys::TransactionIdPrecedes(b, a) { b } else { a })
    }
}

/// Cancels the transactions that hold the lock for which the startup process waits.
///
/// # Safety
/// As in `Conflicts::cancel`; `startup` is a process of the array.
unsafe fn cancel_lock_holders(startup: *mut PGPROC, ends: bool) {
    // SAFETY: locks stay in shared memory. At worst, a lock that was released meanwhile has the tag
    // of its next use. This process allocated the list.
    unsafe {
        let lock = (&raw const (*startup).waitLock).read_volatile();
        if lock.is_null() {
            return;
        }
        let (tag, mode) = ((*lock).tag, pg_sys::AccessExclusiveLock as pg_sys::LOCKMODE);
        let holders = pg_sys::GetLockConflicts(&tag, mode, std::ptr::null_mut());
        cancel(holders, RECOVERY_CONFLICT_LOCK, ends);
        pg_sys::pfree(holders.cast());
    }
}

/// Cancels each transaction of a list that ends with an invalid one. `ends`: also its session.
///
/// # Safety
/// As in `Conflicts::cancel`.
unsafe fn cancel(mut list: *const VirtualTransactionId, reason: Reason, ends: bool) {
    // SAFETY: PostgreSQL ends its lists with an invalid entry.
    unsafe {
        while (*list).localTransactionId != 0 {
            cancel_transaction(*list, reason);
            if ends {
                end_sessions(|id, _| id == ((*list).procNumber, (*list).localTransactionId));
            }
            list = list.add(1);
        }
    }
}

/// Ends the sessions that are in a transaction, and have such a virtual id and wait event.
fn end_sessions(is_meant: impl Fn((i32, u32), u32) -> bool) {
    for (process, event) in wait_events::of_backends() {
        // SAFETY: the entry stays in shared memory. The signal is that of pg_terminate_backend().
        unsafe {
            let pid = (&raw const (*process).pid).read_volatile();
            let id = (&raw const (*process).vxid).read_volatile();
            if pid > 0 && id.lxid != 0 && is_meant((id.procNumber, id.lxid), event) {
                libc::kill(pid, libc::SIGTERM);
            }
        }
    }
}
