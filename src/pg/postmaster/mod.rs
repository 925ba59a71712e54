//! The code that runs in the postmaster, apart from `shared`.
//!
//! - `certificate` — turns TLS on, with a certificate of its own if the server has none
//! - `failure` — records the error that ends the server
//! - `lost_files` — keeps a member from running without its tables
//! - `reload_errors` — the errors that the postmaster logs during a reload

pub(super) mod certificate;
pub(super) mod failure;
pub(super) mod lost_files;
pub(super) mod reload_errors;
