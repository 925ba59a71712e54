//! Acts as another user, and finds out what a user may write, without writing anything.

use std::ffi::CString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{
    AccessFlags, Gid, Uid, User, faccessat, getgroups, initgroups, setegid, seteuid, setgroups,
};

use super::refused;
use crate::base::error::Error;
use crate::cli::Failure;

pub fn is_root() -> bool {
    Uid::effective().is_root()
}

/// Runs `action` with the rights of a user. Users other than root keep their own rights.
pub fn as_user<T>(uid: Uid, gid: Gid, action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    if !is_root() || uid.is_root() {
        return action();
    }
    let (own_gid, own_groups) = (Gid::effective(), getgroups()?);
    match User::from_uid(uid)? {
        Some(user) => initgroups(&CString::new(user.name)?, gid)?,
        None => setgroups(&[gid])?,
    }
    setegid(gid)?;
    seteuid(uid)?;
    let result = action();
    seteuid(Uid::from_raw(0))?;
    setegid(own_gid)?;
    setgroups(&own_groups)?;
    result
}

/// Runs `action` as the owner of a directory. So a link that this user has made there leads to no
/// file that only root may change.
pub fn as_owner_of<T>(folder: &Path, action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let owner = fs::metadata(folder)?;
    as_user(Uid::from_raw(owner.uid()), Gid::from_raw(owner.gid()), action)
}

/// Fails unless this process may write the file or directory, or create it with its parents.
pub fn may_write(path: &Path) -> io::Result<()> {
    match (faccessat(AT_FDCWD, path, AccessFlags::W_OK, AtFlags::AT_EACCESS), path.parent()) {
        (Err(nix::Error::ENOENT), Some(parent)) => may_write(parent),
        (result, _) => Ok(result?),
    }
}

/// Fails unless `user` will be able to write to the directory. This process creates it if it is
/// missing.
pub fn check_directory(directory: &Path, user: &User) -> Result<(), Failure> {
    let result = match directory.exists() {
        // The dot fails unless it is a directory that the user may enter.
        true => as_user(user.uid, user.gid, || may_write(&directory.join("."))),
        false => may_write(directory),
    };
    let (directory, user) = (directory.display(), &user.name);
    result.map_err(|error| {
        refused(
            format!("user \"{user}\" cannot write to directory \"{directory}\": {error}"),
            "The directory must exist, and this user must be allowed to create files in it.",
        )
    })
}

/// Lets files get the modes that their readers need, although root may have a strict umask.
pub fn ignore_umask() {
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
}

/// Creates directories to which only `owner` has access.
pub fn create_directories(directories: &[PathBuf], owner: &User) -> Result<(), Failure> {
    for directory in directories {
        let created = fs::create_dir_all(directory).and_then(|()| {
            fs::set_permissions(directory, Permissions::from_mode(0o700))?;
            give(directory, owner)
        });
        created.map_err(Error::file("create", directory))?;
    }
    Ok(())
}

/// Gives a file that root has created to a user. Other users create files only for themselves.
fn give(path: &Path, user: &User) -> io::Result<()> {
    match is_root() {
        true => lchown(path, Some(user.uid.as_raw()), Some(user.gid.as_raw())),
        false => Ok(()),
    }
}
