//! What copies of slots need beyond PostgreSQL's own functions (`src/server/reconciler/copies.rs`
//! and `logical.rs`). The worker changes a slot here under its lock, but does not acquire it: a
//! consumer fails if another process holds its slot, even for a moment.
//!
//! PostgreSQL lets a new copy begin at the present position of the standby, and waits until the
//! original has passed that. It never does while the consumer is away. But the standby usually has
//! all that the original needs, so pgraft moves the copy back to where the original begins.

use std::fs;
use std::path::PathBuf;

use pgrx::pg_sys::ReplicationSlotInvalidationCause::RS_INVAL_NONE;
use pgrx::pg_sys::ReplicationSlotPersistency::{RS_PERSISTENT, RS_TEMPORARY};
use pgrx::pg_sys::{self, ReplicationSlotPersistentData};

use super::wal::{timelines, wal_segment};
use super::{facts, guc, slots};
use crate::cluster::SlotStart;
use crate::server::reconciler::{LOCAL_FILE, SHARED_FILE, Scope};
use crate::server::release::is_ours;
use crate::storage::{StorageError, replace_data_file};

/// The scope of a slot. The option `failover` is the mark of a shared logical slot.
pub(super) fn scope(slot: &ReplicationSlotPersistentData) -> Scope {
    let name = slots::name(slot);
    let is_marked = |file| slots::file(&name, file).exists();
    if slot.persistency != RS_PERSISTENT || is_of_postgresql(&name) {
        Scope::Transient
    } else if is_ours(&name) {
        Scope::New
    } else if is_marked(LOCAL_FILE) {
        Scope::Local
    } else if is_marked(SHARED_FILE) {
        Scope::Shared
    } else {
        Scope::New
    }
}

/// Whether a subscription copies a table with this slot, or the server has created it for itself.
fn is_of_postgresql(name: &str) -> bool {
    let is_number = |part: &str| part.parse::<u64>().is_ok();
    match Vec::from_iter(name.split('_'))[..] {
        ["pg", subscription, "sync", table, system] => {
            [subscription, table, system].into_iter().all(is_number)
        }
        _ => name == "pg_conflict_detection",
    }
}

/// Marks a slot as shared or local.
pub(super) fn mark(name: &str, scope: Scope) -> Result<(), StorageError> {
    let is_logical = |slot: &ReplicationSlotPersistentData| {
        slot.database != pg_sys::InvalidOid && slot.persistency == RS_PERSISTENT
    };
    if scope == Scope::Shared && change(name, is_logical, |slot| slot.data.failover = true) {
        // SAFETY: saves the changed slots under their locks, and only logs errors. Otherwise, a
        // crash would undo the option, and the standbys would drop their copies.
        unsafe { pg_sys::CheckPointReplicationSlots(false) };
        return Ok(());
    }
    let file = if scope == Scope::Shared { SHARED_FILE } else { LOCAL_FILE };
    replace_data_file(&slots::file(name, file), "")
}

/// Lets the copy of a physical slot keep the WAL from `lsn` on, if this standby still has it.
pub(super) fn move_back(name: &str, lsn: u64) {
    if has_wal(lsn) {
        lower(name, lsn);
    }
}

/// Lets a new physical slot keep the WAL from the last complete checkpoint on, with which a rewound
/// server begins its replay. PostgreSQL begins the slot at a checkpoint that is in progress.
pub(super) fn begin_at_checkpoint(name: &str) {
    facts::control_file().inspect(|control| lower(name, control.checkPointCopy.redo));
}

fn lower(name: &str, lsn: u64) {
    let is_later = |slot: &ReplicationSlotPersistentData| {
        slot.database == pg_sys::InvalidOid && slot.restart_lsn > lsn
    };
    if change(name, is_later, |slot| slot.data.restart_lsn = lsn) {
        // SAFETY: takes and releases locks in shared memory.
        unsafe { pg_sys::ReplicationSlotsComputeRequiredLSN() };
    }
}

/// Where a logical slot of this primary begins to decode.
pub(super) fn start_of(name: &str) -> Option<SlotStart> {
    let is_usable = |slot: &ReplicationSlotPersistentData| {
        slot.failover && slot.persistency == RS_PERSISTENT && slot.invalidated == RS_INVAL_NONE
    };
    let slot = slots::data().find(|slot| is_usable(slot) && slots::name(slot) == name)?;
    let (restart_lsn, (end_lsn, timeline)) = (slot.restart_lsn, facts::flushed());
    // Without this file, decoding builds the snapshot from the WAL, as in the creation of the slot.
    let snapshot = fs::read(snapshot_file(restart_lsn)).unwrap_or_default();
    (snapshot.len() <= SlotStart::SNAPSHOT_BYTES_MAX).then(|| SlotStart {
        name: name.to_owned(),
        timeline,
        restart_lsn,
        catalog_xmin: slot.catalog_xmin.into_inner(),
        snapshot,
        end_lsn,
        mappings: mappings(restart_lsn, end_lsn),
    })
}

/// Lets a copy that is not ready begin where its original does, if this standby has the files for
/// that. PostgreSQL then compares the two again, checks that decoding reaches a consistent state,
/// and makes the copy ready.
///
/// The standby has the catalog rows that the original needs at that comparison, because the
/// primary still has them. If replay removes such rows later, it invalidates the copy.
pub(super) fn begin_at(start: &SlotStart) -> Result<(), StorageError> {
    let SlotStart { restart_lsn, end_lsn, .. } = *start;
    let is_unready = |slot: &ReplicationSlotPersistentData| {
        slots::is_copy(slot) && slot.persistency == RS_TEMPORARY
    };
    let xmin = pg_sys::TransactionId::from_inner(start.catalog_xmin);
    let begin = |slot: &mut pg_sys::ReplicationSlot| {
        (slot.data.restart_lsn, slot.data.confirmed_flush) = (restart_lsn, 0);
        (slot.data.catalog_xmin, slot.effective_catalog_xmin) = (xmin, xmin);
    };
    if !(has_wal(restart_lsn)
        && mappings(restart_lsn, end_lsn) >= start.mappings
        && slots::is_synchronization_idle()
        && change(&start.name, is_unready, begin))
    {
        return Ok(());
    }
    // SAFETY: both take and release locks in shared memory.
    unsafe {
        pg_sys::ReplicationSlotsComputeRequiredXmin(false);
        pg_sys::ReplicationSlotsComputeRequiredLSN();
    }
    // Not earlier, because a restartpoint removes the snapshots that no slot needs.
    let file = snapshot_file(restart_lsn);
    if !start.snapshot.is_empty() && !file.exists() {
        replace_data_file(&file, &start.snapshot)?;
    }
    Ok(())
}

/// Changes a valid slot if it `fits`, and returns whether it did. Both functions run under the lock
/// of the slot: they must neither raise nor allocate.
fn change(
    name: &str,
    fits: impl Fn(&ReplicationSlotPersistentData) -> bool,
    apply: impl Fn(&mut pg_sys::ReplicationSlot),
) -> bool {
    let mut changed = slots::each_mut(|slot| {
        let letters = slot.data.name.data.iter().map(|&letter| letter as u8);
        let is_due = letters.take_while(|letter| *letter != 0).eq(name.bytes())
            && slot.data.invalidated == RS_INVAL_NONE
            && fits(&slot.data);
        if is_due {
            apply(slot);
            (slot.dirty, slot.just_dirtied) = (true, true);
        }
        is_due
    });
    changed.any(|is_changed| is_changed)
}

/// Whether `pg_wal` has all replayed WAL from `lsn` on.
fn has_wal(lsn: u64) -> bool {
    let ((end_lsn, timeline), bytes) = (facts::replayed(), wal_segment::bytes());
    let Some(history) = timelines::history(timeline).filter(|_| lsn <= end_lsn) else {
        return false;
    };
    (lsn / bytes * bytes..end_lsn).step_by(bytes as usize).all(|begin| {
        // The segment in which a timeline begins belongs to that timeline.
        let left = history.iter().find(|switch| switch.ends >= begin + bytes);
        wal_segment::path(left.map_or(timeline, |switch| switch.timeline), begin).exists()
    })
}

/// The file with the snapshot of logical decoding at this position (snapbuild.c).
fn snapshot_file(lsn: u64) -> PathBuf {
    let name = format!("{:X}-{:X}.snap", lsn >> 32, lsn as u32);
    guc::data_directory().join("pg_logical/snapshots").join(name)
}

/// The number of files that decoding needs for the catalogs that were rewritten between two
/// positions (rewriteheap.c). A server without logical slots removes them at a restartpoint.
fn mappings(begin_lsn: u64, end_lsn: u64) -> u32 {
    let position = |file: fs::DirEntry| {
        let name = file.file_name().into_string().ok()?;
        let (high, low) = name.strip_prefix("map-")?.split('-').nth(2)?.split_once('_')?;
        Some(u64::from_str_radix(high, 16).ok()? << 32 | u64::from_str_radix(low, 16).ok()?)
    };
    let files = guc::data_directory().join("pg_logical/mappings").read_dir();
    let positions = files.into_iter().flatten().flatten().filter_map(position);
    positions.filter(|lsn| (begin_lsn..end_lsn).contains(lsn)).count() as u32
}
