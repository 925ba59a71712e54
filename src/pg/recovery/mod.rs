//! The steps of the startup process before and after its replay.
//!
//! - `replay` — the resource manager by which PostgreSQL calls them
//! - `database_copy` — before: ends a recovery that would damage a database
//! - `two_phase` — before: keeps a recovery from losing a prepared transaction
//! - `manual_promotion` — after: refuses a promotion that the cluster has not chosen
//! - `restore` — after: corrects the number and the parent of the new timeline

pub(super) mod database_copy;
pub(super) mod manual_promotion;
pub(super) mod replay;
pub(super) mod restore;
#[cfg(any(feature = "pg17", feature = "pg18"))]
mod two_phase;
