//! What pgraft does to PostgreSQL without an interface (docs/decisions/internals.md). Each part
//! guards against a loss, or keeps a failover possible.
//!
//! - `symbols`, `numbers` — the declarations and the constants that pgrx lacks
//! - `setting_hooks` — hooks of PostgreSQL's own settings, for:
//!   - `archive_gate` — makes the commands of a recovery pass `pgraft-archive`
//!   - `archiver` — makes the archiver ask pgraft before each file
//!   - `startup` — requests to the startup process
//! - `streaming` — lets a WAL receiver check each stream
//! - `target_timeline` — keeps a starting standby off timelines that lack its WAL

pub(super) mod archive_gate;
pub(super) mod archiver;
pub(super) mod numbers;
mod setting_hooks;
pub(super) mod startup;
pub(super) mod streaming;
pub(super) mod symbols;
pub(super) mod target_timeline;
