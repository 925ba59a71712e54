//! The main thread of the background worker. No other thread of pgraft calls PostgreSQL, except to
//! set latches. It starts with the postmaster, before recovery. It has no database connection: it
//! reads shared memory, writes the server's log and sets latches.
//!
//! It sleeps until a backend or a signal sets its latch, until another thread wakes it through a
//! socket pair, or until a time that it has planned.
//!
//! - `node` — the node's configuration and identity; starts and stops consensus
//! - `reconcile` — carries out the reconciler's plans for this PostgreSQL server, of which
//!   `observe` reads the state; with `promotion`, `conflicts`, `check`
//! - `flush` — flushes all commits to disk
//! - `membership` — the marker and the fence of a member while consensus does not run
//! - `recovery` — starts consensus again after an error
//! - `release` — removes what pgraft has set from a server that is used alone
//! - `requests` — takes requests from the command slots and answers them
//! - `sessions` — ends the idle sessions of a former primary
//! - `sleep` — waits for the latch, the socket and the postmaster's death
//! - `logging` — passes records of the `log` crate to the server's log

mod check;
mod conflicts;
mod flush;
mod logging;
mod membership;
mod node;
mod observe;
mod promotion;
mod reconcile;
mod recovery;
mod release;
mod requests;
mod sessions;
mod sleep;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use pgrx::bgworkers::{BackgroundWorkerBuilder, BgWorkerStartTime};
use pgrx::pg_sys;

use crate::backoff::Backoff;
use crate::cluster::{PgRole, ServerReport};
use crate::config::Config;
use crate::node::host::certificate_expiry::Expiry;
use crate::node::host::endpoint::{Endpoint, Listen};
use crate::node::host::logger::{Logger, Record};
use crate::node::host::real::TO_MAIN_MAX;
use crate::node::host::wake::{self, WakeSource};
use crate::node::{MainQueue, NodeHandle, STOP_MAX, ToMain};
use crate::pg::internals::symbols::{
    SignalHandlerForConfigReload, SignalHandlerForShutdownRequest, pqsignal,
};
use crate::shmem::{FenceMode, Limiter, RequestServer, Shared};
use crate::storage::Claim;
use crate::sys;

use super::fence::{Blockers, Stranding};
use super::wal::ahead::Ahead;
use super::wal::first_segment;
use super::{facts, memory, shared};
use reconcile::Reconciliation;
use release::Release;
use requests::{LISTS_MAX, List};
use sessions::IdleSessions;
use sleep::Events;

/// The postmaster restarts the worker after this time.
const RESTART_AFTER: Duration = Duration::from_secs(1);
/// With this exit status the postmaster restarts the worker. With 0 it would not, and with any
/// other it would restart the whole server.
const EXIT_AND_RESTART: i32 = 1;
/// How long a server that shuts down waits for another node to take over leadership.
const HAND_OFF_MAX: Duration = Duration::from_millis(300);
/// The same if the postmaster has died. A new one cannot start before this process has ended.
const ORPHAN_HAND_OFF_MAX: Duration = Duration::from_millis(80);
/// How long the threads may take to end after that, so that the process ends within a second.
const STOP_AFTER_HAND_OFF_MAX: Duration = Duration::from_millis(500);
/// The number of a request to hand off leadership. No slot has this number.
const HAND_OFF: u64 = u64::MAX;

/// Registers the worker, while libraries are preloaded.
pub(super) fn register() {
    BackgroundWorkerBuilder::new("pgraft")
        .set_library("pgraft")
        .set_function("pgraft_worker_main")
        .set_start_time(BgWorkerStartTime::PostmasterStart)
        .set_restart_time(Some(RESTART_AFTER))
        .load();
}

/// The entry point of the process.
#[pgrx::pg_guard]
#[unsafe(no_mangle)]
#[doc(hidden)]
pub extern "C-unwind" fn pgraft_worker_main(_arg: pg_sys::Datum) {
    handle_signals();
    advertise();
    let mut worker = match Worker::new(shared::get_or_raise()) {
        Ok(worker) => worker,
        Err(error) => panic!("could not create a socket pair: {error}"),
    };
    worker.start_up();
    let events = Events::new(worker.wake.fd());
    loop {
        if !worker.run() {
            worker.shut_down();
            break;
        }
        if !events.wait(worker.next_run_ns()) {
            // The postmaster has died. Backends that have outlived it must not acknowledge more
            // commits, and the other nodes need not wait for the end of the lease.
            worker.hand_off(false);
            break;
        }
        memory::end_worker_if_exhausted();
    }
    // SAFETY: the last call of the main thread. The other threads have ended, or end with the
    // process.
    unsafe { pg_sys::proc_exit(EXIT_AND_RESTART) };
}

/// Installs PostgreSQL's own handlers for SIGHUP and SIGTERM, which set a flag and the latch. They
/// run on this thread only: all others are started with every signal blocked.
fn handle_signals() {
    // SAFETY: the handlers are made for this use. The postmaster started this process with signals
    // blocked, so none came before.
    unsafe {
        pqsignal(libc::SIGHUP, SignalHandlerForConfigReload);
        pqsignal(libc::SIGTERM, SignalHandlerForShutdownRequest);
        pg_sys::BackgroundWorkerUnblockSignals();
    }
}

/// Tells the backends which process to wake, until this process ends in any way.
fn advertise() {
    // SAFETY: the main thread of a process with a PGPROC; the guarded function stays loaded.
    unsafe {
        pg_sys::on_shmem_exit(Some(clear), pg_sys::Datum::from(0));
        shared::worker_area().set_worker(pg_sys::MyProcNumber);
    }
}

/// Removes from shared memory what is only valid while this worker runs.
#[pgrx::pg_guard]
unsafe extern "C-unwind" fn clear(_code: i32, _arg: pg_sys::Datum) {
    shared::worker_area().set_worker(-1);
    shared::get_or_raise().page().clear();
}

/// The state of the main thread.
struct Worker {
    shared: &'static Shared,
    logger: &'static Logger,
    /// The settings in force; `None` if pgraft.conf has an error.
    config: Option<Config>,
    /// Consensus, while it runs on this node.
    runtime: Option<NodeHandle>,
    /// Keeps a stand-in from `raft_data_dir`.
    claim: Option<Claim>,
    /// When to start consensus again, if it should run and does not.
    retry: Backoff,
    /// When to look again for the identity of a member, whose disk may be mounted late.
    identity_due_ns: Option<u64>,
    /// Through this queue the other threads send messages.
    queue: MainQueue,
    messages: Receiver<ToMain>,
    records: Receiver<Record>,
    wake: WakeSource,
    /// The worker's side of the command slots.
    request_server: RequestServer,
    /// Warnings that this node's certificate expires.
    expiry: Expiry,
    /// Requests that the consensus thread has, by their slots.
    passed_on: BTreeSet<u64>,
    /// Requests whose answer may contain the whole store.
    lists: Limiter<List>,
    /// When the slots of ended processes were last freed.
    reclaimed_ns: u64,
    stopping: Option<Stopping>,
    reconciliation: Reconciliation,
    release: Option<Release>,
    /// The sessions that a former primary has yet to end.
    idle_sessions: IdleSessions,
    stranding: Stranding,
    blockers: Blockers,
    segments: Ahead,
    first_segment: first_segment::Awaited,
    archive: super::internals::archive_gate::Informer,
    copy_search: super::recovery::database_copy::Follower,
    /// The HTTP server for metrics.
    endpoint: Endpoint,
    /// The data directory has the marker of a member, or needs none.
    marked: bool,
    /// A thread panicked, so the process must end.
    broken: bool,
}

/// A `pgraft_stop()` that waits until leadership is handed off.
struct Stopping {
    /// The requests that wait for it.
    tokens: Vec<u64>,
    /// When consensus stops in any case.
    by_ns: u64,
}

impl Worker {
    fn new(shared: &'static Shared) -> std::io::Result<Worker> {
        let (waker, wake) = wake::pair()?;
        memory::prepare_worker(waker.fd());
        let (sender, messages) = crossbeam_channel::bounded(TO_MAIN_MAX);
        let (logger, records) = logging::install(shared.log(), waker.clone());
        Ok(Worker {
            shared,
            logger,
            config: None,
            runtime: None,
            claim: None,
            retry: Backoff::new(recovery::RETRY_MIN, recovery::RETRY_MAX),
            identity_due_ns: None,
            queue: MainQueue { sender, waker, answer_at_once: requests::answer_at_once },
            messages,
            records,
            wake,
            request_server: RequestServer::new(shared.slots()),
            expiry: Expiry::default(),
            passed_on: BTreeSet::new(),
            lists: Limiter::new(LISTS_MAX),
            reclaimed_ns: 0,
            stopping: None,
            reconciliation: Reconciliation::default(),
            release: None,
            idle_sessions: IdleSessions::default(),
            stranding: Stranding::default(),
            blockers: Blockers::default(),
            segments: Ahead::default(),
            first_segment: Default::default(),
            archive: Default::default(),
            copy_search: Default::default(),
            endpoint: Endpoint::new(shared.page()),
            marked: false,
            broken: false,
        })
    }

    /// Cleans up after the former worker, if there was one, and starts consensus if it should run.
    fn start_up(&mut self) {
        self.shared.log().repair();
        for procno in self.shared.slots().abandon_taken() {
            shared::set_latch(procno);
        }
        self.logger.set_debug(self.shared.page().debug());
        self.start_if_wanted();
    }

    /// Does everything that is due. Returns false if the worker must end.
    fn run(&mut self) -> bool {
        self.wake.drain();
        if shutdown_requested() {
            return false;
        }
        if take_reload_request() {
            self.reload();
        }
        self.take_records();
        self.take_messages();
        self.take_requests();
        self.mark_new_member();
        self.stop_if_overdue();
        self.start_if_due();
        self.start_if_mounted();
        self.copy_search.run();
        self.archive.run(self.reconciliation.awaited_promotion());
        self.reconcile();
        self.release.take_if(|release| release.run());
        self.idle_sessions.end_some();
        self.stranding.run();
        self.blockers.run();
        if self.runtime.is_some() {
            self.segments.run();
        }
        if let Some(timeline) = self.reconciliation.followed_timeline() {
            self.first_segment.run(timeline);
        }
        self.keep_endpoint();
        self.warn_of_expiry();
        !self.broken
    }

    fn take_records(&mut self) {
        for record in self.records.try_iter() {
            logging::write(&record);
        }
    }

    fn take_messages(&mut self) {
        while let Ok(message) = self.messages.try_recv() {
            self.take_message(message);
        }
    }

    fn take_message(&mut self, message: ToMain) {
        match message {
            ToMain::Answer { token, answer } => self.take_answer(token, answer),
            ToMain::WantReport => {
                self.reconciliation.request_report();
                self.label_server();
                self.end_server_without_data();
            }
            ToMain::PrimarySlots(slots) => self.reconciliation.set_primary_slots(slots),
            ToMain::MemberPosition(node, timeline, lsn) => {
                self.reconciliation.set_member_position(node, timeline, lsn);
            }
            ToMain::WantWalStatus(request) => self.reconciliation.request_wal_status(request),
            ToMain::Heard(from, message) => self.reconciliation.hear(from, message),
            ToMain::WantFlush(request) => {
                if let (Some(runtime), Some(lsn)) = (&self.runtime, flush::flush()) {
                    runtime.flushed(request, lsn);
                }
            }
            ToMain::FlushLastCommit => flush::flush_last_commit(),
            ToMain::LostTables => super::postmaster::lost_files::stop_standby(),
            ToMain::RequireWal(lsn) => super::fence::require_wal(lsn),
            ToMain::EndSessions => self.idle_sessions = IdleSessions::find(),
            ToMain::DesiredState(desired) => self.reconciliation.set_desired_state(*desired),
            ToMain::Keep(copy) => self.keep_state(&copy),
            ToMain::Restart => self.restart_consensus(),
            ToMain::Panicked(text) => {
                log::error!("{text}; the pgraft worker restarts");
                self.broken = true;
            }
            ToMain::StorageFailed(text) => self.storage_failed(&text),
        }
    }

    /// PostgreSQL shuts down if its lock file is gone, but checks that only once a minute. Until
    /// then, ramd would not find the server. A primary stays until it has been replaced.
    fn end_server_without_data(&self) {
        let is_gone = || std::fs::exists("postmaster.pid").is_ok_and(|exists| !exists);
        if self.shared.page().fence().mode == FenceMode::Closed && is_gone() {
            pgrx::log!("pgraft: shutting down, because file \"postmaster.pid\" is gone");
            // SAFETY: the pid is valid, because this process exits when the postmaster does.
            unsafe { libc::kill(pg_sys::PostmasterPid, libc::SIGQUIT) };
        }
    }

    /// Brings the PostgreSQL server closer to its desired state, which exists while consensus runs.
    fn reconcile(&mut self) {
        match (&self.runtime, &self.config) {
            (Some(runtime), Some(config)) => self.reconciliation.run(config, runtime),
            _ => {
                shared::worker_area().promotion.forbid(false);
                self.reconciliation = Reconciliation::default();
            }
        }
    }

    /// Serves metrics according to pgraft.conf, or to its last version without an error.
    fn keep_endpoint(&mut self) {
        let Some(config) = &self.config else { return };
        if self.endpoint.keep(Listen::of(config), sys::now_boottime_ns()) {
            shared::worker_area().metrics_note.set(self.endpoint.last_error());
        }
    }

    fn warn_of_expiry(&mut self) {
        let now_unix = sys::unix_time_us() as u64 / 1_000_000;
        if let Some(warning) = self.expiry.warning(sys::now_boottime_ns(), now_unix) {
            log::warn!("{warning}");
        }
    }

    /// When `run` is due even if nothing wakes the thread.
    fn next_run_ns(&self) -> Option<u64> {
        let stop_ns = self.stopping.as_ref().map(|stopping| stopping.by_ns);
        let due_ns = [
            self.retry.due_ns(),
            self.identity_due_ns,
            self.reconciliation.due_ns(),
            self.release.as_ref().map(Release::due_ns),
            self.idle_sessions.due_ns(),
            self.stranding.due_ns(),
            self.blockers.due_ns(),
            self.segments.due_ns().filter(|_| self.runtime.is_some()),
            self.first_segment.due_ns(),
            self.archive.due_ns(),
            self.copy_search.due_ns(),
            self.endpoint.due_ns(),
            self.expiry.due_ns(),
        ];
        stop_ns.into_iter().chain(due_ns.into_iter().flatten()).min()
    }

    /// Stops the other threads before the process ends.
    fn shut_down(&mut self) {
        self.endpoint.close();
        // After a panic some threads may be gone; the others end with the process.
        let is_handed_off = !self.broken && facts::is_stopping() && self.hand_off(true);
        let runtime = self.runtime.take().filter(|_| !self.broken);
        if let Some(runtime) = runtime {
            runtime.stop(if is_handed_off { STOP_AFTER_HAND_OFF_MAX } else { STOP_MAX });
        }
        // The stand-in need not wait for the flush.
        self.claim = None;
        if is_handed_off {
            // The next leader may not wait for the checkpoint, which flushes asynchronous commits.
            flush::flush();
        }
        self.take_records();
    }

    /// Tells the other nodes that the server stops, and hands off leadership. `is_orderly`: it is
    /// shut down, and has not lost its postmaster. Returns whether consensus runs.
    fn hand_off(&mut self, is_orderly: bool) -> bool {
        let limit = if is_orderly { HAND_OFF_MAX } else { ORPHAN_HAND_OFF_MAX };
        let (Some(runtime), Some(config)) = (&self.runtime, &self.config) else { return false };
        let report = self.reconciliation.report(config);
        let stop_lsn = match report.pg_role {
            _ if !is_orderly || report.restoring => 0,
            // WAL that is not flushed matters only for commits with `synchronous_commit = off`.
            Some(PgRole::Primary) => {
                report.wal_lsn.min(facts::last_record() + 1).max(report.unawaited_lsn)
            }
            _ => report.wal_lsn,
        };
        runtime.report(ServerReport { stopping: true, stop_lsn, ..report });
        if !runtime.hand_off(HAND_OFF, limit.as_millis() as u32) {
            return true;
        }
        let until = Instant::now() + limit;
        while let Ok(message) = self.messages.recv_deadline(until) {
            if matches!(message, ToMain::Answer { token: HAND_OFF, .. }) {
                break;
            }
            self.take_message(message);
        }
        true
    }
}

fn shutdown_requested() -> bool {
    // SAFETY: a flag that the signal handler sets on this thread.
    unsafe { (&raw const pg_sys::ShutdownRequestPending).read_volatile() != 0 }
}

fn take_reload_request() -> bool {
    // SAFETY: as in `shutdown_requested`. A signal between the two is seen at the next wake-up,
    // because the handler also sets the latch.
    unsafe {
        let flag = &raw mut pg_sys::ConfigReloadPending;
        let requested = flag.read_volatile() != 0;
        if requested {
            flag.write_volatile(0);
        }
        requested
    }
}
