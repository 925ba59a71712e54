//! What an administrator does rarely by `pgraftctl`. The tests `operator` and `ramd_api` use its
//! other commands.

use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{SOON, await_log, await_value, equal, expect, members, ready};
use pgraft_cluster::{Cluster, Failure, Node, Options, Ramd, Result, wait_for, with};

/// Runs `pgraftctl` on a terminal, where a user types `answer`. Returns its exit status and what
/// the terminal receives.
fn on_terminal(node: &Node, arguments: &str, answer: &str) -> Result<(i32, String)> {
    let mut script = start_on_terminal(node, arguments)?;
    let doing = || Failure::while_doing("run script");
    script.stdin.take().map_or(Ok(()), |mut stdin| writeln!(stdin, "{answer}")).map_err(doing())?;
    finish(script, String::new())
}

/// The same with a user who does something else between the question and the yes.
fn confirmed_late(
    node: &Node,
    arguments: &str,
    meanwhile: impl FnOnce() -> Result<String>,
) -> Result<(i32, String)> {
    let mut script = start_on_terminal(node, arguments)?;
    let doing = || Failure::while_doing("run script");
    let (mut question, mut byte) = (String::new(), [0]);
    while let Some(stdout) = script.stdout.as_mut().filter(|_| !question.ends_with("[y/N]")) {
        stdout.read_exact(&mut byte).map_err(doing())?;
        question.push(byte[0].into());
    }
    meanwhile()?;
    script.stdin.take().map_or(Ok(()), |mut stdin| writeln!(stdin, "y")).map_err(doing())?;
    finish(script, question)
}

fn start_on_terminal(node: &Node, arguments: &str) -> Result<Child> {
    let line = format!("exec {} {arguments}", node.install.program("pgraftctl").display());
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    script.env("PGRAFT_URL", node.api_url()).env("PGRAFT_TOKEN_FILE", node.token_file());
    script
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(Failure::while_doing("run script"))
}

fn finish(script: Child, before: String) -> Result<(i32, String)> {
    let output = script.wait_with_output().map_err(Failure::while_doing("run script"))?;
    Ok((output.status.code().unwrap_or(-1), before + &String::from_utf8_lossy(&output.stdout)))
}

/// Expects this exit status and these parts of the output, in their order.
fn outcome((code, text): (i32, String), status: i32, parts: &[&str]) -> Result<()> {
    equal(code, status, &text)?;
    let mut rest = text.as_str();
    for part in parts {
        let found = rest.split_once(part);
        rest = found.ok_or_else(|| Failure::new(format!("\"{part}\" is not next in: {text}")))?.1;
    }
    Ok(())
}

fn running(cluster: &Cluster) -> Vec<u32> {
    cluster.running().map(Node::id).collect()
}

fn a_terminal_asks_for_confirmation(cluster: &Cluster) -> Result<()> {
    let (node, question) = (cluster.node(1), "This will stop the server of node2. Continue? [y/N]");
    outcome(on_terminal(node, "stop node2", "")?, 1, &[question, "nothing was changed"])?;
    equal(running(cluster), vec![1, 2, 3], "running servers")?;
    outcome(on_terminal(node, "stop node2", "y")?, 0, &[question, "stop"])?;
    equal(running(cluster), vec![1, 3], "running servers")?;
    node.change(&["start", "node2"]).map(drop)
}

fn the_confirmed_plan_is_executed_or_nothing(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(1);
    let priority = |name, value| node.change(&["node", name, "--failover-priority", value]);
    node.await_healthy_cluster()?;
    priority("node2", "2")?;
    let moved = confirmed_late(node, "switchover", || priority("node3", "3"))?;
    outcome(moved, 0, &["to node2", "[y/N]"])?;
    expect(cluster.node(2).is_open_primary(), || "node 2 is not the primary".to_owned())?;
    node.await_healthy_cluster()?;
    priority("node2", "1").and(priority("node3", "1"))?;
    let back = || node.change(&["switchover", "--to", "node1", "--yes"]);
    let stopped = confirmed_late(node, "stop node1", back)?;
    outcome(stopped, 1, &["node1. Continue?", "has changed", "a standby takes over"])?;
    node.await_healthy_cluster()
}

/// The primary is the last one to stop, and the first one to start.
fn all_servers_stop_and_start(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(2);
    outcome(node.pgraftctl(&["stop", "--all"])?, 2, &["Add --yes"])?;
    let order = |text: &str| {
        let is_name = |line: &&str| line.starts_with("node") && line.ends_with(':');
        text.lines().filter(is_name).map(str::to_owned).collect::<Vec<_>>()
    };
    let text = node.change(&["stop", "--all", "--yes"])?;
    equal(order(&text), ["node2:", "node3:", "node1:"].map(str::to_owned).into(), &text)?;
    equal(running(cluster), vec![], "running servers")?;
    outcome(node.pgraftctl(&["status"])?, 4, &["NO WRITES"])?;
    let text = node.change(&["start", "--all"])?;
    equal(order(&text), ["node1:", "node2:", "node3:"].map(str::to_owned).into(), &text)?;
    node.await_healthy_cluster()
}

/// Plans a switchover of the primary to this node so many seconds from now.
fn plan(cluster: &Cluster, to: &str, seconds: u32) -> Result<()> {
    let sql = format!("SELECT to_json(clock_timestamp() + interval '{seconds} s') #>> '{{}}'");
    let time = cluster.node(3).session()?.value(&sql)?.unwrap_or_default();
    cluster.node(3).change(&["switchover", "--to", to, "--at", &time, "--yes"]).map(drop)
}

/// A switchover that no ramd could do at its time does not surprise its users later.
fn planned_switchovers_take_place_on_time_or_never(
    cluster: &Cluster,
    ramds: &mut Vec<Ramd>,
) -> Result<()> {
    plan(cluster, "node2", 2)?;
    wait_for("node 2 is the primary", SOON, || {
        Ok(cluster.node(2).is_open_primary().then_some(()))
    })?;
    cluster.node(3).await_healthy_cluster()?;

    // The state file cannot be written, as on a full disk.
    plan(cluster, "node1", 2)?;
    let (node, obstacle) = (cluster.node(3), cluster.node(3).ramd_state().join("state.json.new"));
    std::fs::create_dir(&obstacle).unwrap();
    node.await_output(&["history"], "state.json.new")?;
    std::fs::remove_dir(&obstacle).unwrap();
    wait_for("the plan is dropped", SOON, || {
        Ok((!node.ramd_state_file().contains("switchover")).then_some(()))
    })?;

    plan(cluster, "node1", 10)?;
    // Another plan does not prove that the silent node has none.
    cluster.node(1).change(&["switchover", "--at", "2100-01-01T00:00:00Z", "--yes"])?;
    let removal = cluster.node(1).change(&["remove", "node3", "--dry-run"])?;
    expect(removal.contains("a planned switchover needs this node"), || removal.clone())?;
    ramds.pop();
    let cancel = cluster.node(1).pgraftctl(&["switchover", "--cancel"])?;
    outcome(cancel, 3, &["the ramd of node3 does not answer"])?;
    ramds.clear();
    for node in cluster.nodes() {
        node.set_clock(120)?;
        ramds.push(node.start_ramd()?);
    }
    wait_for("ramd has missed the time", SOON, || {
        let text = cluster.node(3).change(&["history"])?;
        Ok(text.contains("could not do it at that time").then_some(()))
    })?;
    cluster.node(3).await_healthy_cluster()?;
    outcome(cluster.node(1).pgraftctl(&["status"])?, 0, &["Writes OK on node2"])
}

fn a_pause_ends_after_its_time(cluster: &Cluster) -> Result<()> {
    cluster.node(1).change(&["pause", "--for", "3s"])?;
    let says = |text: &str| -> Result<bool> {
        Ok(cluster.node(2).pgraftctl(&["status"])?.1.contains(text))
    };
    wait_for("the end of the pause is shown", SOON, || Ok(says(": resume")?.then_some(())))?;
    expect(says("automatic failover PAUSED")?, || "it is not paused".to_owned())?;
    wait_for("the pause ends", SOON, || Ok(says("automatic failover on")?.then_some(())))
}

/// `ramd_config_file` replaces `/etc/pgraft/ramd.conf`.
fn status_needs_no_options_while_the_local_ramd_is_down(
    cluster: &Cluster,
    ramd: &mut Ramd,
) -> Result<()> {
    ramd.kill();
    let node = cluster.node(ramd.id);
    let text = format!("ramd_config_file = {}\n", node.ramd_conf().display());
    let context = node.write_private("pgraftctl.conf", &text)?;
    let mut ctl = Command::new(node.install.program("pgraftctl"));
    let output = ctl.arg("status").env("PGRAFT_CONTEXT", context).env_remove("PGRAFT_URL").output();
    let output = output.map_err(Failure::while_doing("run pgraftctl"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    expect(text.starts_with("Writes OK on node2"), || format!("{output:?}"))?;
    *ramd = node.start_ramd()?;
    Ok(())
}

fn only_force_removes_the_primary(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(3);
    outcome(node.pgraftctl(&["remove", "node2", "--yes"])?, 1, &["primary"])?;
    equal(members(node, false)?.len(), 3, "members")?;
    node.change(&["remove", "node2", "--force", "--yes"])?;
    let next = cluster.primary_after(2)?;
    equal(members(cluster.node(next), false)?, [1, 3].into(), "members")
}

#[test]
fn a_removed_primary_is_replaced_by_a_manual_failover() {
    let pgraft = "auto_failover_enabled = false".to_owned();
    let options = Options { nodes: 4, failover: true, pgraft, ..Options::default() };
    with(Cluster::form("pgraftctl-removed", options), |cluster| {
        let (_ramds, node) = (cluster.start_ramds("")?, cluster.node(2));
        node.await_output(&["status"], "Writes OK on node1")?;
        node.change(&["remove", "node1", "--force", "--yes"])?;
        node.await_output(&["status"], "pgraftctl failover --to node")?;
        let text = node.change(&["failover", "--to", "node3", "--yes"])?;
        expect(text.contains("replace node 1 (removed) by node3"), || text.clone())?;
        node.await_output(&["status"], "Writes OK on node3")?;
        node.change(&["remove", "node3", "--force", "--yes"])?;
        node.await_output(&["status"], "pgraftctl failover --to node")?;
        node.change(&["failover", "--yes"])?;
        node.await_output(&["status"], "Writes OK")
    });
}

#[test]
fn rare_commands_do_what_they_say() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::prepare("pgraftctl", options), |cluster| {
        cluster.prepare_clock_steps()?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        ready(cluster)?;
        let mut ramds = cluster.start_ramds("")?;
        cluster.node(1).await_healthy_cluster()?;
        a_terminal_asks_for_confirmation(cluster)?;
        the_confirmed_plan_is_executed_or_nothing(cluster)?;
        all_servers_stop_and_start(cluster)?;
        planned_switchovers_take_place_on_time_or_never(cluster, &mut ramds)?;
        a_pause_ends_after_its_time(cluster)?;
        status_needs_no_options_while_the_local_ramd_is_down(cluster, &mut ramds[0])?;
        only_force_removes_the_primary(cluster)
    });
}

/// Runs a test on a cluster whose primary cannot end a shutdown until this folder is removed.
fn with_slow_archive(name: &str, test: impl FnOnce(&Cluster, PathBuf) -> Result<()>) {
    let postgresql = "archive_mode = on\n\
                      archive_command = 'while test -e ../../slow; do sleep 0.1; done'";
    let options = Options { failover: true, postgresql: postgresql.into(), ..Options::default() };
    with(Cluster::form_with_table(name, options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let slow = cluster.make_folder("slow")?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (1); SELECT pg_switch_wal()")?;
        test(cluster, slow)
    });
}

#[test]
fn a_restart_in_place_keeps_a_pause_that_another_user_has_begun_meanwhile() {
    with_slow_archive("own-pause", |cluster, slow| {
        let primary = cluster.node(1);
        let restart = start_on_terminal(primary, "restart --all --in-place --yes")?;
        await_log(primary, "received fast shutdown request")?;
        cluster.node(2).change(&["pause"])?;
        std::fs::remove_dir(slow).expect("a directory");
        outcome(finish(restart, String::new())?, 0, &["node1:"])?;
        let (_, text) = primary.pgraftctl(&["status"])?;
        expect(text.contains("automatic failover PAUSED"), || text.clone())
    });
}

#[test]
fn a_restart_in_place_keeps_a_longer_pause_that_replaces_its_own_at_once() {
    with_slow_archive("longer-pause", |cluster, slow| {
        let (primary, mut session) = (cluster.node(1), cluster.node(2).session()?);
        std::fs::remove_dir(slow).expect("a directory");
        let restart = start_on_terminal(primary, "restart 1 --in-place --yes")?;
        session.run(
            "DO $$ BEGIN WHILE NOT (SELECT paused FROM pgraft_status()) LOOP END LOOP; \
             PERFORM pgraft_pause(now() + interval '1 h'); END $$",
        )?;
        outcome(finish(restart, String::new())?, 0, &["node1:"])?;
        let (_, text) = primary.pgraftctl(&["status"])?;
        expect(text.contains("automatic failover PAUSED"), || text.clone())
    });
}

#[test]
fn a_rolling_restart_makes_no_switchover_in_a_pause_that_has_begun_meanwhile() {
    let options = Options { failover: true, ..Options::calm() };
    with(Cluster::form_with_table("late-pause", options), |cluster| {
        let (_ramds, [primary, last]) =
            (cluster.start_healthy("")?, [1, 3].map(|id| cluster.node(id)));
        let sql = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
        let pid = last.session()?.value(sql)?.unwrap_or_default();
        let signal = |name| last.account.run("/bin/sh", &["-c", &format!("kill -{name} {pid}")]);
        signal("STOP")?;
        let restart = start_on_terminal(primary, "restart --all --yes")?;
        await_log(last, "received fast shutdown request")?;
        primary.change(&["pause"])?;
        signal("CONT")?;
        outcome(finish(restart, String::new())?, 1, &["node1 was not restarted", "resume"])?;
        primary.await_output(&["status"], "Writes OK on node1")
    });
}

#[test]
fn an_interrupted_restart_in_place_ends_its_pause() {
    with_slow_archive("interrupted-pause", |cluster, slow| {
        let primary = cluster.node(1);
        let mut restart = start_on_terminal(primary, "restart node1 --in-place --yes")?;
        await_log(primary, "received fast shutdown request")?;
        restart.stdin.as_mut().expect("a pipe").write_all(b"\x03").expect("Ctrl-C");
        std::fs::remove_dir(slow).expect("a directory");
        outcome(finish(restart, String::new())?, 130, &["node1: restart 1 of 1"])?;
        outcome(primary.pgraftctl(&["restart", "--watch"])?, 0, &["node1: restart 1 of 1"])?;
        primary.await_output(&["status"], "automatic failover on")?;
        primary.await_output(&["status"], "Writes OK on node1")
    });
}

#[test]
fn the_only_server_whose_shutdown_waits_for_the_archive_is_started_again() {
    with_slow_archive("endless-shutdown-alone", |cluster, _| {
        let primary = cluster.node(1);
        ["2", "3"].iter().try_for_each(|id| primary.change(&["stop", id, "--yes"]).map(drop))?;
        primary.postmaster().expect("a postmaster").signal(rustix::process::Signal::INT);
        await_log(primary, "checkpoint starting: shutdown")?;
        await_value(primary, "INSERT INTO t VALUES (2) RETURNING true", "t")
    });
}

#[test]
fn a_former_primary_whose_shutdown_waits_for_the_archive_becomes_a_standby() {
    with_slow_archive("endless-shutdown", |cluster, _| {
        cluster.node(1).postmaster().expect("a postmaster").signal(rustix::process::Signal::INT);
        await_value(cluster.node(1), "SELECT max(status) FROM pg_stat_wal_receiver", "streaming")
    });
}

#[test]
fn a_former_primary_does_not_count_as_a_synchronous_standby_during_a_pause() {
    let pgraft = "synchronous_mode = quorum".into();
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::form_with_table("paused-quorum", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(2));
        node.change(&["pause"])?;
        node.change(&["switchover", "--to", "2", "--yes"])?;
        node.await_output(&["status"], "not a standby yet: pgraftctl resume")?;
        node.await_output(&["switchover", "--to", "3", "--dry-run"], "no client could commit")?;
        outcome(node.pgraftctl(&["stop", "3", "--yes"])?, 0, &["WARNING", "commits wait"])?;
        node.await_output(&["status"], "NO WRITES")?;
        node.change(&["resume"])?;
        node.await_output(&["status"], "Writes OK on node2")
    });
}

#[test]
fn the_stop_of_all_servers_cuts_off_no_commit() {
    let pgraft = "synchronous_mode = quorum".into();
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::form_with_table("stop-quorum", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        node.session()?.run("CREATE UNLOGGED TABLE u AS SELECT 1 AS a")?;
        let mut session = node.application()?;
        let writer = std::thread::spawn(move || {
            (0..).take_while(|_| session.run("INSERT INTO t VALUES (1)").is_ok()).count()
        });
        cluster.node(2).change(&["stop", "--all", "--dry-run"])?;
        cluster.node(2).change(&["stop", "--all", "--yes"])?;
        let acknowledged = writer.join().expect("a count");
        node.change(&["start", "--all"])?;
        node.await_healthy_cluster()?;
        let rows = node.session()?.value("SELECT count(*) FROM t, u")?;
        equal(rows, Some(acknowledged.to_string()), "committed rows")
    });
}

#[test]
fn a_failover_names_the_loss_of_commits_from_the_time_when_the_standby_was_stopped() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table("stopped-loss", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        for node in ["2", "3"] {
            cluster.node(1).change(&["stop", node, "--yes"])?;
        }
        cluster.node(1).await_output(&["status"], "Writes OK")?;
        cluster.node(1).session()?.run("INSERT INTO t SELECT generate_series(1, 100000)")?;
        // The primary reports its position once a second.
        std::thread::sleep(std::time::Duration::from_secs(3));
        cluster.kill_node(&mut ramds[0]);
        cluster.node(2).change(&["start", "2"])?;
        cluster.node(2).await_output(&["status"], "a failover to it loses at least 6")?;
        let start = cluster.node(2).pgraftctl(&["start", "--all"])?;
        outcome(start, 3, &["the ramd of node1 does not answer", "node3:"])?;
        // ramd would start this server again.
        cluster.node_mut(3).kill_all();
        let stop = cluster.node(2).pgraftctl(&["stop", "--all", "--yes"])?;
        outcome(stop, 3, &["stop the server of node3", "not all servers were changed"])
    });
}

#[test]
fn the_wal_of_a_timeline_that_was_given_up_does_not_count_for_the_loss() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table("given-up-loss", options), |cluster| {
        let (mut ramds, old) = (cluster.start_healthy("")?, cluster.node(1));
        let write = |node: &Node, rows: u32| {
            let sql = format!("INSERT INTO t SELECT generate_series(1, {rows})");
            Result::Ok(node.session()?.run(&sql)?)
        };
        old.change(&["pause", "--yes"])?;
        old.change(&["switchover", "--to", "2", "--yes"])?;
        write(cluster.node(2), 100_000)?;
        await_value(cluster.node(3), "SELECT count(*) >= 100000 FROM t", "t")?;
        old.change(&["stop", "3", "--yes"])?;
        old.change(&["stop", "2", "--yes"])?;
        old.await_output(&["failover", "--to", "1", "--dry-run"], "its successors are lost")?;
        old.change(&["failover", "--to", "1", "--yes"])?;
        write(old, 50_000)?;
        old.change(&["start", "3"])?;
        let switchover = ["switchover", "--to", "3", "--dry-run"];
        old.await_output(&switchover, "has WAL that is not in the primary's history")?;
        // The primary reports its position once a second.
        std::thread::sleep(std::time::Duration::from_secs(3));
        cluster.kill_node(&mut ramds[0]);
        cluster.node(3).await_output(&["status"], "a failover to it loses at least 3")
    });
}

#[test]
fn a_new_copy_shows_its_progress() {
    let options = Options { nodes: 2, failover: true, ..Options::default() };
    with(Cluster::form_with_table("progress", options), |cluster| {
        let programs = cluster.node(2).wrap_programs(|name, real, _| {
            // ramd measures once a second and passes the figure on once a second, so the first
            // one may appear after two seconds. At this rate, a copy takes about five.
            let limit = if name == "pg_basebackup" { "--max-rate=5M" } else { "" };
            format!("exec {} {limit} \"$@\"\n", real.display())
        })?;
        let _ramds =
            cluster.start_ramds(&format!("postgresql_bin_directory = {}", programs.display()))?;
        cluster.node(1).await_healthy_cluster()?;
        let copied = on_terminal(cluster.node(1), "reinit node2 --yes", "")?;
        // The next line replaces the progress.
        outcome(copied, 0, &["MB copied\u{1b}[K", "\r\u{1b}[K", "copied node1"])?;
        cluster.node(1).await_healthy_cluster()?;
        let (code, text) = cluster.node(1).pgraftctl(&["reinit", "node2", "--yes"])?;
        equal((code, text.matches(" MB copied\n").count()), (0, 1), &text)?;

        // `pgraftctl init --join` reads the progress there.
        let id = cluster.add_place()?;
        let node = cluster.node(id);
        node.configure_ramd(&format!("postgresql_bin_directory = {}", programs.display()))?;
        let _joining =
            node.start_ramd_with(&[&format!("--join={}", cluster.node(1).pg_address())])?;
        wait_for("the new member shows its progress", SOON, || {
            let cluster = Api::of(node).get("/cluster")?.body;
            let progress = cluster["reported_by"]["activity"]["progress"].to_string();
            Ok(progress.contains(" MB copied").then_some(()))
        })
    });
}

#[test]
fn groff_formats_the_man_pages_without_warnings() {
    with(Cluster::prepare("man-pages", Options { nodes: 1, ..Options::default() }), |cluster| {
        let (node, folder) = (cluster.node(1), cluster.make_folder("man")?);
        node.run_program("pgraftctl", &["man", &folder.display().to_string()])?;
        let mut groff = Command::new("sh");
        groff.args(["-c", "groff -man -ww -Tascii *.1"]).current_dir(&folder);
        let output = groff.output().map_err(Failure::while_doing("run groff"))?;
        equal(&*String::from_utf8_lossy(&output.stderr), "", "warnings")?;
        let text = String::from_utf8_lossy(&output.stdout);
        expect(text.contains("without data loss"), || text.to_string())
    });
}
