//! The restart of several servers, one after the other. Its record is in the Raft log, and each
//! ramd derives its next step from that. The node whose server is due does the work; the others
//! only end the restart if that node is lost.

use super::{Answers, Cause, Fault, Known};
use crate::bugs::{self, Bug};
use crate::text::one_line;

type Next<T> = super::Next<T, Step>;

/// The time that a restart of a server is expected to need at most.
pub const RESTART_MS: u64 = 300_000;
/// How long the starts of a server may fail, or a request may be refused for the moment.
const FAILING_MS: u64 = 20_000;
/// How long the ramd whose server is due may be silent. systemd restarts it much earlier.
const SILENT_MS: u64 = 60_000;
/// How long the standbys get to return to a primary that was restarted in place.
const FOLLOWING_MS: u64 = 10_000;
/// The record has to fit into a value of the store, so it has only the latest results.
const RESULTS_MAX: usize = 8;
const TEXT_BYTES_MAX: usize = 400;

const REPEAT: &str = "The primary has moved meanwhile. Repeat the command if it is still due.";
const STATUS: &str = "`pgraftctl status` shows the reason.";

/// The record of a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize), serde(default))]
pub struct Restart {
    /// Chosen by its requester.
    pub id: u64,
    /// Increases with each change of the record.
    pub serial: u64,
    /// The servers in their order.
    pub tasks: Vec<Task>,
    /// How many of them are done.
    pub done: usize,
    /// How far the next one is.
    pub phase: Phase,
    /// The standbys that have worked before the primary was restarted in place.
    pub standbys: Vec<u32>,
    /// The pause of automatic failover that belongs to this restart.
    pub pause: Option<Pause>,
    /// A switchover may destroy slots and the rows of unlogged tables.
    pub may_destroy: bool,
    /// A user wants no further server to be restarted.
    pub is_canceled: bool,
    /// What the latest tasks have done, each with its index.
    pub results: Vec<(usize, String)>,
    /// Why it has ended early.
    pub failure: Option<Failure>,
}

/// The restart of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize))]
pub struct Task {
    /// The id of its node.
    pub node: u32,
    /// How it is restarted.
    pub kind: Kind,
}

/// How a server is restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "ramd", serde(rename_all = "snake_case"))]
pub enum Kind {
    /// A standby, which has to stream again before the next server is due.
    Standby,
    /// A server that no other depends on: the only one, or the leader of a standby site.
    Plain,
    /// The primary, while automatic failover is paused.
    InPlace,
    /// The primary hands its role over, and its ramd restarts it as a standby.
    Switchover,
}

/// How far a task is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "ramd", serde(rename_all = "snake_case"))]
pub enum Phase {
    /// Its node has not taken it up yet.
    #[default]
    Due,
    /// The server may be stopped. It is restarted once it has another postmaster than this one.
    Begun(Option<i32>),
    /// The server has been restarted, but does not do its work yet.
    Returning,
    /// The primary accepts writes again, and its standbys have to replay the WAL up to here.
    Following(u64),
}

/// A pause for a time. Its end identifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize))]
pub struct Pause {
    /// In milliseconds since 1970.
    pub ends_unix_ms: u64,
    /// The end of the shorter pause of a user that it has replaced; 0 if there was none.
    pub former_unix_ms: u64,
}

/// Why a restart has ended early.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize))]
pub struct Failure {
    /// In the style of PostgreSQL's messages.
    pub message: String,
    /// What the user can do; may be empty.
    pub hint: String,
    /// A server or a ramd has not come back in time.
    pub is_timeout: bool,
}

impl Restart {
    /// The task that is due. `None`: the restart has ended, and has left no pause.
    pub fn task(&self) -> Option<Task> {
        self.tasks
            .get(self.done)
            .copied()
            .filter(|_| self.failure.is_none() || self.pause.is_some())
    }
}

/// The cluster as this node sees it.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The id of this node.
    pub own: u32,
    /// The process id of its postmaster.
    pub postmaster: Option<i32>,
    /// The time, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The primary in the log; `None` also in a standby site.
    pub primary: Option<u32>,
    /// The end of the pause of automatic failover; `u64::MAX` if it has none.
    pub pause: Option<u64>,
    /// The members that have a server.
    pub servers: Vec<Server>,
}

/// A member in a [`View`].
#[derive(Clone, Debug, Default)]
pub struct Server {
    /// The id of its node.
    pub id: u32,
    /// Its name for people.
    pub name: String,
    /// Its ramd answers.
    pub has_ramd: bool,
    /// It accepts connections.
    pub is_up: bool,
    /// It has no postmaster.
    pub is_stopped: bool,
    /// It is a standby that streams, and whose node answers the leader.
    pub takes_part: bool,
    /// Its node hears no leader, or it does not get the WAL of the primary.
    pub is_cut_off: bool,
    /// It accepts writes.
    pub writes: bool,
    /// Its last start has failed, or it runs out of reach.
    pub fails: bool,
    /// It is behind on purpose.
    pub is_held_back: bool,
    /// It may become the primary.
    pub is_candidate: bool,
    /// The end of the WAL that it has written or replayed.
    pub lsn: Option<u64>,
}

impl View {
    pub(super) fn server(&self, id: u32) -> Option<&Server> {
        self.servers.iter().find(|it| it.id == id)
    }

    fn name(&self, id: u32) -> String {
        self.server(id).map_or_else(|| format!("node{id}"), |it| it.name.clone())
    }
}

/// How long this ramd has seen conditions of the present phase, in milliseconds. The clocks of the
/// nodes may differ, so the record has no times for that.
#[derive(Clone, Debug, Default)]
pub struct Timers {
    phase: (u64, usize, Phase),
    now_ms: u64,
    since_ms: u64,
    /// A failed start counts from its first time, because the next attempt hides it.
    failing_since_ms: Option<u64>,
    silent_since_ms: Option<u64>,
}

impl Timers {
    /// Must precede each turn. `now_ms` is from a clock that is never set.
    pub fn observe(&mut self, record: &Restart, view: &View, now_ms: u64) {
        let phase = (record.id, record.done, record.phase);
        if self.phase != phase || self.now_ms == 0 {
            *self = Timers { phase, since_ms: now_ms, ..Timers::default() };
        }
        self.now_ms = now_ms;
        let server = record.task().and_then(|task| view.server(task.node));
        if server.is_some_and(|it| it.fails) {
            self.failing_since_ms.get_or_insert(now_ms);
        }
        let is_silent = !server.is_some_and(|it| it.has_ramd);
        self.silent_since_ms = self.silent_since_ms.or(Some(now_ms)).filter(|_| is_silent);
    }

    fn has_lasted(&self, since_ms: Option<u64>, ms: u64) -> bool {
        since_ms.is_some_and(|since_ms| self.now_ms >= since_ms + ms)
    }

    fn phase_has_lasted(&self, ms: u64) -> bool {
        self.has_lasted(Some(self.since_ms), ms)
    }
}

/// A step of a turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Replace the record by this one. It fails if the record has changed meanwhile.
    Write(Box<Restart>),
    /// Pause automatic failover until this time, or resume it.
    Pause(Option<u64>),
    /// Restart the server of this node.
    Restart,
    /// Hand the role of this primary over. It fails with [`Cause::Unsaved`] if that would destroy
    /// something which the user has not given up.
    Switchover,
    /// Fail if the server of the first node keeps failing to log in at that of the second.
    CheckLogin(u32, u32),
}

/// The answer to each step is what it has done.
pub type Facts = Answers<String>;

/// The next step of this node. After an error, and after a turn without one, the caller looks at
/// the record and the cluster again.
pub fn next(record: &Restart, view: &View, timers: &Timers, facts: &Facts) -> Next<()> {
    let Some(task) = record.task() else { return Ok(()) };
    let name = view.name(task.node);
    let mut turn = Turn { record: record.clone(), task, name, view, timers, facts: facts.clone() };
    match record.phase {
        _ if task.node != view.own => turn.oversee(),
        _ if record.failure.is_some() => turn.end_pause().and_then(|()| turn.write()),
        Phase::Due => turn.begin(),
        Phase::Begun(postmaster) => turn.restart(postmaster),
        Phase::Returning => turn.await_return(),
        Phase::Following(lsn) => turn.await_standbys(lsn),
    }
}

struct Turn<'a> {
    record: Restart,
    task: Task,
    /// The name of the task's node.
    name: String,
    view: &'a View,
    timers: &'a Timers,
    facts: Facts,
}

impl Turn<'_> {
    fn attempt(&mut self, step: Step) -> Next<Known<String>> {
        self.facts.to(step)
    }

    fn write(&mut self) -> Next<()> {
        self.record.serial += 1;
        Ok(self.attempt(Step::Write(self.record.clone().into()))?.map(drop)?)
    }

    fn enter(&mut self, phase: Phase) -> Next<()> {
        self.record.phase = phase;
        self.write()
    }

    fn finish(&mut self) -> Next<()> {
        self.record.done += 1;
        self.enter(Phase::Due)
    }

    fn add_result(&mut self, text: &str) {
        let results = &mut self.record.results;
        results.push((self.record.done, one_line(text, TEXT_BYTES_MAX)));
        results.drain(..results.len().saturating_sub(RESULTS_MAX));
    }

    fn end(&mut self, message: &str, hint: &str, is_timeout: bool) -> Next<()> {
        let [message, hint] = [message, hint].map(|text| one_line(text, 2 * TEXT_BYTES_MAX));
        self.record.failure = Some(Failure { message, hint, is_timeout });
        self.write()
    }

    fn refuse(&mut self, message: String, hint: &str) -> Next<()> {
        self.end(&message, hint, false)
    }

    /// The restart of a primary in place is completed first. The server may be stopping, and
    /// without the pause a standby would replace it, which empties unlogged tables.
    fn is_to_cancel(&self) -> bool {
        self.record.is_canceled && self.record.pause.is_none()
    }

    fn cancel(&mut self) -> Next<()> {
        self.refuse(format!("the restart was canceled at {}", self.name), "")
    }

    fn give_up(&mut self) -> Next<()> {
        let name = &self.name;
        let why = format!(
            "{name} does not take part in the cluster again; no further server was restarted"
        );
        self.end(&why, STATUS, true)
    }

    /// The part of a node whose server is not due.
    fn oversee(&mut self) -> Next<()> {
        let (name, silent_since_ms) = (self.name.clone(), self.timers.silent_since_ms);
        if silent_since_ms.is_none() || bugs::on(Bug::RestartNotOverseen) {
            Ok(())
        } else if self.record.failure.is_some() {
            self.end_pause().and_then(|()| self.write())
        } else if self.is_to_cancel() {
            self.cancel()
        } else if self.view.server(self.task.node).is_none() {
            self.refuse(format!("{name} was removed from the cluster"), "Repeat the command.")
        } else if self.timers.has_lasted(silent_since_ms, SILENT_MS) {
            let why =
                format!("the ramd of {name} does not answer; no further server was restarted");
            self.end(&why, "Start it, and repeat the command.", true)
        } else {
            Ok(())
        }
    }

    /// Why the server must not be stopped now, with a hint.
    fn obstacle(&self) -> Option<(String, &'static str)> {
        let (name, is_primary) = (&self.name, self.view.primary == Some(self.task.node));
        Some(match self.task.kind {
            Kind::Standby if is_primary => {
                (format!("{name} has become the primary, and was not restarted"), REPEAT)
            }
            Kind::InPlace if !is_primary => (format!("{name} is no longer the primary"), REPEAT),
            // During a pause, ramd would not make the former primary a standby.
            Kind::Switchover if is_primary && self.view.pause.is_some() => (
                format!("{name} was not restarted, because automatic failover is paused"),
                "First run `pgraftctl resume`.",
            ),
            _ => return None,
        })
    }

    fn begin(&mut self) -> Next<()> {
        let view = self.view;
        if self.record.is_canceled {
            return self.cancel();
        } else if let Some((why, hint)) = self.obstacle() {
            return self.refuse(why, hint);
        }
        if self.task.kind == Kind::Switchover && view.primary != Some(view.own) {
            // Another server has taken over, perhaps long ago.
            self.record.tasks[self.record.done].kind = Kind::Standby;
        }
        let working = view.servers.iter().filter(|it| it.takes_part).map(|it| it.id);
        self.record.standbys = working.filter(|_| self.task.kind == Kind::InPlace).collect();
        self.enter(Phase::Begun(view.postmaster))
    }

    fn restart(&mut self, former: Option<i32>) -> Next<()> {
        let (view, kind) = (self.view, self.task.kind);
        let is_done = match kind {
            Kind::Switchover => view.primary != Some(view.own),
            _ => view.postmaster.is_some_and(|now| Some(now) != former),
        };
        if is_done && !bugs::on(Bug::RestartRepeated) {
            return self.enter(Phase::Returning);
        } else if self.is_to_cancel() && view.postmaster.is_some() {
            return self.cancel();
        } else if let Some((why, hint)) = self.obstacle() {
            return self.refuse(why, hint);
        } else if self.timers.phase_has_lasted(RESTART_MS) {
            return self.give_up();
        } else if kind == Kind::InPlace && !self.is_paused() {
            return self.pause();
        }
        // After a start, a node first shows an old part of the log.
        self.write()?;
        let step = if kind == Kind::Switchover { Step::Switchover } else { Step::Restart };
        match self.attempt(step)? {
            Ok(done) => {
                self.add_result(&done);
                self.enter(Phase::Returning)
            }
            Err(Fault { cause: Cause::Unsaved, message, .. }) if kind == Kind::Switchover => {
                self.add_result(&format!("{} remains the primary, because {message}", self.name));
                self.record.tasks[self.record.done].kind = Kind::InPlace;
                self.enter(Phase::Due)
            }
            Err(fault) if fault.cause == Cause::Exiting => Err(fault.into()),
            Err(fault)
                if fault.cause == Cause::Busy && !self.timers.phase_has_lasted(FAILING_MS) =>
            {
                Err(fault.into())
            }
            Err(Fault { message, hint, .. }) => self.refuse(message, hint.trim()),
        }
    }

    /// Whether automatic failover is paused for long enough.
    fn is_paused(&self) -> bool {
        let needed_ms = self.view.unix_ms + RESTART_MS / 2;
        self.view.pause >= Some(needed_ms) || bugs::on(Bug::RestartWithoutPause)
    }

    /// The record names the pause before it begins, so that it is never left without an owner.
    fn pause(&mut self) -> Next<()> {
        let (own, present) = (self.record.pause, self.view.pause.unwrap_or(0));
        let former = own.filter(|it| it.ends_unix_ms == present).map(|it| it.former_unix_ms);
        let ends_unix_ms = self.view.unix_ms + RESTART_MS;
        self.record.pause = Some(Pause { ends_unix_ms, former_unix_ms: former.unwrap_or(present) });
        self.write()?;
        Ok(self.attempt(Step::Pause(Some(ends_unix_ms)))?.map(drop)?)
    }

    /// A pause that a user has begun meanwhile stays.
    fn end_pause(&mut self) -> Next<()> {
        let is_own = |it: &Pause| {
            self.view.pause == Some(it.ends_unix_ms) || bugs::on(Bug::ForeignPauseEnded)
        };
        if let Some(own) = self.record.pause.take().filter(is_own) {
            let former = Some(own.former_unix_ms).filter(|ends| *ends > self.view.unix_ms);
            self.attempt(Step::Pause(former))??;
        }
        Ok(())
    }

    fn await_return(&mut self) -> Next<()> {
        let (view, own) =
            (self.view, self.view.server(self.task.node).cloned().unwrap_or_default());
        let primary = view.primary.and_then(|id| view.server(id));
        let is_primary = view.primary == Some(own.id);
        // A standby cannot stream from a stopped primary. With further tasks it has to wait
        // nevertheless, because the primary may have crashed, and the failover needs the next one.
        let is_last = self.record.done + 1 == self.record.tasks.len();
        let need_not_stream = is_primary || (is_last && primary.is_some_and(|it| it.is_stopped));
        // The leader may have last heard from the stand-in of the node, and not from its server.
        let streams = own.takes_part && (is_last || own.is_held_back || !own.is_cut_off);
        let is_back = streams || (own.is_up && need_not_stream) || bugs::on(Bug::ReturnNotAwaited);
        let keeps_failing =
            own.fails && self.timers.has_lasted(self.timers.failing_since_ms, FAILING_MS);
        match self.task.kind {
            Kind::Plain => self.finish(),
            Kind::InPlace if let Some((why, hint)) = self.obstacle() => self.refuse(why, hint),
            Kind::InPlace if let Some(lsn) = own.lsn.filter(|_| own.writes) => {
                self.end_pause()?;
                self.enter(Phase::Following(lsn))
            }
            Kind::Standby if is_back => {
                // The other servers may have the same error in their files.
                if let Some(primary) = primary.filter(|_| own.is_candidate && !is_primary)
                    && !self.can_log_in(primary.id)?
                {
                    return Ok(());
                }
                self.finish()
            }
            Kind::Switchover if is_back => self.finish(),
            _ if self.is_to_cancel() => self.cancel(),
            _ if keeps_failing || self.timers.phase_has_lasted(RESTART_MS) => self.give_up(),
            _ => Ok(()),
        }
    }

    /// Ends the restart if this node could not follow the restarted server.
    fn can_log_in(&mut self, node: u32) -> Next<bool> {
        if self.attempt(Step::CheckLogin(node, self.task.node))?.is_ok() {
            return Ok(true);
        }
        let (from, name) = (self.view.name(node), &self.name);
        let why = format!(
            "{from} cannot connect to {name} after its restart; no further server was restarted"
        );
        self.refuse(why, "`pgraftctl doctor` shows the reason.").map(|()| false)
    }

    /// Commits may wait for the standbys, and they learn the primary's new limits from its WAL.
    fn await_standbys(&mut self, lsn: u64) -> Next<()> {
        let has_replayed = |it: &Server| it.takes_part && (it.lsn >= Some(lsn) || it.is_held_back);
        let standbys = self.view.servers.iter().filter(|it| self.record.standbys.contains(&it.id));
        let late = Vec::from_iter(standbys.filter(|it| !has_replayed(it)).map(|it| it.id));
        let Some(&first) = late.first() else { return self.finish() };
        if !self.timers.phase_has_lasted(FOLLOWING_MS) || !self.can_log_in(first)? {
            return Ok(());
        }
        let later = &self.record.tasks[self.record.done + 1..];
        match later.iter().find(|it| late.contains(&it.node)) {
            None => self.finish(),
            Some(_) if self.record.is_canceled => self.cancel(),
            Some(task) if self.timers.phase_has_lasted(RESTART_MS) => {
                self.name = self.view.name(task.node);
                self.give_up()
            }
            Some(_) => Ok(()),
        }
    }
}
