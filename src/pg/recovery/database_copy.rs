//! Keeps a recovery from damaging a database (docs/decisions/lost-tables.md).
//!
//! `ALTER DATABASE SET TABLESPACE` and `CREATE DATABASE STRATEGY file_copy` log only the names of
//! two directories. The replay removes the target, and copies the source (`dbase_redo()`). But
//! after a crash, a rewind or a backup, a standby replays WAL that is older than its files. The
//! source may then have been changed or dropped already.
//!
//! So the startup process searches that WAL before it replays any. The worker searches the part
//! that has yet to arrive, right after its replay. After a crash, a database that was moved is put
//! back. In all other cases, the recovery ends.

use std::ffi::{CStr, OsStr};
use std::fs;
use std::ops::ControlFlow::{self, Break, Continue};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use pgrx::pg_sys::RmgrIds::{RM_DBASE_ID, RM_HEAP_ID, RM_HEAP2_ID, RM_XLOG_ID};
use pgrx::pg_sys::{self, DecodedXLogRecord, Oid};

use crate::pg::wal::wal_on_disk;
use crate::pg::{facts, guc, report, shared};
use crate::server::COPIED_DATABASE;
use crate::storage::replace_data_file;
use crate::{moved_database, sys};

/// The OID of a database that the replay has damaged. Backups leave the file out.
const DAMAGED: &str = "pgsql_tmp.pgraft_damaged";
const SEARCH_EVERY_NS: u64 = 100_000_000;

/// The search that the startup process leaves to the worker. See [`Search`].
#[repr(C)]
pub(in crate::pg) struct Rest {
    /// 0 without such a search.
    next: AtomicU64,
    consistent: AtomicU64,
    backup: AtomicU64,
}

/// Runs in the postmaster before each recovery.
pub(in crate::pg) fn check_start() {
    if let Ok(database) = fs::read_to_string(DAMAGED) {
        report::fail_with_copied_database(&database);
    }
}

/// Runs in the startup process before the first record. A restore is left alone: it has no other
/// source for its data.
pub(super) fn check_replay() {
    let is_restore = facts::is_to_recover() && !facts::has_standby_signal();
    let Some(control) = facts::control_file().filter(|_| !is_restore) else { return };
    let next = facts::replayed().0;
    let mut search = match (control.backupStartPoint, control.backupEndPoint) {
        (backup @ 1.., 0) => Search::new(next, u64::MAX, backup),
        (_, end) => Search::new(next, end.max(control.minRecoveryPoint), 0),
    };
    search.moves = (control.backupStartPoint == 0).then(Vec::new);
    // SAFETY: a variable of this process.
    let flow = search.advance(unsafe { pg_sys::recoveryTargetTLI }, u64::MAX);
    match flow {
        Break(Some(database)) => report::fail_with_copied_database(&database.to_u32().to_string()),
        _ if let Some(moves) = &search.moves => moves.iter().for_each(Move::put_back),
        Break(None) => {}
        Continue(()) => {
            let rest = &shared::worker_area().copy_search;
            rest.consistent.store(search.consistent, SeqCst);
            rest.backup.store(search.backup, SeqCst);
            rest.next.store(search.copies.first().map_or(search.next, |it| it.0), SeqCst);
        }
    }
}

/// The worker's part.
#[derive(Default)]
pub(in crate::pg) struct Follower(Option<Search>);

impl Follower {
    pub(in crate::pg) fn run(&mut self) {
        let rest = &shared::worker_area().copy_search;
        let next @ 1.. = rest.next.load(SeqCst) else { return };
        let new = || Search::new(next, rest.consistent.load(SeqCst), rest.backup.load(SeqCst));
        let (search, (replayed, timeline)) = (self.0.get_or_insert_with(new), facts::replayed());
        match search.advance(timeline, replayed) {
            // SAFETY: reads a flag in shared memory.
            Continue(()) if unsafe { pg_sys::RecoveryInProgress() } => return,
            Break(Some(database)) => stop(database),
            _ => {}
        }
        self.0 = None;
        rest.next.store(0, SeqCst);
    }

    pub(in crate::pg) fn due_ns(&self) -> Option<u64> {
        self.0.as_ref().map(|_| sys::now_boottime_ns() + SEARCH_EVERY_NS)
    }
}

fn stop(database: Oid) {
    pgrx::log!("pgraft: {COPIED_DATABASE}, so it stops");
    let file = guc::data_directory().join(DAMAGED);
    if let Err(error) = replace_data_file(&file, database.to_u32().to_string()) {
        pgrx::log!("pgraft: {error}");
    }
    // SAFETY: the postmaster runs, or this process would have ended.
    unsafe { libc::kill(pg_sys::PostmasterPid, libc::SIGQUIT) };
}

/// The search in the WAL that the files may be ahead of.
struct Search {
    /// The end of the last record that was read.
    next: u64,
    /// That WAL ends here, or with the end of the backup that began at `backup`.
    consistent: u64,
    backup: u64,
    /// The copies so far: the position of the record, the template, and the new database.
    copies: Vec<(u64, Oid, Oid)>,
    /// The databases that were moved; `None` if the files may be from any time of a backup.
    moves: Option<Vec<Move>>,
}

struct Move {
    database: Oid,
    /// The tablespaces that it has been in.
    route: Vec<Oid>,
    /// The target of a copy whose source has not been dropped yet. The command may have failed.
    pending: Option<Oid>,
}

impl Move {
    fn put_back(&self) {
        let places = Vec::from_iter(self.route.iter().map(|it| directory(self.database, *it)));
        let database = self.database.to_u32();
        match moved_database::put_back(&places) {
            Ok(true) => pgrx::log!("pgraft: database {database} was put back, to be moved again"),
            Ok(false) => {}
            Err(error) => {
                pgrx::log!("pgraft: could not put database {database} back: {error}");
                report::fail_with_copied_database(&database.to_string());
            }
        }
    }
}

impl Search {
    fn new(next: u64, consistent: u64, backup: u64) -> Search {
        Search { next, consistent, backup, copies: Vec::new(), moves: None }
    }

    /// Reads the WAL in `pg_wal` up to `end`. Breaks at the end of the search, with the database
    /// that the replay damages.
    fn advance(&mut self, timeline: u32, end: u64) -> ControlFlow<Option<Oid>> {
        if self.next >= self.consistent {
            return Break(None);
        }
        let wal = wal_on_disk::of_timeline(timeline, self.next..end);
        wal.try_for_each(self.next, |record| {
            // SAFETY: the reader has decoded the record.
            unsafe {
                if self.next < self.consistent {
                    self.take(record)?;
                }
                self.end_move(record);
            }
            self.next = record.next_lsn;
            // Older minor releases drop the source without advancing the point of consistency.
            let is_moving = self.moves.iter().flatten().any(|it| it.pending.is_some());
            if self.next < self.consistent || is_moving { Continue(()) } else { Break(None) }
        })
    }

    /// # Safety
    /// As for [`Search::take`].
    unsafe fn end_move(&mut self, record: &DecodedXLogRecord) {
        if kind(record) == (RM_DBASE_ID, pg_sys::XLOG_DBASE_DROP) {
            // SAFETY: as the caller's promise. The data begins with the database.
            let database = unsafe { record.main_data.cast::<Oid>().read_unaligned() };
            let moved = self.moves.iter_mut().flatten().filter(|it| it.database == database);
            moved.for_each(|it| it.route.extend(it.pending.take()));
        }
    }

    /// # Safety
    /// The record must have the data that its type announces, and its blocks.
    unsafe fn take(&mut self, record: &DecodedXLogRecord) -> ControlFlow<Option<Oid>> {
        let data = record.main_data;
        // SAFETY: as the caller's promise.
        let changed = unsafe {
            match kind(record) {
                (RM_XLOG_ID, pg_sys::XLOG_BACKUP_END)
                    if data.cast::<u64>().read_unaligned() == self.backup =>
                {
                    return Break(None);
                }
                (RM_DBASE_ID, pg_sys::XLOG_DBASE_CREATE_FILE_COPY) => {
                    let copy =
                        data.cast::<pg_sys::xl_dbase_create_file_copy_rec>().read_unaligned();
                    if let Some(moves) =
                        self.moves.as_mut().filter(|_| copy.src_db_id == copy.db_id)
                    {
                        let (database, pending) = (copy.db_id, Some(copy.tablespace_id));
                        match moves.iter_mut().find(|it| it.database == database) {
                            Some(earlier) => earlier.pending = pending,
                            None => {
                                let route = vec![copy.src_tablespace_id];
                                moves.push(Move { database, route, pending });
                            }
                        }
                        return Continue(());
                    }
                    self.copies.push((record.lsn, copy.src_db_id, copy.db_id));
                    // Older WAL may have created a dropped directory again, but not this file.
                    let source = directory(copy.src_db_id, copy.src_tablespace_id);
                    let is_lost = !source.join("PG_VERSION").exists();
                    (is_lost || copy.src_db_id == copy.db_id).then_some(copy.src_db_id)
                }
                (RM_DBASE_ID, pg_sys::XLOG_DBASE_DROP) => Some(data.cast::<Oid>().read_unaligned()),
                (RM_HEAP_ID | RM_HEAP2_ID, _) => {
                    let blocks = record.blocks.as_slice((record.max_block_id + 1) as usize);
                    blocks.iter().find(|it| it.in_use).map(|it| it.rlocator.dbOid)
                }
                _ => None,
            }
        };
        // Only a template that has not changed is certain to be whole.
        match self.copies.iter().find(|(_, template, _)| Some(*template) == changed) {
            Some((_, _, database)) => Break(Some(*database)),
            None => Continue(()),
        }
    }
}

/// The resource manager of a record, and its type there.
fn kind(record: &DecodedXLogRecord) -> (pg_sys::RmgrIds::Type, u32) {
    (record.header.xl_rmid.into(), u32::from(record.header.xl_info) & pg_sys::XLR_RMGR_INFO_MASK)
}

fn directory(database: Oid, tablespace: Oid) -> PathBuf {
    // SAFETY: the function returns a string in the present memory context.
    let path = unsafe { CStr::from_ptr(pg_sys::GetDatabasePath(database, tablespace)) };
    guc::data_directory().join(OsStr::from_bytes(path.to_bytes()))
}
