//! The leader's side: keeps a primary in the cluster.
//!
//! Leadership belongs to the primary, because a primary accepts writes only while it holds the
//! leader's lease. So a leader that is not the primary hands leadership over. If the primary does
//! not serve, the leader waits as long as it may come back, and then replaces it.

use std::collections::BTreeMap;

use log::Level;

use super::auto;
use super::drain::{Admission, Clients};
use super::observed::Observed;
use super::outage::{Cause, Crashes, ManualFailover, Next, Outage, ServerProbe};
use super::pace::Pace;
use super::search::{Replacement, Search, SearchResult};
use super::site;
use super::successor::LostPrimary;
use super::switchover::Switchover;
use crate::cluster::{
    Address, Command, Impairment, NoPrimary, PgRole, Ping, Primary, ServerReport, Step, Switch,
    WalPositions, WalStatus, WalStatusRequest,
};
use crate::raft::NodeId;

/// A primary that answers and does not take over leadership this many times counts as lost: this
/// leader receives its messages, but it may not receive the leader's.
const LEADERSHIP_OFFERS_MAX: u32 = 3;
/// The interval of the switchovers away from a primary that refuses clients. Commits wait for each.
const LEAVE_EVERY_NS: u64 = 30_000_000_000;
/// ramd repeats a switchover within this time if the next primary is still catching up.
const REPEATED_WITHIN_NS: u64 = 1_000_000_000;

/// An occurrence that the observation does not show.
#[derive(Debug)]
pub enum Event {
    /// Time has passed, or the observation has changed.
    Observed,
    /// A node reported the state of its server.
    Reported {
        /// The node.
        node: NodeId,
        /// The report.
        report: ServerReport,
    },
    /// A server answered a request for its WAL status.
    WalStatus {
        /// The node of the server.
        from: NodeId,
        /// The request.
        request: WalStatusRequest,
        /// The answer.
        status: WalStatus,
    },
    /// All WAL of completed commits is flushed on this primary.
    WalFlushed {
        /// The number in [`Action::FlushWal`].
        request: u64,
        /// The end of that WAL.
        lsn: u64,
    },
    /// A probe has ended.
    Probed {
        /// The address of the server.
        address: Address,
        /// The answer.
        answer: Ping,
    },
    /// Raft refused the last [`Action::Propose`]. Nothing is in the log.
    ProposalRefused,
    /// Leadership is being handed to the node, as [`Action::TransferLeadership`] asked.
    TransferStarted(NodeId),
}

/// What the caller does, in this order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Propose a command. Until it is applied, [`Observed::proposing`] is set.
    Propose(Command),
    /// Hand leadership to the node.
    TransferLeadership(NodeId),
    /// Ask a node, possibly this one, for the WAL status of its server.
    RequestWalStatus(NodeId, WalStatusRequest),
    /// Probe whether the PostgreSQL server at this address accepts connections.
    Probe(Address),
    /// Flush the WAL of all completed commits on this primary. The answer repeats the number.
    FlushWal(u64),
    /// Have the worker report on this node's server now.
    RefreshReport,
    /// Tell all nodes the new reason why there is no primary ([`Controller::no_primary`]).
    AnnounceNoPrimary,
    /// Log a message.
    Log(Level, String),
}

impl Action {
    fn pauses_standby(&self) -> bool {
        let Action::RequestWalStatus(_, request) = self else { return false };
        request.pause_replication || request.source.is_some()
    }
}

/// The state of the primary, as the leader sees it.
#[derive(Debug)]
pub(super) enum Phase {
    /// Another node leads, or this leader does not know all earlier decisions yet. If the primary
    /// falls silent, this node probes its server.
    NotLeading(ServerProbe),
    /// The primary serves, or none was ever named.
    Serving,
    /// The named server is being promoted.
    Promoting {
        /// The manual failover that chose it. It chooses another server if this one cannot be
        /// promoted.
        manual: Option<ManualFailover>,
    },
    /// The primary does not serve. The leader waits for it or replaces it.
    PrimaryMissing(Outage),
    /// An administrator moves the role to another server while the primary serves.
    SwitchingOver(Switchover),
    /// This node leads a cluster that follows another site, since this time.
    Following(u64),
}

impl Default for Phase {
    fn default() -> Phase {
        Phase::NotLeading(ServerProbe::default())
    }
}

/// Decides, as leader, which server is the primary.
#[derive(Debug, Default)]
pub struct Controller {
    pub(super) phase: Phase,
    /// The epoch of the primary to which the other fields belong.
    epoch: u64,
    /// How often this primary was offered leadership and did not take over.
    leadership_offers: u32,
    crashes: Crashes,
    /// Standbys were asked to pause replication. They resume when a primary is named, or when the
    /// present one leads in a later term.
    standbys_paused: bool,
    /// The farthest WAL position that this primary reported since this node started; 0 unknown.
    heard_lsn: u64,
    /// The epoch and the farthest position that this node has stored, or learned from others.
    remembered: (u64, u64),
    /// What each member, this one included, has last said that it remembers.
    memories: BTreeMap<NodeId, WalPositions>,
    /// Members whose last report said that their server is being shut down, with the end of its
    /// WAL then.
    shutting_down: BTreeMap<NodeId, u64>,
    /// When this primary may begin a switchover because it refuses clients.
    may_leave_ns: u64,
    /// Why there is no primary.
    pub(super) no_primary: Option<NoPrimary>,
    /// The last replacement of a lost primary.
    replacement: Option<Replacement>,
    /// The standby that a requested switchover waits for, and since when.
    pub(super) awaited_standby: Option<(NodeId, u64)>,
    /// Why the last switchover was cancelled; empty if it was not.
    pub(super) cancellation: String,
    /// Its brake, which stays until this time, in case the switchover is repeated.
    brake: (Option<u64>, u64),
    clients: Clients,
}

impl Controller {
    /// Takes in what happened and returns what to do about it.
    pub fn step(&mut self, now: &Observed<'_>, event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        if !now.settings.enabled {
            return actions;
        }
        self.follow_epoch(now);
        self.crashes.observe(now);
        match event {
            Event::Observed => {
                self.decide(now, &mut actions);
                self.clients.update(now, self.is_switching_over());
                self.standbys_paused |= actions.iter().any(Action::pauses_standby);
            }
            Event::Reported { node, report } => self.on_report(now, node, report),
            Event::WalStatus { from, request, status } => {
                self.on_wal_status(now, from, &request, status);
            }
            Event::WalFlushed { request, lsn } => {
                if let Phase::SwitchingOver(switchover) = &mut self.phase {
                    switchover.flushed(request, lsn);
                }
            }
            Event::Probed { address, answer } => {
                if let Phase::PrimaryMissing(Outage { probe, .. }) | Phase::NotLeading(probe) =
                    &mut self.phase
                {
                    probe.answered(&address, answer);
                }
            }
            Event::ProposalRefused => {
                if let Phase::SwitchingOver(switchover) = &mut self.phase {
                    switchover.proposal_refused();
                }
            }
            Event::TransferStarted(_)
                if now.has_resigned(now.node) || now.cluster.site.follows() => {}
            Event::TransferStarted(node) => {
                self.leadership_offers += 1;
                let text =
                    format!("handing leadership to node {node}, whose server is the primary");
                actions.push(Action::Log(Level::Info, text));
            }
        }
        actions
    }

    /// Why there is no primary, as this leader sees it.
    pub fn reason(&self) -> Option<&NoPrimary> {
        self.no_primary.as_ref()
    }

    /// The same as a sentence; empty if there is a primary.
    pub fn no_primary(&self) -> String {
        self.reason().map_or(String::new(), NoPrimary::with_advice)
    }

    /// A controller that remembers a position which the primary of `epoch` reported before a
    /// restart.
    pub fn new(epoch: u64, lsn: u64) -> Controller {
        Controller { remembered: (epoch, lsn), ..Controller::default() }
    }

    /// The farthest WAL position that the primary of `epoch` reported; 0 unknown.
    pub fn primary_lsn(&self, epoch: u64) -> u64 {
        let (before, lsn) = self.remembered;
        self.heard_lsn(epoch).max(if before == epoch { lsn } else { 0 })
    }

    /// The latest epoch of whose primary a position is known, and that position.
    pub fn primary_wal(&self) -> (u64, u64) {
        self.remembered.max((self.epoch, self.heard_lsn))
    }

    /// Takes over what another node knows. A node without a server may be the only one left that
    /// has heard the primary.
    pub fn learn_primary_wal(&mut self, wal: (u64, u64)) {
        self.remembered = self.remembered.max(wal);
    }

    /// Takes in what a member remembers of its own server and of the primary.
    pub fn learn_positions(&mut self, node: NodeId, positions: WalPositions) {
        self.memories.insert(node, positions);
    }

    /// What a member has last said that it remembers.
    pub fn memory_of(&self, node: NodeId) -> Option<&WalPositions> {
        self.memories.get(&node)
    }

    /// The farthest WAL position that the primary of `epoch` reported to this process.
    pub fn heard_lsn(&self, epoch: u64) -> u64 {
        if self.epoch == epoch { self.heard_lsn } else { 0 }
    }

    /// Whether a switchover is in progress.
    pub fn is_switching_over(&self) -> bool {
        matches!(self.phase, Phase::SwitchingOver(_))
    }

    /// Prepares the clients for the end of this primary, and returns whether that is done. They go
    /// on a second after the last call.
    pub fn drain(&mut self, now: &Observed<'_>) -> bool {
        self.clients.drain(now)
    }

    /// Whether clients wait for something that no event reports.
    pub fn is_polling(&self) -> bool {
        self.is_switching_over() || self.clients.is_draining()
    }

    /// What happens to new transactions, and [`ServerReport::leaving`].
    pub fn clients(&self) -> (Admission, u32) {
        (self.clients.admission, self.clients.announcement)
    }

    /// The time of a failover, and the brake for commits.
    pub fn pace(&self, now: &Observed<'_>) -> Pace {
        let last = self.brake.0.filter(|_| now.now_ns < self.brake.1);
        match &self.phase {
            // The clients wait for the last commits.
            _ if self.clients.is_draining() => Pace { brake: 0, ..Pace::of(now, None) },
            Phase::SwitchingOver(switchover) => Pace::of(now, switchover.brake().or(last)),
            _ => Pace::of(now, last),
        }
    }

    /// Whether new commits have to wait for the end of a switchover.
    pub fn holds_commits(&self) -> bool {
        matches!(&self.phase, Phase::SwitchingOver(switchover) if switchover.holds_commits())
    }

    /// Whether this node leads and the primary is missing.
    pub fn is_primary_missing(&self, now: &Observed<'_>) -> bool {
        now.leads && !now.proposing && matches!(self.phase, Phase::PrimaryMissing(_))
    }

    /// On a leader: whether it cannot tell yet if the primary is missing.
    pub fn is_undecided(&self, now: &Observed<'_>) -> bool {
        now.proposing || matches!(self.phase, Phase::NotLeading(_))
    }

    /// The next primary of a switchover that can no longer be cancelled. For simulators and tests.
    pub fn successor(&self) -> Option<NodeId> {
        match &self.phase {
            Phase::SwitchingOver(switchover) => switchover.successor(),
            _ => None,
        }
    }

    /// The last replacement of a lost primary that this leader decided. For simulators.
    pub fn replacement(&self) -> Option<Replacement> {
        self.replacement
    }

    /// Forgets what belongs to the former primary once the log names another one.
    fn follow_epoch(&mut self, now: &Observed<'_>) {
        let Some(primary) = now.primary().filter(|primary| primary.epoch != self.epoch) else {
            return;
        };
        self.epoch = primary.epoch;
        self.crashes = Crashes::default();
        self.heard_lsn = now.report_of(primary.node).record_lsn;
        self.leadership_offers = 0;
        self.standbys_paused = false;
        if let Phase::PrimaryMissing(outage) = &self.phase {
            self.phase = Phase::Promoting { manual: outage.manual };
        }
    }

    fn on_report(&mut self, now: &Observed<'_>, node: NodeId, report: ServerReport) {
        match report.stopping {
            true => self.shutting_down.insert(node, report.wal_lsn.max(report.stop_lsn)),
            false => self.shutting_down.remove(&node),
        };
        if now.primary().is_some_and(|primary| primary.node == node) {
            // During crash recovery the primary reports a position that it had before.
            self.heard_lsn = self.heard_lsn.max(report.record_lsn);
        }
    }

    fn on_wal_status(
        &mut self,
        now: &Observed<'_>,
        from: NodeId,
        request: &WalStatusRequest,
        status: WalStatus,
    ) {
        if !now.leads || request.term != now.term {
            return;
        }
        match &mut self.phase {
            Phase::SwitchingOver(switchover) => {
                switchover.answered(now.now_ns, from, request, &status)
            }
            Phase::PrimaryMissing(Outage { search: Some(search), .. }) => {
                search.answered(from, request, status);
            }
            _ => {}
        }
    }

    fn decide(&mut self, now: &Observed<'_>, actions: &mut Vec<Action>) {
        if !now.leads {
            self.watch_leader(now, actions);
            self.standbys_paused = false;
            self.no_primary = None;
            if now.leader.is_some() && now.leader == now.primary().map(|primary| primary.node) {
                self.leadership_offers = 0;
            }
            return;
        }
        if now.proposing || now.transferring {
            return;
        }
        let before = self.no_primary.clone();
        match (now.primary(), std::mem::take(&mut self.phase)) {
            (_, phase) if now.cluster.site.follows() || site::later_generation(now).is_some() => {
                let since_ns = if let Phase::Following(ns) = phase { ns } else { now.now_ns };
                (self.phase, self.no_primary) = (Phase::Following(since_ns), None);
                actions.extend(site::lead(now, since_ns));
            }
            (Some(primary), Phase::SwitchingOver(switchover)) if switchover.to != primary.node => {
                self.switch_over(now, switchover, actions);
            }
            (None, _) => {
                self.phase = Phase::Serving;
                self.name_first(now, actions);
            }
            (Some(primary), phase) => {
                self.phase = phase;
                match primary.node == now.node {
                    true => self.keep_own_server(now, primary, actions),
                    false => self.keep_other_server(now, primary, actions),
                }
            }
        }
        if before != self.no_primary {
            actions.push(Action::AnnounceNoPrimary);
        }
    }

    /// Probes the server of a silent primary. If this node becomes the leader, it knows the answer.
    fn watch_leader(&mut self, now: &Observed<'_>, actions: &mut Vec<Action>) {
        let mut probe = match std::mem::take(&mut self.phase) {
            Phase::NotLeading(probe) if now.leader_is_silent => probe,
            // Elected a moment ago.
            Phase::NotLeading(probe) if now.leader == Some(now.node) => probe,
            _ => ServerProbe::default(),
        };
        let other = now.primary().filter(|primary| primary.node != now.node);
        if let Some(primary) = other.filter(|_| now.is_member && now.leader_is_silent) {
            probe.check(now, primary.node, actions);
        }
        self.phase = Phase::NotLeading(probe);
    }

    fn switch_over(
        &mut self,
        now: &Observed<'_>,
        mut switchover: Switchover,
        actions: &mut Vec<Action>,
    ) {
        self.phase = match switchover.step(now, &mut self.clients, actions) {
            Ok(()) => Phase::SwitchingOver(switchover),
            Err(reason) => {
                let to = switchover.to;
                let text = format!("the switchover to node {to} is cancelled: {reason}");
                actions.push(Action::Log(Level::Warn, text));
                self.cancellation = reason;
                self.brake = (switchover.brake(), now.now_ns + REPEATED_WITHIN_NS);
                Phase::Serving
            }
        };
    }

    /// No primary was ever named. The only server that accepts writes becomes the first.
    fn name_first(&mut self, now: &Observed<'_>, actions: &mut Vec<Action>) {
        let members = now.cluster.members.data_nodes();
        let is_primary = |node: &NodeId| now.report_of(*node).pg_role == Some(PgRole::Primary);
        let primaries: Vec<NodeId> = members.filter(is_primary).collect();
        self.no_primary = match primaries.as_slice() {
            [] => Some(NoPrimary::NoneRuns),
            [node] if *node == now.node => {
                let first = auto::beginning(now).map(Action::Propose);
                actions.push(first.unwrap_or_else(|| name(now, *node, now.own_report().timeline)));
                None
            }
            [node] => {
                actions.push(Action::TransferLeadership(*node));
                None
            }
            _ => Some(NoPrimary::Several { nodes: primaries }),
        };
    }

    /// This node leads, and the log names its own server.
    fn keep_own_server(&mut self, now: &Observed<'_>, named: Primary, actions: &mut Vec<Action>) {
        let report = now.own_report();
        if now.has_resigned(now.node)
            && let Some(node) = now.substitute()
        {
            // This node must not choose: its fence would open if the server recovered meanwhile.
            self.phase = Phase::Serving;
            return actions.push(Action::TransferLeadership(node));
        }
        // The server may have crashed at the end of its promotion.
        let is_begun = now.cluster.is_promotion_complete() || report.timeline >= named.timeline;
        // While a search pauses the server, it does not try its promotion and reports no obstacle.
        let is_blocked = now.role_is_blocked
            || matches!(&self.phase, Phase::PrimaryMissing(it) if it.replaces_blocked_server());
        match report.pg_role {
            Some(PgRole::Primary) => {
                self.serves();
                self.leadership_offers = 0;
                self.update_log(now, named, actions);
                if actions.is_empty() {
                    self.leave_if_refusing(now, actions);
                }
            }
            Some(PgRole::Standby) if report.restoring => {
                self.on_missing(now, named, Cause::Restoring, actions);
            }
            Some(PgRole::Standby) if is_begun => {
                self.on_missing(now, named, Cause::IsStandby, actions);
            }
            // A search began while this server restarted. It is paused, too.
            Some(PgRole::Standby) if !is_blocked && self.standbys_paused => {
                actions.push(name(now, now.node, named.timeline));
            }
            // A promotion may take long if there is much WAL to replay.
            Some(PgRole::Standby) if !is_blocked => {
                let manual = self.manual_failover();
                self.phase = Phase::Promoting { manual };
            }
            Some(PgRole::Standby) => self.on_missing(now, named, Cause::PromotionBlocked, actions),
            None => self.on_missing(now, named, Cause::Recovering, actions),
        }
    }

    /// Begins a switchover if this primary takes no new clients. A smart shutdown may last forever.
    fn leave_if_refusing(&mut self, now: &Observed<'_>, actions: &mut Vec<Action>) {
        let report = now.own_report();
        if let Some(why @ (Impairment::RefusesClients | Impairment::NoLogins)) = report.impairment
            && !report.stopping
            && now.fails_over()
            && now.now_ns >= self.may_leave_ns
            && let Some(to) = now.substitute()
        {
            self.may_leave_ns = now.now_ns + LEAVE_EVERY_NS;
            self.phase = Phase::SwitchingOver(Switchover::start(now, to).at_any_price());
            let text = format!("switching over from this server to node {to}: {}", why.name());
            actions.push(Action::Log(Level::Info, text));
        }
    }

    /// Records in the log what it does not know yet about this node's server, the primary.
    fn update_log(&mut self, now: &Observed<'_>, named: Primary, actions: &mut Vec<Action>) {
        let report = now.own_report();
        // Paused standbys resume when a primary is named. A promotion skips timelines whose
        // history file is in the WAL archive.
        if self.standbys_paused || named.timeline != report.timeline {
            return actions.push(name(now, now.node, report.timeline));
        }
        let step = now.cluster.next_step(now.node, now.goal.as_ref(), now.goal_is_confirmed);
        if let Step::Log(command) = auto::beginning(now).map_or(step, Step::Log) {
            actions.push(Action::Propose(command));
        } else if let Some(fork) = unknown_fork(now, named) {
            let timeline = named.timeline;
            actions.push(Action::Propose(Command::SetFork { timeline, fork }));
        }
    }

    /// This node leads, and the log names the server of another node.
    fn keep_other_server(&mut self, now: &Observed<'_>, named: Primary, actions: &mut Vec<Action>) {
        let node = named.node;
        let report = now.report_of(node);
        let answers =
            now.voters.contains(&node) && now.is_alive(node) && !self.refuses_leadership();
        let cause = match report.pg_role {
            _ if self.shutting_down.contains_key(&node) => Cause::ShuttingDown,
            _ if now.has_resigned(node) => Cause::Resigned,
            _ if !answers => Cause::NodeLost,
            None => Cause::Recovering,
            Some(PgRole::Standby) if report.restoring => Cause::Restoring,
            // A named standby is promoted once it leads.
            Some(PgRole::Standby) if report.timeline >= named.timeline => Cause::IsStandby,
            Some(_) => {
                self.serves();
                return actions.push(Action::TransferLeadership(node));
            }
        };
        self.on_missing(now, named, cause, actions);
    }

    /// The primary serves, or will as soon as it leads.
    fn serves(&mut self) {
        self.phase = Phase::Serving;
        self.no_primary = None;
    }

    /// Whether the primary was offered leadership often enough.
    fn refuses_leadership(&self) -> bool {
        self.leadership_offers >= LEADERSHIP_OFFERS_MAX
    }

    fn manual_failover(&self) -> Option<ManualFailover> {
        match &self.phase {
            Phase::Promoting { manual } => *manual,
            Phase::PrimaryMissing(outage) => outage.manual,
            _ => None,
        }
    }

    /// The primary does not serve. The leader waits if it may come back, and otherwise searches
    /// for another one.
    fn on_missing(
        &mut self,
        now: &Observed<'_>,
        named: Primary,
        cause: Cause,
        actions: &mut Vec<Action>,
    ) {
        let manual = self.manual_failover();
        let mut outage = match std::mem::take(&mut self.phase) {
            Phase::PrimaryMissing(outage) => outage,
            Phase::NotLeading(probe) => Outage::start(now.now_ns, manual, probe),
            _ => Outage::start(now.now_ns, manual, ServerProbe::default()),
        };
        if let Some(last_lsn) = self.shutting_down.get(&named.node) {
            outage.watch_standbys(now, *last_lsn);
        }
        outage.waited_ns = self.crashes.duration_ns();
        outage.is_promotion_blocked = matches!(cause, Cause::PromotionBlocked);
        match outage.next(now, named.node, cause, actions) {
            Next::Wait(None) => {}
            Next::Wait(Some(reason)) => self.no_primary = Some(reason),
            Next::Search => self.search(now, named, &mut outage, actions),
        }
        self.phase = Phase::PrimaryMissing(outage);
    }

    /// Continues the search for the next primary, or starts it.
    fn search(
        &mut self,
        now: &Observed<'_>,
        named: Primary,
        outage: &mut Outage,
        actions: &mut Vec<Action>,
    ) {
        let lost = LostPrimary {
            now,
            node: named.node,
            lsn: self.primary_lsn(now.cluster.epoch()),
            is_heard: self.heard_lsn != 0,
            memories: &self.memories,
            still_answers: outage.probe.is_answering()
                || matches!(
                    now.report_of(named.node).impairment,
                    Some(Impairment::WalStalled | Impairment::DiskFailed)
                ),
            refuses_leadership: self.refuses_leadership(),
            manual: outage.manual_failover(now),
        };
        let search = outage.search.get_or_insert_with(|| {
            let text = format!("the primary, node {}, is lost: searching for the next", named.node);
            actions.push(Action::Log(Level::Warn, text));
            Search::start(now.now_ns)
        });
        let result = search.step(&lost, actions);
        outage.is_blocked = matches!(result, SearchResult::Blocked(_));
        match result {
            SearchResult::Searching => {}
            SearchResult::Blocked(reason) => {
                // If the lost primary is back, leadership is offered to it again.
                self.leadership_offers = 0;
                if self.reason() != Some(&reason) {
                    actions.push(Action::Log(Level::Warn, reason.with_advice()));
                }
                self.no_primary = Some(reason);
            }
            SearchResult::Chosen(replacement) => {
                self.no_primary = None;
                self.replacement = Some(replacement);
            }
        }
    }
}

/// The command that names the server of `node` as the next primary.
pub(super) fn name(now: &Observed<'_>, node: NodeId, timeline: u32) -> Action {
    let epoch = now.cluster.epoch() + 1;
    Action::Propose(Command::SetPrimary { primary: Primary { node, epoch, timeline } })
}

/// Where this primary's timeline begins, if the log does not know it yet.
fn unknown_fork(now: &Observed<'_>, named: Primary) -> Option<Switch> {
    let known = now.cluster.timelines.get(&named.timeline)?;
    now.own_report().fork.filter(|_| known.fork.is_none())
}
