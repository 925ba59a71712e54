//! The threads of ramd: the reconciler, the archiver, and the watch of the other site.

use std::time::Duration;

use pgraft::cluster::{PgRole, Site, SiteRole, Switch};
use pgraft::lsn::Lsn;
use pgraft::repair::diagnosis::{self, Diagnosis, Recovery};
use pgraft::repair::policy::{self, Action, Node, Orders, ServerState, Situation};
use pgraft::repair::site::{SiteView, end_after_following};
use pgraft::repair::{self, CopyMethod, Facts, Goal, Halt, Known, Method, Next, Outcome, Primary};
use pgraft::repair::{Progress, Request, Stage, trusts_leader};

use super::site::NAMES;
use super::steps::Program;
use super::{World, address, fails, machine_at, require};

const ORDERS: Orders = Orders {
    auto_start: true,
    auto_rejoin: true,
    hung_timeout: Duration::ZERO,
    paused: false,
    stopped: false,
};
/// Recovery that has not advanced for this time waits for something.
const STUCK_MS: u64 = 15_000;

/// What the process has in its memory.
#[derive(Clone, Debug, Default)]
pub struct Ramd {
    task: Option<(Task, Facts)>,
    pub program: Option<Program>,
    /// The end of a slow step, or of the pause after a task.
    next_ms: u64,
    /// The state of the server, the end of its WAL, whether it streams, and when one last changed.
    unchanged: ((ServerState, usize, bool), u64),
    unusable_data: Option<String>,
    last_method: Option<Method>,
    pub failed_rewinds: u32,
    /// The server was a standby when the task began.
    pub was_standby: bool,
    /// Why the last repair was refused.
    pub refusal: String,
}

/// A decision that the reconciler is executing.
#[derive(Clone, Debug)]
enum Task {
    Repair(Request, Progress),
    Diagnose(Recovery),
    ExamineStart(Progress),
    Demote,
}

impl Ramd {
    pub fn is_busy(&self) -> bool {
        self.task.is_some()
    }
}

impl World {
    pub(super) fn ramd(&mut self, at: usize) -> &mut Ramd {
        self.machines[at].ramd.as_mut().expect("a running ramd")
    }

    /// As `act::interrupted`, ramd first puts the data directory and the node's own files in place.
    pub(super) fn start_ramd(&mut self, at: usize) {
        self.note(|| format!("m{at} starts ramd"));
        let machine = &mut self.machines[at];
        (machine.ramd, machine.is_paused) = (Some(Box::default()), false);
        match machine.progress.stage {
            Stage::Replacing if machine.is_renamed => self.finish_swap(at),
            Stage::Replacing if machine.has_saved_files => {
                machine.progress.stage = Stage::Rewinding
            }
            Stage::Replacing => machine.progress.stage = Stage::None,
            Stage::None => machine.has_saved_files = false,
            Stage::Rewinding | Stage::Configuring => {}
        }
        let machine = &mut self.machines[at];
        machine.data.lacks_own_files &= !machine.has_saved_files;
        if std::mem::take(&mut machine.progress.copy_requested) {
            self.reinitialize(at);
        }
    }

    /// One step of ramd.
    pub(super) fn supervise(&mut self, at: usize) {
        let Some(ramd) = &mut self.machines[at].ramd else { return };
        if self.now_ms >= ramd.next_ms {
            match ramd.task.take() {
                Some((task, facts)) => self.go_on(at, task, facts),
                None => self.reconcile(at),
            }
        }
        if self.random.one_in(8) {
            self.watch_other_site(at);
        }
        let machine = &mut self.machines[at];
        if machine.progress.stage == Stage::None && !self.faults.archive_refuses {
            self.archive.extend(machine.unarchived.pop_first());
        }
    }

    fn reconcile(&mut self, at: usize) {
        let situation = self.observe(at);
        match policy::decide(&situation, &ORDERS) {
            Action::Watch(_) => {}
            Action::Start(_) => self.start(at),
            Action::Rejoin(_) => self.rejoin(at, Goal::Standby),
            Action::Demote => self.begin(at, Task::Demote),
            Action::CheckStandby(_) => {
                let data = &self.machines[at].data;
                let recovery = Recovery {
                    replayed: data.needs.is_none().then(|| data.position()),
                    segment: Some(Lsn(data.wal.len() as u64)),
                    is_stuck: situation.in_state.as_millis() >= STUCK_MS.into(),
                    ..Recovery::default()
                };
                self.begin(at, Task::Diagnose(recovery));
            }
            action => unreachable!("no fault here needs {action:?}"),
        }
    }

    fn observe(&mut self, at: usize) -> Situation {
        let (is_current, now_ms) = (self.is_current(at), self.now_ms);
        let machine = &mut self.machines[at];
        let server = match (machine.runs, machine.takes_clients()) {
            (false, _) => ServerState::Stopped,
            (true, false) => ServerState::Rejecting,
            (true, true) => ServerState::Running,
        };
        let (data, log, ramd) = (&machine.data, &machine.log, machine.ramd.as_mut().expect("ramd"));
        let state = (server, data.wal.len(), machine.is_receiving);
        if ramd.unchanged.0 != state || ramd.unchanged.1 == 0 {
            ramd.unchanged = (state, now_ms);
        }
        if server == ServerState::Running && (machine.is_receiving || !data.is_standby) {
            (ramd.unusable_data, ramd.last_method) = (None, None);
            machine.progress.unproven_methods.clear();
            ramd.refusal.clear();
        }
        let in_state = Duration::from_millis(now_ms - ramd.unchanged.1);
        let node = Node {
            id: at as u32 + 1,
            primary: log.named as u32 + 1,
            role: Some(if data.is_standby { PgRole::Standby } else { PgRole::Primary }),
            is_member: true,
            is_current,
            in_standby_site: log.site.follows(),
            ..Node::default()
        };
        Situation {
            server,
            in_state,
            is_standby: data.is_standby,
            unusable_data: ramd.unusable_data.clone(),
            not_following: if machine.is_receiving { Duration::ZERO } else { in_state },
            stage: machine.progress.stage,
            node: (server == ServerState::Running).then_some(node),
            ..Situation::default()
        }
    }

    fn start(&mut self, at: usize) {
        if !self.machines[at].log.site.follows() {
            let _ = self.check_other_site(at); // this site goes on without an answer
        }
        self.check_start(at);
        let machine = &mut self.machines[at];
        machine.runs = !machine.data.lacks_control;
        if !machine.runs {
            let progress = machine.progress.clone();
            self.begin(at, Task::ExamineStart(progress));
        }
    }

    /// `pgraftctl reinit`
    pub(super) fn reinitialize(&mut self, at: usize) {
        if self.find_primary(at).is_ok() {
            self.rejoin(at, Goal::Reinit);
        }
    }

    fn rejoin(&mut self, at: usize, goal: Goal) {
        let (machine, is_automatic) = (&self.machines[at], goal != Goal::Reinit);
        let ramd = machine.ramd.as_ref().expect("ramd");
        let unknown = Switch { timeline: u32::MAX, ends: u64::MAX };
        let request = Request {
            goal,
            may_copy: true,
            methods: vec![CopyMethod::Basebackup],
            is_last_of_site: is_automatic && machine.takes_clients() && self.is_last_of_site(at),
            site_end: Some(machine.log.site.end.unwrap_or(unknown)).filter(|_| is_automatic),
            cannot_start: ramd.unusable_data.is_some(),
            last_method: ramd.last_method,
            failed_rewinds: ramd.failed_rewinds,
            ..Request::default()
        };
        self.begin(at, Task::Repair(request, machine.progress.clone()));
    }

    pub(super) fn is_last_of_site(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        let mut others = self.members(machine.site);
        others.retain(|other| *other != at);
        let is_whole = |other: &usize| {
            let other = &self.machines[*other];
            other.is_fit_standby() && (machine.log.named == at || other.is_receiving)
        };
        !others.is_empty() && (machine.is_cut || !others.iter().any(is_whole))
    }

    fn begin(&mut self, at: usize, task: Task) {
        self.note(|| format!("m{at} begins {task:?}"));
        let facts = Facts::new(self.find_primary(at));
        if let (Task::Repair(..), Ok(source @ Primary { is_standby: true, .. })) =
            (&task, &facts.primary)
        {
            self.check_leader_as_source(at, machine_at(&source.address));
        }
        self.ramd(at).was_standby = self.machines[at].data.is_standby;
        self.ramd(at).task = Some((task, facts));
    }

    /// Executes the next step of a task, or ends the task.
    fn go_on(&mut self, at: usize, task: Task, mut facts: Facts) {
        let ended = match &task {
            Task::Repair(request, progress) => {
                let next = repair::next(request, &facts, progress);
                self.step(at, next, &mut facts).map(|outcome| {
                    self.machines[at].is_paused = false;
                    if let Ok(Outcome::Repaired(method)) = outcome {
                        let ramd = self.ramd(at);
                        (ramd.last_method, ramd.failed_rewinds) = (Some(method), 0);
                        ramd.unusable_data = None;
                        self.start(at);
                    }
                })
            }
            Task::Diagnose(recovery) => {
                self.step(at, diagnosis::of_standby(&facts, recovery), &mut facts).map(|found| {
                    if let Ok(Diagnosis::Needs(goal, _)) = found {
                        self.rejoin(at, goal);
                    }
                })
            }
            Task::ExamineStart(progress) => self
                .step(at, diagnosis::of_failed_start(&facts, progress), &mut facts)
                .map(|found| self.ramd(at).unusable_data = found.ok().flatten()),
            Task::Demote => self
                .step(at, repair::demote(&facts), &mut facts)
                .map(|done| done.into_iter().for_each(|()| self.start(at))),
        };
        let pause_ms = match ended {
            Some(()) => self.random.scaled(200, 5000),
            None => {
                self.ramd(at).task = Some((task, facts));
                if self.ramd(at).program.is_none() && self.step_is_slow() {
                    self.random.scaled(200, 30_000)
                } else {
                    0
                }
            }
        };
        self.ramd(at).next_ms = self.now_ms + pause_ms;
    }

    /// Returns the result of the decision if it has ended.
    fn step<T: std::fmt::Debug>(
        &mut self,
        at: usize,
        next: Next<T>,
        facts: &mut Facts,
    ) -> Option<Known<T>> {
        let result = match next {
            Err(Halt::Do(step)) => {
                self.execute(at, step, facts);
                return None;
            }
            Err(Halt::Fail(fault)) => Err(fault),
            Ok(result) => Ok(result),
        };
        self.note(|| format!("m{at} ends with {result:?}"));
        Some(result)
    }

    /// What `observe::primary::PrimarySearch` finds.
    fn find_primary(&self, at: usize) -> Known<Primary> {
        let machine = &self.machines[at];
        let own = machine.data.control(false).position().timeline;
        let others = self.members(machine.site).into_iter().filter(|other| *other != at);
        let named = others.filter_map(|other| self.ask_primary(at, other).ok()).next();
        let other = require(machine.log.site.follows(), "there is no primary")
            .and_then(|()| self.ask_primary(at, machine_at(&self.ask_other_site(at)?.address)));
        let timeline = |of: &Primary| self.machines[machine_at(&of.address)].data.timeline();
        let theirs = other.as_ref().ok().map(timeline);
        named
            .filter(|it| !it.is_standby || trusts_leader(own, &timeline(it), theirs.as_ref()))
            .map_or(other, Ok)
    }

    pub(super) fn ask_primary(&self, from: usize, at: usize) -> Known<Primary> {
        let (own, other) = (&self.machines[from], &self.machines[at]);
        let log = &self.logs[other.site];
        let leads_site = (own.site == other.site && own.log.site.follows())
            && (log.named == at && other.data.is_standby && self.is_current(at));
        require(self.reaches(from, at) && (self.is_open(at) || leads_site), "it is no primary")?;
        let timeline = other.data.last().timeline;
        Ok(Primary {
            id: at as u32 + 1,
            address: address(at),
            timeline,
            checkpoint_timeline: timeline,
            segment_bytes: 1,
            system_identifier: 0,
            site: (own.site != other.site).then(|| NAMES[other.site].to_owned()),
            is_standby: other.data.is_standby,
        })
    }

    fn ask_other_site(&self, at: usize) -> Known<SiteView> {
        let machine = &self.machines[at];
        let view = self.ask(at, &machine.log.site.servers)?;
        let is_paired = view.is_paired(NAMES[machine.site], &machine.log.site.other);
        if is_paired { Ok(view) } else { fails("it is not paired") }
    }

    /// As `act::site::watch::check`.
    fn check_other_site(&mut self, at: usize) -> Known<SiteView> {
        let other = self.ask_other_site(at);
        let machine = &mut self.machines[at];
        let (known, noted) = (&machine.log.site, &mut machine.data.other_generation);
        if known.other.is_empty() {
            *noted = 0;
        }
        let other = other?;
        let later = other.supersedes(NAMES[machine.site], known.follows(), known.generation);
        *noted = later.unwrap_or(0).max(*noted);
        Ok(other)
    }

    /// The leader keeps the order of the other site's servers, and the end of its own WAL.
    fn watch_other_site(&mut self, at: usize) {
        let Ok(other) = self.check_other_site(at) else { return };
        let (machine, members) = (&self.machines[at], self.members(self.machines[at].site));
        let site = &machine.log.site;
        let roles = [site.role, other.site.role];
        let is_settled = roles.contains(&SiteRole::Primary) && roles.contains(&SiteRole::Standby);
        if machine.log.named == at && other.leads && other.is_named && is_settled {
            let follows = |it: &usize| self.machines[*it].data.last().timeline == other.timeline;
            let all_follow = members.iter().all(follows);
            let end = if all_follow { end_after_following(site, other.timeline) } else { site.end };
            if (&site.servers, site.end) != (&other.servers, end) && machine.takes_clients() {
                let next = Site { servers: other.servers, end, ..site.with_role(site.role) };
                let _ = self.set_site(at, next, None); // the next check repeats it
            }
        }
    }
}
