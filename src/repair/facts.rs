//! What a repair knows of this server and of the primary.

use std::cmp::Ordering;
use std::fmt;

use super::diagnosis::Recovery;
use super::start::{Ending, Histories, Setup};
use super::{Answers, Fault, Known, Next, Question, Request, Search, Shutdown, Step, refuse};
use crate::bugs::{self, Bug};
use crate::cluster::{Address, Switch, WalPosition};
use crate::lsn::Lsn;

/// The facts of one attempt. A new attempt begins without answers.
#[derive(Clone, Debug)]
pub struct Facts {
    /// The server to follow, as the last search has found it.
    pub primary: Known<Primary>,
    /// Whether steps have succeeded.
    pub outcomes: Answers<()>,
    /// Yes or no.
    pub truths: Answers<bool>,
    /// For [`Question::Control`].
    pub controls: Answers<Control>,
    /// For [`Question::PrimaryTimeline`]. Their LSNs are 0.
    pub timelines: Answers<WalPosition>,
    /// For [`Question::OtherStandby`].
    pub standbys: Answers<Option<u32>>,
    /// For [`Question::MissingRecord`].
    pub records: Answers<Option<Lsn>>,
    /// What a step has done, for the user.
    pub texts: Answers<String>,
    /// For [`Step::FindPrimary`].
    pub primaries: Answers<Primary>,
    /// For [`super::turn::Step::Now`].
    pub times: Answers<u64>,
    /// For [`super::turn::Step::Prepare`].
    pub requests: Answers<(Request, Progress)>,
    /// For [`super::turn::Step::Recovery`].
    pub recoveries: Answers<Recovery>,
    /// For [`super::start::Step::Setup`].
    pub setups: Answers<Setup>,
    /// For [`super::start::Step::Histories`].
    pub histories: Answers<Histories>,
    /// For [`super::start::Step::Ending`].
    pub endings: Answers<Option<Ending>>,
}

impl Default for Facts {
    fn default() -> Facts {
        Facts::new(Err(Fault::from(("the primary is unknown", ""))))
    }
}

impl Facts {
    /// The facts before the first step.
    pub fn new(primary: Known<Primary>) -> Facts {
        let (outcomes, truths, controls, timelines, standbys, records) = Default::default();
        let (texts, primaries, times, requests, recoveries) = Default::default();
        let (setups, histories, endings) = Default::default();
        Facts {
            primary,
            outcomes,
            truths,
            controls,
            timelines,
            standbys,
            records,
            texts,
            primaries,
            times,
            requests,
            recoveries,
            setups,
            histories,
            endings,
        }
    }

    /// Returns whether there is a primary. Later steps refer to that one.
    pub(super) fn find_primary(&mut self, search: Search) -> Next<bool> {
        self.primary = self.primaries.to(Step::FindPrimary(search))?;
        Ok(self.primary.is_ok())
    }

    /// Returns how the server has ended.
    pub(super) fn stop(&mut self, shutdown: Shutdown) -> Next<String> {
        Ok(self.texts.to(Step::Stop(shutdown))??)
    }

    /// A question that counts as answered with no if the answer is unknown.
    pub(super) fn holds(&mut self, question: impl Into<Step>) -> Next<bool> {
        Ok(self.truths.to(question.into())?.unwrap_or(false))
    }

    /// A step whose failure the decision handles.
    pub(super) fn attempt(&mut self, step: impl Into<Step>) -> Next<Known<()>> {
        self.outcomes.to(step.into())
    }

    /// A step that must succeed.
    pub(super) fn run(&mut self, step: impl Into<Step>) -> Next<()> {
        Ok(self.attempt(step)??)
    }

    pub(super) fn ask(&mut self, question: Question) -> Next<Known<bool>> {
        self.truths.to(Step::Ask(question))
    }

    pub(super) fn control(&mut self) -> Next<Known<Control>> {
        self.controls.to(Step::Ask(Question::Control))
    }

    pub(super) fn primary_timeline(&mut self) -> Next<Known<WalPosition>> {
        self.timelines.to(Step::Ask(Question::PrimaryTimeline))
    }

    /// `None` also if that is unknown.
    pub(super) fn missing_record(&mut self) -> Next<Option<Lsn>> {
        Ok(self.records.to(Step::Ask(Question::MissingRecord))?.ok().flatten())
    }

    /// Fails if the data directory belongs to another database cluster. Another cluster may have
    /// the same name, and its server a member's former address. Returns whether the control file
    /// is damaged, so that only a copy helps, which keeps the old directory.
    pub(super) fn check_system(&mut self) -> Next<bool> {
        let Primary { id, address, system_identifier: theirs, .. } = self.primary.clone()?;
        if !self.ask(Question::HasData)?? {
            return Ok(false);
        }
        let ours = match self.control()? {
            Err(_) if self.ask(Question::LacksControl)?? => return Ok(true),
            control => control?.system_identifier,
        };
        let difference = format!("system identifier {theirs}, but this server has {ours}");
        match ours == theirs {
            true => Ok(false),
            false => {
                refuse(format!("node {id} at {address} has {difference}; nothing was changed"), "")
            }
        }
    }
}

/// What a repair must remember when ramd or the machine restarts: a part of `state.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize), serde(default))]
pub struct Progress {
    /// The stage of the repair.
    #[cfg_attr(feature = "ramd", serde(rename = "repair", alias = "step"))]
    pub stage: Stage,
    /// During a rewind: the timeline and the LSN of the first WAL that it undoes.
    #[cfg_attr(feature = "ramd", serde(skip_serializing_if = "Option::is_none"))]
    pub undoes: Option<(u32, u64)>,
    /// The method of a copy that is not complete yet.
    pub copying_by: Option<String>,
    /// A user has requested a copy, which has neither ended nor failed yet.
    pub copy_requested: bool,
    /// The methods other than `basebackup` that have made copies since the server last worked.
    pub unproven_methods: Vec<String>,
}

/// How far the conversion of this server to a standby has come. While it is not `None`, no server
/// may be started on the data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "ramd", serde(rename_all = "lowercase"))]
pub enum Stage {
    /// The data directory is whole.
    #[default]
    None,
    /// `pg_rewind` was started and has not succeeded. The node's own files are saved aside.
    Rewinding,
    /// `pg_rewind` has succeeded. The node's own files must be restored and the standby configured.
    #[cfg_attr(feature = "ramd", serde(alias = "settling"))]
    Configuring,
    /// A complete copy is ready to replace the data directory. If the node's own files are saved
    /// aside, a rewind was started before.
    #[cfg_attr(feature = "ramd", serde(alias = "swapping"))]
    Replacing,
}

/// The server that this one has to follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Primary {
    /// The id of its node.
    pub id: u32,
    /// The address of its PostgreSQL server.
    pub address: Address,
    /// The timeline that it writes.
    pub timeline: u32,
    /// The timeline of its latest checkpoint. It differs from `timeline` until the promotion is
    /// complete on disk.
    pub checkpoint_timeline: u32,
    /// `wal_segment_size`
    pub segment_bytes: u64,
    /// Identifies the database cluster.
    pub system_identifier: u64,
    /// The name of its cluster, if that is the other site.
    pub site: Option<String>,
    /// Whether it leads a standby site.
    pub is_standby: bool,
    /// Whether it leads a standby site, and the other site has not confirmed its timeline.
    pub is_unconfirmed: bool,
}

impl fmt::Display for Primary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.site {
            Some(site) => write!(f, "site {site}"),
            None => write!(f, "node {}", self.id),
        }
    }
}

impl Primary {
    /// Compares the source of a repair with its present state, `now`. Returns the reason if the
    /// repair must not continue. After a promotion of the site, the standby under repair may have
    /// confirmed commits that its new copy lacks.
    pub fn why_unusable(&self, now: &Primary) -> Option<&'static str> {
        if now.system_identifier != self.system_identifier {
            Some("has another system identifier")
        } else if now.is_standby != self.is_standby {
            Some("has changed its role with that of its site")
        } else {
            // The server under repair may have been the primary in between.
            (!now.is_standby && now.timeline != self.timeline).then_some("was promoted again")
        }
    }

    /// [`has_diverged`], except that the leader of a standby site may not have reached this
    /// server's timeline yet.
    pub(super) fn has_left(&self, own: &WalPosition, theirs: &WalPosition) -> bool {
        !(self.is_standby && own.timeline > theirs.timeline) && has_diverged(own, theirs)
    }
}

/// Whether a server at `own` has WAL that is not in the history of `other`, so that it can never
/// follow that. Two sites choose the numbers of their timelines independently, so the same number
/// may have another history.
pub fn has_diverged(own: &WalPosition, other: &WalPosition) -> bool {
    match own.timeline == other.timeline {
        true => !own.history.is_empty() && own.history != other.history,
        false => own.compare(other) != Some(Ordering::Less) || !other.passes_through(own),
    }
}

/// Whether a member of a standby site, which is on timeline `own`, takes the leader of its site for
/// the primary. Otherwise the primary of the `other` site counts, because the leader may be the one
/// that needs a repair.
pub fn trusts_leader(own: u32, leader: &WalPosition, other: Option<&WalPosition>) -> bool {
    own <= leader.timeline
        && (other.is_none_or(|other| other == leader) || bugs::on(Bug::LeaderAlwaysTrusted))
}

/// The timeline and the LSN at which the history of `own` leaves that of `other`.
pub(super) fn departure(own: &WalPosition, other: &WalPosition) -> Option<(u32, u64)> {
    let switches = own.history.iter().chain(&other.history).map(|switch| switch.ends);
    let lsn = switches.filter(|lsn| own.timeline_at(*lsn) != other.timeline_at(*lsn)).min()?;
    Some((own.timeline_at(lsn), lsn))
}

/// What ramd uses of the output of `pg_controldata`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Control {
    /// For example `in production` or `shut down`.
    pub state: String,
    /// The timeline of the latest checkpoint.
    pub timeline: u32,
    /// The timeline of the minimum recovery point; 0 if there is none.
    pub recovery_timeline: u32,
    /// Identifies the database cluster.
    pub system_identifier: u64,
    /// The record of the latest checkpoint.
    pub checkpoint_lsn: Lsn,
    /// The record with which its recovery begins.
    pub redo_lsn: Lsn,
    /// The minimum recovery point; 0 if there is none.
    pub recovery_lsn: Lsn,
    /// The values of `STANDBY_LIMITS` on the primary, as far as its WAL is replayed.
    pub limits: [u32; 5],
    /// The secret of [`crate::site_proof`].
    pub nonce: String,
    /// Whether data pages have checksums.
    pub has_checksums: bool,
    /// The size of its WAL segments; 0 unknown.
    pub segment_bytes: u64,
    /// The history of the later of the two timelines; empty if unknown.
    pub history: Vec<Switch>,
}

impl Control {
    /// The position up to which the data files have changes.
    pub fn position(&self) -> WalPosition {
        // The record of the checkpoint begins at its LSN, so the data go beyond that.
        let checkpoint = (self.timeline, self.checkpoint_lsn.0 + 1);
        let (timeline, lsn) = checkpoint.max((self.recovery_timeline, self.recovery_lsn.0));
        WalPosition { timeline, lsn, history: self.history.clone() }
    }

    /// Whether the server was a primary when it ended.
    pub fn was_primary(&self) -> bool {
        self.needs_crash_recovery() || self.state == "shut down"
    }

    /// Whether the server was a primary, and has crashed.
    pub fn needs_crash_recovery(&self) -> bool {
        matches!(self.state.as_str(), "in production" | "shutting down" | "in crash recovery")
    }

    /// Whether the server was a standby, and has crashed, or `pg_rewind` has completed.
    pub fn needs_archive_recovery(&self) -> bool {
        self.state == "in archive recovery"
    }

    /// Whether the data files are complete without recovery.
    pub fn is_shut_down(&self) -> bool {
        matches!(self.state.as_str(), "shut down" | "shut down in recovery")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_unusable_after_its_promotion_or_with_another_system_identifier() {
        let before = Primary {
            id: 1,
            address: Address::new("db1", 5432).unwrap(),
            timeline: 1,
            checkpoint_timeline: 1,
            segment_bytes: 16 << 20,
            system_identifier: 7,
            site: None,
            is_standby: true,
            is_unconfirmed: false,
        };
        let is_usable = |now: Primary| before.why_unusable(&now).is_none();
        assert!(is_usable(Primary { timeline: 2, ..before.clone() }));
        assert!(!is_usable(Primary { is_standby: false, ..before.clone() }));
        assert!(!is_usable(Primary { system_identifier: 8, ..before.clone() }));
        let primary = Primary { is_standby: false, ..before };
        assert_eq!(primary.why_unusable(&primary), None);
        assert!(primary.why_unusable(&Primary { timeline: 3, ..primary.clone() }).is_some());
    }
}
