//! The physical replication slots of this server.

use std::ffi::CStr;

use pgrx::pg_sys;

use crate::server::reconciler::Slot;

/// Calls `read` for each physical slot, under its lock: it must neither raise nor allocate. Other
/// sessions may create or drop slots at any time.
fn each<T>(read: impl Fn(&pg_sys::ReplicationSlot) -> T) -> impl Iterator<Item = T> {
    // SAFETY: the array has max_replication_slots entries as long as the server runs, each with a
    // lock that guards what is read.
    unsafe {
        let slots = (&raw mut (*pg_sys::ReplicationSlotCtl).replication_slots)
            .cast::<pg_sys::ReplicationSlot>();
        let count = usize::try_from(pg_sys::max_replication_slots).unwrap_or(0);
        (0..count).filter_map(move |n| {
            let slot = slots.add(n);
            pg_sys::SpinLockAcquire(&raw mut (*slot).mutex);
            let is_physical = (*slot).in_use && (*slot).data.database == pg_sys::InvalidOid;
            let found = is_physical.then(|| read(&*slot));
            pg_sys::SpinLockRelease(&raw mut (*slot).mutex);
            found
        })
    }
}

/// Returns all physical slots.
pub(super) fn physical() -> Vec<Slot> {
    let found = each(|slot| (user(slot), slot.data));
    let slot = |(user, data): (Option<i32>, pg_sys::ReplicationSlotPersistentData)| {
        // SAFETY: a name always ends with a zero byte.
        let name = unsafe { CStr::from_ptr(data.name.data.as_ptr()) };
        Slot {
            name: name.to_string_lossy().into_owned(),
            is_active: user.is_some(),
            is_reserved: data.restart_lsn != 0,
            is_invalid: data.invalidated != pg_sys::ReplicationSlotInvalidationCause::RS_INVAL_NONE,
        }
    };
    found.map(slot).collect()
}

/// Whether this WAL sender uses the slot of a member. Only one process can use a slot.
pub(super) fn serves_member(pid: i32) -> bool {
    const PREFIX: &[u8] = b"pgraft_";
    let is_member = |slot: &pg_sys::ReplicationSlot| {
        let name = slot.data.name.data.iter().map(|&letter| letter as u8);
        user(slot) == Some(pid) && name.take(PREFIX.len()).eq(PREFIX.iter().copied())
    };
    each(is_member).any(|found| found)
}

/// The process that uses the slot.
pub(super) fn user(slot: &pg_sys::ReplicationSlot) -> Option<i32> {
    #[cfg(not(feature = "pg19"))]
    return Some(slot.active_pid).filter(|pid| *pid != 0);
    #[cfg(feature = "pg19")]
    {
        let procno = u32::try_from(slot.active_proc).ok()?;
        // SAFETY: the array of all processes was created before the first fork.
        unsafe { Some((*(*pg_sys::ProcGlobal).allProcs.add(procno as usize)).pid) }
    }
}
