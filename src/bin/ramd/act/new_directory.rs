//! The data directory of a server that waits for its first copy. It is empty, except for what
//! `pgraftctl init` has kept of the empty database: the parts that belong to this machine, and must
//! not come from the primary.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::base::error::Result;
use crate::base::files;
use crate::base::place::Place;

/// A file with the settings of this machine, in JSON.
const SETTINGS: &str = "pgraft.own_settings";
/// A link to the disk for WAL.
const WAL: &str = "pg_wal";

/// Values by the names of their settings.
pub type OwnSettings = BTreeMap<String, String>;

/// Notes the settings that the copy must have, and the directory for its WAL.
pub fn prepare(data: &Path, settings: &OwnSettings, wal: Option<&Path>) -> io::Result<()> {
    fs::write(data.join(SETTINGS), serde_json::to_vec(settings)?)?;
    wal.map_or(Ok(()), |wal| symlink(wal, data.join(WAL)))
}

pub fn own_settings(data: &Path) -> Result<OwnSettings> {
    files::read_json(&data.join(SETTINGS))
}

/// Whether the directory is missing, or has nothing but the entries of [`prepare`].
pub fn is_unused(data: &Path) -> Result<bool> {
    let is_prepared =
        |it: &PathBuf| it.ends_with(SETTINGS) || (it.ends_with(WAL) && it.is_symlink());
    Ok(Place::of(data).entries()?.iter().all(is_prepared))
}

/// Removes the directory if it is unused, or empties it if it cannot be removed.
pub fn remove_if_unused(data: &Path) {
    if is_unused(data).is_ok_and(|is_unused| is_unused) {
        for name in [SETTINGS, WAL] {
            let _ = fs::remove_file(data.join(name));
        }
        let _ = fs::remove_dir(files::link_target(data));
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
        let settings = [("port".to_owned(), "5433".to_owned())].into();
        prepare(&data, &settings, Some(&wal)).unwrap();
        assert_eq!(own_settings(&data).unwrap(), settings);
        fs::write(data.join("PG_VERSION"), "18").unwrap();
        remove_if_unused(&data);
        assert!(data.join(WAL).exists());
        fs::remove_file(data.join("PG_VERSION")).unwrap();
        remove_if_unused(&data);
        assert!(!data.exists() && wal.exists());
        // WAL without a link is data.
        fs::create_dir_all(data.join(WAL)).unwrap();
        assert!(!is_unused(&data).unwrap());
        assert!(is_unused(Path::new("/dev/null")).is_err(), "what cannot be read is not unused");
    }
}
