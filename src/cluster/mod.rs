//! The replicated state: the members, the primary and the key/value store, with the commands that
//! change them. Also the vocabulary that all parts share: addresses, uuids, WAL positions,
//! requests. Like `raft`, it has no I/O, threads or clocks.
#![forbid(unsafe_code)]

pub mod address;
pub mod durability;
pub mod history;
pub mod members;
pub mod problems;
pub mod ranking;
pub mod recovery;
pub mod request;
pub mod roles;
pub mod server;
pub mod server_message;
pub mod sessions;
pub mod settings;
pub mod site;
pub mod state;
pub mod store;
#[cfg(test)]
mod tests;
pub mod trial;
pub mod upgrade;
pub mod uuid;
pub mod version;
pub mod wal_position;

pub use address::Address;
pub use durability::{Demand, Rule, Step};
pub use history::{Amendment, Cause, History, Loss, MOVES_MAX, Move};
pub use members::{Member, Members, Runner};
pub use problems::{NoPrimary, Problems, Remedy};
pub use recovery::{Recovery, SKIPPED_TERMS, StateCopy, Survivor};
pub use request::{
    AdminRequest, Answer, Done, Failure, FailureKind, Found, LeaderRequest, NodeRequest, Query,
    Read, Request,
};
pub use roles::{RoleChange, Roles, Source};
pub use server::{
    Backlog, CommitWait, Impairment, PgRole, Ping, ServerReport, SlotReport, WalStatus,
    WalStatusRequest, keeps_wal,
};
pub use server_message::{Claim, PhysicalSlot, ServerMessage, SlotPosition, SlotStart};
pub use sessions::{OUTCOMES_MAX, Session, Sessions};
pub use settings::{SettingChanges, SettingValues, SharedSettings};
pub use site::{Site, SiteRole};
pub use state::{Applied, ClusterState, Command, Primary, TIMELINES_MAX, Timeline};
pub use store::{Change, Item, KEY_BYTES_MAX, LimitError, RequestId, Store, VALUE_BYTES_MAX};
pub use trial::{Rejection, Trial};
pub use upgrade::{Opening, UpgradeEntry};
pub use uuid::Uuid;
pub use version::{UPGRADE_ADVICE, Version};
pub use wal_position::{
    DAMAGED_WAL, FOREIGN_TIMELINE, SWITCHES_MAX, Switch, Unflushed, WalPosition, WalPositions,
};
