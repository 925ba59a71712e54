//! Keeps the WAL that the rewind of a former primary reads: all from its last checkpoint before the
//! fork. Its next checkpoint would remove that, unless `wal_keep_size` happens to be large enough.
//! So a primary that accepts no writes has a slot under its own name.

use super::{AdminCommand, Changes, Server};
use crate::server::standby_name;

/// A primary that is only being elected again, or restarts its worker, is back within this time.
const FENCED_NS_MIN: u64 = 1_000_000_000;

#[derive(Debug, Default)]
pub(super) struct WalForRewind {
    fenced_since_ns: Option<u64>,
    /// The slot is requested only once, because the server may have no room for it.
    is_requested: bool,
}

impl WalForRewind {
    /// Must follow the plan for the slots of the members, which drops all others.
    pub(super) fn plan(&mut self, is_deposed: bool, server: &Server, to_do: &mut Changes) {
        if !server.is_primary() || !(server.is_fenced || is_deposed) {
            return *self = WalForRewind::default();
        }
        let name = standby_name(server.node);
        to_do.commands.retain(|it| *it != AdminCommand::DropSlot { name: name.clone() });
        let since_ns = *self.fenced_since_ns.get_or_insert(server.now_ns);
        if (is_deposed || server.now_ns >= since_ns + FENCED_NS_MIN)
            && !self.is_requested
            && server.slots.iter().all(|slot| slot.name != name)
        {
            to_do.commands.push(AdminCommand::KeepWal { name });
        }
    }

    /// These commands have been started.
    pub(super) fn started(&mut self, commands: &[AdminCommand]) {
        self.is_requested |= commands.iter().any(|it| matches!(it, AdminCommand::KeepWal { .. }));
    }
}

#[cfg(test)]
mod tests {
    use super::super::Slot;
    use super::super::tests::primary;
    use super::*;

    #[test]
    fn a_primary_keeps_the_wal_while_it_accepts_no_writes() {
        let (mut wal, mut server) = (WalForRewind::default(), primary());
        let name = standby_name(server.node);
        let keep = [AdminCommand::KeepWal { name: name.clone() }];
        let drop = [AdminCommand::DropSlot { name: name.clone() }];
        let mut plan = |server: &Server, planned: &[AdminCommand]| {
            let mut to_do = Changes { commands: planned.to_vec(), ..Changes::default() };
            wal.plan(false, server, &mut to_do);
            wal.started(&to_do.commands);
            to_do.commands
        };
        server.is_fenced = true;
        assert_eq!(plan(&server, &[]), []);
        server.now_ns += FENCED_NS_MIN;
        assert_eq!(plan(&server, &[]), keep);
        assert_eq!(plan(&server, &[]), [], "there is no room for the slot");
        server.slots.push(Slot { name, ..Slot::default() });
        assert_eq!(plan(&server, &drop), []);
        server.is_fenced = false;
        assert_eq!(plan(&server, &drop), drop);
    }
}
