//! Checks of the location of `raft_data_dir`.

use std::fs::{self, DirBuilder, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::disk::create_anew;
use super::error::StorageError;
use crate::sys::effective_uid;

/// The free space that a node needs to start. With less, it would soon stop again, which disturbs
/// the cluster more than its absence.
const PROBE_BYTES: usize = 1 << 20;

/// Checks that `dir` is suitable for a node's data, creates it with mode 0700 if it does not exist,
/// and tries to write to it. Returns warnings for the administrator.
pub fn check_location(dir: &Path, pgdata: &Path) -> Result<Vec<String>, StorageError> {
    let real_pgdata = fs::canonicalize(pgdata).map_err(StorageError::io("resolve", pgdata))?;
    let real = resolve(dir).map_err(StorageError::io("resolve", dir))?;
    if real.starts_with(&real_pgdata) {
        return Err(StorageError::InsidePgData { path: dir.to_owned() });
    }
    prepare_location(dir)
}

/// The same for a node without a PostgreSQL data directory.
pub fn prepare_location(dir: &Path) -> Result<Vec<String>, StorageError> {
    let real = resolve(dir).map_err(StorageError::io("resolve", dir))?;
    let made = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.map_err(StorageError::io("create directory", dir))?;
    check_owner(dir)?;
    let probe = dir.join("write.test");
    // Some file systems notice only during the write-out that they are full.
    let written = create_anew(&probe, 0o600)
        .and_then(|mut file| file.write_all(&[0; PROBE_BYTES]).and_then(|()| file.sync_all()));
    // If this fails, the next start removes the file.
    let _ = fs::remove_file(&probe);
    written.map_err(StorageError::io("write", &probe))?;
    let mut warnings = Vec::new();
    if ["/tmp", "/var/tmp", "/dev/shm"].iter().any(|tmp| real.starts_with(tmp)) {
        warnings.push(format!(
            "raft_data_dir \"{}\" is in a directory for temporary files; if its files are \
             deleted, the node must be removed from the cluster and added again",
            dir.display()
        ));
    }
    Ok(warnings)
}

/// Only the server's user may create files in the directory, or choose it by a symbolic link.
pub fn check_owner(dir: &Path) -> Result<(), StorageError> {
    let own_uid = effective_uid();
    let found = |meta: io::Result<Metadata>| meta.map_err(StorageError::io("stat", dir));
    let link = found(fs::symlink_metadata(dir))?;
    if link.is_symlink() && ![0, own_uid].contains(&link.uid()) {
        return Err(StorageError::OtherOwner { path: dir.to_owned(), uid: link.uid() });
    }
    let meta = found(fs::metadata(dir))?;
    if meta.uid() != own_uid {
        return Err(StorageError::OtherOwner { path: dir.to_owned(), uid: meta.uid() });
    }
    match meta.mode() & 0o022 {
        0 => Ok(()),
        _ => Err(StorageError::OthersWrite { path: dir.to_owned(), mode: meta.mode() & 0o7777 }),
    }
}

/// The path of `dir` without symbolic links. Its last components may not exist.
fn resolve(dir: &Path) -> io::Result<PathBuf> {
    let mut existing = dir.to_owned();
    let mut missing = Vec::new();
    loop {
        match fs::canonicalize(&existing) {
            Ok(mut real) => {
                real.extend(missing.iter().rev());
                return Ok(real);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let name = existing.file_name().ok_or(error)?.to_owned();
                missing.push(name);
                existing.pop();
            }
            Err(error) => return Err(error),
        }
    }
}
