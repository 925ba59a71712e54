//! What users request of the server. The automatic actions use some of these sequences, too.

use super::{Awaited, Note, Step, Turn};
use crate::repair::{self, Goal, Next, Question, Search, Shutdown, caught, start};

/// A command for the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Works also while the cluster is paused.
    Start,
    /// The server stays down until a user starts it.
    Stop,
    /// If ramd is killed in between, it starts the server later.
    Restart,
    /// Makes the server reload its configuration.
    Reload,
    /// Replaces the data of a standby by a new copy of the primary.
    Reinit,
    /// Restarts a primary as a standby, so that a recovery can give it a new timeline.
    Demote,
}

impl Command {
    /// The name in the history and in the API.
    pub fn name(self) -> &'static str {
        match self {
            Command::Start => "start",
            Command::Stop => "stop",
            Command::Restart => "restart",
            Command::Reload => "reload",
            Command::Reinit => "reinit",
            Command::Demote => "demote",
        }
    }
}

impl Turn {
    pub(super) fn obey(&mut self, command: Command, requester: &str) -> Next<String> {
        let reason = format!("requested by {requester}");
        self.memory.starts.reset();
        let action: fn(&mut Turn) -> Next<String> = match command {
            Command::Start => Turn::start_for_user,
            Command::Stop => |this| {
                this.facts.run(Step::Note(Note::Stopped(true)))?;
                this.stop()
            },
            Command::Restart => Turn::restart_and_prove,
            Command::Reload => |this| Ok(this.facts.texts.to(Step::Reload.into())??),
            Command::Demote => Turn::demote,
            Command::Reinit => {
                self.find_source()?;
                self.facts.run(Step::RecordPosition)?;
                return self.copy(&reason);
            }
        };
        self.act(command.name(), &reason, action)
    }

    fn start_for_user(&mut self) -> Next<String> {
        self.facts.run(Step::Note(Note::Stopped(false)))?;
        start::start(&mut self.facts, false)
    }

    pub(super) fn stop(&mut self) -> Next<String> {
        self.facts.run(Step::Drain)?;
        let done = self.facts.stop(Shutdown::Fast)?;
        Ok(match self.facts.texts.to(Step::FirstUnarchived.into())?.unwrap_or_default() {
            first if first.is_empty() => done,
            first => {
                format!("{done}; WARNING: its WAL from {first} on is not archived, so keep pg_wal")
            }
        })
    }

    pub(super) fn restart_in_order(&mut self) -> Next<String> {
        start::check_all(&mut self.facts)?;
        self.facts.run(Step::Drain)?;
        let was_running = self.facts.holds(Question::IsRunning)?;
        let stopped = self.facts.stop(Shutdown::ForRestart)?;
        let has_crashed = self.facts.control()?.is_ok_and(|it| !it.is_shut_down());
        let started = self.start_for_user()?;
        Ok(match was_running && has_crashed {
            true => format!("{started}; WARNING: it was {stopped}, which empties unlogged tables"),
            false => started,
        })
    }

    /// Fails if the server has not worked with its new settings, and runs with the former ones.
    fn restart_and_prove(&mut self) -> Next<String> {
        self.facts.run(Step::BeginProof)?;
        let moves = self.facts.truths.to(Step::Holds(Awaited::Address).into())? == Ok(false);
        let keeps_role = self.facts.holds(Step::Holds(Awaited::Writes))?
            && self.facts.setups.to(start::Step::Setup.into())??.is_paused;
        let mut done = self.restart_in_order()?;
        // Two nodes lose each other if one moves before it knows the new address of the other.
        if moves && !self.facts.holds(Step::Await(Awaited::Address))? {
            done += "; WARNING: the cluster has not recorded its new address yet";
        }
        if self.facts.holds(Step::AwaitProof)? {
            self.restart_in_order()?;
        }
        // `pgraftctl resume` waits until this restart returns. If that happened before the server
        // accepts writes again, automatic failover could promote a standby.
        if keeps_role {
            self.facts.holds(Step::Await(Awaited::Writes))?;
        }
        self.facts.run(Step::EndProof).map(|()| done)
    }

    /// Restarts the primary as a standby. The shutdown sends all WAL to the standbys, so that none
    /// needs a rewind.
    pub(super) fn demote(&mut self) -> Next<String> {
        // The other site may have been promoted by force.
        let _ = self.facts.attempt(repair::Step::KeepWal)?;
        self.facts.stop(Shutdown::Prompt)?;
        self.facts.run(repair::Step::KeepUnarchived)?;
        self.facts.run(repair::Step::ConfigureAlone)?;
        start::start(&mut self.facts, false)
    }

    fn find_source(&mut self) -> Next<()> {
        self.facts.find_primary(Search::Named)?;
        Ok(self.facts.primary.clone().map(drop)?)
    }

    /// Replaces the data of this standby by a new copy of the primary.
    fn copy(&mut self, reason: &str) -> Next<String> {
        let source = self.facts.texts.to(Step::PrepareCopy.into())??;
        let (request, progress) = self.prepare(Goal::Reinit, reason)?;
        let copied = caught(self.repair(&request, &progress))?;
        // Otherwise, `status` would show the cancellation as the reason for a stopped server.
        if copied.is_err() && self.facts.holds(Step::IsCopyCancelled)? {
            self.report(None)?;
        }
        copied?;
        let started = self.act("start", reason, Turn::start_for_user)?;
        Ok(format!("copied {source}; {started}"))
    }

    /// Takes up a copy that the end of ramd has interrupted, if another node is the primary.
    pub(super) fn resume_copy(&mut self, lacks_old_server: bool) -> Next<String> {
        const REASON: &str = "a requested copy was interrupted";
        self.facts.run(Step::Note(Note::CopyIsTakenUp))?;
        self.find_source()?;
        if lacks_old_server {
            // The history records a failure, and the copy replaces the server anyway.
            let start = |this: &mut Turn| start::start(&mut this.facts, false);
            let _ = caught(self.act("start", REASON, start))?;
            self.find_source()?;
        }
        self.copy(REASON)
    }
}
