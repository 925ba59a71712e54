//! The files with secrets that the administrator has created before `pgraftctl init`.

use std::fs::{self, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;

use nix::unistd::User;

use super::{access, refused};
use crate::base::error::Error;
use crate::base::secrets::{PASSFILE, Parser, SECRET, TOKEN};
pub use crate::base::secrets::{Secrets, read_password};
use crate::base::secrets::{current_secret, current_token, password_in, read};
use crate::cli::Failure;

/// Those of the three files that exist. They keep their content.
pub fn existing() -> impl Iterator<Item = &'static Path> {
    [SECRET, TOKEN, PASSFILE].into_iter().map(Path::new).filter(|path| path.exists())
}

/// The secrets of this server: those in the files that exist, and otherwise those of the cluster
/// that it joins, or new ones.
pub fn choose(of_cluster: Option<&Secrets>, owner: &User) -> Result<Secrets, Failure> {
    let new = || Secrets::create().map_err(|error| refused(error, ""));
    let mut secrets = of_cluster.cloned().map_or_else(new, Ok)?;
    let files: [(_, _, Parser, _); 3] = [
        (SECRET, "secret", current_secret, &mut secrets.secret),
        (TOKEN, "token", current_token, &mut secrets.token),
        (PASSFILE, "password", password_in, &mut secrets.password),
    ];
    for (path, what, parse, value) in files {
        let Some(path) = existing().find(|existing| *existing == Path::new(path)) else { continue };
        if !is_usable(path, owner) && !may_adopt(path) {
            let hint = format!("It must belong to that user, and have mode 0600 ({what}).");
            return Err(refused(format!("user \"{}\" cannot use {path:?}", owner.name), hint));
        }
        let own = read(path, what, parse)?;
        if of_cluster.is_some() && own != *value {
            let hint = "All members need the same. Delete the file, and run the command again.";
            return Err(refused(format!("{path:?} has another {what} than the cluster"), hint));
        }
        *value = own;
    }
    Ok(secrets)
}

/// The lines of the plan.
pub fn show(owner: &User) -> String {
    let line = |path: &Path| match is_usable(path, owner) {
        true => format!("Use {}, which exists\n", path.display()),
        false => format!("Use {}, and let only user {} read it\n", path.display(), owner.name),
    };
    existing().map(line).collect()
}

/// Makes the files private ones of the server's user, as pgraft, ramd and libpq require.
pub fn adopt(owner: &User) -> Result<(), Failure> {
    for path in existing().filter(|path| !is_usable(path, owner)) {
        let adopt = || {
            // That user may have put a link to any file in its place.
            let file = OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW).open(path)?;
            if file.metadata()?.nlink() != 1 {
                return Err(io::Error::other("it has several links"));
            }
            file.set_permissions(Permissions::from_mode(0o600))?;
            fchown(&file, Some(owner.uid.as_raw()), Some(owner.gid.as_raw()))
        };
        adopt().map_err(Error::file("change the owner of", path))?;
    }
    Ok(())
}

fn is_usable(path: &Path, owner: &User) -> bool {
    let opened = access::as_user(owner.uid, owner.gid, || fs::File::open(path)?.metadata());
    opened.is_ok_and(|file| file.mode() & 0o077 == 0)
}

fn may_adopt(path: &Path) -> bool {
    let is_own = |file: &fs::Metadata| file.uid() == pgraft::sys::effective_uid();
    fs::symlink_metadata(path).is_ok_and(|file| {
        file.is_file() && file.nlink() == 1 && (access::is_root() || is_own(&file))
    })
}
