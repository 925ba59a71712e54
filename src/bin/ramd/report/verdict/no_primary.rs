//! The verdict while no fence is open. The first rule that applies decides. No advice gives up a
//! commit without saying so.

use pgraft::cluster::ranking::Occasion;
use pgraft::shmem::NodeState;

use crate::model::cluster::{Cluster, Verdict, Writes};
use crate::model::member::{Member, State, Trouble};
use crate::model::problem::found;
use crate::model::reporter::{Help, Pgraft};
use crate::report::advice::{self, DOCTOR, WATCH};
use crate::report::successor::{
    ON_REQUEST, QUORUM_LOSS, RETURN_LOSS, best, is_former_primary, is_unheard_with_more,
    lacks_only_logins,
};

struct Outage<'a> {
    cluster: &'a Cluster,
    pgraft: &'a Pgraft,
    /// Why the leader names no primary; may be empty.
    reason: &'a str,
    help: Help,
    /// A stopped server. One that waits for a user comes before those that ramd takes care of.
    stopped: Option<&'a Member>,
}

pub fn verdict(cluster: &Cluster, pgraft: &Pgraft) -> Verdict {
    let (reason, help) =
        pgraft.no_primary.as_ref().map_or(("", Help::None), |(why, help)| (why, *help));
    let stopped = cluster.members.iter().filter(|member| member.state == State::Stopped);
    let stopped = stopped.min_by_key(|member| (member.repair.is_some(), member.start_is_retried));
    let outage = Outage { cluster, pgraft, reason, help, stopped };
    let general = outage.without_cluster().or_else(|| outage.without_majority());
    general.unwrap_or_else(|| match cluster.primary() {
        None => outage.without_primary(),
        Some(primary) if cluster.is_standby_site() => standby_site(cluster, primary),
        Some(primary) if primary.is_up() => outage.with_closed_fence(primary),
        Some(primary) => elsewhere(primary).unwrap_or_else(|| outage.with_lost(primary)),
    })
}

fn none(why: impl AsRef<str>, command: impl Into<String>) -> Verdict {
    Verdict::new(Writes::None, why, command)
}

impl Outage<'_> {
    /// The command for a stopped server that waits for a user.
    fn start(&self) -> Option<String> {
        self.stopped.filter(|it| !it.start_is_retried).map(advice::command)
    }

    fn without_cluster(&self) -> Option<Verdict> {
        let unknown = |why: &str, command: &str| Some(Verdict::new(Writes::Unknown, why, command));
        if self.cluster.members.is_empty() {
            unknown("the cluster has not been formed", "")
        } else if self.pgraft.state == Some(NodeState::Removed) {
            unknown("this node was removed from the cluster", "")
        } else {
            let finding = self.cluster.lacks_integration().then(found::NoIntegration)?;
            unknown(&finding.problem, &finding.command)
        }
    }

    fn without_majority(&self) -> Option<Verdict> {
        let Cluster { members, witnesses, .. } = self.cluster;
        let (may_write, why) = if self.cluster.term.is_none() {
            // The only server has no fence, also after `pgraft_stop()`.
            let has_no_fence = members.len() == 1 && members[0].suffers(Trouble::NotStarted);
            let is_any_unknown = members.iter().any(|member| member.state == State::Unknown);
            (has_no_fence || is_any_unknown, "pgraft runs on no node that answers".to_owned())
        } else if self.cluster.has_quorum {
            return None;
        } else {
            // The nodes that do not answer may be a majority that works.
            let silent = members.iter().filter(|member| member.accepts_writes.is_none()).count();
            // Without the log, ramd knows only the servers that it remembers, and no witnesses.
            let may_lack_members = self.pgraft.state.is_some_and(|it| it != NodeState::Member);
            let may_be_majority = silent + witnesses.len() > (members.len() + witnesses.len()) / 2
                || (may_lack_members && silent > 0);
            let how = if may_be_majority { "be reached from here" } else { "reach each other" };
            (may_be_majority, found::NoMajority(how).problem)
        };
        let down = members.iter().chain(witnesses).filter(|member| !member.is_up());
        let down = Vec::from_iter(down.map(Member::describe_state));
        let with = |trouble| members.iter().find(|it| it.suffers(trouble));
        let command = match (self.stopped.or(with(Trouble::NotStarted)), with(Trouble::NoLog)) {
            (Some(member), _) => advice::command(member),
            (None, Some(Member { name, .. })) if down.is_empty() => {
                format!("pgraftctl recover  # if the raft_data_dir of {name} is mounted, but lost")
            }
            _ => String::new(),
        };
        let why = if down.is_empty() { why } else { format!("{why}; {}", down.join(", ")) };
        Some(Verdict::new(if may_write { Writes::Unknown } else { Writes::None }, why, command))
    }

    /// No member is the primary.
    fn without_primary(&self) -> Verdict {
        const REMOVED: &str = "the primary was removed from the cluster";
        let Outage { cluster, reason, help, .. } = *self;
        if cluster.primary_id.is_none() {
            return none("no server has been named the primary yet", "");
        } else if cluster.pause {
            return none(
                format!("{REMOVED}, and automatic failover is paused"),
                "pgraftctl resume",
            );
        }
        let keep = self.start().or_else(|| keep_last_commits(cluster));
        let next = best(cluster, Occasion::Failover, ON_REQUEST).filter(|_| help != Help::None);
        let loss = if help == Help::Start { "  # this may lose commits" } else { "" };
        let failover = next.map(|it| format!("pgraftctl failover --to {}{loss}", it.name));
        match keep.filter(|_| help == Help::Start).or(failover) {
            Some(command) => none(format!("{REMOVED}; {reason}"), command),
            None => none(REMOVED, ""),
        }
    }

    /// The server of the primary runs, but must not commit.
    fn with_closed_fence(&self, primary @ Member { name, .. }: &Member) -> Verdict {
        let (cluster, stays_out) =
            (self.cluster, matches!(primary.trouble, Some(Trouble::NoLog | Trouble::NotStarted)));
        let problems = [&self.pgraft.node_problems[..], &self.pgraft.server_problems].concat();
        let reason = Some(self.reason.to_owned()).filter(|it| !it.is_empty());
        let why = match Vec::from_iter(reason.into_iter().chain(problems.clone())).join("; ") {
            _ if stays_out => format!("{name}, the primary, {}", primary.reason),
            why if !why.is_empty() => why,
            _ => format!("{name} is becoming the primary, or hands the role over"),
        };
        let takes_over = !cluster.pause && best(cluster, Occasion::Failover, None).is_some();
        // After a crash in its promotion, it runs as a standby, and may be chosen again.
        let command = match self.help {
            _ if primary.is_promoted && !problems.is_empty() => DOCTOR.to_owned(),
            _ if primary.is_promoted => String::new(),
            // By default, a restore pauses at its target.
            _ if primary.holds_replay() => advice::resume_replay(primary),
            Help::None if takes_over || !stays_out => String::new(),
            _ if primary.suffers(Trouble::NotStarted) => advice::command(primary),
            _ if let Some(start) = self.start() => start,
            _ if primary.lacks_consensus() => replace_running(cluster, primary),
            _ if !problems.is_empty() => advice::logs(primary) + "  # or: pgraftctl failover",
            _ => "pgraftctl failover".to_owned(),
        };
        none(why, command)
    }

    /// The server of the primary does not run, or does not answer.
    fn with_lost(&self, primary @ Member { name, state, .. }: &Member) -> Verdict {
        let Outage { cluster, help, .. } = *self;
        let is_all_down = cluster.members.iter().all(|member| !member.is_up());
        let why = match self.reason {
            _ if cluster.pause => {
                format!("{name}, the primary, is {state}, and automatic failover is paused")
            }
            "" if is_all_down => format!("{name}, the primary, is {state}, and no standby runs"),
            "" => format!("{name}, the primary, is {state}; a standby takes over"),
            reason => reason.to_owned(),
        };
        // While automatic failover is paused or off, the leader does not check for missing commits.
        let is_uncovered = (cluster.pause || help != Help::None) && may_lack_commits(cluster);
        let is_lossy = help == Help::Start || is_uncovered;
        let (next, failover) = manual_failover(cluster);
        let awaited = self.pgraft.awaited_id.and_then(|id| cluster.member(id));
        let is_stopped = *state == State::Stopped;
        let to_start = match (cluster.pause, help) {
            _ if let Some(it) = awaited.filter(|it| it.state == State::Stopped) => Some(it),
            _ if is_stopped && is_all_down && !primary.start_is_retried => Some(primary),
            _ if primary.is_stopping && (cluster.pause || help != Help::None) => Some(primary),
            _ if is_all_down && self.stopped.is_some() => self.stopped,
            (true, _) if primary.suffers(Trouble::LostData) && next.is_some() => {
                return none(why, failover);
            }
            (true, _) | (_, Help::Start) if is_stopped => Some(primary),
            // A stopped standby may have the commits that a failover would lose.
            (false, Help::Start) if self.stopped.is_some() => self.stopped,
            // It recovers, perhaps from a backup that an administrator restores.
            (true, _) if *state == State::Rejecting => return none(why, ""),
            (false, Help::None) => return none(why, ""),
            _ => self.stopped.filter(|it| !it.start_is_retried && (next.is_none() || is_uncovered)),
        };
        let mut may_lose = false;
        let command = match to_start {
            Some(it) if !it.start_is_retried || it.repair.is_some() => advice::command(it),
            // The server that is awaited may never start again.
            Some(it) if is_lossy && !failover.is_empty() => {
                format!("{}  # or accept the loss: {failover}", advice::logs(it))
            }
            Some(it) if is_all_down => {
                advice::logs(it) + "  # if no server can start: docs/operations/lost.md"
            }
            Some(it) if next.is_some() => {
                format!("{}  # or replace it: {failover}", advice::logs(it))
            }
            Some(it) => advice::command(it),
            None if let Some(command) = keep_last_commits(cluster) => command,
            None if is_lossy && cluster.synchronous_mode && next.is_some() => {
                may_lose = true;
                format!("{failover}  # {QUORUM_LOSS}, so try to start {name} first")
            }
            None => failover,
        };
        Verdict { may_lose, ..none(why, command) }
    }
}

fn standby_site(cluster: &Cluster, leader @ Member { name, .. }: &Member) -> Verdict {
    let site = cluster.site.clone().unwrap_or_default();
    let source = if site.other.is_empty() { "an archive" } else { &format!("site {}", site.other) };
    let is_connected = leader.state == State::Streaming && !site.link.diverged;
    let is_following = if site.streams { is_connected } else { leader.is_up() };
    let follows = if is_following { "follows" } else { "should follow" };
    none(format!("this is a standby site, in which {name} {follows} {source}"), "")
}

/// The primary leads, although its ramd finds no server.
fn elsewhere(primary @ Member { name, .. }: &Member) -> Option<Verdict> {
    let is_missed = primary.state == State::Stopped && primary.start_is_retried;
    (is_missed && primary.is_promoted && primary.raft_leader).then(|| {
        let why = format!("{name} runs as the primary, but its ramd does not find that server");
        let command = advice::logs(primary) + "  # check postgresql_data_directory";
        Verdict::new(Writes::Unknown, why, command)
    })
}

/// The best standby of those that accept logins, and the command that replaces a lost primary, if
/// there is one.
fn manual_failover(cluster: &Cluster) -> (Option<&Member>, String) {
    // The leader refuses to promote a standby that has lost WAL, even on request.
    let mut able = cluster.clone();
    able.members.retain(|it| !it.lacks_confirmed_wal);
    let next = [&able, cluster].into_iter().find_map(|it| best(it, Occasion::Failover, ON_REQUEST));
    let next = next.and_then(|it| cluster.member(it.id));
    let locked = cluster.members.iter().filter(|it| lacks_only_logins(it));
    let standby = locked.chain(next).max_by_key(|it| it.shared_wal_end());
    let command = match (standby, cluster.members.iter().find(|it| is_former_primary(it))) {
        // Only the leader knows whether this standby can still be promoted.
        (Some(standby), Some(_)) if standby.has_diverged() => "pgraftctl failover".to_owned(),
        (Some(Member { name, .. }), _) => format!("pgraftctl failover --to {name}"),
        (_, Some(Member { name, .. })) => {
            format!("pgraftctl failover --to {name}  # {RETURN_LOSS}")
        }
        (None, None) if cluster.members.iter().any(|it| it.is_up() && it.has_foreign_timeline) => {
            format!("{WATCH}  # if the primary is lost for good: docs/operations/lost.md")
        }
        (None, None) => String::new(),
    };
    (next, command)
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
            "{}  # a failover loses the commits of {name}: \
             docs/operations/lost.md#only-the-primary-has-the-last-commits",
            advice::logs(primary)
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
        return Some(advice::free_space(foremost) + ", because it has the last commits");
    }
    if is_ahead && foremost.suffers(Trouble::NotStarted) {
        return Some(advice::command(foremost) + ", because it has the last commits");
    }
    if let Some(next) = next.filter(|next| is_unheard_with_more(foremost, next)) {
        return Some(format!(
            "{}  # {} has the last commits, but its pgraft does not answer; or accept the loss: \
             pgraftctl failover --to {}",
            DOCTOR, foremost.name, next.name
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
