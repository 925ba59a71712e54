//! The folder of the servers' files: in `target/` of the checkout, or in `/var/tmp` if the servers'
//! account cannot enter the checkout, for example below `/root`.

use std::collections::hash_map::DefaultHasher;
use std::fs;
use std::hash::{Hash, Hasher};
use std::path::{Path, PathBuf};

use crate::account::{checkout, remove_folder};
use crate::{Account, Failure, Result};

/// A folder for servers, and the account that they run under.
#[derive(Clone, Debug)]
pub struct Home {
    /// The account of the servers.
    pub account: Account,
    /// The folder. The account can enter it.
    pub folder: PathBuf,
}

impl Home {
    /// Creates the folder `target/NAME`. If the account cannot enter the checkout, the folder is in
    /// `/var/tmp`, and `target/NAME` is a link to it.
    pub fn open(name: &str) -> Result<Home> {
        let account = Account::choose()?;
        let wanted = checkout().join("target").join(name);
        let parent = wanted.parent().unwrap_or(&wanted).to_owned();
        fs::create_dir_all(&parent)
            .map_err(Failure::while_doing(format!("make \"{}\"", parent.display())))?;
        if account.can_enter(&parent) {
            // A link from a time when the account could not enter the checkout.
            if wanted.is_symlink() {
                let _ = fs::remove_file(&wanted); // the creation of the folder reports errors
            }
            fs::create_dir_all(&wanted)
                .map_err(Failure::while_doing(format!("make \"{}\"", wanted.display())))?;
            // The servers create files beside their own folders.
            account.own(&wanted)?;
            return Ok(Home { account, folder: wanted });
        }
        let folder = aside().join(name);
        fs::create_dir_all(&folder)
            .map_err(Failure::while_doing(format!("make \"{}\"", folder.display())))?;
        account.own(&folder)?;
        if !account.can_enter(&folder) {
            return Err(Failure::new(format!(
                "the user \"{}\" can enter neither \"{}\" nor \"{}\": \
                 open one of them, or move the checkout",
                account.name,
                parent.display(),
                folder.display(),
            )));
        }
        if !wanted.is_symlink() {
            remove_folder(&wanted)?;
            std::os::unix::fs::symlink(&folder, &wanted)
                .map_err(Failure::while_doing(format!("link \"{}\"", wanted.display())))?;
        }
        Ok(Home { account, folder })
    }
}

/// The folder in `/var/tmp` for this checkout.
pub fn aside() -> PathBuf {
    let mut hasher = DefaultHasher::new();
    checkout().hash(&mut hasher);
    Path::new("/var/tmp").join(format!("pgraft-{:016x}", hasher.finish()))
}
