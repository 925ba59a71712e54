//! Asks the servers for the facts of [`crate::report::forecast`], and applies it to plans.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use pgraft::cluster::Address;
use pgraft::cluster::ranking::Occasion;
use pgraft::cluster::settings::is_of_pgraft;
use pgraft::config::Config;
use pgraft::conninfo::Conninfo;
use pgraft::repair::site::SiteChange;

use super::repairs::obstacles_to_copy;
use super::{Api, losses};
use crate::act::{site, standby};
use crate::base::daemon::Daemon;
use crate::base::error::SqlError;
use crate::base::threads;
use crate::model::answer::ApiError;
use crate::model::change::{Change, Command, NodeName};
use crate::model::cluster::Cluster;
use crate::model::finding::Finding;
use crate::model::logins::{self, Logins};
use crate::model::member::{Member, State};
use crate::observe::in_force::InForce;
use crate::observe::settings::in_log;
use crate::observe::site::ask_other;
use crate::observe::sql::{Target, query};
use crate::observe::unloaded;
use crate::report::cluster::COMMITS_WAIT;
use crate::report::confirmers::{TOO_FEW_STANDBYS, effect_on_commits, lacks_confirmers};
use crate::report::findings::{full_disk, full_state_disk};
use crate::report::forecast::{self, Facts, Outlook, Severity};
use crate::report::plan::losses::unknown;
use crate::report::plan::{Executor, Plan};
use crate::report::status::Status;
use crate::report::successor::{best, is_unheard_with_more, obstacle};

/// For a question to a server. pgraftctl waits 5 s for a plan.
pub const TIMEOUT: Duration = Duration::from_millis(1500);

const SQL: &str = "\
    SELECT current_setting('max_wal_senders')::int - count(*), \
        current_setting('default_transaction_read_only') \
    FROM pg_stat_replication \
    WHERE application_name !~ '^pgraft_[0-9]+$' AND application_name <> 'ramd'; \
    SELECT current_setting('archive_mode') <> 'off' \
            AND current_setting('archive_command') || current_setting('archive_library') <> '', \
        count(*) > current_setting('max_logical_replication_workers')::int \
    FROM pg_subscription WHERE subenabled";

/// The plan of a change, with what a new primary would mean and destroy.
pub fn plan(api: &Api, change: &Change) -> Result<Plan, ApiError> {
    let (status, begun) = (Status::now(api), Instant::now());
    let mut plan = change.plan(&status)?;
    if let Executor::Site(change, servers) = &plan.executor {
        plan.text = site::plan(&api.daemon, servers, change)?;
        if let SiteChange::Promote { force } = *change {
            let other = primary_of_other_site(api, &status);
            // Unless the other site accepts writes, nothing can get worse.
            let refuses = !force && other.is_some();
            plan.remark = warnings(site_promotion(api, other), refuses)?;
            if !status.site_link.error.is_empty()
                && let Some(other) = api.cluster().members.iter().find(|it| it.reaches_other_site)
            {
                plan.remark += &format!(
                    "; WARNING: {} still reaches the other site, so run this command there",
                    other.name
                );
            }
        }
    }
    if let Some(destroyed) = destroyed_by_sites(api, &status, change) {
        plan = plan.destroying(destroyed);
    }
    if plan.executor == Executor::CancelCopy && !api.daemon.state.get().progress.copy_requested {
        let hint = match status.activity.repair() {
            Some(_) => "ramd has begun this repair by itself. To interrupt it, stop ramd.",
            None => "",
        };
        return Err(ApiError::new(409, "refused", "no requested copy is running").hint(hint));
    }
    if plan.executor == Executor::Reconciler(Command::Stop)
        && status.snapshot.state_disk.is_some_and(|disk| disk.is_full())
    {
        plan.remark += &format!("; WARNING: {}", full_state_disk(&status.snapshot.node_name));
    }
    if plan.executor == Executor::Reconciler(Command::Reinit) {
        plan.remark += &warnings_of_copy(api);
    }
    if let (Change::Switchover { at_unix_ms: None, .. }, Some(id)) = (change, plan.candidate)
        && let Some(next) = api.cluster().member(id).filter(|it| !it.is_up())
        // The report of a start may be outdated.
        && next.repair.as_ref().is_some_and(|how| !how.ends_with("started"))
    {
        return Err(ApiError::new(412, "not_a_standby", next.describe_state())
            .hint("Wait until it streams."));
    }
    if change.ends_pause_early() {
        check_no_restart(&api.cluster())?;
    }
    if let (Some(id), Change::RemoveNode { force: false, .. }) = (plan.removes, change) {
        check_majority_without(&api.cluster(), id)?;
    }
    if let Some(id) = plan.removes
        && let Some(Member { name, unarchived_wal: Some(first), .. }) = api.cluster().member(id)
    {
        plan.remark += &format!(
            "; WARNING: only {name} has WAL from {first} on, which is not archived yet: let its \
             ramd and its server run until pgraftctl status there no longer reports that; a \
             stopped server must be started before its removal"
        );
    }
    if plan.removes.is_some_and(|id| is_needed_for_schedule(api, id)) {
        plan.remark += "; WARNING: a planned switchover needs this node, so plan it again";
    }
    let (file, shared) = (api.daemon.current_pgraft_conf(), api.daemon.state.get().pgraft_settings);
    let may_stop = match change {
        Change::SetSettings { settings, .. } => settings.keys().any(|name| is_of_pgraft(name)),
        _ => matches!(
            change,
            Change::SetRoles { .. } | Change::RemoveNode { .. } | Change::DetachSite {}
        ),
    };
    if may_stop {
        plan.remark += effect_on_commits(change, &api.cluster(), &file, &shared).unwrap_or("");
    }
    plan.remark += loses_last_copy(api, &plan, &file.with_shared(&shared)).unwrap_or_default();
    if let Change::SetSettings { node: None, .. } = change {
        plan.remark += &absent_members(&status);
    }
    let stops = matches!(plan.executor, Executor::Reconciler(Command::Stop | Command::Restart))
        && status.page().is_ok_and(|page| page.primary_id == page.node_id && !page.paused);
    if plan.executor == Executor::Reconciler(Command::Restart) {
        plan.remark += &warnings_of_restart(api, stops);
    }
    if plan.replaces.is_none() && !stops {
        return Ok(plan);
    }
    let cluster = api.cluster();
    let replaced = plan.replaces.and_then(|id| cluster.member(id));
    if let Some(Member { name, .. }) = replaced.filter(|it| it.lacks_integration && it.is_up()) {
        let message = format!("{name} has no fence, because postgresql_integration_enabled is off");
        let hint = format!("Turn it on, and run `pgraftctl restart {name} --in-place`.");
        return Err(ApiError::new(409, "refused", message).hint(&hint));
    }
    // Without a primary, nothing can get worse, and time matters.
    if cluster.verdict.node_id.is_none() {
        let next = plan.candidate.and_then(|id| cluster.member(id));
        let next = next.or(best(&cluster, Occasion::Failover, None));
        let config = file.with_shared(&shared);
        if !cluster.is_standby_site()
            && next.is_some_and(|it| lacks_confirmers(&cluster, &config, it))
        {
            plan.remark += TOO_FEW_STANDBYS;
        }
        if let Some(Member { name, has_full_disk: true, .. }) = next {
            plan.remark += &format!("; WARNING: {}", full_disk(name));
        }
        let has_more = |it: &&Member| next.is_some_and(|next| is_unheard_with_more(it, next));
        for Member { name, .. } in cluster.members.iter().filter(has_more) {
            plan.remark += &format!(
                "; WARNING: {name} runs and has more WAL, which is lost because its pgraft does \
                 not answer"
            );
        }
        if let (Change::Switchover { .. }, Some(next)) = (change, next)
            && cluster.is_standby_site()
            && logins(api, &cluster).iter().any(|it| it.refused_by.contains(&next.id))
        {
            plan.remark += &format!("; WARNING: a standby cannot connect to {}", next.name);
        }
        return Ok(plan);
    }
    let cost = plan.replaces.and_then(|id| cluster.cost_of_stopping(id));
    let is_now = matches!(change, Change::Switchover { at_unix_ms: None, .. });
    if is_now && cluster.pause && cost == Some(COMMITS_WAIT) {
        let message = "no client could commit: commits would wait for the former primary, which \
                       ramd does not repair while automatic failover is paused";
        return Err(ApiError::new(409, "refused", message).hint("First run `pgraftctl resume`."));
    }
    plan.remark += &long_transactions(api, &cluster).unwrap_or_default();
    if let Some(Member { name, rejoin_is_off: true, .. }) = replaced {
        plan.remark += &format!(
            "; WARNING: {name} does not become a standby, because its auto_rejoin_enabled is off"
        );
    }
    if let Some(Member { name, has_full_state_disk: true, .. }) = replaced {
        plan.remark += &format!("; WARNING: {}", full_state_disk(name));
    }
    for follower in cluster.followers.iter().filter(|it| it.is_silent || it.is_failing) {
        plan.remark +=
            &format!("; WARNING: follower {} may not redirect its clients", follower.name);
    }
    let facts = facts(api, &cluster);
    let is_outage = |next: &Member| {
        forecast::of(&cluster, &facts, next).iter().any(|(it, _)| *it == Severity::Outage)
    };
    let lacks_slot = |next: &Member| !forecast::lost_slots(&cluster, &facts, next).is_empty();
    let is_stalled = |next: &Member| forecast::misses_wal(&cluster, next);
    let is_unfit = |next: &Member| is_outage(next) || is_stalled(next);
    let is_better = |other: &Member, next: &Member| {
        let is_equal = other.roles.failover_priority == next.roles.failover_priority
            && other.failover_slots >= next.failover_slots;
        !is_unfit(other) && (is_unfit(next) || is_equal && lacks_slot(next) && !lacks_slot(other))
    };
    let chosen = plan.candidate.and_then(|id| cluster.member(id));
    let Some(mut next) = chosen.or(best(&cluster, Occasion::Switchover, None)) else {
        if stops && cluster.members.len() > 1 {
            plan.remark += "; WARNING: no standby can take over now";
        }
        return Ok(plan);
    };
    if let Change::Switchover { leader, candidate: None, at_unix_ms: None } = change
        && let Some(other) =
            cluster.members.iter().find(|it| obstacle(it).is_none() && is_better(it, next))
    {
        let (leader, candidate) = (leader.clone(), Some(NodeName(other.id.to_string())));
        let to_other = Change::Switchover { leader, candidate, at_unix_ms: None }.plan(&status)?;
        (plan, next) = (Plan { remark: plan.remark, ..to_other }, other);
    }
    if is_stalled(next) {
        plan.remark += &format!("; WARNING: {} receives no WAL, and may not take over", next.name);
    }
    if next.replay_ms >= 1000 {
        let (name, seconds) = (&next.name, next.replay_ms / 1000);
        plan.remark += &format!("; {name} first replays WAL for about {seconds} s");
    }
    let refuses = matches!(change, Change::Switchover { .. });
    plan.text += &warnings(forecast::of(&cluster, &facts, next), refuses)?;
    let stays = stops && cluster.members.iter().all(|it| it.failover_is_off);
    let Some(primary) = cluster.primary_id.and_then(|id| cluster.member(id)).filter(|_| !stays)
    else {
        return Ok(plan);
    };
    // A failover, a stop or a restart is the cure for a primary that does not work.
    let is_cure = matches!(change, Change::Failover { .. }) || (stops && !primary.is_up());
    let unknown = || Vec::from_iter((!is_cure).then(|| unknown(&primary.name)));
    Ok(plan.destroying(losses::of_new_primary(api, primary, next, begun).unwrap_or_else(unknown)))
}

/// What the primary of either site loses, if the change makes it a standby while it works.
fn destroyed_by_sites(api: &Api, status: &Status, change: &Change) -> Option<Vec<String>> {
    let primary = match change {
        Change::PromoteSite { .. } => Some(other_primary(api, status)?),
        Change::DemoteSite { .. } => {
            let cluster = api.cluster();
            target_of(&api.daemon, cluster.member(cluster.verdict.node_id?)?)
        }
        _ => return None,
    };
    Some(losses::of_demoted_site(primary))
}

/// Warns if replication from or to this server could not begin again after a restart.
/// `is_replaced`: it is the primary, and a standby would take over.
fn warnings_of_restart(api: &Api, is_replaced: bool) -> String {
    let (cluster, own) = (api.cluster(), api.daemon.pgraft.node_id.get());
    let is_cut = |it: &&Member| {
        (it.state == State::Streaming && it.roles.replicate_from.is_none())
            && Some(it.id) != cluster.primary_id
            && (it.id == own || cluster.primary_id == Some(own))
    };
    let standbys = Vec::from_iter(cluster.members.iter().filter(is_cut));
    let primary = cluster.primary_id.and_then(|id| cluster.member(id));
    let Some(primary) = primary.filter(|_| !standbys.is_empty()) else { return String::new() };
    let mut text = String::new();
    if primary.id == own && unloaded::has_rules(&api.daemon, TIMEOUT / 3) {
        text += &format!("; {}", logins::UNTRIED_RULES);
    }
    let answers = if is_replaced { Vec::new() } else { logins(api, &cluster) };
    for refused in answers.iter().filter(|it| it.refused_by.contains(&primary.id)) {
        if let Some(Member { name, .. }) = standbys.iter().find(|it| it.id == refused.node_id) {
            text += &format!("; WARNING: {name} could not connect to {} again", primary.name);
        }
    }
    text
}

/// What would make a copy of the primary fail. Another method of copying may still succeed.
fn warnings_of_copy(api: &Api) -> String {
    let (cluster, members) = (api.cluster(), api.daemon.state.get().members);
    let Some(primary) = members.iter().find(|it| Some(it.id) == cluster.primary_id) else {
        return String::new();
    };
    let server = Address::parse(&primary.pg_address).map(|it| Target::member(&api.daemon, &it));
    let found = server.map(|it| obstacles_to_copy(&it, TIMEOUT / 2)).unwrap_or_default();
    let mut problems = Vec::from_iter(found.into_iter().map(|it| it.problem));
    if logins(api, &cluster).iter().any(|it| it.node_id == primary.id && it.cannot_be_copied) {
        problems.push("pg_basebackup cannot copy a file, which pgraftctl doctor names".to_owned());
    }
    problems.iter().map(|problem| format!("; WARNING: on the primary, {problem}")).collect()
}

/// Whether the ramd of this node would execute a planned switchover, or the node is its candidate.
fn is_needed_for_schedule(api: &Api, id: u32) -> bool {
    let (own, others) = api.views();
    let is_named =
        |node: &String| node.parse() == Ok(id) || own.member(id).is_some_and(|it| it.name == *node);
    others.iter().map(|(_, view)| view).chain([&own]).any(|view| {
        let mut planned = view.scheduled.iter().filter(|it| it.name == "switchover");
        planned.any(|it| view.reported_by.node_id == id || it.candidate.iter().any(is_named))
    })
}

/// A primary that is restarted during a pause was promised that it keeps its role.
fn check_no_restart(cluster: &Cluster) -> Result<(), ApiError> {
    let primary = cluster.primary_id.and_then(|id| cluster.member(id));
    match primary.filter(|it| it.is_restarting && cluster.pause) {
        Some(Member { name, .. }) => Err(ApiError::new(
            409,
            "no_primary",
            format!("{name} is being restarted, and would be replaced"),
        )
        .hint("Repeat the command afterwards.")),
        None => Ok(()),
    }
}

/// A warning if the plan removes the last standby of a cluster with synchronous replication.
fn loses_last_copy(api: &Api, plan: &Plan, config: &Config) -> Option<&'static str> {
    let id = plan.removes.filter(|_| config.needs_standbys())?;
    let cluster = api.cluster();
    (cluster.members.len() == 2 && cluster.member(id).is_some())
        .then_some("; WARNING: only one server remains, so commits will wait for no standby")
}

/// A remark for each server that cannot take a new setting now.
fn absent_members(status: &Status) -> String {
    let members = Cluster::seen_by(status).members;
    let absent =
        members.iter().filter(|it| matches!(it.state, State::Stopped | State::Unreachable));
    absent.map(|it| format!("; {} gets the change when it is back", it.name)).collect()
}

/// Refuses a removal as pgraft would, so that a dry run does it, too.
fn check_majority_without(cluster: &Cluster, id: u32) -> Result<(), ApiError> {
    let voters = cluster.members.iter().chain(&cluster.witnesses);
    let (removed, left): (Vec<&Member>, _) =
        voters.filter(|it| it.voter == Some(true)).partition(|it| it.id == id);
    let alive = left.iter().filter(|it| it.reachable != Some(false)).count();
    if removed.is_empty() || left.is_empty() || alive > left.len() / 2 {
        return Ok(());
    }
    let message = format!("removing node {id} would leave the cluster without a quorum");
    Err(ApiError::new(409, "refused", message)
        .hint("Start the other nodes first, or use `pgraftctl remove --force`."))
}

/// The text for a plan. `refuses`: an outage is an error instead.
fn warnings(consequences: Vec<(Severity, Finding)>, refuses: bool) -> Result<String, ApiError> {
    let warning = |(severity, finding): (Severity, Finding)| match severity {
        Severity::Outage if refuses => {
            let message = format!("no client could commit: {}", finding.problem);
            Err(ApiError::new(409, "refused", message).hint(&finding.advice))
        }
        Severity::Destruction => Ok(String::new()),
        _ => Ok(format!("; WARNING: {}", finding.problem)),
    };
    consequences.into_iter().map(warning).collect()
}

/// `None` unless the other site answers, and is the primary site.
fn other_primary(api: &Api, status: &Status) -> Option<Target> {
    // A site that is known to be down does not delay the answer.
    let site = &status.page().ok().filter(|_| status.site_link.error.is_empty())?.site;
    let other = ask_other(&api.daemon, &site.into()).ok().filter(|it| !it.site.follows())?;
    Some(Target::member(&api.daemon, &other.address))
}

/// What the server of [`other_primary`] says about itself.
pub fn primary_of_other_site(api: &Api, status: &Status) -> Option<Outlook> {
    let target = other_primary(api, status)?;
    let Some(outlook) = ask_server(&target) else { return Some(Outlook::default()) };
    let restart_obstacle = site::restart_check::obstacle(&target, TIMEOUT / 2);
    Some(Outlook { restart_obstacle, ..outlook })
}

/// What would happen if the leader of this standby site replaced the `other` primary.
pub fn site_promotion(api: &Api, other: Option<Outlook>) -> Vec<(Severity, Finding)> {
    let cluster = api.cluster();
    forecast::of_site(&cluster, facts(api, &cluster), other, &api.daemon.pgraft_in_force())
}

/// Names the sessions of the primary whose transactions are older than `drain_timeout_ms`.
fn long_transactions(api: &Api, cluster: &Cluster) -> Option<String> {
    const NAMED_MAX: usize = 5;
    let target = target_of(&api.daemon, cluster.member(cluster.primary_id?)?)?;
    let sql = format!(
        "SELECT format('%s (user %s, application %s, for %s s)', pid, to_json(usename), \
             to_json(application_name), floor(extract(epoch FROM now() - xact_start))) \
         FROM pg_stat_activity WHERE backend_type = 'client backend' \
             AND application_name <> 'ramd' AND xact_start < now() - interval '{} ms' \
         ORDER BY xact_start",
        api.daemon.pgraft_in_force().drain_timeout_ms
    );
    let rows = query(&target, &sql, TIMEOUT / 3).ok().filter(|rows| !rows.is_empty())?;
    let more = rows.len().saturating_sub(NAMED_MAX);
    let mut named = Vec::from_iter(rows.into_iter().flatten().flatten().take(NAMED_MAX));
    named.extend((more > 0).then(|| format!("and {more} more")));
    let named = named.join(", ");
    Some(format!("; unless they end soon, this cuts off the transactions of processes {named}"))
}

/// Asks all servers at once.
pub fn facts(api: &Api, cluster: &Cluster) -> Facts {
    let outlooks = ask_servers(api, cluster, outlook);
    let logins = logins(api, cluster);
    let custom = BTreeSet::from_iter(logins.iter().flat_map(|it| it.custom_settings.clone()));
    let custom = Vec::from_iter(custom);
    let mut settings = ask_servers(api, cluster, move |daemon, id, address| {
        let mut settings = InForce::of(target(daemon, id, address)?, &custom, TIMEOUT / 2);
        // An exception for a node is intended.
        let exceptions = in_log(daemon).map(|(all, _)| all.exceptions).unwrap_or_default();
        let own = exceptions.iter().filter(|(node, _)| node.get() == id);
        own.flat_map(|(_, values)| values.keys()).for_each(|name| settings.ignore(name));
        Some(settings)
    })
    .collect::<BTreeMap<_, _>>();
    let answers = outlooks.map(|(id, outlook)| {
        let refused = logins.iter().filter(|it| it.refused_by.contains(&id));
        let refuses = refused.map(|it| it.node_id).collect();
        let own = logins.iter().find(|it| it.node_id == id).cloned();
        let Logins { has_unloaded_files, cannot_start, missed_witnesses, .. } =
            own.unwrap_or_default();
        let settings = settings.remove(&id).unwrap_or_default();
        let outlook = Outlook { refuses, settings, ..outlook };
        (id, Outlook { has_unloaded_files, cannot_start, missed_witnesses, ..outlook })
    });
    let spans_zones = api.daemon.pgraft_in_force().spans_zones;
    Facts { servers: answers.collect(), spans_zones }
}

/// What the ramds of the members say about their logins. Other machines may have the same ids.
fn logins(api: &Api, cluster: &Cluster) -> Vec<Logins> {
    let is_member =
        |url: &String| cluster.members.iter().any(|it| it.api_url.as_ref() == Some(url));
    let answers = api.ask_all(cluster, logins::PATH, TIMEOUT).into_iter();
    answers.filter(|(url, _)| is_member(url)).map(|(_, logins)| logins).collect()
}

/// Puts the question to each running server in a thread. The iterator waits for the answers.
fn ask_servers<T: Send + 'static>(
    api: &Api,
    cluster: &Cluster,
    question: impl Fn(&Daemon, u32, &Address) -> Option<T> + Clone + Send + 'static,
) -> impl Iterator<Item = (u32, T)> {
    let ask = |member: &Member| {
        let (daemon, id, question) = (api.daemon.clone(), member.id, question.clone());
        let address = Address::new(member.host.as_ref()?, member.port?).ok()?;
        Some((id, threads::ask("ramd query", move || question(&daemon, id, &address)).ok()?))
    };
    let asked = Vec::from_iter(cluster.members.iter().filter(|it| it.is_up()).filter_map(ask));
    asked.into_iter().filter_map(|(id, answer)| Some((id, answer.recv().ok()??)))
}

pub fn target_of(daemon: &Daemon, member: &Member) -> Option<Target> {
    target(daemon, member.id, &Address::new(member.host.as_ref()?, member.port?).ok()?)
}

fn target(daemon: &Daemon, node: u32, address: &Address) -> Option<Target> {
    match node == daemon.pgraft.node_id.get() {
        true => Target::local(daemon).ok(),
        false => Some(Target::member(daemon, address)),
    }
}

fn outlook(daemon: &Daemon, node: u32, address: &Address) -> Option<Outlook> {
    let server = target(daemon, node, address)?;
    let outlook = ask_server(&server)?;
    let is_other = node != daemon.pgraft.node_id.get();
    let error = is_other.then(|| log_in_as_standby(daemon, address, TIMEOUT).err()).flatten();
    let login_error = error.filter(|it| *it != SqlError::Timeout).map(|it| it.to_string());
    Some(Outlook { login_error, slots: losses::slots(&server), ..outlook })
}

fn ask_server(target: &Target) -> Option<Outlook> {
    let rows = query(target, SQL, TIMEOUT).ok()?;
    let mut pairs =
        rows.into_iter().filter_map(|mut row| Some((row.first_mut()?.take()?, row.pop()??)));
    let (free, read_only) = pairs.next()?;
    let (archives, lacks_workers) = pairs.next()?;
    Some(Outlook {
        free_senders: free.parse().unwrap_or(0),
        is_read_only: read_only == "on",
        archives: archives == "t",
        lacks_workers: lacks_workers == "t",
        ..Outlook::default()
    })
}

/// Connects to another server as this node's WAL receiver would.
pub fn log_in_as_standby(
    daemon: &Daemon,
    address: &Address,
    timeout: Duration,
) -> Result<(), SqlError> {
    query(
        &Target::for_replication(daemon, address, standby_login(daemon)?),
        "IDENTIFY_SYSTEM",
        timeout,
    )
    .map(drop)
}

/// Runs a query on another server as this node does when it copies failover slots.
pub fn query_as_standby(
    daemon: &Daemon,
    address: &Address,
    sql: &str,
    timeout: Duration,
) -> Result<(), SqlError> {
    query(&Target::for_slots(daemon, address, standby_login(daemon)?), sql, timeout).map(drop)
}

fn standby_login(daemon: &Daemon) -> Result<Conninfo, SqlError> {
    standby::base_conninfo(daemon, &daemon.settings.data)
        .map_err(|error| SqlError::Local(error.to_string()))
}
