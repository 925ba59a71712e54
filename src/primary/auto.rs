//! The rule of `synchronous_mode = auto`: commits wait for a majority of the servers that can
//! confirm them, but only for standbys that do so now.
//!
//! The rule names no other standby, because a failover needs the answers of those that it names.

use std::collections::{BTreeMap, BTreeSet};

use super::goal::{demanded, eligible};
use super::observed::Observed;
use crate::bugs::{self, Bug};
use crate::cluster::{Command, Impairment, PgRole, Rule};
use crate::raft::NodeId;

/// A standby connects to a new primary only when it has replayed its WAL. The first commits do not
/// wait for one that needs longer.
const REPLAY_MS_MAX: u32 = 200;

/// The rule for this node's server; on a standby, the rule that it needs if it is promoted now.
/// `in_time` is [`crate::server::reconciler::Blocker::confirmers`].
pub(super) fn rule(now: &Observed<'_>, in_time: &BTreeMap<NodeId, bool>) -> Rule {
    let confirms = |node: &NodeId| {
        stays(now, *node) && in_time.get(node).copied().unwrap_or_else(|| is_expected(now, *node))
    };
    let working: BTreeSet<NodeId> =
        now.cluster.members.confirmers(now.node).filter(confirms).collect();
    let eligible = eligible(now);
    let needed = demanded(now.settings.demand, eligible.len() + 1).max(1);
    let usable = &working & &eligible;
    let mut healthy = usable.clone();
    healthy.retain(|node| now.report_of(*node).impairment.is_none());
    let standbys = match () {
        () if healthy.len() as u32 >= needed => healthy,
        // Standbys in the same zone are better than none.
        () if usable.is_empty() => working,
        () => usable,
    };
    let needed = needed.min(standbys.len() as u32);
    Rule::new(standbys, needed)
}

/// The entry with which the mode begins. Until a standby has all commits, it keeps the leader from
/// replacing the primary.
pub(super) fn beginning(now: &Observed<'_>) -> Option<Command> {
    (now.settings.is_auto() && !now.cluster.synchronous && !bugs::on(Bug::AutoBeginsLate))
        .then(|| Command::SetRule { rule: Rule::default() })
}

/// Whether commits may wait for this node's server because it is named in the rule.
pub(super) fn is_counted(now: &Observed<'_>, node: NodeId) -> bool {
    let cluster = now.cluster;
    let by_default = || cluster.synchronous && now.voters.contains(&node);
    cluster.rule.as_ref().map_or_else(by_default, |rule| rule.standbys.contains(&node))
}

/// Whether the server of `node` is a standby, and has not announced its end.
fn stays(now: &Observed<'_>, node: NodeId) -> bool {
    let report = now.report_of(node);
    (now.is_connected(node) && report.pg_role == Some(PgRole::Standby))
        && !(report.stopping || report.leaving != 0)
        && report.impairment != Some(Impairment::BeingReplaced)
}

/// Whether a standby that has not connected to this server yet will confirm commits in a moment.
fn is_expected(now: &Observed<'_>, node: NodeId) -> bool {
    let report = now.report_of(node);
    // On a standby, the setting would change with each burst of WAL.
    let is_behind = now.is_leading_primary() && report.backlog.ms > REPLAY_MS_MAX;
    is_counted(now, node) && report.impairment.is_none() && !report.is_delayed && !is_behind
}
