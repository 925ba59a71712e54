//! Carries out the reconciler's plans on this node's PostgreSQL server.

use std::fs;
use std::sync::atomic::Ordering::SeqCst;

use pgrx::pg_sys;

use crate::cluster::{PgRole, ServerMessage, ServerReport, SlotReport, WalStatusRequest};
use crate::config::Config;
use crate::node::NodeHandle;
use crate::pg::admin::{AdminProcess, Lane};
use crate::pg::wal::segment_end::SegmentEnd;
use crate::pg::wal::{drill, receiver, superseded, timeline_end, timelines, wal_on_disk};
use crate::pg::{
    configuration, facts, sender, shared, slot_copies, slots, synchronous, wait_events,
};
use crate::raft::NodeId;
use crate::server::reconciler::{Action, AdminWorker, AwaitedPromotion, Reconciler, Server};
use crate::server::settings::warnings;
use crate::server::{DesiredRole, DesiredState};
use crate::storage::replace_data_file;
use crate::sys;

use super::check::Check;
use super::conflicts::Conflicts;
use super::{observe, promotion};

/// How often the configuration files are checked. A wrong line is there before the next reload.
const CHECK_FILES_EVERY_NS: u64 = 5_000_000_000;

/// The reconciler, and what its plans have started.
#[derive(Default)]
pub(super) struct Reconciliation {
    reconciler: Reconciler,
    admin_worker: Option<AdminProcess>,
    conflicts: Conflicts,
    check: Option<Check>,
    /// Settings that would make a failover fail are reported once. A server without standbys does
    /// not need them.
    has_warned: bool,
    /// Whether [`superseded::release`] has run since this server became the primary.
    has_released_wal: bool,
    /// When to observe the server; 0: now.
    due_ns: u64,
    /// The result of the last check of the configuration files, and when the next one is due.
    files: configuration::Files,
    files_due_ns: u64,
}

impl Reconciliation {
    pub(super) fn set_desired_state(&mut self, desired: DesiredState) {
        log::debug!("new desired state: {desired:?}");
        if !self.has_warned && !desired.slots.is_empty() {
            self.has_warned = true;
            for warning in warnings(&facts::settings(), desired.slots.len()) {
                let warning = warning.join("; ");
                log::warn!("{warning}");
            }
        }
        if self.reconciler.desired_state().is_none_or(|known| known.settings != desired.settings) {
            self.files_due_ns = 0;
        }
        shared::worker_area().counts_writes.store(desired.counts_writes, SeqCst);
        self.reconciler.set_desired_state(desired);
        self.due_ns = 0;
    }

    pub(super) fn request_wal_status(&mut self, request: WalStatusRequest) {
        self.reconciler.request_wal_status(request);
        self.due_ns = 0;
    }

    pub(super) fn set_member_position(&mut self, node: NodeId, timeline: u32, lsn: u64) {
        self.reconciler.set_member_position(node, timeline, lsn);
    }

    pub(super) fn set_primary_slots(&mut self, slots: SlotReport) {
        self.reconciler.set_primary_slots(slots);
        self.due_ns = 0;
    }

    pub(super) fn hear(&mut self, from: NodeId, message: ServerMessage) {
        self.reconciler.hear(from, message);
        self.due_ns = 0;
    }

    pub(super) fn request_report(&mut self) {
        self.reconciler.request_report();
        self.due_ns = 0;
    }

    /// Has the server observed at once: its configuration or its state may have changed.
    pub(super) fn check_now(&mut self) {
        (self.files_due_ns, self.due_ns) = (0, 0);
    }

    /// Whether the cluster wants this server to be its primary.
    pub(super) fn wants_primary(&self) -> bool {
        let role = self.reconciler.desired_state().map(|desired| &desired.role);
        matches!(role, Some(DesiredRole::Primary { .. }))
    }

    /// The timeline of the primary, if this server is a standby that streams.
    pub(super) fn followed_timeline(&self) -> Option<u32> {
        match self.reconciler.desired_state()?.role {
            DesiredRole::Standby { timeline, .. } if facts::role() == Some(PgRole::Standby) => {
                Some(timeline)
            }
            _ => None,
        }
    }

    pub(super) fn awaited_promotion(&self) -> Option<AwaitedPromotion> {
        self.reconciler.awaited_promotion()
    }

    /// When to call `run` next.
    pub(super) fn due_ns(&self) -> Option<u64> {
        self.reconciler.is_active().then_some(self.due_ns)
    }

    pub(super) fn report(&self, config: &Config) -> ServerReport {
        self.reconciler.report(&observe::server(config, AdminWorker::Idle, &self.files))
    }

    /// Observes the server and carries out the plan for it, if that is due.
    pub(super) fn run(&mut self, config: &Config, node: &NodeHandle) {
        let forbids = self.reconciler.desired_state().is_some_and(DesiredState::forbids_promotion);
        shared::worker_area().promotion.forbid(forbids && config.integration_enabled);
        let outcome = self.admin_worker.as_ref().and_then(AdminProcess::outcome);
        let checked = self.check.as_mut().and_then(Check::outcome);
        self.check.take_if(|_| checked.is_some());
        if shared::worker_area().senders.take_news() || checked.is_some() {
            self.due_ns = 0;
        }
        let is_due = self.due_ns().is_some_and(|due_ns| due_ns <= sys::now_boottime_ns());
        if outcome.is_none() && !is_due {
            return;
        }
        let admin_worker = match outcome {
            Some(outcome) => {
                (self.admin_worker, self.files_due_ns) = (None, 0);
                // The commands may have changed the configuration. The postmaster's SIGHUP may come
                // later.
                // SAFETY: the main thread, outside of any transaction, as at a reload.
                unsafe { pg_sys::ProcessConfigFile(pg_sys::GucContext::PGC_SIGHUP) };
                AdminWorker::Finished(outcome)
            }
            None if self.admin_worker.is_some() => AdminWorker::Running,
            None => AdminWorker::Idle,
        };
        if self.files_due_ns <= sys::now_boottime_ns() {
            self.files_due_ns = sys::now_boottime_ns() + CHECK_FILES_EVERY_NS;
            self.files = configuration::files();
        }
        timelines::keep_own();
        timeline_end::for_summarizer();
        let mut server = observe::server(config, admin_worker, &self.files);
        server.shared.checked = checked;
        if server.recovery.is_consistent {
            wal_on_disk::keep_replayed_timeline();
            wal_on_disk::keep_commits_of_site();
        }
        self.limit_archive(&server);
        // This precedes the promotion of a drill.
        if let Some(Err(error)) = self.reconciler.desired_state().map(drill::note) {
            log::warn!("{error}");
        }
        let plan = self.reconciler.plan(&server);
        self.due_ns = plan.check_at_ns;
        let mut actions = plan.actions.into_iter();
        let outcome = actions.try_for_each(|action| self.carry_out(action, config, &server, node));
        self.reconciler.plan_ended(outcome);
    }

    /// Withholds the WAL of a former primary from the archive, until it takes over again. A copy of
    /// the present primary would archive other WAL under the names that the primary needs.
    fn limit_archive(&mut self, server: &Server) {
        let desired = self.reconciler.desired_state();
        let Some(desired) = desired.filter(|_| server.is_primary()) else { return };
        let is_copy = desired.timeline_of_other == Some(server.timeline);
        let fork = if is_copy {
            Some(superseded::ALL_WAL)
        } else {
            desired.branch_lsns.get(&server.timeline).copied()
        };
        superseded::set_fork(fork.filter(|_| server.archives_wal));
        let serves = self.wants_primary() && fork.is_none();
        if !std::mem::replace(&mut self.has_released_wal, serves) && serves {
            superseded::release(promotion::archive_once);
        }
    }

    fn carry_out(
        &mut self,
        action: Action,
        config: &Config,
        server: &Server,
        node: &NodeHandle,
    ) -> Result<(), String> {
        match action {
            Action::Report(report) => node.report(report),
            Action::SendWalStatus(request, status) => node.wal_status(request, *status),
            Action::ReportBlocker(blocker) => node.blocker(blocker),
            Action::RequireStandbys(count) => shared::worker_area().need_standbys(count),
            Action::AllowLoss(until_ns) => shared::worker_area().allow_loss(until_ns),
            Action::CountSenders(members) => shared::worker_area().senders.set(&members),
            Action::WakeSender(pid) => slots::signal_sender(pid, libc::SIGUSR1),
            Action::EndSender(pid, why) => {
                // The title of the process has the address of its client.
                let title = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
                let title = title.trim_end_matches(['\0', ' ']);
                log::warn!("ending WAL sender {pid} (\"{title}\"), because {why}");
                slots::signal_sender(pid, libc::SIGTERM);
            }
            Action::Tell(to, message) => node.tell(to, message),
            // PostgreSQL may have dropped the slot. Otherwise, a later plan repeats these.
            Action::SetSlotId(slot, id) => _ = sender::set_slot_id(&slot, id),
            Action::MarkSlot(slot, scope) => _ = slot_copies::mark(&slot, scope),
            Action::BeginSlot(start) => _ = slot_copies::begin_at(&start),
            Action::MoveSlotBack(slot, lsn) => slot_copies::move_back(&slot, lsn),
            Action::SendSlotStart(to, slot) => {
                if let Some(start) = slot_copies::start_of(&slot) {
                    node.tell(to, ServerMessage::SlotStart(start.into()));
                }
            }
            Action::PromptStandbys => synchronous::prompt_standbys(),
            Action::SwitchWait(is_on) => synchronous::switch_wait(is_on),
            Action::SaveSetting(setting, value) => {
                replace_data_file(&configuration::saved_file(setting), &value)
                    .map_err(|error| error.to_string())?;
            }
            Action::ForgetSetting(setting) => {
                // The next plan tries again.
                let _ = fs::remove_file(configuration::saved_file(setting));
            }
            Action::WriteSettings(changes) => {
                self.files_due_ns = 0;
                configuration::write(&changes)?;
            }
            Action::Check { skipped } => {
                let others = self.reconciler.desired_state().map_or(0, |known| known.slots.len());
                self.check = Some(Check::start(config, server, others, &skipped)?);
            }
            Action::Judge(trial, why) => node.judge(trial, why),
            Action::EndRecord => SegmentEnd::find().map_or(Ok(()), SegmentEnd::end_record)?,
            Action::Promote { timeline } => promotion::request(timeline)?,
            Action::CancelConflictingQueries => self.conflicts.cancel(),
            Action::ResumeReplay => {
                log::warn!("resuming the paused replay, because the failover needs this server");
                // SAFETY: changes a field of shared memory under its spinlock.
                unsafe { pg_sys::SetRecoveryPause(false) };
            }
            Action::StopFast { ends_processes } => stop_fast(ends_processes),
            Action::WakeSlotSync => slots::wake_synchronization(),
            Action::EndSlotSync => slots::end_waiting_synchronization(),
            Action::EndConsumers { branch_lsn } => {
                slots::end_consumers(0);
                // PostgreSQL may have dropped a slot. Otherwise, the next plan repeats this.
                let _ = sender::note_deposition(branch_lsn);
            }
            // SAFETY: the work of pg_log_standby_snapshot(), on a primary, as in the background
            // writer.
            Action::LogRunningTransactions => _ = unsafe { pg_sys::LogStandbySnapshot() },
            Action::FollowLatestTimeline => shared::worker_area().target.follow_latest(),
            Action::CompleteHistory { archive } => promotion::complete_history(archive),
            Action::EndWalReceiver(pid) => receiver::end(pid),
            Action::ResetTargetTimeline(wanted) => shared::worker_area().target.reset(wanted),
            Action::DiscardDamagedWal => receiver::discard_damaged_wal(),
            Action::WakeStartupProcess => {
                promotion::wake_summarizer();
                // SAFETY: sets a latch in shared memory.
                unsafe { pg_sys::WakeupRecovery() };
            }
            Action::RunCommands(commands) => match AdminProcess::start(Lane::Changes, &commands) {
                Ok(process) => self.admin_worker = Some(process),
                Err(why) => self.reconciler.commands_not_started(why, sys::now_boottime_ns()),
            },
        }
        Ok(())
    }
}

fn stop_fast(ends_processes: bool) {
    log::warn!("requesting a fast shutdown, because the cluster waits for this server");
    let all = wait_events::of_backends().chain(wait_events::of_auxiliary_processes());
    // SAFETY: signals to this server. The entries of its processes stay in shared memory.
    unsafe {
        libc::kill(pg_sys::PostmasterPid, libc::SIGINT);
        for (process, _) in all.filter(|_| ends_processes) {
            let pid = (&raw const (*process).pid).read_volatile();
            // WAL senders still have to send the last WAL. The checkpointer ignores this signal.
            if pid > 0 && slots::senders().all(|sender| sender.pid != pid) {
                libc::kill(pid, libc::SIGTERM);
            }
        }
    }
}
