//! The file `data_directory`, which names the server that a `raft_data_dir` belongs to. A backup
//! that is restored on a member's machine reads the same `pgraft.conf`, and would otherwise take
//! the member's place whenever that is down.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{StorageError, replace_file};

/// The name of the file.
pub const FILE: &str = "data_directory";

/// The data directory that `dir` belongs to, unless the server in `data` may use `dir`. It may if
/// the other directory was moved away, or has another major version, as after `pg_upgrade`.
pub fn other(dir: &Path, data: &Path) -> Result<Option<PathBuf>, StorageError> {
    let Some(owner) = read(dir)? else { return Ok(None) };
    let inode = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    let version = |path: &Path| fs::read(path.join("PG_VERSION")).ok();
    let is_upgraded = version(&owner).zip(version(data)).is_some_and(|(old, new)| old != new);
    let is_moved = owner.symlink_metadata().is_err_and(|it| it.kind() == ErrorKind::NotFound);
    Ok((inode(&owner) != inode(data) && !is_moved && !is_upgraded).then_some(owner))
}

/// Gives `dir` to the server in `data`.
pub fn record(dir: &Path, data: &Path) -> Result<(), StorageError> {
    match read(dir)?.as_deref() == Some(data) {
        true => Ok(()),
        false => replace_file(&dir.join(FILE), &format!("{}\n", data.display()), 0o600),
    }
}

fn read(dir: &Path) -> Result<Option<PathBuf>, StorageError> {
    let path = dir.join(FILE);
    match fs::read(&path) {
        Ok(text) => Ok(String::from_utf8_lossy(&text).lines().next().map(PathBuf::from)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::io("read", &path)(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_move_or_an_upgrade_passes_the_directory_to_another_server() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path();
        let [member, copy, upgraded] =
            [("a", "17"), ("b", "17"), ("c", "18")].map(|(name, version)| {
                fs::create_dir(dir.join(name)).unwrap();
                fs::write(dir.join(name).join("PG_VERSION"), version).unwrap();
                dir.join(name)
            });
        let may_use = |data: &Path| other(dir, data).unwrap().is_none();
        assert!(may_use(&copy), "earlier versions wrote no file");
        record(dir, &member).unwrap();
        std::os::unix::fs::symlink(&member, dir.join("link")).unwrap();
        assert!(may_use(&member) && may_use(&dir.join("link")) && may_use(&upgraded));
        assert!(!may_use(&copy));
        fs::remove_file(member.join("PG_VERSION")).unwrap();
        assert!(!may_use(&copy), "the member is being restored");
        fs::remove_dir(&member).unwrap();
        assert!(may_use(&copy));
    }
}
