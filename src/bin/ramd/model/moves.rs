//! A change of the primary, as the Raft log has recorded it.

use pgraft::cluster::{self, Cause};
use pgraft::size;
use serde::{Deserialize, Serialize};

use super::by_name;

/// A change of the primary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Move {
    pub epoch: u64,
    pub unix_ms: u64,
    pub from_id: u32,
    pub from: String,
    pub to_id: u32,
    pub to: String,
    /// `silence` becomes `machine_down` or `cut_off` when the former primary returns.
    #[serde(with = "by_name")]
    #[cfg_attr(test, schemars(with = "by_name::Name<Cause>"))]
    pub cause: Option<Cause>,
    pub is_manual: bool,
    pub has_ended: bool,
    /// The time without commits.
    pub outage_ms: Option<u64>,
    pub loss: Loss,
    /// At least so much WAL was lost.
    pub lost_bytes: Option<u64>,
    /// The former primary has saved the WAL of so many transactions.
    pub lost_transactions: Option<u64>,
    pub is_acknowledged: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Loss {
    Nothing,
    Some,
    #[default]
    #[serde(other)]
    Unknown,
}

impl From<&cluster::Move> for Move {
    fn from(it: &cluster::Move) -> Move {
        let (loss, lost_bytes, lost_transactions) = match it.loss {
            cluster::Loss::Nothing => (Loss::Nothing, None, None),
            cluster::Loss::Unknown => (Loss::Unknown, None, None),
            cluster::Loss::Bytes(bytes) => (Loss::Some, Some(bytes), None),
            cluster::Loss::Transactions(count) => (Loss::Some, None, Some(count)),
        };
        Move {
            epoch: it.epoch,
            unix_ms: it.unix_ms,
            from_id: it.from.get(),
            from: it.from_name.clone(),
            to_id: it.to.get(),
            to: it.to_name.clone(),
            cause: Some(it.cause),
            is_manual: it.is_manual,
            has_ended: it.has_ended,
            outage_ms: it.outage_ms,
            loss,
            lost_bytes,
            lost_transactions,
            is_acknowledged: it.is_acknowledged,
        }
    }
}

impl Move {
    pub fn needs_attention(&self) -> bool {
        self.loss != Loss::Nothing && !self.is_acknowledged
    }

    /// What has happened, without the loss.
    pub fn event(&self) -> String {
        let Move { from, to, .. } = self;
        let why = match self.cause.unwrap_or(Cause::Unknown) {
            Cause::Switchover => return format!("{to} took over from {from}, as requested"),
            Cause::Recovery => return format!("the cluster was recovered with the data of {to}"),
            Cause::Unknown => "which did not serve",
            Cause::Crash => "whose server had crashed",
            Cause::Silence => "which no longer answered (its machine or the network had failed)",
            Cause::MachineDown => "whose machine had gone down",
            Cause::CutOff => "which was cut off or frozen",
            Cause::Shutdown => "whose server was shut down",
            Cause::Disk => "whose disk had failed or hung",
            Cause::NoLogins => "on which new sessions failed",
            Cause::Removal => "which was removed from the cluster",
        };
        let manual = if self.is_manual { " on request" } else { "" };
        format!("{to} replaced {from}{manual}, {why}")
    }

    pub fn outage(&self) -> String {
        match self.outage_ms {
            Some(ms) => format!("no commits for {:.1} s", ms as f64 / 1000.0),
            None if self.has_ended => "no commits for an unknown time".to_owned(),
            None => "no commits since then".to_owned(),
        }
    }

    pub fn losses(&self) -> String {
        let from = &self.from;
        match (self.loss, self.lost_transactions, self.lost_bytes) {
            (Loss::Nothing, ..) => "no commit was lost".to_owned(),
            (_, Some(1), _) => format!("1 transaction was lost, whose WAL {from} has saved"),
            (_, Some(count), _) => {
                format!("{count} transactions were lost, whose WAL {from} has saved")
            }
            (.., Some(bytes)) => format!("at least {} of WAL were lost", size::format(bytes)),
            _ if self.cause == Some(Cause::Recovery) => "commits may have been lost".to_owned(),
            _ => format!("commits may have been lost, which only {from} can tell"),
        }
    }
}

pub const MOVES_PATH: &str = "/api/v1/moves";

/// The answer to [`MOVES_PATH`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Moves {
    /// Oldest first.
    pub moves: Vec<Move>,
    /// Whether the node is in contact with a majority.
    pub is_current: bool,
}

impl Moves {
    /// Orders the answers of several nodes by what they know.
    pub fn rank(&self) -> (Option<u64>, bool) {
        (self.moves.last().map(|last| last.epoch), self.is_current)
    }
}
