//! One turn of the loop that changes the server. It does what a user has requested, or else the one
//! action that leads towards what the Raft log has decided. The next observation shows whether the
//! action has succeeded. ramd and the simulator only execute its steps.

mod commands;
mod memory;
mod step;

pub use commands::Command;
pub use memory::{Commits, Health, Memory};
pub use step::{Awaited, Note, Step};

use std::time::Duration;

use super::diagnosis::{self, Diagnosis};
use super::policy::{Action, Orders, ServerState, Situation, decide};
use super::{Cause, Facts, Fault, Goal, Known, Method, Next, Outcome, Question, Request, Search};
use super::{Shutdown, Stage, caught, rejoin, start};
use crate::bugs::{self, Bug};
use crate::server::{Failure, LOST_FILES};
use memory::Damage;

/// A restart that has not restored the logins is repeated after this time.
const CURE_EVERY: Duration = Duration::from_secs(600);

/// Why the loop makes a turn.
#[derive(Clone, Debug)]
pub enum Event {
    /// ramd has started.
    Beginning {
        /// The end of the last ramd has interrupted a copy that a user had requested.
        resumes_copy: bool,
        /// The server ran as a standby during that copy, and is down now.
        lacks_old_server: bool,
    },
    /// A user requests this. The text says who.
    Command(Command, String),
    /// The server has been observed since the last action.
    Observation(Box<Observation>),
}

/// What ramd knows at the beginning of a turn.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The time on `CLOCK_BOOTTIME`.
    pub now_ns: u64,
    /// The server and its node. The turn adds what it remembers.
    pub situation: Situation,
    /// What users have ordered.
    pub orders: Orders,
    /// How well the server works.
    pub health: Health,
}

/// The end of a turn.
#[derive(Clone, Debug)]
pub struct Turned {
    /// For the next turn.
    pub memory: Memory,
    /// The action that an observation has led to.
    pub action: Option<Action>,
    /// What was done, or why it has failed.
    pub outcome: Known<String>,
}

/// The next step of a turn. A turn never fails, so that its memory is never lost.
pub fn next(memory: &Memory, event: &Event, facts: &Facts) -> Next<Turned> {
    let mut turn = Turn { memory: memory.clone(), facts: facts.clone(), action: None, now_ns: 0 };
    let outcome = caught(match event {
        &Event::Beginning { resumes_copy: true, lacks_old_server } => {
            turn.resume_copy(lacks_old_server)
        }
        Event::Beginning { .. } => Ok(String::new()),
        Event::Command(command, requester) => turn.obey(*command, requester),
        Event::Observation(seen) => turn.reconcile(seen).map(|()| String::new()),
    })?;
    Ok(Turned { memory: turn.memory, action: turn.action, outcome })
}

struct Turn {
    memory: Memory,
    facts: Facts,
    action: Option<Action>,
    /// The time of the observation.
    now_ns: u64,
}

impl Turn {
    fn reconcile(&mut self, seen: &Observation) -> Next<()> {
        self.now_ns = seen.now_ns;
        let orders = self.remember(seen)?;
        let is_cure_due = |at_ns| self.now_ns >= at_ns + CURE_EVERY.as_nanos() as u64;
        let may_cure = self.memory.restored_logins_ns.is_none_or(is_cure_due);
        let situation = Situation {
            unusable_data: self.memory.damage.as_ref().map(|it| it.reason.clone()),
            without_logins: seen.situation.without_logins.filter(|_| may_cure),
            ..seen.situation.clone()
        };
        if orders.paused && situation.node.is_none() {
            self.check_pause()?;
            if situation.server == ServerState::Stopped {
                self.report_ending()?;
            }
        }
        let action = self.action.insert(decide(&situation, &orders)).clone();
        if let Some(fault) = self.memory.unsaved.clone() {
            self.report(Some(fault.clone()))?;
            if matches!(action, Action::Start(_) | Action::Rejoin(_) | Action::CheckStandby(_)) {
                return self.show("watch", fault.message);
            }
        }
        self.perform(action, &situation)
    }

    fn perform(&mut self, action: Action, situation: &Situation) -> Next<()> {
        let after = |shutdown| {
            move |this: &mut Turn| {
                this.facts.stop(shutdown)?;
                start::start(&mut this.facts, false)
            }
        };
        match action {
            Action::Watch(reason) => self.show("watch", reason),
            Action::Start(_) if self.has_missed_pause()? => Ok(()),
            Action::Start(reason) => {
                self.examine_ending(situation)?;
                self.start(&reason)
            }
            Action::Restart(reason) => self.restart(&reason, after(Shutdown::Immediate)),
            Action::RestoreLogins => {
                self.memory.restored_logins_ns = Some(self.now_ns);
                self.restart("new sessions fail on the server", Turn::restart_in_order)
            }
            Action::ChangeSettings(reason) => self.restart(&reason, Turn::restart_in_order),
            Action::Demote => {
                self.memory.starts.reset();
                self.restart("this cluster is a standby site now", Turn::demote)
            }
            Action::EndShutdown => {
                self.restart("the shutdown of the server does not end", after(Shutdown::Prompt))
            }
            Action::EndPassphraseCommand if !self.memory.starts.allows(self.now_ns) => Ok(()),
            Action::EndPassphraseCommand => {
                self.memory.starts.schedule(self.now_ns);
                self.facts.run(Step::EndPassphraseCommand)
            }
            Action::Stop(reason) => self.act("stop", &reason, Turn::stop).map(drop),
            Action::Rejoin(reason) => self.rejoin(&reason, Goal::Standby),
            Action::CheckStandby(reason) => self.check_standby(&reason),
            Action::Join if !self.memory.repairs.allows(self.now_ns) => Ok(()),
            Action::Join => {
                let joined = caught(self.act("join", "this node joins a cluster", Turn::join))?;
                let now_ns = self.now()?;
                self.memory.repairs.schedule(now_ns);
                Ok(joined.map(drop)?)
            }
        }
    }

    // ---- what users see ----

    /// Executes an action, and records its result.
    fn act(
        &mut self,
        name: &'static str,
        reason: &str,
        action: impl FnOnce(&mut Turn) -> Next<String>,
    ) -> Next<String> {
        self.facts.run(Step::Begin(name, reason.to_owned()))?;
        let result = caught(action(self))?;
        self.facts.run(Step::End(result.clone()))?;
        self.report(result.clone().err())?;
        Ok(result?)
    }

    fn show(&mut self, name: &'static str, reason: String) -> Next<()> {
        self.facts.run(Step::Show(name, reason))
    }

    fn report(&mut self, error: Option<Fault>) -> Next<()> {
        self.memory.trouble = error.as_ref().map(|it| it.cause);
        self.facts.run(Step::Report(error))
    }

    fn now(&mut self) -> Next<u64> {
        Ok(self.facts.times.to(Step::Now.into())??)
    }

    // ---- pauses ----

    /// Whether another member knows of a pause that began after the server was last observed.
    fn has_missed_pause(&mut self) -> Next<bool> {
        Ok(self.memory.starts.allows(self.now_ns)
            && !bugs::on(Bug::PauseMissed)
            && self.facts.holds(Step::IsPaused { is_urgent: self.memory.has_seen_server })?
            && self.facts.attempt(Step::Note(Note::Paused(true)))?.is_ok())
    }

    /// The cluster may have been resumed while this server was down.
    fn check_pause(&mut self) -> Next<()> {
        if self.now_ns >= self.memory.next_pause_check_ns {
            self.memory.next_pause_check_ns = self.now_ns + self.memory.retry_ns;
            if self.facts.truths.to(Step::IsPaused { is_urgent: false }.into())? == Ok(false) {
                self.note(Note::Paused(false))?;
            }
        }
        Ok(())
    }

    /// The next turn repeats a note that has failed.
    fn note(&mut self, note: Note) -> Next<()> {
        self.facts.attempt(Step::Note(note)).map(drop)
    }

    // ---- starts ----

    /// Reports why the replay has ended the server, which may be long after a successful start.
    fn report_ending(&mut self) -> Next<Option<(Failure, String)>> {
        let ending = self.facts.endings.to(start::Step::Ending.into())?.ok().flatten();
        let Some(ending) = ending.filter(|it| it.kind != Failure::Start) else { return Ok(None) };
        let message = format!("its replay has failed: {}", ending.message);
        if self.memory.trouble.is_none() {
            self.report(Some(Fault::of(Cause::Other, &message)))?;
        }
        Ok(Some((ending.kind, message)))
    }

    /// A former primary whose replay fails needs a repair in any case, so it does not wait for an
    /// administrator.
    fn examine_ending(&mut self, situation: &Situation) -> Next<()> {
        let Some((kind, reason)) = self.report_ending()? else { return Ok(()) };
        let was_primary = self.memory.last_method == Some(Method::Rewind) || situation.is_restoring;
        if was_primary && kind != Failure::Space && self.search()? == Some(true) {
            self.memory.next_search_ns = 0;
            self.memory.damage = Some(Damage { reason, is_beyond_rewind: kind == Failure::Data });
        }
        Ok(())
    }

    fn start(&mut self, reason: &str) -> Next<()> {
        // Retry as soon as the WAL disk is mounted, so that `status` stops advising `reinit`.
        if self.memory.trouble == Some(Cause::NoWalDisk)
            && self.facts.attempt(start::Step::Check(start::Check::WalDisk))?.is_ok()
        {
            self.memory.starts.reset();
        }
        if !self.memory.starts.allows(self.now_ns) {
            return Ok(());
        }
        // If the source was demoted during the rewind, the server may never become consistent.
        let is_brief = self.memory.last_method == Some(Method::Rewind);
        let start = |this: &mut Turn| start::start(&mut this.facts, is_brief);
        let started = caught(self.act("start", reason, start))?;
        let now_ns = self.now()?;
        self.memory.starts.schedule(now_ns);
        match started.map_err(|fault| fault.cause) {
            Err(Cause::LostData) => {
                let ending = self.facts.endings.to(start::Step::Ending.into())??;
                let reason = ending.map(|it| it.message).unwrap_or_default();
                self.memory.damage = Some(Damage { reason, is_beyond_rewind: true });
            }
            Err(Cause::FailedStart) => {
                self.facts.find_primary(Search::Known)?;
                let (_, progress) = self.prepare(Goal::Standby, reason)?;
                if let Some(reason) = diagnosis::examine_start(&mut self.facts, &progress)? {
                    self.memory.damage = Some(Damage { reason, is_beyond_rewind: false });
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn restart(&mut self, reason: &str, how: impl FnOnce(&mut Turn) -> Next<String>) -> Next<()> {
        if !self.memory.starts.allows(self.now_ns) {
            return Ok(());
        }
        let restarted = caught(self.act("restart", reason, how))?;
        let now_ns = self.now()?;
        self.memory.starts.schedule(now_ns);
        Ok(restarted.map(drop)?)
    }

    /// Makes a new member: copies the primary, starts the copy, and adds the node to the cluster.
    fn join(&mut self) -> Next<String> {
        const REASON: &str = "this node joins the cluster";
        let copy = |this: &mut Turn| {
            this.facts.find_primary(Search::ThroughMember)?;
            this.facts.primary.clone()?;
            let (request, progress) = this.prepare(Goal::Copy, REASON)?;
            rejoin::attempt(&request, &mut this.facts, &progress, &mut 0).map(drop)
        };
        if self.prepare(Goal::Copy, REASON)?.1.stage == Stage::Replacing {
            self.facts.run(super::Step::Swap)?;
        }
        if !self.facts.ask(Question::HasData)?? || self.facts.holds(Question::LacksControl)? {
            copy(self)?;
        }
        loop {
            self.facts.run(Step::AdoptSettings)?;
            let Err(fault) = caught(start::start(&mut self.facts, false))? else { break };
            // A backup may lack its WAL. Each further copy has another method.
            let (_, progress) = self.prepare(Goal::Copy, REASON)?;
            if !start::is_failed_start(&fault) || progress.unproven_methods.is_empty() {
                return Err(fault.into());
            }
            copy(self)?;
        }
        Ok(self.facts.texts.to(Step::Enter.into())??)
    }

    // ---- repairs ----

    /// Whether there is a primary. `None`: the next search or the next attempt is not due yet.
    fn search(&mut self) -> Next<Option<bool>> {
        if !self.memory.repairs.allows(self.now_ns) || self.now_ns < self.memory.next_search_ns {
            return Ok(None);
        }
        self.memory.next_search_ns = self.now_ns + self.memory.retry_ns;
        self.facts.find_primary(Search::Named).map(Some)
    }

    fn prepare(&mut self, goal: Goal, reason: &str) -> Next<(Request, super::Progress)> {
        Ok(self.facts.requests.to(Step::Prepare(goal, reason.to_owned()).into())??)
    }

    /// Makes the server a standby, if another node is the primary.
    fn rejoin(&mut self, reason: &str, goal: Goal) -> Next<()> {
        if self.search()?.is_none() {
            return Ok(());
        }
        let (request, progress) = self.prepare(goal, reason)?;
        let memory = &mut self.memory;
        if request.is_beyond_rewind {
            memory.damage = Some(Damage { reason: LOST_FILES.to_owned(), is_beyond_rewind: true });
        }
        let request = Request {
            is_beyond_rewind: memory.damage.as_ref().is_some_and(|it| it.is_beyond_rewind),
            is_given_up: request.is_given_up || memory.is_given_up,
            cannot_start: memory.damage.is_some(),
            last_method: memory.last_method,
            failed_rewinds: memory.failed_rewinds,
            ..request
        };
        let outcome = caught(self.repair(&request, &progress))?;
        if let Ok(Outcome::Wait(why)) = outcome {
            return self.show("wait", format!("{reason}; {why}"));
        }
        let now_ns = self.now()?;
        self.memory.repairs.schedule(now_ns);
        outcome?;
        self.memory.starts.reset();
        self.start("the server is now a standby")
    }

    /// Makes one attempt, and remembers what it has shown.
    fn repair(&mut self, request: &Request, progress: &super::Progress) -> Next<Outcome> {
        let memory = &mut self.memory;
        let failures = &mut memory.failed_rewinds;
        let outcome = caught(rejoin::attempt(request, &mut self.facts, progress, failures))?;
        match &outcome {
            Ok(Outcome::Wait(_)) => return Ok(outcome?),
            Ok(Outcome::Repaired(method)) => memory.repaired(*method),
            Err(fault) if fault.cause == Cause::Unsaved => memory.unsaved = Some(fault.clone()),
            // The commands by which a user decides need a running server.
            Err(fault) if fault.cause == Cause::AfterPromotion => memory.damage = None,
            // The next start may succeed.
            Err(fault) if fault.cause == Cause::LastOfSite => memory.damage = None,
            Err(_) => {}
        }
        self.facts.run(Step::Attempted(outcome.clone().map(drop)))?;
        self.report(outcome.clone().err())?;
        Ok(outcome?)
    }

    /// Repairs a standby that receives no WAL, if it can never follow the primary.
    fn check_standby(&mut self, reason: &str) -> Next<()> {
        if self.search()?.is_none() {
            return Ok(());
        }
        let examine = |facts: &mut Facts| {
            facts.primary.clone()?;
            let recovery = facts.recoveries.to(Step::Recovery.into())??;
            diagnosis::examine_standby(facts, &recovery)
        };
        let state = match caught(examine(&mut self.facts))? {
            Ok(Diagnosis::Needs(goal, cause)) => {
                self.memory.next_search_ns = 0;
                return self.rejoin(&format!("{reason}: {cause}"), goal);
            }
            Ok(Diagnosis::Healthy(state)) => state.to_owned(),
            Err(fault) => fault.message,
        };
        self.show("watch", format!("{reason}: {state}"))
    }
}
