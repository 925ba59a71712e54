//! pgraft: Raft consensus inside PostgreSQL. ARCHITECTURE.md has the map.

pub mod archive;
pub mod backoff;
pub mod bugs;
pub mod calendar;
pub mod client_messages;
pub mod cluster;
pub mod config;
pub mod config_files;
pub mod conninfo;
pub mod drill;
pub mod http;
pub mod label_file;
pub mod lsn;
pub mod member_files;
pub mod metrics;
pub mod moved_database;
pub mod net;
pub mod node;
pub mod numbered;
pub mod older_copy;
pub mod postgresql_conf;
pub mod primary;
pub mod protection;
pub mod queue;
pub mod raft;
pub mod random;
pub mod repair;
pub mod security;
pub mod server;
pub mod setting_files;
pub mod shmem;
pub mod site_proof;
pub mod size;
pub mod storage;
pub mod sys;
pub mod tcp;
pub mod text;
pub mod timeline_history;
pub mod tls;
pub mod wal_files;
pub mod wire;

#[cfg(feature = "postgres")]
pub mod pg;

#[cfg(all(feature = "postgres", feature = "deliberate-bugs"))]
compile_error!("the feature deliberate-bugs is for the simulator, never for a server");

#[cfg(feature = "postgres")]
pgrx::pg_module_magic!();

/// Called by Postgres when it loads the library.
#[cfg(feature = "postgres")]
#[pgrx::pg_guard]
#[allow(non_snake_case, reason = "the name that Postgres looks for")]
pub extern "C-unwind" fn _PG_init() {
    pg::init();
}

/// Called by the archiver of Postgres.
#[cfg(feature = "postgres")]
#[unsafe(no_mangle)]
#[allow(non_snake_case, reason = "the name that Postgres looks for")]
pub extern "C-unwind" fn _PG_archive_module_init() -> *const std::ffi::c_void {
    pg::archive_module()
}
