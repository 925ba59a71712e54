//! Keeps a recovery of PostgreSQL 17 or 18 from losing a prepared transaction.
//!
//! After a rewind, a copy, or a crash during a checkpoint, `pg_twophase` may have the file of a
//! transaction that began after the point at which replay starts. PostgreSQL does not load such a
//! file, and tries to remove it. But these versions put a wrong epoch into its name (twophase.c:
//! `TwoPhaseFilePath`), so the file stays. Replay then skips the PREPARE record, because the file
//! exists.

use std::fs::{self, File};
use std::io;

use pgrx::pg_sys;

const DIRECTORY: &str = "pg_twophase";

/// Removes the files that PostgreSQL has meant to remove. Must run in the startup process, before
/// the first record.
pub(in crate::pg) fn remove_future_files() {
    // SAFETY: it is in shared memory, and only this process changes it during a recovery.
    let next = unsafe { (*pg_sys::TransamVariables).nextXid.value };
    let remove = || -> io::Result<()> {
        for entry in fs::read_dir(DIRECTORY)? {
            let entry = entry?;
            let id = entry.file_name().to_str().and_then(|it| u64::from_str_radix(it, 16).ok());
            if id.is_some_and(|id| id >= next) {
                fs::remove_file(entry.path())?;
                File::open(DIRECTORY)?.sync_all()?;
            }
        }
        Ok(())
    };
    if let Err(error) = remove() {
        pgrx::FATAL!("pgraft: could not remove outdated files in \"{DIRECTORY}\": {error}");
    }
}
