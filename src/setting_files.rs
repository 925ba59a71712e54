//! The files of a server that have the settings of the cluster, and the ledger about them.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::cluster::{SettingChanges, SettingValues};
use crate::server::auto_conf;
use crate::server::ledger::{self, Ledger, digest};
use crate::storage::{StorageError, replace_data_file, replace_file};

/// The places of these files.
#[derive(Clone, Debug)]
pub struct SettingFiles {
    /// The data directory.
    pub data: PathBuf,
    /// The authentication files that may be read and changed, by the names of their settings.
    pub auth_files: Vec<(&'static str, PathBuf)>,
}

/// The contents of a file; none if it does not exist.
fn read(path: &Path) -> Result<Vec<u8>, StorageError> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => read.map_err(StorageError::io("read", path)),
    }
}

/// Replaces a file, or the target of a link, and keeps its mode.
fn replace(path: &Path, contents: &[u8]) -> Result<(), StorageError> {
    let mode = path.metadata().map_or(0o600, |file| file.permissions().mode() & 0o777);
    replace_file(&path.canonicalize().unwrap_or_else(|_| path.to_owned()), contents, mode)
}

impl SettingFiles {
    /// Reads the ledger.
    pub fn ledger(&self) -> Result<Ledger, StorageError> {
        Ok(Ledger::parse(&String::from_utf8_lossy(&read(&self.data.join(ledger::FILE))?)))
    }

    /// Replaces the ledger.
    pub fn store(&self, ledger: &Ledger) -> Result<(), StorageError> {
        replace_data_file(&self.data.join(ledger::FILE), ledger.to_string())
    }

    /// The values in `postgresql.auto.conf`, and the digests of the authentication files.
    pub fn present(&self) -> Result<SettingValues, StorageError> {
        let text = read(&self.data.join(auto_conf::FILE))?;
        let mut values = auto_conf::values(&String::from_utf8_lossy(&text));
        for (name, path) in &self.auth_files {
            // An unreadable file must not block other settings. `write` reports the error.
            let known = read(path).map_or("unreadable".to_owned(), |text| digest(&text));
            values.insert((*name).to_owned(), known);
        }
        Ok(values)
    }

    /// Makes the changes, which the stored ledger must contain. For an authentication file, `None`
    /// restores the last text that has worked. That text and the administrator's own are saved in
    /// the data directory.
    pub fn write(&self, changes: &SettingChanges) -> Result<(), StorageError> {
        let mut values = changes.clone();
        for (name, path) in &self.auth_files {
            let Some(text) = values.remove(*name) else { continue };
            let (old, copy) = (read(path)?, self.data.join(format!("pgraft.{name}.old")));
            let ledger = self.ledger()?;
            if ledger.undoes(name, Some(&digest(&old))) {
                replace_data_file(&copy, &old)?;
            }
            if !ledger.has_written(name, &digest(&old)) {
                replace_data_file(&copy.with_extension("own"), &old)?;
            }
            let text = text.map(String::into_bytes);
            let former = || fs::read(&copy).map_err(StorageError::io("read", &copy));
            replace(path, &text.map_or_else(former, Ok)?)?;
        }
        let path = self.data.join(auto_conf::FILE);
        match values.is_empty() {
            true => Ok(()),
            false => replace(&path, &auto_conf::changed(&read(&path)?, &values)),
        }
    }
}
