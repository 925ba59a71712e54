//! Lets every slot that a user creates on the primary outlast that primary.
//!
//! A slot is *shared* if it was created on a primary, and *local* if it was created on a standby.
//! PostgreSQL does not record that, so each server marks a slot when it first sees it. A shared
//! logical slot gets the option `failover`, and PostgreSQL copies it (`logical`). This file copies
//! the shared physical slots: the primary lists them once a second, and the standbys follow.

use crate::cluster::settings::slot_names;
use crate::cluster::{PhysicalSlot, ServerMessage, keeps_wal};
use crate::server::release::is_ours;
use crate::server::{DesiredRole, DesiredState};

use super::{Action, AdminCommand, Changes, Server, Slot};

/// The files in the directory of a slot that mark it. PostgreSQL removes them with the slot.
pub const SHARED_FILE: &str = "pgraft.shared";
/// See [`SHARED_FILE`].
pub const LOCAL_FILE: &str = "pgraft.local";

/// The servers on which a slot is to exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Scope {
    /// The slot has no mark yet.
    #[default]
    New,
    /// All servers.
    Shared,
    /// Only this server.
    Local,
    /// The slot ends with its session or its task, or belongs to PostgreSQL itself.
    Transient,
}

/// Marks the slots that are new.
pub(super) fn mark(desired: &DesiredState, server: &Server, to_do: &mut Changes) {
    let scope = match server.is_primary() {
        true if !desired.slots.is_empty() => Scope::Shared,
        false if server.recovery.is_standby => Scope::Local,
        _ => return,
    };
    let physical = of_users(server).map(|slot| (&slot.name, slot.scope));
    let logical = server.logical.others.iter().map(|(name, scope)| (name, *scope));
    for (name, _) in physical.chain(logical).filter(|(_, scope)| *scope == Scope::New) {
        to_do.actions.push(Action::MarkSlot(name.clone(), scope));
        to_do.check_soon = true;
    }
}

/// Whether a physical slot is neither that of a member nor a permanent one.
fn is_of_user(slot: &Slot, server: &Server) -> bool {
    let mut permanent = slot_names(server.saved.slots.as_deref().unwrap_or_default());
    !is_ours(&slot.name) && !permanent.any(|name| name == slot.name)
}

fn of_users(server: &Server) -> impl Iterator<Item = &Slot> {
    server.slots.iter().filter(|slot| is_of_user(slot, server))
}

/// The list that this server gives the others. It also has slots that are not shared, so that
/// their copies stay if they exist.
fn list(server: &Server) -> Vec<PhysicalSlot> {
    let is_shared = |slot: &Slot| {
        let counts = slot.scope == Scope::Shared || slot.scope == Scope::New && server.is_primary();
        counts && is_of_user(slot, server)
    };
    let usable = |slot: &&Slot| !slot.is_invalid && slot.scope != Scope::Transient;
    let slots = server.slots.iter().filter(usable).filter(|slot| !is_ours(&slot.name));
    slots
        .map(|slot| PhysicalSlot {
            name: slot.name.clone(),
            restart_lsn: slot.restart_lsn,
            is_shared: is_shared(slot),
        })
        .collect()
}

/// Whether `own` keeps the WAL that the original keeps.
fn keeps(own: &Slot, original: &PhysicalSlot) -> bool {
    original.restart_lsn == 0
        || own.restart_lsn != 0 && keeps_wal(own.restart_lsn, original.restart_lsn)
}

#[derive(Debug, Default)]
pub(super) struct Copies {
    /// The last list of the primary, and the timeline of that server.
    heard: (u32, Vec<PhysicalSlot>),
    /// Whether no plan has used that list yet.
    is_new: bool,
    /// [`Copies::checksum`] of the last list that was sent.
    told: u32,
}

impl Copies {
    /// Takes a list, unless it is that of a former primary.
    pub(super) fn hear(&mut self, desired: &DesiredState, timeline: u32, slots: Vec<PhysicalSlot>) {
        if matches!(desired.role, DesiredRole::Standby { timeline: it, .. } if it == timeline) {
            (self.heard, self.is_new) = ((timeline, slots), true);
        }
    }

    /// [`crate::cluster::SlotReport::physical`]
    pub(super) fn checksum(&self, server: &Server) -> u32 {
        let has = |original: &PhysicalSlot| {
            let own = server.slots.iter().find(|slot| slot.name == original.name);
            own.is_some_and(|own| !own.is_invalid && keeps(own, original))
        };
        let own = server.is_primary().then(|| list(server));
        let slots = own.as_ref().unwrap_or(&self.heard.1).iter();
        let ready = slots.filter(|slot| slot.is_shared && has(slot));
        ready.fold(0, |sum, slot| sum.wrapping_add(crc32c::crc32c(slot.name.as_bytes())))
    }

    /// Sends the list if this server is the primary, or leads a standby site. `is_due`: the time
    /// for the regular list has come.
    pub(super) fn tell(
        &mut self,
        desired: &DesiredState,
        is_due: bool,
        server: &Server,
        to_do: &mut Changes,
    ) {
        let serves = matches!(desired.role, DesiredRole::Primary { .. }) && server.is_primary();
        if !serves && !desired.leads_site {
            return;
        }
        self.heard = Default::default();
        let checksum = self.checksum(server);
        if std::mem::replace(&mut self.told, checksum) != checksum || is_due {
            let message =
                ServerMessage::PhysicalSlots { timeline: server.timeline, slots: list(server) };
            to_do.actions.extend(desired.slots.iter().map(|it| Action::Tell(*it, message.clone())));
        }
    }

    /// Creates, advances and drops the copies on a standby. `is_steady`: it has streamed from its
    /// primary for a while.
    pub(super) fn follow(
        &mut self,
        desired: &DesiredState,
        is_steady: bool,
        server: &Server,
        to_do: &mut Changes,
    ) {
        let listed = match desired.role {
            _ if !server.is_standby() || desired.leads_site => return,
            // A restore can be given up until the pause ends, and its server has no slots.
            _ if desired.is_paused && !is_steady => return,
            DesiredRole::Standby { timeline, .. } if timeline == self.heard.0 => &self.heard.1[..],
            DesiredRole::ArchiveStandby { .. } => &[],
            _ => return,
        };
        let is_new = std::mem::take(&mut self.is_new);
        for own in of_users(server).filter(|own| own.scope == Scope::Shared && !own.is_active) {
            let name = own.name.clone();
            match listed.iter().find(|it| it.name == name).filter(|_| !own.is_invalid) {
                None => to_do.commands.push(AdminCommand::DropSlot { name }),
                Some(original) if keeps(own, original) => {
                    to_do.commands.extend(own.advance(original.restart_lsn, server));
                }
                Some(_) if own.restart_lsn == 0 => {
                    to_do.commands.push(AdminCommand::CreateSlot { name, reserve: true });
                }
                Some(original) if is_new => {
                    to_do.actions.push(Action::MoveSlotBack(name, original.restart_lsn));
                }
                Some(_) => {}
            }
        }
        for PhysicalSlot { name, restart_lsn, .. } in listed.iter().filter(|it| it.is_shared) {
            if server.slots.iter().all(|own| own.name != *name) {
                let (name, reserve) = (name.clone(), *restart_lsn != 0);
                to_do.commands.push(AdminCommand::CopySlot { name, reserve });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{follow, node, primary, standby};
    use super::*;

    const SEGMENT: u64 = 16 << 20;

    fn slot(name: &str, scope: Scope, segment: u64) -> Slot {
        Slot { name: name.to_owned(), scope, restart_lsn: segment * SEGMENT, ..Slot::default() }
    }

    #[test]
    fn a_new_slot_is_shared_on_a_primary_and_local_on_a_standby() {
        for (mut server, scope) in [(primary(), Scope::Shared), (standby(), Scope::Local)] {
            server.saved.slots = Some("permanent".to_owned());
            server.slots =
                ["new", "pgraft_3", "permanent"].map(|it| slot(it, Scope::New, 1)).into();
            server.slots.push(slot("temporary", Scope::Transient, 1));
            server.slots.push(slot("own", Scope::Local, 1));
            server.logical.others = vec![("cdc".into(), Scope::New), ("mine".into(), Scope::Local)];
            let desired = DesiredState { slots: [node(3)].into(), ..DesiredState::default() };
            let mut to_do = Changes::default();
            mark(&desired, &server, &mut to_do);
            assert_eq!(to_do.actions, ["new", "cdc"].map(|it| Action::MarkSlot(it.into(), scope)));
            let shared = list(&server).into_iter().filter(|it| it.is_shared).map(|it| it.name);
            assert_eq!(String::from_iter(shared), if server.is_primary() { "new" } else { "" });
        }
    }

    #[test]
    fn a_standby_follows_the_list_of_its_primary_only_with_shared_slots() {
        use Scope::{Local, Shared};
        // The slot of the standby, the timeline of the list, its entry, and the first change.
        for (own, timeline, listed, expected) in [
            (None, 3, Some((true, 5)), "CopySlot"),
            (None, 3, Some((false, 5)), ""),
            (None, 2, Some((true, 5)), ""),
            (Some((Shared, 4)), 3, Some((true, 5)), "AdvanceSlot"),
            (Some((Shared, 4)), 3, Some((false, 5)), "AdvanceSlot"),
            (Some((Shared, 5)), 3, Some((true, 5)), ""),
            (Some((Shared, 6)), 3, Some((true, 5)), "MoveSlotBack"),
            (Some((Shared, 0)), 3, Some((true, 5)), "CreateSlot"),
            (Some((Shared, 4)), 3, None, "DropSlot"),
            (Some((Shared, 4)), 2, None, ""),
            (Some((Local, 4)), 3, None, ""),
            (Some((Local, 4)), 3, Some((true, 5)), ""),
        ] {
            let slots = Vec::from_iter(own.map(|(scope, segment)| slot("s", scope, segment)));
            let server = Server { slots, record_lsn: 9 * SEGMENT, ..standby() };
            let entry = |(is_shared, segment)| PhysicalSlot {
                name: "s".to_owned(),
                restart_lsn: segment * SEGMENT,
                is_shared,
            };
            for is_restored in [false, true] {
                let desired = DesiredState { is_paused: is_restored, ..follow("db1", 3) };
                let (mut copies, mut to_do) = (Copies::default(), Changes::default());
                copies.hear(&desired, timeline, Vec::from_iter(listed.map(entry)));
                copies.follow(&desired, !is_restored, &server, &mut to_do);
                let text = format!("{:?}{:?}", to_do.commands, to_do.actions);
                let first = text.split(|it: char| !it.is_alphabetic()).find(|it| !it.is_empty());
                let expected = if is_restored { "" } else { expected };
                assert_eq!(first.unwrap_or(""), expected, "{own:?}, {timeline}, {listed:?}");
            }
        }
    }
}
