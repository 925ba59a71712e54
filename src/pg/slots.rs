//! The replication slots of this server, and the processes that use them.

use std::ffi::CStr;
use std::path::PathBuf;

use pgrx::pg_sys::ReplicationSlotInvalidationCause::RS_INVAL_NONE;
use pgrx::pg_sys::{self, WaitEventActivity, WaitEventClient};

use super::{facts, guc, sender, slot_copies, wait_events};
use crate::server::reconciler::{Logical, LogicalSlot, Slot, WalSender};

/// Calls `read` for each slot, under its lock: it must neither raise nor allocate. Other
/// sessions may create or drop slots at any time.
fn each<T>(read: impl Fn(&pg_sys::ReplicationSlot) -> T) -> impl Iterator<Item = T> {
    each_mut(move |slot| read(slot))
}

/// The same for a function that may change the slot.
pub(super) fn each_mut<T>(
    visit: impl Fn(&mut pg_sys::ReplicationSlot) -> T,
) -> impl Iterator<Item = T> {
    // SAFETY: the array has max_replication_slots entries as long as the server runs, each with a
    // lock that guards what is read.
    unsafe {
        let slots = (&raw mut (*pg_sys::ReplicationSlotCtl).replication_slots)
            .cast::<pg_sys::ReplicationSlot>();
        let count = usize::try_from(pg_sys::max_replication_slots).unwrap_or(0);
        (0..count).filter_map(move |n| {
            let slot = slots.add(n);
            pg_sys::SpinLockAcquire(&raw mut (*slot).mutex);
            let found = (*slot).in_use.then(|| visit(&mut *slot));
            pg_sys::SpinLockRelease(&raw mut (*slot).mutex);
            found
        })
    }
}

/// Returns the persistent data of each slot.
pub(super) fn data() -> impl Iterator<Item = pg_sys::ReplicationSlotPersistentData> {
    each(|slot| slot.data)
}

/// A file in the directory of a slot, with which PostgreSQL removes it.
pub(super) fn file(slot: &str, file: &str) -> PathBuf {
    guc::data_directory().join("pg_replslot").join(slot).join(file)
}

/// Returns all physical slots.
pub(super) fn physical() -> Vec<Slot> {
    let found = each(|slot| (user(slot), slot.data))
        .filter(|(_, data)| data.database == pg_sys::InvalidOid);
    found
        .map(|(user, data)| Slot {
            name: name(&data),
            is_active: user.is_some(),
            sender: senders().find(|sender| Some(sender.pid) == user).map(|found| WalSender {
                pid: found.pid,
                mark: sender::mark(found.pid),
                serves_standby: found.apply != 0,
            }),
            restart_lsn: data.restart_lsn,
            is_invalid: data.invalidated != RS_INVAL_NONE,
            has_xmin: [data.xmin, data.catalog_xmin] != [pg_sys::TransactionId::INVALID; 2],
            scope: slot_copies::scope(&data),
        })
        .collect()
}

/// Returns the logical slots.
pub(super) fn logical() -> Logical {
    let found = each(|slot| (user(slot), slot.data)).filter(|(_, data)| data.failover);
    let slots = found.map(|(user, data)| LogicalSlot {
        name: name(&data),
        is_active: user.is_some(),
        is_usable: data.invalidated == RS_INVAL_NONE
            && data.persistency == pg_sys::ReplicationSlotPersistency::RS_PERSISTENT,
        is_copy: is_copy(&data),
        confirmed_lsn: data.confirmed_flush,
        id: sender::slot_id(&name(&data)),
    });
    let others = ordinary().filter(|data| data.invalidated == RS_INVAL_NONE);
    Logical {
        slots: slots.collect(),
        others: others.map(|data| (name(&data), slot_copies::scope(&data))).collect(),
        is_enabled: can_decode(),
        has_feedback: facts::setting_named(c"hot_standby_feedback") == "on",
        is_feedback_unset: facts::is_default(c"hot_standby_feedback"),
        has_copied: is_synchronization_idle(),
    }
}

/// Returns the logical slots without the option `failover`.
pub(super) fn ordinary() -> impl Iterator<Item = pg_sys::ReplicationSlotPersistentData> {
    data().filter(|data| data.database != pg_sys::InvalidOid && !data.failover)
}

/// Whether the WAL allows logical decoding.
fn can_decode() -> bool {
    #[cfg(feature = "pg19")]
    {
        use crate::pg::internals::symbols::IsLogicalDecodingEnabled;
        // SAFETY: reads a flag in shared memory under its lock.
        if unsafe { IsLogicalDecodingEnabled() } {
            return true;
        }
    }
    facts::setting_named(c"wal_level") == "logical"
}

/// Whether PostgreSQL's slot synchronization worker waits for its next round.
pub(super) fn is_synchronization_idle() -> bool {
    wait_events::of_backends()
        .any(|(_, event)| event == WaitEventActivity::WAIT_EVENT_REPLICATION_SLOTSYNC_MAIN)
}

/// Returns the names of all logical slots.
pub(super) fn logical_names() -> impl Iterator<Item = String> {
    data().filter(|data| data.database != pg_sys::InvalidOid).map(|it| name(&it))
}

/// Whether the slot was copied from another server. That remains so after a promotion.
pub(super) fn is_copy(slot: &pg_sys::ReplicationSlotPersistentData) -> bool {
    // A `char` or a `bool`, by the version.
    i32::from(slot.synced) != 0
}

pub(super) fn name(slot: &pg_sys::ReplicationSlotPersistentData) -> String {
    // SAFETY: a name always ends with a zero byte.
    unsafe { CStr::from_ptr(slot.name.data.as_ptr()) }.to_string_lossy().into_owned()
}

/// Wakes PostgreSQL's slot synchronization worker.
pub(super) fn wake_synchronization() {
    signal_waiting(&[WaitEventActivity::WAIT_EVENT_REPLICATION_SLOTSYNC_MAIN], libc::SIGUSR1);
}

/// Ends it while it waits for the primary. On a standby, no other backend has these wait events.
pub(super) fn end_waiting_synchronization() {
    use WaitEventClient::*;
    signal_waiting(
        &[WAIT_EVENT_LIBPQWALRECEIVER_CONNECT, WAIT_EVENT_LIBPQWALRECEIVER_RECEIVE],
        libc::SIGTERM,
    );
}

fn signal_waiting(events: &[u32], signal: i32) {
    for (process, _) in wait_events::of_backends().filter(|(_, event)| events.contains(event)) {
        // SAFETY: the entry stays in shared memory.
        send(unsafe { (&raw const (*process).pid).read_volatile() }, signal);
    }
}

/// Ends the WAL senders that stream to others than members. A physical one must have sent the WAL
/// up to `sent_lsn`.
pub(super) fn end_consumers(sent_lsn: u64) {
    use pg_sys::WalSndState::{WALSNDSTATE_CATCHUP, WALSNDSTATE_STREAMING};
    for sender in senders() {
        let streams = [WALSNDSTATE_CATCHUP, WALSNDSTATE_STREAMING].contains(&sender.state);
        let is_done = sender.kind == pg_sys::ReplicationKind::REPLICATION_KIND_LOGICAL
            || sender.sentPtr >= sent_lsn;
        if streams && is_done && users_of_members().all(|pid| pid != sender.pid) {
            send(sender.pid, libc::SIGTERM);
        }
    }
}

/// Sends a signal to the WAL sender with this process id, if it still runs.
pub(super) fn signal_sender(pid: i32, signal: i32) {
    if senders().any(|sender| sender.pid == pid) {
        send(pid, signal);
    }
}

/// The state of each WAL sender that runs.
pub(super) fn senders() -> impl Iterator<Item = pg_sys::WalSnd> {
    // SAFETY: the array has max_wal_senders entries as long as the server runs, each with a lock
    // that guards what is read. Nothing can raise between taking and releasing it.
    unsafe {
        let first = (&raw mut (*pg_sys::WalSndCtl).walsnds).cast::<pg_sys::WalSnd>();
        let all = (0..pg_sys::max_wal_senders).map(move |n| first.offset(n as isize));
        let used = all.filter(|&sender| (&raw const (*sender).pid).read_volatile() != 0);
        let copies = used.map(|sender| {
            pg_sys::SpinLockAcquire(&raw mut (*sender).mutex);
            let copy = sender.read();
            pg_sys::SpinLockRelease(&raw mut (*sender).mutex);
            copy
        });
        copies.filter(|sender| sender.pid != 0)
    }
}

fn send(pid: i32, signal: i32) {
    if pid > 0 {
        // SAFETY: a signal to a process of this server.
        unsafe { libc::kill(pid, signal) };
    }
}

/// Whether the slot has the name of a member's.
pub(super) fn is_of_member(slot: &pg_sys::ReplicationSlot) -> bool {
    const PREFIX: &[u8] = b"pgraft_";
    let mut name = slot.data.name.data.iter().map(|&letter| letter as u8);
    name.by_ref().take(PREFIX.len()).eq(PREFIX.iter().copied())
        && name.next().is_some_and(|letter| letter.is_ascii_digit())
}

/// For each slot, the process that uses it.
pub(super) fn users() -> impl Iterator<Item = Option<i32>> {
    each(user)
}

/// The processes that use the slots of members.
pub(super) fn users_of_members() -> impl Iterator<Item = i32> {
    each(|slot| user(slot).filter(|_| is_of_member(slot))).flatten()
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
