//! The problems that the cluster would have if a standby became the primary now. The doctor, dry
//! runs, switchovers and restarts all ask here, so none overlooks what another knows.

use std::cmp::Reverse;

use pgraft::cluster::Impairment;
use pgraft::repair::site::Until;

use super::advice::resume_replay;
use super::confirmers::{
    cascades_from_archive, commits_alone, confirms, lacks_confirmers, lacks_named, needed,
};
use super::inventory::{Inventory, Outlook};
use super::plan::losses;
use super::problems::{lacks_for_clients, names};
use crate::model::checks::{LoginFailure, Refusal};
use crate::model::cluster::Cluster;
use crate::model::member::Member;
use crate::model::problem::{Finding, Severity, found};

pub const MORE_CONFIRMERS: &str =
    "Let another standby confirm commits, or set synchronous_mode_strict = false.";
pub const NAMED_ADVICE: &str =
    "Remove synchronous_standby_names there, and set synchronous_mode instead.";

/// The cluster with `next` as its primary.
struct After<'a> {
    inventory: &'a Inventory,
    cluster: &'a Cluster,
    next: &'a Member,
    /// What the servers of `next` and of the present primary have said.
    own: Option<&'a Outlook>,
    former: Option<&'a Outlook>,
}

const RULES: [fn(&After) -> Vec<Finding>; 5] = [followers, commits, settings, machine, slots];

/// The consequences, the most serious one first. Their texts have no numbers that change often,
/// because a user confirms them.
pub fn of(
    inventory @ Inventory { cluster, servers, .. }: &Inventory,
    next: &Member,
) -> Vec<Finding> {
    let former = cluster.primary_id.and_then(|id| servers.get(&id));
    apply(&After { inventory, cluster, next, own: servers.get(&next.id), former })
}

fn apply(after: &After) -> Vec<Finding> {
    let mut all = Vec::from_iter(RULES.iter().flat_map(|rule| rule(after)));
    all.sort_by_key(|finding| Reverse(finding.severity));
    all
}

/// Why `member` could not follow `next`: `Some(None)` if its ramd has given no reason. For a member
/// whose ramd does not answer, the login of this node counts.
pub fn refusal<'a>(
    inventory: &'a Inventory,
    member: &Member,
    next: &Member,
) -> Option<Option<&'a Refusal>> {
    let own = || inventory.nodes.get(&inventory.status.snapshot.node_id);
    let node = inventory.nodes.get(&member.id).or_else(own)?;
    let why = node.checks.attempt_at(next.id).and_then(|it| it.as_standby.as_ref());
    node.refused_by.contains(&next.id).then_some(why)
}

/// Whether the other servers could follow.
fn followers(&After { inventory, cluster, next, own, .. }: &After) -> Vec<Finding> {
    let name = &next.name;
    let needed = cluster.standbys_needed.filter(|_| cluster.is_strict).unwrap_or(0);
    let direct = |it: &&Member| it.roles.replicate_from.is_none() && it.id != next.id;
    let followers = Vec::from_iter(cluster.members.iter().filter(direct));
    let refusal = |it: &Member| refusal(inventory, it, next);
    let (refused, mut able): (Vec<&Member>, Vec<_>) =
        followers.iter().partition(|it| refusal(it).is_some());
    let why = refused.iter().find_map(|it| refusal(it)?);
    // During a pause, ramd does not make a standby of the former primary.
    able.retain(|it| !(cluster.pause && Some(it.id) == cluster.primary_id));
    able.retain(|it| confirms(it, next, inventory.config().spans_zones));
    // Clients cannot be expected to reach a running server that no node can reach.
    let is_closed = refused.len() == followers.len()
        && why.is_some_and(|it| it.failure == LoginFailure::Closed);
    Vec::from_iter(match own {
        None => Some(found::NoAnswer(name).outage_if((needed > 0 || is_closed) && next.is_up())),
        Some(own) if own.free_senders < (followers.len() as u64).max(needed) => {
            Some(found::FewSenders(name).outage_if(own.free_senders < needed))
        }
        Some(_) => (!refused.is_empty()).then(|| {
            let error = why.map_or(String::new(), |it| format!(": {}", it.message));
            let is_outage = is_closed || (able.len() as u64) < needed;
            found::NoFollowers(names(&refused), name, error).outage_if(is_outage)
        }),
    })
}

/// Whether clients could commit.
fn commits(&After { cluster, next, own, former, .. }: &After) -> Vec<Finding> {
    let (name, is_read_only) = (&next.name, |server: &Outlook| server.is_read_only);
    // The fence makes a demoted primary read-only.
    let is_read_only =
        !next.is_promoted && own.is_some_and(is_read_only) && !former.is_some_and(is_read_only);
    let may_follow = next.named_standbys.as_ref().is_some_and(|named| named.names_others);
    let advice = match cluster.pause {
        true => "First run `pgraftctl resume`, or change that setting.",
        false => NAMED_ADVICE,
    };
    let is_alone = cluster.is_synchronous() && !cluster.is_strict && commits_alone(cluster, next);
    let all = [
        next.has_recovery_target.then(|| found::RecoveryTarget(name)),
        is_read_only.then(|| found::ReadOnly(name)),
        lacks_named(cluster, next, None).then(|| {
            let is_outage = !may_follow || cluster.is_standby_site();
            found::LacksNamedStandbys(name, advice).outage_if(is_outage)
        }),
        is_alone.then(|| found::CommitsAlone(name)),
    ];
    all.into_iter().flatten().collect()
}

/// In what the next primary would differ from the present one.
fn settings(&After { inventory, cluster, next, own, former }: &After) -> Vec<Finding> {
    let (name, node) = (&next.name, |it: &Member| inventory.nodes.get(&it.id));
    let differences = own.zip(former).map(|(own, it)| own.settings.differences(&it.settings));
    let start = cluster.primary().and_then(|it| match node(it)? {
        checks if checks.is_incomplete => Some(found::StartUnchecked(&it.name)),
        checks => (checks.cannot_start)
            .then(|| found::WouldNotStart(&it.name).outage_if(cluster.commits_need(it.id))),
    });
    let all = [
        (former.is_some_and(|it| it.archives) && own.is_some_and(|it| !it.archives))
            .then(|| found::NoArchiving(name)),
        own.is_some_and(|it| it.lacks_workers).then(|| found::FewWorkers(name)),
        node(next).is_some_and(|it| it.has_unloaded_files).then(|| found::WouldLoadFiles(name)),
        start,
        differences.filter(|it| !it.is_empty()).map(|it| found::OtherSettings(name, it.join(", "))),
    ];
    all.into_iter().flatten().collect()
}

/// What the machine of the next primary lacks.
fn machine(&After { inventory, cluster, next, .. }: &After) -> Vec<Finding> {
    let (name, node) = (&next.name, inventory.nodes.get(&next.id));
    // A witness that is down is no reason to prefer the present primary.
    let witnesses = cluster.witnesses.iter().filter(|it| it.reachable == Some(true));
    let missed =
        witnesses.filter(|it| node.is_some_and(|own| own.missed_witnesses.contains(&it.id)));
    let checks = node.map_or(&next.checks, |node| &node.checks);
    let is_full = next.has_full_disk || next.has_full_tablespace;
    // The rules here say more than this impairment.
    let is_impaired = next.is_impaired && !next.has(Impairment::Unusable);
    let others = [
        cascades_from_archive(cluster, next).then(|| found::OnlyArchivedWal(name)),
        is_full.then(|| found::NoSpaceForPromotion(name)),
        next.has_full_raft_disk.then(|| found::FullRaftDisk(name)),
        is_impaired.then(|| found::ImpairedSuccessor(name)),
    ];
    (missed.map(|witness| found::MissedWitness(name, &witness.name)))
        .chain(checks.findings.iter().filter(|it| lacks_for_clients(it)).cloned())
        .chain(others.into_iter().flatten())
        .collect()
}

fn slots(&After { next, own, former, .. }: &After) -> Vec<Finding> {
    let lost = lost_slots(former, own);
    lost.into_iter().map(|slot| found::LacksSlot(&next.name, slot)).collect()
}

/// The slots of a primary that its successor is known to lack.
pub fn lost_slots(primary: Option<&Outlook>, next: Option<&Outlook>) -> Vec<String> {
    let [slots, copies] = [primary, next].map(|it| it?.slots.as_ref());
    slots.zip(copies).map_or(Vec::new(), |(slots, copies)| losses::of_slots(slots, copies))
}

/// The consequences if the leader of this standby site became the primary.
pub fn of_site(inventory @ Inventory { cluster, .. }: &Inventory) -> Vec<Finding> {
    let (Some(next), config) = (cluster.primary(), inventory.config()) else { return vec![] };
    let other = inventory.other_site.clone().unwrap_or_default();
    // The plan says that slots do not move, and in which settings the sites differ.
    let former = Outlook {
        is_read_only: other.is_read_only,
        archives: other.archives,
        ..Outlook::default()
    };
    let standbys_needed = config.needs_standbys().then(|| needed(cluster, &config, next) as u64);
    let promoted =
        Cluster { primary_id: None, standbys_needed, is_strict: true, ..cluster.clone() };
    let waits = config.needs_standbys() && lacks_confirmers(cluster, &config, next);
    let own = inventory.servers.get(&next.id);
    (waits.then(|| found::SiteLacksStandbys(&next.name)).into_iter())
        .chain(other.restart_obstacle.map(found::SiteNotRestartable))
        .chain(late_replay(next))
        .chain(apply(&After { inventory, cluster: &promoted, next, own, former: Some(&former) }))
        .collect()
}

/// Why the leader of a standby site would get the last WAL of the other site too late. It requests
/// that WAL only after it has replayed what it has.
fn late_replay(leader: &Member) -> Option<Finding> {
    let (name, seconds) = (&leader.name, u64::from(leader.replay_ms) / 1000);
    if leader.held_back {
        return Some(found::SiteDelayed(name, resume_replay(leader)));
    }
    (seconds >= Until::Complete(None).timeout().as_secs())
        .then(|| found::SiteReplaysLong(name, seconds))
}

/// Whether commits on `next` would wait for the present primary, if that is lost. `spans_zones`:
/// only standbys in other zones confirm commits.
pub fn without_primary(cluster: &Cluster, next: &Member, spans_zones: bool) -> Option<Finding> {
    let primary = cluster.primary()?;
    let waits = |advice: &str| found::WaitsForLostPrimary(&next.name, &primary.name, advice);
    if cluster.standbys_needed.is_none() {
        let is_needed =
            lacks_named(cluster, next, Some(primary.id)) && !lacks_named(cluster, next, None);
        return is_needed.then(|| waits(NAMED_ADVICE));
    }
    let needed = cluster.standbys_needed.filter(|_| cluster.is_strict)? as usize;
    let able = cluster.members.iter().filter(|it| confirms(it, next, spans_zones)).count();
    let advice = match cluster.members.iter().find(|it| it.lacks_zone && confirms(it, next, false))
    {
        Some(member) => &format!("Run pgraftctl node {} --zone ZONE.", member.name),
        None => MORE_CONFIRMERS,
    };
    (confirms(primary, next, spans_zones) && able <= needed).then(|| waits(advice))
}

/// Whether no client could commit after this.
pub fn is_outage(finding: &Finding) -> bool {
    finding.severity == Severity::Outage
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::member::RoleValues;

    #[test]
    fn a_failover_needs_a_standby_that_confirms_besides_the_lost_primary() {
        type Change = fn(&mut RoleValues);
        let cases: [(Change, _, _); 6] = [
            (|_| {}, false, None),
            (|roles| roles.synchronous = Some(false), false, Some("another standby")),
            (|roles| roles.apply_delay_ms = Some(1), false, Some("another standby")),
            (|roles| roles.zone = Some("1".into()), true, None),
            (|roles| roles.zone = Some("2".into()), true, Some("another standby")),
            (|roles| roles.zone = None, true, Some("--zone")),
        ];
        for (at, (change, spans_zones, advice)) in cases.into_iter().enumerate() {
            let mut members = [1, 2, 3].map(|id| Member { id, ..Member::default() });
            members.iter_mut().for_each(|it| it.roles.zone = Some(it.id.to_string()));
            change(&mut members[2].roles);
            members[2].lacks_zone = members[2].roles.zone.is_none();
            let (members, primary_id, standbys_needed) = (members.into(), Some(1), Some(1));
            let cluster = Cluster {
                members,
                primary_id,
                standbys_needed,
                is_strict: true,
                ..Cluster::default()
            };
            let found = without_primary(&cluster, &cluster.members[1], spans_zones);
            assert_eq!(found.is_some(), advice.is_some(), "case {at}");
            assert!(
                found.zip(advice).is_none_or(|(it, part)| it.advice.contains(part)),
                "case {at}"
            );
        }
    }

    #[test]
    fn a_site_is_not_promoted_while_its_replay_would_outlast_the_command() {
        let is_late = |replay_ms| late_replay(&Member { replay_ms, ..Member::default() }).is_some();
        assert_eq!([0, 14_999, 15_000].map(is_late), [false, false, true]);
    }
}
