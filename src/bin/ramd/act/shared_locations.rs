//! Other files in the location of a tablespace or of `pg_wal`, such as dumps or another version's
//! tablespace. `pg_rewind` follows these links, and removes all that its source lacks. So the
//! server's files first move to a directory of their own, as they do in a copy.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use pgraft::repair::Primary;
use pgraft::timeline_history;
use pgraft::wal_files::is_segment_name;

use super::tablespaces::{PREFIX, is_from_copy, move_files, own_directories};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{entries, inner_links};
use crate::base::program::Program;
use crate::observe::server::Server;
use crate::observe::{control_data, primary};

/// The entries of `pg_wal` that have fixed names.
const WAL_NAMES: [&str; 4] = ["archive_status", "summaries", "RECOVERYXLOG", "RECOVERYHISTORY"];

/// A link of the data directory whose location has other files, too.
struct Shared {
    link: PathBuf,
    location: PathBuf,
    /// The files and directories in `location` that belong to the server.
    own: Vec<OsString>,
}

/// Prevents `pg_rewind` from removing files that do not belong to the server. `recovers` is true if
/// `pg_rewind` would first perform crash recovery.
pub fn protect(daemon: &Daemon, server: &Server, source: &Primary, recovers: bool) -> Result<()> {
    let data = server.data();
    if let Some(link) = inner_links(data).pop() {
        return Err(Error::InnerLink(link));
    }
    for [oid, _, location] in primary::tablespaces(daemon, source)? {
        if !data.join("pg_tblspc").join(oid).exists() {
            check_unused(data, Path::new(&location))?;
        }
    }
    // Crash recovery comes first, because replaying `CREATE TABLESPACE` would reset a moved link.
    let has_tablespaces = !entries(&data.join("pg_tblspc"))?.is_empty();
    if recovers && has_tablespaces && !control_data::read(server)?.is_shut_down() {
        recover(daemon, server)?;
    }
    separate(data)
}

/// Fails if `pg_rewind` might overwrite files when it creates a tablespace in this location.
fn check_unused(data: &Path, location: &Path) -> Result<()> {
    let own = own_directories(data, location)?;
    let is_other =
        |entry: &fs::DirEntry| !own.contains(&entry.file_name()) && !is_from_copy(&entry.path());
    match entries(location)?.iter().any(is_other) {
        true => Err(Error::SharedLocation(location.to_owned())),
        false => Ok(()),
    }
}

/// Performs crash recovery in single-user mode, as `pg_rewind` does.
fn recover(daemon: &Daemon, server: &Server) -> Result<()> {
    let mut program =
        Program::new(&server.program("postgres")).args(["--single", "-F", "-D"]).arg(server.data());
    if let Some(file) = &daemon.settings.config_file {
        program = program.arg("-c").arg(format!("config_file={}", file.display()));
    }
    program.arg("template1").run(daemon).map(drop)
}

fn separate(data: &Path) -> Result<()> {
    for Shared { link, location, own } in find(data)? {
        let name = link.file_name().unwrap_or_default().display();
        let directory = location.join(format!("{PREFIX}-own-{name}"));
        move_files(data, &link, &own, &directory)?;
        log::info!("link {link:?} now leads to {directory:?}, because of other files there");
    }
    Ok(())
}

fn find(data: &Path) -> Result<Vec<Shared>> {
    let wal = data.join("pg_wal");
    let tablespaces = entries(&data.join("pg_tblspc"))?.into_iter().map(|entry| entry.path());
    let mut found = Vec::new();
    for link in tablespaces.chain([wal.clone()]).filter(|link| link.is_symlink()) {
        let Ok(location) = link.canonicalize() else { continue };
        if is_from_copy(&location) {
            continue;
        }
        let all = Vec::from_iter(entries(&location)?.iter().map(fs::DirEntry::file_name));
        let own = match link == wal {
            true => all.iter().filter(|it| is_of_wal(&it.to_string_lossy())).cloned().collect(),
            false => own_directories(data, &location)?,
        };
        if own.len() < all.len() {
            found.push(Shared { link, location, own });
        }
    }
    Ok(found)
}

pub(super) fn is_of_wal(name: &str) -> bool {
    match name.split('.').collect::<Vec<_>>()[..] {
        [segment] | [segment, "partial"] | [segment, _, "backup"] if is_segment_name(segment) => {
            true
        }
        ["xlogtemp", _] => true,
        _ => WAL_NAMES.contains(&name) || timeline_history::of_file_name(name).is_some(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn only_the_files_of_the_server_remain_behind_its_links() {
        let dir = tempfile::tempdir().unwrap();
        let (path, data) = (|name: &str| dir.path().join(name), dir.path().join("data"));
        let (segment, saved) = ("000000010000000000000002", "000000010000000000000001.gz");
        let locations = [
            ("pg_tblspc/1", "alone", vec!["PG_18_1"], vec![]),
            ("pg_tblspc/2", "shared", vec!["PG_18_1"], vec!["PG_17_1", "PG_18_1.bak", "dumps"]),
            (
                "pg_wal",
                "wal",
                vec![segment, "00000002.history", "summaries"],
                vec![saved, "summaries.old"],
            ),
        ];
        fs::create_dir_all(data.join("pg_tblspc")).unwrap();
        fs::write(data.join("PG_VERSION"), "18\n").unwrap();
        for (link, location, own, others) in &locations {
            for name in own.iter().chain(others) {
                fs::create_dir_all(path(location).join(name).join("file")).unwrap();
            }
            symlink(path(location), data.join(link)).unwrap();
        }
        // An earlier attempt was interrupted.
        fs::create_dir(path("wal/ramd-node-own-pg_wal")).unwrap();
        fs::rename(path("wal").join(segment), path("wal/ramd-node-own-pg_wal").join(segment))
            .unwrap();
        separate(&data).and_then(|()| separate(&data)).unwrap();
        for (link, location, own, others) in &locations {
            assert_eq!(entries(&data.join(link)).unwrap().len(), own.len(), "{link}");
            assert!(own.iter().all(|name| data.join(link).join(name).join("file").exists()));
            assert!(others.iter().all(|name| path(location).join(name).exists()));
        }
        assert_eq!(data.join("pg_tblspc/1").read_link().unwrap(), path("alone"));
        let unused =
            ["alone", "missing", "shared"].map(|it| check_unused(&data, &path(it)).is_ok());
        assert_eq!(unused, [true, true, false]);
    }
}
