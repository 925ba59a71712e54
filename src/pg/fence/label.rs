//! Keeps a member's primary from starting without pgraft, and so without a fence: for example after
//! `shared_preload_libraries` was set for another extension.
//!
//! PostgreSQL does not start with a `backup_label` that it cannot read. The worker of a primary
//! writes one, and the postmaster removes it when pgraft is loaded. The server of an only member
//! needs no such file: no other one can become the primary.
//!
//! A backup needs a label of its own, and is corrupt if it starts without that. Base backups and
//! `pg_rewind` leave the file out, but other programs copy it. So the file does not exist between
//! `pg_backup_start()` and `pg_backup_stop()`, and the postmaster removes no copy of it unless the
//! server was shut down.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};

use pgrx::pg_sys;

use crate::label_file::{NAME, TEXT, identity, is_original};
use crate::pg::{facts, guc, report, shared};
use crate::storage::remove_file;

/// Whether [`Label::backups`] counts this session.
static IS_COUNTED: AtomicBool = AtomicBool::new(false);

/// The state in shared memory that determines whether the file must exist.
#[repr(C)]
pub(in crate::pg) struct Label {
    is_wanted: AtomicBool,
    /// The sessions that make a backup.
    backups: AtomicU32,
}

impl Label {
    /// Prevents or allows a start without pgraft.
    pub(in crate::pg) fn want(&self, is_wanted: bool) -> io::Result<()> {
        self.is_wanted.store(is_wanted, SeqCst);
        self.update()
    }

    fn update(&self) -> io::Result<()> {
        let is_due = || self.is_wanted.load(SeqCst) && self.backups.load(SeqCst) == 0;
        if is_due() && !path().exists() {
            write()?;
        }
        // A backup may have begun meanwhile.
        if !is_due() && is_original(&guc::data_directory()).is_some() {
            remove_file(&path()).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

fn path() -> PathBuf {
    guc::data_directory().join(NAME)
}

fn write() -> io::Result<()> {
    // Backups leave out files with this prefix. Several processes may write at the same time.
    let aside = guc::data_directory().join(format!("pgsql_tmp.label.{}", std::process::id()));
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o640).open(&aside)?;
    let identity = identity(&file.metadata()?);
    let written = file.write_all((TEXT.to_owned() + &identity).as_bytes());
    let renamed = written.and_then(|()| file.sync_all()).and_then(|()| fs::rename(&aside, path()));
    renamed.inspect_err(|_| drop(fs::remove_file(&aside)))?;
    File::open(guc::data_directory())?.sync_all()
}

/// Removes the file before recovery. Ends the postmaster if the file may have replaced the label of
/// a backup.
pub(in crate::pg) fn allow_start() {
    let Some(is_original) = is_original(&guc::data_directory()) else { return };
    // No backup of a running server has this state.
    if !is_original && control_state() != Some(pg_sys::DBState::DB_SHUTDOWNED) {
        report::fail_with_copied_label();
    }
    if let Err(error) = remove_file(&path()) {
        pgrx::log!("pgraft: {error}");
    }
}

/// The state in `pg_control`.
pub(super) fn control_state() -> Option<pg_sys::DBState::Type> {
    facts::control_file().map(|control| control.state)
}

/// This session is about to call `pg_backup_start()`.
#[pgrx::pg_guard]
pub(in crate::pg) extern "C-unwind" fn before_backup() {
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    if !IS_REGISTERED.swap(true, SeqCst) {
        // SAFETY: a guarded function that stays loaded, registered once in this process.
        unsafe { pg_sys::on_shmem_exit(Some(at_exit), pg_sys::Datum::from(0)) };
    }
    let label = &shared::worker_area().label;
    if !IS_COUNTED.swap(true, SeqCst) {
        label.backups.fetch_add(1, SeqCst);
    }
    if let Err(error) = label.update() {
        pgrx::error!("pgraft: {error}");
    }
}

/// A transaction has ended, and perhaps the backup of this session. Must not raise.
#[inline]
pub(super) fn after_transaction() {
    use pg_sys::SessionBackupState::SESSION_BACKUP_NONE;
    // SAFETY: reads a variable of this process.
    if IS_COUNTED.load(SeqCst) && unsafe { pg_sys::get_backup_status() } == SESSION_BACKUP_NONE {
        // The worker writes the file again.
        end_backup();
    }
}

fn end_backup() -> bool {
    let was_counted = IS_COUNTED.swap(false, SeqCst);
    shared::worker_area().label.backups.fetch_sub(was_counted.into(), SeqCst);
    was_counted
}

/// In a shutdown, the worker may have ended already.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn at_exit(_code: i32, _arg: pg_sys::Datum) {
    if end_backup()
        && let Err(error) = shared::worker_area().label.update()
    {
        pgrx::log!("pgraft: could not write file \"backup_label\": {error}");
    }
}
