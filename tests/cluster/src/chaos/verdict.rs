//! The checks after each round of faults: one primary, no forbidden loss, no crash in the logs.

use super::Mode;
use crate::{Cluster, Failure, Result, Verdict};

/// The default of `failover_max_lag`.
const MAX_LAG_BYTES: u64 = 1 << 20;
/// How long an isolated primary can still commit: the default lease. The other 250 ms are for WAL
/// that is being sent, and for clients that read their clock late.
const LEASE_MS: f64 = 550.0;
/// How often a primary reports its WAL position, to which `failover_max_lag` applies.
const REPORT_MS: f64 = 1000.0;
/// How often a node stores that position.
const STORED_MS: f64 = 1500.0;

pub fn check_one_history(verdict: &Verdict) -> Result<()> {
    crate::check::expect(verdict.is_one_history(), || format!("two primaries committed: {verdict}"))
}

/// `may_lose`: the faults allow a loss in asynchronous mode. `has_restarts`: the nodes that remain
/// may know only the position that they have stored.
pub fn check_loss(verdict: &Verdict, mode: Mode, may_lose: bool, has_restarts: bool) -> Result<()> {
    let known_ms = LEASE_MS + REPORT_MS + if has_restarts { STORED_MS } else { 0.0 };
    let is_tolerable =
        mode == Mode::Async && may_lose && verdict.lost_bytes_before(known_ms) <= MAX_LAG_BYTES;
    match verdict.lost.first().filter(|_| !is_tolerable) {
        None => Ok(()),
        Some(ack) => {
            Err(Failure::new(format!("acknowledged commits are lost: {verdict}; {ack:?}")))
        }
    }
}

/// Checks the logs for messages that indicate a bug.
pub fn check_logs(cluster: &Cluster) -> Result<()> {
    const BUGS: [&str; 6] = [
        "panicked",
        "PANIC",
        "was terminated by signal 11",
        "signal 6",
        "lost log entries",
        "could not remove outdated files",
    ];
    for node in cluster.nodes() {
        let log = node.log();
        // A primary without space for WAL ends like this, and its postmaster logs the abort.
        let is_full = |l: &&str| l.contains("PANIC") && l.contains("No space left on device");
        let mut expected = log.lines().filter(is_full).count();
        for line in log.lines().filter(|l| BUGS.iter().any(|bug| l.contains(bug))) {
            if line.contains("signal 6") && expected > 0 {
                expected -= 1;
            } else if !is_full(&line) {
                return Err(Failure::new(format!("node {}: {line}", node.id())));
            }
        }
    }
    Ok(())
}
