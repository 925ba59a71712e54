//! PostgreSQL servers with pgraft on one machine, for tests and benchmarks.
//!
//! A test creates a [`Cluster`], whose servers have their own ports and folders, so that tests can
//! run in parallel. Dropping the cluster, also by a panic, stops the servers and removes their
//! files. After a failure the logs are kept.
//!
//! Processes are never found by name. A server is the process in `postmaster.pid` whose working
//! directory is the data directory.

#![forbid(unsafe_code)]

mod account;
pub mod api;
pub mod application;
pub mod background_workers;
pub mod browser;
pub mod chaos;
pub mod check;
pub mod clock;
mod cluster;
pub mod consumers;
mod disk_fault;
mod failure;
pub mod haproxy;
mod home;
pub mod http;
mod install;
pub mod ledger;
pub mod network;
mod node;
mod owner;
mod page;
mod pgbouncer;
mod ports;
mod preload;
mod primary;
mod process;
mod programs;
pub mod prometheus;
mod ramd;
pub mod random;
pub mod readers;
mod reigns;
mod rejoin;
mod repetitions;
mod session;
mod small_disk;
pub mod soak;
mod status;
pub mod timeline;
mod upgrade;
pub mod variables;
mod wait;
mod witness;
pub mod writer;

pub use account::Account;
pub use cluster::{Cluster, Options, with};
pub use disk_fault::{DiskFault, LONG_CHANGES, WalFault};
pub use failure::{Failure, Result};
pub use haproxy::Haproxy;
pub use home::Home;
pub use install::{Install, fetch_tool};
pub use ledger::{Ledger, Verdict};
pub use node::{Node, Place, Stop};
pub use pgbouncer::Pgbouncer;
pub use ports::PortBlock;
pub use primary::Named;
pub use process::Process;
pub use ramd::{API_TOKEN, Ramd};
pub use reigns::{Reign, Reigns};
pub use rejoin::Rejoined;
pub use repetitions::repetitions;
pub use session::{Notice, Row, Session, SqlError};
pub use small_disk::SmallDisk;
pub use status::{Status, leader_of, table};
pub use wait::{holds_for, wait_for};
