//! The lines in the server's log about elections, snapshots and changes of the cluster.

use crate::calendar::iso8601;
use crate::cluster::Applied;
use crate::lsn::Lsn;
use crate::raft::Note;

/// Logs an event of the Raft core.
pub(super) fn log_note(note: &Note) {
    match note {
        Note::Campaign { term, pre_vote: true } => {
            log::debug!("asking whether an election in term {} can be won", term.0);
        }
        Note::Campaign { term, pre_vote: false } => log::info!("campaigning in term {}", term.0),
        Note::BecameLeader { term, .. } => {
            log::info!("this node is the leader in term {}", term.0);
        }
        Note::FollowsLeader { term, leader } => {
            log::info!("node {leader} is the leader in term {}", term.0);
        }
        Note::SteppedDown { term, why } => {
            log::info!("no longer the leader, term is {}: {why}", term.0);
        }
        Note::VoteRefused { candidate, term, why } => {
            log::debug!("refused node {candidate} a vote in term {}: {why}", term.0);
        }
        Note::SendsSnapshot { to, last } => {
            log::info!("sending node {to} a snapshot up to log entry {}", last.index.0);
        }
        Note::SentSnapshot { to, last } => {
            log::info!("node {to} has the snapshot up to log entry {}", last.index.0);
        }
        Note::DamagedSnapshot { leader, last } => log::warn!(
            "the snapshot up to log entry {} from node {leader} was damaged on the way; requesting \
             it again",
            last.index.0
        ),
        Note::Contradiction { leader, index } => log::error!(
            "ignoring a message of node {leader}, which contradicts committed log entry {}: this \
             node or that one lost data",
            index.0
        ),
        Note::ForgotEntries { node, acknowledged, holds } => log::error!(
            "node {node} lost log entries that it had acknowledged (up to {}, has {}); remove it, \
             wipe its raft_data_dir and add it again",
            acknowledged.0,
            holds.0
        ),
    }
}

/// Logs the effect of a log entry.
pub(super) fn log_applied(applied: &Applied, cluster_id: &str) {
    match applied {
        Applied::Nothing | Applied::Stored { .. } | Applied::SiteChanged => {}
        Applied::Formed => log::info!("cluster \"{cluster_id}\" is formed"),
        Applied::Added(node) => log::info!("node {node} was added as a learner"),
        Applied::Promoted(node) => log::info!("node {node} is a voter now"),
        Applied::Removed(node) => log::info!("node {node} was removed from the cluster"),
        Applied::Updated(node) => log::debug!("the record of node {node} was updated"),
        Applied::PrimaryNamed(primary) => log::info!(
            "node {} is to be the primary, epoch {}, timeline {}",
            primary.node,
            primary.epoch,
            primary.timeline
        ),
        Applied::ForkKnown { timeline, fork } => log::info!(
            "timeline {timeline} begins at the end of timeline {}, at {}",
            fork.timeline,
            Lsn(fork.ends)
        ),
        Applied::Paused(true) => log::info!("automatic failover is paused"),
        Applied::PausedUntil(unix_ms) => {
            log::info!("automatic failover is paused until {}", iso8601(*unix_ms))
        }
        Applied::Paused(false) => log::info!("automatic failover is resumed"),
        Applied::Synchronous(true) => log::info!("commits wait for a majority"),
        Applied::Synchronous(false) => log::info!("commits no longer wait for a majority"),
        Applied::Ruled(rule) if rule.needed == 0 => {
            log::warn!("only the primary is known to have all commits")
        }
        Applied::Ruled(rule) => {
            let nodes: Vec<String> = rule.standbys.iter().map(ToString::to_string).collect();
            let but = match rule.loss_ms {
                0 => String::new(),
                ms => format!(", except for those of the last {ms} ms"),
            };
            log::info!("commits are on {} of the standbys {}{but}", rule.needed, nodes.join(", "));
        }
        Applied::SiteIs(role) => log::info!("the role of this site is \"{}\" now", role.name()),
        Applied::Configured(names) => {
            log::info!("settings of the cluster changed: {}", names.join(", "))
        }
        Applied::Rejected(node, why) => {
            log::warn!(
                "a change of settings was taken back, because it failed on node {node}: {why}"
            )
        }
        Applied::Upgraded(version) => {
            log::info!("all members support pgraft {version}, and the cluster version is raised")
        }
    }
}
