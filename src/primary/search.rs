//! The search for the next primary: the leader asks every voter how much WAL its server has, until
//! it knows enough to choose.
//!
//! If commits wait for standbys, each server pauses replication before it answers, and so many
//! answers are needed that, by the rule in the log, one of them contains each acknowledged commit.
//! Otherwise the standbys may receive WAL that is still on its way until the former lease ends.

use std::collections::BTreeMap;

use super::absent::Returning;
use super::candidates::{Choice, block_copy, blocker, shows_all_commits};
use super::controller::Action;
use super::site::name_for_promotion;
use super::successor::{Fetch, LostPrimary};
use crate::bugs::{self, Bug};
use crate::cluster::{ClusterState, NoPrimary, PgRole, WalStatus, WalStatusRequest};
use crate::raft::NodeId;

/// The time that the leader waits for answers that it does not need. A healthy server takes some
/// milliseconds, and may have more WAL than the others.
pub(super) const PATIENCE_NS: u64 = 500_000_000;
/// The interval of the requests. A standby answers again by itself when its WAL receiver has ended,
/// so further requests only replace lost ones.
const REQUEST_EVERY_NS: u64 = 100_000_000;
const REBOOTED: &str = "its machine has rebooted, and may have lost commits with remote_write";
const HAD_NO_STANDBY: &str = "the lost primary had no synchronous standby";

/// The replacement of a lost primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Replacement {
    /// The epoch of the new primary.
    pub epoch: u64,
    /// The new primary.
    pub node: NodeId,
    /// Whether it was a manual failover.
    pub manual: bool,
    /// Whether the answers contained each commit that the log promises to keep.
    pub is_covered: bool,
    /// The farthest WAL position that the lost primary reported to the leader.
    pub heard_lsn: u64,
    /// The WAL with acknowledged commits that the new primary is known to lack.
    pub missing_bytes: u64,
}

/// A search in progress.
#[derive(Debug)]
pub(super) struct Search {
    started_ns: u64,
    /// The time from which the leader waits for missing answers.
    waits_since_ns: u64,
    requested_ns: u64,
    round: u64,
    /// The first round after the end of the former lease; 0 before, or if commits wait for
    /// standbys. From then on a standby may answer although it still receives WAL.
    lease_ended_round: u64,
    /// The last answers.
    answers: BTreeMap<NodeId, WalStatus>,
    /// The answers of the servers that should pause replication and have not done so yet.
    not_paused: BTreeMap<NodeId, WalStatus>,
    fetch: Option<Fetch>,
    returning: Returning,
}

/// The result of a step.
pub(super) enum SearchResult {
    /// Answers are missing.
    Searching,
    /// No server can be promoted now, and why.
    Blocked(NoPrimary),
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
            returning: Returning::new(now_ns),
            fetch: None,
        }
    }

    pub(super) fn answered(&mut self, from: NodeId, request: &WalStatusRequest, status: WalStatus) {
        if request.source.is_some() {
            // Streaming from a standby, it confirms no more commits than during its pause.
            let status = WalStatus { replication_paused: true, ..status };
            self.answers.entry(from).and_modify(|known| *known = status);
            return;
        }
        if request.pause_replication && !cannot_acknowledge(&status) {
            // The server may still acknowledge commits that this answer does not contain.
            self.not_paused.insert(from, status);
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
        self.answers.iter_mut().for_each(|(node, status)| block_copy(now.cluster, *node, status));
        self.returning.update(now, &self.answers);
        if lost.is_irreplaceable(&asked) {
            // The standbys are not paused, so they get its commits even if only its server returns.
            self.waits_since_ns = now_ns;
            let reasons = asked.iter().map(|node| (*node, "may lack commits".to_owned())).collect();
            return match now_ns >= self.started_ns + PATIENCE_NS {
                true => SearchResult::Blocked(lost.no_candidate(&reasons, HAD_NO_STANDBY)),
                false => SearchResult::Searching,
            };
        }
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
        let is_enough =
            !synchronous || lost.is_covered(&self.answers) || bugs::on(Bug::ChoiceWithoutMajority);
        let may_choose = match is_enough {
            true => is_complete || patience_is_over,
            // A manual failover accepts that acknowledged commits may be lost.
            false => lost.manual.is_some() && patience_is_over,
        };
        let mut result = SearchResult::Searching;
        let may_choose =
            may_choose && !self.answers.is_empty() && !lost.is_returning(self.started_ns);
        if may_choose {
            // A server that cannot be paused may have commits that a manual failover can keep.
            let mut answers = self.answers.clone();
            if synchronous && lost.manual.is_some() {
                answers.extend(self.unpausable().map(|(node, status)| (*node, status.clone())));
            }
            match lost.choose(&answers, &self.returning, &mut self.fetch) {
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
                ..WalStatusRequest::default()
            };
            let is_known = |node: &NodeId| {
                let answer = self.answers.get(node);
                answer.is_some_and(|s| is_settled(s) && blocker(now.cluster, s).is_none())
            };
            // If no server could be promoted, all are asked again: their answers may change.
            for node in asked.into_iter().filter(|node| may_choose || !is_known(node)) {
                let source =
                    self.fetch.filter(|fetch| fetch.node == node).map(|fetch| fetch.source);
                let pause_replication = request.pause_replication && source.is_none();
                let request = WalStatusRequest { source, pause_replication, ..request };
                actions.push(Action::RequestWalStatus(node, request));
            }
        }
        if patience_is_over && !is_enough && !may_choose {
            let why = match &now.cluster.rule {
                None => "fewer than a majority of the servers answered and can be promoted",
                Some(rule) if rule.needed == 0 => HAD_NO_STANDBY,
                Some(_) => "the synchronous standbys that answered may lack commits",
            };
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
            is_covered: lost.is_covered(&self.answers),
            heard_lsn: lost.lsn,
            missing_bytes: lost.missing_bytes(&self.answers, choice.node),
        };
        actions.push(name_for_promotion(now, choice.node, choice.timeline));
        lost.log_choice(&self.answers, &replacement, actions);
        SearchResult::Chosen(replacement)
    }

    /// Forgets the answers of nodes that are lost, too: a majority must do without them.
    fn forget_all_but(&mut self, nodes: &[NodeId]) {
        self.answers.retain(|node, _| nodes.contains(node));
        self.fetch.take_if(|fetch| !nodes.contains(&fetch.node) || !nodes.contains(&fetch.source));
        self.not_paused.retain(|node, _| nodes.contains(node));
    }

    /// For each server that answered, why it cannot be promoted.
    fn reasons(&self, state: &ClusterState) -> BTreeMap<NodeId, String> {
        let reason = |status: &WalStatus| match blocker(state, status) {
            Some(why) => why,
            None if status.has_rebooted => REBOOTED.to_owned(),
            None if shows_all_commits(state, status) => "can be promoted".to_owned(),
            None => "it has WAL that is not in the primary's history".to_owned(),
        };
        let answers = self.answers.iter().map(|(node, status)| (*node, reason(status)));
        answers.chain(self.unpausable().map(|(node, it)| (*node, it.blocker.clone()))).collect()
    }

    /// The servers that have said why they do not pause replication.
    fn unpausable(&self) -> impl Iterator<Item = (&NodeId, &WalStatus)> {
        self.not_paused.iter().filter(|(_, status)| !status.blocker.is_empty())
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
