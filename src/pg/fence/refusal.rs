//! Errors, warnings, details and hints of the fence.

use std::ffi::CStr;

use crate::pg::report;
use crate::shmem::{FenceMode, NodeState, Shared, Verdict, View};
use crate::sys;

const USE_PRIMARY: &str = "Connect to the primary, for example with \
                           target_session_attrs=read-write and all servers as hosts. To use this \
                           server outside its cluster, see docs/failover.md.";
const RETRY: &str = "Try again.";
const USE_ALONE: &str = "To use this server outside its cluster, run pgraftctl leave, with \
                         --pgdata for a copy, or SET pgraft.fence = off as superuser.";

/// ERROR: another node is the primary.
pub(super) fn raise_not_primary(shared: &Shared) -> ! {
    let (reason, detail) = primary(shared);
    report::raise_fenced(format!("cannot commit because {reason}"), &detail, USE_PRIMARY)
}

/// Detail and hint of an error in a read-only session on a former primary.
pub(super) fn of_read_only_session(shared: &Shared) -> (String, &'static CStr) {
    if shared.page().fence().mode != FenceMode::Closed {
        let detail = "The session is read-only because it started before this server became the \
                      primary.";
        return (detail.to_owned(), c"Reconnect.");
    }
    let (reason, detail) = primary(shared);
    let detail = format!("The session is read-only because {reason}. {detail}");
    let hint = c"Reconnect with target_session_attrs=read-write and all servers as hosts.";
    (detail.trim_end().to_owned(), hint)
}

/// ERROR: the wait for the primary's lease took too long.
pub(super) fn raise_no_lease(shared: &Shared) -> ! {
    let (detail, hint) = no_lease(shared);
    let message = "cannot commit because this node does not hold the primary's lease".to_owned();
    report::raise_fenced(message, &detail, &hint)
}

/// WARNING: the commit passes only because `pgraft.fence` is off.
pub(super) fn warn_that_fence_is_off(shared: &Shared, verdict: Verdict) {
    let detail = match verdict {
        Verdict::Refuse => {
            let (reason, detail) = primary(shared);
            format!("In the cluster, {reason}. {detail}")
        }
        _ => no_lease(shared).0,
    };
    let message = "pgraft.fence is off: committing although this node may not be the primary";
    report::warn(message, detail.trim_end());
}

/// The reason why this node is not the primary, and a detail with the primary's address.
pub(super) fn primary(shared: &Shared) -> (String, String) {
    let id = shared.page().primary_id();
    let View { site, members, .. } = shared.page().view().unwrap_or_default();
    if site.follows() {
        return ("this cluster is a standby site".to_owned(), String::new());
    }
    if id == 0 || id == shared.page().node_id() {
        return ("this node is not the primary".to_owned(), String::new());
    }
    let known = members.iter().find(|member| member.id == id && !member.pg_address.is_empty());
    let detail = known.map(|member| {
        format!("The server of node \"{}\" listens at {}.", member.name, member.pg_address)
    });
    (format!("node {id} is the primary"), detail.unwrap_or_default())
}

/// The reason why this node has no lease, as a detail, and a hint.
fn no_lease(shared: &Shared) -> (String, String) {
    let page = shared.page();
    let view = page.view().unwrap_or_default();
    if page.worker_pid().is_none() {
        return ("The pgraft worker is not running.".to_owned(), format!("{RETRY} {USE_ALONE}"));
    }
    let stopped = "Consensus is not running on this node";
    match view.state {
        NodeState::Stopped => {
            (format!("{stopped}."), format!("Run SELECT pgraft_start(). {USE_ALONE}"))
        }
        NodeState::Error => (format!("{stopped}: {}.", view.last_error), USE_ALONE.to_owned()),
        NodeState::Removed => (
            "This node was removed from its cluster.".to_owned(),
            format!("Run SELECT pgraft_stop(). {USE_ALONE}"),
        ),
        NodeState::Forming | NodeState::Joining | NodeState::Member => {
            (no_lease_while_running(shared, &view), RETRY.to_owned())
        }
    }
}

fn no_lease_while_running(shared: &Shared, view: &View) -> String {
    let page = shared.page();
    let now_ns = sys::now_boottime_ns();
    if !page.is_fresh(now_ns) {
        return match page.heartbeat_age_ns(now_ns) {
            Some(ns) => format!("Consensus has not responded for {} ms.", ns / 1_000_000),
            None => "Consensus has just started on this node.".to_owned(),
        };
    }
    if view.state != NodeState::Member {
        return "This node is not a member of its cluster yet.".to_owned();
    }
    if !view.has_quorum {
        return "This node cannot reach a majority of the cluster.".to_owned();
    }
    match page.primary_id() {
        0 => "The cluster has no primary yet.".to_owned(),
        id if id == view.node_id => {
            "A switchover is in progress, or this node has lost the leadership.".to_owned()
        }
        id => format!("As far as this node knows, node {id} is the primary."),
    }
}
