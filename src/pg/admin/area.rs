//! The place in shared memory through which the worker's main thread passes commands to the admin
//! worker, and gets the outcome. An admin worker whose outcome nobody awaits any more may still run
//! when the next one starts: serial numbers tell them apart.

use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};

use crate::server::reconciler::COMMANDS_BYTES_MAX;

/// The size of an outcome: a few error messages.
const OUTCOME_BYTES_MAX: usize = 1536;

/// The shared memory; zero bytes are a valid, empty one.
#[repr(C)]
pub(in crate::pg) struct AdminArea {
    /// The number of the admin worker that runs these commands.
    serial: AtomicU64,
    len: AtomicUsize,
    commands: [AtomicU8; COMMANDS_BYTES_MAX],
    /// The number of the admin worker that left this outcome.
    finished: AtomicU64,
    outcome_len: AtomicUsize,
    outcome: [AtomicU8; OUTCOME_BYTES_MAX],
}

impl AdminArea {
    /// Stores the commands of a new admin worker and returns its number.
    pub(super) fn put(&self, commands: &[u8]) -> u64 {
        // A former admin worker that reads now sees that the number has changed.
        let serial = self.serial.fetch_add(1, Ordering::SeqCst) + 1;
        store(&self.commands, &self.len, commands);
        serial
    }

    /// Whether admin worker `serial` is the newest one.
    pub(super) fn is_current(&self, serial: u64) -> bool {
        self.serial.load(Ordering::SeqCst) == serial
    }

    /// The commands of admin worker `serial`; `None` if there is a newer one.
    pub(super) fn commands(&self, serial: u64) -> Option<Vec<u8>> {
        let bytes = load(&self.commands, &self.len);
        self.is_current(serial).then_some(bytes)
    }

    /// Stores the outcome of admin worker `serial`: its errors, or an empty text.
    pub(super) fn finish(&self, serial: u64, errors: &str) {
        if self.is_current(serial) {
            let errors = crate::text::cut(errors, OUTCOME_BYTES_MAX);
            store(&self.outcome, &self.outcome_len, errors.as_bytes());
            self.finished.store(serial, Ordering::SeqCst);
        }
    }

    /// The outcome of admin worker `serial`; `None` if it has not finished.
    pub(super) fn outcome(&self, serial: u64) -> Option<String> {
        let is_finished = self.finished.load(Ordering::SeqCst) == serial;
        let text = || load(&self.outcome, &self.outcome_len);
        is_finished.then(|| String::from_utf8_lossy(&text()).into_owned())
    }
}

fn store(to: &[AtomicU8], len: &AtomicUsize, bytes: &[u8]) {
    for (to, byte) in to.iter().zip(bytes) {
        to.store(*byte, Ordering::Relaxed);
    }
    len.store(bytes.len().min(to.len()), Ordering::SeqCst);
}

fn load(from: &[AtomicU8], len: &AtomicUsize) -> Vec<u8> {
    let len = len.load(Ordering::SeqCst).min(from.len());
    from[..len].iter().map(|byte| byte.load(Ordering::Relaxed)).collect()
}
