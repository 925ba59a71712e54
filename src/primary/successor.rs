//! The successor of a lost primary: whom the leader asks, and whom it chooses by the answers. That
//! is the server with the most WAL, unless its roles or its health speak against it.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use log::Level;

use super::absent::Returning;
use super::candidates::{Choice, blocker, choose, diverged, shows_all_commits};
use super::controller::Action;
use super::observed::Observed;
use super::outage::ManualFailover;
use super::pace::merit;
use super::search::{PATIENCE_NS, Replacement, cannot_acknowledge};
use crate::bugs::{self, Bug};
use crate::cluster::{
    Backlog, DAMAGED_WAL, Impairment, NoPrimary, PgRole, WalPosition, WalPositions, WalStatus,
};
use crate::raft::NodeId;

/// A candidate that fetches no WAL from another standby for so long does without it, if it may.
const FETCH_NS_MAX: u64 = 2_000_000_000;
/// A generous time for the connection to that standby.
const FETCH_MS: u32 = 400;

/// What the leader knows about the lost primary.
pub(super) struct LostPrimary<'a> {
    pub(super) now: &'a Observed<'a>,
    pub(super) node: NodeId,
    /// The farthest WAL position that it reported to this leader; 0 unknown.
    pub(super) lsn: u64,
    /// Whether it has reported one since this node started.
    pub(super) is_heard: bool,
    /// What the members remember of it, and of their own servers.
    pub(super) memories: &'a BTreeMap<NodeId, WalPositions>,
    /// Its server still answers probes, so it may still send WAL.
    pub(super) still_answers: bool,
    /// It answers this leader, but does not take over leadership.
    pub(super) refuses_leadership: bool,
    /// The manual failover that replaces it.
    pub(super) manual: Option<ManualFailover>,
}

/// A candidate fetches the WAL of a standby that has more, but is not to be promoted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fetch {
    pub(super) node: NodeId,
    pub(super) source: NodeId,
    /// The end of the candidate's WAL, and since when it is there.
    lsn: u64,
    since_ns: u64,
}

impl LostPrimary<'_> {
    /// The voters that may answer.
    pub(super) fn asked_voters(&self) -> Vec<NodeId> {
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
    pub(super) fn is_returning(&self, search_started_ns: u64) -> bool {
        let connected = self.now.nodes.get(&self.node).and_then(|node| node.connected_since_ns);
        connected.is_some_and(|since_ns| {
            since_ns > search_started_ns && self.now.now_ns < since_ns + PATIENCE_NS
        })
    }

    /// Whether the standbys must not receive more WAL from the lost primary. A primary that has
    /// only lost its worker still sends WAL, and a standby with more WAL than the next primary
    /// would have to be rewound. Standbys that are too far behind need that WAL.
    pub(super) fn must_stop_sending(&self, standbys: &[NodeId]) -> bool {
        let near_lsn = self.lag_limit().map_or(0, |limit| self.lsn.saturating_sub(limit));
        let needed_lsn = near_lsn.max(self.remembered(|known| known.primary_stop_lsn));
        self.still_answers
            && standbys.iter().any(|node| self.now.report_of(*node).wal_lsn >= needed_lsn)
    }

    /// Whether each commit that the log promises to keep is in one of these answers.
    pub(super) fn is_covered(&self, answers: &BTreeMap<NodeId, WalStatus>) -> bool {
        let state = self.now.cluster;
        let is_intact_elsewhere = |damaged: &WalStatus| {
            let mut intact = answers.values().filter(|other| blocker(state, other).is_none());
            intact.any(|it| damaged.position.compare(&it.position).is_some_and(Ordering::is_le))
        };
        let counts = |s: &WalStatus| {
            blocker(state, s).is_none_or(|why| why == DAMAGED_WAL && is_intact_elsewhere(s))
                && shows_all_commits(state, s)
                && !s.has_rebooted
        };
        self.now.have_all_commits(|node| answers.get(&node).is_some_and(counts))
    }

    /// Whether the lost primary had no synchronous standby, so that these voters may lack commits.
    pub(super) fn is_irreplaceable(&self, asked: &[NodeId]) -> bool {
        let cluster = self.now.cluster;
        (cluster.synchronous && self.manual.is_none())
            && cluster.rule.as_ref().is_some_and(|rule| rule.needed == 0)
            && !self.now.have_all_commits(|node| asked.contains(&node))
    }

    /// The next primary, or why there is none.
    pub(super) fn choose(
        &self,
        answers: &BTreeMap<NodeId, WalStatus>,
        returning: &Returning,
        fetch: &mut Option<Fetch>,
    ) -> Result<Choice, NoPrimary> {
        let cluster = self.now.cluster;
        let candidate = self.manual.and_then(|manual| manual.candidate);
        let best = choose(cluster, answers, candidate.unwrap_or(self.now.node))
            .map_err(|reasons| self.no_candidate(&reasons, "no server can be promoted"))?;
        let unpaused = self.unpaused_ahead_of(best.node, answers);
        if let Some(candidate) = candidate {
            self.check_requested(candidate, answers)?;
            let source = unpaused.unwrap_or(best.node);
            self.fetch(candidate, source, answers, fetch)?;
            return self.prefer(candidate, source, answers);
        }
        let best = self.best_candidate(best.node, answers, fetch)?;
        if let Some(source) = unpaused {
            self.fetch(best.node, source, answers, fetch)?;
            return self.prefer(best.node, source, answers);
        }
        let objection = self
            .lacks_wal_of_stopped(answers, best.node)
            .or_else(|| self.recovering(answers, best.node, returning))
            .or_else(|| self.is_too_far_behind(answers, best.node));
        objection.map_or(Ok(best), Err)
    }

    /// In a manual failover, the standby that has the most WAL beyond that of `node`, and cannot
    /// pause replication. It cannot be promoted, but it may have confirmed commits.
    fn unpaused_ahead_of(
        &self,
        node: NodeId,
        answers: &BTreeMap<NodeId, WalStatus>,
    ) -> Option<NodeId> {
        let cluster = self.now.cluster;
        let is_ahead = |other: &WalStatus| {
            (cluster.synchronous && !cannot_acknowledge(other))
                && other.system_identifier == answers[&node].system_identifier
                && shows_all_commits(cluster, other)
                && cluster.epoch_of(&other.position).is_some()
                && answers[&node].position.compare(&other.position) == Some(Ordering::Less)
        };
        let ahead = answers.iter().filter(|(_, other)| self.manual.is_some() && is_ahead(other));
        ahead.max_by_key(|(_, other)| other.position.lsn).map(|(node, _)| *node)
    }

    /// Why `node` must not be promoted because of `failover_max_lag`.
    pub(super) fn is_too_far_behind(
        &self,
        answers: &BTreeMap<NodeId, WalStatus>,
        node: NodeId,
    ) -> Option<NoPrimary> {
        let bytes = self.missing_bytes(answers, node);
        let limit = self.lag_limit().filter(|limit| self.manual.is_none() && bytes > *limit)?;
        Some(NoPrimary::TooFarBehind { node, primary: self.node, bytes, limit })
    }

    /// Whether the server may be chosen without a request. The lost primary may remain the primary.
    pub(super) fn may_choose(&self, node: NodeId) -> bool {
        self.now.is_candidate(node) || node == self.node
    }

    /// The best candidate, a healthy one if possible, that lacks only such WAL of the `foremost`
    /// server as may be lost.
    fn best_candidate(
        &self,
        foremost: NodeId,
        answers: &BTreeMap<NodeId, WalStatus>,
        fetch: &mut Option<Fetch>,
    ) -> Result<Choice, NoPrimary> {
        let (now, cluster) = (self.now, self.now.cluster);
        let impairment = |node: NodeId| now.report_of(node).impairment;
        for (must_be_quick, must_be_healthy) in [(true, true), (false, true), (false, false)] {
            let mut able = answers.clone();
            able.retain(|node, _| !must_be_quick || !self.is_slow(*node, answers));
            able.retain(|node, _| self.may_choose(*node) && !now.has_resigned(*node));
            able.retain(|node, _| !must_be_healthy || impairment(*node).is_none());
            let Ok(Choice { node, .. }) = choose(cluster, &able, now.node) else { continue };
            self.fetch(node, foremost, answers, fetch)?;
            let mut contained = answers.clone();
            contained.retain(|other, status| {
                let order = status.position.compare(&answers[&node].position);
                able.contains_key(other) || order.is_some_and(Ordering::is_le)
            });
            let may_lack = match cluster.synchronous {
                _ if must_be_quick => false,
                true => self.is_covered(&contained) || bugs::on(Bug::ImpairedWalIgnored),
                false => {
                    let is_usable = self.may_choose(foremost)
                        && impairment(foremost).is_none_or(Impairment::allows_promotion);
                    !is_usable && self.prefer(node, foremost, answers).is_ok()
                }
            };
            let is_near = self.is_too_far_behind(answers, node).is_none()
                && self.lacks_wal_of_stopped(answers, node).is_none();
            if contained.contains_key(&foremost) || (may_lack && is_near) {
                return Ok(Choice::of(cluster, answers, node));
            }
        }
        let why = now.excuse(foremost).or(impairment(foremost).map(Impairment::name));
        Err(NoPrimary::BestIsUnfit {
            node: foremost,
            why: why.unwrap_or("it has resigned").to_owned(),
        })
    }

    /// Whether an equally good standby could fetch the WAL of `node` and still be ready earlier.
    fn is_slow(&self, node: NodeId, answers: &BTreeMap<NodeId, WalStatus>) -> bool {
        let (now, own) = (self.now, &answers[&node]);
        let is_stalled = now.report_of(node).impairment == Some(Impairment::ReplayStalled);
        answers.iter().any(|(&other, status)| {
            let lacks = own.position.lsn.saturating_sub(status.position.lsn);
            let ms = Backlog::of(lacks, Backlog::USUAL_SPEED / 2).ms.saturating_add(FETCH_MS);
            (now.is_candidate(other) && now.report_of(other).impairment.is_none())
                && blocker(now.cluster, status).is_none()
                && (is_stalled || merit(now, other) >= merit(now, node))
                && ms.saturating_add(status.replay_ms()) < own.replay_ms()
        })
    }

    /// Has `node` fetch the WAL of `source`, if that has more and is slow, unfit, no
    /// candidate, or passed over in a manual failover. Fails while it makes progress.
    fn fetch(
        &self,
        node: NodeId,
        source: NodeId,
        answers: &BTreeMap<NodeId, WalStatus>,
        fetch: &mut Option<Fetch>,
    ) -> Result<(), NoPrimary> {
        let (has, wanted) = (&answers[&node], &answers[&source]);
        let impairment = self.now.report_of(source).impairment;
        let is_unfit = matches!(impairment, Some(Impairment::BeingReplaced | Impairment::Unusable));
        let is_passed_over = self.manual.is_some() || !self.may_choose(source) || is_unfit;
        let can_fetch = (is_passed_over || self.is_slow(source, answers))
            && [has, wanted].iter().all(|status| status.pg_role == Some(PgRole::Standby))
            && has.position.compare(&wanted.position) == Some(Ordering::Less);
        // One attempt that has failed must not alternate with another.
        if !can_fetch || fetch.is_some_and(|fetch| fetch.node != node) {
            return Ok(());
        }
        let (lsn, now_ns) = (has.position.lsn, self.now.now_ns);
        let since_ns = fetch.filter(|fetch| fetch.lsn == lsn).map_or(now_ns, |same| same.since_ns);
        *fetch = Some(Fetch { node, source, lsn, since_ns });
        match now_ns < since_ns + FETCH_NS_MAX {
            true => Err(NoPrimary::Fetches { node, source }),
            false => Ok(()),
        }
    }

    /// Fails unless the server can be promoted on request. One that is behind on purpose is the
    /// last resort.
    fn check_requested(
        &self,
        node: NodeId,
        answers: &BTreeMap<NodeId, WalStatus>,
    ) -> Result<(), NoPrimary> {
        let (now, cluster) = (self.now, self.now.cluster);
        let mut others = answers.iter().filter(|(other, _)| now.is_candidate(**other));
        // With synchronous commits, a standby with less WAL than `node` is no alternative: its
        // promotion is refused if it cannot fetch the missing WAL.
        let may_lack_commits = |other: &WalStatus| {
            let order = answers.get(&node).and_then(|own| other.position.compare(&own.position));
            cluster.synchronous && order == Some(Ordering::Less)
        };
        let other = others.find(|(_, it)| blocker(cluster, it).is_none() && !may_lack_commits(it));
        let reason = match (answers.get(&node), now.excuse(node), other) {
            (None, ..) => Some("its server did not answer".to_owned()),
            (_, Some(why), _) if cluster.members.roles(node).priority == 0 => Some(why.to_owned()),
            (_, Some(why), Some((other, _))) => Some(format!("{why}, and node {other} is left")),
            (Some(status), ..) => blocker(cluster, status),
        };
        reason.map_or(Ok(()), |why| Err(NoPrimary::RequestedIsUnfit { node, why }))
    }

    /// Chooses the requested `candidate` although `best` has more WAL, if the difference may be
    /// lost.
    fn prefer(
        &self,
        candidate: NodeId,
        best: NodeId,
        answers: &BTreeMap<NodeId, WalStatus>,
    ) -> Result<Choice, NoPrimary> {
        let cluster = self.now.cluster;
        let (has, best_has) = (&answers[&candidate].position, &answers[&best].position);
        let limit = if cluster.synchronous { Some(0) } else { self.lag_limit() };
        let one_history = cluster.epoch_of(has) == cluster.epoch_of(best_has);
        let lacks = match one_history {
            true => best_has.lsn.saturating_sub(has.lsn),
            false => self.bytes_after(has, best_has.lsn),
        };
        if !one_history || limit.is_some_and(|limit| lacks > limit) {
            return Err(NoPrimary::RequestedIsBehind { node: candidate, best, bytes: lacks });
        }
        Ok(Choice::of(cluster, answers, candidate))
    }

    /// How much of the lost primary's WAL a server may lack and still be promoted automatically.
    /// There is no limit if the lost primary was removed from the cluster.
    fn lag_limit(&self) -> Option<u64> {
        let cluster = self.now.cluster;
        let is_member = cluster.members.contains_key(&self.node);
        let limited = is_member && !bugs::on(Bug::LagIgnored);
        self.now.settings.failover_max_lag.filter(|_| limited)
    }

    /// The end of the lost primary's commits that may be on no standby, by its last report; 0 if no
    /// node knows one. If commits wait for standbys, the WAL after the last one that did not wait
    /// has none that was acknowledged.
    pub(super) fn reported_lsn(&self, answers: &BTreeMap<NodeId, WalStatus>) -> u64 {
        match self.now.cluster.synchronous {
            true => self.remembered(|known| known.primary_unawaited_lsn),
            // A node whose server hangs votes, but does not answer.
            false => {
                let known = self.lsn.max(self.remembered(|known| known.primary_lsn));
                answers.values().map(|status| status.primary_lsn).fold(known, u64::max)
            }
        }
    }

    /// How much of that WAL `node` lacks.
    pub(super) fn missing_bytes(&self, answers: &BTreeMap<NodeId, WalStatus>, node: NodeId) -> u64 {
        self.bytes_after(&answers[&node].position, self.reported_lsn(answers))
    }

    /// How much of the lost primary's WAL up to `lsn` is not in `has`.
    pub(super) fn bytes_after(&self, has: &WalPosition, lsn: u64) -> u64 {
        let end = self.now.cluster.end_of(has.timeline).unwrap_or(u64::MAX);
        lsn.saturating_sub(has.lsn.min(end))
    }

    pub(super) fn log_choice(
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
        let missing = replacement.missing_bytes;
        if (!self.now.cluster.synchronous && node != lost) || missing > 0 {
            log(
                Level::Warn,
                format!(
                    "node {lost} had reported {missing} bytes of WAL that node {node} lacks; WAL \
                     written after that report, up to one second before the loss, is not counted"
                ),
            );
        }
        if self.now.cluster.synchronous && !replacement.is_covered {
            log(
                Level::Warn,
                format!(
                    "node {node} is promoted on request, although too few servers reported how \
                     much WAL they have: acknowledged commits may be lost"
                ),
            );
        }
    }

    /// Why no server can be promoted, with the reason of each member.
    pub(super) fn no_candidate(&self, reasons: &BTreeMap<NodeId, String>, why: &str) -> NoPrimary {
        let reason_of = |node| match reasons.get(&node) {
            Some(reason) => reason,
            None if self.now.is_alive(node) => "its server did not answer",
            None => "not reached",
        };
        let servers =
            self.now.cluster.members.data_nodes().map(|node| (node, reason_of(node).to_owned()));
        NoPrimary::NoCandidate { why: why.to_owned(), servers: servers.collect() }
    }
}
