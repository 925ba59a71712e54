//! A site that returns after a forced promotion of the other one, or after a drill.

use super::*;

const UNDECIDED: &str = "has commits from after the promotion of the other site";

#[test]
fn a_site_learns_of_a_promotion_although_its_login_is_refused() {
    with_sites("locked-out", alone(), |east, west| {
        east.write(1)?;
        west.has("1")?;
        east.kill(1);
        west.first().change(FORCE)?;
        west.write(2)?;
        let hba = west.first().data().join("pg_hba.conf");
        let rules = std::fs::read_to_string(&hba).unwrap();
        std::fs::write(&hba, format!("host all all all reject\n{rules}")).unwrap();
        west.first().reload();
        east.start(1)?;
        wait_for("the east is a standby site", SOON, || {
            assert!(!east.cluster.running().any(Node::is_open_primary), "both sites accept writes");
            Ok((east.did("restart") > 0).then_some(()))
        })?;
        std::fs::write(&hba, rules).unwrap();
        west.first().reload();
        east.has("1 2")
    });
}

#[test]
fn a_ramd_without_its_state_asks_the_other_site_before_it_starts_the_server() {
    with_sites("stateless", alone(), |east, west| {
        east.write(1)?;
        west.has("1")?;
        east.kill(1);
        west.first().change(FORCE)?;
        west.write(2)?;
        std::fs::remove_file(east.cluster.node(1).ramd_state().join("state.json")).unwrap();
        east.start(1)?;
        wait_for("the east is a standby site", SOON, || {
            assert!(!east.cluster.running().any(Node::is_open_primary), "both sites accept writes");
            Ok((east.did("restart") > 0).then_some(()))
        })?;
        east.has("1 2")
    });
}

#[test]
fn a_site_that_lacks_the_new_password_can_give_up_its_commits_and_follow() {
    with_sites("password", Options { nodes: 2, ..Options::default() }, |east, west| {
        east.first().session()?.run("CREATE USER keeper SUPERUSER PASSWORD 'old'")?;
        east.write(1)?;
        west.has("1")?;
        [2, 1].into_iter().for_each(|id| east.kill(id));
        west.first().change(FORCE)?;
        let primary = west.cluster.node(west.cluster.await_primary(SOON)?);
        primary.session()?.run("ALTER ROLE keeper PASSWORD 'new'; INSERT INTO t VALUES (2)")?;
        west.cluster.require_password("new")?;
        (1..=2).try_for_each(|id| east.cluster.node_mut(id).start())?;
        east.write(3)?;

        east.ramds = east.cluster.start_ramds(&east.cluster.require_password("new")?)?;
        let node = east.cluster.node(1);
        node.await_output(&["status"], UNDECIDED)?;
        node.change(&["site", "demote", "--force", "--yes"])?;
        east.has("1 2")
    });
}

#[test]
fn a_standby_keeps_later_commits_in_a_crash_although_the_archive_has_the_next_timeline() {
    let postgresql = "archive_mode = on".to_owned();
    with_sites(
        "undecided",
        Options { nodes: 2, postgresql, ..Options::default() },
        |east, west| {
            let archive = east.cluster.make_folder("archive")?.display().to_string();
            let store = format!("archive_command=cp %p ../%f && mv ../%f {archive}");
            west.first().change(&["config", "set", &store])?;
            east.first().change(&[
                "config",
                "set",
                &format!("restore_command=cp {archive}/%f %p"),
            ])?;
            east.write(1)?;
            west.has("1")?;
            [2, 1].into_iter().for_each(|id| east.kill(id));
            west.first().change(FORCE)?;
            let hidden = format!("{archive}.hidden");
            let primary = west.cluster.node(west.cluster.await_primary(SOON)?);
            west.write(2)?;
            let segment =
                primary.session()?.value("SELECT pg_walfile_name(pg_switch_wal())")?.unwrap();
            await_value(primary, "SELECT last_archived_wal FROM pg_stat_archiver", &segment)?;
            std::fs::rename(&archive, &hidden).unwrap();
            (1..=2).try_for_each(|id| east.cluster.node_mut(id).start())?;
            east.write(3)?;
            (1..=2).try_for_each(|id| east.start(id))?;
            east.first().await_output(&["status"], UNDECIDED)?;

            let standby = 3 - east.leader()?;
            east.kill(standby);
            std::fs::rename(&hidden, &archive).unwrap();
            east.start(standby)?;
            east.has("1 3")?;
            let (code, said) =
                east.first().pgraftctl(&["reinit", &standby.to_string(), "--yes"])?;
            assert!(code != 0 && said.contains(UNDECIDED), "{said}");
            east.has("1 3")
        },
    );
}

/// A delayed standby receives the history files of a drill, but does not replay its WAL.
#[test]
fn the_history_files_of_a_drill_do_not_hide_the_next_timeline_of_the_other_site() {
    with_sites("drill-files", Options { nodes: 2, ..Options::default() }, |east, west| {
        east.write(1)?;
        west.has("1")?;
        let id = 3 - west.leader()?;
        west.kill(id);
        east.write(2)?;
        let end = east.first().session()?.value("SELECT pg_current_wal_lsn()")?.unwrap();
        // The real timeline begins later.
        east.first().session()?.run("CREATE TABLE later ()")?;
        east.first().change(&["switchover", "--yes"])?;
        east.write(3)?;
        let node = west.cluster.node(id);
        for timeline in [2, 3] {
            let history = node.data().join(format!("pg_wal/0000000{timeline}.history"));
            node.account.write_file(&history, &format!("1\t{end}\tdrill\n"))?;
        }
        west.start(id)?;
        west.has("1 2 3")
    });
}

/// The servers have the history files of a drill, but none of its WAL.
#[test]
fn the_placeholders_of_a_drill_do_not_hide_a_timeline_of_the_other_site() {
    with_sites("drill-placeholders", Options { nodes: 2, ..alone() }, |east, west| {
        west.first().change(&["site", "detach", "--yes"])?;
        await_value(west.cluster.node(west.leader()?), "SHOW primary_conninfo", "")?;
        east.first().change(&["site", "detach", "--yes"])?;
        east.first().change(&["switchover", "--yes"])?;
        east.write(1)?;
        let placeholder = pgraft::timeline_history::placeholder(2);
        for node in west.cluster.nodes() {
            for (timeline, text) in [(2, placeholder.as_str()), (3, "1\t0/1000000\tdrill\n")] {
                let path = node.data().join(format!("pg_wal/{timeline:08X}.history"));
                node.account.write_file(&path, text)?;
            }
        }
        east.first().await_healthy_cluster()?;
        west.first().change(&[
            "site",
            "demote",
            "--follow",
            &east.first().pg_address(),
            "--yes",
        ])?;
        west.has("1")
    });
}

#[test]
fn doctor_names_the_delayed_standby_that_keeps_the_writes_from_moving_back() {
    with_sites("delayed-back", Options::default(), |east, west| {
        east.first().change(&["node", "3", "--apply-delay", "1h", "--yes"])?;
        await_value(east.cluster.node(3), "SHOW recovery_min_apply_delay", "1h")?;
        east.write(1)?;
        west.has("1")?;
        [3, 2, 1].into_iter().for_each(|id| east.kill(id));
        west.first().change(FORCE)?;
        (1..=3).try_for_each(|id| east.start(id))?;
        west.write(2)?;
        (1..=2).try_for_each(|id| await_value(east.cluster.node(id), ROWS, "1 2"))?;
        let node = east.cluster.node(1);
        node.await_output(&["doctor"], "node3 has not followed the other site yet")?;
        node.change(&["reinit", "3", "--yes"])?;
        node.await_output(&["site", "promote", "--dry-run"], "without data loss")
    });
}
