//! Changes the server, and the roles of the sites. [`pgraft::repair`] chooses the steps.
//!
//! - `reconciler` runs the loop; `commands` is its queue
//! - `start` starts the server, with `next_start`, `settings`, `start_options` and `debian`
//! - `control` stops it
//! - `rejoin` executes a repair, with `copy`, `swap`, `standby`, `replaced` and `progress`
//! - `own_files`, `tablespaces`, `shared_locations`, `slots`, `saved_wal` and `unarchived` keep
//!   what a repair would destroy
//! - `archiver` archives what a former primary has not
//! - `interrupted` puts the files in order after ramd was killed in a repair
//! - `archived_timelines` records the last timeline in the archive, so that no promotion reuses it
//! - `analyze` restores the counters of autovacuum after a promotion
//! - `join` makes a new member; `config_copy` gives it the configuration of another one
//! - `site` moves the writes between two sites, and watches the other site
//! - `upgrade` gives the server another major version
//! - `hooks` runs the user's programs, and `stand_in` votes while the server cannot

mod analyze;
pub mod archived_timelines;
pub mod archiver;
pub mod commands;
pub mod config_copy;
pub mod control;
mod copy;
mod debian;
pub mod hooks;
pub mod interrupted;
pub mod join;
pub mod new_directory;
pub mod next_start;
pub mod old_server;
mod own_files;
mod progress;
pub mod reconciler;
pub mod rejoin;
mod replaced;
mod saved_files;
mod saved_wal;
pub mod settings;
mod shared_locations;
pub mod site;
pub mod slots;
pub mod stand_in;
pub mod standby;
pub mod start;
mod start_options;
pub mod swap;
pub mod tablespaces;
mod unarchived;
pub mod upgrade;
