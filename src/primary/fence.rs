//! The fence rule: whether this server's backends may complete commits.

use crate::bugs::{self, Bug};
use crate::cluster::{PgRole, Primary};
use crate::numbered::numbered;
use crate::raft::NodeId;

numbered! {
    /// Whether sessions of this server may commit writes.
    #[derive(Default)]
    pub enum FenceMode {
        /// No fence: no other node can be the primary, or the integration is off.
        #[default]
        Off = 0 "off",
        /// Another node is the primary: commits fail at once.
        Closed = 1 "closed",
        /// Commits wait, because this node has no lease yet or a switchover is in progress.
        Paused = 2 "paused",
        /// This node is the primary: commits pass from `from_ns` until `until_ns`.
        Open = 3 "open",
        /// This node gave its lease away before the last window ended, so another node may lead.
        /// Commits wait, and those that passed in that window must not be acknowledged any more.
        Yielded = 4 "yielded",
    }
}

/// The state of the fence, which every commit checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Fence {
    /// Whether there is a time window at all.
    pub mode: FenceMode,
    /// The start of the window, CLOCK_BOOTTIME. Earlier commits wait, because the former primary's
    /// lease may still run. 0 unless `mode` is `Open`.
    pub from_ns: u64,
    /// The end of the window. Later commits wait for a new lease, or fail. 0 unless `mode` is
    /// `Open`.
    pub until_ns: u64,
}

/// Everything that the rule depends on. Times are CLOCK_BOOTTIME nanoseconds.
#[derive(Clone, Copy, Debug)]
pub struct FenceInput {
    /// The time.
    pub now_ns: u64,
    /// This node.
    pub node: NodeId,
    /// Whether pgraft manages the servers' roles at all.
    pub enabled: bool,
    /// Whether consensus has stopped on this node because the log could not be written.
    pub has_failed: bool,
    /// Whether this node was removed from the cluster.
    pub is_removed: bool,
    /// Whether this node is known to take part in a cluster.
    pub is_member: bool,
    /// Whether only the other site may accept writes.
    pub follows_site: bool,
    /// Whether this node is the only voter, and there is no other site.
    pub is_only_voter: bool,
    /// The primary that the log names.
    pub primary: Option<Primary>,
    /// Whether this node leads and has applied an entry of its own term.
    pub leads: bool,
    /// Whether this leader is handing over leadership.
    pub transferring: bool,
    /// Whether new commits have to wait for the end of a switchover, or for a check of the WAL.
    pub holds_commits: bool,
    /// The leader's lease; `(0, 0)` if it has none.
    pub lease: (u64, u64),
    /// The role of this server.
    pub pg_role: Option<PgRole>,
    /// The timeline on which this server writes.
    pub timeline: u32,
    /// Whether commits wait for standbys, if the log promises that they do.
    pub commits_wait: bool,
    /// Whether this server is shut down or has lost its postmaster.
    pub is_stopping: bool,
    /// The present mode of the fence. After a start, the previous worker has set it.
    pub mode: FenceMode,
}

/// The state of the fence; `None` if it stays as it is, because the node knows of no cluster. The
/// fence of a server that takes part in one starts closed.
pub fn fence(input: &FenceInput) -> Option<Fence> {
    let with = |mode| Fence { mode, ..Fence::default() };
    if !input.enabled {
        return Some(with(FenceMode::Off));
    }
    if input.has_failed {
        return Some(with(paused(input)));
    }
    if input.is_removed || input.follows_site {
        return Some(with(FenceMode::Closed));
    }
    if !input.is_member {
        return None;
    }
    Some(match input.primary {
        Some(primary) if primary.node != input.node => with(FenceMode::Closed),
        // No other node can be elected, so no other server can be the primary.
        _ if input.is_only_voter => with(FenceMode::Off),
        // This transfer does not wait for commits in progress, unlike a switchover. A server that
        // stops sends no more WAL, so it must not acknowledge more commits.
        Some(_) if input.transferring || input.is_stopping => with(FenceMode::Yielded),
        Some(primary) if may_open(input, primary) => open(input),
        _ => with(paused(input)),
    })
}

/// Commits wait. After another node may have led, the fence stays `Yielded` until this node has a
/// lease again, even if the worker restarts: commits that passed the fence earlier must not be
/// acknowledged.
fn paused(input: &FenceInput) -> FenceMode {
    match input.mode {
        _ if bugs::on(Bug::YieldedFenceReopens) => FenceMode::Paused,
        FenceMode::Closed | FenceMode::Yielded => FenceMode::Yielded,
        FenceMode::Off | FenceMode::Paused | FenceMode::Open => FenceMode::Paused,
    }
}

/// Whether commits may pass during the lease of this node, which the log names as the primary.
fn may_open(input: &FenceInput, primary: Primary) -> bool {
    input.leads
        && input.pg_role == Some(PgRole::Primary)
        && (input.lease.1 != 0 || bugs::on(Bug::FenceWithoutLease))
        && (!input.holds_commits || bugs::on(Bug::FenceOpenInSwitchover))
        // The choice of the next primary would ignore commits on a timeline that the log does not
        // know.
        && (primary.timeline == input.timeline || bugs::on(Bug::FenceOnUnknownTimeline))
        && (input.commits_wait || bugs::on(Bug::FenceWithoutNames))
}

fn open(input: &FenceInput) -> Fence {
    let FenceInput { now_ns, lease: (from_ns, until_ns), .. } = *input;
    let (from_ns, until_ns) = match () {
        () if bugs::on(Bug::FenceBeforeFormerLease) => (from_ns.min(now_ns), until_ns),
        () if bugs::on(Bug::FenceWithoutLease) => (from_ns, now_ns + 1_000_000_000),
        () => (from_ns, until_ns),
    };
    Fence { mode: FenceMode::Open, from_ns, until_ns }
}
