//! The state of this PostgreSQL server, from shared memory and files: the worker has no database
//! connection and must not use catalogs. Main threads only.

use std::ffi::{CStr, c_char};
use std::fs;
use std::sync::OnceLock;

use pgrx::pg_sys;

use crate::cluster::PgRole;
use crate::pg::internals::symbols::{GetFlushRecPtr, GetXLogReplayRecPtr};
use crate::server::settings::ServerSettings;

use super::guc;
use super::internals::numbers::LOCK_FILE_LINE_PM_STATUS;
use super::wal::timelines;

/// The role; `None` while PostgreSQL recovers from a crash, when the role is not known yet.
pub(super) fn role() -> Option<PgRole> {
    // SAFETY: both read one field of shared memory, under its spinlock.
    let (recovering, state) = unsafe { (pg_sys::RecoveryInProgress(), pg_sys::GetRecoveryState()) };
    match (recovering, state) {
        (false, _) => Some(PgRole::Primary),
        (true, pg_sys::RecoveryState::RECOVERY_STATE_CRASH) => None,
        (true, _) => Some(PgRole::Standby),
    }
}

/// Whether the server was started with a standby.signal file, as opposed to recovery.signal.
/// PostgreSQL removes the file during a promotion, so this looks only once.
pub(super) fn has_standby_signal() -> bool {
    static FOUND: OnceLock<bool> = OnceLock::new();
    *FOUND.get_or_init(|| guc::data_directory().join("standby.signal").exists())
}

/// Whether an operator has paused recovery, or is about to.
pub(super) fn recovery_is_paused() -> bool {
    // SAFETY: reads a field of shared memory under its spinlock.
    let state = unsafe { pg_sys::GetRecoveryPauseState() };
    state != pg_sys::RecoveryPauseState::RECOVERY_NOT_PAUSED
}

/// Whether a setting such as `recovery_target_time` ends recovery.
pub(super) fn has_recovery_target() -> bool {
    let names = [
        c"recovery_target",
        c"recovery_target_lsn",
        c"recovery_target_name",
        c"recovery_target_time",
        c"recovery_target_xid",
    ];
    names.into_iter().any(|name| !setting_named(name).is_empty())
}

/// Whether a standby has completed its start.
pub(super) fn has_started() -> bool {
    // SAFETY: `hot_standby` is fixed at server start; the function reads a flag in shared memory.
    unsafe { !pg_sys::EnableHotStandby || (pg_sys::HotStandbyActive() && !is_stopping()) }
}

/// Whether a standby is consistent, but does not accept connections. It waits until the primary has
/// no transaction with more than 64 subtransactions, which a lost primary never reports.
pub(super) fn lacks_snapshot() -> bool {
    // The startup process has updated the control file before it sets this position.
    let (lsn, _) = replayed();
    // The rule of CheckRecoveryConsistency().
    let is_consistent = |control: pg_sys::ControlFileData| {
        control.state == pg_sys::DBState::DB_IN_ARCHIVE_RECOVERY
            && (control.backupStartPoint, control.backupEndRequired) == (0, false)
            && (1..=lsn).contains(&control.minRecoveryPoint)
    };
    !has_started() && !is_stopping() && control_file().is_some_and(is_consistent)
}

/// Whether the postmaster is shutting down.
pub(super) fn is_stopping() -> bool {
    let file = fs::read_to_string(guc::data_directory().join("postmaster.pid"));
    let line = file.as_deref().unwrap_or_default().lines().nth(LOCK_FILE_LINE_PM_STATUS - 1);
    line.unwrap_or_default().trim() == "stopping"
}

/// Whether the server archives WAL.
pub(super) fn archives_wal() -> bool {
    // SAFETY: the postmaster has set it, and nothing changes it.
    unsafe { pg_sys::XLogArchiveMode != pg_sys::ArchiveMode::ARCHIVE_MODE_OFF as i32 }
}

/// The end of the server's WAL, and its timeline: flushed on a primary, the farther of received and
/// replayed on a standby.
pub(super) fn end_of_wal(role: Option<PgRole>) -> (u64, u32) {
    if role == Some(PgRole::Primary) {
        return flushed();
    }
    let (received, replayed) = (received(), replayed());
    // The position of the receiver is that of its last run, which may be on an older timeline.
    let is_farther = received.1 >= replayed.1 && received.0 > replayed.0;
    if is_farther && !leaves(replayed, received.1) { received } else { replayed }
}

/// On a primary: the end of the flushed WAL, and its timeline.
pub(super) fn flushed() -> (u64, u32) {
    let mut timeline = 0;
    // SAFETY: allowed once recovery has ended, which the caller has seen. It does not begin again.
    let lsn = unsafe { GetFlushRecPtr(&mut timeline) };
    (lsn, timeline)
}

/// On a primary: the start of the last record, which may not be flushed yet.
pub(super) fn last_record() -> u64 {
    // SAFETY: takes and releases locks in shared memory, in a process with a PGPROC.
    unsafe { pg_sys::GetLastImportantRecPtr() }
}

/// On a standby: the end of the received WAL, and its timeline.
pub(super) fn received() -> (u64, u32) {
    let mut timeline = 0;
    // SAFETY: copies from shared memory under a spinlock, at any time. A null pointer means that
    // the caller does not need the start of the latest chunk.
    let lsn = unsafe { pg_sys::GetWalRcvFlushRecPtr(std::ptr::null_mut(), &mut timeline) };
    (lsn, timeline)
}

/// On a standby: the end of the replayed WAL, and its timeline. Any thread may call this.
pub(super) fn replayed() -> (u64, u32) {
    let mut timeline = 0;
    // SAFETY: as in `received`.
    let lsn = unsafe { GetXLogReplayRecPtr(&mut timeline) };
    (lsn, timeline)
}

/// On a standby: the received WAL that is not replayed yet.
pub(super) fn unreplayed_bytes() -> u64 {
    received().0.saturating_sub(replayed().0)
}

/// Whether this standby has replayed WAL that is not in the history of the timeline that it
/// receives. Such a standby streams, but cannot replay the WAL that it receives.
pub(super) fn has_diverged() -> bool {
    leaves(replayed(), received().1)
}

/// Whether a position is past the point where the history of the timeline `later` left the
/// position's timeline.
fn leaves((lsn, timeline): (u64, u32), later: u32) -> bool {
    let history = (later > timeline).then(|| timelines::history(later)).flatten();
    let end = history.and_then(|all| all.into_iter().find(|switch| switch.timeline == timeline));
    end.is_some_and(|end| lsn > end.ends)
}

/// The system identifier, which standbys share with their primary.
pub(super) fn system_identifier() -> u64 {
    // SAFETY: reads the control file's copy in shared memory, which exists from the start.
    unsafe { pg_sys::GetSystemIdentifier() }
}

/// The settings on which failover and pg_rewind depend.
pub(super) fn settings() -> ServerSettings {
    // SAFETY: settings of this process, which only this thread reloads, and the control file's
    // copy.
    unsafe {
        ServerSettings {
            hot_standby: pg_sys::EnableHotStandby,
            hints_are_logged: pg_sys::wal_log_hints || pg_sys::DataChecksumsEnabled(),
            full_page_writes: pg_sys::fullPageWrites,
            wal_keep_mb: pg_sys::wal_keep_size_mb as u32,
            wal_senders_max: pg_sys::max_wal_senders as u32,
            slots_max: pg_sys::max_replication_slots as u32,
            workers_max: pg_sys::max_worker_processes as u32,
            parallel_workers_max: pg_sys::max_parallel_workers as u32,
        }
    }
}

/// The port on which PostgreSQL accepts connections.
pub(super) fn port() -> u16 {
    // SAFETY: set before the first fork, changed by none.
    unsafe { pg_sys::PostPortNumber as u16 }
}

/// The value of one of PostgreSQL's own settings.
pub(super) fn setting_named(name: &CStr) -> String {
    // SAFETY: the result is null, or a string that is valid until the next call.
    unsafe { setting(pg_sys::GetConfigOption(name.as_ptr(), true, false)) }
}

/// Whether nobody has set this setting of PostgreSQL.
pub(super) fn is_default(name: &CStr) -> bool {
    // SAFETY: the entry lives as long as the process, and only this thread's reload changes it.
    let setting = unsafe { pg_sys::find_option(name.as_ptr(), false, true, 0).as_ref() };
    setting.is_some_and(|setting| setting.source == pg_sys::GucSource::PGC_S_DEFAULT)
}

/// The value of a string setting, empty if it has none.
///
/// # Safety
/// `value` must be null or the variable of a string setting, which ends with a zero byte.
pub(super) unsafe fn setting(value: *const c_char) -> String {
    if value.is_null() {
        return String::new();
    }
    // SAFETY: as the caller's promise.
    unsafe { CStr::from_ptr(value) }.to_string_lossy().into_owned()
}

/// Does what `pg_reload_conf()` does.
pub(super) fn request_reload() {
    // SAFETY: the pid is valid, because this process exits when the postmaster does.
    unsafe { libc::kill(pg_sys::PostmasterPid, libc::SIGHUP) };
}

/// The secret of [`crate::site_proof`].
pub(super) fn nonce() -> String {
    let bytes = pg_sys::MOCK_AUTH_NONCE_LEN as usize;
    // SAFETY: the nonce is in shared memory, has this length, and never changes.
    crate::text::hex(unsafe {
        std::slice::from_raw_parts(pg_sys::GetMockAuthenticationNonce().cast(), bytes)
    })
}

/// The client's socket, if there is a client.
pub(super) fn client_socket() -> Option<pg_sys::pgsocket> {
    // SAFETY: null, or a Port that lives until the process ends. pgrx does not declare its fields;
    // in all supported releases the socket is the first one.
    unsafe { pg_sys::MyProcPort.cast::<pg_sys::pgsocket>().as_ref().copied() }
}

/// The timeline that this server writes or replays.
pub(super) fn timeline() -> u32 {
    if role() == Some(PgRole::Primary) { flushed().1 } else { replayed().1 }
}

/// Whether the data directory asks for a standby or a restore.
pub(super) fn is_to_recover() -> bool {
    ["standby.signal", "recovery.signal"].iter().any(|it| guc::data_directory().join(it).exists())
}

/// Reads the file `pg_control`. This also works before the server has shared memory. The
/// checkpointer may write the file meanwhile, so a wrong checksum leads to another attempt.
pub(super) fn control_file() -> Option<pg_sys::ControlFileData> {
    use pg_sys::ControlFileData;
    const ATTEMPTS_MAX: usize = 100;
    for _ in 0..ATTEMPTS_MAX {
        let bytes = fs::read(guc::data_directory().join("global/pg_control")).ok()?;
        let bytes = bytes.get(..size_of::<ControlFileData>())?;
        let (data, crc) = bytes.split_at(std::mem::offset_of!(ControlFileData, crc));
        if crc.starts_with(&crc32c::crc32c(data).to_ne_bytes()) {
            // SAFETY: PostgreSQL has written the bytes from this type, and checked its version.
            return Some(unsafe { bytes.as_ptr().cast::<ControlFileData>().read_unaligned() });
        }
    }
    None
}
