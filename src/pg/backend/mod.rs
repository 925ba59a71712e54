//! The code that runs in the sessions of clients, apart from `fence`, `functions` and `read`.
//!
//! - `command` — requests to the worker
//! - `function_calls` — notices that a statement calls certain functions
//! - `site_generation` — tells a site that cannot log in of a promotion
//! - `snapshots` — releases the snapshots of a session that waits for the replay
//! - `catalog_locks` — whether a system catalog is locked
//! - `timer` — a periodic timer

pub(super) mod catalog_locks;
pub(super) mod command;
pub(super) mod function_calls;
pub(super) mod site_generation;
pub(super) mod snapshots;
pub(super) mod timer;
