//! The functions and variables of PostgreSQL that pgraft declares itself. No compiler compares them
//! with the headers, which the comments name. They are the same in 17 to 19, unless noted.

use std::ffi::{c_char, c_int, c_void};

use pgrx::pg_sys::{self, ConfigVariable, GucContext, QueryDesc, TimestampTz, XLogReaderState};

pub type AuthenticationHook = Option<unsafe extern "C-unwind" fn(*mut c_void, c_int)>;
pub type AnalyzeHook = unsafe extern "C-unwind" fn(*mut c_void, *mut pg_sys::Query, *mut c_void);
pub type TimeoutHandler = unsafe extern "C-unwind" fn();
/// Only PostgreSQL calls it, with arguments that differ between versions.
pub type SignalHandler = unsafe extern "C-unwind" fn();

/// `PQcommMethods` in libpq/libpq.h, the same in 17 to 19; pgrx has no binding.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Methods {
    pub comm_reset: unsafe extern "C-unwind" fn(),
    pub flush: unsafe extern "C-unwind" fn() -> c_int,
    pub flush_if_writable: unsafe extern "C-unwind" fn() -> c_int,
    pub is_send_pending: unsafe extern "C-unwind" fn() -> bool,
    pub putmessage: unsafe extern "C-unwind" fn(c_char, *const c_char, usize) -> c_int,
    pub putmessage_noblock: unsafe extern "C-unwind" fn(c_char, *const c_char, usize),
}

/// `ArchiveModuleCallbacks` in archive/archive_module.h. The first argument is the module's state.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct ArchiveModule {
    pub startup: Option<unsafe extern "C-unwind" fn(*mut c_void)>,
    pub is_configured: Option<unsafe extern "C-unwind" fn(*mut c_void) -> bool>,
    pub archive_file:
        Option<unsafe extern "C-unwind" fn(*mut c_void, *const c_char, *const c_char) -> bool>,
    pub shutdown: Option<unsafe extern "C-unwind" fn(*mut c_void)>,
}
pub type ArchiveModuleInit = unsafe extern "C-unwind" fn() -> *const ArchiveModule;

// pgrx has no bindings for these.
unsafe extern "C-unwind" {
    /// access/timeline.h. It also asks the archive.
    pub fn existsTimeLineHistory(timeline: u32) -> bool;

    // access/xlogarchive.h. They log errors, and raise none.
    pub fn XLogArchiveNotify(xlog: *const c_char);
    pub fn XLogArchiveIsReadyOrDone(xlog: *const c_char) -> bool;

    // archive/archive_module.h, archive/shell_archive.h
    pub static mut XLogArchiveLibrary: *mut c_char;
    pub static mut arch_module_check_errdetail_string: *mut c_char;
    pub fn shell_archive_init() -> *const ArchiveModule;

    /// libpq/auth.h. PostgreSQL calls it after the authentication, and before it reports the
    /// settings of the session to the client.
    pub static mut ClientAuthentication_hook: AuthenticationHook;

    // libpq/libpq.h
    pub static mut PqCommMethods: *const Methods;
    pub fn pq_buffer_remaining_data() -> isize;

    /// parser/analyze.h
    pub static mut post_parse_analyze_hook: Option<AnalyzeHook>;

    /// port.h. A macro gives it another name since PostgreSQL 18.
    #[cfg_attr(not(feature = "pg17"), link_name = "pqsignal_be")]
    pub fn pqsignal(signal: i32, handler: SignalHandler);

    /// replication/logicalctl.h. The first logical slot turns it on.
    #[cfg(feature = "pg19")]
    pub fn IsLogicalDecodingEnabled() -> bool;

    /// replication/logicalworker.h
    pub fn IsLogicalWorker() -> bool;

    /// replication/message.h
    pub fn LogLogicalMessage(
        prefix: *const c_char,
        message: *const c_char,
        size: usize,
        transactional: bool,
        flush: bool,
    ) -> u64;

    /// storage/pmsignal.h: 0 unless the postmaster has sent SIGQUIT to its children.
    pub fn GetQuitSignalReason() -> c_int;

    /// storage/sinvaladt.h
    pub fn GetNextLocalTransactionId() -> u32;

    // utils/elog.h
    pub fn errstart(level: c_int, domain: *const c_char) -> bool;
    pub fn errcode(sqlstate: c_int) -> c_int;
    pub fn geterrcode() -> c_int;
    pub fn errmsg(format: *const c_char, ...) -> c_int;
    pub fn errmsg_internal(format: *const c_char, ...) -> c_int;
    pub fn errdetail(format: *const c_char, ...) -> c_int;
    pub fn errdetail_internal(format: *const c_char, ...) -> c_int;
    pub fn errhint(format: *const c_char, ...) -> c_int;
    pub fn errfinish(file: *const c_char, line: c_int, function: *const c_char);

    /// guc_internal.h, which is not installed.
    pub fn ProcessConfigFileInternal(
        context: GucContext::Type,
        apply: bool,
        level: c_int,
    ) -> *mut ConfigVariable;

    // utils/timeout.h
    pub fn RegisterTimeout(id: c_int, handler: TimeoutHandler) -> c_int;
    pub fn enable_timeout_after(id: c_int, delay_ms: c_int);
    pub fn enable_timeout_at(id: c_int, finish: TimestampTz);
    pub fn enable_timeout_every(id: c_int, first: TimestampTz, delay_ms: c_int);
    pub fn disable_timeout(id: c_int, keep_indicator: bool);
    pub fn get_timeout_active(id: c_int) -> bool;
    pub fn get_timeout_finish_time(id: c_int) -> TimestampTz;
    pub fn get_timeout_indicator(id: c_int, reset: bool) -> bool;
}

// These raise no error. The bindings of pgrx set a jump buffer at each call, and refuse other
// threads than the main one.
unsafe extern "C-unwind" {
    // access/xact.h
    pub fn GetCurrentStatementStartTimestamp() -> TimestampTz;
    pub fn GetTopTransactionIdIfAny() -> u32;
    pub fn IsAbortedTransactionBlockState() -> bool;
    pub fn IsTransactionBlock() -> bool;
    pub fn IsTransactionState() -> bool;

    // access/xlog.h, access/xlogrecovery.h
    pub fn GetFlushRecPtr(timeline: *mut u32) -> u64;
    pub fn GetXLogReplayRecPtr(timeline: *mut u32) -> u64;
    pub fn PromoteIsTriggered() -> bool;
    pub fn RecoveryInProgress() -> bool;

    /// storage/latch.h. It reads and writes the latch with memory barriers, and may send a signal.
    pub fn SetLatch(latch: *mut pg_sys::Latch);

    /// storage/pmsignal.h
    pub fn PostmasterIsAliveInternal() -> bool;

    /// utils/snapmgr.h
    pub fn ActiveSnapshotSet() -> bool;
}

// Errors of these must pass unchanged. The bindings of pgrx convert each to a panic and back, and
// lose the position in the statement, the context and the names of constraints.
unsafe extern "C-unwind" {
    // executor/executor.h
    pub fn standard_ExecutorStart(query: *mut QueryDesc, flags: c_int);
    pub fn standard_ExecutorEnd(query: *mut QueryDesc);

    /// fmgr.h
    pub fn load_external_function(
        file: *const c_char,
        name: *const c_char,
        must_exist: bool,
        handle: *mut *mut c_void,
    ) -> *mut c_void;

    /// tcop/utility.h
    pub fn standard_ProcessUtility(
        pstmt: *mut pg_sys::PlannedStmt,
        query: *const c_char,
        read_only_tree: bool,
        context: pg_sys::ProcessUtilityContext::Type,
        params: pg_sys::ParamListInfo,
        environment: *mut pg_sys::QueryEnvironment,
        dest: *mut pg_sys::DestReceiver,
        completion: *mut pg_sys::QueryCompletion,
    );
}

// PostgreSQL gets pointers to these. The bindings of pgrx are Rust functions around them.
unsafe extern "C-unwind" {
    // access/xlogutils.h
    pub fn read_local_xlog_page_no_wait(
        reader: *mut XLogReaderState,
        page_lsn: u64,
        least_bytes: c_int,
        record_lsn: u64,
        page: *mut c_char,
    ) -> c_int;
    pub fn wal_segment_open(reader: *mut XLogReaderState, segment: u64, timeline: *mut u32);
    pub fn wal_segment_close(reader: *mut XLogReaderState);

    // postmaster/interrupt.h
    pub fn SignalHandlerForConfigReload();
    pub fn SignalHandlerForShutdownRequest();
    /// tcop/tcopprot.h
    pub fn die();
}
