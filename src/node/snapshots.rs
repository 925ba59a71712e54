//! Snapshots of the replicated state: when this node takes one, and how it sends one to a follower.
//!
//! Every node takes its own snapshots. The log decides at which entries, so all nodes normally have
//! the same snapshots, and a new leader can continue the transfer of a former one.

use super::context::Context;
use super::effects::Effects;
use super::host::ticker::TICK_MS;
use crate::bugs::{self, Bug};
use crate::cluster::{ClusterState, Version};
use crate::raft::{
    Body, EntryId, LogIndex, Membership, SNAPSHOT_BYTES_MAX, SNAPSHOT_CHUNK_BYTES, SnapshotMeta,
};
use crate::shmem::Counter;
use crate::storage::StorageError;
use crate::wire;

/// Growth of the log since the last snapshot that makes the next one due, however few entries it
/// has.
const LOG_GROWTH_MAX: u64 = 64 << 20;
/// The pause after a snapshot that could not be written.
const RETRY_TICKS: u32 = 10_000 / TICK_MS;

/// The state of this node's snapshots.
#[derive(Debug, Default)]
pub struct Snapshots {
    /// A thread writes a snapshot.
    in_progress: bool,
    /// The size of the log after its last compaction.
    log_bytes: u64,
    /// A new snapshot is needed at once, with at least the entries up to this one.
    needed: Option<LogIndex>,
    /// No snapshot is taken during these ticks.
    pause_ticks: u32,
    /// The reason why the last snapshot could not be taken.
    failure: Option<String>,
}

// Taking snapshots.
impl Snapshots {
    /// The reason why this node cannot take snapshots; empty if it can.
    pub(super) fn problem(&self) -> String {
        let text = |failure| format!("could not take a snapshot: {failure}");
        self.failure.as_ref().map_or(String::new(), text)
    }

    /// Takes a snapshot that is needed even if no entries are written.
    pub(super) fn on_tick<E: Effects>(&mut self, cx: &mut Context<E>) {
        self.pause_ticks = self.pause_ticks.saturating_sub(1);
        if self.needed.is_some() {
            self.take_if_due(cx);
        }
    }

    /// Takes a snapshot if the last applied entry makes one due.
    pub(super) fn take_if_due<E: Effects>(&mut self, cx: &mut Context<E>) {
        if !self.in_progress && self.pause_ticks == 0 && self.is_due(cx) {
            self.take(cx);
        }
    }

    fn is_due<E: Effects>(&self, cx: &Context<E>) -> bool {
        let entries = cx.config.snapshot_entries;
        let applied = cx.cluster.applied.0;
        let last = cx.raft.snapshot().map_or(0, |meta| meta.last.index.0);
        let behind = applied.saturating_sub(last);
        // With twice as many entries, this node has missed the index that all nodes use.
        let by_entries = behind > 0 && (applied.is_multiple_of(entries) || behind >= 2 * entries);
        let growth = cx.fx.log_bytes().saturating_sub(self.log_bytes);
        let by_bytes = growth >= LOG_GROWTH_MAX;
        // A follower that receives the present snapshot would have to begin again.
        let is_in_use = cx.raft.sends_snapshot() && growth < 2 * LOG_GROWTH_MAX;
        (by_entries || by_bytes || self.needed.is_some()) && !is_in_use
    }

    /// Takes a snapshot with the last applied entry as soon as possible.
    pub(super) fn take_soon<E: Effects>(&mut self, cx: &mut Context<E>) {
        self.needed = Some(cx.cluster.applied);
        self.take_if_due(cx);
    }

    fn take<E: Effects>(&mut self, cx: &mut Context<E>) {
        let Some((last, membership)) = cx.raft.snapshot_point(cx.cluster.applied) else { return };
        let data = wire::encode_state(&cx.cluster);
        let bytes = data.len() as u64;
        let forgotten = bugs::on(Bug::SnapshotWithoutMembership);
        let membership = if forgotten { Membership::default() } else { membership };
        let outcome = if bytes > SNAPSHOT_BYTES_MAX {
            Err(format!("it has {bytes} bytes, and the limit is {SNAPSHOT_BYTES_MAX}"))
        } else {
            let meta = SnapshotMeta { last, membership, bytes, checksum: crc32c::crc32c(&data) };
            cx.fx.store_snapshot(meta, data)
        };
        match outcome {
            Ok(()) => self.in_progress = true,
            Err(reason) => self.failed(cx, last, reason),
        }
    }

    /// The log keeps growing, and the next attempt follows after a pause.
    fn failed<E: Effects>(&mut self, cx: &mut Context<E>, last: EntryId, reason: String) {
        log::warn!("could not take a snapshot up to log entry {}: {reason}", last.index.0);
        self.pause_ticks = RETRY_TICKS;
        self.failure = Some(reason);
        cx.status_changed = true;
    }

    /// A snapshot is durable, or could not be written. Removes the entries that it replaces.
    pub(super) fn on_stored<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        meta: SnapshotMeta,
        outcome: Result<(), String>,
    ) -> Result<(), StorageError> {
        self.in_progress = false;
        let (last, bytes) = (meta.last, meta.bytes);
        if let Err(reason) = outcome {
            self.failed(cx, last, reason);
            return Ok(());
        }
        cx.status_changed |= self.failure.take().is_some();
        let Some(base) = cx.raft.compact(meta, cx.config.log_keep_entries) else { return Ok(()) };
        self.needed = self.needed.filter(|needed| *needed > last.index);
        cx.fx.count(Counter::SnapshotsTaken, 1);
        log::debug!("took a snapshot up to log entry {} ({bytes} bytes)", last.index.0);
        cx.fx.compact(base)?;
        self.log_bytes = cx.fx.log_bytes();
        Ok(())
    }

    /// A snapshot of the leader replaced the log.
    pub(super) fn on_installed<E: Effects>(&mut self, cx: &mut Context<E>) {
        self.log_bytes = cx.fx.log_bytes();
        self.needed = None;
    }

    /// Adds the data to a message with a part of the snapshot. Returns false if they cannot be
    /// read.
    pub(super) fn read_chunk<E: Effects>(&mut self, cx: &mut Context<E>, body: &mut Body) -> bool {
        let Body::InstallSnapshot { snapshot, offset, data, .. } = body else { return true };
        match cx.fx.read_snapshot(snapshot, *offset, SNAPSHOT_CHUNK_BYTES) {
            Ok(Some(part)) => {
                *data = part;
                return true;
            }
            // A newer snapshot is on disk. The Raft core hears of it next and begins again.
            Ok(None) if self.in_progress => {}
            // The newer snapshot could not be made durable, so the Raft core never hears of it.
            Ok(None) => self.unreadable("another one replaced it"),
            Err(error) => self.unreadable(&error.to_string()),
        }
        false
    }

    /// Has the next tick take a new snapshot: without one, this leader cannot bring a follower up
    /// to date that needs removed entries.
    fn unreadable(&mut self, reason: &str) {
        if self.needed.is_none() {
            self.needed = Some(LogIndex(0));
            log::error!("could not read the snapshot to send: {reason}");
        }
    }
}

/// The state in a snapshot, for a node that supports the versions up to `latest`.
pub(super) fn state_of(
    meta: &SnapshotMeta,
    data: &[u8],
    latest: Version,
) -> Result<ClusterState, StorageError> {
    let snapshot = format!("the snapshot up to log entry {}", meta.last.index.0);
    match wire::decode_state(data, latest) {
        Ok(state) if state.applied == meta.last.index => Ok(state),
        Ok(state) => Err(StorageError::Inconsistent(format!(
            "{snapshot} has the state after entry {}",
            state.applied.0
        ))),
        Err(error) => Err(StorageError::later_version(snapshot, &error)),
    }
}
