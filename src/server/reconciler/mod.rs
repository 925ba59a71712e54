//! The reconciler: every node compares the state that the log assigns to its PostgreSQL server with
//! the state that the server has, and plans what leads from one to the other.
//!
//! [`Reconciler::plan`] is called again and again. It assumes nothing about earlier plans: it reads
//! their effect from the next observation. So a plan may be interrupted at any point. The worker
//! (`src/pg/worker/reconcile.rs`) and the simulator carry out the same plans.
//!
//! - here: the plan as a whole, and promotion
//! - `server`: what is observed
//! - `action`: the steps of a plan
//! - `replication`: where a standby receives WAL from, and the pause of replication
//! - `shutdown`: the limit for a smart shutdown
//! - `synchronous`: the standbys for which commits wait
//! - `backlog`: how far the replay or these standbys are behind
//! - `waits`: what commits wait for
//! - `confirmers`: which standbys confirm commits in time
//! - `senders`: which WAL senders serve members
//! - `slots`, `logical`: physical replication slots, and logical failover slots; with `consumers`
//! - `copies`: which slots of users exist on all servers
//! - `lost`: the limits for the slot of a lost member
//! - `shared`: the settings of the cluster
//! - `command`: changes that need a database connection

mod action;
mod backlog;
mod command;
mod confirmers;
mod consumers;
mod copies;
mod logical;
mod lost;
mod replication;
mod rewind;
mod senders;
mod server;
mod shared;
mod shutdown;
mod slots;
mod synchronous;
#[cfg(test)]
mod tests;
mod waits;

pub use action::{Action, SavedSetting};
pub use command::{AdminCommand, COMMANDS_BYTES_MAX, decode, encode};
pub use copies::{LOCAL_FILE, SHARED_FILE, Scope};
pub use logical::{FEEDBACK, FEEDBACK_ON, Logical, LogicalSlot};
pub use lost::WalSpace;
pub use replication::parameters;
pub use senders::{MemberSender, WalSender, not_vouched};
pub use server::{
    AdminWorker, REPLACED_FILE, Recovery, SavedSettings, Server, Settings, Source,
    SynchronousReplication, WalReceiver,
};
pub use shared::{Failures, NO_CHECK, SharedFiles, WRONG_PASSWORD};
pub use slots::{Slot, slot_owner};
pub use synchronous::{
    LEASE_LEFT_NS, STORED_NAMES, SYNCHRONOUS_STANDBY_NAMES, synchronous_standby_names,
};
pub use waits::Quorum;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::backoff::Backoff;
use crate::cluster::{
    Backlog, CommitWait, DAMAGED_WAL, Impairment, ServerMessage, ServerReport, SlotReport,
    WalStatus, WalStatusRequest,
};
use crate::raft::NodeId;

use super::{DesiredRole, DesiredState, Supply};
use replication::{Replication, Upstream};
use slots::Retention;
use synchronous::{Confirmation, LastChange, has_own_standbys};

/// The pause between two observations during a promotion, and while a leader waits for this server.
const CHECK_NOW: Duration = Duration::from_millis(3);
/// The same for what takes longer.
const CHECK_SOON: Duration = Duration::from_millis(100);
/// After this time, `CHECK_SOON` replaces `CHECK_NOW`.
const CHECK_NOW_MAX: Duration = Duration::from_secs(3);
/// The pause while nothing is to be done. Somebody else may change a setting or a slot.
const CHECK_AGAIN: Duration = Duration::from_secs(1);
/// The admin worker takes some ten milliseconds. After this time something keeps it from starting.
const ADMIN_WORKER_MAX: Duration = Duration::from_secs(10);
/// How long a standby remains impaired after its copy has failed. The loss of the primary ends the
/// copy, and the failover that follows must still avoid this standby.
const REPLACED_FOR: Duration = Duration::from_secs(10);
/// PostgreSQL accepts a request for promotion within a millisecond. It misses a request only while
/// its startup process starts.
const PROMOTION_REQUEST_MAX: Duration = Duration::from_millis(250);

/// What keeps a server from its desired state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Blocker {
    /// A sentence for the operator; empty if there is none.
    pub text: String,
    /// The server cannot get there by itself. Otherwise an attempt failed, and others follow.
    pub is_final: bool,
    /// The standby has WAL that is not in the primary's history.
    pub has_diverged: bool,
    /// [`Recovery::requested_timeline`]
    pub requested_timeline: u32,
    /// Sentences about what is wrong, but does not keep the server from its role.
    pub warnings: Vec<String>,
    /// On a primary with `synchronous_mode = auto`, whether each member confirms WAL in time. A
    /// member is missing while it may still be on its way to this new primary.
    pub confirmers: BTreeMap<NodeId, bool>,
}

/// What to do now.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// In this order. If one fails, the others are skipped.
    pub actions: Vec<Action>,
    /// When to observe the server again, CLOCK_BOOTTIME.
    pub check_at_ns: u64,
}

/// The changes that one plan consists of, while it is made.
#[derive(Debug, Default)]
struct Changes {
    actions: Vec<Action>,
    commands: Vec<AdminCommand>,
    blocker: String,
    warnings: Vec<String>,
    has_diverged: bool,
    check_now: bool,
    check_soon: bool,
    /// Plan again at once. Unlike `check_now`, this does not postpone changes of settings.
    check_again: bool,
}

impl Changes {
    fn set(&mut self, name: &str, value: String) {
        self.commands.push(AdminCommand::Set { name: name.to_owned(), value });
    }
}

/// A promotion that was requested.
#[derive(Clone, Copy, Debug)]
struct Promotion {
    timeline: u32,
    requested_ns: u64,
}

/// A promotion for which the cluster waits, so that the WAL archive gets little time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AwaitedPromotion {
    /// The timeline that the log has assigned.
    pub timeline: u32,
    /// The former primary has made sure that this server has all its WAL.
    pub has_all_wal: bool,
}

/// Plans what a node does to its server.
#[derive(Debug, Default)]
pub struct Reconciler {
    desired: Option<DesiredState>,
    /// The newest request of the leader, and whether it had an answer that may improve.
    request: Option<(WalStatusRequest, bool)>,
    /// The leader has asked for a pause of replication, which lasts until the next desired state.
    is_pause_requested: bool,
    /// What the latest admin worker does or did.
    commands: Vec<AdminCommand>,
    started_ns: u64,
    /// The commands that were carried out for the present desired state.
    completed: Vec<AdminCommand>,
    /// Why the last commands failed or had no effect.
    error: String,
    /// Why the last plan could not be carried out.
    failure: String,
    backoff: Backoff,
    replication: Replication,
    promotion: Option<Promotion>,
    /// The server is a primary, and its history files are complete.
    is_promoted: bool,
    /// The segment in which the timeline of this primary begins is not archived yet. The former
    /// primary does not archive its own version, unless it is cut off. A standby that restores
    /// that version replays WAL that the new timeline does not have.
    must_switch_wal: bool,
    confirmation: Confirmation,
    confirmers: confirmers::Confirmers,
    replay: backlog::Replay,
    unconfirmed: backlog::Unconfirmed,
    backlog: Backlog,
    waits: waits::Waits,
    commit_wait: Option<CommitWait>,
    names_change: LastChange,
    shutdown_limit: shutdown::ShutdownLimit,
    replaced_until_ns: u64,
    shared: shared::Shared,
    primary_slots: SlotReport,
    positions: slots::Positions,
    synchronization: logical::Synchronization,
    senders: senders::Senders,
    consumers: consumers::Consumers,
    copies: copies::Copies,
    lost: lost::LostMembers,
    wal_for_rewind: rewind::WalForRewind,
    is_report_requested: bool,
    reported: ServerReport,
    reported_ns: u64,
    reported_blocker: Blocker,
    check_now_since_ns: Option<u64>,
    /// The epoch of a primary that waits in a switchover until this server has all its WAL.
    switchover_epoch: Option<u64>,
}

impl Reconciler {
    /// Takes a new desired state. It ends a pause of replication, even if nothing else changes.
    pub fn set_desired_state(&mut self, desired: DesiredState) {
        self.is_pause_requested = false;
        // Before any primary is named, a request is answered under any desired state.
        let is_paused = desired.role == DesiredRole::PausedStandby;
        self.request = self.request.filter(|(request, _)| {
            request.epoch >= desired.epoch && (!request.pause_replication || is_paused)
        });
        if self.desired.as_ref() != Some(&desired) {
            self.forget_attempts();
        }
        if self.desired.as_ref().is_some_and(|old| old.role != desired.role) {
            self.shared.forget_streams();
        }
        self.switchover_epoch
            .take_if(|epoch| desired.epoch > *epoch && desired.role.receives_wal());
        self.senders.retain(&desired);
        self.desired = Some(desired);
    }

    /// Takes a message of the reconciler of another member.
    pub fn hear(&mut self, from: NodeId, message: ServerMessage) {
        match message {
            ServerMessage::Question { mark } => self.senders.take_question(from, mark),
            ServerMessage::Answer { mark, claim } => self.senders.take_answer(from, mark, claim),
            ServerMessage::FailoverSlots { timeline, slots } => {
                self.consumers.hear(from, timeline, slots);
            }
            ServerMessage::PhysicalSlots { timeline, slots } => {
                if let Some(desired) = &self.desired {
                    self.copies.hear(desired, timeline, slots);
                }
            }
            ServerMessage::SlotStartRequest { name } => self.consumers.take_request(from, name),
            ServerMessage::SlotStart(start) => self.consumers.take_start(*start),
        }
    }

    /// The desired state; `None` if consensus has not assigned one yet.
    pub fn desired_state(&self) -> Option<&DesiredState> {
        self.desired.as_ref()
    }

    /// The promotion that the log demands, if the server is still a standby.
    pub fn awaited_promotion(&self) -> Option<AwaitedPromotion> {
        let desired = self.desired.as_ref().filter(|_| !self.is_promoted)?;
        let DesiredRole::Primary { timeline } = desired.role else { return None };
        let has_all_wal = self.switchover_epoch.is_some_and(|epoch| epoch + 1 == desired.epoch);
        Some(AwaitedPromotion { timeline, has_all_wal })
    }

    /// Takes the state of the slots on the primary.
    pub fn set_primary_slots(&mut self, slots: SlotReport) {
        self.primary_slots = slots;
    }

    /// Takes the timeline and the end of the WAL of a delayed or cascading member.
    pub fn set_member_position(&mut self, node: NodeId, timeline: u32, lsn: u64) {
        self.positions.0.insert(node, (timeline, lsn));
    }

    /// Takes a request of the leader. A later plan answers it.
    pub fn request_wal_status(&mut self, request: WalStatusRequest) {
        if request.pause_replication && !self.is_pause_requested {
            self.is_pause_requested = true;
            self.forget_attempts();
        }
        self.switchover_epoch = request.hurries.then_some(request.epoch);
        self.request = Some((request, false));
    }

    /// Whether there is anything to plan.
    pub fn is_active(&self) -> bool {
        self.desired.is_some() || self.request.is_some() || self.is_report_requested
    }

    fn forget_attempts(&mut self) {
        self.backoff.reset();
        self.error.clear();
        self.completed.clear();
    }

    /// The state of the server for the other nodes.
    pub fn report(&self, server: &Server) -> ServerReport {
        let (report, is_stalled) = (server.report(), server.is_standby() && self.replay.is_stalled);
        let is_replaced = server.is_standby() && server.now_ns < self.replaced_until_ns;
        let is_overridden = (self.desired.as_ref())
            .is_some_and(|desired| server.is_standby() && is_overridden(desired, &server.settings));
        let slots = SlotReport { physical: self.copies.checksum(server), ..report.slots };
        ServerReport {
            impairment: (report.impairment)
                .or(is_replaced.then_some(Impairment::BeingReplaced))
                .or(is_stalled.then_some(Impairment::ReplayStalled))
                .or(is_overridden.then_some(Impairment::Overridden)),
            names_in_force: self.confirmation.in_force(),
            names_confirmed: self.confirmation.confirmed(),
            backlog: self.backlog,
            commit_wait: self.commit_wait,
            unflushed_timeline: if server.synchronous.wants_writes { report.timeline } else { 0 },
            has_own_standbys: has_own_standbys(&server.settings),
            slots: self.synchronization.current(slots, server),
            ..report
        }
    }

    /// Takes the outcome of a plan. `Err`: the reason why one of its actions failed.
    pub fn plan_ended(&mut self, outcome: Result<(), String>) {
        self.failure = outcome.err().unwrap_or_default();
        self.shared.plan_ended(&self.failure);
        if !self.failure.is_empty() {
            // Later actions were skipped, and the next plan repeats this one at once.
            self.promotion = None;
            self.completed.clear();
        }
    }

    /// Has the next plan report the state of the server, even if it has not changed.
    pub fn request_report(&mut self) {
        self.is_report_requested = true;
    }

    /// Takes the reason why no admin worker could be started.
    pub fn commands_not_started(&mut self, why: String, now_ns: u64) {
        self.error = why;
        self.backoff.schedule_soon(now_ns);
    }

    /// Plans what to do now.
    pub fn plan(&mut self, server: &Server) -> Plan {
        let mut to_do = Changes::default();
        self.check_commands(server);
        self.shared.observe(server);
        if server.is_primary() && !self.is_promoted {
            self.is_promoted = true;
            let archive = server.archives_wal;
            self.must_switch_wal = self.promotion.take().is_some() && archive;
            // Also after a start: the server may have crashed right after its promotion.
            to_do.actions.push(Action::CompleteHistory { archive });
        }
        if server.is_being_replaced {
            self.replaced_until_ns = server.now_ns + REPLACED_FOR.as_nanos() as u64;
        }
        self.backlog = Backlog::default();
        self.commit_wait = self.waits.observe(server);
        to_do.check_soon |= self.commit_wait.is_some();
        if server.is_standby() {
            self.backlog = self.replay.observe(server, &mut to_do);
            if self.request.is_some_and(|(request, _)| request.hurries) {
                let resumes = server.recovery.is_paused && server.recovery.can_finish();
                to_do
                    .actions
                    .extend((resumes && self.backlog.ms > 0).then_some(Action::ResumeReplay));
                to_do.actions.push(Action::CancelConflictingQueries);
            }
        }
        match server.role {
            Some(_) => self.plan_changes(server, &mut to_do),
            // Nothing announces the end of a crash recovery.
            None => to_do.check_soon = true,
        }
        let commands = self.commands_to_run(server, std::mem::take(&mut to_do.commands));
        to_do.check_soon |= !self.failure.is_empty();
        if to_do.blocker.is_empty() {
            to_do.blocker.clone_from(&self.failure);
        }
        // The backends learn which standbys and consumers count before a report opens the fence.
        let is_for_backends = |action: &mut Action| {
            matches!(
                action,
                Action::RequireStandbys(_)
                    | Action::AllowLoss(_)
                    | Action::CountSenders(_)
                    | Action::EndConsumers { .. }
            )
        };
        let mut actions: Vec<Action> = to_do.actions.extract_if(.., is_for_backends).collect();
        to_do.check_now |= self.answer(server, &to_do.blocker, &mut actions);
        self.report_changes(server, &to_do, &mut actions);
        let check_at_ns = self.next_check(server.now_ns, &to_do);
        actions.append(&mut to_do.actions);
        commands.iter().for_each(|commands| self.wal_for_rewind.started(commands));
        actions.extend(commands.map(Action::RunCommands));
        Plan { actions, check_at_ns }
    }

    fn check_commands(&mut self, server: &Server) {
        let AdminWorker::Finished(outcome) = &server.admin_worker else { return };
        match outcome {
            Ok(()) => {
                self.error.clear();
                if self.commands.contains(&AdminCommand::AwaitReload) {
                    self.replication.reload_applied(server);
                }
                self.must_switch_wal &= !self.commands.contains(&AdminCommand::SwitchWal);
            }
            Err(why) => {
                self.error.clone_from(why);
                self.backoff.schedule(server.now_ns);
            }
        }
    }

    fn plan_changes(&mut self, server: &Server, to_do: &mut Changes) {
        let desired = self.desired.clone().unwrap_or_default();
        self.senders.plan(&desired, server, to_do);
        let role = match &desired.role {
            _ if self.is_pause_requested => &DesiredRole::PausedStandby,
            DesiredRole::Standby { is_synchronous: true, .. } if server.is_being_replaced => {
                to_do.blocker =
                    "receives no WAL while a new copy of the primary is made for it".to_owned();
                &DesiredRole::PausedStandby
            }
            role => role,
        };
        let is_standby = server.is_standby();
        // After its start, a former primary may be named again before it gets another role.
        let branch_lsn = desired.branch_lsns.get(&server.timeline).copied();
        if !is_standby && (branch_lsn.is_some() || role.receives_wal()) {
            to_do.actions.push(Action::EndConsumers { branch_lsn });
        }
        let retention = match role {
            DesiredRole::Primary { timeline } => {
                // During its promotion a server looks for history files in the archive.
                if replication::open_archive(server, to_do) || !to_do.commands.is_empty() {
                    to_do.commands.extend([AdminCommand::Reload, AdminCommand::AwaitReload]);
                }
                if is_standby && (to_do.commands.is_empty() || !self.error.is_empty()) {
                    self.promote(*timeline, server, to_do);
                }
                // With a `restore_command`, ramd looks into the archive.
                let is_unseen = server.archives_wal && server.settings.restore_command.is_empty();
                if let Some(later) = desired.abandoned_timeline.filter(|_| is_unseen) {
                    to_do.warnings.push(format!(
                        "{}: it would follow timeline {later} if the archive has it, until a \
                         switchover begins a later one",
                        super::RESTORE_MAY_LOSE
                    ));
                }
                Some(Retention::KeepWal)
            }
            DesiredRole::Standby { .. }
            | DesiredRole::SiteLeader { .. }
            | DesiredRole::ArchiveStandby { .. }
                if !is_standby =>
            {
                to_do.blocker = "this server is a deposed primary: rewind it with pg_rewind, see \
                                 docs/failover.md"
                    .to_owned();
                None
            }
            DesiredRole::Standby { primary, address, timeline, is_synchronous } => {
                let timeline = *timeline;
                let upstream = Upstream::member(*primary, address, timeline, server);
                self.replication.follow(&upstream, desired.epoch, server, to_do);
                if *is_synchronous && server.receiver.streaming_pid.is_none() {
                    to_do.actions.push(Action::CancelConflictingQueries);
                }
                let recovery = &server.recovery;
                if recovery.replayed_timeline < timeline {
                    if recovery.has_fixed_timeline {
                        to_do.actions.push(Action::FollowLatestTimeline);
                    }
                    // A paused standby does not connect to the new primary, whose commits wait.
                    if *is_synchronous && recovery.is_paused && recovery.can_finish() {
                        to_do.actions.push(Action::ResumeReplay);
                    }
                }
                to_do.check_soon |= self.replication.is_waiting(server.now_ns);
                Some(Retention::KeepNothing)
            }
            DesiredRole::SiteLeader { servers, needs_primary } => {
                self.replication.follow(
                    &Upstream::site(servers, *needs_primary),
                    desired.epoch,
                    server,
                    to_do,
                );
                if server.recovery.has_fixed_timeline {
                    to_do.actions.push(Action::FollowLatestTimeline);
                }
                // The site is being promoted. This server requests the last WAL of the other site
                // only after it has replayed what it has, and no site accepts writes meanwhile.
                if !needs_primary {
                    unblock_replay(server, to_do);
                    self.replication.limit_connecting(server, to_do);
                } else if server.receiver.streaming_pid.is_none() {
                    // Only the replay starts a WAL receiver, and the whole site depends on it.
                    to_do.actions.push(Action::CancelConflictingQueries);
                }
                to_do.check_soon |= !needs_primary || self.replication.is_waiting(server.now_ns);
                Some(Retention::KeepWal)
            }
            DesiredRole::ArchiveStandby { timeline } => {
                let recovery = &server.recovery;
                if recovery.has_fixed_timeline && recovery.replayed_timeline < *timeline {
                    to_do.actions.push(Action::FollowLatestTimeline);
                }
                self.replication.restore_only(server, to_do);
                Some(Retention::KeepNothing)
            }
            DesiredRole::PausedStandby => {
                if is_standby {
                    self.replication.pause(server, to_do);
                    to_do.check_now |= !self.replication.is_paused(server);
                }
                None
            }
            DesiredRole::Removed => {
                if is_standby {
                    self.replication.pause(server, to_do);
                }
                if to_do.commands.is_empty() {
                    slots::keep(&Default::default(), 0, server, to_do);
                }
                Some(Retention::KeepNothing)
            }
            DesiredRole::Unchanged if is_standby => Some(Retention::KeepNothing),
            DesiredRole::Unchanged => Some(Retention::KeepWal),
        };
        if self.request.is_some_and(|(_, is_answered)| !is_answered) {
            self.shutdown_limit.asked_ns = Some(server.now_ns);
        }
        to_do.actions.extend(self.shutdown_limit.plan(role, &desired, server));
        if let Some(ms) = desired.delay_ms {
            replication::delay(ms, server, to_do);
        }
        // Before the first primary is named, the members are not known. After a start, old entries
        // of the log have former members and roles, by which a needed slot would be dropped.
        let knows_log = desired.delay_ms.is_some() || *role == DesiredRole::Removed;
        if let Some(retention) = retention.filter(|_| desired.epoch > 0 && knows_log) {
            self.lost.plan(&desired, server, to_do);
            let needs_wal = self.synchronization.needs_wal(&desired, server);
            let retention = |node| match desired.indirect.get(&node) {
                _ if self.lost.is_given_up(node) => Retention::KeepNothing,
                _ if needs_wal && slots::keeps_wal_for(node, server) => Retention::KeepWal,
                Some(Supply::ThisServer | Supply::Delayed) => Retention::KeepWal,
                Some(Supply::Archive) => Retention::KeepNothing,
                Some(Supply::OtherServer) | None if desired.leads_site => Retention::KeepWal,
                Some(Supply::OtherServer) | None => retention,
            };
            to_do.commands.extend(slots::commands(&server.slots, &desired.slots, retention));
        }
        copies::mark(&desired, server, to_do);
        let own_slots = self.report(server).slots;
        self.synchronization.plan(&desired, own_slots, self.primary_slots, server, to_do);
        let are_names_new = self.names_change.is_recent(server);
        let is_deposed =
            !is_standby && !matches!(role, DesiredRole::Primary { .. } | DesiredRole::Unchanged);
        let is_replaced = is_deposed || desired.timeline_of_other.is_some() || desired.leads_site;
        self.wal_for_rewind.plan(is_replaced, server, to_do);
        match desired.auto_timeout_ms.filter(|_| !is_standby && !is_deposed) {
            Some(ms) => self.confirmers.observe(self.senders.vouched(&desired), ms, server, to_do),
            None => self.confirmers = Default::default(),
        }
        // With `auto`, the administrator's names stay, and the log is about to give up its rule.
        let yields = desired.auto_timeout_ms.is_some() && has_own_standbys(&server.settings);
        let wanted = desired.synchronous_standbys.as_ref().filter(|it| !yields || it.needed == 0);
        if let Some(wanted) = wanted.filter(|_| !is_deposed) {
            synchronous::set_names(wanted, server, to_do);
            if !is_standby {
                // Commands that were started earlier may still set the former names.
                let is_changing = server.admin_worker == AdminWorker::Running
                    && self.commands.iter().any(|c| c.sets(SYNCHRONOUS_STANDBY_NAMES));
                self.confirmation.check(wanted, is_changing || are_names_new, server, to_do);
                if self.confirmation.in_force() != 0 {
                    self.backlog = self.unconfirmed.observe(wanted, server, to_do);
                }
            }
        }
        // A failover must not wait for these.
        let is_idle = to_do.commands.is_empty()
            && !to_do.check_now
            && !matches!(role, DesiredRole::PausedStandby | DesiredRole::Removed)
            && server.admin_worker != AdminWorker::Running;
        let is_calm = is_idle && server.configuration_error.is_empty();
        // Settings wait for a failover, but not indefinitely: one of them may be what blocks it.
        let is_long = self.check_now_since_ns.is_some_and(|ns| !is_recent(ns, server.now_ns));
        if !to_do.check_now || is_long {
            self.shared.plan(&desired, server, to_do);
        }
        // This waits for the commands above, because it writes up to 16 MB.
        if self.must_switch_wal && !is_standby && to_do.commands.is_empty() {
            to_do.commands.push(AdminCommand::SwitchWal);
        }
        if let Some(wanted) = desired.permanent_slots.as_ref().filter(|_| is_calm) {
            slots::keep(wanted, self.primary_slots.kept_lsn, server, to_do);
            self.copies.follow(&desired, self.synchronization.is_steady(server), server, to_do);
        }
        self.copies.tell(&desired, self.is_report_requested, server, to_do);
        if is_idle {
            self.positions.advance_slots(&desired.indirect, server, to_do);
        }
        self.consumers.plan(&desired, self.is_report_requested, server, to_do);
    }

    /// Requests the promotion, or speeds up one that was requested.
    fn promote(&mut self, timeline: u32, server: &Server, to_do: &mut Changes) {
        let now_ns = server.now_ns;
        let is_recent = |promotion: &Promotion| {
            promotion.timeline == timeline
                && now_ns < promotion.requested_ns + PROMOTION_REQUEST_MAX.as_nanos() as u64
        };
        if server.recovery.is_promoting || self.promotion.as_ref().is_some_and(is_recent) {
            // PostgreSQL goes on replaying as long as WAL arrives faster, and the former primary
            // may still write some for transactions that cannot commit.
            let receiver = server.receiver.streaming_pid.filter(|_| self.backlog.ms > 0);
            to_do.actions.extend(receiver.map(Action::EndWalReceiver));
            // There is no way back from a promotion, whoever requested it.
            self.promotion.get_or_insert(Promotion { timeline, requested_ns: now_ns });
            // If a WAL receiver was just starting or ending, the startup process may have missed
            // the request, and sleeps for wal_retrieve_retry_interval, which is 5 s.
            to_do.actions.push(Action::WakeStartupProcess);
        } else {
            let is_repeated = self.promotion.take().is_some_and(|last| last.timeline == timeline);
            if let Some(why) = promotion_blocker(timeline, server) {
                return to_do.blocker = why;
            }
            if !is_repeated {
                log::info!("promoting this server to timeline {timeline}");
            }
            self.promotion = Some(Promotion { timeline, requested_ns: now_ns });
            to_do.actions.push(Action::Promote { timeline });
        }
        unblock_replay(server, to_do);
        to_do.check_now = true;
    }

    /// Returns the commands that can start now: none while others run, or shortly after a failure.
    fn commands_to_run(
        &mut self,
        server: &Server,
        commands: Vec<AdminCommand>,
    ) -> Option<Vec<AdminCommand>> {
        let (now_ns, is_running) = (server.now_ns, server.admin_worker == AdminWorker::Running);
        if commands.is_empty() {
            if !is_running {
                self.forget_attempts();
            }
            return None;
        }
        if is_running || !self.backoff.allows(now_ns) {
            return None;
        }
        if self.error.is_empty() && self.completed == commands {
            // They are repeated after a pause: somebody else undoes them.
            self.error = undone(&commands);
            self.backoff.schedule(now_ns);
            return None;
        }
        (self.completed, self.commands) = (commands.clone(), commands.clone());
        self.started_ns = now_ns;
        Some(commands)
    }

    /// Answers the request of the leader, if possible. Returns whether another answer will follow.
    fn answer(&mut self, server: &Server, blocker: &str, actions: &mut Vec<Action>) -> bool {
        let Some((request, is_answered)) = self.request else { return false };
        let should_pause = request.pause_replication && server.is_standby();
        let is_paused = should_pause && self.replication.is_paused(server);
        if should_pause && !is_paused && !server.recovery.is_promoting {
            let why = &self.problem(server, blocker);
            if !is_answered && !why.is_empty() {
                // The leader cannot use this answer, but it can report the reason.
                let status = Box::new(server.unpaused_wal_status(request, why));
                actions.push(Action::SendWalStatus(request, status));
                self.request = Some((request, true));
            }
            return true;
        }
        // A better answer follows once the server has replayed the WAL that it has on disk. The
        // leader also waits for the end of the WAL receiver, which has lost its primary.
        let is_early =
            self.check_now_since_ns.is_none_or(|since_ns| is_recent(since_ns, server.now_ns));
        let may_receive = server.receiver.is_running && !request.pause_replication && is_early;
        let is_final =
            !server.is_standby() || (server.recovery.has_reached_end_of_wal && !may_receive);
        if is_final || !is_answered {
            let backlog = if server.is_standby() { self.backlog } else { Backlog::default() };
            let ready_slots = self.report(server).slots.kept(&self.primary_slots);
            let status = server.wal_status(request, is_paused);
            let status = Box::new(WalStatus { backlog, ready_slots, ..status });
            log::debug!("answering {request:?}: {status:?}");
            actions.push(Action::SendWalStatus(request, status));
        }
        self.request = (!is_final).then_some((request, true));
        !is_final
    }

    /// Reports what the leader waits for at once, instead of with the report of the next second:
    /// until a promotion is reported, no server accepts writes.
    fn report_changes(&mut self, server: &Server, to_do: &Changes, actions: &mut Vec<Action>) {
        let blocker = &to_do.blocker;
        let late_ns = self.started_ns + ADMIN_WORKER_MAX.as_nanos() as u64;
        if server.admin_worker == AdminWorker::Running
            && server.now_ns >= late_ns
            && self.error.is_empty()
        {
            self.error = "the pgraft admin worker does not start or hangs: check \
                          max_worker_processes, hot_standby and the disks"
                .to_owned();
        }
        let blocker = Blocker {
            text: self.problem(server, blocker),
            is_final: !blocker.is_empty(),
            has_diverged: to_do.has_diverged,
            requested_timeline: server.recovery.requested_timeline,
            warnings: to_do.warnings.clone(),
            confirmers: self.confirmers.verdicts(),
        };
        if blocker != self.reported_blocker {
            self.reported_blocker = blocker.clone();
            actions.push(Action::ReportBlocker(blocker));
        }
        let report = self.report(server);
        let ServerReport { wal_lsn, record_lsn, unawaited_lsn, .. } = report;
        let SlotReport { progress, kept_lsn, .. } = report.slots;
        let slots = SlotReport { progress, kept_lsn, ..self.reported.slots };
        // A backlog changes with each observation, of which there may be hundreds in a second.
        let is_new = server.now_ns >= self.reported_ns + CHECK_SOON.as_nanos() as u64 / 2;
        let backlog = if is_new { self.reported.backlog } else { report.backlog };
        let is_changed = report
            != ServerReport { backlog, wal_lsn, record_lsn, unawaited_lsn, slots, ..self.reported };
        if std::mem::take(&mut self.is_report_requested) || is_changed {
            (self.reported, self.reported_ns) = (report, server.now_ns);
            actions.push(Action::Report(report));
        }
    }

    /// The text for the operator. A wrong configuration is the cause of other problems.
    fn problem(&self, server: &Server, blocker: &str) -> String {
        let other = if blocker.is_empty() { &self.error } else { blocker };
        server.misconfiguration().unwrap_or_else(|| other.to_owned())
    }

    fn next_check(&mut self, now_ns: u64, to_do: &Changes) -> u64 {
        self.check_now_since_ns = match to_do.check_now {
            true => self.check_now_since_ns.or(Some(now_ns)),
            false => None,
        };
        let pause = match self.check_now_since_ns {
            Some(since_ns) if is_recent(since_ns, now_ns) => CHECK_NOW,
            _ if to_do.check_again => CHECK_NOW,
            Some(_) => CHECK_SOON,
            None if to_do.check_soon => CHECK_SOON,
            None => CHECK_AGAIN,
        };
        let next_ns = now_ns + pause.as_nanos() as u64;
        let retry_ns = self.backoff.due_ns().filter(|due_ns| *due_ns > now_ns);
        let ask_ns = self.senders.due_ns().filter(|due_ns| *due_ns > now_ns);
        retry_ns.into_iter().chain(ask_ns).fold(next_ns, u64::min)
    }
}

/// Whether checks every few milliseconds, which began at `since_ns`, may go on.
fn is_recent(since_ns: u64, now_ns: u64) -> bool {
    now_ns - since_ns < CHECK_NOW_MAX.as_nanos() as u64
}

/// The reason why a standby cannot be promoted to the timeline now.
fn promotion_blocker(timeline: u32, server: &Server) -> Option<String> {
    if !server.recovery.can_finish() {
        Some("this server has a recovery target, or lower settings than the primary".to_owned())
    } else if !server.recovery.is_consistent {
        Some("this server has not reached a consistent state yet".to_owned())
    } else if server.recovery.lost_end.is_some() {
        Some(format!("node {} is not promoted, because {DAMAGED_WAL}", server.node))
    } else if timeline <= server.timeline {
        let current = server.timeline;
        Some(format!("cannot begin timeline {timeline}: this server is on timeline {current}"))
    } else {
        None
    }
}

/// Whether the command line of a standby sets what pgraft must change in a failover, or keeps it
/// from being delayed.
fn is_overridden(desired: &DesiredState, settings: &Settings) -> bool {
    let has_fixed_names = settings.synchronous_standby_names_source == Source::CommandLine;
    let lacks_delay = settings.apply_delay_source == Source::CommandLine
        && desired.delay_ms > Some(settings.apply_delay_ms);
    match desired.role {
        DesiredRole::Standby { is_synchronous: true, .. } | DesiredRole::PausedStandby => {
            settings.has_fixed_upstream || has_fixed_names
        }
        DesiredRole::Standby { .. } => settings.has_fixed_upstream || lacks_delay,
        _ => lacks_delay,
    }
}

/// The end of the problem of a server whose command line overrides a setting of pgraft.
pub const OVERRIDDEN: &str = "another value is in force: remove the setting from the command line";

/// Describes commands that were carried out and have no effect.
fn undone(commands: &[AdminCommand]) -> String {
    let setting = commands.iter().find_map(|command| match command {
        AdminCommand::Set { name, .. } | AdminCommand::Reset { name } => Some(name),
        _ => None,
    });
    match setting {
        Some(name) => format!("ALTER SYSTEM has set {name}, but {OVERRIDDEN}"),
        None => "another session changes the replication slots of pgraft".to_owned(),
    }
}

/// Ends a pause of the replay, and the queries that hold it up.
fn unblock_replay(server: &Server, to_do: &mut Changes) {
    if server.recovery.is_paused && server.recovery.can_finish() {
        to_do.actions.push(Action::ResumeReplay);
    }
    to_do.actions.push(Action::CancelConflictingQueries);
}
