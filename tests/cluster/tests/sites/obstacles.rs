//! What could end a move of the writes halfway, so that neither site accepts them.

use std::fs;

use super::*;

const DRY_RUN: &[&str] = &["site", "promote", "--dry-run"];

#[test]
fn site_promote_refuses_a_delay_cancels_queries_and_resumes_a_paused_replay() {
    let postgresql = "max_standby_streaming_delay = -1".to_owned();
    with_sites("held-up", Options { postgresql, ..alone() }, |east, west| {
        let mut report = west.first().session()?;
        report.run("ALTER SYSTEM SET recovery_min_apply_delay = '1h'")?;
        west.first().reload();
        west.first().await_output(&["doctor"], "would hold up a promotion")?;
        west.refuses(PROMOTE, "would hold up a promotion")?;
        report.run("ALTER SYSTEM RESET recovery_min_apply_delay")?;
        west.first().reload();
        west.first().await_output(DRY_RUN, "without data loss")?;

        report.run("BEGIN; TABLE t")?;
        east.first().session()?.run("TRUNCATE t; INSERT INTO t VALUES (1)")?;
        await_value(west.first(), "SELECT count(*) FROM pg_locks WHERE NOT granted", "1")?;
        west.first().change(PROMOTE)?;
        west.write(2)?;
        east.has("1 2")?;

        east.first().await_healthy_cluster()?;
        east.first().session()?.run("SELECT pg_wal_replay_pause()")?;
        west.write(3)?;
        east.first().change(PROMOTE)?;
        east.has("1 2 3")
    });
}

#[test]
fn the_writes_stay_at_a_primary_that_would_not_restart() {
    with_sites("no-restart", alone(), |east, west| {
        let mut session = east.first().session()?;
        for (setting, line) in [
            ("hba_file", "hots all all all trust"),
            ("config_file", "shared_buffers = 1gb"),
            ("pgraft.config_file", "raft_port = many"),
        ] {
            let file = session.value(&format!("SHOW {setting}"))?.unwrap();
            let text = fs::read_to_string(&file).unwrap();
            fs::write(&file, format!("{text}\n{line}\n")).unwrap();
            west.first().await_output(DRY_RUN, "would not restart")?;
            let harmless = if setting == "hba_file" { "hostssl all all all trust" } else { "" };
            fs::write(&file, format!("{text}\n{harmless}\n")).unwrap();
            west.first().await_output(DRY_RUN, "without data loss")?;
        }
        east.ramds[0].kill();
        west.first().await_output(DRY_RUN, "its ramd does not run")?;
        west.refuses(PROMOTE, "its ramd does not run")?;
        east.write(1)?;
        east.start(1)?;
        west.first().await_output(DRY_RUN, "without data loss")?;
        session.run("ALTER SYSTEM SET hot_standby = off")?;
        west.first().change(PROMOTE)?;
        west.write(2)?;
        east.has("1 2")
    });
}

#[test]
fn a_paused_site_is_promoted_although_the_other_one_has_raised_a_limit() {
    with_sites("raised-limit", alone(), |east, west| {
        west.first().change(&["pause", "--yes"])?;
        east.first().change(&["config", "set", "max_connections=150"])?;
        east.first().change(&["restart", "1", "--in-place", "--yes"])?;
        await_value(west.first(), "SHOW max_connections", "150")?;
        west.first().await_output(DRY_RUN, "without data loss")?;
        east.kill(1);
        west.first().change(FORCE)?;
        west.write(1)
    });
}

#[test]
fn a_recovery_target_prevents_a_move() {
    with_sites("target", alone(), |east, west| {
        west.first().session()?.run("ALTER SYSTEM SET recovery_target_name = 'drill'")?;
        west.first().change(&["restart", "1", "--yes"])?;
        east.first().session()?.run("SELECT pg_create_restore_point('drill')")?;
        east.write(1)?;
        west.first().await_output(&["status"], "removed its recovery target")?;
        west.refuses(PROMOTE, "has a recovery target")?;
        east.write(2)
    });
}

/// Lets `east` archive its WAL, and returns a `restore_command` for that archive.
fn share_archive(east: &Site) -> Result<String> {
    let archive = east.cluster.make_folder("archive")?.display().to_string();
    let store = format!("archive_command=cp %p ../%f && mv ../%f {archive}");
    east.first().change(&["config", "set", &store])?;
    Ok(format!("cp {archive}/%f %p"))
}

fn archive_all(primary: &Node) -> Result<()> {
    primary.session()?.run("SELECT pg_switch_wal()")?;
    let ready = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name ~ 'ready'";
    await_value(primary, ready, "0")
}

#[test]
fn a_forced_promotion_first_replays_a_slow_archive_that_only_the_leader_can_read() {
    let options = Options { nodes: 2, postgresql: "archive_mode = on".to_owned(), ..alone() };
    with_sites("leader-archive", options, |east, west| {
        let leader = west.leader()?;
        force_after_slow_archive(east, west, leader, 3 - leader)
    });
}

#[test]
fn a_forced_promotion_first_replays_a_slow_archive() {
    let options = Options { postgresql: "archive_mode = on".to_owned(), ..alone() };
    with_sites("slow-archive", options, |east, west| force_after_slow_archive(east, west, 1, 1));
}

/// Only `leader` has a `restore_command`. The promotion is requested on the node `at`.
fn force_after_slow_archive(east: &mut Site, west: &Site, leader: u32, at: u32) -> Result<()> {
    let restore = format!("restore_command={} && sleep 3", share_archive(east)?);
    west.first().change(&["config", "set", "--node", &leader.to_string(), &restore])?;
    // The link hangs: first the stream, and then each attempt to connect.
    let sender = "SELECT pid FROM pg_stat_replication WHERE application_name = 'pgraft_site'";
    Process { pid: east.first().session()?.value(sender)?.unwrap().parse().unwrap() }.pause();
    for row in 1..=3 {
        east.write(row)?;
        archive_all(east.first())?;
    }
    east.ramds.clear();
    east.cluster.nodes().iter().for_each(Node::pause);
    west.cluster.node(at).change(FORCE)?;
    east.cluster.kill_together(&Vec::from_iter(east.cluster.nodes().iter().map(Node::id)));
    let primary = west.cluster.node(west.cluster.await_primary(SOON)?);
    equal(primary.session()?.value(ROWS)?.as_deref(), Some("1 2 3"), "the rows")
}

#[test]
fn a_site_that_is_behind_in_the_archive_follows_a_switchover() {
    let options = Options { nodes: 2, postgresql: "archive_mode = on".to_owned(), ..alone() };
    with_sites("archive-fork", options, |east, west| {
        let restore = format!("restore_command={}", share_archive(east)?);
        west.first().change(&["site", "demote", "--archive-only", "--yes"])?;
        await_value(east.first(), "SELECT count(*) FROM pg_stat_replication", "1")?;
        // With a slot of its own, the former primary gets a fast shutdown and a rewind.
        east.first().session()?.run("SELECT pg_create_physical_replication_slot('tape')")?;
        east.write(1)?;
        east.first().change(&["switchover", "--yes"])?;
        await_did(east.cluster.node(1), "rewind", "\"ok")?;
        east.write(2)?;
        archive_all(east.cluster.node(2))?;
        west.first().change(&["config", "set", &restore])?;
        west.has("1 2")?;
        equal(west.did("rewind"), 0, "rewinds")
    });
}
