//! The file `data_directory`, which names the server that a `raft_data_dir` belongs to. A backup
//! that is restored on a member's machine reads the same `pgraft.conf`, and would otherwise take
//! the member's place whenever the member is down.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{StorageError, remove_file, replace_file};

const FILE: &str = "data_directory";

/// The server that a directory belongs to.
#[derive(Debug, PartialEq, Eq)]
pub struct Owner {
    /// Its data directory.
    pub data: PathBuf,
    /// Its port for clients.
    pub port: u16,
}

impl Owner {
    /// The owner of `dir`, unless that is the server in `data`. Only the administrator knows
    /// whether the member was moved or upgraded: a missing directory may be on a disk that is not
    /// mounted, and a server with another version may be a test of `pg_upgrade`.
    pub fn other_than(data: &Path, dir: &Path) -> Result<Option<Owner>, StorageError> {
        let inode = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
        Ok(Owner::load(dir)?.filter(|owner| inode(&owner.data) != inode(data)))
    }

    /// Gives `dir` to this server. A path that is not a line of text is not recorded.
    pub fn store(&self, dir: &Path) -> Result<(), StorageError> {
        match self.data.to_str().filter(|data| !data.contains('\n')) {
            _ if Owner::load(dir)?.as_ref() == Some(self) => Ok(()),
            Some(data) => replace_file(&dir.join(FILE), format!("{data}\n{}\n", self.port), 0o600),
            None => remove_file(&dir.join(FILE)).map(drop),
        }
    }

    /// The error of another server that wants to use `dir`, and its hint.
    pub fn refusal(&self, dir: &Path) -> (String, String) {
        let hint = format!(
            "To use this server alone, run pgraftctl leave --pgdata. If it replaces the other \
             one, let ramd start it, or remove file {:?}.",
            dir.join(FILE)
        );
        (format!("raft_data_dir {dir:?} belongs to the server in {:?}", self.data), hint)
    }

    fn load(dir: &Path) -> Result<Option<Owner>, StorageError> {
        let path = dir.join(FILE);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(StorageError::io("read", &path))?,
        };
        let port = text.lines().nth(1).and_then(|port| port.parse().ok()).unwrap_or(0);
        Ok(text.lines().next().map(|data| Owner { data: data.into(), port }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_owner_may_use_the_directory() {
        let [dir, member, copy] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let (dir, link) = (dir.path(), copy.path().join("link"));
        let may_use = |data: &Path| Owner::other_than(data, dir).unwrap().is_none();
        assert!(may_use(copy.path()), "earlier versions wrote no file");
        Owner { data: member.path().into(), port: 5432 }.store(dir).unwrap();
        std::os::unix::fs::symlink(&member, &link).unwrap();
        assert!(may_use(member.path()) && may_use(&link) && !may_use(copy.path()));
        drop(member);
        assert!(!may_use(copy.path()), "the disk of the member is not mounted");
    }
}
