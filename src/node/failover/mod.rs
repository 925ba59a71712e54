//! Joins the event loop and [`crate::primary`]: shows the controller what this node knows, and
//! does what it decides.

pub(super) mod abdication;
mod history;
mod integration;
pub(super) mod known_wal;
pub(super) mod lease;
pub(super) mod mode;
pub(super) mod server_messages;
pub(super) mod unflushed;

use std::collections::BTreeMap;

use super::context::Context;
use super::effects::Effects;
use super::event::ToMain;
use super::host::ticker::ticks;
use crate::bugs::{self, Bug};
use crate::cluster::{
    Address, Command, Impairment, NoPrimary, PgRole, Ping, Primary, Remedy, Rule, Runner,
    ServerReport, SlotReport, Version, WalPosition, WalPositions, WalStatus, WalStatusRequest,
};
use crate::primary::goal::{self, Goal};
use crate::primary::{
    Action, Admission, Controller, Event, FenceInput, Health, NodeStatus, Observed, Operation,
    Outcome, Pace, Replacement, Settings, Started, Transactions, fence, missing_wal,
};
use crate::raft::{EntryId, LogIndex, NodeId, ProposeError, RoleKind, Term};
use crate::server::reconciler::Blocker;
use crate::server::{DIVERGED, OwnServer, Supply};
use crate::shmem::{Fence, FenceMode, Verdict};
use crate::wire::Packet;
use history::Recorder;
use integration::Integration;
use known_wal::KnownWal;

/// ramd tells of its followers every second.
const FOLLOWERS_NS_MAX: u64 = 3_000_000_000;
/// An impairment that ramd has found lasts this long, unless ramd confirms it.
const IMPAIRMENT_NS_MAX: u64 = 15_000_000_000;

/// On the leader: resumes automatic failover when the time of a pause has passed.
pub(super) fn end_pause<E: Effects>(cx: &mut Context<E>) {
    let now_ms = cx.fx.unix_us().unsigned_abs() / 1000;
    let Some(unix_ms) = cx.cluster.pause_ends.filter(|ends| *ends <= now_ms) else { return };
    if cx.raft.role() == RoleKind::Leader {
        // The Raft core may refuse, for example during a leadership transfer. The next call tries
        // again.
        let _ = cx.propose(&Command::EndPause { unix_ms });
    }
}

/// The component that keeps a primary in the cluster.
#[derive(Debug)]
pub struct Failover {
    controller: Controller,
    own_server: OwnServer,
    known_wal: KnownWal,
    unflushed: unflushed::Record,
    health: Health,
    goal_finder: Goal,
    /// The standbys for which commits on this server should wait.
    goal: Option<Rule>,
    /// The impairment that the worker's main thread has observed.
    observed_impairment: Option<Impairment>,
    /// The one that ramd has found, and until when it counts.
    found_impairment: Option<(Impairment, u64)>,
    recorder: Recorder,
    /// What the main thread knows of the primary's slots.
    primary_slots: SlotReport,
    /// The controller's last proposal.
    proposed: EntryId,
    /// The term and the epoch in which the fence was open last.
    opened: Option<(Term, u64)>,
    /// The fence and the primary in shared memory.
    shown: Option<(Fence, u32)>,
    /// What ramd has last said of its followers, and when.
    followers: (Option<u32>, u64),
    pub(super) pace: Pace,
    pub(super) integration: Integration,
}

impl Failover {
    /// `named`: the last primary in the log.
    pub(super) fn new(
        wal: WalPositions,
        unflushed: unflushed::Record,
        named: Option<Primary>,
    ) -> Failover {
        Failover {
            controller: Controller::new(wal.epoch, wal.primary_lsn),
            own_server: OwnServer::default(),
            known_wal: KnownWal::new(wal),
            unflushed,
            health: Health::new(named),
            observed_impairment: None,
            found_impairment: None,
            recorder: Recorder::default(),
            primary_slots: SlotReport::default(),
            goal_finder: Goal::default(),
            goal: None,
            proposed: EntryId { term: Term(0), index: LogIndex(0) },
            opened: None,
            shown: None,
            followers: (None, 0),
            pace: Pace::default(),
            integration: Integration::default(),
        }
    }

    /// The next primary of a switchover that can no longer be cancelled. For simulators and tests.
    pub fn successor(&self) -> Option<NodeId> {
        self.controller.successor()
    }

    /// The last replacement of a lost primary that this node decided as leader. For simulators.
    pub fn replacement(&self) -> Option<Replacement> {
        self.controller.replacement()
    }

    /// Whether to call `run` again after a moment: clients wait for the end of a switchover, and
    /// nothing reports the end of their commits.
    pub(super) fn is_polling(&self) -> bool {
        self.controller.is_polling()
    }

    /// What happens to transactions that begin on this node's server.
    pub(super) fn admission<E: Effects>(&self, cx: &Context<E>) -> Admission {
        match cx.config.integration_enabled && cx.failed.is_none() {
            true => self.controller.clients().0,
            false => Admission::Open,
        }
    }

    /// Whether the fence lets commits pass at this time.
    pub(super) fn may_commit(&self, now_ns: u64) -> bool {
        self.shown.is_some_and(|(fence, _)| matches!(fence.verdict(now_ns), Verdict::Pass { .. }))
    }

    /// See [`Controller::drain`].
    pub(super) fn drain<E: Effects>(&mut self, cx: &Context<E>) -> bool {
        !cx.config.integration_enabled
            || !cx.has_server()
            || self.controller.drain(&self.observe(cx))
    }

    /// ramd tells of the followers that watch this node.
    pub(super) fn on_followers<E: Effects>(&mut self, cx: &Context<E>, paused_for: Option<u32>) {
        self.followers = (paused_for, cx.fx.now_ns());
    }

    /// ramd tells what its checks have found.
    pub(super) fn on_impairment<E: Effects>(&mut self, cx: &Context<E>, found: Option<Impairment>) {
        let found = found.filter(|_| cx.cluster.version >= Version::V1_4);
        self.found_impairment = found.map(|it| (it, cx.fx.now_ns() + IMPAIRMENT_NS_MAX));
    }

    /// Tells the other nodes and this server what has changed for its clients.
    fn show_clients<E: Effects>(&self, cx: &mut Context<E>, before: Admission) {
        let ((admission, leaving), (followers, told_ns)) =
            (self.controller.clients(), self.followers);
        let followers = followers.filter(|_| cx.fx.now_ns() < told_ns + FOLLOWERS_NS_MAX);
        self.set_report(cx, ServerReport { leaving, followers, ..cx.report });
        cx.status_changed |= admission != before;
        if admission != before && admission == Admission::End {
            cx.fx.to_main(ToMain::EndSessions);
        }
    }

    /// Decides and acts on what has changed.
    pub(super) fn run<E: Effects>(&mut self, cx: &mut Context<E>) {
        if !cx.config.integration_enabled {
            return self.run_without_integration(cx);
        }
        let may_commit = self.may_commit(cx.fx.now_ns());
        if let Some(command) = self.recorder.observe(cx, may_commit, leader_is_silent(cx)) {
            // If Raft refuses, the leader of the next term repeats it.
            let _ = cx.propose(&command);
        }
        let mut now = self.observe(cx);
        // After a start, the node may read of a time before the promotion of its site.
        if now.cluster.site.follows() && now.has_applied_own_log && now.leader_is_heard {
            self.known_wal.forget_confirmed();
        }
        let (stalled, resigns_in) = self.health.update(&now);
        self.found_impairment.take_if(|(_, until_ns)| now.now_ns >= *until_ns);
        let found = self.found_impairment.map(|(impairment, _)| impairment);
        let impairment = stalled.or(self.observed_impairment).or(found);
        if (impairment, resigns_in) != (cx.report.impairment, cx.report.resigns_in) {
            if let (Some(why), Some(_), None) = (impairment, resigns_in, cx.report.resigns_in) {
                log::warn!("this server resigns as the primary: {}", why.name());
            }
            self.set_report(cx, ServerReport { impairment, resigns_in, ..cx.report });
            now = self.observe(cx);
        }
        let goal = self.goal_finder.update(&now, &self.own_server.blocker.confirmers);
        if goal != self.goal {
            (self.goal, cx.status_changed) = (goal, true);
            now = self.observe(cx);
        }
        let (admission, _) = self.controller.clients();
        let actions = self.controller.step(&now, Event::Observed);
        if !actions.is_empty() {
            actions.into_iter().for_each(|action| self.execute(cx, action));
            now = self.observe(cx);
        }
        let desired = match cx.removed && !cx.is_removal_outdated() {
            true => self.own_server.leave(&now),
            false => self.own_server.update(&now),
        };
        let mut pace = self.controller.pace(&now);
        if pace.failover_ms > 0 && self.goal_finder.blocks_failover(&now) {
            pace.failover_ms = 0;
        }
        cx.status_changed |= std::mem::replace(&mut self.pace, pace) != pace;
        if let Some(desired) = desired {
            cx.fx.to_main(ToMain::DesiredState(Box::new(desired)));
        }
        self.show_clients(cx, admission);
    }

    fn run_without_integration<E: Effects>(&mut self, cx: &mut Context<E>) {
        let impairment = self.integration.only_votes(cx).then_some(Impairment::NoIntegration);
        self.set_report(cx, ServerReport { impairment, ..cx.report });
        if let Some(command) = self.integration.update(cx).filter(|_| !self.is_proposing(cx)) {
            self.execute(cx, Action::Propose(command));
        }
    }

    /// So many milliseconds have passed.
    pub(super) fn on_time<E: Effects>(&mut self, cx: &Context<E>, ms: u32) {
        self.health.tick(ms, |wait| cx.fx.waits(wait));
        self.health.watch_disks(ms, cx.fx.have_disks_failed());
    }

    fn step<E: Effects>(&mut self, cx: &mut Context<E>, event: Event) {
        let actions = self.controller.step(&self.observe(cx), event);
        for action in actions {
            self.execute(cx, action);
        }
    }

    /// Proposes a command. The controller decides nothing until it is applied.
    pub(super) fn propose<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        command: &Command,
    ) -> Result<EntryId, ProposeError> {
        cx.propose(command).inspect(|entry| self.proposed = *entry)
    }

    fn execute<E: Effects>(&mut self, cx: &mut Context<E>, action: Action) {
        match action {
            Action::Propose(command) => {
                let command = self.recorder.complete(cx, command, &self.controller);
                if let Err(error) = self.propose(cx, &command) {
                    log::debug!("could not propose {command:?}: {error}");
                    self.step(cx, Event::ProposalRefused);
                }
            }
            Action::TransferLeadership(node) => {
                if cx.raft.transfer_leadership(node).is_ok() {
                    self.step(cx, Event::TransferStarted(node));
                }
            }
            Action::RequestWalStatus(node, request) if node == cx.identity.node => {
                self.on_wal_status_request(cx, node, request);
            }
            Action::RequestWalStatus(node, request) => {
                cx.send(node, Packet::WalStatusRequest(request));
            }
            Action::Probe(address) => cx.fx.probe(&address),
            Action::FlushWal(request) => cx.fx.to_main(ToMain::WantFlush(request)),
            Action::RefreshReport => cx.fx.to_main(ToMain::WantReport),
            Action::AnnounceNoPrimary => {
                cx.status_changed = true;
                cx.broadcast(&self.report_packet(cx));
            }
            Action::Log(level, text) => log::log!(level, "{text}"),
        }
    }

    /// Tells the main thread the desired state of this node's server if it has changed.
    fn update_server<E: Effects>(&mut self, cx: &mut Context<E>) {
        let desired = self.own_server.update(&self.observe(cx));
        if let Some(desired) = desired {
            cx.fx.to_main(ToMain::DesiredState(Box::new(desired)));
        }
    }

    fn observe<'a, E: Effects>(&self, cx: &'a Context<E>) -> Observed<'a> {
        let config = &cx.config;
        let (lease_starts_ns, lease_ends_ns) = (cx.lease.starts_ns(), cx.lease.window().1);
        Observed {
            now_ns: cx.fx.now_ns(),
            node: cx.identity.node,
            is_member: cx.is_member(),
            settings: Settings {
                enabled: config.integration_enabled,
                auto_failover: config.auto_failover,
                synchronous: mode::is_wanted(cx),
                demand: mode::demand(cx),
                failover_max_lag: config.failover_max_lag,
                failover_grace_ms: config.failover_grace_ms,
                crash_recovery_timeout_ms: config.crash_recovery_timeout_ms,
                stall_timeout_ms: config.stall_timeout_ms,
                drain_ms: config.drain_timeout_ms,
                max_replay_lag_ms: config.max_replay_lag_ms,
            },
            cluster: &cx.cluster,
            is_up_to_date: cx.cluster.applied == cx.raft.commit(),
            has_applied_own_log: cx.cluster.applied == cx.raft.last().index,
            term: cx.raft.term(),
            leader: cx.raft.leader(),
            leader_is_heard: cx.raft.has_quorum(),
            leader_is_silent: leader_is_silent(cx),
            leads: cx.leads_knowingly(),
            transferring: cx.raft.transferring().is_some(),
            proposing: self.is_proposing(cx),
            voters: &cx.raft.membership().voters,
            nodes: nodes(cx),
            stand_ins: cx
                .peers
                .iter()
                .filter_map(|(node, peer)| (peer.hello.runner() == Runner::StandIn).then_some(node))
                .collect(),
            primary_is_unfenced: self.integration.is_primary_unfenced(&cx.cluster),
            lease_starts_ns,
            lease_ends_ns,
            fence_is_open: self.shown.is_none_or(|(fence, _)| fence.mode == FenceMode::Open),
            commits_in_progress: cx.fx.commits_in_progress(),
            transactions: match self.controller.is_polling() {
                true => cx.fx.transactions(),
                false => Transactions::default(),
            },
            role_is_blocked: self.own_server.blocker.is_final || self.lacks_confirmed_wal(cx),
            has_confirmed_wal: !cx.cluster.synchronous || self.known_wal.has_confirmed(),
            goal: self.goal.clone(),
            goal_is_confirmed: self.is_goal_confirmed(cx),
        }
    }

    /// Whether the controller's last proposal is not applied yet.
    pub(super) fn is_proposing<E: Effects>(&self, cx: &Context<E>) -> bool {
        cx.leads_knowingly()
            && self.proposed.term == cx.raft.term()
            && self.proposed.index > cx.cluster.applied
    }

    /// Whether the synchronous standbys of this `version` are the goal, and the log allows it.
    fn are_standbys_current<E: Effects>(&self, cx: &Context<E>, version: u64) -> bool {
        self.own_server.is_current(&cx.cluster, cx.identity.node, self.goal.as_ref(), version)
    }

    fn is_goal_confirmed<E: Effects>(&self, cx: &Context<E>) -> bool {
        cx.is_leading_primary()
            // A committed entry that is not applied yet may change the members.
            && cx.cluster.applied == cx.raft.commit()
            && self.are_standbys_current(cx, cx.report.names_confirmed)
    }

    /// Whether the set of voters may change. If commits wait for a majority, all acknowledged
    /// commits must be on a majority of the current voters first. Any other rule names its
    /// standbys.
    pub(super) fn may_change_voters<E: Effects>(&self, cx: &Context<E>) -> bool {
        !cx.config.integration_enabled
            || !((cx.cluster.synchronous && cx.cluster.rule.is_none()) || self.is_proposing(cx))
            || bugs::on(Bug::VotersBeforeConfirmed)
            || (self.is_goal_confirmed(cx)
                && self.goal == Some(Rule::majority(&cx.cluster.members, cx.identity.node)))
    }

    /// [`Goal::holds_back`]
    pub(super) fn holds_back<E: Effects>(&mut self, cx: &Context<E>, learner: NodeId) -> bool {
        let (now, members) = (self.observe(cx), &cx.cluster.members);
        if !now.is_leading_primary() && !cx.cluster.site.follows() {
            // Only a primary can tell whether the learner has caught up. If the failover is
            // blocked, the learner gets its vote, because it may be the only candidate.
            let is_coming = self.controller.reason().is_none_or(|it| it.remedy() == Remedy::Wait);
            return is_coming && cx.cluster.synchronous;
        }
        let has_witness = members.values().any(|member| member.is_witness());
        let is_strict = cx.config.is_strict(members.voting_servers().count() + 1, has_witness);
        self.goal_finder.holds_back(&now, learner, is_strict)
    }

    /// Starts to move the primary's role to the server of `to`.
    pub(super) fn start_transfer<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        to: NodeId,
    ) -> Started {
        let started = self.controller.start_transfer(&self.observe(cx), to);
        if let Started::Operation(Operation::Switchover { .. }) = started {
            log::info!("switching over to node {to}");
        }
        started
    }

    /// The best server for a switchover from this primary.
    pub(super) fn best_standby<E: Effects>(&self, cx: &Context<E>) -> Option<NodeId> {
        self.observe(cx).successor()
    }

    /// Starts to replace the lost primary by the best server.
    pub(super) fn start_failover<E: Effects>(&mut self, cx: &mut Context<E>) -> Started {
        self.controller.start_failover(&self.observe(cx), None)
    }

    /// Waits for `standby`, which may have started since its last report.
    pub(super) fn await_standby<E: Effects>(
        &mut self,
        cx: &Context<E>,
        standby: NodeId,
    ) -> Started {
        self.controller.await_standby(&self.observe(cx), standby)
    }

    /// How far an operation has come that was started here.
    pub(super) fn outcome<E: Effects>(&self, cx: &Context<E>, operation: Operation) -> Outcome {
        self.controller.outcome(&self.observe(cx), operation)
    }

    /// Whether this node leads and the primary is lost.
    pub(super) fn is_primary_missing<E: Effects>(&self, cx: &Context<E>) -> bool {
        self.controller.is_primary_missing(&self.observe(cx))
    }

    /// On a leader: whether it cannot tell yet if the primary is lost.
    pub(super) fn is_undecided<E: Effects>(&self, cx: &Context<E>) -> bool {
        cx.config.integration_enabled && self.controller.is_undecided(&self.observe(cx))
    }

    /// The worker reports on this node's server. `run` adds what is wrong with it.
    pub(super) fn on_own_report<E: Effects>(&mut self, cx: &mut Context<E>, report: ServerReport) {
        self.observed_impairment = report.impairment;
        self.known_wal.hear_own(&report);
        let ServerReport { impairment, resigns_in, leaving, followers, .. } = cx.report;
        let mut own = ServerReport { impairment, resigns_in, leaving, followers, ..report };
        let named = cx.cluster.primary.filter(|_| cx.cluster.applied == cx.raft.commit());
        let is_heard = |node| cx.raft.leader() == Some(node) && !leader_is_silent(cx);
        let primary = named.and_then(|named| match named.node == cx.identity.node {
            true => Some(own),
            false => cx.report_of(named.node).filter(|_| is_heard(named.node)),
        });
        self.unflushed.update(cx.fx.now_ns(), (&own, &primary.unwrap_or_default()), |record| {
            cx.fx.store_unflushed(record).inspect_err(|error| log::debug!("{error}")).is_ok()
        });
        if own.pg_role != Some(PgRole::Primary) {
            own.unflushed_timeline = self.unflushed.timeline();
        }
        self.set_report(cx, own);
        self.on_report(cx, cx.identity.node, report);
        self.remember_wal(cx);
    }

    fn set_report<E: Effects>(&self, cx: &mut Context<E>, report: ServerReport) {
        if report != cx.report {
            cx.report = report;
            cx.status_changed = true;
            cx.broadcast(&self.report_packet(cx));
        }
    }

    /// The node reported the state of its server.
    pub(super) fn on_report<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        node: NodeId,
        report: ServerReport,
    ) {
        let is_primary = cx.cluster.primary.is_some_and(|primary| primary.node == node);
        if is_primary
            && node != cx.identity.node
            && cx.has_server()
            && report.slots != self.primary_slots
        {
            self.primary_slots = report.slots;
            cx.fx.to_main(ToMain::PrimarySlots(report.slots));
        }
        let supply = Supply::of(cx.cluster.members.roles(node), cx.identity.node);
        if cx.has_server() && supply.is_some_and(|it| it != Supply::Archive) {
            cx.fx.to_main(ToMain::MemberPosition(node, report.timeline, report.wal_lsn));
        }
        self.step(cx, Event::Reported { node, report });
        if is_primary {
            self.known_wal.hear_primary(cx.cluster.epoch(), &report);
            self.controller.learn_positions(cx.identity.node, self.known_wal.positions());
        }
        if is_primary && report.stop_lsn != 0 {
            // The next leader may have missed the report, and this node may be shut down next.
            cx.broadcast(&self.report_packet(cx));
            self.remember_wal(cx);
        }
        if let Some(lsn) = self.missing_wal(cx) {
            cx.fx.to_main(ToMain::RequireWal(lsn));
        }
    }

    /// See [`missing_wal`]. A server whose commits have passed in this term stays the primary.
    fn missing_wal<E: Effects>(&self, cx: &Context<E>) -> Option<u64> {
        let is_held = self.opened != Some((cx.raft.term(), cx.cluster.epoch()))
            && cx.fx.fence_mode() != FenceMode::Off;
        let named = cx.cluster.primary.filter(|it| it.node == cx.identity.node && is_held)?;
        let standbys = cx.peers.iter().filter(|(_, it)| it.report.pg_role != Some(PgRole::Primary));
        let memories = standbys.filter_map(|(node, _)| self.controller.memory_of(node));
        missing_wal(named, &cx.report, memories)
    }

    /// A member reports what it remembers.
    pub(super) fn learn_positions(&mut self, node: NodeId, positions: WalPositions) {
        self.controller.learn_positions(node, positions);
    }

    /// The latest epoch of whose primary a position is known, and that position.
    pub(super) fn primary_wal(&self) -> (u64, u64) {
        self.controller.primary_wal()
    }

    /// A node without a server reports how much WAL the primary had.
    pub(super) fn learn_primary_wal(&mut self, wal: (u64, u64)) {
        self.controller.learn_primary_wal(wal);
    }

    /// Remembers how much WAL the primary and this node's server have, for the time after a
    /// restart.
    pub(super) fn remember_wal<E: Effects>(&mut self, cx: &mut Context<E>) {
        if cx.report.at_end_of_wal || cx.report.pg_role == Some(PgRole::Primary) {
            self.observe_own_wal(cx, &cx.report);
        }
        let (epoch, lsn) = self.controller.primary_wal();
        self.known_wal.set_primary(epoch, lsn);
        self.controller.learn_positions(cx.identity.node, self.known_wal.positions());
        let positions = self.known_wal.unstored();
        if positions.is_some_and(|positions| cx.fx.store_wal_positions(&positions)) {
            self.known_wal.storing();
        }
    }

    fn observe_own_wal<E: Effects>(&mut self, cx: &Context<E>, report: &ServerReport) {
        let is_applied = match self.known_wal.needs_later_entries(&cx.cluster, report.timeline) {
            true => cx.raft.leader().is_some() && cx.cluster.applied == cx.raft.last().index,
            false => cx.cluster.applied == cx.raft.commit(),
        };
        let knows_timelines = cx.is_member() && is_applied && !cx.cluster.site.follows();
        // Who restores a backup of the primary wants the earlier state.
        if knows_timelines && report.timeline != 0 && !report.restoring {
            let is_other = |primary: &Primary| primary.node != cx.identity.node;
            let epoch = cx.cluster.primary.filter(is_other).map(|primary| primary.epoch);
            let heard_lsn = epoch.map_or(0, |epoch| self.controller.heard_lsn(epoch));
            self.known_wal.observe(&cx.cluster, report, heard_lsn);
        }
    }

    /// The leader asks how much WAL this node's server has.
    pub(super) fn on_wal_status_request<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        from: NodeId,
        request: WalStatusRequest,
    ) {
        // The leader chooses only among the servers that answer.
        let answers = cx.has_server() && !self.integration.only_votes(cx);
        if answers && self.own_server.accept(&self.observe(cx), from, &request) {
            // First the new state. Otherwise the server could resume replication after the answer.
            self.update_server(cx);
            cx.fx.to_main(ToMain::WantWalStatus(request));
        }
    }

    /// The main thread has read how much WAL this node's server has.
    pub(super) fn on_own_wal_status<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        request: WalStatusRequest,
        mut status: WalStatus,
    ) {
        if request.epoch == cx.cluster.epoch() {
            status.primary_lsn = self.controller.primary_lsn(request.epoch);
        }
        let WalPosition { timeline, lsn, .. } = status.position;
        let report =
            ServerReport { pg_role: status.pg_role, timeline, record_lsn: lsn, ..cx.report };
        self.observe_own_wal(cx, &report);
        // A server that was named has flushed its WAL before that.
        let is_named = cx.cluster.primary.is_some_and(|it| it.node == cx.identity.node);
        status.has_rebooted = self.unflushed.has_rebooted() && !is_named;
        if cx.cluster.synchronous
            && status.blocker.is_empty()
            && let Some(objection) = self.known_wal.objection(&cx.cluster, timeline)
        {
            status.blocker = objection.to_owned();
        }
        match cx.raft.leader() {
            Some(leader) if leader == cx.identity.node => {
                self.on_wal_status(cx, leader, request, status);
            }
            Some(leader) if request.term == cx.raft.term() => {
                cx.send(leader, Packet::WalStatus { request, status });
            }
            _ => {}
        }
    }

    /// A server answers this leader's request.
    pub(super) fn on_wal_status<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        from: NodeId,
        request: WalStatusRequest,
        status: WalStatus,
    ) {
        self.step(cx, Event::WalStatus { from, request, status });
    }

    /// The WAL of all completed commits is flushed.
    pub(super) fn on_flushed<E: Effects>(&mut self, cx: &mut Context<E>, request: u64, lsn: u64) {
        self.step(cx, Event::WalFlushed { request, lsn });
    }

    /// A probe has ended.
    pub(super) fn on_probed<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        address: Address,
        answer: Ping,
    ) {
        // After a network failure, TCP may take a second to repeat a packet on the old connection.
        let primary = cx.cluster.primary.and_then(|it| cx.peers.route(it.node)).cloned();
        if let Some(route) = primary.filter(|_| answer == Ping::Accept && leader_is_silent(cx)) {
            cx.fx.retry_now(&route);
        }
        self.step(cx, Event::Probed { address, answer });
    }

    /// What keeps this node's server from its desired state has changed.
    pub(super) fn on_blocker<E: Effects>(&mut self, cx: &mut Context<E>, blocker: Blocker) {
        cx.status_changed |= self.own_server.blocker != blocker;
        self.own_server.blocker = blocker;
    }

    /// Whether this node's server has lost WAL that it had confirmed.
    pub(super) fn lacks_confirmed_wal<E: Effects>(&self, cx: &Context<E>) -> bool {
        cx.cluster.synchronous && self.known_wal.lacks_confirmed()
    }

    pub(super) fn requested_timeline(&self) -> u32 {
        self.own_server.blocker.requested_timeline
    }

    /// Whether this node's server, a standby, has WAL that is not in the primary's history.
    pub(super) fn has_diverged<E: Effects>(&self, cx: &Context<E>) -> bool {
        let ServerReport { pg_role, timeline, record_lsn, .. } = cx.report;
        let blocker = &self.own_server.blocker;
        let is_past_end = pg_role == Some(PgRole::Standby)
            && cx.cluster.end_of(timeline).is_some_and(|end| record_lsn > end);
        blocker.has_diverged || (is_past_end && !blocker.text.is_empty())
    }

    /// Why there is no primary, according to the leader.
    pub(super) fn no_primary<E: Effects>(&self, cx: &Context<E>) -> Option<NoPrimary> {
        match cx.raft.role() {
            RoleKind::Leader => self.controller.reason().cloned(),
            _ => cx.peers.get(cx.raft.leader()?)?.no_primary.clone(),
        }
    }

    /// The report on this node's server; from a leader, also the reason why there is no primary.
    pub(super) fn report_packet<E: Effects>(&self, cx: &Context<E>) -> Packet {
        Packet::Report {
            report: cx.report,
            positions: self.known_wal.positions(),
            no_primary: self.controller.no_primary(),
            reason: self.controller.reason().cloned(),
            applied: cx.cluster.applied,
            synchronous: Some(mode::own(cx).is_some()),
            demand: cx.config.demand(&cx.cluster.members),
            primary_wal: self.controller.primary_wal(),
            integration: Some(cx.config.integration_enabled),
        }
    }

    /// What users should know about this node's server.
    pub(super) fn problems<E: Effects>(&self, cx: &Context<E>) -> Vec<String> {
        let blocker = match self.has_diverged(cx) {
            true => DIVERGED,
            false => &self.own_server.blocker.text,
        };
        let impairment = match cx.report.impairment {
            // A user wants the pause, and the blocker says more about the configuration.
            None
            | Some(
                Impairment::ReplayPaused | Impairment::SettingsTooLow | Impairment::CannotReload,
            ) => String::new(),
            Some(impairment) => format!("this server is impaired: {}", impairment.name()),
        };
        let mode = mode::problem(cx);
        let now = self.observe(cx);
        let stuck = self.goal_finder.is_stuck(&now).then_some(goal::STUCK);
        let shortfall = stuck.or_else(|| goal::shortfall(&now)).unwrap_or_default();
        let parts = [mode.as_str(), shortfall, blocker, &impairment];
        parts
            .into_iter()
            .filter(|part| !part.is_empty())
            .map(str::to_owned)
            .chain(self.integration.problem(cx))
            .chain(self.goal_finder.hanging(&now))
            .chain(self.own_server.blocker.warnings.iter().cloned())
            .chain(cx.config.conninfo_error.clone())
            .collect()
    }

    /// Another node may have led, although the last window of the fence has not ended by this
    /// machine's clock: commits that passed in it must not be acknowledged.
    pub(super) fn yield_fence<E: Effects>(&mut self, cx: &mut Context<E>) {
        if matches!(cx.fx.fence_mode(), FenceMode::Open | FenceMode::Paused) {
            let fence = Fence { mode: FenceMode::Yielded, ..Fence::default() };
            let primary = cx.cluster.primary.map_or(0, |primary| primary.node.get());
            self.shown = Some((fence, primary));
            cx.fx.publish_fence(&fence, primary);
        }
    }

    /// Publishes the fence if it has changed, before anything is said that relies on its being
    /// closed.
    pub(super) fn show_fence<E: Effects>(&mut self, cx: &mut Context<E>) {
        let voters = &cx.raft.membership().voters;
        let now = (cx.raft.term(), cx.cluster.epoch());
        let site = &cx.cluster.site;
        let input = FenceInput {
            now_ns: cx.fx.now_ns(),
            node: cx.identity.node,
            enabled: cx.config.integration_enabled || self.integration.only_votes(cx),
            has_failed: cx.failed.is_some(),
            is_removed: cx.removed || cx.is_superseded(),
            is_member: cx.confirmed && !voters.is_empty(),
            // Before the log is applied, it is not known whether there is another site.
            is_only_voter: voters.len() == 1
                && voters.contains(&cx.identity.node)
                && site.other.is_empty()
                && (cx.leads_knowingly() || cx.fx.fence_mode() == FenceMode::Off),
            follows_site: site.follows()
                || (!site.other.is_empty() && cx.report.other_generation > site.generation),
            primary: cx.cluster.primary,
            leads: cx.leads_knowingly(),
            transferring: cx.raft.transferring().is_some(),
            holds_commits: self.controller.holds_commits() || self.missing_wal(cx).is_some(),
            lease: cx.lease.window(),
            pg_role: cx.report.pg_role,
            timeline: cx.report.timeline,
            // The members may change while the fence is open. Each majority of the old voters has
            // a node in common with each majority of the new ones, and the next change waits until
            // all commits are on a majority of the new voters.
            commits_wait: !cx.cluster.synchronous
                || self.opened == Some(now)
                || self.are_standbys_current(cx, cx.report.names_in_force),
            is_stopping: cx.report.stopping,
            mode: cx.fx.fence_mode(),
        };
        let closed = Fence { mode: FenceMode::Closed, ..Fence::default() };
        let fence = if cx.has_server() { fence(&input) } else { Some(closed) };
        let Some(fence) = fence else { return };
        if fence.mode == FenceMode::Open {
            self.opened = Some(now);
        }
        let primary = cx.cluster.primary.map_or(0, |primary| primary.node.get());
        let shown = Some((fence, primary));
        if shown != self.shown {
            let before = self.shown.map(|(fence, primary)| (fence.mode, primary));
            cx.status_changed |= before != Some((fence.mode, primary));
            self.shown = shown;
            cx.fx.publish_fence(&fence, primary);
        }
    }
}

fn leader_is_silent<E: Effects>(cx: &Context<E>) -> bool {
    // A node that has heard no leader since its start or since it led itself knows nothing.
    let heard_ticks = cx.raft.heard_from_leader_ticks();
    heard_ticks != u32::MAX && heard_ticks > ticks(cx.config.election_timeout_ms) / 2
}

/// This node and all nodes that it is connected to or replicates to. For the choice of the primary,
/// a node without a server is as good as down.
fn nodes<E: Effects>(cx: &Context<E>) -> BTreeMap<NodeId, NodeStatus> {
    let connected = cx.peers.iter().map(|(node, peer)| {
        let status = NodeStatus {
            alive: false,
            connected: peer.outbound.is_some(),
            connected_since_ns: Some(peer.since_ns),
            report: Some(peer.report),
        };
        (node, status)
    });
    let mut nodes: BTreeMap<_, _> = connected.collect();
    for (node, progress) in cx.raft.progress() {
        nodes.entry(node).or_default().alive = progress.recent_active;
    }
    let own = NodeStatus {
        alive: true,
        connected: true,
        report: Some(cx.report),
        ..NodeStatus::default()
    };
    nodes.insert(cx.identity.node, own);
    nodes.retain(|node, _| !cx.is_serverless(*node));
    nodes
}
