//! Votes without a server: a witness, and ramd as the stand-in for a server that is down.

use std::time::Duration;

use pgraft_cluster::check::{
    ASYNCHRONOUS, REPAIRED, SOON, await_did, await_streams, await_value, equal, expect,
};
use pgraft_cluster::clock::now_ns;
use pgraft_cluster::writer::{Kind, Pace, Writers};
use pgraft_cluster::{Cluster, Failure, Options, Ramd, Result, holds_for, http, repetitions, with};

const QUORUM: &str = "synchronous_mode = quorum\n";

fn formed(name: &str, witness: bool, pgraft: &str) -> Result<Cluster> {
    let nodes = if witness { 2 } else { 3 };
    Cluster::form_with_table(
        name,
        Options {
            nodes,
            witness,
            failover: true,
            metrics: true,
            pgraft: pgraft.to_owned(),
            ..Options::default()
        },
    )
}

/// Kills the machine of the primary, and then each other one, while clients write.
fn survives_each_loss(name: &str, witness: bool, pgraft: &str) {
    with(formed(name, witness, pgraft), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let writers = Writers::start(cluster, cluster.node(1), &[Kind::Insert], Pace::default())?;
        let mut primary = 1;
        // Node 1 is first the primary, and then a standby. Node 3 may be the witness.
        for lost in [1, 1, 3, 2].into_iter().take(repetitions(2 + usize::from(witness), 4)) {
            writers.ledger().await_commit(primary, SOON)?;
            let mut ramd = ramds.get_mut(lost as usize - 1);
            ramd.iter_mut().for_each(|ramd| ramd.kill());
            cluster.node_mut(lost).kill_all();
            primary = cluster.primary_after(lost)?;
            cluster
                .node(primary)
                .await_output(&["status"], &format!("node{lost} is unreachable"))?;
            writers.ledger().await_commit(primary, SOON)?;
            match ramd {
                Some(ramd) => *ramd = cluster.node(lost).start_ramd()?,
                None => cluster.node(lost).start_witness()?,
            }
            cluster.await_streaming(primary, REPAIRED)?;
            cluster.node(primary).await_healthy_cluster()?;
        }
        let verdict = writers.stop()?.compare(cluster.node(primary))?;
        expect(
            verdict.is_one_history() && (pgraft == ASYNCHRONOUS || verdict.lost.is_empty()),
            || format!("{verdict:?}"),
        )
    });
}

#[test]
fn two_servers_and_a_witness_survive_each_loss() {
    survives_each_loss("pair", true, "");
}

#[test]
fn two_synchronous_servers_and_a_witness_survive_each_loss() {
    survives_each_loss("pair-quorum", true, QUORUM);
}

#[test]
fn three_asynchronous_servers_survive_each_loss() {
    survives_each_loss("three", false, ASYNCHRONOUS);
}

#[test]
fn three_synchronous_servers_survive_each_loss() {
    survives_each_loss("three-quorum", false, QUORUM);
}

#[test]
fn a_witness_is_shown_and_has_neither_a_slot_nor_a_role() {
    with(
        formed("witness", true, "synchronous_mode = quorum\nsynchronous_mode_strict = on\n"),
        |cluster| {
            let _ramds = cluster.start_healthy("")?;
            let (primary, witness) = (cluster.node(1), cluster.node(3));
            primary.await_output(&["status"], "node3  witness")?;
            await_value(
                primary,
                "SELECT pg_role FROM pgraft_get_nodes() WHERE node_id = 3",
                "witness",
            )?;
            await_value(
                primary,
                "SELECT string_agg(slot_name, ' ') FROM pg_replication_slots",
                "pgraft_2",
            )?;
            for command in [
                "switchover --to node3 --yes",
                "node node3 --zone c",
                "stop node3 --yes",
                "logs 3",
                "config set --node node3 work_mem=1MB",
            ] {
                primary.await_output(&Vec::from_iter(command.split(' ')), "is a witness")?;
            }
            primary
                .await_output(&["stop", "node2", "--dry-run"], "commits wait until it is back")?;
            let waits = "after a failover to node2, commits would wait for node1";
            primary.await_output(&["doctor"], waits)?;
            let (_, findings) = primary.pgraftctl(&["doctor"])?;
            expect(!findings.contains("node3"), || findings.clone())?;

            let metrics = http::get(
                &format!("127.0.0.1:{}", witness.place.metrics_port.unwrap()),
                "/metrics",
            )?
            .body;
            expect(metrics.contains("pgraft_has_quorum 1"), || metrics.clone())?;
            expect(!witness.log().contains("this machine was stopped"), || witness.log())?;
            // The code of an unoptimized program is larger than that of the packaged one.
            let status =
                std::fs::read_to_string(format!("/proc/{}/status", witness.processes()[0].pid))
                    .unwrap();
            let kb = status
                .split("RssAnon:")
                .nth(1)
                .and_then(|rest| rest.split_whitespace().next()?.parse::<u32>().ok());
            expect(kb.is_some_and(|kb| kb < 5000), || status.clone())
        },
    );
}

#[test]
fn the_last_server_accepts_writes_while_the_other_machines_live() {
    with(formed("last-server", false, ""), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let last = cluster.node(3);
        for name in ["node2", "node1"] {
            let said = last.change(&["stop", name, "--yes"])?;
            expect(!said.contains("WARNING"), || said.clone())?;
        }
        equal(cluster.primary_after_within(1, SOON)?, 3, "the primary")?;
        cluster.node(1).await_output(&["status"], "Writes OK on node3")?;

        ramds[..2].iter_mut().for_each(Ramd::kill);
        last.await_output(&["status"], "no majority")?;
        holds_for("nobody writes", Duration::from_secs(1), || Ok(!last.is_open_primary()))?;
        ramds[0] = cluster.node(1).start_ramd()?;
        last.await_output(
            &["history"],
            "s, because no majority of the nodes could reach each other",
        )
    });
}

#[test]
fn without_a_stand_in_commands_warn_and_the_repair_waits() {
    with(formed("no-stand-in", false, ""), |cluster| {
        let mut ramds = cluster.start_healthy("stand_in_enabled = false")?;
        cluster.kill_node(&mut ramds[2]);
        let old = cluster.node(1);
        for command in [["stop", "node2"], ["restart", "node2"], ["switchover", "--to=node2"]] {
            old.await_output(&command, "ends the majority")?;
        }
        old.change(&["switchover", "--yes"])?;
        old.await_output(&["status", "--json"], "the primary needs the vote of this server")?;
        equal(cluster.primary_after(1)?, 2, "the primary")?;
        ramds[2] = cluster.node(3).start_ramd()?;
        cluster.await_streaming(2, REPAIRED)
    });
}

#[test]
fn a_former_primary_without_further_wal_needs_no_rewind() {
    with(formed("no-rewind", false, ""), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        // PostgreSQL writes a record every 15 s, which may come just after the switchover.
        for (rows, (old, new)) in (1..).zip([(1, 2), (2, 3), (3, 1)]) {
            cluster.node(old).session()?.run("INSERT INTO t VALUES (1)")?;
            cluster.node(old).change(&["switchover", "--to", &new.to_string(), "--yes"])?;
            cluster.node(new).session()?.run("INSERT INTO t VALUES (2)")?;
            await_value(cluster.node(old), "SELECT sum(a) FROM t", &(3 * rows).to_string())?;
            if cluster.node(old).ramd_did("rewind", "") == 0 {
                return await_did(cluster.node(old), "demote", "ok");
            }
            cluster.node(new).await_healthy_cluster()?;
        }
        Err(Failure::new("each former primary was rewound"))
    });
}

#[test]
fn a_switchover_of_a_large_database_stops_writes_no_longer_with_one_machine_down() {
    with(formed("large", false, "raft_election_timeout_ms = 2000\n"), |cluster| {
        let mut session = cluster.node(1).session()?;
        // One row on each page keeps the WAL small.
        session.run("CREATE TABLE large (a text) WITH (fillfactor = 10)")?;
        let pages = repetitions(1 << 13, 1 << 17);
        let rows = format!("SELECT repeat('x', 500) FROM generate_series(1, {pages})");
        session.run(&format!("INSERT INTO large {rows}"))?;
        cluster.await_streaming(1, REPAIRED)?;
        let mut ramds = cluster.start_healthy("")?;
        let writers = Writers::start(cluster, cluster.node(1), &[Kind::Insert], Pace::default())?;
        let longest_pause_ms = |cluster: &Cluster, old: u32, new: u32| {
            // With this slot, the server is rewound in any case.
            let create = format!("SELECT pg_create_physical_replication_slot('kept_{old}')");
            cluster.node(old).session()?.run(&create)?;
            // The nodes share a disk, on which their gigabytes would delay each write of a Raft
            // log.
            for id in [old, new] {
                cluster.node(id).session()?.run("CHECKPOINT")?;
            }
            rustix::fs::syncfs(std::fs::File::open(cluster.folder()).unwrap()).unwrap();
            let began_ns = now_ns();
            writers.ledger().await_commit(old, SOON)?;
            cluster.node(old).change(&["switchover", "--to", &new.to_string(), "--yes"])?;
            await_did(cluster.node(old), "rewind", "ok")?;
            await_streams(cluster.node(old), cluster.node(new))?;
            writers.ledger().await_commit(new, SOON)?;
            let times: Vec<u64> = writers
                .ledger()
                .acks()
                .iter()
                .map(|ack| ack.acked_ns)
                .filter(|at| *at > began_ns)
                .collect();
            Result::Ok(times.windows(2).map(|pair| (pair[1] - pair[0]) / 1_000_000).max().unwrap())
        };
        let all_up = longest_pause_ms(cluster, 1, 2)?;
        cluster.kill_node(&mut ramds[2]);
        let one_down = longest_pause_ms(cluster, 2, 1)?;
        println!("no commit for {all_up} ms with all machines, and {one_down} ms with one down");
        expect(one_down < all_up + 1000, || format!("{one_down} ms, instead of {all_up} ms"))
    });
}

#[test]
fn dry_runs_know_that_the_witness_or_the_standby_is_lost() {
    with(formed("votes-dry", true, ""), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        cluster.node_mut(3).kill_all();
        let node = cluster.node(1);
        node.await_output(&["remove", "2", "--dry-run"], "without a quorum")?;
        node.change(&["stop", "2", "--yes"])?;
        node.await_output(&["restart", "1", "--dry-run"], "no standby can take over")
    });
}
