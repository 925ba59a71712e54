//! Checks and waits that most tests share.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use crate::{Cluster, Failure, Node, Process, Result, SqlError, Status, wait_for};

/// The deadline for events that take less than a second on an idle machine. A busy machine may need
/// much longer. It ends before PostgreSQL's timeouts for replication, which could hide a fault.
pub const SOON: Duration = Duration::from_secs(50);
/// The deadline for what may need a rewind or a copy, with starts and pauses, on a busy machine.
pub const REPAIRED: Duration = Duration::from_secs(90);

/// Fails with the message in `what` unless the condition holds. Unlike a panic, it keeps the logs.
pub fn expect(holds: bool, what: impl FnOnce() -> String) -> Result<()> {
    if holds { Ok(()) } else { Err(Failure::new(what())) }
}

/// Fails unless both values are equal.
pub fn equal<T: PartialEq + Debug>(left: T, right: T, what: &str) -> Result<()> {
    expect(left == right, || format!("{what}: {left:?} is not {right:?}"))
}

/// Fails unless the error has this SQLSTATE and contains each of the texts.
pub fn is_error(error: &SqlError, sqlstate: &str, says: &[&str]) -> Result<()> {
    let text = error.to_string();
    expect(error.sqlstate.as_deref() == Some(sqlstate), || format!("{sqlstate} wanted: {text}"))?;
    let missing = says.iter().find(|part| !text.contains(**part));
    expect(missing.is_none(), || format!("{missing:?} is not in: {text}"))
}

/// Waits for a process of the server whose title contains `title`.
pub fn await_process(node: &Node, title: &str) -> Result<Process> {
    wait_for(&format!("node {} has a {title}", node.id()), SOON, || {
        Ok(node.processes().into_iter().find(|process| process.title().contains(title)))
    })
}

/// Waits until the node's status fulfills the condition `is`, which `what` describes.
pub fn await_status(node: &Node, what: &str, is: impl Fn(&Status) -> bool) -> Result<Status> {
    wait_for(&format!("node {}: {what}", node.id()), SOON, || {
        let status = Status::of(node)?;
        match is(&status) {
            true => Ok(Some(status)),
            false => Err(Failure::new(format!("{status:?}"))),
        }
    })
}

/// Waits until the node shows this state.
pub fn await_state(node: &Node, state: &str) -> Result<Status> {
    await_status(node, &format!("its state is {state}"), |status| status.get("state") == state)
}

/// Waits until `last_error` in the node's status contains `part`.
pub fn await_trouble(node: &Node, part: &str) -> Result<Status> {
    let what = format!("its last_error says \"{part}\"");
    await_status(node, &what, |status| status.get("last_error").contains(part))
}

/// The ids of the members, or of the voters, as the node knows them.
pub fn members(node: &Node, voters: bool) -> Result<BTreeSet<u32>> {
    let sql = format!("SELECT node_id FROM pgraft_get_nodes() WHERE voter OR NOT {voters}");
    let rows = node.session()?.rows(&sql)?;
    Ok(rows.iter().filter_map(|row| row[0].as_deref()?.parse().ok()).collect())
}

/// Waits until the voters are exactly `ids` on each of the nodes `on`.
pub fn await_voters(cluster: &Cluster, ids: &[u32], on: &[u32]) -> Result<()> {
    let wanted: BTreeSet<u32> = ids.iter().copied().collect();
    for id in on {
        let what = format!("node {id} has the voters {ids:?}");
        wait_for(&what, SOON, || Ok((members(cluster.node(*id), true)? == wanted).then_some(())))
            .map_err(|failure| Failure::new(format!("{failure}\n{}", cluster.table())))?;
    }
    Ok(())
}

/// Waits until these nodes agree on another leader than `old` in a later term.
pub fn next_leader_among(
    cluster: &Cluster,
    ids: &[u32],
    (old, term): (u32, u64),
) -> Result<(u32, u64)> {
    wait_for(&format!("nodes {ids:?} agree on a leader after node {old}"), SOON, || {
        let agreed = crate::leader_of(ids.iter().map(|id| cluster.node(*id)))?;
        Ok(agreed.filter(|(next, later)| *next != old && *later > term))
    })
    .map_err(|failure| Failure::new(format!("{failure}\n{}", cluster.table())))
}

/// Waits until these nodes agree on a leader. Returns it and its term.
pub fn leader_among(cluster: &Cluster, ids: &[u32]) -> Result<(u32, u64)> {
    wait_for(&format!("nodes {ids:?} agree on a leader"), SOON, || {
        crate::leader_of(ids.iter().map(|id| cluster.node(*id)))
    })
    .map_err(|failure| Failure::new(format!("{failure}\n{}", cluster.table())))
}

/// Waits until node 1 is the primary and all others stream from it, and creates a table.
pub fn ready(cluster: &Cluster) -> Result<()> {
    cluster.await_primary(SOON)?;
    let mut session = cluster.node(1).session()?;
    wait_for("a table", SOON, || Ok(session.run("CREATE TABLE t (a int)").ok()))?;
    cluster.await_streaming(1, SOON)?;
    await_version(cluster.node(1))?;
    cluster.await_mode(1, SOON)
}

/// Waits until the history of the node's ramd has the action `what` with `part` in its line.
pub fn await_did(node: &Node, what: &str, part: &str) -> Result<()> {
    wait_for(&format!("node {}: {what}: {part}", node.id()), REPAIRED, || {
        match node.ramd_did(what, part) {
            0 => Err(Failure::new(node.ramd_history().join("\n"))),
            _ => Ok(Some(())),
        }
    })
}

/// The line of pgraft.conf for tests in which a failover gives up commits, or might do so.
pub const ASYNCHRONOUS: &str = "synchronous_mode = off\n";

/// The other nodes of a cluster with nodes 1 to 3.
pub fn others(id: u32) -> [u32; 2] {
    match id {
        1 => [2, 3],
        2 => [1, 3],
        _ => [1, 2],
    }
}

/// Waits until the node's log contains `part`, and returns its position.
pub fn await_log(node: &Node, part: &str) -> Result<usize> {
    wait_for(&format!("node {} logs \"{part}\"", node.id()), SOON, || Ok(node.log().find(part)))
}

/// Waits until the standby streams from the primary.
pub fn await_streams(standby: &Node, primary: &Node) -> Result<()> {
    let id = standby.id();
    let sql = format!(
        "SELECT EXISTS (SELECT FROM pg_stat_replication \
         WHERE application_name = 'pgraft_{id}' AND state = 'streaming')"
    );
    wait_for(&format!("node {id} streams from node {}", primary.id()), REPAIRED, || {
        Ok(primary.session()?.is_true(&sql)?.then_some(()))
    })
}

/// Waits until the fence of the node is closed.
pub fn await_fenced(node: &Node) -> Result<()> {
    // Opened before, to save time.
    let mut session = node.session()?;
    wait_for(&format!("node {} is fenced", node.id()), SOON, || {
        Ok(session.is_true("SELECT fenced FROM pgraft_status()")?.then_some(()))
    })
}

/// Waits until the node has a worker.
pub fn await_worker(node: &Node) -> Result<Process> {
    wait_for(&format!("node {} has a worker", node.id()), SOON, || Ok(node.worker()))
}

/// Waits until a query returns this value.
pub fn await_value(node: &Node, sql: &str, wanted: &str) -> Result<()> {
    wait_for(&format!("node {}: {sql}", node.id()), SOON, || {
        equal(node.session()?.value(sql)?.as_deref(), Some(wanted), "the value").map(Some)
    })
}

/// Stops the process of the primary that sends WAL to this standby, and returns it.
pub fn pause_sender(primary: &Node, standby: u32) -> Result<Process> {
    let sql =
        format!("SELECT pid FROM pg_stat_replication WHERE application_name = 'pgraft_{standby}'");
    let pid = primary.session()?.value(&sql)?.unwrap_or_default();
    let sender = primary.processes().into_iter().find(|process| process.pid.to_string() == pid);
    sender.inspect(|sender| sender.pause()).ok_or_else(|| Failure::new("there is no WAL sender"))
}

/// Waits until the cluster has all functions of this build, such as the stand-in.
pub fn await_version(node: &Node) -> Result<()> {
    await_value(node, "SELECT starts_with(pgraft_version(), pgraft_cluster_version())", "t")
}

/// The value of a metric without labels.
pub fn metric(node: &Node, name: &str) -> Result<f64> {
    let sql = format!("SELECT value FROM pgraft_get_metrics() WHERE metric = '{name}'");
    let value = node.session()?.value(&sql)?.unwrap_or_default();
    value.parse().map_err(|_| Failure::new(format!("{name} is \"{value}\"")))
}

/// Makes all logins to the standbys hang, until the returned session of the primary ends.
pub fn lock_catalog(primary: &Node, standbys: &[Node]) -> Result<crate::Session> {
    let mut session = primary.session()?;
    session.run("BEGIN; LOCK pg_class; SELECT pg_logical_emit_message(false, 'test', '', true)")?;
    let is_hung =
        |node: &Node| node.await_output(&["status"], &format!("node{} is hung", node.id()));
    standbys.iter().try_for_each(is_hung).map(|()| session)
}
