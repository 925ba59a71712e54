//! The settings in the log reach all servers, and changes by hand are reported.

use pgraft_cluster::check::{SOON, await_log, await_value, equal, expect, is_error};
use pgraft_cluster::{Cluster, Options, Result, with};

fn formed(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, ..Options::default() })
}

fn all_have(cluster: &Cluster, name: &str, values: [&str; 3]) -> Result<()> {
    cluster
        .nodes()
        .iter()
        .zip(values)
        .try_for_each(|(node, value)| await_value(node, &format!("SHOW {name}"), value))
}

#[test]
fn settings_reach_all_servers_and_outlast_copies_and_rewinds() {
    with(formed("shared"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let node = cluster.node(2);
        node.change(&["stop", "node3", "--yes"])?;
        let text = r"it's \ 12 € # $$";
        node.change(&[
            "config",
            "set",
            "work_mem=64MB",
            "search_path=\"a b\", public",
            "TimeZone=UTC",
            &format!("shop.note={text}"),
        ])?;
        node.change(&["config", "set", "--node", "node1", "work_mem=1GB", "temp_buffers=9MB"])?;
        node.change(&["start", "node3"])?;
        all_have(cluster, "work_mem", ["1GB", "64MB", "64MB"])?;
        all_have(cluster, "shop.note", [text; 3])?;
        all_have(cluster, "search_path", ["\"a b\", public"; 3])?;
        node.await_output(&["config", "show"], "[node node1]\ntemp_buffers = '9MB'")?;
        node.await_output(&["config", "show", "--node", "node1"], "work_mem = 1GB")?;
        node.await_output(&["doctor"], "No problems found.")?;

        node.change(&["reinit", "node3", "--yes"])?;
        node.await_healthy_cluster()?;
        cluster.kill_node(&mut ramds[0]);
        cluster.primary_after(1)?;
        ramds[0] = cluster.node(1).start_ramd()?;
        let node = cluster.node(2);
        node.await_healthy_cluster()?;
        all_have(cluster, "temp_buffers", ["9MB", "8MB", "8MB"])?;
        let (code, said) = node.pgraftctl_with(
            &[("VISUAL", "sed -i -e s/64MB/32MB/ -e /search_path/d")],
            &["config", "edit"],
        )?;
        equal(code, 0, &said)?;
        node.change(&["config", "unset", "--node", "1", "work_mem"])?;
        all_have(cluster, "work_mem", ["32MB"; 3])?;
        all_have(cluster, "search_path", ["\"$user\", public"; 3])
    });
}

#[test]
fn bad_values_change_nothing_and_changes_by_hand_stay() {
    with(formed("shared-bad"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let node = cluster.node(2);
        for (setting, why) in [
            ("work_mem=lots", "invalid value"),
            ("max_connections=0", "outside the valid range"),
            ("wrok_mem=1MB", "unrecognized"),
            ("primary_conninfo=x", "cannot set"),
            ("shared_preload_libraries=", "cannot run"),
            ("synchronous_mode=yes", "auto, quorum or off"),
            ("raft_election_timeout_ms=200", "three times"),
        ] {
            for mode in ["--dry-run", "--yes"] {
                let command = ["config", "set", "temp_buffers=9MB", setting, mode];
                let (code, said) = node.pgraftctl(&command)?;
                expect(code == 1 && said.contains(why), || format!("{command:?}: {code} {said}"))?;
            }
        }
        node.change(&["config", "set", "work_mem=5MB", "synchronous_mode=quorum", "--dry-run"])?;
        await_value(node, "SELECT count(value) FROM pgraft_get_config()", "0")?;
        let mut session = cluster.node(1).session()?;
        session.run("CREATE ROLE dba")?;
        session
            .run("GRANT EXECUTE ON FUNCTION pgraft_set_config(text[], text[], int, bool) TO dba")?;
        let refused = session
            .run("SET ROLE dba; SELECT pgraft_set_config('{archive_command}'::text[], '{true}')");
        is_error(&refused.unwrap_err(), "42501", &["GRANT ALTER SYSTEM"])?;

        node.session()?.run("SELECT pgraft_set_config('work_mem', '5MB')")?;
        all_have(cluster, "work_mem", ["5MB"; 3])?;
        node.session()?.run("ALTER SYSTEM SET work_mem = '6MB'")?;
        node.reload();
        let difference = "node2: ALTER SYSTEM has set work_mem = 6MB";
        node.await_output(&["config", "set", "work_mem=7MB"], difference)?;
        node.await_output(&["doctor"], difference)?;
        all_have(cluster, "work_mem", ["7MB", "6MB", "7MB"])?;
        node.session()?.run("ALTER SYSTEM RESET work_mem")?;
        node.reload();
        all_have(cluster, "work_mem", ["7MB"; 3])
    });
}

#[test]
fn pending_restarts_raise_and_lower_max_connections() {
    with(formed("shared-restart"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let node = cluster.node(2);
        for value in ["300", "60"] {
            let said = node.change(&["config", "set", &format!("max_connections={value}")])?;
            equal(said.matches("pending restart: max_connections").count(), 3, &said)?;
            if value == "60" {
                // It starts with the value of the primary.
                node.change(&["restart", "2", "--yes"])?;
            }
            node.change(&["restart", "--pending", "--yes"])?;
            all_have(cluster, "max_connections", [value; 3])?;
            node.await_healthy_cluster()?;
        }
        equal(node.change(&["restart", "--pending"])?.trim(), "No restart is pending.", "output")
    });
}

#[test]
fn a_limit_that_was_unset_is_pending_on_servers_that_have_inherited_it() {
    const LOCKS: &str = "max_locks_per_transaction";
    with(formed("shared-inherited"), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(2));
        let default = node.session()?.value(&format!("SHOW {LOCKS}"))?.unwrap_or_default();
        node.change(&["config", "set", &format!("{LOCKS}=200")])?;
        node.change(&["restart", "--pending", "--in-place", "--yes"])?;
        node.await_healthy_cluster()?;
        node.change(&["config", "unset", LOCKS])?;
        // It starts with the value of the primary, which is in none of its files.
        node.change(&["restart", "2", "--yes"])?;
        node.await_healthy_cluster()?;
        node.change(&["switchover", "--to", "2", "--yes"])?;
        node.await_healthy_cluster()?;
        node.change(&["restart", "--pending", "--yes"])?;
        all_have(cluster, LOCKS, [default.as_str(); 3])
    });
}

#[test]
fn a_restart_of_pending_servers_fails_if_it_leaves_out_one_that_may_run() {
    with(formed("shared-absent"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let (node, restart) = (cluster.node(1), ["restart", "--pending", "--in-place", "--yes"]);
        node.change(&["stop", "node3", "--yes"])?;
        node.change(&restart)?;
        node.change(&["start", "node3"])?;
        node.await_healthy_cluster()?;
        node.change(&["config", "set", "max_connections=300"])?;
        cluster.kill_node(&mut ramds[2]);
        let node = cluster.node(1);
        node.await_output(&["status"], "node3 is unreachable")?;
        let (code, said) = node.pgraftctl(&restart)?;
        expect(code == 3 && said.contains("left out node3"), || said.clone())?;
        cluster.nodes()[..2]
            .iter()
            .try_for_each(|it| await_value(it, "SHOW max_connections", "300"))
    });
}

#[test]
fn quorum_mode_in_the_log_outlasts_a_primary_whose_file_contradicts_it() {
    let pgraft = "synchronous_mode = off\n".to_owned();
    with(
        Cluster::form_with_table(
            "shared-mode",
            Options { failover: true, pgraft, ..Options::default() },
        ),
        |cluster| {
            let mut ramds = cluster.start_healthy("")?;
            cluster.node(1).change(&[
                "config",
                "set",
                "synchronous_mode=quorum",
                "raft_election_timeout_ms=1500ms",
            ])?;
            cluster.node(1).await_output(&["status"], "every commit is on the primary and on")?;
            cluster
                .node(1)
                .await_output(&["doctor"], "node3: pgraft.conf has synchronous_mode = off")?;
            cluster.kill_node(&mut ramds[0]);
            let new = cluster.node(cluster.primary_after_within(1, SOON)?);
            await_value(
                new,
                "SELECT string_agg(sync_state, '') FROM pg_stat_replication",
                "quorum",
            )?;
            let printed =
                String::from_utf8(new.run_ramd(&["--validate", "--print"])?.stdout).unwrap();
            expect(printed.contains("\nraft_election_timeout_ms = 1500\n"), || printed.clone())
        },
    );
}

/// ramd would stop that server in the middle of the statement. A pause keeps it from doing so.
#[test]
fn the_ramd_of_a_former_primary_sends_a_change_to_the_leader() {
    with(formed("shared-former"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let (old, new) = (cluster.node(1), cluster.node(2));
        old.change(&["config", "set", "log_statement=all"])?;
        old.change(&["pause"])?;
        old.change(&["switchover", "--candidate", "2", "--yes"])?;
        old.change(&["node", "3", "--failover-priority", "2"])?;
        await_log(new, "pgraft_alter_node(3").map(drop)
    });
}
