//! Keeps logins possible while commits lack their standbys, because only the logins of ramd and of
//! the standbys can end that wait. Waiting commits keep their connections and their locks, even
//! after their clients have gone.

use std::ptr::null_mut;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::{self, WaitEventIPC::WAIT_EVENT_SYNC_REP, panic::ErrorReport};
use pgrx::{PgLogLevel, PgSqlErrorCode};

use super::admission::{Session, ordinary_sessions};
use crate::pg::{shared, slots, synchronous, wait_events};
use crate::sys;

/// Longer than standbys need to follow a new primary.
const RESERVE_AFTER_NS: u64 = 5_000_000_000;
/// Enough for sessions to end.
const CHECK_EVERY_NS: u64 = 1_000_000_000;
/// Half of them are for ramd and `pg_rewind` only, the others also for superusers.
const CONNECTIONS_MAX: i32 = 8;
/// The WAL senders and the replication slots that the copy of a new standby needs.
const FOR_COPY: usize = 2;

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
        free_replication();
        if !self.was_free && ordinary_sessions().any(|it| it.event == WAIT_EVENT_SYNC_REP) {
            is_kept.store(true, Relaxed);
            // Superusers may take their half again at once, which must not end further sessions.
            self.was_free = limits().all(|it| it.free >= it.reserve / 2);
            limits().for_each(end_sessions);
        }
    }

    pub(in crate::pg) fn due_ns(&self) -> Option<u64> {
        self.due_ns
    }
}

/// Waiting commits come last, because their changes become visible.
fn end_sessions(limit: Limit) {
    let harm = |it: &Session| match it.event {
        event if wait_events::is_lock(event) => Some(0),
        WAIT_EVENT_SYNC_REP => Some(2),
        _ => it.is_idle().then_some(1),
    };
    let sessions = ordinary_sessions().filter(|it| limit.covers(it.database));
    let mut sessions = Vec::from_iter(sessions.filter_map(|it| Some((harm(&it)?, it.pid))));
    sessions.sort_unstable();
    for (_, pid) in sessions.into_iter().take((limit.reserve - limit.free).max(0) as usize) {
        end_session(pid, "ramd needs connections");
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

/// Ends a login that has taken a connection of the reserve. Must run in a transaction.
pub(super) fn check_login() {
    // The worker may have ended since it has set the flag.
    if !(shared::worker_area().keeps_reserve.load(Relaxed) && synchronous::lacks_standbys()) {
        return;
    }
    // SAFETY: the user and the database of the session are known.
    let (is_superuser, database) = unsafe { (pg_sys::superuser(), pg_sys::MyDatabaseId) };
    let kept = |it: &Limit| if is_superuser { it.reserve / 2 } else { it.reserve };
    if limits().any(|it| it.covers(database) && it.free < kept(&it)) {
        let message = "remaining connection slots are reserved for ramd";
        ErrorReport::new(PgSqlErrorCode::ERRCODE_TOO_MANY_CONNECTIONS, message, "pgraft")
            .set_detail("Commits wait for a synchronous standby.")
            .report(PgLogLevel::FATAL);
    }
}

/// Publishes the `CONNECTION LIMIT` of ramd's database for the worker, which cannot read catalogs.
/// Until ramd has logged in, its database is assumed to be the first one that has a limit and the
/// extension. Must run in a transaction.
pub(super) fn publish_limit(is_ramd: bool) {
    let area = shared::worker_area();
    // SAFETY: the row is one of pg_database, and is valid until it is released.
    unsafe {
        let (own, known) = (pg_sys::MyDatabaseId, area.limited_database.load(Relaxed));
        let row = pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::DATABASEOID as _, own.into());
        if row.is_null() {
            return;
        }
        let limit =
            (*pg_sys::heap_tuple_get_struct::<pg_sys::FormData_pg_database>(row)).datconnlimit;
        pg_sys::ReleaseSysCache(row);
        let has_pgraft = || pg_sys::get_extension_oid(c"pgraft".as_ptr(), true).to_u32() != 0;
        if known == own.to_u32() || (limit > 0 && (is_ramd || known == 0) && has_pgraft()) {
            area.limited_database.store(own.to_u32(), Relaxed);
            area.database_limit.store(limit, Relaxed);
        }
    }
}

/// `max_connections`, or the `CONNECTION LIMIT` of a database.
struct Limit {
    database: Option<pg_sys::Oid>,
    /// The number of connections to keep free.
    reserve: i32,
    /// The number that an ordinary role can still open; negative if superusers have exceeded it.
    free: i32,
}

impl Limit {
    fn covers(&self, database: pg_sys::Oid) -> bool {
        self.database.is_none_or(|own| own == database)
    }
}

/// The limits that apply to the logins of ramd.
fn limits() -> impl Iterator<Item = Limit> {
    let area = shared::worker_area();
    let (database, limit) =
        (area.limited_database.load(Relaxed).into(), area.database_limit.load(Relaxed));
    // SAFETY: settings that only a restart changes, and counts in shared memory under their locks.
    unsafe {
        let reserved = pg_sys::SuperuserReservedConnections + pg_sys::ReservedConnections;
        let (reserve, mut free) = (CONNECTIONS_MAX.min(pg_sys::MaxConnections / 4), 0);
        pg_sys::HaveNFreeProcs((reserve + reserved).max(1), &mut free);
        let of_database = (limit > 0).then(|| Limit {
            database: Some(database),
            reserve: CONNECTIONS_MAX.min(limit / 2),
            free: limit - pg_sys::CountDBConnections(database),
        });
        of_database.into_iter().chain([Limit { database: None, reserve, free: free - reserved }])
    }
}
