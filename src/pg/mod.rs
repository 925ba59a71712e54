//! The code that runs in PostgreSQL's processes: the main thread of the background worker, hooks,
//! and SQL functions. Only this folder may use pgrx.
//!
//! The folders are sorted by the process in which their code runs:
//!
//! - `postmaster`
//! - `worker` — the main thread of the background worker, which owns the `NodeHandle`
//! - `admin` — a process for commands that need a database connection
//! - `recovery` — the startup process
//! - `sender` — tells the WAL senders of members from others, and guards logical decoding
//! - `backend` — the sessions of clients, with three large parts beside it:
//!   - `functions` — the SQL functions, which the scripts in `sql/` declare
//!   - `fence` — prevents commits on servers that are not the primary
//!   - `read` — lets statements wait until this server has the last commits
//!
//! Several processes use the rest:
//!
//! - `internals` — what pgraft does to PostgreSQL without an interface
//! - `wal` — the files in `pg_wal`, and the WAL receiver
//! - `shared` — pgraft's part of PostgreSQL's shared memory
//! - `facts` — the state of this PostgreSQL server; `slots`, `synchronous`, `configuration` and
//!   `wait_events` have one part each
//! - `slot_copies` — marks the slots of users, and lets a copy begin where its original does
//! - `guc` — the settings in postgresql.conf
//! - `wait` — the loop in which a process waits
//! - `report` — converts failures to errors with SQLSTATEs
//! - `memory` — the global allocator: a failed allocation ends only the process that it happens in

mod admin;
mod backend;
mod configuration;
mod facts;
mod fence;
mod functions;
mod guc;
mod internals;
mod memory;
mod postmaster;
mod read;
mod recovery;
mod report;
mod sender;
mod shared;
mod slot_copies;
mod slots;
mod synchronous;
mod wait;
mod wait_events;
mod wal;
mod worker;

use pgrx::pg_sys;

pub use internals::archiver::callbacks as archive_module;

/// The work of `_PG_init`. If the library is not preloaded, this does nothing, because `LOAD` and
/// `CREATE FUNCTION` must succeed. Each function then raises an error when it is called.
pub fn init() {
    // SAFETY: flags of PostgreSQL, read by its main thread, which is the only one.
    let (preloading, upgrading, is_server) = unsafe {
        (
            pg_sys::process_shared_preload_libraries_in_progress,
            pg_sys::IsBinaryUpgrade,
            pg_sys::IsPostmasterEnvironment,
        )
    };
    if !preloading {
        return;
    }
    read::define();
    guc::define();
    shared::install_hooks();
    recovery::replay::register();
    // Servers that pg_upgrade starts must not connect to the cluster. In these and in single-user
    // mode no worker could take the lease for which commits would wait.
    if !upgrading && is_server {
        postmaster::failure::prepare();
        internals::archive_gate::install();
        postmaster::certificate::provide();
        postmaster::reload_errors::install();
        fence::install();
        backend::function_calls::install();
        internals::startup::install();
        internals::archiver::install();
        internals::streaming::install();
        worker::register();
    }
}
