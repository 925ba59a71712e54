//! The thread that checks whether the server can use its data directory and its tablespaces. It
//! takes no lock of PostgreSQL, and needs no login.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::real::MainQueue;
use super::tables;
use crate::node::ToMain;
use crate::queue::{Receiver, RecvTimeoutError};
use crate::sys::now_boottime_ns;

const INTERVAL: Duration = Duration::from_millis(300);
/// Other errors, such as a full disk or too many open files, leave the server of some use.
const FAULTS: [i32; 4] = [libc::ENOENT, libc::EROFS, libc::EIO, libc::ESTALE];

/// The results of the thread.
#[derive(Debug, Default)]
pub struct Disks {
    /// The data directory; `None` if no thread checks it.
    data: Option<PathBuf>,
    /// When the last check ended, CLOCK_BOOTTIME.
    checked_ns: AtomicU64,
    /// The last check has failed, or has not ended.
    is_in_doubt: AtomicBool,
    has_passed: AtomicBool,
    births: Mutex<tables::Births>,
}

/// Direct I/O needs aligned memory.
#[repr(align(4096))]
struct Block([u8; 4096]);

impl Disks {
    pub(in crate::node) fn of(data: Option<PathBuf>) -> Disks {
        Disks { data, ..Disks::default() }
    }

    /// Whether tables are lost now, which the thread may not have noticed yet. A disk on which the
    /// thread hangs is not read, because the caller would hang, too.
    pub(in crate::node) fn have_lost_tables(&self) -> bool {
        let due_ns = self.checked_ns.load(Relaxed) + 2 * INTERVAL.as_nanos() as u64;
        now_boottime_ns() < due_ns && self.data.as_deref().is_some_and(|it| self.compare_tables(it))
    }

    fn compare_tables(&self, data: &Path) -> bool {
        // If the other thread has the lock, it is doing the same.
        if let Ok(mut births) = self.births.try_lock() {
            births.compare(data);
        }
        tables::has_lost_directory(data)
    }

    /// Whether the disks have failed or hung since the last call.
    pub fn have_failed(&self) -> bool {
        !self.has_passed.swap(false, Relaxed) && self.is_in_doubt.load(Relaxed)
    }

    /// Checks the disks until `stop` is closed.
    pub(in crate::node) fn watch(&self, main: &MainQueue, stop: &Receiver<()>) {
        let Some(data) = &self.data else { return };
        let mut was_lost = self.compare_tables(data);
        while stop.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            self.is_in_doubt.store(true, Relaxed);
            tables::record(data);
            let is_lost = self.compare_tables(data);
            // `DROP TABLESPACE` empties the directory a moment before it removes the link.
            if std::mem::replace(&mut was_lost, is_lost) && is_lost {
                main.push(ToMain::LostTables);
            }
            if !is_lost && check(data) {
                self.has_passed.store(true, Relaxed);
                self.is_in_doubt.store(false, Relaxed);
            }
            self.checked_ns.store(now_boottime_ns(), Relaxed);
        }
    }
}

fn is_fault(error: io::Error) -> bool {
    error.raw_os_error().is_some_and(|it| FAULTS.contains(&it))
}

/// Whether a directory is gone, or its disk is read-only or fails.
pub fn has_failed(directory: &Path) -> bool {
    is_locked(directory) || write_in(directory).is_err_and(is_fault)
}

fn check(data: &Path) -> bool {
    let is_denied = |error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    // This also works on file systems that have no files without a name.
    let control = File::options().write(true).open(data.join("global/pg_control"));
    !control.is_err_and(|error| is_denied(&error) || is_fault(error))
        && tables::tablespaces(data)
            .map(|oid| tables::tablespace(data, oid))
            .filter(|directory| !matches!(directory.try_exists(), Ok(false)))
            .chain([data.join("base")])
            .all(|directory| !has_failed(&directory))
}

/// A write may also be denied only because its file has no name.
fn is_locked(directory: &Path) -> bool {
    directory.metadata().is_ok_and(|it| it.permissions().readonly())
}

/// Writes a block to a file without a name, which no backup sees. A direct write reaches the disk,
/// but unlike `fsync` it does not wait for the writes of others.
fn write_in(directory: &Path) -> io::Result<()> {
    let open = |flags| File::options().write(true).custom_flags(flags).open(directory);
    let mut file = open(libc::O_TMPFILE | libc::O_DIRECT).or_else(|_| open(libc::O_TMPFILE))?;
    file.write_all(&Block([0; 4096]).0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_missing_control_file_is_a_fault_but_a_missing_tablespace_without_tables_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        for name in ["global", "base", "pg_tblspc"] {
            fs::create_dir_all(path(name)).unwrap();
        }
        assert!(!check(dir.path()), "without a control file");
        fs::write(path("global/pg_control"), "").unwrap();
        std::os::unix::fs::symlink(path("space"), path("pg_tblspc/1")).unwrap();
        assert!(check(dir.path()));
        fs::set_permissions(path("base"), std::os::unix::fs::PermissionsExt::from_mode(0o500))
            .unwrap();
        assert!(!check(dir.path()), "no file can be created");
    }
}
