//! The physical replication slots that a server needs. These are the slots whose name is
//! `pgraft_` and a number, and permanent ones. `copies` has those of users.

use std::collections::{BTreeMap, BTreeSet};

use crate::bugs::{self, Bug};
use crate::cluster::settings::slot_names;
use crate::raft::NodeId;
use crate::server::{Supply, standby_name};

use super::{Action, AdminCommand, Changes, SavedSetting, Scope, Server, WalSender};

/// An inactive slot advances only once per this many bytes, because each advance starts a process.
const STEP_BYTES: u64 = 16 << 20;

/// A physical replication slot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Slot {
    /// The name.
    pub name: String,
    /// A process uses the slot.
    pub is_active: bool,
    /// That process, if it is a WAL sender.
    pub sender: Option<WalSender>,
    /// The oldest WAL that the slot keeps; 0: none.
    pub restart_lsn: u64,
    /// The slot was invalidated and cannot be used any more.
    pub is_invalid: bool,
    /// The slot keeps VACUUM from removing rows that its last client needed.
    pub has_xmin: bool,
    /// The servers on which it is to exist, if it belongs to a user.
    pub scope: Scope,
}

impl Slot {
    /// The command that lets an unused slot keep no rows, and only the WAL from about `lsn` on.
    pub(super) fn advance(&self, lsn: u64, server: &Server) -> Option<AdminCommand> {
        let lsn = lsn.min(server.record_lsn).max(self.restart_lsn);
        let is_due = self.restart_lsn / STEP_BYTES < lsn / STEP_BYTES || self.has_xmin;
        (is_due && self.restart_lsn != 0 && !self.is_active && !self.is_invalid)
            .then(|| AdminCommand::AdvanceSlot { name: self.name.clone(), lsn })
    }
}

/// The timeline and the end of the WAL that each delayed or cascading member has reported last.
#[derive(Debug, Default)]
pub(super) struct Positions(pub BTreeMap<NodeId, (u32, u64)>);

impl Positions {
    /// Releases the WAL that `nodes` have received from other servers.
    pub(super) fn advance_slots(
        &self,
        nodes: &BTreeMap<NodeId, Supply>,
        server: &Server,
        to_do: &mut Changes,
    ) {
        // A standby that streams from this primary needs its `catalog_xmin` for failover slots.
        let is_direct = |supply| supply == Supply::ThisServer && !server.is_standby();
        for (node, _) in nodes.iter().filter(|(_, supply)| !is_direct(**supply)) {
            // The WAL of an earlier timeline may reach beyond the beginning of this one.
            let end = self.0.get(node).filter(|(timeline, _)| *timeline == server.timeline);
            let slot = server.slots.iter().find(|slot| slot.name == standby_name(*node));
            to_do.commands.extend(slot.and_then(|it| it.advance(end.map_or(0, |it| it.1), server)));
        }
    }
}

/// Whether a slot keeps WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Retention {
    /// On a primary, slots keep the WAL that their standbys need.
    KeepWal,
    /// On a standby, most slots exist only for a later promotion.
    KeepNothing,
}

/// The node number in the name of one of pgraft's slots.
pub fn slot_owner(name: &str) -> Option<u32> {
    let digits = name.strip_prefix("pgraft_")?;
    let is_number = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    // A number that no node can have belongs to no member.
    is_number.then(|| digits.parse().unwrap_or(0))
}

/// Whether the slot of this member keeps WAL now.
pub(super) fn keeps_wal_for(node: NodeId, server: &Server) -> bool {
    let name = standby_name(node);
    server.slots.iter().any(|slot| slot.name == name && slot.restart_lsn != 0)
}

/// The slots of this server that pgraft keeps as permanent ones.
pub(super) fn permanent(server: &Server) -> impl Iterator<Item = &Slot> {
    let list = server.saved.slots.as_deref().unwrap_or_default();
    server.slots.iter().filter(move |slot| slot_names(list).any(|name| name == slot.name))
}

/// Creates and drops permanent slots. On a standby, they keep the WAL from `kept_lsn` on.
pub(super) fn keep(wanted: &BTreeSet<String>, kept_lsn: u64, server: &Server, to_do: &mut Changes) {
    let names: BTreeSet<&str> =
        wanted.iter().chain(permanent(server).map(|slot| &slot.name)).map(String::as_str).collect();
    let list = Vec::from_iter(names.iter().copied()).join(",");
    if list != server.saved.slots.as_deref().unwrap_or_default() {
        to_do.actions.push(Action::SaveSetting(SavedSetting::Slots, list));
    }
    for name in names.into_iter().map(str::to_owned) {
        to_do.commands.extend(match server.slots.iter().find(|slot| slot.name == name) {
            Some(slot) if slot.is_active => None,
            Some(slot) if slot.is_invalid || !wanted.contains(&name) => {
                Some(AdminCommand::DropSlot { name })
            }
            None | Some(Slot { restart_lsn: 0, .. }) => {
                Some(AdminCommand::CreateSlot { name, reserve: true })
            }
            Some(slot) => slot.advance(kept_lsn, server).filter(|_| server.is_standby()),
        });
    }
}

/// The commands after which each of `members` has its slot, and no other node has one.
pub(super) fn commands(
    slots: &[Slot],
    members: &BTreeSet<NodeId>,
    retention: impl Fn(NodeId) -> Retention,
) -> Vec<AdminCommand> {
    let mut commands = Vec::new();
    for slot in slots.iter().filter(|slot| !slot.is_active) {
        let Some(owner) = slot_owner(&slot.name) else { continue };
        let member = members.iter().find(|member| member.get() == owner);
        let fits = |member: &NodeId| {
            slot.name == standby_name(*member)
                && (slot.restart_lsn == 0 || retention(*member) == Retention::KeepWal)
        };
        if slot.is_invalid || !member.is_some_and(fits) {
            commands.push(AdminCommand::DropSlot { name: slot.name.clone() });
        }
    }
    if bugs::on(Bug::NoSlots) {
        return commands;
    }
    for &member in members {
        let name = standby_name(member);
        let slot = slots.iter().find(|slot| slot.name == name);
        let reserve = retention(member) == Retention::KeepWal;
        match slot {
            // An active slot keeps WAL as soon as its standby reports a position.
            Some(slot) if slot.is_active => {}
            Some(slot) if !slot.is_invalid && (slot.restart_lsn != 0) == reserve => {}
            _ => commands.push(AdminCommand::CreateSlot { name, reserve }),
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::Retention::{KeepNothing, KeepWal};
    use super::*;
    use crate::server::DesiredState;
    use crate::server::reconciler::Reconciler;
    use crate::server::reconciler::tests::{follow, standby};

    fn members(ids: &[u32]) -> BTreeSet<NodeId> {
        ids.iter().map(|&id| NodeId::new(id.into()).unwrap()).collect()
    }

    fn delayed(ids: &[u32]) -> BTreeMap<NodeId, Supply> {
        members(ids).into_iter().map(|node| (node, Supply::Delayed)).collect()
    }

    fn slot(name: &str) -> Slot {
        Slot { name: name.to_owned(), ..Slot::default() }
    }

    fn create(name: &str, reserve: bool) -> AdminCommand {
        AdminCommand::CreateSlot { name: name.to_owned(), reserve }
    }

    fn drop(name: &str) -> AdminCommand {
        AdminCommand::DropSlot { name: name.to_owned() }
    }

    #[test]
    fn each_member_gets_a_slot() {
        let all = members(&[2, 3]);
        assert_eq!(
            commands(&[], &all, |_| KeepWal),
            [create("pgraft_2", true), create("pgraft_3", true)]
        );
        let found = [slot("pgraft_2")];
        assert_eq!(commands(&found, &all, |_| KeepNothing), [create("pgraft_3", false)]);
        let both = [create("pgraft_2", true), create("pgraft_3", true)];
        assert_eq!(commands(&found, &all, |_| KeepWal), both);
    }

    #[test]
    fn slots_with_other_names_are_not_changed() {
        let found = ["pgraft_x", "pgraft_", "pgraft_2_old", "mine", "xpgraft_2"].map(slot);
        assert_eq!(commands(&found, &members(&[]), |_| KeepWal), []);
    }

    #[test]
    fn slots_of_removed_members_are_dropped_once_they_are_inactive() {
        let found = [slot("pgraft_4"), slot("pgraft_99999999999"), slot("pgraft_02")];
        let names = ["pgraft_4", "pgraft_99999999999", "pgraft_02"];
        let mut expected: Vec<AdminCommand> = names.map(drop).into();
        expected.push(create("pgraft_2", false));
        assert_eq!(commands(&found, &members(&[2]), |_| KeepNothing), expected);
        let active = [Slot { is_active: true, ..slot("pgraft_4") }];
        assert_eq!(commands(&active, &members(&[]), |_| KeepNothing), []);
    }

    #[test]
    fn slots_on_a_standby_keep_no_wal() {
        let reserved = Slot { restart_lsn: 1, ..slot("pgraft_2") };
        let (found, all) = ([reserved.clone()], members(&[2]));
        let anew = [drop("pgraft_2"), create("pgraft_2", false)];
        assert_eq!(commands(&found, &all, |_| KeepNothing), anew);
        assert_eq!(commands(&found, &all, |_| KeepWal), []);
        let active = [Slot { is_active: true, ..reserved }];
        assert_eq!(commands(&active, &all, |_| KeepNothing), []);
    }

    #[test]
    fn the_slot_of_a_delayed_member_advances_only_on_the_same_timeline() {
        let nodes = delayed(&[3]);
        for (timeline, steps, has_xmin, expected) in [
            (2, 3, false, Some(3)),
            (2, 9, false, Some(5)),
            (2, 1, false, None),
            (1, 3, false, None),
            (1, 3, true, Some(1)),
        ] {
            let slots = vec![Slot { restart_lsn: STEP_BYTES, has_xmin, ..slot("pgraft_3") }];
            let server = Server { timeline: 2, record_lsn: 5 * STEP_BYTES, slots, ..standby() };
            let ends = nodes.keys().map(|node| (*node, (timeline, steps * STEP_BYTES)));
            let mut to_do = Changes::default();
            Positions(ends.collect()).advance_slots(&nodes, &server, &mut to_do);
            let advance =
                |n| AdminCommand::AdvanceSlot { name: "pgraft_3".into(), lsn: n * STEP_BYTES };
            assert_eq!(to_do.commands, Vec::from_iter(expected.map(advance)));
        }
    }

    #[test]
    fn a_standby_keeps_the_slot_of_a_delayed_member_also_while_it_reads_its_log_again() {
        let slots = vec![Slot { restart_lsn: 1, ..slot("pgraft_3") }];
        for (delay_ms, ids, is_dropped) in
            [(Some(0), &[][..], true), (Some(0), &[3], false), (None, &[], false)]
        {
            let mut desired = follow("db1", 1);
            (desired.slots, desired.indirect) = (members(&[3]), delayed(ids));
            desired.delay_ms = delay_ms;
            let mut reconciler = Reconciler::default();
            reconciler.set_desired_state(desired);
            let plan = reconciler.plan(&Server { slots: slots.clone(), ..standby() });
            assert_eq!(format!("{plan:?}").contains("DropSlot"), is_dropped);
        }
    }

    #[test]
    fn a_rewound_standby_keeps_its_old_wal_until_it_has_the_logical_slots() {
        use crate::cluster::SlotReport;
        use crate::server::reconciler::LogicalSlot;
        let mut server = standby();
        server.slots = vec![Slot { restart_lsn: 1, ..slot("pgraft_3") }];
        server.logical.is_enabled = true;
        let mut reconciler = Reconciler::default();
        reconciler.set_desired_state(DesiredState { slots: members(&[3]), ..follow("db1", 3) });
        let names = crc32c::crc32c(b"s");
        reconciler.set_primary_slots(SlotReport { ready: 1, names, ..SlotReport::default() });
        let mut drops = |server: &mut Server| {
            server.now_ns += 2_000_000_000;
            format!("{:?}", reconciler.plan(server)).contains("DropSlot")
        };
        assert!(!(0..3).any(|_| drops(&mut server)));
        let copy = LogicalSlot { is_usable: true, is_copy: true, ..LogicalSlot::default() };
        server.logical.slots.push(LogicalSlot { name: "s".to_owned(), ..copy });
        assert!((0..2).any(|_| drops(&mut server)));
    }

    #[test]
    fn an_error_in_the_configuration_does_not_make_a_slot_keep_wal() {
        let mut server = Server { record_lsn: STEP_BYTES, ..standby() };
        server.slots = vec![Slot { restart_lsn: 1, ..slot("pgraft_3") }];
        server.configuration_error = "syntax error".to_owned();
        let mut reconciler = Reconciler::default();
        reconciler
            .set_desired_state(DesiredState { indirect: delayed(&[3]), ..Default::default() });
        reconciler.set_member_position(NodeId::new(3).unwrap(), server.timeline, STEP_BYTES);
        assert!(format!("{:?}", reconciler.plan(&server)).contains("AdvanceSlot"));
    }

    #[test]
    fn an_invalid_slot_is_created_anew() {
        let found = [Slot { is_invalid: true, ..slot("pgraft_2") }];
        let anew = [drop("pgraft_2"), create("pgraft_2", true)];
        assert_eq!(commands(&found, &members(&[2]), |_| KeepWal), anew);
    }
}
