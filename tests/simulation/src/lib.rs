//! A deterministic simulator (docs/testing.md). The production code of `raft`, `cluster`, `wire`,
//! `storage` and the consensus loop runs unchanged on simulated clocks, networks and disks. All
//! random choices come from one seed: two runs of a seed are identical, step by step.
//!
//! - [`World`] holds the servers and the event queue. `net` is the network, `hands` has the effects
//!   of a node, `nemesis` the faults, and `people` the requests of operators.
//! - `postgres` is the PostgreSQL server of each machine. The server streams WAL (`streaming`) and
//!   commits (`writers`); the main thread of its worker (`worker`) and the admin worker (`admin`)
//!   change it. `auditor` checks the commits.
//! - [`Judge`] checks the guarantees of Raft after every step and panics at the first violation.
//! - `scenario` has the functions with which tests control a world without faults
//!   (`tests/scenarios/`).
//! - `repairs` is a world of its own, in which ramd repairs servers and changes sites.
//! - `upgrades` is another one, in which all servers get a new major version.
//! - [`run`] plays one seed: a period of faults, after which the cluster must recover.

mod admin;
mod auditor;
mod clients;
mod clock;
mod consumer;
mod forger;
mod hand_over;
mod hands;
mod host;
mod impostors;
mod judge;
mod mix;
mod nemesis;
mod net;
mod people;
mod postgres;
mod recovery;
pub mod repairs;
mod run;
mod scenario;
mod settings;
mod streaming;
mod themes;
mod trace;
pub mod upgrades;
mod worker;
mod world;
mod writers;

pub use judge::{Judge, command_of};
pub use mix::Mix;
pub use run::{Failure, Outcome, Stats, Subject, run, run_caught};
pub use scenario::{Backup, Filter};
pub use trace::{Trace, print_logs};
pub use world::{World, address, id};
