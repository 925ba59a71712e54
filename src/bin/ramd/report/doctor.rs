//! The doctor's rules for the cluster: what the loss of each single server would mean.

use super::advice::DOCTOR;
use super::forecast::{self, MORE_CONFIRMERS, NAMED_ADVICE, is_outage, without_primary};
use super::inventory::Inventory;
use super::successor::{Obstacle, none_by_roles, obstacle};
use crate::model::cluster::{Cluster, Writes};
use crate::model::problem::{Finding, Problem, Severity, found};

/// For the primary: each standby whose loss would stop commits, and a failover to each candidate.
pub fn of_primary(inventory @ Inventory { cluster, .. }: &Inventory) -> Vec<Finding> {
    let advice = cluster.standbys_needed.map_or(NAMED_ADVICE, |_| MORE_CONFIRMERS);
    let needed = cluster.members.iter().filter(|it| it.is_standby() && cluster.commits_need(it.id));
    let mut all = Vec::from_iter(needed.map(|it| found::NeededStandby(&it.name, advice)));
    all.extend(none_by_roles(cluster));
    let able = cluster.members.iter().filter(|it| obstacle(it) < Some(Obstacle::Impaired));
    for next in able.filter(|it| inventory.servers.contains_key(&it.id)) {
        all.extend(without_primary(cluster, next, inventory.config().spans_zones));
        // Each node reports its own connections and files.
        all.extend(forecast::of(inventory, next).into_iter().filter(|it| {
            it.severity >= Severity::Risk && !matches!(it.kind, Problem::NoFollowers)
        }));
    }
    all
}

/// For the leader of a standby site: what would keep it from accepting the writes, or from being
/// replaced.
pub fn of_site_leader(inventory: &Inventory) -> Vec<Finding> {
    let outages = forecast::of_site(inventory).into_iter().filter(is_outage);
    outages.chain(none_by_roles(&inventory.cluster)).collect()
}

/// What the state of the cluster shows, although it is no fault.
pub fn of_cluster(cluster: &Cluster) -> Vec<Finding> {
    let nodes = cluster.members.iter().chain(&cluster.witnesses);
    let voters = nodes.filter(|node| node.voter == Some(true)).count();
    let few = matches!(voters, 1..=2).then(|| found::FewVoters(voters));
    cluster.waivers.iter().map(found::Waiver).chain(few).map(|it| it.on("cluster")).collect()
}

/// The findings of `status` that the nodes have not reported themselves, with more details.
pub fn of_status(cluster @ Cluster { verdict, .. }: &Cluster, own: &[Finding]) -> Vec<Finding> {
    let mut status = cluster.findings.clone();
    let lacks_verdict = status.iter().all(|it| it.kind != Problem::NoWrites);
    if verdict.writes == Writes::None && lacks_verdict && !cluster.is_standby_site() {
        status.insert(0, found::NoWrites(&verdict.text, &verdict.command));
    }
    let repeats = |it: &Finding, own: &Finding| match it.kind {
        Problem::StandbyRefused | Problem::RamdRefused => own.kind == Problem::NoConnection,
        Problem::ArchivingFails => own.kind == Problem::ArchiverFails,
        _ => it.problem == own.problem || it.problem == format!("{}: {}", own.node, own.problem),
    };
    status.retain(|it| !own.iter().any(|own| repeats(it, own)));
    for finding in status.iter_mut().filter(|it| it.command == DOCTOR) {
        (finding.advice, finding.command) = Default::default();
    }
    status
}
