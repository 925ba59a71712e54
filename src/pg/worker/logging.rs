//! Passes records of the `log` crate to the server's log. Threads queue them, and the main thread
//! writes them.

use crossbeam_channel::Receiver;
use log::{Level, LevelFilter};
use pgrx::pg_sys::panic::ErrorReport;
use pgrx::{PgLogLevel, PgSqlErrorCode};

use crate::node::host::logger::{self, Logger, Record, Sinks};
use crate::node::host::wake::Waker;
use crate::shmem::LogRing;

/// The queue of records. The main thread empties it at each wake-up, so this is enough for a burst.
const RECORDS_MAX: usize = 1024;

/// Makes this process log through pgraft's logger. The main thread calls it once.
pub(super) fn install(ring: LogRing, waker: Waker) -> (&'static Logger, Receiver<Record>) {
    let (sender, records) = crossbeam_channel::bounded(RECORDS_MAX);
    let queue = move |record| {
        let queued = sender.try_send(record).is_ok();
        waker.wake();
        queued
    };
    let sinks = Sinks { ring, queue: Box::new(queue), direct: Box::new(|record| write(&record)) };
    (logger::install(sinks, LevelFilter::Info), records)
}

/// Writes a record to the server's log. For the main thread only.
///
/// The levels are LOG and WARNING, which `log_min_messages` includes by default: pgraft has already
/// decided whether to log debug records. ERROR would end the worker.
pub(super) fn write(record: &Record) {
    let (level, code, mark) = match record.level {
        Level::Error => (PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_INTERNAL_ERROR, "error: "),
        Level::Warn => (PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING, ""),
        Level::Info => (PgLogLevel::LOG, PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION, ""),
        Level::Debug | Level::Trace => {
            (PgLogLevel::LOG, PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION, "debug: ")
        }
    };
    ErrorReport::new(code, format!("pgraft: {mark}{}", record.text), "pgraft").report(level);
}
