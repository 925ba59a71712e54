//! `pgraftctl restart`. For several servers, it checks each one, chooses their order, and begins
//! a rolling restart. The ramds execute that.

mod progress;

use std::cmp::Ordering;
use std::thread::sleep;

use pgraft::repair::rolling::{Kind, RESTART_MS};

use super::client::{Client, find};
use super::servers::{client_of, control};
use super::{Exit, Failure, How, change, output, print, show};
use crate::base::clock::unix_ms;
use crate::inventory::logins::keeps_refusing;
use crate::model::answer::DryRun;
use crate::model::change::{Change, Command, IN_PLACE, NamedTask, NodeName, RESTART_PATH, Whole};
use crate::model::checks;
use crate::model::cluster::Cluster;
use crate::model::member::{Member, Role, State};
use crate::model::problem::{Problem, Severity, found};
use crate::report::successor::{Obstacle, obstacle};
pub use progress::{cancel, watch};

struct Restart<'a> {
    client: Client,
    how: &'a How,
    /// The command restarts only one server.
    is_single: bool,
}

/// Restarts the server of one node, or all.
pub fn run(how: &How, node: Option<&str>, in_place: bool) -> Result<Exit, Failure> {
    let Some(node) = node else { return all(how, None, in_place) };
    let client = Client::new(&how.connection)?;
    let cluster = client.cluster()?;
    let member = find(&cluster, node)?;
    let resume = cluster.scheduled.iter().find(|change| change.name == "resume");
    let pause_ends_early = resume.is_some_and(|it| it.unix_ms < unix_ms() + RESTART_MS);
    match in_place || (member.is_primary() && pause_ends_early) {
        true => all(how, Some(&[member.id]), true),
        false => control(how, &client, member, Command::Restart),
    }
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
        // During a pause, ramd would not make the former primary a standby after the switchover.
        return Err(Failure::new(Exit::Refused, "automatic failover is paused")
            .hint("First run `pgraftctl resume`."));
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
    let task =
        |member: &Member, kind| vec![NamedTask { node: NodeName(member.id.to_string()), kind }];
    let due = || standbys.iter().filter(is_due).flat_map(|it| task(it, Kind::Standby)).collect();
    let tasks: &[Vec<NamedTask>] = match primary {
        None => &[due()],
        // All servers of a standby site are standbys.
        Some(leader) if cluster.is_standby_site() || standbys.is_empty() => {
            &[due(), task(leader, Kind::Plain)]
        }
        Some(primary) if changes.contains(&Ordering::Less) => {
            let name = &primary.name;
            notice!("{name} remains the primary, because it has to lower settings first.");
            let first = if changes.contains(&Ordering::Greater) { due() } else { Vec::new() };
            &[first, task(primary, Kind::InPlace), due()]
        }
        Some(primary) if in_place => &[due(), task(primary, Kind::InPlace)],
        Some(Member { name, rejoin_is_off: true, lacks_integration: false, .. }) => {
            let message = format!(
                "{name} would not become a standby after the switchover, because its \
                 auto_rejoin_enabled is off"
            );
            return Err(Failure::new(Exit::Refused, message).hint(IN_PLACE));
        }
        Some(primary) => match restart.check_switchover(&cluster, primary)? {
            true => &[due(), task(primary, Kind::InPlace)],
            false => &[due(), task(primary, Kind::Switchover)],
        },
    };
    match tasks.concat() {
        tasks if tasks.is_empty() => Ok(Exit::Success),
        tasks => restart.begin(&cluster, tasks),
    }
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
        let own = client_of(&self.client, member)?;
        let answer = change::dry_run(&own, &restart).map_err(named)?;
        if own.get(RESTART_PATH).is_ok_and(|it| it.status == 404) {
            let message = format!("the ramd of {} is older than this pgraftctl", member.name);
            return Err(Failure::new(Exit::Refused, message).hint("First restart that ramd."));
        }
        let DryRun { warnings, limits, .. } = answer.data()?;
        if warnings.iter().any(|it| it.kind == Problem::UntriedRules) {
            self.load_rules(member)?;
        }
        // What the restart of a primary means depends on how it is done.
        for it in warnings.iter().filter(|it| it.severity > Severity::Note && !member.is_primary())
        {
            notice!("{}: WARNING: {}.", member.name, show::text(&it.problem));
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
        control(self.how, &self.client, primary, Command::Reload)?;
        // The answers in the caches of the ramds are from before the reload.
        sleep(checks::INTERVAL);
        Ok(())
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
        let switchover = Change::Switchover { leader: None, candidate: None, at_unix_ms: None };
        let plan = change::dry_run(&self.client.with_members()?, &switchover);
        let plan: DryRun = plan.map_err(|failure| failure.and(IN_PLACE))?.data()?;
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

    /// Fails if `standby` streams only because its present connections are still open. If its ramd
    /// does not say so, the restart continues.
    fn check_return(&self, standby: &Member, primary: &Member) -> Result<(), Failure> {
        let ask = || {
            let answer = self.client.only(standby.api_url.as_ref()?).get(checks::PATH).ok()?;
            serde_json::from_value(answer.body).ok()
        };
        if self.is_single
            || standby.state != State::Streaming
            || !keeps_refusing(primary.id, None, ask)
        {
            return Ok(());
        }
        let (name, primary) = (&standby.name, &primary.name);
        let message = format!("cannot restart {name}: it could not connect to {primary} again");
        Err(Failure::new(Exit::Refused, message).hint("`pgraftctl doctor` shows the reason."))
    }

    fn begin(&self, cluster: &Cluster, tasks: Vec<NamedTask>) -> Result<Exit, Failure> {
        let (how, client) = (self.how, self.client.with_members()?);
        // Two users do not begin in the same millisecond with the same process id.
        let id = unix_ms() * 1000 + u64::from(std::process::id() % 1000);
        let change = Change::RestartAll { id: Whole(id), tasks, force: how.may_destroy };
        if how.mode.dry_run || !how.mode.yes {
            let would = change::dry_run(&client, &change)?.data::<DryRun>()?.would;
            if how.mode.dry_run {
                output::changed(true);
                print(&format!("this would {would}\n"));
                return Ok(Exit::Success);
            }
            change::confirm(&would)?;
        }
        change::execute_quietly(&client, &change)?;
        output::changed(true);
        progress::follow(how, &client, cluster, id)
    }
}
