//! How long a failover would take, and how fast commits may go so that it stays within the limits
//! (docs/decisions/brake.md).

use std::cmp::Reverse;

use super::observed::Observed;
use crate::cluster::{Backlog, Impairment, PgRole};
use crate::raft::NodeId;

/// The time from a crash to the next commit if there is nothing to replay: the lease must end.
const IDLE_FAILOVER_MS: u32 = 350;
/// The brake never lets commits write less than this part of the standby's speed.
const SLOWEST: f64 = 0.05;

/// What the primary concludes from the backlogs. Both values are 0 on other servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Pace {
    /// The time without commits if the primary crashed now; 0 if no standby would take over, or
    /// if its commits would lack standbys.
    pub failover_ms: u32,
    /// The bytes of WAL that all commits together may write in a second; 0: no limit.
    pub brake: u64,
}

impl Pace {
    /// Computes the pace. `switchover` is the limit that a switchover sets, in bytes per second.
    pub(super) fn of(now: &Observed<'_>, switchover: Option<u64>) -> Pace {
        if !now.is_leading_primary() || now.own_report().pg_role != Some(PgRole::Primary) {
            return Pace::default();
        }
        let able = now.voters.iter().filter(|it| can_follow(now, **it) && now.is_candidate(**it));
        let next = able
            .max_by_key(|it| (now.stands_by(**it), merit(now, **it), Reverse(backlog(now, **it))));
        let is_alone = now.cluster.rule.as_ref().is_some_and(|rule| rule.needed == 0);
        let next = next.filter(|_| !is_alone).into_iter();
        let awaited =
            Vec::from_iter(next.flat_map(|&it| confirmers(now, it).into_iter().chain([it])));
        let needed = now.goal.as_ref().filter(|_| now.settings.demand.is_strict);
        let can_commit = needed.is_none_or(|goal| awaited.len() > goal.needed as usize);
        let replay = awaited.iter().map(|node| backlog(now, *node)).max().filter(|_| can_commit);
        // Slower commits do not end a pause.
        let running = awaited.iter().filter(|it| now.stands_by(**it)).map(|it| backlog(now, *it));
        let brakes = [
            switchover,
            running.max().and_then(|replay| brake(replay, now.settings.max_replay_lag_ms)),
            brake(now.own_report().backlog, now.goal.as_ref().map_or(0, |goal| goal.loss_ms)),
        ];
        Pace {
            failover_ms: replay.map_or(0, |replay| replay.ms.saturating_add(IDLE_FAILOVER_MS)),
            brake: brakes.into_iter().flatten().min().unwrap_or(0),
        }
    }
}

fn backlog(now: &Observed<'_>, node: NodeId) -> Backlog {
    now.report_of(node).backlog
}

/// Whether the standby is healthy, or only its replay is behind. A failover ends a pause.
fn can_follow(now: &Observed<'_>, node: NodeId) -> bool {
    use Impairment::{ReplayPaused, ReplayStalled};
    let is_behind = matches!(now.report_of(node).impairment, Some(ReplayPaused | ReplayStalled));
    now.stands_by(node) || (is_behind && now.is_alive(node) && now.streams(node))
}

/// What counts more in the choice of a primary than the time of its promotion.
pub(super) fn merit(now: &Observed<'_>, node: NodeId) -> (u32, u32) {
    (now.cluster.members.roles(node).priority, now.report_of(node).slots.ready)
}

/// The standbys for which the first commit on `next` would wait. PostgreSQL connects a standby to
/// a new primary only when it has replayed all that it has. With `auto`, no commit waits for that.
pub(super) fn confirmers(now: &Observed<'_>, next: NodeId) -> Vec<NodeId> {
    let Some(goal) = now.goal.as_ref().filter(|_| !now.settings.is_auto()) else {
        return Vec::new();
    };
    let members = &now.cluster.members;
    let counts = |node: &NodeId| {
        !now.settings.demand.spans_zones || members.roles(*node).zone != members.roles(next).zone
    };
    let works = |node: &NodeId| can_follow(now, *node) && !now.report_of(*node).is_delayed;
    let mut all = Vec::from_iter(members.confirmers(next).filter(counts).filter(works));
    all.sort_by_key(|node| (!now.stands_by(*node), backlog(now, *node)));
    all.truncate(goal.needed as usize);
    all
}

/// The speed of commits that keeps a backlog below its limit. It has no bound at half of the limit,
/// and equals that of the standby at three quarters.
fn brake(backlog: Backlog, limit_ms: u32) -> Option<u64> {
    let share = f64::from(backlog.ms) / f64::from(limit_ms);
    let factor = ((1.0 - share) / (share - 0.5)).max(SLOWEST);
    (limit_ms > 0 && share > 0.5).then_some((backlog.speed as f64 * factor) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_settle_at_the_speed_of_the_standby_and_below_the_limit() {
        const SPEED: u64 = 1_000_000;
        for wanted in [SPEED / 2, 2 * SPEED, 10 * SPEED] {
            let (mut bytes, mut written) = (0_u64, 0);
            for _ in 0..300 {
                let backlog = Backlog::of(bytes, SPEED);
                assert!(backlog.ms < 5000 && brake(backlog, 0).is_none());
                written = brake(backlog, 5000).map_or(wanted, |limit| limit.min(wanted));
                bytes = (bytes + written / 10).saturating_sub(SPEED / 10);
            }
            assert!(written.abs_diff(wanted.min(SPEED)) < SPEED / 100, "{written} of {wanted}");
        }
    }
}
