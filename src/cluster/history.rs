//! The changes of the primary. They are part of the replicated state, so every node has them.

use crate::numbered::numbered;
use crate::raft::NodeId;

/// The number of changes that are remembered.
pub const MOVES_MAX: usize = 100;

numbered! {
    /// Why a server ceased to be the primary. The names are those in JSON.
    pub enum Cause {
        /// The leader has started after the event.
        Unknown = 1 "unknown",
        /// An administrator has requested it.
        Switchover = 2 "switchover",
        /// The processes of the server ended, while its machine could be reached.
        Crash = 3 "crash",
        /// The node no longer answered. When it returns, it tells which of the next two applies.
        Silence = 4 "silence",
        /// Its machine has been started again since.
        MachineDown = 5 "machine_down",
        /// Its machine went on running.
        CutOff = 6 "cut_off",
        /// The server was shut down in an orderly way.
        Shutdown = 7 "shutdown",
        /// The server could not write WAL, or had lost a disk.
        Disk = 8 "disk",
        /// New sessions failed on the server.
        NoLogins = 9 "no_logins",
        /// The node was removed from the cluster.
        Removal = 10 "removal",
        /// The majority was lost, and `pgraftctl recover` has chosen the primary.
        Recovery = 11 "recovery",
    }
}

/// The acknowledged commits that a change of the primary has lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Loss {
    /// None.
    Nothing,
    /// Only the former primary can tell.
    Unknown,
    /// Those in at least so many bytes of WAL.
    Bytes(u64),
    /// So many, which the ramd of the former primary has counted in its WAL.
    Transactions(u64),
}

/// One change of the primary. A promotion that fails belongs to the change that the next one
/// completes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    /// The first epoch after the former primary. It identifies the change.
    pub epoch: u64,
    /// When the former primary last served, in milliseconds since 1970 by the leader's clock.
    pub unix_ms: u64,
    /// The former primary.
    pub from: NodeId,
    /// Its name at that time.
    pub from_name: String,
    /// The next primary.
    pub to: NodeId,
    /// Its name at that time.
    pub to_name: String,
    /// The cause.
    pub cause: Cause,
    /// Whether an administrator has requested the failover.
    pub is_manual: bool,
    /// Whether the next primary has begun to commit.
    pub has_ended: bool,
    /// The time without commits; `None` if the next primary has not seen its beginning.
    pub outage_ms: Option<u64>,
    /// What was lost.
    pub loss: Loss,
    /// Whether an administrator has taken note of the loss.
    pub is_acknowledged: bool,
}

/// What becomes known after a change of the primary.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Amendment {
    /// The next primary commits, after this time without commits.
    End(Option<u64>),
    /// The former primary knows the cause better.
    Cause(Cause),
    /// Its ramd has compared its WAL with that of the cluster.
    Loss(Loss),
    /// An administrator has taken note of the losses of this change and all earlier ones.
    Acknowledgement,
}

/// The latest changes of the primary.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct History {
    /// Oldest first.
    pub moves: Vec<Move>,
    /// Rises with each change of this value.
    pub serial: u64,
}

impl Move {
    /// Whether commits may have been lost, and nobody has taken note of that.
    pub fn needs_attention(&self) -> bool {
        self.loss != Loss::Nothing && !self.is_acknowledged
    }
}

impl History {
    /// Records a change. It continues the last one if that has not ended.
    pub fn record(&mut self, mut next: Move) {
        self.serial += 1;
        if let Some(last) = self.moves.pop_if(|last| !last.has_ended && last.to == next.from) {
            let (loss, is_manual) = (last.loss.max(next.loss), last.is_manual || next.is_manual);
            next = Move { to: next.to, to_name: next.to_name, loss, is_manual, ..last };
        }
        if next.from != next.to {
            self.push(next);
        }
    }

    pub(super) fn push(&mut self, next: Move) {
        self.serial += 1;
        self.moves.push(next);
        if self.moves.len() > MOVES_MAX {
            let oldest = self.moves.iter().position(|it| !it.needs_attention());
            self.moves.remove(oldest.filter(|at| *at < MOVES_MAX).unwrap_or(0));
        }
    }

    /// Amends the change with this epoch.
    pub fn amend(&mut self, epoch: u64, amendment: Amendment) {
        self.serial += 1;
        for known in self.moves.iter_mut().filter(|it| it.epoch <= epoch) {
            match amendment {
                Amendment::Acknowledgement => known.is_acknowledged = true,
                _ if known.epoch != epoch => {}
                Amendment::End(_) if known.has_ended => {}
                Amendment::End(ms) => (known.has_ended, known.outage_ms) = (true, ms),
                Amendment::Cause(cause) => known.cause = cause,
                Amendment::Loss(loss) => {
                    known.is_acknowledged &= known.loss == loss;
                    known.loss = loss;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(epoch: u64, from: i64, to: i64, loss: Loss) -> Move {
        let [from, to] = [from, to].map(|id| NodeId::new(id).unwrap());
        Move {
            epoch,
            unix_ms: epoch,
            from,
            from_name: format!("db{from}"),
            to,
            to_name: format!("db{to}"),
            cause: Cause::Crash,
            is_manual: false,
            has_ended: false,
            outage_ms: None,
            loss,
            is_acknowledged: false,
        }
    }

    #[test]
    fn a_failed_promotion_is_no_change_of_its_own() {
        let mut history = History::default();
        history.record(change(2, 1, 2, Loss::Unknown));
        history.record(change(3, 2, 3, Loss::Nothing));
        assert_eq!(history.moves, [change(2, 1, 3, Loss::Unknown)]);
        history.record(change(4, 3, 1, Loss::Nothing));
        assert_eq!(history.moves, [], "the former primary has returned");
    }

    #[test]
    fn a_loss_needs_attention_again_when_it_has_been_counted() {
        let mut history = History::default();
        history.record(change(2, 1, 2, Loss::Unknown));
        for (amendment, needs_attention) in [
            (Amendment::End(Some(300)), true),
            (Amendment::Acknowledgement, false),
            (Amendment::Loss(Loss::Transactions(3)), true),
            (Amendment::Acknowledgement, false),
            (Amendment::Loss(Loss::Transactions(3)), false),
        ] {
            history.amend(2, amendment);
            assert_eq!(history.moves[0].needs_attention(), needs_attention, "{amendment:?}");
        }
    }

    #[test]
    fn later_changes_do_not_displace_a_loss() {
        let mut history = History::default();
        for epoch in 2..3 * MOVES_MAX as u64 {
            let loss = if epoch == 2 { Loss::Bytes(1) } else { Loss::Nothing };
            history.record(change(epoch, 1, 2, loss));
            history.amend(epoch, Amendment::End(None));
        }
        assert_eq!((history.moves.len(), history.moves[0].epoch), (MOVES_MAX, 2));
    }
}
