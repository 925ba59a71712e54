//! A switchover: the primary's role moves from this node, which serves, to another server. No
//! commit is lost, in any mode.
//!
//! 1. The standbys other than the next primary pause replication. A standby with more WAL than the
//!    next primary would have to be rewound.
//! 2. The clients are drained (`drain`). Then the fence is closed, so that new commits wait, and
//!    commits in progress end.
//! 3. Their WAL is flushed, and the next primary receives all of it.
//! 4. The log names the next primary. Until then, the switchover can be cancelled, and the commits
//!    that wait continue.
//!
//! Before step 1, the next primary gets a few seconds to bring its copies of slots up to date.
//! The switchover is cancelled if it would lose a slot that a later attempt can keep.
//! Then long transactions end (`drain`), and it catches up with the WAL that exists (`catch_up`).
//! If commits wait for more standbys than the next primary, the others pause only after step 2.

use std::collections::BTreeMap;

use log::Level;

use super::candidates::next_timeline;
use super::catch_up::{CatchUp, Next};
use super::controller::Action;
use super::drain::Clients;
use super::observed::Observed;
use super::pace;
use super::search::cannot_acknowledge;
use super::site::name_for_promotion;
use crate::bugs::{self, Bug};
use crate::cluster::{Impairment, PgRole, WalStatus, WalStatusRequest};
use crate::raft::NodeId;

/// The minimum interval of requests to the next primary.
const REQUEST_EVERY_NS: u64 = 5_000_000;
/// The interval of requests to the other standbys to pause replication.
const PAUSE_EVERY_NS: u64 = 40_000_000;
/// The time that the others get for it. A standby that does not answer may have to be rewound.
const PAUSE_NS_MAX: u64 = 1_000_000_000;
/// A switchover is cancelled after this time, because commits wait for it.
const SWITCHOVER_NS_MAX: u64 = 10_000_000_000;
/// How long the next primary may take to answer after it has connected.
const ANSWER_NS_MAX: u64 = 1_000_000_000;

/// The time for failover slots, half of the default of `pgraft.command_timeout`.
const SLOTS_NS_MAX: u64 = 5_000_000_000;
/// The time that this node's worker gets to report the present positions of its failover slots.
const REPORT_NS: u64 = 100_000_000;
/// The time that the next primary has to catch up, in addition to `SLOTS_NS_MAX`.
const CATCH_UP_NS: u64 = 2_000_000_000;

/// A switchover in progress.
#[derive(Debug)]
pub(super) struct Switchover {
    /// The node of the next primary.
    pub(super) to: NodeId,
    /// The timeline on which the present primary writes.
    timeline: u32,
    until_ns: u64,
    step: Step,
    catch_up: CatchUp,
    /// Whether it takes place even if commits have to wait for long.
    is_needed: bool,
    round: u64,
    requested_ns: u64,
    /// The number of the last request for a flush. The answer to an earlier one may lack commits.
    flush: u64,
    /// The other standbys, with the end of their WAL once they have paused replication.
    others: BTreeMap<NodeId, Option<u64>>,
    pause_requested_ns: u64,
    /// The time at which the leader no longer waits for the others.
    others_until_ns: u64,
}

#[derive(Debug)]
enum Step {
    /// This node's worker reports its slots, unless it can have no logical ones and has no others.
    /// Commits go on.
    ReadingSlots { until_ns: Option<u64> },
    /// The next primary copies them, up to this `SlotReport::progress`. Commits go on.
    AwaitingSlots { progress: u64 },
    /// Long transactions end. Commits go on.
    AwaitingLong,
    /// The next primary catches up. Commits go on.
    Probing,
    /// The other standbys pause replication. Commits go on.
    PausingOthers,
    /// The transactions of clients end. Commits go on.
    Draining,
    /// New commits wait, and commits in progress end.
    WaitingForCommits,
    /// Their WAL is being flushed.
    Flushing,
    /// The next primary receives WAL up to `lsn`. It has `received` so much.
    CatchingUp { lsn: u64, received: Option<u64> },
    /// The next primary is proposed. The switchover cannot be cancelled any more.
    Naming { lsn: u64 },
}

impl Switchover {
    pub(super) fn start(now: &Observed<'_>, to: NodeId) -> Switchover {
        Switchover {
            to,
            timeline: now.own_report().timeline,
            until_ns: now.now_ns + SLOTS_NS_MAX,
            step: Step::ReadingSlots { until_ns: None },
            catch_up: CatchUp::default(),
            is_needed: false,
            round: 0,
            requested_ns: 0,
            flush: 0,
            others: BTreeMap::new(),
            pause_requested_ns: 0,
            others_until_ns: 0,
        }
    }

    /// The same switchover, for a primary that cannot stay.
    pub(super) fn at_any_price(self) -> Switchover {
        Switchover { is_needed: true, ..self }
    }

    /// The speed of commits at which the next primary catches up.
    pub(super) fn brake(&self) -> Option<u64> {
        self.catch_up.brake.filter(|_| !self.holds_commits())
    }

    /// Whether the next primary still copies failover slots. Their names do not suffice: the copy
    /// of a slot that was created again or advanced would repeat changes that a user has skipped.
    fn awaits_slots(&mut self, now: &Observed<'_>, actions: &mut Vec<Action>) -> bool {
        let (own, copies) = (now.own_report().slots, now.report_of(self.to).slots);
        if let Step::ReadingSlots { until_ns } = &mut self.step {
            if (own.ready > 0 || own.is_managed || own.physical != 0) && until_ns.is_none() {
                *until_ns = Some(now.now_ns + REPORT_NS);
                actions.push(Action::RefreshReport);
            }
            if until_ns.is_some_and(|ns| now.now_ns < ns) {
                return true;
            }
            self.step = Step::AwaitingSlots { progress: own.progress };
        }
        let Step::AwaitingSlots { progress } = self.step else { return false };
        // A slot may have been dropped since.
        let is_behind = copies.progress < progress.min(own.progress);
        let can_copy = copies.can_synchronize && now.streams(self.to);
        let is_due = (can_copy && (copies.lacks(&own) || is_behind)) || copies.awaits(&own);
        if is_due && now.now_ns < self.until_ns {
            return true;
        }
        if self.check_slots(now).is_err() {
            return false;
        } else if copies.lacks(&own) || copies.lacks_physical(&own) {
            let text = format!("node {} lacks slots, which the switchover loses", self.to);
            actions.push(Action::Log(Level::Warn, text));
        } else if is_behind {
            let text = format!("failover slots are behind on node {}", self.to);
            actions.push(Action::Log(Level::Warn, text));
        }
        self.step = Step::AwaitingLong;
        false
    }

    /// Fails if the next primary lacks slots that it is about to get. If it has tried in vain, the
    /// plan of `pgraftctl` has listed them, and the user has accepted their loss.
    fn check_slots(&self, now: &Observed<'_>) -> Result<(), String> {
        match !self.is_needed && now.report_of(self.to).slots.awaits(&now.own_report().slots) {
            true => Err(format!("node {} has not copied all replication slots yet", self.to)),
            false => Ok(()),
        }
    }

    /// Continues to let the next primary catch up.
    fn probe(&mut self, now: &Observed<'_>, actions: &mut Vec<Action>) -> Result<(), String> {
        match self.catch_up.next(now, self.to) {
            Next::Done => self.begin(now),
            Next::Behind(_) if self.is_needed => self.begin(now),
            Next::Behind(why) | Next::Failed(why) => return Err(why),
            Next::Probe => self.request_flush(now, actions),
            Next::Ask if now.now_ns >= self.requested_ns + REQUEST_EVERY_NS => {
                self.requested_ns = now.now_ns;
                let request = self.request(now, false);
                let others = pace::confirmers(now, self.to).into_iter();
                let nodes = others.filter(|it| now.report_of(*it).backlog.ms > 0).chain([self.to]);
                actions.extend(nodes.map(|node| Action::RequestWalStatus(node, request)));
            }
            Next::Ask | Next::Wait => {}
        }
        Ok(())
    }

    /// Goes to step 1.
    fn begin(&mut self, now: &Observed<'_>) {
        // A majority of three is the primary and one standby.
        let needs_others =
            now.cluster.rule.is_some() || (now.cluster.synchronous && now.voters.len() > 3);
        let others = now.cluster.members.data_nodes();
        let others = others.filter(|node| *node != self.to && *node != now.node);
        // While commits go on, there is time to wait for a standby that has started a moment ago.
        // It may receive WAL before it has answered this leader.
        let others = others.filter(|node| now.is_alive(*node) || !needs_others);
        self.others = others.map(|node| (node, None)).collect();
        (self.until_ns, self.requested_ns) = (now.now_ns + SWITCHOVER_NS_MAX, 0);
        (self.step, self.others_until_ns) = match needs_others {
            true => (Step::Draining, 0),
            false => (Step::PausingOthers, now.now_ns + PAUSE_NS_MAX),
        };
    }

    /// Whether the next primary does not answer. A node that has just connected again answers only
    /// the next heartbeat.
    fn is_target_lost(&self, now: &Observed<'_>) -> bool {
        let connected = now.nodes.get(&self.to).and_then(|node| node.connected_since_ns);
        let is_new = connected.is_some_and(|since_ns| now.now_ns < since_ns + ANSWER_NS_MAX);
        !now.is_alive(self.to) && !is_new
    }

    /// Whether new commits have to wait.
    pub(super) fn holds_commits(&self) -> bool {
        matches!(
            self.step,
            Step::WaitingForCommits
                | Step::Flushing
                | Step::CatchingUp { .. }
                | Step::Naming { .. }
        )
    }

    /// The next primary, once the switchover can no longer be cancelled.
    pub(super) fn successor(&self) -> Option<NodeId> {
        matches!(self.step, Step::Naming { .. }).then_some(self.to)
    }

    /// The WAL of all completed commits is flushed up to `lsn`.
    pub(super) fn flushed(&mut self, request: u64, lsn: u64) {
        match &mut self.step {
            _ if request != self.flush => {}
            Step::Probing => self.catch_up.flushed(lsn),
            Step::Flushing => self.step = Step::CatchingUp { lsn, received: None },
            _ => {}
        }
    }

    /// Raft did not accept the proposal. The next step proposes it again.
    pub(super) fn proposal_refused(&mut self) {
        if let Step::Naming { lsn } = self.step {
            self.step = Step::CatchingUp { lsn, received: Some(u64::MAX) };
        }
    }

    pub(super) fn answered(
        &mut self,
        now_ns: u64,
        from: NodeId,
        request: &WalStatusRequest,
        status: &WalStatus,
    ) {
        let follows =
            status.pg_role == Some(PgRole::Standby) && status.position.timeline == self.timeline;
        if let Some(received) = self.others.get_mut(&from)
            && request.pause_replication
            && cannot_acknowledge(status)
        {
            // A former primary that was not rewound does not count.
            *received = Some(if follows { status.position.lsn } else { 0 });
        }
        if from == self.to && request.round <= self.round && follows && status.blocker.is_empty() {
            let end = status.position.lsn;
            match &mut self.step {
                Step::Probing => self.catch_up.answered(now_ns, status),
                Step::CatchingUp { received, .. } => *received = Some(end),
                _ => {}
            }
        }
    }

    /// Continues the switchover. `Err`: it has to be cancelled, and why.
    pub(super) fn step(
        &mut self,
        now: &Observed<'_>,
        clients: &mut Clients,
        actions: &mut Vec<Action>,
    ) -> Result<(), String> {
        // The proposal is applied and has changed nothing.
        let was_ignored = matches!(self.step, Step::Naming { .. });
        if was_ignored || !now.cluster.members.contains_key(&self.to) {
            return Err(format!("node {} is no longer a member", self.to));
        }
        if self.is_target_lost(now) {
            return Err(format!("node {} does not answer", self.to));
        }
        if let Some(impairment) = now.report_of(self.to).impairment
            && impairment != Impairment::Unusable
        {
            return Err(impairment.name().to_owned());
        }
        if self.awaits_slots(now, actions) {
            return Ok(());
        }
        // A slot may have been created meanwhile. While commits go on, there is time to copy it.
        match self.check_slots(now) {
            Err(_)
                if matches!(self.step, Step::AwaitingLong | Step::Probing)
                    && now.now_ns < self.until_ns =>
            {
                self.step = Step::AwaitingSlots { progress: 0 };
                return Ok(());
            }
            result => result?,
        }
        if matches!(self.step, Step::AwaitingLong) {
            if !self.is_needed && !clients.await_long(now) {
                return Ok(());
            }
            self.step = Step::Probing;
            self.catch_up = CatchUp::start(now.now_ns, self.until_ns.max(now.now_ns) + CATCH_UP_NS);
            self.request_flush(now, actions);
        }
        if matches!(self.step, Step::Probing) {
            self.probe(now, actions)?;
        } else if now.now_ns >= self.until_ns {
            return Err(match self.step {
                Step::ReadingSlots { .. }
                | Step::AwaitingSlots { .. }
                | Step::AwaitingLong
                | Step::PausingOthers
                | Step::Draining
                | Step::WaitingForCommits => "commits in progress did not end in time".to_owned(),
                Step::Flushing => "WAL was not flushed in time".to_owned(),
                Step::Probing | Step::CatchingUp { .. } | Step::Naming { .. } => {
                    format!("node {} did not receive all WAL in time", self.to)
                }
            });
        }
        if matches!(self.step, Step::PausingOthers) && self.others_have_paused(now.now_ns) {
            self.step = Step::Draining;
        }
        match self.step {
            Step::Draining if clients.drain_for_switchover(now) => {
                (self.step, self.until_ns) =
                    (Step::WaitingForCommits, now.now_ns + SWITCHOVER_NS_MAX);
            }
            Step::PausingOthers => self.pause_others(now, actions),
            Step::WaitingForCommits if commits_have_ended(now) => {
                self.step = Step::Flushing;
                self.request_flush(now, actions);
                if self.others_until_ns == 0 {
                    // Not earlier: a commit in progress may have waited for these standbys.
                    self.others_until_ns = now.now_ns + PAUSE_NS_MAX;
                    self.pause_others(now, actions);
                }
            }
            Step::CatchingUp { lsn, received }
                if (self.others_have_paused(now.now_ns)
                    && received.is_some_and(|received| received >= self.goal(lsn)))
                    || bugs::on(Bug::SwitchoverWithoutWal) =>
            {
                self.step = Step::Naming { lsn };
                let timeline = next_timeline(now.cluster, &BTreeMap::new());
                actions.push(name_for_promotion(now, self.to, timeline));
                let text = format!("node {} has all WAL and becomes the primary", self.to);
                actions.push(Action::Log(Level::Info, text));
            }
            Step::CatchingUp { .. } if now.now_ns >= self.requested_ns + REQUEST_EVERY_NS => {
                self.requested_ns = now.now_ns;
                let request = self.request(now, false);
                actions.push(Action::RequestWalStatus(self.to, request));
                self.pause_others(now, actions);
            }
            _ => {}
        }
        Ok(())
    }

    fn request_flush(&mut self, now: &Observed<'_>, actions: &mut Vec<Action>) {
        self.flush = now.now_ns.max(self.flush + 1);
        actions.push(Action::FlushWal(self.flush));
    }

    /// Asks the other standbys that still receive WAL to pause replication.
    fn pause_others(&mut self, now: &Observed<'_>, actions: &mut Vec<Action>) {
        if self.others.is_empty() || now.now_ns < self.pause_requested_ns + PAUSE_EVERY_NS {
            return;
        }
        self.pause_requested_ns = now.now_ns;
        let request = self.request(now, true);
        let open = self.others.iter().filter(|(_, received)| received.is_none());
        actions.extend(open.map(|(node, _)| Action::RequestWalStatus(*node, request)));
    }

    fn request(&mut self, now: &Observed<'_>, pause_replication: bool) -> WalStatusRequest {
        self.round += 1;
        let epoch = now.cluster.epoch();
        WalStatusRequest {
            term: now.term,
            round: self.round,
            epoch,
            pause_replication,
            source: None,
            hurries: !pause_replication,
        }
    }

    fn others_have_paused(&self, now_ns: u64) -> bool {
        now_ns >= self.others_until_ns || self.others.values().all(Option::is_some)
    }

    /// The next primary must have all committed WAL and all WAL that another standby has.
    fn goal(&self, committed: u64) -> u64 {
        self.others.values().flatten().copied().fold(committed, u64::max)
    }
}

/// Whether no commit is in progress. While the fence is open, new ones can start.
fn commits_have_ended(now: &Observed<'_>) -> bool {
    let is_closed = !now.fence_is_open || bugs::on(Bug::FenceOpenInSwitchover);
    is_closed && (now.commits_in_progress == 0 || bugs::on(Bug::SwitchoverIgnoresCommits))
}
