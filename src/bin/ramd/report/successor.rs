//! Which standby may become the primary. Plans and advice ask here; pgraft decides in the end.

use pgraft::cluster::Roles;
use pgraft::cluster::ranking::{self, Contender, Occasion};

use crate::model::cluster::Cluster;
use crate::model::member::{Member, Role};
use crate::model::problem::{Finding, found};

/// Why a member is not promoted automatically, from the least serious reason on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Obstacle {
    #[error("is impaired")]
    Impaired,
    #[error("is behind on purpose")]
    HeldBack,
    #[error("has no zone, which synchronous_zones needs")]
    NoZone,
    #[error("has no running PostgreSQL server")]
    NoServer,
    #[error("does not respond")]
    Silent,
    #[error("is a former primary")]
    FormerPrimary,
    #[error("is on a timeline that no primary of this site has begun")]
    ForeignTimeline,
    #[error("has postgresql_integration_enabled = false")]
    NoIntegration,
    #[error("has no vote yet")]
    NoVote,
    #[error("is a witness")]
    Witness,
    #[error("has failover priority 0")]
    NoPriority,
    #[error("is already the primary")]
    IsPrimary,
}

/// A user may name a member with an obstacle up to this one.
pub const ON_REQUEST: Option<Obstacle> = Some(Obstacle::HeldBack);

/// What a failover to a former primary loses.
pub const RETURN_LOSS: &str = "it is a former primary, so all commits of its successors are lost";

/// The warning for a manual failover after quorum mode has refused an automatic one.
pub const QUORUM_LOSS: &str = "acknowledged commits may be lost";

/// Whether the member runs, is not rewound yet, and could take over if no standby is left.
pub fn is_former_primary(member: &Member) -> bool {
    member.is_up() && obstacle(member) == Some(Obstacle::FormerPrimary)
}

/// Whether the member is a standby that accepts no logins, which its promotion may cure.
pub fn lacks_only_logins(member: &Member) -> bool {
    obstacle(member) == Some(Obstacle::NoServer) && member.is_locked_standby()
}

/// Whether a running standby has WAL that `next` lacks, but of which the leader cannot learn.
pub fn is_unheard_with_more(standby: &Member, next: &Member) -> bool {
    (standby.is_standby() && standby.is_up() && standby.reachable == Some(false))
        && next.shared_wal_end().is_some_and(|end| standby.shared_wal_end() > Some(end))
}

/// The most serious obstacle.
pub fn obstacle(member: &Member) -> Option<Obstacle> {
    Some(match member.role {
        Role::Leader => Obstacle::IsPrimary,
        _ if member.roles.failover_priority == Some(0) => Obstacle::NoPriority,
        Role::Witness => Obstacle::Witness,
        _ if member.voter == Some(false) => Obstacle::NoVote,
        _ if member.lacks_integration => Obstacle::NoIntegration,
        _ if member.has_foreign_timeline => Obstacle::ForeignTimeline,
        Role::Primary | Role::Deposed => Obstacle::FormerPrimary,
        _ if member.reachable == Some(false) => Obstacle::Silent,
        _ if !member.is_standby() || !member.is_up() => Obstacle::NoServer,
        _ if member.lacks_zone => Obstacle::NoZone,
        _ if member.held_back => Obstacle::HeldBack,
        _ if member.is_impaired => Obstacle::Impaired,
        _ => return None,
    })
}

/// Whether the primary is alone, or the roles exclude all other members.
pub fn is_irreplaceable(cluster: &Cluster) -> bool {
    use Obstacle::{HeldBack, IsPrimary, NoPriority, NoZone};
    let mut obstacles = cluster.members.iter().map(obstacle);
    obstacles.all(|it| matches!(it, Some(IsPrimary | HeldBack | NoPriority | NoZone)))
}

/// Reports a primary, or the leader of a standby site, that no automatic failover could replace.
pub fn none_by_roles(cluster: &Cluster) -> Option<Finding> {
    (cluster.members.len() > 1 && is_irreplaceable(cluster)).then(found::NoSuccessorByRoles)
}

/// The best of the members with the least obstacle, unless that is more than `tolerated`.
pub fn best(cluster: &Cluster, occasion: Occasion, tolerated: Option<Obstacle>) -> Option<&Member> {
    let least = cluster.members.iter().map(obstacle).min().filter(|least| *least <= tolerated)?;
    let able = cluster.members.iter().filter(|member| obstacle(member) == least);
    // The timeline of a member may be unknown, and a later one may be given up.
    let by_timeline = able.clone().all(|it| it.timeline.is_some() && it.branch_lsn.is_none());
    let contenders = able.map(|member| Contender {
        node: member.id,
        priority: member.roles.failover_priority.unwrap_or(Roles::DEFAULT.priority),
        epoch: member.timeline.filter(|_| by_timeline).map_or(0, u64::from),
        lsn: member.shared_wal_end().unwrap_or(0),
        ready_slots: member.failover_slots,
        replay_ms: member.replay_ms,
        ..Contender::default()
    });
    cluster.member(ranking::best(occasion, contenders)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::samples::primary;

    #[test]
    fn a_standby_with_its_own_delay_is_reported_and_is_no_candidate() {
        let mut cluster = Cluster::seen_by(&primary());
        cluster.members[1].held_back = true;
        assert_eq!(none_by_roles(&cluster), None);
        let shown = crate::report::roles::line(&cluster.members[1]);
        assert_eq!(shown.unwrap(), "node2: delayed by recovery_min_apply_delay");
        cluster.members[2].roles.failover_priority = Some(0);
        assert!(none_by_roles(&cluster).is_some());
    }

    #[test]
    fn the_most_wal_counts_only_among_healthy_standbys_on_the_latest_timeline() {
        // A change of nodes 2 and 3, of which 2 has more WAL; the choices of a plan and of advice.
        type Situation = fn(&mut [Member]);
        let table: [(Situation, _); 10] = [
            (|_| {}, [Some(2), Some(2)]),
            (|m| m[0].is_impaired = true, [Some(3), Some(3)]),
            (|m| (m[0].timeline, m[1].timeline) = (Some(2), Some(3)), [Some(3), Some(3)]),
            (|m| (m[0].timeline, m[1].timeline) = (None, Some(3)), [Some(2), Some(2)]),
            (
                |m| (m[0].timeline, m[0].branch_lsn, m[1].timeline) = (Some(2), Some(1), Some(1)),
                [Some(3), Some(3)],
            ),
            (|m| m[0].has_foreign_timeline = true, [Some(3), Some(3)]),
            (|m| m[0].lacks_zone = true, [Some(3), Some(3)]),
            (|m| m[0].voter = Some(false), [Some(3), Some(3)]),
            (|m| (m[0].held_back, m[1].is_impaired) = (true, true), [None, Some(3)]),
            (
                |m| (m[0].roles.failover_priority, m[1].reachable) = (Some(0), Some(false)),
                [None; 2],
            ),
        ];
        for (row, (change, expected)) in table.into_iter().enumerate() {
            let mut cluster = Cluster::seen_by(&primary());
            cluster.members[1].wal_end = Some(u64::MAX);
            change(&mut cluster.members[1..]);
            let best = |tolerated| Some(best(&cluster, Occasion::Failover, tolerated)?.id);
            assert_eq!([None, ON_REQUEST].map(best), expected, "row {row}");
        }
    }
}
