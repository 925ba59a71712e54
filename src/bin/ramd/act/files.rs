//! Durable changes of files.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use pgraft::storage::replace_file;

use crate::base::error::{Error, Result};

/// Makes changes of a directory durable.
pub fn sync_dir(dir: &Path) -> Result<()> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(Error::file("sync", dir))
}

/// Renames a file or directory durably.
pub fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(Error::file("rename", from))?;
    sync_dir(to.parent().unwrap_or(Path::new("/")))
}

/// Replaces a file durably and atomically.
pub fn replace(path: &Path, text: &str) -> Result<()> {
    Ok(replace_file(path, text, 0o600)?)
}

/// Removes a directory with its contents, if it exists.
pub fn remove_tree(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Error::file("remove", dir)(error))
        }
        _ => Ok(()),
    }
}
