//! Slows commits to the speed that the worker has published (`primary::pace`). Each commit waits in
//! proportion to the WAL that its process has written. Those that wait share the speed equally, so
//! a small commit is not held up by a large one.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use pgrx::pg_sys;

use crate::pg::shared;
use crate::pg::wait::{self, Check, Event};
use crate::shmem::{Counter, StatusPage};
use crate::sys;

static EVENT: Event = Event::named(c"PgraftBrake");

/// The shortest wait of a commit. A shorter one is added to the wait of the next commit.
const PAUSE_NS_MIN: u64 = 1_000_000;
const PAUSE_NS_MAX: u64 = 10_000_000;
/// The standbys have probably replayed most of a transaction that would wait longer.
const WAIT_NS_MAX: u64 = 10_000_000_000;

/// The part of this process's WAL for which it need not wait any more.
static SETTLED_BYTES: AtomicU64 = AtomicU64::new(0);
/// Whether this process is counted among those that wait.
static IS_COUNTED: AtomicBool = AtomicBool::new(false);

/// Returns when the commit may go on. Raises an error if it is canceled.
#[inline]
pub(super) fn before_commit(page: &StatusPage) {
    // SAFETY: a counter of this process.
    let written = unsafe { pg_sys::pgWalUsage.wal_bytes };
    let left = match page.brake() {
        0 => 0,
        _ => hold(page, written.saturating_sub(SETTLED_BYTES.load(Relaxed))),
    };
    SETTLED_BYTES.store(written - left, Relaxed);
}

/// Returns the bytes that are left for the next commit.
#[cold]
fn hold(page: &StatusPage, mut bytes: u64) -> u64 {
    let (waiting, began_ns) = (&shared::worker_area().braked, sys::now_boottime_ns());
    waiting.fetch_add(1, Relaxed);
    IS_COUNTED.store(true, Relaxed);
    let (mut now_ns, mut last_ns_per_byte) = (began_ns, None::<f64>);
    let left = wait::until(EVENT.number(), || {
        if let Some(ns_per_byte) = last_ns_per_byte {
            let before_ns = std::mem::replace(&mut now_ns, sys::now_boottime_ns());
            let settled = (now_ns - before_ns) as f64 / ns_per_byte;
            bytes = bytes.saturating_sub(settled.ceil() as u64);
        }
        let speed = page.brake();
        if speed == 0 || !page.is_fresh(now_ns) || now_ns >= began_ns + WAIT_NS_MAX {
            return Check::Done(0);
        }
        let ns_per_byte = 1e9 * f64::from(waiting.load(Relaxed)) / speed as f64;
        last_ns_per_byte = Some(ns_per_byte);
        match (bytes as f64 * ns_per_byte) as u64 {
            ..PAUSE_NS_MIN => Check::Done(bytes),
            ns => Check::AgainAfterNs(ns.min(PAUSE_NS_MAX)),
        }
    });
    page.add(Counter::BrakeNs, now_ns - began_ns);
    end_wait();
    left
}

/// Must also be called when the transaction aborts.
pub(super) fn end_wait() {
    if IS_COUNTED.swap(false, Relaxed) {
        shared::worker_area().braked.fetch_sub(1, Relaxed);
    }
}
