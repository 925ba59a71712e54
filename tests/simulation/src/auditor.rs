//! The guarantees for commits: which server may commit, and which servers have the acknowledged
//! commits. The name of a check precedes the colon in its panic message. docs/testing.md lists the
//! names.

use std::collections::{BTreeMap, BTreeSet};

use pgraft::cluster::{ClusterState, Command, Demand, Primary, Rule, Source};
use pgraft::node::Replacement;
use pgraft::raft::{LogIndex, Node, NodeId};

use crate::judge::command_of;
use crate::people::zone;
use crate::postgres::{Postgres, Record};

/// A new primary may still be named for this time after a pause of automatic failover becomes
/// known, because the log may already contain both.
const PAUSE_NS: u64 = 3_000_000_000;

/// An acknowledged commit: its LSN and its record.
pub type Commit = (usize, Record);

/// Checks the commits of all servers together.
#[derive(Debug, Default)]
pub struct Auditor {
    /// After a disaster, `recovery` has the rules.
    pub is_retired: bool,
    /// The window of each fence, in the world's time, in which commits pass.
    fences: BTreeMap<u32, (u64, u64)>,
    /// The server that was promoted to each timeline.
    promotions: BTreeMap<u32, u32>,
    /// The epoch and the host of the last acknowledged commit.
    last: Option<(u64, u32)>,
    /// The acknowledged commits, in the order of their acknowledgment.
    acknowledged: Vec<Commit>,
    /// The time and the epoch of each.
    times: Vec<(u64, u64)>,
    /// The last epoch in which a fence has opened.
    opened: u64,
    /// Whether the log promises to keep acknowledged commits, according to the node
    /// that has applied the most.
    synchronous: bool,
    /// Where it says that they are; `None`: on a majority.
    rule: Option<Rule>,
    /// The first epoch with such a rule. Each later one begins with `demand` in force.
    ruled_since: Option<u64>,
    /// What all nodes demand.
    pub demand: Option<Demand>,
    /// The voters according to that node, and those before their last change.
    voters: [BTreeSet<NodeId>; 2],
    /// Voters whose forced removal was requested. The removal ends the promise for earlier commits.
    pub forced: BTreeSet<NodeId>,
    /// Removed nodes whose servers have streamed on. They count among the voters before the change.
    pub removed_but_streaming: BTreeSet<NodeId>,
    /// The commits that the log promises to keep.
    safe: Vec<Commit>,
    /// The later ones, which `max_loss` leaves out so far, with their epochs and times.
    recent: Vec<(u64, u64, Commit)>,
    /// The last record that the consumer of a failover slot has received under that promise.
    pub consumed: Option<Commit>,
    /// A voter was removed by force since the promise began.
    gave_up: bool,
    /// The commits that the new primary must have after a switchover, by its epoch and node.
    moves: BTreeMap<(u64, NodeId), Vec<Commit>>,
    /// The epochs that begin with a manual failover, and whether it may lose acknowledged commits.
    manual: BTreeMap<u64, bool>,
    /// The primary that the log named last.
    named: Option<Primary>,
    /// When the pause of automatic failover became known.
    paused_ns: Option<u64>,
    /// The log has the end of the WAL, so the other site may be promoted.
    site_has_ended: bool,
    /// All nodes have had `synchronous_mode = auto` since they formed the cluster.
    pub is_auto: bool,
    /// Only manual failovers are allowed.
    pub by_hand: bool,
    /// Servers end only by a shutdown, and nobody accepts a loss.
    pub nothing_fails: bool,
    /// The highest applied index of all nodes.
    applied: u64,
    /// The number of checks made.
    pub checks: u64,
}

impl Auditor {
    pub(crate) fn check(&mut self, holds: bool, name: &str, what: impl FnOnce() -> String) {
        self.checks += 1;
        if !holds && !self.is_retired {
            panic!("{name}: {}", what());
        }
    }

    /// Records a change of a fence. Commits pass in `window`, in the world's time.
    pub fn fence(&mut self, host: u32, now_ns: u64, window: (u64, u64)) {
        self.fences.insert(host, window);
        if window.1 <= now_ns {
            return;
        }
        let overlaps =
            |other: &(u64, u64)| window.0.max(other.0).max(now_ns) < window.1.min(other.1);
        let other = self.fences.iter().find(|(node, other)| **node != host && overlaps(other));
        let other = other.map(|(node, window)| (*node, *window));
        self.check(other.is_none(), "one fence is open at a time", || {
            format!("commits pass on n{host} in {window:?}, and on {other:?}; it is {now_ns}")
        });
    }

    /// Checks, while a fence is open, that the log knows the timeline on which the server writes.
    pub fn timeline_is_known(&mut self, host: u32, timeline: u32, state: &ClusterState) {
        let named = state.primary.map(|primary| primary.timeline);
        self.check(named == Some(timeline), "commits are on the timeline of the log", || {
            format!("n{host} writes on timeline {timeline}, the log has {named:?}")
        });
    }

    /// Checks, while a fence is open, that a cluster which has always had `synchronous_mode = auto`
    /// keeps the leader from choosing a standby that may lack commits.
    pub fn has_rule(&mut self, host: u32, state: &ClusterState) {
        self.check(state.synchronous || !self.is_auto, "with auto, the log has a rule", || {
            format!("commits pass on n{host} without one")
        });
    }

    /// Records the end of a server and its shared memory.
    pub fn closed(&mut self, host: u32) {
        self.fences.remove(&host);
    }

    /// Records a promotion.
    pub fn promoted(&mut self, host: u32, timeline: u32) {
        let before = self.promotions.insert(timeline, host);
        self.check(before.is_none(), "each promotion has its own timeline", || {
            format!("n{host} is promoted onto {timeline}, as was {before:?}")
        });
    }

    /// Whether the log promises to keep acknowledged commits.
    pub fn promises(&self) -> bool {
        self.synchronous && !self.gave_up
    }

    /// The commits that the log promises to keep from the acknowledgment of this one on.
    pub fn due(&mut self, epoch: u64, commit: Commit, at_ns: u64) -> Vec<Commit> {
        // The clock of the primary may be slow.
        let loss_ns = self.rule.as_ref().map_or(0, |rule| u64::from(rule.loss_ms) * 1_100_000);
        self.recent.push((epoch, at_ns, commit));
        let promises = self.promises();
        self.recent.retain(|(of, ..)| *of == epoch && promises);
        let due = self.recent.extract_if(.., |(_, ns, _)| *ns + loss_ns <= at_ns);
        due.map(|(.., commit)| commit).collect()
    }

    /// The acknowledged commits that this server has.
    pub fn acknowledged_on(&self, pg: &Postgres) -> Vec<Commit> {
        let held = self.acknowledged.iter().filter(|commit| pg.holds(commit.0, commit.1));
        held.copied().collect()
    }

    /// Records an acknowledged commit that the log promises to keep, regardless of the standbys for
    /// which the commit waited.
    pub fn promised(&mut self, commit: Commit, holders: &BTreeSet<NodeId>) {
        let (voters, rule) = (self.voters.clone(), self.rule.clone());
        let holders = &(holders | &(&self.removed_but_streaming - &voters[0]));
        let among = |nodes: &BTreeSet<NodeId>| nodes.intersection(holders).count();
        let holds = match &rule {
            Some(rule) => among(&rule.standbys) >= rule.needed as usize,
            // Recent commits may have waited for the voters before the last change.
            None => voters.iter().any(|voters| among(voters) * 2 > voters.len()),
        };
        self.check(holds, "an acknowledged commit is where the log says", || {
            format!("{commit:?} is on {holders:?}; {rule:?}, voters {voters:?}")
        });
        self.safe.push(commit);
    }

    /// Checks the servers that have a commit of this epoch against the settings.
    pub fn meets_demand(&mut self, epoch: u64, holders: &BTreeSet<NodeId>) {
        let applies = self.ruled_since.is_some_and(|since| epoch > since)
            && self.voters.iter().all(|voters| voters.len() > 1);
        let Some(demand) = self.demand.filter(|demand| applies && demand.is_strict) else { return };
        let place = |node: &NodeId| if demand.spans_zones { zone(node.get()) } else { node.get() };
        let places: BTreeSet<u32> = holders.iter().map(place).collect();
        self.check(places.len() > 1, "in strict mode, a commit is in two places", || {
            format!("one is on {holders:?} despite {demand:?}")
        });
    }

    /// The members whose roles allow a leader to choose them by itself.
    pub fn eligible(state: &ClusterState) -> Vec<NodeId> {
        let may = |node: &NodeId| {
            let roles = state.members.roles(*node);
            (roles.priority > 0 && roles.delay_ms == 0 && roles.source != Source::Archive)
                || state.primary.is_some_and(|primary| primary.node == *node)
        };
        state.members.keys().copied().filter(may).collect()
    }

    /// Checks the roles of a server that a leader chooses by itself. The same step may apply a
    /// change of roles after the choice, so those that were [`Auditor::eligible`] before it pass.
    pub fn chosen(&mut self, before: &[NodeId], state: &ClusterState, node: NodeId) {
        let may = before.contains(&node) || Auditor::eligible(state).contains(&node);
        self.check(may, "roles keep a server from promotion", || {
            format!("n{node} has {:?}", state.members.roles(node))
        });
    }

    /// Records a commit that was acknowledged to a client. `at` is the host and the time.
    pub fn acknowledged(&mut self, at: (u32, u64), epoch: u64, commit: Commit) {
        let (host, now_ns) = at;
        self.check(!self.site_has_ended, "a standby site acknowledges no commit", || {
            format!("n{host}")
        });
        let (last, window) = (self.last, self.fences.get(&host).copied());
        let (before, by) = last.unwrap_or_default();
        // A primary that is named again may have let a commit pass under each epoch.
        let ascends = before < epoch || by == host || last.is_none();
        self.check(ascends, "acknowledged commits do not interleave", || {
            format!(
                "n{host} in epoch {epoch} after n{by} in {before}; its fence {window:?}, {now_ns}"
            )
        });
        self.last = Some((epoch.max(before), host));
        self.acknowledged.push(commit);
        self.times.push((now_ns, epoch));
    }

    /// Checks a standby that takes itself to have all commits from before `since_ns`.
    pub fn is_fresh(&mut self, host: u32, since_ns: u64, pg: &Postgres) {
        let Some(at) = self.times.iter().rposition(|(ns, _)| *ns < since_ns) else { return };
        let ((lsn, record), (_, epoch)) = (self.acknowledged[at], self.times[at]);
        // A failover may have lost it.
        self.check(
            pg.holds(lsn, record) || epoch < self.opened,
            "a read sees all earlier commits",
            || format!("n{host} lacks {record:?} at {lsn}"),
        );
    }

    /// Checks that a host does not acknowledge a commit while it names a successor. The successor
    /// was found to have all earlier commits.
    pub fn told(&mut self, host: u32, successor: Option<NodeId>) {
        self.check(successor.is_none(), "commits are blocked during a switchover", || {
            format!("n{host} names {successor:?}")
        });
    }

    /// Records a switchover that can no longer be cancelled.
    pub fn moves(&mut self, state: &ClusterState, to: NodeId, from: &Postgres) {
        let has = |commit: &&Commit| from.holds(commit.0, commit.1);
        let held = || self.acknowledged.iter().filter(has).copied().collect();
        self.moves.entry((state.epoch() + 1, to)).or_insert_with(held);
    }

    /// A leader replaces a lost primary. The new primary has WAL up to `has`, and may lack `limit`
    /// of the WAL that the leader knows of.
    pub fn replaces(&mut self, replacement: &Replacement, has: u64, limit: Option<u64>) {
        if replacement.manual {
            self.manual.insert(replacement.epoch, !replacement.is_covered);
            return;
        }
        let near = limit.is_none_or(|limit| has + limit >= replacement.heard_lsn);
        self.check(near, "a standby that is far behind is not promoted by itself", || {
            format!("{replacement:?} has {has}, and may lack {limit:?}")
        });
    }

    /// Checks that the log does not end the promise as long as the configuration of a majority of
    /// the voters demands it, by `wants_quorum`.
    pub fn mode(&mut self, state: &ClusterState, wants_quorum: impl Fn(&NodeId) -> bool) {
        if state.applied.0 <= self.applied
            || state.synchronous
            || !self.synchronous
            || state.site.follows()
        {
            return;
        }
        let wanting = self.voters[0].iter().filter(|node| wants_quorum(node)).count();
        let (voters, is_wanted) = (self.voters[0].len(), wanting * 2 > self.voters[0].len());
        self.check(!is_wanted, "synchronous mode lasts while a majority demands it", || {
            format!("{wanting} of {voters} voters demand it")
        });
    }

    /// A node has applied entries of the log in `raft`. Returns whether the log promises more than
    /// before.
    pub fn applied(&mut self, now_ns: u64, state: &ClusterState, raft: &Node) -> bool {
        if state.applied.0 <= self.applied {
            return false;
        }
        let new = (self.applied + 1..=state.applied.0).filter_map(|at| raft.entry(LogIndex(at)));
        if new.filter_map(command_of).any(|command| command == Command::SetPaused { paused: false })
        {
            self.paused_ns = None;
        }
        self.applied = state.applied.0;
        self.site_has_ended = state.site.end.is_some();
        let beyond = state.site.end.and_then(|end| {
            self.acknowledged
                .last()
                .copied()
                .filter(|(lsn, record)| (record.timeline, *lsn as u64) > (end.timeline, end.ends))
        });
        self.check(beyond.is_none(), "the end of a site has all its commits", || {
            format!("{beyond:?}")
        });
        let forced = self.forced.len();
        self.forced.retain(|node| state.members.contains_key(node));
        let voters = state.members.values().filter(|member| member.voter);
        let voters: BTreeSet<NodeId> = voters.map(|member| member.id).collect();
        if voters != self.voters[0] {
            self.voters = [voters, std::mem::take(&mut self.voters[0])];
        }
        let was_whole = self.synchronous && self.rule.as_ref().is_none_or(|it| it.loss_ms == 0);
        if self.rule.as_ref().is_some_and(|rule| rule.needed == 0) && state.loss_ms() > 0 {
            self.begin_loss(state);
        }
        self.rule.clone_from(&state.rule);
        let since = self.ruled_since.or(state.rule.as_ref().map(|_| state.epoch()));
        self.ruled_since = since.filter(|_| state.synchronous);
        let begins = state.synchronous && state.loss_ms() == 0 && !was_whole;
        if state.synchronous != self.synchronous || self.forced.len() != forced {
            self.gave_up = self.synchronous && state.synchronous;
            self.synchronous = state.synchronous;
            self.safe.clear();
        }
        if let Some(primary) = state.primary.filter(|_| state.primary != self.named) {
            self.name(now_ns, primary);
        }
        self.paused_ns = match state.paused {
            true => self.paused_ns.or(Some(now_ns)),
            false => None,
        };
        begins && !self.gave_up
    }

    /// A rule with `max_loss` replaces one without standbys. It leaves out the latest commits, also
    /// those from before it, which were never promised to be on a standby.
    fn begin_loss(&mut self, state: &ClusterState) {
        let loss_ns = u64::from(state.loss_ms()) * 1_100_000;
        let Some(&(last_ns, _)) = self.times.last() else { return };
        for (commit, &(ns, epoch)) in self.acknowledged.iter().zip(&self.times) {
            if epoch == state.epoch()
                && ns + loss_ns > last_ns
                && let Some(at) = self.safe.iter().position(|safe| safe == commit)
            {
                self.recent.push((epoch, ns, self.safe.remove(at)));
            }
        }
    }

    fn name(&mut self, now_ns: u64, primary: Primary) {
        let before = self.named.replace(primary);
        let planned = self.moves.contains_key(&(primary.epoch, primary.node));
        let paused = self.paused_ns.is_some_and(|since| now_ns > since + PAUSE_NS);
        let same = before.is_none_or(|before| before.node == primary.node);
        let planned = planned || self.manual.contains_key(&primary.epoch);
        let may = same || planned || !(paused || self.by_hand);
        self.check(may, "paused, nobody is named", || {
            format!("{primary:?} after {before:?}; paused: {paused}")
        });
        let epoch = before.map_or(0, |before| before.epoch);
        self.check(primary.epoch > epoch, "epochs ascend", || {
            format!("{primary:?} after {before:?}")
        });
    }

    /// Checks that a primary has all promised commits when its fence opens.
    pub fn opens(&mut self, host: u32, epoch: u64, node: NodeId, pg: &Postgres) {
        self.opened = self.opened.max(epoch);
        let given_up = self.manual.range(..=epoch).any(|(_, loses)| *loses);
        // A fence may open before the auditor hears that this primary is named.
        let named = self.named.map_or(0, |primary| primary.epoch);
        self.manual.retain(|manual, loses| {
            *loses &= *manual > epoch;
            *manual > epoch.min(named)
        });
        if given_up {
            self.safe.clear();
        }
        let lost = self.safe.iter().find(|commit| !pg.holds(commit.0, commit.1)).copied();
        self.check(lost.is_none(), "an acknowledged synchronous commit stays", || {
            format!("n{host} opens in epoch {epoch} without {lost:?}")
        });
        let lost = self.consumed.filter(|(lsn, record)| !given_up && !pg.holds(*lsn, *record));
        self.check(lost.is_none(), "no failover undoes what a consumer has received", || {
            format!("n{host} opens in epoch {epoch} without {lost:?}")
        });
        let mut all = self.acknowledged.iter().filter(|_| self.nothing_fails);
        let lost = all.find(|commit| !pg.holds(commit.0, commit.1)).copied();
        self.check(lost.is_none(), "shutdowns in any order lose no commit", || {
            format!("n{host} opens in epoch {epoch} without {lost:?}")
        });
        let moved = self.moves.get(&(epoch, node));
        let lost = moved.and_then(|all| all.iter().find(|commit| !pg.holds(commit.0, commit.1)));
        let lost = lost.copied();
        self.check(lost.is_none(), "a switchover loses no commit", || {
            format!("n{host} opens in epoch {epoch} without {lost:?}")
        });
    }
}
