//! Exclusive locks on the catalogs of this database. A backend that reads from its client cannot be
//! canceled, so it must not wait for one.

use std::mem::offset_of;

use pgrx::pg_sys::{self, LWLockMode::LW_SHARED, PGPROC, PROCLOCK};

use crate::pg::wait_events;

/// On a standby, only the startup process takes such locks, and one for which it waits counts, too.
pub(in crate::pg) fn is_any_held() -> bool {
    let holds = |process, modes| {
        (0..pg_sys::NUM_LOCK_PARTITIONS as usize).any(|it| has_catalog(process, it, modes))
    };
    // SAFETY: reads a flag in shared memory.
    match unsafe { pg_sys::RecoveryInProgress() } {
        true => wait_events::of_auxiliary_processes().any(|(it, _)| holds(it, 0)),
        false => {
            wait_events::of_backends().any(|(it, _)| holds(it, 1 << pg_sys::AccessExclusiveLock))
        }
    }
}

/// Whether the process has requested a lock on a catalog, and holds at least these modes.
fn has_catalog(process: *mut PGPROC, partition: usize, modes: pg_sys::LOCKMASK) -> bool {
    // SAFETY: the process stays in shared memory, and the lock of a partition protects its list.
    // `LockReleaseAll()` skips an empty list in the same way.
    unsafe {
        let head = &raw mut (*process).myProcLocks[partition].head;
        if (&raw const (*head).next).read_volatile() == head {
            return false;
        }
        let index = pg_sys::LOCK_MANAGER_LWLOCK_OFFSET as usize + partition;
        let guard = pg_sys::MainLWLockArray.add(index).cast();
        pg_sys::LWLockAcquire(guard, LW_SHARED);
        let links = std::iter::successors(Some((*head).next), |link| Some((**link).next));
        let found = links.take_while(|link| *link != head).any(|link| {
            let held = link.byte_sub(offset_of!(PROCLOCK, procLink)).cast::<PROCLOCK>();
            let tag = (*(*held).tag.myLock).tag;
            u32::from(tag.locktag_type) == pg_sys::LockTagType::LOCKTAG_RELATION
                && [pg_sys::Oid::INVALID, pg_sys::MyDatabaseId].contains(&tag.locktag_field1.into())
                && (*held).holdMask & modes == modes
                && tag.locktag_field2 < pg_sys::FirstNormalObjectId
        });
        pg_sys::LWLockRelease(guard);
        found
    }
}
