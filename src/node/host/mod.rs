//! What a program needs to run the event loop on a machine: threads, files, sockets and the log.
//! The simulator replaces all of it.

pub mod certificate_expiry;
pub mod directory;
pub mod disks;
pub mod endpoint;
pub mod local;
pub mod logger;
pub(super) mod quota;
pub mod real;
pub mod serverless;
pub mod spawn;
pub mod tables;
pub mod ticker;
pub mod wake;
