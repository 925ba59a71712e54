//! The thread that checks whether the server can use its data directory and its tablespaces. It
//! takes no lock of PostgreSQL, and needs no login.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use crate::queue::{Receiver, RecvTimeoutError};

const INTERVAL: Duration = Duration::from_millis(300);
/// Other errors, such as a full disk or too many open files, leave the server of some use.
const FAULTS: [i32; 4] = [libc::ENOENT, libc::EROFS, libc::EIO, libc::ESTALE];

/// The results of the thread.
#[derive(Debug, Default)]
pub struct Disks {
    /// The last check has failed, or has not ended.
    is_in_doubt: AtomicBool,
    has_passed: AtomicBool,
}

/// Direct I/O needs aligned memory.
#[repr(align(4096))]
struct Block([u8; 4096]);

impl Disks {
    /// Whether the disks have failed or hung since the last call.
    pub fn have_failed(&self) -> bool {
        !self.has_passed.swap(false, Relaxed) && self.is_in_doubt.load(Relaxed)
    }

    /// Checks the disks until `stop` is closed.
    pub fn watch(self: Arc<Disks>, data: &Path, stop: &Receiver<()>) {
        while stop.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            self.is_in_doubt.store(true, Relaxed);
            if check(data) {
                self.has_passed.store(true, Relaxed);
                self.is_in_doubt.store(false, Relaxed);
            }
        }
    }
}

fn check(data: &Path) -> bool {
    let is_fault = |error: io::Error| error.raw_os_error().is_some_and(|it| FAULTS.contains(&it));
    let is_denied = |error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    // This also works on file systems that have no files without a name.
    let control = File::options().write(true).open(data.join("global/pg_control"));
    !control.is_err_and(|error| is_denied(&error) || is_fault(error))
        && !has_lost_directory(data)
        && tablespaces(data)
            .chain([data.join("base")])
            .all(|directory| !write_in(&directory).is_err_and(is_fault))
}

/// Whether `base` or a tablespace has lost its contents, for example by `umount`.
pub fn has_lost_directory(data: &Path) -> bool {
    lost_directories(data).next().is_some()
}

/// The paths of these directories.
pub fn lost_directories(data: &Path) -> impl Iterator<Item = PathBuf> {
    use io::ErrorKind::{NotADirectory, NotFound};
    let is_gone = |error: &io::Error| matches!(error.kind(), NotFound | NotADirectory);
    let lacks = move |directory: &Path, is_wanted: &dyn Fn(fs::DirEntry) -> bool| {
        let has = fs::read_dir(directory).map(|mut all| all.any(|it| it.map_or(true, is_wanted)));
        has.map_or_else(|error| is_gone(&error), |has| !has)
    };
    // The replay creates the directory of a lost database again, but not its `PG_VERSION`.
    let is_database = |entry: fs::DirEntry| {
        !fs::metadata(entry.path().join("PG_VERSION")).is_err_and(|it| is_gone(&it))
    };
    let is_of_version = |entry: fs::DirEntry| entry.file_name().as_bytes().starts_with(b"PG_");
    let base = Some(data.join("base")).filter(|base| lacks(base, &is_database));
    base.into_iter().chain(tablespaces(data).filter(move |it| lacks(it, &is_of_version)))
}

fn tablespaces(data: &Path) -> impl Iterator<Item = PathBuf> {
    let has_oid = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().parse::<u32>().is_ok();
    let entries = fs::read_dir(data.join("pg_tblspc")).into_iter().flatten().flatten();
    entries.filter(has_oid).map(|entry| entry.path())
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

    #[test]
    fn a_missing_control_file_or_tablespace_is_a_fault() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        let passes = || check(dir.path());
        for name in ["global", "base/1", "pg_tblspc"] {
            fs::create_dir_all(path(name)).unwrap();
        }
        fs::write(path("base/1/PG_VERSION"), "").unwrap();
        assert!(!passes(), "without a control file");
        fs::write(path("global/pg_control"), "").unwrap();
        std::os::unix::fs::symlink(path("space"), path("pg_tblspc/1")).unwrap();
        fs::create_dir_all(path("space/PG_18_1")).unwrap();
        assert!(passes());
        fs::rename(path("space/PG_18_1"), path("space/lost+found")).unwrap();
        assert!(!passes(), "an empty tablespace");
        fs::remove_dir(path("space/lost+found")).unwrap();
        fs::remove_dir(path("space")).unwrap();
        assert!(!passes(), "a lost tablespace");
        fs::remove_file(path("pg_tblspc/1")).unwrap();
        assert!(passes(), "a dropped tablespace");
        fs::remove_file(path("base/1/PG_VERSION")).unwrap();
        assert!(!passes(), "no database");
    }
}
