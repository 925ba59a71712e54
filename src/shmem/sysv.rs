//! A copy of the status page in a SysV segment with a configured key, for programs outside
//! PostgreSQL. The worker creates the segment and removes it when it ends.
//!
//! A worker that was killed leaves its segment behind. The next worker recognises it, because the
//! page contains the pid and start time of its creator, and replaces it. It never writes into the
//! old segment, so two workers cannot use the same one. Readers of the old segment notice that its
//! heartbeat is old, and attach again.

use std::fmt;
use std::io;
use std::mem::size_of;

use super::page::{PageHead, StatusPage};
use crate::cluster::UPGRADE_ADVICE;
use crate::sys::{self, Mapping, SegmentId};

/// The owner writes, and the server's group may read. The page has no secrets, but addresses.
const MODE: u32 = 0o640;
/// The number of attempts if other processes create or remove the segment at the same time.
const ATTEMPTS_MAX: u32 = 5;

/// Why a segment cannot be created or read.
#[derive(Debug)]
pub enum SysvError {
    /// The key is 0, which means no segment.
    NoKey,
    /// The pgraft worker of another running server uses the key.
    InUse {
        /// The key.
        key: i32,
        /// That worker.
        pid: i32,
    },
    /// The segment with this key is not pgraft's, or cannot be read.
    Foreign {
        /// The key.
        key: i32,
        /// The process that created it, if known.
        pid: Option<i32>,
    },
    /// The segment belongs to another version of pgraft.
    OtherVersion {
        /// The key.
        key: i32,
    },
    /// The segment belongs to a version of pgraft before the last release.
    TooOld,
    /// There is no segment with this key.
    Missing {
        /// The key.
        key: i32,
    },
    /// A system call failed.
    Kernel {
        /// The attempted action: "create", "attach to", "examine", "remove".
        action: &'static str,
        /// The key.
        key: i32,
        /// The error.
        error: io::Error,
    },
}

impl fmt::Display for SysvError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SysvError::NoKey => f.write_str("shared memory key 0 means no segment"),
            SysvError::InUse { key, pid } => write!(
                f,
                "shared memory key {key} is in use by the pgraft worker of another server \
                 (process {pid})"
            ),
            SysvError::Foreign { key, pid: Some(pid) } => write!(
                f,
                "shared memory key {key} is in use by another program (created by process {pid})"
            ),
            SysvError::Foreign { key, pid: None } => {
                write!(f, "shared memory key {key} is in use by another program or user")
            }
            SysvError::OtherVersion { key } => {
                write!(
                    f,
                    "the shared memory segment with key {key} belongs to another version of pgraft"
                )
            }
            SysvError::TooOld => write!(f, "the server's pgraft is too old: {UPGRADE_ADVICE}"),
            SysvError::Missing { key } => {
                write!(f, "there is no shared memory segment with key {key}")
            }
            SysvError::Kernel { action, key, error } => {
                write!(f, "could not {action} shared memory segment with key {key}: {error}")
            }
        }
    }
}

impl std::error::Error for SysvError {}

impl SysvError {
    /// A hint for the user.
    pub fn hint(&self) -> &'static str {
        match self {
            SysvError::InUse { .. } | SysvError::NoKey => {
                "Set a different postgresql_shmem_key in the pgraft.conf of each server on this \
                 host, or 0 for no segment."
            }
            SysvError::Foreign { .. } => {
                "Set another postgresql_shmem_key in pgraft.conf, or remove the segment with \
                 ipcrm(1) if no program uses it."
            }
            SysvError::OtherVersion { .. } | SysvError::TooOld => {
                "Use the same version of pgraft for the server and for the program that reads the \
                 segment."
            }
            SysvError::Missing { .. } => {
                "Check that the server is running, and check postgresql_shmem_key in its \
                 pgraft.conf."
            }
            SysvError::Kernel { .. } => "Check the limits of the kernel with \"ipcs -l\".",
        }
    }
}

/// The segment of this worker. Dropping the value removes the segment.
#[derive(Debug)]
pub struct SysvPage {
    mapping: Mapping,
    segment: SegmentId,
    creator_pid: i32,
}

impl SysvPage {
    /// Creates the segment with this key. Replaces the segment of a worker that has died.
    pub fn publish_at(key: i32) -> Result<SysvPage, SysvError> {
        if key == 0 {
            return Err(SysvError::NoKey);
        }
        let kernel = |action| move |error| SysvError::Kernel { action, key, error };
        let mut last = io::Error::from(io::ErrorKind::AlreadyExists);
        for _ in 0..ATTEMPTS_MAX {
            match sys::segment_create(key, size_of::<StatusPage>(), MODE) {
                Ok(segment) => {
                    return SysvPage::fill(segment).map_err(kernel("attach to"));
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => last = error,
                Err(error) => return Err(kernel("create")(error)),
            }
            remove_if_stale(key)?;
        }
        Err(kernel("create")(last))
    }

    fn fill(segment: SegmentId) -> io::Result<SysvPage> {
        let creator_pid = sys::own_pid();
        let creator_start = sys::process_start_time(creator_pid).unwrap_or(0);
        let mapping = Mapping::attach(segment, false).inspect_err(|_| {
            // The new segment cannot be used. There is nothing left to do if it cannot be removed.
            let _ = sys::segment_remove(segment);
        })?;
        let published = SysvPage { mapping, segment, creator_pid };
        published.page().init(creator_pid, creator_start);
        Ok(published)
    }

    /// The page in it.
    pub fn page(&self) -> &StatusPage {
        // SAFETY: the segment was created with this size, zeroed, which is a valid StatusPage (only
        // atomics), and shmat aligns to pages of memory. It stays mapped while `self` lives. Other
        // processes that may write to it are our own forks only, and through atomics.
        unsafe { self.mapping.start().cast::<StatusPage>().as_ref() }
    }
}

impl Drop for SysvPage {
    fn drop(&mut self) {
        // A forked child has a copy of this value, but the segment belongs to its parent.
        if self.creator_pid == sys::own_pid() {
            self.page().clear();
            // An error means that somebody else has removed it.
            let _ = sys::segment_remove(self.segment);
        }
    }
}

/// The size of the segment of the last release. ramd reads it until the server is restarted.
const LAST_RELEASE_BYTES: usize = 36_928;
// Later fields read as zeros there, as long as they are in the same page of memory.
const _: () = assert!(size_of::<StatusPage>() <= LAST_RELEASE_BYTES.next_multiple_of(4096));

/// The page of a worker, mapped read-only.
#[derive(Debug)]
pub struct SysvReader {
    mapping: Mapping,
    creator_uid: u32,
}

impl SysvReader {
    /// Maps the page with this key. Attach again when the page is no longer fresh, because each
    /// worker creates a new segment.
    pub fn attach(key: i32) -> Result<SysvReader, SysvError> {
        if key == 0 {
            return Err(SysvError::NoKey);
        }
        let (segment, mapping) = find(key)?.ok_or(SysvError::Missing { key })?;
        let head = head_of(key, segment, &mapping)?;
        if head.is_blank() {
            return Err(SysvError::Missing { key });
        } else if !head.is_valid() {
            return Err(SysvError::OtherVersion { key });
        } else if mapping.bytes() < LAST_RELEASE_BYTES {
            return Err(SysvError::TooOld);
        }
        let stat = sys::segment_stat(segment);
        let stat = stat.map_err(|error| SysvError::Kernel { action: "examine", key, error })?;
        Ok(SysvReader { mapping, creator_uid: stat.creator_uid })
    }

    /// The page. Writing to it would crash the process.
    pub fn page(&self) -> &StatusPage {
        // SAFETY: `attach` saw that the mapping is large enough and holds a page of this layout;
        // shmat aligns to pages of memory; it stays mapped while `self` lives. The worker writes
        // to it through atomics only.
        unsafe { self.mapping.start().cast::<StatusPage>().as_ref() }
    }

    /// The user that created the segment. Any user can create a segment with a valid page.
    pub fn creator_uid(&self) -> u32 {
        self.creator_uid
    }

    /// Whether the worker that created the segment is still running.
    pub fn creator_lives(&self) -> bool {
        let (pid, start_time) = self.page().creator();
        sys::process_lives(pid, start_time)
    }
}

/// Removes the segment if it belongs to a pgraft worker that has ended.
fn remove_if_stale(key: i32) -> Result<(), SysvError> {
    let Some((segment, mapping)) = find(key)? else { return Ok(()) };
    let (pid, start_time) = head_of(key, segment, &mapping)?.creator();
    if pid != 0 && sys::process_lives(pid, start_time) {
        return Err(SysvError::InUse { key, pid });
    }
    match sys::segment_remove(segment) {
        Ok(()) => Ok(()),
        // Another server has removed it. Its new segment, which has another id, is not removed.
        Err(error) if is_gone(&error) => Ok(()),
        Err(error) => Err(SysvError::Kernel { action: "remove", key, error }),
    }
}

/// Finds and maps the segment; `None` if there is none.
fn find(key: i32) -> Result<Option<(SegmentId, Mapping)>, SysvError> {
    let found =
        sys::segment_find(key).and_then(|segment| Ok((segment, Mapping::attach(segment, true)?)));
    match found {
        Ok(found) => Ok(Some(found)),
        Err(error) if is_gone(&error) => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(SysvError::Foreign { key, pid: None })
        }
        Err(error) => Err(SysvError::Kernel { action: "attach to", key, error }),
    }
}

/// The head of the page, in any version. Other segments are an error.
fn head_of(key: i32, segment: SegmentId, mapping: &Mapping) -> Result<&PageHead, SysvError> {
    let stat = sys::segment_stat(segment).ok();
    let creator = stat.as_ref().map(|stat| stat.creator_pid);
    let own = (size_of::<StatusPage>(), MODE, sys::effective_uid());
    let is_like_own = stat.is_some_and(|it| (it.bytes, it.mode, it.creator_uid) == own);
    if mapping.bytes() < size_of::<PageHead>() {
        return Err(SysvError::Foreign { key, pid: creator });
    }
    // SAFETY: the mapping is large enough, aligned to a page of memory, and lives as long as the
    // reference returned. PageHead is atomics only: any bytes are a valid one, also if another
    // program writes there.
    let head = unsafe { mapping.start().cast::<PageHead>().as_ref() };
    match (head.is_pgraft(), creator) {
        (true, _) => Ok(head),
        // A new segment that its creator has not initialized yet.
        (false, Some(pid)) if head.is_blank() && sys::pid_in_use(pid) => {
            Err(SysvError::InUse { key, pid })
        }
        // Its worker was killed before it could do that.
        (false, _) if head.is_blank() && is_like_own => Ok(head),
        (false, pid) => Err(SysvError::Foreign { key, pid }),
    }
}

/// Whether the error means that the segment does not exist or is being removed.
fn is_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINVAL | libc::EIDRM))
}
