//! The steps of the loop that belong neither to a start nor to a repair.

use crate::repair::{Fault, Goal, Known};

/// Each step is answered in [`crate::repair::Facts::outcomes`], unless it says otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The time on `CLOCK_BOOTTIME`, in `times`.
    Now,
    /// Show why ramd does nothing.
    Show(&'static str, String),
    /// Show that an action with this name begins, and why.
    Begin(&'static str, String),
    /// Write its result to the history.
    End(Known<String>),
    /// Show this as the error of the last action.
    Report(Option<Fault>),
    /// Write this to the state file.
    Note(Note),
    /// Remove the copies of the data directory that are no longer needed.
    RemoveOldCopies,
    /// Whether the other members, or else the stand-in of this one, say that automatic failover is
    /// paused, in `truths`. It fails if none knows.
    IsPaused {
        /// Use a short time limit, because a start waits and a missed pause is unlikely.
        is_urgent: bool,
    },
    /// The settings for a repair with this goal and reason, and its progress, in `requests`.
    Prepare(Goal, String),
    /// An attempt of a repair has ended.
    Attempted(Known<()>),
    /// The recovery of this standby, in `recoveries`.
    Recovery,
    /// Record how much WAL the server has before a requested copy.
    RecordPosition,
    /// Create the data directory if it is lost. The text in `texts` is the name of the primary.
    PrepareCopy,
    /// Whether a user has cancelled that copy, in `truths`.
    IsCopyCancelled,
    /// Let the clients of a primary end their transactions.
    Drain,
    /// The first segment that the stopped server has not archived, in `texts`; may be empty.
    FirstUnarchived,
    /// Make the server reload its configuration, in `texts`.
    Reload,
    /// Kill `ssl_passphrase_command`. A start then fails, and a reload keeps the certificate.
    EndPassphraseCommand,
    /// Whether this holds now, in `truths`.
    Holds(Awaited),
    /// The same, after a wait for it.
    Await(Awaited),
    /// Remember which settings have not worked yet.
    BeginProof,
    /// Wait until pgraft has checked them. Truth: the server needs another restart.
    AwaitProof,
    /// Fail if one of them was taken back.
    EndProof,
    /// Give the copy of a new member the settings of the cluster, unless its server runs.
    AdoptSettings,
    /// Start consensus on the new member, and add it to the cluster, in `texts`.
    Enter,
}

/// What a restart waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// The log has the address that this node advertises.
    Address,
    /// The server accepts writes.
    Writes,
}

/// What the loop remembers beyond the end of ramd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    /// Whether a user has stopped the server.
    Stopped(bool),
    /// Whether automatic failover is paused.
    Paused(bool),
    /// Whether the server has last worked as a primary whose commits all waited for a standby.
    SynchronousCommits(bool),
    /// The data directory is kept if another copy replaces it.
    CopyIsTested,
    /// The methods that have made the data directory work.
    MethodsAreProven,
    /// The request for a copy is dealt with.
    CopyIsTakenUp,
}
