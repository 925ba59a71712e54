//! The admin worker: a dynamic background worker that runs commands which need a database
//! connection, and ends. It is connected to no particular database. The pgraft worker's main thread
//! starts one at a time and does not wait: its latch is set when the outcome is there.
//!
//! - here: start an admin worker, and get its outcome
//! - `area`: commands and outcome in shared memory
//! - `run`: the process of the admin worker; with `login`

mod area;
mod login;
mod run;

pub(super) use area::AdminArea;
pub(super) use run::keep_delay;

use std::ptr;
use std::time::{Duration, Instant};

use pgrx::bgworkers::{BackgroundWorkerBuilder, BgWorkerStartTime};
use pgrx::{IntoDatum, pg_sys};

use crate::cluster::SettingChanges;
use crate::server::reconciler::{AdminCommand, SYNCHRONOUS_STANDBY_NAMES, decode, encode};

use super::{configuration, facts, shared};

/// A consistent standby usually accepts connections within this time.
const START_TIME: Duration = Duration::from_millis(300);

/// Admin workers in different lanes may run at the same time.
#[derive(Clone, Copy)]
pub(super) enum Lane {
    Changes,
    Logins,
}

/// An admin worker that was started. If this is dropped, the process continues, and its outcome is
/// lost.
pub(super) struct AdminProcess {
    area: &'static AdminArea,
    serial: u64,
    handle: *mut pg_sys::BackgroundWorkerHandle,
    requested: Instant,
}

impl AdminProcess {
    /// Starts an admin worker that runs the commands one by one, whether or not earlier ones fail.
    /// For the pgraft worker's main thread only.
    pub(super) fn start(lane: Lane, commands: &[AdminCommand]) -> Result<AdminProcess, String> {
        let bytes = encode(commands).ok_or("the commands do not fit into shared memory")?;
        let area = &shared::worker_area().admin[lane as usize];
        let serial = area.put(&bytes);
        // SAFETY: a plain number, the same for the life of this process.
        let own_pid = unsafe { pg_sys::MyProcPid };
        let builder = BackgroundWorkerBuilder::new("pgraft admin worker")
            .set_library("pgraft")
            .set_function("pgraft_admin_worker_main")
            .set_argument(((2 * serial + lane as u64) as i64).into_datum())
            .set_notify_pid(own_pid)
            .enable_spi_access()
            // This must come last, because the line above asks for the end of recovery.
            .set_start_time(BgWorkerStartTime::ConsistentState)
            .set_restart_time(None);
        let mut worker: pg_sys::BackgroundWorker = (&builder).into();
        let mut handle = ptr::null_mut();
        // SAFETY: the main thread of a process that the postmaster started, as the call requires;
        // both point to locals, and what it copies from `worker` is in shared memory when it
        // returns.
        if unsafe { pg_sys::RegisterDynamicBackgroundWorker(&mut worker, &mut handle) } {
            Ok(AdminProcess { area, serial, handle, requested: Instant::now() })
        } else {
            Err("there is no background worker free: raise max_worker_processes".to_owned())
        }
    }

    /// The outcome; `None` while the commands run.
    pub(super) fn outcome(&self) -> Option<Result<(), String>> {
        // This comes before the outcome is read: a process that has stopped writes none any more.
        let has_stopped = self.has_stopped();
        match self.area.outcome(self.serial) {
            Some(errors) if errors.is_empty() => Some(Ok(())),
            Some(errors) => Some(Err(errors)),
            None if self.requested.elapsed() >= START_TIME && facts::lacks_snapshot() => {
                // PostgreSQL would start it only when the server accepts connections.
                // SAFETY: the handle belongs to this value and is valid until it is dropped.
                unsafe { pg_sys::TerminateBackgroundWorker(self.handle) };
                let commands = self.area.commands(self.serial).as_deref().and_then(decode);
                has_stopped.then(|| run_here(commands.unwrap_or_default()))
            }
            None => has_stopped.then(|| {
                Err("the pgraft admin worker ended early, see the server's log".to_owned())
            }),
        }
    }

    fn has_stopped(&self) -> bool {
        let mut pid = 0;
        // SAFETY: the handle belongs to this value and is valid until it is dropped.
        let status = unsafe { pg_sys::GetBackgroundWorkerPid(self.handle, &mut pid) };
        status == pg_sys::BgwHandleStatus::BGWH_STOPPED
    }
}

/// Runs the commands that a failover needs from a standby on which no admin worker can start.
fn run_here(commands: Vec<AdminCommand>) -> Result<(), String> {
    let (mut changes, mut outcome) = (SettingChanges::new(), Ok(()));
    for command in commands {
        match command {
            AdminCommand::Set { name, value } if name != SYNCHRONOUS_STANDBY_NAMES => {
                _ = changes.insert(name, Some(value))
            }
            AdminCommand::Reset { name } => _ = changes.insert(name, None),
            AdminCommand::Reload => {}
            _ => {
                outcome = Err("this standby accepts no connections until the primary has no \
                               transaction with more than 64 subtransactions"
                    .to_owned());
            }
        }
    }
    if changes.is_empty() { outcome } else { configuration::write(&changes).and(outcome) }
}

impl Drop for AdminProcess {
    fn drop(&mut self) {
        // SAFETY: allocated by `RegisterDynamicBackgroundWorker` in this thread's memory context,
        // which is the process's top one, and freed here only.
        unsafe { pg_sys::pfree(self.handle.cast()) };
    }
}
