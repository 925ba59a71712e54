//! A logical failover slot, and a consumer that reads it on every server that is not in recovery.

use pgraft::cluster::PgRole;
use pgraft::cluster::settings::slot_names;
use pgraft::server::reconciler::{Logical, LogicalSlot};
use pgraft::server::standby_name;

use crate::world::{World, id};

impl World {
    /// Creates the slot on a server, or drops it.
    pub fn set_failover_slot(&mut self, node: u32, exists: bool) {
        self.pg_mut(node).has_failover_slot = exists;
    }

    /// Whether the server has the slot.
    pub fn has_failover_slot(&self, node: u32) -> bool {
        self.pg(node).has_failover_slot
    }

    /// The end of the WAL that a server may send to the consumer.
    pub fn decodable(&self, node: u32) -> usize {
        let pg = self.pg(node);
        let confirmed = |name: &str| {
            let senders =
                pg.vouched_senders().filter(|sender| standby_name(id(sender.standby)) == name);
            senders.map(|sender| sender.confirmed).max().unwrap_or(0)
        };
        slot_names(&pg.settings.synchronized_standby_slots)
            .map(confirmed)
            .fold(pg.flushed, usize::min)
    }

    pub(crate) fn decode(&mut self, host: u32) {
        let (pg, lsn) = (self.pg(host), self.decodable(host));
        if pg.has_failover_slot
            && pg.role == Some(PgRole::Primary)
            && self.auditor.promises()
            && lsn > self.auditor.consumed.map_or(0, |(lsn, _)| lsn)
        {
            self.auditor.consumed = Some((lsn, pg.wal[lsn - 1]));
        }
    }

    /// A copy of the slot becomes ready with the next WAL.
    pub(crate) fn synchronize_slot(&mut self, standby: u32, primary: u32) {
        if self.pg(standby).settings.sync_replication_slots {
            self.set_failover_slot(standby, self.has_failover_slot(primary));
        }
    }

    pub(crate) fn logical(&self, host: u32) -> Logical {
        let slot = || LogicalSlot {
            name: "consumer".to_owned(),
            is_usable: true,
            is_copy: true,
            ..LogicalSlot::default()
        };
        let is_enabled = self.hosts.values().any(|host| host.pg.has_failover_slot);
        Logical {
            slots: self.has_failover_slot(host).then(slot).into_iter().collect(),
            is_enabled,
            has_feedback: is_enabled,
            has_copied: true,
            ..Logical::default()
        }
    }
}
