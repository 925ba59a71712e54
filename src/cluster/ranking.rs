//! The one order of successors. Failovers, switchovers and ramd all choose by it.

use std::cmp::Reverse;

/// Handing over leadership takes about as long.
const REPLAY_STEP_MS: u32 = 10;
/// A standby receives so much WAL in a moment.
const NEAR_BYTES: u64 = 16 << 20;

/// A server that may become the primary.
#[derive(Clone, Copy, Debug, Default)]
pub struct Contender {
    /// The id of its node.
    pub node: u32,
    /// The priority in its roles.
    pub priority: u32,
    /// The epoch of its timeline. The primary of each epoch had all WAL that counts.
    pub epoch: u64,
    /// The end of its WAL.
    pub lsn: u64,
    /// It needs no promotion.
    pub is_running: bool,
    /// The number of slots that its promotion keeps.
    pub ready_slots: u32,
    /// The time for the WAL that a promotion has to replay first.
    pub replay_ms: u32,
    /// Its node leads already.
    pub leads: bool,
}

/// Why a successor is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Occasion {
    /// The primary is lost, and with it each byte of WAL that its successor lacks.
    Failover,
    /// The successor gets all WAL, so servers that are near each other are equally advanced.
    Switchover,
}

/// The id of the best contender.
pub fn best(occasion: Occasion, contenders: impl Iterator<Item = Contender>) -> Option<u32> {
    let contenders: Vec<Contender> = contenders.collect();
    let enough = match occasion {
        Occasion::Failover => u64::MAX,
        Occasion::Switchover => contenders.iter().map(|c| c.lsn).max()?.saturating_sub(NEAR_BYTES),
    };
    let rank = |c: &Contender| {
        let speed = (Reverse(c.replay_ms / REPLAY_STEP_MS), c.lsn, c.leads);
        (
            c.epoch,
            c.lsn.min(enough),
            c.is_running,
            c.priority,
            c.ready_slots,
            speed,
            Reverse(c.node),
        )
    };
    contenders.into_iter().max_by_key(rank).map(|contender| contender.node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_decides_among_equally_advanced_servers() {
        let choose = |occasion, ahead: u64| {
            let first =
                Contender { node: 1, priority: 1, lsn: 100 + ahead, ..Contender::default() };
            best(
                occasion,
                [first, Contender { node: 2, priority: 2, lsn: 100, ..first }].into_iter(),
            )
        };
        assert_eq!([0, 1].map(|ahead| choose(Occasion::Failover, ahead)), [Some(2), Some(1)]);
        let planned = [NEAR_BYTES, NEAR_BYTES + 1].map(|ahead| choose(Occasion::Switchover, ahead));
        assert_eq!(planned, [Some(2), Some(1)]);
    }
}
