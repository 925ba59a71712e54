//! The steps and questions of the loop. ramd may be killed between any two of them, and within one.

use std::fmt;
use std::path::PathBuf;

use super::{Known, Progress, start, turn};
use crate::lsn::Lsn;

/// Each step is answered in [`super::Facts::outcomes`], unless it says otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A step of the loop itself.
    Turn(turn::Step),
    /// A step of a start. All others belong to a repair, or to several decisions.
    Start(start::Step),
    /// Search for the server to follow, in `primaries`.
    FindPrimary(Search),
    /// Find out a fact, and change nothing.
    Ask(Question),
    /// Write this to the state file.
    Record(Progress),
    /// Show that the server is being repaired.
    Begin(Method),
    /// Write the outcome to the history: whether it is certain that no transaction is lost.
    End(Method, Known<bool>),
    /// Write to the history why the repair cannot begin.
    Refuse(String),
    /// Drop this node's slot on the primary if it has lost WAL.
    DropLostSlot,
    /// Make the primary write its new timeline to its control file, on which `pg_rewind` relies.
    Checkpoint,
    /// Keep the next checkpoint of a former primary from removing the WAL that a rewind reads.
    KeepWal,
    /// Stop the server, in `texts`.
    Stop(Shutdown),
    /// Turn `restore_command` on if pgraft has turned it off.
    EnableRestore,
    /// Keep the WAL that the server has not archived yet, for ramd to archive.
    KeepUnarchived,
    /// Save the WAL of transactions that only this server has. Truth: there are none. The error
    /// has [`super::Cause::Unsaved`] if another attempt would fail, too.
    SaveWal,
    /// Save the node's own files outside the data directory.
    KeepOwnFiles,
    /// Copy them back.
    RestoreOwnFiles,
    /// Remove the saved files.
    DiscardOwnFiles,
    /// `pg_rewind --dry-run`, which changes only links among the node's own files.
    TryRewind,
    /// `pg_rewind`.
    Rewind {
        /// It may first complete the recovery of a server that has crashed.
        recovers: bool,
    },
    /// Write all files of the data directory to disk.
    Sync,
    /// Write the settings of a standby.
    Configure,
    /// Write those of a standby that follows no server yet, and leave the archive to ramd.
    ConfigureAlone,
    /// Keep the old server from confirming commits until the swap, or the end of the attempt.
    PauseReplication,
    /// Make a complete standby beside the data directory, or go on with an incomplete one.
    Copy {
        /// The program.
        method: CopyMethod,
        /// The standby to read from; `None`: the primary.
        source: Option<u32>,
        /// No other method is left.
        is_last: bool,
    },
    /// Remove an incomplete copy, and all previous data directories but the newest.
    DiscardCopy,
    /// Stop the server, replace the data directory by the copy, and record that the repair is over.
    Swap,
}

impl From<turn::Step> for Step {
    fn from(step: turn::Step) -> Step {
        Step::Turn(step)
    }
}

impl From<start::Step> for Step {
    fn from(step: start::Step) -> Step {
        Step::Start(step)
    }
}

impl From<Question> for Step {
    fn from(question: Question) -> Step {
        Step::Ask(question)
    }
}

/// How ramd searches for the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Search {
    /// Among the known members, beginning with the one that the running server names.
    Named,
    /// The same while the server is down.
    Known,
    /// Through the member that a new node joins.
    ThroughMember,
}

/// Each question is answered in [`super::Facts::truths`], unless it says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Question {
    /// The control file, in `controls`.
    Control,
    /// The timeline of the primary with its history, in `timelines`.
    PrimaryTimeline,
    /// The most advanced other standby unless it is far behind, in `standbys`.
    OtherStandby,
    /// The record with which recovery begins if `pg_wal` certainly lacks it, in `records`.
    MissingRecord,
    /// Whether a copy could take the place of the data directory, in `outcomes`.
    CanReplace,
    /// Whether the primary is still the primary, in `outcomes`. See also
    /// [`super::Primary::why_unusable`].
    IsStillPrimary,
    /// Whether the data directory is initialized.
    HasData,
    /// Whether the control file is damaged, as after a power cut.
    LacksControl,
    /// Whether the server has committed something after the forced promotion of the other site.
    HasLaterCommits,
    /// Whether a postmaster runs.
    IsRunning,
    /// Whether ramd is about to exit.
    IsExiting,
    /// Whether the server has a `restore_command`.
    Restores,
    /// Whether the primary has the WAL from here on.
    PrimaryHasWal(Lsn),
    /// Whether the server runs as a primary whose WAL ends here on this timeline, and has no
    /// replication slots of users, which only a rewind removes.
    EndsAt(u32, Lsn),
    /// Whether a record may begin here on this timeline in the WAL of the stopped server.
    MayHaveRecord(u32, Lsn),
    /// Whether another server of this site answers, or it has no other.
    SiteHasOtherServer,
    /// Whether this server or its site has been promoted since the attempt began.
    WasPromoted,
    /// Whether `primary_conninfo` has the address of the primary.
    KnowsPrimary,
    /// Whether recovery has found no more WAL anywhere.
    WaitsForWal,
    /// Whether `pg_wal` has the segment that begins here, and the next one.
    HasWholeSegment(Lsn),
}

/// How a server is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shutdown {
    /// With a checkpoint.
    Fast,
    /// The same, but it waits only briefly for standbys, and not for the archive.
    Prompt,
    /// The same as `Fast`, but it waits only briefly for standbys, which get the rest later.
    ForRestart,
    /// Without a checkpoint.
    Immediate,
}

/// How a server becomes a standby of the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// It is only restarted as one.
    Demote,
    /// `pg_rewind` removes what the primary does not have.
    Rewind,
    /// A new copy replaces its data directory.
    Copy,
}

impl Method {
    /// The name in the history and in the API.
    pub fn name(self) -> &'static str {
        match self {
            Method::Demote => "demote",
            Method::Rewind => "rewind",
            Method::Copy => "clone",
        }
    }
}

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
