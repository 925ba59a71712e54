//! Whether `base` or a tablespace has lost its tables, for example by `umount`.
//!
//! A tablespace for temporary files may be empty after each reboot, which does no harm. So the file
//! `pgraft.tablespaces` lists the OIDs of those that have had tables.
//!
//! The replay creates the directories that the WAL names, so a lost tablespace need not stay empty.
//! Its directory then has another time of birth, which [`Births`] notes in a second file.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, DirEntry};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use crate::storage::replace_file;

const LIST: &str = "pgraft.tablespaces";
/// The births of the directories that stand in for lost ones. Backups leave the file out.
const STAND_INS: &str = "pgsql_tmp.pgraft_lost";

/// Whether any directory is lost.
pub fn has_lost_directory(data: &Path) -> bool {
    lost_directories(data).next().is_some()
}

/// The paths of the lost directories.
pub fn lost_directories(data: &Path) -> impl Iterator<Item = PathBuf> {
    // The replay creates the directory of a lost database again, but not its `PG_VERSION`.
    let is_database =
        |entry: &DirEntry| !fs::metadata(entry.path().join("PG_VERSION")).is_err_and(is_gone);
    let base = Some(data.join("base")).filter(|base| lacks(base, is_database));
    let stand_ins = fs::read_to_string(data.join(STAND_INS)).unwrap_or_default();
    let is_stand_in = move |directory: &Path| {
        let mut births = stand_ins.lines().filter_map(|it| it.parse().ok());
        births.any(|it| versions(directory).any(|version| birth(&version) == Some(it)))
    };
    let tablespaces = with_tables(data).into_iter().map(|oid| tablespace(data, oid));
    base.into_iter()
        .chain(tablespaces.filter(move |it| lacks(it, is_of_version) || is_stand_in(it)))
}

/// The births of the directories in the tablespaces, as a running server has first seen them.
#[derive(Debug, Default)]
pub(super) struct Births(BTreeMap<PathBuf, Option<u128>>);

impl Births {
    /// Notes the directories that have replaced one with tables.
    pub(super) fn compare(&mut self, data: &Path) {
        let all = with_tables(data).into_iter().flat_map(|oid| versions(&tablespace(data, oid)));
        // A server of another major version may use the same location.
        let major = fs::read_to_string(data.join("PG_VERSION")).unwrap_or_default();
        let prefix = format!("PG_{}_", major.trim());
        let own = all.filter(|it| it.file_name().to_string_lossy().starts_with(&prefix));
        let stand_ins = own.filter_map(|it| {
            let now = birth(&it);
            let first = *self.0.entry(it.path()).or_insert(now);
            now.filter(|_| now != first)
        });
        let text: String = stand_ins.map(|birth| format!("{birth}\n")).collect();
        if !text.is_empty() {
            write(data, STAND_INS, text);
        }
    }
}

/// `None` if the file system does not say.
fn birth(entry: &DirEntry) -> Option<u128> {
    Some(entry.metadata().ok()?.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos())
}

fn versions(tablespace: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    entries(tablespace.to_owned()).filter(is_of_version)
}

/// The tablespaces that exist and have had tables.
pub fn with_tables(data: &Path) -> BTreeSet<u32> {
    &listed(data) & &tablespaces(data).collect()
}

/// Updates the list.
pub(super) fn record(data: &Path) {
    let before = listed(data);
    let has_tables = |oid: &u32| {
        let databases = versions(&tablespace(data, *oid))
            .flat_map(|it| entries(it.path()))
            .filter(|it| oid_of(it).is_some());
        // The names of temporary tables begin with a letter.
        databases.flat_map(|it| entries(it.path())).any(|it| oid_of(&it).is_some())
    };
    let now =
        BTreeSet::from_iter(tablespaces(data).filter(|it| before.contains(it) || has_tables(it)));
    if !now.is_subset(&before) {
        write(data, LIST, now.iter().map(|oid| format!("{oid}\n")).collect());
    }
}

/// If this fails, the next check tries again.
fn write(data: &Path, name: &str, text: String) {
    if let Ok(model) = fs::metadata(data.join("PG_VERSION")) {
        let _ = replace_file(&data.join(name), text, model.mode() & 0o777);
    }
}

/// The OIDs of all tablespaces.
pub(super) fn tablespaces(data: &Path) -> impl Iterator<Item = u32> {
    entries(data.join("pg_tblspc")).filter_map(|it| oid_of(&it))
}

pub(super) fn tablespace(data: &Path, oid: u32) -> PathBuf {
    data.join(format!("pg_tblspc/{oid}"))
}

fn listed(data: &Path) -> BTreeSet<u32> {
    let text = fs::read_to_string(data.join(LIST)).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Whether it is certain that the directory has no such entry.
fn lacks(directory: &Path, is_wanted: impl Fn(&DirEntry) -> bool) -> bool {
    let has =
        fs::read_dir(directory).map(|mut all| all.any(|it| it.map_or(true, |it| is_wanted(&it))));
    has.map_or_else(is_gone, |has| !has)
}

fn is_gone(error: io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn entries(directory: PathBuf) -> impl Iterator<Item = DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

fn is_of_version(entry: &DirEntry) -> bool {
    is_version_directory(&entry.file_name())
}

/// Whether this is the name of a server's directory in a tablespace, such as `PG_18_202506291`.
pub fn is_version_directory(name: &OsStr) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    let numbers = name.to_str().and_then(|name| name.strip_prefix("PG_")?.split_once('_'));
    numbers.is_some_and(|(major, catalog)| is_number(major) && is_number(catalog))
}

fn oid_of(entry: &DirEntry) -> Option<u32> {
    entry.file_name().to_str()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_the_replay_has_created_again_is_lost_until_the_disk_is_back() {
        let dir = tempfile::tempdir().unwrap();
        let (data, path) = (dir.path(), |name: &str| dir.path().join(name));
        let create = |name| {
            fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            fs::write(path(name), "18\n").unwrap();
        };
        ["PG_VERSION", "base/1/PG_VERSION", "pg_tblspc/9/PG_18_1/5/16400"]
            .into_iter()
            .for_each(create);
        let mut births = Births::default();
        record(data);
        births.compare(data);
        assert!(!has_lost_directory(data));
        fs::rename(path("pg_tblspc/9"), path("disk")).unwrap();
        // The clock of a file system advances only with each tick of the kernel.
        std::thread::sleep(std::time::Duration::from_millis(20));
        create("pg_tblspc/9/PG_18_1/5/16401");
        births.compare(data);
        assert!(has_lost_directory(data));
        Births::default().compare(data);
        assert!(has_lost_directory(data), "after a restart");
        fs::remove_dir_all(path("pg_tblspc/9")).unwrap();
        fs::rename(path("disk"), path("pg_tblspc/9")).unwrap();
        assert!(!has_lost_directory(data));
    }

    #[test]
    fn an_empty_tablespace_is_lost_only_if_it_has_had_tables() {
        for (file, is_lost) in [("5/16400", true), ("5/t3_16400", false), ("pgsql_tmp/7", false)] {
            let dir = tempfile::tempdir().unwrap();
            let path = |name: &str| dir.path().join(name);
            for name in ["PG_VERSION", "base/1/PG_VERSION", &format!("disk/PG_18_1/{file}")] {
                fs::create_dir_all(path(name).parent().unwrap()).unwrap();
                fs::write(path(name), "").unwrap();
            }
            fs::create_dir(path("pg_tblspc")).unwrap();
            std::os::unix::fs::symlink(path("disk"), path("pg_tblspc/9")).unwrap();
            let has_lost = || {
                record(dir.path());
                has_lost_directory(dir.path())
            };
            assert!(!has_lost());
            fs::rename(path("disk/PG_18_1"), path("disk/lost+found")).unwrap();
            assert_eq!(has_lost(), is_lost, "{file}: an empty disk");
            fs::remove_dir_all(path("disk")).unwrap();
            assert_eq!(has_lost(), is_lost, "{file}: no disk");
            fs::remove_file(path("pg_tblspc/9")).unwrap();
            assert!(!has_lost(), "a dropped tablespace");
            fs::remove_file(path("base/1/PG_VERSION")).unwrap();
            assert!(has_lost(), "no database");
        }
    }
}
