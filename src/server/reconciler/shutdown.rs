//! Ends a smart shutdown that keeps the cluster from accepting writes. Such a server waits for its
//! sessions, and accepts no connections. Meanwhile, a primary cannot get the standbys that its
//! commits need, a former primary cannot become a standby, and a standby cannot be promoted.
//!
//! If a promotion ends during a smart shutdown, the postmaster waits for its processes without ever
//! telling them to end, and ignores a fast shutdown (postmaster.c: `process_pm_child_exit`).

use std::time::Duration;

use super::{Action, Server};
use crate::server::{DesiredRole, DesiredState};

/// In this time, a connected standby may catch up, or the failover may do without this server.
const PATIENCE_NS: u64 = Duration::from_secs(5).as_nanos() as u64;
/// The postmaster learns of the end of a promotion within this time after the worker.
const PROMOTED_NS: u64 = Duration::from_secs(2).as_nanos() as u64;
/// A leader that finds no server to promote repeats its request within this time.
const ASKED_NS: u64 = Duration::from_secs(1).as_nanos() as u64;

#[derive(Debug, Default)]
pub(super) struct ShutdownLimit {
    awaited_since_ns: Option<u64>,
    /// When the leader last asked how much WAL the server has.
    pub(super) asked_ns: Option<u64>,
    was_standby: bool,
    promoted_ns: Option<u64>,
}

impl ShutdownLimit {
    pub(super) fn plan(
        &mut self,
        role: &DesiredRole,
        desired: &DesiredState,
        server: &Server,
    ) -> Option<Action> {
        let (now_ns, is_stopping) = (server.now_ns, server.refuses_clients);
        if std::mem::replace(&mut self.was_standby, server.is_standby()) && server.is_primary() {
            self.promoted_ns = Some(now_ns);
        }
        if self.promoted_ns.take_if(|ns| is_stopping && now_ns < *ns + PROMOTED_NS).is_some() {
            return Some(Action::StopFast { ends_processes: true });
        }
        let needed = desired.synchronous_standbys.as_ref().map_or(0, |it| it.needed as usize);
        let is_awaited = match role {
            DesiredRole::Primary { .. } => server.synchronous.flushed.len() < needed,
            _ if self.asked_ns.is_some_and(|ns| now_ns < ns + ASKED_NS) => true,
            DesiredRole::Standby { .. } => server.is_primary(),
            role => *role == DesiredRole::PausedStandby && server.is_standby(),
        };
        let since_ns = &mut self.awaited_since_ns;
        *since_ns = (is_stopping && is_awaited).then(|| since_ns.unwrap_or(now_ns));
        since_ns.take_if(|ns| now_ns >= *ns + PATIENCE_NS)?;
        Some(Action::StopFast { ends_processes: false })
    }
}
