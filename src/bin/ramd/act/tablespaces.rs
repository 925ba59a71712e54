//! Tablespaces and `pg_wal` outside the data directory. A copy gets new directories, because the
//! old server uses its own until the copy is complete. They are named `ramd-node<id>-<time>` and
//! are in the old location, and so on the same file system. A tablespace in the data directory gets
//! a location beside it.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access};
use pgraft::node::host::tables::{is_version_directory, with_tables};
use pgraft::repair::Primary;
use pgraft::wal_files::is_segment_name;

use crate::base::clock::unix_ms;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{
    create_dir, entries, inner_links, is_within, link_target, read, remove, remove_tree, rename,
    sync_dir,
};
use crate::base::settings::beside;
use crate::base::state_file::StateFile;
use crate::observe::primary;

pub(super) const PREFIX: &str = "ramd-node";

/// The directories of a copy.
pub struct Layout {
    pub data: PathBuf,
    pub tablespaces: Vec<Tablespace>,
    /// Where `pg_wal` leads, if it is a link.
    pub wal: Option<PathBuf>,
}

pub struct Tablespace {
    pub oid: String,
    pub name: String,
    /// The location on the server that is copied.
    pub source: PathBuf,
    pub directory: PathBuf,
}

impl Layout {
    /// Chooses the directories for a copy of `source`. The state file lists them until the copy is
    /// complete, so that they are used again or removed after an interruption.
    pub fn choose(daemon: &Daemon, source: &Primary, copy: PathBuf) -> Result<Layout> {
        let layout = Layout::plan(daemon, source, copy)?;
        daemon.state.update(|state| {
            state.copied_tablespaces.extend(layout.directories().skip(1).cloned())
        })?;
        Ok(layout)
    }

    /// The same without any change.
    pub fn plan(daemon: &Daemon, source: &Primary, copy: PathBuf) -> Result<Layout> {
        let data = &daemon.settings.data;
        let earlier = daemon
            .state
            .get()
            .copied_tablespaces
            .first()
            .and_then(|dir| Some(dir.file_name()?.to_owned()));
        let folder = earlier.unwrap_or_else(|| new_folder(daemon));
        let mut tablespaces = Vec::new();
        for [oid, name, location] in primary::tablespaces(daemon, source)? {
            // This server may have the tablespace in another location than the source.
            let own = fs::read_link(data.join("pg_tblspc").join(&oid))
                .unwrap_or_else(|_| PathBuf::from(&location));
            let own = match is_within(data, &own) {
                true => beside(&link_target(data), &format!("tablespace-{oid}")),
                false => chosen_by_user(&own).to_owned(),
            };
            tablespaces.push(Tablespace {
                oid,
                name,
                source: location.into(),
                directory: own.join(&folder),
            });
        }
        let wal = wal_location(data).map(|wal| chosen_by_user(&wal).join(&folder));
        Ok(Layout { data: copy, tablespaces, wal })
    }

    /// Further directories beside these, for a copy of `source` that is needed only for a time.
    pub fn temporary(&self, daemon: &Daemon, source: &Primary, suffix: &str) -> Result<Layout> {
        let mut layout = Layout::choose(daemon, source, beside(&self.data, suffix))?;
        for tablespace in &mut layout.tablespaces {
            tablespace.directory = beside(&tablespace.directory, suffix);
        }
        layout.wal = None;
        daemon
            .state
            .update(|state| state.copied_tablespaces.extend(layout.directories().cloned()))?;
        Ok(layout)
    }

    /// All directories, the data directory first.
    pub fn directories(&self) -> impl Iterator<Item = &PathBuf> {
        let tablespaces = self.tablespaces.iter().map(|tablespace| &tablespace.directory);
        [&self.data].into_iter().chain(tablespaces).chain(&self.wal)
    }

    /// Fails if ramd could not create one of them.
    pub fn check_access(&self) -> Result<()> {
        let mut existing =
            self.directories().filter_map(|it| it.ancestors().find(|it| it.exists()));
        existing.try_for_each(|directory| {
            let result = access(directory, AccessFlags::W_OK).map_err(Into::into);
            result.map_err(Error::file("write", directory))
        })
    }

    /// Arguments for `pg_basebackup`.
    pub fn mappings(&self) -> impl Iterator<Item = String> {
        self.tablespaces.iter().map(|tablespace| mapping(&tablespace.source, &tablespace.directory))
    }

    /// Whether the copy has these tablespaces and no others. Recovery would create a missing one in
    /// a directory of the old server.
    pub fn has_tablespaces(&self) -> Result<bool> {
        let wanted: Option<BTreeSet<PathBuf>> = self
            .tablespaces
            .iter()
            .map(|tablespace| tablespace.directory.canonicalize().ok())
            .collect();
        Ok(wanted == Some(locations(&self.data)?)
            && read(&self.data.join("tablespace_map"))?.is_none_or(|map| map.is_empty()))
    }
}

fn new_folder(daemon: &Daemon) -> OsString {
    format!("{PREFIX}{}-{}", daemon.pgraft.node_id, unix_ms()).into()
}

/// A directory for the WAL of another server, if that of the present one is on a disk of its own.
pub fn new_wal_location(daemon: &Daemon) -> Option<PathBuf> {
    wal_location(&daemon.settings.data).map(|wal| chosen_by_user(&wal).join(new_folder(daemon)))
}

/// Fails if a tablespace in which this server has had tables is empty on the source of a repair.
pub fn check_source(daemon: &Daemon, source: &Primary) -> Result<()> {
    let oids = with_tables(&daemon.settings.data);
    // ramd's role needs this privilege only for rewinds.
    let may_look = "SELECT has_function_privilege('pg_ls_dir(text, boolean, boolean)', 'EXECUTE')";
    if oids.is_empty() || primary::value(daemon, source, may_look)? != "t" {
        return Ok(());
    }
    let sql = format!(
        "SELECT spcname FROM pg_tablespace WHERE oid = ANY ('{oids:?}') AND NOT EXISTS \
         (SELECT FROM pg_ls_dir('pg_tblspc/' || oid, true, false) name \
         WHERE name ~ '^PG_[0-9]+_[0-9]+$')"
    );
    match primary::value(daemon, source, &sql)? {
        name if name.is_empty() => Ok(()),
        name => Err(Error::SourceLacksTablespace { node: source.id, name }),
    }
}

pub fn mapping(old: &Path, new: &Path) -> String {
    let [old, new] = [old, new].map(|path| path.display().to_string().replace('=', "\\="));
    format!("--tablespace-mapping={old}={new}")
}

/// The location without the directory of an earlier copy.
pub fn chosen_by_user(location: &Path) -> &Path {
    location.parent().filter(|_| is_from_copy(location)).unwrap_or(location)
}

/// Where `pg_wal` leads, if that is outside the data directory. The target need not exist.
fn wal_location(data: &Path) -> Option<PathBuf> {
    let data = data.canonicalize().ok()?;
    let link = data.join("pg_wal");
    let wal = link.canonicalize().ok().or_else(|| {
        let target = data.join(fs::read_link(&link).ok()?);
        let resolve = |it: &Path| Some(it.canonicalize().ok()?.join(target.strip_prefix(it).ok()?));
        target.ancestors().find_map(resolve)
    });
    wal.filter(|wal| !wal.starts_with(data))
}

/// Removes the WAL of a replaced server. The first location has the directories of later copies.
fn remove_wal(location: &Path) -> Result<()> {
    if is_from_copy(location) {
        return remove_tree(location);
    }
    let files = entries(location)?.into_iter();
    let mut segments = files.filter(|file| file.file_name().to_str().is_some_and(is_segment_name));
    segments
        .try_for_each(|file| fs::remove_file(file.path()))
        .map_err(Error::file("clear", location))
}

/// Whether the directory was created for a copy.
pub(super) fn is_from_copy(location: &Path) -> bool {
    location.file_name().is_some_and(|name| name.to_string_lossy().starts_with(PREFIX))
}

/// Removes the tablespaces of a copy that was not completed.
pub fn remove_incomplete(state: &StateFile) -> Result<()> {
    state.get().copied_tablespaces.iter().try_for_each(|dir| remove_tree(dir))?;
    state.update(|state| state.copied_tablespaces.clear())
}

/// Whether a tablespace or `pg_wal` of this data directory is in one of `directories`.
pub fn uses_any(data: &Path, directories: &[PathBuf]) -> Result<bool> {
    for directory in directories.iter().filter_map(|it| it.canonicalize().ok()) {
        if locations(data)?.contains(&directory) || wal_location(data) == Some(directory) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Moves the tablespaces of a data directory that `copy` replaces to directories of their own.
/// Their locations could not be used by `CREATE TABLESPACE` otherwise.
pub fn set_aside(data: &Path, copy: &Path) -> Result<()> {
    make_inner_links_relative(data)?;
    let used = locations(copy)?;
    for entry in entries(&data.join("pg_tblspc"))? {
        let link = entry.path();
        let Ok(location) = link.canonicalize() else { continue };
        let stays =
            is_from_copy(&location) || used.contains(&location) || is_within(data, &location);
        if !link.is_symlink() || stays {
            continue;
        }
        let aside = location.join(format!("{PREFIX}-old-{}", entry.file_name().display()));
        move_files(data, &link, &own_directories(data, &location)?, &aside)?;
    }
    Ok(())
}

/// Makes links into the data directory relative. After the directory is renamed, absolute ones
/// would lead into the copy that replaces it.
fn make_inner_links_relative(data: &Path) -> Result<()> {
    let root = data.canonicalize().map_err(Error::file("resolve", data))?;
    for link in inner_links(data) {
        let Ok(location) = link.canonicalize() else { continue };
        let start = Path::new(if link.ends_with("pg_wal") { "." } else { ".." });
        replace_link(data, &link, &start.join(location.strip_prefix(&root).unwrap_or(&location)))?;
    }
    Ok(())
}

/// Moves entries of the location of `link` to `directory`, and then the link. This can be repeated
/// after an interruption.
pub fn move_files(data: &Path, link: &Path, names: &[OsString], directory: &Path) -> Result<()> {
    create_dir(directory)?;
    for name in names {
        let (from, to) = (link.join(name), directory.join(name));
        if to.is_dir() {
            // This directory is unused, because WAL replay has reset the link to the location.
            remove_tree(&to)?;
        }
        fs::rename(&from, to).map_err(Error::file("rename", &from))?;
    }
    sync_dir(directory).and_then(|()| sync_dir(link))?;
    replace_link(data, link, directory)
}

fn replace_link(data: &Path, link: &Path, location: &Path) -> Result<()> {
    let new = data.join("pgsql_tmp.link");
    remove(&new)?;
    symlink(location, &new).map_err(Error::file("create", &new))?;
    rename(&new, link)
}

/// Replaces relative links to tablespaces by absolute ones. `pg_rewind` and `pg_basebackup` take a
/// relative location on their source for a directory within `pg_tblspc`, and fail.
pub fn make_links_absolute(data: &Path) -> Result<()> {
    for link in entries(&data.join("pg_tblspc"))?.iter().map(fs::DirEntry::path) {
        if link.read_link().is_ok_and(|target| target.is_relative()) {
            let location = link.canonicalize().map_err(Error::file("resolve", &link))?;
            replace_link(data, &link, &location)?;
            log::info!("link {link:?} now has the absolute path {location:?}");
        }
    }
    Ok(())
}

/// The names in a location that belong to this server. Other major versions may use it, too.
pub(super) fn own_directories(data: &Path, location: &Path) -> Result<Vec<OsString>> {
    let version = fs::read_to_string(data.join("PG_VERSION")).unwrap_or_default();
    let version = format!("PG_{}_", version.trim());
    let names = entries(location)?.into_iter().map(|entry| entry.file_name());
    Ok(names
        .filter(|it| is_version_directory(it) && it.to_string_lossy().starts_with(&version))
        .collect())
}

/// Removes a data directory with its tablespaces, except those that `current` uses.
pub fn remove_data_directory(data: &Path, current: &Path) -> Result<()> {
    for location in locations(data)?.difference(&locations(current)?) {
        for name in own_directories(data, location)? {
            remove_tree(&location.join(name))?;
        }
        if is_from_copy(location) {
            let _ = fs::remove_dir(location); // fails if it is not empty
        }
    }
    if let Some(wal) = wal_location(data).filter(|wal| Some(wal) != wal_location(current).as_ref())
    {
        remove_wal(&wal)?;
    }
    remove_tree(data)
}

fn locations(data: &Path) -> Result<BTreeSet<PathBuf>> {
    let links = entries(&data.join("pg_tblspc"))?.into_iter().map(|entry| entry.path());
    Ok(links.filter(|path| path.is_symlink()).filter_map(|link| link.canonicalize().ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_link_to_a_tablespace_becomes_absolute() {
        let dir = tempfile::tempdir().unwrap();
        let (data, location) = (dir.path().join("data"), dir.path().join("ts"));
        fs::create_dir_all(data.join("pg_tblspc")).unwrap();
        fs::create_dir(&location).unwrap();
        symlink("../../ts", data.join("pg_tblspc/1")).unwrap();
        make_links_absolute(&data).unwrap();
        assert_eq!(data.join("pg_tblspc/1").read_link().unwrap(), location.canonicalize().unwrap());
    }

    #[test]
    fn a_data_directory_is_removed_with_the_tablespaces_that_only_it_uses() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path();
        let copy = format!("{PREFIX}2-1");
        let (shared, own) = (folder.join("shared"), folder.join("own"));
        for place in [&shared, &own, &own.join(&copy)] {
            fs::create_dir_all(place.join("PG_18_1")).unwrap();
            fs::create_dir_all(place.join("PG_17_1")).unwrap();
        }
        fs::remove_dir(own.join(&copy).join("PG_17_1")).unwrap();
        let make = |name: &str, locations: &[&Path]| {
            let data = folder.join(name);
            fs::create_dir_all(data.join("pg_tblspc/1")).unwrap();
            fs::write(data.join("PG_VERSION"), "18\n").unwrap();
            for (number, location) in locations.iter().enumerate() {
                symlink(location, data.join(format!("pg_tblspc/{}", number + 2))).unwrap();
            }
            data
        };
        let current = make("data", &[&shared]);
        let old = make("old", &[&shared, &own]);
        set_aside(&old, &current).unwrap();
        assert!(!own.join("PG_18_1").exists() && old.join("pg_tblspc/3/PG_18_1").exists());
        remove_data_directory(&old, &current).unwrap();
        assert!(!own.join(format!("{PREFIX}-old-3")).exists());
        assert!(shared.join("PG_18_1").exists() && !folder.join("old").exists());
        assert!(!own.join("PG_18_1").exists() && own.join("PG_17_1").exists());
        assert!(own.join(&copy).join("PG_18_1").exists());
        remove_data_directory(&make("copy", &[&own.join(&copy)]), &current).unwrap();
        assert!(!own.join(&copy).exists() && own.exists());
    }
}
