//! The file `wal`: how much WAL this node's server and the primary had. It is written once a second
//! if that has changed, so a crash may leave a position that is some seconds old.

use std::fs;
use std::path::Path;

use super::disk::replace_file;
use super::error::StorageError;
use super::sealed::{self, Lines};
use crate::cluster::WalPositions;

impl WalPositions {
    /// Reads the file in `dir`. `None`: it is missing or damaged, and nothing is known.
    pub fn load(dir: &Path) -> Option<WalPositions> {
        let text = fs::read_to_string(dir.join("wal")).ok()?;
        let values = sealed::values(&text).ok()?;
        let number = |key| values.get(key)?.parse::<u64>().ok();
        // pgraft 1.2 does not write these.
        let optional = |key| number(key).unwrap_or(0);
        Some(WalPositions {
            primary_unawaited_lsn: optional("primary_unawaited_lsn"),
            primary_stop_lsn: optional("primary_stop_lsn"),
            own_stop: (optional("own_stop_timeline").try_into().ok()?, optional("own_stop_lsn")),
            epoch: number("epoch")?,
            primary_lsn: number("primary_lsn")?,
            own_timeline: number("own_timeline")?.try_into().ok()?,
            own_lsn: number("own_lsn")?,
            is_incomplete: *values.get("is_incomplete")? == "true",
        })
    }

    /// Replaces the file in `dir`.
    pub fn store(&self, dir: &Path) -> Result<(), StorageError> {
        let mut lines = Lines::new("how much WAL this server and the primary had; do not edit");
        lines.add("epoch", self.epoch);
        lines.add("primary_lsn", self.primary_lsn);
        lines.add("own_timeline", self.own_timeline);
        lines.add("own_lsn", self.own_lsn);
        lines.add("is_incomplete", self.is_incomplete);
        lines.add("primary_unawaited_lsn", self.primary_unawaited_lsn);
        lines.add("primary_stop_lsn", self.primary_stop_lsn);
        lines.add("own_stop_timeline", self.own_stop.0);
        lines.add("own_stop_lsn", self.own_stop.1);
        replace_file(&dir.join("wal"), lines.seal(), 0o600)
    }
}
