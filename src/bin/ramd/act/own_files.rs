//! The node's own files in the data directory, which `pg_rewind` and `pg_basebackup` replace by the
//! primary's: all that is not PostgreSQL's data, such as configuration, keys, logs, and links.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use pgraft::node::host::tables::is_version_directory;
use pgraft::sys::effective_uid;

use super::shared_locations::is_of_wal;
use crate::base::error::{Error, Result};
use crate::base::files::{create_dir, read, remove, remove_tree, rename, sync_dir};

/// Larger files are not configuration. They get hard links instead of copies, where possible.
const OWN_BYTES_MAX: u64 = 1 << 20;
const OWN_SUFFIXES: [&str; 6] = [".conf", ".crt", ".key", ".pem", ".crl", ".p12"];
const OWN_PREFIX: &str = "pgraft.";
/// The entries that belong to PostgreSQL's data, or to the state of a server.
const DATA: &str = "base global lost+found PG_VERSION backup_label backup_label.old \
    backup_manifest pg_wal tablespace_map tablespace_map.old postmaster.pid postmaster.opts \
    standby.signal recovery.signal current_logfiles promote logrotate replaced.pgraft";
/// The beginnings of other such names. Extensions with their own storage use some.
const DATA_PREFIXES: [&str; 4] = ["pgsql_tmp", ".s.PGSQL", "orioledb_", "xlogtemp"];

/// Directories for temporary files, which users replace by links to another disk.
const TEMPORARY: [&str; 2] = ["base/pgsql_tmp", "pg_stat_tmp"];

/// What a data directory has of its own.
#[derive(Default)]
struct Own {
    /// The paths of configuration files, links and included directories, each after its parent.
    paths: BTreeSet<PathBuf>,
    /// All other files and directories, such as logs.
    others: BTreeSet<PathBuf>,
    /// The last parts of the paths that these files name, whether or not they exist.
    named: BTreeSet<OsString>,
}

impl Own {
    fn find(data: &Path) -> Result<Own> {
        let (mut own, mut others) = (Own::default(), entries(data, Path::new(""))?);
        others.extend(TEMPORARY.iter().map(PathBuf::from).filter(|it| data.join(it).is_symlink()));
        // Each file may name further ones.
        while let Some(at) = others.iter().position(|path| own.includes(data, path)) {
            let path = others.swap_remove(at);
            if is_small_file(&data.join(&path)) {
                let bytes = read(&data.join(&path))?.unwrap_or_default();
                own.named.extend(String::from_utf8_lossy(&bytes).lines().flat_map(named_files));
            }
            own.paths.insert(path);
        }
        Ok(Own { others: others.into_iter().collect(), ..own })
    }

    fn includes(&self, data: &Path, path: &Path) -> bool {
        let (place, name) = (data.join(path), path.to_string_lossy());
        let is_usual =
            name.starts_with(OWN_PREFIX) || OWN_SUFFIXES.iter().any(|s| name.ends_with(s));
        place.is_symlink()
            || (self.names(path) && place.is_dir())
            || ((is_usual || self.names(path)) && is_small_file(&place))
    }

    fn names(&self, path: &Path) -> bool {
        path.file_name().is_some_and(|name| self.named.contains(name))
    }

    /// Whether a link leads to a small file that a repair replaces as PostgreSQL's data.
    fn leads_to_data(&self, data: &Path, link: &Path) -> bool {
        let (Ok(data), Ok(place)) = (data.canonicalize(), link.canonicalize()) else {
            return false;
        };
        let is_kept = |path: &Path| self.paths.contains(path) || self.others.contains(path);
        is_small_file(&place) && place.strip_prefix(data).is_ok_and(|path| !is_kept(path))
    }

    /// Whether the node's configuration would read this file, although the node does not have it.
    fn would_read(&self, path: &Path) -> bool {
        let is_included = self.names(path) || path.parent().is_some_and(|dir| self.names(dir));
        is_included
            && path.extension().is_some_and(|end| end == "conf")
            && !self.paths.contains(path)
    }
}

/// Everything in `folder` of the data directory that is not PostgreSQL's data. Follows no links.
fn entries(data: &Path, folder: &Path) -> Result<Vec<PathBuf>> {
    let (mut found, place) = (Vec::new(), data.join(folder));
    for entry in fs::read_dir(&place).map_err(Error::file("read", &place))? {
        let entry = entry.map_err(Error::file("read", &place))?;
        let path = folder.join(entry.file_name());
        if !is_data(data, &path) {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                found.extend(entries(data, &path)?);
            }
            found.push(path);
        }
    }
    Ok(found)
}

fn is_data(data: &Path, path: &Path) -> bool {
    let (name, place) = (path.to_string_lossy(), data.join(path));
    // A tablespace or the WAL may be in the data directory, too.
    let has_wal = |dir: &Path| dir.canonicalize().ok() == data.join("pg_wal").canonicalize().ok();
    let is_tablespace = path.file_name().is_some_and(is_version_directory);
    let is_wal = path.file_name().is_some_and(|name| is_of_wal(&name.to_string_lossy()))
        && place.parent().is_some_and(has_wal);
    let is_of_server = (name.starts_with("pg_") && !name.contains('/') && name != "pg_log")
        && (place.is_dir() && !has_wal(&place));
    DATA.split(' ').any(|known| name == known)
        || DATA_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || is_of_server
        || is_tablespace
        || is_wal
}

/// The files that a line names: after `include` or a setting such as `hba_file`, or with `@`.
fn named_files(line: &str) -> Vec<OsString> {
    let line = line.split('#').next().unwrap_or_default().trim();
    let (key, value) = line.split_once([' ', '\t', '=']).unwrap_or_default();
    let key = key.to_ascii_lowercase();
    let paths = match key.starts_with("include") || key.ends_with("_file") {
        true if key == "external_pid_file" => Vec::new(),
        true => vec![value.trim_matches([' ', '\t', '=', '\'', '"'])],
        false => value.split([' ', '\t', ',']).filter_map(|word| word.strip_prefix('@')).collect(),
    };
    paths.into_iter().filter_map(|path| Some(Path::new(path).file_name()?.to_owned())).collect()
}

/// Follows links.
fn is_small_file(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|meta| meta.is_file() && meta.len() <= OWN_BYTES_MAX)
}

/// Copies the node's own files durably. Links remain links, because their targets may change,
/// as when a certificate is renewed.
pub fn copy_own(from: &Path, to: &Path) -> Result<()> {
    let own = Own::find(from)?;
    for path in entries(to, Path::new(""))?.iter().filter(|path| own.would_read(path)) {
        fs::remove_file(to.join(path)).map_err(Error::file("remove", &to.join(path)))?;
    }
    for path in own.paths.union(&own.others) {
        if let Some(meta) = fs::symlink_metadata(from.join(path)).ok().filter(|it| it.is_dir()) {
            keep_directory(meta.mode(), &to.join(path))?;
        }
    }
    for path in &own.paths {
        let (source, target) = (from.join(path), to.join(path));
        let folder = target.parent().unwrap_or(to);
        create_dir(folder)?;
        if source.is_symlink() && !own.leads_to_data(from, &source) {
            link(&link_target(from, path)?, &target)?;
        } else if is_small_file(&source) {
            make_room(&target);
            copy_unless_original(&source, &target)?;
        }
    }
    for path in &own.others {
        match keep_other(&from.join(path), &to.join(path)) {
            // The server needs no file that it cannot read.
            Err(error @ Error::File { action: "read", .. }) => log::warn!("{error}"),
            kept => kept?,
        }
    }
    let folders = own.paths.iter().chain(&own.others).filter_map(|path| path.parent());
    BTreeSet::from_iter(folders).into_iter().try_for_each(|folder| sync_dir(&to.join(folder)))
}

/// Removes what is there, which may be the primary's. If that fails, so does the next step.
fn make_room(target: &Path) {
    let _ = fs::remove_file(target).or_else(|_| fs::remove_dir_all(target));
}

fn link(place: &Path, target: &Path) -> Result<()> {
    make_room(target);
    symlink(place, target).map_err(Error::file("create", target))
}

fn keep_other(source: &Path, target: &Path) -> Result<()> {
    let meta = fs::symlink_metadata(source).map_err(Error::file("read", source))?;
    if meta.is_file() {
        make_room(target);
        if meta.len() <= OWN_BYTES_MAX || fs::hard_link(source, target).is_err() {
            copy_unless_original(source, target)?;
        }
    }
    Ok(())
}

/// Creates a directory with this mode, except that its owner may always write to it.
fn keep_directory(mode: u32, target: &Path) -> Result<()> {
    if !target.is_dir() {
        make_room(target);
    }
    create_dir(target)?;
    // The directory may belong to another user, and then it is the original.
    let _ = fs::set_permissions(target, fs::Permissions::from_mode(mode | 0o700));
    Ok(())
}

/// Copies a file, unless the target is in a directory that `pg_rewind` could not change either.
fn copy_unless_original(source: &Path, target: &Path) -> Result<()> {
    let is_locked =
        target.parent().is_some_and(|folder| access(folder, AccessFlags::W_OK).is_err());
    if is_locked && target.exists() { Ok(()) } else { copy_file(source, target) }
}

/// Lets `pg_rewind` replace the saved files. It would write through the hard links of large ones,
/// and fails on a file or directory that it may not write.
pub fn release(data: &Path, saved: &Path) -> Result<()> {
    let Own { paths, others, .. } = Own::find(saved)?;
    for path in paths.union(&others) {
        let (place, Ok(meta)) = (data.join(path), fs::symlink_metadata(saved.join(path))) else {
            continue;
        };
        if meta.is_file() && meta.nlink() > 1 {
            remove(&place)?;
        } else if !meta.is_symlink() && access(&place, AccessFlags::W_OK) == Err(Errno::EACCES) {
            let writable = fs::Permissions::from_mode(meta.mode() | 0o200);
            // A file of another user is replaced by a copy.
            if fs::set_permissions(&place, writable.clone()).is_err() && meta.is_file() {
                remove(&place).and_then(|()| copy_file(&saved.join(path), &place))?;
                fs::set_permissions(&place, writable).map_err(Error::file("write", &place))?;
            }
        }
    }
    Ok(())
}

/// The target for a copy of the link `name`, in a directory that takes the place of `from` or holds
/// its files. A target that leaves `from` becomes absolute, because that directory is elsewhere.
fn link_target(from: &Path, name: &Path) -> Result<PathBuf> {
    let link = from.join(name);
    let target = fs::read_link(&link).map_err(Error::file("read", &link))?;
    let dir = from.canonicalize().map_err(Error::file("read", from))?;
    let mut place = dir.join(name.parent().unwrap_or(name));
    let mut parts = target.components().peekable();
    while let Some(part) = parts.next_if(|p| matches!(p, Component::ParentDir | Component::CurDir))
    {
        if part == Component::ParentDir {
            place.pop();
        }
    }
    Ok(if place.starts_with(&dir) { target } else { place.join(parts.collect::<PathBuf>()) })
}

/// Copies a file for the current user. The rights of the group are removed from files of other
/// owners: PostgreSQL accepts a key that a group can read only if it belongs to root.
fn copy_file(source: &Path, target: &Path) -> Result<()> {
    let mut content = fs::File::open(source).map_err(Error::file("read", source))?;
    let meta = fs::metadata(source).map_err(Error::file("read", source))?;
    let same_owner = meta.uid() == effective_uid();
    let mode = meta.mode() & if same_owner { 0o7777 } else { 0o700 };
    let mut write = || {
        // Other users must not read the file before it has its final permissions.
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(target)?;
        std::io::copy(&mut content, &mut file)?;
        file.set_modified(meta.modified()?)?;
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        file.sync_all()
    };
    write().map_err(Error::file("write", target))
}

/// Replaces the node's own links by the files that they lead to, for `pg_rewind`, which fails if a
/// link here is a file on the primary. Broken links are removed. The links are saved by
/// [`save_own`].
pub fn resolve_links(data: &Path) -> Result<()> {
    let paths = Own::find(data)?.paths.into_iter().map(|name| data.join(name));
    let mut links = Vec::from_iter(paths.filter(|path| path.is_symlink()));
    // The link to a file may lead through one to a directory.
    links.sort_by_cached_key(|link| link.is_dir());
    for link in links {
        if !is_small_file(&link) {
            let folder = link.canonicalize().ok().filter(|place| place.is_dir());
            fs::remove_file(&link).map_err(Error::file("remove", &link))?;
            // `pg_rewind` may start the server, which reads the included directories.
            if let Some(folder) = folder {
                create_dir(&link)?;
                let files = fs::read_dir(folder).into_iter().flatten().flatten();
                for file in files.filter(|file| file.path().extension() == Some("conf".as_ref())) {
                    copy_file(&file.path(), &link.join(file.file_name()))?;
                }
            }
            continue;
        }
        let new = link.with_added_extension("ramd");
        let _ = fs::remove_file(&new); // left by an interrupted attempt
        copy_file(&link, &new)?;
        rename(&new, &link)?;
    }
    Ok(())
}

/// Undoes [`resolve_links`] in a data directory that is otherwise unchanged, if files are saved.
pub fn restore_links(saved: &Path, data: &Path) -> Result<()> {
    if !saved.exists() || !data.join("PG_VERSION").exists() {
        return Ok(());
    }
    for name in Own::find(saved)?.paths {
        let target = data.join(&name);
        if let (Ok(place), false) = (fs::read_link(saved.join(&name)), target.is_symlink()) {
            link(&place, &target)?;
            sync_dir(target.parent().unwrap_or(data))?;
        }
    }
    Ok(())
}

/// Saves copies of the node's own files in the directory `saved`, which is complete when it exists.
pub fn save_own(data: &Path, saved: &Path) -> Result<()> {
    let new = saved.with_extension("new");
    remove_tree(&new)?;
    fs::create_dir(&new).map_err(Error::file("create", &new))?;
    copy_own(data, &new)?;
    remove_tree(saved)?;
    rename(&new, saved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_but_the_data_of_postgresql_survives_a_rewind_with_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let (data, saved) = (dir.path().join("data"), dir.path().join("saved"));
        let own =
            ["postgresql.conf", "pg_hba.conf", "PG_18.tar", "notes", "log/large", "pg_log/small"];
        let others = ["PG_VERSION", "standby.signal", "pg_xact/0000", "space/PG_18_1/5/16384"];
        let text = |name: &str| name.repeat(if name.ends_with("large") { 1 << 20 } else { 1 });
        for name in own.into_iter().chain(others) {
            create_dir(data.join(name).parent().unwrap()).unwrap();
            fs::write(data.join(name), text(name)).unwrap();
            fs::set_permissions(data.join(name), fs::Permissions::from_mode(0o740)).unwrap();
        }
        // After an interruption, saving is repeated.
        save_own(&data, &saved).and_then(|()| save_own(&data, &saved)).unwrap();
        release(&data, &saved).unwrap();
        own.iter().chain(&others).for_each(|name| fs::write(data.join(name), "theirs").unwrap());
        fs::remove_file(data.join("notes")).unwrap();
        copy_own(&saved, &data).unwrap();
        let read = |name: &str| fs::read_to_string(data.join(name)).unwrap();
        for name in own {
            assert!(read(name) == text(name), "{name}");
            assert_eq!(data.join(name).metadata().unwrap().mode() & 0o777, 0o740, "{name}");
        }
        assert_eq!(others.map(read), ["theirs"; 4]);
    }

    #[test]
    fn links_to_files_outside_the_data_directory_remain_links() {
        let dir = tempfile::tempdir().unwrap();
        let (data, saved) = (dir.path().join("data"), dir.path().join("state/saved"));
        for folder in ["data/sub", "data/base", "state", "etc"] {
            fs::create_dir_all(dir.path().join(folder)).unwrap();
        }
        let outside = dir.path().canonicalize().unwrap().join("etc/server.crt");
        for (file, text) in [
            (outside.clone(), "outside"),
            (data.join("node1.crt"), "node 1"),
            (data.join("sub/inside.crt"), "inside"),
        ] {
            fs::write(file, text).unwrap();
        }
        for (name, target) in [
            ("absolute.crt", outside.to_str().unwrap()),
            ("relative.crt", "../etc/server.crt"),
            ("own.crt", "node1.crt"),
            ("inside.crt", "sub/inside.crt"),
            ("missing.crt", "../etc/missing.crt"),
            ("lost.crt", "sub/missing.crt"),
            ("folder.conf", "../etc"),
            ("base/pgsql_tmp", "../../etc"),
            ("pg_stat_tmp", "../etc"),
        ] {
            symlink(target, data.join(name)).unwrap();
        }
        save_own(&data, &saved).unwrap();
        resolve_links(&data).unwrap();
        for (name, text) in [("absolute.crt", "outside"), ("own.crt", "node 1")] {
            assert!(!data.join(name).is_symlink());
            assert_eq!(fs::read_to_string(data.join(name)).unwrap(), text);
        }
        assert!(fs::symlink_metadata(data.join("missing.crt")).is_err());
        assert!(fs::symlink_metadata(data.join("pg_stat_tmp")).unwrap().is_dir());
        remove_tree(&data.join("sub")).unwrap();
        copy_own(&saved, &data).unwrap();
        for (name, target) in [
            ("absolute.crt", outside.clone()),
            ("relative.crt", outside.clone()),
            ("own.crt", PathBuf::from("node1.crt")),
            ("missing.crt", outside.with_file_name("missing.crt")),
            ("folder.conf", outside.parent().unwrap().to_owned()),
            ("base/pgsql_tmp", outside.parent().unwrap().to_owned()),
        ] {
            assert_eq!(fs::read_link(data.join(name)).unwrap(), target, "{name}");
        }
        let read = |name: &str| fs::read_to_string(data.join(name)).unwrap();
        fs::write(&outside, "renewed").unwrap();
        assert_eq!((read("relative.crt"), read("own.crt")), ("renewed".into(), "node 1".into()));
        assert_eq!(read("inside.crt"), "inside");
        assert!(data.join("inside.crt").is_symlink());
    }

    #[test]
    fn links_that_begin_in_the_data_directory_keep_their_text() {
        let dir = tempfile::tempdir().unwrap();
        let (data, saved) = (dir.path().join("data"), dir.path().join("state/saved"));
        for folder in ["data/certs", "data/pg_wal", "data/pg_tls", "state", "etc/sub"] {
            fs::create_dir_all(dir.path().join(folder)).unwrap();
        }
        for file in ["etc/sub/site.conf", "data/notes", "data/pg_tls/key"] {
            fs::write(dir.path().join(file), file).unwrap();
        }
        let links = [
            ("etc", dir.path().join("etc")),
            ("site.conf", "etc/sub/site.conf".into()),
            ("certs/current.pem", "next.pem".into()),
            ("certs/notes", "../notes".into()),
            ("absolute", data.join("notes")),
            ("wal", "pg_wal".into()),
        ];
        links.iter().for_each(|(name, target)| symlink(target, data.join(name)).unwrap());
        symlink("../data/notes", data.join("around")).unwrap();
        symlink("pg_tls/key", data.join("server.key")).unwrap();
        save_own(&data, &saved).and_then(|()| resolve_links(&data)).unwrap();
        assert!(data.join("site.conf").is_file(), "pg_rewind may start the server");
        remove_tree(&data.join("pg_tls")).unwrap();
        copy_own(&saved, &data).unwrap();
        for (name, target) in links {
            assert_eq!(fs::read_link(data.join(name)).ok(), Some(target), "{name}");
        }
        assert_eq!(data.join("around").canonicalize().ok(), data.join("notes").canonicalize().ok());
        assert!(data.join("server.key").is_file(), "its target counts as data, so it is copied");
    }

    #[test]
    fn own_files_and_directories_replace_entries_of_another_type() {
        let dir = tempfile::tempdir().unwrap();
        let (own, copy) = (dir.path().join("own"), dir.path().join("copy"));
        let files = [(&own, "a"), (&own, "b/x.conf"), (&own, "c/x"), (&own, "d/e/x.conf")];
        let theirs = [(&copy, "a/x"), (&copy, "b"), (&copy, "c"), (&copy, "d")];
        for (dir, name) in files.into_iter().chain(theirs) {
            create_dir(dir.join(name).parent().unwrap()).unwrap();
            fs::write(dir.join(name), "").unwrap();
        }
        copy_own(&own, &copy).unwrap();
        assert!(files.iter().all(|(_, name)| copy.join(name).is_file()));
    }

    #[test]
    fn copies_of_other_users_files_cannot_be_read_by_the_group() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        fs::create_dir(&from).unwrap();
        fs::create_dir(&to).unwrap();
        let mode = |path: PathBuf| fs::metadata(path).unwrap().mode() & 0o7777;
        for name in ["own.key", "others.key"] {
            fs::write(from.join(name), "secret").unwrap();
            fs::set_permissions(from.join(name), fs::Permissions::from_mode(0o640)).unwrap();
        }
        // Only root can change the owner.
        let chown = std::os::unix::fs::chown(from.join("others.key"), Some(65_534), None);
        copy_own(&from, &to).unwrap();
        assert_eq!(mode(to.join("own.key")), 0o640);
        assert_eq!(mode(to.join("others.key")), if chown.is_ok() { 0o600 } else { 0o640 });
    }
}
