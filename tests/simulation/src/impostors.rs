//! Servers that stream in the name of a member: copies of its machine, and the servers of removed
//! nodes. They confirm all WAL at once, and are never promoted.

use pgraft::raft::NodeId;

use crate::postgres::Sender;
use crate::world::World;

impl World {
    /// A standby loses its connection, and a copy of its machine takes its slot.
    pub fn copy_takes_slot(&mut self, node: u32) {
        let receiver = self.pg(node).receiver;
        let Some(upstream) = receiver.map(|receiver| receiver.upstream) else { return };
        if self.pg(node).settings.primary_slot_name.is_empty() || !self.pg(upstream).up {
            return;
        }
        self.break_receiver(node);
        self.last_conn += 1;
        let stream = self.last_conn;
        let pg = self.pg_mut(upstream);
        pg.senders.retain(|_, sender| sender.standby != node);
        pg.senders.insert(stream, Sender { is_impostor: true, ..Sender::new(node, pg.flushed) });
        self.trace.line(self.now_ns, || format!("a copy of n{node} streams from n{upstream}"));
        self.main_soon(upstream);
    }

    /// The server of a removed node streams on from `host`. Its machine stands for the one that
    /// gets its id next.
    pub(crate) fn leave_streaming(&mut self, host: u32, removed: NodeId) {
        let node = removed.get();
        let receiver = self.hosts.get(&node).and_then(|found| found.pg.receiver);
        let Some(stream) = receiver.map(|receiver| receiver.stream) else { return };
        let may = !self.pg(node).settings.primary_slot_name.is_empty();
        if let Some(sender) = self.pg_mut(host).senders.get_mut(&stream).filter(|_| may) {
            sender.is_impostor = true;
            self.auditor.removed_but_streaming.insert(removed);
            let pg = self.pg_mut(node);
            (pg.receiver, pg.unflushed_from) = (None, None);
            self.want_receiver(node, 300);
        }
    }

    /// Whether another server has the slot of `node` on the server of `host`.
    pub fn has_impostor(&self, host: u32, node: u32) -> bool {
        self.pg(host).senders.values().any(|sender| sender.is_impostor && sender.standby == node)
    }

    /// Ends a WAL sender. Its standby notices that soon.
    pub(crate) fn end_sender(&mut self, host: u32, stream: u64) {
        if let Some(Sender { standby, .. }) = self.pg_mut(host).senders.remove(&stream) {
            self.act_later(standby, 1_000_000, crate::streaming::Act::ReceiverEnds { stream });
        }
    }
}
