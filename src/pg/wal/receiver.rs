//! The state of the WAL receiver, from shared memory.

use std::sync::atomic::{AtomicBool, Ordering};

use pgrx::pg_sys;

use super::segment_end::SegmentEnd;
use super::{damage, wal_on_disk};
use crate::pg::internals::{archive_gate, startup};
use crate::pg::{facts, wait_events};

/// Whether the WAL receiver runs or is about to start, so that more WAL may arrive.
pub(in crate::pg) fn is_running() -> bool {
    // SAFETY: reads shared memory under its spinlock, and gives up a start that hangs.
    unsafe { pg_sys::WalRcvRunning() }
}

/// The process id of the WAL receiver.
pub(in crate::pg) fn pid() -> Option<i32> {
    // SAFETY: reads one number in shared memory, which stays mapped.
    Some(unsafe { (&raw const (*pg_sys::WalRcv).pid).read_volatile() }).filter(|pid| *pid != 0)
}

/// The process id of a WAL receiver that has connected, and whether it streams. If the primary does
/// not have the requested WAL, the receiver stays connected, but is idle.
pub(in crate::pg) fn connected() -> Option<(i32, bool)> {
    // SAFETY: the postmaster created it, and it stays mapped. The lock guards what is read, and
    // nothing can raise between taking and releasing it.
    unsafe {
        let receiver = pg_sys::WalRcv;
        pg_sys::SpinLockAcquire(&raw mut (*receiver).mutex);
        let (pid, ready) = ((*receiver).pid, (*receiver).ready_to_display);
        let streams = (*receiver).walRcvState == pg_sys::WalRcvState::WALRCV_STREAMING;
        pg_sys::SpinLockRelease(&raw mut (*receiver).mutex);
        (pid != 0 && ready).then_some((pid, streams))
    }
}

/// The time in the last message from the WAL sender.
pub(in crate::pg) fn last_send_time() -> u64 {
    // SAFETY: as in `connected`.
    unsafe {
        let receiver = pg_sys::WalRcv;
        pg_sys::SpinLockAcquire(&raw mut (*receiver).mutex);
        let time = (*receiver).lastMsgSendTime;
        pg_sys::SpinLockRelease(&raw mut (*receiver).mutex);
        time as u64
    }
}

/// Ends the WAL receiver as the startup process does, which then starts another one.
pub(in crate::pg) fn end(pid: i32) {
    if self::pid() == Some(pid) {
        // SAFETY: sends a signal to a process of this server.
        unsafe { libc::kill(pid, libc::SIGTERM) };
    }
}

/// Whether the end of the WAL on this standby's disk was reached since its start: by the replay, or
/// by this function if the replay is delayed. Before that, its position says nothing about the WAL
/// that it has.
pub(in crate::pg) fn reach_end_of_wal() -> bool {
    static REACHED: AtomicBool = AtomicBool::new(false);
    let reached = REACHED.load(Ordering::Relaxed)
        || was_requested()
        || startup_waits_for_wal()
        || has_exhausted_archive()
        || (startup::is_delaying() && wal_on_disk::end().map(set_received).is_some());
    REACHED.store(reached, Ordering::Relaxed);
    reached
}

fn has_exhausted_archive() -> bool {
    // The position must not have changed since the gate has seen it.
    let (before, state) = (facts::replayed().0, archive_gate::state());
    state.has_no_wal_after(before) && facts::replayed().0 == before
}

/// Makes WAL count as received, so that WAL senders send it to other standbys. The startup process
/// resets the position when it first requests a WAL receiver, and does not read it before that.
fn set_received((lsn, timeline): (u64, u32)) {
    // SAFETY: as in `connected`.
    unsafe {
        let receiver = pg_sys::WalRcv;
        pg_sys::SpinLockAcquire(&raw mut (*receiver).mutex);
        if (*receiver).receiveStart == 0 {
            ((*receiver).flushedUpto, (*receiver).receivedTLI) = (lsn, timeline);
        }
        pg_sys::SpinLockRelease(&raw mut (*receiver).mutex);
    }
}

/// Runs in a WAL receiver before it writes a stream that begins at `lsn`. Ends the receiver if
/// the stream does not continue the local WAL. Otherwise, the standby would confirm commits that it
/// does not have, and its recovery could fail with a PANIC.
#[pgrx::pg_guard]
pub(in crate::pg) extern "C-unwind" fn before_writing(lsn: u64) {
    let (_, timeline) = facts::received();
    if facts::has_diverged() {
        // Give the worker time to see this connection, so that it reports the need for a rewind.
        std::thread::sleep(std::time::Duration::from_millis(500));
        pgrx::FATAL!(
            "pgraft: this standby has replayed WAL that timeline {timeline} does not have"
        );
    }
    if let Some(end) = SegmentEnd::at((lsn, timeline)).filter(|end| end.is_only_requested()) {
        if let Err(error) = end.end_record() {
            pgrx::warning!("pgraft: {error}");
        }
        pgrx::FATAL!("pgraft: timeline {timeline} must be received from its beginning");
    }
}

/// Takes the received position back to a damaged record. Otherwise, the startup process reads that
/// record again, and ends each WAL receiver before it could replace it.
pub(in crate::pg) fn discard_damaged_wal() {
    let Ok(Some(lsn)) = damage::find().inspect_err(|error| log::warn!("{error}")) else { return };
    log::warn!("the WAL at {lsn} is damaged, and will be received again");
    take_back_to((lsn.0, facts::received().1));
}

/// Lowers the position and the timeline that count as received, unless another process receives.
pub(in crate::pg) fn take_back_to(position: (u64, u32)) {
    // SAFETY: as in `connected`.
    unsafe {
        let receiver = pg_sys::WalRcv;
        pg_sys::SpinLockAcquire(&raw mut (*receiver).mutex);
        if (*receiver).walRcvState == pg_sys::WalRcvState::WALRCV_STOPPED
            || (*receiver).pid == pg_sys::MyProcPid
        {
            ((*receiver).flushedUpto, (*receiver).receivedTLI) = position;
        }
        pg_sys::SpinLockRelease(&raw mut (*receiver).mutex);
    }
}

/// The startup process requests a WAL receiver only when it has replayed all WAL on the disk.
fn was_requested() -> bool {
    // SAFETY: as in `connected`.
    unsafe {
        let receiver = pg_sys::WalRcv;
        pg_sys::SpinLockAcquire(&raw mut (*receiver).mutex);
        let start = (*receiver).receiveStart;
        pg_sys::SpinLockRelease(&raw mut (*receiver).mutex);
        start != 0
    }
}

/// Only the startup process has these wait events, and only when it has replayed all WAL on the
/// disk.
fn startup_waits_for_wal() -> bool {
    let waits = [
        pg_sys::WaitEventActivity::WAIT_EVENT_RECOVERY_WAL_STREAM,
        pg_sys::WaitEventTimeout::WAIT_EVENT_RECOVERY_RETRIEVE_RETRY_INTERVAL,
    ];
    wait_events::of_auxiliary_processes().any(|(_, event)| waits.contains(&event))
}
