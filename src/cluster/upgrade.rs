//! The entries of a major upgrade. Its record is a text that only ramd reads
//! ([`crate::repair::upgrade`]). One entry changes that record together with the pause of automatic
//! failover and with the primary, so that these never contradict each other.

use super::store::UPGRADE_KEY;
use super::{Applied, Change, ClusterState, Primary, Switch, Version};
use crate::raft::{EntryId, NodeId};

/// A change of the record. It takes effect as a whole, or not at all.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UpgradeEntry {
    /// The present record; `None` if there has been no upgrade.
    pub expected: Option<String>,
    /// The next one.
    pub record: String,
    /// Whether automatic failover is paused from now on; `None`: as before.
    pub paused: Option<bool>,
    /// The primary from now on, if that has another major version.
    pub opening: Option<Opening>,
}

/// The first primary of a database cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opening {
    /// Its node.
    pub node: NodeId,
    /// Only a server with this system identifier can become the next primary.
    pub system_identifier: u64,
    /// The timeline that an upgraded primary has begun, and where. `None`: a standby is promoted.
    pub begun: Option<(u32, Switch)>,
}

impl ClusterState {
    pub(super) fn upgrade(&mut self, entry: EntryId, change: UpgradeEntry) -> Applied {
        let UpgradeEntry { expected, record: value, paused, opening } = change;
        let change = Change::Cas { key: UPGRADE_KEY.to_owned(), expected, value };
        if self.version < Version::V1_4
            || !opening.is_none_or(|it| self.may_open(it))
            || !self.store.change(entry, change)
        {
            return Applied::Nothing;
        }
        if let Some(paused) = paused {
            (self.paused, self.pause_ends) = (paused, None);
        }
        match opening {
            Some(opening) => self.open(opening),
            None => paused.map_or(Applied::Nothing, Applied::Paused),
        }
    }

    /// An upgraded primary has all commits only if no other server was named since its stop.
    fn may_open(&self, Opening { node, begun, .. }: Opening) -> bool {
        let continues = |(timeline, fork): (u32, Switch)| {
            self.primary.is_some_and(|it| (it.node, it.timeline) == (node, fork.timeline))
                && timeline > self.last_timeline()
        };
        self.members.contains_key(&node) && !self.site.follows() && begun.is_none_or(continues)
    }

    fn open(&mut self, Opening { node, system_identifier, begun }: Opening) -> Applied {
        if let Some(member) = self.members.get_mut(&node) {
            member.system_identifier = Some(system_identifier);
        }
        let timeline = begun.map_or(self.last_timeline().saturating_add(1), |(it, _)| it);
        let named = self.name_primary(Primary { node, epoch: self.epoch() + 1, timeline });
        if let Some((_, fork)) = begun {
            self.set_fork(timeline, fork);
        }
        named
    }
}
