//! Guards the consumers of logical slots.
//!
//! - For a failover slot, PostgreSQL sends a change once the slots in `synchronized_standby_slots`
//!   have advanced beyond it, whoever has advanced them. pgraft waits until the members themselves
//!   have it, and does so for any slot. It also waits before it tells a client of a new slot, whose
//!   snapshot shows all earlier commits.
//! - An asynchronous failover may undo changes that a consumer has received. The consumer then asks
//!   for a position on a timeline that was left, and PostgreSQL would skip all commits of the new
//!   timeline before the same position. pgraft refuses such a start. The same applies to a former
//!   primary that is named again, and continues its timeline.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use pgrx::pg_sys;

use super::starts;
use crate::cluster::{PgRole, Switch};
use crate::lsn::Lsn;
use crate::pg::wait::{self, Check};
use crate::pg::wal::timelines;
use crate::pg::{facts, guc, report, shared, slots, synchronous};
use crate::shmem::{FenceMode, Verdict};
use crate::storage::{StorageError, replace_file};
use crate::{sys, timeline_history};

/// The pause between two checks of the members.
const PAUSE_NS: u64 = 5_000_000;
/// A WAL sender does not read from its client during the wait, so it must not wait for ever.
const WAIT_NS_MAX: u64 = 20_000_000_000;

/// The position up to which the members are known to have the WAL.
static SAFE_LSN: AtomicU64 = AtomicU64::new(0);
/// A statement of this session reads a slot, and has not sent a row yet.
static READS_SLOT: AtomicBool = AtomicBool::new(false);
/// That slot may have lacked the option `failover` when the statement began.
static HAD_ORDINARY_SLOT: AtomicBool = AtomicBool::new(false);

/// pgraft's files in the directory of a slot. Each contains one number.
const ID: &str = "pgraft.id";
const STARTED_ON: &str = "pgraft.timeline";
const REFUSED_LSN: &str = "pgraft.refused";

/// The file with the last position that the consumer can have got from this server before it was
/// deposed on the timeline.
fn deposed_on(timeline: u32) -> String {
    format!("pgraft.deposed.{timeline}")
}

fn read(slot: &str, file: &str) -> u64 {
    fs::read_to_string(slots::file(slot, file)).map_or(0, |text| text.trim().parse().unwrap_or(0))
}

fn write(slot: &str, file: &str, number: u64) -> Result<(), StorageError> {
    replace_file(&slots::file(slot, file), format!("{number}\n"), 0o640)
}

/// [`crate::cluster::SlotPosition::id`]
pub(in crate::pg) fn slot_id(slot: &str) -> u64 {
    read(slot, ID)
}

pub(in crate::pg) fn set_slot_id(slot: &str, id: u64) -> Result<(), StorageError> {
    write(slot, ID, id)
}

/// Records that position in each failover slot of this deposed primary. After `branch_lsn`, a
/// position that the consumer has not confirmed here may be one in the WAL of the successor.
pub(in crate::pg) fn note_deposition(branch_lsn: Option<u64>) -> Result<(), StorageError> {
    let (end_lsn, timeline) = facts::flushed();
    let file = deposed_on(timeline);
    for slot in slots::logical().slots {
        let lsn = branch_lsn.map_or(end_lsn, |lsn| lsn.max(slot.confirmed_lsn).min(end_lsn));
        // An earlier position stays unless the consumer has passed it on this server.
        if !(slot.confirmed_lsn..=lsn).contains(&read(&slot.name, &file)) {
            write(&slot.name, &file, lsn)?;
        }
    }
    Ok(())
}

/// This process begins to stream from a logical slot. Raises an error if its consumer is ahead.
#[pgrx::pg_guard]
pub(super) extern "C-unwind" fn start() {
    // SAFETY: the slot that this process holds, and the command that it executes.
    let (data, command) =
        unsafe { ((*pg_sys::MyReplicationSlot).data, facts::setting(pg_sys::debug_query_string)) };
    let Some(start_lsn) = first_lsn(&command) else { return };
    if data.failover && start_lsn > data.confirmed_flush {
        await_lease();
    }
    let (name, timeline) = (slots::name(&data), facts::flushed().1);
    // The original slot outlasts a promotion if a recovery gives its server a new timeline.
    let is_guarded = data.failover || slots::is_copy(&data);
    let mut history = timelines::history(timeline).filter(|_| is_guarded).unwrap_or_default();
    let last_switch = history.last().map_or(0, |switch| switch.ends);
    let deposed = deposed_on(timeline);
    let ends = read(&name, &deposed);
    history.extend((ends != 0).then_some(Switch { timeline, ends }));
    // Another client may have looked at the slot since this consumer was refused.
    let refused_lsn = read(&name, REFUSED_LSN);
    let was_refused = start_lsn != 0 && refused_lsn == start_lsn;
    let started_on = if was_refused { 0 } else { read(&name, STARTED_ON) as u32 };
    let behind = |started_on| {
        timeline_history::switch_behind(&history, data.confirmed_flush, started_on, start_lsn)
    };
    // The consumer may have started on an earlier primary after the last copy of its slot.
    let switch = behind(started_on).and_then(|switch| {
        starts::last_between(&name, switch.ends, last_switch).map_or(Some(switch), behind)
    });
    let written = match switch {
        Some(_) if !was_refused => write(&name, REFUSED_LSN, start_lsn),
        None if is_guarded && started_on != timeline => {
            if last_switch != 0 && facts::role() == Some(PgRole::Primary) {
                starts::record(&name, timeline);
            }
            write(&name, STARTED_ON, timeline.into())
        }
        _ => Ok(()),
    };
    if let Err(error) = written {
        pgrx::warning!("pgraft: {error}");
    }
    if let Some(switch) = switch {
        report::raise_consumer_ahead(&name, start_lsn, switch);
    } else if start_lsn != 0 || refused_lsn == 0 {
        // The file exists only on a former primary.
        let _ = fs::remove_file(slots::file(&name, &deposed));
    }
}

/// Raises an error unless this server is the primary or a standby. After its start, a former
/// primary does not know yet that a consumer may come with a position of another timeline.
fn await_lease() {
    let until_ns = sys::now_boottime_ns() + guc::fence_wait().as_nanos() as u64;
    wait::until(pg_sys::PG_WAIT_EXTENSION, || {
        if !guc::fence() || facts::role() != Some(PgRole::Primary) {
            return Check::Done(());
        }
        match shared::get_or_raise().page().may_commit(shared::lease_time_ns()) {
            Verdict::Pass { .. } => Check::Done(()),
            Verdict::Wait { .. } if sys::now_boottime_ns() < until_ns => {
                Check::AgainAfterNs(PAUSE_NS)
            }
            _ => report::raise_consumer_without_lease(),
        }
    });
}

/// The position in `START_REPLICATION SLOT name LOGICAL 0/15D68C50 …`. A name has no slash.
fn first_lsn(command: &str) -> Option<u64> {
    let mut words = command.split(|letter: char| !letter.is_ascii_hexdigit() && letter != '/');
    Some(Lsn::parse(words.find(|word| word.contains('/'))?)?.0)
}

/// Waits until a message of the stream may be sent.
#[inline]
pub(super) fn before_message(message: &[u8]) {
    let [b'w', rest @ ..] = message else { return };
    // SAFETY: only this process writes the position.
    let decoded_lsn = unsafe { (*pg_sys::MyWalSnd).sentPtr };
    // The record that causes the message begins where the last one ended.
    let lsn = rest.first_chunk().map_or(0, |lsn| u64::from_be_bytes(*lsn)).max(decoded_lsn + 1);
    if lsn > SAFE_LSN.load(Ordering::Relaxed) {
        await_members(lsn, WAIT_NS_MAX);
    }
}

/// This WAL sender has created a logical slot, and is about to tell its client.
pub(super) fn before_new_slot() {
    // SAFETY: the slot that this process holds.
    let lsn = unsafe { (*pg_sys::MyReplicationSlot).data.confirmed_flush };
    shared::worker_area().senders.announce();
    await_members(lsn, u64::MAX);
}

/// A statement calls a function such as `pg_logical_slot_get_changes()`.
pub(in crate::pg) fn before_changes_by_sql() {
    super::wrap_output();
    READS_SLOT.store(true, Ordering::Relaxed);
    HAD_ORDINARY_SLOT.store(slots::ordinary().next().is_some(), Ordering::Relaxed);
}

/// Waits before the first row of such a statement, if PostgreSQL may not have waited, or a stranger
/// may have released the changes. The function has consumed them by now, so an error would lose
/// them.
pub(super) fn before_row() {
    let is_stranger = |pid| !shared::worker_area().senders.is_vouched(pid);
    if READS_SLOT.swap(false, Ordering::Relaxed)
        && (HAD_ORDINARY_SLOT.load(Ordering::Relaxed) || slots::users_of_members().any(is_stranger))
    {
        await_members(facts::end_of_wal(facts::role()).0, u64::MAX);
    }
}

/// Waits until each member in `synchronized_standby_slots` has the WAL up to `lsn`.
#[pgrx::pg_guard]
extern "C-unwind" fn await_members(lsn: u64, limit_ns: u64) {
    let mut until_ns = None;
    wait::until(pg_sys::WaitEventClient::WAIT_EVENT_WAIT_FOR_STANDBY_CONFIRMATION, || {
        // SAFETY: reads a flag in shared memory.
        if unsafe { pg_sys::RecoveryInProgress() }
            || shared::get_or_raise().page().fence().mode == FenceMode::Off
        {
            return Check::Done(());
        }
        let flushed = shared::worker_area().senders.awaited().map(synchronous::flushed_by);
        match flushed.min() {
            None => return Check::Done(()),
            Some(safe_lsn) if safe_lsn >= lsn => {
                SAFE_LSN.store(safe_lsn, Ordering::Relaxed);
                return Check::Done(());
            }
            Some(_) => {}
        }
        let now_ns = sys::now_boottime_ns();
        if now_ns >= *until_ns.get_or_insert(now_ns.saturating_add(limit_ns))
            || facts::is_stopping()
        {
            report::raise_not_on_members();
        }
        Check::AgainAfterNs(PAUSE_NS)
    });
}
