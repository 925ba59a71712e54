//! The files in `raft_data_dir`:
//!
//! ```text
//! LOCK               locked while a process uses the directory; contains its pid
//! identity           the node and the cluster that the directory belongs to
//! data_directory     the path and the port of the server that it belongs to
//! wal                how much WAL this server and the primary had
//! log/0000000007.log the log, in segments of 8 MiB, numbered from 1
//! snapshot/current   the snapshot, which replaces the beginning of the log
//! snapshot/*.new     a snapshot that is being written; removed at the next start after a crash
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `log.rs` | [`Storage`]: writing the log |
//! | `recovery.rs` | reading log and snapshot at the start, and repairs after a crash |
//! | `log_state.rs` | consistency checks for both |
//! | `segment.rs` | the format of a segment |
//! | `snapshot.rs` | [`Snapshots`]: the snapshot file |
//! | `disk.rs` | file operations; `testing.rs` has a disk in memory |
//! | `wal_positions.rs` `unflushed.rs` | the files `wal` and `unflushed` |
//! | `sealed.rs` | the format of `identity`, `wal` and `pgraft.state` |
//! | `identity.rs` `lock.rs` `location.rs` `owner.rs` | checks of the directory |
//!
//! The consensus thread writes the log, and a background thread the snapshots that this node takes.
//! The worker's main thread uses the rest.
#![forbid(unsafe_code)]

mod disk;
mod error;
mod identity;
mod location;
mod lock;
mod log;
mod log_state;
mod owner;
mod recovery;
mod sealed;
mod segment;
mod snapshot;
mod state_copy;
pub mod testing;
#[cfg(test)]
mod tests;
mod unflushed;
mod wal_positions;

pub use disk::{Disk, FileDisk, discard_log, remove_file, replace_data_file, replace_file};
pub use error::StorageError;
pub use identity::Identity;
pub use location::{check_location, check_owner, prepare_location};
pub use lock::{Claim, DirLock, Vacancy};
pub use log::{Recovered, Storage, TornTail};
pub use owner::Owner;
pub use snapshot::Snapshots;
