//! How a node carries out administrative requests: the rules of `pgraft_add_node()`,
//! `pgraft_remove_node()`, `pgraft_transfer_leadership()`, `pgraft_pause()`,
//! `pgraft_force_election()` and of the hand-off before `pgraft_stop()`.

use super::trial;
use crate::cluster::settings::{SETTINGS_BYTES_MAX, SETTINGS_MAX, SHARED_KEYS, check_version};
use crate::cluster::site::NO_WAL;
use crate::cluster::{
    Address, AdminRequest, Answer, Command, Done, Failure, FailureKind, Member, Members, Primary,
    RoleChange, Roles, Rule, SettingChanges, Site, SiteRole, Source, Version,
};
use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::node::failover::{Failover, mode};
use crate::node::failures;
use crate::primary::{Operation, Outcome, Started};
use crate::raft::{EntryId, LogIndex, MembershipChange, NodeId, ProposeError, RoleKind, Term};
use crate::shmem::MEMBERS_MAX;

/// What a node carries out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdminTask {
    /// Hands leadership off before `pgraft_stop()` or the server's shutdown ends consensus here.
    HandOff,
    /// `pgraft_force_election()`
    ForceElection,
    /// A request to the leader.
    Request(AdminRequest),
}

/// The progress of an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stage {
    /// Not begun, or to be tried again.
    Waiting,
    /// This log entry contains the change.
    Proposed(EntryId),
    /// This node, the leader in `term`, hands leadership off to `to`.
    HandingOff {
        /// The next leader.
        to: NodeId,
        /// The term of this leader.
        term: Term,
    },
    /// A switchover or a manual failover is in progress.
    MovingPrimary(Operation),
    /// The change of settings is on trial since this entry.
    OnTrial(LogIndex),
    /// This node campaigns.
    Electing {
        /// The term before the election.
        after: Term,
        /// The end of the attempt.
        until_ns: u64,
    },
    /// The leader `to` works on the request.
    Forwarded {
        /// The leader that received it.
        to: NodeId,
    },
    /// The request succeeded. The answer waits until this node has applied its effect.
    Applying {
        /// The entry with the effect.
        index: LogIndex,
        /// The answer.
        done: Done,
    },
}

/// The result of a step of an operation.
pub enum Step {
    /// The operation is complete.
    Finished(Answer),
    /// The operation continues in this stage.
    Next(Stage),
}

fn succeeded() -> Step {
    Step::Finished(Ok(Done::new(true)))
}

fn refused(failure: Failure) -> Step {
    Step::Finished(Err(failure))
}

fn with_notice(value: bool, notice: String) -> Step {
    Step::Finished(Ok(Done { notice, ..Done::new(value) }))
}

fn with_warning(warning: String) -> Step {
    Step::Finished(Ok(Done { warning, ..Done::new(false) }))
}

fn is_a_witness(node: NodeId) -> Failure {
    let message = format!("node {node} is a witness");
    failures::failure(FailureKind::InvalidValue, message, "", "Choose a node that has a server.")
}

/// The error for a node that is not a member with a server.
fn lacks_server(members: &Members, node: NodeId) -> Option<Failure> {
    match members.get(&node) {
        None => Some(failures::unknown_node(node)),
        Some(member) => member.is_witness().then(|| is_a_witness(node)),
    }
}

/// The answer to `request` before the cluster is formed. Users add nodes right after the start.
pub(crate) fn while_unformed<E: Effects>(cx: &Context<E>, request: &AdminRequest) -> Step {
    match request {
        AdminRequest::AddNode { node, address } if is_founder(cx, *node, address) => {
            with_notice(true, format!("node {node} will be a member once the cluster is formed"))
        }
        _ => Step::Next(Stage::Waiting),
    }
}

fn is_founder<E: Effects>(cx: &Context<E>, node: NodeId, address: &Address) -> bool {
    cx.config.peer_addresses.contains(address)
        && cx.peers.node_at(address).is_none_or(|found| found == node)
}

/// What operations work on.
pub(crate) struct Operator<'a, E: Effects> {
    pub(crate) cx: &'a mut Context<E>,
    pub(crate) failover: &'a mut Failover,
    /// The time of the last forced election. The next one has to wait for an election timeout.
    pub(crate) forced_ns: &'a mut Option<u64>,
    pub(crate) now_ns: u64,
}

// On the leader.
impl<E: Effects> Operator<'_, E> {
    /// Carries out a request on a leader that has applied all entries of earlier terms.
    pub(crate) fn begin(&mut self, request: &AdminRequest) -> Step {
        match request {
            AdminRequest::AddNode { node, address } => self.add_node(*node, address),
            AdminRequest::RemoveNode { node, force } => self.remove_node(*node, *force),
            AdminRequest::TransferLeadership { node } => self.transfer_leadership(*node),
            AdminRequest::SetPaused { paused } => {
                self.propose(&Command::SetPaused { paused: *paused })
            }
            AdminRequest::PauseUntil { unix_ms } => {
                self.propose(&Command::PauseUntil { unix_ms: *unix_ms })
            }
            AdminRequest::SetRoles { node, changes } => self.set_roles(*node, changes),
            AdminRequest::SetSettings { node, changes, dry_run } => {
                self.set_settings(*node, changes, *dry_run)
            }
            AdminRequest::Judge { trial, node, why } => {
                match self.cx.cluster.settings.awaits(*trial, *node) {
                    true => self.propose(&Command::Judge {
                        trial: *trial,
                        node: *node,
                        why: why.clone(),
                    }),
                    false => succeeded(),
                }
            }
            AdminRequest::Amend { .. } if self.cx.cluster.version < Version::V1_4 => succeeded(),
            &AdminRequest::Amend { epoch, amendment } => {
                self.propose(&Command::Amend { epoch, amendment })
            }
            AdminRequest::Upgrade { change } => {
                self.propose(&Command::Upgrade { change: change.clone() })
            }
            AdminRequest::SetSite { site, node, timeline } => self.set_site(site, *node, *timeline),
        }
    }

    fn set_roles(&mut self, node: NodeId, changes: &[RoleChange]) -> Step {
        let cluster = &self.cx.cluster;
        if let Some(failure) = lacks_server(&cluster.members, node) {
            return refused(failure);
        }
        for change in changes {
            if let RoleChange::Source(Source::Node(source)) = change
                && (!cluster.members.may_follow(node, *source)
                    || cluster.members[source].is_witness())
            {
                let message = format!("node {node} cannot replicate from node {source}");
                let hint = "Choose another server, which does not get its WAL through this one.";
                return refused(failures::failure(FailureKind::InvalidValue, message, "", hint));
            }
        }
        self.propose(&Command::SetRoles { node, changes: changes.to_vec() })
    }

    /// The caller's server has checked the settings of PostgreSQL.
    fn set_settings(
        &mut self,
        node: Option<NodeId>,
        changes: &SettingChanges,
        dry_run: bool,
    ) -> Step {
        let cluster = &self.cx.cluster;
        if let Some(failure) = node.and_then(|node| lacks_server(&cluster.members, node)) {
            return refused(failure);
        }
        let shared_key = changes.keys().find(|name| SHARED_KEYS.contains(&name.as_str()));
        let known = changes
            .iter()
            .try_for_each(|(name, value)| check_version(name, value.as_deref(), cluster.version));
        let checked = match (cluster.settings.changed(node, changes), node.and(shared_key)) {
            (_, Some(key)) => Err(format!("\"{key}\" must be the same on all nodes")),
            _ if known.is_err() => known,
            (None, _) => Err(format!("a cluster can have at most {SETTINGS_MAX} settings")),
            (Some(new), _) if new.bytes() > SETTINGS_BYTES_MAX => {
                Err(format!("all settings together can have at most {SETTINGS_BYTES_MAX} bytes"))
            }
            (Some(new), _) => self.cx.file.check_shared(&new.pgraft()),
        };
        if let Err(message) = checked {
            return refused(failures::failure(FailureKind::InvalidValue, message, "", ""));
        }
        match (trial::plan(self.cx, node, changes), &cluster.settings.trial) {
            _ if dry_run => succeeded(),
            (None, _) => self.propose(&Command::SetSettings { node, changes: changes.clone() }),
            // The same change is on trial already, for example under a former leader.
            (Some(_), Some((at, on))) if (on.node, &on.changes) == (node, changes) => {
                Step::Next(Stage::OnTrial(*at))
            }
            (Some(trial), None) => self.propose(&Command::BeginTrial { trial }),
            (Some(_), Some(_)) => Step::Next(Stage::Waiting),
        }
    }

    /// The caller has checked the other site.
    fn set_site(&mut self, site: &Site, node: Option<NodeId>, timeline: u32) -> Step {
        let cx = &*self.cx;
        // An entry that is not applied yet may invalidate this request.
        if self.failover.is_proposing(cx) {
            return Step::Next(Stage::Waiting);
        }
        let gives_up = site.end == Some(NO_WAL) && cx.cluster.site.role == SiteRole::Standby;
        let end = if gives_up { site.end } else { cx.cluster.site.with_role(site.role).end };
        let end = end.filter(|_| site.follows());
        let site = Site { end, ..site.clone() };
        if site == cx.cluster.site {
            return succeeded();
        }
        let is_candidate =
            |node| cx.cluster.members.candidates().any(|candidate| candidate == node);
        if !cx.config.integration_enabled
            || !cx.cluster.site.allows(&site, node.is_some())
            || !node.is_none_or(is_candidate)
        {
            let message = format!(
                "the site is \"{}\" now, and cannot make this change",
                cx.cluster.site.role.name()
            );
            return refused(failures::failure(
                FailureKind::WrongState,
                message,
                "",
                "See pgraftctl site status.",
            ));
        }
        if site.follows() && !cx.cluster.site.follows() && !self.failover.drain(cx) {
            return Step::Next(Stage::Waiting);
        }
        let first = match node {
            // Until its standbys have confirmed them, only the new primary is known to have the
            // commits of the other site.
            Some(_) => (mode::own(cx).is_some() && !cx.cluster.synchronous)
                .then(|| Command::SetRule { rule: Rule::default() }),
            None => (!site.follows() && timeline > cx.cluster.last_timeline())
                .then_some(Command::ReserveTimelines { last: timeline }),
        };
        if let Some(command) = first.filter(|_| cx.cluster.version >= Version::V1_3) {
            return self
                .failover
                .propose(self.cx, &command)
                .map_or_else(retry_or_refuse, |_| Step::Next(Stage::Waiting));
        }
        let reports = cx.cluster.members.keys().filter_map(|node| cx.report_of(*node));
        let used = reports.map(|report| report.timeline).fold(cx.cluster.last_timeline(), u32::max);
        // A drill must not leave the timelines that the other site has reserved for it.
        if site.role == SiteRole::Drill && node.is_some() && timeline <= used {
            let message = format!("a drill cannot begin, because timeline {used} is in use");
            let hint = "If the other site has got another primary meanwhile, repeat the command.";
            return refused(failures::failure(FailureKind::WrongState, message, "", hint));
        }
        let timeline = timeline.max(used.saturating_add(1));
        let primary = node.map(|node| Primary { node, epoch: cx.cluster.epoch() + 1, timeline });
        proposed(self.failover.propose(self.cx, &Command::SetSite { site, primary }))
    }

    fn add_node(&mut self, node: NodeId, address: &Address) -> Step {
        let members = &self.cx.cluster.members;
        if let Some(known) = members.get(&node) {
            return match known.raft_address == *address {
                true => {
                    with_notice(true, format!("node {node} is already a member of the cluster"))
                }
                false => refused(failures::id_taken(node, &known.raft_address)),
            };
        }
        if let Some(other) = members.values().find(|member| member.raft_address == *address) {
            return refused(failures::address_taken(address, other.id));
        }
        if members.len() >= MEMBERS_MAX {
            return refused(failures::too_many_members(MEMBERS_MAX));
        }
        let member = Member {
            id: node,
            name: String::new(),
            raft_address: address.clone(),
            pg_address: None,
            directory: None,
            system_identifier: None,
            voter: false,
            roles: Roles::default(),
        };
        self.change_members(MembershipChange::AddLearner(node), &Command::AddLearner { member })
    }

    fn remove_node(&mut self, node: NodeId, force: bool) -> Step {
        let cluster = &self.cx.cluster;
        let Some(member) = cluster.members.get(&node) else {
            return with_notice(false, format!("node {node} is not a member of the cluster"));
        };
        let voters = &self.cx.raft.membership().voters;
        let servers = || cluster.members.data_nodes().filter(|other| voters.contains(other));
        if voters.len() > 1 && servers().all(|server| server == node) {
            let message = format!("node {node} is the last server");
            return refused(failures::failure(
                FailureKind::WrongState,
                message,
                "",
                "Add another server first.",
            ));
        }
        let is_primary = cluster.primary.is_some_and(|primary| primary.node == node);
        let others = cluster.members.len() > 1;
        if is_primary && others && self.cx.config.integration_enabled && !force {
            return refused(failures::is_the_primary(node));
        }
        if member.voter && !force {
            let is_lost = |node| !self.cx.is_alive(node) || self.cx.is_serverless(node);
            let primary = cluster.primary.filter(|_| self.cx.config.integration_enabled);
            // Unless the rule names the standbys that confirm commits, any may be ahead.
            if cluster.rule.as_ref().is_none_or(|rule| rule.standbys.contains(&node))
                && !member.is_witness()
                && primary.is_some_and(|primary| is_lost(primary.node))
            {
                return refused(failures::may_have_last_commits(node));
            }
            let left: Vec<NodeId> = voters.iter().copied().filter(|voter| *voter != node).collect();
            // A stand-in confirms no commits.
            let needs_servers = cluster.synchronous && cluster.rule.is_none();
            let counts = |voter: &&NodeId| {
                self.cx.is_alive(**voter) && !(needs_servers && self.cx.is_serverless(**voter))
            };
            let alive = left.iter().filter(counts).count();
            if !left.is_empty() && alive <= left.len() / 2 {
                return refused(failures::would_lose_quorum(node, alive, left.len()));
            }
            if !self.failover.may_change_voters(self.cx) {
                // Acknowledged commits may not be on a majority of the remaining voters yet.
                return Step::Next(Stage::Waiting);
            }
        }
        self.change_members(MembershipChange::Remove(node), &Command::Remove { node })
    }

    fn change_members(&mut self, change: MembershipChange, command: &Command) -> Step {
        match self.cx.raft.propose_membership(change, self.cx.encode(command)) {
            // The applied members allowed the change, but a committed one is not applied yet.
            Err(ProposeError::AlreadyMember(_) | ProposeError::UnknownNode(_)) => {
                Step::Next(Stage::Waiting)
            }
            outcome => proposed(outcome),
        }
    }

    fn propose(&mut self, command: &Command) -> Step {
        proposed(self.cx.propose(command))
    }

    fn transfer_leadership(&mut self, node: NodeId) -> Step {
        let cx = &*self.cx;
        // A leader whose server is not the primary can be the candidate of a manual failover.
        let primary = cx.cluster.primary.filter(|_| cx.config.integration_enabled);
        let serves =
            primary.is_none_or(|it| it.node == node && !self.failover.is_primary_missing(cx));
        if node == cx.identity.node && serves {
            return with_notice(true, format!("node {node} is already the leader"));
        }
        match cx.cluster.members.get(&node) {
            None => refused(failures::unknown_node(node)),
            Some(member) if !member.voter => refused(failures::not_a_voter(node)),
            Some(member) if member.is_witness() => refused(is_a_witness(node)),
            Some(_) if !cx.is_alive(node) || cx.is_serverless(node) => {
                match self.failover.await_standby(self.cx, node) {
                    Started::Later => Step::Next(Stage::Waiting),
                    _ => refused(failures::not_alive(node)),
                }
            }
            Some(_) if cx.only_votes(node) => refused(failures::lacks_integration(node)),
            Some(_) if cx.config.integration_enabled && !cx.cluster.site.follows() => {
                self.move_primary(node)
            }
            Some(_) => self.transfer_to(node),
        }
    }

    fn transfer_to(&mut self, to: NodeId) -> Step {
        let term = self.cx.raft.term();
        match self.cx.raft.transfer_leadership(to) {
            Ok(()) => Step::Next(Stage::HandingOff { to, term }),
            Err(error) => retry_or_refuse(error),
        }
    }

    /// Moves the primary's role and leadership to `to`: with the PostgreSQL integration, the
    /// primary leads.
    fn move_primary(&mut self, to: NodeId) -> Step {
        started(self.failover.start_transfer(self.cx, to), to)
    }
}

// On any node.
impl<E: Effects> Operator<'_, E> {
    /// Hands leadership off before this node stops, if another node can take it.
    pub(crate) fn hand_off(&mut self) -> Step {
        if self.cx.raft.role() != RoleKind::Leader {
            return succeeded();
        }
        match self.hand_off_to_best() {
            Some(step @ Step::Next(Stage::HandingOff { .. } | Stage::MovingPrimary(_))) => step,
            _ => succeeded(),
        }
    }

    /// A leader hands leadership off, or begins a failover if the primary is lost. Any other voter
    /// campaigns even if a leader is alive.
    pub(crate) fn force_election(&mut self) -> Step {
        if !self.cx.is_member() {
            return refused(failures::not_a_member(&self.cx.problem()));
        }
        if self.cx.config.integration_enabled && self.failover.is_primary_missing(self.cx) {
            let node = self.cx.identity.node;
            return started(self.failover.start_failover(self.cx), node);
        }
        let timeout_ms = self.cx.config.election_timeout_ms;
        let timeout_ns = u64::from(timeout_ms) * 1_000_000;
        if self.forced_ns.is_some_and(|last_ns| self.now_ns < last_ns + timeout_ns) {
            return refused(failures::forced_too_soon(timeout_ms));
        }
        if self.cx.raft.role() == RoleKind::Leader {
            if self.failover.is_undecided(self.cx) {
                return Step::Next(Stage::Waiting);
            }
            let Some(step) = self.hand_off_to_best() else {
                // A standby may have begun to receive WAL after its last report.
                let standby = self.most_advanced_voter().filter(|_| self.cx.is_leading_primary());
                return match standby.map(|node| self.failover.await_standby(self.cx, node)) {
                    Some(Started::Later) => Step::Next(Stage::Waiting),
                    _ => with_warning("no other reachable voter can lead".to_owned()),
                };
            };
            if matches!(step, Step::Next(Stage::HandingOff { .. } | Stage::MovingPrimary(_))) {
                *self.forced_ns = Some(self.now_ns);
            }
            return step;
        }
        let after = self.cx.raft.term();
        *self.forced_ns = Some(self.now_ns);
        match self.cx.raft.force_election() {
            Ok(()) => Step::Next(Stage::Electing { after, until_ns: self.now_ns + 2 * timeout_ns }),
            Err(error) => refused(failures::refused(&error)),
        }
    }

    /// Hands leadership off to the voter with the longest log. On a primary, the role goes to the
    /// best standby for a switchover. `None`: no node can take it.
    fn hand_off_to_best(&mut self) -> Option<Step> {
        // At a shutdown, PostgreSQL's WAL senders wait until the standbys have all WAL, and the
        // next leader names the primary.
        if !self.cx.is_leading_primary() || self.cx.report.stopping {
            return self.most_advanced_voter().map(|to| self.transfer_to(to));
        }
        self.failover.best_standby(self.cx).map(|to| self.move_primary(to))
    }

    /// The reachable voter with the longest log, except this node.
    fn most_advanced_voter(&self) -> Option<NodeId> {
        self.cx.possible_leaders().max_by_key(|(_, matched)| *matched).map(|(node, _)| node)
    }
}

// Operations that take more than one log entry.
impl<E: Effects> Operator<'_, E> {
    /// The result of a transfer of leadership to `to` that began in `term`. `None`: it continues.
    pub(crate) fn handed_off(&self, task: &AdminTask, to: NodeId, term: Term) -> Option<Answer> {
        let raft = &self.cx.raft;
        let still_leads = raft.role() == RoleKind::Leader && raft.term() == term;
        if still_leads && raft.transferring().is_some() {
            return None;
        }
        match (task, raft.leader()) {
            (AdminTask::HandOff, _) => Some(Ok(Done::new(true))),
            _ if still_leads => Some(not_taken_over(task, to, "")),
            (_, None) => None,
            (AdminTask::Request(_), Some(leader)) if leader != to => {
                Some(not_taken_over(task, to, ""))
            }
            _ => Some(Ok(Done::new(true))),
        }
    }

    /// The result of the election that this node forced. `None`: it continues.
    pub(crate) fn elected(&self, after: Term, until_ns: u64) -> Option<Answer> {
        if self.cx.raft.term() > after && self.cx.raft.leader().is_some() {
            return Some(Ok(Done::new(true)));
        }
        (self.now_ns >= until_ns).then(|| {
            let warning = format!("no leader was elected: {}", self.cx.unreached_text());
            Ok(Done { warning, ..Done::new(false) })
        })
    }

    /// The next step of a switchover or manual failover.
    pub(crate) fn moved(&self, task: &AdminTask, operation: Operation) -> Step {
        let leads = self.cx.raft.role() == RoleKind::Leader;
        match (self.failover.outcome(self.cx, operation), task) {
            (Outcome::Done, _) => succeeded(),
            // This node stops in any case, and does not wait for the next leader.
            (Outcome::InProgress, AdminTask::HandOff) if !leads => succeeded(),
            (Outcome::InProgress, _) => Step::Next(Stage::MovingPrimary(operation)),
            (Outcome::NobodyPromoted(reason), _) => refused(failures::nobody_promoted(&reason)),
            (Outcome::Failed { .. }, AdminTask::HandOff) => succeeded(),
            (Outcome::Failed { .. }, AdminTask::ForceElection) if !leads => succeeded(),
            (Outcome::Failed { to, reason }, task) => {
                Step::Finished(not_taken_over(task, to, &reason))
            }
            // Only the called node can carry out a forced election.
            (Outcome::PrimaryIsBack(node), AdminTask::ForceElection) => {
                refused(failures::primary_is_back(node))
            }
            (Outcome::LeaderChanged, AdminTask::ForceElection) => refused(failures::not_leader()),
            // The next leader continues the failover. If the primary is back, it starts a
            // switchover.
            (Outcome::PrimaryIsBack(_) | Outcome::LeaderChanged, _) => Step::Next(Stage::Waiting),
        }
    }
}

fn started(started: Started, to: NodeId) -> Step {
    match started {
        Started::Operation(operation) => Step::Next(Stage::MovingPrimary(operation)),
        Started::Later => Step::Next(Stage::Waiting),
        Started::Refused(why) => {
            let message = format!("node {to} cannot become the primary: {why}");
            refused(failures::failure(
                FailureKind::WrongState,
                message,
                "",
                "Choose another node, or change its roles.",
            ))
        }
        Started::NotStreaming => refused(failures::does_not_stream(to)),
    }
}

/// The answer if `to` did not become the leader.
fn not_taken_over(task: &AdminTask, to: NodeId, reason: &str) -> Answer {
    let failure = failures::not_taken_over(to, reason);
    match task {
        AdminTask::ForceElection => Ok(Done { warning: failure.message, ..Done::new(false) }),
        _ => Err(failure),
    }
}

fn proposed(outcome: Result<EntryId, ProposeError>) -> Step {
    match outcome {
        Ok(entry) => Step::Next(Stage::Proposed(entry)),
        Err(error) => retry_or_refuse(error),
    }
}

/// Some conditions are temporary: another change is in progress, or leadership has just moved.
fn retry_or_refuse(error: ProposeError) -> Step {
    match error {
        ProposeError::NotLeader { .. }
        | ProposeError::ChangeInProgress
        | ProposeError::NoCommitInTerm
        | ProposeError::Transferring
        | ProposeError::Overloaded => Step::Next(Stage::Waiting),
        error => refused(failures::refused(&error)),
    }
}
