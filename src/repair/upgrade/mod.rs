//! The upgrade of all servers to another major version of PostgreSQL
//! (docs/decisions/major-upgrade.md).
//!
//! - here: its record in the Raft log, which changes only by an [`Event`]
//! - [`own`]: what a node does with its server, by that record and by its own [`Stage`]
//! - [`oversight`]: what any node records if another one is lost or late

pub mod oversight;
pub mod own;

use std::collections::BTreeMap;

use super::Control;
use crate::bugs::{self, Bug};
use crate::cluster::{Opening, Switch, UpgradeEntry};
use crate::raft::NodeId;
use crate::text::one_line;

/// The record has to fit into a value of the store.
const NOTES_MAX: usize = 6;
const NOTE_BYTES_MAX: usize = 300;
const FAILURE_BYTES_MAX: usize = 700;

/// Lets the record be JSON in ramd.
macro_rules! stored {
    ($($item:item)*) => {$(
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        #[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize))]
        #[cfg_attr(feature = "ramd", serde(rename_all = "snake_case"))]
        $item
    )*};
}

stored! {
    /// The record of an upgrade.
    #[cfg_attr(feature = "ramd", serde(default))]
    pub struct Upgrade {
        /// Chosen by its requester.
        pub id: u64,
        /// Increases with each change, also from one upgrade to the next.
        pub serial: u64,
        /// The old major version.
        pub from: u32,
        /// The new one.
        pub to: u32,
        /// The programs of the new version; `None`: each node derives the directory.
        pub bin_directory: Option<String>,
        /// The servers stop as soon as the checks have passed.
        pub is_confirmed: bool,
        /// How far it is.
        pub phase: Phase,
        /// The members that have a server, by their ids.
        pub members: BTreeMap<u32, Member>,
        /// How many standbys must have the new version before it accepts writes.
        pub needed: usize,
        /// What the primary has found out beforehand.
        pub outlook: Option<Outlook>,
        /// Where the old version has ended.
        pub checkpoint: Option<Checkpoint>,
        /// The result of `pg_upgrade`.
        pub converted: Option<Converted>,
        /// The primary has yet to update extensions, statistics and the archive.
        pub needs_upkeep: bool,
        /// No backup exists from which the archive leads to the present version.
        pub needs_backup: bool,
        /// What a user should know.
        pub notes: Vec<String>,
        /// Why it was aborted, or why the last return to the old version has failed.
        pub failure: Option<Failure>,
    }

    /// How far the cluster is.
    #[derive(Copy)]
    pub enum Phase {
        /// The nodes check their programs, and the primary rehearses.
        #[default]
        Checking,
        /// A user has to confirm the plan.
        Checked,
        /// The servers stop, and get data directories of the new version.
        Converting,
        /// The log has named the new primary, which starts. No commit of it is ever given up
        /// unless a user requests that.
        Opening,
        /// The new version accepts writes, and a standby may keep the old one.
        Serving,
        /// That standby is about to become the primary.
        GoingBack,
        /// There is no way back. Late standbys still follow.
        Finished,
        /// The conversion is given up, and the old primary starts.
        Returning,
        /// The cluster has the old version.
        Aborted,
    }

    /// A member in the record.
    #[derive(Copy)]
    pub struct Member {
        /// What is expected of it.
        pub part: Part,
        /// What it has last reported.
        pub stage: Stage,
    }

    /// What is expected of a member.
    #[derive(Copy)]
    pub enum Part {
        /// It runs `pg_upgrade`.
        Primary,
        /// It starts with the new primary.
        Standby,
        /// It stays stopped on the old version, as the way back.
        Kept,
        /// It is behind on purpose, and follows when it has replayed the old WAL.
        Delayed,
        /// Nothing waits for it.
        #[default]
        Absent,
    }

    /// How far a node is. It stores that before each step that depends on it.
    #[derive(Copy, PartialOrd, Ord)]
    pub enum Stage {
        /// It has done nothing.
        #[default]
        None,
        /// It has chosen its directories, so whatever is in them belongs to this upgrade.
        Begun,
        /// Its checks have passed.
        Ready,
        /// Its server may have been stopped.
        Stopping,
        /// The standby has not ended at the checkpoint, so it needs a copy.
        Unproved,
        /// It has ended there.
        Proved,
        /// `pg_upgrade` may have begun.
        Converting,
        /// The new data directory is complete and durable.
        Staged,
        /// That directory is taking the place of the old one.
        Switching,
        /// It has done so.
        Switched,
        /// The new server has been started.
        Upgraded,
        /// The old files are removed.
        Cleaned,
        /// An empty directory of the old version is taking the place of the new one.
        SwitchingBack,
        /// It has done so, and needs a copy.
        SwitchedBack,
    }

    /// What the primary finds out before anything stops.
    pub struct Outlook {
        /// The expected time without writes.
        pub pause_ms: u64,
        /// The timeline of the new version, which no server and no archive has.
        pub timeline: u32,
        /// Whether WAL is archived.
        pub has_archive: bool,
        /// The key that encrypts the new catalogs for the standbys. The API never shows it.
        pub key: String,
    }

    /// The last checkpoint of the old version, as control files have it.
    #[derive(Copy)]
    pub struct Checkpoint {
        /// Of the old database cluster.
        pub system_identifier: u64,
        /// Its timeline.
        pub timeline: u32,
        /// Where its record begins.
        pub lsn: u64,
        /// Whether the data pages have checksums.
        pub has_checksums: bool,
    }

    /// The new database cluster.
    #[derive(Copy)]
    pub struct Converted {
        /// Its identifier.
        pub system_identifier: u64,
        /// Its timeline.
        pub timeline: u32,
        /// Where its WAL begins.
        pub first_lsn: u64,
        /// The size of the file with its catalogs.
        pub bundle_bytes: u64,
    }

    /// Why something was given up.
    pub struct Failure {
        /// The node on which it has failed, if any.
        pub node: Option<u32>,
        /// In the style of PostgreSQL's messages.
        pub message: String,
        /// What the user can do; may be empty.
        pub hint: String,
    }
}

impl Checkpoint {
    /// The last checkpoint of a server; `None` unless it was shut down in order.
    pub fn of(control: &Control) -> Option<Checkpoint> {
        let &Control { system_identifier, timeline, has_checksums, .. } = control;
        let lsn = control.checkpoint_lsn.0;
        control.is_shut_down().then_some(Checkpoint {
            system_identifier,
            timeline,
            lsn,
            has_checksums,
        })
    }
}

impl Failure {
    /// A failure with texts that fit into the record.
    pub fn new(node: Option<u32>, message: &str, hint: &str) -> Failure {
        let [message, hint] = [message, hint].map(|text| one_line(text, FAILURE_BYTES_MAX));
        Failure { node, message, hint }
    }
}

impl Phase {
    /// Whether no server is expected to accept writes, so that automatic failover is paused.
    pub fn is_outage(self) -> bool {
        matches!(self, Phase::Converting | Phase::Opening | Phase::Returning)
    }

    /// Whether the log names a primary of the new version.
    pub fn is_open(self) -> bool {
        matches!(self, Phase::Opening | Phase::Serving | Phase::GoingBack | Phase::Finished)
    }

    /// Whether the upgrade can still be given up without a loss.
    pub fn is_early(self) -> bool {
        matches!(self, Phase::Checking | Phase::Checked | Phase::Converting)
    }
}

/// What changes the record. An event that does not fit the phase changes nothing, so each can be
/// repeated, and can come late.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// This node is so far.
    Reached(u32, Stage),
    /// Its checks have passed, with these notes. Only the primary has an outlook.
    Checked(u32, Option<Outlook>, Vec<String>),
    /// A user accepts the plan.
    Confirm,
    /// The primary has stopped.
    Stopped(Checkpoint),
    /// The standbys can fetch the new catalogs.
    Converted(Converted),
    /// The new version is to accept writes.
    Open,
    /// Automatic failover takes over again.
    Resume,
    /// The primary has done its upkeep, with these notes.
    Maintained(Vec<String>),
    /// There is a backup of the present version.
    BackedUp,
    /// The way back is given up.
    Finish,
    /// The upgrade is given up, if that loses nothing; or else the return to the old version is.
    Fail(Failure),
    /// A user gives up the commits of the new version.
    GoBack,
    /// The kept standby runs, and is to be promoted.
    WentBack,
    /// Nothing is to wait for this standby any more.
    Absent(u32),
    /// This node is no member any more.
    Removed(u32),
}

impl Upgrade {
    /// The member with this part.
    pub fn node_with(&self, part: Part) -> Option<u32> {
        self.members.iter().find(|(_, it)| it.part == part).map(|(id, _)| *id)
    }

    /// The members that the checks wait for.
    pub fn unchecked(&self) -> impl Iterator<Item = u32> {
        self.nodes(|it| it.part != Part::Absent && it.stage < Stage::Ready)
    }

    /// The standbys that the opening waits for.
    pub fn awaited(&self) -> impl Iterator<Item = u32> {
        self.nodes(|it| match it.part {
            Part::Standby => it.stage < Stage::Staged && it.stage != Stage::Unproved,
            Part::Kept => it.stage < Stage::Unproved,
            _ => false,
        })
    }

    /// The members whose servers still have the old version.
    pub fn late(&self) -> impl Iterator<Item = u32> {
        self.nodes(|it| it.stage < Stage::Upgraded)
    }

    fn nodes(&self, is_so: impl Fn(&Member) -> bool) -> impl Iterator<Item = u32> {
        self.members.iter().filter(move |(_, it)| is_so(it)).map(|(id, _)| *id)
    }

    /// Whether no node has anything left to do that another upgrade could disturb.
    pub fn has_ended(&self) -> bool {
        self.phase == Phase::Aborted || self.phase == Phase::Finished && self.late().count() == 0
    }

    /// Whether the new version can accept writes now.
    fn may_open(&self) -> bool {
        let is_staged = self.nodes(|it| it.part == Part::Primary && it.stage == Stage::Staged);
        let has_standbys = self.awaited().count() == 0 || bugs::on(Bug::OpensWithoutStandbys);
        self.phase == Phase::Converting && is_staged.count() == 1 && has_standbys
    }

    /// The record after an event; `None` if that changes nothing.
    pub fn after(&self, event: &Event) -> Option<Upgrade> {
        let mut next = self.clone();
        next.apply(event.clone());
        next.settle();
        (next != *self).then(|| Upgrade { serial: self.serial + 1, ..next })
    }

    fn apply(&mut self, event: Event) {
        use Phase::*;
        match (event, self.phase) {
            (Event::Reached(node, stage), phase) if phase != Aborted => self.reach(node, stage),
            (Event::Checked(node, outlook, notes), Checking)
                if self.unchecked().any(|it| it == node) =>
            {
                self.outlook = self.outlook.take().or(outlook);
                self.add_notes(notes);
                self.reach(node, Stage::Ready);
            }
            (Event::Confirm, Checking | Checked) => self.is_confirmed = true,
            (Event::Stopped(checkpoint), Converting) => {
                _ = self.checkpoint.get_or_insert(checkpoint)
            }
            (Event::Converted(converted), Converting) => {
                _ = self.converted.get_or_insert(converted)
            }
            (Event::Open, _) if self.may_open() => self.begin_version(Opening),
            (Event::Resume, Opening) => self.phase = Serving,
            (Event::Resume, Returning) => self.phase = Aborted,
            (Event::Maintained(notes), _) if self.needs_upkeep => {
                self.needs_upkeep = false;
                self.add_notes(notes);
            }
            (Event::BackedUp, _) => self.needs_backup = false,
            (Event::Finish, Opening | Serving) => self.release(),
            (Event::Fail(failure), _) => self.fail(failure),
            (Event::GoBack, Serving) if self.node_with(Part::Kept).is_some() => {
                (self.phase, self.failure) = (GoingBack, None);
            }
            (Event::WentBack, GoingBack) => self.begin_version(Aborted),
            (Event::Absent(node), Converting) if self.awaited().any(|it| it == node) => {
                self.members.entry(node).and_modify(|it| it.part = Part::Absent);
            }
            (Event::Removed(node), Serving | Finished) => _ = self.members.remove(&node),
            _ => {}
        }
    }

    /// Draws the conclusions from the stages of the members.
    fn settle(&mut self) {
        if self.phase == Phase::Checking && self.unchecked().count() == 0 {
            self.phase = Phase::Checked;
        }
        if self.phase == Phase::Checked && self.is_confirmed {
            self.phase = Phase::Converting;
        }
        let usable = |this: &Upgrade, part| {
            this.nodes(|it| it.part == part && it.stage != Stage::Unproved).count()
        };
        if self.phase == Phase::Converting {
            if usable(self, Part::Standby) < self.needed || usable(self, Part::Kept) == 0 {
                self.release();
            }
            if usable(self, Part::Standby) < self.needed {
                let message = "too few standbys have reached the last checkpoint of the primary";
                self.fail(Failure::new(None, message, "Repeat the command when they stream."));
            }
        }
        if self.phase == Phase::Serving && usable(self, Part::Kept) == 0 && !self.needs_upkeep {
            self.phase = Phase::Finished;
        }
    }

    fn reach(&mut self, node: u32, stage: Stage) {
        self.members.entry(node).and_modify(|it| it.stage = it.stage.max(stage));
    }

    fn release(&mut self) {
        let kept = self.members.values_mut().filter(|it| it.part == Part::Kept);
        kept.for_each(|it| it.part = Part::Standby);
    }

    fn begin_version(&mut self, phase: Phase) {
        (self.phase, self.needs_upkeep) = (phase, true);
        self.needs_backup = self.outlook.as_ref().is_some_and(|it| it.has_archive);
    }

    fn fail(&mut self, failure: Failure) {
        self.phase = match self.phase {
            Phase::Checking | Phase::Checked => Phase::Aborted,
            Phase::Converting => Phase::Returning,
            Phase::Opening if bugs::on(Bug::AbortAfterOpening) => Phase::Returning,
            Phase::GoingBack => Phase::Serving,
            _ => return,
        };
        self.failure = Some(failure);
    }

    fn add_notes(&mut self, notes: Vec<String>) {
        self.notes.extend(notes.iter().map(|note| one_line(note, NOTE_BYTES_MAX)));
        self.notes.drain(..self.notes.len().saturating_sub(NOTES_MAX));
    }

    /// The log entry that replaces this record by the `next` one. `texts` are both as they are
    /// stored.
    pub fn entry(&self, next: &Upgrade, texts: (Option<String>, String)) -> UpgradeEntry {
        let node = |part| next.node_with(part).and_then(|id| NodeId::new(id.into()));
        let opening = || match (self.phase, next.phase, next.checkpoint?, next.converted?) {
            (Phase::Converting, Phase::Opening, old, new) => Some(Opening {
                node: node(Part::Primary)?,
                system_identifier: new.system_identifier,
                begun: Some((new.timeline, Switch { timeline: old.timeline, ends: new.first_lsn })),
            }),
            (Phase::GoingBack, Phase::Aborted, Checkpoint { system_identifier, .. }, _) => {
                Some(Opening { node: node(Part::Kept)?, system_identifier, begun: None })
            }
            _ => None,
        };
        let pauses = next.phase.is_outage() && !bugs::on(Bug::UpgradeWithoutPause);
        let paused = Some(pauses).filter(|_| self.phase.is_outage() != next.phase.is_outage());
        UpgradeEntry { expected: texts.0, record: texts.1, paused, opening: opening() }
    }
}
