//! The main thread of a simulated pgraft worker. It observes its simulated server, has the
//! production reconciler plan, and carries out the plan as `src/pg/worker/reconcile.rs` does. It
//! ends with the worker; its changes to the server remain.

use std::collections::VecDeque;

use pgraft::cluster::{PgRole, ServerReport, WalPosition};
use pgraft::node::{Event, ToMain};
use pgraft::server::DesiredRole;
use pgraft::server::reconciler::{
    Action, AdminCommand, AdminWorker, Failures, LEASE_LEFT_NS, Reconciler, Recovery, SavedSetting,
    Server, SynchronousReplication, WalReceiver,
};
use pgraft::shmem::{RaftRole, Verdict};

use crate::nemesis::Mend;
use crate::world::{What, World, id};

const MS: u64 = 1_000_000;
/// The pause before a stopped thread is looked at again.
const AGAIN_NS: u64 = 20 * MS;
/// How long a worker waits for a new leader if its server is being shut down, or if its postmaster
/// has died.
const HAND_OFF_MS: [u32; 2] = [300, 80];

/// The state of the thread.
#[derive(Debug, Default)]
pub struct Main {
    reconciler: Reconciler,
    inbox: VecDeque<ToMain>,
    /// When the thread wakes, in the world's time.
    wakes_ns: Option<u64>,
    /// The admin worker that it started.
    admin_worker: Option<u64>,
    /// The result of a check of the settings.
    pub(crate) checked: Option<Failures>,
    /// The thread was told that the node is removed.
    pub(crate) has_left: bool,
    reported: ServerReport,
    blocker: String,
}

impl Main {
    /// A summary for messages.
    pub fn summary(&self) -> String {
        let ServerReport { names_in_force, names_confirmed, .. } = self.reported;
        let names = (names_in_force, names_confirmed);
        let desired = self.reconciler.desired_state();
        format!("should be {desired:?}, reported names {names:?}, {:?}", self.blocker)
    }
}

impl World {
    /// Sends a message to the main thread.
    pub(crate) fn main_hears(&mut self, host: u32, message: ToMain) {
        if let ToMain::DesiredState(desired) = &message {
            self.trace.line(self.now_ns, || format!("n{host} should be {desired:?}"));
            desired.removed.iter().for_each(|node| self.leave_streaming(host, *node));
        }
        let pause = match self.random.chance(10_000) {
            true => self.random.scaled(10, 2000) * MS,
            false => self.random.scaled(10, 5000) * 1000,
        };
        if let Some(up) = self.up_mut(host) {
            up.main.has_left |=
                matches!(&message, ToMain::DesiredState(it) if it.role == DesiredRole::Removed);
            up.main.inbox.push_back(message);
        }
        self.wake_main(host, pause);
    }

    /// The state of the server has changed. The main thread notices that soon.
    pub(crate) fn main_soon(&mut self, host: u32) {
        let pause = self.random.below(100 * MS);
        self.wake_main(host, pause);
    }

    /// Wakes the main thread after a pause, or earlier if that is planned.
    pub(crate) fn wake_main(&mut self, host: u32, pause_ns: u64) {
        let at_ns = self.now_ns + pause_ns;
        let boot = self.hosts[&host].boot;
        if self.has_worker(host)
            && let Some(up) = self.up_mut(host)
            && up.main.wakes_ns.is_none_or(|wakes_ns| at_ns < wakes_ns)
        {
            up.main.wakes_ns = Some(at_ns);
            self.schedule(at_ns, What::Main { host, boot });
        }
    }

    /// The main thread wakes.
    pub(crate) fn run_main(&mut self, host: u32) {
        let now_ns = self.now_ns;
        let (is_stopped, end) = (self.pg(host).stopped, self.pg(host).wal.len() as u64);
        let Some(up) = self.up_mut(host).filter(|up| up.main.wakes_ns == Some(now_ns)) else {
            return;
        };
        up.main.wakes_ns = None;
        if up.paused || is_stopped {
            return self.wake_main(host, AGAIN_NS);
        }
        let (mut flush, mut counts_writes) = (None, None);
        for message in std::mem::take(&mut up.main.inbox) {
            match message {
                ToMain::WantReport => up.main.reconciler.request_report(),
                ToMain::WantWalStatus(request) => up.main.reconciler.request_wal_status(request),
                ToMain::DesiredState(desired) => {
                    counts_writes = Some(desired.counts_writes);
                    up.main.reconciler.set_desired_state(*desired);
                }
                ToMain::PrimarySlots(slots) => up.main.reconciler.set_primary_slots(slots),
                // The simulated slots have no positions.
                ToMain::MemberPosition(..) => {}
                ToMain::Heard(from, message) => up.main.reconciler.hear(from, message),
                ToMain::WantFlush(request) => flush = Some(request),
                ToMain::RequireWal(lsn) => assert!(lsn <= end, "no machine is rolled back"),
                ToMain::EndSessions => {}
                other => panic!("not a message for the main thread: {other:?}"),
            }
        }
        let is_active = up.main.reconciler.is_active();
        if let Some(counts) = counts_writes {
            self.pg_mut(host).counts_writes = counts;
        }
        if let Some(request) = flush {
            self.flush(host, request);
        }
        if is_active {
            self.reconcile(host);
        }
    }

    fn flush(&mut self, host: u32, request: u64) {
        let pg = self.pg_mut(host);
        pg.flushed = pg.wal.len();
        let lsn = pg.flushed as u64;
        self.send_wal(host);
        self.tell(host, Event::Flushed { request, lsn });
    }

    fn reconcile(&mut self, host: u32) {
        let mut server = self.observe(host);
        let main = &mut self.up_mut(host).expect("a worker").main;
        server.shared.checked = main.checked.take();
        if matches!(server.admin_worker, AdminWorker::Finished(_)) {
            main.admin_worker = None;
        }
        let plan = main.reconciler.plan(&server);
        let check_ns = self.hosts[&host].clock.world_ns(plan.check_at_ns);
        // The thread does not wake at the same point of each tick.
        let late = self.random.scaled(100, 10_000) * 1000;
        self.wake_main(host, check_ns.saturating_sub(self.now_ns) + late);
        // At times the server is killed before the plan is complete.
        let changes = plan.actions.iter().filter(|action| is_change(action)).count() as u64;
        let dies = changes > 0 && self.mix.fault_every_ns > 0 && self.random.chance(2000);
        let last = if dies { self.random.below(changes) } else { u64::MAX };
        let mut done = 0;
        for action in plan.actions {
            done += u64::from(is_change(&action));
            if done > last {
                self.trace.line(self.now_ns, || format!("n{host} is killed before {action:?}"));
                self.kill(host);
                return self.mend_later(Mend::Start(host));
            }
            self.carry_out(host, action);
        }
        if let Some(up) = self.up_mut(host) {
            up.main.reconciler.plan_ended(Ok(()));
        }
    }

    fn carry_out(&mut self, host: u32, action: Action) {
        match action {
            Action::Report(report) => self.report(host, report),
            Action::SendWalStatus(request, status) => {
                self.trace.line(self.now_ns, || format!("n{host} has {status:?}"));
                let is_paused = status.replication_paused;
                self.tell(host, Event::WalStatus { request, status });
                if is_paused {
                    self.pg_mut(host).is_paused = true;
                    self.has_frozen(host);
                }
            }
            Action::ReportBlocker(blocker) => {
                if let Some(up) = self.up_mut(host) {
                    up.main.blocker.clone_from(&blocker.text);
                }
                self.tell(host, Event::Blocker(blocker));
            }
            Action::CountSenders(members) => {
                let streams = members.iter().filter_map(|member| member.pid).map(|pid| pid as u64);
                self.pg_mut(host).vouched = streams.collect();
                self.release_commits(host);
            }
            Action::AllowLoss(until_ns) => {
                self.pg_mut(host).loss_until_ns = until_ns;
                self.release_commits(host);
            }
            Action::EndSender(pid, _) => self.end_sender(host, pid as u64),
            Action::Tell(node, message) => self.tell(host, Event::Tell(node, message)),
            Action::WriteSettings(changes) => self.write_settings(host, changes),
            Action::Check { .. } => self.begin_check(host),
            Action::Judge(trial, why) => self.tell(host, Event::Judged(trial, why)),
            Action::SaveSetting(setting, value) => {
                *self.pg_mut(host).saved_mut(setting) = Some(value);
            }
            Action::ForgetSetting(setting) => {
                let pg = self.pg_mut(host);
                pg.is_paused &= setting != SavedSetting::ClosedArchive;
                *pg.saved_mut(setting) = None;
            }
            Action::Promote { timeline } => {
                self.pg_mut(host).prepare_promotion(timeline);
                self.promote(host, timeline);
            }
            Action::CompleteHistory { .. } => self.pg_mut(host).complete_history(),
            Action::EndWalReceiver(_) => self.break_receiver(host),
            Action::WakeStartupProcess => self.want_receiver(host, 10),
            Action::RunCommands(commands) => self.start_admin_worker(host, commands),
            // A simulated standby has no target timeline.
            Action::ResetTargetTimeline(_) | Action::DiscardDamagedWal => {}
            Action::ResumeReplay => self.pg_mut(host).is_recovery_paused = false,
            Action::FollowLatestTimeline => unreachable!("no simulated timeline is fixed"),
            Action::StopFast { .. } => unreachable!("no simulated shutdown is smart"),
            // The simulated standby has no queries, and its WAL ends with a record. Its backends
            // wait for standbys once.
            Action::CancelConflictingQueries
            | Action::EndRecord
            | Action::WakeSender(_)
            | Action::SetSlotId(..)
            | Action::MarkSlot(..)
            | Action::MoveSlotBack(..)
            | Action::SendSlotStart(..)
            | Action::BeginSlot(_)
            | Action::WakeSlotSync
            | Action::EndSlotSync
            | Action::LogRunningTransactions
            | Action::EndConsumers { .. }
            | Action::PromptStandbys
            | Action::SwitchWait(_)
            | Action::RequireStandbys(_) => {}
        }
    }

    fn report(&mut self, host: u32, report: ServerReport) {
        if let Some(up) = self.up_mut(host) {
            up.main.reported = report;
        }
        self.tell(host, Event::Report(report));
    }

    fn start_admin_worker(&mut self, host: u32, commands: Vec<AdminCommand>) {
        let local_ns = self.hosts[&host].clock.local_ns(self.now_ns);
        let is_refused = self.mix.fault_every_ns > 0 && self.random.chance(20_000);
        let serial = (!is_refused).then(|| self.run_commands(host, commands));
        let main = &mut self.up_mut(host).expect("a worker").main;
        main.admin_worker = serial;
        if is_refused {
            let why = "there is no background worker free".to_owned();
            main.reconciler.commands_not_started(why, local_ns);
        }
    }

    /// The worker of a server that is being shut down reports that, and hands off leadership.
    pub(crate) fn say_farewell(&mut self, host: u32) {
        let server = self.observe(host);
        let report = self.up(host).expect("a worker").main.reconciler.report(&server);
        let limit_ms = self.random.pick(&HAND_OFF_MS);
        let is_orderly = self.pg(host).stops_in_order || limit_ms == HAND_OFF_MS[0];
        let stop_lsn = if is_orderly { self.pg(host).wal.len() as u64 } else { 0 };
        self.report(host, ServerReport { stopping: true, stop_lsn, ..report });
        self.hand_off(host, limit_ms);
    }

    /// Whether synchronous standby names may change, as `src/pg/synchronous.rs` decides.
    pub(crate) fn may_change_names(&self, host: u32) -> bool {
        let found = &self.hosts[&host];
        let (pg, page) = (&found.pg, &found.page);
        let later_ns = found.clock.local_ns(self.now_ns) + LEASE_LEFT_NS;
        pg.role != Some(PgRole::Primary)
            || pg.settings.synchronous_standby_names.is_empty()
            || matches!(pg.fence.verdict(later_ns), Verdict::Pass { .. })
            || (page.role == Some(RaftRole::Leader) && later_ns < page.lease_expires_ns)
    }

    fn observe(&self, host: u32) -> Server {
        let found = &self.hosts[&host];
        let (pg, now_ns) = (&found.pg, found.clock.local_ns(self.now_ns));
        let WalPosition { timeline, lsn, history } = pg.position();
        Server {
            now_ns,
            node: id(host),
            system_identifier: 1,
            role: pg.role,
            receiver: WalReceiver {
                connecting_pid: None,
                is_running: pg.receiver.is_some(),
                connected_pid: pg.receiver.map(|receiver| receiver.stream as i32),
                streaming_pid: pg.receiver.map(|receiver| receiver.stream as i32),
                mark: pg.receiver.map_or(0, |receiver| receiver.stream),
            },
            lsn,
            timeline,
            history: Some(history),
            record_lsn: lsn,
            recovery: Recovery {
                is_standby: pg.standby_signal,
                has_reached_end_of_wal: true,
                is_paused: pg.is_recovery_paused && pg.standby_signal,
                is_consistent: true,
                has_target: pg.has_recovery_target,
                is_promoting: pg.promoting.is_some(),
                replayed_timeline: timeline,
                ..Recovery::default()
            },
            synchronous: SynchronousReplication {
                is_active: pg.names.needed > 0,
                allows_loss: pg.loss_until_ns.is_some(),
                wants_writes: self.mix.remote_write && pg.role == Some(PgRole::Primary),
                may_change: self.may_change_names(host),
                flushed: pg.confirmed().values().map(|lsn| *lsn as u64).collect(),
                streaming: (pg.senders.iter())
                    .map(|(stream, sender)| (*stream as i32, sender.confirmed as u64))
                    .collect(),
                ..SynchronousReplication::default()
            },
            settings: pg.settings.clone(),
            saved: pg.saved.clone(),
            is_being_replaced: false,
            other_generation: pg.other_generation,
            shared: self.shared_files(host),
            slots: pg.slots(),
            wal_space: Default::default(),
            logical: self.logical(host),
            archives_wal: self.mix.archives,
            is_fenced: false,
            refuses_clients: false,
            configuration_error: String::new(),
            admin_worker: match self.up(host).and_then(|up| up.main.admin_worker) {
                Some(serial) => pg.admin_worker(serial),
                None => AdminWorker::Idle,
            },
        }
    }
}

/// Whether an action changes the server, as opposed to a message.
fn is_change(action: &Action) -> bool {
    !matches!(
        action,
        Action::Report(_)
            | Action::SendWalStatus(..)
            | Action::ReportBlocker(_)
            | Action::RequireStandbys(_)
            | Action::AllowLoss(_)
            | Action::CountSenders(_)
            | Action::WakeSender(_)
            | Action::Tell(..)
            | Action::Check { .. }
            | Action::Judge(..)
            | Action::PromptStandbys
            | Action::SwitchWait(_)
            | Action::EndWalReceiver(_)
            | Action::WakeStartupProcess
            | Action::EndConsumers { .. }
            | Action::CancelConflictingQueries
    )
}
