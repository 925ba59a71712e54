//! Finds the user's files in the data directory that `pg_rewind` or `pg_basebackup` cannot fetch
//! when this server is their source.

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use pgraft::node::host::tables::is_version_directory;

use crate::model::problem::{Finding, found, quoted};

/// The limit of the tar format, in which a base backup is sent. A directory needs a slash.
const PATH_BYTES_MAX: usize = 99;
/// The number of directory entries after which the search ends.
const ENTRIES_MAX: usize = 100_000;
/// The beginnings of names that a base backup leaves out.
const OMITTED: [&str; 3] = ["pgsql_tmp", "postgresql.auto.conf.tmp", "current_logfiles.tmp"];
/// The directories whose contents a base backup leaves out.
const EMPTIED: &str =
    "pg_wal pg_dynshmem pg_notify pg_replslot pg_serial pg_snapshots pg_stat_tmp pg_subtrans";

/// The first file that makes a copy fail.
pub fn obstacle_to_copy(data: &Path) -> Option<Finding> {
    walk(data).into_iter().find_map(|(name, meta)| {
        let path = data.join(&name);
        let has_entries = || fs::read_dir(&path).is_ok_and(|mut it| it.next().is_some());
        let search =
            if meta.is_dir() && has_entries() { AccessFlags::X_OK } else { AccessFlags::empty() };
        let (why, advice) = if !meta.is_file() && !meta.is_dir() {
            return None;
        } else if access(&path, AccessFlags::R_OK | search) == Err(Errno::EACCES) {
            (
                format!("it cannot read {path:?}"),
                "Let the server's user read it, or move it away if PostgreSQL does not need it.",
            )
        } else if name.as_os_str().len() + usize::from(meta.is_dir()) > PATH_BYTES_MAX {
            (
                format!("the path {name:?} in its data directory is too long for pg_basebackup"),
                "Shorten it to less than 99 bytes, or move it out of the data directory.",
            )
        } else if meta.is_dir() && meta.mode() & 0o200 == 0 && has_entries() {
            (
                format!("pg_basebackup cannot fill the copy of read-only directory {path:?}"),
                "Let its owner write to it, or move it out of the data directory.",
            )
        } else {
            return None;
        };
        Some(found::FileStopsCopy(why, advice))
    })
}

/// `pg_rewind` takes a socket or a pipe of its source for a file, and cannot read it.
pub fn obstacle_to_rewind(data: &Path) -> Option<Finding> {
    let is_special = |meta: &Metadata| meta.file_type().is_socket() || meta.file_type().is_fifo();
    let (name, _) = walk(data).into_iter().find(|(_, meta)| is_special(meta))?;
    Some(found::FileStopsRewind(quoted(&data.join(name))))
}

/// The entries that a base backup has, by their paths in the data directory, except for relations.
fn walk(data: &Path) -> Vec<(PathBuf, Metadata)> {
    let (mut found, mut folders) = (Vec::new(), vec![PathBuf::new()]);
    let is_tablespace = |path: &Path| path.parent() == Some("pg_tblspc".as_ref());
    while let Some(folder) = folders.pop() {
        let entries = fs::read_dir(data.join(&folder)).into_iter().flatten().flatten();
        let entries = entries.filter(|entry| {
            let name = entry.file_name();
            let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
            let is_relation = is_file && is_relation(&name.to_string_lossy());
            let is_omitted = OMITTED.iter().any(|it| name.to_string_lossy().starts_with(it));
            !is_relation && !is_omitted && (!is_tablespace(&folder) || is_version_directory(&name))
        });
        for entry in entries.take(ENTRIES_MAX - found.len()) {
            let name = folder.join(entry.file_name());
            let Ok(meta) = entry.metadata() else { continue };
            let is_emptied = EMPTIED.split(' ').any(|it| name == Path::new(it));
            if (meta.is_dir() && !is_emptied) || is_tablespace(&name) {
                folders.push(name.clone());
            }
            found.push((name, meta));
        }
    }
    found
}

/// Whether a name has the form `16384`, `16384.1` or `16384_fsm`. There may be millions of these.
fn is_relation(name: &str) -> bool {
    let is_number = |part: &str| part.parse::<u32>().is_ok();
    let mut parts = name.split(['.', '_']);
    parts.next().is_some_and(is_number)
        && parts.all(|part| is_number(part) || ["fsm", "vm", "init"].contains(&part))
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
            (long(99) + "/1", 0o700, Some("too long")),
            ("base/5/".to_owned() + &long(100), 0o700, Some("too long")),
            ("base/pgsql_tmp/".to_owned() + &long(100), 0o700, None),
            ("pg_tblspc/9/PG_18_1/5/".to_owned() + &long(100), 0o700, Some("too long")),
            ("pg_tblspc/9/".to_owned() + &long(100), 0o700, None),
            ("pg_hba.d/app.conf".to_owned(), 0o500, Some("read-only directory")),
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
