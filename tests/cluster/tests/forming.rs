//! Forming a cluster, elections, and changes of the members.

use std::time::Duration;

use pgraft_cluster::check::{SOON, await_state, await_voters, equal, expect, leader_among};
use pgraft_cluster::{Cluster, Node, Options, Status, Stop, holds_for, wait_for, with};

#[test]
fn three_nodes_form_and_elect_one_leader() {
    with(Cluster::form("three-nodes", Options::default()), |cluster| {
        let (leader, term) = cluster.leader()?;
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])?;
        for node in cluster.nodes() {
            let mut session = node.session()?;
            let is_leader = session.is_true("SELECT pgraft_is_leader()")?;
            equal(is_leader, node.id() == leader, "pgraft_is_leader()")?;
            let leader_seen = session.value("SELECT pgraft_get_leader()")?;
            equal(leader_seen, Some(leader.to_string()), "pgraft_get_leader()")?;
            let term_seen = session.value("SELECT pgraft_get_term()")?;
            equal(term_seen, Some(term.to_string()), "pgraft_get_term()")?;
            wait_for("the node is healthy", SOON, || {
                Ok(node.session()?.is_true("SELECT pgraft_is_healthy()")?.then_some(()))
            })?;
            let standby = session.is_true("SELECT pg_is_in_recovery()")?;
            equal(standby, node.id() != 1, "nodes 2 and 3 are standbys")?;
        }
        Ok(())
    });
}

#[test]
fn a_single_node_grows_to_a_cluster_by_two_calls_in_a_row() {
    with(Cluster::prepare("from-one", Options::calm()), |cluster| {
        cluster.node(1).configure_pgraft(&[], false, &Options::calm().pgraft)?;
        cluster.start_all()?;
        cluster.create_extension()?;
        let mut session = cluster.node(1).session()?;
        session.run("SELECT pgraft_init()")?;
        session.run("SELECT pgraft_start()")?;
        wait_for("node 1 leads alone", SOON, || {
            Ok(cluster.node(1).session()?.is_true("SELECT pgraft_is_leader()")?.then_some(()))
        })?;
        holds_for("the only node keeps its lease", Duration::from_secs(3), || {
            Ok(session.is_true("SELECT pgraft_is_leader()")?)
        })?;
        // The calls succeed although consensus does not run on these nodes yet.
        for id in [2, 3] {
            let address = cluster.node(id).raft_address();
            let add = format!("SELECT pgraft_add_node('{address}', {id})");
            expect(session.is_true(&add)?, || format!("node {id} was not added"))?;
        }
        expect(session.is_true("SELECT pgraft_is_leader()")?, || "no longer leader".to_owned())?;
        for id in [2, 3] {
            let mut session = cluster.node(id).session()?;
            session.run("SELECT pgraft_init()")?;
            session.run("SELECT pgraft_start()")?;
        }
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])?;
        equal(cluster.leader()?.0, 1, "the leader")
    });
}

#[test]
fn a_fourth_node_is_added_and_removed_through_a_follower() {
    with(Cluster::form("fourth", Options::default()), |cluster| {
        let id = cluster.add_node()?;
        cluster.node_mut(id).start()?;
        let fourth = cluster.node(id);
        let mut session = fourth.session()?;
        session.run("SELECT pgraft_init()")?;
        session.run("SELECT pgraft_start()")?;
        await_state(fourth, "joining")?;

        let (leader, _) = leader_among(cluster, &[1, 2, 3])?;
        let follower = if leader == 1 { 2 } else { 1 };
        let mut session = cluster.node(follower).session()?;
        let address = fourth.raft_address();
        let add = format!("SELECT pgraft_add_node('{address}', 4)");
        expect(session.is_true(&add)?, || "not added".to_owned())?;
        await_voters(cluster, &[1, 2, 3, 4], &[1, 2, 3, 4])?;
        cluster.leader()?;

        // Another address with the same id is refused.
        let error = session.error("SELECT pgraft_add_node('127.0.0.1:1', 4)")?;
        equal(error.sqlstate.as_deref(), Some("42710"), &error.message)?;

        expect(session.is_true("SELECT pgraft_remove_node(4)")?, || "not removed".to_owned())?;
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])?;
        await_state(fourth, "removed")?;
        expect(!fourth.session()?.is_true("SELECT pgraft_is_leader()")?, || "leads".to_owned())?;

        session.notices();
        let again = session.value("SELECT pgraft_remove_node(4)")?;
        equal(again.as_deref(), Some("f"), "removing an unknown node")?;
        expect(!session.notices().is_empty(), || "no notice about an unknown node".to_owned())
    });
}

#[test]
fn a_killed_leader_is_replaced_and_comes_back_as_follower() {
    with(Cluster::form("killed-leader", Options::default()), |cluster| {
        let (old, term) = cluster.leader()?;
        cluster.node_mut(old).kill();
        let (new, later) = cluster.leader_after(term, SOON)?;
        expect(new != old, || format!("node {old}, which is down, leads in term {later}"))?;

        // After a restart the node continues without pgraft_start(), and the leader does not
        // change.
        cluster.node_mut(old).start()?;
        let (now, _) = cluster.leader()?;
        expect(now != old, || "the killed node leads again at once".to_owned())?;
        equal(Status::of(cluster.node(old))?.get("raft_role"), "follower", "its role")?;
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])
    });
}

#[test]
fn a_cluster_forms_again_after_all_servers_were_stopped() {
    with(Cluster::form("all-stopped", Options::default()), |cluster| {
        let (_, term) = cluster.leader()?;
        cluster.stop_all(Stop::Fast)?;
        cluster.start_all()?;
        let (_, later) = cluster.leader()?;
        expect(later > term, || format!("term {term}, then {later}"))?;
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])
    });
}

#[test]
fn without_a_majority_there_is_no_leader() {
    with(Cluster::form("no-majority", Options::default()), |cluster| {
        let (leader, _) = cluster.leader()?;
        for id in (1..=3).filter(|id| *id != leader) {
            cluster.node(id).pause();
        }
        let mut session = cluster.node(leader).session()?;
        wait_for("the leader without followers steps down", SOON, || {
            Ok((!session.is_true("SELECT pgraft_is_leader()")?).then_some(()))
        })?;
        wait_for("the node knows no leader", SOON, || {
            Ok((session.value("SELECT pgraft_get_leader()")?.as_deref() == Some("0")).then_some(()))
        })?;
        expect(!session.is_true("SELECT pgraft_is_healthy()")?, || "healthy?".to_owned())?;
        cluster.nodes().iter().for_each(Node::resume);
        cluster.leader().map(|_| ())
    });
}
