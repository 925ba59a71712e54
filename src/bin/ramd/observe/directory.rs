//! Finds out whether a directory may be used for new data.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use crate::base::error::{Error, Result};

/// Whether the directory is empty or does not exist. Fails if it cannot be read.
pub fn is_empty(directory: &Path) -> Result<bool> {
    match fs::read_dir(directory) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) => Err(Error::file("read", directory)(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_read_is_not_empty() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        assert!(is_empty(dir.path()).unwrap() && is_empty(&file).unwrap());
        fs::write(&file, "").unwrap();
        assert!(!is_empty(dir.path()).unwrap());
        assert!(is_empty(&file).is_err());
    }
}
