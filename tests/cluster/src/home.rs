//! The folder of the servers' files: in memory for tests, and otherwise in `target/` of the
//! checkout. If the servers' account cannot enter the checkout, as below `/root`, it is in
//! `/var/tmp`.

use std::collections::hash_map::DefaultHasher;
use std::fs;
use std::hash::{Hash, Hasher};
use std::path::{Path, PathBuf};

use rustix::fs::{StatVfsMountFlags, statvfs};

use crate::account::checkout;
use crate::{Account, Failure, Result};

/// The Makefile sets this variable for tests, but not for benchmarks.
const IN_MEMORY: &str = "PGRAFT_IN_MEMORY";
const MEMORY: &str = "/dev/shm";
/// The largest test has three servers with 1 GB each.
const MEMORY_BYTES_MIN: u64 = 6 << 30;

/// A folder for servers, and the account that they run under.
#[derive(Clone, Debug)]
pub struct Home {
    /// The account of the servers.
    pub account: Account,
    /// The folder. The account can enter it.
    pub folder: PathBuf,
}

impl Home {
    /// Creates the folder with this name.
    pub fn open(name: &str) -> Result<Home> {
        let account = Account::choose()?;
        let target = checkout().join("target");
        let create = |folder: &Path| {
            fs::create_dir_all(folder)
                .map_err(Failure::while_doing(format!("make \"{}\"", folder.display())))
        };
        create(&target)?;
        let parent = if fits_in_memory() {
            of_checkout(MEMORY)
        } else if account.can_enter(&target) {
            target
        } else {
            of_checkout("/var/tmp")
        };
        let folder = parent.join(name);
        create(&folder)?;
        // The servers create files beside their own folders.
        account.own(&folder)?;
        Ok(Home { account, folder })
    }
}

/// Whether to keep the files in memory. `pg_rewind` and `pg_basebackup` synchronize a thousand
/// files, for which all tests on the same disk would wait. No test needs that, because killed
/// processes lose no data that the kernel has.
fn fits_in_memory() -> bool {
    let has_room = |memory: rustix::fs::StatVfs| {
        // Tests run scripts in their folders.
        !memory.f_flag.contains(StatVfsMountFlags::NOEXEC)
            && memory.f_blocks * memory.f_frsize >= MEMORY_BYTES_MIN
    };
    std::env::var_os(IN_MEMORY).is_some_and(|value| !value.is_empty())
        && statvfs(MEMORY).is_ok_and(has_room)
}

/// The folder for this checkout in a folder that all users share.
fn of_checkout(shared: &str) -> PathBuf {
    let mut hasher = DefaultHasher::new();
    checkout().hash(&mut hasher);
    Path::new(shared).join(format!("pgraft-{:016x}", hasher.finish()))
}
