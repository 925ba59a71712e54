//! The leader's part in a trial of settings (`cluster::trial`): it chooses the servers, and judges
//! for those that do not answer.

use std::collections::BTreeSet;

use crate::bugs::{self, Bug};
use crate::cluster::settings::is_of_pgraft;
use crate::cluster::{
    Answer, Command, Done, FailureKind, PgRole, SettingChanges, SharedSettings, Trial, Version,
};
use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::node::failures::failure;
use crate::raft::{LogIndex, NodeId};

/// Without an answer of the first server within this time, the change is taken back.
const FIRST_NS_MAX: u64 = 7_000_000_000;
/// The time limit for the other servers. One that fails later takes the change back by itself.
const OTHERS_NS_MAX: u64 = 2_500_000_000;

/// The trial for a change; `None` if it needs none, or no server that it concerns runs.
pub(crate) fn plan<E: Effects>(
    cx: &Context<E>,
    node: Option<NodeId>,
    changes: &SettingChanges,
) -> Option<Trial> {
    let cluster = &cx.cluster;
    // A removal has no trial, because it must succeed even if no server works.
    let mut names = changes.iter().filter(|(name, value)| value.is_some() && !is_of_pgraft(name));
    names.next().filter(|_| cluster.version >= Version::V1_3 && cx.config.integration_enabled)?;
    let report = |id: NodeId| cx.report_of(id).unwrap_or_default();
    let runs = |id: &NodeId| {
        (*id == cx.identity.node || cx.is_alive(*id) && report(*id).pg_role.is_some())
            && !cx.only_votes(*id)
            && node.is_none_or(|node| node == *id)
    };
    let awaited: BTreeSet<NodeId> = cluster.members.data_nodes().filter(runs).collect();
    let fitness = |id: &NodeId| {
        let exceptions = cluster.settings.exceptions.get(id).filter(|_| node.is_none());
        let is_exempt = exceptions.is_some_and(|own| changes.keys().any(|n| own.contains_key(n)));
        let report = report(*id);
        let is_well = report.impairment.is_none() && !report.stopping;
        let is_standby = report.pg_role == Some(PgRole::Standby) && report.at_end_of_wal;
        let is_named = cluster.primary.is_some_and(|primary| primary.node == *id);
        (is_well, !is_exempt, is_standby && !is_named, is_named, report.receiving)
    };
    let first = awaited.iter().copied().max_by_key(fitness)?;
    Some(Trial { node, changes: changes.clone(), first, awaited })
}

/// The answer to the request whose trial has begun at this entry; `None` while it goes on.
pub(crate) fn outcome(
    settings: &SharedSettings,
    began_at: LogIndex,
    (node, changes): (Option<NodeId>, &SettingChanges),
) -> Option<Answer> {
    if settings.trial.as_ref().is_some_and(|(at, _)| *at == began_at) {
        return None;
    }
    let message = match settings.rejection.as_ref().filter(|known| known.trial == began_at) {
        Some(rejection) => {
            format!(
                "the change was taken back, because it failed on node {}: {}",
                rejection.node, rejection.why
            )
        }
        None if settings.has(node, changes) => return Some(Ok(Done::new(true))),
        None => "the change was taken back, or another one has replaced it".to_owned(),
    };
    Some(Err(failure(FailureKind::InvalidValue, message, "", "")))
}

/// The time that this leader has waited for servers.
#[derive(Debug, Default)]
pub(crate) struct Patience {
    /// The trial, whether it waits for its first server, and since when.
    waiting: Option<(LogIndex, bool, u64)>,
}

impl Patience {
    /// Gives the verdict of a server that has not answered in time.
    pub(crate) fn check<E: Effects>(&mut self, cx: &mut Context<E>) {
        let Some((at, trial)) = cx.cluster.settings.trial.as_ref().filter(|_| cx.leads_knowingly())
        else {
            return self.waiting = None;
        };
        let (now_ns, is_first) = (cx.fx.now_ns(), trial.awaited.contains(&trial.first));
        let same = self.waiting.filter(|known| (known.0, known.1) == (*at, is_first));
        let since_ns = same.map_or(now_ns, |known| known.2);
        self.waiting = Some((*at, is_first, since_ns));
        if now_ns < since_ns + if is_first { FIRST_NS_MAX } else { OTHERS_NS_MAX } {
            return;
        }
        let fails = is_first && !bugs::on(Bug::SilenceProves);
        let why = fails.then(|| "its server has not answered".to_owned());
        let silent = trial.awaited.iter().filter(|node| trial.includes(**node));
        let verdict = |node: &NodeId| Command::Judge { trial: *at, node: *node, why: why.clone() };
        for command in silent.map(verdict).collect::<Vec<_>>() {
            // If Raft refuses it, the next call tries again.
            let _ = cx.propose(&command);
        }
    }
}
