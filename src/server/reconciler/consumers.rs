//! What the servers tell each other about the consumers of failover slots, beyond what PostgreSQL
//! copies.
//!
//! - Each standby copies a slot at its own time, so the slot on a new primary may be behind its
//!   copy on another standby. PostgreSQL then copies no slot to that standby until the consumer
//!   returns. So the primary takes over the later position, which the consumer has confirmed.
//! - The next primary must know whether a consumer has passed the last failover
//!   (`src/pg/sender/consumers.rs`), even if the copy of its slot has not.
//! - A slot that was dropped and created again may have an older `catalog_xmin` than the copies of
//!   its predecessor. PostgreSQL then leaves them as they are until the new consumer has advanced,
//!   and a promotion would bring the dropped slot back. So the standbys drop such copies.

use crate::cluster::{ServerMessage, SlotPosition};
use crate::raft::NodeId;
use crate::server::{DesiredRole, DesiredState};

use super::{Action, AdminCommand, Changes, Server};

#[derive(Debug, Default)]
pub(super) struct Consumers {
    /// The last list of another server that no plan has used yet, and the timeline of that server.
    heard: Vec<(NodeId, u32, Vec<SlotPosition>)>,
    /// The timelines in the last list that was sent.
    told: Vec<u32>,
}

impl Consumers {
    pub(super) fn hear(&mut self, from: NodeId, timeline: u32, slots: Vec<SlotPosition>) {
        self.heard.retain(|(node, ..)| *node != from);
        self.heard.push((from, timeline, slots));
    }

    /// `is_due`: the time for the regular list has come.
    pub(super) fn plan(
        &mut self,
        desired: &DesiredState,
        is_due: bool,
        server: &Server,
        to_do: &mut Changes,
    ) {
        let (timeline, partners) = match desired.role {
            DesiredRole::Primary { .. } if server.is_primary() => {
                (server.timeline, desired.slots.clone())
            }
            DesiredRole::Standby { primary, .. } if server.is_standby() => {
                (server.recovery.replayed_timeline, [primary].into())
            }
            _ => return self.heard.clear(),
        };
        // Only on the same timeline do positions mean the same.
        let heard = self.heard.drain(..).filter(|(_, other, _)| *other == timeline);
        heard.flat_map(|(.., slots)| slots).for_each(|other| adopt(other, server, to_do));
        let usable = || server.logical.slots.iter().filter(|slot| slot.is_ready(server));
        let started: Vec<u32> = usable().map(|slot| slot.started_on).collect();
        if started.is_empty() || (!is_due && self.told == started) {
            return;
        }
        self.told = started;
        let slots = usable().map(|slot| SlotPosition {
            name: slot.name.clone(),
            confirmed_lsn: slot.confirmed_lsn,
            started_on: slot.started_on,
            original_xmin: if slot.is_copy { 0 } else { slot.catalog_xmin },
        });
        let message = ServerMessage::FailoverSlots { timeline, slots: slots.collect() };
        to_do.actions.extend(partners.into_iter().map(|node| Action::Tell(node, message.clone())));
    }
}

/// Takes over what another server knows of a slot. A slot that was made on this timeline is another
/// one than its namesake there.
fn adopt(other: SlotPosition, server: &Server, to_do: &mut Changes) {
    let SlotPosition { name, confirmed_lsn: lsn, started_on, original_xmin } = other;
    let mut copies = server.logical.slots.iter().filter(|slot| slot.is_copy);
    let Some(own) = copies.find(|slot| slot.name == name) else { return };
    // In one slot, both values only advance. Transaction IDs wrap around.
    let is_of_predecessor = original_xmin != 0
        && own.confirmed_lsn < lsn
        && own.catalog_xmin.wrapping_sub(original_xmin).cast_signed() > 0;
    if server.is_standby() && own.is_usable && is_of_predecessor {
        to_do.commands.extend((!own.is_active).then_some(AdminCommand::DropSlot { name }));
    } else if server.is_standby() && own.started_on < started_on {
        to_do.actions.push(Action::NoteConsumer(name, started_on));
    } else if server.is_primary() && !own.is_active && own.confirmed_lsn < lsn && lsn <= server.lsn
    {
        to_do.commands.push(AdminCommand::AdvanceSlot { name, lsn });
    }
}

#[cfg(test)]
mod tests {
    use super::super::LogicalSlot;
    use super::super::tests::standby;
    use super::*;

    #[test]
    fn a_copy_is_dropped_only_if_it_cannot_be_of_the_same_slot() {
        // The position and the `catalog_xmin` of the original, and that of a copy at 100.
        for (confirmed_lsn, original_xmin, catalog_xmin, is_dropped) in [
            (200, 755, 758, true),
            (200, u32::MAX, 3, true),
            (200, 758, 758, false),
            (200, 3, u32::MAX, false),
            (100, 755, 758, false),
            (200, 0, 758, false),
        ] {
            let mut server = standby();
            let copy = LogicalSlot { is_copy: true, is_usable: true, ..LogicalSlot::default() };
            server.logical.slots.push(LogicalSlot { confirmed_lsn: 100, catalog_xmin, ..copy });
            let original = SlotPosition { confirmed_lsn, original_xmin, ..SlotPosition::default() };
            let mut to_do = Changes::default();
            adopt(original.clone(), &server, &mut to_do);
            assert_eq!(!to_do.commands.is_empty(), is_dropped, "{original:?} {catalog_xmin}");
        }
    }
}
