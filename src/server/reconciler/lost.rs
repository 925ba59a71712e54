//! Gives up what the slot of a lost member keeps, before that harms the server.
//!
//! - The slot may take half of the space that is left for WAL. The other half lasts until a
//!   checkpoint has removed that WAL. ramd copies the member when it returns.
//! - After a minute without a client, the slot no longer holds back VACUUM.

use std::collections::BTreeMap;

use crate::raft::NodeId;
use crate::server::{DesiredState, standby_name};

use super::{Action, Changes, Server, Slot};

/// A client that is connected reports its position every 10 s by default.
const HANGS_AFTER_NS: u64 = 15_000_000_000;
/// A standby that only restarts or loses its connection is back within this time.
const KEEPS_ROWS_NS: u64 = 60_000_000_000;

/// The space for the WAL of a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WalSpace {
    /// The WAL that the server keeps without any slot.
    pub kept_bytes: u64,
    /// The free space in the file system of `pg_wal`; `None` if it is unknown, or if no slot keeps
    /// more than `kept_bytes`.
    pub free_bytes: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct LostMembers {
    /// For each member, the position of its slot, whether that is active, and since when both hold.
    unchanged: BTreeMap<NodeId, ((u64, bool), u64)>,
    /// The position that a slot had when it was given up.
    given_up: BTreeMap<NodeId, u64>,
}

impl LostMembers {
    /// Whether the slot of this member must keep no WAL until a client has used it again.
    pub(super) fn is_given_up(&self, node: NodeId) -> bool {
        self.given_up.contains_key(&node)
    }

    pub(super) fn plan(&mut self, desired: &DesiredState, server: &Server, to_do: &mut Changes) {
        self.unchanged.retain(|node, _| desired.slots.contains(node));
        self.given_up.retain(|node, _| desired.slots.contains(node));
        for &node in &desired.slots {
            let name = standby_name(node);
            if let Some(slot) = server.slots.iter().find(|slot| slot.name == name) {
                self.watch(node, slot, server, to_do);
            }
        }
    }

    fn watch(&mut self, node: NodeId, slot: &Slot, server: &Server, to_do: &mut Changes) {
        let (state, now_ns) = ((slot.restart_lsn, slot.is_active), server.now_ns);
        let known = self.unchanged.entry(node).or_insert((state, now_ns));
        if known.0 != state {
            *known = (state, now_ns);
        }
        let still_ns = now_ns - known.1;
        if slot.restart_lsn == 0 {
            return;
        }
        if self.given_up.get(&node) != Some(&slot.restart_lsn) {
            self.given_up.remove(&node);
        }
        let WalSpace { kept_bytes, free_bytes } = server.wal_space;
        let bytes = server.lsn.saturating_sub(slot.restart_lsn);
        let is_too_much = free_bytes.is_some_and(|free| bytes > free.max(kept_bytes));
        if is_too_much && (!slot.is_active || still_ns >= HANGS_AFTER_NS) {
            let why = format!(
                "the slot of node {node} keeps {} MB of WAL, and only {} MB are free",
                bytes >> 20,
                free_bytes.unwrap_or(0) >> 20
            );
            if self.given_up.insert(node, slot.restart_lsn).is_none() {
                log::warn!("{why}: giving that WAL up, so the node may need a new copy");
            }
            to_do.actions.extend(slot.sender.map(|sender| Action::EndSender(sender.pid, why)));
        } else if still_ns >= KEEPS_ROWS_NS && !self.is_given_up(node) {
            to_do.commands.extend(slot.advance(slot.restart_lsn, server));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{node, primary};
    use super::super::{AdminCommand, Reconciler, WalSender};
    use super::*;

    const MB: u64 = 1 << 20;
    const SECOND: u64 = 1_000_000_000;

    /// A primary that has written 1000 MB, and keeps 100 MB without slots.
    fn with_slot(slot: Slot, free_mb: u64) -> (Reconciler, Server) {
        let mut reconciler = Reconciler::default();
        reconciler.set_desired_state(DesiredState {
            epoch: 1,
            delay_ms: Some(0),
            slots: [node(3)].into(),
            ..DesiredState::default()
        });
        let server = Server {
            lsn: 1000 * MB,
            record_lsn: 1000 * MB,
            slots: vec![Slot { name: "pgraft_3".to_owned(), ..slot }],
            wal_space: WalSpace { kept_bytes: 100 * MB, free_bytes: Some(free_mb * MB) },
            ..primary()
        };
        (reconciler, server)
    }

    fn commands(reconciler: &mut Reconciler, server: &Server) -> Vec<AdminCommand> {
        match reconciler.plan(server).actions.pop() {
            Some(Action::RunCommands(commands)) => commands,
            _ => Vec::new(),
        }
    }

    #[test]
    fn an_unused_slot_is_given_up_when_it_keeps_more_than_is_free() {
        for (slot_mb, free_mb, is_given_up) in [(400, 401, false), (400, 399, true), (99, 1, false)]
        {
            let slot = Slot { restart_lsn: (1000 - slot_mb) * MB, ..Slot::default() };
            let (mut reconciler, server) = with_slot(slot, free_mb);
            let name = || "pgraft_3".to_owned();
            let anew = [
                AdminCommand::DropSlot { name: name() },
                AdminCommand::CreateSlot { name: name(), reserve: false },
            ];
            let expected = if is_given_up { &anew[..] } else { &[] };
            assert_eq!(commands(&mut reconciler, &server), expected, "{slot_mb}, {free_mb}");
        }
    }

    #[test]
    fn a_slot_that_was_given_up_keeps_wal_again_once_a_client_has_used_it() {
        let (mut reconciler, mut server) =
            with_slot(Slot { restart_lsn: MB, ..Slot::default() }, 10);
        assert_eq!(commands(&mut reconciler, &server).len(), 2);
        for restart_lsn in [0, 990 * MB] {
            server.slots[0].restart_lsn = restart_lsn;
            assert_eq!(commands(&mut reconciler, &server), []);
        }
    }

    #[test]
    fn a_connected_standby_loses_its_sender_only_if_it_stands_still() {
        for (step, is_ended) in [(0, true), (1, false)] {
            let sender = Some(WalSender { pid: 7, ..WalSender::default() });
            let slot = Slot { restart_lsn: MB, is_active: true, sender, ..Slot::default() };
            let (mut reconciler, mut server) = with_slot(slot, 10);
            let mut ends = |server: &Server| {
                reconciler.plan(server).actions.iter().any(|it| matches!(it, Action::EndSender(..)))
            };
            assert!(!ends(&server));
            server.now_ns += 15 * SECOND;
            server.slots[0].restart_lsn += step;
            assert_eq!(ends(&server), is_ended);
        }
    }

    #[test]
    fn an_unused_slot_holds_back_vacuum_for_a_minute() {
        let slot = Slot { restart_lsn: MB, has_xmin: true, ..Slot::default() };
        let (mut reconciler, mut server) = with_slot(slot, 5000);
        for seconds in [0, 59] {
            server.now_ns += seconds * SECOND;
            assert_eq!(commands(&mut reconciler, &server), []);
        }
        server.now_ns += SECOND;
        let release = AdminCommand::AdvanceSlot { name: "pgraft_3".to_owned(), lsn: MB };
        assert_eq!(commands(&mut reconciler, &server), [release]);
    }
}
