//! Finds the primary of a cluster, and waits for its standbys.

use std::time::{Duration, Instant};

use crate::check::{SOON, expect};
use crate::{Cluster, Failure, Node, Result, wait_for};

/// The maximum time of a failover: 5 s with default settings. An idle machine needs one second.
const FAILOVER_AT_MOST_TIMEOUTS: u32 = 5;
/// An idle machine adds a standby to the rule in 0.2 s.
const RULE_USUALLY: Duration = Duration::from_secs(5);

impl Node {
    /// Whether this server is the named primary and accepts writes.
    pub fn is_open_primary(&self) -> bool {
        let sql = "SELECT NOT pg_is_in_recovery() AND NOT coalesce(fenced, true) \
                   AND coalesce(primary_id = node_id, false) FROM pgraft_status()";
        self.session().and_then(|mut session| Ok(session.is_true(sql)?)).unwrap_or(false)
    }

    /// Whether this server is the primary and acknowledges a commit.
    fn acknowledges_commits(&self) -> Result<bool> {
        if !self.is_open_primary() {
            return Ok(false);
        }
        let mut session = self.session()?;
        // The commit may wait for a standby. The caller checks the time that it took.
        session.run(&format!("SET statement_timeout = '{} s'", SOON.as_secs()))?;
        session.run("SELECT pg_logical_emit_message(true, 'test', 'a commit')")?;
        Ok(true)
    }

    /// Whether the server is not in recovery. It may be fenced.
    pub fn is_primary(&self) -> bool {
        let sql = "SELECT NOT pg_is_in_recovery()";
        self.session().and_then(|mut session| Ok(session.is_true(sql)?)).unwrap_or(false)
    }
}

/// A primary that the Raft log names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Named {
    /// The node id.
    pub node: u32,
    /// The number of the decision.
    pub epoch: u64,
}

/// Parses `node 2 is to be the primary, epoch 3, timeline 4` at the end of a line.
fn named(line: &str) -> Option<Named> {
    let (before, after) = line.split_once(" is to be the primary, epoch ")?;
    let node = before.rsplit_once("node ")?.1.parse().ok()?;
    let epoch = after.split(',').next()?.parse().ok()?;
    Some(Named { node, epoch })
}

impl Cluster {
    /// The last primary that was named according to the logs of all servers.
    pub fn last_named(&self) -> Result<Named> {
        let of = |node: &Node| node.log().lines().filter_map(named).max_by_key(|n| n.epoch);
        let latest = self.nodes().iter().filter_map(of).max_by_key(|named| named.epoch);
        latest.ok_or_else(|| Failure::new("no primary was ever named"))
    }

    /// Waits for a primary from which all other nodes stream, and returns its id.
    pub fn settled_primary(&self, at_most: Duration) -> Result<u32> {
        let primary = self.await_primary(at_most)?;
        self.await_streaming(primary, at_most)?;
        self.await_mode(primary, at_most)?;
        Ok(primary)
    }

    /// Waits until `synchronous_mode` is in force. With the default, the rule then has each standby
    /// that streams and may confirm commits.
    pub fn await_mode(&self, primary: u32, at_most: Duration) -> Result<()> {
        const HAS_BEGUN: &str = "SELECT coalesce(last_error, '') NOT LIKE \
            '%quorum is not in force yet%' FROM pgraft_status()";
        const HAS_ALL: &str = "SELECT NOT EXISTS (\
            SELECT FROM pgraft_get_roles() JOIN pg_stat_replication \
                ON application_name = 'pgraft_' || node_id AND state = 'streaming' \
            WHERE synchronous AND coalesce(apply_delay = '0', true) \
                AND coalesce(replicate_from = 'primary', true) AND NOT confirms_commits) \
            OR EXISTS (SELECT FROM pgraft_get_config() WHERE name ~ '^synchronous_(mode|zones)') \
            OR NOT EXISTS (SELECT FROM pgraft_get_metrics() \
                WHERE metric = 'pgraft_commits_on_one_server')";
        let file = std::fs::read_to_string(self.node(primary).conf_file()).unwrap_or_default();
        let is_default = !file.lines().any(|line| line.starts_with("synchronous_"));
        wait_for("synchronous_mode is in force", at_most, || {
            let mut session = self.node(primary).session()?;
            let has_begun = session.is_true(HAS_BEGUN)?;
            Ok((has_begun && (!is_default || session.is_true(HAS_ALL)?)).then_some(()))
        })
    }

    /// Waits until a server other than `old` acknowledges a commit, and returns its id. Must be
    /// called right after `old` was lost or told to hand over. Fails after
    /// [`FAILOVER_AT_MOST_TIMEOUTS`] election timeouts.
    pub fn primary_after(&self, old: u32) -> Result<u32> {
        self.primary_after_within(old, FAILOVER_AT_MOST_TIMEOUTS * self.election_timeout())
    }

    /// Waits with another limit, for tests that delay the failover.
    pub fn primary_after_within(&self, old: u32, at_most: Duration) -> Result<u32> {
        let began = Instant::now();
        // Waits longer than the limit, so that the failure contains the actual time.
        let new = wait_for(&format!("a primary after node {old}"), at_most.max(SOON), || {
            for node in self.running().filter(|node| node.id() != old) {
                if node.acknowledges_commits()? {
                    return Ok(Some(node.id()));
                }
            }
            Ok(None)
        })
        .map_err(|failure| Failure::new(format!("{failure}\n{}", self.table())))?;
        let took = began.elapsed();
        expect(took <= at_most, || {
            format!(
                "node {new} acknowledged its first commit {:.1} s after the loss of node {old}, \
                 at most {:.1} s are allowed",
                took.as_secs_f32(),
                at_most.as_secs_f32(),
            )
        })?;
        Ok(new)
    }

    /// Waits for a primary that accepts writes, and returns its id.
    pub fn await_primary(&self, at_most: Duration) -> Result<u32> {
        wait_for("a primary", at_most, || {
            Ok(self.running().find(|node| node.is_open_primary()).map(Node::id))
        })
        .map_err(|failure| Failure::new(format!("{failure}\n{}", self.table())))
    }

    /// Waits until every other node streams from that primary and has its current WAL. By default,
    /// a standby takes over only when the rule has it, so this gives the rule some time, too.
    pub fn await_streaming(&self, primary: u32, at_most: Duration) -> Result<()> {
        let mut session = self.node(primary).session()?;
        let lsn = session.value("SELECT pg_current_wal_flush_lsn()")?.unwrap_or_default();
        let others = self.nodes().len() - 1;
        let sql = format!(
            "SELECT count(*) = {others} FROM pg_stat_replication \
             WHERE state = 'streaming' AND replay_lsn >= '{lsn}' AND application_name ~ '^pgraft_'"
        );
        wait_for(&format!("all stream from node {primary}"), at_most, || {
            Ok(session.is_true(&sql)?.then_some(()))
        })
        .map_err(|failure| Failure::new(format!("{failure}\n{}", self.table())))?;
        if self.node(primary).is_open_primary() {
            // A standby that is impaired, or that lacks pgraft, streams without counting.
            let _ = self.await_mode(primary, RULE_USUALLY);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_named_primary_is_parsed_from_a_log() {
        let line = "2026-11-27 11:51:21.945 UTC [17] pgraft LOG:  pgraft: node 12 is to be the \
                    primary, epoch 3, timeline 4";
        assert_eq!(named(line), Some(Named { node: 12, epoch: 3 }));
        assert_eq!(named("node 2 has the most WAL and becomes the primary"), None);
    }
}
