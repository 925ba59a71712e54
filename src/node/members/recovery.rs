//! A cluster that has lost its majority for good (docs/decisions/recovery.md). One survivor founds
//! a new cluster with its state. Each node of the former cluster learns that when it dials a member
//! of the new one, and either joins it or takes no further part.

use super::records::own_record;
use crate::bugs::{self, Bug};
use crate::cluster::recovery::{refusal_for_newcomer, timeline_after};
use crate::cluster::{
    Answer, ClusterState, Done, Failure, FailureKind, PgRole, Recovery, SKIPPED_TERMS, Site,
    SiteRole, StateCopy, Survivor, Uuid, WalPosition,
};
use crate::node::ToMain;
use crate::node::context::{Context, command_of};
use crate::node::effects::Effects;
use crate::node::failures::failure;
use crate::raft::{EntryId, HardState, LogIndex, Membership, NodeId, SnapshotMeta, Term};
use crate::storage::StorageError;
use crate::wire;

/// How far a recovery advances the log index, for the same reason as [`SKIPPED_TERMS`].
const SKIPPED_ENTRIES: u64 = 1_000_000;

/// A request for a recovery that waits for the end of all leases.
#[derive(Debug)]
pub struct Pending {
    pub token: u64,
    pub recovery: Recovery,
    pub deadline_ns: u64,
}

/// What this node knows. The history of its timeline is left to ramd.
pub(crate) fn survey<E: Effects>(cx: &Context<E>, primary_wal: (u64, u64)) -> Survivor {
    let (copy, report) = (whole_state(cx, 0, ClusterState::without_store), cx.report);
    let is_known = report.pg_role.is_some() && !report.restoring;
    let timeline = if is_known { report.timeline } else { 0 };
    Survivor {
        has_log: !cx.is_unformed(),
        heard: copy
            .state
            .members
            .keys()
            .filter(|it| cx.is_heard(**it))
            .map(|it| it.get())
            .collect(),
        newcomers: cx.newcomers(0).map(|(node, applied)| (node.get(), applied.0)).collect(),
        has_quorum: has_quorum(cx),
        is_superseded: cx.is_superseded(),
        is_removed: cx.removed,
        primary_lsn: if primary_wal.0 == copy.state.epoch() { primary_wal.1 } else { 0 },
        position: WalPosition { timeline, lsn: report.wal_lsn, history: Vec::new() },
        is_standby: report.pg_role == Some(PgRole::Standby),
        is_replaying: report.pg_role == Some(PgRole::Standby) && !report.at_end_of_wal,
        ..Survivor::of(cx.identity.node, &copy)
    }
}

pub(crate) fn has_quorum<E: Effects>(cx: &Context<E>) -> bool {
    cx.raft.has_quorum() && !cx.is_superseded()
}

/// The state from which a recovered cluster begins. A node that was down when the other site was
/// promoted knows of that only from its ramd, or from the `other_generation` of the request.
fn whole_state<E: Effects>(
    cx: &Context<E>,
    other_generation: u64,
    clone: fn(&ClusterState) -> ClusterState,
) -> StateCopy {
    let mut copy = after_all_entries(cx, clone);
    let (site, generation) =
        (&mut copy.state.site, cx.report.other_generation.max(other_generation));
    if !site.other.is_empty() && !site.follows() && generation > site.generation {
        *site = Site { generation, ..site.with_role(SiteRole::Demoting) };
    }
    copy
}

/// The state after all entries of the log, because the lost nodes may have committed any of them.
fn after_all_entries<E: Effects>(
    cx: &Context<E>,
    clone: fn(&ClusterState) -> ClusterState,
) -> StateCopy {
    if cx.is_unformed() {
        return cx.copy.clone();
    }
    let (mut state, last) = (clone(&cx.cluster), cx.raft.last());
    for entry in (state.applied.0 + 1..=last.index.0).filter_map(|at| cx.raft.entry(LogIndex(at))) {
        // An entry of a later version would have ended consensus.
        state.apply(entry.id, command_of(entry, cx.latest).ok().flatten());
    }
    StateCopy { term: last.term, state }
}

impl Pending {
    /// Refuses the request, or founds the new cluster. `None`: it waits.
    pub(crate) fn advance<E: Effects>(
        &self,
        cx: &mut Context<E>,
    ) -> Result<Option<Answer>, StorageError> {
        let primary = match self.check(cx) {
            Ok(primary) => primary,
            Err(refusal) => return Ok(Some(Err(refusal))),
        };
        // An only voter has no fence, which could wait for the end of a lease.
        let due_ns = cx.quorum_ns + 2_000_000 * u64::from(cx.identity.promise_ms);
        if due_ns > self.deadline_ns {
            let message = "the lease of the last leader may not have ended yet";
            return Ok(Some(Err(failure(
                FailureKind::Unavailable,
                message,
                "",
                "Try again later.",
            ))));
        }
        (cx.fx.now_ns() >= due_ns).then(|| self.found(cx, primary).map(Ok)).transpose()
    }

    /// Returns the next primary.
    fn check<E: Effects>(&self, cx: &Context<E>) -> Result<NodeId, Failure> {
        let refuse =
            |message: String, hint: &str| Err(failure(FailureKind::WrongState, message, "", hint));
        let (own, Recovery { give_up, primary, .. }) = (cx.identity.node, &self.recovery);
        let ClusterState { members, site, .. } =
            whole_state(cx, self.recovery.other_generation, ClusterState::without_store).state;
        if has_quorum(cx) {
            let hint = "Remove lost nodes with pgraft_remove_node().";
            return refuse("a majority of the nodes answers".to_owned(), hint);
        }
        if let Some((node, _)) = cx.newcomers(0).next() {
            let (message, hint) = refusal_for_newcomer(node.get());
            return refuse(message, hint);
        }
        if primary.is_none() && !site.other.is_empty() && !site.follows() {
            let hint = "Use pgraftctl recover, which asks that site.";
            return refuse(format!("site {} may have been promoted", site.other), hint);
        }
        if let Some(node) = give_up.iter().find(|node| **node == own || cx.is_heard(**node)) {
            return refuse(format!("node {node} answers"), "Give up only nodes that are lost.");
        }
        if let Some(node) = give_up.iter().find(|node| !members.contains_key(node)) {
            return refuse(format!("node {node} is not a member of the cluster"), "");
        }
        let others = || cx.peers.iter().filter(|(node, _)| members.contains_key(node));
        // Whoever names the primary has asked all servers, and has compared their logs.
        let is_missing = |it: &NodeId| *it != own && !cx.is_heard(*it) && !give_up.contains(it);
        if let Some(node) = members.data_nodes().find(is_missing).filter(|_| primary.is_none()) {
            let hint = "It may have the last commits. Start it, or name it as lost.";
            return refuse(format!("node {node} does not answer"), hint);
        }
        let mut ahead = others().filter(|(_, peer)| peer.applied > cx.raft.last().index);
        if let Some((node, _)) =
            ahead.find(|(node, _)| primary.is_none() && !cx.is_serverless(*node))
        {
            let hint = format!("Run this on node {node}.");
            return refuse(format!("node {node} has later changes of the cluster"), &hint);
        }
        let reports = others().map(|(node, peer)| (node, peer.report)).chain([(own, cx.report)]);
        let running = reports.filter(|(_, report)| report.pg_role.is_some() && !report.restoring);
        let best = running.max_by_key(|(_, report)| (report.timeline, report.wal_lsn));
        match primary.or(best.map(|(node, _)| node)) {
            None => {
                refuse("no server runs as a primary or a standby".to_owned(), "Try again later.")
            }
            Some(node) if node == own => Ok(node),
            Some(node) if members.data_nodes().any(|it| it == node) && !give_up.contains(&node) => {
                Ok(node)
            }
            Some(node) => refuse(format!("node {node} cannot become the primary"), ""),
        }
    }

    /// One snapshot replaces the log, so after a crash either the old or the new cluster is whole.
    fn found<E: Effects>(
        &self,
        cx: &mut Context<E>,
        primary: NodeId,
    ) -> Result<Done, StorageError> {
        let (own, give_up) = (cx.identity.node, &self.recovery.give_up);
        let StateCopy { term, mut state } =
            whole_state(cx, self.recovery.other_generation, ClusterState::clone);
        let term = Term(term.max(cx.raft.term()).0 + SKIPPED_TERMS);
        state.applied = LogIndex(state.applied.0 + SKIPPED_ENTRIES);
        let reports = state.members.keys().chain([&own]).filter_map(|node| cx.report_of(*node));
        let known = self.recovery.last_timeline.max(state.last_timeline());
        let known = reports.map(|report| report.timeline).fold(known, u32::max);
        let timeline = if state.site.follows() { known } else { timeline_after(known, primary) };
        // The later recovery counts, also if the clock of this machine is behind.
        let before_ms = state.uuid.map_or(0, |uuid| uuid.recovered_ms());
        let unix_ms = (cx.fx.unix_us().unsigned_abs() / 1000).max(before_ms + 1);
        let lineage = state.uuid.map_or(0, |uuid| uuid.lineage());
        let uuid = Uuid::of_recovery(unix_ms, lineage, cx.fx.random_bytes());
        let founder = own_record(cx).expect("a node that listens has an address");
        // A restored copy must not appear with the address of its original, even for a moment.
        if cx.config.advertise_address.is_some()
            && let Some(member) = state.members.get_mut(&own)
        {
            member.raft_address = founder.raft_address.clone();
            member.pg_address = founder.pg_address.clone().or(member.pg_address.take());
        }
        state.recover(uuid, founder, give_up, (primary, timeline));

        let learners = state.members.keys().copied().filter(|node| *node != own).collect();
        let membership = Membership { voters: [own].into(), learners };
        let silent = membership.learners.iter().filter(|node| !cx.is_heard(**node));
        let silent =
            silent.map(|node| format!("node {node} does not answer, and remains a member"));
        let warning = Vec::from_iter(silent).join("; ");
        let (data, last) = (wire::encode_state(&state), EntryId { term, index: state.applied });
        let (bytes, checksum) = (data.len() as u64, crc32c::crc32c(&data));
        let hard_state = HardState { term, vote: None, commit: last.index };
        let meta = SnapshotMeta { last, membership, bytes, checksum };
        cx.fx.install_snapshot(&meta, &data, Some(&hard_state))?;
        cx.identity.cluster = Some(uuid);
        cx.fx.store_identity(&cx.identity)?;
        let notice = format!("the cluster is recovered, and node {primary} becomes the primary");
        log::warn!("{notice}");
        Ok(Done { notice, warning, ..Done::new(true) })
    }
}

/// A recovered cluster has replaced that of this node. It `rejoins` if it is a member there.
pub(crate) fn supersede<E: Effects>(
    cx: &mut Context<E>,
    rejoins: bool,
) -> Result<(), StorageError> {
    if !rejoins && (cx.is_superseded() || bugs::on(Bug::GivenUpGoesOn)) {
        return Ok(());
    }
    (cx.identity.superseded, cx.identity.rejoins) = (cx.cluster_uuid(), rejoins);
    cx.status_changed = true;
    cx.fx.store_identity(&cx.identity)
}

/// Has the worker copy the state to the data directory. Returns `false` if it is too early.
pub(crate) fn keep_copy<E: Effects>(cx: &mut Context<E>) -> bool {
    let is_due = cx.has_server() && cx.is_member() && cx.cluster.applied == cx.raft.commit();
    if is_due {
        let copy = StateCopy { term: cx.applied_term, state: cx.cluster.without_store() };
        cx.fx.to_main(ToMain::Keep(Box::new(copy)));
    }
    is_due
}
