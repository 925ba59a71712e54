//! Holds the transactions that begin while the primary is about to leave, and ends the sessions of
//! a former primary (`primary::drain`). Their clients get SQLSTATE 57P01 before any work is done.
//!
//! PostgreSQL has no callback for the beginning of a transaction, so its first statement waits.
//! Pools check a connection with an empty query, which has no statement and waits at its commit.

use std::ffi::c_int;
use std::ptr;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicPtr, AtomicU8};

use pgrx::pg_sys::{self, panic::ErrorReport};
use pgrx::{PgLogLevel, PgSqlErrorCode};

use super::{login, refusal, stranded};
use crate::pg::internals::symbols::{
    GetCurrentStatementStartTimestamp, IsTransactionState, standard_ExecutorStart,
};
use crate::pg::wait::{self, Check, Event};
use crate::pg::{guc, read, sender, shared, wait_events};
use crate::primary::{Admission, LONG_MS, Transactions};
use crate::shmem::Shared;
use crate::sys;

static EVENT: Event = Event::named(c"PgraftDrain");

/// The pause between two checks.
const PAUSE_NS: u64 = 10_000_000;
/// Longer than a switchover may take. After this time, the fence decides.
const HOLD_NS_MAX: u64 = 20_000_000_000;

// The states of a session.
const ORDINARY: u8 = 0;
const HELD: u8 = 1;
/// It is never held or ended: it administers the cluster, or has begun on a former primary.
const EXEMPT: u8 = 2;
/// It is neither held nor ended until its `application_name` is known.
const LOGGING_IN: u8 = 3;

/// The microseconds from 1970 to 2000, where PostgreSQL's time begins.
const EPOCH_US: i64 = 946_684_800_000_000;

/// Each session writes to a cache line of its own.
#[repr(C, align(64))]
struct Entry {
    state: AtomicU8,
    /// The start of the message with which its last transaction began.
    began: AtomicI64,
}

/// In shared memory, an entry for each of the `max_connections` sessions.
static STATES: AtomicPtr<Entry> = AtomicPtr::new(ptr::null_mut());
/// Whether the present transaction of this process has passed.
static IS_ADMITTED: AtomicBool = AtomicBool::new(false);
/// Whether a long transaction of this process has ended since a switchover began.
static IS_SLOW: AtomicBool = AtomicBool::new(false);
/// The start of the client's message in which the last transaction ended; 0 during the login.
static LAST_MESSAGE: AtomicI64 = AtomicI64::new(0);

static mut PREVIOUS: pg_sys::ExecutorStart_hook_type = None;

/// Installs the hook. Must run while PostgreSQL preloads libraries.
pub(super) fn install() {
    // SAFETY: this is the postmaster's only thread, and nothing calls the hook yet.
    unsafe {
        PREVIOUS = pg_sys::ExecutorStart_hook;
        pg_sys::ExecutorStart_hook = Some(start_executor);
    }
}

/// The size of the states in shared memory.
pub(in crate::pg) fn session_bytes() -> usize {
    // SAFETY: a setting that only a restart changes.
    unsafe { pg_sys::MaxConnections as usize * size_of::<Entry>() }
}

/// Sets the place of the states, which has `session_bytes`, begins a cache line and stays mapped.
pub(in crate::pg) fn set_session_area(area: *mut u8) {
    STATES.store(area.cast(), Relaxed);
}

/// The entry of the process with this number, if it serves a client. These come first.
fn entry(number: usize) -> Option<&'static Entry> {
    let (states, count) = (STATES.load(Relaxed), session_bytes() / size_of::<Entry>());
    // SAFETY: see `set_session_area`; any bytes are valid atomics.
    (!states.is_null() && number < count).then(|| unsafe { &*states.add(number) })
}

fn own_entry() -> Option<&'static Entry> {
    // SAFETY: set when the process starts; negative if it has no number.
    entry(usize::try_from(unsafe { pg_sys::MyProcNumber }).ok()?)
}

fn own_state() -> Option<&'static AtomicU8> {
    own_entry().map(|entry| &entry.state)
}

impl Entry {
    fn age_ms(&self, unix_us: i64) -> u32 {
        ((unix_us - EPOCH_US - self.began.load(Relaxed)) / 1000).clamp(0, u32::MAX.into()) as u32
    }
}

pub(super) fn begin_session() {
    own_state().inspect(|state| state.store(LOGGING_IN, Relaxed));
}

/// From now on, this session is neither held nor ended, and no switchover waits for it.
pub(in crate::pg) fn exempt_session() {
    own_state().inspect(|state| state.store(EXEMPT, SeqCst));
}

/// Whether this process serves a client that has logged in, and is neither held nor exempt.
pub(super) fn is_ordinary() -> bool {
    own_state().is_some_and(|state| state.load(Relaxed) == ORDINARY)
}

/// The hook. It has no guard, for the same reason as `process_utility`.
unsafe extern "C-unwind" fn start_executor(query: *mut pg_sys::QueryDesc, flags: c_int) {
    before_statement();
    read::before_reading();
    // SAFETY: `PREVIOUS` was written before any process was forked, and gets the arguments
    // unchanged.
    unsafe { PREVIOUS.unwrap_or(standard_ExecutorStart)(query, flags) }
}

#[inline]
pub(super) fn before_statement() {
    // SAFETY: reads a variable of this process. It is false for the ROLLBACK after an error.
    if !unsafe { IsTransactionState() } {
        return;
    }
    stranded::before_statement(!IS_ADMITTED.load(Relaxed));
    if IS_ADMITTED.load(Relaxed) {
        return;
    }
    IS_ADMITTED.store(true, Relaxed);
    own_entry().inspect(|entry| entry.began.store(message_start(), Relaxed));
    let is_open = shared::get().is_none_or(|shared| shared.page().admission() == Admission::Open);
    // A procedure that has committed a part of its work must not be told to repeat it.
    if !is_open && message_start() != LAST_MESSAGE.load(Relaxed) {
        admit();
    }
}

/// Runs before the commit of a transaction that has not written.
#[inline]
pub(super) fn before_empty_commit() {
    if LAST_MESSAGE.load(Relaxed) == 0 && own_state().is_some() {
        login::before_triggers();
    }
    before_statement();
}

/// Admits `COMMIT PREPARED` and `ROLLBACK PREPARED`, which end an earlier transaction.
pub(super) fn let_pass() {
    IS_ADMITTED.store(true, Relaxed);
}

/// The time at which the current message of the client arrived.
pub(super) fn message_start() -> i64 {
    // SAFETY: reads a variable of this process.
    unsafe { GetCurrentStatementStartTimestamp() }
}

#[cold]
fn after_login() {
    let is_ramd = login::is_of_ramd();
    if let Some(state) = own_state() {
        let next = if is_ramd { EXEMPT } else { ORDINARY };
        let _ = state.compare_exchange(LOGGING_IN, next, SeqCst, SeqCst); // it may be exempt
        if !is_ramd {
            super::session::await_promotion();
        }
    }
}

/// After a failure on a former primary, the session ends, so that the client sees only one error.
pub(super) fn after_transaction(has_failed: bool) {
    IS_ADMITTED.store(false, Relaxed);
    if LAST_MESSAGE.load(Relaxed) == 0 {
        after_login();
    }
    LAST_MESSAGE.store(message_start(), Relaxed);
    let is_watched = shared::get().is_some_and(|it| it.page().admission() == Admission::HoldSlow);
    let is_long = |entry: &Entry| entry.age_ms(sys::unix_time_us()) >= LONG_MS;
    IS_SLOW.store(is_watched && own_entry().is_some_and(is_long), Relaxed);
    if let Some(state) = own_state().filter(|_| has_failed) {
        // The wait may have been canceled.
        let _ = state.compare_exchange(HELD, ORDINARY, SeqCst, SeqCst);
        if shared::get().is_some_and(|shared| admission(shared, state) == Admission::End) {
            // SAFETY: PostgreSQL's handler of the signal only sets flags.
            unsafe { libc::raise(libc::SIGTERM) };
        }
    }
}

fn admission(shared: &Shared, state: &AtomicU8) -> Admission {
    let page = shared.page();
    match page.admission() {
        Admission::Open => Admission::Open,
        _ if matches!(state.load(Relaxed), EXEMPT | LOGGING_IN) || !guc::fence() => Admission::Open,
        _ if !page.is_fresh(sys::now_boottime_ns()) => Admission::Open,
        Admission::HoldSlow if IS_SLOW.load(Relaxed) => Admission::Hold,
        Admission::HoldSlow => Admission::Open,
        admission => admission,
    }
}

#[cold]
#[pgrx::pg_guard]
extern "C-unwind" fn admit() {
    let (Some(shared), Some(state)) = (shared::get(), own_state()) else { return };
    let deadline_ns = sys::now_boottime_ns() + HOLD_NS_MAX;
    wait::until(EVENT.number(), || {
        if admission(shared, state) != Admission::Hold || sys::now_boottime_ns() >= deadline_ns {
            return Check::Done(());
        }
        // In a pipeline, the client may not have the result of its last COMMIT yet.
        sender::flush_output();
        state.store(HELD, SeqCst);
        Check::AgainAfterNs(PAUSE_NS)
    });
    let _ = state.compare_exchange(HELD, ORDINARY, SeqCst, SeqCst);
    if admission(shared, state) == Admission::End {
        let (reason, detail) = refusal::primary(shared);
        let message = format!("terminating connection because {reason}");
        ErrorReport::new(PgSqlErrorCode::ERRCODE_ADMIN_SHUTDOWN, message, "pgraft")
            .set_detail(format!("The transaction has not begun. {detail}").trim_end())
            .set_hint("Connect again, and repeat it.")
            .report(PgLogLevel::FATAL);
    }
}

/// A session that is neither held nor exempt.
struct Session {
    pid: i32,
    /// Its wait event.
    event: u32,
    is_in_transaction: bool,
    entry: &'static Entry,
}

impl Session {
    fn is_idle(&self) -> bool {
        self.event == pg_sys::WaitEventClient::WAIT_EVENT_CLIENT_READ && !self.is_in_transaction
    }
}

/// Any thread may call this.
fn ordinary_sessions() -> impl Iterator<Item = Session> {
    // SAFETY: the entries stay in shared memory, and each number is read as one.
    wait_events::of_backends().filter_map(|(process, event)| unsafe {
        let entry = entry(process.offset_from((*pg_sys::ProcGlobal).allProcs) as usize)?;
        let database = (&raw const (*process).databaseId).read_volatile();
        // Before the authentication, the state is that of a former process.
        let has_logged_in = database != pg_sys::InvalidOid;
        let pid = (&raw const (*process).pid).read_volatile();
        let is_in_transaction = (&raw const (*process).vxid.lxid).read_volatile() != 0;
        let session = Session { pid, event, is_in_transaction, entry };
        (has_logged_in && pid > 0 && entry.state.load(SeqCst) == ORDINARY).then_some(session)
    })
}

/// The transactions of clients. A procedure also runs between two of its transactions.
pub(in crate::pg) fn transactions() -> Transactions {
    let are_held = shared::get().is_some_and(|it| it.page().admission() == Admission::Hold);
    let unix_us = sys::unix_time_us();
    let ages = ordinary_sessions().filter(|it| !it.is_idle()).map(|it| it.entry.age_ms(unix_us));
    let span = |(youngest, oldest): (u32, u32), (age, _)| (youngest.min(age), oldest.max(age));
    Transactions { are_held, ages_ms: ages.map(|age| (age, age)).reduce(span) }
}

/// The processes of the sessions that have no transaction, and are neither held nor exempt.
pub(in crate::pg) fn idle_sessions() -> impl Iterator<Item = i32> {
    ordinary_sessions().filter(|it| !it.is_in_transaction).map(|it| it.pid)
}
