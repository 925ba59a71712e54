//! A new cluster in place of one that has lost its majority for good (docs/decisions/recovery.md).

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterState, Member, Primary, SiteRole, Uuid, Version, WalPosition};
use crate::bugs::{self, Bug};
use crate::raft::{NodeId, Term};

/// The beginning of the error of a node that was given up.
pub const RECOVERED_WITHOUT: &str = "the cluster was recovered without this node";
/// How far a recovery advances the Raft term. The lost nodes may have reached later terms, and
/// clients of the key/value store rely on terms and indexes never decreasing.
pub const SKIPPED_TERMS: u64 = 1000;
/// The lost nodes may have named further primaries, and epochs must not repeat.
const SKIPPED_EPOCHS: u64 = 1000;

/// What a user requests.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Recovery {
    /// The members that are lost.
    pub give_up: BTreeSet<NodeId>,
    /// The next primary; `None`: the connected server with the most WAL.
    pub primary: Option<NodeId>,
    /// The highest timeline that any survivor knows of; 0 unknown.
    pub last_timeline: u32,
    /// The highest [`Survivor::other_generation`].
    pub other_generation: u64,
}

/// The state without the key/value store, as a member keeps it in the data directory of its server.
/// So it is in each backup, and outlasts `raft_data_dir`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StateCopy {
    /// The term of the last applied entry.
    pub term: Term,
    /// Without a UUID, it has only the settings that pgraft 1.2 has left in the server's files.
    pub state: ClusterState,
}

/// The message and the hint for a recovery that would replace the cluster of one of
/// [`Survivor::newcomers`].
pub fn refusal_for_newcomer(node: u32) -> (String, &'static str) {
    let hint = "Check the status there. If that node has a majority, no recovery is needed: see \
                docs/troubleshooting.md#replace-raft_data_dir. Otherwise, include it with --url, \
                or stop it.";
    (format!("node {node} answers, and has joined the cluster later"), hint)
}

/// What a node knows after a disaster. It contains no secrets.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize), serde(default))]
pub struct Survivor {
    /// Its id.
    pub node: u32,
    /// Whether it has its log, and not only a [`StateCopy`].
    pub has_log: bool,
    /// [`Uuid::recovered_ms`] of its cluster.
    pub recovered_ms: u64,
    /// The term and the index of the last entry that it has.
    pub last_entry: (u64, u64),
    /// The entry with the last change of the settings.
    pub settings_at: u64,
    /// The members with their names.
    pub members: BTreeMap<u32, String>,
    /// Those that vote.
    pub voters: BTreeSet<u32>,
    /// Those without a server.
    pub witnesses: BTreeSet<u32>,
    /// The other members that are connected.
    pub heard: BTreeSet<u32>,
    /// The nodes that connect to it and have joined after the end of its log, each with a log index
    /// that it has applied.
    pub newcomers: BTreeMap<u32, u64>,
    /// Whether it reaches a majority.
    pub has_quorum: bool,
    /// Whether a recovered cluster has replaced its own.
    pub is_superseded: bool,
    /// Whether it knows that it was removed. Its log may lack that entry.
    pub is_removed: bool,
    /// The last primary; 0 if there was none.
    pub primary: u32,
    /// The farthest WAL position that this primary reported; 0 unknown.
    pub primary_lsn: u64,
    /// The timelines of all primaries, each with its latest epoch.
    pub timelines: BTreeMap<u32, u64>,
    /// Whether members may run pgraft 1.2, which takes no notice of a recovery.
    pub has_old_members: bool,
    /// The name of the other site; empty if there is none.
    pub other_site: String,
    /// The servers of that site, separated by commas.
    pub other_servers: String,
    /// Whether the cluster has had another site.
    pub had_other_site: bool,
    /// [`Site::generation`](super::Site::generation)
    pub generation: u64,
    /// That of the other site, if it has just said that it was promoted later; otherwise 0.
    pub other_generation: u64,
    /// Whether its cluster is a standby site.
    pub follows_site: bool,
    /// Whether the leader of the other site has just said that it is a standby site.
    pub other_site_follows: bool,
    /// The end of its server's WAL. It is unknown unless the server runs as a primary or a standby.
    pub position: WalPosition,
    /// Whether the server is a standby.
    pub is_standby: bool,
    /// Whether the server is a standby that may have more WAL on its disk.
    pub is_replaying: bool,
    /// Whether the node is a delayed standby.
    pub is_delayed: bool,
    /// [`Roles::priority`](super::Roles::priority)
    pub priority: u32,
    /// `default_transaction_read_only`
    pub is_read_only: bool,
    /// The number of standbys that `synchronous_standby_names` requires; 0 if pgraft has set it.
    pub own_standbys: u32,
    /// The latest timeline in the WAL archive, if it is later than that of the server.
    pub archived: WalPosition,
    /// The archive has WAL of the server's timeline that the server has not restored.
    pub is_behind_archive: bool,
    /// `restore_command` has not answered, so the archive may have more than these fields say.
    pub is_archive_silent: bool,
    /// `restore_command` has found no file, not even one before the server's position.
    pub is_archive_empty: bool,
}

impl Survivor {
    /// What the state tells.
    pub fn of(node: NodeId, StateCopy { term, state }: &StateCopy) -> Survivor {
        let members = || state.members.values();
        Survivor {
            node: node.get(),
            recovered_ms: state.uuid.map_or(0, |uuid| uuid.recovered_ms()),
            last_entry: (term.0, state.applied.0),
            settings_at: state.settings.changed_at.0,
            members: members().map(|member| (member.id.get(), member.name.clone())).collect(),
            voters: state.members.voters().map(NodeId::get).collect(),
            witnesses: members().filter(|it| it.is_witness()).map(|it| it.id.get()).collect(),
            primary: state.primary.map_or(0, |primary| primary.node.get()),
            timelines: state.timelines.iter().map(|(number, it)| (*number, it.epoch)).collect(),
            has_old_members: state.version < Version::V1_3,
            other_site: state.site.other.clone(),
            other_servers: state.site.server_list(),
            had_other_site: state.site.serial > 0,
            generation: state.site.generation,
            follows_site: state.site.follows(),
            is_delayed: state.members.roles(node).delay_ms > 0,
            priority: state.members.roles(node).priority,
            ..Survivor::default()
        }
    }
}

/// The timeline of a recovered primary. The lost nodes may have begun the next ones. The result
/// differs from that of a forced promotion of a site, and from that of most other survivors.
pub fn timeline_after(last_timeline: u32, primary: NodeId) -> u32 {
    let skipped = if bugs::on(Bug::RecoveryOnNextTimeline) { 0 } else { 11 + primary.get() % 9 };
    last_timeline.saturating_add(skipped + 1)
}

impl ClusterState {
    /// All except the key/value store and the requests to it.
    pub fn without_store(&self) -> ClusterState {
        ClusterState {
            members: self.members.clone(),
            removed: self.removed.clone(),
            timelines: self.timelines.clone(),
            rule: self.rule.clone(),
            settings: self.settings.clone(),
            site: self.site.clone(),
            history: self.history.clone(),
            store: Default::default(),
            sessions: Default::default(),
            ..*self
        }
    }

    /// Makes this the first state of a recovered cluster. The `founder` is its only voter. The
    /// other survivors join with new directories, so nothing of their logs remains.
    pub fn recover(
        &mut self,
        uuid: Uuid,
        founder: Member,
        give_up: &BTreeSet<NodeId>,
        (node, timeline): (NodeId, u32),
    ) {
        let own = self.members.entry(founder.id).or_insert(founder.clone());
        (own.directory, own.voter) = (founder.directory, true);
        for other in self.members.values_mut().filter(|member| member.id != founder.id) {
            (other.directory, other.voter) = (None, false);
        }
        self.removed.remove(&founder.id);
        let epoch = self.epoch() + SKIPPED_EPOCHS;
        let name = |node: NodeId| self.members.name(node);
        let from = self.primary.map_or(node, |it| it.node);
        let entry = super::Move {
            epoch,
            unix_ms: uuid.recovered_ms(),
            from,
            from_name: name(from),
            to: node,
            to_name: name(node),
            cause: super::Cause::Recovery,
            is_manual: true,
            has_ended: true,
            outage_ms: None,
            // The lost nodes may have had another primary since.
            loss: super::Loss::Unknown,
            is_acknowledged: false,
        };
        if !self.site.follows() {
            self.history.push(entry);
        }
        give_up.iter().for_each(|node| drop(self.remove(*node)));
        (self.uuid, self.version) = (Some(uuid), Version::LATEST);
        // The promise begins again when the survivors have confirmed the commits.
        (self.synchronous, self.rule, self.sessions) = Default::default();
        (self.settings.trial, self.settings.rejection) = (None, None);
        self.settings.changed_at = self.applied;
        if self.site.role == SiteRole::Demoting {
            self.site = self.site.with_role(SiteRole::Standby);
        }
        // The lost nodes may have written WAL, also in a site that this state calls a standby site.
        self.site.end = None;
        self.primary = Some(Primary { node, epoch, timeline });
        self.awaits_primary = !self.site.follows();
        if self.awaits_primary {
            self.timelines = [(timeline, super::Timeline { epoch, fork: None })].into();
        } else {
            // The lost nodes may have promoted this site.
            self.add_timeline(timeline_after(timeline, node), super::Timeline::RESERVED);
        }
    }
}
