//! Ends the sessions that keep a standby from connecting while commits wait for it. A waiting
//! commit keeps its locks, even after its client has gone, so nothing else would end that deadlock.

use std::ptr::null_mut;

use pgrx::pg_sys::{self, WaitEventIPC::WAIT_EVENT_SYNC_REP};

use crate::pg::{slots, synchronous, wait_events};
use crate::sys;

/// Longer than standbys need to follow a new primary.
const END_AFTER_NS: u64 = 5_000_000_000;
/// Enough for sessions to end.
const CHECK_EVERY_NS: u64 = 1_000_000_000;
/// The WAL senders and the replication slots that the copy of a new standby needs.
const FOR_COPY: usize = 2;

/// The state of the worker.
#[derive(Default)]
pub(in crate::pg) struct Blockers {
    /// The time of the next check; `None` while enough synchronous standbys stream.
    due_ns: Option<u64>,
}

impl Blockers {
    pub(in crate::pg) fn run(&mut self) {
        let now_ns = sys::now_boottime_ns();
        if !synchronous::lacks_standbys() {
            self.due_ns = None;
        } else if now_ns >= *self.due_ns.get_or_insert(now_ns + END_AFTER_NS) {
            self.due_ns = Some(now_ns + CHECK_EVERY_NS);
            unlock_catalogs();
            free_replication();
        }
    }

    pub(in crate::pg) fn due_ns(&self) -> Option<u64> {
        self.due_ns
    }
}

/// If too few WAL senders or slots are free, ends their processes that wait for a lock. The
/// creation of a logical slot waits for all running transactions, and so for the waiting commits.
fn free_replication() {
    // SAFETY: settings that only a restart changes.
    let limits = unsafe { [pg_sys::max_wal_senders, pg_sys::max_replication_slots] };
    let used = [Vec::from_iter(slots::senders().map(|it| Some(it.pid))), slots::users().collect()];
    let scarce = used.into_iter().zip(limits).filter(|(it, max)| it.len() + FOR_COPY > *max as _);
    let users = Vec::from_iter(scarce.flat_map(|(it, _)| it).flatten());
    for (waiter, _) in wait_events::of_backends().filter(|(_, it)| wait_events::is_lock(*it)) {
        // SAFETY: the entry stays in shared memory, and the number is read as one.
        let pid = unsafe { (&raw const (*waiter).pid).read_volatile() };
        if users.contains(&pid) {
            end_session(pid, "it needs WAL senders and slots");
        }
    }
}

/// Ends a waiting commit whose lock on a catalog or a database blocks another process.
fn unlock_catalogs() {
    for (waiter, _) in wait_events::of_backends().filter(|(_, it)| wait_events::is_lock(*it)) {
        // SAFETY: locks and processes stay in shared memory. At worst, a lock that was released
        // meanwhile has the tag of its next use. The list is allocated here, and has an end mark.
        unsafe {
            let lock = (&raw const (*waiter).waitLock).read_volatile();
            let Some(tag) = lock.as_ref().map(|it| it.tag) else { continue };
            let Some(mode) = mode_of_login(&tag) else { continue };
            let holder = pg_sys::GetLockConflicts(&tag, mode as _, null_mut());
            let process = pg_sys::ProcNumberGetProc((*holder).procNumber).as_ref();
            pg_sys::pfree(holder.cast());
            let waiting = process.filter(|it| it.wait_event_info == WAIT_EVENT_SYNC_REP);
            if let Some(pid @ 1..) = waiting.map(|it| it.pid) {
                return end_session(pid, "its locks may block logins");
            }
        }
    }
}

/// The mode in which a login may need this lock, if it is that of a catalog or a database.
fn mode_of_login(tag: &pg_sys::LOCKTAG) -> Option<u32> {
    use pg_sys::LockTagType::{LOCKTAG_OBJECT, LOCKTAG_RELATION};
    let id = tag.locktag_field2;
    match tag.locktag_type.into() {
        LOCKTAG_RELATION if id < pg_sys::FirstNormalObjectId => Some(pg_sys::AccessShareLock),
        LOCKTAG_OBJECT if pg_sys::DatabaseRelationId == id.into() => Some(pg_sys::RowExclusiveLock),
        _ => None,
    }
}

fn end_session(pid: i32, why: &str) {
    log::warn!("ending the session of process {pid}: commits wait for a standby, and {why}");
    // SAFETY: a signal to a process of this server.
    unsafe { libc::kill(pid, libc::SIGTERM) };
}
