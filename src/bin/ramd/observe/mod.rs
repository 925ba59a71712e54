//! Finds out what is: the local server and its files, pgraft's status page, and other members.
//! Nothing here changes a server.

pub mod abandoned;
pub mod archive;
mod arrival;
pub mod checkpoint;
pub mod configuration;
pub mod control_data;
pub mod hidden_edits;
mod hint_bits;
pub mod histories;
pub mod in_force;
pub mod lost_wal;
pub mod monitor;
pub mod page;
pub mod primary;
mod primary_wal;
pub mod probe;
pub mod recovery;
pub mod rollback;
pub mod server;
pub mod server_log;
pub mod settings;
pub mod site;
pub mod site_lag;
pub mod snapshot;
pub mod sql;
pub mod tablespaces;
pub mod trends;
pub mod unarchived;
pub mod unheard;
pub mod unloaded;
pub mod unlogged_changes;
pub mod waldump;
mod writes;
