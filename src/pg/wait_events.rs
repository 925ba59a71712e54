//! What the processes of this server wait for. These functions only read shared memory and take no
//! lock, so any thread may call them, also while the server hangs.

#[cfg(feature = "pg19")]
use pgrx::pg_sys::WaitEventBuffer::WAIT_EVENT_BUFFER_CLEANUP;
#[cfg(not(feature = "pg19"))]
use pgrx::pg_sys::WaitEventBufferPin::WAIT_EVENT_BUFFER_PIN as WAIT_EVENT_BUFFER_CLEANUP;
use pgrx::pg_sys::{self, BuiltinTrancheIds, PG_WAIT_LWLOCK, PGPROC, WaitEventIO};
use pgrx::pg_sys::{WaitEventActivity, WaitEventIPC, WaitEventTimeout};

use crate::node::Wait;
use crate::pg::internals::numbers::{WAL_BUF_MAPPING_LOCK, WAL_WRITE_LOCK};

/// A process writes WAL, or waits for one that does.
const WRITING_WAL: [u32; 7] = [
    WaitEventIO::WAIT_EVENT_WAL_WRITE,
    WaitEventIO::WAIT_EVENT_WAL_SYNC,
    WaitEventIO::WAIT_EVENT_WAL_INIT_WRITE,
    WaitEventIO::WAIT_EVENT_WAL_INIT_SYNC,
    PG_WAIT_LWLOCK | WAL_BUF_MAPPING_LOCK,
    PG_WAIT_LWLOCK | WAL_WRITE_LOCK,
    PG_WAIT_LWLOCK | BuiltinTrancheIds::LWTRANCHE_WAL_INSERT,
];

/// Whether a process is in this wait.
pub(super) fn waits(wait: Wait) -> bool {
    from(0).any(|(_, event)| match wait {
        Wait::WalWrite => WRITING_WAL.contains(&event),
        Wait::EndCommand => event == WaitEventIPC::WAIT_EVENT_RECOVERY_END_COMMAND,
    })
}

/// Whether the event is the wait for a heavyweight lock. Its first byte is its class.
pub(super) fn is_lock(event: u32) -> bool {
    event & 0xff00_0000 == pg_sys::PG_WAIT_LOCK
}

/// The startup process and its wait event, if it waits for a query. Apart from backends, no other
/// process has such wait events.
pub(super) fn conflict() -> Option<(*mut PGPROC, u32)> {
    const CONFLICTS: [u32; 3] = [
        WaitEventIPC::WAIT_EVENT_RECOVERY_CONFLICT_SNAPSHOT,
        WaitEventIPC::WAIT_EVENT_RECOVERY_CONFLICT_TABLESPACE,
        WAIT_EVENT_BUFFER_CLEANUP,
    ];
    of_auxiliary_processes().find(|(_, event)| CONFLICTS.contains(event) || is_lock(*event))
}

/// On a standby, whether the startup process works.
pub(super) fn is_replaying() -> bool {
    const IDLE: [u32; 4] = [
        WaitEventActivity::WAIT_EVENT_RECOVERY_WAL_STREAM,
        WaitEventTimeout::WAIT_EVENT_RECOVERY_RETRIEVE_RETRY_INTERVAL,
        WaitEventTimeout::WAIT_EVENT_RECOVERY_APPLY_DELAY,
        WaitEventIPC::WAIT_EVENT_RECOVERY_PAUSE,
    ];
    conflict().is_none() && !of_auxiliary_processes().any(|(_, event)| IDLE.contains(&event))
}

/// The processes that are no backends, such as the startup process, with their wait events.
pub(super) fn of_auxiliary_processes() -> impl Iterator<Item = (*mut PGPROC, u32)> {
    // SAFETY: set before the first fork, changed by none.
    from(usize::try_from(unsafe { pg_sys::MaxBackends }).unwrap_or(0))
}

/// The other processes.
pub(super) fn of_backends() -> impl Iterator<Item = (*mut PGPROC, u32)> {
    // SAFETY: as above; the array has more entries.
    let end = unsafe { (*pg_sys::ProcGlobal).allProcs.offset(pg_sys::MaxBackends as isize) };
    from(0).take_while(move |(process, _)| *process < end)
}

fn from(first: usize) -> impl Iterator<Item = (*mut PGPROC, u32)> {
    // SAFETY: the array of all processes has a fixed length and stays in shared memory. Each number
    // is read as one.
    unsafe {
        let (all, count) = ((*pg_sys::ProcGlobal).allProcs, (*pg_sys::ProcGlobal).allProcCount);
        (first..count as usize).filter_map(move |n| {
            let process = all.add(n);
            // A process that has ended may have left its last event.
            let runs = (&raw const (*process).pid).read_volatile() != 0;
            runs.then(|| (process, (&raw const (*process).wait_event_info).read_volatile()))
        })
    }
}
