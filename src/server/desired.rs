//! The state that the log assigns to a PostgreSQL server. Every node derives it for its own server.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::{Address, Roles, SettingValues, Source};
use crate::raft::{LogIndex, NodeId};

/// What a PostgreSQL server should be. Applying it may be interrupted at any point and begins
/// again then.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DesiredState {
    /// The epoch of the primary that the log names.
    pub epoch: u64,
    /// The server's role.
    pub role: DesiredRole,
    /// If a former primary has taken over again, the timeline of its successor.
    pub abandoned_timeline: Option<u32>,
    /// If this server may be a former primary, where the history of the present one leaves each
    /// other timeline.
    pub branch_lsns: BTreeMap<u32, u64>,
    /// If another member is the primary and this server is no standby, that primary's timeline.
    pub timeline_of_other: Option<u32>,
    /// Whether the other members follow this server although it is a standby.
    pub leads_site: bool,
    /// The other members. Each has a physical replication slot on this server, so that it can
    /// stream from here.
    pub slots: BTreeSet<NodeId>,
    /// The nodes that were removed. They lose their slots.
    pub removed: BTreeSet<NodeId>,
    /// The members that are delayed, cascading, or archive only.
    pub indirect: BTreeMap<NodeId, Supply>,
    /// `recovery_min_apply_delay`; with 0, the setting belongs to the administrator. `None`:
    /// unknown.
    pub delay_ms: Option<u32>,
    /// The settings of PostgreSQL in the log; `None`: unknown.
    pub settings: Option<SettingValues>,
    /// The log entry with the last change of `settings`.
    pub settings_at: LogIndex,
    /// The trial of which `settings` has the values.
    pub trial: Option<OwnTrial>,
    /// The other physical slots that outlast a failover; `None`: unknown.
    pub permanent_slots: Option<BTreeSet<String>>,
    /// What logical failover slots need; `None` if there are none, or nothing must change now.
    pub failover_slots: Option<FailoverSlots>,
    /// The first and the last timeline of the present drill.
    pub drill: Option<(u32, u32)>,
    /// The timeline of the primary, if this is the primary site.
    pub real_timeline: Option<u32>,
    /// Whether automatic failover is paused.
    pub is_paused: bool,
    /// The standbys that commits wait for; `None` if the setting must not change now.
    pub synchronous_standbys: Option<SynchronousStandbys>,
    /// With `synchronous_mode = auto`, the longest time that a commit may wait for a standby.
    pub auto_timeout_ms: Option<u32>,
    /// Whether `remote_write` has its effect. Otherwise, such commits wait for a flush, too.
    pub counts_writes: bool,
}

impl DesiredState {
    /// Whether the log makes this server a standby, so that nobody may promote it manually.
    pub fn forbids_promotion(&self) -> bool {
        match self.role {
            DesiredRole::Primary { .. } | DesiredRole::Removed => false,
            DesiredRole::Unchanged => self.leads_site,
            _ => true,
        }
    }
}

/// How another member gets its WAL, which decides where its slot keeps WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Supply {
    /// From the archive. No server keeps WAL for the member.
    Archive,
    /// From this server, which keeps WAL for the member.
    ThisServer,
    /// From a third server. The primary keeps WAL, too, because it replaces a source that fails.
    OtherServer,
    /// The member asks for the WAL of a new timeline only after its delay, when any server may be
    /// the primary. So all servers keep WAL.
    Delayed,
}

impl Supply {
    /// The supply of a member with these roles, as seen by node `own`; `None` for a plain standby.
    pub fn of(roles: &Roles, own: NodeId) -> Option<Supply> {
        match roles.source {
            Source::Archive => Some(Supply::Archive),
            _ if roles.delay_ms > 0 => Some(Supply::Delayed),
            Source::Node(source) if source == own => Some(Supply::ThisServer),
            Source::Node(_) => Some(Supply::OtherServer),
            Source::Primary => None,
        }
    }
}

/// The part of a server in a trial of settings.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnTrial {
    /// The entry that began the trial.
    pub began_at: LogIndex,
    /// The settings that change.
    pub names: BTreeSet<String>,
    /// Whether the trial waits for the verdict of this server.
    pub is_awaited: bool,
}

/// What the logical failover slots of a cluster need.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailoverSlots {
    /// The standbys that must have a change before a consumer gets it.
    pub standbys: BTreeSet<NodeId>,
    /// Whether this server is a standby that streams from the primary without a delay.
    pub synchronizes: bool,
    /// Whether a standby waits for the slots of this primary to become ready.
    pub are_awaited: bool,
}

/// The role of a server.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum DesiredRole {
    /// The server stays as it is.
    #[default]
    Unchanged,
    /// The server accepts writes. A standby is promoted to exactly this timeline.
    Primary {
        /// The timeline.
        timeline: u32,
    },
    /// The server is a standby that streams.
    Standby {
        /// The node of the primary, or of the standby that passes its WAL on.
        primary: NodeId,
        /// The address on which that server accepts connections.
        address: Address,
        /// The timeline on which the primary writes.
        timeline: u32,
        /// Whether commits may wait for this standby.
        is_synchronous: bool,
    },
    /// The server is the standby that streams from the other site.
    SiteLeader {
        /// The servers there.
        servers: Vec<Address>,
        /// Whether only the one that accepts writes will do.
        needs_primary: bool,
    },
    /// The server is a standby that only restores WAL from the archive.
    ArchiveStandby {
        /// The timeline up to which it follows.
        timeline: u32,
    },
    /// The server is a standby that receives no WAL until the next primary is named.
    PausedStandby,
    /// The node was removed. Its server receives no WAL, and keeps none for others.
    Removed,
}

impl DesiredRole {
    /// Whether the server is to be a standby that gets WAL from somewhere.
    pub fn receives_wal(&self) -> bool {
        use DesiredRole::*;
        matches!(self, Standby { .. } | SiteLeader { .. } | ArchiveStandby { .. })
    }
}

/// The content of `synchronous_standby_names`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SynchronousStandbys {
    /// How many of `standbys` a commit waits for; with 0 it waits for none.
    pub needed: u32,
    /// The standbys that count.
    pub standbys: BTreeSet<NodeId>,
    /// [`crate::cluster::Rule::loss_ms`]
    pub loss_ms: u32,
    /// Increases with every change of the other fields. Reports refer to it.
    pub version: u64,
}
