//! The thread of ramd that executes a rolling restart, and the rules for that.

use pgraft::repair::rolling::{
    self, Facts, Failure, Kind, Phase, RESTART_MS, Restart, Server, Step,
};
use pgraft::repair::rolling::{Task, Timers, View};
use pgraft::repair::turn::{Command, Event};
use pgraft::repair::{Cause, Fault, Halt, Known};

use super::World;

pub const REQUESTER: &str = "a rolling restart";
/// No restart may wait longer for a node whose ramd is silent.
const SILENT_MS: u64 = 90_000;

/// What the thread has in its memory.
#[derive(Clone, Debug, Default)]
pub struct Runner {
    timers: Timers,
    /// The turn that is under way. The number is the serial that its next write expects.
    turn: Option<(Restart, View, Facts, u64)>,
    /// It has sent a command to the reconciler.
    waits: bool,
    pub outcome: Option<Known<String>>,
    /// The serial of the record, and since when the ramd that is due has been silent.
    silence: Option<(u64, u64)>,
}

impl Runner {
    pub fn is_busy(&self) -> bool {
        self.turn.is_some()
    }
}

/// What the rules remember of the restart of a site.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    /// A user has begun or ended a pause since it began.
    is_disturbed: bool,
    /// The present pause is that of a user.
    has_users_pause: bool,
    /// The primary keeps its role until this time.
    in_place_ms: u64,
    /// The standby that it has restarted, until that works again.
    away: Option<usize>,
    /// The tasks whose commands have succeeded.
    restarted: Vec<usize>,
}

fn busy<T>(message: &str) -> Known<T> {
    Err(Fault::of(Cause::Busy, message))
}

impl World {
    /// `pgraftctl restart --all`, whose end changes nothing.
    pub(super) fn begin_restart(&mut self, site: usize) {
        let log = &self.logs[site];
        if !self.has_majority(site) || log.is_restarting() {
            return;
        }
        let task = |at: usize, kind| Task { node: at as u32 + 1, kind };
        let standbys = self.members(site).into_iter().filter(|at| *at != log.named);
        let mut tasks = Vec::from_iter(standbys.map(|at| task(at, Kind::Standby)));
        let kind = match log.site.follows() || tasks.is_empty() {
            true => Kind::Plain,
            false => self.random.pick(&[Kind::InPlace, Kind::Switchover]),
        };
        let is_first = kind == Kind::InPlace && self.random.coin();
        tasks.insert(if is_first { 0 } else { tasks.len() }, task(log.named, kind));
        self.note(|| format!("a rolling restart begins: {tasks:?}"));
        let (id, serial) = (self.now_ms, log.restart.serial + 1);
        self.logs[site].restart = Restart { id, serial, tasks, ..Restart::default() };
        let has_users_pause = self.rules.restarts[site].has_users_pause;
        self.rules.restarts[site] = Watch { has_users_pause, ..Watch::default() };
    }

    pub(super) fn cancel_restart(&mut self, site: usize) {
        if self.has_majority(site) && self.logs[site].is_restarting() {
            let record = &mut self.logs[site].restart;
            (record.is_canceled, record.serial) = (true, record.serial + 1);
        }
    }

    /// `pgraftctl pause` or `resume`.
    pub(super) fn set_pause(&mut self, site: usize, end: Option<u64>) {
        if self.has_majority(site) {
            self.note(|| format!("a user sets the pause of site {site} to {end:?}"));
            self.logs[site].pause = end;
            let watch = &mut self.rules.restarts[site];
            (watch.is_disturbed, watch.has_users_pause, watch.in_place_ms) = (true, true, 0);
        }
    }

    /// Executes one step, so that ramd may be killed between any two.
    pub(super) fn continue_restart(&mut self, at: usize) {
        let turn = self.ramd(at).runner.turn.take();
        let Some((record, view, mut facts, mut serial)) = turn.or_else(|| self.look(at)) else {
            return;
        };
        let timers = &self.ramd(at).runner.timers;
        let Err(Halt::Do(step)) = rolling::next(&record, &view, timers, &facts) else { return };
        self.reach("restart", &step);
        let answer = match step {
            Step::Restart => self.restart_server(at, &record, &view),
            step => {
                self.note(|| format!("m{at} does {step:?}"));
                // An answer may be lost before or after the effect of its step.
                let is_lost = self.step_fails();
                let done = match self.is_current(at) && !(is_lost && self.random.coin()) {
                    true => self.change_site(at, step, &view, &mut serial),
                    false => busy("there is no majority"),
                };
                Some(if is_lost { busy("no answer") } else { done.map(|()| String::new()) })
            }
        };
        answer.into_iter().for_each(|answer| facts.add(answer));
        self.ramd(at).runner.turn = Some((record, view, facts, serial));
    }

    /// Begins a turn, if a restart is running.
    fn look(&mut self, at: usize) -> Option<(Restart, View, Facts, u64)> {
        self.watch_return(at);
        let machine = &self.machines[at];
        let Some(task) = machine.log.restart.task().filter(|_| self.is_current(at)) else {
            self.ramd(at).runner.silence = None;
            return None;
        };
        let server = |it: usize| {
            let other = &self.machines[it];
            let is_up = other.takes_clients() && !other.is_cut;
            Server {
                id: it as u32 + 1,
                has_ramd: other.ramd.is_some() && !other.is_cut,
                is_up,
                is_stopped: !other.runs,
                takes_part: is_up && other.is_receiving,
                writes: self.is_open(it),
                fails: other.data.lacks_control,
                is_candidate: true,
                lsn: Some(other.data.wal.len() as u64),
                ..Server::default()
            }
        };
        let (log, now_ms) = (&machine.log, self.now_ms);
        let view = View {
            own: at as u32 + 1,
            postmaster: machine.runs.then_some(machine.postmaster),
            unix_ms: now_ms,
            primary: Some(log.named as u32 + 1).filter(|_| !log.site.follows()),
            pause: log.pause,
            servers: self.members(machine.site).into_iter().map(server).collect(),
        };
        let (record, is_silent) = (log.restart.clone(), !server(task.node as usize - 1).has_ramd);
        let runner = &mut self.ramd(at).runner;
        runner.timers.observe(&record, &view, now_ms);
        let serial = record.serial;
        let silence = runner.silence.filter(|(of, _)| *of == serial).unwrap_or((serial, now_ms));
        runner.silence = is_silent.then_some(silence);
        assert!(now_ms < silence.1 + SILENT_MS, "a rolling restart ends: m{at} waits for {task:?}");
        Some((record, view, Facts::default(), serial))
    }

    /// `None`: the reconciler has not answered yet.
    fn restart_server(
        &mut self,
        at: usize,
        record: &Restart,
        view: &View,
    ) -> Option<Known<String>> {
        let (site, kind) = (self.machines[at].site, record.task()?.kind);
        let is_present = self.logs[site].restart.id == record.id;
        if !std::mem::replace(&mut self.ramd(at).runner.waits, true) {
            self.note(|| format!("m{at} restarts its server as {kind:?}"));
            self.ramd(at).requests.push_back(Event::Command(Command::Restart, REQUESTER.into()));
            let watch = &mut self.rules.restarts[site];
            assert!(
                !(is_present
                    && watch.restarted.contains(&record.done)
                    && view.postmaster.is_some()),
                "a rolling restart restarts a server once: m{at}"
            );
            assert!(
                !is_present || watch.away.is_none_or(|away| away == at),
                "a rolling restart stops one server at a time: m{at} after {:?}",
                watch.away
            );
            if kind == Kind::InPlace && is_present && !watch.is_disturbed {
                watch.in_place_ms = view.unix_ms + RESTART_MS / 2;
            }
        }
        let outcome = self.ramd(at).runner.outcome.take()?;
        self.ramd(at).runner.waits = false;
        if outcome.is_ok() && is_present {
            let is_away = kind == Kind::Standby && !self.has_returned(at);
            let watch = &mut self.rules.restarts[site];
            watch.restarted.push(record.done);
            watch.away = is_away.then_some(at);
        }
        Some(outcome)
    }

    fn change_site(&mut self, at: usize, step: Step, view: &View, serial: &mut u64) -> Known<()> {
        let site = self.machines[at].site;
        let (log, watch) = (&mut self.logs[site], &mut self.rules.restarts[site]);
        let is_seen = view.pause == log.pause;
        match step {
            Step::Write(_) if log.restart.serial != *serial => return busy("it has changed"),
            Step::Write(record) => {
                let is_cancel = |it: &Failure| it.message.starts_with("the restart was canceled");
                assert!(
                    !(record.failure.iter().any(is_cancel) && view.unix_ms < watch.in_place_ms)
                        || log.restart.pause.is_none()
                        || self.machines[log.named].takes_clients(),
                    "a primary that is restarted in place keeps its role: m{at} cancels the pause"
                );
                if record.failure.is_some() || !matches!(record.phase, Phase::Begun(_)) {
                    watch.in_place_ms = 0;
                }
                (*serial, log.restart) = (record.serial, *record);
            }
            Step::Pause(end) => {
                assert!(
                    !(is_seen && watch.has_users_pause && end < log.pause),
                    "a rolling restart leaves the pause of a user: m{at}"
                );
                let is_own = end.is_some() && end == log.restart.pause.map(|it| it.ends_unix_ms);
                (log.pause, watch.has_users_pause) = (end, !is_own && end.is_some());
                if !is_own {
                    watch.in_place_ms = 0;
                }
                self.machines[at].log = log.clone();
            }
            Step::Switchover if self.random.one_in(4) => {
                return Err(Fault::of(Cause::Unsaved, "it would destroy a slot"));
            }
            Step::Switchover if !self.switch_over(at) => return busy("no standby has all WAL"),
            _ => {}
        }
        Ok(())
    }

    fn has_returned(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        machine.takes_clients() && (machine.is_receiving || self.logs[machine.site].named == at)
    }

    /// Must follow each tick of a server.
    pub(super) fn watch_return(&mut self, at: usize) {
        let (has_returned, site) = (self.has_returned(at), self.machines[at].site);
        self.rules.restarts[site].away.take_if(|away| *away == at && has_returned);
    }

    pub(super) fn check_role_is_kept(&self, site: usize) {
        assert!(
            self.now_ms >= self.rules.restarts[site].in_place_ms,
            "a primary that is restarted in place keeps its role: m{}",
            self.logs[site].named
        );
    }
}
