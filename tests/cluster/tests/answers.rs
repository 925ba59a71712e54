//! The tools name the state of a troubled cluster, and the next command.

use std::fs;

use pgraft_cluster::check::{await_value, equal, expect, pause_sender};
use pgraft_cluster::{Cluster, Node, Options, Result, with};

fn formed(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, ..Options::default() })
}

fn is_invalid(node: &Node, part: &str) -> Result<()> {
    let output = node.run_ramd(&["--validate"])?;
    let said = String::from_utf8_lossy(&output.stderr);
    expect(!output.status.success() && said.contains(part), || format!("{part}: {said}"))
}

#[test]
fn mistakes_in_files_are_found_before_a_failover() {
    with(formed("mistakes"), |cluster| {
        let ramds = cluster.start_healthy("")?;
        let node = cluster.node(2);
        let good = fs::read_to_string(node.conf_file()).unwrap();
        let write = |line: &str| {
            node.write_pgraft_conf(&format!("{good}\n{line}\n")).map(|()| node.reload())
        };
        for bad in ["postgresql://postgres@db1", "usr=postgres", "user=postgres, sslmode=prefer"] {
            write(&format!("replication_conninfo = \"{bad}\""))?;
            is_invalid(node, "replication_conninfo")?;
        }
        node.await_output(
            &["doctor"],
            "node2: replication_conninfo in pgraft.conf cannot be used",
        )?;
        write("replication_conninfo = \"user=nobody\"")?;
        node.await_output(&["doctor"], "node2 does not receive WAL")?;
        write("failover_max_lag = 16")?;
        node.await_output(&["doctor"], "failover_max_lag is 16 bytes")?;
        node.await_output(&["doctor"], "failover_max_lag differs")?;
        write("auto_failover_enabled = 1\nraft_election_timeout_ms = 1s")?;
        node.await_output(&["doctor"], "No problems found.")?;

        drop(ramds);
        let _ramds = cluster.start_ramds("on_promote = /no/such/program")?;
        let missing = "on_promote \"/no/such/program\" cannot be executed";
        is_invalid(node, missing)?;
        node.await_output(&["doctor"], missing)?;
        node.await_output(&["status"], &format!("Writes OK on node1\n-> node1: {missing}"))
    });
}

#[test]
fn stopped_and_frozen_nodes_are_named() {
    with(formed("stopped"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let node = cluster.node(1);
        let plan = ["switchover", "--at", "2099-07-01 03:00", "--dry-run"];
        let (_, said) = node.pgraftctl_with(&[("TZ", "Europe/Berlin")], &plan)?;
        expect(
            said.contains("2099-07-01 03:00:00 CEST") && said.contains("2099-07-01T01:00"),
            || said.clone(),
        )?;

        node.change(&["stop", "node2", "--yes"])?;
        let advice = "node2 is stopped: pgraftctl start node2\n";
        node.await_output(&["status"], &format!("Writes OK on node1\n-> {advice}"))?;
        node.await_output(&["doctor"], advice)?;
        equal(node.pgraftctl(&["doctor"])?.1.contains("shared memory"), false, "noise")?;
        let (code, said) = node.pgraftctl(&["reload", "--all"])?;
        expect(code == 1 && said.contains("is down") && !said.contains("takes over"), || {
            said.clone()
        })?;
        node.change(&["start", "node2"])?;
        node.await_healthy_cluster()?;

        ramds[2].kill();
        cluster.node(3).pause();
        node.await_output(&["history"], "node3 does not answer")?;
        cluster.node(3).resume();
        node.await_output(&["history"], "node3 answers again")
    });
}

#[test]
fn a_lost_primary_leaves_an_informed_choice_and_its_rewind_is_shown() {
    with(formed("choice"), |cluster| {
        // This pg_rewind does its work, and ends when the test removes a file.
        let bin = cluster.node(1).wrap_programs(|_, real, folder| {
            format!(
                "{} \"$@\" || exit\ncase $* in *--dry-run*) exit; esac\n\
                 while [ -e {}/hold ]; do sleep 0.1; done\n",
                real.display(),
                folder.display()
            )
        })?;
        let hold = bin.join("hold");
        fs::write(&hold, "").unwrap();
        let mut ramds =
            cluster.start_healthy(&format!("postgresql_bin_directory = {}", bin.display()))?;
        cluster.node(1).change(&["pause"])?;
        pause_sender(cluster.node(1), 2)?;
        cluster.node(1).session()?.run("INSERT INTO t SELECT generate_series(1, 1000)")?;
        await_value(cluster.node(3), "SELECT count(*) FROM t", "1000")?;
        cluster.kill_node(&mut ramds[0]);
        let node = cluster.node(2);
        for part in [
            "paused\n-> pgraftctl failover --to node3\n",
            "node3 has the most WAL",
            "node2 has WAL up to 0/",
            "loses at least",
        ] {
            node.await_output(&["status"], part)?;
        }
        node.change(&["failover", "--to", "node3", "--yes"])?;
        node.await_output(&["resume"], "done")?;
        ramds[0] = cluster.node(1).start_ramd()?;
        node.await_output(&["status"], "-> node1 is being rewound (100 %)")?;
        let (_, said) = node.pgraftctl(&["doctor"])?;
        expect(said.contains("node1 is being rewound") && !said.contains("\nnode1: "), || {
            said.clone()
        })?;
        let (code, said) = node.pgraftctl(&["switchover", "--to", "node1", "--dry-run"])?;
        expect(code == 1 && said.contains("node1 is being rewound"), || said.clone())?;
        fs::remove_file(hold).unwrap();
        node.await_healthy_cluster()
    });
}
