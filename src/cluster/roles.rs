//! What an administrator allows the server of a member to do (docs/roles.md).

use std::fmt;

use crate::raft::NodeId;

/// The longest name of a zone.
pub const ZONE_BYTES_MAX: usize = 63;

/// The roles of a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Roles {
    /// Among equally advanced servers, the highest becomes the primary; 0: never.
    pub priority: u32,
    /// Whether commits may wait for it.
    pub synchronous: bool,
    /// Whether load balancers may send it queries while it is a standby.
    pub load_balance: bool,
    /// Servers that may be lost together have the same zone; empty if unknown.
    pub zone: String,
    /// `recovery_min_apply_delay`.
    pub delay_ms: u32,
    /// Where it gets WAL from.
    pub source: Source,
}

/// Where a standby gets WAL from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Source {
    /// It streams from the primary.
    Primary,
    /// It streams from this node, or from the primary while that has no WAL to give.
    Node(NodeId),
    /// It only restores WAL from the archive.
    Archive,
}

impl Source {
    /// Parses `primary`, `archive`, or a node id.
    pub fn parse(text: &str) -> Option<Source> {
        match text {
            "primary" => Some(Source::Primary),
            "archive" => Some(Source::Archive),
            id => NodeId::new(id.parse().ok()?).map(Source::Node),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Primary => f.write_str("primary"),
            Source::Node(node) => node.fmt(f),
            Source::Archive => f.write_str("archive"),
        }
    }
}

/// A new value of one of the roles.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RoleChange {
    /// [`Roles::priority`]
    Priority(u32),
    /// [`Roles::synchronous`]
    Synchronous(bool),
    /// [`Roles::load_balance`]
    LoadBalance(bool),
    /// [`Roles::zone`]
    Zone(String),
    /// [`Roles::delay_ms`]
    Delay(u32),
    /// [`Roles::source`]
    Source(Source),
}

impl Roles {
    /// The roles of a new member.
    pub const DEFAULT: &Roles = &Roles {
        priority: 1,
        synchronous: true,
        load_balance: true,
        zone: String::new(),
        delay_ms: 0,
        source: Source::Primary,
    };

    /// Whether the server is behind on purpose. It need not stream.
    pub fn is_held_back(&self) -> bool {
        self.delay_ms > 0 || self.source == Source::Archive
    }

    /// Whether the server may be promoted without a request.
    pub fn is_candidate(&self) -> bool {
        self.priority > 0 && !self.is_held_back()
    }

    /// Whether commits on `primary` may wait for the server. A delayed one connects to a new
    /// primary only after its delay.
    pub fn confirms(&self, primary: NodeId) -> bool {
        self.synchronous && self.streams_from(primary) && !self.is_held_back()
    }

    /// Whether the server gets its WAL directly from `primary`.
    pub fn streams_from(&self, primary: NodeId) -> bool {
        [Source::Primary, Source::Node(primary)].contains(&self.source)
    }

    pub(super) fn change(&mut self, change: RoleChange) {
        match change {
            RoleChange::Priority(priority) => self.priority = priority,
            RoleChange::Synchronous(synchronous) => self.synchronous = synchronous,
            RoleChange::LoadBalance(load_balance) => self.load_balance = load_balance,
            RoleChange::Zone(zone) => self.zone = zone,
            RoleChange::Delay(ms) => self.delay_ms = ms,
            RoleChange::Source(source) => self.source = source,
        }
    }
}

impl Default for Roles {
    fn default() -> Roles {
        Roles::DEFAULT.clone()
    }
}

/// Whether a zone may have this name.
pub fn is_zone(name: &str) -> bool {
    name.len() <= ZONE_BYTES_MAX && !name.contains(char::is_control)
}
