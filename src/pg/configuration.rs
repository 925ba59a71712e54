//! Problems of this server's configuration that keep it from its part in a failover.

use std::ffi::c_int;
use std::fs;

use pgrx::{PgMemoryContexts, pg_sys};

use super::{facts, guc};
use crate::server::settings::STANDBY_LIMITS;

unsafe extern "C-unwind" {
    /// guc_internal.h, the same in 17 to 19.
    fn ProcessConfigFileInternal(
        context: pg_sys::GucContext::Type,
        apply: bool,
        level: c_int,
    ) -> *mut pg_sys::ConfigVariable;
}

/// The error that keeps a reload from applying anything, as `pg_file_settings` shows it; empty if
/// there is none. A wrong value does not: a reload skips only that line.
pub(super) fn error() -> String {
    let read = |_: &mut PgMemoryContexts| {
        // SAFETY: the call of `pg_file_settings`, on the main thread. It changes no setting, and
        // its list lives as long as the memory context.
        unsafe {
            let first = pg_sys::submodules::ffi::pg_guard_ffi_boundary(|| {
                let level = pg_sys::DEBUG3 as c_int;
                ProcessConfigFileInternal(pg_sys::GucContext::PGC_SIGHUP, false, level)
            });
            let lines = || std::iter::successors(first.as_ref(), |line| line.next.as_ref());
            let wrong = lines().find(|line| !line.errmsg.is_null());
            let wrong = wrong.filter(|_| !lines().any(|line| line.applied))?;
            let (error, file) = (facts::setting(wrong.errmsg), facts::setting(wrong.filename));
            Some(match file.is_empty() {
                true => error,
                false => format!("{error} in file \"{file}\" line {}", wrong.sourceline),
            })
        }
    };
    // SAFETY: nothing that is allocated in the context outlives it.
    unsafe { PgMemoryContexts::new("pgraft configuration").switch_to(read) }.unwrap_or_default()
}

/// A setting that is lower on this standby than on its primary, with the primary's value. Replay
/// writes that to the control file before it pauses.
pub(super) fn low_setting() -> Option<(&'static str, i32)> {
    let bytes = fs::read(guc::data_directory().join("global/pg_control")).ok()?;
    let control = bytes.get(..size_of::<pg_sys::ControlFileData>())?.as_ptr();
    let control = control.cast::<pg_sys::ControlFileData>();
    // SAFETY: reads numbers within the bytes, and settings that never change while the server runs.
    let values = unsafe {
        [
            (pg_sys::MaxConnections, &raw const (*control).MaxConnections),
            (pg_sys::max_worker_processes, &raw const (*control).max_worker_processes),
            (pg_sys::max_wal_senders, &raw const (*control).max_wal_senders),
            (pg_sys::max_prepared_xacts, &raw const (*control).max_prepared_xacts),
            (pg_sys::max_locks_per_xact, &raw const (*control).max_locks_per_xact),
        ]
        .map(|(own, needed)| (own, needed.read_unaligned()))
    };
    let mut all = STANDBY_LIMITS.into_iter().zip(values);
    all.find_map(|(name, (own, needed))| (own < needed).then_some((name, needed)))
}
