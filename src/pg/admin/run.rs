//! The process of the admin worker. Each command runs in a transaction of its own. The process
//! always ends with status 0 or 1; any other would restart the whole server.

use std::ffi::{CStr, CString, c_int};
use std::fs;
use std::io::ErrorKind;
use std::panic::AssertUnwindSafe;
use std::ptr;

use pgrx::pg_sys::PgTryBuilder;
use pgrx::pg_sys::panic::CaughtError;
use pgrx::{PgSqlErrorCode, pg_sys};

use super::{Lane, login};
use crate::pg::internals::numbers::STATEMENT_TIMEOUT;
use crate::pg::internals::symbols::{self, disable_timeout, enable_timeout_after};
use crate::pg::{facts, fence, guc, shared, slot_copies, slots};
use crate::server::auto_conf;
use crate::server::reconciler::{
    AdminCommand, SYNCHRONOUS_STANDBY_NAMES, Scope, decode, slot_owner,
};
use crate::storage::replace_data_file;
use crate::text::one_line;

/// The longest error message in the outcome.
const ERROR_BYTES_MAX: usize = 200;
/// The limit for `AwaitReload`. The startup process applies a reload within a millisecond, unless
/// the replay of a single WAL record takes longer. PostgreSQL also waits for all other processes.
const AWAIT_RELOAD_MS_MAX: c_int = 300;

/// The entry point of the process.
#[pgrx::pg_guard]
#[unsafe(no_mangle)]
#[doc(hidden)]
pub extern "C-unwind" fn pgraft_admin_worker_main(arg: pg_sys::Datum) {
    // SAFETY: the first calls of a background worker that requested a database connection. Without
    // a database name it can use the shared catalogs only, as the superuser that initdb created.
    unsafe {
        // Before version 19, the default handler exits at once. In a critical section, as while a
        // slot is saved, that would turn the shutdown of the server into a crash.
        symbols::pqsignal(libc::SIGTERM, symbols::die);
        pg_sys::BackgroundWorkerUnblockSignals();
        // `transaction_timeout` is meant for users, and must not interrupt a failover.
        let (context, source) = (pg_sys::GucContext::PGC_SUSET, pg_sys::GucSource::PGC_S_OVERRIDE);
        pg_sys::SetConfigOption(c"transaction_timeout".as_ptr(), c"0".as_ptr(), context, source);
        pg_sys::BackgroundWorkerInitializeConnection(ptr::null(), ptr::null(), 0);
    }
    let (serial, lane) = (arg.value() as u64 / 2, arg.value() % 2);
    let area = &shared::worker_area().admin[lane];
    let Some(commands) = area.commands(serial).as_deref().and_then(decode) else { return };
    // The pgraft worker may have restarted meanwhile and started a newer admin worker.
    let commands = commands.iter().take_while(|_| area.is_current(serial));
    let errors: Vec<String> = commands.filter_map(|command| run(command).err()).collect();
    area.finish(serial, &errors.join(if lane == Lane::Logins as usize { "\n" } else { "; " }));
    shared::worker_area().wake_worker();
}

/// Runs a command in a transaction of its own.
fn run(command: &AdminCommand) -> Result<(), String> {
    let outcome = PgTryBuilder::new(AssertUnwindSafe(|| {
        // SAFETY: the main thread of a process with a database connection and no transaction.
        unsafe { pg_sys::StartTransactionCommand() };
        let outcome = carry_out(command);
        // SAFETY: the transaction begun above.
        unsafe { pg_sys::CommitTransactionCommand() };
        outcome
    }))
    .catch_others(|error| Err(describe(command, &error)))
    .execute();
    if outcome.is_err() {
        // SAFETY: after an error, as in PostgresMain: release what the transaction held, the
        // timeout, and the slot, which does not belong to the transaction. If the command refused
        // without an error, the transaction is committed and there is nothing to release.
        unsafe {
            disable_timeout(STATEMENT_TIMEOUT, false);
            pg_sys::AbortCurrentTransaction();
            if !pg_sys::MyReplicationSlot.is_null() {
                pg_sys::ReplicationSlotRelease();
            }
        }
    }
    outcome
}

fn describe(command: &AdminCommand, error: &CaughtError) -> String {
    if *command == AdminCommand::AwaitReload {
        return "a process of this server does not apply the new configuration".to_owned();
    }
    let (CaughtError::PostgresError(report)
    | CaughtError::ErrorReport(report)
    | CaughtError::RustPanic { ereport: report, .. }) = error;
    match command {
        AdminCommand::Login { name, .. } => login::failure(name, report.message()),
        AdminCommand::CreateSlot { name, .. } | AdminCommand::CopySlot { name, .. }
            if report.sql_error_code() == PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED =>
        {
            format!("max_replication_slots is too low for replication slot {name}")
        }
        _ => one_line(report.message(), ERROR_BYTES_MAX),
    }
}

fn carry_out(command: &AdminCommand) -> Result<(), String> {
    match command {
        AdminCommand::Set { name, value } => set(name, value),
        AdminCommand::Reset { name } => alter_system(&format!("RESET \"{name}\"")),
        AdminCommand::HideStandbyNames => fence::names::hide(),
        AdminCommand::Reload => {
            facts::request_reload();
            Ok(())
        }
        AdminCommand::AwaitReload => await_reload(),
        AdminCommand::CreateSlot { name, reserve } => create_slot(name, *reserve),
        AdminCommand::KeepWal { name }
            if slots::data().count() < facts::settings().slots_max as usize =>
        {
            create_slot(name, true)
        }
        AdminCommand::KeepWal { .. } => Ok(()),
        AdminCommand::CopySlot { name, reserve } => copy_slot(name, *reserve),
        AdminCommand::AdvanceSlot { name, lsn } => advance_slot(name, *lsn),
        AdminCommand::DropSlot { name } => drop_slot(name),
        AdminCommand::Login { name, conninfos } => {
            within(login::MS_MAX, || login::attempt(conninfos))
                .map_err(|why| login::failure(name, &why))
        }
        AdminCommand::SwitchWal => {
            // SAFETY: only the worker of a primary requests this, and a primary does not become a
            // standby.
            unsafe { pg_sys::RequestXLogSwitch(false) };
            Ok(())
        }
    }
}

fn set(name: &str, value: &str) -> Result<(), String> {
    if name == SYNCHRONOUS_STANDBY_NAMES {
        return fence::names::set(value);
    }
    let value = value.replace('\\', "\\\\").replace('\'', "''");
    alter_system(&format!("SET \"{name}\" TO E'{value}'"))
}

/// Writes the delay of this node's roles again, in a session that has run `ALTER SYSTEM RESET ALL`.
/// Otherwise, the next reload would end the delay until the pgraft worker has restored it.
#[pgrx::pg_guard]
pub(in crate::pg) extern "C-unwind" fn keep_delay() {
    let view = shared::get_or_raise().page().view().unwrap_or_default();
    let ms = view.standing(view.node_id).map_or(0, |own| own.roles.delay_ms);
    if ms > 0
        && let Err(error) = alter_system(&format!("SET recovery_min_apply_delay TO '{ms}'"))
    {
        pgrx::warning!("could not keep the delay of this standby: {error}");
    }
}

/// Runs ALTER SYSTEM by PostgreSQL's own function, with its lock and its checks.
fn alter_system(action: &str) -> Result<(), String> {
    let sql = c_string(&format!("ALTER SYSTEM {action}"))?;
    // The files of ALTER SYSTEM may be read-only, or belong to root. If they cannot be replaced
    // either, it reports the error.
    let is_denied = |file: &str| {
        let opened = fs::File::options().append(true).open(file);
        opened.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    };
    let temporary = format!("{}.tmp", auto_conf::FILE);
    if is_denied(&temporary) {
        let _ = fs::remove_file(temporary);
    }
    if is_denied(auto_conf::FILE)
        && let Ok(text) = fs::read(auto_conf::FILE)
    {
        let _ = replace_data_file(&guc::data_directory().join(auto_conf::FILE), text);
    }
    // SAFETY: within a transaction, in whose memory the parse tree lives. One statement of this
    // form gives a list of one RawStmt around an AlterSystemStmt.
    unsafe {
        let list = pg_sys::raw_parser(sql.as_ptr(), pg_sys::RawParseMode::RAW_PARSE_DEFAULT);
        let raw = (*(*list).elements).ptr_value.cast::<pg_sys::RawStmt>();
        let arguments = (*(*(*raw).stmt.cast::<pg_sys::AlterSystemStmt>()).setstmt).args;
        if !arguments.is_null() {
            // PostgreSQL would quote a list such as search_path as one element. It writes a number
            // as it is, and both nodes consist of their text.
            let value = (*(*arguments).elements).ptr_value.cast::<pg_sys::A_Const>();
            (*value).val.node.type_ = pg_sys::NodeTag::T_Float;
        }
        // With allow_alter_system = off, users change no settings. pgraft still has to: otherwise
        // standbys would not follow a new primary, and commits would not wait for a majority.
        pg_sys::AllowAlterSystem = true;
        let _superuser = pg_sys::RecoveryInProgress().then(SuperuserWithoutCatalog::new);
        pg_sys::AlterSystemSetConfigFile((*raw).stmt.cast());
    }
    Ok(())
}

/// While this exists, `superuser()` accepts the role that initdb has created without reading
/// `pg_authid`, as in single-user mode. A standby may have replayed an exclusive lock of a lost
/// primary on that catalog, which only the promotion releases.
struct SuperuserWithoutCatalog;

impl SuperuserWithoutCatalog {
    fn new() -> SuperuserWithoutCatalog {
        // SAFETY: a variable of this process, which has one thread.
        unsafe { pg_sys::IsUnderPostmaster = false };
        SuperuserWithoutCatalog
    }
}

impl Drop for SuperuserWithoutCatalog {
    fn drop(&mut self) {
        // SAFETY: as above. pgrx turns an ERROR into a panic, so this also runs then.
        unsafe { pg_sys::IsUnderPostmaster = true };
    }
}

/// Waits until the startup process has applied the configuration that was in force before the call.
/// After that it starts no WAL receiver with former settings. The process handles reloads and
/// barriers at the same place, reloads first. It may have checked for a reload just before this
/// signal, so only the second barrier proves that it has applied it.
fn await_reload() -> Result<(), String> {
    if let Some(pid) = startup_process() {
        // SAFETY: a plain call. If the process has ended and its pid was used again within this
        // instant, another process of the same user gets a SIGHUP.
        unsafe { libc::kill(pid, libc::SIGHUP) };
    }
    // SAFETY: this process handles interrupts, as it has a database connection.
    within(AWAIT_RELOAD_MS_MAX, || unsafe {
        for _ in 0..2 {
            let barrier = pg_sys::ProcSignalBarrierType::PROCSIGNAL_BARRIER_SMGRRELEASE;
            let generation = pg_sys::EmitProcSignalBarrier(barrier);
            // The startup process sleeps on a latch that the barrier's signal does not set.
            pg_sys::WakeupRecovery();
            pg_sys::WaitForProcSignalBarrier(generation);
        }
    });
    Ok(())
}

/// Runs `work` with a time limit. At the limit PostgreSQL raises an ERROR, and `run` disables the
/// timer.
fn within<T>(ms: c_int, work: impl FnOnce() -> T) -> T {
    // SAFETY: this process handles timeouts, as it has a database connection.
    unsafe { enable_timeout_after(STATEMENT_TIMEOUT, ms) };
    let result = work();
    // SAFETY: as above.
    unsafe { disable_timeout(STATEMENT_TIMEOUT, false) };
    result
}

fn startup_process() -> Option<i32> {
    // SAFETY: copies the shared status array into this process's memory; an index in its range
    // gives an entry that lives until the transaction ends, or null.
    unsafe {
        (1..=pg_sys::pgstat_fetch_stat_numbackends()).find_map(|n| {
            let entry = pg_sys::pgstat_get_local_beentry_by_index(n).as_ref()?;
            let status = &entry.backendStatus;
            let is_startup = status.st_backendType == pg_sys::BackendType::B_STARTUP;
            (is_startup && status.st_procpid > 0).then_some(status.st_procpid)
        })
    }
}

fn create_slot(name: &str, reserve: bool) -> Result<(), String> {
    let c_name = c_string(name)?;
    // SAFETY: the calls of pg_create_physical_replication_slot(), in the same order. A slot that
    // this process has acquired stays where it is until it is released.
    unsafe {
        match find_slot(&c_name) {
            Found::None => create(&c_name, pg_sys::ReplicationSlotPersistency::RS_PERSISTENT),
            Found::Idle => acquire(&c_name),
            // An active slot keeps what its standby needs.
            Found::InUse => return Ok(()),
            Found::Logical | Found::Failover => {
                return Err(format!("replication slot \"{}\" is logical", text(&c_name)));
            }
        }
        if reserve && (*pg_sys::MyReplicationSlot).data.restart_lsn == 0 {
            pg_sys::ReplicationSlotReserveWal();
            if slot_owner(name).is_some() {
                slot_copies::begin_at_checkpoint(name);
            }
            pg_sys::ReplicationSlotMarkDirty();
            pg_sys::ReplicationSlotSave();
        }
        pg_sys::ReplicationSlotRelease();
    }
    Ok(())
}

/// The slot lasts only once it has its mark, without which it would count as a local one.
fn copy_slot(name: &str, reserve: bool) -> Result<(), String> {
    let c_name = c_string(name)?;
    let Found::None = find_slot(&c_name) else { return Ok(()) };
    create(&c_name, pg_sys::ReplicationSlotPersistency::RS_EPHEMERAL);
    slot_copies::mark(name, Scope::Shared).map_err(|error| error.to_string())?;
    // SAFETY: this process holds the slot.
    unsafe {
        if reserve {
            pg_sys::ReplicationSlotReserveWal();
        }
        pg_sys::ReplicationSlotPersist();
        pg_sys::ReplicationSlotRelease();
    }
    Ok(())
}

/// Creates a physical slot, which this process then holds.
fn create(slot: &CStr, persistency: pg_sys::ReplicationSlotPersistency::Type) {
    // SAFETY: this process holds no slot. If the name is taken, the call raises an ERROR.
    unsafe {
        #[cfg(not(feature = "pg19"))]
        pg_sys::ReplicationSlotCreate(slot.as_ptr(), false, persistency, false, false, false);
        #[cfg(feature = "pg19")]
        pg_sys::ReplicationSlotCreate(
            slot.as_ptr(),
            false,
            persistency,
            false,
            false,
            false,
            false,
        );
    }
}

fn advance_slot(name: &str, lsn: u64) -> Result<(), String> {
    let name = c_string(name)?;
    let found = find_slot(&name);
    let (Found::Idle | Found::Failover) = found else { return Ok(()) };
    acquire(&name);
    // SAFETY: the calls of pg_replication_slot_advance() for the slot that this process holds.
    unsafe {
        let (slot, none) = (pg_sys::MyReplicationSlot, pg_sys::TransactionId::INVALID);
        pg_sys::SpinLockAcquire(&raw mut (*slot).mutex);
        if matches!(found, Found::Failover) {
            // As if the consumer had reported it.
            (*slot).data.confirmed_flush = lsn.max((*slot).data.confirmed_flush);
        } else {
            (*slot).data.restart_lsn = lsn;
            // The feedback of a former client would hold back VACUUM on the primary.
            ((*slot).data.xmin, (*slot).effective_xmin) = (none, none);
            ((*slot).data.catalog_xmin, (*slot).effective_catalog_xmin) = (none, none);
        }
        pg_sys::SpinLockRelease(&raw mut (*slot).mutex);
        pg_sys::ReplicationSlotMarkDirty();
        pg_sys::ReplicationSlotsComputeRequiredXmin(false);
        pg_sys::ReplicationSlotsComputeRequiredLSN();
        pg_sys::ReplicationSlotRelease();
    }
    Ok(())
}

fn acquire(slot: &CStr) {
    // SAFETY: this process holds no slot. If another one holds this, the call raises an ERROR.
    unsafe {
        #[cfg(feature = "pg17")]
        pg_sys::ReplicationSlotAcquire(slot.as_ptr(), true);
        #[cfg(not(feature = "pg17"))]
        pg_sys::ReplicationSlotAcquire(slot.as_ptr(), true, false);
    }
}

fn drop_slot(name: &str) -> Result<(), String> {
    let name = c_string(name)?;
    if let Found::Idle | Found::Failover = find_slot(&name) {
        acquire(&name);
        // SAFETY: this process holds the slot. ReplicationSlotDrop() would refuse a synchronized
        // one.
        unsafe {
            #[cfg(not(feature = "pg19"))]
            pg_sys::ReplicationSlotDropAcquired();
            #[cfg(feature = "pg19")]
            pg_sys::ReplicationSlotDropAcquired(false);
        }
    }
    Ok(())
}

enum Found {
    None,
    Logical,
    Failover,
    InUse,
    Idle,
}

fn find_slot(name: &CStr) -> Found {
    // SAFETY: takes and releases the lock of the array. The slot stays in shared memory. Its state
    // may change after this, so callers acquire it before they change it.
    unsafe {
        match pg_sys::SearchNamedReplicationSlot(name.as_ptr(), true).as_ref() {
            None => Found::None,
            Some(slot) if slot.data.failover => Found::Failover,
            Some(slot) if slot.data.database != pg_sys::InvalidOid => Found::Logical,
            Some(slot) if slots::user(slot).is_some() => Found::InUse,
            Some(_) => Found::Idle,
        }
    }
}

fn c_string(text: &str) -> Result<CString, String> {
    CString::new(text).map_err(|_| "a text contains a zero byte".to_owned())
}

fn text(name: &CStr) -> String {
    name.to_string_lossy().into_owned()
}
