//! Reads files that may be missing, and changes files durably.

use std::fs::{self, DirBuilder, DirEntry, File};
use std::io;
use std::iter::successors;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use pgraft::storage::replace_data_file;
use pgraft::sys::effective_uid;
use serde::de::DeserializeOwned;

use super::error::{Error, Result};

/// If other users have any of the `refused` rights on a directory, takes all their rights on it and
/// on the files in it, such as keys. A volume manager grants them each time it mounts a volume.
pub fn make_private(dir: &Path, refused: u32) -> Result<()> {
    if !dir.metadata().is_ok_and(|meta| meta.mode() & refused != 0) {
        return Ok(());
    }
    log::warn!("removing the rights of other users on \"{}\"", dir.display());
    let files = entries(dir)?.into_iter().filter(|it| it.file_type().is_ok_and(|it| it.is_file()));
    // The directory comes last, so that an interruption leaves no file out.
    for path in files.map(|it| it.path()).chain([dir.to_owned()]) {
        if let Some(meta) = path.metadata().ok().filter(|meta| meta.uid() == effective_uid()) {
            let private = fs::Permissions::from_mode(meta.mode() & 0o700);
            fs::set_permissions(&path, private)
                .map_err(Error::file("change the mode of", &path))?;
        }
    }
    Ok(())
}

/// The result of an action on a file. `None`: the file does not exist.
pub fn if_exists<T>(action: &'static str, path: &Path, result: io::Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(Error::file(action, path)),
    }
}

pub fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    if_exists("read", path, fs::read(path))
}

/// Fails unless the file is UTF-8.
pub fn read_text(path: &Path) -> Result<Option<String>> {
    if_exists("read", path, fs::read_to_string(path))
}

/// The default value is that of a missing file.
pub fn read_json<T: DeserializeOwned + Default>(path: &Path) -> Result<T> {
    let parsed = read(path)?.map_or(Ok(T::default()), |json| serde_json::from_slice(&json));
    parsed.map_err(|error| Error::file("read", path)(error.into()))
}

/// The entries of a directory; none if it does not exist.
pub fn entries(dir: &Path) -> Result<Vec<DirEntry>> {
    let all = fs::read_dir(dir).and_then(Iterator::collect);
    Ok(if_exists("read", dir, all)?.unwrap_or_default())
}

/// The target of `path` if that is a symbolic link, or else `path`. The target need not exist.
pub fn link_target(path: &Path) -> PathBuf {
    /// As in the kernel.
    const LINKS_MAX: usize = 40;
    // A trailing slash would hide a link.
    let follow =
        |link: &PathBuf| Some(link.parent()?.join(link.read_link().ok()?).iter().collect());
    successors(Some(path.iter().collect()), follow).take(LINKS_MAX).last().unwrap_or_default()
}

/// Whether `path` is in `dir` after all links are followed. The path need not exist.
pub fn is_within(dir: &Path, path: &Path) -> bool {
    match (dir.canonicalize(), path.canonicalize()) {
        (Ok(dir), Ok(path)) => path.starts_with(dir),
        _ => path.starts_with(dir) && !path.iter().any(|part| part == ".."),
    }
}

/// The links of tablespaces and of `pg_wal` that lead into the data directory.
pub fn inner_links(data: &Path) -> Vec<PathBuf> {
    let tablespaces = entries(&data.join("pg_tblspc")).unwrap_or_default();
    let links = tablespaces.iter().map(DirEntry::path).chain([data.join("pg_wal")]);
    links.filter(|link| link.is_symlink() && is_within(data, &link_target(link))).collect()
}

/// A mount point cannot be renamed. A bind mount may have the device of its parent.
pub fn is_mount_point(dir: &Path) -> bool {
    let Ok(dir) = dir.canonicalize() else { return false };
    let escaped = dir.to_string_lossy().replace('\\', "\\134").replace(' ', "\\040");
    let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
    String::from_utf8_lossy(&mounts).lines().any(|line| line.split(' ').nth(4) == Some(&escaped))
}

/// Creates a private directory with its parents, unless it exists.
pub fn create_dir(dir: &Path) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(Error::file("create", dir))
}

/// Makes changes of a directory durable.
pub fn sync_dir(dir: &Path) -> Result<()> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(Error::file("sync", dir))
}

/// Renames a file or directory durably.
pub fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(Error::file("rename", from))?;
    sync_dir(to.parent().unwrap_or(Path::new("/")))
}

/// Replaces a file durably and atomically. The group may read it if it may read the directory.
pub fn replace(path: &Path, text: impl AsRef<[u8]>) -> Result<()> {
    Ok(replace_data_file(path, text)?)
}

/// Removes a directory with its contents, if it exists.
pub fn remove_tree(dir: &Path) -> Result<()> {
    let removed = fs::remove_dir_all(dir).or_else(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => {
            make_writable(dir);
            fs::remove_dir_all(dir)
        }
        _ => Err(error),
    });
    if_exists("remove", dir, removed).map(drop)
}

/// Lets the owner change all directories of a tree, as far as possible. Follows no links.
fn make_writable(top: &Path) {
    let mut paths = vec![top.to_owned()];
    while let Some(path) = paths.pop() {
        if let Some(meta) = path.symlink_metadata().ok().filter(|meta| meta.is_dir()) {
            let _ = fs::set_permissions(&path, fs::Permissions::from_mode(meta.mode() | 0o700));
            paths.extend(entries(&path).into_iter().flatten().map(|entry| entry.path()));
        }
    }
}

/// Removes a file, if it exists.
pub fn remove(path: &Path) -> Result<()> {
    if_exists("remove", path, fs::remove_file(path)).map(drop)
}

/// Checks that this process could write to a file or in a directory. If it is missing, its parent
/// directory counts.
pub fn check_writable(path: &Path) -> std::io::Result<()> {
    use nix::unistd::{AccessFlags, access};
    let existing = path.parent().filter(|_| !path.exists()).unwrap_or(path);
    let search = if existing.is_dir() { AccessFlags::X_OK } else { AccessFlags::empty() };
    Ok(access(existing, AccessFlags::W_OK | search)?)
}
