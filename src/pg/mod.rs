//! The code that runs in PostgreSQL's processes: the main thread of the background worker, hooks,
//! and SQL functions. Only this folder may use pgrx.
//!
//! - `shared` — pgraft's part of PostgreSQL's shared memory
//! - `worker` — the main thread of the background worker, which owns the `NodeHandle`
//! - `command` — requests of backends to the worker
//! - `functions` — the SQL functions, which the scripts in `sql/` declare
//! - `fence` — prevents commits on servers that are not the primary
//! - `sender` — tells the WAL senders of members from others, and guards logical decoding
//! - `function_calls` — tells these two that a statement calls certain functions
//! - `read` — lets statements wait until this server has the last commits
//! - `guc` — the settings in postgresql.conf
//! - `certificate` — turns TLS on, with a certificate of its own if the server has none
//! - `wait` — the loop in which a backend waits
//! - `timer` — a periodic timer of a backend
//! - `report` — converts failures to errors with SQLSTATEs
//! - `facts` — the state of this PostgreSQL server; `receiver`, `slots`, `synchronous`,
//!   `timelines`, `configuration` and `wait_events` have one part each
//! - `slot_copies` — marks the slots of users, and lets a copy begin where its original does
//! - `reload_errors` — the errors that the postmaster logs during a reload
//! - `site_generation` — tells a site that cannot log in of a promotion
//! - `startup` — requests to the startup process; prevents a manual promotion
//! - `target_timeline` — keeps a starting standby off timelines that lack its WAL
//! - `archive_gate` — makes the commands for the WAL archive pass `pgraft-archive`
//! - `superseded_wal` — keeps a former primary from archiving WAL after the fork
//! - `replay` — the resource manager that runs `two_phase` before a replay, and `restore` after it
//! - `restore` — corrects the number and the parent of the timeline after a recovery
//! - `timeline_end` — finds the end of a timeline for those who read replayed WAL again
//! - `two_phase` — keeps a recovery from losing a prepared transaction
//! - `wal_segment` — the files of WAL segments
//! - `wal_on_disk`, `wal_reader` — the WAL that a standby has not replayed
//! - `damage` — such WAL that it cannot read
//! - `first_segment` — completes the first segment of a timeline that was received in part
//! - `segment_end` — received WAL that ends with a segment, within a record
//! - `snapshots` — releases those of a session that waits for the replay
//! - `catalog_locks` — whether a system catalog is locked
//! - `lost_files` — keeps a member from running without its tables
//! - `database_copy` — keeps a repeated replay from destroying a database that was moved
//! - `orphaned_locks` — releases the locks of a crashed primary on standbys
//! - `redo` — replaces PostgreSQL's replay functions for `database_copy` and `orphaned_locks`
//! - `memory` — the global allocator: a failed allocation ends only the process that it happens in
//! - `admin` — a process for commands that need a database connection

mod admin;
mod archive_gate;
mod catalog_locks;
mod certificate;
mod command;
mod configuration;
mod damage;
mod database_copy;
mod facts;
mod fence;
mod first_segment;
mod function_calls;
mod functions;
mod guc;
mod lost_files;
mod memory;
mod orphaned_locks;
mod patch;
mod read;
mod receiver;
mod redo;
mod reload_errors;
mod replay;
mod report;
mod restore;
mod segment_end;
mod sender;
mod setting_hooks;
mod shared;
mod site_generation;
mod slot_copies;
mod slots;
mod snapshots;
mod startup;
mod superseded_wal;
mod synchronous;
mod target_timeline;
mod timeline_end;
mod timelines;
mod timer;
#[cfg(any(feature = "pg17", feature = "pg18"))]
mod two_phase;
mod wait;
mod wait_events;
mod wal_on_disk;
mod wal_reader;
mod wal_segment;
mod worker;

use pgrx::pg_sys;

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
    // Servers that pg_upgrade starts must not connect to the cluster. In these and in single-user
    // mode no worker could take the lease for which commits would wait.
    if !upgrading && is_server {
        archive_gate::install();
        certificate::provide();
        reload_errors::install();
        fence::install();
        function_calls::install();
        lost_files::install();
        orphaned_locks::install();
        replay::register();
        startup::install();
        superseded_wal::install();
        timeline_end::install();
        worker::register();
    }
}
