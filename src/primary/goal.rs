//! The standbys for which commits should wait, by the settings, the roles, and the standbys that
//! keep up. `cluster::durability` has the steps that lead there.

use std::collections::{BTreeMap, BTreeSet};

use super::auto;
use super::observed::Observed;
use super::progress::Standbys;
use crate::bugs::{self, Bug};
use crate::cluster::{Demand, Member, Rule, Version};
use crate::raft::NodeId;

/// The [`shortfall`] of a primary that commits alone.
const NO_STANDBY: &str = "commits wait for no standby, so no server can replace this one";
/// Those of a primary whose commits wait until the roles change.
const NO_ROLES: [&str; 2] = [
    "commits wait for a synchronous standby, but the roles allow none",
    "commits wait for a synchronous standby in another zone, but the roles name none",
];
/// The problem of a primary for which [`Goal::is_stuck`] holds.
pub const STUCK: &str = "commits wait for standbys that are connected, but receive no WAL";

/// The problem of a primary or a site's leader whose standby hangs, while no commit waits for it.
pub fn receives_nothing(node: u32) -> String {
    format!("node {node} is connected, but receives no WAL")
}

/// Finds the rule for this node's server. A standby needs it as soon as it is promoted.
#[derive(Debug, Default)]
pub struct Goal {
    standbys: Standbys,
    /// The same on a primary whose commits wait for no standby, and on the leader of a standby
    /// site. It is only reported.
    asynchronous: Standbys,
}

impl Goal {
    /// The rule; `None` for asynchronous replication. `in_time` is
    /// [`crate::server::reconciler::Blocker::confirmers`].
    pub fn update(&mut self, now: &Observed<'_>, in_time: &BTreeMap<NodeId, bool>) -> Option<Rule> {
        let loss_ms = match now.is_leading_primary() {
            _ if now.cluster.version < Version::V1_3 => 0,
            true => now.settings.demand.loss_ms,
            false => now.cluster.loss_ms(),
        };
        self.without_loss(now, in_time).map(|rule| rule.with_loss(loss_ms))
    }

    /// Whether commits wait because standbys hang.
    pub fn is_stuck(&self, now: &Observed<'_>) -> bool {
        now.goal.as_ref().is_some_and(|goal| {
            let streaming = goal.standbys.iter().copied().filter(|node| now.streams(*node));
            let (hanging, working): (Vec<_>, Vec<_>) =
                streaming.partition(|node| self.standbys.hangs(now, *node));
            !hanging.is_empty() && working.len() < goal.needed as usize
        })
    }

    /// A sentence for each standby that hangs, although commits go on without it.
    pub fn hanging(&self, now: &Observed<'_>) -> Vec<String> {
        let hangs = |node: &NodeId| {
            now.streams(*node)
                && (self.standbys.hangs(now, *node) || self.asynchronous.hangs(now, *node))
        };
        let nodes = now.cluster.members.confirmers(now.node).filter(hangs);
        let nodes = nodes.filter(|_| !self.is_stuck(now));
        nodes.map(|node| receives_nothing(node.get())).collect()
    }

    /// Whether a failover would need the answer of a standby that is lost or hangs.
    pub fn blocks_failover(&self, now: &Observed<'_>) -> bool {
        let answers =
            |node| node != now.node && now.is_alive(node) && !self.standbys.hangs(now, node);
        now.cluster.synchronous && !now.have_all_commits(answers)
    }

    /// On the primary, or the leader of a standby site: whether a learner must not vote yet,
    /// because commits would wait for its server or for a lost one. `is_strict`:
    /// [`Demand::is_strict`] with one more server.
    pub fn holds_back(&mut self, now: &Observed<'_>, learner: NodeId, is_strict: bool) -> bool {
        let (members, demand) = (&now.cluster.members, now.settings.demand);
        let is_server = members.data_nodes().any(|node| node == learner);
        if !(now.settings.synchronous && is_server) || demand.is_auto {
            return false;
        }
        // Even a server that confirms no commits now may be needed after a failover.
        let roles = members.roles(learner);
        if !roles.is_held_back() && !self.standbys.keeps_up(now, learner) {
            return true;
        }
        let counts = roles.confirms(now.node) && suits_zones(now, learner);
        let (servers, eligible) = (members.voting_servers().count(), eligible(now));
        let usable = eligible.iter().filter(|node| self.standbys.keeps_up(now, **node)).count();
        let lacks = |servers, more: usize| {
            ((usable + more) as u32) < needed(demand, servers, eligible.len() + more)
        };
        let waits = demand.is_strict && servers > 1 && lacks(servers, 0);
        !waits && (demand.is_strict || is_strict) && lacks(servers + 1, counts.into())
    }

    fn without_loss(
        &mut self,
        now: &Observed<'_>,
        in_time: &BTreeMap<NodeId, bool>,
    ) -> Option<Rule> {
        let (members, leads) = (&now.cluster.members, now.is_leading_primary());
        let is_wanted = if leads { now.settings.synchronous } else { now.cluster.synchronous };
        let is_watched = |member: &Member| (leads && is_wanted) || (now.leads && !member.voter);
        self.standbys.retain(|node| members.get(node).is_some_and(is_watched));
        let only_sends = (leads && !is_wanted) || now.is_site_leader();
        self.asynchronous.retain(|node| only_sends && members.contains_key(node));
        for node in members.confirmers(now.node).filter(|_| only_sends) {
            self.asynchronous.keeps_up(now, node);
        }
        let majority = is_wanted.then(|| Rule::majority(members, now.node))?;
        if now.cluster.version < Version::V1_1 || majority.standbys.is_empty() {
            return Some(majority);
        }
        let demand = now.settings.demand;
        let eligible = eligible(now);
        let needed = needed(demand, members.voting_servers().count(), eligible.len());
        let confirmers = members.confirmers(now.node);
        let live: BTreeSet<NodeId> =
            confirmers.filter(|n| !leads || self.standbys.keeps_up(now, *n)).collect();
        if demand.is_auto {
            return Some(auto::rule(now, in_time));
        }
        let usable = &eligible & &live;
        let is_enough = |standbys: &BTreeSet<NodeId>| standbys.len() as u32 >= needed;
        if !is_enough(&usable) && (!demand.is_strict || bugs::on(Bug::StrictIgnored)) {
            // Standbys in the same zone are better than none.
            let left = if usable.is_empty() { live } else { usable };
            let needed = needed.min(left.len() as u32);
            return Some(Rule::new(left, needed));
        }
        if eligible == majority.standbys && needed >= majority.needed {
            // The nodes that elect a leader are enough to choose the next primary.
            return Some(Rule::new(eligible, needed));
        }
        // Each lost standby in the rule is an answer that a failover lacks.
        let logged = now.cluster.rule.as_ref().map(|rule| &(&rule.standbys & &eligible) | &usable);
        let standbys = [Some(usable), logged].into_iter().flatten().find(is_enough);
        Some(Rule::new(standbys.unwrap_or(eligible), needed))
    }
}

/// The standbys that may confirm a commit on this node's server.
pub(super) fn eligible(now: &Observed<'_>) -> BTreeSet<NodeId> {
    now.cluster.members.confirmers(now.node).filter(|it| suits_zones(now, *it)).collect()
}

/// Whether `synchronous_zones` lets a standby confirm the commits on this node's server.
fn suits_zones(now: &Observed<'_>, standby: NodeId) -> bool {
    let [own, other] = [now.node, standby].map(|node| &now.cluster.members.roles(node).zone);
    !now.settings.demand.spans_zones
        || (!own.is_empty() && !other.is_empty() && other != own)
        || bugs::on(Bug::ZonesIgnored)
}

/// The number of standbys for which a commit waits in strict mode: at least one, and otherwise no
/// more than are `eligible`.
fn needed(demand: Demand, servers: usize, eligible: usize) -> u32 {
    demanded(demand, servers).min(eligible as u32).max(1)
}

/// For how many standbys a commit should wait in a cluster of so many servers.
pub fn demanded(demand: Demand, servers: usize) -> u32 {
    match demand.count {
        0 if demand.spans_zones => 1,
        0 => (servers as u32 / 2).saturating_sub(bugs::on(Bug::TooFewNames).into()),
        count => count,
    }
}

/// What fulfills both demands. The file of one node must not weaken the promise of the cluster.
pub fn stronger(one: Demand, other: Demand, servers: usize) -> Demand {
    if one.is_auto != other.is_auto {
        return if one.is_auto { other } else { one };
    }
    Demand {
        is_auto: one.is_auto,
        count: std::cmp::max_by_key(one, other, |demand| demanded(*demand, servers)).count,
        is_strict: one.is_strict || other.is_strict,
        spans_zones: one.spans_zones || other.spans_zones,
        loss_ms: one.loss_ms.min(other.loss_ms),
    }
}

/// In what the commits of this primary fall short of the settings; `None` if they do not.
pub fn shortfall(now: &Observed<'_>) -> Option<&'static str> {
    let goal = now.goal.as_ref().filter(|_| now.is_leading_primary() && now.voters.len() > 1)?;
    let demand = now.settings.demand;
    let text = if now.cluster.version < Version::V1_1 && demand != Demand::default() {
        "commits wait for a majority, because any other rule needs all nodes to run pgraft 1.1"
    } else if now.cluster.version < Version::V1_3 && demand.loss_ms > 0 {
        "each commit waits for standbys, because max_loss needs all nodes to run pgraft 1.3"
    } else if demand.is_auto && now.cluster.members.data_nodes().count() == 1 {
        return None;
    } else if goal.needed == 0 {
        NO_STANDBY
    } else if goal.standbys.is_empty() {
        NO_ROLES[usize::from(demand.spans_zones)]
    } else if !goal.standbys.is_subset(&eligible(now)) {
        "commits wait for no standby in another zone"
    } else if goal.needed < demand.count {
        "commits wait for fewer standbys than synchronous_node_count"
    } else {
        return None;
    };
    Some(text)
}
