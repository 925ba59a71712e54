//! Errors of `raft_data_dir`.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use crate::cluster::Version;
use crate::wire::DecodeError;

/// An error of the storage. After a failed write to the log, all further writes of this process
/// fail.
#[derive(Debug)]
pub enum StorageError {
    /// A system call failed.
    Io {
        /// The operation, for example "write".
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
    /// A file does not contain what pgraft has written.
    Damaged {
        /// The file.
        path: PathBuf,
        /// The position in the file.
        offset: u64,
        /// The damage.
        what: String,
    },
    /// Another process uses the directory.
    Locked {
        /// The directory.
        path: PathBuf,
        /// The process, if known.
        pid: Option<i32>,
    },
    /// The directory lies inside the Postgres data directory.
    InsidePgData {
        /// The directory.
        path: PathBuf,
    },
    /// The directory, or a link that stands for it, belongs to another user.
    OtherOwner {
        /// The directory.
        path: PathBuf,
        /// The owner.
        uid: u32,
    },
    /// Other users may create files in the directory.
    OthersWrite {
        /// The directory.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// An entry is too long to be sent to other nodes.
    TooLarge {
        /// The size of its record.
        bytes: usize,
    },
    /// The data contradicts the stored log, so it was not written.
    Inconsistent(String),
    /// An earlier write failed with this error.
    Failed(String),
    /// Only a later version of pgraft can read a part of the log.
    LaterVersion {
        /// The part, for example "log entry 5".
        what: String,
        /// The version, if known.
        version: Option<Version>,
    },
}

impl StorageError {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StorageError {
        let path = path.to_owned();
        move |error| StorageError::Io { action, path, error }
    }

    /// This build cannot decode `what`, although its checksum is correct.
    pub fn later_version(what: String, error: &DecodeError) -> StorageError {
        let version = match error {
            DecodeError::Later(version) => Some(*version),
            _ => None,
        };
        StorageError::LaterVersion { what, version }
    }

    /// Whether the contents of a file are the reason, so that another attempt fails, too.
    pub fn is_damage(&self) -> bool {
        matches!(self, StorageError::Damaged { .. } | StorageError::LaterVersion { .. })
    }

    /// The hint for the administrator.
    pub fn hint(&self) -> &'static str {
        match self {
            StorageError::Io { error, .. } if error.kind() == io::ErrorKind::StorageFull => {
                "Free space on that file system. Then pgraft continues without a restart."
            }
            StorageError::TooLarge { .. } | StorageError::Inconsistent(_) => {
                "This is a bug of pgraft: please report it."
            }
            StorageError::LaterVersion { .. } => {
                "Then restart the server. Until then, this node takes no part in the cluster."
            }
            StorageError::Io { .. } | StorageError::Failed(_) => {
                "Check the disk, and that the server's user owns the directory."
            }
            StorageError::Damaged { .. } => {
                "Remove the node from the cluster, move raft_data_dir away, and add the node again."
            }
            StorageError::Locked { .. } => "Each server needs a raft_data_dir of its own.",
            StorageError::InsidePgData { .. } => {
                "Choose another directory, because a base backup must not copy a node's identity."
            }
            StorageError::OtherOwner { .. } => {
                "The user that runs the server must own raft_data_dir: choose another directory, \
                 or change the owner if you know who created this one."
            }
            StorageError::OthersWrite { .. } => {
                "Only the server's user may write there: set the permissions to u=rwx (0700)."
            }
        }
    }
}

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StorageError::Io { action, path, error } => {
                write!(f, "could not {action} \"{}\": {error}", path.display())
            }
            StorageError::Damaged { path, offset, what } => {
                write!(f, "\"{}\" is damaged at offset {offset}: {what}", path.display())
            }
            StorageError::Locked { path, pid: Some(pid) } => {
                write!(f, "raft_data_dir \"{}\" is in use by process {pid}", path.display())
            }
            StorageError::Locked { path, pid: None } => {
                write!(f, "raft_data_dir \"{}\" is in use by another process", path.display())
            }
            StorageError::InsidePgData { path } => write!(
                f,
                "raft_data_dir \"{}\" is inside the Postgres data directory",
                path.display()
            ),
            StorageError::OtherOwner { path, uid } => {
                write!(f, "raft_data_dir \"{}\" belongs to user {uid}", path.display())
            }
            StorageError::OthersWrite { path, mode } => write!(
                f,
                "raft_data_dir \"{}\" has permissions {mode:04o}: other users may write there",
                path.display()
            ),
            StorageError::TooLarge { bytes } => {
                write!(f, "cannot store a log record of {bytes} bytes")
            }
            StorageError::Inconsistent(what) => {
                write!(f, "cannot store inconsistent data: {what}")
            }
            StorageError::Failed(earlier) => write!(f, "an earlier write failed: {earlier}"),
            StorageError::LaterVersion { what, version } => {
                write!(f, "{what} was written by a later version of pgraft: install ")?;
                match version {
                    Some(version) => write!(f, "pgraft {version} or later"),
                    None => f.write_str("the version that the other nodes have"),
                }
            }
        }
    }
}

impl std::error::Error for StorageError {}
