//! The answer to the first question in an incident: can clients write, and if not, what helps?

use pgraft::cluster::ranking::Occasion;
use pgraft::cluster::{DAMAGED_WAL, Impairment};
use pgraft::node::LACKS_CONFIRMED_WAL;
use pgraft::primary::goal::{NO_ROLES, STUCK};
use pgraft::server::OWN_WAL;
use pgraft::server::reconciler::{OVERRIDDEN, not_vouched};
use pgraft::shmem::NodeState;

use super::confirmers::{awaited_replay, commits_alone, confirms};
use super::findings;
use super::member::{NO_CONSENSUS, NO_WAL};
use super::successor::{
    ON_REQUEST, QUORUM_LOSS, RETURN_LOSS, best, is_former_primary, is_unheard_with_more,
    lacks_only_logins,
};
use crate::model::cluster::{Cluster, Verdict, Writes};
use crate::model::finding::Finding;
use crate::model::member::{Member, State};
use crate::model::reporter::{Help, Pgraft};
use crate::observe::page::PageError;
use crate::observe::probe::ALL_ROLES;

const WAIVED: &str = ", but only because synchronous_commit is off or local; otherwise, ";

impl Verdict {
    /// `pgraft` is the status of the node that knows most of the cluster.
    pub fn of(cluster: &Cluster, pgraft: &Pgraft) -> Verdict {
        if let Some(member) = writer(cluster).filter(|_| !cluster.is_standby_site()) {
            let node_id = Some(member.id);
            if let Some((why, command)) = why_commits_wait(cluster, pgraft, member) {
                let (writes, text) = match is_waived(cluster, member) {
                    true => (Writes::Ok, format!("Writes OK on {}{WAIVED}{why}", member.name)),
                    false => (Writes::None, format!("NO WRITES: {why}")),
                };
                return Verdict { writes, node_id, text, command };
            }
            if let Some(why) = why_unknown(cluster, member) {
                let text = format!("WRITES UNKNOWN: {why}");
                let command = findings::DOCTOR.to_owned();
                return Verdict { writes: Writes::Unknown, node_id, text, command };
            }
            let mut text = format!("Writes OK on {}", member.name);
            if member.is_stopping {
                text += ", but only in open sessions, because it is being shut down";
                let command = format!("pgraftctl restart {}  # ends these sessions", member.name);
                return Verdict { writes: Writes::Ok, node_id, text, command };
            }
            if let Some(standby) = awaited_replay(cluster, member) {
                let name = &standby.name;
                text += &format!(", but commits with remote_apply wait for the replay on {name}");
                let command = findings::release_replay(standby);
                return Verdict { writes: Writes::Ok, node_id, text, command };
            }
            if member.is_read_only {
                text += ", but only in sessions that turn default_transaction_read_only off";
            } else if member.has_full_disk {
                text += ", but its disk is full, so those that need more space fail";
            } else if member.has_full_tablespace {
                text += ", but a tablespace is full, so those that need more space there fail";
            }
            // Such a primary stays if too few standbys work, but cannot be used to repair them.
            let next = best(cluster, Occasion::Switchover, None)
                .filter(|_| member.has(Impairment::DiskFailed));
            let command = next.map(|it| format!("pgraftctl switchover --to {}", it.name));
            return Verdict {
                writes: Writes::Ok,
                node_id,
                text,
                command: command.unwrap_or_default(),
            };
        }
        let (is_known, why, command) = why_none(cluster, pgraft);
        let (writes, prefix) = match is_known {
            true => (Writes::None, "NO WRITES"),
            false => (Writes::Unknown, "WRITES UNKNOWN"),
        };
        Verdict { writes, node_id: None, text: format!("{prefix}: {why}"), command }
    }
}

/// What to do next, if anything is wrong.
pub fn next_step(cluster: &Cluster) -> Option<String> {
    let verdict = &cluster.verdict;
    let first = cluster.findings.iter().find(|finding| !finding.command.is_empty());
    match verdict.writes {
        _ if !verdict.command.is_empty() => Some(verdict.command.clone()),
        _ if cluster.is_standby_site() => first.map(Finding::line),
        Writes::Ok => first.map(Finding::line),
        _ => Some(
            first
                .filter(|_| !cluster.has_quorum)
                .map_or(findings::WATCH, |first| &first.command)
                .to_owned(),
        ),
    }
}

/// Whether commits end on `primary` by default, even if no standby confirms them.
fn is_waived(cluster: &Cluster, primary: &Member) -> bool {
    let cannot_write = primary.has(Impairment::WalStalled) || primary.has(Impairment::DiskFailed);
    cluster.waivers.iter().any(|it| it == ALL_ROLES) && !cannot_write
}

/// Why no commit ends on a `primary` whose fence is open, and the command that helps.
fn why_commits_wait(
    cluster: &Cluster,
    pgraft: &Pgraft,
    primary: &Member,
) -> Option<(String, String)> {
    let name = &primary.name;
    // pgraft does not see the progress of a standby that is cut off only from Raft.
    let is_unseen = |it: &Member| {
        (it.state, it.reachable, it.confirms_commits) == (State::Streaming, Some(false), Some(true))
    };
    let may_be_stuck = primary.awaited_lsn.is_some() || !cluster.members.iter().any(is_unseen);
    let stops = |it: &&String| (*it == STUCK && may_be_stuck) || NO_ROLES.contains(&it.as_str());
    if let Some(standby) = awaited_standby(cluster, pgraft, primary) {
        let mut why = format!("commits on {name} wait for a standby");
        let is_excluded = |it: &&Member| it.is_standby() && !confirms(it, primary, false);
        if let Some(other) = cluster.members.iter().filter(|it| it.is_up()).find(is_excluded) {
            why += &format!(", and the roles of {} do not let it confirm them", other.name);
        }
        match standby.state {
            // The standby runs, so a link is broken. `pgraftctl doctor` finds out which.
            State::Streaming if standby.reachable == Some(false) => {
                Some((why, findings::DOCTOR.to_owned()))
            }
            State::Unreachable => {
                let command = findings::command(standby);
                Some((why, command + "; if it is lost for good: docs/operations/lost.md"))
            }
            _ if standby.has_full_disk => Some((why, findings::free_space(standby))),
            _ => Some((why, findings::command_in(cluster, standby))),
        }
    } else if let Some(why) = pgraft.server_problems.iter().find(stops) {
        let standbys = cluster.members.iter().filter(|it| it.is_standby());
        let standby = standbys.min_by_key(|it| it.confirms_commits != Some(true));
        let command = match standby.filter(|_| why == STUCK) {
            // Its log does not show a blocked port.
            Some(it) if it.state == State::Streaming && !it.holds_replay() => {
                findings::DOCTOR.to_owned()
            }
            Some(it) => findings::command(it),
            None => missing_role(cluster, primary, why),
        };
        Some((format!("on {name}, {why}"), command))
    } else if primary.state == State::Rejecting && primary.has(Impairment::DiskFailed) {
        Some((format!("the disk of {name} has failed"), findings::command(primary)))
    } else if primary.has(Impairment::WalStalled) {
        let command = format!("{} {name}  # and check the disk of its pg_wal", findings::LOGS);
        Some((format!("{name} cannot write WAL"), command))
    } else if cluster.lacks_named_standbys && cluster.standbys_needed.unwrap_or(0) == 0 {
        let whom = match primary.named_standbys {
            Some(_) => "the standbys in its synchronous_standby_names",
            // pgraft has named the standbys, but the log does not have the rule for commits yet.
            None => "a standby",
        };
        Some((format!("commits on {name} wait for {whom}"), missing_named(cluster, primary)))
    } else if lack_awaited_wal(cluster, primary)
        || (cluster.has_asked_primary && cluster.lacks_named_standbys)
    {
        Some((format!("commits on {name} wait for a standby"), findings::DOCTOR.to_owned()))
    } else {
        let standby = awaited_replay(cluster, primary).filter(|_| primary.awaits_replay)?;
        let why = format!(
            "commits on {name} wait for the replay on {}, because synchronous_commit is \
             remote_apply",
            standby.name
        );
        Some((why, findings::release_replay(standby)))
    }
}

/// The command to advise if a standby in the `synchronous_standby_names` of `primary` does not
/// stream.
fn missing_named(cluster: &Cluster, primary: &Member) -> String {
    let is_missed = |it: &&Member| {
        let is_named = primary.named_standbys.as_ref().is_none_or(|own| own.includes(it.id));
        it.id != primary.id && is_named && it.state != State::Streaming
    };
    match cluster.members.iter().filter(is_missed).min_by_key(|it| it.repair.is_some()) {
        Some(missed) if missed.state == State::Running && missed.roles.apply_delay_ms > Some(0) => {
            findings::resume_replay(missed)
        }
        Some(missed) => findings::command_in(cluster, missed),
        None if primary.named_standbys.is_none() => findings::DOCTOR.to_owned(),
        None => format!(
            "psql -c 'SHOW synchronous_standby_names'  # on {}; connect these, or change it",
            primary.name
        ),
    }
}

/// The command that lets a standby confirm the commits of `primary`. `why` is one of [`NO_ROLES`].
fn missing_role(cluster: &Cluster, primary: &Member, why: &str) -> String {
    let standbys = || cluster.members.iter().filter(|member| member.id != primary.id);
    let without_zone = [primary].into_iter().chain(standbys()).find(|it| it.roles.zone.is_none());
    match (without_zone, standbys().find(|it| it.roles.synchronous == Some(false))) {
        (Some(Member { name, .. }), _) if why == NO_ROLES[1] => {
            format!("pgraftctl node {name} --zone ZONE  # the zone in which {name} is")
        }
        (_, Some(Member { name, .. })) => format!("pgraftctl node {name} --synchronous on"),
        _ if why == NO_ROLES[1] => {
            "pgraftctl config set synchronous_zones=1  # or use a standby in another zone"
                .to_owned()
        }
        _ if let Some(delayed) = standbys().find(|it| it.roles.apply_delay_ms > Some(0)) => {
            findings::resume_replay(delayed) + "  # or add a standby"
        }
        _ if let Some(Member { name, .. }) =
            standbys().find(|it| it.roles.replicate_from.is_some()) =>
        {
            format!("pgraftctl node {name} --replicate-from primary")
        }
        _ => "pgraftctl node --help".to_owned(),
    }
}

/// The server that accepts writes. The answer of a former primary may be a moment old. If the ramd
/// of the primary does not answer, pgraft's own reports count: the primary leads, and a majority
/// follows it.
pub(super) fn writer(cluster: &Cluster) -> Option<&Member> {
    let accepts = |member: &&Member| member.accepts_writes == Some(true);
    let leads = |member: &&Member| {
        member.accepts_writes.is_none()
            && member.is_primary()
            && member.is_promoted
            && member.raft_leader
            && cluster.has_quorum
    };
    let named = cluster.primary_id.and_then(|id| cluster.member(id));
    let members = || named.into_iter().chain(&cluster.members);
    members().find(accepts).or_else(|| members().find(leads))
}

/// Whether too few standbys have received a commit that waits on `primary`. pgraft does not
/// report that for the administrator's own `synchronous_standby_names`.
fn lack_awaited_wal(cluster: &Cluster, primary: &Member) -> bool {
    let Some(lsn) = primary.awaited_lsn else { return false };
    // The link may have broken between the commit and its confirmation.
    let has =
        |it: &&Member| it.id != primary.id && it.shared_wal_end() >= Some(lsn) && !it.is_cut_off;
    let have = cluster.members.iter().filter(has);
    match (cluster.standbys_needed.filter(|needed| *needed > 0), &primary.named_standbys) {
        (Some(needed), _) => {
            (have.filter(|it| it.confirms_commits == Some(true)).count() as u64) < needed
        }
        // Other standbys, such as subscribers, may be connected and confirm nothing.
        (None, Some(_)) if !primary.awaits_replay => true,
        (None, Some(named)) => have.filter(|it| named.includes(it.id)).count() < named.count.max(1),
        (None, None) => false,
    }
}

/// Why it cannot be told whether commits end on a `primary` whose fence is open.
fn why_unknown(cluster: &Cluster, primary: &Member) -> Option<String> {
    let name = &primary.name;
    if primary.state == State::Hung {
        Some(format!(
            "{name}, the primary, does not answer; sessions that are open may still write"
        ))
    } else if primary.accepts_writes.is_none() && has_lost_confirmers(cluster) {
        Some(format!(
            "the ramd of {name} does not answer, and commits may wait for a standby that is cut off"
        ))
    } else if primary.accepts_writes.is_none()
        && (cluster.is_strict && cluster.standbys_needed > Some(0))
        && commits_alone(cluster, primary)
    {
        Some(format!(
            "the ramd of {name} does not answer, and the roles let no standby confirm commits"
        ))
    } else if (primary.accepts_writes.is_none() && !cluster.has_asked_primary)
        && cluster.is_synchronous()
        && !cluster.members.iter().all(Member::is_up)
    {
        Some(format!("{name} cannot be asked, and commits may wait for a standby that is down"))
    } else {
        None
    }
}

/// Whether commits may need standbys that are cut off from a primary whose ramd does not answer.
fn has_lost_confirmers(cluster: &Cluster) -> bool {
    // Its own `synchronous_standby_names` is unknown, but usually all servers have one, or none.
    if cluster.members.iter().any(|member| member.named_standbys.is_some()) {
        return cluster.members.iter().any(|it| it.is_cut_off || it.reachable == Some(false));
    }
    let standbys = cluster.members.iter().filter(|member| member.confirms_commits == Some(true));
    let (lost, others): (Vec<&Member>, _) =
        standbys.partition(|it| it.is_cut_off || !it.is_up() || it.reason == NO_WAL);
    cluster.is_strict && !lost.is_empty() && Some(others.len() as u64) < cluster.standbys_needed
}

/// The synchronous standby for which commits wait, if any. Commits are taken to wait if pgraft and
/// the ramds both count too few standbys, or if the ramd of `primary` has seen a waiting commit.
fn awaited_standby<'a>(
    cluster: &'a Cluster,
    pgraft: &Pgraft,
    primary: &Member,
) -> Option<&'a Member> {
    let standbys = cluster.members.iter().filter(|member| member.confirms_commits == Some(true));
    let (streaming, missing): (Vec<&Member>, _) = standbys.partition(|member| {
        member.state == State::Streaming
            && !pgraft.server_problems.contains(&not_vouched(member.id))
            // Its WAL receiver notices a broken link only after `wal_receiver_timeout`.
            && !(primary.awaited_lsn.is_some() && member.reachable == Some(false))
    });
    let are_too_few = Some(streaming.len() as u64) < cluster.standbys_needed;
    let waits = primary.awaited_lsn.is_some()
        || cluster.lacks_standbys && are_too_few
        || cluster.lacks_named_standbys && cluster.standbys_needed > Some(0);
    // Prefer the standby that can return soonest: one that only needs a start, then one that is
    // being repaired or cannot connect, and last one whose machine is lost.
    let effort = |it: &&Member| {
        (it.state != State::Stopped, it.repair.is_some(), it.start_is_retried, it.reason != NO_WAL)
    };
    missing.into_iter().min_by_key(effort).filter(|_| waits)
}

/// The command that brings a majority back. `start` is the one for a stopped server, if any.
fn regain_majority(cluster: &Cluster, start: String) -> String {
    let find = |error: PageError| {
        cluster.members.iter().find(|it| findings::lacks_page(it, error.clone()))
    };
    let are_all_up = cluster.members.iter().chain(&cluster.witnesses).all(Member::is_up);
    match (find(PageError::NotStarted), find(PageError::NotInitialized)) {
        _ if !start.is_empty() => start,
        (Some(member), _) => findings::command(member),
        (None, Some(Member { name, .. })) if are_all_up => {
            format!("pgraftctl recover  # if the raft_data_dir of {name} is mounted, but lost")
        }
        _ => start,
    }
}

/// Whether it is certain that no server accepts writes, why, and the command that helps.
fn why_none(cluster: &Cluster, pgraft: &Pgraft) -> (bool, String, String) {
    let (reason, help) =
        pgraft.no_primary.as_ref().map_or(("", Help::None), |(why, help)| (why, *help));
    let is_stopped = |member: &&Member| member.state == State::Stopped;
    // One that waits for a user comes before those that ramd takes care of.
    let stopped = cluster.members.iter().filter(is_stopped);
    let stopped = stopped.min_by_key(|member| (member.repair.is_some(), member.start_is_retried));
    let start = || stopped.map_or(String::new(), findings::command);
    let may_start = stopped.is_some_and(|member| !member.start_is_retried);
    let down: Vec<String> = cluster
        .members
        .iter()
        .chain(&cluster.witnesses)
        .filter(|member| !member.is_up())
        .map(Member::describe_state)
        .collect();
    let down = if down.is_empty() { String::new() } else { format!("; {}", down.join(", ")) };
    let is_any_unknown = cluster.members.iter().any(|member| member.state == State::Unknown);
    if cluster.members.is_empty() {
        return (false, "the cluster has not been formed".to_owned(), String::new());
    }
    if pgraft.state == Some(NodeState::Removed) {
        return (false, "this node was removed from the cluster".to_owned(), String::new());
    }
    if cluster.lacks_integration() {
        return (false, findings::NO_INTEGRATION.to_owned(), findings::TURN_ON.to_owned());
    }
    if cluster.term.is_none() {
        // The only server has no fence, also after `pgraft_stop()`.
        let may_write = cluster.members.len() == 1
            && findings::lacks_page(&cluster.members[0], PageError::NotStarted);
        let why = format!("pgraft runs on no node that answers{down}");
        return (!is_any_unknown && !may_write, why, regain_majority(cluster, start()));
    }
    if !cluster.has_quorum {
        // The nodes that do not answer may be a majority that works.
        let silent = cluster.members.iter().filter(|member| member.accepts_writes.is_none());
        let (silent, witnesses) = (silent.count(), cluster.witnesses.len());
        // Without the log, ramd knows only the servers that it remembers, and no witnesses.
        let may_lack_members = pgraft.state.is_some_and(|state| state != NodeState::Member);
        let may_be_majority = silent + witnesses > (cluster.members.len() + witnesses) / 2
            || (may_lack_members && silent > 0);
        let (is_known, why) = match may_be_majority {
            true => (false, "no majority of the nodes can be reached from here"),
            false => (true, "no majority of the nodes can reach each other"),
        };
        return (is_known, format!("{why}{down}"), regain_majority(cluster, start()));
    }
    let Some(primary) = cluster.primary_id.and_then(|id| cluster.member(id)) else {
        let (why, command) = without_primary(cluster, reason, help, may_start.then(start));
        return (true, why, command);
    };
    let name = &primary.name;
    if let Some(site) = cluster.site.as_ref().filter(|site| site.follows()) {
        let source = if site.other.is_empty() {
            "an archive".to_owned()
        } else {
            format!("site {}", site.other)
        };
        let is_connected = primary.state == State::Streaming && !site.link.diverged;
        let is_following = if site.streams { is_connected } else { primary.is_up() };
        let follows = if is_following { "follows" } else { "should follow" };
        let why = format!("this is a standby site, in which {name} {follows} {source}");
        return (true, why, String::new());
    }
    if primary.state == State::Stopped
        && primary.start_is_retried
        && primary.is_promoted
        && primary.raft_leader
    {
        let why = format!("{name} runs as the primary, but its ramd does not find that server");
        let command = format!("{} {name}  # check postgresql_data_directory", findings::LOGS);
        return (false, why, command);
    }
    if primary.is_up() {
        let is_stopped = findings::lacks_page(primary, PageError::NotStarted);
        let stays_out = is_stopped || findings::lacks_page(primary, PageError::NotInitialized);
        let why = match pgraft.last_error.as_str() {
            "" if stays_out => format!("{name}, the primary, {}", primary.reason),
            "" => format!("{name} is becoming the primary, or hands the role over"),
            reason => reason.to_owned(),
        };
        let takes_over = !cluster.pause && best(cluster, Occasion::Failover, None).is_some();
        // After a crash in its promotion, it runs as a standby, and may be chosen again.
        let command = match help {
            _ if primary.is_promoted && why.contains(OVERRIDDEN) => {
                format!("pgraftctl restart {name} --in-place  # without that option")
            }
            _ if primary.is_promoted => String::new(),
            _ if why.contains(DAMAGED_WAL) => {
                format!("{} {name}  # docs/failover.md#damaged-wal", findings::LOGS)
            }
            // By default, a restore pauses at its target.
            _ if primary.holds_replay() => findings::resume_replay(primary),
            Help::None if takes_over || !stays_out => String::new(),
            _ if is_stopped => findings::command(primary),
            _ if may_start => start(),
            _ if primary.reason.starts_with(NO_CONSENSUS) => replace_running(cluster, primary),
            _ => "pgraftctl failover".to_owned(),
        };
        return (true, why, command);
    }
    // The leader refuses to promote a standby that has lost WAL, even on request.
    let mut able = cluster.clone();
    able.members.retain(|it| !reason.contains(&format!("node {}: {LACKS_CONFIRMED_WAL}", it.id)));
    let next = [&able, cluster].into_iter().find_map(|it| best(it, Occasion::Failover, ON_REQUEST));
    let failover = manual_failover(cluster, next);
    let is_all_down = cluster.members.iter().all(|member| !member.is_up());
    let why = match reason {
        _ if cluster.pause => {
            format!("{name}, the primary, is {}, and automatic failover is paused", primary.state)
        }
        "" if is_all_down => {
            format!("{name}, the primary, is {}, and no standby runs", primary.state)
        }
        "" => format!("{name}, the primary, is {}; a standby takes over", primary.state),
        reason => reason.to_owned(),
    };
    let awaited = pgraft.awaited_id.and_then(|id| cluster.member(id)).filter(is_stopped);
    // While automatic failover is paused or off, the leader does not check for missing commits.
    let is_uncovered = (cluster.pause || help != Help::None) && may_lack_commits(cluster);
    let is_lossy = help == Help::Start || is_uncovered;
    let command = match (cluster.pause, primary.state, help) {
        _ if let Some(awaited) = awaited => findings::command(awaited),
        (_, State::Stopped, _) if findings::missing_location(primary).is_some() => {
            findings::command(primary)
        }
        (_, State::Stopped, _) if is_all_down && !primary.start_is_retried => {
            findings::command(primary)
        }
        _ if primary.is_stopping && (cluster.pause || help != Help::None) => {
            findings::command(primary)
        }
        _ if is_all_down && stopped.is_some() => start(),
        // It was rolled back, and never starts again.
        (true, ..) if primary.reason.contains(OWN_WAL) && next.is_some() => failover.clone(),
        (true, State::Stopped, _) | (_, State::Stopped, Help::Start) => findings::command(primary),
        // A stopped standby may have the commits that a failover would lose.
        (false, _, Help::Start) if stopped.is_some() => start(),
        // It recovers, perhaps from a backup that an administrator restores.
        (true, State::Rejecting, _) | (false, _, Help::None) => String::new(),
        _ if (next.is_none() || is_uncovered) && may_start => start(),
        _ => keep_last_commits(cluster).unwrap_or_else(|| failover.clone()),
    };
    // The server that is awaited may never start again.
    if is_lossy && command.starts_with(findings::LOGS) && !failover.is_empty() {
        return (true, why, format!("{command}  # or accept the loss: {failover}"));
    } else if is_lossy && cluster.synchronous_mode && next.is_some() && command == failover {
        return (true, why, format!("{command}  # {QUORUM_LOSS}, so try to start {name} first"));
    } else if is_all_down && command.starts_with(findings::LOGS) {
        return (
            true,
            why,
            format!("{command}  # if no server can start: docs/operations/lost.md"),
        );
    }
    (true, why, command)
}

/// The command to advise if the server of `primary` runs, but its consensus does not. A failover is
/// advised only to a standby that has the WAL of that server, or is receiving it.
fn replace_running(cluster: &Cluster, primary: &Member) -> String {
    // Without consensus, the server commits nothing, although it writes WAL.
    let end = cluster.primary_location.or(primary.wal_end);
    let has_wal = |it: &Member| end.is_some() && it.wal_end >= end;
    let gets_wal = |it: &&Member| {
        (it.is_standby() && it.repair.is_none() && !it.has_diverged())
            && (it.state == State::Streaming || has_wal(it))
    };
    let next = best(cluster, Occasion::Failover, ON_REQUEST).filter(gets_wal);
    let mut standbys = cluster.members.iter().filter(gets_wal);
    let name = &primary.name;
    match (next, standbys.find(|it| it.roles.failover_priority == Some(0))) {
        (Some(next), _) if !has_wal(next) => {
            format!("pgraftctl failover --to {}  # when it has the WAL of {name}", next.name)
        }
        (Some(next), _) => format!("pgraftctl failover --to {}", next.name),
        (None, Some(other)) => format!("pgraftctl node {} --failover-priority 1", other.name),
        (None, None) => format!(
            "{} {name}  # a failover loses the commits of {name}: \
             docs/operations/lost.md#only-the-primary-has-the-last-commits",
            findings::LOGS
        ),
    }
}

/// Whether all standbys that have confirmed a synchronous commit may be down.
fn may_lack_commits(cluster: &Cluster) -> bool {
    let is_down = |it: &&Member| !it.is_primary() && !it.has_known_wal();
    let down =
        cluster.members.iter().filter(is_down).filter(|it| it.confirms_commits == Some(true));
    let down = down.count() as u64;
    cluster.synchronous_mode && cluster.standbys_needed.is_some_and(|needed| down >= needed)
}

/// The command that replaces a lost primary, if there is one. `next` is the best standby of those
/// that accept logins.
fn manual_failover(cluster: &Cluster, next: Option<&Member>) -> String {
    let locked = cluster.members.iter().filter(|it| lacks_only_logins(it));
    let standby = locked.chain(next).max_by_key(|it| it.shared_wal_end());
    match (standby, cluster.members.iter().find(|it| is_former_primary(it))) {
        // Only the leader knows whether this standby can still be promoted.
        (Some(standby), Some(_)) if standby.has_diverged() => "pgraftctl failover".to_owned(),
        (Some(Member { name, .. }), _) => format!("pgraftctl failover --to {name}"),
        (_, Some(Member { name, .. })) => {
            format!("pgraftctl failover --to {name}  # {RETURN_LOSS}")
        }
        (None, None) if cluster.members.iter().any(|it| it.is_up() && it.has_foreign_timeline) => {
            format!(
                "{}  # if the primary is lost for good: docs/operations/lost.md",
                findings::WATCH
            )
        }
        (None, None) => String::new(),
    }
}

/// The command for a standby that may have the last commits, but can neither be promoted nor send
/// them to another one.
fn keep_last_commits(cluster: &Cluster) -> Option<String> {
    let standbys = || cluster.members.iter().filter(|it| it.is_standby());
    if let Some(Member { name, .. }) = standbys().find(|it| it.is_stopping) {
        return Some(format!("pgraftctl restart {name}  # it may have the last commits"));
    }
    let has_priority = |it: &Member| it.roles.failover_priority != Some(0);
    let foremost = standbys().max_by_key(|it| (it.shared_wal_end(), has_priority(it)))?;
    let next = best(cluster, Occasion::Failover, ON_REQUEST);
    let is_ahead = Some(foremost.shared_wal_end()) > next.map(Member::shared_wal_end);
    if foremost.has_full_disk && is_ahead {
        return Some(findings::free_space(foremost) + ", because it has the last commits");
    }
    if is_ahead && findings::lacks_page(foremost, PageError::NotStarted) {
        return Some(findings::command(foremost) + ", because it has the last commits");
    }
    if let Some(next) = next.filter(|next| is_unheard_with_more(foremost, next)) {
        return Some(format!(
            "{}  # {} has the last commits, but its pgraft does not answer; or accept the loss: \
             pgraftctl failover --to {}",
            findings::DOCTOR,
            foremost.name,
            next.name
        ));
    }
    if foremost.lacks_integration && is_ahead {
        return Some(format!(
            "pgraftctl restart {}  # it has the last commits; first turn \
             postgresql_integration_enabled on there",
            foremost.name
        ));
    }
    let cannot_send = foremost.is_locked_standby() || next.is_none_or(|it| it.held_back);
    (cannot_send && !has_priority(foremost)).then(|| {
        format!("pgraftctl node {} --failover-priority 1  # it has the last commits", foremost.name)
    })
}

/// Why no member is the primary, and the command that helps. `start` is the command that starts a
/// stopped server, if there is one.
fn without_primary(
    cluster: &Cluster,
    reason: &str,
    help: Help,
    start: Option<String>,
) -> (String, String) {
    const REMOVED: &str = "the primary was removed from the cluster";
    let next = best(cluster, Occasion::Failover, ON_REQUEST).filter(|_| help != Help::None);
    match (cluster.primary_id, next) {
        (None, _) => ("no server has been named the primary yet".to_owned(), String::new()),
        _ if cluster.pause => {
            (format!("{REMOVED}, and automatic failover is paused"), "pgraftctl resume".to_owned())
        }
        _ if let (Help::Start, Some(start)) = (help, start) => {
            (format!("{REMOVED}; {reason}"), start)
        }
        _ if let Some(command) = keep_last_commits(cluster).filter(|_| help == Help::Start) => {
            (format!("{REMOVED}; {reason}"), command)
        }
        (_, Some(Member { name, .. })) => {
            let loss = if help == Help::Start { "  # this may lose commits" } else { "" };
            (format!("{REMOVED}; {reason}"), format!("pgraftctl failover --to {name}{loss}"))
        }
        (_, None) => (REMOVED.to_owned(), String::new()),
    }
}

#[cfg(test)]
mod tests;
