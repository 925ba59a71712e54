//! The search for the next primary: the leader asks every voter how much WAL its server has, until
//! it knows enough to choose.
//!
//! If commits wait for a majority, each server pauses replication before it answers, and the
//! answers of a majority are needed: every acknowledged commit is on a majority, and so at least
//! one of the answers contains it. Otherwise the standbys may receive WAL that is still on its way
//! until the former lease ends.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use log::Level;

use super::candidates::{Choice, blocker, choose, diverged, shows_all_commits};
use super::controller::{Action, name};
use super::observed::Observed;
use super::outage::ManualFailover;
use crate::bugs::{self, Bug};
use crate::cluster::{ClusterState, Impairment, PgRole, WalStatus, WalStatusRequest};
use crate::raft::NodeId;

/// The time that the leader waits for answers that it does not need. A healthy server takes some
/// milliseconds, and may have more WAL than the others.
const PATIENCE_NS: u64 = 500_000_000;
/// The interval of the requests. A standby answers again by itself when its WAL receiver has ended,
/// so further requests only replace lost ones.
const REQUEST_EVERY_NS: u64 = 100_000_000;

/// The replacement of a lost primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Replacement {
    /// The epoch of the new primary.
    pub epoch: u64,
    /// The new primary.
    pub node: NodeId,
    /// Whether it was a manual failover.
    pub manual: bool,
    /// Whether a majority of the servers reported how much WAL they have.
    pub majority: bool,
    /// The farthest WAL position that the lost primary reported to the leader.
    pub heard_lsn: u64,
}

/// What the leader knows about the lost primary.
pub(super) struct LostPrimary<'a> {
    pub(super) now: &'a Observed<'a>,
    pub(super) node: NodeId,
    /// The farthest WAL position that it reported to this leader; 0 unknown.
    pub(super) lsn: u64,
    /// Whether it has reported one since this node started.
    pub(super) is_heard: bool,
    /// Its server still answers probes, so it may still send WAL.
    pub(super) still_answers: bool,
    /// It answers this leader, but does not take over leadership.
    pub(super) refuses_leadership: bool,
    /// The manual failover that replaces it.
    pub(super) manual: Option<ManualFailover>,
}

/// A search in progress.
#[derive(Debug)]
pub(super) struct Search {
    started_ns: u64,
    /// The time from which the leader waits for missing answers.
    waits_since_ns: u64,
    requested_ns: u64,
    round: u64,
    /// The first round after the end of the former lease; 0 before, or if commits wait for a
    /// majority. From then on a standby may answer although it still receives WAL.
    lease_ended_round: u64,
    /// The last answers.
    answers: BTreeMap<NodeId, WalStatus>,
    /// The reasons of the servers that should pause replication and have not done so yet.
    not_paused: BTreeMap<NodeId, String>,
}

/// The result of a step.
pub(super) enum SearchResult {
    /// Answers are missing.
    Searching,
    /// No server can be promoted now, and why.
    Blocked(String),
    /// The next primary is proposed.
    Chosen(Replacement),
}

impl Search {
    pub(super) fn start(now_ns: u64) -> Search {
        Search {
            started_ns: now_ns,
            waits_since_ns: now_ns,
            requested_ns: 0,
            round: 0,
            lease_ended_round: 0,
            answers: BTreeMap::new(),
            not_paused: BTreeMap::new(),
        }
    }

    pub(super) fn answered(&mut self, from: NodeId, request: &WalStatusRequest, status: WalStatus) {
        if request.pause_replication && !cannot_acknowledge(&status) {
            // The server may still acknowledge commits that this answer does not contain.
            self.not_paused.insert(from, status.blocker);
            return;
        }
        let counts = is_final(&status) || request.round >= self.lease_ended_round;
        if counts && request.round <= self.round {
            self.not_paused.remove(&from);
            self.answers.insert(from, status);
        }
    }

    /// Chooses the next primary if enough is known, and requests what is missing.
    pub(super) fn step(
        &mut self,
        lost: &LostPrimary<'_>,
        actions: &mut Vec<Action>,
    ) -> SearchResult {
        let now = lost.now;
        let now_ns = now.now_ns;
        let synchronous = now.cluster.synchronous;
        let asked = lost.asked_voters();
        self.forget_all_but(&asked);
        // WAL that a standby receives after the end of the former lease was not committed under
        // it. A receiver that lost the connection to its primary does not notice.
        let lease_ended = !synchronous && now_ns >= now.lease_starts_ns;
        if lease_ended && self.lease_ended_round == 0 {
            self.lease_ended_round = self.round + 1;
            self.answers.retain(|_, status| is_final(status));
            (self.waits_since_ns, self.requested_ns) = (now_ns, 0);
        }
        let is_settled =
            |status: &WalStatus| is_final(status) || (lease_ended && status.position.timeline != 0);
        let is_complete = self.answers.values().filter(|s| is_settled(s)).count() == asked.len();
        let patience_is_over =
            now_ns >= self.waits_since_ns + PATIENCE_NS && (synchronous || lease_ended);
        // A server with a blocker may have acknowledged commits that its answer does not show. An
        // impaired one counts, whether or not it is chosen.
        let is_enough = !synchronous
            || count_candidates(now.cluster, &self.answers) > now.voters.len() / 2
            || bugs::on(Bug::ChoiceWithoutMajority);
        let may_choose = match is_enough {
            true => is_complete || patience_is_over,
            // A manual failover accepts that acknowledged commits may be lost.
            false => lost.manual.is_some() && patience_is_over,
        };
        let mut result = SearchResult::Searching;
        let may_choose =
            may_choose && !self.answers.is_empty() && !lost.is_returning(self.started_ns);
        if may_choose {
            match lost.choose(&self.answers, self.started_ns) {
                Ok(choice) => return self.replace(lost, choice, actions),
                Err(reason) => result = SearchResult::Blocked(reason),
            }
        }
        if now_ns >= self.requested_ns + REQUEST_EVERY_NS {
            self.requested_ns = now_ns;
            self.round += 1;
            let request = WalStatusRequest {
                term: now.term,
                round: self.round,
                epoch: now.cluster.epoch(),
                pause_replication: (synchronous && !bugs::on(Bug::ReplicationNotPaused))
                    || (lost.must_stop_sending(&asked) && !patience_is_over),
            };
            let is_known = |node: &NodeId| {
                let answer = self.answers.get(node);
                answer.is_some_and(|s| is_settled(s) && blocker(now.cluster, s).is_none())
            };
            // If no server could be promoted, all are asked again: their answers may change.
            for node in asked.into_iter().filter(|node| may_choose || !is_known(node)) {
                actions.push(Action::RequestWalStatus(node, request));
            }
        }
        if patience_is_over && !is_enough {
            let why = "fewer than a majority of the servers answered and can be promoted";
            result = SearchResult::Blocked(lost.no_candidate(&self.reasons(now.cluster), why));
        }
        result
    }

    /// Names the next primary.
    fn replace(
        &self,
        lost: &LostPrimary<'_>,
        choice: Choice,
        actions: &mut Vec<Action>,
    ) -> SearchResult {
        let now = lost.now;
        let replacement = Replacement {
            epoch: now.cluster.epoch() + 1,
            node: choice.node,
            manual: lost.manual.is_some(),
            majority: count_candidates(now.cluster, &self.answers) > now.voters.len() / 2,
            heard_lsn: lost.lsn,
        };
        actions.push(name(now, choice.node, choice.timeline));
        lost.log_choice(&self.answers, &replacement, actions);
        SearchResult::Chosen(replacement)
    }

    /// Forgets the answers of nodes that are lost, too: a majority must do without them.
    fn forget_all_but(&mut self, nodes: &[NodeId]) {
        self.answers.retain(|node, _| nodes.contains(node));
        self.not_paused.retain(|node, _| nodes.contains(node));
    }

    /// For each server that answered, why it cannot be promoted.
    fn reasons(&self, state: &ClusterState) -> BTreeMap<NodeId, String> {
        let reason =
            |status| blocker(state, status).unwrap_or_else(|| "can be promoted".to_owned());
        let answers = self.answers.iter().map(|(node, status)| (*node, reason(status)));
        let not_paused = self.not_paused.iter().filter(|(_, why)| !why.is_empty());
        answers.chain(not_paused.map(|(node, why)| (*node, why.clone()))).collect()
    }
}

/// Whether this server can no longer acknowledge commits of the lost primary: it receives no WAL
/// until the next primary is named, or it was the primary and its fence is closed.
pub(super) fn cannot_acknowledge(status: &WalStatus) -> bool {
    status.replication_paused || status.pg_role == Some(PgRole::Primary)
}

/// Whether the server receives no more WAL.
fn is_final(status: &WalStatus) -> bool {
    cannot_acknowledge(status) || (status.pg_role.is_some() && !status.receiving)
}

/// The number of servers that count towards the majority that has all acknowledged commits.
fn count_candidates(state: &ClusterState, answers: &BTreeMap<NodeId, WalStatus>) -> usize {
    let counts = |s: &&WalStatus| blocker(state, s).is_none() && shows_all_commits(state, s);
    answers.values().filter(counts).count()
}

impl LostPrimary<'_> {
    /// The voters that may answer.
    fn asked_voters(&self) -> Vec<NodeId> {
        // This leader may not have heard yet from a connected node that has more WAL. A lost
        // primary that hangs keeps its connections.
        let may_answer = |node: NodeId| match node == self.node {
            // Its last answer may have been the hand-off of leadership before its end.
            true => {
                self.now.is_alive(node) && self.now.is_connected(node) && !self.refuses_leadership
            }
            false => self.now.is_alive(node) || self.now.is_connected(node),
        };
        self.now.voters.iter().copied().filter(|voter| may_answer(*voter)).collect()
    }

    /// Whether the primary connected again a moment ago and has not answered this leader yet.
    fn is_returning(&self, search_started_ns: u64) -> bool {
        let connected = self.now.nodes.get(&self.node).and_then(|node| node.connected_since_ns);
        connected.is_some_and(|since_ns| {
            since_ns > search_started_ns && self.now.now_ns < since_ns + PATIENCE_NS
        })
    }

    /// Whether the standbys must not receive more WAL from the lost primary. A primary that has
    /// only lost its worker still sends WAL, and a standby with more WAL than the next primary
    /// would have to be rewound. Standbys that are too far behind need that WAL.
    fn must_stop_sending(&self, standbys: &[NodeId]) -> bool {
        let is_near = |limit: u64| {
            standbys
                .iter()
                .any(|node| self.now.report_of(*node).wal_lsn.saturating_add(limit) >= self.lsn)
        };
        self.still_answers && self.lag_limit().is_none_or(is_near)
    }

    /// The next primary, or why there is none.
    fn choose(
        &self,
        answers: &BTreeMap<NodeId, WalStatus>,
        search_started_ns: u64,
    ) -> Result<Choice, String> {
        let cluster = self.now.cluster;
        let candidate = self.manual.and_then(|manual| manual.candidate);
        let best = choose(cluster, answers, candidate.unwrap_or(self.now.node))
            .map_err(|reasons| self.no_candidate(&reasons, "no server can be promoted"))?;
        if let Some(candidate) = candidate.filter(|candidate| *candidate != best.node) {
            return self.prefer(candidate, best.node, answers);
        }
        let best = match self.now.report_of(best.node).impairment {
            Some(impairment) if candidate.is_none() => self.avoid(best, impairment, answers)?,
            _ => best,
        };
        if let Some(node) = self.recovering(answers, best.node, search_started_ns) {
            return Err(format!(
                "no primary: node {node} recovers and may have more WAL than the others: waiting \
                 for it, at most {} ms (crash_recovery_timeout_ms)",
                self.now.settings.crash_recovery_timeout_ms
            ));
        }
        let missing = self.missing_bytes(answers, best.node);
        match self.lag_limit().filter(|limit| self.manual.is_none() && missing > *limit) {
            Some(limit) => Err(format!(
                "no primary: node {0}, the most advanced standby, lacks {missing} bytes that node \
                 {1} had, more than failover_max_lag ({limit}): start node {1}, or accept the loss \
                 with SELECT pgraft_transfer_leadership({0})",
                best.node, self.node
            )),
            None => Ok(best),
        }
    }

    /// Chooses a healthy server instead of `best`, if what only `best` has may be lost.
    fn avoid(
        &self,
        best: Choice,
        impairment: Impairment,
        answers: &BTreeMap<NodeId, WalStatus>,
    ) -> Result<Choice, String> {
        let (now, cluster) = (self.now, self.now.cluster);
        let is_healthy = |node: &NodeId| now.report_of(*node).impairment.is_none();
        let mut healthy = answers.clone();
        healthy.retain(|node, _| is_healthy(node));
        let may_replace = |other: &Choice| {
            let position = &answers[&other.node].position;
            let mut covered = answers.clone();
            covered.retain(|node, status| {
                is_healthy(node) || status.position.compare(position).is_some_and(Ordering::is_le)
            });
            if cluster.synchronous {
                // Each acknowledged commit is on one server of any majority.
                return count_candidates(cluster, &covered) > now.voters.len() / 2
                    || bugs::on(Bug::ImpairedWalIgnored);
            }
            let missing = self.missing_bytes(answers, other.node);
            covered.contains_key(&best.node)
                || (!impairment.allows_promotion()
                    && self.prefer(other.node, best.node, answers).is_ok()
                    && self.lag_limit().is_none_or(|limit| missing <= limit))
        };
        match choose(cluster, &healthy, now.node).ok().filter(may_replace) {
            Some(other) => Ok(Choice::of(cluster, answers, other.node)),
            None if now.has_resigned(best.node) => Err(format!(
                "no primary: node {} has WAL that the other servers lack, but {}",
                best.node,
                impairment.name()
            )),
            None => Ok(best),
        }
    }

    /// Chooses the requested `candidate` although `best` has more WAL, if the difference may be
    /// lost.
    fn prefer(
        &self,
        candidate: NodeId,
        best: NodeId,
        answers: &BTreeMap<NodeId, WalStatus>,
    ) -> Result<Choice, String> {
        let cluster = self.now.cluster;
        let Some(status) = answers.get(&candidate) else {
            return Err(format!("node {candidate} cannot be promoted: its server did not answer"));
        };
        if let Some(reason) = blocker(cluster, status) {
            return Err(format!("node {candidate} cannot be promoted: {reason}"));
        }
        let (has, best_has) = (&status.position, &answers[&best].position);
        let lacks = best_has.lsn.saturating_sub(has.lsn);
        let limit = if cluster.synchronous { Some(0) } else { self.lag_limit() };
        let one_history = cluster.epoch_of(has) == cluster.epoch_of(best_has);
        if !one_history || limit.is_some_and(|limit| lacks > limit) {
            return Err(format!(
                "node {candidate} lacks {lacks} bytes of WAL that node {best} has: promote node \
                 {best}"
            ));
        }
        Ok(Choice::of(cluster, answers, candidate))
    }

    /// How much of the lost primary's WAL a server may lack and still be promoted automatically.
    /// There is no limit if the lost primary was removed from the cluster.
    fn lag_limit(&self) -> Option<u64> {
        let cluster = self.now.cluster;
        let is_member = cluster.members.contains_key(&self.node);
        let limited = is_member && !cluster.synchronous && !bugs::on(Bug::LagIgnored);
        self.now.settings.failover_max_lag.filter(|_| limited)
    }

    /// The server that may have more WAL than `best`, but does not know yet how much. The leader
    /// waits for it if it has not heard from the lost primary since its own start, as after a power
    /// failure.
    fn recovering(
        &self,
        answers: &BTreeMap<NodeId, WalStatus>,
        best: NodeId,
        search_started_ns: u64,
    ) -> Option<NodeId> {
        let patience_ns = u64::from(self.now.settings.crash_recovery_timeout_ms) * 1_000_000;
        let waits = !self.now.cluster.synchronous
            && self.manual.is_none()
            && !self.is_heard
            && (self.reported_lsn(answers) == 0 || self.missing_bytes(answers, best) > 0)
            && self.now.now_ns < search_started_ns + patience_ns;
        let mut unknown = answers.iter().filter(|(_, status)| status.position.timeline == 0);
        unknown.next().filter(|_| waits).map(|(node, _)| *node)
    }

    /// How much WAL the lost primary had by its last report; 0 if no node knows one.
    fn reported_lsn(&self, answers: &BTreeMap<NodeId, WalStatus>) -> u64 {
        answers.values().map(|status| status.primary_lsn).fold(self.lsn, u64::max)
    }

    /// How much of that WAL `node` lacks.
    fn missing_bytes(&self, answers: &BTreeMap<NodeId, WalStatus>, node: NodeId) -> u64 {
        let reported = self.reported_lsn(answers);
        let position = &answers[&node].position;
        let end = self.now.cluster.end_of(position.timeline).unwrap_or(u64::MAX);
        reported.saturating_sub(position.lsn.min(end))
    }

    fn log_choice(
        &self,
        answers: &BTreeMap<NodeId, WalStatus>,
        replacement: &Replacement,
        actions: &mut Vec<Action>,
    ) {
        let (node, lost) = (replacement.node, self.node);
        let mut log = |level, text| actions.push(Action::Log(level, text));
        log(Level::Info, format!("node {node} has the most WAL and becomes the primary"));
        for other in answers.keys().filter(|other| **other != node) {
            if let Some(impairment) = self.now.report_of(*other).impairment {
                log(Level::Warn, format!("node {other} is passed over: {}", impairment.name()));
            }
        }
        for other in diverged(answers, node) {
            log(
                Level::Warn,
                format!(
                    "the server of node {other} has WAL that is not in the history of node {node}: \
                     it must be rewound (ramd does this, or run pg_rewind)"
                ),
            );
        }
        if !self.now.cluster.synchronous {
            let missing = self.missing_bytes(answers, node);
            log(
                Level::Warn,
                format!(
                    "node {lost} had reported {missing} bytes of WAL that node {node} lacks; WAL \
                     written after that report, up to one second before the loss, is not counted"
                ),
            );
        } else if !replacement.majority {
            log(
                Level::Warn,
                format!(
                    "node {node} is promoted on request, although fewer than a majority of the \
                     servers reported how much WAL they have: acknowledged commits may be lost"
                ),
            );
        }
    }

    /// Why no server can be promoted, with the reason of each member.
    fn no_candidate(&self, reasons: &BTreeMap<NodeId, String>, why: &str) -> String {
        let reason_of = |node: &NodeId| match reasons.get(node) {
            Some(reason) => format!("node {node}: {reason}"),
            None if self.now.is_alive(*node) => format!("node {node}: its server did not answer"),
            None => format!("node {node}: not reached"),
        };
        let members: Vec<String> = self.now.cluster.members.keys().map(reason_of).collect();
        format!("no primary: {why} ({})", members.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::WalPosition;

    #[test]
    fn a_server_that_did_not_pause_replication_gives_a_reason_and_does_not_count() {
        let mut search = Search { round: 2, ..Search::start(0) };
        let node = NodeId::new(3).unwrap();
        let request =
            WalStatusRequest { round: 1, pause_replication: true, ..WalStatusRequest::default() };
        let not_paused = WalStatus {
            pg_role: Some(PgRole::Standby),
            position: WalPosition { timeline: 1, lsn: 900, history: Vec::new() },
            blocker: "no free worker".to_owned(),
            ..WalStatus::default()
        };
        // Even if it receives nothing at the moment: it may start to.
        for receiving in [true, false] {
            search.answered(node, &request, WalStatus { receiving, ..not_paused.clone() });
            assert!(search.answers.is_empty());
            let reasons = search.reasons(&ClusterState::default());
            assert_eq!(reasons, BTreeMap::from([(node, "no free worker".to_owned())]));
        }
        let paused = WalStatus { replication_paused: true, blocker: String::new(), ..not_paused };
        search.answered(node, &WalStatusRequest { round: 2, ..request }, paused);
        assert_eq!(search.answers.len(), 1);
        assert!(search.not_paused.is_empty());
        search.forget_all_but(&[]);
        assert!(search.answers.is_empty());
    }
}
