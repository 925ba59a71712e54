//! Each change of the primary is one entry that every node has, with its cause and its loss.

use pgraft_cluster::check::{SOON, equal, expect, pause_sender};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, wait_for, with};
use serde_json::{Value, json};

/// Waits until the history of the node has so many changes of the primary, and the last one has
/// these values.
fn await_move(node: &Node, count: usize, values: Value) -> Result<()> {
    wait_for(&format!("change {count} of the primary has {values}"), SOON, || {
        let (_, text) = node.pgraftctl(&["history", "--since", "1h", "--json"])?;
        let all: Vec<Value> = serde_json::from_str(&text).unwrap_or_default();
        let moves = Vec::from_iter(all.iter().filter(|it| it["kind"] == "move"));
        let has = |(name, value): (&String, &Value)| moves[count - 1]["value"][name] == *value;
        let fits = moves.len() == count && values.as_object().into_iter().flatten().all(has);
        if fits { Ok(Some(())) } else { Err(Failure::new(text)) }
    })
}

#[test]
fn a_crash_a_lost_machine_a_cut_and_a_shutdown_are_told_apart() {
    let options = Options { failover: true, network: true, ..Options::default() };
    with(Cluster::form_with_table("history-causes", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let entry = |cause: &str| json!({ "cause": cause, "loss": "nothing", "has_ended": true });
        let ready = |cluster: &Cluster, id: u32| {
            cluster.node(id).await_healthy_cluster()?;
            cluster.await_mode(id, SOON).map(drop)
        };
        ready(cluster, 1)?;
        cluster.node_mut(1).kill_all();
        let second = cluster.primary_after_within(1, SOON)?;
        await_move(cluster.node(second), 1, entry("crash"))?;

        ready(cluster, second)?;
        cluster.isolate(second)?;
        let third = cluster.primary_after_within(second, SOON)?;
        // The loss is known without the former primary.
        await_move(cluster.node(third), 2, entry("silence"))?;
        cluster.heal()?;
        await_move(cluster.node(third), 2, entry("cut_off"))?;

        ready(cluster, third)?;
        cluster.isolate(third)?;
        cluster.kill_node(&mut ramds[third as usize - 1]);
        let fourth = cluster.primary_after_within(third, SOON)?;
        cluster.heal()?;
        ramds[third as usize - 1] = cluster.node(third).start_ramd()?;
        await_move(cluster.node(fourth), 3, entry("machine_down"))?;

        ready(cluster, fourth)?;
        cluster.node(fourth).change(&["stop", &fourth.to_string(), "--yes"])?;
        ramds[fourth as usize - 1].kill();
        let fifth = cluster.primary_after_within(fourth, SOON)?;
        await_move(cluster.node(fifth), 4, entry("shutdown"))?;
        let text = cluster.node(fifth).change(&["history"])?;
        equal(text.matches("no commits for").count(), 4, &text)?;
        let later = cluster.node(fifth).change(&["history", "--since", "2100-01-01 00:00"])?;
        equal(later.as_str(), "", "the history of the future")
    });
}

#[test]
fn a_loss_stays_at_the_top_until_it_is_acknowledged() {
    let pgraft = "synchronous_mode = off".to_owned();
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::form_with_table("history-loss", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        [2, 3].into_iter().try_for_each(|id| pause_sender(cluster.node(1), id).map(drop))?;
        let mut session = cluster.node(1).session()?;
        (1..=3).try_for_each(|row| session.run(&format!("INSERT INTO t VALUES ({row})")))?;
        cluster.kill_node(&mut ramds[0]);
        let primary = cluster.primary_after_within(1, SOON)?;
        cluster.node(primary).await_output(&["status"], "\nLOSS at ")?;

        ramds[0] = cluster.node(1).start_ramd()?;
        await_move(cluster.node(primary), 1, json!({ "loss": "some", "lost_transactions": 3 }))?;
        cluster.node(1).await_healthy_cluster()?;
        for node in cluster.nodes() {
            node.await_output(&["status"], "3 transactions were lost")?;
        }
        cluster.node(1).change(&["acknowledge"])?;
        await_move(cluster.node(primary), 1, json!({ "is_acknowledged": true }))?;
        let (_, status) = cluster.node(primary).pgraftctl(&["status"])?;
        expect(!status.contains("LOSS"), || status)
    });
}

#[test]
fn a_recovery_is_an_entry_with_an_unknown_loss() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table("history-recovery", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.kill_node(&mut ramds[2]);
        cluster.kill_node(&mut ramds[0]);
        cluster.node(2).await_output(&["recover", "--dry-run"], "node2 becomes the primary")?;
        cluster.node(2).change(&["recover", "--give-up", "node1,node3", "--yes"])?;
        await_move(cluster.node(2), 1, json!({ "cause": "recovery", "loss": "unknown" }))
    });
}

#[test]
fn a_killed_postmaster_is_a_crash_and_may_lose_the_commits_that_do_not_wait() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table("history-waiver", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let waiver = "CREATE ROLE app; ALTER ROLE app SET synchronous_commit = local";
        cluster.node(1).session()?.run(waiver)?;
        cluster.node(2).await_output(&["status"], "role app")?;
        ramds[0].kill();
        cluster.node(1).postmaster().into_iter().for_each(|postmaster| postmaster.kill());
        let primary = cluster.primary_after_within(1, SOON)?;
        await_move(cluster.node(primary), 1, json!({ "cause": "crash", "loss": "unknown" }))?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_move(cluster.node(primary), 1, json!({ "loss": "nothing" }))
    });
}
