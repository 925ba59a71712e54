//! `pgraftctl restart --all`: restarts one server after the other, so that a majority remains.

use std::cmp::Ordering;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::cluster::Impairment;
use serde_json::json;

use super::client::Client;
use super::servers::{POLL_INTERVAL, client_of, control, expect};
use super::{Exit, Failure, How, change, interrupt, pretty, print, show};
use crate::base::clock::unix_ms;
use crate::model::answer::DryRun;
use crate::model::change::{Change, Command, NodeName, RESTART_MS, Whole};
use crate::model::checks::{self, Readiness};
use crate::model::cluster::Cluster;
use crate::model::finding::Severity;
use crate::model::member::{Member, Role, State, Trouble};
use crate::model::problem::{Problem, found};
use crate::report::successor::{Obstacle, obstacle};

/// How long a restarted server may need until it does its work again.
const TIMEOUT: Duration = Duration::from_millis(RESTART_MS);
/// How long its starts may fail, or its node may be out of reach. ramd tries again, also with
/// former settings.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// After this time, the command says what it waits for.
const SILENCE: Duration = Duration::from_secs(10);
/// How often a login at a restarted server must fail. A single failure may be temporary.
const LOGIN_ATTEMPTS: u32 = 3;
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
/// Another restart may have extended the pause of this one, and have set its end back.
const SAME_END_MS: u64 = 3000;
/// The clock of the node that has timed a pause may be ahead by this much.
const CLOCKS_APART_MS: u64 = 30_000;
const IN_PLACE: &str = "With --in-place, the primary keeps its role.";
const INTERRUPTED: &str = "waiting for the restart of the primary; a second interrupt leaves \
    automatic failover paused for up to five minutes";
const REPEAT: &str = "The primary has moved meanwhile. Repeat the command if it is still due.";

struct Restart<'a> {
    client: Client,
    how: &'a How,
    /// The command restarts only one server.
    is_single: bool,
}

/// The standbys come first, and then a switchover. But a standby cannot run with a lower
/// `max_connections` or the like than its primary, so the primary has to lower these first.
/// The primary also keeps its role if the switchover would destroy anything.
/// `only` names the nodes that need a restart. `in_place`: there is no switchover.
pub fn all(how: &How, only: Option<&[u32]>, in_place: bool) -> Result<Exit, Failure> {
    let client = Client::new(&how.connection)?;
    let cluster = client.cluster()?;
    let is_single = only.is_some_and(|only| only.len() == 1);
    let restart = Restart { client, how, is_single };
    let is_named = |member: &Member| only.is_none_or(|only| only.contains(&member.id));
    let has_former_primary =
        cluster.members.iter().any(|member| is_named(member) && member.role == Role::Deposed);
    if cluster.pause && (has_former_primary || !in_place) {
        return Err(refuse_in_pause());
    }
    let (primary, standbys): (Vec<&Member>, Vec<&Member>) =
        cluster.members.iter().partition(|member| Some(member.id) == cluster.primary_id);
    // A user may have stopped a delayed standby to rescue data, which its replay would remove.
    let is_kept = |member: &Member| {
        (member.state == State::Stopped && member.roles.apply_delay_ms > Some(0))
            && (member.repair.is_none() && !member.start_is_retried && !is_single)
    };
    for Member { name, .. } in standbys.iter().filter(|it| is_kept(it)) {
        notice!("{name} is delayed and stays stopped. `pgraftctl start {name}` starts it.");
    }
    let is_due = |member: &&&Member| !is_kept(member) && is_named(member);
    let changes = primary.iter().find(is_due).map_or(Ok(Vec::new()), |it| restart.check(it))?;
    for standby in standbys.iter().filter(is_due) {
        restart.check(standby)?;
        primary.iter().try_for_each(|primary| restart.check_return(standby, primary))?;
    }
    let primary = primary.iter().find(is_due);
    let restart_standbys =
        || standbys.iter().filter(is_due).try_for_each(|standby| restart.standby(standby));
    match primary {
        None => restart_standbys()?,
        // All servers of a standby site are standbys.
        Some(leader) if cluster.is_standby_site() => {
            restart_standbys()?;
            restart.server(leader)?;
        }
        Some(primary) if standbys.is_empty() => restart.server(primary)?,
        Some(primary) if changes.contains(&Ordering::Less) => {
            if changes.contains(&Ordering::Greater) {
                restart_standbys()?;
            }
            notice!(
                "{} remains the primary, because it has to lower settings first.",
                primary.name
            );
            let next = standbys.iter().filter(|it| is_due(it) && it.is_up());
            restart.primary_in_place(primary, &Vec::from_iter(next.copied()))?;
            restart_standbys()?;
        }
        Some(primary) if in_place => {
            restart_standbys()?;
            restart.primary_in_place(primary, &[])?;
        }
        Some(Member { name, rejoin_is_off: true, lacks_integration: false, .. }) => {
            let message = format!(
                "{name} would not become a standby after the switchover, because its \
                 auto_rejoin_enabled is off"
            );
            return Err(Failure::new(Exit::Refused, message).hint(IN_PLACE));
        }
        Some(primary) => {
            let stays = restart.check_switchover(&cluster, primary)?;
            restart_standbys()?;
            // A switchover that is refused now says so itself.
            let stays_now =
                || restart.plan_switchover().is_ok_and(|it| restart.stays(primary, &it));
            match stays || stays_now() {
                true => restart.primary_in_place(primary, &[])?,
                false => restart.primary_by_switchover(primary)?,
            }
        }
    }
    Ok(Exit::Success)
}

/// During a pause, ramd would not make the former primary a standby after the switchover.
fn refuse_in_pause() -> Failure {
    Failure::new(Exit::Refused, "automatic failover is paused")
        .hint("First run `pgraftctl resume`.")
}

impl Restart<'_> {
    /// Has the node check its files. Returns how its limits compare with those of the running
    /// primary.
    fn check(&self, member: &Member) -> Result<Vec<Ordering>, Failure> {
        let restart = Change::Server { command: Command::Restart, node: member.id.to_string() };
        let named = |failure: Failure| {
            let message = format!("cannot restart {}: {}", member.name, failure.message);
            Failure { message, ..failure }
        };
        let answer = change::dry_run(&client_of(&self.client, member)?, &restart).map_err(named)?;
        let DryRun { warnings, limits, .. } = answer.data()?;
        if warnings.iter().any(|it| it.kind == Problem::UntriedRules) {
            self.load_rules(member)?;
        }
        let limits = limits.unwrap_or_default();
        Ok(limits.values().map(|limit| limit.configured.cmp(&limit.primary)).collect())
    }

    /// Lets the standbys try the new `pg_hba.conf` of the primary while they are still connected.
    fn load_rules(&self, primary: &Member) -> Result<(), Failure> {
        if self.how.mode.dry_run || !self.how.mode.yes || self.is_single {
            notice!("{}: WARNING: {}.", primary.name, found::UntriedRules().problem);
            return Ok(());
        }
        notice!("{}, whose pg_hba.conf has changed:", primary.name);
        expect(control(self.how, &self.client, primary, Command::Reload)?)?;
        // The answers in the caches of the ramds are from before the reload.
        sleep(checks::INTERVAL);
        Ok(())
    }

    fn plan_switchover(&self) -> Result<DryRun, Failure> {
        let switchover = Change::Switchover { leader: None, candidate: None, at_unix_ms: None };
        change::dry_run(&self.client.with_members()?, &switchover)?.data()
    }

    /// Whether the primary keeps its role because of what this `switchover` would destroy.
    fn stays(&self, primary: &Member, switchover: &DryRun) -> bool {
        let stays = !switchover.destroys.is_empty() && !self.how.may_destroy;
        if stays {
            let (name, losses) = (&primary.name, switchover.destroys.join(", and "));
            let text =
                format!("{name} remains the primary, because a switchover would destroy {losses}.");
            notice!("{}", show::text(&text));
        }
        stays
    }

    /// Warns of the consequences of the switchover at the end, and fails if it is known to fail.
    /// Returns whether the primary [`Self::stays`] instead.
    fn check_switchover(&self, cluster: &Cluster, primary: &Member) -> Result<bool, Failure> {
        // A standby may be impaired by the settings for which it is restarted.
        if cluster.members.iter().map(obstacle).min() == Some(Some(Obstacle::Impaired)) {
            return Ok(false);
        }
        let plan = self.plan_switchover().map_err(|failure| failure.and(IN_PLACE))?;
        if self.stays(primary, &plan) {
            return Ok(true);
        }
        let warnings =
            Vec::from_iter(plan.warnings.iter().filter(|it| it.severity > Severity::Note));
        for warning in &warnings {
            notice!(
                "WARNING: the restart ends with a switchover, and {}.",
                show::text(&warning.problem)
            );
        }
        if !warnings.is_empty() {
            notice!("{IN_PLACE}");
        }
        Ok(false)
    }

    fn server(&self, member: &Member) -> Result<(), Failure> {
        notice!("{}:", member.name);
        expect(control(self.how, &self.client, member, Command::Restart)?)
    }

    fn standby(&self, member: &Member) -> Result<(), Failure> {
        if is_promoted(&self.client.cluster()?, member.id) {
            let message = format!("{} has become the primary, and was not restarted", member.name);
            return Err(Failure::new(Exit::Refused, message).hint(REPEAT));
        }
        self.server(member)?;
        let is_back = |cluster: &Cluster| is_standby_again(cluster, member.id, self.is_single);
        let cluster = self.wait_for(member, is_back)?;
        let primary = cluster.primary_id.and_then(|id| cluster.member(id));
        let is_candidate = member.roles.failover_priority != Some(0) && !member.held_back;
        match primary.filter(|_| is_candidate && !self.how.mode.dry_run) {
            Some(primary) => self.check_login(primary, member),
            None => Ok(()),
        }
    }

    /// Fails if `node` could not follow the `restarted` server. The other servers may have the same
    /// error in their files, so the command must not go on.
    fn check_login(&self, node: &Member, restarted: &Member) -> Result<(), Failure> {
        // The answer in ramd's cache may be from before the restart.
        sleep(checks::INTERVAL);
        if !self.cannot_connect(node, restarted) {
            return Ok(());
        }
        let message = format!(
            "{} cannot connect to {} after its restart; no further server was restarted",
            node.name, restarted.name
        );
        Err(Failure::new(Exit::Refused, message).hint("`pgraftctl doctor` shows the reason."))
    }

    /// Fails if `standby` streams only because its present connections are still open.
    fn check_return(&self, standby: &Member, primary: &Member) -> Result<(), Failure> {
        if self.is_single
            || standby.state != State::Streaming
            || !self.cannot_connect(standby, primary)
        {
            return Ok(());
        }
        let message = format!(
            "cannot restart {}: it could not connect to {} again",
            standby.name, primary.name
        );
        Err(Failure::new(Exit::Refused, message).hint("`pgraftctl doctor` shows the reason."))
    }

    /// Whether the ramd of `node` says so several times in a row. If it does not answer, the
    /// restart continues.
    fn cannot_connect(&self, node: &Member, to: &Member) -> bool {
        let Some(url) = &node.api_url else { return false };
        (0..LOGIN_ATTEMPTS).all(|attempt| {
            if attempt > 0 {
                sleep(checks::INTERVAL);
            }
            let answer = self.client.only(url).get(checks::PATH).ok();
            let logins = answer.and_then(|it| serde_json::from_value::<Readiness>(it.body).ok());
            logins.is_some_and(|it| it.refused_by.contains(&to.id))
        })
    }

    /// After the switchover, ramd restarts the former primary as a standby.
    fn primary_by_switchover(&self, primary: &Member) -> Result<(), Failure> {
        if self.how.mode.dry_run {
            return self.server(primary);
        }
        if self.client.cluster()?.pause {
            notice!("{} was not restarted.", primary.name);
            return Err(refuse_in_pause());
        }
        let leader = Some(NodeName(primary.id.to_string()));
        let switchover = Change::Switchover { leader, candidate: None, at_unix_ms: None };
        self.change(switchover).map_err(|failure| failure.and(IN_PLACE))?;
        self.wait_until(primary, takes_part)
    }

    fn primary_in_place(&self, primary: &Member, standbys: &[&Member]) -> Result<(), Failure> {
        if self.how.mode.dry_run {
            let message = format!("this would restart {}, which remains the primary", primary.name);
            let as_json = self.how.connection.json;
            print(&if as_json { pretty(json!({ "message": message })) } else { message + "\n" });
            return Ok(());
        }
        let before = self.client.cluster()?;
        let cluster = interrupt::defer(INTERRUPTED, || self.without_failover(primary))?;
        if is_replaced(&cluster, primary) {
            let message = format!("{} is no longer the primary", primary.name);
            return Err(Failure::new(Exit::Refused, message).hint(REPEAT));
        }
        // A standby learns the new values from the WAL.
        let end = cluster.member(primary.id).and_then(|now| now.location);
        let has_replayed = |now: &Member| takes_part(now) && (now.location >= end || now.held_back);
        // Commits may wait for the other standbys, too.
        let is_back =
            |now: &Member| has_replayed(now) || !before.member(now.id).is_some_and(takes_part);
        let deadline = Instant::now() + SILENCE;
        while Instant::now() < deadline && !self.client.cluster()?.members.iter().all(is_back) {
            sleep(POLL_INTERVAL);
        }
        if let Some(standby) =
            self.client.cluster()?.members.iter().find(|it| !is_back(it) && it.id != primary.id)
        {
            self.check_login(standby, primary)?;
        }
        standbys.iter().try_for_each(|standby| self.wait_until(standby, has_replayed))
    }

    /// Restarts the primary while automatic failover is paused. Returns the state after that.
    fn without_failover(&self, primary: &Member) -> Result<Cluster, Failure> {
        let before = self.client.cluster()?;
        let former_end = end_of_pause(&before);
        let needs_pause = !before.pause || pause_ends_early(&before);
        let own_pause = needs_pause.then(|| self.pause(former_end)).transpose()?;
        let restarted = match self.server(primary) {
            // A ramd that was restarted meanwhile starts no server during the pause.
            Err(failure) if failure.exit == Exit::NoAnswer => self.server(primary),
            restarted => restarted,
        };
        let restarted = restarted
            .and_then(|()| self.wait_for(primary, |cluster| is_back_or_replaced(cluster, primary)));
        // Another user may have paused automatic failover meanwhile.
        let is_own = |end: Option<u64>| {
            let now = self.client.cluster().map(|now| end_of_pause(&now).zip(end));
            now.map_or(true, |ends| ends.is_some_and(|(now, own)| now.abs_diff(own) < SAME_END_MS))
        };
        if own_pause.is_some_and(is_own) {
            self.end_pause(former_end)?;
        }
        restarted
    }

    /// Pauses automatic failover, and returns the time at which the pause ends. It has an end
    /// because this command may be killed. It replaces the pause that has `former_end`. `None`:
    /// another user has replaced it at once by a longer one.
    fn pause(&self, former_end: Option<u64>) -> Result<Option<u64>, Failure> {
        notice!("pausing automatic failover:");
        self.change(Change::Pause { duration_ms: Some(Whole(TIMEOUT.as_millis() as u64)) })?;
        let deadline = Instant::now() + RESUME_TIMEOUT;
        loop {
            let cluster = self.client.cluster()?;
            let end = end_of_pause(&cluster);
            if (cluster.pause && (former_end.is_none() || end != former_end))
                || Instant::now() >= deadline
            {
                let latest = cluster.reported_by.unix_ms + RESTART_MS + CLOCKS_APART_MS;
                return Ok(end.filter(|end| *end <= latest));
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// Resumes automatic failover now, or at `former_end` if that is later. ramd refuses changes
    /// while it executes another one.
    fn end_pause(&self, former_end: Option<u64>) -> Result<(), Failure> {
        notice!("ending the pause for the restart:");
        let change = || match former_end.unwrap_or(0).saturating_sub(unix_ms()) {
            left_ms @ 1000.. => Change::Pause { duration_ms: Some(Whole(left_ms)) },
            _ => Change::Resume {},
        };
        let deadline = Instant::now() + RESUME_TIMEOUT;
        // Without this pause, ramd would have repaired the standbys by now.
        while let Err(failure) = self.how.confirmed(true).request(change()).and_then(expect) {
            if Instant::now() >= deadline {
                return Err(
                    failure.and("Automatic failover is still paused; run `pgraftctl resume`.")
                );
            }
            sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn change(&self, change: Change) -> Result<(), Failure> {
        expect(self.how.request(change)?)
    }

    fn wait_until(&self, member: &Member, holds: impl Fn(&Member) -> bool) -> Result<(), Failure> {
        self.wait_for(member, |cluster| cluster.member(member.id).is_some_and(&holds)).map(drop)
    }

    /// Returns the first state that is as expected after the restart of `member`.
    fn wait_for(
        &self,
        member: &Member,
        is_expected: impl Fn(&Cluster) -> bool,
    ) -> Result<Cluster, Failure> {
        let (deadline, mut first_failure) = (Instant::now() + TIMEOUT, None);
        let mut notice_at = Some(Instant::now() + SILENCE);
        loop {
            let cluster = self.client.cluster()?;
            // While ramd tries the next start, the member shows no failure.
            let failed = cluster.member(member.id).is_some_and(|it| {
                matches!(it.trouble, Some(Trouble::FailedStart | Trouble::LostData))
                    || (it.is_up() && it.reachable == Some(false))
            });
            let keeps_failing =
                failed && first_failure.get_or_insert_with(Instant::now).elapsed() >= START_TIMEOUT;
            if self.how.mode.dry_run || is_expected(&cluster) {
                return Ok(cluster);
            } else if cluster.has_quorum && cluster.member(member.id).is_none() {
                let message = format!("{} was removed from the cluster", member.name);
                return Err(Failure::new(Exit::Refused, message).hint("Repeat the command."));
            } else if notice_at.take_if(|at| Instant::now() >= *at).is_some() {
                let problems = cluster.problems.iter().map(|it| format!("\n! {}", show::text(it)));
                notice!("still waiting for {}{}", member.name, String::from_iter(problems));
            } else if keeps_failing || Instant::now() >= deadline {
                let message = format!(
                    "{} does not take part in the cluster again; the other nodes were not changed",
                    member.name
                );
                return Err(Failure::new(Exit::NoAnswer, message)
                    .hint("`pgraftctl status` shows the reason."));
            }
            sleep(POLL_INTERVAL);
        }
    }
}

/// Whether a pause might end during a restart of the primary.
pub fn pause_ends_early(cluster: &Cluster) -> bool {
    end_of_pause(cluster).is_some_and(|end| end < unix_ms() + TIMEOUT.as_millis() as u64)
}

fn end_of_pause(cluster: &Cluster) -> Option<u64> {
    cluster.scheduled.iter().find(|change| change.name == "resume").map(|change| change.unix_ms)
}

/// A pause does not prevent a switchover, but ramd repairs no former primary until it ends.
fn is_back_or_replaced(cluster: &Cluster, primary: &Member) -> bool {
    let writes = |now: &Member| {
        (now.accepts_writes == Some(true) || (now.lacks_integration && now.is_up()))
            && now.location.is_some()
    };
    is_replaced(cluster, primary) || cluster.member(primary.id).is_some_and(writes)
}

fn is_replaced(cluster: &Cluster, primary: &Member) -> bool {
    cluster.primary_id.is_some_and(|id| id != primary.id) || cluster.is_standby_site()
}

fn is_promoted(cluster: &Cluster, id: u32) -> bool {
    cluster.primary_id == Some(id) && !cluster.is_standby_site()
}

/// A standby cannot stream from a stopped primary. A rolling restart waits nevertheless, because
/// the primary may have crashed, and the failover needs the next standby.
fn is_standby_again(cluster: &Cluster, id: u32, is_single: bool) -> bool {
    let primary = cluster.primary_id.and_then(|id| cluster.member(id));
    let need_not_stream = is_promoted(cluster, id)
        || is_single && primary.is_some_and(|primary| primary.state == State::Stopped);
    // The leader may have last heard from the stand-in of the node, and not from its server.
    let is_back = |it: &Member| takes_part(it) && (is_single || it.held_back || !it.is_cut_off);
    cluster.member(id).is_some_and(|member| is_back(member) || need_not_stream && member.is_up())
}

/// Whether the standby streams, and its node answers the leader.
fn takes_part(member: &Member) -> bool {
    (member.state == State::Streaming || member.is_up() && member.held_back)
        && member.reachable == Some(true)
        && (member.reason.is_empty()
            || member.lacks_integration
            || member.has(Impairment::Unusable))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_restart_ends_while_the_primary_is_stopped() {
        for (state, has_ended) in [(State::Running, false), (State::Stopped, true)] {
            let member = |id, state| Member { id, state, ..Member::default() };
            let members = vec![member(1, state), member(2, State::Running)];
            let cluster = Cluster { members, primary_id: Some(1), ..Cluster::default() };
            assert_eq!(is_standby_again(&cluster, 2, true), has_ended, "{state:?}");
            assert!(!is_standby_again(&cluster, 2, false), "{state:?}");
        }
    }

    #[test]
    fn a_rolling_restart_waits_until_the_standby_has_heard_from_the_leader() {
        for is_cut_off in [true, false] {
            let (state, reachable) = (State::Streaming, Some(true));
            let members = vec![Member { id: 2, state, reachable, is_cut_off, ..Member::default() }];
            // The command knows only what the API sends.
            let cluster =
                serde_json::from_value(json!(Cluster { members, ..Cluster::default() })).unwrap();
            assert_eq!(is_standby_again(&cluster, 2, false), !is_cut_off);
        }
    }

    #[test]
    fn a_restart_does_not_wait_for_a_standby_that_was_promoted_to_stream() {
        let members = vec![Member { id: 2, state: State::Running, ..Member::default() }];
        let cluster = Cluster { members, primary_id: Some(2), ..Cluster::default() };
        assert!(is_standby_again(&cluster, 2, false));
    }

    #[test]
    fn a_restart_in_place_does_not_wait_for_a_primary_that_was_replaced() {
        let fenced = Member { id: 1, accepts_writes: Some(false), ..Member::default() };
        for (primary_id, has_ended) in [(None, false), (Some(1), false), (Some(2), true)] {
            let members = vec![fenced.clone()];
            let cluster = Cluster { members, primary_id, ..Cluster::default() };
            assert_eq!(is_back_or_replaced(&cluster, &fenced), has_ended, "{primary_id:?}");
            let site = Some(crate::model::cluster::SiteState::default());
            assert!(is_back_or_replaced(&Cluster { site, ..cluster }, &fenced), "a standby site");
        }
    }
}
