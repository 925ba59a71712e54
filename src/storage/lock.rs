//! The file `LOCK`, which ensures that only one process uses the directory, and the file `CLAIM`,
//! by which a server's worker takes it over from a stand-in.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::error::StorageError;

/// A stand-in ends within some milliseconds, unless it waits for the disk.
const TAKE_OVER_MAX: Duration = Duration::from_millis(700);

/// The lock on a directory. The kernel releases it when the process ends.
#[derive(Debug)]
pub struct DirLock {
    _file: File,
}

impl DirLock {
    /// Locks the directory. The error names the process that has the lock.
    pub fn acquire(dir: &Path) -> Result<DirLock, StorageError> {
        let path = dir.join("LOCK");
        let mut file = open(&path, true)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut holder = String::new();
                // Without a readable pid, the error does not name the process.
                let _ = Read::by_ref(&mut file).take(32).read_to_string(&mut holder);
                let pid = holder.trim().parse().ok();
                return Err(StorageError::Locked { path: dir.to_owned(), pid });
            }
            Err(TryLockError::Error(error)) => return Err(StorageError::io("lock", &path)(error)),
        }
        let written = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
        written.map_err(StorageError::io("write", &path))?;
        Ok(DirLock { _file: file })
    }
}

/// The claim of a worker to its directory. The kernel releases it when the process ends.
#[derive(Debug)]
pub struct Claim {
    file: File,
}

impl Claim {
    /// Prepares the claim to a directory.
    pub fn open(dir: &Path) -> Result<Claim, StorageError> {
        Ok(Claim { file: open(&dir.join("CLAIM"), true)? })
    }

    /// Whether a worker has a claim to this directory.
    pub fn exists(dir: &Path) -> bool {
        let file = open(&dir.join("CLAIM"), false);
        file.is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
    }

    /// Claims the directory, and locks it as soon as a stand-in has ended. The claim outlasts an
    /// error, because a slow stand-in would start again before the next attempt.
    pub fn take_over(&self, dir: &Path) -> Result<DirLock, StorageError> {
        let deadline = Instant::now() + TAKE_OVER_MAX;
        loop {
            // This fails in the moment in which a stand-in looks at the claim.
            let is_claimed = self.file.try_lock_shared().is_ok();
            let may_wait = Instant::now() < deadline;
            match DirLock::acquire(dir) {
                Err(StorageError::Locked { .. }) if may_wait => {}
                Ok(_) if may_wait && !is_claimed => {}
                locked => return locked,
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// The time in which no worker claims a directory.
#[derive(Debug)]
pub struct Vacancy {
    file: File,
    path: PathBuf,
}

impl Vacancy {
    /// Waits until the worker ends. Fails if there has never been one that can take over.
    pub fn wait(dir: &Path) -> Result<Vacancy, StorageError> {
        let path = dir.join("CLAIM");
        let file = open(&path, false)?;
        file.lock().and_then(|()| file.unlock()).map_err(StorageError::io("lock", &path))?;
        Ok(Vacancy { file, path })
    }

    /// Whether no worker claims the directory, and nobody has moved or replaced it.
    pub fn lasts(&self) -> bool {
        let [ours, named] = [self.file.metadata(), self.path.metadata()]
            .map(|file| file.ok().map(|file| (file.dev(), file.ino())));
        ours == named && self.file.try_lock().is_ok() && self.file.unlock().is_ok()
    }
}

fn open(path: &Path, create: bool) -> Result<File, StorageError> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(create).mode(0o600).custom_flags(libc::O_NOFOLLOW);
    options.open(path).map_err(StorageError::io("open", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_gets_the_directory_only_after_the_stand_in_has_left_it() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Vacancy::wait(dir.path()).is_err());
        let claim = Claim::open(dir.path()).unwrap();
        let vacancy = Vacancy::wait(dir.path()).unwrap();
        let lock = DirLock::acquire(dir.path()).unwrap();
        assert!(vacancy.lasts());
        assert!(matches!(claim.take_over(dir.path()), Err(StorageError::Locked { .. })));
        assert!(!vacancy.lasts());
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(10));
            drop(lock);
        });
        claim.take_over(dir.path()).unwrap();
    }

    #[test]
    fn a_stand_in_leaves_a_directory_that_was_moved_away() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("raft");
        std::fs::create_dir(&dir).unwrap();
        drop(Claim::open(&dir).unwrap());
        let vacancy = Vacancy::wait(&dir).unwrap();
        std::fs::rename(&dir, top.path().join("away")).unwrap();
        assert!(!vacancy.lasts());
    }
}
