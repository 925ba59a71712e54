//! What all other folders need: settings, ramd's own files, programs, threads and errors.

pub mod api_client;
pub mod api_error;
pub mod authority;
pub mod client_tls;
pub mod clock;
pub mod daemon;
pub mod error;
pub mod files;
pub mod history;
pub mod join_codes;
pub mod key;
pub mod lock;
pub mod logging;
pub mod pgraft_conf;
pub mod place;
mod process_group;
pub mod program;
pub mod secrets;
pub mod settings;
pub mod state_file;
pub mod threads;
pub mod watch;
