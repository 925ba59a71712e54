//! Terminates a `restore_command` that delays a failover. The server treats the file as missing,
//! and continues with `pg_wal` or streaming. For other times, see `pg/command_limits.rs`.

use super::Server;
use crate::server::DesiredRole;

/// The limit while a failover waits for this standby: the archive may be lost with the primary.
const IN_FAILOVER_NS: u64 = 2_000_000_000;
/// The time within which PostgreSQL starts the next `restore_command` after one was ended.
const NEXT_NS: u64 = 300_000_000;

#[derive(Debug, Default)]
pub(super) struct RestoreLimit {
    /// While the limit applies: the end of the replay, and since when it is there.
    waiting: Option<(u64, u64)>,
    /// When a command was last ended for a failover.
    ended_ns: Option<u64>,
}

impl RestoreLimit {
    /// Whether the running command must end now.
    pub(super) fn is_over(&mut self, role: &DesiredRole, server: &Server) -> bool {
        let recovery = &server.recovery;
        let is_awaited =
            matches!(role, DesiredRole::Primary { .. }) || server.saved.restore_command.is_some();
        let applies = server.is_standby() && recovery.is_standby && is_awaited;
        let same = self.waiting.filter(|(lsn, _)| *lsn == server.record_lsn);
        let (lsn, since_ns) = same.unwrap_or((server.record_lsn, server.now_ns));
        self.waiting = applies.then_some((lsn, since_ns));
        let is_over =
            applies && recovery.is_restoring_file && server.now_ns - since_ns >= IN_FAILOVER_NS;
        if is_over {
            self.ended_ns = Some(server.now_ns);
        }
        is_over
    }

    /// Whether another command may have to be ended in a moment. A promotion runs one for each
    /// timeline that it skips, of which there may be dozens.
    pub(super) fn expects_next(&self, server: &Server) -> bool {
        self.ended_ns.is_some_and(|ns| server.now_ns < ns + NEXT_NS)
    }
}
