//! Changes of settings that an operator may make by mistake. pgraft restores its own settings in
//! PostgreSQL. Those in pgraft.conf are restored after the faults.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use crate::random::Random;
use crate::{Cluster, Failure, Node, Result, wait_for};

use super::strike::begin;

const RESET_NAMES: [&str; 2] = [
    "ALTER SYSTEM RESET synchronous_standby_names",
    "ALTER SYSTEM SET synchronous_standby_names = ''",
];
/// Not much longer than the leases, which last 300 ms. The default is 1 s.
const SHORT_TIMEOUT_MS: [u64; 2] = [300, 500];
/// The deadline for a switchover. An idle machine needs less than a second.
const MOVED_AT_MOST: Duration = Duration::from_secs(5);

/// Removes the names of the synchronous standbys.
pub(super) fn reset_names(node: &Node, random: &mut Random) {
    begin(node, &[random.pick(&RESET_NAMES), "SELECT pg_reload_conf()"]);
}

/// Removes all settings that pgraft has made.
pub(super) fn reset_all(node: &Node) {
    begin(node, &["ALTER SYSTEM RESET ALL", "SELECT pg_reload_conf()"]);
}

/// Makes node `id` the primary, with another `synchronous_mode` than the other nodes have.
pub(super) fn move_to_other_mode(cluster: &Cluster, id: u32, primary: u32) -> Result<()> {
    const OFF: &str = "synchronous_mode = off\n";
    let node = cluster.node(id);
    let is_off = node.pgraft_conf_with(&[])?.contains(OFF);
    change(node, "synchronous_mode", if is_off { "quorum" } else { "off" })?;
    node.reload();
    begin(cluster.node(primary), &[&format!("SELECT pgraft_transfer_leadership({id})")]);
    // The condition of the round may prevent it.
    let _ =
        wait_for("it is the primary", MOVED_AT_MOST, || Ok(node.is_open_primary().then_some(())));
    Ok(())
}

/// Kills the server, which will start with a shorter election timeout than the other nodes have.
pub(super) fn shorten_timeout(node: &mut Node, random: &mut Random) -> Result<()> {
    let timeout_ms = random.between(SHORT_TIMEOUT_MS[0], SHORT_TIMEOUT_MS[1]);
    change(node, "raft_election_timeout_ms", &timeout_ms.to_string())?;
    node.kill_all();
    Ok(())
}

/// The file that keeps the former pgraft.conf.
fn former_conf(node: &Node) -> PathBuf {
    node.conf_file().with_extension("conf.former")
}

fn change(node: &Node, key: &str, value: &str) -> Result<()> {
    let former = former_conf(node);
    if !former.exists() {
        node.account.write_file(&former, &node.pgraft_conf_with(&[])?)?;
    }
    node.write_pgraft_conf(&node.pgraft_conf_with(&[(key, value)])?)
}

/// Restores the node's pgraft.conf.
pub(super) fn restore(node: &Node) -> Result<()> {
    match fs::rename(former_conf(node), node.conf_file()) {
        Ok(()) => node.reload(),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(Failure::while_doing("restore pgraft.conf")(error)),
    }
    Ok(())
}
