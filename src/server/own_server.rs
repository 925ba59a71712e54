//! Every node's side: what the log assigns to this node's own server.

use std::collections::BTreeSet;

use super::desired::{DesiredRole, DesiredState, SynchronousStandbys};
use super::reconciler::Blocker;
use crate::bugs::{self, Bug};
use crate::cluster::{ClusterState, PgRole, WalStatusRequest};
use crate::primary::Observed;
use crate::raft::{NodeId, Term};

/// The server's connection to a primary must not change.
///
/// Once a server has told a leader how much WAL it has, it must not help the lost primary to
/// acknowledge more commits. So it receives no WAL until the next primary is named, or until the
/// lost one leads again. A restarted node does not know whether its server paused replication. It
/// therefore leaves the server's settings as they are until one of the two happens.
#[derive(Clone, Copy, Debug)]
struct ReplicationPause {
    /// The term of the leader's request. The lost primary may only lead again in a later one.
    term: Term,
    /// The epoch of the lost primary. The next primary has a later one.
    epoch: u64,
    /// Whether the server must stop receiving WAL, too.
    stops_receiver: bool,
}

/// The desired state of this node's server.
#[derive(Debug)]
pub struct OwnServer {
    /// The state that was assigned last.
    desired: DesiredState,
    pause: Option<ReplicationPause>,
    /// What keeps the server from that state.
    pub blocker: Blocker,
}

impl Default for OwnServer {
    fn default() -> OwnServer {
        // No epoch is later than this one: entries that are read from the log again name former
        // primaries.
        let pause = ReplicationPause { term: Term(0), epoch: u64::MAX, stops_receiver: false };
        OwnServer {
            desired: DesiredState::default(),
            pause: Some(pause).filter(|_| !bugs::on(Bug::RestartForgetsPause)),
            blocker: Blocker::default(),
        }
    }
}

impl OwnServer {
    /// Takes a request for the WAL status from node `from`. Returns whether it is to be answered.
    pub fn accept(&mut self, now: &Observed<'_>, from: NodeId, request: &WalStatusRequest) -> bool {
        if request.term != now.term || now.leader != Some(from) {
            return false;
        }
        if !request.pause_replication {
            return true;
        }
        // The leader may know of later primaries than this node, but not of earlier ones.
        let is_late = now.cluster.epoch() > request.epoch;
        if !is_late {
            let WalStatusRequest { term, epoch, .. } = *request;
            self.pause = Some(ReplicationPause { term, epoch, stops_receiver: true });
        }
        !is_late
    }

    /// The new desired state; `None` if it has not changed.
    pub fn update(&mut self, now: &Observed<'_>) -> Option<DesiredState> {
        let ended = self.pause.take_if(|pause| pause.has_ended(now));
        // A node that does not take part, or does not know the log yet, leaves its server alone.
        if !now.is_member {
            return None;
        }
        // This runs after every event, and almost none changes anything.
        let slots = || now.cluster.members.keys().copied().filter(|node| *node != now.node);
        let (epoch, role) = (now.cluster.epoch(), self.role(now));
        let synchronous_standbys = self.next_synchronous_standbys(now);
        let desired = &mut self.desired;
        let is_unchanged = synchronous_standbys.is_none()
            // A server that had resigned pauses without a change of its role.
            && !ended.is_some_and(|pause| pause.stops_receiver)
            && (desired.epoch, &desired.role) == (epoch, &role)
            && desired.slots.iter().copied().eq(slots());
        if is_unchanged {
            return None;
        }
        (desired.epoch, desired.role, desired.slots) = (epoch, role, slots().collect());
        if synchronous_standbys.is_some() {
            desired.synchronous_standbys = synchronous_standbys;
        }
        Some(desired.clone())
    }

    fn role(&self, now: &Observed<'_>) -> DesiredRole {
        let Some(primary) = now.primary() else { return DesiredRole::Unchanged };
        if primary.node == now.node {
            // A running primary was named again, and has been rewound since.
            let is_standby = now.own_report().pg_role == Some(PgRole::Standby);
            if is_standby && now.cluster.is_promotion_complete() {
                return DesiredRole::Unchanged;
            }
            if now.own_report().pg_role != Some(PgRole::Primary) && !now.has_confirmed_wal {
                return DesiredRole::Unchanged;
            }
            // Only a leader knows that no later entry names another primary.
            let has_started = self.desired.epoch == primary.epoch
                && matches!(self.desired.role, DesiredRole::Primary { .. });
            // Once its role is known, a server that has started again may resign.
            let is_ready = now.own_report().pg_role.is_some() && !now.has_resigned(now.node);
            return match (now.leads && is_ready) || has_started || bugs::on(Bug::PromotedByOldLog) {
                true => DesiredRole::Primary { timeline: primary.timeline },
                false => DesiredRole::Unchanged,
            };
        }
        match self.pause {
            Some(ReplicationPause { stops_receiver: true, .. }) => DesiredRole::PausedStandby,
            Some(_) => DesiredRole::Unchanged,
            None => {
                let member = now.cluster.members.get(&primary.node);
                let address = member.and_then(|member| member.pg_address.clone());
                address.map_or(DesiredRole::Unchanged, |address| DesiredRole::Standby {
                    primary: primary.node,
                    address,
                    timeline: primary.timeline,
                    is_synchronous: now.cluster.synchronous,
                })
            }
        }
    }

    /// The synchronous standbys if they must change now. A primary changes
    /// `synchronous_standby_names` only while it has the lease. Otherwise waiting commits would be
    /// released under a rule that no longer holds for the cluster. The setting does not change
    /// either while the log is about to change the mode.
    fn next_synchronous_standbys(&self, now: &Observed<'_>) -> Option<SynchronousStandbys> {
        let is_standby = now.own_report().pg_role == Some(PgRole::Standby);
        // The fence may still be open for a moment when leadership has just ended.
        let has_lease = now.is_leading_primary() && now.lease_ends_ns != 0;
        let wanted = now.is_leading_primary() && now.settings.synchronous;
        let known = self.desired.synchronous_standbys.as_ref();
        let is_current =
            |known: &SynchronousStandbys| known.is_current(now.cluster, now.node, wanted);
        if now.proposing || !(is_standby || has_lease) || known.is_some_and(is_current) {
            return None;
        }
        let standbys: BTreeSet<NodeId> = other_voters(now.cluster, now.node).collect();
        let same = |known: &SynchronousStandbys| {
            bugs::on(Bug::NamesOfOtherMode) && known.standbys == standbys
        };
        let changes = u64::from(!known.is_some_and(same));
        let version = known.map_or(0, |known| known.version) + changes;
        Some(SynchronousStandbys {
            needed: standbys_needed(now.cluster, wanted),
            standbys,
            version,
        })
    }

    /// Whether this version of the synchronous standbys fits the current members and mode.
    /// `wanted`: this node is the primary, and `synchronous_mode` is `quorum`.
    pub fn is_current(
        &self,
        cluster: &ClusterState,
        node: NodeId,
        wanted: bool,
        version: u64,
    ) -> bool {
        let known = self.desired.synchronous_standbys.as_ref();
        known.is_some_and(|known| {
            known.version == version && known.is_current(cluster, node, wanted)
        })
    }
}

impl SynchronousStandbys {
    fn is_current(&self, cluster: &ClusterState, node: NodeId, wanted: bool) -> bool {
        self.needed == standbys_needed(cluster, wanted)
            && self.standbys.iter().copied().eq(other_voters(cluster, node))
    }
}

impl ReplicationPause {
    fn has_ended(&self, now: &Observed<'_>) -> bool {
        let Some(primary) = now.primary() else { return false };
        let leads_again =
            now.leader == Some(primary.node) && now.leader_is_heard && now.term > self.term;
        // While a node catches up with the log, it reads the names of former primaries.
        now.is_up_to_date && (leads_again || primary.epoch > self.epoch)
    }
}

/// How many standbys commits wait for. The primary applies this before the log promises a majority,
/// and keeps it until the log has withdrawn the promise.
fn standbys_needed(cluster: &ClusterState, wanted: bool) -> u32 {
    let voters = cluster.members.values().filter(|member| member.voter).count();
    let majority = (voters / 2).saturating_sub(bugs::on(Bug::TooFewNames).into());
    if cluster.synchronous || wanted { majority as u32 } else { 0 }
}

/// The voters other than `node`, in order.
fn other_voters(cluster: &ClusterState, node: NodeId) -> impl Iterator<Item = NodeId> {
    let voters = cluster.members.values().filter(|member| member.voter);
    voters.map(|member| member.id).filter(move |id| *id != node)
}
