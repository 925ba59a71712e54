//! The ways to make a server a standby of the primary.

use std::fmt;
use std::path::PathBuf;

/// A value of `create_replica_method` (docs/operations/copies.md).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyMethod {
    /// `pg_basebackup`
    Basebackup,
    /// `pg_basebackup --incremental`, on top of the data of a standby that is far behind.
    Incremental,
    /// The restore of a backup by pgBackRest.
    PgBackRest,
    /// The same by Barman.
    Barman,
    /// A program of the user.
    Program(PathBuf),
}

impl fmt::Display for CopyMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CopyMethod::Basebackup => "basebackup",
            CopyMethod::Incremental => "incremental",
            CopyMethod::PgBackRest => "pgbackrest",
            CopyMethod::Barman => "barman",
            CopyMethod::Program(path) => return path.display().fmt(f),
        })
    }
}
