//! The data directory of a server that waits for its first copy. It is empty, except for what
//! `pgraftctl init` has kept of the empty database: the parts that belong to this machine, and must
//! not come from the primary.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::Path;

use crate::error::{Error, Result};

/// A file with the value of `listen_addresses`.
const LISTEN_ADDRESSES: &str = "pgraft.listen_addresses";
/// A link to the disk for WAL.
const WAL: &str = "pg_wal";

/// Notes the addresses on which the copy has to listen, and the directory for its WAL.
pub fn prepare(data: &Path, listen_addresses: Option<&str>, wal: Option<&Path>) -> io::Result<()> {
    listen_addresses.map_or(Ok(()), |value| fs::write(data.join(LISTEN_ADDRESSES), value))?;
    wal.map_or(Ok(()), |wal| symlink(wal, data.join(WAL)))
}

pub fn listen_addresses(data: &Path) -> Result<Option<String>> {
    let path = data.join(LISTEN_ADDRESSES);
    match fs::read_to_string(&path) {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::file("read", &path)(error)),
    }
}

/// Whether the directory is missing, or has nothing but the entries of [`prepare`].
pub fn is_unused(data: &Path) -> Result<bool> {
    let entries = match fs::read_dir(data) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
    };
    let is_prepared = |entry: &fs::DirEntry| {
        entry.file_name() == LISTEN_ADDRESSES
            || (entry.file_name() == WAL && entry.path().is_symlink())
    };
    Ok(entries.map_err(Error::file("read", data))?.iter().all(is_prepared))
}

/// Removes the directory if it is unused. Otherwise it stays, which the caller notices.
pub fn remove_if_unused(data: &Path) {
    if is_unused(data).is_ok_and(|is_unused| is_unused) {
        for name in [LISTEN_ADDRESSES, WAL] {
            let _ = fs::remove_file(data.join(name));
        }
        let _ = fs::remove_dir(data);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_without_data_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (data, wal) = (dir.path().join("data"), dir.path().join("wal"));
        assert!(is_unused(&data).unwrap());
        [&data, &wal].into_iter().for_each(|folder| fs::create_dir(folder).unwrap());
        prepare(&data, Some("db2"), Some(&wal)).unwrap();
        assert_eq!(listen_addresses(&data).unwrap().as_deref(), Some("db2"));
        fs::write(data.join("PG_VERSION"), "18").unwrap();
        remove_if_unused(&data);
        assert!(data.join(WAL).exists());
        fs::remove_file(data.join("PG_VERSION")).unwrap();
        remove_if_unused(&data);
        assert!(!data.exists() && wal.exists());
        // WAL without a link is data.
        fs::create_dir_all(data.join(WAL)).unwrap();
        assert!(!is_unused(&data).unwrap());
    }
}
