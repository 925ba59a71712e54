//! What the loop remembers from turn to turn. It is lost when ramd ends.

use std::time::Duration;

use super::{Note, Observation, Step, Turn};
use crate::backoff::Backoff;
use crate::repair::policy::{Orders, ServerState};
use crate::repair::{Cause, Fault, Method, Next, Stage};
use crate::server::LOST_FILES;

/// The memory of the loop.
#[derive(Clone, Debug)]
pub struct Memory {
    pub(super) starts: Backoff,
    pub(super) repairs: Backoff,
    /// The time between two questions to the other members.
    pub(super) retry_ns: u64,
    pub(super) next_search_ns: u64,
    pub(super) next_pause_check_ns: u64,
    /// This ramd has seen its server run. Until then, it may have missed an old pause.
    pub(super) has_seen_server: bool,
    /// When the server was last restarted because new sessions failed on it.
    pub(super) restored_logins_ns: Option<u64>,
    /// The cause of the error that users see.
    pub(super) trouble: Option<Cause>,
    pub(super) damage: Option<Damage>,
    /// The method of the last repair, if the server has not worked since.
    pub(super) last_method: Option<Method>,
    /// How often `pg_rewind` has failed in this repair although the primary answered.
    pub(super) failed_rewinds: u32,
    /// Why the server has commits that a repair could not save. Until a user decides, or ramd is
    /// restarted, ramd neither repairs nor starts the server: a checkpoint might remove their WAL.
    pub(super) unsaved: Option<Fault>,
    /// The standby ran during a pause without an end, and has not worked since. The request that
    /// has ended the pause has listed its WAL as a loss, if the primary lacked it.
    pub(super) is_given_up: bool,
    /// Old copies were removed since the last repair.
    is_clean: bool,
}

/// Why the data directory cannot be used.
#[derive(Clone, Debug)]
pub(super) struct Damage {
    pub reason: String,
    /// See [`crate::repair::Request::is_beyond_rewind`].
    pub is_beyond_rewind: bool,
}

/// How well the server works, and what the state file says about that.
#[derive(Clone, Copy, Debug, Default)]
pub struct Health {
    /// It is the primary, or streams from it.
    pub is_working: bool,
    /// It has done so for long.
    pub is_stable: bool,
    /// It is behind on purpose.
    pub is_held_back: bool,
    /// It has lost a directory with tables. This is known only while [`Memory::has_lost_files`].
    pub has_lost_files: bool,
    /// `None` unless both the server and pgraft answer.
    pub commits: Option<Commits>,
    /// The state file says that its commits have waited for a standby.
    pub had_synchronous_commits: bool,
    /// Its data directory is a copy that has not been stable yet.
    pub is_untested_copy: bool,
    /// A method of copying has not been proven yet.
    pub has_unproven_methods: bool,
}

/// What a later repair must know of the commits that only this server has.
#[derive(Clone, Copy, Debug, Default)]
pub struct Commits {
    /// By the present log, it is the primary, or a standby that has none of its own.
    pub are_of_cluster: bool,
    /// They all wait for a standby.
    pub are_synchronous: bool,
    /// If the present log has a pause, whether a user has to end it.
    pub endless_pause: Option<bool>,
}

impl Memory {
    /// An action is repeated after `retry`, and then ever more rarely up to `retry_max`.
    pub fn new(retry: Duration, retry_max: Duration) -> Memory {
        Memory {
            starts: Backoff::new(retry, retry_max),
            repairs: Backoff::new(retry, retry_max),
            retry_ns: retry.as_nanos() as u64,
            next_search_ns: 0,
            next_pause_check_ns: 0,
            has_seen_server: false,
            restored_logins_ns: None,
            trouble: None,
            damage: None,
            last_method: None,
            failed_rewinds: 0,
            unsaved: None,
            is_given_up: false,
            is_clean: false,
        }
    }

    /// Whether the server could not start because a directory with tables was lost.
    pub fn has_lost_files(&self) -> bool {
        self.damage.as_ref().is_some_and(|it| it.reason.starts_with(LOST_FILES))
    }

    pub(super) fn repaired(&mut self, method: Method) {
        (self.last_method, self.failed_rewinds) = (Some(method), 0);
        (self.damage, self.is_clean) = (None, false);
        (self.unsaved, self.is_given_up) = (None, false);
    }
}

impl Turn {
    /// Forgets the failures that are over. Returns the orders that still hold.
    pub(super) fn remember(&mut self, seen: &Observation) -> Next<Orders> {
        let Observation { situation, health, .. } = seen;
        let (memory, mut orders) = (&mut self.memory, seen.orders);
        memory.has_seen_server |= situation.server == ServerState::Running;
        if health.is_working {
            (memory.damage, memory.last_method) = (None, None);
        }
        // The disk may have been mounted meanwhile.
        if memory.has_lost_files() && !health.has_lost_files {
            memory.damage = None;
        }
        // The repair after a switchover is no repetition of the last one.
        let is_primary = health.is_working && situation.node.is_some_and(|it| it.primary == it.id);
        if is_primary || health.is_stable {
            memory.repairs.reset();
        }
        if health.is_stable {
            memory.starts.reset();
        }
        // A promotion of this site is a decision, too.
        if memory.trouble == Some(Cause::AfterPromotion)
            && situation.node.is_some_and(|it| it.is_current && !it.in_standby_site)
        {
            self.report(None)?;
        }
        // A start by other means cancels the stop.
        if situation.server == ServerState::Running && std::mem::take(&mut orders.stopped) {
            self.note(Note::Stopped(false))?;
        }
        self.remember_commits(seen)?;
        self.clean_up(seen)?;
        Ok(orders)
    }

    fn remember_commits(&mut self, seen: &Observation) -> Next<()> {
        let Observation { situation, orders, health, .. } = seen;
        let memory = &mut self.memory;
        // No plan lists the WAL of a stopped server.
        memory.is_given_up &= !(orders.paused && situation.server == ServerState::Stopped);
        let Some(commits) = health.commits else { return Ok(()) };
        memory.is_given_up = match commits.endless_pause {
            Some(is_endless) => situation.is_standby && is_endless,
            None => memory.is_given_up && !commits.are_of_cluster,
        };
        if commits.are_of_cluster && memory.unsaved.take().is_some() {
            self.report(None)?;
        }
        if commits.are_of_cluster && health.had_synchronous_commits != commits.are_synchronous {
            self.note(Note::SynchronousCommits(commits.are_synchronous))?;
        }
        Ok(())
    }

    /// Removes old copies once the server is stable. From then on, or once the server has written
    /// data itself, a copy is kept if another one replaces it.
    fn clean_up(&mut self, Observation { situation, health, .. }: &Observation) -> Next<()> {
        let has_written = situation.server == ServerState::Running && !situation.is_standby;
        if health.is_untested_copy && (health.is_stable || has_written) {
            self.note(Note::CopyIsTested)?;
        }
        if health.has_unproven_methods && (health.is_working || health.is_held_back) {
            self.note(Note::MethodsAreProven)?;
        }
        let is_pending = situation.stage != Stage::None || situation.is_joining;
        if health.is_stable && !is_pending && !std::mem::replace(&mut self.memory.is_clean, true) {
            // The next repair tries again.
            let _ = self.facts.attempt(Step::RemoveOldCopies)?;
        }
        Ok(())
    }
}
