//! What the servers tell each other about the consumers of failover slots, beyond what PostgreSQL
//! copies.
//!
//! - Each standby copies a slot at its own time, so the slot on a new primary may be behind its
//!   copy on another standby. The same applies after a crash of the primary. PostgreSQL then
//!   copies no slot to that standby until the consumer returns. So the primary takes over the later
//!   position, which the consumer has confirmed.
//! - PostgreSQL knows a slot only by its name. If one is dropped and created again, the copies of
//!   its predecessor may stay, with an earlier or a later position. So the primary gives each slot
//!   an id, and the standbys drop copies that have another one.

use crate::cluster::{ServerMessage, SlotPosition};
use crate::raft::NodeId;
use crate::server::{DesiredRole, DesiredState};

use super::{Action, AdminCommand, Changes, Server};

#[derive(Debug, Default)]
pub(super) struct Consumers {
    /// The last list of another server that no plan has used yet, and the timeline of that server.
    heard: Vec<(NodeId, u32, Vec<SlotPosition>)>,
    /// The ids in the last list that was sent.
    told: Vec<u64>,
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
        for slot in usable().filter(|slot| slot.id == 0 && server.is_primary()) {
            to_do.actions.push(Action::SetSlotId(slot.name.clone(), server.now_ns));
            to_do.check_soon = true;
        }
        let ids: Vec<u64> = usable().map(|slot| slot.id).collect();
        if ids.is_empty() || (!is_due && self.told == ids) {
            return;
        }
        self.told = ids;
        let slots = usable().map(|slot| SlotPosition {
            name: slot.name.clone(),
            confirmed_lsn: slot.confirmed_lsn,
            id: slot.id,
        });
        let message = ServerMessage::FailoverSlots { timeline, slots: slots.collect() };
        to_do.actions.extend(partners.into_iter().map(|node| Action::Tell(node, message.clone())));
    }
}

/// Takes over what another server knows of a slot.
fn adopt(other: SlotPosition, server: &Server, to_do: &mut Changes) {
    let SlotPosition { name, confirmed_lsn: lsn, id } = other;
    let Some(own) = server.logical.slots.iter().find(|slot| slot.name == name) else { return };
    if id == 0 || (server.is_standby() && !own.is_copy) {
        return;
    }
    if server.is_primary() {
        if own.id == id && !own.is_active && own.confirmed_lsn < lsn && lsn <= server.lsn {
            to_do.commands.push(AdminCommand::AdvanceSlot { name, lsn });
        }
    } else if own.id != id && (own.id == 0 || !own.is_usable) {
        to_do.actions.push(Action::SetSlotId(name, id));
    } else if own.id != id && !own.is_active {
        to_do.commands.push(AdminCommand::DropSlot { name });
    }
}

#[cfg(test)]
mod tests {
    use super::super::LogicalSlot;
    use super::super::tests::{primary, standby};
    use super::*;

    #[test]
    fn only_slots_with_the_same_id_share_their_positions() {
        let slot = |id, is_copy, is_usable| LogicalSlot {
            id,
            is_copy,
            is_usable,
            confirmed_lsn: 100,
            ..LogicalSlot::default()
        };
        let advance = "[AdvanceSlot { name: \"\", lsn: 200 }] []";
        for (server, own, expected) in [
            (primary(), slot(7, true, true), advance),
            // A crash of the primary has restored an earlier position of the slot.
            (primary(), slot(7, false, true), advance),
            (primary(), slot(8, true, true), "[] []"),
            (primary(), slot(0, false, true), "[] []"),
            (standby(), slot(7, true, true), "[] []"),
            (standby(), slot(8, true, true), "[DropSlot { name: \"\" }] []"),
            (standby(), slot(0, true, true), "[] [SetSlotId(\"\", 7)]"),
            // A copy that is not ready yet can only become a copy of the current slot.
            (standby(), slot(8, true, false), "[] [SetSlotId(\"\", 7)]"),
            (standby(), slot(0, false, true), "[] []"),
        ] {
            let (mut server, mut to_do) = (server, Changes::default());
            server.logical.slots.push(own.clone());
            let other = SlotPosition { id: 7, confirmed_lsn: 200, ..SlotPosition::default() };
            adopt(other, &server, &mut to_do);
            assert_eq!(format!("{:?} {:?}", to_do.commands, to_do.actions), expected, "{own:?}");
        }
    }
}
