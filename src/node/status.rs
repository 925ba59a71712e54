//! The status of this node and of the cluster, as shared memory shows it.

use crate::cluster::{Member, PgRole, Problems, Rule, Runner};
use crate::net::Proven;
use crate::primary::{Admission, Pace};
use crate::raft::{NodeId, RoleKind};
use crate::security::{Authentication, Proof};
use crate::shmem::{ConsensusStatus, MemberView, Presence, RaftRole, Replication, Standing, View};

use super::context::Context;
use super::effects::Effects;

/// What shared memory shows.
#[derive(Debug, Default)]
pub struct Status {
    consensus: ConsensusStatus,
    /// The log has grown, and the members' positions in shared memory are older.
    positions_changed: bool,
    /// The epoch that begins with an announced change of the primary.
    announced_epoch: Option<u64>,
}

impl Status {
    /// Has the next call of [`Status::publish`] include the members' positions.
    pub(super) fn on_tick<E: Effects>(&self, cx: &mut Context<E>) {
        cx.status_changed |= self.positions_changed;
    }

    /// Publishes the changes. Usually, these are only the lease and the log positions of this node.
    /// The members' positions follow at the next tick, because making the whole view takes longer
    /// than everything else that this thread does for a commit.
    ///
    /// `problems` finds what is wrong.
    pub(super) fn publish<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        (has_diverged, lacks_confirmed_wal, requested_timeline): (bool, bool, u32),
        admission: Admission,
        pace: Pace,
        primary_lsn: u64,
        problems: impl FnOnce(&Context<E>) -> Problems,
    ) {
        let consensus = consensus_status(cx);
        let shown = std::mem::replace(&mut self.consensus, consensus);
        let moved = ConsensusStatus {
            lease_start_ns: consensus.lease_start_ns,
            lease_expires_ns: consensus.lease_expires_ns,
            last_index: consensus.last_index,
            commit: consensus.commit,
            applied: consensus.applied,
            ..shown
        };
        if consensus == moved && !cx.status_changed {
            self.positions_changed |=
                (consensus.last_index, consensus.commit) != (shown.last_index, shown.commit);
            cx.fx.publish_consensus(&consensus);
        } else {
            cx.status_changed = false;
            self.positions_changed = false;
            let view = view(cx, consensus, has_diverged, problems(cx));
            if view.leaving != 0 {
                self.announced_epoch = Some(view.epoch + 1);
            } else {
                self.announced_epoch.take_if(|epoch| *epoch != view.epoch);
            }
            let was_announced = self.announced_epoch == Some(view.epoch);
            cx.fx.publish(&View {
                was_announced,
                admission,
                pace,
                primary_lsn,
                requested_timeline,
                lacks_confirmed_wal,
                ..view
            });
        }
    }
}

fn consensus_status<E: Effects>(cx: &Context<E>) -> ConsensusStatus {
    // Readers compare the clock only with the end of the lease, so it is shown after its start.
    let now_ns = cx.fx.now_ns();
    let (lease_start_ns, lease_expires_ns) = match cx.lease.window() {
        window if window.0 <= now_ns => window,
        _ => (0, 0),
    };
    let voters = || cx.cluster.members.voters();
    let leader = heard_leader(cx);
    ConsensusStatus {
        state: cx.state(),
        role: match cx.raft.role() {
            _ if cx.failed.is_some() || cx.is_unformed() => None,
            RoleKind::Follower => Some(RaftRole::Follower),
            RoleKind::PreCandidate | RoleKind::Candidate => Some(RaftRole::Candidate),
            RoleKind::Leader => Some(RaftRole::Leader),
            RoleKind::Learner => Some(RaftRole::Learner),
        },
        term: cx.raft.term().0,
        leader: leader.map_or(0, |leader| leader.get()),
        lease_start_ns,
        lease_expires_ns,
        has_quorum: cx.failed.is_none() && cx.raft.has_quorum() && leader.is_some(),
        voters: voters().count() as u32,
        reachable: voters().filter(|node| is_reachable(cx, *node)).count() as u32,
        last_index: cx.raft.last().index.0,
        commit: cx.raft.commit().0,
        applied: cx.cluster.applied.0,
        paused: cx.cluster.paused,
        pause_ends_unix_ms: cx.cluster.pause_ends.unwrap_or(0),
        cluster_version: cx.cluster.uuid.map(|_| cx.cluster.version),
        supported_version: Some(cx.latest),
    }
}

/// The leader, if it was heard within an election timeout. A leader that committed its own removal
/// has stepped down.
fn heard_leader<E: Effects>(cx: &Context<E>) -> Option<NodeId> {
    let leader = cx.raft.leader().filter(|leader| !cx.cluster.removed.contains(leader));
    leader.filter(|leader| *leader == cx.identity.node || cx.raft.has_quorum())
}

/// Whether `node` answers this leader, or is connected to this follower.
fn is_reachable<E: Effects>(cx: &Context<E>, node: NodeId) -> bool {
    match cx.raft.role() {
        RoleKind::Leader => cx.is_alive(node),
        _ => node == cx.identity.node || cx.is_connected(node),
    }
}

fn view<E: Effects>(
    cx: &Context<E>,
    consensus: ConsensusStatus,
    has_diverged: bool,
    problems: Problems,
) -> View {
    let leader = heard_leader(cx).and_then(|leader| cx.address_of(leader));
    let primary = cx.cluster.primary.filter(|_| cx.cluster.synchronous);
    let majority = primary.map(|primary| Rule::majority(&cx.cluster.members, primary.node));
    let rule = cx.cluster.rule.as_ref().or(majority.as_ref());
    let standing = |member: &Member| {
        let report = cx.report_of(member.id).unwrap_or_default();
        Standing {
            id: member.id.get(),
            is_synchronous: rule.is_some_and(|rule| rule.standbys.contains(&member.id)),
            is_delayed: report.is_delayed,
            impairment: report.impairment,
            roles: member.roles.clone(),
        }
    };
    let presence = |member: &Member| Presence {
        id: member.id.get(),
        runner: cx.runner_of(member.id).or(member.is_witness().then_some(Runner::Witness)),
        timeline: cx.report_of(member.id).map_or(0, |report| report.timeline),
        ready_slots: cx.report_of(member.id).map_or(0, |report| report.slots.ready),
        is_receiving: cx.report_of(member.id).is_some_and(|report| report.receiving),
    };
    let branch_lsn = |node: &NodeId| match cx.report_of(*node).map(|report| report.timeline) {
        Some(timeline) if cx.cluster.is_foreign_timeline(timeline) => View::FOREIGN_BRANCH,
        timeline => timeline.and_then(|timeline| cx.cluster.end_of(timeline)).unwrap_or(0),
    };
    View {
        consensus,
        presences: cx.cluster.members.values().map(presence).collect(),
        standbys_needed: rule.map(|rule| rule.needed.into()),
        standings: cx.cluster.members.values().map(standing).collect(),
        leader_address: leader.map_or(String::new(), |address| address.to_string()),
        last_error: problems.text(),
        problems,
        site: cx.cluster.site.clone(),
        pgraft_settings: cx.cluster.settings.pgraft(),
        settings_changed_at: cx.cluster.settings.changed_at.0,
        epoch: cx.cluster.epoch(),
        leaving: cx.cluster.primary.and_then(|it| cx.report_of(it.node)).map_or(0, |it| it.leaving),
        was_announced: false,
        admission: Admission::Open,
        requested_timeline: 0,
        lacks_confirmed_wal: false,
        commit_wait: cx.cluster.primary.and_then(|it| cx.report_of(it.node)?.commit_wait),
        history_serial: cx.cluster.history.serial,
        lineage: cx.cluster.uuid.map_or(0, |uuid| uuid.lineage()),
        recovered_ms: cx.cluster.uuid.map_or(0, |uuid| uuid.recovered_ms()),
        pace: Pace::default(),
        primary_lsn: 0,
        branch_lsns: cx.cluster.members.keys().map(branch_lsn).collect(),
        max_loss_ms: cx.cluster.loss_ms(),
        replay_ms: cx
            .cluster
            .members
            .keys()
            .map(|node| {
                cx.report_of(*node)
                    .filter(|it| it.pg_role == Some(PgRole::Standby))
                    .map_or(0, |it| it.backlog.ms)
            })
            .collect(),
        node_id: cx.identity.node.get(),
        node_name: cx.config.node_name.clone(),
        cluster_id: cx.config.cluster_id.clone(),
        pg_role: cx.report.pg_role,
        wal_lsn: cx.report.wal_lsn,
        record_lsn: cx.report.record_lsn,
        replication: match has_diverged {
            true => Some(Replication::Diverged),
            false => cx.report.receiving.then_some(Replication::Receiving),
        },
        impairment: cx.report.impairment,
        members: cx.cluster.members.values().map(|member| member_view(cx, member)).collect(),
    }
}

fn member_view<E: Effects>(cx: &Context<E>, member: &Member) -> MemberView {
    let is_own = member.id == cx.identity.node;
    let peer = cx.peers.get(member.id);
    let progress = cx.raft.progress().find(|(node, _)| *node == member.id);
    let report = cx.report_of(member.id);
    MemberView {
        id: member.id.get(),
        name: member.name.clone(),
        host: member.raft_address.host().to_owned(),
        port: member.raft_address.port(),
        voter: member.voter,
        reachable: Some(is_reachable(cx, member.id)),
        last_contact_unix_us: match is_own {
            true => Some(cx.fx.unix_us()),
            false => peer.map(|peer| peer.last_contact_unix_us),
        },
        matched: match is_own {
            true => Some(cx.raft.last().index.0),
            false => progress.map(|(_, progress)| progress.matched.0),
        },
        pg_address: member.pg_address.as_ref().map_or(String::new(), |a| a.to_string()),
        pg_role: report.and_then(|report| report.pg_role),
        wal_lsn: report.map_or(0, |report| report.wal_lsn),
        proof: peer.map(|peer| proof(cx, peer.proven)),
        counters: cx.fx.peer_counters(member.id, peer.map_or(0, |peer| peer.round_trip_us)),
    }
}

fn proof<E: Effects>(cx: &Context<E>, proven: Proven) -> Proof {
    match (proven.secret, proven.certificate) {
        (true, true) => Proof::TokenAndCertificate,
        (true, false) => Proof::Token,
        (false, true) => Proof::Certificate,
        _ if cx.config.security.authentication == Authentication::None => Proof::None,
        _ => Proof::Loopback,
    }
}
