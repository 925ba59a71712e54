//! Nodes that have lost their data, have the identity of another node, or were removed must not
//! vote.

use std::fs;
use std::time::{Duration, Instant};

use pgraft_cluster::check::{
    SOON, await_log, await_state, await_status, await_trouble, await_value, await_voters, equal,
    expect, is_error, leader_among, members, next_leader_among, others,
};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, Session, Status, Stop};
use pgraft_cluster::{holds_for, wait_for, with};

fn init_and_start(node: &Node) -> Result<()> {
    let mut session = node.session()?;
    session.run("SELECT pgraft_init()")?;
    Ok(session.run("SELECT pgraft_start()")?)
}

/// Waits until one of these nodes logs `part`. The node depends on which one connects first.
fn await_log_anywhere(cluster: &Cluster, ids: &[u32], part: &str) -> Result<()> {
    wait_for(&format!("one of the nodes {ids:?} logs \"{part}\""), SOON, || {
        Ok(ids.iter().any(|id| cluster.node(*id).log().contains(part)).then_some(()))
    })
}

fn term(node: &Node) -> Result<u64> {
    let value = node.session()?.value("SELECT pgraft_get_term()")?;
    Ok(value.and_then(|term| term.parse().ok()).unwrap_or(0))
}

/// Starts a fourth server with these changes in its pgraft.conf.
fn stranger(cluster: &mut Cluster, changes: &[(&str, &str)]) -> Result<u32> {
    let id = cluster.add_node()?;
    let node = cluster.node(id);
    let text = fs::read_to_string(node.conf_file()).map_err(Failure::while_doing("read it"))?;
    let lines = text.lines().map(|line| {
        let change = changes.iter().find(|(key, _)| line.starts_with(&format!("{key} =")));
        change.map_or(line.to_owned(), |(key, value)| format!("{key} = {value}"))
    });
    node.write_pgraft_conf(&(lines.collect::<Vec<_>>().join("\n") + "\n"))?;
    cluster.node_mut(id).start()?;
    init_and_start(cluster.node(id))?;
    Ok(id)
}

#[test]
fn a_wiped_node_cannot_vote_until_it_is_removed_and_added() {
    with(Cluster::form("amnesia-wiped", Options::calm()), |cluster| {
        let (leader, _) = cluster.leader()?;
        let (wiped, other) = (others(leader)[0], others(leader)[1]);
        cluster.node_mut(wiped).stop(Stop::Fast)?;
        fs::remove_dir_all(cluster.node(wiped).raft()).map_err(Failure::while_doing("wipe"))?;
        cluster.node_mut(wiped).start()?;
        await_state(cluster.node(wiped), "stopped")?;
        init_and_start(cluster.node(wiped))?;
        let status = await_trouble(cluster.node(wiped), "remove the node from the cluster")?;
        expect(status.get("state") != "member", || format!("{status:?}"))?;
        let refused = format!("not the one that joined as node {wiped}");
        await_log_anywhere(cluster, &[leader, other], &refused)?;
        equal(leader_among(cluster, &[leader, other])?.0, leader, "the leader meanwhile")?;

        // With the vote of the wiped node there would be a majority.
        cluster.node_mut(other).kill();
        let mut session = cluster.node(leader).session()?;
        wait_for("the leader without its follower steps down", SOON, || {
            Ok((!session.is_true("SELECT pgraft_is_leader()")?).then_some(()))
        })?;
        let before = term(cluster.node(leader))?;
        holds_for("no node leads with the vote of a wiped node", Duration::from_secs(4), || {
            let leads = |id| -> Result<bool> {
                Ok(cluster.node(id).session()?.is_true("SELECT pgraft_is_leader()")?)
            };
            Ok(!leads(leader)? && !leads(wiped)?)
        })?;
        equal(term(cluster.node(leader))?, before, "the term, which pre-votes do not change")?;
        cluster.node_mut(other).start()?;

        leader_among(cluster, &[leader, other])?;
        let address = cluster.node(wiped).raft_address();
        let mut session = cluster.node(other).session()?;
        // Adding the same id again does not help.
        session.run(&format!("SELECT pgraft_add_node('{address}', {wiped})"))?;
        expect(Status::of(cluster.node(wiped))?.get("state") != "member", || "member".to_owned())?;
        for call in [
            format!("pgraft_remove_node({wiped})"),
            format!("pgraft_add_node('{address}', {wiped})"),
        ] {
            expect(session.is_true(&format!("SELECT {call}"))?, || call)?;
        }
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])?;
        cluster.leader()?;
        let status = await_status(cluster.node(wiped), "no trouble", |status| {
            status.get("last_error").is_empty()
        })?;
        equal(status.get("state"), "member", "state")?;
        // Its vote counts: the cluster works without the third node.
        cluster.node_mut(other).kill();
        leader_among(cluster, &[leader, wiped]).map(|_| ())
    });
}

#[test]
fn a_second_server_with_the_id_of_a_member_is_refused() {
    with(Cluster::form("amnesia-twin", Options::calm()), |cluster| {
        let before = cluster.leader()?;
        let twin = stranger(cluster, &[("raft_node_id", "2")])?;
        await_trouble(cluster.node(twin), "another live node has this raft_node_id")?;
        expect(Status::of(cluster.node(twin))?.get("state") != "member", || "member".to_owned())?;
        await_log(cluster.node(2), "raft_node_id 2 is this node's own")?;
        let elsewhere = "another server is connected as node 2, with another raft_data_dir";
        await_log_anywhere(cluster, &[1, 3], elsewhere)?;
        equal(leader_among(cluster, &[1, 2, 3])?, before, "leader and term")?;
        for id in 1..=3 {
            equal(members(cluster.node(id), false)?, [1, 2, 3].into(), "the members")?;
            equal(Status::of(cluster.node(id))?.get("last_error"), "", "its trouble")?;
        }
        // The second server is refused even if node 2 does not run.
        cluster.node_mut(2).kill();
        await_trouble(cluster.node(twin), "not the directory that joined")?;
        leader_among(cluster, &[1, 3]).map(|_| ())
    });
}

#[test]
fn a_node_that_was_replaced_while_it_was_down_learns_of_its_removal() {
    with(Cluster::form("amnesia-replaced", Options::calm()), |cluster| {
        cluster.node_mut(3).kill();
        let leader = leader_among(cluster, &[1, 2])?.0;
        let mut session = cluster.node(leader).session()?;
        session.run("SELECT pgraft_remove_node(3)")?;
        let new = stranger(cluster, &[("raft_node_id", "3")])?;
        session
            .run(&format!("SELECT pgraft_add_node('{}', 3)", cluster.node(new).raft_address()))?;
        await_voters(cluster, &[1, 2, 3], &[1, 2, new])?;
        cluster.node_mut(3).start()?;
        await_state(cluster.node(3), "removed")?;
        equal(Status::of(cluster.node(new))?.get("state"), "member", "the successor")
    });
}

/// Of five nodes, 4 and 5 are down, and 5 is replaced. Returns the place of its successor.
fn replace_unnoticed(cluster: &mut Cluster) -> Result<u32> {
    cluster.kill_together(&[4, 5]);
    let mut session = cluster.node(leader_among(cluster, &[1, 2, 3])?.0).session()?;
    session.run("SELECT pgraft_remove_node(5)")?;
    let new = stranger(cluster, &[("raft_node_id", "5")])?;
    session.run(&format!("SELECT pgraft_add_node('{}', 5)", cluster.node(new).raft_address()))?;
    await_voters(cluster, &[1, 2, 3, 4, 5], &[1, 2, 3, new]).map(|()| new)
}

#[test]
fn a_survivor_that_has_missed_a_replacement_joins_the_recovery_of_the_new_node() {
    with(Cluster::form("amnesia-missed", Options { nodes: 5, ..Options::calm() }), |cluster| {
        let new = replace_unnoticed(cluster)?;
        cluster.kill_together(&[1, 2, 3]);
        cluster.node_mut(4).start()?;
        await_trouble(cluster.node(4), "node 5 has joined while this node was away")?;
        let error = cluster.node(4).session()?.error("SELECT pgraft_recover('{1,2,3,5}')")?;
        is_error(&error, "55000", &["node 5 answers, and has joined the cluster later"])?;
        cluster.node(new).session()?.run("SELECT pgraft_recover('{1,2,3,4}')")?;
        let add = format!("SELECT pgraft_add_node('{}', 4)", cluster.node(4).raft_address());
        wait_for(&add, SOON, || Ok(Some(cluster.node(new).session()?.run(&add)?)))?;
        await_voters(cluster, &[4, 5], &[4, new])
    });
}

#[test]
fn the_connection_of_a_replaced_node_does_not_keep_its_successor_out() {
    with(Cluster::form("amnesia-blocked", Options { nodes: 5, ..Options::calm() }), |cluster| {
        let new = replace_unnoticed(cluster)?;
        // Of the nodes that return, only the successor can then be elected.
        cluster.node_mut(1).kill();
        let put = "SELECT pgraft_kv_put('a', 'b')";
        wait_for(put, SOON, || Ok(Some(cluster.node(new).session()?.run(put)?)))?;
        cluster.kill_together(&[2, 3, new]);
        [4, 5].into_iter().try_for_each(|id| cluster.node_mut(id).start())?;
        await_status(cluster.node(4), "it reaches the former node 5", |status| {
            let error = status.get("last_error");
            error.contains("not reached") && !error.contains("node 5")
        })?;
        [1, new].into_iter().try_for_each(|id| cluster.node_mut(id).start())?;
        await_value(cluster.node(4), "SELECT pgraft_kv_get('a')", "b")
    });
}

#[test]
fn a_node_that_knows_none_of_the_present_members_is_not_recovered() {
    with(Cluster::form("amnesia-newcomers", Options::calm()), |cluster| {
        cluster.node_mut(3).kill();
        leader_among(cluster, &[1, 2])?;
        let mut session = cluster.node(1).session()?;
        for voters in [&[1, 2, 3, 4][..], &[1, 2, 3, 4, 5]] {
            let new = stranger(cluster, &[])?;
            let address = cluster.node(new).raft_address();
            session.run(&format!("SELECT pgraft_add_node('{address}', {new})"))?;
            await_voters(cluster, voters, &[1, new])?;
        }
        for (gone, voters) in [(1, &[2, 3, 4, 5][..]), (2, &[3, 4, 5])] {
            let remove = format!("SELECT pgraft_remove_node({gone})");
            wait_for(&remove, SOON, || Ok(Some(cluster.node(4).session()?.run(&remove)?)))?;
            await_voters(cluster, voters, &[4, 5])?;
            cluster.node_mut(gone).kill();
        }
        cluster.node_mut(3).start()?;
        await_trouble(cluster.node(3), "has joined while this node was away")?;
        let error = cluster.node(3).session()?.error("SELECT pgraft_recover('{1,2}')")?;
        is_error(&error, "55000", &["has joined the cluster later"])?;
        leader_among(cluster, &[4, 5]).map(drop)
    });
}

#[test]
fn initial_nodes_with_the_same_id_do_not_form_a_cluster() {
    let options = Options { nodes: 2, ..Options::default() };
    with(Cluster::prepare("amnesia-twins", options), |cluster| {
        let text = fs::read_to_string(cluster.node(2).conf_file()).unwrap_or_default();
        let same = text.replace("raft_node_id = 2", "raft_node_id = 1");
        cluster.node(2).write_pgraft_conf(&same)?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        for id in [1, 2] {
            await_trouble(cluster.node(id), "another live node has this raft_node_id")?;
            // Waiting does not help, so the state is "error" and not "forming".
            equal(Status::of(cluster.node(id))?.get("state"), "error", "state")?;
        }
        let mut session = cluster.node(1).session()?;
        session.run("SET pgraft.command_timeout = '500ms'")?;
        let error = session.error("SELECT pgraft_remove_node(7)")?;
        is_error(&error, "57P03", &["not formed", "raft_node_id"])
    });
}

#[test]
fn a_node_of_another_cluster_is_refused() {
    with(Cluster::form("amnesia-cluster-id", Options::calm()), |cluster| {
        let before = cluster.leader()?;
        let id = stranger(cluster, &[("raft_cluster_id", "other_cluster")])?;
        await_trouble(cluster.node(id), "it has another raft_cluster_id")?;
        let said = "its raft_cluster_id is \"other_cluster\", this node's is \"ram_cluster\"";
        await_log_anywhere(cluster, &[1, 2, 3], said)?;
        equal(leader_among(cluster, &[1, 2, 3])?, before, "leader and term")
    });
}

#[test]
fn a_node_of_a_separate_cluster_with_the_same_name_is_refused() {
    with(Cluster::form("amnesia-apart", Options::calm()), |cluster| {
        let before = cluster.leader()?;
        let id = stranger(cluster, &[("raft_peer_addresses", "")])?;
        wait_for("the fourth leads a cluster of its own", SOON, || {
            Ok(cluster.node(id).session()?.is_true("SELECT pgraft_is_leader()")?.then_some(()))
        })?;
        let address = cluster.node(id).raft_address();
        let mut session = cluster.node(1).session()?;
        session.run(&format!("SELECT pgraft_add_node('{address}', {id})"))?;
        let said = "another cluster that has the same raft_cluster_id";
        await_log_anywhere(cluster, &[1, 2, 3, id], said)?;
        holds_for("the clusters stay separate", Duration::from_secs(1), || {
            Ok(members(cluster.node(1), true)? == [1, 2, 3].into()
                && members(cluster.node(id), true)? == [id].into())
        })?;
        session.run(&format!("SELECT pgraft_remove_node({id})"))?;
        equal(leader_among(cluster, &[1, 2, 3])?, before, "leader and term")
    });
}

/// The numbers of sent packets and of elections of a node.
fn activity(node: &Node) -> Result<String> {
    let sql = "SELECT string_agg(metric || '=' || value, ' ' ORDER BY metric, labels::text) \
               FROM pgraft_get_metrics() WHERE metric = 'pgraft_elections_total' \
               OR (metric = 'pgraft_peer_messages_total' AND labels ->> 'direction' = 'sent')";
    Ok(node.session()?.value(sql)?.unwrap_or_default())
}

#[test]
fn a_removed_node_sends_nothing_until_it_is_added_again() {
    with(Cluster::form("amnesia-removed", Options::calm()), |cluster| {
        let (leader, at) = cluster.leader()?;
        let (gone, other) = (others(leader)[0], others(leader)[1]);
        let mut session = cluster.node(other).session()?;
        let remove = format!("SELECT pgraft_remove_node({gone})");
        expect(session.is_true(&remove)?, || "not removed".to_owned())?;
        for restarted in [false, true] {
            if restarted {
                cluster.node_mut(gone).stop(Stop::Fast)?;
                cluster.node_mut(gone).start()?;
            }
            let node = cluster.node(gone);
            let status = await_state(node, "removed")?;
            expect(status.get("last_error").contains("removed"), || format!("{status:?}"))?;
            let mut last = activity(node)?;
            wait_for("the removed node sends nothing for 3 seconds", SOON, || {
                let silent = holds_for("silence", Duration::from_secs(3), || {
                    Ok(std::mem::replace(&mut last, activity(node)?) == last)
                });
                silent.map(Some)
            })?;
            equal(leader_among(cluster, &[leader, other])?, (leader, at), "leader and term")?;
            let mut session = node.session()?;
            expect(!session.is_true("SELECT pgraft_is_leader()")?, || "leads".to_owned())?;
            expect(!session.is_true("SELECT pgraft_is_healthy()")?, || "healthy".to_owned())?;
            let error = session.error("SELECT pgraft_remove_node(9)")?;
            is_error(&error, "55000", &["this node was removed"])?;
        }
        let address = cluster.node(gone).raft_address();
        let add = format!("SELECT pgraft_add_node('{address}', {gone})");
        expect(session.is_true(&add)?, || "not added".to_owned())?;
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])?;
        equal(cluster.leader()?.0, leader, "the leader")?;

        // A removed leader commits its removal and steps down.
        let mut session = cluster.node(leader).session()?;
        let remove = format!("SELECT pgraft_remove_node({leader})");
        expect(session.is_true(&remove)?, || "the leader was not removed".to_owned())?;
        let rest = others(leader);
        let (next, _) = next_leader_among(cluster, &rest, (leader, at))?;
        await_voters(cluster, &rest, &rest)?;
        await_state(cluster.node(leader), "removed")?;
        let address = cluster.node(leader).raft_address();
        let mut session = cluster.node(next).session()?;
        session.run(&format!("SELECT pgraft_add_node('{address}', {leader})"))?;
        await_voters(cluster, &[1, 2, 3], &[1, 2, 3])
    });
}

#[test]
fn a_removal_that_would_leave_no_quorum_is_refused_unless_forced() {
    with(Cluster::form("amnesia-force", Options::default()), |cluster| {
        let (leader, _) = cluster.leader()?;
        let (away, other) = (others(leader)[0], others(leader)[1]);
        cluster.node(away).pause();
        let mut session = cluster.node(leader).session()?;
        wait_for("the leader reports the unresponsive node", SOON, || {
            let sql = format!("SELECT reachable FROM pgraft_get_nodes() WHERE node_id = {away}");
            Ok((session.value(&sql)?.as_deref() == Some("f")).then_some(()))
        })?;
        for id in [leader, other] {
            let mut session = cluster.node(leader).session()?;
            let error = session.error(&format!("SELECT pgraft_remove_node({id})"))?;
            let insist = format!("pgraft_remove_node({id}, true)");
            is_error(&error, "55000", &["without a quorum", "1 can be reached", &insist])?;
        }
        equal(members(cluster.node(leader), true)?, [1, 2, 3].into(), "the voters")?;

        // A forced removal starts, and succeeds when the missing node confirms it.
        let port = cluster.node(leader).place.pg_port;
        let asking = std::thread::spawn(move || -> Result<bool> {
            let mut session = Session::connect(port)?;
            session.run("SET pgraft.command_timeout = '30s'")?;
            Ok(session.is_true(&format!("SELECT pgraft_remove_node({other}, true)"))?)
        });
        holds_for("the removal waits for the missing node", Duration::from_secs(2), || {
            Ok(!asking.is_finished())
        })?;
        cluster.node(away).resume();
        let removed = asking.join().map_err(|_| Failure::new("the asking thread panicked"))??;
        expect(removed, || "forced, and false".to_owned())?;
        let rest = [leader, away];
        leader_among(cluster, &rest)?;
        await_voters(cluster, &rest, &rest)?;
        await_state(cluster.node(other), "removed")?;

        // One of two nodes is lost: nothing can be committed, and the request fails in time.
        let (last, _) = leader_among(cluster, &rest)?;
        let away = if last == leader { away } else { leader };
        cluster.node_mut(away).kill();
        let mut session = cluster.node(last).session()?;
        wait_for("the last node steps down", SOON, || {
            Ok((session.value("SELECT pgraft_get_leader()")?.as_deref() == Some("0")).then_some(()))
        })?;
        session.run("SET pgraft.command_timeout = '2s'")?;
        let error = session.error(&format!("SELECT pgraft_remove_node({away}, true)"))?;
        let timed_out = matches!(error.sqlstate.as_deref(), Some("40003" | "57P03"));
        expect(timed_out && error.to_string().contains(&format!("node {away}")), || {
            format!("neither state nor name: {error}")
        })
    });
}

/// Requests a change that cannot be committed, and returns the error, which must come in time.
fn refused_in_time(node: &Node, sql: &str) -> Result<pgraft_cluster::SqlError> {
    let mut session = node.session()?;
    session.run("SET pgraft.command_timeout = '1500ms'")?;
    let began = Instant::now();
    let error = session.error(sql)?;
    let took = began.elapsed();
    println!("after {took:?}: {error}");
    expect(took < SOON, || format!("{sql} took {took:?}: {error}"))?;
    Ok(error)
}

const CHANGES: [&str; 4] = [
    "SELECT pgraft_add_node('127.0.0.1:1', 5)",
    "SELECT pgraft_add_node(5, '127.0.0.1', 1)",
    "SELECT pgraft_remove_node({away})",
    "SELECT pgraft_transfer_leadership({away})",
];

#[test]
fn changes_without_a_quorum_time_out_and_name_unreachable_nodes() {
    with(Cluster::form("amnesia-no-quorum", Options::default()), |cluster| {
        let (leader, _) = cluster.leader()?;
        let rest = others(leader);
        cluster.kill_together(&rest);
        let node = cluster.node(leader);
        // While the node is still the leader, and after it has stepped down.
        let error = refused_in_time(node, "SELECT pgraft_add_node('127.0.0.1:1', 5)")?;
        let sound = matches!(error.sqlstate.as_deref(), Some("40003" | "57P03"));
        expect(sound, || format!("{error}"))?;
        wait_for("the leader steps down", SOON, || {
            Ok((!node.session()?.is_true("SELECT pgraft_is_leader()")?).then_some(()))
        })?;
        for sql in CHANGES {
            let error = refused_in_time(node, &sql.replace("{away}", &rest[0].to_string()))?;
            let text = error.to_string();
            is_error(&error, "57P03", &["could not reach a leader", "Nothing was changed"])?;
            for id in &rest {
                let name = format!("node {id} ({})", cluster.node(*id).raft_address());
                expect(text.contains(&name), || format!("no \"{name}\": {text}"))?;
            }
            expect(error.hint.is_some(), || format!("no hint: {text}"))?;
        }
        let status = await_trouble(node, "no quorum: not reached: node")?;
        equal(status.get("has_quorum"), "f", "has_quorum")?;
        // Functions that only read still work, and so does PostgreSQL.
        equal(members(node, true)?, [1, 2, 3].into(), "the members, as last known")?;
        for id in &rest {
            cluster.node_mut(*id).start()?;
        }
        cluster.leader().map(|_| ())
    });
}

#[test]
fn changes_without_a_quorum_name_unresponsive_nodes() {
    with(Cluster::form("amnesia-still", Options::default()), |cluster| {
        let (leader, _) = cluster.leader()?;
        let rest = others(leader);
        rest.iter().for_each(|id| cluster.node(*id).pause());
        let node = cluster.node(leader);
        wait_for("the leader steps down", SOON, || {
            Ok((!node.session()?.is_true("SELECT pgraft_is_leader()")?).then_some(()))
        })?;
        // Their connections stay open: the leader misses messages that it expects once a second.
        wait_for("the error names the unresponsive nodes", SOON, || {
            let text = refused_in_time(node, CHANGES[0])?.to_string();
            match rest.iter().all(|id| text.contains(&format!("node {id} ("))) {
                true => Ok(Some(())),
                false => Err(Failure::new(text)),
            }
        })?;
        cluster.nodes().iter().for_each(Node::resume);
        cluster.leader().map(|_| ())
    });
}

#[test]
fn an_election_forced_without_a_quorum_keeps_the_term() {
    with(Cluster::form("amnesia-forced", Options::default()), |cluster| {
        // On a follower, and on a leader.
        for led in [false, true] {
            let (leader, at) = cluster.leader()?;
            let asked = if led { leader } else { others(leader)[0] };
            let rest = others(asked);
            cluster.kill_together(&rest);
            let node = cluster.node(asked);
            let mut session = node.session()?;
            wait_for("there is no leader", SOON, || {
                let none = session.value("SELECT pgraft_get_leader()")?.as_deref() == Some("0");
                Ok(none.then_some(()))
            })?;
            let before = term(node)?;
            for _ in 0..2 {
                session.notices();
                let forced = session.value("SELECT pgraft_force_election()")?;
                equal(forced.as_deref(), Some("f"), "pgraft_force_election()")?;
                let notices = session.notices();
                let warned = notices.iter().any(|notice| {
                    let named =
                        rest.iter().all(|id| notice.message.contains(&format!("node {id}")));
                    notice.severity == "WARNING" && named
                });
                expect(warned, || format!("no warning that names nodes {rest:?}: {notices:?}"))?;
                // An election can be forced again after the election timeout, a second.
                holds_for("the term is the same", Duration::from_millis(1100), || {
                    Ok(term(node)? == before)
                })?;
            }
            for id in &rest {
                cluster.node_mut(*id).start()?;
            }
            let (_, later) = cluster.leader()?;
            expect(later > at, || format!("term {at}, then {later}"))?;
        }
        Ok(())
    });
}

#[test]
fn status_names_an_old_and_a_damaged_raft_directory_and_the_steps_of_the_manual_replace_it() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table("amnesia-status", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let mut reboot_after = |cluster: &mut Cluster, script: &str| -> Result<()> {
            ramds[2].terminate()?;
            cluster.node_mut(3).stop(Stop::Fast)?;
            let node = cluster.node(3);
            node.account.run("/bin/sh", &["-ec", script, &node.raft().to_string_lossy()])?;
            ramds[2] = node.start_ramd()?;
            Ok(())
        };
        reboot_after(cluster, r#"cp -a "$0" "$0.old""#)?;
        cluster.node(1).await_healthy_cluster()?;
        cluster.node(1).change(&["config", "set", "work_mem=5MB", "--yes"])?;
        await_value(cluster.node(3), "SHOW work_mem", "5MB")?;
        reboot_after(cluster, r#"rm -r "$0"; mv "$0.old" "$0""#)?;
        cluster
            .node(1)
            .await_output(&["status"], "remove the node from the cluster and add it again")?;
        reboot_after(
            cluster,
            r#"echo damage | dd of="$(ls "$0"/log/*)" bs=1 seek=100 conv=notrunc"#,
        )?;
        cluster.node(1).await_output(&["status"], "is damaged at offset")?;

        let (mut member, node) = (cluster.node(1).session()?, cluster.node(3));
        member.run("SELECT pgraft_remove_node(3)")?;
        node.session()?.run("SELECT pgraft_stop()")?;
        fs::remove_dir_all(node.raft()).map_err(Failure::while_doing("wipe"))?;
        init_and_start(node)?;
        member.run(&format!("SELECT pgraft_add_node('{}', 3)", node.raft_address()))?;
        cluster.node(1).await_healthy_cluster()
    });
}
