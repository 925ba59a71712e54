//! This server's configuration files, and the problems that keep it from its part in a failover.

use std::ffi::{CString, c_int};
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use pgrx::{PgMemoryContexts, pg_sys};

use super::{facts, guc};
use crate::cluster::settings::AUTH_FILES;
use crate::cluster::{SettingChanges, SettingValues};
use crate::pg::internals::numbers::AUTO_FILE_LOCK;
use crate::pg::internals::symbols::ProcessConfigFileInternal;
use crate::server::reconciler::SavedSetting;
use crate::server::settings::STANDBY_LIMITS;
use crate::server::{auto_conf, ledger};
use crate::setting_files::SettingFiles;
use crate::storage::replace_data_file;

/// The configuration files, as `pg_file_settings` shows them.
#[derive(Debug, Default)]
pub(super) struct Files {
    /// The error that keeps a reload from applying anything; empty if there is none. A wrong value
    /// does not: a reload skips only that line.
    pub(super) error: String,
    /// The settings in `postgresql.auto.conf`.
    pub(super) auto_conf: SettingValues,
    /// The settings in all other files.
    pub(super) others: SettingValues,
}

/// Reads the files.
pub(super) fn files() -> Files {
    let mut files = Files::default();
    let read = |_: &mut PgMemoryContexts| {
        // SAFETY: the call of `pg_file_settings`, on the main thread. It changes no setting, and
        // its list lives as long as the memory context.
        unsafe {
            let first = pg_sys::submodules::ffi::pg_guard_ffi_boundary(|| {
                let level = pg_sys::DEBUG3 as c_int;
                ProcessConfigFileInternal(pg_sys::GucContext::PGC_SIGHUP, false, level)
            });
            let lines = || std::iter::successors(first.as_ref(), |line| line.next.as_ref());
            for line in lines().filter(|line| !line.name.is_null()) {
                let is_auto = facts::setting(line.filename).ends_with("postgresql.auto.conf");
                let values = if is_auto { &mut files.auto_conf } else { &mut files.others };
                values.insert(facts::setting(line.name).to_lowercase(), facts::setting(line.value));
            }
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
    let error = unsafe { PgMemoryContexts::new("pgraft configuration").switch_to(read) };
    Files { error: error.unwrap_or_default(), ..files }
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

/// The file in the data directory that keeps the value of a setting, with the permissions of
/// postgresql.auto.conf, from which the value comes.
pub(super) fn saved_file(setting: SavedSetting) -> PathBuf {
    guc::data_directory().join(match setting {
        SavedSetting::PrimaryConninfo => "pgraft.conninfo",
        SavedSetting::ClosedArchive => crate::archive::closed::FILE,
        SavedSetting::ApplyDelay => "pgraft.apply_delay",
        SavedSetting::OwnConninfo => "pgraft.own_conninfo",
        SavedSetting::Slots => "pgraft.slots",
        SavedSetting::Ledger => ledger::FILE,
    })
}

/// Its contents.
pub(super) fn saved(setting: SavedSetting) -> Option<String> {
    fs::read_to_string(saved_file(setting)).ok()
}

/// The files that have the settings of the cluster.
pub(super) fn setting_files() -> SettingFiles {
    let path = |setting| facts::setting_named(&CString::new(setting).unwrap_or_default()).into();
    let auth_files = AUTH_FILES.map(|(name, setting)| (name, path(setting))).into();
    SettingFiles { data: guc::data_directory(), auth_files }
}

/// Changes them, and reloads the configuration. This needs neither a login nor another process.
pub(super) fn write(changes: &SettingChanges) -> Result<(), String> {
    let files = setting_files();
    let written = with_lock(|| files.write(changes))?;
    facts::request_reload();
    // SAFETY: the main thread, outside of any transaction.
    unsafe { pg_sys::ProcessConfigFile(pg_sys::GucContext::PGC_SIGHUP) };
    written.map_err(|error| error.to_string())
}

/// Removes a setting from `postgresql.auto.conf`, and appends it if it has a value.
pub(super) fn append(name: &str, value: Option<&str>) -> Result<(), String> {
    let path = guc::data_directory().join(auto_conf::FILE);
    with_lock(|| {
        let old = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.map_err(|error| format!("could not read file {path:?}: {error}"))?,
        };
        let new = auto_conf::changed(&old, &[(name.to_owned(), value.map(str::to_owned))].into());
        match new == old {
            true => Ok(()),
            false => replace_data_file(&path, new).map_err(|error| error.to_string()),
        }
    })?
}

/// Runs `write`, which must raise no error, with the lock of ALTER SYSTEM.
fn with_lock<T>(write: impl FnOnce() -> T) -> Result<T, String> {
    // SAFETY: the main thread of a process with a PGPROC.
    unsafe {
        let lock = &raw mut (*pg_sys::MainLWLockArray.add(AUTO_FILE_LOCK as usize)).lock;
        let has_lock = (0..100).any(|_| {
            pg_sys::LWLockConditionalAcquire(lock, pg_sys::LWLockMode::LW_EXCLUSIVE) || {
                std::thread::sleep(std::time::Duration::from_millis(2));
                false
            }
        });
        if !has_lock {
            return Err("cannot change settings while ALTER SYSTEM does".to_owned());
        }
        let written = write();
        pg_sys::LWLockRelease(lock);
        Ok(written)
    }
}

/// Whether a restart is pending for a setting; `None` if it never needs one.
pub(super) fn is_restart_pending(name: &str) -> Option<bool> {
    let name = CString::new(name).ok()?;
    // SAFETY: an entry lives as long as the process, and only this thread's own reload changes it.
    let setting = unsafe { pg_sys::find_option(name.as_ptr(), false, true, 0).as_ref()? };
    let is_pending = setting.status & pg_sys::GUC_PENDING_RESTART as c_int != 0;
    (setting.context == pg_sys::GucContext::PGC_POSTMASTER).then_some(is_pending)
}
