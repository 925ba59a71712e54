//! The rules that find what is wrong now. `pgraftctl status`, the web page and the metrics show
//! their findings, and the doctor adds its own.

use pgraft::cluster::{Impairment, SiteRole};
use pgraft::shmem::NodeState;

use super::advice::{self, WATCH};
use super::confirmers::confirms;
use super::confirmers::misses_wal;
use super::successor::{Obstacle, is_irreplaceable, obstacle};
use crate::model::checks::{Attempt, Refusal};
use crate::model::cluster::{Cluster, Writes};
use crate::model::member::{Member, Role, State, Trouble};
use crate::model::problem::{Finding, Problem, Severity, found};
use crate::model::reporter::Reporter;

/// The merged state of the cluster, and what each ramd that answers says about its own node.
pub struct Views<'a> {
    pub cluster: &'a Cluster,
    pub reporters: &'a [&'a Reporter],
}

/// A rule comes before those whose problems it may cause.
const RULES: [fn(&Views) -> Vec<Finding>; 12] = [
    consensus,
    disks,
    sites,
    commits,
    own_checks,
    members,
    logins,
    successors,
    followers,
    backup,
    reports,
    answering_node,
];

pub fn of(views: &Views) -> Vec<Finding> {
    // The upgrade explains everything else.
    match views.cluster.major_upgrade.as_ref().filter(|it| it.phase.is_outage()) {
        Some(upgrade) => vec![found::Upgrading(upgrade.from, upgrade.to)],
        None => RULES.iter().flat_map(|rule| rule(views)).collect(),
    }
}

impl Views<'_> {
    fn reporter(&self, member: &Member) -> Option<&Reporter> {
        self.reporters.iter().copied().find(|own| own.node_id == member.id)
    }

    /// What keeps the ramd of this member from its work, after a colon; empty if that is unknown.
    fn why_not_repaired(&self, member: &Member) -> String {
        after_colon(self.reporter(member).map_or("", |Reporter { activity, .. }| {
            if activity.name == "wait" { &activity.reason } else { &activity.last_error }
        }))
    }
}

fn after_colon(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!(": {text}") }
}

fn consensus(&Views { cluster, .. }: &Views) -> Vec<Finding> {
    let how = match cluster.verdict.writes {
        Writes::Unknown => "be reached from here",
        _ => "reach each other",
    };
    let all = [
        (!cluster.has_quorum).then(|| found::NoMajority(how)),
        cluster.primary_id.is_none().then(found::NoPrimary),
        cluster.lacks_integration().then(found::NoIntegration),
    ];
    all.into_iter().flatten().collect()
}

/// Several directories may share a file system, so one finding for each member is enough.
fn disks(views: &Views) -> Vec<Finding> {
    let full = |it @ Member { name, .. }: &Member| match () {
        () if it.has_full_disk => Some(found::FullDisk("the data directory", name)),
        () if it.has_full_raft_disk => Some(found::FullRaftDisk(name)),
        () if it.has_full_state_disk => Some(found::FullStateDisk(name)),
        () => it.has_full_tablespace.then(|| found::FullDisk("a tablespace", name)),
    };
    views.cluster.members.iter().filter_map(full).collect()
}

fn sites(views @ &Views { cluster, .. }: &Views) -> Vec<Finding> {
    let Some(site) = &cluster.site else { return Vec::new() };
    // A site that does not follow may lack the present password.
    let runs = |it: &&Member| {
        it.state == State::Running
            || (site.link.diverged && it.login_failure.is_some_and(|it| it.is_refusal()))
    };
    let leader = cluster.primary().filter(runs).filter(|_| site.follows() && site.streams);
    // The leader's error says more than that this site does not follow.
    let is_explained =
        leader.is_some() && site.link.diverged && site.link.other_role == Some(SiteRole::Primary);
    let finding = if let Some(Member { name, .. }) = site_link_elsewhere(cluster) {
        found::SiteContactElsewhere(&site.other, name)
    } else if let Some(finding) = site.problem().filter(|_| !is_explained) {
        // The commands for sites need a majority.
        let command = if cluster.has_quorum { finding.command } else { String::new() };
        Finding { advice: command.clone(), command, ..finding }
    } else if let Some(leader) = leader {
        let command = match cluster.pause && site.link.diverged {
            true => "pgraftctl resume  # then ramd repairs the servers".to_owned(),
            // A delayed leader connects only when it has replayed the WAL that it has.
            false if leader.roles.apply_delay_ms > Some(0) => {
                advice::resume_replay(leader) + "  # or start another server"
            }
            false => advice::command(leader),
        };
        found::NoWalFromSite(&leader.name, &site.other, views.why_not_repaired(leader), command)
    } else {
        return Vec::new();
    };
    vec![finding]
}

/// If the leader of this standby site cannot reach the other site, returns a candidate that can.
fn site_link_elsewhere(cluster: &Cluster) -> Option<&Member> {
    let leader = cluster.primary().filter(|it| it.is_up())?;
    let site = cluster.site.as_ref().filter(|site| site.follows() && site.streams)?;
    let is_cut_off = !site.link.error.is_empty() && !leader.reaches_other_site;
    let is_able = |it: &&Member| it.reaches_other_site && obstacle(it).is_none();
    cluster.members.iter().find(is_able).filter(|_| is_cut_off && leader.accepts_writes.is_some())
}

fn commits(&Views { cluster, .. }: &Views) -> Vec<Finding> {
    // A witness that has just joined is briefly listed as a synchronous standby.
    let named = cluster.witnesses.iter().filter(|witness| witness.confirms_commits == Some(true));
    match cluster.members.len() {
        _ if cluster.standbys_needed.is_none_or(|needed| needed > named.count() as u64) => vec![],
        1 if cluster.is_auto => vec![],
        1 => vec![found::OnlyOneServer()],
        _ => vec![found::NoSynchronousStandby()],
    }
}

fn backup(&Views { cluster, .. }: &Views) -> Vec<Finding> {
    cluster.major_upgrade.iter().filter(|it| it.needs_backup).map(|_| found::NoBackup()).collect()
}

fn own_checks(views: &Views) -> Vec<Finding> {
    let members = views.cluster.members.iter().filter(|it| it.is_up());
    let all = members.flat_map(|it| it.checks.findings.iter().cloned());
    all.filter(|finding| finding.severity >= Severity::Fault).collect()
}

/// The first problem of each member and witness, and why its ramd has not solved that.
fn members(views @ &Views { cluster, .. }: &Views) -> Vec<Finding> {
    let of_member = |member: &Member| {
        let first = [state, contact, replication].into_iter().find_map(|rule| rule(views, member));
        // ramd keeps the error of its last action, also if the node has long been working again.
        let activity = views.reporter(member).map(|it| &it.activity).filter(|it| {
            let is_shown = member.role == Role::Deposed || member.reason == it.last_error;
            // The WAL receiver of such a server may stream, although it cannot replay that WAL.
            let awaits_user = it.trouble == Some(Trouble::LaterCommits) && !member.is_primary();
            (first.is_some() || awaits_user)
                && (!it.last_error.is_empty() && !is_shown && member.repair.is_none())
        });
        [first, activity.map(|it| found::LastError(&member.name, &it.last_error))]
    };
    cluster.members.iter().chain(&cluster.witnesses).flat_map(of_member).flatten().collect()
}

fn state(views: &Views, member @ Member { name, reason, .. }: &Member) -> Option<Finding> {
    let command = advice::command_in(views.cluster, member);
    let why = views.why_not_repaired(member);
    let late = views.cluster.major_upgrade.as_ref().filter(|it| it.late.contains(&member.id));
    Some(
        if let Some(upgrade) = late.filter(|_| member.repair.is_none() && member.api_url.is_some())
        {
            match upgrade.kept == Some(member.id) {
                true => found::KeepsOldVersion(name, upgrade.from),
                false => found::HasOldVersion(name, upgrade.from),
            }
        } else if member.repair.is_some() {
            // A request for a decision is answered once the repair has begun.
            let trouble = views.reporter(member).and_then(|it| it.activity.trouble);
            match why.is_empty() || trouble == Some(Trouble::LaterCommits) {
                true => found::BeingRepaired(member.describe_state()),
                false => {
                    found::BeingRepaired(member.describe_state() + ", after this error" + &why)
                }
            }
        } else if member.role == Role::Deposed {
            found::FormerPrimary(name, why, command)
        } else if !member.is_up() {
            found::Down(member.describe_state() + &after_colon(reason), command)
        } else {
            let has_primary = views.cluster.primary().is_some_and(Member::is_up);
            // The rules for the checks say more.
            let is_explained = member.trouble.is_none() && member.has(Impairment::Unusable);
            (!reason.is_empty() && has_primary && !is_explained)
                .then(|| found::Unwell(name, reason, command))?
        },
    )
}

fn contact(views @ &Views { cluster, .. }: &Views, member: &Member) -> Option<Finding> {
    // Without the leader's ramd, `reachable` shows only the connections of a follower.
    let leader_answers = views.reporters.iter().any(|own| Some(own.node_id) == cluster.leader_id);
    let why = views.reporter(member).map(|it| it.pgraft.node_problems.join("; "));
    (cluster.has_quorum && member.reachable == Some(false) && (leader_answers || member.is_cut_off))
        .then(|| found::NoContact(&member.name, after_colon(&why.unwrap_or_default())))
}

fn replication(&Views { cluster, .. }: &Views, member: &Member) -> Option<Finding> {
    let (name, primary) = (&member.name, cluster.primary().filter(|it| it.is_up())?);
    let (ready, slots) = (member.failover_slots, primary.failover_slots);
    // The primary reports the standbys that may confirm its commits.
    let is_unwatched = primary.id != member.id && !confirms(member, primary, false);
    Some(if is_unwatched && member.state == State::Streaming && misses_wal(cluster, member) {
        found::Starved(name)
    } else if member.awaits_query && member.confirms_commits == Some(true) && primary.awaits_replay
    {
        found::QueryHoldsCommits(name, advice::end_query(member))
    } else if member.voter == Some(false) {
        match [member, primary].into_iter().find(|it| it.lacks_zone) {
            Some(it) => found::NoVote(name, format!("pgraftctl node {} --zone ZONE", it.name)),
            None if member.held_back && cluster.synchronous_mode => {
                found::HeldBackWithoutVote(name)
            }
            None => found::NoVote(name, WATCH),
        }
    } else if ready < slots && primary.is_promoted && obstacle(member).is_none() {
        match member.roles.replicate_from.as_deref() {
            None | Some("primary") => found::SlotsNotReady(name, ready, slots),
            Some(_) => found::SlotsNotCascaded(name, ready, slots),
        }
    } else {
        return None;
    })
}

/// The members whose latest login of this kind at `target` has failed, and the first reason.
pub fn refused<'a>(
    cluster: &'a Cluster,
    target: &Member,
    kind: fn(&Attempt) -> Option<&Refusal>,
) -> Option<(Vec<&'a Member>, &'a Refusal)> {
    let refusal = |it: &'a Member| Some((it, kind(it.checks.attempt_at(target.id)?)?));
    let (members, refusals): (_, Vec<_>) = cluster.members.iter().filter_map(refusal).unzip();
    Some((members, refusals.first().copied()?))
}

pub fn names(members: &[&Member]) -> String {
    Vec::from_iter(members.iter().map(|it| it.name.as_str())).join(", ")
}

/// The logins that the next primary must accept.
fn logins(&Views { cluster, .. }: &Views) -> Vec<Finding> {
    let of_target = |target @ Member { name, .. }: &Member| {
        let why = |it: &Refusal| (after_colon(&it.message), it.failure.advice());
        if let Some((members, refusal)) = refused(cluster, target, |it| it.as_standby.as_ref()) {
            let (error, advice) = why(refusal);
            return Some(found::StandbyRefused(names(&members), name, error, advice));
        }
        let (members, refusal) = refused(cluster, target, |it| it.as_ramd.as_ref())?;
        let (error, advice) = why(refusal);
        Some(found::RamdRefused(names(&members), name, error, advice))
    };
    let may_lead = |it: &&Member| it.is_primary() || obstacle(it) <= Some(Obstacle::Impaired);
    let targets = cluster.members.iter().filter(|it| it.is_up() && it.repair.is_none());
    targets.filter(may_lead).filter_map(of_target).collect()
}

/// A read-only primary is the choice of its administrator, and the verdict names it.
fn successors(&Views { cluster, .. }: &Views) -> Vec<Finding> {
    let is_writable = cluster.primary().is_some_and(|it| it.is_up() && !it.is_read_only);
    let able = cluster
        .members
        .iter()
        .filter(|it| is_writable && !cluster.is_standby_site() && obstacle(it).is_none());
    able.filter(|it| it.is_read_only).map(|it| found::ReadOnly(&it.name)).collect()
}

fn followers(views: &Views) -> Vec<Finding> {
    let failing = views.cluster.followers.iter().filter(|it| it.is_failing);
    failing.map(|it| found::FailingFollower(&it.name, &it.address)).collect()
}

/// What the ramd of each member reports, or that it does not.
fn reports(views @ &Views { cluster, .. }: &Views) -> Vec<Finding> {
    let of_member = |member @ Member { name, .. }: &Member| {
        let refusal = member.host.as_ref().and_then(|it| cluster.reported_by.tls_refusals.get(it));
        match (views.reporter(member), refusal) {
            (Some(own), _) => report(cluster, member, own),
            (None, Some(why)) => vec![found::NoHttps(name, why)],
            (None, None) => Vec::from_iter(member.is_up().then(|| found::SilentRamd(name))),
        }
    };
    cluster.members.iter().flat_map(of_member).collect()
}

fn report(
    cluster: &Cluster,
    member @ Member { name, .. }: &Member,
    own: &Reporter,
) -> Vec<Finding> {
    // Other problems of a standby are part of its state in the table.
    let has_role = member.is_promoted || cluster.is_standby_site();
    let is_well = member.is_primary() && has_role && member.reason.is_empty();
    // The rule `commits` has the problem of a primary that commits alone.
    let is_alone = cluster.standbys_needed == Some(0) && own.pgraft.server_problems.len() == 1;
    let texts = own.pgraft.server_problems.iter().filter(|_| is_well && !is_alone);
    let later = own.abandoned_timeline.filter(|_| is_well && member.is_promoted);
    let others = [
        later
            .map(|later| misleads_restore(cluster, later))
            .map(|it| Finding { problem: format!("{name}: {}", it.problem), ..it }),
        own.postgres.archiver_failure.as_ref().map(|file| found::ArchivingFails(name, file)),
        (own.lacks_extension && member.is_primary()).then(found::NoExtension),
        own.has_lost_raft_files.then(|| found::LostRaftFiles(name)),
    ];
    (texts.map(|text| found::OfServer(name, text)))
        .chain(others.into_iter().flatten())
        .chain(own.mistakes.iter().map(|mistake| found::Mistake(name, mistake)))
        .collect()
}

/// The problem of a primary whose archive has a `later` timeline than its own.
pub fn misleads_restore(cluster: &Cluster, later: u32) -> Finding {
    match is_irreplaceable(cluster) {
        true => found::MisleadingFiles(later, format!("{later:08X}*")),
        false => found::MisleadingTimeline(later),
    }
}

/// What only the node that answers knows, because it may be no member.
fn answering_node(&Views { cluster, .. }: &Views) -> Vec<Finding> {
    let own @ Reporter { name, pgraft, .. } = &cluster.reported_by;
    let is_listed = cluster.members.iter().chain(&cluster.witnesses).any(|it| it.id == own.node_id);
    let unarchived = own.unarchived_wal.as_ref().filter(|_| !is_listed);
    let mut all = Vec::from_iter(unarchived.map(|first| found::Unarchived(name, first)));
    if pgraft.state == Some(NodeState::Removed) {
        all.push(found::Removed(name, after_colon(&pgraft.last_error)));
    } else if cluster.has_quorum {
        let is_stranger = pgraft.state.is_none() && !is_listed;
        all.extend(is_stranger.then(|| found::NotMember(name, own.node_id)));
    } else {
        all.extend(pgraft.node_problems.iter().map(|text| found::OfNode(name, text)));
        all.push(found::LostMajority(match cluster.members.is_empty() {
            true => "after a restore or a loss of raft_data_dir",
            false => "if the majority is lost for good",
        }));
    }
    all
}

/// The findings that say why a member is [`Impairment::Unusable`], and that concern its clients.
pub fn lacks_for_clients(finding: &Finding) -> bool {
    use Problem::{MissingLibrary, MissingPackages, UnusableDatabase};
    matches!(finding.kind, MissingLibrary | MissingPackages | UnusableDatabase)
}

#[cfg(test)]
mod tests;
