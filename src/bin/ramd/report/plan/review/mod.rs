//! Completes a plan with what it would mean for the cluster, or refuses it.

use pgraft::cluster::ranking::Occasion;
use pgraft::repair::site::SiteChange;

use super::{Executor, Plan, losses};
use crate::model::answer::ApiError;
use crate::model::change::{Change, Command, NodeName};
use crate::model::cluster::Cluster;
use crate::model::member::{Member, State};
use crate::model::problem::{Finding, Problem, found};
use crate::report::confirmers::{effect_on_commits, lacks_confirmers, misses_wal};
use crate::report::forecast::{self, is_outage, lost_slots, refusal};
use crate::report::inventory::{Inventory, Outlook};
use crate::report::successor::{best, is_unheard_with_more, obstacle};

/// The number of sessions that a plan names.
const SESSIONS_MAX: usize = 5;

type Rule = fn(&mut Plan, &Change, &Inventory) -> Result<(), ApiError>;

const RULES: [Rule; 8] = [refusals, sites, server, restart, removal, settings, new_primary, stop];

impl Plan {
    pub fn review(mut self, change: &Change, inventory: &Inventory) -> Result<Plan, ApiError> {
        self.remarks.extend(inventory.own.iter().cloned());
        RULES.iter().try_for_each(|rule| rule(&mut self, change, inventory)).map(|()| self)
    }

    /// Whether another server becomes the primary, if one can.
    pub fn moves_primary(&self, Inventory { status, .. }: &Inventory) -> bool {
        let stops = matches!(self.executor, Executor::Reconciler(Command::Stop | Command::Restart));
        let is_primary = status.page().is_ok_and(|it| it.primary_id == it.node_id && !it.paused);
        self.replaces.is_some() || (stops && is_primary)
    }
}

fn refused(message: String, hint: &str) -> Result<(), ApiError> {
    Err(ApiError::new(409, "refused", message).hint(hint))
}

/// Refuses what cannot work now.
fn refusals(plan: &mut Plan, change: &Change, inventory: &Inventory) -> Result<(), ApiError> {
    let Inventory { cluster, status, .. } = inventory;
    let [next, replaced] = [plan.candidate, plan.replaces].map(|id| cluster.member(id?));
    let is_now = matches!(change, Change::Switchover { at_unix_ms: None, .. });
    // The report of a start may be outdated.
    let is_repaired = |it: &&Member| !it.is_up() && it.repair.is_some() && !it.is_starting;
    // A primary that is restarted during a pause was promised that it keeps its role. The log
    // knows of that even if the ramd of the primary is down.
    let is_due = |it: &Member| cluster.restart.is_some_and(|restart| restart.node_id == it.id);
    let restarting =
        cluster.primary().filter(|it| (it.is_restarting || is_due(it)) && cluster.pause);
    if plan.executor == Executor::CancelCopy && !inventory.is_copy_requested {
        let hint = "ramd has begun this repair by itself. To interrupt it, stop ramd.";
        refused(
            "no requested copy is running".into(),
            status.activity.repair().map_or("", |_| hint),
        )
    } else if let Some(next) = next.filter(is_repaired).filter(|_| is_now) {
        Err(ApiError::new(412, "not_a_standby", next.describe_state())
            .hint("Wait until it streams."))
    } else if let Some(Member { name, .. }) = restarting.filter(|_| change.ends_pause_early()) {
        let message = format!("{name} is being restarted, and would be replaced");
        Err(ApiError::new(409, "no_primary", message).hint("Repeat the command afterwards."))
    } else if let Some(Member { name, .. }) =
        replaced.filter(|it| it.lacks_integration && it.is_up())
    {
        refused(
            format!("{name} has no fence, because postgresql_integration_enabled is off"),
            &format!("Turn it on, and run `pgraftctl restart {name} --in-place`."),
        )
    } else if (is_now && cluster.pause && cluster.verdict.node_id.is_some())
        && replaced.is_some_and(|it| cluster.commits_need(it.id))
    {
        let message = "no client could commit: commits would wait for the former primary, which \
                       ramd does not repair while automatic failover is paused";
        refused(message.into(), "First run `pgraftctl resume`.")
    } else {
        Ok(())
    }
}

/// The warnings among these consequences. `refuses`: an outage is an error instead.
fn warnings(mut consequences: Vec<Finding>, refuses: bool) -> Result<Vec<Finding>, ApiError> {
    if let Some(outage) = consequences.iter().find(|it| refuses && is_outage(it)) {
        refused(format!("no client could commit: {}", outage.problem), &outage.advice)?;
    }
    // A plan has these in its list of what it destroys.
    consequences.retain(|it| it.kind != Problem::LacksSlot);
    Ok(consequences)
}

fn sites(plan: &mut Plan, _: &Change, inventory: &Inventory) -> Result<(), ApiError> {
    let Inventory { cluster, status, servers, other_site, .. } = inventory;
    match plan.executor {
        Executor::Site(SiteChange::Promote { force }, _) => {
            // Unless the other site accepts writes, nothing can get worse.
            let refuses = !force && other_site.is_some();
            plan.remarks.extend(warnings(forecast::of_site(inventory), refuses)?);
            let other = cluster.members.iter().find(|it| it.reaches_other_site);
            let other = other.filter(|_| !status.site_link.error.is_empty());
            plan.remarks.extend(other.map(|it| found::SiteReachedElsewhere(&it.name)));
            plan.destroys.extend(other_site.iter().flat_map(|it| of_demoted_site(Some(it))));
        }
        Executor::Site(SiteChange::Demote { .. }, _) if let Some(id) = cluster.verdict.node_id => {
            plan.destroys.extend(of_demoted_site(servers.get(&id)));
        }
        _ => {}
    }
    Ok(())
}

/// What is destroyed if the site of this primary becomes a standby site. It keeps its physical
/// slots.
fn of_demoted_site(primary: Option<&Outlook>) -> Vec<String> {
    let known = primary.and_then(|primary| {
        let mut logical = primary.slots.clone()?;
        logical.retain(|_, slot| slot.database.is_some());
        let rows = losses::of_unlogged_tables(primary.unlogged.as_ref()?);
        Some([losses::of_slots(&logical, &losses::Slots::new()), rows].concat())
    });
    known.unwrap_or_else(|| vec![losses::unknown("the primary")])
}

/// What a command needs of this node's machine, and of the source of a copy.
fn server(plan: &mut Plan, _: &Change, inventory: &Inventory) -> Result<(), ApiError> {
    let Executor::Reconciler(command) = plan.executor else { return Ok(()) };
    let snapshot = &inventory.status.snapshot;
    let [state, raft] =
        [snapshot.state_disk, snapshot.raft_disk].map(|it| it.is_some_and(|it| it.is_full()));
    let source = inventory.cluster.primary_id.and_then(|id| inventory.nodes.get(&id));
    plan.remarks.extend(match command {
        Command::Stop | Command::Restart if raft => Some(found::FullRaftDisk(&snapshot.node_name)),
        Command::Stop => state.then(|| found::FullStateDisk(&snapshot.node_name)),
        // Another method of copying may still succeed.
        Command::Reinit => source.filter(|it| it.cannot_be_copied).map(|_| found::UncopyableFile()),
        _ => None,
    });
    Ok(())
}

/// The standbys whose connections a restart of this node's server ends.
pub fn cut_by_restart(Inventory { cluster, status, .. }: &Inventory) -> Vec<&Member> {
    let own = status.snapshot.node_id;
    let is_cut = |it: &&Member| {
        (it.state == State::Streaming && it.roles.replicate_from.is_none() && !it.is_primary())
            && (it.id == own || cluster.primary_id == Some(own))
    };
    cluster.members.iter().filter(is_cut).collect()
}

/// Warns if replication from or to this server could not begin again.
fn restart(plan: &mut Plan, _: &Change, inventory: &Inventory) -> Result<(), ApiError> {
    let is_in_place =
        plan.executor == Executor::Reconciler(Command::Restart) && !plan.moves_primary(inventory);
    if let Some(primary) = inventory.cluster.primary().filter(|_| is_in_place) {
        let cut = cut_by_restart(inventory).into_iter();
        let refused = cut.filter(|it| refusal(inventory, it, primary).is_some());
        plan.remarks.extend(refused.map(|it| found::NoReconnection(&it.name, &primary.name)));
    }
    Ok(())
}

fn removal(plan: &mut Plan, change: &Change, inventory: &Inventory) -> Result<(), ApiError> {
    let (Some(id), cluster) = (plan.removes, &inventory.cluster) else { return Ok(()) };
    if matches!(change, Change::RemoveNode { force: false, .. }) && lacks_majority(cluster, id) {
        let name = inventory.status.page().map(|page| page.name_of(id)).unwrap_or_default();
        return refused(
            format!("removing {name} would leave the cluster without a quorum"),
            "Start the other nodes first, or use `pgraftctl remove --force`.",
        );
    }
    let Some(member) = cluster.member(id) else { return Ok(()) };
    let is_named = |node: &String| node.parse() == Ok(id) || *node == member.name;
    let mut planned = cluster.scheduled.iter();
    let is_needed = planned.any(|it| it.planner == Some(id) || it.candidate.iter().any(is_named));
    let is_last = inventory.config().needs_standbys() && cluster.members.len() == 2;
    let all = [
        member.unarchived_wal.as_ref().map(|first| found::RemovesUnarchived(&member.name, first)),
        is_needed.then(found::NeededForSchedule),
        is_last.then(found::OneServerRemains),
    ];
    plan.remarks.extend(all.into_iter().flatten());
    Ok(())
}

/// Whether pgraft would refuse the removal of this node, so that a dry run does it, too.
fn lacks_majority(cluster: &Cluster, id: u32) -> bool {
    let voters = cluster.members.iter().chain(&cluster.witnesses);
    let (removed, left): (Vec<&Member>, _) =
        voters.filter(|it| it.voter == Some(true)).partition(|it| it.id == id);
    let alive = left.iter().filter(|it| it.reachable != Some(false)).count();
    !removed.is_empty() && !left.is_empty() && alive <= left.len() / 2
}

/// What a change of roles, settings or members means for commits.
fn settings(plan: &mut Plan, change: &Change, inventory: &Inventory) -> Result<(), ApiError> {
    let Inventory { cluster, file, shared, .. } = inventory;
    plan.remarks.extend(effect_on_commits(change, cluster, file, shared));
    if let Change::SetSettings { node: None, .. } = change {
        let is_absent = |it: &&Member| matches!(it.state, State::Stopped | State::Unreachable);
        let absent = cluster.members.iter().filter(is_absent);
        plan.remarks.extend(absent.map(|it| found::AbsentMember(&it.name)));
    }
    Ok(())
}

fn new_primary(plan: &mut Plan, change: &Change, inventory: &Inventory) -> Result<(), ApiError> {
    let Inventory { cluster, servers, .. } = inventory;
    if !plan.moves_primary(inventory) {
        return Ok(());
    }
    let chosen = plan.candidate.and_then(|id| cluster.member(id));
    // Without a primary, nothing can get worse, and time matters.
    if cluster.verdict.node_id.is_none() {
        let next = chosen.or(best(cluster, Occasion::Failover, None));
        plan.remarks.extend(next.into_iter().flat_map(|next| in_an_outage(inventory, next)));
        return Ok(());
    }
    plan.remarks.extend(for_clients(inventory, plan.replaces));
    let Some(mut next) = chosen.or(best(cluster, Occasion::Switchover, None)) else {
        let may_stay = plan.replaces.is_none() && cluster.members.len() > 1;
        plan.remarks.extend(may_stay.then(found::NoSuccessor));
        return Ok(());
    };
    if let Change::Switchover { leader, candidate: None, at_unix_ms: None } = change
        && let Some(other) = better_than(inventory, next)
    {
        let (leader, candidate) = (leader.clone(), Some(NodeName(other.id.to_string())));
        let to_other = Change::Switchover { leader, candidate, at_unix_ms: None };
        let remarks = std::mem::take(&mut plan.remarks);
        (*plan, next) = (Plan { remarks, ..to_other.plan(&inventory.status)? }, other);
    }
    let seconds = next.replay_ms / 1000;
    plan.remarks.extend(misses_wal(cluster, next).then(|| found::ReceivesNoWal(&next.name)));
    plan.remarks.extend((seconds > 0).then(|| found::ReplaysFirst(&next.name, seconds)));
    let refuses = matches!(change, Change::Switchover { .. });
    for warning in warnings(forecast::of(inventory, next), refuses)? {
        let is_certain = warning.kind != Problem::StartUnchecked;
        if is_certain { &mut plan.warnings } else { &mut plan.remarks }.push(warning);
    }
    let stays = plan.replaces.is_none() && cluster.members.iter().all(|it| it.failover_is_off);
    if let Some(primary) = cluster.primary().filter(|_| !stays) {
        // A failover, a stop or a restart is the cure for a primary that does not work.
        let is_cure = matches!(change, Change::Failover { .. })
            || (plan.replaces.is_none() && !primary.is_up());
        let unknown = || Vec::from_iter((!is_cure).then(|| losses::unknown(&primary.name)));
        let known = servers.get(&primary.id).and_then(|it| {
            let copies = servers.get(&next.id).and_then(|it| it.slots.clone()).unwrap_or_default();
            let slots = losses::of_slots(it.slots.as_ref()?, &copies);
            plan.awaits_slots = !slots.is_empty();
            Some([slots, losses::of_unlogged_tables(it.unlogged.as_ref()?)].concat())
        });
        plan.destroys.extend(known.unwrap_or_else(unknown));
    }
    Ok(())
}

/// A standby that would work as the primary, or keep all slots, although `next` would not.
fn better_than<'a>(inventory: &'a Inventory, next: &Member) -> Option<&'a Member> {
    let Inventory { cluster, servers, .. } = inventory;
    let is_unfit =
        |it: &Member| misses_wal(cluster, it) || forecast::of(inventory, it).iter().any(is_outage);
    let primary = cluster.primary_id.and_then(|id| servers.get(&id));
    let lacks_slot = |it: &Member| !lost_slots(primary, servers.get(&it.id)).is_empty();
    cluster.members.iter().filter(|it| obstacle(it).is_none()).find(|other| {
        let is_equal = other.roles.failover_priority == next.roles.failover_priority
            && other.failover_slots >= next.failover_slots;
        !is_unfit(other) && (is_unfit(next) || is_equal && lacks_slot(next) && !lacks_slot(other))
    })
}

/// What is known without further questions.
fn in_an_outage(inventory @ Inventory { cluster, .. }: &Inventory, next: &Member) -> Vec<Finding> {
    let waits = !cluster.is_standby_site() && lacks_confirmers(cluster, &inventory.config(), next);
    let unheard = cluster.members.iter().filter(|it| is_unheard_with_more(it, next));
    let is_refused = |it: &&Member| it.id != next.id && refusal(inventory, it, next).is_some();
    let refused = cluster.members.iter().filter(is_refused);
    (waits.then(found::TooFewStandbys).into_iter())
        .chain(next.has_full_disk.then(|| found::NoSpaceForPromotion(&next.name)))
        .chain(unheard.map(|it| found::UnheardWal(&it.name)))
        .chain(refused.map(|it| found::NoFollowers(&it.name, &next.name, "")))
        .chain(next.checks.findings.iter().filter(|it| is_outage(it)).cloned())
        .collect()
}

/// Warnings about the sessions and followers of the present primary, and about its later repair.
fn for_clients(
    Inventory { cluster, servers, .. }: &Inventory,
    replaced: Option<u32>,
) -> Vec<Finding> {
    let primary = cluster.primary_id.and_then(|id| servers.get(&id));
    let mut sessions = primary.map(|it| it.long_transactions.clone()).unwrap_or_default();
    if let more @ 1.. = sessions.len().saturating_sub(SESSIONS_MAX) {
        sessions.truncate(SESSIONS_MAX);
        sessions.push(format!("and {more} more"));
    }
    let replaced = replaced.and_then(|id| cluster.member(id));
    let followers = cluster.followers.iter().filter(|it| it.is_silent || it.is_failing);
    ((!sessions.is_empty()).then(|| found::LongTransactions(sessions.join(", "))).into_iter())
        .chain(replaced.filter(|it| it.rejoin_is_off).map(|it| found::NoRejoin(&it.name)))
        .chain(
            replaced.filter(|it| it.has_full_state_disk).map(|it| found::FullStateDisk(&it.name)),
        )
        .chain(followers.map(|it| found::SilentFollower(&it.name)))
        .collect()
}

/// What the cluster lacks while a server is down.
fn stop(
    plan: &mut Plan,
    _: &Change,
    Inventory { cluster, status, .. }: &Inventory,
) -> Result<(), ApiError> {
    let (stopped, is_long) = match plan.executor {
        Executor::Reconciler(Command::Stop | Command::Reinit) => {
            (Some(status.snapshot.node_id), true)
        }
        Executor::Reconciler(Command::Restart) => (Some(status.snapshot.node_id), false),
        _ => (plan.replaces, false),
    };
    let Some(id) = stopped else { return Ok(()) };
    match cluster.cost_of_stopping(id) {
        Some(cost) => plan.warnings.push(cost),
        None if is_long && cluster.is_last_confirmer(id) => {
            plan.remarks.push(found::LastConfirmer())
        }
        None => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests;
