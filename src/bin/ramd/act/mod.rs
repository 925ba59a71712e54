//! Changes the local server: starts and stops it, and makes it a standby of the primary. Only the
//! reconciler's thread does so.
//!
//! - `policy` decides what to do, `reconciler` does it, one action at a time
//! - `commands` are requests of users
//! - `control` starts and stops the server, with `start_options` and the files of `debian`
//! - `own_files` and `tablespaces` keep the configuration and the layout of disks in a repair
//! - `replaced` keeps a server from confirming commits while a copy is made for it
//! - `rejoin` makes it a standby by `pg_rewind` or a `copy`, `join` makes a new member
//! - `progress` shows how much is copied
//! - `site` moves the writes between two sites, and monitors the other site
//! - `hooks` runs the user's programs when the role changes
//! - `stand_in` votes while the server cannot
//! - `interrupted` continues after ramd was killed in a repair

pub mod commands;
pub mod control;
mod copy;
mod debian;
mod files;
pub mod hooks;
pub mod interrupted;
pub mod join;
pub mod new_directory;
mod own_files;
mod progress;
pub mod reconciler;
mod rejoin;
mod replaced;
mod saved_wal;
pub mod settings;
pub mod site;
pub mod stand_in;
pub mod standby;
mod start_options;
mod swap;
pub mod tablespaces;
