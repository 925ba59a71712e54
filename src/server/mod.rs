//! What each PostgreSQL server must be, in normal operation and in a failover.
//!
//! - `own_server` derives from the log the `desired` state of this node's server
//! - `reconciler` plans the changes that lead there
//! - `settings` warns of settings that would make a failover fail
//!
//! As in `primary`, there is no I/O, no clock and no thread. `pg` observes the server and carries
//! out the plans (`src/pg/worker/reconcile.rs`).
#![forbid(unsafe_code)]

pub mod auto_conf;
mod cascade;
mod desired;
pub mod ledger;
mod own_server;
pub mod privileges;
pub mod reconciler;
pub mod release;
pub mod settings;

pub use desired::{
    DesiredRole, DesiredState, FailoverSlots, OwnTrial, Supply, SynchronousStandbys,
};
pub use own_server::OwnServer;

use crate::raft::NodeId;

/// The `last_error` of a standby that cannot follow. ramd rewinds such a server.
pub const DIVERGED: &str = "this server has WAL that is not in the primary's history: rewind it \
                            with pg_rewind, see docs/failover.md";

/// A primary's warning begins with this if the WAL archive may have a later timeline than its own.
pub const RESTORE_MAY_LOSE: &str = "a restore may lose commits";

/// With pgraft 1.3, the `application_name` of a startup process that has found no more WAL. The
/// replay position follows, because the name remains if the server goes on by streaming.
pub const END_OF_ARCHIVE: &str = "end of archive at byte";

/// Why a standby refuses to start. ramd copies such a server.
pub const OWN_WAL: &str = "this standby has written WAL of its own";

/// Why a server refuses to start, or ends its recovery. ramd copies it, too.
pub const LOST_FILES: &str = "this server has lost a directory with tables";

/// Why a server is not rewound, or ends a recovery. ramd copies it.
pub const COPIED_DATABASE: &str = "this server cannot replay that a database was moved or cloned";

/// The file in the data directory with the error that has ended the server: the name of its
/// [`Failure`], a space, and its message. Backups leave it out.
pub const FAILURE_FILE: &str = "pgsql_tmp.pgraft_failure";

crate::numbered::numbered! {
    /// What has ended a server.
    pub enum Failure {
        /// The postmaster could not start.
        Start = 1 "start",
        /// The replay has failed.
        Replay = 2 "replay",
        /// The replay has run out of space.
        Space = 3 "space",
        /// pgraft refuses data that only a copy can replace.
        Data = 4 "data",
    }
}

/// The name of a standby on its primary: of its replication slot, and its `application_name`.
pub fn standby_name(node: NodeId) -> String {
    format!("pgraft_{node}")
}
