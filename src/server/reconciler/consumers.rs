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
//! - A new copy gets ready only when the consumer advances, unless the standby learns where the
//!   original begins (`src/pg/slot_copies.rs`).

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::{ServerMessage, SlotPosition, SlotStart};
use crate::raft::NodeId;
use crate::server::{DesiredRole, DesiredState};

use super::{Action, AdminCommand, Changes, Server};

#[derive(Debug, Default)]
pub(super) struct Consumers {
    /// The last list of another server that no plan has used yet, and the timeline of that server.
    heard: Vec<(NodeId, u32, Vec<SlotPosition>)>,
    /// The ids in the last list that was sent.
    told: Vec<u64>,
    /// The slots whose start a standby has asked for.
    requests: BTreeSet<(NodeId, String)>,
    /// The answers of the primary that no plan has used yet.
    starts: BTreeMap<String, SlotStart>,
    /// A slot of the primary that has the name of a local one.
    clash: Option<String>,
}

impl Consumers {
    pub(super) fn hear(&mut self, from: NodeId, timeline: u32, slots: Vec<SlotPosition>) {
        self.heard.retain(|(node, ..)| *node != from);
        self.heard.push((from, timeline, slots));
    }

    pub(super) fn take_request(&mut self, from: NodeId, name: String) {
        self.requests.insert((from, name));
    }

    pub(super) fn take_start(&mut self, start: SlotStart) {
        self.starts.insert(start.name.clone(), start);
    }

    /// `is_due`: the time for the regular list has come.
    pub(super) fn plan(
        &mut self,
        desired: &DesiredState,
        is_due: bool,
        server: &Server,
        to_do: &mut Changes,
    ) {
        let (requests, starts) =
            (std::mem::take(&mut self.requests), std::mem::take(&mut self.starts));
        let (timeline, partners) = match desired.role {
            DesiredRole::Primary { .. } if server.is_primary() => {
                let answers =
                    requests.into_iter().map(|(to, name)| Action::SendSlotStart(to, name));
                to_do.actions.extend(answers);
                (server.timeline, desired.slots.clone())
            }
            DesiredRole::Standby { primary, .. } if server.is_standby() => {
                let timeline = server.recovery.replayed_timeline;
                let starts = starts.into_values().filter(|start| start.timeline == timeline);
                to_do.actions.extend(starts.map(|start| Action::BeginSlot(start.into())));
                self.report_clash(server, to_do);
                (timeline, [primary].into())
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

    /// PostgreSQL stops copying all slots at one whose name is taken.
    fn report_clash(&mut self, server: &Server, to_do: &mut Changes) {
        let is_taken = |name: &String| server.logical.others.iter().any(|(own, _)| own == name);
        if let Some((.., slots)) = self.heard.last() {
            self.clash = slots.iter().map(|slot| &slot.name).find(|it| is_taken(it)).cloned();
        }
        self.clash = self.clash.take().filter(is_taken);
        to_do.warnings.extend(self.clash.iter().map(|name| {
            format!(
                "this standby cannot copy the logical slots of the primary, because it has a slot \
                 \"{name}\" of its own: drop that one"
            )
        }));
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
