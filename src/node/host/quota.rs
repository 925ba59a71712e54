//! Limits the memory that packets take while they wait for the consensus thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::net::NetEvent;

/// The bytes of all waiting packets: two frames of the largest size.
pub const WAITING_BYTES_MAX: usize = 32 << 20;
/// Packets up to this size are always accepted, so that log entries do not hold up heartbeats. The
/// number of events limits them.
const SMALL_PACKET_BYTES: usize = 4 << 10;

/// Counts the bytes of waiting packets against [`WAITING_BYTES_MAX`]. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct Quota {
    waiting: Arc<AtomicUsize>,
}

impl Quota {
    /// Counts `event` until `release`. `false`: it exceeds the limit and has to be dropped.
    pub fn reserve(&self, event: &NetEvent) -> bool {
        let bytes = bytes_of(event);
        let before = self.waiting.fetch_add(bytes, Ordering::Relaxed);
        let fits = bytes <= SMALL_PACKET_BYTES || before + bytes <= WAITING_BYTES_MAX;
        if !fits {
            self.waiting.fetch_sub(bytes, Ordering::Relaxed);
        }
        fits
    }

    /// The consensus thread took `event`.
    pub fn release(&self, event: &NetEvent) {
        self.waiting.fetch_sub(bytes_of(event), Ordering::Relaxed);
    }
}

fn bytes_of(event: &NetEvent) -> usize {
    match event {
        NetEvent::Packet { bytes, .. } => *bytes,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::ConnId;
    use crate::raft::{Body, Message, NodeId, Term};
    use crate::wire::{FRAME_BYTES_MAX, Packet};

    fn packet(bytes: usize) -> NetEvent {
        let message = Message { term: Term(1), body: Body::TimeoutNow { lease_left_ms: 0 } };
        let from = NodeId::new(1).unwrap();
        NetEvent::Packet { from, conn: ConnId(1), packet: Packet::Raft(message), bytes }
    }

    #[test]
    fn small_packets_are_accepted_even_if_large_ones_use_the_whole_quota() {
        let quota = Quota::default();
        let (large, small) = (packet(FRAME_BYTES_MAX as usize), packet(100));
        let taken = (0..100).filter(|_| quota.reserve(&large)).count();
        assert_eq!(taken, WAITING_BYTES_MAX / FRAME_BYTES_MAX as usize);
        assert!(quota.reserve(&small));
        assert!(!quota.reserve(&large));
        quota.release(&small);
        quota.release(&large);
        assert!(quota.reserve(&large));
    }
}
