//! Which PostgreSQL server is the primary.
//!
//! # A failover
//!
//! 1. The primary accepts writes only while its node is the Raft leader and holds the lease. If the
//!    node is lost, its lease ends, its `fence` closes, and the other nodes elect a new leader. If
//!    only the postmaster has died, the worker closes the fence and hands off leadership at once.
//! 2. The new leader's `Controller` sees that the log names a primary that does not answer
//!    (`controller`, `keep_other_server`). It waits as long as the primary may come back
//!    (`outage`): a server that recovers, or has lost only its worker, gets some time.
//! 3. Then it searches for the next primary (`search`). It asks every voter how much WAL its
//!    server has. If commits wait for standbys, the servers pause replication before they answer,
//!    so that the lost primary cannot complete commits that the answers do not contain.
//! 4. Once enough servers have answered, `candidates` finds the one that has the most of the
//!    cluster's history. `successor` takes another one if its roles or its health demand that.
//!    The leader does not choose while a server that is `absent` is known to have more WAL.
//! 5. The leader proposes the new primary. With this log entry the decision is made: the epoch goes
//!    up by one. The leader hands leadership to the node of the new primary.
//! 6. Every node derives from the log what its own server should be (`crate::server`). Its
//!    `reconciler` plans the changes that lead there: the server of the new primary is promoted,
//!    and the others follow it.
//! 7. The fence of the new primary opens when its node leads, the server has been promoted to the
//!    right timeline, and the lease of the former leader has ended.
//!
//! A named server that hangs, or whose promotion fails, resigns (`health`). That leads to step 2.
//!
//! A `switchover` moves the role from a primary that serves. It names the next primary only after
//! that server has received all WAL. Administrators start it, or a manual failover (`operation`).
//! Before the fence closes, a `drain` lets the transactions of clients end.
//!
//! A cluster that follows another `site` has no primary, and none of this applies.
//!
//! While it serves, the primary keeps the rule for synchronous commits at its `goal`, which by
//! default is that of `auto`. Logical `decoding` waits for the standbys that make `progress`.
//!
//! # What belongs here
//!
//! Decisions, as functions of what was observed. There is no I/O, no clock and no thread: `node`
//! shows the controller what it knows, and does what the controller decides
//! (`src/node/failover/`).
#![forbid(unsafe_code)]

mod absent;
mod auto;
mod candidates;
mod catch_up;
mod controller;
mod decoding;
mod drain;
mod fence;
pub mod goal;
mod health;
mod observed;
mod operation;
mod outage;
mod pace;
mod progress;
mod rollback;
mod search;
mod site;
mod successor;
mod switchover;
#[cfg(test)]
mod tests;

pub use controller::{Action, Controller, Event};
pub use decoding::Decoding;
pub use drain::{Admission, LONG_MS, Transactions};
pub use fence::{Fence, FenceInput, FenceMode, fence};
pub use health::{Health, Wait};
pub use observed::{NodeStatus, Observed, Settings};
pub use operation::{Operation, Outcome, Started};
pub use pace::Pace;
pub use rollback::missing_wal;
pub use search::Replacement;
