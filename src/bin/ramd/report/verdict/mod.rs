//! The answer to the first question in an incident: can a new client log in and commit, and if not,
//! what helps?

mod no_primary;
#[cfg(test)]
mod tests;

use pgraft::cluster::ranking::Occasion;
use pgraft::cluster::{CommitWait, Impairment};

use super::advice::{self, DOCTOR, WATCH};
use super::confirmers::confirms;
use super::problems::refused;
use super::successor::best;
use crate::model::checks::LoginFailure;
use crate::model::cluster::{Cluster, Verdict, Writes};
use crate::model::member::{Member, State, Trouble};
use crate::model::problem::{Finding, found};
use crate::model::reporter::Pgraft;
use crate::observe::probe::ALL_ROLES;

impl Verdict {
    /// `pgraft` is the status of the node that knows most of the cluster.
    pub fn of(cluster: &Cluster, pgraft: &Pgraft) -> Verdict {
        let Some(primary) = writer(cluster).filter(|_| !cluster.is_standby_site()) else {
            return match cluster.major_upgrade.as_ref().filter(|it| it.phase.is_outage()) {
                Some(it) => {
                    let Finding { problem, command, .. } = found::Upgrading(it.from, it.to);
                    Verdict::new(Writes::None, problem, command)
                }
                None => no_primary::verdict(cluster, pgraft),
            };
        };
        let found = [disk, commits, logins].into_iter().find_map(|rule| rule(cluster, primary));
        Verdict { node_id: Some(primary.id), ..found.unwrap_or_else(|| works(cluster, primary)) }
    }

    fn new(writes: Writes, why: impl AsRef<str>, command: impl Into<String>) -> Verdict {
        let prefix = match writes {
            Writes::Ok => "Writes OK on",
            Writes::None => "NO WRITES:",
            Writes::Unknown => "WRITES UNKNOWN:",
        };
        let text = format!("{prefix} {}", why.as_ref());
        Verdict { writes, text, command: command.into(), ..Verdict::default() }
    }
}

/// What to do next, if anything is wrong.
pub fn next_step(cluster: &Cluster) -> Option<String> {
    let verdict = &cluster.verdict;
    let first = cluster.findings.iter().find(|finding| !finding.advice.is_empty());
    let line = |it: &Finding| format!("{}: {}", it.problem, it.advice);
    match verdict.writes {
        _ if !verdict.command.is_empty() => Some(verdict.command.clone()),
        _ if cluster.is_standby_site() || verdict.writes == Writes::Ok => first.map(line),
        _ => Some(first.filter(|_| !cluster.has_quorum).map_or(WATCH, |it| &it.advice).to_owned()),
    }
}

/// The server whose fence is open. The answer of a former primary may be a moment old. If the ramd
/// of the primary does not answer, pgraft's own reports count: the primary leads, and a majority
/// follows it.
fn writer(cluster: &Cluster) -> Option<&Member> {
    let accepts = |member: &&Member| member.accepts_writes == Some(true);
    let leads = |it: &&Member| {
        (it.accepts_writes.is_none() && it.is_primary() && it.is_promoted)
            && (it.raft_leader && cluster.has_quorum)
    };
    let members = || cluster.primary().into_iter().chain(&cluster.members);
    members().find(accepts).or_else(|| members().find(leads))
}

fn disk(_: &Cluster, primary @ Member { name, .. }: &Member) -> Option<Verdict> {
    let (why, command) = match primary.impairment? {
        Impairment::DiskFailed if primary.state == State::Rejecting => {
            (format!("the disk of {name} has failed"), advice::command(primary))
        }
        Impairment::WalStalled => (
            format!("{name} cannot write WAL"),
            advice::logs(primary) + "  # and check the disk of its pg_wal",
        ),
        _ => return None,
    };
    Some(Verdict::new(Writes::None, why, command))
}

/// The verdict if commits wait for standbys, as measured by the worker of the primary.
fn commits(cluster: &Cluster, primary @ Member { name, .. }: &Member) -> Option<Verdict> {
    // The nodes may notice the loss of a standby a second before that.
    let streaming = || standbys(cluster, primary).filter(|it| it.state == State::Streaming);
    let are_few = |count: usize| Some(count as u64) < cluster.standbys_needed;
    let lacks =
        (cluster.lacks_standbys && are_few(streaming().count())).then_some(CommitWait::Standbys);
    // A replay that is held shows in the measurement only after the next commit.
    let replaying = streaming().filter(|it| !it.holds_replay()).count();
    let is_held = primary.awaits_replay && replaying < streaming().count() && are_few(replaying);
    let (whom, command) =
        match cluster.commit_wait.or(lacks).or(is_held.then_some(CommitWait::Replay))? {
            CommitWait::Standbys => missing_standby(cluster, primary),
            CommitWait::Receipt => (
                "standbys that are connected, but receive no WAL".to_owned(),
                // Their logs do not show a blocked port.
                standbys(cluster, primary)
                    .find(|it| it.state != State::Streaming || it.holds_replay())
                    .map_or(DOCTOR.to_owned(), |it| advice::command_in(cluster, it)),
            ),
            CommitWait::Replay => {
                let (whose, command) = replay(cluster, primary);
                (format!("{whose}, because synchronous_commit is remote_apply"), command)
            }
            CommitWait::ReplayOfSome => return None,
        };
    let why = format!("commits on {name} wait for {whom}");
    Some(match cluster.waivers.iter().any(|it| it == ALL_ROLES) {
        true => {
            let but = "but only because synchronous_commit is off or local";
            Verdict::new(Writes::Ok, format!("{name}, {but}; otherwise, {why}"), command)
        }
        false => Verdict::new(Writes::None, why, command),
    })
}

/// The members that may confirm the commits of `primary`.
fn standbys<'a>(cluster: &'a Cluster, primary: &'a Member) -> impl Iterator<Item = &'a Member> {
    let is_named = move |it: &&Member| match &primary.named_standbys {
        Some(named) => named.includes(it.id),
        None if cluster.standbys_needed > Some(0) => it.confirms_commits == Some(true),
        // The log has the rule only when the first standby has caught up.
        None => confirms(it, primary, cluster.needs_zones),
    };
    cluster.members.iter().filter(|it| it.id != primary.id).filter(is_named)
}

/// Whom commits wait for, and the command that brings the first standby back.
fn missing_standby(cluster: &Cluster, primary: &Member) -> (String, String) {
    let may_confirm = |it: &Member| confirms(it, primary, cluster.needs_zones);
    let excluded =
        cluster.members.iter().find(|it| it.is_standby() && it.is_up() && !may_confirm(it));
    let whom = match (&primary.named_standbys, excluded) {
        (Some(_), _) => "the standbys in its synchronous_standby_names".to_owned(),
        _ if !cluster.members.iter().any(may_confirm) => {
            let zone = if cluster.needs_zones { " in another zone" } else { "" };
            let whom = format!("a synchronous standby{zone}, but the roles allow none");
            return (whom, missing_role(cluster, primary));
        }
        (None, Some(Member { name, .. })) => {
            format!("a standby, and the roles of {name} do not let it confirm them")
        }
        (None, None) => "a standby".to_owned(),
    };
    // One that only needs a start comes first, and one whose machine is lost comes last.
    let effort = |it: &&Member| {
        let is_lost = !it.suffers(Trouble::NoWal);
        (it.state != State::Stopped, it.repair.is_some(), it.start_is_retried, is_lost)
    };
    let missing = standbys(cluster, primary).filter(|it| it.state != State::Streaming);
    let command = match missing.min_by_key(effort) {
        Some(it) if it.state == State::Unreachable => {
            advice::command(it) + "; if it is lost for good: docs/operations/lost.md"
        }
        Some(it) if it.has_full_disk => advice::free_space(it),
        Some(it) if it.state == State::Running && it.roles.apply_delay_ms > Some(0) => {
            advice::resume_replay(it)
        }
        Some(it) => advice::command_in(cluster, it),
        None if primary.named_standbys.is_some() => format!(
            "psql -c 'SHOW synchronous_standby_names'  # on {}; connect these, or change it",
            primary.name
        ),
        // The standbys run, so a link is broken. The doctor finds out which.
        None => DOCTOR.to_owned(),
    };
    (whom, command)
}

/// The command that lets a standby confirm the commits of `primary`.
fn missing_role(cluster: &Cluster, primary: &Member) -> String {
    let standbys = || cluster.members.iter().filter(|member| member.id != primary.id);
    let without_zone = [primary].into_iter().chain(standbys()).find(|it| it.roles.zone.is_none());
    if let Some(Member { name, .. }) = without_zone.filter(|_| cluster.needs_zones) {
        format!("pgraftctl node {name} --zone ZONE  # the zone in which {name} is")
    } else if let Some(it) = standbys().find(|it| it.roles.synchronous == Some(false)) {
        format!("pgraftctl node {} --synchronous on", it.name)
    } else if cluster.needs_zones {
        "pgraftctl config set synchronous_zones=1  # or use a standby in another zone".to_owned()
    } else if let Some(it) = standbys().find(|it| it.roles.apply_delay_ms > Some(0)) {
        advice::resume_replay(it) + "  # or add a standby"
    } else if let Some(it) = standbys().find(|it| it.roles.replicate_from.is_some()) {
        format!("pgraftctl node {} --replicate-from primary", it.name)
    } else {
        "pgraftctl node --help".to_owned()
    }
}

/// Whose replay commits wait for, and the command that lets it go on.
fn replay(cluster: &Cluster, primary: &Member) -> (String, String) {
    let running = standbys(cluster, primary).filter(|it| it.is_up());
    match running.min_by_key(|it| (!it.holds_replay(), !it.awaits_query, it.location)) {
        Some(it) => (format!("the replay on {}", it.name), advice::release_replay(it)),
        None => ("the replay on a standby".to_owned(), DOCTOR.to_owned()),
    }
}

/// The verdict if logins at the primary fail, from its own ramd or from all other nodes.
fn logins(cluster: &Cluster, primary @ Member { name, reason, .. }: &Member) -> Option<Verdict> {
    const OPEN: &str = "sessions that are open may still write";
    let attempts = cluster.members.iter().filter_map(|it| it.checks.attempt_at(primary.id)).count();
    let from_outside = refused(cluster, primary, |it| it.as_ramd.as_ref())
        .filter(|(members, _)| members.len() == attempts)
        .map(|(_, refusal)| refusal);
    let failure = primary.login_failure.or(from_outside.map(|it| it.failure));
    let why =
        from_outside.filter(|_| primary.login_failure.is_none()).map_or(reason, |it| &it.message);
    let next = best(cluster, Occasion::Switchover, None);
    let restart = format!("pgraftctl restart {name} --in-place");
    Some(match failure {
        _ if primary.is_stopping => Verdict::new(
            Writes::None,
            format!("{name} is being shut down; {OPEN}"),
            format!("pgraftctl restart {name}  # ends these sessions"),
        ),
        Some(LoginFailure::Broken) => Verdict::new(
            Writes::None,
            format!("new sessions fail on {name}: {why}; {OPEN}"),
            next.map_or(restart, |it| format!("pgraftctl switchover --to {}", it.name)),
        ),
        Some(LoginFailure::Closed) if primary.login_failure.is_none() => Verdict::new(
            Writes::None,
            format!("{name} accepts no connections at its address; {OPEN}"),
            restart + "  # after you have checked listen_addresses and the firewall",
        ),
        Some(LoginFailure::CutOff) => Verdict::new(
            Writes::Unknown,
            format!("no other node can connect to {name}; {OPEN}"),
            DOCTOR,
        ),
        _ if primary.state == State::Hung => Verdict::new(
            Writes::Unknown,
            format!("{name}, the primary, does not answer; {OPEN}"),
            DOCTOR,
        ),
        _ => return None,
    })
}

fn works(cluster: &Cluster, primary: &Member) -> Verdict {
    // Such a primary stays if too few standbys work, but cannot be used to repair them.
    let next =
        best(cluster, Occasion::Switchover, None).filter(|_| primary.has(Impairment::DiskFailed));
    let mut command =
        next.map_or(String::new(), |it| format!("pgraftctl switchover --to {}", it.name));
    let but = if cluster.commit_wait == Some(CommitWait::ReplayOfSome) {
        let whose;
        (whose, command) = replay(cluster, primary);
        &format!(", but commits with remote_apply wait for {whose}")
    } else if primary.is_read_only {
        ", but only in sessions that turn default_transaction_read_only off"
    } else if primary.has_full_disk {
        ", but its disk is full, so those that need more space fail"
    } else if primary.has_full_tablespace {
        ", but a tablespace is full, so those that need more space there fail"
    } else if primary.login_failure == Some(LoginFailure::Busy) {
        ", but it has no connection to spare"
    } else {
        ""
    };
    Verdict::new(Writes::Ok, primary.name.clone() + but, command)
}
