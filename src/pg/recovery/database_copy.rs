//! Ends a recovery that would damage a database (docs/decisions/lost-tables.md).
//!
//! `ALTER DATABASE SET TABLESPACE` and `CREATE DATABASE STRATEGY file_copy` log only the names of
//! two directories. The replay removes the target, and copies the source (`dbase_redo()`). But
//! after a crash, a rewind or a backup, a standby replays WAL that is older than its files. The
//! source may then have been changed or dropped already.
//!
//! So the startup process searches that WAL before it replays any. The worker searches the part
//! that has yet to arrive, right after its replay.

use std::ffi::{CStr, OsStr};
use std::fs;
use std::ops::ControlFlow::{self, Break, Continue};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use pgrx::pg_sys::RmgrIds::{RM_DBASE_ID, RM_HEAP_ID, RM_HEAP2_ID, RM_XLOG_ID};
use pgrx::pg_sys::{self, DecodedXLogRecord, Oid};

use crate::pg::wal::wal_on_disk;
use crate::pg::{facts, guc, report, shared};
use crate::server::COPIED_DATABASE;
use crate::storage::replace_data_file;
use crate::sys;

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
    // SAFETY: a variable of this process.
    match search.advance(unsafe { pg_sys::recoveryTargetTLI }, u64::MAX) {
        Break(Some(database)) => report::fail_with_copied_database(&database.to_u32().to_string()),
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
}

impl Search {
    fn new(next: u64, consistent: u64, backup: u64) -> Search {
        Search { next, consistent, backup, copies: Vec::new() }
    }

    /// Reads the WAL in `pg_wal` up to `end`. Breaks at the end of the search, with the database
    /// that the replay damages.
    fn advance(&mut self, timeline: u32, end: u64) -> ControlFlow<Option<Oid>> {
        if self.next >= self.consistent {
            return Break(None);
        }
        let wal = wal_on_disk::of_timeline(timeline, self.next..end);
        wal.try_for_each(self.next, |record| {
            self.next = record.next_lsn;
            // SAFETY: the reader has decoded the record.
            unsafe { self.take(record) }?;
            if self.next >= self.consistent { Break(None) } else { Continue(()) }
        })
    }

    /// # Safety
    /// The record must have the data that its type announces, and its blocks.
    unsafe fn take(&mut self, record: &DecodedXLogRecord) -> ControlFlow<Option<Oid>> {
        let kind = u32::from(record.header.xl_info) & pg_sys::XLR_RMGR_INFO_MASK;
        let data = record.main_data;
        // SAFETY: as the caller's promise.
        let changed = unsafe {
            match (record.header.xl_rmid.into(), kind) {
                (RM_XLOG_ID, pg_sys::XLOG_BACKUP_END)
                    if data.cast::<u64>().read_unaligned() == self.backup =>
                {
                    return Break(None);
                }
                (RM_DBASE_ID, pg_sys::XLOG_DBASE_CREATE_FILE_COPY) => {
                    let copy =
                        data.cast::<pg_sys::xl_dbase_create_file_copy_rec>().read_unaligned();
                    self.copies.push((record.lsn, copy.src_db_id, copy.db_id));
                    let is_lost = !exists(copy.src_db_id, copy.src_tablespace_id);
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

/// Older WAL may have created the directory of a dropped database again, but not this file.
fn exists(database: Oid, tablespace: Oid) -> bool {
    // SAFETY: the function returns a string in the present memory context.
    let path = unsafe { CStr::from_ptr(pg_sys::GetDatabasePath(database, tablespace)) };
    Path::new(OsStr::from_bytes(path.to_bytes())).join("PG_VERSION").exists()
}
