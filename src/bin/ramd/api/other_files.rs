//! Finds the user's files in the data directory that `pg_rewind` or `pg_basebackup` cannot fetch
//! when this server is their source.

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};

use crate::act::own_files::is_data;
use crate::model::finding::Finding;

/// The limit of the tar format, in which a base backup is sent.
const PATH_BYTES_MAX: usize = 99;
/// Further entries are not examined.
const ENTRIES_MAX: usize = 100_000;

/// The first file that makes a copy fail.
pub fn obstacle_to_copy(data: &Path) -> Option<Finding> {
    walk(data).into_iter().find_map(|(name, meta)| {
        let path = data.join(&name);
        let has_entries = || fs::read_dir(&path).is_ok_and(|mut it| it.next().is_some());
        let (why, advice) = if !meta.is_file() && !meta.is_dir() {
            return None;
        } else if access(&path, AccessFlags::R_OK) == Err(Errno::EACCES) {
            (
                format!("it cannot read {path:?}"),
                "Give it to the server's user, or move it away if PostgreSQL does not need it.",
            )
        } else if name.as_os_str().len() > PATH_BYTES_MAX {
            (
                format!("the path {name:?} in its data directory is too long for pg_basebackup"),
                "Shorten it to 99 bytes, or move the file out of the data directory.",
            )
        } else if meta.is_dir() && meta.mode() & 0o200 == 0 && has_entries() {
            (
                format!("pg_basebackup cannot fill the copy of read-only directory {path:?}"),
                "Let its owner write to it, or move it out of the data directory.",
            )
        } else {
            return None;
        };
        Some(Finding::new(
            format!("no server could be copied from this one, because {why}"),
            advice,
        ))
    })
}

/// `pg_rewind` takes a socket or a pipe of its source for a file, and cannot read it.
pub fn obstacle_to_rewind(data: &Path) -> Option<Finding> {
    let is_special = |meta: &Metadata| meta.file_type().is_socket() || meta.file_type().is_fifo();
    let (name, _) = walk(data).into_iter().find(|(_, meta)| is_special(meta))?;
    let path = data.join(name);
    Some(Finding::new(
        format!("a former primary would need a copy, because pg_rewind cannot read {path:?}"),
        "Keep sockets and pipes outside the data directory.",
    ))
}

/// The entries of the data directory, and those below it that are not in PostgreSQL's directories.
fn walk(data: &Path) -> Vec<(PathBuf, Metadata)> {
    let (mut found, mut folders) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(folder) = folders.pop() {
        let entries = fs::read_dir(data.join(&folder)).into_iter().flatten().flatten();
        for entry in entries.take(ENTRIES_MAX - found.len()) {
            let (name, Ok(meta)) = (folder.join(entry.file_name()), entry.metadata()) else {
                continue;
            };
            if meta.is_dir() && !is_data(data, &name) {
                folders.push(name.clone());
            }
            found.push((name, meta));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn long_paths_and_read_only_directories_prevent_a_copy() {
        let long = |bytes: usize| format!("log/{}", "x".repeat(bytes - 4));
        for (name, mode, problem) in [
            (long(99), 0o700, None),
            (long(100), 0o700, Some("too long")),
            ("pg_replslot/".to_owned() + &long(100), 0o700, None),
            ("tls/certs/key".to_owned(), 0o500, Some("read-only directory")),
        ] {
            let data = tempfile::tempdir().unwrap();
            let file = data.path().join(&name);
            let chmod =
                |mode| fs::set_permissions(file.parent().unwrap(), PermissionsExt::from_mode(mode));
            fs::create_dir_all(file.parent().unwrap()).and_then(|()| fs::write(&file, "")).unwrap();
            chmod(mode).unwrap();
            let found = obstacle_to_copy(data.path()).map(|it| it.problem);
            chmod(0o700).unwrap();
            assert_eq!(found.is_some(), problem.is_some(), "{name}: {found:?}");
            assert!(
                found.iter().zip(problem).all(|(found, part)| found.contains(part)),
                "{found:?}"
            );
        }
    }

    #[test]
    fn a_socket_in_the_data_directory_is_found() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir(data.path().join("run")).unwrap();
        assert_eq!(obstacle_to_rewind(data.path()), None);
        let _socket = std::os::unix::net::UnixListener::bind(data.path().join("run/.s")).unwrap();
        assert!(obstacle_to_rewind(data.path()).unwrap().problem.ends_with("/.s\""));
        assert_eq!(obstacle_to_copy(data.path()), None);
    }
}
