//! What would happen if a standby became the primary now. The doctor, dry runs, switchovers and
//! restarts all ask here, so none overlooks what another knows.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use pgraft::config::Config;
use pgraft::repair::site::Until;

use super::cluster::COMMITS_WAIT;
use super::confirmers::{commits_alone, confirms, lacks_confirmers, lacks_named, needed};
use super::findings::{full_disk, resume_replay};
use super::plan::losses::{self, Slots};
use crate::model::cluster::Cluster;
use crate::model::finding::Finding;
use crate::model::member::Member;
use crate::observe::in_force::InForce;

const LOGIN_ADVICE: &str = "Check the network, its pg_hba.conf, and the password for replication.";

pub const MORE_CONFIRMERS: &str =
    "Let another standby confirm commits, or set synchronous_mode_strict = false.";

pub const NAMED_ADVICE: &str =
    "Remove synchronous_standby_names there, and set synchronous_mode instead.";

/// What a server has said about itself.
#[derive(Clone, Debug, Default)]
pub struct Outlook {
    /// The WAL senders that clients other than members leave.
    pub free_senders: u64,
    /// `default_transaction_read_only`
    pub is_read_only: bool,
    /// Whether it archives its WAL as a primary.
    pub archives: bool,
    /// Whether it has more subscriptions than workers for them.
    pub lacks_workers: bool,
    /// Whether a configuration file has changed since it was read.
    pub has_unloaded_files: bool,
    /// Whether its files would keep it from starting again.
    pub cannot_start: bool,
    /// For the primary of the other site: why it would not restart as a standby.
    pub restart_obstacle: Option<String>,
    pub settings: InForce,
    /// `None` if they are unknown.
    pub slots: Option<Slots>,
    /// Why this node could not connect to it as a standby.
    pub login_error: Option<String>,
    /// The nodes whose ramds say that they cannot connect to it as standbys.
    pub refuses: BTreeSet<u32>,
    /// The witnesses with which its node has no contact.
    pub missed_witnesses: BTreeSet<u32>,
}

#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The servers that have answered, by their nodes.
    pub servers: BTreeMap<u32, Outlook>,
    /// Whether only standbys in other zones confirm commits.
    pub spans_zones: bool,
}

/// From the least serious one on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Its owner has accepted the loss for each crash.
    Expected,
    /// Something is lost, or works no longer.
    Loss,
    /// A slot is lost. A plan has it in its list of what it destroys.
    Destruction,
    /// No client can commit.
    Outage,
}

/// The consequences, the most serious one first. Their texts have no numbers that change often,
/// because a user confirms them.
pub fn of(cluster: &Cluster, facts: &Facts, next: &Member) -> Vec<(Severity, Finding)> {
    use Severity::{Destruction, Expected, Loss, Outage};
    let (name, mut found) = (&next.name, Vec::new());
    let mut add = |severity, problem: String, advice: &str| {
        found.push((severity, Finding::new(problem, advice)));
    };
    let primary = cluster.primary_id.and_then(|id| facts.servers.get(&id));
    let needed = cluster.standbys_needed.filter(|_| cluster.is_strict).unwrap_or(0);
    let followers = cluster.members.iter().filter(|it| it.roles.replicate_from.is_none());
    let followers = Vec::from_iter(followers.filter(|it| it.id != next.id));
    let count = followers.len() as u64;
    match facts.servers.get(&next.id) {
        // Standbys cannot be expected to reach a running server that ramd cannot reach.
        None => add(
            if needed > 0 && next.is_up() { Outage } else { Loss },
            format!("the server of {name} does not answer"),
            "Check its listen_addresses and its pg_hba.conf.",
        ),
        Some(own) if own.free_senders < count.max(needed) => add(
            if own.free_senders < needed { Outage } else { Loss },
            format!("as the primary, {name} would have too few WAL senders for the standbys"),
            "End other clients in its pg_stat_replication, or raise max_wal_senders.",
        ),
        Some(Outlook { login_error: Some(error), .. }) => add(
            if needed > 0 { Outage } else { Loss },
            format!("a standby cannot connect to {name}: {error}"),
            LOGIN_ADVICE,
        ),
        Some(own) => {
            let refused = followers.iter().filter(|it| own.refuses.contains(&it.id));
            let names = Vec::from_iter(refused.map(|it| it.name.as_str()));
            // During a pause, ramd does not make a standby of the former primary.
            let stays = |it: &Member| cluster.pause && Some(it.id) == cluster.primary_id;
            let able = followers.iter().filter(|it| !own.refuses.contains(&it.id) && !stays(it));
            let able = able.filter(|it| confirms(it, next, facts.spans_zones));
            if !names.is_empty() {
                add(
                    if (able.count() as u64) < needed { Outage } else { Loss },
                    format!("{} cannot connect to {name} as a standby", names.join(", ")),
                    LOGIN_ADVICE,
                );
            }
        }
    }
    if next.has_recovery_target {
        let problem = format!("{name} has a recovery target, which prevents its promotion");
        add(Outage, problem, "Remove that setting, and restart the server.");
    }
    let is_read_only = |server: &Outlook| server.is_read_only;
    // The fence makes a demoted primary read-only.
    if !next.is_promoted
        && facts.servers.get(&next.id).is_some_and(is_read_only)
        && !primary.is_some_and(is_read_only)
    {
        add(
            Outage,
            format!("as the primary, {name} would be read-only"),
            "Turn default_transaction_read_only off there. A standby does not need it.",
        );
    }
    let own = facts.servers.get(&next.id);
    if primary.is_some_and(|it| it.archives) && own.is_some_and(|it| !it.archives) {
        add(
            Loss,
            format!("as the primary, {name} would not archive its WAL"),
            "Set archive_mode and archive_command there.",
        );
    }
    if own.is_some_and(|it| it.lacks_workers) {
        let problem =
            format!("as the primary, {name} would have too few workers for subscriptions");
        add(Loss, problem, "Raise max_logical_replication_workers there.");
    }
    // A witness that is down is no reason to prefer the present primary.
    let witnesses = cluster.witnesses.iter().filter(|it| it.reachable == Some(true));
    for witness in
        witnesses.filter(|it| own.is_some_and(|own| own.missed_witnesses.contains(&it.id)))
    {
        let problem = format!("as the primary, {name} would lack the vote of {}", witness.name);
        add(Loss, problem, "Check the network and the firewalls.");
    }
    if own.is_some_and(|it| it.has_unloaded_files) {
        let problem = format!("{name} would load configuration files that have changed");
        add(Loss, problem, "See pgraftctl doctor.");
    }
    let former = cluster.primary_id.and_then(|id| cluster.member(id));
    if let Some(former) = former.filter(|_| primary.is_some_and(|it| it.cannot_start)) {
        add(
            if cluster.cost_of_stopping(former.id) == Some(COMMITS_WAIT) { Outage } else { Loss },
            format!("{} would not start again as a standby", former.name),
            "See pgraftctl doctor.",
        );
    }
    let settings = own.zip(primary).map(|(own, it)| own.settings.differences(&it.settings));
    if let Some(names) = settings.filter(|names| !names.is_empty()) {
        add(
            Loss,
            format!("{name} differs from the primary in {}", names.join(", ")),
            "Give all servers one value, for example by pgraftctl config copy --from NODE. If a \
             difference is intended, set it with pgraftctl config set --node.",
        );
    }
    if lacks_named(cluster, next, None) {
        let may_follow = next.named_standbys.as_ref().is_some_and(|named| named.names_others);
        add(
            if may_follow && !cluster.is_standby_site() { Loss } else { Outage },
            format!(
                "commits on {name} would wait for the standbys in its synchronous_standby_names"
            ),
            match cluster.pause {
                true => "First run `pgraftctl resume`, or change that setting.",
                false => NAMED_ADVICE,
            },
        );
    }
    if cluster.is_synchronous() && !cluster.is_strict && commits_alone(cluster, next) {
        add(Expected, format!("commits on {name} would wait for no standby"), "");
    }
    if cascades_from_archive(cluster, next) {
        add(
            Loss,
            format!("{name} may not take over after a crash: its source has only the archived WAL"),
            "Give it another source, or failover priority 0. See pgraftctl node --help.",
        );
    }
    if next.has_full_disk || next.has_full_tablespace {
        add(Loss, full_disk(name), "Enlarge it, or free some space.");
    }
    if next.is_impaired {
        add(Loss, format!("{name} is impaired, and may not take over"), "See pgraftctl status.");
    }
    for slot in lost_slots(cluster, facts, next) {
        let advice = "Start the program that uses the slot, and let it catch up, or drop the slot.";
        add(Destruction, format!("{name} lacks {slot}"), advice);
    }
    found.sort_by_key(|(severity, _)| std::cmp::Reverse(*severity));
    found
}

/// The consequences if the leader of this standby site became the primary. `other` is the primary
/// of the other site.
pub fn of_site(
    cluster: &Cluster,
    mut facts: Facts,
    other: Option<Outlook>,
    config: &Config,
) -> Vec<(Severity, Finding)> {
    /// No member has this id.
    const OTHER: u32 = 0;
    let Some(next) = cluster.primary_id.and_then(|id| cluster.member(id)) else { return vec![] };
    // The plan says that slots do not move.
    let Outlook { is_read_only, archives, restart_obstacle, .. } = other.unwrap_or_default();
    facts.servers.insert(OTHER, Outlook { is_read_only, archives, ..Outlook::default() });
    let standbys_needed = config.needs_standbys().then(|| needed(cluster, config, next) as u64);
    let promoted =
        Cluster { primary_id: Some(OTHER), standbys_needed, is_strict: true, ..cluster.clone() };
    let waits = (config.needs_standbys() && lacks_confirmers(cluster, config, next)).then(|| {
        let problem =
            format!("as the primary, {} would have too few synchronous standbys", next.name);
        let advice = "Start or resume the standbys of this site, and check their roles and zones. \
                      Or set synchronous_mode_strict = false.";
        (Severity::Outage, Finding::new(problem, advice))
    });
    let restart = restart_obstacle.map(|why| {
        let problem = format!("the primary of the other site would not restart: {why}");
        Finding::new(problem, "See pgraftctl doctor on that server.")
    });
    let late = restart.into_iter().chain(late_replay(next)).map(|it| (Severity::Outage, it));
    waits.into_iter().chain(late).chain(of(&promoted, &facts, next)).collect()
}

/// Why the leader of a standby site would get the last WAL of the other site too late. It requests
/// that WAL only after it has replayed what it has.
fn late_replay(leader: &Member) -> Option<Finding> {
    let (name, seconds) = (&leader.name, u64::from(leader.replay_ms) / 1000);
    if leader.held_back {
        let problem = format!("the delay of {name} would hold up a promotion of this site");
        return Some(Finding::with_command(problem, &resume_replay(leader)));
    }
    let problem = format!("before a promotion, {name} would replay WAL for about {seconds} s");
    let advice = "Let it catch up, and end any queries that hold up its replay.";
    (seconds >= Until::Complete(None).timeout().as_secs()).then(|| Finding::new(problem, advice))
}

/// The slots of the primary that `next` is known to lack.
pub fn lost_slots(cluster: &Cluster, facts: &Facts, next: &Member) -> Vec<String> {
    let slots = |id| facts.servers.get(&id)?.slots.as_ref();
    let both = cluster.primary_id.and_then(slots).zip(slots(next.id));
    both.map_or(Vec::new(), |(slots, copies)| losses::of_slots(slots, copies))
}

/// Whether commits on `next` would wait for the present primary, if that is lost. `spans_zones`:
/// only standbys in other zones confirm commits.
pub fn without_primary(cluster: &Cluster, next: &Member, spans_zones: bool) -> Option<Finding> {
    let waits = |primary: &Member, advice: &str| {
        let (next, primary) = (&next.name, &primary.name);
        Finding::new(
            format!("after a failover to {next}, commits would wait for {primary}"),
            advice,
        )
    };
    if cluster.standbys_needed.is_none() {
        let primary = cluster.member(cluster.primary_id?)?;
        let is_needed =
            lacks_named(cluster, next, Some(primary.id)) && !lacks_named(cluster, next, None);
        return is_needed.then(|| waits(primary, NAMED_ADVICE));
    }
    let needed = cluster.standbys_needed.filter(|_| cluster.is_strict)? as usize;
    let able = Vec::from_iter(cluster.members.iter().filter(|it| confirms(it, next, spans_zones)));
    let primary = able.iter().find(|it| Some(it.id) == cluster.primary_id)?;
    let advice = match cluster.members.iter().find(|it| it.lacks_zone && confirms(it, next, false))
    {
        Some(member) => &format!("Run pgraftctl node {} --zone ZONE.", member.name),
        None => MORE_CONFIRMERS,
    };
    (able.len() <= needed).then(|| waits(primary, advice))
}

/// Whether a standby has received nothing for seconds, although its source should have more.
pub fn misses_wal(cluster: &Cluster, member: &Member) -> bool {
    (member.is_cut_off && member.lag > Some(0))
        && (cluster.has_quorum && !cascades_from_archive(cluster, member))
}

/// Whether the member's WAL passes through another standby that follows only the archive.
fn cascades_from_archive(cluster: &Cluster, member: &Member) -> bool {
    let source_of = |standby: &&Member| {
        let name = standby.roles.replicate_from.as_ref()?;
        cluster.members.iter().find(|it| it.name == *name && !it.is_primary())
    };
    let mut sources = successors(source_of(&member), source_of).take(cluster.members.len());
    sources.any(|it| it.roles.replicate_from.as_deref() == Some("archive"))
}

#[cfg(test)]
mod tests {
    use super::Severity::{Destruction, Loss, Outage};
    use super::*;
    use crate::model::member::{RoleValues, State};

    #[test]
    fn a_candidate_whose_wal_comes_from_the_archive_is_reported() {
        for (first, is_reported) in [(None, false), (Some("archive"), true)] {
            let members = [(1, first), (2, Some("db1")), (3, Some("db2"))].map(|(id, source)| {
                let mut member = Member { id, name: format!("db{id}"), ..Member::default() };
                member.roles.replicate_from = source.map(str::to_owned);
                member
            });
            let cluster = Cluster { members: members.into(), ..Cluster::default() };
            let found = of(&cluster, &Facts::default(), &cluster.members[2]);
            assert_eq!(format!("{found:?}").contains("only the archived WAL"), is_reported);
        }
    }

    #[test]
    fn a_switchover_may_leave_commits_without_a_standby() {
        for (synchronous, is_reported) in [(true, false), (false, true)] {
            let mut members = [1, 2].map(|id| Member { id, ..Member::default() });
            members[0].roles.synchronous = Some(synchronous);
            let cluster =
                Cluster { members: members.into(), standbys_needed: Some(1), ..Cluster::default() };
            let found = of(&cluster, &Facts::default(), &cluster.members[1]);
            assert_eq!(format!("{found:?}").contains("wait for no standby"), is_reported);
        }
    }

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
    fn a_running_server_that_does_not_answer_would_have_no_synchronous_standby() {
        let next = Member { state: State::Streaming, ..Member::default() };
        for (standbys_needed, expected) in [(None, Loss), (Some(1), Outage)] {
            let cluster = Cluster { standbys_needed, is_strict: true, ..Cluster::default() };
            assert_eq!(of(&cluster, &Facts::default(), &next)[0].0, expected);
        }
    }

    #[test]
    fn a_consequence_is_an_outage_only_if_no_client_can_commit() {
        type Change = fn(&mut Outlook, &mut Outlook, &mut Facts);
        fn one_slot() -> Option<Slots> {
            Some([("barman".to_owned(), Default::default())].into())
        }
        let cases: [(Change, _, _); 13] = [
            (|_, _, _| {}, None, None),
            (|old, _, _| old.archives = true, Some(Loss), Some(Loss)),
            (|_, next, _| next.lacks_workers = true, Some(Loss), Some(Loss)),
            (|_, next, _| next.archives = true, None, None),
            (|_, next, _| next.has_unloaded_files = true, Some(Loss), Some(Loss)),
            (|_, next, _| next.free_senders = 0, Some(Loss), Some(Outage)),
            (|_, next, _| next.free_senders = 1, Some(Loss), Some(Loss)),
            (|_, next, _| next.login_error = Some("no entry".into()), Some(Loss), Some(Outage)),
            (|_, next, _| next.refuses = [3].into(), Some(Loss), Some(Loss)),
            (|_, next, _| next.refuses = [1, 3].into(), Some(Loss), Some(Outage)),
            (|_, next, _| next.is_read_only = true, Some(Outage), Some(Outage)),
            (|old, next, _| (old.is_read_only, next.is_read_only) = (true, true), None, None),
            (|old, _, _| old.slots = one_slot(), Some(Destruction), Some(Destruction)),
        ];
        for (at, (change, asynchronous, synchronous)) in cases.into_iter().enumerate() {
            let healthy =
                Outlook { free_senders: 10, slots: Some(Slots::new()), ..Outlook::default() };
            let (mut old, mut next, mut facts) = (healthy.clone(), healthy, Facts::default());
            change(&mut old, &mut next, &mut facts);
            facts.servers = [(1, old), (2, next)].into();
            let worst = |standbys_needed| {
                let members = Vec::from([1, 2, 3].map(|id| Member { id, ..Member::default() }));
                let (primary_id, is_strict) = (Some(1), true);
                let cluster = Cluster {
                    members,
                    primary_id,
                    standbys_needed,
                    is_strict,
                    ..Cluster::default()
                };
                of(&cluster, &facts, &cluster.members[1]).first().map(|(severity, _)| *severity)
            };
            assert_eq!((worst(None), worst(Some(1))), (asynchronous, synchronous), "case {at}");
        }
    }

    #[test]
    fn a_site_is_not_promoted_while_its_replay_would_outlast_the_command() {
        let is_late = |replay_ms| late_replay(&Member { replay_ms, ..Member::default() }).is_some();
        assert_eq!([0, 14_999, 15_000].map(is_late), [false, false, true]);
    }
}
