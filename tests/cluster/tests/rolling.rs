//! A rolling restart is a record in the Raft log, and needs neither `pgraftctl` nor one ramd.

use std::process::Child;

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{REPAIRED, await_process, equal, expect};
use pgraft_cluster::{API_TOKEN, Cluster, Failure, Node, Options, Result, wait_for, with};
use serde_json::Value;

fn formed(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, ..Options::default() })
}

fn begin(node: &Node, more: &[&str]) -> Result<Child> {
    let mut command = node.pgraftctl_command(&[&["restart", "--all", "--yes"], more].concat());
    command.spawn().map_err(Failure::while_doing("run pgraftctl"))
}

/// The record, as any node that answers has it.
fn record(cluster: &Cluster) -> Option<Value> {
    let ask = |node| Api::of(node).get_with("/api/v1/cluster/operation", Some(API_TOKEN)).ok();
    let records =
        cluster.nodes().iter().filter_map(ask).map(|it| it.body["data"]["restart"].clone());
    records.filter(|it| !it.is_null()).max_by_key(|it| it["serial"].as_u64())
}

fn starts(cluster: &Cluster) -> Vec<usize> {
    cluster.nodes().iter().map(|node| node.log().matches("starting PostgreSQL").count()).collect()
}

/// Each ramd is killed whenever the record has reached another phase.
fn survives_kills(name: &str, more: &[&str], keeps_role: bool) {
    with(formed(name), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let (before, mut command) = (starts(cluster), begin(cluster.node(2), more)?);
        let mut phases = Vec::new();
        let last = wait_for("the restart has ended", 3 * REPAIRED, || {
            let Some(now) = record(cluster) else {
                let is_early = phases.is_empty() && command.try_wait().is_ok_and(|it| it.is_some());
                assert!(!is_early, "pgraftctl has begun no restart");
                return Ok(None);
            };
            let phase = (now["done"].clone(), now["phase"].to_string());
            if now["done"] == 3 || !now["failure"].is_null() {
                return Ok(Some(now));
            } else if !phases.contains(&phase) {
                phases.push(phase);
                command.kill().and_then(|()| command.wait()).expect("a child");
                ramds.iter_mut().for_each(|ramd| ramd.kill());
                ramds = cluster.nodes().iter().map(Node::start_ramd).collect::<Result<_>>()?;
            }
            Ok(None)
        })?;
        expect(last["failure"].is_null() && phases.len() >= 3, || format!("{last} {phases:?}"))?;
        cluster.node(3).await_healthy_cluster()?;
        cluster.node(3).await_output(&["status"], "automatic failover on")?;
        let added =
            Vec::from_iter(starts(cluster).iter().zip(before).map(|(now, then)| now - then));
        // A former primary whose repair is interrupted may start once more.
        let is_once = added[1..] == [1, 1] && (added[0] == 1 || (added[0] > 1 && !keeps_role));
        expect(is_once, || format!("the servers have started {added:?} times"))?;
        equal(cluster.await_primary(REPAIRED)? == 1, keeps_role, &format!("node 1 stays: {last}"))
    });
}

#[test]
fn a_restart_with_a_switchover_survives_the_kill_of_pgraftctl_and_of_each_ramd() {
    survives_kills("rolling-kills", &[], false);
}

#[test]
fn a_restart_in_place_survives_them_too_and_ends_its_pause() {
    survives_kills("rolling-in-place", &["--in-place"], true);
}

#[test]
fn a_restart_that_waits_is_shown_excludes_another_and_can_be_canceled() {
    with(formed("rolling-cancel"), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(3));
        // A stopped process delays the shutdown of the first server.
        let slow = await_process(cluster.node(2), "background writer")?;
        slow.pause();
        let (before, mut command) = (starts(cluster), begin(cluster.node(1), &[])?);
        node.await_output(&["status"], "rolling restart: at node2, 0 of 3 done")?;
        node.await_output(
            &["restart", "3", "--in-place", "--yes"],
            "a rolling restart is running",
        )?;
        let canceled = std::thread::scope(|scope| {
            let cancel = scope.spawn(|| node.change(&["restart", "--cancel"]));
            let is_canceled = || Ok(record(cluster).filter(|it| it["is_canceled"] == true));
            let seen = wait_for("the record has the cancellation", REPAIRED, is_canceled);
            slow.resume();
            seen.and(cancel.join().expect("no panic"))
        })?;
        expect(canceled.contains("no further server"), || canceled.clone())?;
        equal(command.wait().ok().and_then(|it| it.code()), Some(1), "the exit status")?;
        node.await_output(&["restart", "--watch"], "the restart was canceled")?;
        node.await_healthy_cluster()?;
        equal(starts(cluster), vec![before[0], before[1] + 1, before[2]], "the starts")
    });
}
