//! Administrative requests in progress. The leader carries a request out, other nodes forward it.
//! The answer follows when its effect is committed and applied here, or when its time is over.
//!
//! A request whose outcome is unknown, because leadership moved or a connection broke, is tried
//! again. That is safe: each request states a result, so a second attempt changes nothing.

use super::commands::{AdminTask, Operator, Stage, Step, while_unformed};
use super::trial;
use crate::bugs::{self, Bug};
use crate::cluster::{
    AdminRequest, Answer, Done, FailureKind, LeaderRequest, SettingChanges, SharedSettings,
    SiteRole, Version,
};
use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::node::failover::Failover;
use crate::node::failures;
use crate::node::members::records::supported_version;
use crate::raft::{EntryId, LogIndex, NodeId, RoleKind};
use crate::wire::Packet;

/// Requests in progress: those of SQL's command slots, and as many that other nodes forwarded.
const REQUESTS_MAX: usize = 256;
/// How long the leader works on a forwarded request. The node that forwarded it has its own limit.
const FORWARDED_NS_MAX: u64 = 60_000_000_000;

/// The receiver of the answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Caller {
    /// The worker's main thread, which numbers its requests.
    Local { token: u64 },
    /// Another node, which numbers the requests that it forwards.
    Remote { node: NodeId, request_id: u64 },
    /// The reconciler. It needs no answer, because its next desired state shows the result.
    Reconciler,
}

#[derive(Debug)]
struct Pending {
    /// The number of the request if this node forwards it.
    id: u64,
    caller: Caller,
    task: AdminTask,
    /// The time limit, on CLOCK_BOOTTIME.
    deadline_ns: u64,
    stage: Stage,
    /// The request removes a node that was a member when it arrived.
    removes_member: bool,
}

impl Pending {
    /// A second attempt of a removal does not find the member, because the first one succeeded.
    fn outcome(&self, answer: Answer) -> Answer {
        answer.map(|done| if self.removes_member { Done::new(true) } else { done })
    }
}

/// All administrative requests in progress on this node, oldest first.
#[derive(Debug, Default)]
pub struct AdminRequests {
    pending: Vec<Pending>,
    /// The time of the last forced election.
    forced_ns: Option<u64>,
}

impl AdminRequests {
    /// Adds a request of this server. [`AdminRequests::serve`] begins it.
    pub(crate) fn add<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        token: u64,
        task: AdminTask,
        deadline_ns: u64,
    ) {
        self.push(cx, Caller::Local { token }, task, deadline_ns);
    }

    /// Adds the verdict of this node's server on a trial. The reconciler repeats it if it is lost.
    pub(crate) fn judge<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        trial: LogIndex,
        why: Option<String>,
    ) {
        self.pending.retain(|pending| pending.caller != Caller::Reconciler);
        let request = AdminRequest::Judge { trial, node: cx.identity.node, why };
        let deadline_ns = cx.fx.now_ns() + FORWARDED_NS_MAX;
        self.push(cx, Caller::Reconciler, AdminTask::Request(request), deadline_ns);
    }

    /// Adds a request that `node` forwarded to this leader.
    pub(crate) fn on_forwarded<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        node: NodeId,
        request_id: u64,
        request: AdminRequest,
    ) {
        let caller = Caller::Remote { node, request_id };
        if !self.pending.iter().any(|pending| pending.caller == caller) {
            let deadline_ns = cx.fx.now_ns() + FORWARDED_NS_MAX;
            self.push(cx, caller, AdminTask::Request(request), deadline_ns);
        }
    }

    fn push<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        caller: Caller,
        task: AdminTask,
        deadline_ns: u64,
    ) {
        if self.pending.len() >= REQUESTS_MAX {
            return reply(cx, caller, LogIndex(0), Err(failures::busy(REQUESTS_MAX)));
        }
        let id = cx.next_request_id();
        let mut members = cx.cluster.members.keys();
        let removes_member = members.any(|member| is_removal_of(&task, *member));
        let stage = Stage::Waiting;
        self.pending.push(Pending { id, caller, task, deadline_ns, stage, removes_member });
    }

    /// The leader `from` answers request `id`. `false`: the request is not one of these.
    pub(crate) fn on_answer<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        from: NodeId,
        id: u64,
        index: LogIndex,
        answer: &Answer,
    ) -> bool {
        let Some(at) = self.pending.iter().position(|pending| pending.id == id) else {
            return false;
        };
        let pending = &mut self.pending[at];
        if pending.stage != (Stage::Forwarded { to: from }) {
            return true;
        }
        match answer {
            Ok(done) => pending.stage = Stage::Applying { index, done: done.clone() },
            // `from` does not lead any more: the request goes to the next leader.
            Err(failure) if failure.kind == FailureKind::OutcomeUnknown => {
                if cx.raft.leader() == Some(from) {
                    pending.stage = Stage::Waiting;
                }
            }
            Err(_) => {
                let caller = self.pending.remove(at).caller;
                reply(cx, caller, index, answer.clone());
            }
        }
        true
    }

    /// `entry` was applied. A proposal with another term at its index was overwritten.
    pub(crate) fn on_applied(&mut self, entry: EntryId, settings: &SharedSettings) {
        for pending in &mut self.pending {
            let outcome = |at| trial::outcome(settings, at, settings_of(&pending.task)?);
            match pending.stage {
                // If another trial has come first, the request is repeated after it.
                Stage::Proposed(own) if own == entry && settings_of(&pending.task).is_some() => {
                    pending.stage = match outcome(entry.index) {
                        None => Stage::OnTrial(entry.index),
                        Some(Ok(done)) => Stage::Applying { index: entry.index, done },
                        Some(Err(_)) => Stage::Waiting,
                    };
                }
                Stage::Proposed(own) if own == entry => {
                    pending.stage = Stage::Applying { index: entry.index, done: Done::new(true) };
                }
                Stage::Proposed(own) if own.index <= entry.index => pending.stage = Stage::Waiting,
                _ => {}
            }
        }
    }

    /// Takes every request as far as possible, and answers those that are complete.
    pub(crate) fn serve<E: Effects>(&mut self, cx: &mut Context<E>, failover: &mut Failover) {
        let now_ns = cx.fx.now_ns();
        for mut pending in std::mem::take(&mut self.pending) {
            let forced_ns = &mut self.forced_ns;
            let mut operator = Operator { cx, failover, forced_ns, now_ns };
            match advance(&mut operator, &mut pending) {
                Some((index, answer)) => {
                    reply(cx, pending.caller, index, pending.outcome(answer));
                }
                None => self.pending.push(pending),
            }
        }
    }
}

/// Takes one request as far as possible. `Some`: it is complete.
fn advance<E: Effects>(
    operator: &mut Operator<'_, E>,
    pending: &mut Pending,
) -> Option<(LogIndex, Answer)> {
    let at_once = |answer| Some((LogIndex(0), answer));
    let (cx, now_ns) = (&*operator.cx, operator.now_ns);
    if cx.removed && is_removal_of(&pending.task, cx.identity.node) {
        // The leader has closed the connection on which it would answer.
        return at_once(Ok(Done::new(true)));
    }
    let step = match &pending.stage {
        Stage::Applying { index, done } if cx.cluster.applied >= *index => {
            return Some((*index, Ok(done.clone())));
        }
        Stage::HandingOff { to, term } => {
            operator.handed_off(&pending.task, *to, *term).map(Step::Finished)
        }
        Stage::Electing { after, until_ns } => {
            operator.elected(*after, *until_ns).map(Step::Finished)
        }
        Stage::OnTrial(at) => {
            let change = settings_of(&pending.task);
            if let Some(answer) =
                change.and_then(|of| trial::outcome(&cx.cluster.settings, *at, of))
            {
                return Some((cx.cluster.applied, answer));
            }
            None
        }
        Stage::MovingPrimary(operation) => Some(operator.moved(&pending.task, *operation)),
        // The next leader would take a switchover from the lost primary for a manual failover,
        // which accepts a loss.
        Stage::Forwarded { to } if is_switchover_from(cx, *to, &pending.task) => None,
        // Between two leaders, it is not known yet whether the request succeeded.
        Stage::Forwarded { to } if cx.raft.leader().is_some_and(|leader| leader != *to) => {
            if is_transfer_to(&pending.task, cx.raft.leader()) {
                return at_once(Ok(Done::new(true)));
            }
            Some(Step::Next(Stage::Waiting))
        }
        Stage::Waiting | Stage::Proposed(_) | Stage::Forwarded { .. } | Stage::Applying { .. } => {
            None
        }
    };
    match step {
        Some(Step::Finished(answer)) => return at_once(answer),
        Some(Step::Next(stage)) => pending.stage = stage,
        None => {}
    }
    if pending.stage == Stage::Waiting {
        match begin(operator, pending) {
            Step::Finished(answer) => return at_once(answer),
            Step::Next(stage) => pending.stage = stage,
        }
    }
    (now_ns >= pending.deadline_ns).then(|| {
        let failure = match pending.stage {
            Stage::Waiting if operator.cx.leads_knowingly() && operator.cx.has_server() => {
                failures::leader_is_not_ready()
            }
            Stage::Waiting => operator.cx.no_leader(),
            _ => failures::outcome_unknown(&operator.cx.unreached_text()),
        };
        (LogIndex(0), Err(failure))
    })
}

/// Carries a request out, or forwards it to the leader.
fn begin<E: Effects>(operator: &mut Operator<'_, E>, pending: &Pending) -> Step {
    let request = match &pending.task {
        AdminTask::HandOff => return operator.hand_off(),
        AdminTask::ForceElection => return operator.force_election(),
        AdminTask::Request(request) => request,
    };
    let cx = &mut *operator.cx;
    let is_local = !matches!(pending.caller, Caller::Remote { .. });
    if cx.is_unformed() {
        return while_unformed(cx, request);
    }
    if cx.removed && is_local {
        return Step::Finished(Err(failures::removed(&cx.config.cluster_id)));
    }
    let (what, version) = match request {
        AdminRequest::SetRoles { .. } => ("roles", Version::V1_1),
        AdminRequest::SetSettings { .. } => ("settings", Version::V1_2),
        AdminRequest::SetSite { site, .. } if site.role == SiteRole::Drill => {
            ("drills", Version::V1_4)
        }
        AdminRequest::SetSite { .. } => ("sites", Version::V1_2),
        AdminRequest::Judge { .. } => ("trials", Version::V1_3),
        AdminRequest::Upgrade { .. } => ("major upgrades", Version::V1_4),
        _ => ("", Version::V1_0),
    };
    if cx.cluster.version < version {
        // The version is about to rise, or the node that asks has applied more of the log.
        if !is_local || supported_version(cx) >= Some(version) {
            return Step::Next(Stage::Waiting);
        }
        let message = format!("{what} need all nodes to run pgraft {version}");
        let hint = "Upgrade the nodes, and start those that are down.";
        return Step::Finished(Err(failures::failure(FailureKind::WrongState, message, "", hint)));
    }
    if cx.raft.role() == RoleKind::Leader {
        // A leader without a server is about to hand leadership off, unless no server runs. A
        // setting or an upgrade may be the reason for that.
        let is_upgrade = matches!(request, AdminRequest::Upgrade { .. });
        let is_removal = settings_of(&pending.task)
            .is_some_and(|(_, changes)| changes.values().all(Option::is_none));
        // A new leader would answer by a state that lacks the last changes.
        let is_informed = cx.leads_knowingly() || bugs::on(Bug::ChangeBeforeCommit);
        return if is_informed && (cx.has_server() || is_removal || is_upgrade) {
            operator.begin(request)
        } else {
            Step::Next(Stage::Waiting)
        };
    }
    if !is_local {
        // Requests are forwarded only once: their node finds the next leader itself.
        return Step::Finished(Err(failures::not_leader()));
    }
    match cx.raft.leader().filter(|leader| cx.peers.route(*leader).is_some()) {
        Some(leader) => {
            let request = LeaderRequest::Admin(request.clone());
            cx.send(leader, Packet::Forward { request_id: pending.id, request });
            Step::Next(Stage::Forwarded { to: leader })
        }
        None => Step::Next(Stage::Waiting),
    }
}

fn reply<E: Effects>(cx: &mut Context<E>, caller: Caller, index: LogIndex, answer: Answer) {
    match caller {
        Caller::Reconciler => {}
        Caller::Local { token } => cx.answers.push((token, answer)),
        Caller::Remote { node, request_id } => {
            cx.send(node, Packet::Answer { request_id, index: index.0, answer });
        }
    }
}

/// The node and the changes, if the task changes settings.
fn settings_of(task: &AdminTask) -> Option<(Option<NodeId>, &SettingChanges)> {
    match task {
        AdminTask::Request(AdminRequest::SetSettings { node, changes, .. }) => {
            Some((*node, changes))
        }
        _ => None,
    }
}

fn is_removal_of(task: &AdminTask, node: NodeId) -> bool {
    matches!(task, AdminTask::Request(AdminRequest::RemoveNode { node: removed, .. })
        if *removed == node)
}

fn is_transfer_to(task: &AdminTask, leader: Option<NodeId>) -> bool {
    matches!(task, AdminTask::Request(AdminRequest::TransferLeadership { node })
        if Some(*node) == leader)
}

/// Whether the task moves the primary's role away from `node`.
fn is_switchover_from<E: Effects>(cx: &Context<E>, node: NodeId, task: &AdminTask) -> bool {
    matches!(task, AdminTask::Request(AdminRequest::TransferLeadership { .. }))
        && cx.config.integration_enabled
        && cx.cluster.primary.is_some_and(|primary| primary.node == node)
}
