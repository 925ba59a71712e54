//! The process of ramd. Its reconciler runs the turns of [`pgraft::repair::turn`].

use std::collections::VecDeque;
use std::time::Duration;

use pgraft::cluster::PgRole;
use pgraft::repair::policy::{Node, Orders, ServerState, Situation};
use pgraft::repair::turn::{self, Commits, Event, Health, Memory, Observation};
use pgraft::repair::{Facts, Halt, Known, Primary, Stage, Step, start};

use super::World;
use super::rolling::{REQUESTER, Runner};
use super::server::Ailment;
use super::steps::Program;

const HUNG_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(20);
const STABLE: Duration = Duration::from_secs(30);

/// What the process has in its memory.
#[derive(Clone, Debug)]
pub struct Ramd {
    memory: Memory,
    pub requests: VecDeque<Event>,
    /// The turn that is under way, with its answers so far.
    turn: Option<(Event, Facts)>,
    /// That turn has done more than look.
    is_acting: bool,
    pub program: Option<Program>,
    /// The end of a slow step, or of the pause after a turn.
    next_ms: u64,
    /// The state of the server, the end of its WAL, whether it streams, and when one last changed.
    unchanged: ((ServerState, usize, bool), u64),
    /// When the server was last seen not to work.
    broken_ms: u64,
    /// What the last search has found, and whether the server was a standby then.
    pub primary: Known<Primary>,
    pub was_standby: bool,
    /// Other members have known of a pause during all of this turn, which no user has requested.
    pub could_know_pause: bool,
    /// Why the last repair was refused.
    pub refusal: String,
    pub runner: Runner,
}

impl Default for Ramd {
    fn default() -> Ramd {
        Ramd {
            memory: Memory::new(RETRY, RETRY_MAX),
            requests: VecDeque::new(),
            turn: None,
            is_acting: false,
            program: None,
            next_ms: 0,
            unchanged: Default::default(),
            broken_ms: 0,
            primary: Facts::default().primary,
            was_standby: false,
            could_know_pause: false,
            refusal: String::new(),
            runner: Runner::default(),
        }
    }
}

impl Ramd {
    pub fn is_busy(&self) -> bool {
        self.is_acting || !self.requests.is_empty()
    }

    /// For how long the server has neither changed its state nor got WAL.
    pub fn in_state(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms - self.unchanged.1)
    }
}

/// Whether a step changes nothing in this model, so that it needs no time.
fn is_instant(step: &Step) -> bool {
    use turn::Step::{Attempted, Begin, End, Now, Report, Show};
    matches!(
        step,
        Step::Turn(Now | Show(..) | Begin(..) | End(_) | Report(_) | Attempted(_))
            | Step::Start(start::Step::Check(_) | start::Step::Mend(_) | start::Step::Ending)
    )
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
        let resumes_copy = machine.progress.copy_requested;
        self.ramd(at)
            .requests
            .push_back(Event::Beginning { resumes_copy, lacks_old_server: false });
    }

    /// One step of each thread of ramd.
    pub(super) fn supervise(&mut self, at: usize) {
        let Some(ramd) = &self.machines[at].ramd else { return };
        if self.now_ms >= ramd.next_ms {
            self.reconcile(at);
        }
        self.continue_restart(at);
        if self.random.one_in(8) {
            self.watch_other_site(at);
        }
        self.archive_leftover(at);
    }

    fn reconcile(&mut self, at: usize) {
        let (event, mut facts) = self.ramd(at).turn.take().unwrap_or_else(|| self.begin_turn(at));
        let step = loop {
            let could_know = self.ramd(at).could_know_pause;
            self.ramd(at).could_know_pause = could_know && self.others_know_pause(at) == Some(true);
            match turn::next(&self.ramd(at).memory, &event, &facts) {
                Err(Halt::Do(step)) if is_instant(&step) => self.execute(at, step, &mut facts),
                Err(Halt::Do(step)) => break step,
                Err(Halt::Fail(fault)) => unreachable!("a turn never fails: {fault:?}"),
                Ok(turned) => return self.end_turn(at, &event, turned),
            }
        };
        self.ramd(at).is_acting |= !matches!(step, Step::Turn(turn::Step::IsPaused { .. }));
        self.execute(at, step, &mut facts);
        self.ramd(at).turn = Some((event, facts));
        if self.ramd(at).program.is_none() && self.step_is_slow() {
            self.ramd(at).next_ms = self.now_ms + self.random.scaled(200, 30_000);
        }
    }

    fn begin_turn(&mut self, at: usize) -> (Event, Facts) {
        let request = self.ramd(at).requests.pop_front();
        let ramd = self.ramd(at);
        (ramd.is_acting, ramd.could_know_pause) = (request.is_some(), request.is_none());
        let seen = self.observe(at);
        (request.unwrap_or_else(|| Event::Observation(seen.into())), Facts::default())
    }

    fn end_turn(&mut self, at: usize, event: &Event, turned: turn::Turned) {
        let turn::Turned { memory, action, outcome } = turned;
        action.iter().for_each(|action| self.reach("action", action));
        if std::mem::take(&mut self.ramd(at).is_acting) {
            self.note(|| format!("m{at} ends {action:?} with {outcome:?}"));
        }
        let (next_ms, ramd) = (self.now_ms + self.random.scaled(1, 1000), self.ramd(at));
        (ramd.memory, ramd.next_ms) = (memory, next_ms);
        if matches!(event, Event::Command(_, requester) if requester == REQUESTER) {
            ramd.runner.outcome = Some(outcome);
        }
    }

    fn observe(&mut self, at: usize) -> Observation {
        let (is_current, now_ms) = (self.is_current(at), self.now_ms);
        let machine = &mut self.machines[at];
        let server = match machine.ailment {
            _ if !machine.runs => ServerState::Stopped,
            Some(Ailment::Hangs | Ailment::AwaitsPassphrase) => ServerState::Hung,
            _ if machine.takes_clients() => ServerState::Running,
            _ => ServerState::Rejecting,
        };
        let (data, log, ramd) = (&machine.data, &machine.log, machine.ramd.as_mut().expect("ramd"));
        let state = (server, data.wal.len(), machine.is_receiving);
        if ramd.unchanged.0 != state || ramd.unchanged.1 == 0 {
            ramd.unchanged = (state, now_ms);
        }
        let (answers, is_primary) = (server == ServerState::Running, !data.is_standby);
        let is_working = answers && (machine.is_receiving || (is_primary && log.named == at));
        if is_working {
            ramd.refusal.clear();
        } else {
            ramd.broken_ms = now_ms;
        }
        if answers && is_current {
            machine.knows_pause = log.pause.is_some();
        }
        let node = Node {
            id: at as u32 + 1,
            primary: log.named as u32 + 1,
            role: Some(if is_primary { PgRole::Primary } else { PgRole::Standby }),
            is_member: true,
            is_current,
            in_standby_site: log.site.follows(),
            ..Node::default()
        };
        let (in_state, has) = (ramd.in_state(now_ms), |it| machine.ailment == Some(it));
        let commits = Commits {
            are_of_cluster: is_current && is_working,
            are_synchronous: is_primary && self.is_synchronous,
            endless_pause: log.pause.filter(|_| is_current).map(|ends| ends == u64::MAX),
        };
        Observation {
            now_ns: now_ms * 1_000_000,
            situation: Situation {
                server,
                in_state,
                is_standby: data.is_standby,
                lacks_pgraft: has(Ailment::LacksPgraft),
                has_failed_settings: has(Ailment::HasBadSettings),
                awaits_passphrase: has(Ailment::AwaitsPassphrase),
                may_end_shutdown: has(Ailment::ShutsDownForEver),
                without_logins: has(Ailment::FailsLogins).then_some(in_state),
                not_following: if machine.is_receiving { Duration::ZERO } else { in_state },
                is_joining: machine.is_joining,
                stage: machine.progress.stage,
                node: answers.then_some(node),
                ..Situation::default()
            },
            orders: Orders {
                auto_start: true,
                auto_rejoin: true,
                hung_timeout: HUNG_TIMEOUT,
                paused: machine.knows_pause,
                stopped: machine.is_stopped_by_user,
            },
            health: Health {
                is_working,
                is_stable: Duration::from_millis(now_ms - ramd.broken_ms) >= STABLE,
                commits: answers.then_some(commits),
                has_unproven_methods: !machine.progress.unproven_methods.is_empty(),
                ..Health::default()
            },
        }
    }
}
