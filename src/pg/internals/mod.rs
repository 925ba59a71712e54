//! What pgraft does to PostgreSQL without an interface (docs/decisions/internals.md). Each part
//! guards against a loss, or keeps a failover possible. `tests/tidy.rs` checks the list.
//!
//! - `symbols` — the declarations that pgrx lacks
//! - `setting_hooks` — hooks of PostgreSQL's own settings, for:
//!   - `archive_gate` — makes the commands for the WAL archive pass `pgraft-archive`
//!   - `startup` — requests to the startup process; prevents a manual promotion
//! - `patch` — wrappers of functions that `postgres` imports, for:
//!   - `timeline_end` — finds the end of a timeline when replayed WAL is read again
//!   - `target_timeline` — keeps a starting standby off timelines that lack its WAL
//!   - `superseded_wal` — keeps a former primary from archiving WAL after the fork
//!   - `lost_files` — keeps a member from running without its tables
//! - `redo` — wrappers of PostgreSQL's replay functions, for:
//!   - `database_copy` — keeps a repeated replay from destroying a database that was moved
//!   - `orphaned_locks` — releases the locks of a crashed primary on standbys

pub(super) mod archive_gate;
pub(super) mod archiver;
pub(super) mod numbers;
mod setting_hooks;
pub(super) mod startup;
pub(super) mod streaming;
pub(super) mod symbols;
pub(super) mod target_timeline;
