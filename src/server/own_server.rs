//! Every node's side: what the log assigns to this node's own server.

use super::cascade::Cascade;
use super::desired::{
    DesiredRole, DesiredState, FailoverSlots, OwnTrial, Supply, SynchronousStandbys,
};
use super::reconciler::Blocker;
use crate::bugs::{self, Bug};
use crate::cluster::{
    ClusterState, PgRole, Rule, ServerReport, SiteRole, Source, Step, Version, WalStatusRequest,
};
use crate::primary::{Decoding, Observed};
use crate::raft::{LogIndex, NodeId, Term};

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
    /// Another standby from which it fetches WAL all the same.
    source: Option<NodeId>,
}

/// The desired state of this node's server.
#[derive(Debug)]
pub struct OwnServer {
    /// The state that was assigned last.
    desired: DesiredState,
    pause: Option<ReplicationPause>,
    cascade: Cascade,
    decoding: Decoding,
    /// The change of the settings in the log that `desired` contains.
    settings_at: Option<LogIndex>,
    /// The same for the site.
    site_serial: u64,
    /// Whether `desired` has the beginning of the successor's timeline; `None` without a successor.
    successor_is_promoted: Option<bool>,
    /// What keeps the server from that state.
    pub blocker: Blocker,
}

impl Default for OwnServer {
    fn default() -> OwnServer {
        // No epoch is later than this one: entries that are read from the log again name former
        // primaries.
        let pause = ReplicationPause {
            term: Term(0),
            epoch: u64::MAX,
            stops_receiver: false,
            source: None,
        };
        OwnServer {
            desired: DesiredState::default(),
            pause: Some(pause).filter(|_| !bugs::on(Bug::RestartForgetsPause)),
            blocker: Blocker::default(),
            settings_at: None,
            site_serial: 0,
            successor_is_promoted: None,
            cascade: Cascade::default(),
            decoding: Decoding::default(),
        }
    }
}

impl OwnServer {
    /// Takes a request for the WAL status from node `from`. Returns whether it is to be answered.
    pub fn accept(&mut self, now: &Observed<'_>, from: NodeId, request: &WalStatusRequest) -> bool {
        if request.term != now.term || now.leader != Some(from) {
            return false;
        }
        if !request.pause_replication && request.source.is_none() {
            // A switchover needs the latest WAL on this server, which a source may get late.
            if request.hurries {
                self.cascade.bypass_source(now);
            }
            return true;
        }
        // The leader may know of later primaries than this node, but not of earlier ones.
        let is_late = now.cluster.epoch() > request.epoch;
        if !is_late {
            let WalStatusRequest { term, epoch, source, .. } = *request;
            self.pause = Some(ReplicationPause { term, epoch, stops_receiver: true, source });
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
        let members = &now.cluster.members;
        let slots = || members.data_nodes().filter(|node| *node != now.node);
        let supply = |node| Some((node, Supply::of(members.roles(node), now.node)?));
        let indirect = slots().filter_map(supply).collect();
        // A moment without its delay, by an old entry, lets a standby replay everything.
        let knows_log = now.has_applied_own_log || self.desired.delay_ms.is_some();
        let delay_ms = knows_log.then(|| members.roles(now.node).delay_ms);
        let settings_at = knows_log.then_some(now.cluster.settings.changed_at);
        let (epoch, role) = (now.cluster.epoch(), self.role(now));
        let synchronous_standbys = self.next_synchronous_standbys(now, knows_log);
        let failover_slots = self.failover_slots(now);
        let may_be_deposed = knows_log
            && now.own_report().pg_role != Some(PgRole::Standby)
            && now.primary().is_some_and(|primary| primary.node != now.node);
        let successor_is_promoted = may_be_deposed.then(|| now.cluster.is_promotion_complete());
        let auto_timeout_ms = now.settings.demand.is_auto.then_some(now.settings.stall_timeout_ms);
        let counts_writes = self.counts_writes(now);
        let desired = &mut self.desired;
        let is_unchanged = synchronous_standbys.is_none()
            && desired.counts_writes == counts_writes
            && desired.auto_timeout_ms == auto_timeout_ms
            // A server that had resigned pauses without a change of its role.
            && !ended.is_some_and(|pause| pause.stops_receiver)
            && (desired.epoch, &desired.role) == (epoch, &role)
            && self.successor_is_promoted == successor_is_promoted
            && (&desired.indirect, desired.delay_ms) == (&indirect, delay_ms)
            && (self.settings_at, self.site_serial) == (settings_at, now.cluster.site.serial)
            && (&desired.failover_slots, desired.is_paused) == (&failover_slots, now.cluster.paused)
            && (desired.removed == now.cluster.removed || !knows_log)
            && desired.slots.iter().copied().eq(slots());
        if is_unchanged {
            return None;
        }
        (desired.epoch, desired.role, desired.slots) = (epoch, role, slots().collect());
        (desired.indirect, desired.delay_ms) = (indirect, delay_ms);
        (self.settings_at, self.site_serial) = (settings_at, now.cluster.site.serial);
        desired.settings = settings_at.map(|_| now.cluster.settings.postgresql(now.node));
        desired.settings_at = settings_at.unwrap_or_default();
        desired.trial = now.cluster.settings.trial_for(now.node).map(|(at, trial)| OwnTrial {
            began_at: *at,
            names: trial.changes.keys().cloned().collect(),
            is_awaited: trial.awaited.contains(&now.node),
        });
        self.successor_is_promoted = successor_is_promoted;
        let timelines = now.cluster.timelines.keys().filter(|_| may_be_deposed);
        desired.branch_lsns =
            timelines.filter_map(|it| Some((*it, now.cluster.end_of(*it)?))).collect();
        // After a demotion, the former primary still has to archive the timeline of the site.
        let other = now.primary().filter(|_| may_be_deposed && !now.cluster.site.follows());
        desired.timeline_of_other = other.map(|primary| primary.timeline);
        desired.drill = now.cluster.drill_timelines();
        let is_real = knows_log && now.cluster.site.role == SiteRole::Primary;
        desired.real_timeline = now.primary().filter(|_| is_real).map(|it| it.timeline);
        desired.abandoned_timeline = now.cluster.abandoned_timeline();
        desired.permanent_slots = settings_at.map(|_| now.cluster.permanent_slots());
        (desired.failover_slots, desired.is_paused) = (failover_slots, now.cluster.paused);
        desired.removed = now.cluster.removed.iter().copied().filter(|_| knows_log).collect();
        desired.leads_site =
            now.cluster.site.follows() && now.primary().is_some_and(|named| named.node == now.node);
        (desired.auto_timeout_ms, desired.counts_writes) = (auto_timeout_ms, counts_writes);
        if synchronous_standbys.is_some() {
            desired.synchronous_standbys = synchronous_standbys;
        }
        Some(desired.clone())
    }

    /// The state of a node that was removed, if it is new. An entry that is not applied yet may add
    /// the node again.
    pub fn leave(&mut self, now: &Observed<'_>) -> Option<DesiredState> {
        if self.desired.role == DesiredRole::Removed || !now.is_up_to_date {
            return None;
        }
        let desired = &mut self.desired;
        (desired.role, desired.epoch) = (DesiredRole::Removed, now.cluster.epoch().max(1));
        desired.slots.clear();
        Some(desired.clone())
    }

    fn failover_slots(&mut self, now: &Observed<'_>) -> Option<FailoverSlots> {
        let (primary, own) = (now.primary()?.node, now.own_report());
        if own.slots.ready == 0 && !own.slots.is_managed && now.report_of(primary).slots.ready == 0
        {
            self.decoding = Decoding::default();
            return None;
        }
        let standbys = self.decoding.update(now)?;
        let is_direct = now.cluster.members.roles(now.node).streams_from(primary);
        let are_awaited =
            primary == now.node && standbys.iter().any(|node| now.awaits_slots(*node));
        Some(FailoverSlots {
            standbys,
            synchronizes: is_direct && !now.cluster.site.follows() && !own.is_delayed,
            are_awaited,
        })
    }

    fn role(&mut self, now: &Observed<'_>) -> DesiredRole {
        let Some(primary) = now.primary() else { return DesiredRole::Unchanged };
        if primary.node == now.node && now.cluster.site.follows() {
            return site_leader(now);
        }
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
            // After a restart, the node first decides whether to resign, which needs the role.
            let is_ready = now.own_report().pg_role.is_some() && !now.has_resigned(now.node);
            return match (now.leads && is_ready) || has_started || bugs::on(Bug::PromotedByOldLog) {
                true => DesiredRole::Primary { timeline: primary.timeline },
                false => DesiredRole::Unchanged,
            };
        }
        let members = &now.cluster.members;
        let follow = |node: NodeId, timeline, is_synchronous| {
            let address = members.get(&node).and_then(|member| member.pg_address.clone());
            address.map(|address| DesiredRole::Standby {
                primary: node,
                address,
                timeline,
                is_synchronous,
            })
        };
        let roles = members.roles(now.node);
        // The log of a standby site does not have the timelines that the other site begins. It may
        // also still name the timeline of a drill, so the report of the site's leader counts.
        let followed = now.cluster.site.follows().then(|| now.report_of(primary.node).timeline);
        let timeline = followed.filter(|timeline| *timeline != 0).unwrap_or(primary.timeline);
        let role = match (self.pause, roles.source) {
            // The next timeline is not known yet, and the cluster waits for this server.
            (Some(ReplicationPause { source: Some(node), .. }), _) => follow(node, u32::MAX, true),
            (Some(pause), _) => pause.stops_receiver.then_some(DesiredRole::PausedStandby),
            (None, Source::Archive) => Some(DesiredRole::ArchiveStandby { timeline }),
            (None, Source::Node(node)) if self.cascade.follows(now, node, timeline) => {
                follow(node, timeline, false)
            }
            (None, _) => {
                let is_synchronous = now.cluster.synchronous && roles.confirms(primary.node);
                follow(primary.node, timeline, is_synchronous)
            }
        };
        role.unwrap_or_default()
    }

    /// The synchronous standbys if they must change now. A primary changes
    /// `synchronous_standby_names` only while it has the lease. Otherwise waiting commits would be
    /// released under a rule that no longer holds for the cluster. The setting does not change
    /// either while the log is about to change the rule, or has to.
    fn next_synchronous_standbys(
        &self,
        now: &Observed<'_>,
        knows_log: bool,
    ) -> Option<SynchronousStandbys> {
        let is_standby = now.own_report().pg_role == Some(PgRole::Standby);
        // The fence may still be open for a moment when leadership has just ended.
        let has_lease = now.is_leading_primary() && now.lease_ends_ns != 0;
        let goal = now.goal.as_ref();
        // An old entry would replace the administrator's own names.
        let may_change =
            (is_standby && knows_log) || (has_lease && may_enforce(now.cluster, now.node, goal));
        let known = self.desired.synchronous_standbys.as_ref();
        if now.proposing || !may_change || known.is_some_and(|known| known.are_those_of(goal)) {
            return None;
        }
        let Rule { standbys, needed, loss_ms } = goal.cloned().unwrap_or_default();
        let changes = u64::from(known.is_none() || !bugs::on(Bug::NamesOfOtherMode));
        let version = known.map_or(0, |known| known.version) + changes;
        Some(SynchronousStandbys { needed, standbys, loss_ms, version })
    }

    /// Whether each standby that confirms commits, or is about to, would notice its reboot.
    fn counts_writes(&self, now: &Observed<'_>) -> bool {
        let ServerReport { pg_role, unflushed_timeline: wanted, .. } = now.own_report();
        if pg_role != Some(PgRole::Primary) || wanted == 0 || now.cluster.version < Version::V1_4 {
            return false;
        }
        let confirms = |node: &NodeId| {
            now.cluster.rule.as_ref().is_none_or(|it| it.standbys.contains(node))
                || now.goal.as_ref().is_some_and(|it| it.standbys.contains(node))
                || self.desired.synchronous_standbys.iter().any(|it| it.standbys.contains(node))
        };
        let mut standbys =
            now.cluster.members.data_nodes().filter(|it| *it != now.node).filter(confirms);
        standbys.all(|it| now.report_of(it).unflushed_timeline == wanted)
    }

    /// Whether this version of the synchronous standbys is the goal, and implies what the log says.
    pub fn is_current(
        &self,
        cluster: &ClusterState,
        node: NodeId,
        goal: Option<&Rule>,
        version: u64,
    ) -> bool {
        let known = self.desired.synchronous_standbys.as_ref();
        known.is_some_and(|known| known.version == version && known.are_those_of(goal))
            && may_enforce(cluster, node, goal)
    }
}

impl SynchronousStandbys {
    fn are_those_of(&self, goal: Option<&Rule>) -> bool {
        goal.map_or(self.needed == 0, |goal| {
            (self.needed, self.loss_ms) == (goal.needed, goal.loss_ms)
                && self.standbys == goal.standbys
        })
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

/// The role of the server that the log of a standby site names.
fn site_leader(now: &Observed<'_>) -> DesiredRole {
    let site = &now.cluster.site;
    let is_promoting = site.role == SiteRole::Promoting;
    if !now.leads {
        DesiredRole::Unchanged
    } else if site.servers.is_empty() || !(site.streams || is_promoting) {
        DesiredRole::ArchiveStandby { timeline: u32::MAX }
    } else {
        DesiredRole::SiteLeader { servers: site.servers.clone(), needs_primary: !is_promoting }
    }
}

fn may_enforce(cluster: &ClusterState, node: NodeId, goal: Option<&Rule>) -> bool {
    cluster.next_step(node, goal, false) == Step::Enforce
}
