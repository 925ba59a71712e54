//! The steps and questions of archiving.

use super::Next;
use super::inherited::{Archiving, Progress};
use crate::repair::Answers;

/// A directory with the layout of `pg_wal`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// That of the server.
    Wal,
    /// ramd's copies of files that this server had to archive.
    Unarchived,
    /// Its copies of files that another primary had to archive.
    Inherited,
}

/// A file that waits for the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct File {
    /// Its name.
    pub name: String,
    /// Another file with this name serves as well: the placeholder of an unused timeline, or the
    /// last segment of a timeline, whose WAL is also in the first segment of the next one.
    pub is_dispensable: bool,
    /// It belongs to the timeline of a drill.
    pub is_of_drill: bool,
}

/// Each step is answered in [`Facts::outcomes`], unless it says otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A question about a file, in `truths`.
    Ask(Question, Place, String),
    /// Whether `archive_mode` is `always`, in `truths`.
    ArchivesAsStandby,
    /// The file at which the server's archiver has last failed, in `names`.
    LastFailed,
    /// The inherited files that wait, in `names`.
    Waiting,
    /// The history files and the segments in `pg_wal`, in `names`.
    List,
    /// `wal_keep_size` in bytes, in `numbers`.
    KeepSize,
    /// How many files the server's archiver has archived, in `numbers`.
    Successes,
    /// How often it has failed, in `numbers`.
    Failures,
    /// Ask the primary what it has not archived, in `primaries`.
    AskPrimary,
    /// Copy these files from `pg_wal`. Inherited ones may take half of the free space.
    Keep(Place, Vec<String>),
    /// Remove these copies.
    Forget(Place, Vec<String>),
    /// Mark these files in `pg_wal` as archived.
    MarkDone(Vec<String>),
    /// Make the server's archiver try again. It would otherwise wait for a minute.
    WakeArchiver,
    /// Run `archive_command`.
    Archive(Place, String),
    /// Write to the history that the file is dealt with.
    Record(String),
    /// Do [`super::deliver`] for each inherited file. `names` gets those that the archive has now.
    /// `true`: the archive has taken other files since it last refused one.
    DeliverAll(bool),
    /// Fail with the first error of that step, if it has had one.
    LastDelivery,
    /// Write the progress to the data directory.
    Store(Progress),
    /// Record the first file that the primary may not have archived, or that there is none.
    SetFirst(Option<String>),
}

/// A question about a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Question {
    /// Whether it is a segment in which its timeline has ended, or a later one. Recovery reads the
    /// next timeline instead, and each server may have other contents under this name.
    IsSuperseded,
    /// Whether `restore_command` returns the same file.
    IsArchived,
    /// Whether it returns any file for this name.
    HasName,
    /// Whether there is a `restore_command`, and that returns none.
    IsMissing,
    /// Whether `pg_wal` or the archive has a placeholder or another timeline under its name.
    HasPlaceholder,
    /// Whether a later primary says that it has archived the file.
    IsArchivedBySuccessor,
    /// Whether the server's archiver has succeeded since its last failure.
    HasRecovered,
}

/// The answers of one pass.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// Whether steps have succeeded.
    pub outcomes: Answers<()>,
    /// Yes or no.
    pub truths: Answers<bool>,
    /// Names of files, oldest first.
    pub names: Answers<Vec<String>>,
    /// Sizes and counts.
    pub numbers: Answers<u64>,
    /// For [`Step::AskPrimary`].
    pub primaries: Answers<Archiving>,
}

impl Facts {
    pub(super) fn run(&mut self, step: Step) -> Next<()> {
        Ok(self.outcomes.to(step)??)
    }

    /// False also if the answer is unknown.
    pub(super) fn holds(&mut self, question: Question, place: Place, name: &str) -> Next<bool> {
        Ok(self.truths.to(Step::Ask(question, place, name.to_owned()))?.unwrap_or(false))
    }
}
