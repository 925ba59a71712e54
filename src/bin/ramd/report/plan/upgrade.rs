//! The plans of the requests for a major upgrade. The nodes make their own checks afterwards.

use pgraft::repair::upgrade::{self, Event, Failure, Part, Phase, Upgrade};

use super::{Executor, Plan};
use crate::model::answer::ApiError;
use crate::model::change::{Change, Command, Whole};
use crate::model::cluster::Cluster;
use crate::model::member::{Member, State};

const STATUS: &str = "See `pgraftctl upgrade status`.";

fn refused<T>(message: impl Into<String>, hint: &str) -> Result<T, ApiError> {
    Err(ApiError::new(409, "refused", message).hint(hint))
}

/// Refuses the changes that would disturb this upgrade.
pub fn check_other(change: &Change, last: Option<&Upgrade>) -> Result<(), ApiError> {
    let is_harmless =
        matches!(change, Change::Cancel {} | Change::CancelCopy {} | Change::Reload {})
            || matches!(
                change,
                Change::Server { command: Command::Reload, .. } | Change::Recover { .. }
            );
    match last.map(|it| it.phase) {
        Some(phase) if phase.is_outage() && !is_harmless => {
            refused("an upgrade is running", STATUS)
        }
        Some(Phase::Checking | Phase::Checked) if matches!(change, Change::RestartAll { .. }) => {
            refused("an upgrade has begun", STATUS)
        }
        _ => Ok(()),
    }
}

/// The plan of a change that [`Change::is_of_upgrade`].
pub fn plan(change: &Change, cluster: &Cluster, last: Option<&Upgrade>) -> Result<Plan, ApiError> {
    let none = Upgrade { phase: Phase::Aborted, ..Upgrade::default() };
    let last = last.unwrap_or(&none);
    let Upgrade { from, to, phase, .. } = *last;
    let event = |text: String, event| Ok(Plan::new(text, Executor::Upgrade(last.id, event)));
    let kept = last.node_with(Part::Kept).and_then(|id| cluster.member(id)).map(|it| &it.name);
    match (change, phase) {
        (&Change::Upgrade { id: Whole(id), to: Whole(to), ref bin_directory, confirm }, _) => {
            let (to, bin_directory) = (to.try_into().unwrap_or(u32::MAX), bin_directory.clone());
            let next =
                Upgrade { id, to, bin_directory, is_confirmed: confirm, ..Upgrade::default() };
            begin(cluster, last, next)
        }
        (Change::ConfirmUpgrade { id }, Phase::Checking | Phase::Checked) if id.0 == last.id => {
            event(format!("upgrade to PostgreSQL {to}"), Event::Confirm)
        }
        (Change::ConfirmUpgrade { .. }, _) => {
            refused("this upgrade awaits no confirmation", STATUS)
        }
        (Change::AbortUpgrade { id: Some(id) }, _) if id.0 != last.id => {
            refused("another upgrade has begun", STATUS)
        }
        (Change::AbortUpgrade { .. }, _) if phase.is_early() => {
            let failure = Failure::new(None, "a user has aborted it", "");
            event(format!("stay with PostgreSQL {from}"), Event::Fail(failure))
        }
        (Change::AbortUpgrade { id: None }, Phase::Serving) if let Some(name) = kept => {
            let text = format!("return to PostgreSQL {from} on {name}, and copy all other servers");
            let losses = vec![
                format!("all commits since the upgrade to PostgreSQL {to}"),
                "the rows of unlogged tables, and logical slots".to_owned(),
            ];
            event(text, Event::GoBack).map(|plan| plan.destroying(losses))
        }
        (Change::AbortUpgrade { .. }, Phase::Opening) => {
            refused("the new version is starting", STATUS)
        }
        (Change::AbortUpgrade { .. }, Phase::Serving | Phase::Finished) => {
            refused(format!("no server has PostgreSQL {from} any more"), "Restore a backup.")
        }
        (Change::FinishUpgrade {}, Phase::Serving | Phase::Finished) => {
            let text = kept.map_or(String::new(), |name| format!("upgrade {name}, and "));
            event(format!("{text}remove the files of PostgreSQL {from}"), Event::Finish)
        }
        (Change::FinishUpgrade {}, _) if phase != Phase::Aborted => {
            refused("the new version does not accept writes", STATUS)
        }
        _ => Err(ApiError::new(409, "already_ended", "no upgrade is running")),
    }
}

fn begin(cluster: &Cluster, last: &Upgrade, mut next: Upgrade) -> Result<Plan, ApiError> {
    let primary = cluster.primary().filter(|it| Some(it.id) == cluster.verdict.node_id);
    let from = primary.and_then(|it| it.version).map(|version| version / 10_000);
    let is_absolute = |dir: &String| dir.starts_with('/') && dir.len() <= 1000;
    if !next.bin_directory.as_ref().is_none_or(is_absolute) {
        return refused("the directory of the programs must have an absolute path", "");
    } else if from == Some(next.to) && !last.phase.is_outage() {
        let message = format!("the cluster has PostgreSQL {}", next.to);
        return Err(ApiError::new(409, "already_upgraded", message));
    } else if !last.has_ended() && last.id != next.id {
        return refused(format!("the upgrade to PostgreSQL {} has not ended", last.to), STATUS);
    } else if cluster.site.is_some() {
        let hint = "Run `pgraftctl site detach`, and create the other site again afterwards.";
        return refused("the cluster has a second site", hint);
    } else if cluster.pause {
        return refused("automatic failover is paused", "First run `pgraftctl resume`.");
    } else if cluster.restart.is_some() {
        return refused("a rolling restart is running", "Wait for its end.");
    } else if let Some(Member { name, .. }) = cluster.members.iter().find(|it| it.lacks_integration)
    {
        return refused(format!("postgresql_integration_enabled is off on {name}"), "Turn it on.");
    }
    let (Some(primary), Some(from)) = (primary.filter(|it| it.api_url.is_some()), from) else {
        return refused("no primary with a ramd accepts writes", "See `pgraftctl status`.");
    };
    if next.to <= from {
        return refused(format!("the cluster has PostgreSQL {from}"), "Name a later version.");
    }
    let part = |it: &Member| match it.state {
        _ if it.id == primary.id => Part::Primary,
        _ if it.api_url.is_none() || !it.is_up() => Part::Absent,
        _ if it.held_back => Part::Delayed,
        State::Streaming => Part::Standby,
        _ => Part::Absent,
    };
    let standbys = Vec::from_iter(cluster.members.iter().filter(|it| part(it) == Part::Standby));
    let needed = cluster.standbys_needed.unwrap_or(0).max(1) as usize;
    // With strict commits, a failover needs a further standby to answer, and then to confirm.
    let can_spare =
        standbys.len() > needed + usize::from(cluster.is_strict) && !cluster.needs_zones;
    let is_source = |id| cluster.members.iter().any(|it| it.source_id == Some(id));
    let spare = standbys.iter().filter(|it| can_spare && !is_source(it.id));
    let kept =
        spare.min_by_key(|it| (it.roles.failover_priority.unwrap_or(1), !it.id)).map(|it| it.id);
    let member = |it: &Member| {
        let part = if Some(it.id) == kept { Part::Kept } else { part(it) };
        (it.id, upgrade::Member { part, ..upgrade::Member::default() })
    };
    next.members = cluster.members.iter().map(member).collect();
    (next.from, next.serial, next.needed) = (from, last.serial, needed.min(standbys.len()));
    let text = format!("check all nodes for an upgrade from PostgreSQL {from} to {}", next.to);
    let more = if next.is_confirmed { ", and upgrade them" } else { "" };
    Ok(Plan::new(text + more, Executor::BeginUpgrade(next.into())))
}
