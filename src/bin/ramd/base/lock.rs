//! Locks that keep a second ramd from working on the same server. The kernel releases them when the
//! process ends. PostgreSQL does not use them.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::error::{Error, Result};

pub const NAME: &str = "ramd.lock";
/// A child of a killed ramd holds the locks from its fork until it executes its program.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The lock file in the state directory, which contains ramd's process id.
#[derive(Debug)]
pub struct LockFile(File);

impl LockFile {
    pub fn lock(state_dir: &Path) -> Result<LockFile> {
        let path = state_dir.join(NAME);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o640);
        let mut file = options.open(&path).map_err(Error::file("open", &path))?;
        if !try_lock(&file, &path)? {
            let mut pid = String::new();
            // The error message works without the process id.
            let _ = Read::by_ref(&mut file).take(20).read_to_string(&mut pid);
            return Err(Error::AlreadyRunning { path, pid: pid.trim().parse().ok() });
        }
        Ok(LockFile(file))
    }

    /// Whether a ramd runs with this state directory.
    pub fn is_locked(state_dir: &Path) -> bool {
        File::open(state_dir.join(NAME))
            .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// The process id of the ramd that runs with this state directory.
    pub fn holder(state_dir: &Path) -> Option<i32> {
        let text = std::fs::read_to_string(state_dir.join(NAME)).ok()?;
        text.trim().parse().ok().filter(|pid| *pid > 0 && LockFile::is_locked(state_dir))
    }

    /// Writes the process id. Called once the process has its final id.
    pub fn write_pid(&mut self) -> std::io::Result<()> {
        self.0.set_len(0)?;
        writeln!(self.0, "{}", std::process::id())
    }
}

impl Drop for LockFile {
    fn drop(&mut self) {
        // Another process may get this id. If the file stays as it is, it is at least unlocked.
        let _ = self.0.set_len(0);
    }
}

/// Locks the data directory, because two ramds may have different state directories.
pub fn lock_data_directory(path: &Path) -> Result<File> {
    let file = File::open(path).map_err(Error::file("open", path))?;
    match try_lock(&file, path)? {
        true => Ok(file),
        false => Err(Error::AlreadyRunning { path: path.to_owned(), pid: None }),
    }
}

fn try_lock(file: &File, path: &Path) -> Result<bool> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(true),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => sleep(POLL_INTERVAL),
            Err(TryLockError::WouldBlock) => return Ok(false),
            Err(TryLockError::Error(error)) => return Err(Error::file("lock", path)(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_that_is_released_after_a_moment_does_not_prevent_a_start() {
        let directory = tempfile::tempdir().unwrap();
        let former = LockFile::lock(directory.path()).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                sleep(5 * POLL_INTERVAL);
                drop(former);
            });
            LockFile::lock(directory.path()).unwrap();
        });
    }
}
