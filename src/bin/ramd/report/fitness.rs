//! Whether clients could use this node's server, by the checks of all nodes. ramd tells pgraft, so
//! that another server is preferred.

use std::time::Duration;

use pgraft::cluster::Impairment;

use super::problems::lacks_for_clients;
use crate::model::checks::LoginFailure;
use crate::model::cluster::Cluster;
use crate::model::member::Member;
use crate::model::problem::Problem;

/// Logins that fail for a shorter time may be a shortage that passes.
const ERRORS_AFTER: Duration = Duration::from_secs(5);
/// A lock that a standby keeps for longer is not just the lag of its replay.
const LOCK_AFTER: Duration = Duration::from_secs(15);

/// What only the node itself knows.
#[derive(Clone, Copy, Debug, Default)]
pub struct Logins {
    /// For how long the logins of ramd have failed, although the postmaster takes clients.
    pub failed_for: Duration,
    /// Whether a process of the server waits for a lock.
    pub waits_for_lock: bool,
}

pub fn impairment(cluster: &Cluster, own: &Member, logins: Logins) -> Option<Impairment> {
    let findings = &own.checks.findings;
    let has_no_logins = match own.login_failure {
        Some(LoginFailure::Broken) => logins.failed_for >= ERRORS_AFTER,
        Some(LoginFailure::Locked) => keeps_lock(cluster, own, logins),
        Some(LoginFailure::Timeout) => logins.waits_for_lock && keeps_lock(cluster, own, logins),
        _ => findings.iter().any(|it| it.kind == Problem::MissingAddress),
    };
    if has_no_logins {
        return Some(Impairment::NoLogins);
    }
    // This only matters in the choice of a primary.
    let is_unusable = findings.iter().any(lacks_for_clients) || has_no_followers(cluster, own);
    (is_unusable && !own.is_primary()).then_some(Impairment::Unusable)
}

/// Whether a standby that has replayed all WAL has a lock that its primary does not have. While an
/// older transaction is prepared, PostgreSQL keeps the locks of a primary that has crashed.
fn keeps_lock(cluster: &Cluster, own: &Member, logins: Logins) -> bool {
    let primary_answers = match cluster.site.as_ref().filter(|site| site.follows()) {
        Some(site) => site.link.other_role.is_some(),
        None => cluster.primary().is_some_and(|it| it.is_up() && it.accepts_writes == Some(true)),
    };
    primary_answers && !own.holds_replay() && own.replay_ms == 0 && logins.failed_for >= LOCK_AFTER
}

/// Whether all members that have tried to follow this one have failed. While none answers, the last
/// result counts.
fn has_no_followers(cluster: &Cluster, own: &Member) -> bool {
    let mut attempts = cluster.members.iter().filter_map(|it| it.checks.attempt_at(own.id));
    (attempts.clone().next().is_some() || own.has(Impairment::Unusable))
        && attempts.all(|it| it.as_standby.is_some())
}

#[cfg(test)]
mod tests {
    use super::Impairment::{NoLogins, Unusable};
    use super::LoginFailure::*;
    use super::*;
    use crate::model::member::State;
    use crate::model::problem::found;
    use crate::report::samples::{healthy, refuse};

    #[test]
    fn only_a_fault_of_the_server_counts_as_failing_logins() {
        // The failure of ramd's login, its seconds, whether a process waits, and the result.
        for (failure, seconds, waits_for_lock, expected) in [
            (Broken, 5, false, Some(NoLogins)),
            (Broken, 4, false, None),
            (Busy, 60, false, None),
            (Password, 60, false, None),
            (NoRule, 60, false, None),
            (Other, 60, false, None),
            (Timeout, 60, false, None),
            (Timeout, 14, true, None),
            (Timeout, 15, true, Some(NoLogins)),
            (Locked, 15, false, Some(NoLogins)),
        ] {
            let mut cluster = healthy();
            cluster.members[1].login_failure = Some(failure);
            let logins = Logins { failed_for: Duration::from_secs(seconds), waits_for_lock };
            let found = impairment(&cluster, &cluster.members[1], logins);
            assert_eq!(found, expected, "{failure:?} for {seconds} s");
        }
    }

    #[test]
    fn a_standby_is_impaired_if_it_would_be_of_no_use_as_the_primary() {
        type Situation = fn(&mut Cluster);
        fn unheard(cluster: &mut Cluster) {
            cluster.members.iter_mut().for_each(|it| it.checks.attempts.clear());
            cluster.members[1].impairment = Some(Unusable);
        }
        let table: [(Situation, _); 10] = [
            (|_| {}, None),
            (unheard, Some(Unusable)),
            (|it| it.members[1].impairment = Some(Unusable), None),
            (|it| refuse(it, 1, 2, NoRule), None),
            (|it| [1, 3].into_iter().for_each(|id| refuse(it, id, 2, Closed)), Some(Unusable)),
            (
                |it| it.members[1].checks.findings = vec![found::MissingLibrary(2, 3, 4)],
                Some(Unusable),
            ),
            (|it| it.members[1].checks.findings = vec![found::BrokenEverywhere(2, 3)], None),
            (
                |it| it.members[1].checks.findings = vec![found::MissingAddress(2, 3)],
                Some(NoLogins),
            ),
            (|it| it.members[1].login_failure = Some(Locked), Some(NoLogins)),
            (
                |it| {
                    (it.members[1].login_failure, it.members[0].state) = (Some(Locked), State::Hung)
                },
                None,
            ),
        ];
        for (row, (situation, expected)) in table.into_iter().enumerate() {
            let mut cluster = healthy();
            situation(&mut cluster);
            let logins = Logins { failed_for: LOCK_AFTER, waits_for_lock: false };
            assert_eq!(impairment(&cluster, &cluster.members[1], logins), expected, "row {row}");
        }
    }
}
