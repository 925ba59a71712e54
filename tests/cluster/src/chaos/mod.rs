//! Faults, the conditions under which they happen, and the checks after them. [`crate::soak`]
//! plays them.

pub(crate) mod condition;
pub(crate) mod data;
mod fault;
pub(crate) mod settings;
pub(crate) mod strike;
pub(crate) mod verdict;

pub use condition::{Activity, Condition};
pub use fault::Fault;

use crate::Options;

/// A WAL archive that all servers share. Several of them may archive the same segment.
pub const ARCHIVE: &str = "archive_mode = on\n\
     archive_command = 'while test -e ../../hangs; do sleep 0.1; done; \
         cmp -s %p ../../archive/%f || { test ! -e ../../archive/%f && \
         cp %p ../../archive/%f.$$ && mv ../../archive/%f.$$ ../../archive/%f; }'\n\
     restore_command = 'while test -e ../../hangs; do sleep 0.1; done; cp ../../archive/%f %p'\n";

/// Follows [`ARCHIVE`]. A command that has begun to hang does not end when the archive is back.
pub const RESTORE_THAT_STAYS_HUNG: &str =
    "restore_command = 'test -e ../../hangs && sleep 900; cp ../../archive/%f %p'\n";

/// The replication mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The default: no commit is lost, and commits go on without standbys.
    Auto,
    /// Asynchronous: a crash may lose recent commits.
    Async,
    /// `synchronous_mode = quorum`: no commit is lost.
    Quorum,
}

pub(crate) fn options(nodes: u32, mode: Mode, archive: bool) -> Options {
    let pgraft = match mode {
        Mode::Auto => String::new(),
        Mode::Async => "synchronous_mode = off\n".to_owned(),
        Mode::Quorum => "synchronous_mode = quorum\n".to_owned(),
    };
    let postgresql =
        format!("max_prepared_transactions = 50\n{}", if archive { ARCHIVE } else { "" });
    Options { nodes, failover: true, network: true, postgresql, pgraft, ..Options::default() }
}
