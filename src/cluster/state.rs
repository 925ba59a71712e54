//! The replicated state machine: the members, the primary and the store. Only `apply` changes it,
//! and depends only on the state and the command, so all nodes have the same state.

use std::collections::{BTreeMap, BTreeSet};

use super::sessions::{RequestState, Sessions};
use super::site::{DRILL_TIMELINES, SITE_SLOT, SiteRole};
use super::{
    Amendment, Change, History, Member, Members, Move, RequestId, RoleChange, Rule, SettingChanges,
    SharedSettings, Site, Source, Store, Switch, Trial, UpgradeEntry, Uuid, Version, WalPosition,
};
use crate::bugs::{self, Bug};
use crate::raft::{EntryId, LogIndex, NodeId};

/// The number of timelines remembered. A server that missed more failovers is behind all others.
pub const TIMELINES_MAX: usize = 256;

/// The primary. All nodes configure their servers by this value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Primary {
    /// The node. Its server may not be promoted yet, or may have failed.
    pub node: NodeId,
    /// Increases by one with each primary, so that messages about earlier primaries are recognised.
    pub epoch: u64,
    /// The timeline on which it writes: a new one, or its own if it is a primary already. The log
    /// assigns the number, because two isolated servers would choose the same one at a promotion.
    pub timeline: u32,
}

/// A timeline on which primaries write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timeline {
    /// The latest epoch on it.
    pub epoch: u64,
    /// Where it branches from its parent, because a manually promoted server may have used the same
    /// number elsewhere. `None` if it is the first or its promotion was not reported complete.
    pub fork: Option<Switch>,
}

impl Timeline {
    /// A number that no primary of this site has, and that none may take.
    pub(super) const RESERVED: Timeline = Timeline { epoch: 0, fork: None };
}

/// A change of the state. The log contains these commands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// The first entry of every log.
    Genesis {
        /// The cluster's uuid.
        cluster: Uuid,
        /// The first members, all voters.
        members: Vec<Member>,
        /// The first cluster version. It is 1.0 if a founder is older than pgraft 1.3.
        version: Version,
    },
    /// A node joins as a learner. It may have been removed before.
    AddLearner {
        /// The new member.
        member: Member,
    },
    /// A learner becomes a voter.
    Promote {
        /// The learner.
        node: NodeId,
    },
    /// A node leaves.
    Remove {
        /// The node.
        node: NodeId,
    },
    /// The name, an address, the directory or the system identifier of a member changes. It changes
    /// neither `voter`, nor the roles, nor a known directory. A primary with another system
    /// identifier begins a new epoch.
    Update {
        /// The new values.
        member: Member,
    },
    /// A change of the key/value store.
    Store {
        /// The request, which is executed once even if the log contains it several times.
        id: RequestId,
        /// The change.
        change: Change,
    },
    /// A new primary replaces the one of the previous epoch.
    SetPrimary {
        /// The new primary.
        primary: Primary,
    },
    /// The same with an entry for the history, if the new primary is another server.
    MovePrimary {
        /// The new primary.
        primary: Primary,
        /// What is known so far.
        entry: Box<Move>,
    },
    /// More is known about a change of the primary.
    Amend {
        /// [`Move::epoch`]
        epoch: u64,
        /// The news.
        amendment: Amendment,
    },
    /// A promotion is complete, and it is known where its timeline begins.
    SetFork {
        /// The new timeline.
        timeline: u32,
        /// Where it branches from its parent.
        fork: Switch,
    },
    /// Automatic failover is paused or resumed (`pgraft_pause()`, `pgraft_resume()`).
    SetPaused {
        /// Whether it is paused.
        paused: bool,
    },
    /// Automatic failover is paused for a time.
    PauseUntil {
        /// The end of the pause, in milliseconds since 1970.
        unix_ms: u64,
    },
    /// The time of a pause has passed. Another pause since then stays.
    EndPause {
        /// The end of the pause.
        unix_ms: u64,
    },
    /// The promise that acknowledged commits are on a majority of the members begins or ends. While
    /// it holds, the WAL positions of a majority determine the next primary.
    SetSynchronous {
        /// Whether it holds.
        synchronous: bool,
    },
    /// All members support a later version of pgraft. Nodes that do not are refused from now on.
    SetVersion {
        /// The version.
        version: Version,
    },
    /// The promise about acknowledged commits becomes another rule than a majority.
    SetRule {
        /// The rule.
        rule: Rule,
    },
    /// Roles of a member change (`pgraft_alter_node()`).
    SetRoles {
        /// The member.
        node: NodeId,
        /// The new values.
        changes: Vec<RoleChange>,
    },
    /// Settings change (`pgraft_set_config()`).
    SetSettings {
        /// The member for which they are exceptions; `None` for all.
        node: Option<NodeId>,
        /// The new values.
        changes: SettingChanges,
    },
    /// A change of settings goes on trial, unless another one is.
    BeginTrial {
        /// The change and its servers.
        trial: Trial,
    },
    /// A server has tried a change of settings.
    Judge {
        /// The entry that began the trial.
        trial: LogIndex,
        /// The server.
        node: NodeId,
        /// What has not worked; `None` if it has passed.
        why: Option<String>,
    },
    /// The role of this site changes, or what it knows of the other one.
    SetSite {
        /// The new state.
        site: Site,
        /// The first primary after a promotion of the site.
        primary: Option<Primary>,
    },
    /// The other site has used timelines, or has placeholders for them in its WAL archive.
    ReserveTimelines {
        /// No promotion takes this number or a lower one.
        last: u32,
    },
    /// A major upgrade goes on.
    Upgrade {
        /// What changes.
        change: Box<UpgradeEntry>,
    },
}

/// The effect of a command, which the node logs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Applied {
    /// Nothing changed: the entry is empty, or its command is no longer valid.
    Nothing,
    /// The cluster was formed.
    Formed,
    /// A learner joined.
    Added(NodeId),
    /// A learner became a voter.
    Promoted(NodeId),
    /// A member left.
    Removed(NodeId),
    /// The data of a member changed.
    Updated(NodeId),
    /// A request to the store was processed.
    Stored {
        /// The request.
        id: RequestId,
        /// Whether it changed the store, now or before. `None` if it was not executed, because no
        /// member waits for it.
        outcome: Option<bool>,
    },
    /// A primary was named.
    PrimaryNamed(Primary),
    /// The start of a timeline became known.
    ForkKnown {
        /// The timeline.
        timeline: u32,
        /// Where it branches from its parent.
        fork: Switch,
    },
    /// Automatic failover was paused or resumed.
    Paused(bool),
    /// Automatic failover was paused for a time, which ends at this number of milliseconds since
    /// 1970.
    PausedUntil(u64),
    /// The promise that commits are on a majority of the members began or ended.
    Synchronous(bool),
    /// The promise is this rule now.
    Ruled(Rule),
    /// The cluster version was raised.
    Upgraded(Version),
    /// These settings changed.
    Configured(Vec<String>),
    /// A change of settings has failed on the server of this node.
    Rejected(NodeId, String),
    /// The role of this site changed.
    SiteIs(SiteRole),
    /// Something else about the sites changed. The next change must be based on that.
    SiteChanged,
}

/// The replicated state after the entry `applied`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterState {
    /// The cluster's uuid; `None` before it is formed.
    pub uuid: Option<Uuid>,
    /// The members.
    pub members: Members,
    /// Nodes that were removed and not added again. Their connections are refused with this reason.
    pub removed: BTreeSet<NodeId>,
    /// The primary; `None` before the first one.
    pub primary: Option<Primary>,
    /// The timelines of all primaries, up to `TIMELINES_MAX`. Of two servers on different
    /// timelines, the one with the later epoch has the cluster's history. Two promotions never have
    /// the same timeline.
    pub timelines: BTreeMap<u32, Timeline>,
    /// Whether a recovery has chosen the primary, and it has not served yet. Only a user replaces
    /// it.
    pub awaits_primary: bool,
    /// Whether automatic failover is paused.
    pub paused: bool,
    /// When the pause ends, in milliseconds since 1970; `None`: when a user ends it.
    pub pause_ends: Option<u64>,
    /// Whether the log promises that no failover loses an acknowledged commit.
    pub synchronous: bool,
    /// Where these commits are; `None`: on a majority of the voters, whichever those are.
    pub rule: Option<Rule>,
    /// The settings for all servers.
    pub settings: SharedSettings,
    /// Whether this cluster accepts writes. If not, `primary` is the standby that the others
    /// follow.
    pub site: Site,
    /// The latest changes of the primary.
    pub history: History,
    /// The key/value store.
    pub store: Store,
    /// The outcomes of the members' requests to the store.
    pub sessions: Sessions,
    /// The last entry applied.
    pub applied: LogIndex,
    /// The cluster version. Never falls.
    pub version: Version,
}

impl ClusterState {
    /// Applies an entry with its command; `None` if it is empty. Entries that were applied before
    /// change nothing, and neither do commands that are no longer valid.
    pub fn apply(&mut self, entry: EntryId, command: Option<Command>) -> Applied {
        if entry.index <= self.applied && !bugs::on(Bug::ApplyTwice) {
            return Applied::Nothing;
        }
        self.applied = entry.index;
        match command {
            None => Applied::Nothing,
            Some(Command::Genesis { cluster, members, version }) => {
                self.form(cluster, members, version)
            }
            // Before the cluster is formed, there is nothing to change.
            Some(_) if self.uuid.is_none() => Applied::Nothing,
            // A standby site has no commits about which it could promise anything, until it takes
            // over those of the other site.
            Some(Command::SetSynchronous { .. } | Command::SetRule { .. })
                if self.site.follows()
                    && (self.site.role != SiteRole::Promoting || self.version < Version::V1_3) =>
            {
                Applied::Nothing
            }
            Some(Command::AddLearner { member }) => self.add(member),
            Some(Command::Promote { node }) => self.promote(node),
            Some(Command::Remove { node }) => self.remove(node),
            Some(Command::Update { member }) => self.update(member),
            Some(Command::Store { id, change }) => self.store(entry, id, change),
            Some(Command::SetPrimary { primary }) => self.name_primary(primary),
            Some(Command::MovePrimary { primary, entry }) => {
                if self.version >= Version::V1_4 && self.may_name(primary) {
                    self.history.record(*entry);
                }
                self.name_primary(primary)
            }
            Some(Command::Amend { epoch, amendment }) => {
                if self.version >= Version::V1_4 {
                    self.history.amend(epoch, amendment);
                }
                Applied::Nothing
            }
            Some(Command::SetFork { timeline, fork }) => self.set_fork(timeline, fork),
            Some(Command::SetPaused { paused }) => {
                let had_end = self.pause_ends.take().is_some();
                match std::mem::replace(&mut self.paused, paused) != paused || had_end {
                    true => Applied::Paused(paused),
                    false => Applied::Nothing,
                }
            }
            Some(Command::PauseUntil { unix_ms }) => {
                (self.paused, self.pause_ends) = (true, Some(unix_ms));
                Applied::PausedUntil(unix_ms)
            }
            Some(Command::EndPause { unix_ms }) if self.pause_ends == Some(unix_ms) => {
                (self.paused, self.pause_ends) = (false, None);
                Applied::Paused(false)
            }
            Some(Command::EndPause { .. }) => Applied::Nothing,
            Some(Command::SetSynchronous { synchronous }) => {
                let had_rule = self.rule.take().is_some();
                match std::mem::replace(&mut self.synchronous, synchronous) != synchronous
                    || had_rule
                {
                    true => Applied::Synchronous(synchronous),
                    false => Applied::Nothing,
                }
            }
            // A snapshot could not hold them.
            Some(Command::SetRule { .. } | Command::SetRoles { .. })
                if self.version < Version::V1_1 =>
            {
                Applied::Nothing
            }
            Some(Command::SetRule { rule }) if rule.loss_ms > 0 && self.version < Version::V1_3 => {
                Applied::Nothing
            }
            Some(Command::SetRule { rule }) => {
                self.synchronous = true;
                Applied::Ruled(self.rule.insert(rule.among(&self.members)).clone())
            }
            Some(Command::SetRoles { node, changes }) => self.set_roles(node, changes),
            Some(Command::SetSettings { node, changes }) => self.configure(node, changes),
            Some(Command::BeginTrial { trial })
                if self.version >= Version::V1_3
                    && self.settings.trial.is_none()
                    && trial.awaited.contains(&trial.first) =>
            {
                self.settings.trial = Some((entry.index, trial));
                self.settings.changed_at = entry.index;
                Applied::Nothing
            }
            Some(Command::Judge { trial, node, why }) if self.settings.awaits(trial, node) => {
                self.settings.changed_at = entry.index;
                match self.settings.judge(node, why.clone()) {
                    Some(passed) => self.configure(passed.node, passed.changes),
                    None => why.map_or(Applied::Nothing, |why| Applied::Rejected(node, why)),
                }
            }
            Some(Command::BeginTrial { .. } | Command::Judge { .. }) => Applied::Nothing,
            Some(Command::ReserveTimelines { last }) => {
                if self.version >= Version::V1_3 && last > self.last_timeline() {
                    self.add_timeline(last, Timeline::RESERVED);
                }
                Applied::Nothing
            }
            Some(Command::Upgrade { change }) => self.upgrade(entry, *change),
            Some(Command::SetSite { site, primary }) => self.set_site(site, primary),
            Some(Command::SetVersion { version }) if version > self.version => {
                self.version = version;
                Applied::Upgraded(version)
            }
            Some(Command::SetVersion { .. }) => Applied::Nothing,
        }
    }

    /// The epoch of the primary; 0 before the first one.
    pub fn epoch(&self) -> u64 {
        self.primary.map_or(0, |primary| primary.epoch)
    }

    /// A node id that no member has, or has had.
    pub fn next_node_id(&self) -> u64 {
        let used = self.members.keys().chain(&self.removed);
        used.max().map_or(0, |node| u64::from(node.get())) + 1
    }

    /// The highest timeline that the log has assigned; 0 if there is none. A server that is down
    /// may have begun it.
    pub fn last_timeline(&self) -> u32 {
        self.timelines.last_key_value().map_or(0, |(number, _)| *number)
    }

    /// The first and the last timeline that belong to the present drill.
    pub fn drill_timelines(&self) -> Option<(u32, u32)> {
        let first = *self.timelines.keys().next().filter(|_| self.site.role == SiteRole::Drill)?;
        Some((first, self.last_timeline().max(first.saturating_add(DRILL_TIMELINES - 1))))
    }

    /// The last timeline whose promotion was completed, if the primary continues an earlier one.
    pub fn abandoned_timeline(&self) -> Option<u32> {
        let (last, _) = self.timelines.iter().rfind(|(_, it)| it.fork.is_some())?;
        (*last > self.primary?.timeline).then_some(*last)
    }

    /// Whether the promotion onto the primary's timeline is complete. No other promotion may begin
    /// this timeline, so a standby that is named with it cannot become the primary.
    pub fn is_promotion_complete(&self) -> bool {
        let timeline = self.primary.and_then(|primary| self.timelines.get(&primary.timeline));
        timeline.is_some_and(|timeline| timeline.fork.is_some())
    }

    /// The epoch of a server at `position`. 0 if its timeline is older than all that are
    /// remembered. `None` if its history has a timeline that the log did not assign or that begins
    /// elsewhere, as after a manual promotion.
    pub fn epoch_of(&self, position: &WalPosition) -> Option<u64> {
        let fork_of = |timeline| self.timelines.get(&timeline).and_then(|known| known.fork);
        if position.forks().any(|(timeline, fork)| fork_of(timeline).is_some_and(|f| f != *fork)) {
            return None;
        }
        match self.timelines.first_key_value() {
            Some((first, _)) if position.timeline < *first => Some(0),
            _ => match self.timelines.get(&position.timeline) {
                Some(known) => Some(known.epoch),
                None => self.epoch_of_unfinished_promotion(position),
            },
        }
    }

    /// The epoch of a standby on a timeline that the log does not know yet. PostgreSQL skips the
    /// timeline that the log assigns to a promotion if the WAL archive holds a history file of it.
    /// If the new primary fails before the log records the real timeline, its standbys are on that
    /// one.
    fn epoch_of_unfinished_promotion(&self, position: &WalPosition) -> Option<u64> {
        let named = self.primary?;
        let before = position.fork()?.timeline;
        let passes = (before + 1..position.timeline).contains(&named.timeline);
        (passes && self.may_skip_timeline()).then_some(named.epoch)
    }

    /// Whether the primary may yet turn out to be on a later timeline than the assigned one.
    fn may_skip_timeline(&self) -> bool {
        let named = self.primary.map(|primary| primary.timeline).filter(|timeline| *timeline != 1);
        named.and_then(|it| self.timelines.get(&it)).is_some_and(|it| it.fork.is_none())
    }

    /// Whether the number alone shows that no primary of this site has begun the timeline.
    pub fn is_foreign_timeline(&self, timeline: u32) -> bool {
        self.timelines.first_key_value().is_some_and(|(first, _)| timeline > *first)
            && !self.timelines.contains_key(&timeline)
            && !self.may_skip_timeline()
            && !self.site.follows()
    }

    /// Where the histories of `timeline` and of the primary part, if known. A server with more WAL
    /// on that timeline cannot follow the primary. The timeline may be an ancestor of the
    /// primary's, or a branch that was given up.
    pub fn end_of(&self, timeline: u32) -> Option<u64> {
        let [mut one, mut other] =
            [self.primary?.timeline, timeline].map(|timeline| Switch { timeline, ends: u64::MAX });
        while one.timeline != other.timeline {
            let later = if one.timeline > other.timeline { &mut one } else { &mut other };
            let fork = self.timelines.get(&later.timeline)?.fork;
            *later = fork.filter(|fork| fork.timeline < later.timeline)?;
        }
        Some(one.ends.min(other.ends)).filter(|end| *end != u64::MAX)
    }

    /// The physical slots that all servers keep for others than members.
    pub fn permanent_slots(&self) -> BTreeSet<String> {
        let mut slots = self.settings.permanent_slots();
        if self.site.streams && matches!(self.site.role, SiteRole::Primary | SiteRole::Demoting) {
            slots.insert(SITE_SLOT.to_owned());
        }
        slots
    }

    fn configure(&mut self, node: Option<NodeId>, changes: SettingChanges) -> Applied {
        let is_valid = self.version >= Version::V1_2
            && node.is_none_or(|node| self.members.contains_key(&node));
        let Some(new) = self.settings.changed(node, &changes).filter(|_| is_valid) else {
            return Applied::Nothing;
        };
        // Otherwise the earlier change would undo this one when its trial ends.
        let trial = new.trial.filter(|(_, trial)| !trial.overlaps(node, &changes));
        self.settings = SharedSettings { changed_at: self.applied, trial, ..new };
        Applied::Configured(changes.into_keys().collect())
    }

    fn set_site(&mut self, site: Site, primary: Option<Primary>) -> Applied {
        let version = if site.role == SiteRole::Drill { Version::V1_4 } else { Version::V1_2 };
        if self.version < version
            || !self.site.allows(&site, primary.is_some())
            || primary.is_some_and(|primary| !self.may_name(primary))
        {
            return Applied::Nothing;
        }
        if let Some((_, last)) = self.drill_timelines().filter(|_| site.follows()) {
            self.timelines.insert(last, Timeline::RESERVED);
        }
        let before = std::mem::replace(&mut self.site, site);
        if self.site.follows() {
            // The history is that of the other site now, but no number may be assigned again.
            let last = self.timelines.pop_last().filter(|_| self.version >= Version::V1_3);
            (self.timelines, self.synchronous, self.rule) = Default::default();
            self.timelines.extend(last.map(|(number, _)| (number, Timeline::RESERVED)));
        }
        match primary {
            Some(primary) => {
                self.timelines.clear();
                self.name_primary(primary)
            }
            None if before.role != self.site.role => Applied::SiteIs(self.site.role),
            None => Applied::SiteChanged,
        }
    }

    fn may_name(&self, primary: Primary) -> bool {
        primary.epoch == self.epoch() + 1 && self.members.contains_key(&primary.node)
    }

    pub(super) fn name_primary(&mut self, primary: Primary) -> Applied {
        if !self.may_name(primary) {
            return Applied::Nothing;
        }
        self.awaits_primary = false;
        if let Some(former) = self.primary.replace(primary) {
            let rule = self.rule.take().map(|rule| rule.after_move(former.node, primary.node));
            self.rule = rule.map(|rule| rule.among(&self.members));
        }
        if self.site.follows() {
            return Applied::Updated(primary.node);
        }
        let fork = self.timelines.get(&primary.timeline).and_then(|known| known.fork);
        self.add_timeline(primary.timeline, Timeline { epoch: primary.epoch, fork });
        Applied::PrimaryNamed(primary)
    }

    pub(super) fn add_timeline(&mut self, number: u32, timeline: Timeline) {
        self.timelines.insert(number, timeline);
        if self.timelines.len() > TIMELINES_MAX {
            self.timelines.pop_first();
        }
    }

    pub(super) fn set_fork(&mut self, timeline: u32, fork: Switch) -> Applied {
        match self.timelines.get_mut(&timeline) {
            Some(Timeline { fork: unknown @ None, .. }) => {
                (*unknown, self.awaits_primary) = (Some(fork), false);
                Applied::ForkKnown { timeline, fork }
            }
            _ => Applied::Nothing,
        }
    }

    fn form(&mut self, cluster: Uuid, members: Vec<Member>, version: Version) -> Applied {
        if self.uuid.is_some() {
            return Applied::Nothing;
        }
        self.uuid = Some(cluster);
        self.version = self.version.max(version);
        let voters = members.into_iter().map(|member| (member.id, member.joining(true)));
        self.members = voters.collect();
        Applied::Formed
    }

    fn add(&mut self, member: Member) -> Applied {
        let id = member.id;
        if self.members.contains_key(&id) {
            return Applied::Nothing;
        }
        self.removed.remove(&id);
        self.members.insert(id, member.joining(false));
        Applied::Added(id)
    }

    fn promote(&mut self, node: NodeId) -> Applied {
        match self.members.get_mut(&node) {
            Some(member) if !member.voter => {
                member.voter = true;
                Applied::Promoted(node)
            }
            _ => Applied::Nothing,
        }
    }

    pub(super) fn remove(&mut self, node: NodeId) -> Applied {
        if self.members.remove(&node).is_none() {
            return Applied::Nothing;
        }
        self.removed.insert(node);
        self.sessions.close(node);
        if self.settings.exceptions.remove(&node).is_some() {
            self.settings.changed_at = self.applied;
        }
        self.rule = self.rule.take().map(|rule| rule.among(&self.members));
        let followers = self.members.values_mut().filter(|m| m.roles.source == Source::Node(node));
        followers.for_each(|member| member.roles.source = Source::Primary);
        Applied::Removed(node)
    }

    fn update(&mut self, member: Member) -> Applied {
        let Some(known) = self.members.get_mut(&member.id) else {
            return Applied::Nothing;
        };
        let directory = known.directory.or(member.directory);
        let updated =
            Member { directory, voter: known.voter, roles: known.roles.clone(), ..member };
        if *known == updated {
            return Applied::Nothing;
        }
        let former = std::mem::replace(known, updated);
        // WAL positions are compared within an epoch, and `pg_upgrade` begins other WAL.
        let databases = former.system_identifier.zip(known.system_identifier);
        if databases.is_some_and(|(old, new)| old != new)
            && (self.version >= Version::V1_3 && !self.awaits_primary)
            && let Some(primary) = self.primary.filter(|primary| primary.node == former.id)
        {
            self.name_primary(Primary { epoch: primary.epoch + 1, ..primary });
        }
        Applied::Updated(former.id)
    }

    fn set_roles(&mut self, node: NodeId, changes: Vec<RoleChange>) -> Applied {
        let mut roles = self.members.roles(node).clone();
        changes.into_iter().for_each(|change| roles.change(change));
        let is_valid =
            !matches!(roles.source, Source::Node(from) if !self.members.may_follow(node, from));
        let Some(member) = self.members.get_mut(&node).filter(|_| is_valid) else {
            return Applied::Nothing;
        };
        member.roles = roles;
        Applied::Updated(node)
    }

    fn store(&mut self, entry: EntryId, id: RequestId, change: Change) -> Applied {
        let directory = self.members.get(&id.node).and_then(|member| member.directory);
        if directory != Some(id.directory) {
            return Applied::Stored { id, outcome: None };
        }
        let outcome = match self.sessions.begin(&id) {
            RequestState::New => {
                let done = self.store.change(entry, change);
                self.sessions.remember(&id, done);
                Some(done)
            }
            RequestState::Done(done) => Some(done),
            RequestState::Obsolete => None,
        };
        Applied::Stored { id, outcome }
    }
}
