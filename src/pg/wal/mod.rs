//! The WAL of this server. The postmaster, the worker and the processes of recovery use this code.
//!
//! - `wal_segment`, `timelines` — the files of segments, and the timeline history files
//! - `wal_on_disk`, `wal_reader` — the WAL that a standby has not replayed
//! - `ahead` — creates segments before they are needed
//! - `receiver` — the state of the WAL receiver
//! - `damage` — received WAL that a standby cannot read
//! - `drill` — the WAL of a drill
//! - `first_segment` — creates the first segment of a timeline, and completes a received part
//! - `segment_end` — received WAL that ends with a segment, within a record
//! - `superseded` — keeps a former primary from archiving WAL after the fork
//! - `timeline_end` — supplies the segment in which a timeline ends

pub(super) mod ahead;
pub(super) mod damage;
pub(super) mod drill;
pub(super) mod first_segment;
pub(super) mod receiver;
pub(super) mod segment_end;
pub(super) mod superseded;
pub(super) mod timeline_end;
pub(super) mod timelines;
pub(super) mod wal_on_disk;
mod wal_reader;
pub(super) mod wal_segment;
