//! The exclusive locks that the startup process of a standby holds for transactions of the primary.

use std::mem::offset_of;

use pgrx::pg_sys::{self, LWLockMode::LW_SHARED, PGPROC, PROCLOCK};

use super::wait_events;

/// Whether one is on a catalog of this database. A backend that reads from its client cannot be
/// canceled, so it must not use the catalogs then.
pub(super) fn include_catalog() -> bool {
    wait_events::of_auxiliary_processes().any(|(process, _)| {
        (0..pg_sys::NUM_LOCK_PARTITIONS as usize).any(|partition| has_catalog(process, partition))
    })
}

fn has_catalog(process: *mut PGPROC, partition: usize) -> bool {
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
                && tag.locktag_field2 < pg_sys::FirstNormalObjectId
        });
        pg_sys::LWLockRelease(guard);
        found
    }
}
