//! The leader of a standby site. Its own server follows the other site, and the log names it in
//! place of a primary. All servers have parts of one history, so any of them can lead without loss.

use super::controller::{Action, name};
use super::observed::Observed;
use crate::cluster::site::NO_WAL;
use crate::cluster::{Command, PgRole, Site, SiteRole, Switch};
use crate::raft::NodeId;

/// The time that a demoted primary gets to restart as a standby. After it, the end of its WAL
/// remains unknown.
const DEMOTION_NS_MAX: u64 = 90_000_000_000;
/// The other site may not have the WAL for a server that is so far behind another member.
const BEHIND_BYTES_MAX: u64 = 256 << 20;

/// A generation of the other site that any ramd has noted, and that the log does not know yet.
pub(super) fn later_generation(now: &Observed<'_>) -> Option<u64> {
    let noted = now.cluster.members.keys().map(|node| now.report_of(*node).other_generation).max();
    noted.filter(|noted| *noted > now.cluster.site.generation && !now.cluster.site.other.is_empty())
}

/// The command that names the server of `node` for a promotion to `timeline`. A drill ends instead
/// if it has not reserved that timeline, because the other site may use the number.
pub(super) fn name_for_promotion(now: &Observed<'_>, node: NodeId, timeline: u32) -> Action {
    match now.cluster.drill_timelines().is_some_and(|(_, last)| timeline > last) {
        true => set(now.cluster.site.with_role(SiteRole::Demoting)),
        false => name(now, node, timeline),
    }
}

/// The next step of a node that has led the standby site since `since_ns`.
pub(super) fn lead(now: &Observed<'_>, since_ns: u64) -> Option<Action> {
    let site = &now.cluster.site;
    if let Some(generation) = later_generation(now) {
        let role = if site.follows() { site.role } else { SiteRole::Demoting };
        return Some(set(Site { generation, ..site.with_role(role) }));
    }
    if site.role == SiteRole::Demoting {
        return demote(now, since_ns);
    }
    let is_well = |node: NodeId| {
        let report = now.report_of(node);
        report.pg_role == Some(PgRole::Standby) && report.impairment.is_none() && !report.stopping
    };
    let is_fit = |node: NodeId| is_well(node) && now.is_candidate(node);
    let (own, is_named) =
        (now.own_report(), now.primary().is_some_and(|named| named.node == now.node));
    let is_ahead = |node: NodeId| {
        let other = now.report_of(node);
        (other.timeline, other.wal_lsn.saturating_sub(BEHIND_BYTES_MAX))
            > (own.timeline, own.wal_lsn)
    };
    // Both sites can get the last WAL of this one only from its leader.
    let has_last_wal = |node: NodeId| {
        let other = now.report_of(node);
        match site.end {
            Some(end) => {
                (own.timeline, own.wal_lsn) < (end.timeline, end.ends)
                    && (other.timeline == end.timeline && other.wal_lsn >= end.ends)
            }
            // The last primary may have returned after the end of the demotion. On a timeline of
            // the other site the WAL grows, so a standby is ahead whenever its report is later.
            // After a recovery, the log may not know that a timeline is of this site.
            None => {
                let is_at_rest = !is_named && !own.receiving;
                (is_at_rest || now.cluster.timelines.contains_key(&own.timeline))
                    && (other.timeline == own.timeline && other.record_lsn > own.wal_lsn)
            }
        }
    };
    let last = now.voters.iter().copied().find(|node| has_last_wal(*node) && now.is_alive(*node));
    // A delayed leader connects to the other site only after its delay. A server with priority 0
    // cannot be promoted either, but it keeps the site current.
    let relieves = |node: &NodeId| {
        let other = now.report_of(*node);
        (own.is_delayed && !other.is_delayed && !now.cluster.members.roles(*node).is_held_back())
            && (is_well(*node) && now.is_alive(*node))
            && (other.timeline, other.wal_lsn) >= (own.timeline, own.wal_lsn)
    };
    match last.into_iter().chain(now.successor()).find(|node| is_fit(*node)) {
        Some(node) if !is_fit(now.node) || has_last_wal(node) || (!is_named && is_ahead(node)) => {
            Some(Action::TransferLeadership(node))
        }
        None if let Some(node) = now.voters.iter().copied().find(relieves) => {
            Some(Action::TransferLeadership(node))
        }
        _ => (!is_named && own.pg_role == Some(PgRole::Standby))
            .then(|| name(now, now.node, own.timeline)),
    }
}

/// Records where the WAL of this site ends. Only its last primary knows, once it is a standby.
fn demote(now: &Observed<'_>, since_ns: u64) -> Option<Action> {
    let end = match now.primary().map(|last| (last.node, now.report_of(last.node))) {
        None => Some(NO_WAL),
        Some((node, report)) if report.at_end_of_wal && node == now.node => {
            Some(Switch { timeline: report.timeline, ends: report.record_lsn })
        }
        _ if now.now_ns >= since_ns + DEMOTION_NS_MAX => None,
        Some((node, report)) => {
            return (report.at_end_of_wal && now.is_alive(node))
                .then_some(Action::TransferLeadership(node));
        }
    };
    // The WAL of a drill is given up already.
    let next = now.cluster.site.with_role(SiteRole::Standby);
    Some(set(Site { end: next.end.or(end), ..next }))
}

fn set(site: Site) -> Action {
    Action::Propose(Command::SetSite { site, primary: None })
}
