//! Keeps logins possible while commits lack their standbys, because only the logins of ramd and of
//! the standbys can end that wait. Waiting commits keep their connections and their locks, even
//! after their clients have gone.

use std::ptr::null_mut;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::{self, WaitEventIPC::WAIT_EVENT_SYNC_REP, panic::ErrorReport};
use pgrx::{PgLogLevel, PgSqlErrorCode};

use super::admission::{Session, ordinary_sessions};
use crate::pg::{shared, synchronous, wait_events};
use crate::sys;

/// Longer than standbys need to follow a new primary.
const RESERVE_AFTER_NS: u64 = 5_000_000_000;
/// Enough for sessions to end.
const CHECK_EVERY_NS: u64 = 1_000_000_000;
/// Half of them are for ramd and `pg_rewind` only, the others also for superusers.
const CONNECTIONS_MAX: i32 = 8;

/// The worker's part: it ends sessions until the catalogs and a reserve of connections are free.
#[derive(Default)]
pub(in crate::pg) struct Reserve {
    /// The time of the next check; `None` while enough synchronous standbys stream.
    due_ns: Option<u64>,
    /// The connections for ramd have been free once, so no more sessions are ended for them.
    was_free: bool,
}

impl Reserve {
    pub(in crate::pg) fn run(&mut self) {
        let (now_ns, is_kept) = (sys::now_boottime_ns(), &shared::worker_area().keeps_reserve);
        if !synchronous::lacks_standbys() {
            *self = Reserve::default();
            return is_kept.store(false, Relaxed);
        }
        if now_ns < *self.due_ns.get_or_insert(now_ns + RESERVE_AFTER_NS) {
            return;
        }
        self.due_ns = Some(now_ns + CHECK_EVERY_NS);
        unlock_catalogs();
        if !self.was_free && ordinary_sessions().any(|it| it.event == WAIT_EVENT_SYNC_REP) {
            is_kept.store(true, Relaxed);
            // Superusers may take their half again at once, which must not end further sessions.
            self.was_free = missing(size() / 2) == 0;
            end_sessions(missing(size()));
        }
    }

    pub(in crate::pg) fn due_ns(&self) -> Option<u64> {
        self.due_ns
    }
}

/// Waiting commits come last, because their changes become visible.
fn end_sessions(count: usize) {
    let harm = |it: &Session| match it.event {
        event if wait_events::is_lock(event) => Some(0),
        WAIT_EVENT_SYNC_REP => Some(2),
        _ => it.is_idle().then_some(1),
    };
    let mut sessions =
        Vec::from_iter(ordinary_sessions().filter_map(|it| Some((harm(&it)?, it.pid))));
    sessions.sort_unstable();
    for (_, pid) in sessions.into_iter().take(count) {
        end_session(pid, "ramd needs connections");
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

/// Ends a login that has taken a connection of the reserve. Must run in a transaction.
pub(super) fn check_login() {
    // The worker may have ended since it has set the flag.
    if !(shared::worker_area().keeps_reserve.load(Relaxed) && synchronous::lacks_standbys()) {
        return;
    }
    // SAFETY: the user of the session is known.
    if missing(if unsafe { pg_sys::superuser() } { size() / 2 } else { size() }) > 0 {
        let message = "remaining connection slots are reserved for ramd";
        ErrorReport::new(PgSqlErrorCode::ERRCODE_TOO_MANY_CONNECTIONS, message, "pgraft")
            .set_detail("Commits wait for a synchronous standby.")
            .report(PgLogLevel::FATAL);
    }
}

fn size() -> i32 {
    // SAFETY: a setting that only a restart changes.
    CONNECTIONS_MAX.min(unsafe { pg_sys::MaxConnections } / 4)
}

/// How many sessions must end so that `wanted` unreserved connection slots are free.
fn missing(wanted: i32) -> usize {
    // SAFETY: settings that only a restart changes, and a count in shared memory under a spinlock.
    unsafe {
        let reserved = pg_sys::SuperuserReservedConnections + pg_sys::ReservedConnections;
        let (wanted, mut free) = ((wanted + reserved).max(1), 0);
        pg_sys::HaveNFreeProcs(wanted, &mut free);
        (wanted - free) as usize
    }
}
